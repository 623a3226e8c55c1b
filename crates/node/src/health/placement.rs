//! Whether another replica fits on a server, by the memory and disk space that the servers announce.
//!
//! A shard may grow only as far as its fullest server allows. So a replica that does not fit would make every
//! shard on that server reject writes or evict keys. Replicas that are still being copied count at their full size.

use crate::health::budget::{Budgets, utilization};
use crate::health::capacity::Resources;
use crate::local::LocalServer;
use crate::local::views::Views;
use kvorum_cluster::{Feature, FeatureLevel, ServerId, Shard, ShardId, Topology};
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
    pub(crate) views: Arc<Views>,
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

    fn usage(&self) -> Usage {
        let me = self.local.identity().server_id;
        let is_exhausted = self.resources.is_disk_full() || self.resources.is_memory_short();
        let mut all = self.space.lock().clone();
        all.extend(me.map(|me| (me, space(self.disk_free_bytes(), is_exhausted))));
        let evicts = self.views.evicts() && !self.views.level().supports(Feature::AllocatedSizes);
        Usage { memory: self.budgets.of_servers(me), space: all, evicts }
    }
}

fn space(free_bytes: Option<u64>, is_exhausted: bool) -> Option<u64> {
    (!is_exhausted).then(|| free_bytes.unwrap_or(u64::MAX))
}

/// The announcements at one moment.
struct Usage {
    memory: BTreeMap<ServerId, (u64, BTreeMap<ShardId, u64>)>,
    space: BTreeMap<ServerId, Option<u64>>,
    evicts: bool,
}

impl Usage {
    fn fits(&self, topology: &Topology, server: ServerId, shard: &Shard) -> bool {
        self.fits_on_disk(topology, server, shard) && self.fits_in_memory(topology, server, shard)
    }

    /// The disk needs space for the snapshot that arrives, and for the next one.
    fn fits_on_disk(&self, topology: &Topology, server: ServerId, shard: &Shard) -> bool {
        let arriving = topology.replicas_on(server).filter(|(_, replica)| !replica.stage.has_arrived());
        let shards = arriving.map(|(other, _)| other).chain([shard, shard]);
        let needed = shards.map(|shard| self.size(topology, shard)).fold(0, u64::saturating_add);
        self.space.get(&server).is_none_or(|space| space.is_some_and(|free| free >= needed))
    }

    fn fits_in_memory(&self, topology: &Topology, server: ServerId, shard: &Shard) -> bool {
        let holders = || shard.replicas.iter().filter_map(|replica| topology.server(replica.server));
        // A cache is always full. An operator who takes a server away from it accepts that it shrinks.
        let is_cache = self.evicts && !holders().any(|holder| holder.tenure.is_parting());
        let used = |server: ServerId, added: Option<&Shard>| {
            let shards = topology.replicas_on(server).map(|(other, _)| other).chain(added);
            let sizes: Vec<u64> = shards.map(|shard| self.size(topology, shard)).collect();
            self.memory.get(&server).map_or(0.0, |(memory, _)| utilization(*memory, &sizes, is_cache))
        };
        let after = used(server, Some(shard));
        // A server of a nearly full cluster can be replaced by one of the same size.
        after <= MAX_UTILIZATION
            || holders().any(|holder| after <= used(holder.id, None).min(1.0) + TOLERANCE)
    }

    /// Bytes of the largest replica of a shard that is up.
    fn size(&self, topology: &Topology, shard: &Shard) -> u64 {
        let living = shard.replicas.iter().filter(|replica| topology.is_up(replica.server));
        let sizes = living.filter_map(|replica| self.memory.get(&replica.server)?.1.get(&shard.id));
        sizes.max().copied().unwrap_or(0)
    }
}
