//! Runs the requests of an epoch on a thread of their own, because a script waits there for each of its calls.
//!
//! That thread and the coordinator's task take turns. So a simulation stays deterministic if its task blocks meanwhile.

use crate::shard::Shard;
use crate::shard::batch::ReplySink;
use kvorum_keyspace::cross_slot::{self, Answer, Call, Interrupted, Participants, Progress, Request};
use kvorum_keyspace::{ArgVec, Command, Supervisor, argv};
use kvorum_raft::Environment;
use std::rc::Rc;
use std::sync::{Arc, mpsc};
use std::time::Duration;
use tokio::sync::Notify;

/// One command of a batch.
pub(super) struct Task {
    pub(super) command: &'static Command,
    pub(super) packed: Vec<u8>,
    pub(super) has_void_watch: bool,
    pub(super) touches: bool,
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

/// The answers to a round, and whether the epoch is full.
type Resumption = (Result<Vec<Answer>, Interrupted>, bool);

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
    term: u64,
    script_limit: Duration,
}

impl Executor {
    /// Starts the tasks on the coordinator of `term`.
    pub(super) fn start(
        environment: &Environment,
        (shard, term): (&Shard, u64),
        script_limit: Duration,
        tasks: Vec<Task>,
    ) -> Executor {
        let ((turn, turns), (resumption, resumptions)) = (mpsc::channel(), mpsc::channel());
        let has_turn = Arc::new(Notify::new());
        let remote = Remote {
            turns: turn,
            has_turn: Arc::clone(&has_turn),
            resumptions,
            is_full: false,
            shard: shard.clone(),
            term,
            script_limit,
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

    pub(super) fn resume(&self, answers: Result<Vec<Answer>, Interrupted>, is_full: bool) {
        let _ = self.resumptions.send((answers, is_full));
    }
}

impl Remote {
    fn execute(mut self, mut tasks: Vec<Task>, seed: u64) {
        let progress = {
            let (home, now_ms) = self.shard.home_overlay();
            let _scratch = self.shard.epoch_scratch();
            let mut unpacked: Vec<(ArgVec<'_>, _)> = Vec::with_capacity(tasks.len());
            for Task { command, packed, has_void_watch, touches, draft } in &mut tasks {
                let args = argv::unpack(&mut &packed[..]).expect("a batch holds what it packed itself");
                unpacked.push((args, (*command, *has_void_watch, *touches, &mut **draft)));
            }
            let mut requests: Vec<Request<'_>> = Vec::with_capacity(unpacked.len());
            for (args, (command, has_void_watch, touches, out)) in &mut unpacked {
                requests.push(Request {
                    command,
                    args,
                    has_void_watch: *has_void_watch,
                    touches: *touches,
                    out: &mut **out,
                });
            }
            cross_slot::run(&mut requests, &home, (now_ms, seed), &mut self)
        };
        self.end_turn(Turn::Done(tasks, progress));
    }

    fn end_turn(&self, turn: Turn) {
        let _ = self.turns.send(turn);
        self.has_turn.notify_one();
    }
}

impl Drop for Remote {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.end_turn(Turn::Panicked);
        }
    }
}

impl Participants for Remote {
    fn run(&mut self, calls: Vec<Call>) -> Result<Vec<Answer>, Interrupted> {
        self.end_turn(Turn::Calls(calls));
        let (answers, is_full) = self.resumptions.recv().map_err(|_| Interrupted)?;
        self.is_full = is_full;
        answers
    }

    fn is_full(&self) -> bool {
        self.is_full
    }

    fn supervise(&mut self, command: &Command) -> Rc<Supervisor> {
        self.shard.supervise_in_epoch(command, self.script_limit, self.term)
    }
}
