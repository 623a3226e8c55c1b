//! Defragments a shard that is replayed outside a replica, so that a recovery fits the memory of the original server.
//!
//! No client waits for such a shard, so a pass runs in one go between two entries.

use kvorum_cluster::ShardMachine;
use kvorum_keyspace::{DefragCursor, DefragStep};

/// The heap is measured after this many bytes of entries, allocations and frees.
const MEASURE_BYTES: u64 = 1 << 20;

/// Free bytes may grow by this much, or by an eighth of the allocated bytes. Steady churn keeps a sixteenth free.
const MIN_GAIN_BYTES: u64 = 12 << 20;

/// Empty pages are released after this much work, which copies at most 8 MiB.
const STEP_WORK: usize = 64 << 10;

/// Bounds the free memory that one replay leaves resident.
#[derive(Debug, Default)]
pub struct ReplayDefragmenter {
    live_bytes: u64,
    unmeasured_bytes: u64,
    /// The fewest free bytes since the last pass; `None` before the first measurement.
    residue: Option<i64>,
}

impl ReplayDefragmenter {
    /// Runs a pass if one is due. Call this before each entry.
    pub fn before_entry(&mut self, machine: &mut ShardMachine, entry: &[u8]) {
        let live_bytes = kvorum_allocator::live_bytes();
        self.unmeasured_bytes += entry.len() as u64 + live_bytes.abs_diff(self.live_bytes);
        self.live_bytes = live_bytes;
        // Another global allocator counts nothing.
        if self.unmeasured_bytes < MEASURE_BYTES || live_bytes == 0 {
            return;
        }
        self.unmeasured_bytes = 0;
        let limit = MIN_GAIN_BYTES.max(live_bytes / 8);
        if self.residue.is_some() && self.gain() < limit {
            return;
        }
        // Empty pages may explain most of it.
        kvorum_allocator::release();
        if self.gain() >= limit - limit / 4 {
            run_pass(machine);
            self.residue = Some(free_bytes());
        }
    }

    fn gain(&mut self) -> u64 {
        let free = free_bytes();
        let residue = self.residue.map_or(free, |residue| residue.min(free));
        self.residue = Some(residue);
        free.abs_diff(residue)
    }
}

/// Negative if large allocations are untouched.
fn free_bytes() -> i64 {
    let resident = kvorum_platform::memory::usage().anonymous_bytes;
    resident.cast_signed() - kvorum_allocator::live_bytes().cast_signed()
}

fn run_pass(machine: &mut ShardMachine) {
    let mut cursor = DefragCursor::default();
    loop {
        DefragStep::new(&mut cursor, STEP_WORK, &|value| kvorum_allocator::is_sparse(value)).run(machine);
        kvorum_allocator::release();
        if cursor.is_at_start() {
            return;
        }
    }
}
