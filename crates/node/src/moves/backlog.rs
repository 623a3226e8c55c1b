//! The memory of a migration on its source: the writes that the target lacks, and the pieces in flight.
//!
//! Writes are [throttled](super::throttle) well below the capacity. The backlog reaches it when the target
//! does not answer, and then the redo stream is dropped.

use kvorum_memory::{MemoryPool, MemoryUse, Reservation};

/// The capacity in an exhausted pool. With less, a few log entries would interrupt the stream.
const MIN_BYTES: u64 = 4 << 20;
/// The capacity in a large pool.
const MAX_BYTES: u64 = 256 << 20;

/// The part of the pool that one attempt holds.
pub(super) struct BacklogMemory {
    pool: MemoryPool,
    reservation: Reservation,
    /// The backlog at which the stream is interrupted.
    limit: u64,
}

impl BacklogMemory {
    pub(super) fn new(pool: &MemoryPool) -> BacklogMemory {
        BacklogMemory { pool: pool.clone(), reservation: pool.reservation(MemoryUse::Migration), limit: 0 }
    }

    /// Bytes that the attempt may hold now.
    pub(super) fn capacity(&self) -> u64 {
        let others = self.pool.used(MemoryUse::Migration).saturating_sub(self.reservation.bytes());
        self.pool.limit(MemoryUse::Migration).saturating_sub(others).clamp(MIN_BYTES, MAX_BYTES)
    }

    /// Records what the attempt holds. Returns the backlog at which its stream is interrupted. When the pool
    /// shrinks, that limit follows only as the backlog drains.
    pub(super) fn record(&mut self, backlog: u64, in_flight: u64) -> u64 {
        self.reservation.set(backlog + in_flight);
        self.limit = self.limit.min(backlog + MIN_BYTES / 2).max(self.capacity().saturating_sub(in_flight));
        self.limit
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_memory::PoolLimits;

    #[test]
    fn a_shrinking_pool_lets_the_backlog_drain_but_not_grow() {
        let pool = MemoryPool::default();
        let mut memory = BacklogMemory::new(&pool);
        assert_eq!(memory.record(20 << 20, 1 << 20), 255 << 20);
        assert_eq!(pool.used(MemoryUse::Migration), 21 << 20);
        pool.set_limits(PoolLimits { shared: 0, ..PoolLimits::NONE });
        assert_eq!([20, 21, 10, 0].map(|mib| memory.record(mib << 20, 0) >> 20), [22, 22, 12, 4]);
    }
}
