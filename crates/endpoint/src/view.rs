//! What an endpoint knows about its cluster. Proxies receive it as JSON, so it must contain no secrets.

use kvorum_cluster::{
    ADAPTIVE_HOLD, Address, CrossSlot, Mode, Replica, ReplicaId, ServerId, ShardId, SlotSet, View,
};
use kvorum_keyspace::DATABASES;
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use tokio::sync::watch;

/// A source of views. It holds `None` until the first one is known.
pub type Views = watch::Receiver<Option<Arc<ClusterView>>>;

/// The shards of a cluster and their leaders.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ClusterView {
    /// The ID of the cluster.
    pub cluster_id: String,
    /// The version of the topology.
    pub version: u64,
    /// The mode of the cluster.
    pub mode: Mode,
    /// The feature level of the cluster.
    pub level: u16,
    /// The number of databases, without the pinned ones.
    pub databases: u16,
    /// Whether databases 1 to 15 exist as [pinned](kvorum_keyspace::home_slot) ones.
    #[serde(default)]
    pub has_pinned_databases: bool,
    /// All shards.
    pub shards: Vec<ShardView>,
    /// The base port of each server.
    pub servers: Vec<Address>,
    /// `adaptive-failover-hold`: whether the [deadlines](crate::BatchOptions::deadline) of batches apply.
    #[serde(default)]
    pub adaptive_hold: bool,
    /// `cross-slot`: what becomes of a request whose keys are in several slots of database 0.
    #[serde(default)]
    pub cross_slot: CrossSlot,
}

/// A shard in a [`ClusterView`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ShardView {
    /// Its ID.
    pub id: ShardId,
    /// Its slots according to the topology, which may lag behind the shard's log.
    pub slots: SlotSet,
    /// The highest known Raft term.
    pub term: u64,
    /// The leader of that term, if it is known.
    pub leader: Option<LeaderView>,
    /// All its replicas.
    #[serde(default)]
    pub replicas: Vec<ReplicaView>,
}

/// A replica of a shard.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ReplicaView {
    /// Its ID.
    pub id: ReplicaId,
    /// Where it runs.
    pub place: LeaderView,
}

/// Where the leader of a shard runs, or a replica that may become it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct LeaderView {
    /// Its server.
    pub server: ServerId,
    /// The announced address of its data port.
    pub address: Address,
}

impl ClusterView {
    /// The part of a server's view that endpoints need.
    pub fn of(view: &View) -> ClusterView {
        let topology = &view.topology;
        let place = |replica: &Replica| {
            let (host, port) = topology.address(replica.id)?;
            Some(LeaderView { server: replica.server, address: Address::new(host, port) })
        };
        let shards = topology.shards.iter().map(|shard| ShardView {
            id: shard.id,
            slots: shard.slots.clone(),
            term: view.leaders.term(shard.id),
            leader: view.leader(shard).and_then(place),
            replicas: Vec::from_iter(
                shard.replicas.iter().filter_map(|it| Some(ReplicaView { id: it.id, place: place(it)? })),
            ),
        });
        let servers = topology.servers.values().map(|server| Address::new(&server.host, server.base_port));
        ClusterView {
            cluster_id: topology.cluster_id.clone(),
            version: topology.version,
            mode: topology.mode,
            level: topology.level,
            databases: if topology.has_pinned_databases() { 1 } else { topology.databases },
            has_pinned_databases: topology.has_pinned_databases(),
            shards: shards.collect(),
            servers: servers.collect(),
            adaptive_hold: topology.setting(ADAPTIVE_HOLD) == 1,
            cross_slot: topology.cross_slot(),
        }
    }

    /// Combines the newer topology with each shard's latest known leader. The view of a different cluster,
    /// such as a restored one, replaces this view.
    #[must_use]
    pub fn merged(&self, other: &ClusterView) -> ClusterView {
        if self.cluster_id != other.cluster_id {
            return other.clone();
        }
        let (newer, older) = if other.version >= self.version { (other, self) } else { (self, other) };
        // A server that does not hear the leader reports the next term, which may never begin.
        let rank = |shard: &ShardView| (shard.leader.is_some(), shard.term);
        let mut merged = newer.clone();
        for shard in &mut merged.shards {
            if let Some(known) = older.shard(shard.id).filter(|known| rank(known) > rank(shard)) {
                shard.term = known.term;
                shard.leader.clone_from(&known.leader);
            }
        }
        merged
    }

    /// The number of databases, with the pinned ones.
    pub(crate) fn all_databases(&self) -> u16 {
        if self.has_pinned_databases { DATABASES } else { self.databases }
    }

    pub(crate) fn shard(&self, id: ShardId) -> Option<&ShardView> {
        self.shards.iter().find(|shard| shard.id == id)
    }
}
