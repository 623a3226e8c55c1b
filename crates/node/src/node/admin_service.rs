//! The admin service: answers the requests of operators and of other servers, creates a cluster, and takes new servers in.

use super::audit::log_request;
use crate::admin::CALL_TIMEOUT;
use crate::admin::backup::{self, Parts};
use crate::admin::client::AdminClient;
use crate::admin::status::{ClusterStatus, Description};
use crate::control::rpc::PeerCall;
use crate::control::wire::to_u16;
use crate::control::{ControlError, Indefinite, Rejection};
use crate::data_dir::identity::{Membership, MetaMember, random_hex};
use crate::local::access::members::check_ports;
use crate::local::set_aside;
use crate::node::Node;
use crate::node::status::{cluster_status, describe_members};
use futures::future::BoxFuture;
use kvorum_cluster::{
    ClusterOrigin, Create, Durability, Feature, FeatureLevel, MetaCommand, MetaError, MetaMachine, Mode,
    ServerId, ShardId, Topology,
};
use kvorum_proto::admin as rpc;
use kvorum_proto::admin::admin_server::{Admin, AdminServer};
use kvorum_proto::admin::change_request::Change;
use kvorum_raft::{Connector, Environment};
use std::future::ready;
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

    /// Opens connections to other servers.
    fn connector(&self) -> Connector {
        self.node.config().connector(CALL_TIMEOUT)
    }

    /// A request is dropped when its caller stops waiting. So an adoption runs in its own task: a server that has recorded its membership
    /// is never adopted again, and must also open the meta group.
    async fn adopt_to_the_end(&self, request: rpc::AdoptRequest) -> Result<rpc::AdoptReply, ControlError> {
        let (node, (tell, adopted)) = (self.node.clone(), tokio::sync::oneshot::channel());
        self.node.0.lifecycle.spawn(async move { _ = tell.send(node.answer_adopt(request).await) });
        adopted.await.map_err(|_| Indefinite::ShuttingDown)?
    }

    async fn form_cluster(&self, request: rpc::CreateRequest) -> Result<rpc::CreateReply, ControlError> {
        let mode: Mode = request.mode.parse().map_err(Rejection::Mode)?;
        let durability: Durability = request.durability.parse().map_err(Rejection::Durability)?;
        if request.servers.is_empty() {
            return Err(Rejection::NoServers.into());
        }
        let origin = if request.is_automatic { ClusterOrigin::Automatic } else { ClusterOrigin::Deliberate };
        let local = &self.node.0.local;
        let cluster_id = origin.cluster_id(&random_hex::<16>(local.environment()), local.wall_ms());
        let connector = self.connector();
        let mut clients = Vec::new();
        let mut servers = Vec::new();
        let mut meta_members = Vec::new();
        let mut seen = Vec::new();
        let mut ports = Vec::new();
        let own = &self.node.config().build;
        let mut level = own.level;
        for (n, server) in (1..).zip(&request.servers) {
            let mut client = AdminClient::connect_by(&connector, &server.addr).await?;
            let description = client.describe().await?;
            let name = format!("server {}", server.addr);
            description.build.fits(&name, None, own).map_err(Rejection::Version)?;
            level = level.min(description.build.level);
            ports.push(description.member_port());
            if let Some(other) = description.cluster_id {
                return Err(Rejection::AlreadyMember { server: name, cluster: other }.into());
            }
            if let Some(was) = description.was {
                return Err(Rejection::AwaitingRejoin { server: name, cluster: was.cluster_id }.into());
            }
            if let Some(other) = description.claimed_by {
                return Err(Rejection::AddressClaimed { addr: server.addr.clone(), cluster: other }.into());
            }
            if description.restores {
                return Err(Rejection::AwaitingRestore { server: name }.into());
            }
            if seen.contains(&description.server_hex) {
                return Err(Rejection::DuplicateServer { addr: server.addr.clone() }.into());
            }
            seen.push(description.server_hex.clone());
            let server_hex = description.server_hex.clone();
            meta_members.push(rpc::MetaMember {
                replica: n,
                server: n,
                addr: description.peer.clone(),
                server_hex,
            });
            servers.push(description.new_server(ServerId(n)).map_err(Rejection::Address)?);
            clients.push(client);
        }
        if !seen.contains(&self.node.server().server_hex) {
            return Err(Rejection::CreatorNotListed.into());
        }
        // A single server needs no other machine, whatever `bind` says for its clients.
        let is_single = ports.len() == 1 && !self.node.config().has_own_bind;
        if level.supports(Feature::GuardedPeerPorts) && !is_single {
            check_ports(self.node.config(), &ports).await?;
        }
        let create = MetaCommand::Create(Create {
            cluster_id: cluster_id.clone(),
            servers,
            shards: to_u16("shard count", request.shards)?,
            replicas: if request.default_replicas { 0 } else { to_u16("replica count", request.replicas)? },
            mode,
            durability,
            databases: match mode {
                Mode::Cluster => kvorum_keyspace::DATABASES,
                Mode::Standalone => to_u16("database count", request.databases)?,
            },
            hash_seed: hash_seed(self.node.0.local.environment()),
            id_seed: self.node.0.local.environment().draw(),
            level,
        });
        // Check the command first, so that a command that every server would refuse changes no server.
        MetaMachine::new().apply(0, &create.encode()).map_err(|error| match error {
            MetaError::Refused(refusal) => Rejection::Topology(refusal),
            MetaError::Fault(fault) => Rejection::malformed(fault),
        })?;
        let create = serde_json::to_vec(&create).map_err(Rejection::malformed)?;
        let adopt = |n: u64| rpc::AdoptRequest {
            cluster_id: cluster_id.clone(),
            server_id: n,
            meta_members: meta_members.clone(),
            create: create.clone().into(),
            joins: false,
            keeps_old_data: false,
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
        info!(cluster_id, servers = clients.len(), ?late, "cluster created");
        Ok(rpc::CreateReply { cluster_id, late })
    }

    /// Checks that the cluster is safe with another server.
    async fn check_growth(&self, topology: &Topology, new: &Description) -> Result<(), Rejection> {
        let members = describe_members(&self.node, &self.connector(), topology).await;
        let servers = Vec::from_iter(members.iter().flatten().chain([new]));
        if let Some(server) = servers.iter().find(|server| server.standalone) {
            return Err(Rejection::StandaloneMember { addr: server.peer.clone() });
        }
        if !topology.level.supports(Feature::GuardedPeerPorts) {
            return Ok(());
        }
        check_ports(self.node.config(), &Vec::from_iter(servers.into_iter().map(Description::member_port)))
            .await
    }

    /// Adds a new server to the cluster. Every step can be repeated, because the topology recognises the server by the
    /// identity of its data directory.
    async fn add_server(&self, request: rpc::JoinRequest) -> Result<ServerId, ControlError> {
        let view = self.node.view().ok_or(Rejection::NoCluster)?;
        let cluster_id = view.topology.cluster_id.clone();
        let mut client = AdminClient::connect_by(&self.connector(), &request.addr).await?;
        let new = client.describe().await?;
        let name = format!("server {}", request.addr);
        new.build
            .fits(&name, Some(view.topology.level), &self.node.config().build)
            .map_err(Rejection::Version)?;
        match &new.cluster_id {
            Some(other) if *other != cluster_id => {
                return Err(Rejection::AlreadyMember { server: name, cluster: other.clone() }.into());
            }
            Some(_) if view.topology.server(ServerId(new.server_id)).is_none() => {
                return Err(
                    Rejection::FormerMember { addr: request.addr, id: ServerId(new.server_id) }.into()
                );
            }
            Some(_) => {
                // It may have a new address.
                self.node.0.addresses.hint(vec![new.peer]);
                return Ok(ServerId(new.server_id));
            }
            None => self.check_growth(&view.topology, &new).await?,
        }
        let keeps_old_data =
            new.was.as_ref().is_some_and(|was| view.topology.had_fenced_replica(ServerId(was.server_id)));
        let server_hex = new.server_hex.clone();
        let kvorum_cluster::NewServer { host, base_port, peer, .. } =
            new.new_server(ServerId(0)).map_err(Rejection::Address)?;
        let add = rpc::AddServer {
            server_hex,
            host,
            base_port: base_port.into(),
            peer: peer.map(String::from).unwrap_or_default(),
            rebalance: request.rebalance,
        };
        let server_id = self.node.change(Change::Add(add)).await?.server;
        let adopt =
            rpc::AdoptRequest { cluster_id, server_id, joins: true, keeps_old_data, ..Default::default() };
        client.adopt(adopt).await?;
        info!(server = server_id, addr = request.addr, "server added to the cluster");
        Ok(ServerId(server_id))
    }
}

#[tonic::async_trait]
impl Admin for AdminService {
    type BackupStream = Parts;
    type CopyStream = Parts;
    type MarkStream = Parts;

    async fn backup(&self, request: Request<rpc::BackupRequest>) -> Result<Response<Parts>, Status> {
        log_request(&request);
        Ok(Response::new(backup::backup(self.node.0.backups.clone(), request.into_inner())))
    }

    async fn copy(&self, requests: Request<Streaming<rpc::CopyRequest>>) -> Result<Response<Parts>, Status> {
        let requests = tokio_stream::StreamExt::map_while(requests.into_inner(), Result::ok);
        Ok(Response::new(backup::serve_copy(self.node.0.backups.clone(), Box::pin(requests))))
    }

    async fn mark(&self, requests: Request<Streaming<rpc::CopyRequest>>) -> Result<Response<Parts>, Status> {
        let requests = tokio_stream::StreamExt::map_while(requests.into_inner(), Result::ok);
        Ok(Response::new(backup::serve_mark(self.node.0.backups.clone(), Box::pin(requests))))
    }

    async fn archive(
        &self,
        request: Request<rpc::ArchiveRequest>,
    ) -> Result<Response<rpc::ArchiveReply>, Status> {
        Ok(Response::new(self.node.0.archive.answer(request.into_inner()).await?))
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
        Ok(Response::new(self.form_cluster(request.into_inner()).await?))
    }

    async fn adopt(&self, request: Request<rpc::AdoptRequest>) -> Result<Response<rpc::AdoptReply>, Status> {
        Ok(Response::new(self.adopt_to_the_end(request.into_inner()).await?))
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
        let rejected_selects = problems.iter().flat_map(|_| self.node.0.console.rejected_selects()).collect();
        let mut status = ClusterStatus { rejected_selects, ..status? };
        if let Some(diagnosis) = problems {
            for server in &mut status.servers {
                server.up &= !diagnosis.down_servers.contains(&server.id);
            }
            status.problems = Some(diagnosis.problems);
            status.database_sizes = diagnosis.database_sizes;
        }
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
        Ok(Response::new(self.node.0.transfers.answer_transfer(request.into_inner()).await?))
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
        Ok(Response::new(self.node.0.forwarder.answer_forward(request.into_inner()).await?))
    }

    async fn console(
        &self,
        request: Request<rpc::ConsoleRequest>,
    ) -> Result<Response<rpc::ConsoleReply>, Status> {
        Ok(Response::new(self.node.0.console.answer_console_request(&request.into_inner())?))
    }

    async fn presence(
        &self,
        request: Request<rpc::PresenceRequest>,
    ) -> Result<Response<rpc::PresenceReply>, Status> {
        Ok(Response::new(self.node.0.presence.answer(request.into_inner()).await?))
    }

    async fn r#move(&self, request: Request<rpc::MoveRequest>) -> Result<Response<rpc::MoveReply>, Status> {
        Ok(Response::new(self.node.0.moves.answer(request.into_inner()).await?))
    }

    async fn epoch(&self, request: Request<rpc::EpochRequest>) -> Result<Response<rpc::EpochReply>, Status> {
        Ok(Response::new(self.node.0.cross_slot.answer(request.into_inner()).await?))
    }

    async fn renew(&self, request: Request<rpc::RenewRequest>) -> Result<Response<rpc::RenewReply>, Status> {
        Ok(Response::new(self.node.answer_rejoin(&request.into_inner())?))
    }

    async fn replace(
        &self,
        request: Request<rpc::ReplaceRequest>,
    ) -> Result<Response<rpc::ReplaceReply>, Status> {
        Ok(Response::new(self.node.0.changes.answer_replace(request.into_inner()).await?))
    }

    async fn joined(
        &self,
        request: Request<rpc::JoinedRequest>,
    ) -> Result<Response<rpc::JoinedReply>, Status> {
        Ok(Response::new(self.node.0.changes.answer_joined(request.into_inner()).await?))
    }

    async fn recover(
        &self,
        request: Request<rpc::RecoverRequest>,
    ) -> Result<Response<rpc::RecoverReply>, Status> {
        Ok(Response::new(self.node.0.recoveries.answer(request.into_inner()).await?))
    }

    async fn trust_log(
        &self,
        request: Request<rpc::TrustLogRequest>,
    ) -> Result<Response<rpc::TrustLogReply>, Status> {
        log_request(&request);
        let rpc::TrustLogRequest { shard, by } = request.into_inner();
        let shard = shard.map(u16::try_from).transpose();
        let shard = shard.map_err(|_| Status::invalid_argument("there is no such shard"))?.map(ShardId);
        let trusted = self.node.0.replacements.trust_logs(shard, &by)?;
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
        Ok(Response::new(reply?))
    }

    async fn join(&self, request: Request<rpc::JoinRequest>) -> Result<Response<rpc::JoinReply>, Status> {
        log_request(&request);
        let server = self.add_server(request.into_inner()).await?;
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
        crate::admin::secure::secure(self.node.config(), &self.node.0.views, step).await?;
        Ok(Response::new(rpc::SecureReply {}))
    }

    async fn correct_clock(
        &self,
        request: Request<rpc::CorrectClockRequest>,
    ) -> Result<Response<rpc::CorrectClockReply>, Status> {
        log_request(&request);
        Ok(Response::new(rpc::CorrectClockReply { corrected_ms: self.node.correct_clock().await? }))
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

    /// Completes a call that another server sent through its [`PeerRpc`](crate::PeerRpc).
    ///
    /// # Errors
    /// See [`ControlError`].
    pub fn answer(&self, call: PeerCall) -> BoxFuture<'_, Result<(), ControlError>> {
        let node = &self.0;
        Box::pin(async move {
            match call {
                PeerCall::Describe(call) => call.complete(|it| ready(Ok(self.answer_describe(it)))).await,
                PeerCall::Renew(call) => call.complete(|it| ready(self.answer_rejoin(&it))).await,
                PeerCall::Adopt(call) => call.complete(|it| self.answer_adopt(it)).await,
                PeerCall::Replace(call) => call.complete(|it| node.changes.answer_replace(it)).await,
                PeerCall::Joined(call) => call.complete(|it| node.changes.answer_joined(it)).await,
                PeerCall::Change(call) => call.complete(|it| node.changes.answer_change(it)).await,
                PeerCall::Recover(call) => call.complete(|it| node.recoveries.answer(it)).await,
                PeerCall::Transfer(call) => call.complete(|it| node.transfers.answer_transfer(it)).await,
                PeerCall::Forward(call) => call.complete(|it| node.forwarder.answer_forward(it)).await,
                PeerCall::Publish(call) => {
                    call.complete(|it| ready(Ok(node.publisher.answer_publish(it)))).await
                }
                PeerCall::Presence(call) => call.complete(|it| node.presence.answer(it)).await,
                PeerCall::Move(call) => call.complete(|it| node.moves.answer(it)).await,
                PeerCall::Epoch(call) => call.complete(|it| node.cross_slot.answer(it)).await,
                PeerCall::Archive(call) => call.complete(|it| node.archive.answer(it)).await,
                PeerCall::Console(call) => {
                    call.complete(|it| ready(node.console.answer_console_request(&it))).await
                }
            }
        })
    }

    async fn answer_adopt(&self, request: rpc::AdoptRequest) -> Result<rpc::AdoptReply, ControlError> {
        let hex = self.server().server_hex;
        if !request.server_hex.is_empty() && request.server_hex != hex {
            return Err(Rejection::WrongServer.into());
        }
        if let Some(was) = self.0.lifecycle.former_place().filter(|_| request.keeps_old_data) {
            let keep = || set_aside::keep(&*self.0.local.platform().disk, &self.config().dir, &was, &hex);
            kvorum_raft::block_in_place(keep).map_err(Indefinite::storage)?;
        }
        let create = if request.joins {
            serde_json::Value::Null
        } else {
            serde_json::from_slice(&request.create).map_err(Rejection::malformed)?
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
        self.adopt(membership).await?;
        Ok(rpc::AdoptReply {})
    }

    /// Handles the message that the cluster does not trust this server's data any more.
    fn answer_rejoin(&self, request: &rpc::RenewRequest) -> Result<rpc::RenewReply, ControlError> {
        let identity = self.server();
        let meant = identity.cluster_id.as_deref() == Some(&*request.cluster_id)
            && identity.server_id == Some(ServerId(request.server_id));
        if !meant {
            return Err(Rejection::WrongServer.into());
        }
        self.0.lifecycle.distrust(&request.why)?;
        Ok(rpc::RenewReply {})
    }
}

fn hash_seed(environment: &Environment) -> [u8; 16] {
    let mut seed = [0; 16];
    seed[..8].copy_from_slice(&environment.draw().to_le_bytes());
    seed[8..].copy_from_slice(&environment.draw().to_le_bytes());
    seed
}
