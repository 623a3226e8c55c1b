//! The reports of a server about itself and about its cluster.

use crate::admin::client::AdminClient;
use crate::control::version::{Build, level_from, upgrade_notice};
use crate::local::REMOVED;
use crate::local::set_aside::FormerPlace;
use crate::node::Node;
use kvorum_cluster::level::base_level;
use kvorum_cluster::{
    Address, BASE_LEVEL, Durability, Location, Mode, NewServer, ParseAddressError, ServerId, ServerState,
    Stage, Topology,
};
use kvorum_proto::admin as rpc;
use kvorum_raft::{Connector, Role};
use serde::{Deserialize, Serialize};
use std::time::Duration;
use tonic::Status;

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
    /// See [`Node::claimed_by`].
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
}

impl Description {
    /// Converts the description into the entry of a new server in a cluster.
    pub(super) fn new_server(self, id: ServerId) -> Result<NewServer, ParseAddressError> {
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
            level: level_from(here.level).max(BASE_LEVEL),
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
    /// missing; `unreachable` when its server did not answer.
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
    #[serde(default = "base_level")]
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
    /// Replicas that are moving or still have to move, and servers that wait to be taken in again, as text.
    #[serde(default)]
    pub to_do: Vec<String>,
    /// The operator's choices of placement.
    #[serde(default)]
    pub choices: kvorum_cluster::PlacementChoices,
    /// The number of replicas that each shard should have; `None` before Kvorum 0.4.
    pub wanted_replicas: Option<u16>,
    /// The active feature level.
    #[serde(default = "base_level")]
    pub level: u16,
    /// Says that an upgrade is under way or waits to be finished.
    #[serde(default)]
    pub upgrade: Option<String>,
    /// The problems that the console names, in its JSON; `None` unless they were asked for.
    #[serde(default)]
    pub problems: Option<Vec<serde_json::Value>>,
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

impl Node {
    /// The description of this server and its replicas.
    pub fn describe(&self) -> Description {
        let identity = self.server();
        let Location { host, base_port, peer, zone } = self.config().location();
        let server_id = identity.server_id.map_or(0, |id| id.0);
        let (shards, view) = (self.0.shards.by_id(), self.view());
        let port_offset =
            |shard| view.as_ref()?.topology.shard(shard)?.replica_on(ServerId(server_id))?.port_offset;
        let open = shards.values().map(|shard| {
            let status = shard.status();
            ReplicaStatus {
                shard: shard.id().0,
                replica: shard.replica().0,
                server: server_id,
                role: if shard.lost_majority() { "no majority" } else { role_name(status.role) }.to_owned(),
                term: status.term,
                last: status.last,
                committed: status.committed,
                applied: status.applied,
                failed: shard.wrong().or_else(|| status.failed.clone()),
                level: shard.level(),
                port_offset: port_offset(shard.id()),
            }
        });
        let unopened = self.0.replacements.unopened().into_iter().map(|unopened| ReplicaStatus {
            shard: unopened.shard.0,
            replica: unopened.replica.0,
            server: server_id,
            role: "distrusted".to_owned(),
            term: 0,
            last: 0,
            committed: 0,
            applied: 0,
            failed: Some(unopened.why),
            level: BASE_LEVEL,
            port_offset: port_offset(unopened.shard),
        });
        Description {
            server_hex: identity.server_hex,
            cluster_id: identity.cluster_id,
            server_id,
            host,
            base_port,
            peer: peer.into(),
            zone,
            build: self.config().build.clone(),
            replicas: open.chain(unopened).collect(),
            was: self.0.lifecycle.former_place(),
            claimed_by: self.claimed_by(),
            standalone: self.config().standalone,
            restores: self.config().restores,
            read_mode: self.config().read_mode.name().to_owned(),
            staged_cluster: self.0.local.staged_cluster.lock().clone(),
        }
    }
}

/// The status of the cluster. Asks every other server for the status of its replicas.
pub(super) async fn cluster_status(node: &Node, connector: Connector) -> Result<ClusterStatus, Status> {
    let view = node.view().ok_or_else(|| {
        Status::failed_precondition(match node.0.lifecycle.former_place() {
            None if node.0.local.cluster_id().is_some() => {
                "this server has no topology yet: waiting for a majority of the servers".to_owned()
            }
            None => match node.claimed_by() {
                Some(cluster) => {
                    format!("this server belongs to no cluster and is waiting to rejoin cluster {cluster}")
                }
                None => "this server belongs to no cluster".to_owned(),
            },
            Some(FormerPlace { cluster_id, server_id, why }) => format!(
                "this server was server {server_id} of cluster {cluster_id} and is waiting to rejoin: \
                     {why}"
            ),
        })
    })?;
    let topology = &view.topology;
    let me = node.server().server_id;
    // Its topology is from before the removal, and would show all other servers as down.
    if node.is_removed() && me.is_some_and(|me| topology.server(me).is_some()) {
        return Err(Status::failed_precondition(REMOVED));
    }
    let described = futures::future::join_all(topology.servers.values().map(|server| {
        let (addr, connector) = (node.config().address_of(server), &connector);
        async move {
            if Some(server.id) == me {
                return Some(node.describe());
            }
            let asked = async { AdminClient::connect_by(connector, &addr).await?.describe().await };
            let found = tokio::time::timeout(Duration::from_secs(1), asked).await.ok()?.ok()?;
            // Another cluster uses the same server and replica IDs.
            found.cluster_id.as_ref().is_none_or(|id| *id == topology.cluster_id).then_some(found)
        }
    }))
    .await;
    let waiting = topology.servers.values().zip(&described).filter_map(|(server, description)| {
        let description = description.as_ref().filter(|it| it.cluster_id.is_none())?;
        let why = description.was.as_ref().map_or("it has no data", |was| was.why.as_str());
        Some(format!("server {} is waiting to rejoin with a new server ID: {why}", server.id))
    });
    let waiting: Vec<String> = waiting.collect();
    let build_of = |server: ServerId| {
        let mut described = described.iter().flatten();
        let now = described.find(|description| description.server_id == server.0);
        now.map(|description| description.build.clone()).or_else(|| node.build_of(server))
    };
    let found: Vec<ReplicaStatus> =
        described.iter().flatten().flat_map(|description| description.replicas.clone()).collect();
    let servers = topology.servers.values().map(|server| ServerStatus {
        id: server.id.0,
        peer: server.peer_addr(),
        host: server.host.clone(),
        base_port: server.base_port,
        up: view.is_server_up(server.id),
        tenure: server.tenure,
        disk_full: node.0.resources.has_full_disk(server.id),
        read_mode: described
            .iter()
            .flatten()
            .find(|it| it.server_id == server.id.0 && !it.read_mode.is_empty())
            .map(|it| it.read_mode.clone()),
        standalone: described.iter().flatten().any(|it| it.server_id == server.id.0 && it.standalone),
        build: build_of(server.id),
        zone: server.zone.clone(),
    });
    let shards = topology.shards.iter().map(|shard| {
        let leader = view.leaders.leader(shard.id).filter(|_| !view.is_leaderless(shard.id));
        let replicas = shard.replicas.iter().map(|replica| {
            let known = found.iter().find(|status| status.replica == replica.id.0);
            known.cloned().unwrap_or_else(|| ReplicaStatus {
                shard: shard.id.0,
                replica: replica.id.0,
                server: replica.server.0,
                role: "unreachable".to_owned(),
                term: 0,
                last: 0,
                committed: 0,
                applied: 0,
                failed: None,
                level: BASE_LEVEL,
                port_offset: replica.port_offset,
            })
        });
        ShardStatus {
            id: shard.id.0,
            slots: shard.slots.to_string(),
            leader: leader.map(|leader| leader.replica.0),
            term: view.leaders.term(shard.id),
            leader_address: leader
                .and_then(|leader| topology.address(leader.replica))
                .map(|(host, port)| Address::new(host, port).into()),
            replicas: replicas.collect(),
        }
    });
    let rebalancing = kvorum_cluster::spread::is_rebalancing(topology, &node.0.placement.fits())
        .then(|| "replicas and preferred leaders are being rebalanced".to_owned());
    Ok(ClusterStatus {
        cluster_id: topology.cluster_id.clone(),
        topology_version: topology.version,
        mode: topology.mode,
        durability: topology.durability,
        servers: servers.collect(),
        shards: shards.collect(),
        to_do: to_do(topology).into_iter().chain(waiting).chain(rebalancing).collect(),
        choices: topology.choices.clone(),
        wanted_replicas: Some(topology.replica_target()),
        level: topology.level,
        upgrade: upgrade_notice(topology, build_of),
        problems: None,
    })
}

/// Replicas and slots that are moving or still have to move.
fn to_do(topology: &Topology) -> Vec<String> {
    let on_the_way = topology.all_replicas().filter_map(|(shard, replica)| {
        let (id, server, shard) = (replica.id, replica.server, shard.id);
        Some(match replica.stage {
            Stage::Joining | Stage::Incoming => {
                format!("replica {id} of shard {shard} is being copied to server {server}")
            }
            Stage::Outgoing => format!("replica {id} of shard {shard} is leaving server {server}"),
            Stage::Founder | Stage::Member => {
                let tenure = topology.server(server).map(|server| server.tenure)?;
                let moves = tenure.is_parting() || tenure == ServerState::Away;
                moves.then(|| format!("replica {id} of shard {shard} is waiting to leave server {server}"))?
            }
        })
    });
    let moves = topology.moves.queue.iter().map(|it| {
        let kvorum_cluster::Transfer { slots, source, target } = &it.transfer;
        format!("{} slots are migrating from shard {source} to shard {target}", slots.len())
    });
    on_the_way.chain(moves).collect()
}

fn role_name(role: Role) -> &'static str {
    match role {
        Role::Leader => "leader",
        Role::Follower => "follower",
        Role::Candidate => "candidate",
        Role::Learner => "learner",
    }
}
