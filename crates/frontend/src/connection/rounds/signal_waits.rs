//! Decides when the signals of a connection cost so many round trips that `endpoint-order slot` is advised.

use std::time::{Duration, Instant};

/// A pipeline with fewer waits does not count. A client that pipelines a write and its announcement waits once
/// per pipeline, however busy it is, and relies on that order.
pub(super) const MIN_PER_PIPELINE: u32 = 4;

/// This many waits within [`WINDOW`] are too many.
const MAX_WAITS: u32 = 100;
const WINDOW: Duration = Duration::from_secs(10);

/// The extra round trips of a connection's recent pipelines.
#[derive(Clone, Copy, Default)]
pub(super) struct SignalWaits {
    since: Option<Instant>,
    count: u32,
}

impl SignalWaits {
    /// Adds the waits of one pipeline. Returns whether there are too many, and then starts again.
    pub(super) fn add(&mut self, waits: u32, now: Instant) -> bool {
        if self.count >= MAX_WAITS || self.since.is_none_or(|since| now - since >= WINDOW) {
            *self = SignalWaits { since: Some(now), count: 0 };
        }
        self.count += waits;
        self.count >= MAX_WAITS
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_waits_within_the_window_add_up() {
        let start = Instant::now();
        let mut waits = SignalWaits::default();
        let seconds = [0, 10, 20, 29, 29, 29];
        let verdicts = seconds.map(|at| waits.add(60, start + Duration::from_secs(at)));
        assert_eq!(verdicts, [false, false, false, true, false, true]);
    }
}
