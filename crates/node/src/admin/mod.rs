//! Administration over the peer port: creates a cluster, shows its status, and carries the announcements of leaders.

pub(crate) mod recover;
mod upgrade;

use crate::config::{NodeConfig, PEER_PORT_OFFSET};
use crate::data_dir::identity::{Membership, MetaMember, random_hex};
use crate::data_dir::set_aside::FormerPlace;
use crate::health::capacity::Room;
use crate::health::divergence::CHECK_TURNS;
use crate::leadership::timeline::TimelineEvent;
use crate::membership::LEFT;
use crate::node::Node;
use crate::peer::endpoint::endpoint;
use crate::peer::rpc::{Answer, Call};
use crate::peer::versions::{Build, level_from, upgrade_notice};
use futures::future::BoxFuture;
use kvorum_cluster::level::base_level;
use kvorum_cluster::{
    Address, BASE_LEVEL, Create, Durability, MetaCommand, MetaMachine, Mode, ParseAddressError, ReplicaId,
    ServerId, ServerState, ShardId, Stage, Topology,
};
use kvorum_proto::admin::admin_server::{Admin, AdminServer};
use kvorum_proto::admin::change_request::Change;
use kvorum_proto::admin::{self as rpc, admin_client};
use kvorum_raft::{Connector, Environment, Role};
use prost::Message;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Notify, watch};
use tonic::transport::Channel;
use tonic::{Request, Response, Status};
use tracing::{debug, info, warn};

/// Time-out of a request to another server.
const CALL_TIMEOUT: Duration = Duration::from_secs(5);

/// Time-out for the adoption of each server of a new cluster. A server that does not answer in time is adopted later.
const ADOPT_TIMEOUT: Duration = Duration::from_secs(2);

/// Time-out of the last message from a server whose log has failed.
const LAST_WORD_TIMEOUT: Duration = Duration::from_secs(1);

/// Time-out of an announcement.
const ANNOUNCE_TIMEOUT: Duration = Duration::from_millis(400);

/// The layout of a new cluster, as given to `kvorum cluster create`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct CreateCluster {
    /// `host:port` of every server's peer listener. The first server gets number 1.
    pub servers: Vec<String>,
    /// Number of shards.
    pub shards: u16,
    /// Replicas per shard, at most the number of servers.
    pub replicas: u16,
    /// Whether clients see a Redis Cluster or a single Redis.
    pub mode: Mode,
    /// When a write counts as durable.
    pub durability: Durability,
    /// Number of databases (1 in a Redis Cluster).
    pub databases: u16,
}

/// A new cluster.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Created {
    /// The cluster's id.
    pub cluster_id: String,
    /// Peer addresses of the servers that have not been adopted yet. The other servers adopt them when they answer.
    pub late: Vec<String>,
}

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
    /// Client port of shard 0 that is announced to clients.
    pub base_port: u16,
    /// `host:port` that is announced to other servers.
    pub peer: String,
    /// The server's program.
    pub build: Build,
    /// The replicas on the server.
    pub replicas: Vec<ReplicaStatus>,
    /// Set on a server that does not trust its data directory and waits until its cluster takes it in again.
    pub was: Option<FormerPlace>,
}

impl Description {
    /// Converts the description into the entry of a new server in a cluster.
    fn new_server(self, id: ServerId) -> Result<kvorum_cluster::NewServer, String> {
        let usual = Address::new(&self.host, self.base_port.saturating_add(PEER_PORT_OFFSET));
        let peer: Address = self.peer.parse().map_err(|error: ParseAddressError| error.to_string())?;
        let peer = (peer != usual).then_some(peer);
        Ok(kvorum_cluster::NewServer { id, host: self.host, base_port: self.base_port, peer })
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
        });
        Description {
            server_hex: reply.server_hex,
            cluster_id: Some(reply.cluster_id).filter(|id| !id.is_empty()),
            server_id: reply.server_id,
            host: reply.host,
            base_port: reply.base_port as u16,
            peer: reply.peer,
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
            ..Default::default()
        });
        let was = description.was.map(|FormerPlace { cluster_id, server_id, why }| rpc::FormerPlace {
            cluster_id,
            server_id,
            why,
        });
        rpc::DescribeReply {
            server_hex: description.server_hex,
            cluster_id: description.cluster_id.unwrap_or_default(),
            server_id: description.server_id,
            host: description.host,
            base_port: description.base_port.into(),
            peer: description.peer,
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
    /// The active feature level.
    #[serde(default = "base_level")]
    pub level: u16,
    /// Says that an upgrade is under way or waits to be finished.
    #[serde(default)]
    pub upgrade: Option<String>,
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
    /// Client port of shard 0.
    pub base_port: u16,
    /// Whether the meta group's leader hears the server. If that group has no majority: whether the server that was asked hears it.
    pub up: bool,
    /// Whether the server is joining, staying or leaving.
    #[serde(default)]
    pub tenure: ServerState,
    /// Whether its disk is full, so that the server accepts no more data.
    #[serde(default)]
    pub disk_full: bool,
    /// The program that it runs, or ran last; `None` when that is not known.
    #[serde(default)]
    pub build: Option<Build>,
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

/// Why an administrative request failed. The text is written for operators.
#[derive(Debug, thiserror::Error)]
pub enum AdminError {
    /// The address is malformed.
    #[error(transparent)]
    Address(#[from] ParseAddressError),
    /// The server does not answer.
    #[error("server {addr} does not answer: {reason}")]
    Unreachable {
        /// The server's peer address.
        addr: String,
        /// The error of the connection.
        reason: String,
    },
    /// The server refused the request.
    #[error("server {addr}: {reason}")]
    Refused {
        /// The server's peer address.
        addr: String,
        /// The server's reason.
        reason: String,
    },
}

/// A connection to the admin service of one server.
pub struct AdminClient {
    addr: String,
    client: admin_client::AdminClient<Channel>,
}

impl AdminClient {
    /// Connects to a server's peer port, `host:port`.
    ///
    /// # Errors
    /// [`AdminError::Address`] and [`AdminError::Unreachable`].
    pub fn connect(addr: &str) -> BoxFuture<'_, Result<AdminClient, AdminError>> {
        Box::pin(async move {
            AdminClient::connect_by(&Connector::new(CALL_TIMEOUT, BTreeMap::new()), addr).await
        })
    }

    async fn connect_by(connector: &Connector, addr: &str) -> Result<AdminClient, AdminError> {
        let channel =
            endpoint(addr)?.timeout(CALL_TIMEOUT).connect_with_connector(connector.clone()).await.map_err(
                |error| AdminError::Unreachable { addr: addr.to_owned(), reason: root_cause(&error) },
            )?;
        Ok(AdminClient { addr: addr.to_owned(), client: admin_client::AdminClient::new(channel) })
    }

    fn refused(&self, status: &Status) -> AdminError {
        AdminError::Refused { addr: self.addr.clone(), reason: status.message().to_owned() }
    }

    /// Asks for the server's description.
    ///
    /// # Errors
    /// [`AdminError::Refused`].
    pub fn describe(&mut self) -> BoxFuture<'_, Result<Description, AdminError>> {
        Box::pin(async move {
            let reply = self.client.describe(rpc::DescribeRequest {}).await;
            Ok(Description::from(reply.map_err(|status| self.refused(&status))?.into_inner()))
        })
    }

    /// Like [`describe`](Self::describe), for a server that is new to the cluster and may run the first release.
    async fn describe_new(&mut self) -> Result<Description, AdminError> {
        let description = self.describe().await?;
        if description.build.level == BASE_LEVEL
            && let Err(status) = self.client.console(rpc::ConsoleRequest::default()).await
            && status.code() == tonic::Code::Unimplemented
        {
            return Ok(Description { build: Build::first_release(), ..description });
        }
        Ok(description)
    }

    /// Creates a cluster of new servers, one of which must be this server. The shards elect their leaders after this returns.
    ///
    /// # Errors
    /// [`AdminError::Refused`] with the reason.
    pub fn create_cluster<'a>(
        &'a mut self,
        create: &'a CreateCluster,
    ) -> BoxFuture<'a, Result<Created, AdminError>> {
        Box::pin(async move {
            let servers =
                create.servers.iter().map(|addr| rpc::NewServer { addr: addr.clone(), ..Default::default() });
            let request = rpc::CreateRequest {
                servers: servers.collect(),
                shards: create.shards.into(),
                replicas: create.replicas.into(),
                mode: create.mode.to_string(),
                durability: create.durability.to_string(),
                databases: create.databases.into(),
            };
            let reply = self.client.create(request).await;
            let rpc::CreateReply { cluster_id, late } =
                reply.map_err(|status| self.refused(&status))?.into_inner();
            Ok(Created { cluster_id, late })
        })
    }

    /// Asks for the status of the cluster, as the server sees it.
    ///
    /// # Errors
    /// [`AdminError::Refused`], also while the server belongs to no cluster.
    pub fn status(&mut self) -> BoxFuture<'_, Result<ClusterStatus, AdminError>> {
        Box::pin(async move {
            let reply = self.client.status(rpc::StatusRequest {}).await;
            let json = reply.map_err(|status| self.refused(&status))?.into_inner().json;
            serde_json::from_str(&json)
                .map_err(|error| AdminError::Refused { addr: self.addr.clone(), reason: error.to_string() })
        })
    }

    /// Transfers a shard's leadership to another of its replicas. Has to be sent to the leader's server.
    ///
    /// # Errors
    /// [`AdminError::Refused`] with the reason.
    pub fn transfer(&mut self, shard: ShardId, to: ReplicaId) -> BoxFuture<'_, Result<(), AdminError>> {
        Box::pin(async move {
            let request =
                rpc::TransferRequest { shard: shard.0.into(), to_replica: to.0, ..Default::default() };
            let reply = self.client.transfer(request).await;
            reply.map(|_| ()).map_err(|status| self.refused(&status))
        })
    }

    /// Asks for the failover timeline of the server, with the oldest event first.
    ///
    /// # Errors
    /// [`AdminError::Refused`].
    pub fn failover_events(&mut self) -> BoxFuture<'_, Result<Vec<TimelineEvent>, AdminError>> {
        Box::pin(async move {
            let reply = self.client.failover_events(rpc::FailoverEventsRequest {}).await;
            let json = reply.map_err(|status| self.refused(&status))?.into_inner().json;
            serde_json::from_str(&json)
                .map_err(|error| AdminError::Refused { addr: self.addr.clone(), reason: error.to_string() })
        })
    }

    /// Opens the replicas of this server whose logs are in doubt, of one shard or of all, with the logs as they are.
    /// Acknowledged writes that are missing from these logs may be lost. `by` names the operator who decided this.
    /// Returns the shards.
    ///
    /// # Errors
    /// [`AdminError::Refused`] when nothing is in doubt.
    pub fn trust_log<'a>(
        &'a mut self,
        shard: Option<ShardId>,
        by: &'a str,
    ) -> BoxFuture<'a, Result<Vec<ShardId>, AdminError>> {
        Box::pin(async move {
            let request =
                rpc::TrustLogRequest { shard: shard.map(|shard| shard.0.into()), by: by.to_owned() };
            let reply = self.client.trust_log(request).await.map_err(|status| self.refused(&status))?;
            Ok(reply.into_inner().shards.into_iter().map(|shard| ShardId(shard as u16)).collect())
        })
    }

    /// Adds a new server to the cluster and returns its number. Any server of the cluster accepts this request. With
    /// `rebalance`, replicas move to the new server afterwards.
    ///
    /// # Errors
    /// [`AdminError::Refused`] with the reason.
    pub fn join<'a>(
        &'a mut self,
        new: &'a str,
        rebalance: bool,
    ) -> BoxFuture<'a, Result<ServerId, AdminError>> {
        Box::pin(async move {
            let request = rpc::JoinRequest { addr: new.to_owned(), rebalance };
            let reply = self.client.join(request).await.map_err(|status| self.refused(&status))?;
            Ok(ServerId(reply.into_inner().server))
        })
    }

    /// Lets a server that is up leave the cluster. Its replicas move to other servers, which takes a while. With
    /// `fewer_replicas`, replicas for which no other server is left are given up.
    ///
    /// # Errors
    /// [`AdminError::Refused`] with the reason.
    pub async fn leave(&mut self, server: ServerId, fewer_replicas: bool) -> Result<(), AdminError> {
        self.change(Change::Leave(rpc::Leave { server: server.0, fewer_replicas })).await
    }

    /// Removes a server that is down for good. Its replicas are rebuilt on other servers, if there are enough.
    ///
    /// # Errors
    /// [`AdminError::Refused`] with the reason.
    pub async fn remove(&mut self, server: ServerId) -> Result<(), AdminError> {
        self.change(Change::Remove(rpc::Remove { server: server.0 })).await
    }

    /// Makes a replica the preferred leader of its shard.
    ///
    /// # Errors
    /// [`AdminError::Refused`] with the reason.
    pub async fn prefer(&mut self, shard: ShardId, replica: ReplicaId) -> Result<(), AdminError> {
        self.change(Change::Prefer(rpc::Prefer { shard: shard.0.into(), replica: replica.0 })).await
    }

    /// Spreads replicas and preferred leaders evenly over the servers.
    ///
    /// # Errors
    /// [`AdminError::Refused`] with the reason.
    pub async fn rebalance(&mut self) -> Result<(), AdminError> {
        self.change(Change::Rebalance(rpc::Rebalance {})).await
    }

    /// Sets the number of replicas of each shard, as far as there are enough servers; 0 for the number that it has.
    ///
    /// # Errors
    /// [`AdminError::Refused`] with the reason.
    pub async fn want_replicas(&mut self, replicas: u16) -> Result<(), AdminError> {
        self.change(Change::Want(rpc::WantReplicas { replicas: replicas.into() })).await
    }

    /// Raises the active level to the highest one that all servers know. No server can go back afterwards.
    ///
    /// # Errors
    /// [`AdminError::Refused`] with the reason.
    pub async fn finish_upgrade(&mut self) -> Result<(), AdminError> {
        self.change(Change::Finish(rpc::FinishUpgrade {})).await
    }

    fn change(&mut self, change: Change) -> BoxFuture<'_, Result<(), AdminError>> {
        Box::pin(async move {
            let request = rpc::ChangeRequest { change: Some(change), ..Default::default() };
            let reply = self.client.change(request).await;
            reply.map(|_| ()).map_err(|status| self.refused(&status))
        })
    }

    async fn adopt(&mut self, request: rpc::AdoptRequest) -> Result<(), AdminError> {
        let reply = self.client.adopt(request).await;
        reply.map(|_| ()).map_err(|status| self.refused(&status))
    }
}

fn hash_seed(environment: &Environment) -> [u8; 16] {
    let mut seed = [0; 16];
    seed[..8].copy_from_slice(&environment.draw().to_le_bytes());
    seed[8..].copy_from_slice(&environment.draw().to_le_bytes());
    seed
}

/// The innermost error of a chain, such as "connection refused" instead of "transport error".
fn root_cause(error: &dyn std::error::Error) -> String {
    let mut cause = error;
    while let Some(inner) = cause.source() {
        cause = inner;
    }
    cause.to_string()
}

/// The admin service on the peer port.
pub(crate) struct AdminService {
    node: Node,
}

impl AdminService {
    pub(crate) fn new(node: Node) -> AdminService {
        AdminService { node }
    }

    pub(crate) fn into_server(self) -> AdminServer<AdminService> {
        // Messages of publishers can be as large as values.
        AdminServer::new(self).max_decoding_message_size(kvorum_cluster::CHUNKED_BYTES_MAX as usize)
    }

    /// Opens connections to other servers.
    fn connector(&self) -> Connector {
        Connector::new(CALL_TIMEOUT, self.node.config().peer_addresses.clone())
    }

    async fn form_cluster(&self, request: rpc::CreateRequest) -> Result<rpc::CreateReply, String> {
        let mode: Mode =
            request.mode.parse().map_err(|error: kvorum_cluster::ParseModeError| error.to_string())?;
        let durability: Durability = request
            .durability
            .parse()
            .map_err(|error: kvorum_cluster::ParseDurabilityError| error.to_string())?;
        if request.servers.is_empty() {
            return Err("a cluster needs at least one server".to_owned());
        }
        let cluster_id = random_hex::<16>(self.node.environment());
        let connector = self.connector();
        let mut clients = Vec::new();
        let mut servers = Vec::new();
        let mut meta_members = Vec::new();
        let mut seen = Vec::new();
        let own = &self.node.config().build;
        let mut level = own.level;
        for (n, server) in (1..).zip(&request.servers) {
            let mut client =
                AdminClient::connect_by(&connector, &server.addr).await.map_err(|error| error.to_string())?;
            let description = client.describe_new().await.map_err(|error| error.to_string())?;
            description.build.fits(&format!("server {}", server.addr), BASE_LEVEL, own)?;
            level = level.min(description.build.level);
            if let Some(other) = description.cluster_id {
                return Err(format!("server {} already belongs to cluster {other}", server.addr));
            }
            if let Some(was) = description.was {
                return Err(format!(
                    "server {} waits to be taken in again by cluster {}; for another one it needs an empty data directory",
                    server.addr, was.cluster_id
                ));
            }
            if seen.contains(&description.server_hex) {
                return Err(format!("server {} is named twice", server.addr));
            }
            seen.push(description.server_hex.clone());
            let server_hex = description.server_hex.clone();
            meta_members.push(rpc::MetaMember {
                replica: n,
                server: n,
                addr: description.peer.clone(),
                server_hex,
            });
            servers.push(description.new_server(ServerId(n))?);
            clients.push(client);
        }
        if !seen.contains(&self.node.server().server_hex) {
            return Err("the server that is asked must be one of the new cluster's".to_owned());
        }
        let create = MetaCommand::Create(Create {
            cluster_id: cluster_id.clone(),
            servers,
            shards: small(request.shards, "shards")?,
            replicas: small(request.replicas, "replicas")?,
            mode,
            durability,
            databases: small(request.databases, "databases")?,
            hash_seed: hash_seed(self.node.environment()),
            id_seed: self.node.environment().draw(),
            level,
        });
        // Check the command first, so that a command that every server would refuse changes no server.
        MetaMachine::new().apply(0, &create.encode()).map_err(|refusal| refusal.to_string())?;
        let create = serde_json::to_vec(&create).map_err(|error| error.to_string())?;
        let adopt = |n: u64| rpc::AdoptRequest {
            cluster_id: cluster_id.clone(),
            server_id: n,
            meta_members: meta_members.clone(),
            create: create.clone().into(),
            joins: false,
            server_hex: seen[n as usize - 1].clone(),
        };
        // Adopt this server first. From then on it adopts the others by itself, even if this request is interrupted
        // (`Node::finish_creation`).
        let hex = self.node.server().server_hex;
        let own = (1..).zip(&seen).find(|(_, seen)| **seen == hex).map_or(0, |(n, _)| n);
        self.node.answer_adopt(adopt(own)).await?;
        let others = (1..).zip(&mut clients).zip(&request.servers).filter(|((n, _), _)| *n != own);
        let adopting = others.map(|((n, client), server)| {
            let request = adopt(n);
            async move {
                let adopted = tokio::time::timeout(ADOPT_TIMEOUT, client.adopt(request)).await;
                (!matches!(adopted, Ok(Ok(())))).then(|| server.addr.clone())
            }
        });
        let late: Vec<String> = futures::future::join_all(adopting).await.into_iter().flatten().collect();
        info!(cluster_id, servers = clients.len(), ?late, "cluster formed");
        Ok(rpc::CreateReply { cluster_id, late })
    }

    /// Adds a new server to the cluster. Every step can be repeated, because the topology recognises the server by the
    /// identity of its data directory.
    async fn take_in(&self, request: rpc::JoinRequest) -> Result<ServerId, String> {
        let view = self.node.view().ok_or("this server belongs to no cluster")?;
        let cluster_id = view.topology.cluster_id.clone();
        let mut client = AdminClient::connect_by(&self.connector(), &request.addr)
            .await
            .map_err(|error| error.to_string())?;
        let new = client.describe_new().await.map_err(|error| error.to_string())?;
        new.build.fits(
            &format!("server {}", request.addr),
            view.topology.level,
            &self.node.config().build,
        )?;
        match &new.cluster_id {
            Some(other) if *other != cluster_id => {
                return Err(format!("server {} already belongs to cluster {other}", request.addr));
            }
            Some(_) if view.topology.server(ServerId(new.server_id)).is_none() => {
                return Err(format!(
                    "server {} was server {} of this cluster and has left it; to come again it needs an empty data directory",
                    request.addr, new.server_id
                ));
            }
            Some(_) => return Ok(ServerId(new.server_id)),
            None => {}
        }
        let server_hex = new.server_hex.clone();
        let kvorum_cluster::NewServer { host, base_port, peer, .. } = new.new_server(ServerId(0))?;
        let add = rpc::AddServer {
            server_hex,
            host,
            base_port: base_port.into(),
            peer: peer.map(String::from).unwrap_or_default(),
            rebalance: request.rebalance,
        };
        let server_id = self.node.change(Change::Add(add)).await?.server;
        let adopt = rpc::AdoptRequest { cluster_id, server_id, joins: true, ..Default::default() };
        client.adopt(adopt).await.map_err(|error| error.to_string())?;
        info!(server = server_id, addr = request.addr, "server taken into the cluster");
        Ok(ServerId(server_id))
    }

    async fn cluster_status(&self) -> Result<ClusterStatus, Status> {
        let view = self.node.view().ok_or_else(|| {
            Status::failed_precondition(match self.node.former_place() {
                None if self.node.cluster_id().is_some() => {
                    "this server knows nothing of its cluster yet: it waits for a majority of the servers".to_owned()
                }
                None => "this server belongs to no cluster".to_owned(),
                Some(FormerPlace { cluster_id, server_id, why }) => format!(
                    "this server was server {server_id} of cluster {cluster_id} and waits to be taken in again: {why}"
                ),
            })
        })?;
        let topology = &view.topology;
        let me = self.node.server().server_id;
        let connector = self.connector();
        let described = futures::future::join_all(topology.servers.values().map(|server| {
            let (addr, connector) = (server.peer_addr(), &connector);
            async move {
                if Some(server.id) == me {
                    return Some(self.node.describe());
                }
                let asked = async { AdminClient::connect_by(connector, &addr).await?.describe().await };
                tokio::time::timeout(Duration::from_secs(1), asked).await.ok()?.ok()
            }
        }))
        .await;
        let waiting = topology.servers.values().zip(&described).filter_map(|(server, description)| {
            let was = description.as_ref()?.was.as_ref()?;
            Some(format!("server {} waits to be taken in again as another one: {}", server.id, was.why))
        });
        let waiting: Vec<String> = waiting.collect();
        let build_of = |server: ServerId| {
            let mut described = described.iter().flatten();
            let now = described.find(|description| description.server_id == server.0);
            now.map(|description| description.build.clone()).or_else(|| self.node.build_of(server))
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
            disk_full: self.node.has_full_disk(server.id),
            build: build_of(server.id),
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
        Ok(ClusterStatus {
            cluster_id: topology.cluster_id.clone(),
            topology_version: topology.version,
            mode: topology.mode,
            durability: topology.durability,
            servers: servers.collect(),
            shards: shards.collect(),
            to_do: to_do(topology).into_iter().chain(waiting).collect(),
            level: topology.level,
            upgrade: upgrade_notice(topology, build_of),
        })
    }
}

/// Replicas that are moving or still have to move.
fn to_do(topology: &Topology) -> Vec<String> {
    let on_the_way = topology.all_replicas().filter_map(|(shard, replica)| {
        let (id, server, shard) = (replica.id, replica.server, shard.id);
        Some(match replica.stage {
            Stage::Joining | Stage::Incoming => {
                format!("replica {id} of shard {shard} comes to server {server}")
            }
            Stage::Outgoing => format!("replica {id} of shard {shard} leaves server {server}"),
            Stage::Founder | Stage::Member => {
                let tenure = topology.server(server).map(|server| server.tenure)?;
                let moves = tenure.is_parting() || tenure == ServerState::Away;
                moves.then(|| format!("replica {id} of shard {shard} is still to leave server {server}"))?
            }
        })
    });
    on_the_way.collect()
}

fn small(number: u32, what: &str) -> Result<u16, String> {
    u16::try_from(number).map_err(|_| format!("{number} {what} are too many"))
}

fn role_name(role: Role) -> &'static str {
    match role {
        Role::Leader => "leader",
        Role::Follower => "follower",
        Role::Candidate => "candidate",
        Role::Learner => "learner",
    }
}

impl Node {
    /// The description of this server and its replicas.
    pub fn describe(&self) -> Description {
        let identity = self.server();
        let NodeConfig { host, announced_port, .. } = self.config().clone();
        let server_id = identity.server_id.map_or(0, |id| id.0);
        let shards = self.shards().borrow().clone();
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
            }
        });
        let unopened = self.unopened().into_iter().map(|unopened| ReplicaStatus {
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
        });
        Description {
            server_hex: identity.server_hex,
            cluster_id: identity.cluster_id,
            server_id,
            host,
            base_port: announced_port,
            peer: self.config().peer_addr(),
            build: self.config().build.clone(),
            replicas: open.chain(unopened).collect(),
            was: self.former_place(),
        }
    }

    fn leaders(&self) -> Vec<rpc::ShardLeader> {
        let led = self.led().into_iter();
        led.map(|shard| {
            let status = shard.status();
            // Read the applied index before the lease: a lease that holds now also held when the index was read.
            let index = shard.group().lease().is_ok().then_some(status.applied);
            let (term, replica) = (status.term, shard.replica().0);
            rpc::ShardLeader { shard: shard.id().0.into(), term, replica, index, heard_ms: None }
        })
        .chain(self.heard_leaders())
        .collect()
    }

    /// Learns the leaders that another server announced. `asked` is set if this is a reply: the time when the request was sent.
    fn learn_leaders(&self, leaders: &[rpc::ShardLeader], asked: Option<Duration>) {
        for leader in leaders {
            let Ok(shard) = u16::try_from(leader.shard) else { continue };
            let id = ShardId(shard);
            self.hear_leader(id, leader, asked.unwrap_or_else(|| self.now()));
            self.0.views.learn_leader(id, leader.term, ReplicaId(leader.replica));
            if leader.index.is_some() {
                self.learn_serving(id, ReplicaId(leader.replica));
            }
            if let (Some(asked), Some(index), Some(shard)) = (asked, leader.index, self.shard(id)) {
                shard.leader_had(asked, index);
            }
        }
    }

    /// Answers a request that another server sent through its [`PeerRpc`](crate::PeerRpc).
    ///
    /// # Errors
    /// The reason, for the other server's log.
    pub fn answer(&self, call: Call) -> BoxFuture<'_, Result<Answer, String>> {
        Box::pin(async move {
            match call {
                Call::Describe(_) => Ok(Answer::Describe(self.describe().into())),
                Call::Renew(request) => self.answer_rejoin(&request).map(Answer::Renew),
                Call::Adopt(request) => self.answer_adopt(request).await.map(Answer::Adopt),
                Call::Replace(request) => self.answer_replace(request).await.map(Answer::Replace),
                Call::Joined(request) => self.answer_joined(request).await.map(Answer::Joined),
                Call::Change(request) => self.answer_change(request).await.map(Answer::Change),
                Call::Transfer(request) => self
                    .answer_transfer(request)
                    .await
                    .map(Answer::Transfer)
                    .map_err(|error| error.to_string()),
                Call::Forward(request) => self.answer_forward(request).await.map(Answer::Forward),
                Call::Publish(request) => Ok(Answer::Publish(self.answer_publish(request))),
                Call::Console(request) => self.answer_console_request(&request).map(Answer::Console),
            }
        })
    }

    async fn answer_adopt(&self, request: rpc::AdoptRequest) -> Result<rpc::AdoptReply, String> {
        let hex = self.server().server_hex;
        if !request.server_hex.is_empty() && request.server_hex != hex {
            return Err(format!("this is server {hex}, not {}", request.server_hex));
        }
        let create = if request.joins {
            serde_json::Value::Null
        } else {
            serde_json::from_slice(&request.create)
                .map_err(|error| format!("no usable first entry: {error}"))?
        };
        let members = request.meta_members.into_iter();
        let membership = Membership {
            cluster_id: request.cluster_id,
            server_id: request.server_id,
            meta_members: members
                .map(|member| MetaMember { server: member.server, addr: member.addr, hex: member.server_hex })
                .collect(),
            create,
            joined: request.joins,
        };
        self.adopt(membership).await.map_err(|error| error.to_string())?;
        Ok(rpc::AdoptReply {})
    }

    /// Starts to answer the announcements of other servers.
    pub(crate) fn take_announcements(&self) {
        let node = Arc::downgrade(&self.0);
        self.0.host.take_notes(Arc::new(move |note| {
            let node = Node(node.upgrade().ok_or("stopped")?);
            let request = rpc::AnnounceRequest::decode(note).map_err(|error| error.to_string())?;
            node.answer_announce(&request).map(|reply| reply.encode_to_vec().into())
        }));
    }

    /// The announcement of this server to the others, without checksum notes.
    fn announcement(&self, me: ServerId, cluster_id: String) -> rpc::AnnounceRequest {
        rpc::AnnounceRequest {
            leaders: self.leaders(),
            from_server: me.0,
            cluster_id,
            feature_level: self.config().build.level.into(),
            notes: Vec::new(),
            sentinel_port: Some(self.0.introductions.own_port()),
            server_hex: self.server().server_hex,
            last_life: None,
            disk_full: self.is_disk_full(),
            memory_short: self.room().memory_short,
            synced_frame: self.0.wal.stats().synced_frame,
            topology: self.0.views.note(),
            holdings: self.holdings(),
        }
    }

    /// Tells all other servers which start of this one was the last.
    pub(crate) async fn report_last_run(&self, last_life: rpc::Greeting) {
        let (Some(me), Some(cluster_id), Some(view)) =
            (self.server().server_id, self.cluster_id(), self.view())
        else {
            return;
        };
        let last_life = Some(last_life);
        let note = rpc::AnnounceRequest { last_life, ..self.announcement(me, cluster_id) }.encode_to_vec();
        let telling = view.topology.servers.values().filter(|server| server.id != me).map(|server| {
            let (host, addr, note) = (&self.0.host, server.peer_addr(), note.clone().into());
            async move {
                if let Err(error) = host.note(server.id.0, &addr, note, LAST_WORD_TIMEOUT).await {
                    warn!(server = server.id.0, error, "a server was not told that the log here failed");
                }
            }
        });
        futures::future::join_all(telling).await;
    }

    fn answer_announce(&self, request: &rpc::AnnounceRequest) -> Result<rpc::AnnounceReply, String> {
        if self.cluster_id().as_deref() != Some(&*request.cluster_id) {
            return Err("another cluster".to_owned());
        }
        let from = ServerId(request.from_server);
        let left = |topology: &Topology| topology.server(from).is_none() && from <= topology.last_server();
        if self.view().is_some_and(|view| left(&view.topology)) {
            return Err(LEFT.to_owned());
        }
        if let Some(last_life) = &request.last_life {
            warn!(server = from.0, "the log of a server failed");
            self.0.running.meet(from.0, last_life.clone()).map_err(|error| error.to_string())?;
        }
        self.hear(from);
        self.learn_leaders(&request.leaders, None);
        self.learn_notes(from, &request.notes);
        self.compare_topology(from, request.topology);
        let introductions = &self.0.introductions;
        introductions.learn(ServerId(request.from_server), &request.server_hex, request.sentinel_port);
        let (disk_full, memory_short) = (request.disk_full, request.memory_short);
        self.0.capacity.learn(from, Room { disk_full, memory_short }, self.now());
        self.0.budgets.learn(from, request.holdings.as_ref());
        self.0.running.learn_frame(from.0, request.synced_frame);
        Ok(rpc::AnnounceReply {
            leaders: self.leaders(),
            feature_level: self.config().build.level.into(),
            notes: if request.notes.is_empty() { Vec::new() } else { self.notes() },
            sentinel_port: Some(introductions.own_port()),
            server_hex: self.server().server_hex,
            wall_ms: self.wall_ms(),
            disk_full: self.is_disk_full(),
            memory_short: self.room().memory_short,
        })
    }

    fn cluster_id(&self) -> Option<String> {
        self.server().cluster_id
    }
}

#[tonic::async_trait]
impl Admin for AdminService {
    async fn describe(
        &self,
        _: Request<rpc::DescribeRequest>,
    ) -> Result<Response<rpc::DescribeReply>, Status> {
        Ok(Response::new(self.node.describe().into()))
    }

    async fn create(
        &self,
        request: Request<rpc::CreateRequest>,
    ) -> Result<Response<rpc::CreateReply>, Status> {
        let reply = self.form_cluster(request.into_inner()).await;
        Ok(Response::new(reply.map_err(Status::failed_precondition)?))
    }

    async fn adopt(&self, request: Request<rpc::AdoptRequest>) -> Result<Response<rpc::AdoptReply>, Status> {
        let request = request.into_inner();
        // Only the first release does not name the data directories of a new cluster.
        if request.meta_members.iter().any(|member| member.server_hex.is_empty()) {
            let fits =
                Build::first_release().fits("the creating server", BASE_LEVEL, &self.node.config().build);
            fits.map_err(Status::failed_precondition)?;
        }
        let reply = self.node.answer_adopt(request).await;
        Ok(Response::new(reply.map_err(Status::failed_precondition)?))
    }

    async fn status(&self, _: Request<rpc::StatusRequest>) -> Result<Response<rpc::StatusReply>, Status> {
        let status = self.cluster_status().await?;
        let json = serde_json::to_string(&status).map_err(|error| Status::internal(error.to_string()))?;
        Ok(Response::new(rpc::StatusReply { json }))
    }

    async fn transfer(
        &self,
        request: Request<rpc::TransferRequest>,
    ) -> Result<Response<rpc::TransferReply>, Status> {
        let reply = self.node.answer_transfer(request.into_inner()).await;
        Ok(Response::new(reply.map_err(|error| Status::failed_precondition(error.to_string()))?))
    }

    async fn publish(
        &self,
        request: Request<rpc::PublishRequest>,
    ) -> Result<Response<rpc::PublishReply>, Status> {
        Ok(Response::new(self.node.answer_publish(request.into_inner())))
    }

    async fn forward(
        &self,
        request: Request<rpc::ForwardRequest>,
    ) -> Result<Response<rpc::ForwardReply>, Status> {
        let reply = self.node.answer_forward(request.into_inner()).await;
        Ok(Response::new(reply.map_err(Status::failed_precondition)?))
    }

    async fn console(
        &self,
        request: Request<rpc::ConsoleRequest>,
    ) -> Result<Response<rpc::ConsoleReply>, Status> {
        let reply = self.node.answer_console_request(&request.into_inner());
        Ok(Response::new(reply.map_err(Status::failed_precondition)?))
    }

    async fn renew(&self, request: Request<rpc::RenewRequest>) -> Result<Response<rpc::RenewReply>, Status> {
        let reply = self.node.answer_rejoin(&request.into_inner());
        Ok(Response::new(reply.map_err(Status::failed_precondition)?))
    }

    async fn replace(
        &self,
        request: Request<rpc::ReplaceRequest>,
    ) -> Result<Response<rpc::ReplaceReply>, Status> {
        let reply = self.node.answer_replace(request.into_inner()).await;
        Ok(Response::new(reply.map_err(Status::failed_precondition)?))
    }

    async fn joined(
        &self,
        request: Request<rpc::JoinedRequest>,
    ) -> Result<Response<rpc::JoinedReply>, Status> {
        let reply = self.node.answer_joined(request.into_inner()).await;
        Ok(Response::new(reply.map_err(Status::failed_precondition)?))
    }

    async fn trust_log(
        &self,
        request: Request<rpc::TrustLogRequest>,
    ) -> Result<Response<rpc::TrustLogReply>, Status> {
        let rpc::TrustLogRequest { shard, by } = request.into_inner();
        let shard = shard.map(u16::try_from).transpose();
        let shard = shard.map_err(|_| Status::invalid_argument("there is no such shard"))?.map(ShardId);
        let trusted = self.node.trust_logs(shard, &by).map_err(Status::failed_precondition)?;
        Ok(Response::new(rpc::TrustLogReply { shards: trusted.iter().map(|shard| shard.0.into()).collect() }))
    }

    async fn change(
        &self,
        request: Request<rpc::ChangeRequest>,
    ) -> Result<Response<rpc::ChangeReply>, Status> {
        let request = request.into_inner();
        let reply = match request.change {
            // Operators may send the request to any server. It is passed on to the leader of the meta group.
            Some(change) if request.from_server == 0 => self.node.change(change).await,
            _ => self.node.answer_change(request).await,
        };
        Ok(Response::new(reply.map_err(Status::failed_precondition)?))
    }

    async fn join(&self, request: Request<rpc::JoinRequest>) -> Result<Response<rpc::JoinReply>, Status> {
        let server = self.take_in(request.into_inner()).await.map_err(Status::failed_precondition)?;
        Ok(Response::new(rpc::JoinReply { server: server.0 }))
    }

    async fn failover_events(
        &self,
        _: Request<rpc::FailoverEventsRequest>,
    ) -> Result<Response<rpc::FailoverEventsReply>, Status> {
        Ok(Response::new(rpc::FailoverEventsReply { json: self.node.timeline_json() }))
    }
}

/// Announces to one other server which shards this one leads, with one request at a time.
pub(crate) struct Announcer {
    addr: watch::Sender<String>,
    wanted: Arc<Notify>,
}

impl Announcer {
    /// Starts the task on the current runtime. It ends when the announcer is dropped.
    pub(crate) fn start(node: Node, me: ServerId, to: ServerId, addr: String) -> Announcer {
        let (addr, addrs) = watch::channel(addr);
        let wanted = Arc::new(Notify::new());
        let environment = node.environment().clone();
        environment.spawn(Announcer::run(node, (me, to), addrs, Arc::clone(&wanted)));
        Announcer { addr, wanted }
    }

    /// Requests another announcement soon.
    pub(crate) fn announce(&self, addr: &str) {
        self.addr.send_if_modified(|current| {
            let moved = current != addr;
            if moved {
                addr.clone_into(current);
            }
            moved
        });
        self.wanted.notify_one();
    }

    async fn run(
        node: Node,
        (me, to): (ServerId, ServerId),
        addrs: watch::Receiver<String>,
        wanted: Arc<Notify>,
    ) {
        let mut told = false;
        for turn in 0_usize.. {
            wanted.notified().await;
            if addrs.has_changed().is_err() {
                return;
            }
            let addr = addrs.borrow().clone();
            let Some(cluster_id) = node.cluster_id() else { continue };
            let mut request = node.announcement(me, cluster_id);
            if turn.is_multiple_of(CHECK_TURNS) {
                request.notes = node.notes();
            }
            let (asked, asked_us) = (node.now(), node.0.clocks.monotonic_us());
            let note = node.0.host.note(to.0, &addr, request.encode_to_vec().into(), ANNOUNCE_TIMEOUT).await;
            let reply = note.and_then(|note| {
                rpc::AnnounceReply::decode(note).map_err(|error| format!("malformed: {error}"))
            });
            match reply {
                Ok(reply) => {
                    node.hear(to);
                    node.0.clocks.learn(to, reply.wall_ms, asked_us);
                    node.learn_leaders(&reply.leaders, Some(asked));
                    node.learn_notes(to, &reply.notes);
                    node.0.introductions.learn(to, &reply.server_hex, reply.sentinel_port);
                    let (disk_full, memory_short) = (reply.disk_full, reply.memory_short);
                    node.0.capacity.learn(to, Room { disk_full, memory_short }, node.now());
                }
                Err(error) if error == LEFT && !told => {
                    told = true;
                    warn!(
                        server = me.0,
                        by = to.0,
                        "this server was taken out of the cluster; to come again it needs an empty data directory"
                    );
                }
                Err(error) => debug!(to = to.0, error, "announcement not answered"),
            }
        }
    }
}

impl Drop for Announcer {
    /// Wakes the task, which then notices that the announcer is gone.
    fn drop(&mut self) {
        self.wanted.notify_one();
    }
}
