//! Divides `server-memory` among the shards. Each server announces its memory for data and the sizes of its replicas. A shard may grow as far
//! as the smallest of its voters allows, also while that one is down, because it has to hold the data again.
//!
//! With [`Feature::AllocatedSizes`], a cache has the same limit as other data, and may exceed it briefly while eviction catches up. Below that
//! level, accounted sizes are too low and servers may keep a full copy of a shard during a snapshot, so a cache evicts much earlier.

use crate::local::capacity::Capacity;
use crate::local::views::Views;
use crate::memory::staging;
use crate::shard::Shard;
use crate::shard::memory::Allowed;
use crate::shard::registry::Shards;
use kvorum_cluster::recount::{NEW_LEVEL, OLD_LEVEL};
use kvorum_cluster::{Feature, FeatureLevel, IMPORT_MODE, ServerId, ShardId, Topology};
use kvorum_proto::admin as rpc;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;

/// Resident bytes for each accounted one, while keys come and go. A server does not measure this, because resident memory does not fall when keys
/// are evicted, and would make more of them go.
const OVERHEAD: f64 = 2.0;
/// Bytes that a server under full load needs beside its data, and an idle one does not: the end of the log, and the half-empty chunks of
/// every slot, in both copies.
const BUSY_BYTES: u64 = 64 << 20;

/// A cache may exceed its limit by this part of it, and at least by this many bytes, while eviction catches up.
const LAG_PART: u64 = 16;
const MIN_LAG_BYTES: u64 = 4 << 20;

/// Accounted bytes of each shard.
type Sizes = BTreeMap<ShardId, u64>;

/// The accounted bytes that all replicas of a server may take together; `u64::MAX` for no limit.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct DataLimit {
    /// With [`Feature::AllocatedSizes`].
    pub allocated: u64,
    /// Below that level.
    pub legacy: u64,
}

impl DataLimit {
    /// The limit at a feature level.
    pub fn at(self, level: u16) -> u64 {
        if level.supports(Feature::AllocatedSizes) { self.allocated } else { self.legacy }
    }
}

/// The same limit at every level.
impl From<u64> for DataLimit {
    fn from(bytes: u64) -> DataLimit {
        DataLimit { allocated: bytes, legacy: bytes }
    }
}

/// A measurement of a server's process, in accounted bytes. A cache evicts keys to stay within it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct MeasuredMemory {
    /// The data of all replicas at that time.
    pub data: u64,
    /// How much data the process could hold.
    pub capacity: u64,
}

impl MeasuredMemory {
    /// The capacity for replicas that take `all` bytes by now. A server that is loading a snapshot has allocated data
    /// that it does not count yet, so data that is missing from the measurement never causes evictions.
    fn capacity_for(self, all: u64) -> u64 {
        self.capacity.saturating_add(all.saturating_sub(self.data))
    }
}

/// What a server announces about its memory.
#[derive(Clone, Debug)]
struct Announced {
    limit: DataLimit,
    measured: Option<MeasuredMemory>,
    staged: Sizes,
    is_migrating: bool,
}

impl Announced {
    /// The server, whose replicas had the sizes `there`. Those `here` are newer, if it lags or is down.
    fn server(&self, there: &Sizes, here: &Sizes, level: u16) -> Server {
        let limit = staging::limit_beside(self.limit.at(level), self.staged.values().sum());
        let mut server = Server::of(limit, there.iter().map(|(id, bytes)| *here.get(id).unwrap_or(bytes)));
        // Sizes from before and after a handover would count its slots twice.
        if self.is_migrating && (!self.staged.is_empty() || there.keys().any(|id| !here.contains_key(id))) {
            server.all = server.all.min(there.values().sum());
        }
        Server { measured: self.measured, ..server }
    }

    /// The part of the limit that is taken by the staged keys of migrations which must not evict keys.
    fn borrowed(&self, topology: &Topology, level: u16) -> u64 {
        let may_evict = |shard: ShardId| {
            !level.supports(Feature::EvictingMigration)
                || topology.moves.running_on(shard).is_some_and(|it| it.may_evict)
        };
        let evicting =
            self.staged.iter().filter(|(shard, _)| may_evict(**shard)).map(|(_, bytes)| bytes).sum();
        let beside = |staged| staging::limit_beside(self.limit.at(level), staged);
        beside(evicting) - beside(self.staged.values().sum())
    }
}

/// The sizes of a server's replicas, but no more than at their leaders. A lagging replica may still have slots that
/// have migrated, and they would count twice.
fn caught_up(sizes: &Sizes, at_leader: impl Fn(ShardId) -> Option<u64>) -> Sizes {
    sizes
        .iter()
        .map(|(id, bytes)| (*id, at_leader(*id).map_or(*bytes, |newest| newest.min(*bytes))))
        .collect()
}

fn from_wire(sizes: impl IntoIterator<Item = (u32, u64)>) -> Sizes {
    sizes.into_iter().filter_map(|(id, bytes)| Some((ShardId(u16::try_from(id).ok()?), bytes))).collect()
}

/// The memory of this server and of the others.
pub(crate) struct Budgets {
    shards: Arc<Shards>,
    views: Arc<Views>,
    capacity: Arc<Capacity>,
    own: Mutex<Announced>,
    /// The memory and the replicas of each other server that announces them.
    others: Mutex<BTreeMap<ServerId, (Announced, Sizes)>>,
}

impl Budgets {
    pub(crate) fn new(
        shards: Arc<Shards>,
        views: Arc<Views>,
        capacity: Arc<Capacity>,
        limit: DataLimit,
    ) -> Budgets {
        let own = Mutex::new(Announced { limit, measured: None, staged: Sizes::new(), is_migrating: false });
        Budgets { shards, views, capacity, own, others: Mutex::default() }
    }

    /// Records what a server announced.
    pub(crate) fn learn(&self, server: ServerId, holdings: Option<&rpc::Holdings>) {
        let mut others = self.others.lock();
        let Some(holdings) = holdings else { return drop(others.remove(&server)) };
        let limit = DataLimit {
            allocated: holdings.allocated_memory.unwrap_or(holdings.memory),
            legacy: holdings.memory,
        };
        let measured =
            holdings.measured.map(|rpc::MeasuredMemory { data, capacity }| MeasuredMemory { data, capacity });
        let staged = from_wire(holdings.staged.clone());
        let announced = Announced { limit, measured, staged, is_migrating: holdings.migrating };
        others.insert(server, (announced, from_wire(holdings.shards.clone())));
    }

    /// Forgets the sizes of removed shards, and the measurements of servers that are down. Their replicas count with
    /// the sizes that they will have again, because slots may migrate meanwhile.
    pub(crate) fn follow(&self, topology: &Topology) {
        let mut others = self.others.lock();
        let mut living = Sizes::new();
        for (id, bytes) in
            others.iter().filter(|(id, _)| topology.is_up(**id)).flat_map(|(_, (_, sizes))| sizes)
        {
            let largest = living.entry(*id).or_default();
            *largest = (*largest).max(*bytes);
        }
        for (server, (announced, sizes)) in &mut *others {
            sizes.retain(|shard, _| !topology.has_removed(*shard));
            if !topology.is_up(*server) {
                announced.measured = None;
                announced.staged.clear();
                announced.is_migrating = !topology.moves.queue.is_empty();
                for (id, bytes) in sizes {
                    *bytes = living.get(id).copied().unwrap_or(*bytes);
                }
            }
        }
    }

    /// Sets the limit for the data of this server.
    pub(crate) fn set_data_memory(&self, limit: DataLimit) {
        let before = std::mem::replace(&mut self.own.lock().limit, limit);
        if before != limit {
            self.divide_memory();
        }
    }

    /// Records a measurement of this server.
    pub(crate) fn set_measured(&self, measured: MeasuredMemory) {
        self.own.lock().measured = Some(measured);
        self.divide_memory();
    }

    /// The cluster's feature level, which a shard may know before this server does.
    fn level(&self) -> u16 {
        self.shards.all().iter().map(Shard::level).fold(self.views.level(), u16::max)
    }

    /// Whether staged keys have lowered the limit of this server to far below its data.
    pub(crate) fn is_overcommitted(&self) -> bool {
        let (own, sizes) = self.here();
        let limit = own.limit.at(self.level());
        let server = own.server(&sizes, &sizes, self.level());
        server.memory < limit && server.all.saturating_sub(server.memory) > limit / LAG_PART
    }

    /// The staged keys on each server.
    pub(super) fn staged(&self, me: Option<ServerId>) -> BTreeMap<ServerId, Sizes> {
        let own = me.map(|me| (me, self.shards.staged()));
        self.others
            .lock()
            .iter()
            .map(|(id, (announced, _))| (*id, announced.staged.clone()))
            .chain(own)
            .collect()
    }

    /// How [`Feature::AllocatedSizes`] affects this server, and the shards that it leads.
    pub(crate) fn recount(&self) -> rpc::Recount {
        let led = self.shards.led();
        let sizes = |level| {
            let size = |shard: &Shard| shard.with_keyspace(|keyspace| keyspace.used_memory_at(level));
            led.iter().map(|shard| (shard.id().0.into(), size(shard))).collect()
        };
        let limit = self.own.lock().limit.allocated;
        rpc::Recount { limit, old_sizes: sizes(OLD_LEVEL), new_sizes: sizes(NEW_LEVEL) }
    }

    fn here(&self) -> (Announced, Sizes) {
        let own = self.own.lock().clone();
        // In this order, keys that are activated meanwhile do not count twice.
        let sizes = self.shards.sizes(self.views.current().as_ref().map(|view| &view.topology.moves));
        (Announced { staged: self.shards.staged(), ..own }, sizes)
    }

    /// The announcement of this server.
    pub(crate) fn holdings(&self) -> rpc::Holdings {
        let (Announced { limit, measured, staged, .. }, sizes) = self.here();
        rpc::Holdings {
            memory: limit.legacy,
            shards: sizes.into_iter().map(|(id, bytes)| (id.0.into(), bytes)).collect(),
            staged: staged.into_iter().map(|(id, bytes)| (id.0.into(), bytes)).collect(),
            migrating: self.views.current().is_some_and(|view| !view.topology.moves.queue.is_empty()),
            allocated_memory: Some(limit.allocated),
            measured: measured
                .map(|MeasuredMemory { data, capacity }| rpc::MeasuredMemory { data, capacity }),
        }
    }

    /// The memory for data and the replicas of each server that has announced them, and of this one.
    pub(super) fn of_servers(&self, me: Option<ServerId>) -> BTreeMap<ServerId, (u64, Sizes)> {
        let level = self.level();
        let mut servers = self.others.lock().clone();
        servers.extend(me.map(|me| (me, self.here())));
        servers.into_iter().map(|(id, (announced, sizes))| (id, (announced.limit.at(level), sizes))).collect()
    }

    /// Gives each replica here the limits for the entries that it proposes.
    pub(crate) fn divide_memory(&self) {
        // Held to the end, so that two calls do not mix their results.
        let mut announced = self.others.lock();
        // Levels and marks are read before the sizes, which change with them.
        let shards: Vec<_> = self
            .shards
            .all()
            .into_iter()
            .map(|shard| (shard.level(), shard.handovers().mark(), shard))
            .collect();
        let level = self.level();
        let (mut own, sizes) = self.here();
        let view = self.views.current();
        if let Some(view) = &view {
            // The keys of a migration that has ended are about to be discarded. Nothing is evicted for them.
            for server in announced.values_mut().map(|(it, _)| it).chain([&mut own]) {
                server.staged.retain(|shard, _| view.topology.moves.running_on(*shard).is_some());
            }
        }
        let is_importing = view.as_ref().is_some_and(|view| view.topology.setting(IMPORT_MODE) == 1);
        let server = |it: &Announced, there: &Sizes| {
            let mut server = it.server(there, &sizes, level);
            server.borrowed = view.as_ref().map_or(0, |view| it.borrowed(&view.topology, level));
            if is_importing && level.supports(Feature::AllocatedSizes) {
                server.memory = with_import_margin(server.memory);
            }
            server
        };
        let here = server(&own, &sizes);
        let at_leader = |id: ShardId| {
            let view = view.as_ref()?;
            let (_, leader) = view.topology.replica(view.leaders.last(id)?.replica)?;
            announced.get(&leader.server)?.1.get(&id).copied()
        };
        let others: BTreeMap<u64, Server> = announced
            .iter()
            .map(|(id, (it, there))| (id.0, server(it, &caught_up(there, at_leader))))
            .collect();
        for (sized_at, mark, shard) in shards {
            let status = shard.status();
            let used = sizes.get(&shard.id()).copied().unwrap_or(0);
            let voters =
                status.voters.iter().filter_map(|voter| others.get(&status.members.get(voter)?.server));
            let is_short = self.capacity.is_memory_short(|| Arc::clone(&status));
            shard.limit_memory(Allowed { is_short, sized_at, mark, ..allowed(used, &here, voters, level) });
        }
    }
}

/// A limit in `import-mode`. A full server exceeds its limits by its last writes, and its export has to fit the
/// same configuration. The margin is that of eviction lag, which is free because the mode suspends eviction.
pub(crate) fn with_import_margin(limit: u64) -> u64 {
    limit.saturating_add(limit / LAG_PART)
}

/// The limits of a shard of `used` bytes, whose voters are on this server and on the others.
fn allowed<'a>(
    used: u64,
    here: &'a Server,
    others: impl Iterator<Item = &'a Server> + Clone,
    level: u16,
) -> Allowed {
    let servers = others.chain([here]);
    let least = |bytes: &dyn Fn(&Server) -> u64| servers.clone().map(bytes).fold(u64::MAX, u64::min);
    let is_allocated = level.supports(Feature::AllocatedSizes);
    let for_cache = |server: &Server| {
        let limit = if is_allocated { server.memory + server.borrowed } else { server.for_cache() };
        let measured = server.measured.filter(|_| limit < u64::MAX);
        measured.map_or(limit, |measured| limit.min(measured.capacity_for(server.all.max(used))))
    };
    let cache = least(&|server| ceiling(for_cache(server), server.all.max(used), used));
    let ceiling = least(&|server| ceiling(server.memory, server.all.max(used), used));
    let [room, cache] = [ceiling, cache].map(|most| room(most, used, here.all, here.replicas));
    // On a full server, a small cache grows towards an even share in steps, in which the larger shards shrink.
    // Otherwise the shard that was filled first would keep the memory.
    let even = least(&|server| for_cache(server) / server.replicas);
    let may_lag = is_allocated && ceiling < u64::MAX && !servers.clone().any(Server::is_overdrawn);
    let whole_lag = |server: &Server| if may_lag { (server.memory / LAG_PART).max(MIN_LAG_BYTES) } else { 0 };
    let lag = least(&|server| whole_lag(server) / server.replicas);
    let large = least(&whole_lag);
    let is_over =
        servers.clone().any(|server| server.all.saturating_sub(server.memory) > whole_lag(server) / 2);
    let step = if is_allocated { lag } else { even / 4 };
    Allowed {
        ceiling,
        room,
        cache: cache.max(even.min(used + step)),
        lag,
        even,
        large,
        is_over,
        ..Allowed::UNLIMITED
    }
}

/// The memory of a server, and the accounted bytes of its replicas.
#[derive(Clone, Copy, Debug)]
struct Server {
    memory: u64,
    /// Staged keys have lowered `memory` by this much, and no key may be evicted for them.
    borrowed: u64,
    all: u64,
    largest: u64,
    /// At least one.
    replicas: u64,
    measured: Option<MeasuredMemory>,
}

impl Server {
    fn of(memory: u64, sizes: impl Iterator<Item = u64> + Clone) -> Server {
        let replicas = sizes.clone().count().max(1) as u64;
        Server {
            memory,
            borrowed: 0,
            replicas,
            measured: None,
            all: sizes.clone().fold(0, u64::saturating_add),
            largest: sizes.max().unwrap_or(0),
        }
    }

    /// Whether staged keys have used up the margin for eviction lag, so that a cache has to reject writes.
    fn is_overdrawn(&self) -> bool {
        self.all.saturating_sub(self.memory).min(self.borrowed) > self.memory / LAG_PART
    }

    /// The accounted bytes that its replicas may take together while keys are evicted, without [`Feature::AllocatedSizes`].
    fn for_cache(&self) -> u64 {
        let copy = self.largest.max(1) as f64 / self.all.max(1) as f64;
        let memory = self.memory - (self.memory / 2).min(BUSY_BYTES);
        if self.memory == u64::MAX { u64::MAX } else { (memory as f64 / OVERHEAD / (1.0 + copy)) as u64 }
    }
}

/// The size at which a server with these replicas evicts keys, without [`Feature::AllocatedSizes`].
pub(crate) fn legacy_cache_limit(memory: u64, sizes: &[u64]) -> u64 {
    Server::of(memory, sizes.iter().copied()).for_cache()
}

/// The part of a server's limit that replicas of these sizes take. The limit of a cache is where it evicts.
pub(super) fn utilization(memory: u64, sizes: &[u64], is_cache: bool) -> f64 {
    let server = Server::of(memory, sizes.iter().copied());
    let limit = if is_cache { server.for_cache() } else { memory };
    server.all as f64 / limit.max(1) as f64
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

    const MB: u64 = 1 << 20;

    #[test]
    fn migrating_slots_count_once_and_only_many_staged_keys_lower_the_limit() {
        let there = from_wire([(0, 2000), (1, 1000)]);
        for (bytes, limit) in [(100, 3200), (150, 3150)] {
            let staged = from_wire([(1, bytes)]);
            let announced = Announced { limit: 3200.into(), measured: None, staged, is_migrating: true };
            let server = announced.server(&there, &from_wire([(1, 1000 + bytes)]), 3);
            assert_eq!((server.memory, server.all), (limit, 3000));
        }
    }

    #[test]
    fn slots_that_migrated_while_a_server_was_down_count_once() {
        let announced =
            Announced { limit: 160.into(), measured: None, staged: Sizes::new(), is_migrating: false };
        let there = caught_up(&from_wire([(0, 140), (1, 0)]), |id| (id.0 == 0).then_some(70));
        assert_eq!(announced.server(&there, &from_wire([(1, 70)]), 3).all, 140);
    }

    #[test]
    fn a_cache_has_the_limit_of_other_data_from_level_3_on() {
        let here = Server::of(320 * MB, [10 * MB].into_iter());
        let at = |level| allowed(10 * MB, &here, [].iter(), level);
        assert_eq!((at(3).ceiling, at(3).cache, at(3).lag), (320 * MB, 320 * MB, 20 * MB));
        assert_eq!((at(2).ceiling, at(2).cache, at(2).lag), (320 * MB, 64 * MB, 0));
    }

    #[test]
    fn a_cache_shrinks_for_a_short_follower_but_not_for_one_that_loads_a_snapshot() {
        let here = Server::of(320 * MB, [300 * MB].into_iter());
        let cache = |data, capacity| {
            let follower = Server { measured: Some(MeasuredMemory { data, capacity }), ..here };
            allowed(300 * MB, &here, [follower].iter(), 3).cache
        };
        assert_eq!(cache(300 * MB, 250 * MB), 250 * MB);
        assert_eq!(cache(0, 0), 300 * MB);
    }

    #[test]
    fn a_legacy_cache_leaves_room_for_a_copy_of_its_largest_shard() {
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
