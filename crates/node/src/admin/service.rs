//! The admin service: answers the requests of operators and of other servers, creates a cluster, and takes new servers in.

use super::CALL_TIMEOUT;
use super::backup::{self, BackupContext, Parts};
use crate::admin::client::AdminClient;
use crate::admin::status::{ClusterStatus, cluster_status};
use crate::data_dir::identity::{Membership, MetaMember, random_hex};
use crate::node::Node;
use crate::peer::rpc::{Answer, Call};
use crate::version::Build;
use futures::future::BoxFuture;
use kvorum_cluster::{
    BASE_LEVEL, Create, Durability, Feature, FeatureLevel, MetaCommand, MetaMachine, Mode, ServerId, ShardId,
};
use kvorum_proto::admin as rpc;
use kvorum_proto::admin::admin_server::{Admin, AdminServer};
use kvorum_proto::admin::change_request::Change;
use kvorum_raft::{Connector, Environment};
use std::time::Duration;
use tonic::{Request, Response, Status, Streaming};
use tracing::info;

/// Time-out for the adoption of each server of a new cluster. A server that does not answer in time is adopted later.
const ADOPT_TIMEOUT: Duration = Duration::from_secs(2);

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

    fn backup_context(&self) -> BackupContext {
        let parts = &self.node.0;
        BackupContext { local: parts.local.clone(), views: parts.views.clone(), shards: parts.shards.clone() }
    }

    /// Opens connections to other servers.
    fn connector(&self) -> Connector {
        self.node.config().connector(CALL_TIMEOUT)
    }

    /// A request is dropped when its caller stops waiting. So an adoption runs in its own task: a server that has recorded its membership
    /// is never adopted again, and must also open the meta group.
    async fn adopt_to_the_end(&self, request: rpc::AdoptRequest) -> Result<rpc::AdoptReply, String> {
        let (node, (tell, adopted)) = (self.node.clone(), tokio::sync::oneshot::channel());
        self.node.0.lifecycle.spawn(async move { _ = tell.send(node.answer_adopt(request).await) });
        adopted.await.map_err(|_| "the server stops")?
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
        let cluster_id = random_hex::<16>(self.node.0.local.environment());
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
            if let Some(other) = description.claimed_by {
                return Err(format!(
                    "cluster {other} has a member at {}; to create a new cluster there, stop that cluster or \
                     remove the member, then restart this server",
                    server.addr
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
        if !level.supports(Feature::Zones) {
            servers.iter_mut().for_each(|server| server.zone = None);
        }
        let is_default = request.default_replicas && level.supports(Feature::InitialReplicaCount);
        let create = MetaCommand::Create(Create {
            cluster_id: cluster_id.clone(),
            servers,
            shards: small(request.shards, "shards")?,
            replicas: if is_default { 0 } else { small(request.replicas, "replicas")? },
            mode,
            durability,
            databases: small(request.databases, "databases")?,
            hash_seed: hash_seed(self.node.0.local.environment()),
            id_seed: self.node.0.local.environment().draw(),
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
        // (`membership/creation.rs`).
        let hex = self.node.server().server_hex;
        let own = (1..).zip(&seen).find(|(_, seen)| **seen == hex).map_or(0, |(n, _)| n);
        self.adopt_to_the_end(adopt(own)).await?;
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
    async fn add_server(&self, request: rpc::JoinRequest) -> Result<ServerId, String> {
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
            Some(_) => {
                // It may have a new address.
                self.node.0.addresses.hint(vec![new.peer]);
                return Ok(ServerId(new.server_id));
            }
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
}

#[tonic::async_trait]
impl Admin for AdminService {
    type BackupStream = Parts;
    type CopyStream = Parts;

    async fn backup(&self, request: Request<rpc::BackupRequest>) -> Result<Response<Parts>, Status> {
        log_request(&request);
        Ok(Response::new(backup::backup(self.backup_context())))
    }

    async fn copy(&self, requests: Request<Streaming<rpc::CopyRequest>>) -> Result<Response<Parts>, Status> {
        let requests = tokio_stream::StreamExt::map_while(requests.into_inner(), Result::ok);
        Ok(Response::new(backup::copy(self.backup_context(), Box::pin(requests))))
    }

    async fn describe(
        &self,
        request: Request<rpc::DescribeRequest>,
    ) -> Result<Response<rpc::DescribeReply>, Status> {
        Ok(Response::new(self.node.answer_describe(request.into_inner())))
    }

    async fn create(
        &self,
        request: Request<rpc::CreateRequest>,
    ) -> Result<Response<rpc::CreateReply>, Status> {
        log_request(&request);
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
        let reply = self.adopt_to_the_end(request).await;
        Ok(Response::new(reply.map_err(Status::failed_precondition)?))
    }

    async fn status(
        &self,
        request: Request<rpc::StatusRequest>,
    ) -> Result<Response<rpc::StatusReply>, Status> {
        let problems = async {
            match request.get_ref().with_problems {
                true => self.node.0.console.problems().await,
                false => None,
            }
        };
        let (status, problems) = tokio::join!(cluster_status(&self.node, self.connector()), problems);
        let status = ClusterStatus { problems, ..status? };
        let json = serde_json::to_string(&status).map_err(|error| Status::internal(error.to_string()))?;
        Ok(Response::new(rpc::StatusReply { json }))
    }

    async fn transfer(
        &self,
        request: Request<rpc::TransferRequest>,
    ) -> Result<Response<rpc::TransferReply>, Status> {
        if request.get_ref().cluster_id.is_empty() {
            log_request(&request);
        }
        let reply = self.node.0.transfers.answer_transfer(request.into_inner()).await;
        Ok(Response::new(reply.map_err(|error| Status::failed_precondition(error.to_string()))?))
    }

    async fn publish(
        &self,
        request: Request<rpc::PublishRequest>,
    ) -> Result<Response<rpc::PublishReply>, Status> {
        Ok(Response::new(self.node.0.publisher.answer_publish(request.into_inner())))
    }

    async fn forward(
        &self,
        request: Request<rpc::ForwardRequest>,
    ) -> Result<Response<rpc::ForwardReply>, Status> {
        let reply = self.node.0.forwarder.answer_forward(request.into_inner()).await;
        Ok(Response::new(reply.map_err(Status::failed_precondition)?))
    }

    async fn console(
        &self,
        request: Request<rpc::ConsoleRequest>,
    ) -> Result<Response<rpc::ConsoleReply>, Status> {
        let reply = self.node.0.console.answer_console_request(&request.into_inner());
        Ok(Response::new(reply.map_err(Status::failed_precondition)?))
    }

    async fn r#move(&self, request: Request<rpc::MoveRequest>) -> Result<Response<rpc::MoveReply>, Status> {
        let reply = self.node.0.moves.answer(request.into_inner()).await;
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
        let reply = self.node.0.changes.answer_replace(request.into_inner()).await;
        Ok(Response::new(reply.map_err(Status::failed_precondition)?))
    }

    async fn joined(
        &self,
        request: Request<rpc::JoinedRequest>,
    ) -> Result<Response<rpc::JoinedReply>, Status> {
        let reply = self.node.0.changes.answer_joined(request.into_inner()).await;
        Ok(Response::new(reply.map_err(Status::failed_precondition)?))
    }

    async fn trust_log(
        &self,
        request: Request<rpc::TrustLogRequest>,
    ) -> Result<Response<rpc::TrustLogReply>, Status> {
        log_request(&request);
        let rpc::TrustLogRequest { shard, by } = request.into_inner();
        let shard = shard.map(u16::try_from).transpose();
        let shard = shard.map_err(|_| Status::invalid_argument("there is no such shard"))?.map(ShardId);
        let trusted = self.node.0.replacements.trust_logs(shard, &by).map_err(Status::failed_precondition)?;
        Ok(Response::new(rpc::TrustLogReply { shards: trusted.iter().map(|shard| shard.0.into()).collect() }))
    }

    async fn change(
        &self,
        request: Request<rpc::ChangeRequest>,
    ) -> Result<Response<rpc::ChangeReply>, Status> {
        if request.get_ref().from_server == 0 {
            log_request(&request);
        }
        let request = request.into_inner();
        let reply = match request.change {
            // Operators may send the request to any server. It is passed on to the leader of the meta group.
            Some(change) if request.from_server == 0 => self.node.change(change).await,
            _ => self.node.0.changes.answer_change(request).await,
        };
        Ok(Response::new(reply.map_err(Status::failed_precondition)?))
    }

    async fn join(&self, request: Request<rpc::JoinRequest>) -> Result<Response<rpc::JoinReply>, Status> {
        log_request(&request);
        let server = self.add_server(request.into_inner()).await.map_err(Status::failed_precondition)?;
        Ok(Response::new(rpc::JoinReply { server: server.0 }))
    }

    async fn secure(
        &self,
        request: Request<rpc::SecureRequest>,
    ) -> Result<Response<rpc::SecureReply>, Status> {
        let step = request.get_ref().step();
        if step == rpc::secure_request::Step::Unspecified {
            log_request(&request);
        }
        super::secure::secure(self.node.config(), &self.node.0.views, step)
            .await
            .map_err(Status::failed_precondition)?;
        Ok(Response::new(rpc::SecureReply {}))
    }

    async fn failover_events(
        &self,
        _: Request<rpc::FailoverEventsRequest>,
    ) -> Result<Response<rpc::FailoverEventsReply>, Status> {
        Ok(Response::new(rpc::FailoverEventsReply { json: self.node.timeline_json() }))
    }
}

impl Node {
    fn answer_describe(&self, request: rpc::DescribeRequest) -> rpc::DescribeReply {
        let recount = request.with_recount.then(|| self.0.budgets.recount().into());
        let capacity = self.server().server_id.is_none().then(|| self.0.placement.free_capacity());
        rpc::DescribeReply { recount, capacity, ..self.describe().into() }
    }

    /// Answers a request that another server sent through its [`PeerRpc`](crate::PeerRpc).
    ///
    /// # Errors
    /// The reason, for the other server's log.
    pub fn answer(&self, call: Call) -> BoxFuture<'_, Result<Answer, String>> {
        Box::pin(async move {
            match call {
                Call::Describe(request) => Ok(Answer::Describe(self.answer_describe(request))),
                Call::Renew(request) => self.answer_rejoin(&request).map(Answer::Renew),
                Call::Adopt(request) => self.answer_adopt(request).await.map(Answer::Adopt),
                Call::Replace(request) => self.0.changes.answer_replace(request).await.map(Answer::Replace),
                Call::Joined(request) => self.0.changes.answer_joined(request).await.map(Answer::Joined),
                Call::Change(request) => self.0.changes.answer_change(request).await.map(Answer::Change),
                Call::Transfer(request) => self
                    .0
                    .transfers
                    .answer_transfer(request)
                    .await
                    .map(Answer::Transfer)
                    .map_err(|error| error.to_string()),
                Call::Forward(request) => self.0.forwarder.answer_forward(request).await.map(Answer::Forward),
                Call::Publish(request) => Ok(Answer::Publish(self.0.publisher.answer_publish(request))),
                Call::Move(request) => self.0.moves.answer(request).await.map(Answer::Move),
                Call::Console(request) => {
                    self.0.console.answer_console_request(&request).map(Answer::Console)
                }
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

    /// Handles the message that the cluster does not trust this server's data any more.
    fn answer_rejoin(&self, request: &rpc::RenewRequest) -> Result<rpc::RenewReply, String> {
        let identity = self.server();
        let meant = identity.cluster_id.as_deref() == Some(&*request.cluster_id)
            && identity.server_id == Some(ServerId(request.server_id));
        if !meant {
            return Err("this is another server".to_owned());
        }
        self.0.lifecycle.distrust(&request.why)?;
        Ok(rpc::RenewReply {})
    }
}

/// Logs the request of an operator. The peer port knows no users, so the address stands for one.
fn log_request(request: &Request<impl std::fmt::Debug>) {
    let from = request.remote_addr().map(tracing::field::display);
    info!(from, request = ?request.get_ref(), "administrative request");
}

fn hash_seed(environment: &Environment) -> [u8; 16] {
    let mut seed = [0; 16];
    seed[..8].copy_from_slice(&environment.draw().to_le_bytes());
    seed[8..].copy_from_slice(&environment.draw().to_le_bytes());
    seed
}

fn small(number: u32, what: &str) -> Result<u16, String> {
    u16::try_from(number).map_err(|_| format!("{number} {what} are too many"))
}
