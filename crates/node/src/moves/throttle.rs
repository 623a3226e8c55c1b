//! Admits the writes of a migration's source by bytes, so that the target catches up. Pure.
//!
//! The result is a limit for the length of the redo stream, which only writes to migrating slots extend. It
//! rises by a fraction of the bytes that the target confirms. Unthrottled writes may fill half of the backlog's
//! capacity, and throttled ones another quarter while a group of slots is copied, however large it is.

use std::time::Duration;
use tokio::time::Instant;

/// During the copy, writes are throttled above this backlog, or above a quarter of the capacity.
const TOLERATED_BYTES: u64 = 16 << 20;
/// Unused credit does not accumulate beyond this.
const BURST_BYTES: u64 = 1 << 20;
/// Writes are held no longer than this at a time, after a huge write or while the target does not answer.
pub(super) const MAX_HOLD: Duration = Duration::from_secs(1);

#[derive(Default, Debug)]
pub(super) struct Throttle {
    /// Writes wait while the redo stream has this length.
    pub(super) limit: Option<u64>,
    /// The size of the slots that are being copied. Their changes cannot be sent meanwhile.
    pub(super) group_bytes: u64,
    /// Whether no backlog is tolerated any more.
    pub(super) is_finishing: bool,
    held_since: Option<Instant>,
}

/// The state of a redo stream, in bytes since its start.
#[derive(Clone, Copy, Debug)]
pub(super) struct RedoOffsets {
    pub(super) recorded: u64,
    pub(super) confirmed: u64,
    /// The memory for the backlog.
    pub(super) capacity: u64,
}

impl RedoOffsets {
    pub(super) fn backlog(self) -> u64 {
        self.recorded.saturating_sub(self.confirmed)
    }

    pub(super) fn is_behind(self) -> bool {
        self.backlog() > TOLERATED_BYTES.min(self.capacity / 4)
    }
}

impl Throttle {
    /// The target has confirmed so many more bytes, of copies or of changes.
    pub(super) fn confirm(&mut self, bytes: u64, redo: RedoOffsets, now: Instant) {
        if !self.is_finishing && !redo.is_behind() {
            self.held_since = None;
            self.limit = Some(redo.confirmed + redo.capacity / 2);
            return;
        }
        if self.held_since.is_some_and(|since| now - since >= MAX_HOLD) {
            self.lift();
        }
        let credit = bytes / self.group_bytes.div_ceil(redo.capacity / 4).max(2);
        let limit = (self.limit.unwrap_or(redo.recorded) + credit).min(redo.recorded + BURST_BYTES);
        self.held_since = (limit <= redo.recorded).then(|| self.held_since.unwrap_or(now));
        self.limit = Some(limit);
    }

    /// Admits all writes until the next confirmation.
    pub(super) fn lift(&mut self) {
        self.limit = None;
        self.held_since = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PIECE_BYTES: u64 = 128 << 10;
    const CAPACITY: u64 = 256 << 20;

    fn unconfirmed(recorded: u64) -> RedoOffsets {
        RedoOffsets { recorded, confirmed: 0, capacity: CAPACITY }
    }

    #[test]
    fn the_backlog_stays_bounded_while_a_huge_slot_is_copied() {
        let mut throttle = Throttle { group_bytes: 4 << 30, ..Throttle::default() };
        let now = Instant::now();
        throttle.confirm(PIECE_BYTES, unconfirmed(TOLERATED_BYTES), now);
        assert_eq!(throttle.limit, Some(CAPACITY / 2));
        let mut recorded = TOLERATED_BYTES + 1;
        for _ in 0..throttle.group_bytes / PIECE_BYTES {
            throttle.confirm(PIECE_BYTES, unconfirmed(recorded), now);
            recorded = throttle.limit.unwrap();
        }
        assert!(recorded.abs_diff(TOLERATED_BYTES + CAPACITY / 4) <= BURST_BYTES, "{recorded}");
    }

    #[test]
    fn a_huge_write_holds_the_next_ones_for_a_limited_time() {
        let mut throttle = Throttle { is_finishing: true, ..Throttle::default() };
        let now = Instant::now();
        let huge = 100 << 20;
        throttle.confirm(PIECE_BYTES, unconfirmed(0), now);
        throttle.confirm(PIECE_BYTES, unconfirmed(huge), now);
        assert_eq!(throttle.limit, Some(PIECE_BYTES));
        throttle.confirm(PIECE_BYTES, unconfirmed(huge), now + MAX_HOLD);
        assert_eq!(throttle.limit, Some(huge + PIECE_BYTES / 2));
    }
}
