//! Computes the memory limits of a shard from the limits of its servers and the sizes of their replicas. Pure:
//! [`Budgets`](crate::health::budgets::Budgets) collects the inputs and passes the results to the shards.
//!
//! A cache has the same limit as other data, and may exceed it briefly while eviction catches up. The caches of a
//! server share the memory that the protected data of all its shards leave, so they shrink when those grow.

use kvorum_memory::MeasuredMemory;

/// A cache may exceed its limit by this part of it, and at least by this many bytes, while eviction catches up.
pub(crate) const EVICTION_LAG_PART: u64 = 16;
const MIN_LAG_BYTES: u64 = 4 << 20;

/// The limits that `server-memory` sets for a shard, in accounted bytes; `u64::MAX` stands for no limit.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct ShardLimits {
    /// See [`kvorum_keyspace::Budget::ceiling`].
    pub(crate) ceiling: u64,
    /// See [`kvorum_keyspace::Budget::room`].
    pub(crate) room: u64,
    /// The size at which keys are evicted.
    pub(crate) cache: u64,
    /// The size that its protected data can reach if all caches give way.
    pub(crate) protected: u64,
    /// The size that it can reach before any cache has to give way.
    pub(crate) unaided: u64,
    /// How far a cache may exceed its limits while eviction catches up. 0 where staged keys need that memory.
    pub(crate) lag: u64,
    /// The size up to which a cache grows at the expense of larger shards.
    pub(crate) even: u64,
    /// The lag of all shards together. A large write up to this size needs no free memory for its chunks.
    pub(crate) large: u64,
    /// Whether one of the shard's servers has used up half of that lag.
    pub(crate) is_over: bool,
    /// Whether half of the shard's servers are almost out of memory.
    pub(crate) is_short: bool,
    /// Whether the replica leads. The size of a follower jumps when it loads a snapshot.
    pub(crate) leads: bool,
    /// The feature level of the sizes that these limits were computed from.
    pub(crate) sized_at: u16,
    /// The [mark](super::staging::Handovers::mark) of those sizes.
    pub(crate) mark: u64,
}

impl ShardLimits {
    pub(crate) const UNLIMITED: ShardLimits = ShardLimits {
        ceiling: u64::MAX,
        room: u64::MAX,
        cache: u64::MAX,
        protected: u64::MAX,
        unaided: u64::MAX,
        lag: 0,
        even: 0,
        large: 0,
        is_over: false,
        is_short: false,
        leads: true,
        sized_at: 0,
        mark: 0,
    };
}

/// A limit in `import-mode`. A full server exceeds its limits by its last writes, and its export has to fit the
/// same configuration. The margin is that of eviction lag, which is free because the mode suspends eviction.
pub(crate) fn with_import_margin(limit: u64) -> u64 {
    limit.saturating_add(limit / EVICTION_LAG_PART)
}

/// The accounted bytes of a shard.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ShardSize {
    pub(crate) used: u64,
    /// The part that no policy may evict.
    pub(crate) protected: u64,
}

/// The limits of a shard whose voters are on this server and on the others.
pub(crate) fn shard_limits<'a>(
    size: ShardSize,
    here: &'a ServerMemory,
    others: impl Iterator<Item = &'a ServerMemory> + Clone,
) -> ShardLimits {
    let used = size.used;
    let servers = others.chain([here]);
    let least = |bytes: &dyn Fn(&ServerMemory) -> u64| servers.clone().map(bytes).fold(u64::MAX, u64::min);
    let cache = least(&|server| server.seen_by(size).eviction_size());
    let protected = least(&|server| server.seen_by(size).protected_size());
    let unaided = least(&|server| server.seen_by(size).unaided_size());
    let ceiling = least(&|server| ceiling(server.memory, server.all.max(used), used));
    let [room, cache] = [ceiling, cache].map(|most| room(most, used, here.all, here.replicas));
    // On a full server, a small cache grows towards an even share in steps, in which the larger shards shrink.
    // Otherwise the shard that was filled first would keep the memory.
    let even = least(&|server| size.protected + server.seen_by(size).cache_memory() / server.replicas);
    let may_lag = ceiling < u64::MAX && !servers.clone().any(ServerMemory::is_overdrawn);
    let whole_lag = |server: &ServerMemory| {
        if may_lag { (server.memory / EVICTION_LAG_PART).max(MIN_LAG_BYTES) } else { 0 }
    };
    let lag = least(&|server| whole_lag(server) / server.replicas);
    let large = least(&whole_lag);
    let is_over =
        servers.clone().any(|server| server.all.saturating_sub(server.memory) > whole_lag(server) / 2);
    ShardLimits {
        ceiling,
        room,
        cache: cache.max(even.min(used + lag)),
        protected,
        unaided,
        lag,
        even,
        large,
        is_over,
        ..ShardLimits::UNLIMITED
    }
}

/// The memory of a server, and the accounted bytes of its replicas.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ServerMemory {
    pub(crate) memory: u64,
    /// Staged keys have lowered `memory` by this much, and no key may be evicted for them.
    pub(crate) borrowed: u64,
    pub(crate) all: u64,
    /// The part of `all` that no policy may evict.
    pub(crate) protected: u64,
    /// At least one, also on an empty server, because limits are divided by it.
    replicas: u64,
    pub(crate) measured: Option<MeasuredMemory>,
}

impl ServerMemory {
    pub(crate) fn of(memory: u64, sizes: impl Iterator<Item = u64> + Clone) -> ServerMemory {
        let replicas = sizes.clone().count().max(1) as u64;
        ServerMemory {
            memory,
            borrowed: 0,
            protected: 0,
            replicas,
            measured: None,
            all: sizes.fold(0, u64::saturating_add),
        }
    }

    /// Its figures may be older than those of the shard, so they are raised to include these.
    fn seen_by(&self, shard: ShardSize) -> SharedMemory {
        let all = self.all.max(shard.used);
        let limit = self.memory + self.borrowed;
        let measured = self.measured.filter(|_| limit < u64::MAX);
        let memory = measured.map_or(limit, |measured| limit.min(measured.capacity_for(all)));
        let protected = self.protected.clamp(shard.protected, all - (shard.used - shard.protected));
        SharedMemory { memory, all, protected, shard }
    }

    /// Whether staged keys have used up the margin for eviction lag, so that a cache has to reject writes.
    fn is_overdrawn(&self) -> bool {
        self.all.saturating_sub(self.memory).min(self.borrowed) > self.memory / EVICTION_LAG_PART
    }
}

/// The memory of a server that one shard shares with the others, as far as eviction enforces it.
struct SharedMemory {
    memory: u64,
    all: u64,
    protected: u64,
    shard: ShardSize,
}

impl SharedMemory {
    /// The memory that the protected data leave to all caches.
    fn cache_memory(&self) -> u64 {
        self.memory.saturating_sub(self.protected)
    }

    /// The size of the shard above which it evicts. On an overfull server, all caches shrink by the same part.
    fn eviction_size(&self) -> u64 {
        let ShardSize { used, protected } = self.shard;
        if self.memory == u64::MAX || self.protected > self.memory {
            return ceiling(self.memory, self.protected, protected);
        }
        protected + ceiling(self.cache_memory(), self.all - self.protected, used - protected)
    }

    /// See [`ShardLimits::protected`].
    fn protected_size(&self) -> u64 {
        let of_others = self.protected - self.shard.protected;
        if self.memory == u64::MAX { u64::MAX } else { self.memory.saturating_sub(of_others) }
    }

    /// See [`ShardLimits::unaided`].
    fn unaided_size(&self) -> u64 {
        ceiling(self.memory, self.all, self.shard.used).max(self.shard.used)
    }
}

/// The part of a server's limit that replicas of these sizes take.
pub(crate) fn utilization(memory: u64, sizes: &[u64]) -> f64 {
    sizes.iter().copied().fold(0, u64::saturating_add) as f64 / memory.max(1) as f64
}

/// How large a shard of `used` bytes may be on a server with this much memory, whose replicas take `all` bytes together. When they take too
/// much, each has to shrink by the same part.
fn ceiling(memory: u64, all: u64, used: u64) -> u64 {
    // Otherwise a shard on an overfull server would get a ceiling above the memory of the whole server.
    assert!(used <= all, "the replicas of a server include the shard");
    match memory.checked_sub(all) {
        _ if memory == u64::MAX => u64::MAX,
        Some(free) => used + free,
        None => (u128::from(used) * u128::from(memory) / u128::from(all)) as u64,
    }
}

/// The [room](kvorum_keyspace::Budget::room) of a shard below its ceiling. Half of the free memory is divided evenly among the replicas of the
/// server, and half by their sizes.
fn room(ceiling: u64, used: u64, all: u64, replicas: u64) -> u64 {
    let Some(free) = ceiling.checked_sub(used).filter(|_| ceiling < u64::MAX) else { return ceiling };
    let even = 1.0 / replicas as f64;
    let by_size = if all == 0 { even } else { used as f64 / all as f64 };
    used + (free as f64 * f64::midpoint(even, by_size)) as u64
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shard_may_take_the_memory_that_the_others_leave() {
        assert_eq!(ceiling(1000, 700, 100), 400);
        assert_eq!(ceiling(1000, 2000, 500), 250, "all shrink by half");
        assert_eq!(ceiling(u64::MAX, 700, 100), u64::MAX);
    }

    const MB: u64 = 1 << 20;

    fn cache(used: u64) -> ShardSize {
        ShardSize { used, protected: 0 }
    }

    #[test]
    fn the_caches_of_all_shards_give_way_to_protected_data() {
        let sizes = [(210, 210), (80, 0), (60, 20)]
            .map(|(used, protected)| ShardSize { used: used * MB, protected: protected * MB });
        let all = ServerMemory::of(320 * MB, sizes.iter().map(|size| size.used));
        let here = ServerMemory { protected: 230 * MB, ..all };
        let limits = sizes.map(|size| shard_limits(size, &here, [].iter()));
        assert_eq!(
            [limits[1].cache, limits[2].cache],
            [60 * MB, 50 * MB],
            "both lose a quarter of their cache"
        );
        assert!(limits[0].cache >= 210 * MB);
        assert_eq!(limits.map(|limits| limits.protected / MB), [300, 90, 110]);
    }

    #[test]
    fn a_cache_has_the_limit_of_other_data() {
        let here = ServerMemory::of(320 * MB, [10 * MB].into_iter());
        let limits = shard_limits(cache(10 * MB), &here, [].iter());
        assert_eq!((limits.ceiling, limits.cache, limits.lag), (320 * MB, 320 * MB, 20 * MB));
    }

    #[test]
    fn a_cache_shrinks_for_a_short_follower_but_not_for_one_that_loads_a_snapshot() {
        let here = ServerMemory::of(320 * MB, [300 * MB].into_iter());
        let limit = |data, capacity| {
            let follower = ServerMemory { measured: Some(MeasuredMemory { data, capacity }), ..here };
            shard_limits(cache(300 * MB), &here, [follower].iter()).cache
        };
        assert_eq!(limit(300 * MB, 250 * MB), 250 * MB);
        assert_eq!(limit(0, 0), 300 * MB);
    }

    #[test]
    fn the_rooms_of_all_shards_fit_together() {
        for sizes in [&[0, 0, 0][..], &[600, 0, 0], &[100, 200, 300, 0], &[5]] {
            let all = sizes.iter().sum();
            let capacity =
                sizes.iter().map(|&used| room(ceiling(1200, all, used), used, all, sizes.len() as u64));
            let together: u64 = capacity.sum();
            assert!((1195..=1200).contains(&together), "{sizes:?}: {together}");
        }
        assert_eq!(room(250, 500, 2000, 3), 250);
        assert_eq!(room(u64::MAX, 500, 2000, 3), u64::MAX);
    }
}
