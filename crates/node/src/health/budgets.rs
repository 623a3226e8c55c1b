//! Divides `server-memory` among the shards. Each server announces its memory for data and the sizes of its replicas. A shard may grow as far
//! as the smallest of its voters allows, also while that one is down, because it has to hold the data again.

use crate::local::capacity::Capacity;
use crate::local::views::Views;
use crate::memory::budget::{
    EVICTION_LAG_PART, ServerMemory, ShardLimits, ShardSize, shard_limits, with_import_margin,
};
use crate::memory::staging;
use crate::shard::Shard;
use crate::shard::registry::Shards;
use kvorum_cluster::recount::{NEW_LEVEL, OLD_LEVEL};
use kvorum_cluster::{ServerId, ShardId, Topology};
use kvorum_memory::MeasuredMemory;
use kvorum_proto::admin as rpc;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;

/// Accounted bytes of each shard.
type Sizes = BTreeMap<ShardId, u64>;

/// What a server announces about its memory.
#[derive(Clone, Debug)]
struct Announced {
    limit: u64,
    measured: Option<MeasuredMemory>,
    staged: Sizes,
    /// The part of each replica that no policy may evict.
    protected: Sizes,
    is_migrating: bool,
}

impl Announced {
    /// A server without data.
    fn of(limit: u64) -> Announced {
        Announced {
            limit,
            measured: None,
            staged: Sizes::new(),
            protected: Sizes::new(),
            is_migrating: false,
        }
    }

    /// The server, whose replicas had the sizes `there`. Those `here` are newer, if it lags or is down.
    fn server(&self, there: &Sizes, here: &Sizes) -> ServerMemory {
        let limit = staging::limit_beside(self.limit, self.staged.values().sum());
        let mut server =
            ServerMemory::of(limit, there.iter().map(|(id, bytes)| *here.get(id).unwrap_or(bytes)));
        // Sizes from before and after a handover would count its slots twice.
        if self.is_migrating && (!self.staged.is_empty() || there.keys().any(|id| !here.contains_key(id))) {
            server.all = server.all.min(there.values().sum());
        }
        server.measured = self.measured;
        server
    }

    /// The bytes of those replicas that no policy may evict. `newest` has the figures that replace the server's own.
    /// A replica without any figure counts as protected.
    fn protected_bytes(&self, there: &Sizes, here: &Sizes, newest: &Sizes) -> u64 {
        let protected = there.iter().map(|(id, bytes)| {
            let bytes = *here.get(id).unwrap_or(bytes);
            newest.get(id).or(self.protected.get(id)).map_or(bytes, |protected| bytes.min(*protected))
        });
        protected.sum()
    }

    /// The part of the limit that is taken by the staged keys of migrations which must not evict keys.
    fn borrowed(&self, topology: &Topology) -> u64 {
        let may_evict = |shard: ShardId| topology.moves.running_on(shard).is_some_and(|it| it.may_evict);
        let evicting =
            self.staged.iter().filter(|(shard, _)| may_evict(**shard)).map(|(_, bytes)| bytes).sum();
        let beside = |staged| staging::limit_beside(self.limit, staged);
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

/// Keeps the open replicas from growing into the memory of those that still load. These count with the size of their
/// snapshots, as far as the limit has room: that is an estimate, so it must not cause evictions.
fn reserve_for_loading(sizes: &mut Sizes, snapshots: &[(ShardId, u64)], limit: u64) {
    for &(id, bytes) in snapshots {
        let free = limit.saturating_sub(sizes.values().sum());
        sizes.entry(id).or_insert(bytes.min(free));
    }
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
        limit: u64,
    ) -> Budgets {
        let own = Mutex::new(Announced::of(limit));
        Budgets { shards, views, capacity, own, others: Mutex::default() }
    }

    /// Records what a server announced.
    pub(crate) fn learn(&self, server: ServerId, holdings: Option<&rpc::Holdings>) {
        let mut others = self.others.lock();
        let Some(holdings) = holdings else { return drop(others.remove(&server)) };
        let limit = holdings.memory.unwrap_or(u64::MAX);
        let measured =
            holdings.measured.map(|rpc::MeasuredMemory { data, capacity }| MeasuredMemory { data, capacity });
        let staged = from_wire(holdings.staged.clone());
        let protected = from_wire(holdings.protected.clone());
        let announced = Announced { limit, measured, staged, protected, is_migrating: holdings.migrating };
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
    pub(crate) fn set_data_memory(&self, limit: u64) {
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

    /// Whether staged keys have lowered the limit of this server to far below its data.
    pub(crate) fn is_overcommitted(&self) -> bool {
        let (own, sizes) = self.here();
        let limit = own.limit;
        let server = own.server(&sizes, &sizes);
        server.memory < limit && server.all.saturating_sub(server.memory) > limit / EVICTION_LAG_PART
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

    /// How the accounting of allocated sizes affects this server, and the shards that it leads.
    pub(crate) fn recount(&self) -> rpc::Recount {
        let led = self.shards.led();
        let sizes = |level| {
            let size = |shard: &Shard| shard.with_keyspace(|keyspace| keyspace.used_memory_at(level));
            led.iter().map(|shard| (shard.id().0.into(), size(shard))).collect()
        };
        let limit = self.own.lock().limit;
        rpc::Recount { limit, old_sizes: sizes(OLD_LEVEL), new_sizes: sizes(NEW_LEVEL) }
    }

    fn here(&self) -> (Announced, Sizes) {
        let own = self.own.lock().clone();
        // In this order, keys that are activated meanwhile do not count twice.
        let sizes = self.shards.sizes(self.views.current().as_ref().map(|view| &view.topology.moves));
        (Announced { staged: self.shards.staged(), protected: self.shards.protected(), ..own }, sizes)
    }

    /// The announcement of this server.
    pub(crate) fn holdings(&self) -> rpc::Holdings {
        let (Announced { limit, measured, staged, protected, .. }, sizes) = self.here();
        rpc::Holdings {
            memory: Some(limit),
            shards: sizes.into_iter().map(|(id, bytes)| (id.0.into(), bytes)).collect(),
            staged: staged.into_iter().map(|(id, bytes)| (id.0.into(), bytes)).collect(),
            protected: protected.into_iter().map(|(id, bytes)| (id.0.into(), bytes)).collect(),
            migrating: self.views.current().is_some_and(|view| !view.topology.moves.queue.is_empty()),
            measured: measured
                .map(|MeasuredMemory { data, capacity }| rpc::MeasuredMemory { data, capacity }),
        }
    }

    /// The memory for data and the replicas of each server that has announced them, and of this one.
    pub(super) fn of_servers(&self, me: Option<ServerId>) -> BTreeMap<ServerId, (u64, Sizes)> {
        let mut servers = self.others.lock().clone();
        servers.extend(me.map(|me| (me, self.here())));
        servers.into_iter().map(|(id, (announced, sizes))| (id, (announced.limit, sizes))).collect()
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
        let (mut own, mut sizes) = self.here();
        reserve_for_loading(&mut sizes, &self.shards.opening_bytes(), own.limit);
        let view = self.views.current();
        if let Some(view) = &view {
            // The keys of a migration that has ended are about to be discarded. Nothing is evicted for them.
            for server in announced.values_mut().map(|(it, _)| it).chain([&mut own]) {
                server.staged.retain(|shard, _| view.topology.moves.running_on(*shard).is_some());
            }
        }
        let is_importing =
            view.as_ref().is_some_and(|view| kvorum_cluster::is_importing(&view.topology.settings));
        let leader_of = |id: ShardId| {
            let view = view.as_ref()?;
            let (_, leader) = view.topology.replica(view.leaders.last(id)?.replica)?;
            announced.get(&leader.server)
        };
        let shard_ids = view.iter().flat_map(|view| &view.topology.shards).map(|shard| shard.id);
        let mut protected: Sizes =
            shard_ids.filter_map(|id| Some((id, *leader_of(id)?.0.protected.get(&id)?))).collect();
        protected.extend(&own.protected);
        let server = |it: &Announced, there: &Sizes| {
            let mut server = it.server(there, &sizes);
            server.protected = it.protected_bytes(there, &sizes, &protected);
            server.borrowed = view.as_ref().map_or(0, |view| it.borrowed(&view.topology));
            if is_importing {
                server.memory = with_import_margin(server.memory);
            }
            server
        };
        let here = server(&own, &sizes);
        let at_leader = |id: ShardId| leader_of(id)?.1.get(&id).copied();
        let others: BTreeMap<u64, ServerMemory> = announced
            .iter()
            .map(|(id, (it, there))| (id.0, server(it, &caught_up(there, at_leader))))
            .collect();
        for (sized_at, mark, shard) in shards {
            let status = shard.status();
            let used = sizes.get(&shard.id()).copied().unwrap_or(0);
            let size =
                ShardSize { used, protected: protected.get(&shard.id()).map_or(used, |it| used.min(*it)) };
            let voters =
                status.voters.iter().filter_map(|voter| others.get(&status.members.get(voter)?.server));
            let is_short = self.capacity.is_memory_short(|| Arc::clone(&status));
            let leads = status.ready;
            shard.limit_memory(ShardLimits {
                is_short,
                leads,
                sized_at,
                mark,
                ..shard_limits(size, &here, voters)
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn migrating_slots_count_once_and_only_many_staged_keys_lower_the_limit() {
        let there = from_wire([(0, 2000), (1, 1000)]);
        for (bytes, limit) in [(100, 3200), (150, 3150)] {
            let staged = from_wire([(1, bytes)]);
            let announced = Announced { staged, is_migrating: true, ..Announced::of(3200) };
            let server = announced.server(&there, &from_wire([(1, 1000 + bytes)]));
            assert_eq!((server.memory, server.all), (limit, 3000));
        }
    }

    #[test]
    fn loading_replicas_take_only_free_memory() {
        let mut sizes = from_wire([(0, 50)]);
        reserve_for_loading(&mut sizes, &[(ShardId(0), 9), (ShardId(1), 30), (ShardId(2), 30)], 100);
        assert_eq!(sizes, from_wire([(0, 50), (1, 30), (2, 20)]));
    }

    #[test]
    fn slots_that_migrated_while_a_server_was_down_count_once() {
        let announced = Announced::of(160);
        let there = caught_up(&from_wire([(0, 140), (1, 0)]), |id| (id.0 == 0).then_some(70));
        assert_eq!(announced.server(&there, &from_wire([(1, 70)])).all, 140);
    }
}
