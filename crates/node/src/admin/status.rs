//! The reports of a server about itself and about its cluster.

use crate::control::version::{Build, level_from};
use crate::local::access::members::{MemberPort, PeerPort};
use crate::local::set_aside::FormerPlace;
use crate::shard::databases::Databases;
use kvorum_cluster::{
    Address, Durability, Location, Mode, NewServer, ParseAddressError, ServerId, ServerState,
};
use kvorum_proto::admin as rpc;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// A server's description of itself.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct Description {
    /// Drawn at the server's first start, 40 hex digits.
    pub server_hex: String,
    /// `None` while the server belongs to no cluster.
    pub cluster_id: Option<String>,
    /// The server's number in the cluster; 0 when it belongs to none.
    pub server_id: u64,
    /// Host name or address that is announced to clients.
    pub host: String,
    /// First client port that is announced to clients.
    pub base_port: u16,
    /// `host:port` that is announced to other servers.
    pub peer: String,
    /// The zone in its settings.
    pub zone: Option<String>,
    /// The server's program.
    pub build: Build,
    /// The replicas on the server.
    pub replicas: Vec<ReplicaStatus>,
    /// Set on a server that does not trust its data directory and waits until its cluster takes it in again.
    pub was: Option<FormerPlace>,
    /// See [`Node::claimed_by`](crate::Node::claimed_by).
    pub claimed_by: Option<String>,
    /// Whether it runs with the setting `standalone`.
    #[serde(default)]
    pub standalone: bool,
    /// Whether it runs with the setting `restore-from`.
    #[serde(default)]
    pub restores: bool,
    /// The restored cluster that it is prepared to start.
    pub staged_cluster: Option<String>,
    /// How its leaders confirm reads: `lease` or `quorum`. Empty for a release that does not report it.
    #[serde(default)]
    pub read_mode: String,
    /// `None` for a release that does not report it.
    pub peer_port: Option<PeerPort>,
    /// For each shard whose replica is loading a snapshot: how much of it, in percent. After a start, such a
    /// replica is not among `replicas` yet.
    #[serde(default)]
    pub loading: BTreeMap<u16, u8>,
}

impl Description {
    /// The addresses and the zone that the server announces.
    ///
    /// # Errors
    /// When its peer address is malformed.
    pub fn location(&self) -> Result<kvorum_cluster::Location, kvorum_cluster::ParseAddressError> {
        Ok(kvorum_cluster::Location {
            host: self.host.clone(),
            base_port: self.base_port,
            peer: self.peer.parse()?,
            zone: self.zone.clone(),
        })
    }
}

impl Description {
    pub(crate) fn member_port(&self) -> MemberPort {
        MemberPort { addr: self.peer.clone(), port: self.peer_port }
    }

    /// Converts the description into the entry of a new server in a cluster.
    pub(crate) fn new_server(self, id: ServerId) -> Result<NewServer, ParseAddressError> {
        let peer: Address = self.peer.parse()?;
        Ok(NewServer::at(id, Location { host: self.host, base_port: self.base_port, peer, zone: self.zone }))
    }
}

impl From<rpc::DescribeReply> for Description {
    fn from(reply: rpc::DescribeReply) -> Description {
        let replicas = reply.shards.into_iter().map(|here| ReplicaStatus {
            shard: here.shard as u16,
            replica: here.replica,
            server: reply.server_id,
            role: here.role,
            term: here.term,
            last: here.last,
            committed: here.committed,
            applied: here.applied,
            failed: Some(here.failed).filter(|failed| !failed.is_empty()),
            level: level_from(here.level),
            port_offset: here.port_offset.map(|offset| offset as u16),
        });
        Description {
            server_hex: reply.server_hex,
            cluster_id: Some(reply.cluster_id).filter(|id| !id.is_empty()),
            server_id: reply.server_id,
            host: reply.host,
            base_port: reply.base_port as u16,
            peer: reply.peer,
            claimed_by: Some(reply.claimed_by).filter(|id| !id.is_empty()),
            standalone: reply.standalone,
            restores: reply.restores,
            read_mode: reply.read_mode,
            peer_port: reply.peer_port.map(PeerPort::from),
            loading: reply
                .loading
                .into_iter()
                .map(|(shard, percent)| (shard as u16, percent as u8))
                .collect(),
            staged_cluster: Some(reply.staged_cluster).filter(|id| !id.is_empty()),
            zone: Some(reply.zone).filter(|zone| !zone.is_empty()),
            build: Build::reported(reply.build),
            replicas: replicas.collect(),
            was: reply.was.map(|rpc::FormerPlace { cluster_id, server_id, why }| FormerPlace {
                cluster_id,
                server_id,
                why,
            }),
        }
    }
}

impl From<Description> for rpc::DescribeReply {
    fn from(description: Description) -> rpc::DescribeReply {
        let shards = description.replicas.into_iter().map(|replica| rpc::ShardHere {
            shard: replica.shard.into(),
            replica: replica.replica,
            role: replica.role,
            term: replica.term,
            last: replica.last,
            committed: replica.committed,
            applied: replica.applied,
            failed: replica.failed.unwrap_or_default(),
            level: replica.level.into(),
            port_offset: replica.port_offset.map(u32::from),
            ..Default::default()
        });
        let was = description.was.map(|FormerPlace { cluster_id, server_id, why }| rpc::FormerPlace {
            cluster_id,
            server_id,
            why,
        });
        rpc::DescribeReply {
            recount: None,
            capacity: None,
            server_hex: description.server_hex,
            cluster_id: description.cluster_id.unwrap_or_default(),
            server_id: description.server_id,
            host: description.host,
            base_port: description.base_port.into(),
            peer: description.peer,
            claimed_by: description.claimed_by.unwrap_or_default(),
            standalone: description.standalone,
            restores: description.restores,
            read_mode: description.read_mode,
            peer_port: description.peer_port.map(Into::into),
            loading: description
                .loading
                .into_iter()
                .map(|(shard, percent)| (shard.into(), percent.into()))
                .collect(),
            staged_cluster: description.staged_cluster.unwrap_or_default(),
            zone: description.zone.unwrap_or_default(),
            build: Some((&description.build).into()),
            version: description.build.version,
            shards: shards.collect(),
            was,
        }
    }
}

/// The status of one replica, as its server sees it.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct ReplicaStatus {
    /// The shard.
    pub shard: u16,
    /// The replica's number.
    pub replica: u64,
    /// The server with the replica.
    pub server: u64,
    /// `leader`, `follower`, `candidate` or `learner`; `no majority` for a leader that no majority has followed for two
    /// seconds; `distrusted` for a replica that is not opened because its log may have lost its end or data are
    /// missing; `loading` while a starting server reads its data; `unreachable` when its server did not answer.
    pub role: String,
    /// Raft term.
    pub term: u64,
    /// Index of the last log entry.
    pub last: u64,
    /// Index of the last entry known to be committed.
    pub committed: u64,
    /// Index of the last applied entry.
    pub applied: u64,
    /// Why the replica stopped, or was not opened.
    pub failed: Option<String>,
    /// The feature level of its data.
    pub level: u16,
    /// Distance of its client port from its server's base port, if that is not the number of its shard.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub port_offset: Option<u16>,
}

impl ReplicaStatus {
    /// Its client port, on a server with this base port.
    pub fn port(&self, base_port: u16) -> u16 {
        base_port.saturating_add(self.port_offset.unwrap_or(self.shard))
    }
}

/// The cluster as one server sees it.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct ClusterStatus {
    /// The cluster's id.
    pub cluster_id: String,
    /// Version of the topology.
    pub topology_version: u64,
    /// Whether clients see a Redis Cluster or a single Redis.
    pub mode: Mode,
    /// When a write counts as durable.
    pub durability: Durability,
    /// All servers.
    pub servers: Vec<ServerStatus>,
    /// All shards.
    pub shards: Vec<ShardStatus>,
    /// The pinned databases; none unless they are enabled.
    #[serde(default)]
    pub databases: Databases,
    /// Replicas that are moving or still have to move, and servers that wait to be taken in again, as text.
    #[serde(default)]
    pub to_do: Vec<String>,
    /// The operator's choices of placement.
    #[serde(default)]
    pub choices: kvorum_cluster::PlacementChoices,
    /// The number of replicas that each shard should have; `None` before Kvorum 0.4.
    pub wanted_replicas: Option<u16>,
    /// The active feature level.
    pub level: u16,
    /// Says that an upgrade is under way or waits to be finished.
    #[serde(default)]
    pub upgrade: Option<String>,
    /// The problems that the console names, in its JSON; `None` unless they were asked for.
    #[serde(default)]
    pub problems: Option<Vec<serde_json::Value>>,
    /// The clients whose SELECT was rejected by a server that answers, or by its proxies. Comes with `problems`.
    #[serde(default)]
    pub rejected_selects: Vec<String>,
    /// The size, the limits and the use of each database, in the console's JSON. Comes with `problems`.
    #[serde(default)]
    pub database_sizes: Vec<serde_json::Value>,
}

/// One server in a [`ClusterStatus`].
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct ServerStatus {
    /// The server's number.
    pub id: u64,
    /// `host:port` of its peer listener.
    pub peer: String,
    /// Host name or address for clients.
    pub host: String,
    /// First client port.
    pub base_port: u16,
    /// Whether the meta group's leader hears the server. If that group has no majority: whether the server that was asked hears it.
    pub up: bool,
    /// Whether the server is joining, staying or leaving.
    #[serde(default)]
    pub tenure: ServerState,
    /// Whether its disk is full, so that the server accepts no more data.
    #[serde(default)]
    pub disk_full: bool,
    /// `lease` or `quorum`; `None` if it does not answer or is older than version 0.4.
    #[serde(default)]
    pub read_mode: Option<String>,
    /// Whether it runs with the setting `standalone`.
    #[serde(default)]
    pub standalone: bool,
    /// The program that it runs, or ran last; `None` when that is not known.
    #[serde(default)]
    pub build: Option<Build>,
    /// Its zone.
    #[serde(default)]
    pub zone: Option<String>,
}

/// One shard in a [`ClusterStatus`].
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct ShardStatus {
    /// The shard's number.
    pub id: u16,
    /// The shard's slots, as ranges.
    pub slots: String,
    /// The replica that leads, if known.
    pub leader: Option<u64>,
    /// The leader's term.
    pub term: u64,
    /// `host:port` where clients reach the leader.
    pub leader_address: Option<String>,
    /// All replicas.
    pub replicas: Vec<ReplicaStatus>,
}
