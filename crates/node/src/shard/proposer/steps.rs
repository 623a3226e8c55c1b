//! Proposes the steps of slot migrations, and receives their requests to pause or throttle writes.
//!
//! Steps go through the proposer so that none comes between a script's execution and its entry. The migration
//! source limits their entries in flight; they do not count against the limit for clients.
//!
//! Sessions and the steps of cross-slot requests and rounds go the same way, so that this works during a pause and on a full disk.

use super::scheduler::Event;
use super::{ENTRY_BYTES, OVERHEAD_BYTES, Proposer};
use crate::shard::rounds::marks::Mark;
use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use kvorum_cluster::{EntryBuilder, EpochPart, Feature, FeatureLevel, SessionPart, SlotSet, Step};
use kvorum_raft::FutureSet;
use kvorum_raft::wal::Purpose;
use std::collections::VecDeque;
use std::future::pending;
use tokio::sync::{mpsc, oneshot};

/// The most entries in flight with steps of rounds. Further steps wait, and then share one.
const ROUND_ENTRIES: usize = 2;

/// A request to the proposer.
pub(crate) enum Control {
    /// Boxed, because the proposer moves this type whenever it waits.
    Propose(Box<Steps>),
    /// Shares its entry with others of its kind.
    Round(RoundSteps),
    Pause(Pause),
    /// Writes wait while the redo stream has reached this offset.
    LimitRedo(Option<u64>),
    /// Held batches may be free now.
    Wake,
}

impl From<Steps> for Control {
    fn from(steps: Steps) -> Control {
        Control::Propose(Box::new(steps))
    }
}

/// Steps for one entry.
pub(crate) struct Steps {
    /// Parts that open or close sessions.
    pub(crate) sessions: Vec<SessionPart<'static>>,
    /// Encoded parts of epochs.
    pub(crate) epoch_parts: Bytes,
    /// What they lock.
    pub(crate) locks: Option<LockedSlots>,
    pub(crate) rounds: Vec<RoundSteps>,
    pub(crate) steps: Vec<Step>,
    /// The data of the last one.
    pub(crate) piece: Bytes,
    /// Gets the index of the entry, when that is applied.
    pub(crate) applied: oneshot::Sender<Result<u64, StepError>>,
}

/// Steps of prepared rounds.
pub(crate) struct RoundSteps {
    /// Encoded.
    pub(crate) parts: Vec<u8>,
    /// Keeps later writes from being logged without a mark of their own, until the entry is applied.
    pub(crate) mark: Option<Mark>,
    pub(crate) applied: oneshot::Sender<Result<u64, StepError>>,
}

/// The slots of a `Lock`.
pub(crate) struct LockedSlots {
    pub(crate) slots: SlotSet,
    /// Otherwise they are added to a lock.
    pub(crate) is_new: bool,
}

impl Steps {
    /// An entry without parts.
    pub(crate) fn new(applied: oneshot::Sender<Result<u64, StepError>>) -> Steps {
        Steps {
            sessions: Vec::new(),
            epoch_parts: Bytes::new(),
            locks: None,
            rounds: Vec::new(),
            steps: Vec::new(),
            piece: Bytes::new(),
            applied,
        }
    }

    fn begins_lock(&self) -> bool {
        self.locks.as_ref().is_some_and(|locks| locks.is_new)
    }
}

/// Nothing but steps is proposed until `resumed` ends.
pub(crate) struct Pause {
    /// Told when no entry is in flight.
    pub(crate) drained: Option<oneshot::Sender<()>>,
    pub(crate) resumed: oneshot::Receiver<()>,
}

/// Why steps were not applied.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub(crate) enum StepError {
    /// Indefinite.
    #[error("the replica is not the leader, or a majority did not respond in time")]
    NotLeader,
    /// Definite.
    #[error("the servers of the target shard are out of disk space or memory")]
    Full,
}

/// The next thing that a slot migration needs from the proposer's task.
pub(super) enum MigrationInput {
    /// Propose these steps.
    Steps(Box<Steps>),
    /// Pass this event to the scheduler.
    Event(Event),
}

/// The proposer's end of the requests.
pub(super) struct Controls {
    requests: mpsc::UnboundedReceiver<Control>,
    pause: Option<Pause>,
    waiting: VecDeque<Box<Steps>>,
    rounds: VecDeque<RoundSteps>,
    /// Each resolves to whether it has steps of rounds.
    in_flight: FutureSet<BoxFuture<'static, bool>>,
    round_entries: usize,
}

impl Controls {
    pub(super) fn new(requests: mpsc::UnboundedReceiver<Control>) -> Controls {
        Controls {
            requests,
            pause: None,
            waiting: VecDeque::new(),
            rounds: VecDeque::new(),
            in_flight: FutureSet::default(),
            round_entries: 0,
        }
    }

    /// Proposes steps. Returns whether they are in flight.
    pub(super) async fn propose(&mut self, proposer: &Proposer, steps: Steps) -> bool {
        let has_rounds = !steps.rounds.is_empty();
        let Some(proposal) = proposer.propose_steps(steps).await else { return false };
        self.round_entries += usize::from(has_rounds);
        self.in_flight.push(proposal.map(move |()| has_rounds).boxed());
        true
    }

    /// One entry for the waiting steps of rounds.
    fn take_rounds(&mut self) -> Box<Steps> {
        let mut steps = Box::new(Steps::new(oneshot::channel().0));
        let mut bytes = 0;
        while bytes < ENTRY_BYTES
            && let Some(round) = self.rounds.pop_front()
        {
            bytes += round.parts.len();
            steps.rounds.push(round);
        }
        steps
    }

    /// Waits for the next input. With `holds_steps`, steps are queued instead of returned; with `holds_locks`, those
    /// that begin a lock. Cancel-safe.
    pub(super) async fn next(&mut self, holds_steps: bool, holds_locks: bool) -> MigrationInput {
        let is_due = |steps: &Steps| !(holds_steps || holds_locks && steps.begins_lock());
        if !self.waiting.is_empty()
            && let Some(steps) =
                self.waiting.iter().position(|steps| is_due(steps)).and_then(|n| self.waiting.remove(n))
        {
            return MigrationInput::Steps(steps);
        }
        // Requests that have already arrived may join the entry.
        if !self.rounds.is_empty()
            && !holds_steps
            && self.round_entries < ROUND_ENTRIES
            && self.requests.is_empty()
        {
            return MigrationInput::Steps(self.take_rounds());
        }
        let resumed = async {
            match &mut self.pause {
                Some(pause) => _ = (&mut pause.resumed).await,
                None => pending().await,
            }
        };
        let event = tokio::select! {
            biased;
            () = resumed => {
                self.pause = None;
                Event::Resumed
            }
            Some(has_rounds) = self.in_flight.next() => {
                self.round_entries -= usize::from(has_rounds);
                Event::MigrationEntryCompleted
            }
            Some(request) = self.requests.recv() => match request {
                Control::Propose(steps) => {
                    self.waiting.push_back(steps);
                    Event::Woken
                }
                Control::Round(steps) => {
                    self.rounds.push_back(steps);
                    Event::Woken
                }
                Control::Pause(pause) => {
                    self.pause = Some(pause);
                    Event::Paused
                }
                Control::LimitRedo(offset) => Event::RedoLimitChanged(offset),
                Control::Wake => Event::Woken,
            },
        };
        MigrationInput::Event(event)
    }

    /// Tells the migration that requested the pause that no write is in flight.
    pub(super) fn confirm_pause(&mut self) {
        if let Some(drained) = self.pause.as_mut().and_then(|pause| pause.drained.take()) {
            let _ = drained.send(());
        }
    }
}

impl Proposer {
    async fn propose_steps(&self, steps: Steps) -> Option<BoxFuture<'static, ()>> {
        let begins_lock = steps.begins_lock();
        let Steps { sessions, epoch_parts, locks, mut rounds, steps, piece, applied } = steps;
        if locks.is_some() && applied.is_closed() {
            return None;
        }
        let header = self.header();
        let feature = epoch_parts.first().copied().and_then(EpochPart::feature_of);
        let feature = if rounds.is_empty() { feature } else { Some(Feature::PreparedRounds) };
        let round_bytes: usize = rounds.iter().map(|round| round.parts.len()).sum();
        let is_full = || !self.may_grow() || self.is_out_of_memory();
        let refusal = if !self.replica.is_configured()
            || !self.leads()
            || !header.feature_level.supports(Feature::SlotMigration)
            || feature.is_some_and(|feature| !header.feature_level.supports(feature))
        {
            Some(StepError::NotLeader)
        } else {
            let has_no_space = self.wal.admit(Purpose::Upkeep, (piece.len() + round_bytes) as u64).is_err();
            (has_no_space || !piece.is_empty() && is_full()).then_some(StepError::Full)
        };
        if let Some(error) = refusal {
            report(applied, rounds, Err(error));
            return None;
        }
        let mut builder = EntryBuilder::with_capacity(
            header,
            4 * OVERHEAD_BYTES + piece.len() + epoch_parts.len() + round_bytes,
        );
        // A locked shard takes no configuration, and locks may follow each other without a gap.
        if let Some(configure) = begins_lock.then(|| self.missing_configuration()).flatten() {
            self.add_configuration(&mut builder, &configure);
        }
        builder.extend(&epoch_parts);
        for round in &mut rounds {
            builder.extend(&std::mem::take(&mut round.parts));
        }
        for part in sessions {
            builder.session(part);
        }
        for (n, step) in (1..).zip(&steps) {
            builder.step(step, if n == steps.len() { &piece } else { &[] });
        }
        let activations = steps.iter().filter(|step| matches!(step, Step::Activate { .. })).count() as u64;
        let activations = self.replica.memory.expect_activations(activations);
        let locks = locks.map(|locks| self.replica.epochs.expect_lock(locks.slots));
        let proposal = self.group.propose(builder.finish(), None).await;
        Some(Box::pin(async move {
            let outcome = async { proposal?.await }.await;
            drop((activations, locks));
            report(applied, rounds, outcome.map(|position| position.index).map_err(|_| StepError::NotLeader));
        }))
    }
}

fn report(
    applied: oneshot::Sender<Result<u64, StepError>>,
    rounds: Vec<RoundSteps>,
    outcome: Result<u64, StepError>,
) {
    let _ = applied.send(outcome);
    for RoundSteps { mark, applied, .. } in rounds {
        drop(mark);
        let _ = applied.send(outcome);
    }
}
