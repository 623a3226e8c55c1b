//! Moves a shard's clock forward without expiring anything.

use super::ShardMachine;

/// The shards of one backup differ by more only if the clock of one was wrong.
const MAX_BACKUP_SKEW_MS: u64 = 60_000;

impl ShardMachine {
    /// The [log's clock](Self::clock_ms) without its offset, for display.
    pub fn wall_ms(&self) -> u64 {
        self.keyspace.clock_offset().to_wall(self.clock_ms)
    }

    /// Moves the clock and all stored times by the same amount, so that no relative TTL changes.
    pub(super) fn shift_clock(&mut self, by_ms: u64) {
        if by_ms > 0 && self.clock_ms > 0 {
            self.clock_ms = self.clock_ms.saturating_add(by_ms);
            self.epochs.shift_clock(by_ms);
            self.keyspace.shift_times(by_ms, self.clock_ms);
        }
    }

    /// Keeps a shard whose clock was ahead from expiring the keys of one that it is merged with.
    pub(super) fn align_clocks(&mut self, other: &mut ShardMachine) {
        let skew_ms = self.clock_ms.abs_diff(other.clock_ms);
        if skew_ms > MAX_BACKUP_SKEW_MS {
            let behind = if self.clock_ms < other.clock_ms { self } else { other };
            behind.shift_clock(skew_ms);
        }
    }
}
