//! The first topology of a cluster that continues with the data of another cluster, whose majority is lost for good.
//!
//! Contract: shards, slots, mode, durability, databases, settings, users and hash seed stay. The level is the newest. All identities are new: the cluster's id,
//! and the ids of servers, replicas and groups, which are higher than any id of the old cluster. So no message, vote or
//! log of the old cluster is valid in the new one. Out of scope: where the data comes from.

use crate::{
    Durability, FEATURE_LEVEL, Layout, NewServer, Replica, ReplicaId, Server, ServerId, ServerState, Shard,
    SplitMix64, Stage, Topology, TopologyError, topology::place::node_id,
};
use std::collections::BTreeMap;

/// The parts of the new cluster that are not taken from the old one.
#[derive(Clone, Debug)]
pub struct Successor {
    /// Its id.
    pub cluster_id: String,
    /// The seed of the node ids.
    pub id_seed: u64,
    /// Its first server, which has a replica of each shard. The topology gives it another id.
    pub server: NewServer,
    /// The identity of that server's data directory, in hex digits.
    pub server_hex: String,
    /// The time of the recovery, in milliseconds since the Unix epoch.
    pub at_ms: u64,
}

impl Topology {
    /// The first topology of the new cluster. Each shard wants as many replicas as it had, and gets them when servers
    /// join.
    ///
    /// # Errors
    /// The server's address is invalid, or the cluster has more shards than a server has ports.
    pub fn succeeded_by(&self, new: Successor) -> Result<Topology, TopologyError> {
        let Successor { cluster_id, id_seed, server, server_hex, at_ms } = new;
        let server = Server {
            id: ServerId(self.last_server().0 + 1),
            host: server.host,
            base_port: server.base_port,
            peer: server.peer,
            up: true,
            hex: Some(server_hex),
            tenure: ServerState::Settled,
            zone: server.zone,
        };
        let mut random = SplitMix64::new(id_seed);
        let last_group = self.last_group();
        let shards = (1..).zip(&self.shards).map(|(n, shard)| {
            let replica = Replica {
                id: ReplicaId(self.last_replica().0 + n),
                server: server.id,
                node_id: node_id(&mut random),
                stage: Stage::Member,
                port_offset: None,
            };
            let slots = shard.slots.clone();
            Shard {
                id: shard.id,
                group: last_group + n,
                slots,
                replicas: vec![replica],
                changed: true,
                added: false,
                leaving: false,
            }
        });
        let mut shards: Vec<Shard> = shards.collect();
        super::ports::assign(&mut shards);
        let alone = self.durability == Durability::None;
        let mut layout = Layout {
            version: self.version + 1,
            cluster_id,
            servers: BTreeMap::from([(server.id, server)]),
            shards,
            last_replica: 0,
            recoveries: Vec::new(),
            last_server: 0,
            freed_ports: BTreeMap::new(),
            choices: crate::PlacementChoices {
                leader_zone: self.choices.leader_zone.clone(),
                ..Default::default()
            },
            lineage: self.lineage.continued(&self.cluster_id, at_ms),
            wanted_replicas: if alone { 0 } else { self.wanted_replicas.max(self.present_replicas()) },
            ..self.layout().clone()
        };
        layout.raise_level(FEATURE_LEVEL);
        Topology::new(layout)
    }
}
