//! How fast a snapshot is written.
//!
//! Clients wait for syncs of the log, and a sync takes longer while the disk has other work. In a virtual machine, the disk also takes time
//! from the processors. So a snapshot that nobody waits for is written calmly, unless the log meanwhile grows towards its limit faster than
//! the snapshot towards its end.

use std::time::Duration;

/// Speed of a snapshot that has time.
const CALM_BYTES_PER_SECOND: u64 = 4 << 20;
/// The same while other groups need a snapshot, too.
const BRISK_BYTES_PER_SECOND: u64 = 16 << 20;
/// A larger snapshot is written faster, so that it takes about this many seconds.
const LONGEST_SECONDS: u64 = 600;

/// How much time a snapshot has.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Urgency {
    /// Somebody waits for it, or a log is too long already.
    #[default]
    High,
    /// The log before it can stay for a while.
    Low {
        /// Approximate size of the snapshot.
        expected_bytes: u64,
        /// Bytes by which the log may grow until the snapshot is complete.
        log_bytes: u64,
        /// Whether another group needs a snapshot after this one.
        has_queue: bool,
    },
}

impl Urgency {
    /// Bytes per second that are enough, when `written` bytes are done and the log has grown by `grown` bytes. `None` when it has to hurry.
    fn enough(self, written: u64, grown: u64) -> Option<u64> {
        let Urgency::Low { expected_bytes, log_bytes, has_queue } = self else { return None };
        let done = written.min(expected_bytes);
        let is_ahead =
            u128::from(grown) * u128::from(expected_bytes) <= u128::from(done) * u128::from(log_bytes);
        let speed = if has_queue { BRISK_BYTES_PER_SECOND } else { CALM_BYTES_PER_SECOND };
        is_ahead.then_some(speed.max(expected_bytes / LONGEST_SECONDS))
    }
}

/// The pauses between the blocks of a snapshot.
#[derive(Debug)]
pub(super) struct Pace {
    /// Upper limit, bytes per second; 0 for none.
    most: u64,
    written: u64,
    /// When the next block is due, since the beginning.
    due: Duration,
}

impl Pace {
    pub(super) fn new(bytes_per_second: u64) -> Pace {
        Pace { most: bytes_per_second, written: 0, due: Duration::ZERO }
    }

    /// The bytes up to `written` need no pause, now or later.
    pub(super) fn skip_to(&mut self, written: u64) {
        self.written = written;
    }

    /// The pause that is due after `written` bytes, `now` since the beginning. The log has grown by `log_bytes` since then. A delay is not
    /// made up for, because that would be a burst.
    pub(super) fn pause(
        &mut self,
        urgency: Urgency,
        written: u64,
        now: Duration,
        log_bytes: u64,
    ) -> Duration {
        let step = written.saturating_sub(std::mem::replace(&mut self.written, written));
        let most = Some(self.most).filter(|most| *most > 0);
        let Some(speed) = most.into_iter().chain(urgency.enough(written, log_bytes)).min() else {
            return Duration::ZERO;
        };
        self.due = self.due.max(now) + Duration::from_secs_f64(step as f64 / speed as f64);
        self.due - now
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MB: u64 = 1 << 20;

    /// Seconds that a snapshot of 160 MiB takes while the log grows at this speed.
    fn seconds(most: u64, urgency: Urgency, log_per_second: u64) -> f64 {
        let mut pace = Pace::new(most);
        let mut now = Duration::ZERO;
        for block in 1..=160 {
            let log_bytes = (log_per_second as f64 * now.as_secs_f64()) as u64;
            now += pace.pause(urgency, block * MB, now, log_bytes);
        }
        now.as_secs_f64()
    }

    /// A snapshot of about this many MiB, during which the log may grow by 40 MiB.
    fn low(expected: u64, has_queue: bool) -> Urgency {
        Urgency::Low { expected_bytes: expected * MB, log_bytes: 40 * MB, has_queue }
    }

    #[test]
    fn a_snapshot_is_as_slow_as_it_may_be() {
        assert_eq!(seconds(64 * MB, low(160, false), 0), 40.0);
        assert_eq!(seconds(0, low(160, false), 0), 40.0);
        assert_eq!(seconds(64 * MB, low(160, true), 0), 10.0);
        assert_eq!(seconds(8 * MB, low(160, true), 0), 20.0);
        assert_eq!(seconds(64 * MB, low(32 * LONGEST_SECONDS, false), 0), 5.0);
        assert_eq!(seconds(64 * MB, Urgency::High, 0), 2.5);
        assert_eq!(seconds(0, Urgency::High, 0), 0.0);
    }

    #[test]
    fn a_snapshot_hurries_as_far_as_the_log_grows() {
        // 40 MiB of log take 5 seconds, so the snapshot has to be done by then.
        let busy = seconds(64 * MB, low(160, true), 8 * MB);
        assert!((4.5..=5.2).contains(&busy), "{busy}");
        // It hurries from the second block on.
        let busiest = seconds(64 * MB, low(160, true), 100 * MB);
        assert!((2.5..2.6).contains(&busiest), "{busiest}");
        // Without a queue, a calm block takes a quarter of a second.
        let busy = seconds(64 * MB, low(160, false), 8 * MB);
        assert!((4.5..=5.3).contains(&busy), "{busy}");
        assert_eq!(seconds(64 * MB, low(160, false), 100 * MB), 0.25 + 159.0 / 64.0);
        // It is twice as large as expected, so it hurries through its second half.
        let larger = seconds(64 * MB, low(80, false), 8 * MB);
        assert!((6.0..=6.6).contains(&larger), "{larger}");
    }

    #[test]
    fn a_delay_is_not_made_up_for() {
        let mut pace = Pace::new(MB);
        assert_eq!(pace.pause(Urgency::High, MB, Duration::ZERO, 0), Duration::from_secs(1));
        assert_eq!(pace.pause(Urgency::High, 2 * MB, Duration::from_secs(10), 0), Duration::from_secs(1));
    }
}
