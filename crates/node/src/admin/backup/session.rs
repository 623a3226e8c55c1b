//! The steps of a cut, as the coordinating server takes them with one leader.

use super::progress::ProgressGuard;
use super::{BackupContext, BackupError, Content, PartSender, Parts, send, serve_copy, serve_mark};
use crate::admin::CALL_TIMEOUT;
use crate::admin::client::AdminClient;
use crate::shard::copy::ShardCut;
use bytes::Bytes;
use futures::StreamExt;
use kvorum_cluster::{Server, ServerId, Shard, ShardId, View};
use kvorum_proto::admin as rpc;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Status};

/// Time-out of a step before the data flow.
const STEP_TIMEOUT: Duration = Duration::from_secs(2);

/// Time-out of each piece of a leader's data.
const PIECE_TIMEOUT: Duration = Duration::from_secs(10);

/// A connection to the leader of a shard, which runs [`serve_copy`] or [`serve_mark`].
///
/// On the wire, hold, release and stream are the same empty request, and only their order tells them apart.
/// Each step therefore consumes its value and returns the type that offers the next one.
pub(super) struct CopySession {
    shard: ShardId,
    server: ServerId,
    steps: mpsc::Sender<rpc::CopyRequest>,
    parts: Parts,
}

impl CopySession {
    /// Takes the first step, so that no connection has to be made while shards are held.
    pub(super) async fn open(
        context: &BackupContext,
        view: &View,
        shard: &Shard,
        content: Content,
        hold_limit: Duration,
    ) -> Result<CopySession, BackupError> {
        let server = view.leader(shard).and_then(|leader| view.topology.server(leader.server));
        let server = server.ok_or(BackupError::NoLeader(shard.id))?;
        let (steps, requests) = mpsc::channel(1);
        let first = rpc::CopyRequest {
            cluster_id: view.topology.cluster_id.clone(),
            shard: shard.id.0.into(),
            hold_limit_ms: hold_limit.as_millis() as u32,
            replayable: content == Content::WholeState,
        };
        let _ = steps.send(first).await;
        let started =
            timeout(STEP_TIMEOUT, start(context, server, content, ReceiverStream::new(requests))).await;
        let parts = match started.unwrap_or_else(|_| Err(Status::unavailable("timed out"))) {
            Ok(parts) => parts,
            Err(status) if status.code() == Code::Unimplemented => {
                let feature = if content == Content::Nothing { "backup-log" } else { "backups" };
                return Err(BackupError::Unsupported { shard: shard.id, server: server.id, feature });
            }
            Err(status) => return Err(leader_error(shard.id, server.id, &status)),
        };
        let mut leader = CopySession { shard: shard.id, server: server.id, steps, parts };
        leader.next(STEP_TIMEOUT).await?;
        Ok(leader)
    }

    /// Has the leader copy its data and pause writes.
    pub(super) async fn hold(mut self) -> Result<HeldShard, BackupError> {
        self.step().await?;
        Ok(HeldShard(self))
    }

    async fn begin_step(&mut self) {
        // A leader that has ended gives its reason with the next part.
        let _ = self.steps.send(rpc::CopyRequest::default()).await;
    }

    async fn step(&mut self) -> Result<Bytes, BackupError> {
        self.begin_step().await;
        self.next(STEP_TIMEOUT).await
    }

    async fn next(&mut self, limit: Duration) -> Result<Bytes, BackupError> {
        let part = timeout(limit, self.parts.next())
            .await
            .ok()
            .flatten()
            .unwrap_or_else(|| Err(Status::unavailable("timed out")));
        part.map(|part| part.data).map_err(|status| leader_error(self.shard, self.server, &status))
    }
}

/// A shard whose writes are paused.
pub(super) struct HeldShard(CopySession);

impl HeldShard {
    /// Resumes writes. Fails if the hold has already ended.
    pub(super) async fn release(mut self) -> Result<(ShardCut, ReleasedShard), BackupError> {
        let cut = serde_json::from_slice(&self.0.step().await?)?;
        Ok((cut, ReleasedShard(self.0)))
    }
}

/// A shard that accepts writes again, and whose leader keeps the copy.
pub(super) struct ReleasedShard(CopySession);

impl ReleasedShard {
    /// Forwards the chunks of the copy, including the empty one that ends it.
    pub(super) async fn stream_to(
        mut self,
        parts: &PartSender,
        progress: &ProgressGuard<'_>,
    ) -> Result<(), BackupError> {
        self.0.begin_step().await;
        loop {
            let chunk = self.0.next(PIECE_TIMEOUT).await?;
            let is_end = chunk.is_empty();
            progress.record_chunk(chunk.len());
            send(parts, chunk).await?;
            if is_end {
                return Ok(());
            }
        }
    }
}

/// Starts the leader's side on `server`.
async fn start(
    context: &BackupContext,
    server: &Server,
    content: Content,
    requests: ReceiverStream<rpc::CopyRequest>,
) -> Result<Parts, Status> {
    if context.local.identity().server_id == Some(server.id) {
        let serve = if content == Content::Nothing { serve_mark } else { serve_copy };
        return Ok(serve(context.clone(), requests.boxed()));
    }
    let address = context.local.config().address_of(server);
    if content != Content::Nothing {
        // On a shared connection, marks would wait behind the data.
        return connect(context, &address).await?.copy(requests).await;
    }
    let known = context.connections.lock().get(&address).cloned();
    let mut client = match known {
        Some(client) => client,
        None => connect(context, &address).await?,
    };
    context.connections.lock().insert(address, client.clone());
    client.mark(requests).await
}

async fn connect(context: &BackupContext, address: &str) -> Result<AdminClient, Status> {
    let connector = context.local.config().connector(CALL_TIMEOUT);
    AdminClient::connect_by(&connector, address).await.map_err(|error| Status::unavailable(error.to_string()))
}

fn leader_error(shard: ShardId, server: ServerId, status: &Status) -> BackupError {
    BackupError::Leader { shard, server, message: status.message().to_owned() }
}
