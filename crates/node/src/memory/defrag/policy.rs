//! Decides from measurements when defragmentation is worth its CPU time.
//!
//! Free bytes include some that no pass can reclaim, such as thread stacks and the pages of other threads. So the
//! policy remembers what the last pass has left, and reacts to growth beyond that.

use super::HeapUsage;
use std::time::Duration;

const MIB: u64 = 1 << 20;

/// A pass that may have missed something is repeated after this time, which doubles while that gains nothing.
const RETRY_DELAY: Duration = Duration::from_secs(1);
const MAX_RETRY_DOUBLINGS: u32 = 8;

/// Unless much can be gained, a pass is followed by a rest of this many times its CPU time.
const REST_FACTOR: u32 = 100;

/// How much of a shard's thread a background pass takes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Effort {
    /// It sleeps between steps.
    Low,
    /// It only yields to other tasks.
    High,
}

/// The outcome of a background pass.
pub(super) struct PassOutcome {
    pub(super) before: HeapUsage,
    pub(super) after: HeapUsage,
    pub(super) cpu_time: Duration,
    /// The data changed meanwhile, or a frozen copy shared some of it.
    pub(super) was_disturbed: bool,
}

/// What earlier passes have achieved. Times are those of the monotonic clock.
#[derive(Default)]
pub(super) struct Policy {
    /// The fewest free bytes since the last background pass.
    residue: u64,
    /// The same for the last pass that blocked writes. A background pass may leave far more.
    blocking_residue: u64,
    rest_until: Duration,
    retry_at: Option<Duration>,
    fruitless_passes: u32,
}

impl Policy {
    /// The effort of the background pass that is due, if any.
    pub(super) fn effort(&mut self, usage: HeapUsage, now: Duration) -> Option<Effort> {
        if self.retry_at.take_if(|at| now >= *at).is_some() {
            self.residue = 0;
        }
        self.residue = self.residue.min(usage.free_bytes);
        let gain = usage.free_bytes - self.residue;
        if gain < min_gain(usage) {
            None
        } else if gain > usage.spare_bytes / 2 {
            Some(Effort::High)
        } else if gain > (usage.live_bytes / 4).max(32 * MIB) {
            Some(Effort::Low)
        } else {
            // Steady churn keeps about a sixteenth free, and restores that soon after a pass.
            (usage.free_bytes > usage.live_bytes / 12 && now >= self.rest_until).then_some(Effort::Low)
        }
    }

    /// Writes have paused, so they will not undo the next pass.
    pub(super) fn end_rest(&mut self) {
        self.rest_until = Duration::ZERO;
    }

    /// Whether memory must be reclaimed before another entry is applied.
    pub(super) fn must_block(&mut self, usage: HeapUsage) -> bool {
        self.blocking_residue = self.blocking_residue.min(usage.free_bytes);
        let reserve = (usage.live_bytes / 32).max(24 * MIB);
        if usage.spare_bytes > 2 * reserve {
            self.blocking_residue = 0;
        }
        usage.spare_bytes < reserve && usage.free_bytes - self.blocking_residue >= min_gain(usage)
    }

    pub(super) fn record_pass(&mut self, outcome: &PassOutcome, now: Duration) {
        let PassOutcome { before, after, .. } = *outcome;
        // Deletions during the pass add free bytes, which would hide its gain.
        let deleted = before.live_bytes.saturating_sub(after.live_bytes);
        let has_gained = after.free_bytes + min_gain(after) <= before.free_bytes + deleted;
        self.fruitless_passes =
            if has_gained { 0 } else { MAX_RETRY_DOUBLINGS.min(self.fruitless_passes + 1) };
        self.residue = after.free_bytes;
        self.rest_until = now + outcome.cpu_time * REST_FACTOR;
        let retry_at = now + RETRY_DELAY * (1 << self.fruitless_passes);
        self.retry_at = (has_gained || outcome.was_disturbed).then_some(retry_at);
    }

    pub(super) fn record_blocking_pass(&mut self, after: HeapUsage) {
        self.blocking_residue = after.free_bytes;
    }
}

/// A pass visits all data, so it has to promise a share of it.
fn min_gain(usage: HeapUsage) -> u64 {
    (usage.live_bytes / 64).max(4 * MIB)
}

/// The bytes that may be applied before the next measurement. Data can take several times its size in the log.
pub(super) fn unmeasured_bytes(usage: HeapUsage) -> u64 {
    (usage.spare_bytes / 16).clamp(MIB, 256 * MIB)
}

#[cfg(test)]
mod tests {
    use super::*;

    const START: Duration = Duration::ZERO;
    const LATER: Duration = Duration::from_secs(3_600);

    fn usage(free_mib: u64, spare_mib: u64) -> HeapUsage {
        HeapUsage { live_bytes: 350 * MIB, free_bytes: free_mib * MIB, spare_bytes: spare_mib * MIB }
    }

    fn after_fruitless_pass(was_disturbed: bool) -> Policy {
        let mut policy = Policy::default();
        let before = usage(60, 500);
        let cpu_time = Duration::from_millis(100);
        policy.record_pass(&PassOutcome { before, after: before, cpu_time, was_disturbed }, START);
        policy
    }

    #[test]
    fn effort_rises_towards_the_limit() {
        let mut policy = Policy::default();
        assert_eq!(policy.effort(usage(22, 100), START), None);
        assert_eq!(policy.effort(usage(32, 100), START), Some(Effort::Low));
        assert_eq!(policy.effort(usage(22, 40), START), Some(Effort::High));
        assert!(!policy.must_block(usage(22, 40)));
        assert!(policy.must_block(usage(22, 20)));
    }

    #[test]
    fn a_fruitless_pass_is_repeated_only_if_it_may_have_missed_something() {
        assert_eq!(after_fruitless_pass(false).effort(usage(60, 500), LATER), None);
        assert_eq!(after_fruitless_pass(true).effort(usage(60, 500), LATER), Some(Effort::Low));
    }

    #[test]
    fn only_memory_pressure_a_large_gain_or_idleness_ends_the_rest_after_a_pass() {
        let mut policy = after_fruitless_pass(false);
        assert_eq!(policy.effort(usage(90, 500), START), None);
        assert_eq!(policy.effort(usage(160, 500), START), Some(Effort::Low));
        assert_eq!(policy.effort(usage(90, 50), START), Some(Effort::High));
        assert_eq!(policy.effort(usage(90, 500), LATER), Some(Effort::Low));
        policy.end_rest();
        assert_eq!(policy.effort(usage(90, 500), START), Some(Effort::Low));
    }

    #[test]
    fn writes_do_not_wait_twice_for_bytes_that_cannot_be_reclaimed() {
        let mut policy = after_fruitless_pass(true);
        assert!(policy.must_block(usage(60, 20)));
        policy.record_blocking_pass(usage(60, 20));
        assert!(!policy.must_block(usage(62, 18)));
        assert!(policy.must_block(usage(68, 12)));
    }
}
