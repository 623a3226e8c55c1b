//! When the data behind a port were last written to a snapshot, for SAVE, BGSAVE, LASTSAVE and INFO persistence.

use crate::stats::clock::wall_time;
use parking_lot::Mutex;
use std::time::{Duration, Instant};

/// The saves of a port.
#[derive(Debug)]
pub struct Saves(Mutex<State>);

#[derive(Debug)]
pub(crate) struct State {
    /// Since when a save that a client asked for has been running.
    running: Option<Instant>,
    /// Whether another save follows that one.
    is_scheduled: bool,
    /// Whether BGREWRITEAOF asked for one of these saves.
    is_rewrite: bool,
    last: Save,
    /// Number of snapshots that the replica had built at the last look.
    built: Option<u64>,
}

/// The last save, by a client's command or by the server itself.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Save {
    /// When it ended, in seconds since the Unix epoch. Before the first save, this is the start of the port, as in Redis.
    pub at_s: u64,
    /// Number of changes to the data by then.
    pub sequence: u64,
    /// How many saves of clients have failed since the last successful one.
    pub failures: u64,
    /// How long the last save took that a client asked for.
    pub took: Option<Duration>,
}

impl Default for Saves {
    fn default() -> Saves {
        let last = Save { at_s: wall_time().as_secs(), sequence: 0, failures: 0, took: None };
        Saves(Mutex::new(State { running: None, is_scheduled: false, is_rewrite: false, last, built: None }))
    }
}

impl Saves {
    /// Begins a save that a client asked for; `false` when one is running.
    pub fn begin(&self) -> bool {
        let mut state = self.0.lock();
        if state.running.is_some() {
            return false;
        }
        state.running = Some(Instant::now());
        true
    }

    /// Like [`begin`](Self::begin). If a save is running, another one follows it.
    pub fn begin_or_schedule(&self, is_rewrite: bool) -> bool {
        let mut state = self.0.lock();
        state.is_rewrite |= is_rewrite;
        state.is_scheduled = state.running.is_some();
        state.running.get_or_insert_with(Instant::now);
        !state.is_scheduled
    }

    /// Whether a save is scheduled.
    pub fn is_scheduled(&self) -> bool {
        self.0.lock().is_scheduled
    }

    /// Ends a save that a client asked for. `saved` is the number of changes to the data that the snapshot has; `None` after an error.
    /// Returns whether a scheduled one begins now.
    pub fn end(&self, saved: Option<u64>) -> bool {
        let mut state = self.0.lock();
        state.last.took = state.running.take().map(|since| since.elapsed());
        state.last.failures = if saved.is_none() { state.last.failures + 1 } else { 0 };
        if let Some(sequence) = saved {
            state.last = Save { at_s: wall_time().as_secs(), sequence, ..state.last };
        }
        state.running = std::mem::take(&mut state.is_scheduled).then(Instant::now);
        state.is_rewrite &= state.running.is_some();
        state.running.is_some()
    }

    /// How long the current save has run, if BGREWRITEAOF is waiting for it.
    pub fn rewriting(&self) -> Option<Duration> {
        let state = self.0.lock();
        state.running.filter(|_| state.is_rewrite).map(|since| since.elapsed())
    }

    /// Notes the number of snapshots built so far. The server builds most of them itself, because the log has grown.
    pub fn observe(&self, built: u64, sequence: impl FnOnce() -> u64) {
        let mut state = self.0.lock();
        if state.built.replace(built).is_some_and(|before| built > before) {
            state.last =
                Save { at_s: wall_time().as_secs(), sequence: sequence(), failures: 0, ..state.last };
        }
    }

    /// The last save.
    pub fn last(&self) -> Save {
        self.0.lock().last
    }

    /// For how long a client's save has been running.
    pub fn running(&self) -> Option<Duration> {
        self.0.lock().running.map(|since| since.elapsed())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_save_at_a_time_and_failures_are_remembered() {
        let saves = Saves::default();
        assert!(saves.begin() && !saves.begin());
        assert!(saves.running().is_some());
        saves.end(None);
        assert!(saves.last().failures == 1 && saves.last().sequence == 0 && saves.last().took.is_some());
        assert!(saves.begin_or_schedule(false) && !saves.begin_or_schedule(false) && saves.is_scheduled());
        assert!(saves.end(Some(8)) && saves.running().is_some() && !saves.end(Some(9)));
        assert_eq!((saves.last().failures, saves.last().sequence), (0, 9));
        saves.observe(3, || unreachable!("what was there before is nothing new"));
        saves.observe(4, || 12);
        assert_eq!(saves.last().sequence, 12);
    }
}
