//! Runs the requests of an epoch on a thread of their own, because a script waits there for each of its calls.
//!
//! That thread and the coordinator's task take turns. So a simulation stays deterministic if its task blocks meanwhile.

use crate::shard::Shard;
use kvorum_cluster::{EpochId, Topology};
use kvorum_keyspace::cross_slot::{
    self, Account, Answers, Call, Participants, Progress, Request, Stop, Terms,
};
use kvorum_keyspace::{ArgVec, Command, Slot, Supervisor, argv};
use kvorum_raft::Environment;
use kvorum_replica::{Batch, ReplySink};
use std::ops::RangeInclusive;
use std::rc::Rc;
use std::sync::{Arc, mpsc};
use std::time::Duration;
use tokio::sync::Notify;
use tracing::error;

/// The requests of an epoch, and how they run.
pub(super) struct Execution {
    pub(super) epoch: EpochId,
    pub(super) tasks: Vec<Task>,
    pub(super) topology: Arc<Topology>,
    pub(super) is_long: bool,
    pub(super) script_limit: Duration,
    pub(super) memory: Account,
}

/// One command of a batch.
pub(super) struct Task {
    pub(super) batch: Arc<Batch>,
    pub(super) index: usize,
    pub(super) has_void_watch: bool,
    pub(super) predictable_calls: usize,
    /// Takes its reply.
    pub(super) draft: Box<dyn ReplySink>,
}

/// What the thread hands over when its turn ends.
pub(super) enum Turn {
    /// It waits for [`Executor::resume`].
    Calls(Vec<Call>),
    Done(Vec<Task>, Progress),
    Panicked,
}

/// The end of a round.
pub(super) struct Resumption {
    pub(super) answers: Answers,
    /// See [`Participants::is_full`].
    pub(super) is_full: bool,
}

/// The task's end. Dropping it interrupts the thread.
pub(super) struct Executor {
    turns: mpsc::Receiver<Turn>,
    has_turn: Arc<Notify>,
    resumptions: mpsc::Sender<Resumption>,
    is_simulated: bool,
}

/// The thread's end.
struct Remote {
    turns: mpsc::Sender<Turn>,
    has_turn: Arc<Notify>,
    resumptions: mpsc::Receiver<Resumption>,
    is_full: bool,
    shard: Shard,
    /// Without its tasks.
    execution: Execution,
}

impl Executor {
    /// Starts the tasks on the coordinator's replica.
    pub(super) fn start(environment: &Environment, shard: Shard, mut execution: Execution) -> Executor {
        let tasks = std::mem::take(&mut execution.tasks);
        let ((turn, turns), (resumption, resumptions)) = (mpsc::channel(), mpsc::channel());
        let has_turn = Arc::new(Notify::new());
        let remote = Remote {
            turns: turn,
            has_turn: Arc::clone(&has_turn),
            resumptions,
            is_full: false,
            shard,
            execution,
        };
        let seed = environment.draw();
        let is_simulated = environment.is_simulated();
        if is_simulated {
            // Paused time stands still while a blocking task of the runtime runs.
            let runtime = tokio::runtime::Handle::current();
            std::thread::spawn(move || {
                let _simulated_time = runtime.enter();
                remote.execute(tasks, seed);
            });
        } else {
            tokio::task::spawn_blocking(move || remote.execute(tasks, seed));
        }
        Executor { turns, has_turn, resumptions: resumption, is_simulated }
    }

    pub(super) async fn next(&mut self) -> Turn {
        if !self.is_simulated {
            // Each turn ends with exactly one notification.
            self.has_turn.notified().await;
        }
        self.turns.recv().unwrap_or(Turn::Panicked)
    }

    pub(super) fn resume(&self, resumption: Resumption) {
        let _ = self.resumptions.send(resumption);
    }
}

impl Remote {
    fn execute(mut self, mut tasks: Vec<Task>, seed: u64) {
        let argument_count =
            |task: &Task| argv::take_varint(&mut { task.batch.item(task.index).packed }).unwrap_or(0);
        let arguments = tasks.iter().map(argument_count).sum::<u64>() as usize;
        let progress = match self.execution.memory.hold(arguments * size_of::<&[u8]>()) {
            Ok(_arguments) => self.run_requests(&mut tasks, seed),
            Err(error) => Progress { completed: 0, stop: Some(Stop::Failed(error)) },
        };
        self.end_turn(Turn::Done(tasks, progress));
    }

    fn run_requests(&mut self, tasks: &mut [Task], seed: u64) -> Progress {
        let (home, now_ms) = self.shard.home_overlay();
        let _scratch = self.shard.epoch_scratch();
        let batches: Vec<(Arc<Batch>, usize)> =
            tasks.iter().map(|task| (Arc::clone(&task.batch), task.index)).collect();
        let unpacked = batches.iter().map(|(batch, index)| batch.item(*index).argv());
        let unpacked: Vec<ArgVec<'_>> =
            unpacked.map(|args| args.expect("a batch holds what it packed itself")).collect();
        let mut requests = Vec::with_capacity(tasks.len());
        for (task, args) in tasks.iter_mut().zip(&unpacked) {
            requests.push(Request {
                command: task.batch.command(task.index),
                args,
                has_void_watch: task.has_void_watch,
                touches: task.batch.touches(),
                predictable_calls: task.predictable_calls,
                out: &mut *task.draft,
            });
        }
        let Execution { topology, is_long, memory, .. } = &self.execution;
        let terms = Terms { now_ms, seed, level: topology.level, is_long: *is_long, memory: memory.clone() };
        cross_slot::run(&mut requests, &home, &terms, self)
    }

    fn end_turn(&self, turn: Turn) {
        let _ = self.turns.send(turn);
        self.has_turn.notify_one();
    }
}

impl Drop for Remote {
    fn drop(&mut self) {
        if std::thread::panicking() {
            error!("a cross-slot request has panicked; please report this bug");
            self.end_turn(Turn::Panicked);
        }
    }
}

impl Participants for Remote {
    fn run(&mut self, calls: Vec<Call>) -> Answers {
        self.end_turn(Turn::Calls(calls));
        let Ok(Resumption { answers, is_full }) = self.resumptions.recv() else {
            return Answers { list: Vec::new(), held: self.execution.memory.empty() };
        };
        self.is_full = is_full;
        answers
    }

    fn is_full(&self) -> bool {
        self.is_full
    }

    fn supervise(&mut self, command: &Command) -> Rc<Supervisor> {
        self.shard.supervise_in_epoch(command, self.execution.script_limit, self.execution.epoch.term)
    }

    fn slot_ranges(&self) -> Vec<RangeInclusive<Slot>> {
        let shards = &self.execution.topology.shards;
        let mut ranges: Vec<_> = shards.iter().flat_map(|shard| shard.slots.ranges()).collect();
        ranges.sort_unstable_by_key(|range| *range.start());
        ranges
    }
}
