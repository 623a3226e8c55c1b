//! Decides which cross-slot requests run, where their calls go, and whether they commit. It is a synchronous state
//! machine: [`Coordinator::on_event`] returns [`Action`]s, and the [task](super::task) reports their results.
//!
//! The [`queue`] chooses the requests of each [`epoch`]. Its [`ledger`] has the locks, calls and [`effects`] of each
//! shard, and [`staging`] sends the effects of a long request ahead of its commit. Between epochs, it decides
//! prepared [`rounds`].
//!
//! Invariants, each of which is asserted:
//! - One epoch runs at a time, and a long one has one request.
//! - No round is decided during an epoch, and an epoch locks no shard that has yet to run a decided round.
//! - A call runs only on locked slots, and effects go only to the lock that they were tried under.
//! - A request is refused only before its commit is proposed.
//! - A long request commits only when each shard with effects has acknowledged its last piece.
//! - Calls, answers and effects have a reservation.

mod effects;
mod epoch;
mod ledger;
mod queue;
mod rounds;
mod staging;

use super::executor::{Execution, Resumption, Turn};
use crate::shard::epochs::{QueuedBatch, QueuedRound};
use crate::shard::proposer::submission::SubmitError;
use bytes::Bytes;
use epoch::Epoch;
use kvorum_cluster::{Delivery, EpochId, PartId, RunQueue, ShardId, SlotSet, Topology};
use kvorum_keyspace::Slot;
use kvorum_keyspace::cross_slot::Account;
use kvorum_proto::admin as rpc;
use queue::Queue;
use rounds::Rounds;
pub(super) use rounds::WaitingRound;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// An outbox is cleaned after this time without an epoch. A follower that has one checks as often whether it leads.
const IDLE_INTERVAL: Duration = Duration::from_millis(100);
/// A shard has this long to take a lock, beside four usual rounds.
const ROUND_TIMEOUT: Duration = Duration::from_millis(100);
/// The most time that a slow shard gets for that. It is shorter than the default hold time of endpoints.
const LONGEST_ROUND: Duration = Duration::from_secs(3);

/// Something that has happened.
pub(super) enum Event {
    Arrived(Vec<QueuedBatch>),
    /// The [deadline](Coordinator::deadline) has come, or the replica's state may have changed.
    Woken,
    /// After [`Action::Enter`]. With a claim, no long script can delay the commit.
    Entered {
        has_claim: bool,
    },
    /// After [`Action::Execute`] or [`Action::Resume`].
    Executed(Turn),
    /// After [`Action::Send`]; `None` if the shard has not answered.
    Replied(ShardId, Option<rpc::EpochReply>),
    /// After [`Action::Commit`] or [`Action::Confirm`].
    Decided(Decision),
    /// After [`Action::Deliver`]: the shard can take the next lock.
    Settled {
        term: u64,
        shard: ShardId,
        took: Duration,
    },
    RoundsArrived(Vec<QueuedRound>),
    /// After [`Action::Decide`]. It has its rounds if the log could not take them, and is empty otherwise.
    RoundsDecided(Vec<WaitingRound>),
    /// After [`Action::Run`], whose last part was `last`.
    Ran {
        term: u64,
        shard: ShardId,
        last: PartId,
        has_run: bool,
    },
}

/// Something that the task has to do. None of them makes it wait before the next.
pub(super) enum Action {
    /// Send the replies to the first commands of a batch.
    Answer(QueuedBatch, usize),
    Fail(QueuedBatch, SubmitError),
    /// Wait for the end of a pause, and keep the next one from beginning until [`Action::Leave`].
    Enter,
    /// Start the executor. From now on, participants must keep the epoch's locks.
    Execute(Execution),
    Resume(Resumption),
    Send(Message),
    /// Stop waiting for the replies to all messages.
    CancelMessages,
    /// Log this `Commit`.
    Commit(EpochId, Bytes),
    /// Make sure that this replica still leads in the epoch's term.
    Confirm(EpochId),
    /// The epoch is decided, so participants may abort the locks that the outbox does not name.
    Resolve,
    /// Repeat a `Finish` until its shard is ready, at most until the term ends.
    Deliver {
        term: u64,
        delivery: Delivery<'static>,
        timeout: Duration,
    },
    /// `None` if no epoch has run.
    Leave(Option<Summary>),
    /// Remove from the outbox what its shards have applied.
    Forget,
    /// Log a `Decide` for each of these. `version` is that of a topology with all their shards.
    Decide {
        version: u64,
        rounds: Vec<WaitingRound>,
    },
    /// Tell a round's endpoint that it will never be decided.
    Return(QueuedRound),
    /// Send a shard its queue, once.
    Run {
        term: u64,
        shard: ShardId,
        version: u64,
        parts: Vec<PartId>,
    },
    /// Note that a shard has run its queue up to this part, which may therefore be forgotten.
    Delivered {
        shard: ShardId,
        last: PartId,
    },
}

/// A request to a participant.
pub(super) struct Message {
    pub(super) shard: ShardId,
    pub(super) route: Route,
    pub(super) request: rpc::EpochRequest,
}

/// Which replica gets a message, and how long its reply may take.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Route {
    ThisServer,
    Leader(Duration),
    /// The leader, for as long as it is alive and keeps its term.
    LivingLeader,
    /// Any leader, because the message may be repeated.
    AnyLeader,
}

/// Whether the replies of an epoch count.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Decision {
    Committed,
    /// They are true, and nothing had to be logged.
    Confirmed,
    Aborted,
    /// Another leader knows.
    Unknown,
}

pub(super) use crate::shard::epochs::EpochSummary as Summary;

/// What the coordinator asks about its replica and its server.
pub(super) trait ReplicaView {
    /// The term in which the replica leads, once it has applied an entry of it.
    fn leading_term(&self) -> Option<u64>;
    /// Whether it serves clients as that leader.
    fn serves(&self) -> bool;
    /// `None` unless the replica owns slot 0.
    fn topology(&self) -> Option<Arc<Topology>>;
    fn has_outbox(&self) -> bool;
    fn outbox(&self) -> Vec<Delivery<'static>>;
    fn run_queues(&self) -> BTreeMap<ShardId, RunQueue>;
    /// The time of the wall clocks of the shard's majority.
    fn wall_ms(&self) -> u64;
    /// A new account in the server's pool.
    fn memory(&self) -> Account;
    /// Whether this server has the leader of a shard.
    fn leads(&self, shard: ShardId) -> bool;
    /// Whether this server has a replica of a shard that has applied exactly this lock.
    fn has_locked(&self, shard: ShardId, lock: (EpochId, u64), slots: &SlotSet) -> bool;
}

/// The replica that coordinates, and its settings.
#[derive(Clone, Copy)]
pub(super) struct Home {
    pub(super) shard: ShardId,
    pub(super) group: u64,
    /// The size of staged pieces. A request that is larger, or has larger effects, is long.
    pub(super) piece_bytes: usize,
}

/// What handling one event needs.
struct Step<'a> {
    now: Instant,
    view: &'a dyn ReplicaView,
    actions: Vec<Action>,
}

/// What a coordinator has learned in its term.
struct Term {
    number: u64,
    epochs: u64,
    /// The shards that have a `Finish` on its way. No epoch uses them.
    unsettled: BTreeSet<ShardId>,
    /// The shards that have not run a decided round in time. No epoch uses them either.
    lagging: BTreeSet<ShardId>,
    /// How long a round may take on the shards whose last deliveries were slow, for example behind long scripts.
    slow_shards: BTreeMap<ShardId, Duration>,
    /// A moving average of the time that locking takes, and about the least of the recent times.
    usual_round: Duration,
    fast_round: Duration,
    /// Slots that a migration has taken from their owner in the topology, and until when they are left alone.
    unowned: Option<(SlotSet, Instant)>,
}

impl Term {
    fn round_timeout(&self) -> Duration {
        ROUND_TIMEOUT + 4 * self.usual_round
    }

    fn timeout_of(&self, shard: ShardId) -> Duration {
        self.round_timeout().max(self.slow_shards.get(&shard).copied().unwrap_or_default())
    }

    /// Whether an epoch may lock a slot.
    fn is_ready(&self, topology: &Topology, slot: Slot) -> bool {
        let is_unowned = self.unowned.as_ref().is_some_and(|(slots, _)| slots.contains(slot));
        let is_settled = |shard: ShardId| !self.unsettled.contains(&shard) && !self.lagging.contains(&shard);
        !is_unowned && topology.shard_of_slot(slot).is_some_and(|shard| is_settled(shard.id))
    }

    fn record_round(&mut self, took: Duration) {
        /// So that the estimate can rise from 0.
        const LEAST_RISE: Duration = Duration::from_micros(100);
        self.usual_round = (7 * self.usual_round + took) / 8;
        self.fast_round = took.min(self.fast_round + self.fast_round / 8 + LEAST_RISE);
    }

    fn deliver(&mut self, delivery: Delivery<'static>, step: &mut Step<'_>) {
        self.unsettled.insert(delivery.shard);
        step.actions.push(Action::Deliver { term: self.number, delivery, timeout: 4 * self.round_timeout() });
    }

    fn settle(&mut self, shard: ShardId, took: Duration) {
        self.unsettled.remove(&shard);
        let earlier = self.slow_shards.remove(&shard).unwrap_or_default();
        if took > ROUND_TIMEOUT {
            self.slow_shards.insert(shard, LONGEST_ROUND.min(earlier + 2 * took));
        }
    }
}

enum Activity {
    Idle,
    Entering,
    Running(Box<Epoch>),
}

pub(super) struct Coordinator {
    home: Home,
    queue: Queue,
    rounds: Rounds,
    /// `None` while the replica does not lead. A running epoch keeps its term.
    term: Option<Term>,
    activity: Activity,
    /// When an idle replica with an outbox looks at it again.
    idle_at: Option<Instant>,
}

impl Coordinator {
    pub(super) fn new(home: Home) -> Coordinator {
        Coordinator {
            home,
            queue: Queue::default(),
            rounds: Rounds::default(),
            term: None,
            activity: Activity::Idle,
            idle_at: None,
        }
    }

    /// The number of further batches that it takes now.
    pub(super) fn room(&self) -> usize {
        self.queue.room()
    }

    /// The same for rounds.
    pub(super) fn room_for_rounds(&self) -> usize {
        self.rounds.room()
    }

    /// When it needs [`Event::Woken`].
    pub(super) fn deadline(&self) -> Option<Instant> {
        let own = match &self.activity {
            Activity::Running(epoch) => epoch.deadline(),
            Activity::Entering => None,
            Activity::Idle => self.term.as_ref().and_then(|term| Some(term.unowned.as_ref()?.1)),
        };
        let wants_epoch = matches!(self.activity, Activity::Idle) && !self.queue.is_empty();
        let for_rounds = self.term.as_ref().and_then(|term| self.rounds.deadline(term, wants_epoch));
        [own, for_rounds, self.idle_at, self.queue.deadline()].into_iter().flatten().min()
    }

    pub(super) fn on_event(&mut self, event: Event, now: Instant, view: &dyn ReplicaView) -> Vec<Action> {
        let step = &mut Step { now, view, actions: Vec::new() };
        match event {
            Event::Arrived(batches) => self.queue.add(batches, self.home, now),
            Event::Woken => {}
            Event::Entered { has_claim } => self.begin_epoch(has_claim, step),
            Event::Executed(turn) => {
                let (epoch, term) = self.running();
                epoch.on_turn(turn, term, step);
            }
            Event::Replied(shard, reply) => {
                let (epoch, term) = self.running();
                epoch.on_reply(shard, reply, term, step);
            }
            Event::Decided(decision) => {
                let (epoch, term) = self.running();
                epoch.on_decision(decision, term, step);
            }
            Event::Settled { term, shard, took } => {
                if let Some(current) = self.term.as_mut().filter(|current| current.number == term) {
                    current.settle(shard, took);
                }
            }
            Event::RoundsArrived(rounds) => self.rounds.add(rounds, now),
            Event::RoundsDecided(unlogged) => {
                assert!(
                    matches!(self.activity, Activity::Idle) || is_seeded_bug(),
                    "a round was decided during an epoch"
                );
                self.rounds.on_decided(unlogged, self.term.is_some(), step);
            }
            Event::Ran { term, shard, last, has_run } => {
                if self.term.as_ref().is_some_and(|current| current.number == term) {
                    self.rounds.on_ran(shard, last, has_run, step);
                }
            }
        }
        self.advance(step);
        std::mem::take(&mut step.actions)
    }

    fn running(&mut self) -> (&mut Epoch, &mut Term) {
        match (&mut self.activity, &mut self.term) {
            (Activity::Running(epoch), Some(term)) => (epoch, term),
            _ => unreachable!("only a running epoch waits for a result"),
        }
    }

    /// Does what time and the last event have made due.
    fn advance(&mut self, step: &mut Step<'_>) {
        if let (Activity::Running(epoch), Some(term)) = (&mut self.activity, &mut self.term) {
            let is_over = epoch.advance(term, step);
            if is_over && epoch.is_long() {
                self.queue.owe_attempts();
            }
            self.queue.put_back(epoch.take_unanswered(), step.now);
            if is_over {
                step.actions.push(Action::Leave(Some(epoch.summary(step.now))));
                self.activity = Activity::Idle;
                self.rounds.owe_decisions();
            }
        }
        self.queue.return_overdue(step);
        if matches!(self.activity, Activity::Idle) {
            self.follow_term(step);
        }
        self.advance_rounds(step);
        if !matches!(self.activity, Activity::Idle) {
            self.idle_at = None;
            return;
        }
        if let Some(term) = &mut self.term {
            term.lagging = self.rounds.lagging(term, step.now);
        }
        let topology = self.topology_for_batches(step);
        if let Some(term) = &self.term {
            let wants_epoch = topology.is_some_and(|it| self.queue.has_ready(self.home, term, &it, step.now));
            self.rounds.decide(wants_epoch, step);
            if wants_epoch && !self.rounds.precede_epoch(term) {
                self.activity = Activity::Entering;
                self.idle_at = None;
                return step.actions.push(Action::Enter);
            }
        }
        if self.idle_at.take_if(|at| *at <= step.now).is_some() && self.term.is_some() {
            step.actions.push(Action::Forget);
        }
        self.idle_at = step.view.has_outbox().then(|| self.idle_at.unwrap_or(step.now + IDLE_INTERVAL));
    }

    fn advance_rounds(&mut self, step: &mut Step<'_>) {
        let is_long = matches!(&self.activity, Activity::Running(epoch) if epoch.is_long());
        if is_long || self.term.is_none() {
            self.rounds.return_all(step);
        }
        if let Some(term) = &self.term {
            self.rounds.advance(term, step);
        }
    }

    /// Drops the state of an earlier term. A new term begins with the deliveries that earlier leaders have left.
    fn follow_term(&mut self, step: &mut Step<'_>) {
        let leading = step.view.leading_term();
        if self.term.take_if(|term| Some(term.number) != leading).is_some() {
            self.rounds.end_term();
        }
        if let Some(term) = &mut self.term {
            term.unowned.take_if(|(_, until)| *until <= step.now);
        } else if let Some(number) = leading.filter(|_| step.view.serves()) {
            let term = self.term.insert(Term {
                number,
                epochs: 0,
                unsettled: BTreeSet::new(),
                lagging: BTreeSet::new(),
                slow_shards: BTreeMap::new(),
                usual_round: Duration::ZERO,
                fast_round: Duration::ZERO,
                unowned: None,
            });
            for delivery in step.view.outbox() {
                term.deliver(delivery, step);
            }
            self.rounds.begin_term(step);
        }
    }

    /// `None` if no batch waits. If this replica does not coordinate, all are returned.
    fn topology_for_batches(&mut self, step: &mut Step<'_>) -> Option<Arc<Topology>> {
        if self.queue.is_empty() {
            return None;
        }
        let topology = step.view.topology().filter(|_| self.term.is_some());
        if topology.is_none() {
            self.queue.return_all(step);
        }
        topology
    }

    fn begin_epoch(&mut self, has_claim: bool, step: &mut Step<'_>) {
        assert!(matches!(self.activity, Activity::Entering), "an epoch would begin beside another one");
        self.activity = Activity::Idle;
        self.follow_term(step);
        let topology = self.topology_for_batches(step);
        let (Some(topology), Some(term)) = (topology, &mut self.term) else {
            return step.actions.push(Action::Leave(None));
        };
        // A new term may have brought queues.
        if self.rounds.precede_epoch(term) {
            return step.actions.push(Action::Leave(None));
        }
        let jobs = self.queue.choose(self.home, term, &topology, step);
        if jobs.is_empty() {
            return step.actions.push(Action::Leave(None));
        }
        term.epochs += 1;
        let epoch = Epoch::begin(self.home, term, topology, jobs, has_claim, step);
        self.activity = Activity::Running(Box::new(epoch));
    }
}

/// Whether the simulation has switched on the bug that the history's check has to find.
fn is_seeded_bug() -> bool {
    #[cfg(feature = "bugs")]
    return kvorum_bugs::has(kvorum_bugs::Bug::EpochOvertakesRounds);
    #[cfg(not(feature = "bugs"))]
    false
}
