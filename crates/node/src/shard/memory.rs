//! The memory of one replica: the size of its data, their limits, and whether eviction keeps them there.
//!
//! While the policy has keys to evict, no write is refused for `maxmemory`: its entry, or the next one, makes room.

use kvorum_cluster::ShardMachine;
use kvorum_keyspace::{Budget, Order};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};

/// The limits that `server-memory` sets for a shard, in accounted bytes; `u64::MAX` stands for no limit.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Allowed {
    /// See [`Budget::ceiling`].
    pub(crate) ceiling: u64,
    /// See [`Budget::room`].
    pub(crate) room: u64,
    /// The size at which keys are evicted. It is below the others.
    pub(crate) cache: u64,
}

/// The data of a shard beside their limit.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, serde::Serialize, serde::Deserialize)]
pub struct Occupancy {
    /// Keys of all databases.
    pub keys: u64,
    /// Accounted bytes.
    pub bytes: u64,
    /// The size above which keys are evicted or writes refused, by `maxmemory` or `server-memory`.
    pub limit: Option<u64>,
    /// The limit if all shards of its servers grow together. With eviction it equals `limit`.
    pub share: Option<u64>,
    /// Whether the policy may evict at least a tenth of the keys.
    pub can_evict: bool,
    /// Whether a limit makes it refuse commands that may grow the data.
    pub is_full: bool,
}

/// The size of the state machine's data, and its policy of eviction.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Size {
    staged: u64,
    bytes: u64,
    keys: u64,
    evictable: u64,
    order: Option<Order>,
}

impl Size {
    pub(crate) fn of(machine: &ShardMachine) -> Size {
        let (keyspace, staged) = (machine.keyspace(), machine.staged_bytes());
        let (keys, evictable) = keyspace.evictable();
        let order = keyspace.limits().eviction.order;
        Size { staged, bytes: keyspace.used_memory(), keys: keys as u64, evictable: evictable as u64, order }
    }
}

/// Copies of these figures that need no lock.
#[derive(Debug, Default)]
pub(crate) struct Memory {
    /// Bytes of the keys that are arriving. They count for `server-memory`, and not for `maxmemory`.
    staged: AtomicU64,
    bytes: AtomicU64,
    keys: AtomicU64,
    evictable: AtomicU64,
    evicts: AtomicBool,
    counts_uses: AtomicBool,
    /// The last choice of victims found too few.
    is_exhausted: AtomicBool,
    ceiling: AtomicU64,
    room: AtomicU64,
    cache: AtomicU64,
}

impl Memory {
    /// No data, and no limits.
    pub(crate) fn new() -> Memory {
        let memory = Memory::default();
        memory.allow(Allowed { ceiling: u64::MAX, room: u64::MAX, cache: u64::MAX });
        memory
    }

    pub(crate) fn record(&self, size: Size) {
        self.bytes.store(size.bytes, Relaxed);
        self.staged.store(size.staged, Relaxed);
        self.keys.store(size.keys, Relaxed);
        self.evictable.store(size.evictable, Relaxed);
        self.evicts.store(size.order.is_some(), Relaxed);
        self.counts_uses.store(size.order == Some(Order::Lfu), Relaxed);
    }

    pub(crate) fn allow(&self, allowed: Allowed) {
        self.ceiling.store(allowed.ceiling, Relaxed);
        self.room.store(allowed.room, Relaxed);
        self.cache.store(allowed.cache, Relaxed);
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.bytes.load(Relaxed)
    }

    pub(crate) fn staged(&self) -> u64 {
        self.staged.load(Relaxed)
    }

    /// Whether `server-memory` allows no more.
    pub(crate) fn is_at_ceiling(&self) -> bool {
        self.bytes() + self.staged() > self.ceiling.load(Relaxed)
    }

    /// Whether the data may grow by this much before eviction catches up, without writes being refused that it would have made room for.
    pub(crate) fn tolerates_eviction_lag(&self, bytes: u64) -> bool {
        !self.evicts() || self.bytes().saturating_add(bytes) <= self.left(&self.ceiling)
    }

    /// The part of a limit that the arriving keys leave.
    fn left(&self, limit: &AtomicU64) -> u64 {
        match limit.load(Relaxed) {
            u64::MAX => u64::MAX,
            limit => limit.saturating_sub(self.staged()),
        }
    }

    /// Whether the applied policy is another than `noeviction`.
    pub(crate) fn evicts(&self) -> bool {
        self.evicts.load(Relaxed)
    }

    pub(crate) fn counts_uses(&self) -> bool {
        self.counts_uses.load(Relaxed)
    }

    pub(crate) fn set_exhausted(&self, is_exhausted: bool) {
        self.is_exhausted.store(is_exhausted, Relaxed);
    }

    /// The size above which keys are evicted; `None` with `noeviction`.
    pub(crate) fn eviction_limit(&self, max_memory: u64) -> Option<u64> {
        self.evicts().then(|| max_memory.min(self.left(&self.cache)))
    }

    /// The budget of the next entry.
    pub(crate) fn budget(&self, max_memory: u64) -> Budget {
        let budget = Budget { max_memory, ceiling: self.left(&self.ceiling), room: self.left(&self.room) };
        match (self.evicts(), self.is_exhausted.load(Relaxed)) {
            (false, _) => budget,
            (true, false) => Budget { max_memory: u64::MAX, ..budget },
            (true, true) => Budget { ceiling: budget.ceiling.min(self.left(&self.cache)), ..budget },
        }
    }

    pub(crate) fn occupancy(&self, max_memory: u64) -> Occupancy {
        let (keys, bytes, budget) = (self.keys.load(Relaxed), self.bytes(), self.budget(max_memory));
        let evicts_at = self.eviction_limit(max_memory);
        let limit = |by_server: u64| {
            Some(evicts_at.unwrap_or(max_memory.min(by_server))).filter(|limit| *limit < u64::MAX)
        };
        Occupancy {
            keys,
            bytes,
            limit: limit(budget.ceiling),
            share: limit(budget.room),
            can_evict: evicts_at.is_some() && self.evictable.load(Relaxed) * 10 >= keys,
            is_full: bytes > budget.max_memory.min(budget.ceiling),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn eviction_may_lag_only_by_the_room_below_the_ceiling() {
        let memory = Memory::new();
        memory.allow(Allowed { ceiling: 1000, room: 1000, cache: 800 });
        let size = Size { staged: 50, bytes: 750, keys: 1, evictable: 1, order: Some(Order::Lfu) };
        memory.record(size);
        assert!(memory.tolerates_eviction_lag(200));
        assert!(!memory.tolerates_eviction_lag(201));
        memory.record(Size { order: None, ..size });
        assert!(memory.tolerates_eviction_lag(201), "nothing is evicted");
    }
}
