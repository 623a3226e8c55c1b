//! The data of all shards at one consistent cut.
//!
//! The server that was asked makes every leader copy its data and hold its shard, and releases them when all have done so. At that moment each
//! copy was the state of its shard, so the copies together have a write only if they have all writes that were acknowledged before it began.
//! No entry of any log is needed. A hold that ends by itself, or a new term, makes the attempt fail with `UNAVAILABLE`. So does a
//! cut at which slots are between two shards.
//!
//! Left out: further attempts, and where the data are stored.

use super::CALL_TIMEOUT;
use super::client::AdminClient;
use crate::control::Rejection;
use crate::local::LocalServer;
use crate::local::shards::Shards;
use crate::local::views::Views;
use crate::shard::copy::{CopyError, ShardCopy};
use bytes::Bytes;
use futures::future::try_join_all;
use futures::stream::{BoxStream, StreamExt};
use kvorum_cluster::{ServerId, Shard, ShardId, SlotSet, Topology, View};
use kvorum_proto::admin as rpc;
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Status};

/// Time-out of a step before the data flow.
const STEP_TIMEOUT: Duration = Duration::from_secs(2);

/// Time-out of each piece of a leader's data.
const PIECE_TIMEOUT: Duration = Duration::from_secs(10);

/// A receiver that takes nothing for this long is given up, because the copies cost memory and disk space.
const RECEIVER_TIMEOUT: Duration = Duration::from_secs(120);

/// The cluster at the cut of a backup.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct BackupCut {
    /// When it was made, in milliseconds since the Unix epoch.
    pub at_ms: u64,
    /// The topology, with settings and users.
    pub topology: Topology,
    /// The shards, in the order of the topology.
    pub shards: Vec<ShardCut>,
}

/// A shard at the cut of a backup.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ShardCut {
    /// Its slots.
    pub slots: SlotSet,
    /// The index of its last entry.
    pub index: u64,
    /// Its keys in all databases, including expired ones that were not removed yet.
    pub keys: u64,
    /// How long its writes were held.
    pub held: Duration,
}

/// The parts of a server that a backup uses.
#[derive(Clone)]
pub(super) struct BackupContext {
    pub(super) local: Arc<LocalServer>,
    pub(super) views: Arc<Views>,
    pub(super) shards: Arc<Shards>,
}

/// Why a backup attempt failed.
#[derive(Debug, thiserror::Error)]
enum BackupError {
    #[error(transparent)]
    Rejected(#[from] Rejection),
    #[error(
        "server {server} leads shard {shard}, but its version does not support backups: upgrade it, or \
         transfer the leadership with `kvorum cluster handover --shard {shard}`"
    )]
    Unsupported { shard: ShardId, server: ServerId },
    #[error("shard {0} has no leader")]
    NoLeader(ShardId),
    #[error("shard {shard} on server {server}: {message}")]
    Leader { shard: ShardId, server: ServerId, message: String },
    #[error("the server is not the shard's leader")]
    NotLeader,
    #[error("slots were changing owner")]
    SlotsInTransit,
    #[error("the receiver read no data for {RECEIVER_TIMEOUT:?}")]
    ReceiverStalled,
    #[error("the backup was cancelled")]
    Cancelled,
    #[error(transparent)]
    InvalidCut(#[from] serde_json::Error),
    #[error(transparent)]
    Copy(#[from] CopyError),
    #[error(transparent)]
    Io(#[from] std::io::Error),
}

impl BackupError {
    fn from_leader(shard: ShardId, server: ServerId, status: &Status) -> BackupError {
        match status.code() {
            Code::Unimplemented => BackupError::Unsupported { shard, server },
            _ => BackupError::Leader { shard, server, message: status.message().to_owned() },
        }
    }
}

/// Clients of all releases retry unless the code is `FAILED_PRECONDITION`.
impl From<BackupError> for Status {
    fn from(error: BackupError) -> Status {
        let code = match error {
            BackupError::Rejected(_) | BackupError::Unsupported { .. } => Code::FailedPrecondition,
            BackupError::InvalidCut(_) => Code::Internal,
            _ => Code::Unavailable,
        };
        Status::new(code, error.to_string())
    }
}

/// A stream of parts, as gRPC carries it.
pub(super) type Parts = BoxStream<'static, Result<rpc::BackupPart, Status>>;

type PartSender = mpsc::Sender<Result<rpc::BackupPart, Status>>;

/// Runs `work` in a task, which ends when the receiver leaves. Its error is the last item.
fn parts_of<F: Future<Output = Result<(), BackupError>> + Send + 'static>(
    work: impl FnOnce(PartSender) -> F,
) -> Parts {
    let (parts, received) = mpsc::channel(2);
    let work = work(parts.clone());
    tokio::spawn(async move {
        tokio::select! {
            done = work => if let Err(error) = done {
                let _ = parts.send(Err(error.into())).await;
            },
            () = parts.closed() => {}
        }
    });
    ReceiverStream::new(received).boxed()
}

async fn send(parts: &PartSender, data: Bytes) -> Result<(), BackupError> {
    let sent = parts.send_timeout(Ok(rpc::BackupPart { data }), RECEIVER_TIMEOUT).await;
    sent.map_err(|_| BackupError::ReceiverStalled)
}

fn json(value: &impl Serialize) -> Bytes {
    serde_json::to_vec(value).expect("numbers and texts have a JSON form").into()
}

/// Makes one attempt at a backup.
pub(super) fn backup(context: BackupContext) -> Parts {
    parts_of(async move |parts| {
        let view = context.views.current().ok_or(Rejection::NoCluster)?;
        let opening = view.topology.shards.iter().map(|shard| CopySession::open(&context, &view, shard));
        let leaders = try_join_all(opening).await?;
        let held = try_join_all(leaders.into_iter().map(CopySession::hold)).await?;
        let at_ms = context.local.wall_ms();
        let released = try_join_all(held.into_iter().map(HeldShard::release)).await?;
        let (shards, copies): (Vec<ShardCut>, Vec<ReleasedShard>) = released.into_iter().unzip();
        let topology = with_slots(&view.topology, &shards).ok_or(BackupError::SlotsInTransit)?;
        send(&parts, json(&BackupCut { at_ms, topology, shards })).await?;
        for copy in copies {
            copy.stream_to(&parts).await?;
        }
        Ok(())
    })
}

/// The topology with the slots that the shards had at the cut, if each slot had one owner.
fn with_slots(topology: &Topology, cuts: &[ShardCut]) -> Option<Topology> {
    let mut layout = topology.layout().clone();
    layout.shards.iter_mut().zip(cuts).for_each(|(shard, cut)| shard.slots.clone_from(&cut.slots));
    let owned: usize = cuts.iter().map(|cut| cut.slots.len()).sum();
    Topology::new(layout).ok().filter(|_| owned == SlotSet::all().len())
}

/// A connection to the leader of a shard, which runs [`copy`].
///
/// On the wire, hold, release and stream are the same empty request, and only their order tells them apart.
/// Each step therefore consumes its value and returns the type that offers the next one.
struct CopySession {
    shard: ShardId,
    server: ServerId,
    steps: mpsc::Sender<rpc::CopyRequest>,
    parts: Parts,
}

impl CopySession {
    /// Takes the first step, so that no connection has to be made while shards are held.
    async fn open(context: &BackupContext, view: &View, shard: &Shard) -> Result<CopySession, BackupError> {
        let server = view.leader(shard).and_then(|leader| view.topology.server(leader.server));
        let server = server.ok_or(BackupError::NoLeader(shard.id))?;
        let (steps, requests) = mpsc::channel(1);
        let first =
            rpc::CopyRequest { cluster_id: view.topology.cluster_id.clone(), shard: shard.id.0.into() };
        let _ = steps.send(first).await;
        let requests = ReceiverStream::new(requests);
        let parts = if context.local.identity().server_id == Some(server.id) {
            copy(context.clone(), requests.boxed())
        } else {
            let config = context.local.config();
            let opening = async {
                let client =
                    AdminClient::connect_by(&config.connector(CALL_TIMEOUT), &config.address_of(server))
                        .await;
                client.map_err(|error| Status::unavailable(error.to_string()))?.copy(requests).await
            };
            let opened = timeout(STEP_TIMEOUT, opening)
                .await
                .unwrap_or_else(|_| Err(Status::unavailable("timed out")));
            opened.map_err(|status| BackupError::from_leader(shard.id, server.id, &status))?
        };
        let mut leader = CopySession { shard: shard.id, server: server.id, steps, parts };
        leader.next(STEP_TIMEOUT).await?;
        Ok(leader)
    }

    /// Has the leader copy its data and pause writes.
    async fn hold(mut self) -> Result<HeldShard, BackupError> {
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
        part.map(|part| part.data)
            .map_err(|status| BackupError::from_leader(self.shard, self.server, &status))
    }
}

/// A shard whose writes are paused.
struct HeldShard(CopySession);

impl HeldShard {
    /// Resumes writes. Fails if the hold has already ended.
    async fn release(mut self) -> Result<(ShardCut, ReleasedShard), BackupError> {
        let cut = serde_json::from_slice(&self.0.step().await?)?;
        Ok((cut, ReleasedShard(self.0)))
    }
}

/// A shard that accepts writes again, and whose leader keeps the copy.
struct ReleasedShard(CopySession);

impl ReleasedShard {
    /// Forwards the chunks of the copy, including the empty one that ends it.
    async fn stream_to(mut self, parts: &PartSender) -> Result<(), BackupError> {
        self.0.begin_step().await;
        loop {
            let chunk = self.0.next(PIECE_TIMEOUT).await?;
            let is_end = chunk.is_empty();
            send(parts, chunk).await?;
            if is_end {
                return Ok(());
            }
        }
    }
}

/// The leader's side: four requests open, hold, release and stream the shard, in that order.
pub(super) fn copy(context: BackupContext, mut requests: BoxStream<'static, rpc::CopyRequest>) -> Parts {
    parts_of(async move |parts| {
        let first = requests.next().await.ok_or(BackupError::Cancelled)?;
        let is_own = context.local.cluster_id().as_deref() == Some(&*first.cluster_id);
        let shard =
            u16::try_from(first.shard).ok().filter(|_| is_own).and_then(|id| context.shards.get(ShardId(id)));
        let shard = shard.filter(|shard| shard.serves()).ok_or(BackupError::NotLeader)?;
        send(&parts, Bytes::new()).await?;

        requests.next().await.ok_or(BackupError::Cancelled)?;
        let hold = shard.hold().await?;
        send(&parts, Bytes::new()).await?;

        requests.next().await.ok_or(BackupError::Cancelled)?;
        let (copy, held) = hold.release().await?;
        let ShardCopy { index, slots, keys, mut content, .. } = copy;
        send(&parts, json(&ShardCut { slots, index, keys, held })).await?;

        requests.next().await.ok_or(BackupError::Cancelled)?;
        while let Some(piece) = content.next_piece().await? {
            send(&parts, piece).await?;
        }
        send(&parts, Bytes::new()).await
    })
}
