//! The data of all shards at one consistent cut.
//!
//! The server that was asked makes every leader copy its data and hold its shard, and releases them when all have done so. At that moment each
//! copy was the state of its shard, so the copies together have a write only if they have all writes that were acknowledged before it began.
//! No entry of any log is needed. A hold that ends by itself, or a new term, makes the attempt fail with `UNAVAILABLE`. So does a
//! cut at which slots are between two shards, or at which a shard lacks the effects of a committed cross-slot request.
//! The coordinator pauses those requests first, so that this is rare.
//!
//! A mark of the log archive is the same cut without copies.
//!
//! Left out: further attempts, and where the data are stored.

mod hold_limit;
mod leader;
mod progress;
mod session;

pub(crate) use leader::{serve_copy, serve_mark};
pub use progress::BackupProgress;

use super::client::AdminClient;
use crate::control::Rejection;
use crate::local::LocalServer;
use crate::local::views::Views;
use crate::peer::handles::ServerHandles;
use crate::shard::copy::{CopyError, ShardCut};
use crate::shard::registry::Shards;
use bytes::Bytes;
use futures::future::try_join_all;
use futures::stream::{BoxStream, StreamExt};
use hold_limit::HoldLimit;
use kvorum_cluster::{EpochCut, ServerId, ShardId, SlotSet, Topology};
use kvorum_keyspace::Slot;
use kvorum_proto::admin as rpc;
use progress::RunningBackups;
use serde::{Deserialize, Serialize};
use session::{CopySession, HeldShard, ReleasedShard};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Status};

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

/// What the leaders copy at a cut.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Content {
    Nothing,
    Data,
    WholeState,
}

/// The parts of a server that a backup uses.
#[derive(Clone)]
pub(crate) struct BackupContext {
    local: Arc<LocalServer>,
    views: Arc<Views>,
    shards: Arc<Shards>,
    /// Locked during a cut, because two cuts would wait for each other's shards.
    hold_limit: Arc<tokio::sync::Mutex<HoldLimit>>,
    /// The connections of marks, by address.
    connections: Arc<parking_lot::Mutex<BTreeMap<String, AdminClient>>>,
    running: Arc<RunningBackups>,
}

/// Why an attempt at a backup or a mark failed.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum BackupError {
    #[error(transparent)]
    Rejected(#[from] Rejection),
    #[error(
        "server {server} leads shard {shard}, but its version does not support {feature}: upgrade it, or \
         transfer the leadership with `kvorum cluster handover --shard {shard}`"
    )]
    Unsupported { shard: ShardId, server: ServerId, feature: &'static str },
    #[error("shard {0} has no leader")]
    NoLeader(ShardId),
    #[error("shard {shard} on server {server}: {message}")]
    Leader { shard: ShardId, server: ServerId, message: String },
    #[error("the server is not the shard's leader")]
    NotLeader,
    #[error("slots were changing owner")]
    SlotsInTransit,
    #[error("a cross-slot transaction had not reached all its shards")]
    EffectsInTransit,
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
pub(crate) type Parts = BoxStream<'static, Result<rpc::BackupPart, Status>>;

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
pub(crate) fn backup(context: BackupContext, request: rpc::BackupRequest) -> Parts {
    let content = if request.replayable { Content::WholeState } else { Content::Data };
    parts_of(async move |parts| {
        let (cut, copies) = context.cut(content).await?;
        send(&parts, json(&cut)).await?;
        let progress = context.running.begin(&cut);
        for copy in copies {
            copy.stream_to(&parts, &progress).await?;
        }
        Ok(())
    })
}

impl BackupContext {
    pub(crate) fn new(handles: &ServerHandles) -> BackupContext {
        let ServerHandles { local, views, shards, .. } = handles.clone();
        BackupContext {
            local,
            views,
            shards,
            hold_limit: Arc::default(),
            connections: Arc::default(),
            running: Arc::default(),
        }
    }

    pub(crate) fn running(&self) -> Vec<BackupProgress> {
        self.running.list()
    }

    /// Makes one attempt at a mark.
    pub(crate) async fn mark(&self) -> Result<BackupCut, BackupError> {
        let outcome = self.cut(Content::Nothing).await;
        if outcome.is_err() {
            // A connection may be dead without an error.
            self.connections.lock().clear();
        }
        outcome.map(|(cut, _)| cut)
    }

    async fn cut(&self, content: Content) -> Result<(BackupCut, Vec<ReleasedShard>), BackupError> {
        let mut hold_limit = self.hold_limit.lock().await;
        let limit = hold_limit.get(Instant::now());
        let view = self.views.current().ok_or(Rejection::NoCluster)?;
        let open = |shard| CopySession::open(self, &view, shard, content, limit);
        // Opening the coordinator's shard pauses cross-slot requests, so it must not wait for the others.
        let shards = &view.topology.shards;
        let has_epochs = view.topology.has_coordinator();
        let last = shards.iter().position(|shard| has_epochs && shard.slots.contains(Slot::FIRST));
        let others = shards.iter().enumerate().filter(|(position, _)| Some(*position) != last);
        let mut leaders = try_join_all(others.map(|(_, shard)| open(shard))).await?;
        if let Some(position) = last {
            leaders.insert(position, open(&shards[position]).await?);
        }

        let began = Instant::now();
        let held = try_join_all(leaders.into_iter().map(CopySession::hold)).await?;
        let at_ms = self.local.wall_ms();
        let released = try_join_all(held.into_iter().map(HeldShard::release)).await;
        hold_limit.record(began.elapsed(), Instant::now());

        let (shards, copies): (Vec<ShardCut>, Vec<ReleasedShard>) = released?.into_iter().unzip();
        let topology = with_slots(&view.topology, &shards).ok_or(BackupError::SlotsInTransit)?;
        if EpochCut::has_effects_in_transit(shards.iter().map(|cut| &cut.epochs)) {
            return Err(BackupError::EffectsInTransit);
        }
        Ok((BackupCut { at_ms, topology, shards }, copies))
    }
}

/// The topology with the slots that the shards had at the cut, if each slot had one owner.
fn with_slots(topology: &Topology, cuts: &[ShardCut]) -> Option<Topology> {
    let mut layout = topology.layout().clone();
    layout.shards.iter_mut().zip(cuts).for_each(|(shard, cut)| shard.slots.clone_from(&cut.slots));
    let owned: usize = cuts.iter().map(|cut| cut.slots.len()).sum();
    Topology::new(layout).ok().filter(|_| owned == SlotSet::all().len())
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn a_cut_keeps_its_lock_and_outbox_between_servers() {
        let cut = |field: &str, value| {
            let sent =
                json!({"slots": SlotSet::all(), "index": 1, "keys": 0, "held": Duration::ZERO, field: value});
            serde_json::from_slice::<ShardCut>(&json(&serde_json::from_value::<ShardCut>(sent).unwrap()))
        };
        let name = json!({"shard": 1, "id": 7, "epoch": [1, 1, 1]});
        let [released, locked, coordinator] =
            [cut("keys", json!(0)), cut("lock", name.clone()), cut("outbox", json!([name]))]
                .map(|cut| cut.unwrap().epochs);
        assert_eq!(released, EpochCut::default());
        assert!(EpochCut::has_effects_in_transit([locked, coordinator].iter()));
    }
}
