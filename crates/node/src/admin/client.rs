//! The client of the admin service, for the command line and for servers that create or extend a cluster.

use super::backup::{BackupCut, Parts};
use super::{CALL_TIMEOUT, CreateCluster, Created};
use crate::admin::status::{ClusterStatus, Description};
use crate::control::endpoint::endpoint;
use crate::control::proof::{AdminCredentials, Proof, Prover};
use crate::control::{ControlError, Indefinite, Rejection, Unavailable};
use crate::leadership::timeline::TimelineEvent;
use crate::local::config::NodeConfig;
use crate::moves::{
    ConversionReport, CrossSlotRules, MigrationRequest, MovesStatus, ReshardPlan, ReshardRequest, RulesPage,
};
use crate::recovery::{RecoveryCall, RecoveryPlan, RecoveryRequest, UploadChunk};
use bytes::Bytes;
use futures::future::BoxFuture;
use futures::{FutureExt, StreamExt, TryFutureExt};
use kvorum_cluster::{ParseAddressError, ReplicaId, ServerId, ShardId};
use kvorum_proto::admin as rpc;
use kvorum_proto::admin::admin_client;
use kvorum_proto::admin::change_request::Change;
use kvorum_raft::Connector;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio_stream::wrappers::ReceiverStream;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Response, Status, Streaming};

/// Most bytes of the first part of a backup. JSON takes up to six for each byte of the users' rules.
const CUT_BYTES: usize = 16 * kvorum_cluster::USERS_BYTES;

/// Most bytes of a console's response, which can have the metrics of all shards.
const CONSOLE_BYTES: usize = 256 << 20;

/// The usual causes when the first request on a connection without TLS breaks it.
const PLAINTEXT_HINT: &str =
    "is this a peer port (base-port + 98)? If the cluster has a secret, pass it with --cluster-secret-file";

type GrpcClient = admin_client::AdminClient<InterceptedService<Channel, Prover>>;

/// A connection to the admin service of one server.
#[derive(Clone)]
pub struct AdminClient {
    addr: String,
    client: GrpcClient,
    prover: Prover,
    has_tls: bool,
}

impl AdminClient {
    /// Connects to a server's peer port, `host:port`.
    ///
    /// # Errors
    /// [`AdminError::Address`] and [`AdminError::Unreachable`].
    pub fn connect(
        addr: &str,
        credentials: AdminCredentials,
    ) -> BoxFuture<'_, Result<AdminClient, AdminError>> {
        let connector = Connector::new(CALL_TIMEOUT, BTreeMap::new()).preferring(credentials.tls);
        Box::pin(AdminClient::open(connector, addr, credentials.proof))
    }

    /// Connects a server to another one, with its own address overrides and TLS credentials.
    ///
    /// # Errors
    /// Those of [`AdminClient::connect`].
    pub fn connect_from<'a>(
        config: &NodeConfig,
        addr: &'a str,
        proof: Proof,
    ) -> BoxFuture<'a, Result<AdminClient, AdminError>> {
        Box::pin(AdminClient::open(config.connector(CALL_TIMEOUT), addr, proof))
    }

    pub(crate) async fn connect_by(connector: &Connector, addr: &str) -> Result<AdminClient, AdminError> {
        AdminClient::open(connector.clone(), addr, Proof::Server).await
    }

    async fn open(connector: Connector, addr: &str, proof: Proof) -> Result<AdminClient, AdminError> {
        let endpoint = endpoint(addr)?.timeout(CALL_TIMEOUT);
        AdminClient::open_at(endpoint, addr, Prover { proof, connector }).await
    }

    async fn open_at(endpoint: Endpoint, addr: &str, prover: Prover) -> Result<AdminClient, AdminError> {
        let channel = endpoint
            .connect_with_connector(prover.connector.clone())
            .await
            .map_err(|error| AdminError::Unreachable { addr: addr.to_owned(), reason: root_cause(&error) })?;
        Ok(AdminClient {
            addr: addr.to_owned(),
            has_tls: prover.connector.has_tls(),
            client: admin_client::AdminClient::with_interceptor(channel, prover.clone()),
            prover,
        })
    }

    /// Another connection to the same server. Its requests wait for as long as the server answers keepalives.
    ///
    /// # Errors
    /// [`AdminError::Unreachable`].
    pub fn without_timeout(&self) -> BoxFuture<'_, Result<AdminClient, AdminError>> {
        const KEEPALIVE_INTERVAL: std::time::Duration = std::time::Duration::from_secs(1);
        Box::pin(async move {
            let endpoint = endpoint(&self.addr)?
                .http2_keep_alive_interval(KEEPALIVE_INTERVAL)
                .keep_alive_timeout(CALL_TIMEOUT);
            AdminClient::open_at(endpoint, &self.addr, self.prover.clone()).await
        })
    }

    /// Sends the request that `send` makes, and classifies its failure.
    fn call<'a, T, F>(
        &'a mut self,
        send: impl FnOnce(&'a mut GrpcClient) -> F,
    ) -> BoxFuture<'a, Result<T, AdminError>>
    where
        F: Future<Output = Result<Response<T>, Status>> + Send + 'a,
    {
        let addr = &self.addr;
        let reply = send(&mut self.client);
        Box::pin(async move {
            reply.await.map(Response::into_inner).map_err(|status| AdminError::of_status(addr, &status))
        })
    }

    fn error(&self, status: &Status) -> AdminError {
        AdminError::of_status(&self.addr, status)
    }

    /// Like [`error`](Self::error), with advice for a server whose version lacks the request.
    fn error_or_advice(&self, status: &Status, advice: &str) -> AdminError {
        match status.code() {
            Code::Unimplemented => {
                AdminError::Rejected { addr: self.addr.clone(), reason: advice.to_owned() }
            }
            _ => self.error(status),
        }
    }

    fn parse<T: serde::de::DeserializeOwned>(&self, json: &[u8]) -> Result<T, AdminError> {
        serde_json::from_slice(json)
            .map_err(|error| AdminError::new(&self.addr, &Indefinite::invalid_response(error).into()))
    }

    /// Asks for the server's description.
    ///
    /// # Errors
    /// See [`AdminError`].
    pub fn describe(&mut self) -> BoxFuture<'_, Result<Description, AdminError>> {
        Box::pin(async move {
            let reply = self.client.describe(rpc::DescribeRequest::default()).await;
            let reply = reply.map_err(|status| match std::error::Error::source(&status) {
                Some(cause) if !self.has_tls && !is_timeout(cause) => {
                    let reason = format!("{}; {PLAINTEXT_HINT}", root_cause(cause));
                    AdminError::Interrupted { addr: self.addr.clone(), reason }
                }
                _ => self.error(&status).of_read(),
            })?;
            Ok(Description::from(reply.into_inner()))
        })
    }

    /// Creates a cluster of new servers, one of which must be this server. The shards elect their leaders after this returns.
    ///
    /// # Errors
    /// See [`AdminError`].
    pub fn create_cluster<'a>(
        &'a mut self,
        create: &'a CreateCluster,
    ) -> BoxFuture<'a, Result<Created, AdminError>> {
        let servers =
            create.servers.iter().map(|addr| rpc::NewServer { addr: addr.clone(), ..Default::default() });
        let request = rpc::CreateRequest {
            servers: servers.collect(),
            shards: create.shards.into(),
            replicas: create.replicas.into(),
            default_replicas: create.default_replicas,
            mode: create.mode.to_string(),
            durability: create.durability.to_string(),
            databases: create.databases.into(),
            is_automatic: create.is_automatic,
        };
        let reply = self.call(|client| client.create(request));
        reply.map_ok(|rpc::CreateReply { cluster_id, late }| Created { cluster_id, late }).boxed()
    }

    /// Asks for the status of the cluster, as the server sees it.
    ///
    /// # Errors
    /// See [`AdminError`]. Also fails while the server belongs to no cluster.
    pub fn status(&mut self) -> BoxFuture<'_, Result<ClusterStatus, AdminError>> {
        self.ask_status(rpc::StatusRequest { with_problems: false })
    }

    /// Like [`status`](Self::status), with the problems that the console names.
    ///
    /// # Errors
    /// The same.
    pub fn status_with_problems(&mut self) -> BoxFuture<'_, Result<ClusterStatus, AdminError>> {
        self.ask_status(rpc::StatusRequest { with_problems: true })
    }

    fn ask_status(
        &mut self,
        request: rpc::StatusRequest,
    ) -> BoxFuture<'_, Result<ClusterStatus, AdminError>> {
        Box::pin(async move {
            let reply = self.call(|client| client.status(request)).await;
            reply.and_then(|reply| self.parse(reply.json.as_bytes())).map_err(AdminError::of_read)
        })
    }

    /// Transfers a shard's leadership to another of its replicas. Has to be sent to the leader's server.
    ///
    /// # Errors
    /// See [`AdminError`].
    pub fn transfer(&mut self, shard: ShardId, to: ReplicaId) -> BoxFuture<'_, Result<(), AdminError>> {
        let request = rpc::TransferRequest { shard: shard.0.into(), to_replica: to.0, ..Default::default() };
        self.call(|client| client.transfer(request)).map_ok(drop).boxed()
    }

    /// Asks for the failover timeline of the server, with the oldest event first.
    ///
    /// # Errors
    /// See [`AdminError`].
    pub fn failover_events(&mut self) -> BoxFuture<'_, Result<Vec<TimelineEvent>, AdminError>> {
        Box::pin(async move {
            let reply = self.call(|client| client.failover_events(rpc::FailoverEventsRequest {})).await;
            reply.and_then(|reply| self.parse(reply.json.as_bytes())).map_err(AdminError::of_read)
        })
    }

    /// Sends a request to the server's [console](crate::AnswersConsole), and returns the response.
    ///
    /// # Errors
    /// See [`AdminError`].
    pub fn ask_console(
        &mut self,
        cluster_id: String,
        question: String,
    ) -> BoxFuture<'_, Result<String, AdminError>> {
        Box::pin(async move {
            let mut client = self.client.clone().max_decoding_message_size(CONSOLE_BYTES);
            let reply = client.console(rpc::ConsoleRequest { cluster_id, question }).await;
            Ok(reply.map_err(|status| self.error(&status).of_read())?.into_inner().answer)
        })
    }

    /// Opens the replicas of this server whose logs are in doubt, of one shard or of all, with the logs as they are.
    /// Acknowledged writes that are missing from these logs may be lost. `by` names the operator who decided this.
    /// Returns the shards.
    ///
    /// # Errors
    /// [`AdminError::Rejected`] when nothing is in doubt.
    pub fn trust_log<'a>(
        &'a mut self,
        shard: Option<ShardId>,
        by: &'a str,
    ) -> BoxFuture<'a, Result<Vec<ShardId>, AdminError>> {
        let request = rpc::TrustLogRequest { shard: shard.map(|shard| shard.0.into()), by: by.to_owned() };
        let reply = self.call(|client| client.trust_log(request));
        reply.map_ok(|reply| reply.shards.into_iter().map(|shard| ShardId(shard as u16)).collect()).boxed()
    }

    /// Plans the recovery of shards that lost their majority and, unless it is a dry run, commits it.
    ///
    /// # Errors
    /// See [`AdminError`].
    pub fn recover_shards(
        &mut self,
        request: RecoveryRequest,
    ) -> BoxFuture<'_, Result<RecoveryPlan, AdminError>> {
        Box::pin(self.ask_recovery(RecoveryCall::Recover(request), Bytes::new()))
    }

    /// Stores a part of the data from which a shard is to be recovered.
    ///
    /// # Errors
    /// See [`AdminError`].
    pub fn upload(&mut self, chunk: UploadChunk, data: &[u8]) -> BoxFuture<'_, Result<(), AdminError>> {
        Box::pin(self.ask_recovery(RecoveryCall::Upload(chunk), Bytes::copy_from_slice(data)))
    }

    /// Whether every server that is up knows the recoveries that this one knows.
    ///
    /// # Errors
    /// See [`AdminError`].
    pub fn is_recovery_propagated(&mut self) -> BoxFuture<'_, Result<bool, AdminError>> {
        Box::pin(self.ask_recovery(RecoveryCall::IsPropagated, Bytes::new()))
    }

    async fn ask_recovery<T: serde::de::DeserializeOwned>(
        &mut self,
        call: RecoveryCall,
        data: Bytes,
    ) -> Result<T, AdminError> {
        let advice = "its version cannot recover a shard in place: use `kvorum cluster recover`";
        let changes = matches!(&call, RecoveryCall::Recover(request) if request.commits);
        let reply = self.client.recover(call.encode(String::new(), data)).await;
        let reply = reply.map_err(|status| self.error_or_advice(&status, advice));
        let outcome = reply.and_then(|reply| self.parse(&reply.into_inner().json));
        if changes { outcome } else { outcome.map_err(AdminError::of_read) }
    }

    /// Adds a new server to the cluster and returns its number. Any server of the cluster accepts this request. With
    /// `rebalance`, replicas move to the new server afterwards.
    ///
    /// # Errors
    /// See [`AdminError`].
    pub fn join<'a>(
        &'a mut self,
        new: &'a str,
        rebalance: bool,
    ) -> BoxFuture<'a, Result<ServerId, AdminError>> {
        let request = rpc::JoinRequest { addr: new.to_owned(), rebalance };
        self.call(|client| client.join(request)).map_ok(|reply| ServerId(reply.server)).boxed()
    }

    /// Lets a server that is up leave the cluster. Its replicas move to other servers, which takes a while. With
    /// `fewer_replicas`, replicas for which no other server is left are given up.
    ///
    /// # Errors
    /// See [`AdminError`].
    pub async fn leave(&mut self, server: ServerId, fewer_replicas: bool) -> Result<(), AdminError> {
        self.change(Change::Leave(rpc::Leave { server: server.0, fewer_replicas })).await
    }

    /// Removes a server that is down for good. Its replicas are rebuilt on other servers, if there are enough.
    ///
    /// # Errors
    /// See [`AdminError`].
    pub async fn remove(&mut self, server: ServerId) -> Result<(), AdminError> {
        self.change(Change::Remove(rpc::Remove { server: server.0 })).await
    }

    /// Makes a replica the preferred leader of its shard.
    ///
    /// # Errors
    /// See [`AdminError`].
    pub async fn prefer(&mut self, shard: ShardId, replica: ReplicaId) -> Result<(), AdminError> {
        self.change(Change::Prefer(rpc::Prefer { shard: shard.0.into(), replica: replica.0 })).await
    }

    /// Makes a zone lead all shards; with `None`, all zones.
    ///
    /// # Errors
    /// See [`AdminError`].
    pub async fn prefer_zone(&mut self, zone: Option<&str>) -> Result<(), AdminError> {
        self.change(Change::LeaderZone(zone.unwrap_or_default().to_owned())).await
    }

    /// Spreads replicas and preferred leaders evenly over the servers.
    ///
    /// # Errors
    /// See [`AdminError`].
    pub async fn rebalance(&mut self) -> Result<(), AdminError> {
        self.change(Change::Rebalance(rpc::Rebalance {})).await
    }

    /// Sets the number of replicas of each shard, as far as there are enough servers; 0 for the number that it has.
    ///
    /// # Errors
    /// See [`AdminError`].
    pub async fn want_replicas(&mut self, replicas: u16) -> Result<(), AdminError> {
        self.change(Change::Want(rpc::WantReplicas { replicas: replicas.into() })).await
    }

    /// Raises the active level to the highest one that all servers know. No server can go back afterwards.
    /// With `allow_over_limit`, the new level may evict keys or reject writes.
    ///
    /// # Errors
    /// See [`AdminError`].
    pub async fn finish_upgrade(&mut self, allow_over_limit: bool) -> Result<(), AdminError> {
        self.change(Change::Finish(rpc::FinishUpgrade { allow_over_limit })).await
    }

    /// Plans a change of shards or slots and, unless it is a dry run, begins it.
    ///
    /// # Errors
    /// See [`AdminError`].
    pub fn reshard(&mut self, request: ReshardRequest) -> BoxFuture<'_, Result<ReshardPlan, AdminError>> {
        Box::pin(self.ask_moves(MigrationRequest::Reshard(request)))
    }

    /// The moves of slots, and how far they are. With `cancels`, all of them are cancelled first.
    ///
    /// # Errors
    /// See [`AdminError`].
    pub fn moves(&mut self, cancels: bool) -> BoxFuture<'_, Result<MovesStatus, AdminError>> {
        Box::pin(self.ask_moves(MigrationRequest::Status { cancels }))
    }

    /// Turns standalone mode into cluster mode, whatever [`check_conversion`](Self::check_conversion) reports. The shard
    /// follows soon afterwards.
    ///
    /// # Errors
    /// See [`AdminError`].
    pub fn convert(&mut self) -> BoxFuture<'_, Result<(), AdminError>> {
        Box::pin(self.ask_moves(MigrationRequest::Convert))
    }

    /// What [`convert`](Self::convert) would affect. It looks at every key of database 0.
    ///
    /// # Errors
    /// See [`AdminError`].
    pub fn check_conversion(&mut self) -> BoxFuture<'_, Result<ConversionReport, AdminError>> {
        Box::pin(async move {
            let mut rules = CrossSlotRules::default();
            let mut next = Some(Default::default());
            while let Some(from) = next {
                let page: RulesPage = self.ask_moves(MigrationRequest::FindRules { from }).await?;
                rules.extend(page.0);
                next = page.1;
            }
            Ok(ConversionReport { rules, ..self.ask_moves(MigrationRequest::CheckConversion).await? })
        })
    }

    async fn ask_moves<T: serde::de::DeserializeOwned>(
        &mut self,
        request: MigrationRequest,
    ) -> Result<T, AdminError> {
        let advice = "its version does not support slot migration: upgrade the cluster first";
        let changes = match &request {
            MigrationRequest::Reshard(request) => !request.dry_run,
            MigrationRequest::Status { cancels } => *cancels,
            MigrationRequest::FindRules { .. } | MigrationRequest::CheckConversion => false,
            _ => true,
        };
        let reply = self.client.r#move(request.encode(String::new(), Bytes::new())).await;
        let reply = reply.map_err(|status| self.error_or_advice(&status, advice));
        let outcome = reply.and_then(|reply| self.parse(&reply.into_inner().json));
        if changes { outcome } else { outcome.map_err(AdminError::of_read) }
    }

    /// Sends an encoded request about a standby or a demotion, and returns the encoded response.
    ///
    /// # Errors
    /// See [`AdminError`].
    pub fn ask_site(&mut self, json: Vec<u8>) -> BoxFuture<'_, Result<Bytes, AdminError>> {
        let request = rpc::ArchiveRequest { cluster_id: String::new(), json: json.into() };
        self.call(|client| client.archive(request)).map_ok(|reply| reply.json).boxed()
    }

    /// Begins an attempt at a backup of the cluster. A `replayable` one has the whole state of each shard.
    ///
    /// # Errors
    /// See [`AdminError`].
    pub fn backup(&mut self, replayable: bool) -> BoxFuture<'_, Result<BackupParts, AdminError>> {
        Box::pin(async move {
            let advice = "its version does not support backups: connect to an upgraded server";
            let mut client = self.client.clone().max_decoding_message_size(CUT_BYTES);
            let reply = client.backup(rpc::BackupRequest { replayable }).await;
            let parts = reply.map_err(|status| self.error_or_advice(&status, advice).of_read())?.into_inner();
            Ok(BackupParts { addr: self.addr.clone(), parts })
        })
    }

    pub(super) async fn copy(&mut self, requests: ReceiverStream<rpc::CopyRequest>) -> Result<Parts, Status> {
        Ok(self.client.copy(requests).await?.into_inner().boxed())
    }

    pub(super) async fn mark(&mut self, requests: ReceiverStream<rpc::CopyRequest>) -> Result<Parts, Status> {
        Ok(self.client.mark(requests).await?.into_inner().boxed())
    }

    /// Records that the backup with this cut is whole.
    ///
    /// # Errors
    /// See [`AdminError`].
    pub async fn record_backup(&mut self, at_ms: u64, scheduled: bool) -> Result<(), AdminError> {
        self.change(Change::BackedUp(rpc::BackedUp { at_ms, scheduled })).await
    }

    /// See [`Node::correct_clock`](crate::Node::correct_clock).
    ///
    /// # Errors
    /// See [`AdminError`].
    pub fn correct_clock(&mut self) -> BoxFuture<'_, Result<u64, AdminError>> {
        let request = rpc::CorrectClockRequest {};
        self.call(|client| client.correct_clock(request)).map_ok(|reply| reply.corrected_ms).boxed()
    }

    /// Makes all servers require TLS on their peer ports.
    ///
    /// # Errors
    /// [`AdminError::Rejected`] when a server cannot reach another one with TLS.
    pub fn secure(&mut self) -> BoxFuture<'_, Result<(), AdminError>> {
        Box::pin(self.secure_step(rpc::secure_request::Step::Unspecified))
    }

    pub(super) async fn secure_step(&mut self, step: rpc::secure_request::Step) -> Result<(), AdminError> {
        self.call(|client| client.secure(rpc::SecureRequest { step: step.into() })).await.map(drop)
    }

    fn change(&mut self, change: Change) -> BoxFuture<'_, Result<(), AdminError>> {
        let request = rpc::ChangeRequest { change: Some(change), ..Default::default() };
        self.call(|client| client.change(request)).map_ok(drop).boxed()
    }

    pub(crate) async fn adopt(&mut self, request: rpc::AdoptRequest) -> Result<(), AdminError> {
        self.call(|client| client.adopt(request)).await.map(drop)
    }
}

/// The stream of one backup attempt: the [`BackupCut`], then the snapshot of each shard in chunks.
pub struct BackupParts {
    addr: String,
    parts: Streaming<rpc::BackupPart>,
}

impl BackupParts {
    /// Receives the cut, within `limit`. Call this first, and once.
    ///
    /// # Errors
    /// [`AdminError::Interrupted`] if another attempt may succeed.
    pub fn cut(&mut self, limit: Duration) -> BoxFuture<'_, Result<BackupCut, AdminError>> {
        Box::pin(async move {
            let json = self.part(limit).await?;
            serde_json::from_slice(&json).map_err(|error| {
                let hint = format!("{error}; does the server run another version than this binary?");
                AdminError::Rejected {
                    addr: self.addr.clone(),
                    reason: Indefinite::InvalidResponse(hint).to_string(),
                }
            })
        })
    }

    /// Receives the next chunk, within `limit`. `None` ends the current shard, and the next one follows.
    ///
    /// # Errors
    /// [`AdminError::Interrupted`] if another attempt may succeed.
    pub async fn next_chunk(&mut self, limit: Duration) -> Result<Option<Bytes>, AdminError> {
        Ok(Some(self.part(limit).await?).filter(|chunk| !chunk.is_empty()))
    }

    fn part(&mut self, limit: Duration) -> BoxFuture<'_, Result<Bytes, AdminError>> {
        Box::pin(async move {
            let addr = self.addr.clone();
            let part = tokio::time::timeout(limit, self.parts.message()).await;
            match part.unwrap_or_else(|_| Err(Status::unavailable(format!("no data for {limit:?}")))) {
                Ok(Some(part)) => Ok(part.data),
                Ok(None) => Err(AdminError::Interrupted {
                    addr,
                    reason: "unexpected end of the backup stream".to_owned(),
                }),
                Err(status) if status.code() == Code::FailedPrecondition => {
                    Err(AdminError::Rejected { addr, reason: status.message().to_owned() })
                }
                Err(status) => Err(AdminError::Interrupted { addr, reason: status.message().to_owned() }),
            }
        })
    }
}

/// Why an administrative request failed. The text is written for operators.
#[derive(Debug, thiserror::Error)]
pub enum AdminError {
    /// The address is malformed.
    #[error(transparent)]
    Address(#[from] ParseAddressError),
    /// The request was not sent, because no connection could be made.
    #[error("server {addr} is unreachable: {reason}")]
    Unreachable {
        /// The server's peer address.
        addr: String,
        /// The error of the connection.
        reason: String,
    },
    /// The request has failed for a reason that may pass, such as a change of leader.
    #[error("server {addr}: {reason}")]
    Interrupted {
        /// The server's peer address.
        addr: String,
        /// The server's reason, or the error of the connection.
        reason: String,
    },
    /// The server rejected the request, which had no effect.
    #[error("server {addr}: {reason}")]
    Rejected {
        /// The server's peer address.
        addr: String,
        /// The server's reason.
        reason: String,
    },
    /// The outcome is unknown: the request may have taken effect.
    #[error("server {addr}: {reason}")]
    Indefinite {
        /// The server's peer address.
        addr: String,
        /// The server's reason, or the error of the connection.
        reason: String,
    },
}

impl AdminError {
    /// The same error for a request that changes nothing, and so has no unknown outcome.
    #[must_use]
    pub fn of_read(self) -> AdminError {
        match self {
            AdminError::Indefinite { addr, reason } => AdminError::Interrupted { addr, reason },
            error => error,
        }
    }

    /// Classifies the status of a failed request.
    fn of_status(addr: &str, status: &Status) -> AdminError {
        let error = match std::error::Error::source(status) {
            // The server has sent this status.
            None => ControlError::from(status),
            Some(cause) => Indefinite::Connection(root_cause(cause)).into(),
        };
        AdminError::new(addr, &error)
    }

    fn new(addr: &str, error: &ControlError) -> AdminError {
        let addr = addr.to_owned();
        let reason = error.to_string();
        match error {
            ControlError::Indefinite(_) => AdminError::Indefinite { addr, reason },
            error if error.is_transient() => AdminError::Interrupted { addr, reason },
            _ => AdminError::Rejected { addr, reason },
        }
    }
}

/// For a server that calls another one on behalf of an operator.
impl From<AdminError> for ControlError {
    fn from(error: AdminError) -> ControlError {
        match error {
            AdminError::Address(error) => Rejection::Address(error).into(),
            AdminError::Unreachable { .. } => ControlError::NotSent(error.to_string()),
            AdminError::Interrupted { .. } => Unavailable::Remote(error.to_string()).into(),
            AdminError::Rejected { .. } => Rejection::Remote(error.to_string()).into(),
            AdminError::Indefinite { .. } => Indefinite::Remote(error.to_string()).into(),
        }
    }
}

fn is_timeout(error: &(dyn std::error::Error + 'static)) -> bool {
    error.is::<tonic::TimeoutExpired>() || error.source().is_some_and(is_timeout)
}

/// The innermost error of a chain, such as "connection refused" instead of "transport error".
fn root_cause(error: &dyn std::error::Error) -> String {
    let mut cause = error;
    while let Some(inner) = cause.source() {
        cause = inner;
    }
    cause.to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_silent_server_is_not_taken_for_a_wrong_port() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let mut client = AdminClient::connect(&address, AdminCredentials::default()).await.unwrap();
        tokio::time::pause();
        let error = client.describe().await.unwrap_err().to_string();
        assert!(error.contains("Timeout expired") && !error.contains("peer port"), "{error}");
    }
}
