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
use crate::local::LocalServer;
use crate::local::shards::Shards;
use crate::local::views::Views;
use crate::shard::copy::ShardCopy;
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

/// A stream of parts, as gRPC carries it.
pub(super) type Parts = BoxStream<'static, Result<rpc::BackupPart, Status>>;

type PartSender = mpsc::Sender<Result<rpc::BackupPart, Status>>;

/// Runs `work` in a task, which ends when the receiver leaves. Its error is the last item.
fn parts_of<F: Future<Output = Result<(), Status>> + Send + 'static>(
    work: impl FnOnce(PartSender) -> F,
) -> Parts {
    let (parts, received) = mpsc::channel(2);
    let work = work(parts.clone());
    tokio::spawn(async move {
        tokio::select! {
            done = work => if let Err(status) = done {
                let _ = parts.send(Err(status)).await;
            },
            () = parts.closed() => {}
        }
    });
    ReceiverStream::new(received).boxed()
}

async fn send(parts: &PartSender, data: Bytes) -> Result<(), Status> {
    let sent = parts.send_timeout(Ok(rpc::BackupPart { data }), RECEIVER_TIMEOUT).await;
    sent.map_err(|_| Status::unavailable(format!("the receiver took no data for {RECEIVER_TIMEOUT:?}")))
}

fn json(value: &impl Serialize) -> Bytes {
    serde_json::to_vec(value).expect("numbers and texts have a JSON form").into()
}

fn unavailable(why: impl ToString) -> Status {
    Status::unavailable(why.to_string())
}

/// Makes one attempt at a backup.
pub(super) fn backup(context: BackupContext) -> Parts {
    parts_of(async move |parts| {
        let view = context
            .views
            .current()
            .ok_or_else(|| Status::failed_precondition("this server belongs to no cluster"))?;
        let opening = view.topology.shards.iter().map(|shard| Leader::open(&context, &view, shard));
        let mut leaders = try_join_all(opening).await?;
        try_join_all(leaders.iter_mut().map(Leader::step)).await?;
        let at_ms = context.local.wall_ms();
        let cuts = try_join_all(leaders.iter_mut().map(Leader::step)).await?;
        let shards = cuts.iter().map(|cut| serde_json::from_slice(cut)).collect::<Result<_, _>>();
        let shards: Vec<ShardCut> = shards.map_err(|error| Status::internal(error.to_string()))?;
        let topology = with_slots(&view.topology, &shards)
            .ok_or_else(|| unavailable("slots were between two shards"))?;
        send(&parts, json(&BackupCut { at_ms, topology, shards })).await?;
        for mut leader in leaders {
            leader.begin_step().await;
            loop {
                let piece = leader.next(PIECE_TIMEOUT).await?;
                let is_end = piece.is_empty();
                send(&parts, piece).await?;
                if is_end {
                    break;
                }
            }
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

/// The leader of a shard, while it takes the steps of [`copy`].
struct Leader {
    shard: ShardId,
    server: ServerId,
    steps: mpsc::Sender<rpc::CopyRequest>,
    parts: Parts,
}

impl Leader {
    /// Takes the first step, so that no connection has to be made while shards are held.
    async fn open(context: &BackupContext, view: &View, shard: &Shard) -> Result<Leader, Status> {
        let server = view.leader(shard).and_then(|leader| view.topology.server(leader.server));
        let server = server.ok_or_else(|| unavailable(format!("shard {} has no leader", shard.id)))?;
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
                client.map_err(unavailable)?.copy(requests).await
            };
            let opened =
                timeout(STEP_TIMEOUT, opening).await.unwrap_or_else(|_| Err(unavailable("no answer")));
            opened.map_err(|status| failure(shard.id, server.id, &status))?
        };
        let mut leader = Leader { shard: shard.id, server: server.id, steps, parts };
        leader.next(STEP_TIMEOUT).await?;
        Ok(leader)
    }

    async fn begin_step(&mut self) {
        // A leader that has ended gives its reason with the next part.
        let _ = self.steps.send(rpc::CopyRequest::default()).await;
    }

    async fn step(&mut self) -> Result<Bytes, Status> {
        self.begin_step().await;
        self.next(STEP_TIMEOUT).await
    }

    async fn next(&mut self, limit: Duration) -> Result<Bytes, Status> {
        let part = timeout(limit, self.parts.next())
            .await
            .ok()
            .flatten()
            .unwrap_or_else(|| Err(unavailable("no answer")));
        part.map(|part| part.data).map_err(|status| failure(self.shard, self.server, &status))
    }
}

fn failure(shard: ShardId, server: ServerId, status: &Status) -> Status {
    match status.code() {
        Code::Unimplemented => Status::failed_precondition(format!(
            "server {server} leads shard {shard}, and its version makes no backups: upgrade it, or move the leadership with \
             `kvorum cluster handover --shard {shard}`"
        )),
        _ => unavailable(format!("shard {shard} on server {server}: {}", status.message())),
    }
}

/// Takes the steps of a leader, one for each request.
pub(super) fn copy(context: BackupContext, mut requests: BoxStream<'static, rpc::CopyRequest>) -> Parts {
    parts_of(async move |parts| {
        let given_up = || unavailable("the backup was given up");
        let first = requests.next().await.ok_or_else(given_up)?;
        let is_own = context.local.cluster_id().as_deref() == Some(&*first.cluster_id);
        let shard =
            u16::try_from(first.shard).ok().filter(|_| is_own).and_then(|id| context.shards.get(ShardId(id)));
        let shard =
            shard.filter(|shard| shard.serves()).ok_or_else(|| unavailable("the server does not lead it"))?;
        send(&parts, Bytes::new()).await?;

        requests.next().await.ok_or_else(given_up)?;
        let hold = shard.hold().await.map_err(unavailable)?;
        send(&parts, Bytes::new()).await?;

        requests.next().await.ok_or_else(given_up)?;
        let (copy, held) = hold.release().await.map_err(unavailable)?;
        let ShardCopy { index, slots, keys, mut content, .. } = copy;
        send(&parts, json(&ShardCut { slots, index, keys, held })).await?;

        requests.next().await.ok_or_else(given_up)?;
        while let Some(piece) = content.next_piece().await.map_err(unavailable)? {
            send(&parts, piece).await?;
        }
        send(&parts, Bytes::new()).await
    })
}
