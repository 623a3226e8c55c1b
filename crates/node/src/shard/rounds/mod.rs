//! One replica's part in prepared rounds. `docs/internals/prepared-rounds.md` has the protocol, and
//! [`kvorum_cluster::RoundState`] the replicated state.
//!
//! A leader [`prepare`]s a part, and later [`run`]s it in the coordinator's order. Meanwhile its [`marks`] keep other
//! writes and [`reads`] away. Everything here is local to one replica. Losing it delays a round, but never tears one.

pub(crate) mod marks;
mod payload;
mod prepare;
pub(super) mod reads;
mod run;

pub use payload::PartClient;
pub use prepare::{PartError, PartTerms, Prepared};
pub(crate) use reads::ReadPass;
pub(crate) use run::QueuedRun;

use super::Shard;
use super::proposer::steps::{Control, RoundSteps, StepError};
use super::proposer::submission::ReplySender;
use kvorum_cluster::{PartId, PreparedPart, RoundPart, ShardId, ShardMachine};
use kvorum_keyspace::ChangePoint;
use kvorum_memory::{MemoryPool, MemoryUse, Reservation};
use kvorum_raft::Environment;
use kvorum_replica::{Batch, ReplySink};
use marks::{Holder, Mark, Marks};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::oneshot;

/// The leader asks the coordinator about a part after this time, unless its endpoint has named another one.
const DEFAULT_WAIT: Duration = Duration::from_secs(2);

/// Makes the sink for a part whose own was lost with its leader. `None` if the server cannot do that yet.
type SinkSource = Box<dyn Fn(&PartClient) -> Option<Box<dyn ReplySink>> + Send + Sync>;

/// The unreplicated state of a replica's rounds.
pub(crate) struct LocalRounds {
    environment: Environment,
    pub(crate) marks: Arc<Marks>,
    /// One for each prepared part of the applied state.
    parts: Arc<Mutex<BTreeMap<PartId, LocalPart>>>,
    has_parts: AtomicBool,
    memory: Mutex<Reservation>,
    sink_source: OnceLock<SinkSource>,
    /// In the coordinator: the last part that each shard is known to have run.
    pub(crate) delivered: Mutex<BTreeMap<ShardId, PartId>>,
    /// The fields of the applied [`ChangePoint`].
    sequence: AtomicU64,
    clock_ms: AtomicU64,
}

struct LocalPart {
    replicated: Arc<PreparedPart>,
    /// Only the leader that has prepared the part has this, until the part runs.
    waiting: Option<WaitingBatch>,
    /// Whether its `Run` is in the proposer or in the log.
    is_queued: bool,
    /// When it counts as an orphan.
    overdue_at: Duration,
    _mark: Mark,
}

/// The commands of a part, and the reply channel to its endpoint.
struct WaitingBatch {
    batch: Batch,
    out: Box<dyn ReplySink>,
    reply: ReplySender,
}

impl LocalRounds {
    pub(crate) fn new(environment: Environment, pool: &MemoryPool) -> LocalRounds {
        LocalRounds {
            environment,
            marks: Arc::default(),
            parts: Arc::default(),
            has_parts: AtomicBool::new(false),
            memory: Mutex::new(pool.reservation(MemoryUse::Sessions)),
            sink_source: OnceLock::new(),
            delivered: Mutex::default(),
            sequence: AtomicU64::new(0),
            clock_ms: AtomicU64::new(0),
        }
    }

    /// Follows an applied entry or an installed snapshot, before any read sees it.
    #[inline]
    pub(crate) fn update(&self, machine: &ShardMachine) {
        self.sequence.store(machine.keyspace().sequence(), Ordering::Release);
        self.clock_ms.store(machine.clock_ms(), Ordering::Release);
        if !machine.rounds().prepared().is_empty() || self.has_parts.load(Ordering::Relaxed) {
            self.follow(machine);
        }
    }

    fn follow(&self, machine: &ShardMachine) {
        let prepared = machine.rounds().prepared();
        self.has_parts.store(!prepared.is_empty(), Ordering::Relaxed);
        self.memory.lock().set(machine.rounds().memory_bytes());
        let mut parts = self.parts.lock();
        for part in prepared {
            parts.entry(part.id).or_insert_with(|| LocalPart {
                replicated: Arc::clone(part),
                waiting: None,
                is_queued: false,
                overdue_at: self.environment.now() + DEFAULT_WAIT,
                _mark: self.marks.add(Arc::clone(&part.footprint), Holder::Part),
            });
        }
        if parts.len() > prepared.len() {
            let ids: BTreeSet<PartId> = prepared.iter().map(|part| part.id).collect();
            parts.retain(|id, _| ids.contains(id));
        }
    }

    fn applied_point(&self) -> ChangePoint {
        ChangePoint {
            sequence: self.sequence.load(Ordering::Acquire),
            clock_ms: self.clock_ms.load(Ordering::Acquire),
        }
    }

    /// Waits until `is_reached` accepts the prepared parts.
    async fn wait_for(&self, is_reached: impl Fn(&BTreeMap<PartId, LocalPart>) -> bool) {
        self.marks.wait_until(|| is_reached(&self.parts.lock())).await;
    }
}

impl Shard {
    pub(crate) fn local_rounds(&self) -> &LocalRounds {
        &self.0.replica.rounds
    }

    /// Sets what makes the sink for a part that another leader has prepared. Only the first call has an effect.
    pub fn set_part_sinks(
        &self,
        source: impl Fn(&PartClient) -> Option<Box<dyn ReplySink>> + Send + Sync + 'static,
    ) {
        let _ = self.local_rounds().sink_source.set(Box::new(source));
    }

    /// Takes steps through the log, at once and together with those of other rounds. The future only reports the outcome.
    pub(crate) fn log_round_steps<'a>(
        &self,
        steps: impl IntoIterator<Item = RoundPart<'a>>,
    ) -> oneshot::Receiver<Result<u64, StepError>> {
        self.log_marking(steps, None)
    }

    fn log_marking<'a>(
        &self,
        steps: impl IntoIterator<Item = RoundPart<'a>>,
        mark: Option<Mark>,
    ) -> oneshot::Receiver<Result<u64, StepError>> {
        let mut parts = Vec::new();
        for step in steps {
            step.put(&mut parts);
        }
        let (applied, outcome) = oneshot::channel();
        let _ = self.0.controls.send(Control::Round(RoundSteps { parts, mark, applied }));
        outcome
    }

    /// Waits until this replica has a prepared part.
    pub(crate) async fn has_prepared_part(&self) {
        self.local_rounds().wait_for(|parts| !parts.is_empty()).await;
    }

    /// Waits until no prepared part has one of these properties, but at most for `limit`. Returns whether none has.
    pub(crate) async fn await_no_part(
        &self,
        limit: Duration,
        matches: impl Fn(&PreparedPart) -> bool,
    ) -> bool {
        let are_gone =
            self.local_rounds().wait_for(|parts| !parts.values().any(|part| matches(&part.replicated)));
        tokio::time::timeout(limit, are_gone).await.is_ok()
    }

    /// The parts whose endpoints have probably died or given up, oldest first.
    pub(crate) fn overdue_parts(&self) -> Vec<Arc<PreparedPart>> {
        let now = self.0.environment.now();
        let undecided: Vec<(Arc<PreparedPart>, bool)> = {
            let parts = self.local_rounds().parts.lock();
            let undecided = parts.values().filter(|part| !part.is_queued);
            undecided.map(|part| (Arc::clone(&part.replicated), part.overdue_at <= now)).collect()
        };
        let overdue = self.0.replica.with_within(Duration::ZERO, |machine| {
            let is_closed = |part: &PreparedPart| !machine.sessions().is_open(part.tag.session);
            undecided
                .into_iter()
                .filter(|(part, is_late)| *is_late || is_closed(part))
                .map(|(part, _)| part)
                .collect()
        });
        overdue.unwrap_or_default()
    }
}
