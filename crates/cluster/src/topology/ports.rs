//! The client ports of replicas. Each replica has an *offset* from its server's base port, which it keeps for life.
//!
//! Contract: a replica has its shard's number as its offset if that is below [`REPLICAS_PER_SERVER`] and free on its server. Only other offsets
//! are stored, so a cluster whose shard numbers are all below that limit stores none.

use crate::{Feature, FeatureLevel, Layout, Replica, ServerId, Shard, ShardId, Topology, TopologyError};
use std::collections::{BTreeMap, BTreeSet};

/// Largest number of replicas on one server. Their ports lie between its base port and its peer port.
pub const REPLICAS_PER_SERVER: u16 = 98;

/// Number of freed offsets that are remembered for each server. Clients may still take such a port for the shard that had it.
const FREED_KEPT: usize = 8;

impl Replica {
    /// Distance of its client port from its server's base port. `shard` is the shard that it belongs to.
    pub fn offset(&self, shard: ShardId) -> u16 {
        self.port_offset.unwrap_or(shard.0)
    }
}

impl Topology {
    /// The [`Replica::port_offset`] for a new replica of a shard on a server. One that replaces a replica there keeps its port.
    pub(super) fn port_offset_for(&self, shard: ShardId, server: ServerId) -> Option<u16> {
        if let Some(old) = self.shard(shard).and_then(|shard| shard.replica_on(server)) {
            return old.port_offset;
        }
        let taken = self.replicas_on(server).map(|(shard, replica)| replica.offset(shard.id)).collect();
        choose(shard, &taken, self.freed_ports.get(&server).map_or(&[], Vec::as_slice))
    }

    /// The free offsets of a server that clients may remember for a removed shard.
    pub fn retired_offsets(&self, server: ServerId) -> Vec<u16> {
        let freed = self.freed_ports.get(&server).map_or(&[][..], Vec::as_slice);
        let is_retired = |offset: &u16| self.has_removed(ShardId(*offset)) || freed.contains(offset);
        let mut offsets: Vec<u16> = (0..REPLICAS_PER_SERVER).filter(is_retired).collect();
        for (shard, replica) in self.replicas_on(server) {
            offsets.retain(|offset| *offset != replica.offset(shard.id));
        }
        offsets
    }

    /// Number of replicas that each server can still get. A replica that leaves has its port until it is gone.
    pub(super) fn free_ports(&self) -> BTreeMap<ServerId, usize> {
        let all = usize::from(REPLICAS_PER_SERVER);
        let mut free: BTreeMap<ServerId, usize> = self.servers.keys().map(|server| (*server, all)).collect();
        for (_, replica) in self.all_replicas() {
            free.entry(replica.server).and_modify(|free| *free -= 1);
        }
        free
    }
}

impl Layout {
    /// Gives the replicas of a cluster that has not started yet their ports.
    pub fn assign_ports(&mut self) {
        assign(&mut self.shards);
    }

    /// Records the offsets that are free now and were not in `old`. They matter only when the next shard's number is no offset.
    pub(super) fn record_freed_ports(&mut self, old: &Topology) {
        if !old.level.supports(Feature::SlotMigration) || old.last_shard().0 < REPLICAS_PER_SERVER - 1 {
            return;
        }
        let taken: BTreeSet<(ServerId, u16)> = ports(&self.shards).collect();
        for (server, offset) in ports(&old.shards).filter(|port| !taken.contains(port)) {
            self.freed_ports.entry(server).or_default().push(offset);
        }
        self.freed_ports.retain(|server, freed| {
            freed.retain(|offset| !taken.contains(&(*server, *offset)));
            freed.drain(..freed.len().saturating_sub(FREED_KEPT));
            !freed.is_empty() && self.servers.contains_key(server)
        });
    }
}

/// Gives the replicas of a new cluster their ports. The shards are ascending by id.
pub(super) fn assign(shards: &mut [Shard]) {
    let mut taken: BTreeMap<ServerId, BTreeSet<u16>> = BTreeMap::new();
    for shard in shards {
        for replica in &mut shard.replicas {
            let taken = taken.entry(replica.server).or_default();
            replica.port_offset = choose(shard.id, taken, &[]);
            taken.insert(replica.offset(shard.id));
        }
    }
}

/// Checks that each replica has a port of its own among those of its server.
pub(super) fn check(layout: &Layout) -> Result<(), TopologyError> {
    let mut offsets: BTreeMap<ServerId, Vec<u16>> = BTreeMap::new();
    for (server, offset) in ports(&layout.shards) {
        offsets.entry(server).or_default().push(offset);
    }
    for (server, offsets) in offsets {
        if offsets.len() > usize::from(REPLICAS_PER_SERVER) {
            return Err(TopologyError::ServerFull(server, offsets.len()));
        }
        let mut taken = BTreeSet::new();
        if let Some(offset) = offsets.into_iter().find(|it| *it >= REPLICAS_PER_SERVER || !taken.insert(*it))
        {
            return Err(TopologyError::PortOffset(server, offset));
        }
    }
    Ok(())
}

/// The server and the offset of each replica.
fn ports(shards: &[Shard]) -> impl Iterator<Item = (ServerId, u16)> {
    shards
        .iter()
        .flat_map(|shard| shard.replicas.iter().map(|replica| (replica.server, replica.offset(shard.id))))
}

/// `None` for the shard's number; else the lowest free offset that was not `freed` lately; else the one that was freed first. Also `None` if no
/// offset is free, which [`check`] refuses.
fn choose(shard: ShardId, taken: &BTreeSet<u16>, freed: &[u16]) -> Option<u16> {
    let is_free = |offset: &u16| *offset < REPLICAS_PER_SERVER && !taken.contains(offset);
    if is_free(&shard.0) {
        return None;
    }
    let rested = (0..REPLICAS_PER_SERVER).filter(|offset| !freed.contains(offset));
    rested.chain(freed.iter().copied()).find(is_free)
}
