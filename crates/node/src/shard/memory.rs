//! The memory of one replica: the size of its data, their limits, and whether eviction keeps them there.
//!
//! While the *protected* data, which no policy may evict, are within their limits, no write is refused for `maxmemory` or
//! `server-memory`: its entry, the next one, or another shard of the server makes room.

use crate::memory::budget::{ShardLimits, with_import_margin};
use crate::memory::staging::{Ended, Handovers};
use kvorum_cluster::ShardMachine;
use kvorum_keyspace::Budget;
use std::sync::Arc;
use std::sync::atomic::{
    AtomicBool, AtomicU16, AtomicU64,
    Ordering::{Acquire, Relaxed, Release},
};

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
    /// Whether eviction, also in other shards of its servers, can make room for a tenth of its data.
    pub can_evict: bool,
    /// Whether it rejects commands that may grow the data, for a limit or because its servers are out of memory.
    pub is_full: bool,
    /// Whether `limit` is `maxmemory`.
    #[serde(default)]
    pub limited_by_maxmemory: bool,
}

/// The size of the state machine's data, and its policy of eviction.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Size {
    staged: u64,
    expected: u64,
    bytes: u64,
    keys: u64,
    protected: u64,
    evicts: bool,
    counts_uses: bool,
    is_over_quota: bool,
    is_importing: bool,
    level: u16,
    ended: Option<Ended>,
}

impl Size {
    pub(crate) fn of(machine: &ShardMachine) -> Size {
        let keyspace = machine.keyspace();
        let bytes = keyspace.used_memory();
        Size {
            staged: machine.staged_memory_bytes(),
            expected: machine.epochs().staged().map_or(0, kvorum_cluster::Staged::growth_bytes),
            bytes,
            keys: keyspace.key_count() as u64,
            protected: bytes.saturating_sub(keyspace.evictable_bytes()),
            evicts: keyspace.limits().evicts(),
            counts_uses: keyspace.limits().counts_uses(),
            is_over_quota: keyspace.must_evict_for_quota(),
            is_importing: keyspace.limits().import.is_some(),
            level: machine.level(),
            ended: machine.last_move().map(Ended::of),
        }
    }
}

/// Copies of these figures that need no lock.
#[derive(Debug, Default)]
pub(crate) struct Memory {
    /// Bytes of the keys that are arriving. See [`crate::memory::staging`].
    staged: AtomicU64,
    /// Bytes that the staged effects of a cross-slot request will add.
    expected: AtomicU64,
    bytes: AtomicU64,
    keys: AtomicU64,
    protected: AtomicU64,
    evicts: AtomicBool,
    is_importing: AtomicBool,
    counts_uses: AtomicBool,
    is_over_quota: AtomicBool,
    ceiling: AtomicU64,
    room: AtomicU64,
    cache: AtomicU64,
    protected_limit: AtomicU64,
    /// See [`ShardLimits::unaided`]. It does not rise while a server is overfull.
    unaided: AtomicU64,
    is_held: AtomicBool,
    lag: AtomicU64,
    even: AtomicU64,
    large: AtomicU64,
    is_over: AtomicBool,
    is_short: AtomicBool,
    level: AtomicU16,
    sized_at: AtomicU16,
    mark: AtomicU64,
    /// Proposed entries that activate the staged keys. The entries behind them need room for those keys.
    activations: Arc<AtomicU64>,
    /// Bytes of the large writes that this leader has admitted and not answered.
    uploading: Arc<AtomicU64>,
    /// The same, and those that it has answered since the limits were computed.
    admitted: AtomicU64,
    pub(crate) handovers: Handovers,
}

/// A part of a counter, until it is dropped.
pub(crate) struct Counted(Arc<AtomicU64>, u64);

impl Counted {
    fn new(counter: &Arc<AtomicU64>, amount: u64) -> Counted {
        counter.fetch_add(amount, Relaxed);
        Counted(Arc::clone(counter), amount)
    }
}

impl Drop for Counted {
    fn drop(&mut self) {
        self.0.fetch_sub(self.1, Relaxed);
    }
}

impl Memory {
    /// No data, and no limits.
    pub(crate) fn new() -> Memory {
        let memory = Memory::default();
        memory.allow(ShardLimits::UNLIMITED);
        memory
    }

    pub(crate) fn record(&self, size: Size) {
        self.level.store(size.level, Relaxed);
        self.handovers.record(size.ended, self.staged(), || {
            self.staged.store(size.staged, Relaxed);
            self.bytes.store(size.bytes, Release);
        });
        self.expected.store(size.expected, Relaxed);
        self.keys.store(size.keys, Relaxed);
        self.protected.store(size.protected, Relaxed);
        self.is_over_quota.store(size.is_over_quota, Relaxed);
        self.is_importing.store(size.is_importing, Relaxed);
        self.evicts.store(size.evicts, Relaxed);
        self.counts_uses.store(size.counts_uses, Relaxed);
    }

    pub(crate) fn allow(&self, allowed: ShardLimits) {
        self.ceiling.store(allowed.ceiling, Relaxed);
        self.room.store(allowed.room, Relaxed);
        self.protected_limit.store(allowed.protected, Relaxed);
        // On an overfull server the shard must not grow further, so its protected data take the room of its own cache first.
        let is_held = allowed.leads && (allowed.is_over || allowed.is_short);
        let was_held = self.is_held.swap(is_held, Relaxed);
        let most = if is_held && was_held { self.left(&self.unaided) } else { u64::MAX };
        self.unaided.store(allowed.unaided.min(most), Relaxed);
        self.cache.store(allowed.cache.min(most.saturating_add(allowed.lag / 2)), Relaxed);
        self.lag.store(allowed.lag, Relaxed);
        self.even.store(allowed.even, Relaxed);
        self.large.store(allowed.large, Relaxed);
        self.is_over.store(allowed.is_over, Relaxed);
        self.admitted.store(self.uploading.load(Relaxed), Relaxed);
        self.is_short.store(allowed.is_short, Relaxed);
        self.sized_at.store(allowed.sized_at, Relaxed);
        self.mark.store(allowed.mark, Release);
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.bytes.load(Acquire)
    }

    pub(crate) fn staged(&self) -> u64 {
        self.staged.load(Relaxed)
    }

    /// The part of the data that no policy may evict.
    pub(crate) fn protected_bytes(&self) -> u64 {
        self.protected.load(Relaxed)
    }

    /// The data, and what a cross-slot request is about to add to them.
    pub(crate) fn committed_bytes(&self) -> u64 {
        self.bytes() + self.expected.load(Relaxed)
    }

    /// Raises the limits by the staged keys while entries that activate them are in flight.
    pub(crate) fn expect_activations(&self, count: u64) -> Counted {
        Counted::new(&self.activations, count)
    }

    /// Lets a cache exceed its limits by a large write.
    pub(crate) fn expect_large(&self, bytes: u64) -> Counted {
        self.admitted.fetch_add(bytes, Relaxed);
        Counted::new(&self.uploading, bytes)
    }

    /// Whether there is memory for a large write, while other ones are about to add `other_bytes` to the server.
    pub(crate) fn admits_large(&self, bytes: u64, other_bytes: u64) -> bool {
        let is_modest = bytes <= self.large.load(Relaxed);
        let has_victims = self.protected_bytes() + bytes <= self.protected_limit();
        if is_modest && self.lag() > 0 && has_victims && bytes <= self.cache().max(self.even.load(Relaxed)) {
            return true;
        }
        // Each replica holds it twice: as a command, and as data.
        let needed = if is_modest { bytes } else { 2 * bytes };
        self.committed_bytes() + other_bytes + needed <= self.left(&self.ceiling)
    }

    /// Whether a large write has to wait until the growth of earlier ones is evicted.
    pub(crate) fn delays_large(&self) -> bool {
        let lag = self.lag();
        let bytes = self.bytes() + self.uploading.load(Relaxed);
        lag > 0 && (self.is_over.load(Relaxed) || bytes > self.cache().saturating_add(lag / 2))
    }

    /// How far the data may exceed its limits now, because eviction will bring it back.
    fn lag(&self) -> u64 {
        if self.evicts() && !self.is_exhausted(u64::MAX) { self.lag.load(Relaxed) } else { 0 }
    }

    /// Whether the data would stay above a limit even without any evictable key.
    fn is_exhausted(&self, max_memory: u64) -> bool {
        self.protected_bytes() >= max_memory.min(self.protected_limit())
    }

    fn protected_limit(&self) -> u64 {
        self.left(&self.protected_limit)
    }

    /// Whether the protected data have grown faster than the caches of other shards have shrunk.
    pub(crate) fn awaits_other_shards(&self) -> bool {
        let lag = self.lag();
        lag > 0 && self.protected_bytes() > self.left(&self.unaided).saturating_add(lag / 2)
    }

    /// Whether the shard answers a shortage of memory by eviction, so that it need not reject writes.
    pub(crate) fn evicts_when_short(&self) -> bool {
        self.lag() > 0
    }

    /// Whether the data is so far above the limit of a cache that writes have to wait for eviction.
    pub(crate) fn is_eviction_behind(&self) -> bool {
        let lag = self.lag();
        lag > 0 && self.bytes() > self.cache().saturating_add(lag / 4)
    }

    /// The size at which `server-memory` evicts keys. A new level changes all sizes, so none is evicted until the limit follows.
    fn cache(&self) -> u64 {
        let limit = self.left(&self.cache);
        let limit = limit.max(limit.saturating_add(self.admitted.load(Relaxed)).min(self.even.load(Relaxed)));
        if self.level.load(Relaxed) == self.sized_at.load(Relaxed) { limit } else { limit.max(self.bytes()) }
    }

    /// Whether the data may grow by this much before eviction catches up, without writes being refused that it would have made room for.
    pub(crate) fn tolerates_eviction_lag(&self, bytes: u64) -> bool {
        !self.evicts()
            || self.bytes().saturating_add(bytes) <= self.left(&self.ceiling).saturating_add(self.lag())
    }

    /// A limit, raised by the slots that have arrived since it was computed.
    fn left(&self, limit: &AtomicU64) -> u64 {
        let arrived = self.handovers.arrived_since(self.mark.load(Acquire));
        let arriving = if self.activations.load(Relaxed) > 0 { self.staged() } else { 0 };
        limit.load(Relaxed).saturating_add(arrived + arriving)
    }

    /// Whether the applied policy of any database is another than `noeviction`.
    pub(crate) fn evicts(&self) -> bool {
        self.evicts.load(Relaxed)
    }

    pub(crate) fn counts_uses(&self) -> bool {
        self.counts_uses.load(Relaxed)
    }

    /// Whether a database has to evict keys for its quota.
    pub(crate) fn is_over_quota(&self) -> bool {
        self.is_over_quota.load(Relaxed)
    }

    /// The size above which keys are evicted; `None` with `noeviction`.
    pub(crate) fn eviction_limit(&self, max_memory: u64) -> Option<u64> {
        self.evicts().then(|| max_memory.min(self.cache()))
    }

    /// The budget of the next entry.
    pub(crate) fn budget(&self, max_memory: u64) -> Budget {
        let left = |limit| match self.left(limit) {
            u64::MAX => u64::MAX,
            bytes => bytes.saturating_sub(self.expected.load(Relaxed)),
        };
        let budget = Budget { max_memory, ceiling: left(&self.ceiling), room: left(&self.room) };
        let lag = self.lag.load(Relaxed);
        // Writes wait while eviction is behind, so the data cannot creep upwards with these limits.
        let lagging = |limit: u64| limit.max(self.bytes()).saturating_add(lag + self.uploading.load(Relaxed));
        match (self.evicts(), self.is_exhausted(max_memory)) {
            (false, _) if self.is_importing.load(Relaxed) => {
                Budget { max_memory: with_import_margin(max_memory), ..budget }
            }
            (false, _) => budget,
            (true, true) if lag > 0 => budget,
            (true, false) if lag > 0 => {
                Budget { max_memory: u64::MAX, ceiling: lagging(budget.ceiling), room: lagging(budget.room) }
            }
            (true, false) => Budget { max_memory: u64::MAX, ..budget },
            (true, true) => Budget { ceiling: budget.ceiling.min(self.cache()), ..budget },
        }
    }

    pub(crate) fn occupancy(&self, max_memory: u64) -> Occupancy {
        let (keys, bytes, budget) = (self.keys.load(Relaxed), self.bytes(), self.budget(max_memory));
        let evicts_at = self.eviction_limit(max_memory);
        let limit = |by_server: u64| {
            Some(evicts_at.unwrap_or(max_memory.min(by_server))).filter(|limit| *limit < u64::MAX)
        };
        // Both include the free memory, so their difference is what eviction can add to it.
        let with_eviction = max_memory.min(self.protected_limit()).saturating_sub(self.protected_bytes());
        let without_eviction = max_memory.min(self.left(&self.unaided)).saturating_sub(bytes);
        Occupancy {
            keys,
            bytes,
            limit: limit(budget.ceiling),
            share: limit(budget.room),
            can_evict: evicts_at.is_some() && with_eviction.saturating_sub(without_eviction) >= bytes / 10,
            is_full: bytes > budget.max_memory.min(budget.ceiling)
                || self.is_short.load(Relaxed) && !self.evicts_when_short(),
            limited_by_maxmemory: limit(budget.ceiling) == Some(max_memory),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FULL: ShardLimits = ShardLimits {
        ceiling: 1000,
        room: 1000,
        cache: 1000,
        protected: 1000,
        unaided: 1000,
        lag: 100,
        sized_at: 3,
        ..ShardLimits::UNLIMITED
    };
    const CACHE: Size = Size {
        staged: 0,
        expected: 0,
        bytes: 1500,
        keys: 1,
        protected: 0,
        evicts: true,
        counts_uses: false,
        is_over_quota: false,
        is_importing: false,
        level: 3,
        ended: None,
    };

    #[test]
    fn slots_that_arrive_bring_their_memory() {
        let memory = Memory::new();
        memory.allow(FULL);
        memory.record(Size { bytes: 1000, staged: 30, ..CACHE });
        assert_eq!(memory.eviction_limit(u64::MAX), Some(1000));
        memory.record(Size { bytes: 1030, ended: Some(Ended { id: 1, has_arrived: true }), ..CACHE });
        assert_eq!(memory.eviction_limit(u64::MAX), Some(1030));
        memory.allow(ShardLimits { mark: memory.handovers.mark(), ..FULL });
        assert_eq!(memory.eviction_limit(u64::MAX), Some(1000));
    }

    #[test]
    fn a_cache_rejects_writes_only_when_it_has_no_victims() {
        let memory = Memory::new();
        memory.allow(ShardLimits { is_short: true, ..FULL });
        memory.record(CACHE);
        assert!(memory.is_eviction_behind() && !memory.occupancy(u64::MAX).is_full);
        memory.record(Size { protected: 1500, ..CACHE });
        assert!(!memory.is_eviction_behind() && memory.occupancy(u64::MAX).is_full);
    }

    #[test]
    fn protected_data_wait_while_other_shards_leave_the_server_overfull() {
        let memory = Memory::new();
        let grow_to = |bytes, is_over| {
            memory.record(Size { bytes, protected: bytes, ..CACHE });
            let waits = memory.awaits_other_shards();
            memory.allow(ShardLimits { protected: 5000, unaided: bytes, is_over, ..FULL });
            waits
        };
        assert!(!grow_to(1000, false) && !grow_to(1040, false) && !grow_to(1080, true));
        assert!(grow_to(1140, true) && memory.awaits_other_shards(), "the growth since 1080 counts");
        assert!(memory.budget(u64::MAX).ceiling > 1140 && memory.occupancy(u64::MAX).can_evict);
        memory.allow(ShardLimits { cache: 2000, protected: 5000, unaided: 1500, is_over: true, ..FULL });
        assert_eq!(memory.eviction_limit(u64::MAX), Some(1130), "its own cache would have to give way");
        assert!(grow_to(1140, false) && !memory.awaits_other_shards());
        memory.allow(ShardLimits { cache: 2000, unaided: 2000, is_over: true, leads: false, ..FULL });
        assert_eq!(memory.eviction_limit(u64::MAX), Some(2000), "a follower may have loaded a snapshot");
    }

    #[test]
    fn a_shortage_below_the_limit_counts_as_full() {
        let memory = Memory::new();
        memory.record(Size { bytes: 10, evicts: false, ..CACHE });
        for is_short in [true, false] {
            memory.allow(ShardLimits { is_short, ..FULL });
            assert_eq!(memory.occupancy(u64::MAX).is_full, is_short);
        }
    }

    #[test]
    fn the_limit_of_the_level_before_evicts_nothing() {
        let memory = Memory::new();
        memory.allow(ShardLimits { sized_at: 2, ..FULL });
        memory.record(CACHE);
        assert_eq!(memory.eviction_limit(u64::MAX), Some(CACHE.bytes));
    }

    #[test]
    fn eviction_may_lag_only_by_the_room_below_the_ceiling() {
        let memory = Memory::new();
        memory.allow(ShardLimits { ceiling: 1000, room: 1000, cache: 800, ..ShardLimits::UNLIMITED });
        let size = Size { staged: 50, bytes: 800, level: 0, ..CACHE };
        memory.record(size);
        assert!(memory.tolerates_eviction_lag(200));
        assert!(!memory.tolerates_eviction_lag(201));
        memory.record(Size { evicts: false, ..size });
        assert!(memory.tolerates_eviction_lag(201), "nothing is evicted");
    }

    #[test]
    fn a_dropped_activation_no_longer_raises_the_limit() {
        let memory = Memory::new();
        memory.allow(FULL);
        memory.record(Size { staged: 30, ..CACHE });
        let activation = memory.expect_activations(1);
        assert_eq!(memory.eviction_limit(u64::MAX), Some(1030));
        drop(activation);
        assert_eq!(memory.eviction_limit(u64::MAX), Some(1000));
    }

    #[test]
    fn a_large_write_counts_once_up_to_the_lag_and_twice_above_it() {
        let memory = Memory::new();
        memory.allow(ShardLimits { large: 100, ..FULL });
        for (bytes, largest) in [(950, 50), (900, 100), (600, 200)] {
            memory.record(Size { bytes, evicts: false, ..CACHE });
            assert!(memory.admits_large(largest, 0));
            assert!(!memory.admits_large(largest + 1, 0) && !memory.admits_large(largest, 1));
        }
    }
}
