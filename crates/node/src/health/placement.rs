//! Whether another replica fits on a server, by the memory and disk space that the servers announce.
//!
//! A shard may grow only as far as its fullest server allows. So a replica that does not fit would make every
//! shard on that server reject writes or evict keys. Replicas that are still being copied count at their full size.

use crate::health::budgets::Budgets;
use crate::local::LocalServer;
use crate::local::capacity::Resources;
use crate::memory::budget::utilization;
use kvorum_cluster::{Replica, ServerId, Shard, ShardId, Stage, Topology};
use kvorum_proto::admin as rpc;
use kvorum_raft::wal::Wal;
use parking_lot::Mutex;
use std::cell::LazyCell;
use std::collections::BTreeMap;
use std::sync::Arc;

/// A new replica may fill a server to this part of its limit. The console warns beyond it.
const MAX_UTILIZATION: f64 = 0.9;

/// Servers with the same settings and data differ by up to this much.
const TOLERANCE: f64 = 0.01;

/// The capacity of all servers for more replicas.
pub(crate) struct Placement {
    pub(crate) local: Arc<LocalServer>,
    pub(crate) wal: Wal,
    pub(crate) budgets: Arc<Budgets>,
    pub(crate) resources: Arc<Resources>,
    /// Free disk space of each other server; `None` while its disk or memory is exhausted.
    pub(crate) space: Mutex<BTreeMap<ServerId, Option<u64>>>,
}

impl Placement {
    /// Records what a server announced.
    pub(crate) fn learn(&self, announced: &rpc::AnnounceRequest) {
        let space = space(announced.disk_free_bytes, announced.disk_full || announced.memory_short);
        self.space.lock().insert(ServerId(announced.from_server), space);
    }

    /// Whether the capacity of a server is known. Until then, everything seems to fit there.
    pub(crate) fn knows(&self, server: ServerId) -> bool {
        self.local.identity().server_id == Some(server) || self.space.lock().contains_key(&server)
    }

    /// The shards whose only replica is not loaded yet, as during a recovery. Until then, they seem to be empty.
    pub(crate) fn unmeasured<'a>(&self, topology: &'a Topology) -> Vec<&'a Shard> {
        let usage = LazyCell::new(|| self.usage());
        let is_unmeasured = |shard: &&Shard| match &shard.replicas[..] {
            [only] => usage.memory.get(&only.server).is_some_and(|(_, sizes)| !sizes.contains_key(&shard.id)),
            _ => false,
        };
        topology.shards.iter().filter(is_unmeasured).collect()
    }

    /// Free space on this server's disk. It is measured only if the log has a reserve.
    pub(crate) fn disk_free_bytes(&self) -> Option<u64> {
        (self.local.config().wal.reserve_bytes > 0).then(|| self.wal.stats().free_bytes)
    }

    /// The [test](kvorum_cluster::spread::Fits) for one round of decisions.
    pub(crate) fn fits(&self) -> impl Fn(&Topology, ServerId, &Shard) -> bool {
        // Most rounds place no replica.
        let usage = LazyCell::new(move || self.usage());
        move |topology, server, shard| usage.fits(topology, server, shard)
    }

    /// What this server can hold while it has no replicas.
    pub(crate) fn free_capacity(&self) -> rpc::FreeCapacity {
        rpc::FreeCapacity {
            memory: self.budgets.holdings().memory.unwrap_or(u64::MAX),
            disk: self.own_space(),
        }
    }

    fn own_space(&self) -> Option<u64> {
        space(self.disk_free_bytes(), self.resources.is_disk_full() || self.resources.is_memory_short())
    }

    pub(crate) fn usage(&self) -> Usage {
        let me = self.local.identity().server_id;
        let mut all = self.space.lock().clone();
        all.extend(me.map(|me| (me, self.own_space())));
        Usage { memory: self.budgets.of_servers(me), staged: self.budgets.staged(me), space: all }
    }
}

fn space(free_bytes: Option<u64>, is_exhausted: bool) -> Option<u64> {
    (!is_exhausted).then(|| free_bytes.unwrap_or(u64::MAX))
}

/// The announcements at one moment.
pub(crate) struct Usage {
    memory: BTreeMap<ServerId, (u64, BTreeMap<ShardId, u64>)>,
    staged: BTreeMap<ServerId, BTreeMap<ShardId, u64>>,
    pub(crate) space: BTreeMap<ServerId, Option<u64>>,
}

impl Usage {
    /// The data limit of a server; `u64::MAX` if it has none or has announced none.
    pub(crate) fn limit(&self, server: ServerId) -> u64 {
        self.memory.get(&server).map_or(u64::MAX, |(limit, _)| *limit)
    }

    /// Bytes of the keys that a replica has staged.
    pub(crate) fn staged(&self, server: ServerId, shard: ShardId) -> u64 {
        self.staged.get(&server).and_then(|staged| staged.get(&shard)).copied().unwrap_or(0)
    }

    /// Free disk space of a server; `None` while its disk or memory is exhausted.
    pub(crate) fn free_disk(&self, server: ServerId) -> Option<u64> {
        self.space.get(&server).copied().unwrap_or(Some(u64::MAX))
    }

    fn fits(&self, topology: &Topology, server: ServerId, shard: &Shard) -> bool {
        self.fits_on_disk(topology, server, shard) && self.fits_in_memory(topology, server, shard)
    }

    /// The disk needs space for the snapshot that arrives, and for the next one.
    fn fits_on_disk(&self, topology: &Topology, server: ServerId, shard: &Shard) -> bool {
        let arriving = topology.replicas_on(server).filter(|(_, replica)| !replica.stage.has_arrived());
        let shards = arriving.map(|(other, _)| other).chain([shard, shard]);
        let needed = shards.map(|shard| self.size(topology, shard)).fold(0, u64::saturating_add);
        self.free_disk(server).is_some_and(|free| free >= needed)
    }

    fn fits_in_memory(&self, topology: &Topology, server: ServerId, shard: &Shard) -> bool {
        self.allows_utilization(topology, shard, self.utilization(topology, server, Some(shard)))
    }

    /// Whether a replica of the shard may fill a server this far.
    fn allows_utilization(&self, topology: &Topology, shard: &Shard, after: f64) -> bool {
        let mut holders =
            shard.replicas.iter().map(|replica| self.utilization(topology, replica.server, None));
        // A server of a nearly full cluster can be replaced by one of the same size.
        after <= MAX_UTILIZATION || holders.any(|used| after <= used.min(1.0) + TOLERANCE)
    }

    fn utilization(&self, topology: &Topology, server: ServerId, added: Option<&Shard>) -> f64 {
        let shards = topology.replicas_on(server).map(|(other, _)| other).chain(added);
        let size = |shard: &Shard| self.size(topology, shard) + self.staged(server, shard.id);
        let sizes: Vec<u64> = shards.map(size).collect();
        self.memory.get(&server).map_or(0.0, |(memory, _)| utilization(*memory, &sizes))
    }

    /// The first replica of `old` that does not fit on an empty successor with this data limit and free disk space.
    pub(crate) fn first_excess<'a>(
        &self,
        topology: &'a Topology,
        old: ServerId,
        limit: u64,
        free_disk: Option<u64>,
    ) -> Option<(&'a Shard, &'a Replica)> {
        // A full cache may be above its limit at this moment.
        let is_no_smaller = limit as f64 * (1.0 + TOLERANCE) >= self.limit(old) as f64;
        let mut sizes = Vec::new();
        for (shard, replica) in topology.replicas_on(old).filter(|(_, it)| it.stage != Stage::Outgoing) {
            let size = self.size(topology, shard);
            sizes.push(size);
            let needed_disk = sizes.iter().copied().fold(size, u64::saturating_add);
            let fits_in_memory =
                is_no_smaller || self.allows_utilization(topology, shard, utilization(limit, &sizes));
            if !fits_in_memory || free_disk.is_none_or(|free| free < needed_disk) {
                return Some((shard, replica));
            }
        }
        None
    }

    /// Bytes of the largest replica of a shard that is up.
    pub(crate) fn size(&self, topology: &Topology, shard: &Shard) -> u64 {
        let living = shard.replicas.iter().filter(|replica| topology.is_up(replica.server));
        let sizes = living.filter_map(|replica| self.memory.get(&replica.server)?.1.get(&shard.id));
        sizes.max().copied().unwrap_or(0)
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use kvorum_cluster::{
        Create, Durability, FEATURE_LEVEL, MetaCommand, MetaMachine, Mode, NewServer, ServerState,
    };

    pub(crate) const LIMIT: u64 = 128_000;

    /// Equal servers, and shards of these sizes.
    pub(crate) fn cluster(servers: u64, replicas: u16, sizes: &[u64]) -> (Topology, Usage) {
        let server =
            |n| NewServer { id: ServerId(n), host: format!("h{n}"), base_port: 7000, peer: None, zone: None };
        let create = MetaCommand::Create(Create {
            servers: (1..=servers).map(server).collect(),
            shards: sizes.len() as u16,
            replicas,
            cluster_id: "c".to_owned(),
            mode: Mode::Cluster,
            durability: Durability::QuorumFsync,
            databases: 1,
            hash_seed: [0; 16],
            id_seed: 1,
            level: FEATURE_LEVEL,
        });
        let mut meta = MetaMachine::new();
        meta.apply(0, &create.encode()).unwrap();
        let topology = Topology::clone(&meta.topology().unwrap());
        let sizes: BTreeMap<_, _> = (0..).map(ShardId).zip(sizes.iter().copied()).collect();
        let memory = topology.servers.keys().map(|id| (*id, (LIMIT, sizes.clone()))).collect();
        (topology, Usage { memory, staged: BTreeMap::new(), space: BTreeMap::new() })
    }

    /// The last server that has no replica of the first shard.
    fn candidate(topology: &Topology) -> ServerId {
        *topology.servers.keys().rfind(|id| topology.shards[0].replica_on(**id).is_none()).unwrap()
    }

    fn fits(topology: &Topology, usage: &Usage) -> bool {
        usage.fits(topology, candidate(topology), &topology.shards[0])
    }

    #[test]
    fn no_cache_shrinks_for_a_replica_even_when_a_server_leaves() {
        for (percent, expected) in [(22, true), (23, false), (33, false)] {
            let (topology, usage) = cluster(4, 3, &[LIMIT * percent / 100; 4]);
            let server = topology.shards[0].replicas[0].server;
            let leave = MetaCommand::SetTenure { server, tenure: ServerState::Leaving };
            let leaving = leave.applied_to(&topology).unwrap().unwrap();
            assert_eq!([fits(&topology, &usage), fits(&leaving, &usage)], [expected; 2], "{percent} %");
        }
    }

    #[test]
    fn a_full_shard_fits_on_an_empty_server_that_is_no_smaller() {
        let (topology, mut usage) = cluster(4, 3, &[LIMIT + 100]);
        assert!(fits(&topology, &usage));
        usage.memory.insert(candidate(&topology), (LIMIT * 98 / 100, BTreeMap::new()));
        assert!(!fits(&topology, &usage));
    }

    #[test]
    fn a_successor_gets_all_replicas_of_a_full_server_unless_it_is_smaller() {
        let size = LIMIT * 52 / 100;
        let (topology, usage) = cluster(3, 3, &[size; 2]);
        let excess = |limit, disk| {
            usage.first_excess(&topology, ServerId(1), limit, disk).map(|(shard, _)| shard.id.0)
        };
        assert_eq!(excess(LIMIT, Some(3 * size)), None);
        assert_eq!(excess(LIMIT * 9 / 10, Some(3 * size)), Some(1));
        assert_eq!(excess(LIMIT, Some(3 * size - 1)), Some(1));
        assert_eq!(excess(LIMIT, None), Some(0));
    }

    #[test]
    fn a_disk_needs_room_for_two_snapshots_and_for_replicas_on_their_way() {
        let (before, mut usage) = cluster(3, 1, &[100, 50]);
        let server = candidate(&before);
        let add = MetaCommand::AddReplica { shard: ShardId(1), server, id_seed: 9 };
        let after = add.applied_to(&before).unwrap().unwrap();
        for (free, expected) in
            [(None, [false; 2]), (Some(199), [false; 2]), (Some(249), [true, false]), (Some(250), [true; 2])]
        {
            usage.space.insert(server, free);
            assert_eq!([fits(&before, &usage), fits(&after, &usage)], expected, "{free:?}");
        }
    }
}
