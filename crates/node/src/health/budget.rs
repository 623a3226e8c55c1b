//! Divides `server-memory` among the shards. Each server announces its memory for data and the sizes of its replicas. A shard may grow as far
//! as the smallest of its voters allows, also while that one is down, because it has to hold the data again.
//!
//! A cache stays at its limit and changes all the time, so it evicts earlier. It leaves room for what the allocator and the tables take beside the
//! accounted bytes, and for a second copy of the largest shard, which a snapshot keeps while the data change.

use crate::local::shards::Shards;
use crate::shard::memory::Allowed;
use kvorum_cluster::{ServerId, ShardId, Topology};
use kvorum_proto::admin as rpc;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// Resident bytes for each accounted one, while keys come and go. A server does not measure this, because resident memory does not fall when keys
/// are evicted, and would make more of them go.
const OVERHEAD: f64 = 2.0;
/// Bytes that a server under full load needs beside its data, and an idle one does not: the end of the log, and the half-empty chunks of
/// every slot, in both copies.
const BUSY_BYTES: u64 = 64 << 20;

/// Accounted bytes of each shard.
type Sizes = BTreeMap<ShardId, u64>;

/// The memory of this server and of the others.
pub(crate) struct Budgets {
    shards: Arc<Shards>,
    /// Bytes for the data of this server; `u64::MAX` for no limit.
    own: AtomicU64,
    /// The memory for data and the replicas of each other server that announces them.
    others: Mutex<BTreeMap<ServerId, (u64, Sizes)>>,
}

impl Budgets {
    pub(crate) fn new(shards: Arc<Shards>, own: u64) -> Budgets {
        Budgets { shards, own: AtomicU64::new(own), others: Mutex::default() }
    }

    /// Records what a server announced.
    pub(crate) fn learn(&self, server: ServerId, holdings: Option<&rpc::Holdings>) {
        let mut others = self.others.lock();
        let Some(rpc::Holdings { memory, shards }) = holdings else { return drop(others.remove(&server)) };
        let sizes = shards.iter().filter_map(|(id, bytes)| Some((ShardId(u16::try_from(*id).ok()?), *bytes)));
        others.insert(server, (*memory, sizes.collect()));
    }

    /// Forgets the sizes of removed shards. A server that is down would count with them until it is back.
    pub(crate) fn follow(&self, topology: &Topology) {
        for (_, sizes) in self.others.lock().values_mut() {
            sizes.retain(|shard, _| !topology.has_removed(*shard));
        }
    }

    /// Sets the bytes for the data of this server; `u64::MAX` for no limit.
    pub(crate) fn set_data_memory(&self, bytes: u64) {
        if self.own.swap(bytes, Ordering::Relaxed) != bytes {
            self.divide_memory();
        }
    }

    /// The accounted bytes that another server, or this one, can still take; `None` for no limit.
    pub(crate) fn free(&self, other: Option<ServerId>) -> Option<u64> {
        let (memory, sizes) = match other {
            Some(server) => self.others.lock().get(&server).cloned()?,
            None => (self.own.load(Ordering::Relaxed), self.shards.sizes()),
        };
        (memory < u64::MAX).then(|| memory.saturating_sub(sizes.values().sum()))
    }

    /// The announcement of this server.
    pub(crate) fn holdings(&self) -> rpc::Holdings {
        let shards = self.shards.sizes().into_iter().map(|(id, bytes)| (id.0.into(), bytes));
        rpc::Holdings { memory: self.own.load(Ordering::Relaxed), shards: shards.collect() }
    }

    /// The memory for data and the replicas of each server that has announced them, and of this one.
    pub(super) fn of_servers(&self, me: Option<ServerId>) -> BTreeMap<ServerId, (u64, Sizes)> {
        let mut servers = self.others.lock().clone();
        servers.extend(me.map(|me| (me, (self.own.load(Ordering::Relaxed), self.shards.sizes()))));
        servers
    }

    /// Gives each replica here the limits for the entries that it proposes.
    pub(crate) fn divide_memory(&self) {
        let (own, sizes) = (self.own.load(Ordering::Relaxed), self.shards.sizes());
        let here = Server::of(own, sizes.values().copied());
        // The sizes here are newer than those of a server that lags or is down.
        let known = |(server, (memory, there)): (&ServerId, &(u64, Sizes))| {
            (server.0, Server::of(*memory, there.iter().map(|(id, bytes)| *sizes.get(id).unwrap_or(bytes))))
        };
        let others: BTreeMap<u64, Server> = self.others.lock().iter().map(known).collect();
        for shard in self.shards.all() {
            let (status, used) = (shard.status(), sizes.get(&shard.id()).copied().unwrap_or(0));
            let voters =
                status.voters.iter().filter_map(|voter| others.get(&status.members.get(voter)?.server));
            let servers = voters.chain([&here]);
            let least = |memory: &dyn Fn(&Server) -> u64| {
                let ceilings =
                    servers.clone().map(|server| ceiling(memory(server), server.all.max(used), used));
                ceilings.fold(u64::MAX, u64::min)
            };
            let (ceiling, cache) = (least(&|server| server.memory), least(&Server::for_cache));
            let [room, cache] = [ceiling, cache].map(|most| room(most, used, here.all, here.replicas));
            let even = servers.map(|server| server.for_cache() / server.replicas).fold(u64::MAX, u64::min);
            shard.limit_memory(Allowed { ceiling, room, cache: cache.max(claim(even, used)) });
        }
    }
}

/// The memory of a server, and the accounted bytes of its replicas.
#[derive(Clone, Copy, Debug)]
struct Server {
    memory: u64,
    all: u64,
    largest: u64,
    /// At least one.
    replicas: u64,
}

impl Server {
    fn of(memory: u64, sizes: impl Iterator<Item = u64> + Clone) -> Server {
        let replicas = sizes.clone().count().max(1) as u64;
        Server {
            memory,
            replicas,
            all: sizes.clone().fold(0, u64::saturating_add),
            largest: sizes.max().unwrap_or(0),
        }
    }

    /// The accounted bytes that its replicas may take together while keys are evicted.
    fn for_cache(&self) -> u64 {
        let copy = self.largest.max(1) as f64 / self.all.max(1) as f64;
        let memory = self.memory - (self.memory / 2).min(BUSY_BYTES);
        if self.memory == u64::MAX { u64::MAX } else { (memory as f64 / OVERHEAD / (1.0 + copy)) as u64 }
    }
}

/// The part of a server's limit that replicas of these sizes take. The limit of a cache is where it evicts.
pub(super) fn utilization(memory: u64, sizes: &[u64], is_cache: bool) -> f64 {
    let server = Server::of(memory, sizes.iter().copied());
    let limit = if is_cache { server.for_cache() } else { memory };
    server.all as f64 / limit.max(1) as f64
}

/// How far a cache of `used` bytes may grow on a full server, where an even division would give it `even` bytes. It grows in steps, in which
/// the larger shards shrink. Otherwise the shard that was filled first would keep the memory.
fn claim(even: u64, used: u64) -> u64 {
    even.min(used + even / 4)
}

/// How large a shard of `used` bytes may be on a server with this much memory, whose replicas take `all` bytes together. When they take too
/// much, each has to shrink by the same part.
fn ceiling(memory: u64, all: u64, used: u64) -> u64 {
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

    #[test]
    fn a_cache_leaves_room_for_a_copy_of_its_largest_shard() {
        let for_cache = |sizes: &[u64]| Server::of(2400, sizes.iter().copied()).for_cache();
        assert_eq!([for_cache(&[]), for_cache(&[300]), for_cache(&[50, 50, 50, 50])], [300, 300, 480]);
        assert_eq!(Server::of(u64::MAX, [5].into_iter()).for_cache(), u64::MAX);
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
