//! Shows how far an import is: its share, its rate, the time left, and the lag behind a running source.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::report::{counted, grouped, note};

const INTERVAL: Duration = Duration::from_secs(2);

#[derive(Default)]
pub(super) struct Counter(AtomicU64);

impl Counter {
    pub(super) fn get(&self) -> u64 {
        self.0.load(Relaxed)
    }

    pub(super) fn set(&self, value: u64) {
        self.0.store(value, Relaxed);
    }

    pub(super) fn add(&self, more: u64) {
        self.0.fetch_add(more, Relaxed);
    }
}

/// The figures of one stream of the source.
#[derive(Default)]
pub(super) struct Gauge {
    /// The work of the current phase, in bytes or keys. The total is 0 when it is not known, and `done` then counts bytes.
    pub(super) done: Counter,
    pub(super) total: Counter,
    pub(super) keys: Counter,
    pub(super) commands: Counter,
    /// The source's writes, without the deletions that expiry causes, too.
    pub(super) writes: Counter,
    /// The target has every write that the source had at this time.
    pub(super) current_at: Mutex<Option<Instant>>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Phase {
    Receiving,
    Checking,
    Copying,
    Following,
    Comparing,
}

/// A thread prints a line from time to time, until this is dropped.
pub(super) struct Progress {
    pub(super) gauges: Vec<Arc<Gauge>>,
    /// The gauge of a comparison, during which the streams go on.
    pub(super) comparison: Gauge,
    phase: Mutex<Phase>,
}

#[derive(Clone, Copy, Debug)]
struct Sample {
    phase: Phase,
    at: Instant,
    done: u64,
    total: u64,
    keys: u64,
    commands: u64,
    lag: Option<Duration>,
}

impl Progress {
    pub(super) fn start(streams: usize, phase: Phase) -> Arc<Progress> {
        let gauges = (0..streams).map(|_| Arc::default()).collect();
        let progress = Arc::new(Progress { gauges, comparison: Gauge::default(), phase: Mutex::new(phase) });
        let (watched, mut before) = (Arc::downgrade(&progress), progress.sample());
        std::thread::spawn(move || {
            let mut shown = String::new();
            loop {
                std::thread::sleep(INTERVAL);
                let Some(now) = watched.upgrade().map(|progress| progress.sample()) else { return };
                let line = line(&before, &now);
                if line != shown {
                    note(&line);
                }
                (before, shown) = (now, line);
            }
        });
        progress
    }

    pub(super) fn enter(&self, phase: Phase) {
        *self.phase.lock() = phase;
    }

    pub(super) fn sum(&self, counter: impl Fn(&Gauge) -> &Counter) -> u64 {
        self.gauges.iter().map(|gauge| counter(gauge).get()).sum()
    }

    /// The time up to which the target has the writes of all streams.
    pub(super) fn current_at(&self) -> Option<Instant> {
        self.gauges.iter().map(|gauge| *gauge.current_at.lock()).min().flatten()
    }

    fn sample(&self) -> Sample {
        let phase = *self.phase.lock();
        let (done, total) = match phase {
            Phase::Comparing => (self.comparison.done.get(), self.comparison.total.get()),
            _ => (self.sum(|gauge| &gauge.done), self.sum(|gauge| &gauge.total)),
        };
        let (keys, commands) = (self.sum(|gauge| &gauge.keys), self.sum(|gauge| &gauge.commands));
        let lag = self.current_at().map(|at| at.elapsed());
        Sample { phase, at: Instant::now(), done, total, keys, commands, lag }
    }
}

fn line(before: &Sample, now: &Sample) -> String {
    let seconds = (now.at - before.at).as_secs_f64();
    let mut parts = Vec::new();
    match now.total {
        _ if now.phase == Phase::Following => {}
        0 => parts.push(format!("{} MiB", grouped(now.done >> 20))),
        total => parts.push(format!("{}%", now.done.min(total) * 100 / total)),
    }
    if matches!(now.phase, Phase::Copying | Phase::Following) {
        let rate = (now.keys + now.commands - before.keys - before.commands) as f64 / seconds;
        parts.extend([counted(now.keys, "key"), counted(now.commands, "command")]);
        parts.push(format!("{} per second", grouped(rate as u64)));
        parts.extend(now.lag.map(|lag| match lag.as_secs() {
            0 => "lag below 1 s".to_owned(),
            lag => format!("lag {lag} s"),
        }));
    }
    // The total of a running source grows, so only the shrinking of the rest counts.
    let [left_before, left] = [before, now].map(|sample| sample.total.saturating_sub(sample.done) as f64);
    if before.phase == now.phase && now.phase != Phase::Following && left < left_before {
        parts.push(format!("{:.0} s left", (left / (left_before - left) * seconds).ceil()));
    }
    format!("{:?}: {}", now.phase, parts.join(", "))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_has_share_rate_and_time_left_or_lag() {
        let (phase, at) = (Phase::Copying, Instant::now());
        let before = Sample { phase, at, done: 100, total: 1000, keys: 0, commands: 0, lag: None };
        let now = Sample { at: at + INTERVAL, done: 400, keys: 5000, ..before };
        assert_eq!(line(&before, &now), "Copying: 40%, 5,000 keys, 0 commands, 2,500 per second, 4 s left");
        let now = Sample { phase: Phase::Following, lag: Some(Duration::from_secs(3)), ..now };
        assert_eq!(line(&before, &now), "Following: 5,000 keys, 0 commands, 2,500 per second, lag 3 s");
    }
}
