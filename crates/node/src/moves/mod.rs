//! Moves slots between shards. `docs/internals/slot-migration.md` describes the protocol, and [`kvorum_cluster::Step`] its safety.
//!
//! The topology has the queue. Whichever replica leads the [`source`] of a running move drives it, and begins again where the log says that it
//! stands. The leader of the target only answers. [`operator`] turns the requests of operators into moves.

mod backlog;
mod conversion;
mod databases;
mod error;
mod export;
mod guard;
mod history;
mod operator;
mod pipeline;
mod planner;
mod protocol;
mod room;
mod source;
mod stream;
mod target;
mod throttle;
mod window;

pub(crate) use conversion::RulesPage;
pub use conversion::{ConversionReport, CrossSlotRules};
pub use history::MigrationStats;
pub use operator::{MovesStatus, PlannedMove, Reshard, ReshardPlan, ReshardRequest, Weight};
pub(crate) use protocol::{MigrationRequest, StepResponse};

use crate::control::{ControlError, Rejection};
use crate::health::budgets::Budgets;
use crate::health::placement::Placement;
use crate::local::LocalServer;
use crate::local::views::Views;
use crate::meta::changes::MetaChanges;
use crate::peer::console::Console;
use crate::peer::liveness::Peers;
use crate::shard::Shard;
use crate::shard::registry::Shards;
use bytes::Bytes;
use futures::StreamExt;
use futures::future::{AbortHandle, BoxFuture, abortable};
use futures::stream::FuturesUnordered;
use kvorum_cluster::{MetaCommand, Phase, ShardId, Step, Topology, View};
use kvorum_keyspace::Keyspace;
use kvorum_proto::admin as rpc;
use kvorum_proto::admin::change_request::Change;
use parking_lot::Mutex;
use pipeline::StreamPosition;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use target::PieceId;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

/// How often the job looks whether this server leads a shard that has a move.
const TURN: Duration = Duration::from_millis(50);
/// The same while the cluster has no moves.
const QUIET_TURN: Duration = Duration::from_secs(5);
/// Pause before a step is repeated.
const RETRY_PAUSE: Duration = Duration::from_millis(20);
/// How long a server waits for a topology that another one has.
const TOPOLOGY_TIMEOUT: Duration = Duration::from_secs(1);

/// How far a move is, in accounted bytes.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug, Serialize, Deserialize)]
pub struct Progress {
    /// Those that the target has.
    pub copied: u64,
    /// Those of its slots.
    pub total: u64,
    /// Bytes of the writes to copied slots that the target lacks.
    pub backlog: u64,
}

/// The moves of slots, as far as this server takes part in them.
pub(crate) struct Moves {
    pub(crate) local: Arc<LocalServer>,
    pub(crate) views: Arc<Views>,
    pub(crate) shards: Arc<Shards>,
    pub(crate) peers: Arc<Peers>,
    pub(crate) console: Arc<Console>,
    pub(crate) changes: Arc<MetaChanges>,
    pub(crate) placement: Arc<Placement>,
    pub(crate) budgets: Arc<Budgets>,
    /// The move that this server has driven last for each shard, and what its target has confirmed.
    pub(crate) progress: Mutex<BTreeMap<ShardId, (u64, StreamPosition)>>,
    /// For each target, the piece behind the one that this server has proposed last.
    pub(crate) next_pieces: watch::Sender<BTreeMap<ShardId, PieceId>>,
    pub(crate) history: Mutex<history::MigrationHistory>,
}

/// The work of a leader for a move.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
struct MigrationTask {
    shard: ShardId,
    term: u64,
    id: u64,
    /// Otherwise the shard has keys of a move that was undone.
    is_source: bool,
}

impl Moves {
    /// Runs the tasks of the shards that this server leads. One ends with its term.
    pub(crate) async fn run(self: Arc<Self>) {
        let mut views = self.views.subscribe();
        let (mut running, mut work) =
            (BTreeMap::<MigrationTask, AbortHandle>::new(), FuturesUnordered::new());
        loop {
            let view = views.borrow_and_update().clone();
            if let Some(view) = &view {
                self.history.lock().observe(&view.topology, || self.local.wall_ms());
            }
            let moves = view.as_ref().map(|view| &view.topology.moves).filter(|moves| moves.last > 0);
            let led = moves
                .into_iter()
                .flat_map(|moves| self.shards.led().into_iter().map(move |shard| (moves, shard)));
            let tasks: BTreeMap<MigrationTask, Shard> =
                led.filter_map(|(moves, shard)| Some((task_of(moves, &shard)?, shard))).collect();
            running
                .extract_if(.., |task, _| !tasks.contains_key(task))
                .for_each(|(_, handle)| handle.abort());
            // The work of a shard must be dropped before its next one begins.
            if work.len() == running.len() {
                for (task, shard) in tasks {
                    running.entry(task).or_insert_with(|| {
                        let (future, handle) = abortable(self.run_task(task, shard));
                        work.push(future);
                        handle
                    });
                }
            }
            let is_quiet = moves.is_none_or(|moves| moves.queue.is_empty());
            tokio::select! {
                biased;
                Some(ended) = work.next() => ended.into_iter().for_each(|task| _ = running.remove(&task)),
                _ = views.changed() => {}
                () = sleep(if is_quiet { QUIET_TURN } else { TURN }) => {}
            }
        }
    }

    fn run_task(self: &Arc<Self>, task: MigrationTask, shard: Shard) -> BoxFuture<'static, MigrationTask> {
        let moves = Arc::clone(self);
        Box::pin(async move {
            if task.is_source {
                moves.drive(&shard, task.id).await;
            } else {
                let _ = shard.take_steps(vec![Step::Discard { id: task.id }], Bytes::new()).await;
            }
            sleep(RETRY_PAUSE).await;
            task
        })
    }

    pub(crate) fn progress_of(&self, shard: &Shard) -> Result<BTreeMap<u64, Progress>, ControlError> {
        let (view, driven) = (self.view()?, self.progress.lock().get(&shard.id()).copied());
        let own = view.topology.moves.queue.iter().filter(|it| it.transfer.source == shard.id());
        let progress = own.map(|it| {
            let total = shard.with_keyspace(|keyspace| keyspace.totals_of(it.transfer.slots.iter()).bytes);
            let Some((_, StreamPosition { copied, changes, .. })) = driven.filter(|(id, _)| *id == it.id)
            else {
                return (it.id, Progress { total, ..Progress::default() });
            };
            let backlog = shard.with_keyspace(Keyspace::redo_offset).saturating_sub(changes);
            (it.id, Progress { copied, total: total.max(copied), backlog })
        });
        Ok(progress.collect())
    }

    /// Has the meta group apply a command.
    async fn change(&self, command: &MetaCommand) -> Result<rpc::ChangeReply, ControlError> {
        self.changes.change_repeatable(Change::Reshard(protocol::to_json(command))).await
    }

    fn view(&self) -> Result<Arc<View>, ControlError> {
        self.views.current().ok_or(Rejection::NoCluster.into())
    }

    /// The topology as soon as it fits, or the last one after a time-out.
    pub(crate) async fn topology_with(
        &self,
        fits: impl Fn(&Topology) -> bool,
    ) -> Result<Arc<Topology>, ControlError> {
        let _ = timeout(TOPOLOGY_TIMEOUT, self.until(fits)).await;
        Ok(Arc::clone(&self.view()?.topology))
    }

    async fn until(&self, fits: impl Fn(&Topology) -> bool) {
        let _ = self
            .views
            .subscribe()
            .wait_for(|view| view.as_ref().is_some_and(|view| fits(&view.topology)))
            .await;
    }
}

fn task_of(moves: &kvorum_cluster::Moves, shard: &Shard) -> Option<MigrationTask> {
    let task = |id, is_source| MigrationTask { shard: shard.id(), term: shard.status().term, id, is_source };
    if let Some(running) = moves.running_on(shard.id()) {
        return (running.transfer.source == shard.id()).then(|| task(running.id, true));
    }
    // The meta group has recorded the end, so the source's log has decided it.
    let last = shard.last_move().filter(|last| matches!(last.phase, Phase::Receiving { .. }))?;
    (last.id <= moves.last && moves.queued(last.id).is_none()).then(|| task(last.id, false))
}
