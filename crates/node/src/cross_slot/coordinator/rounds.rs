//! Gives prepared rounds their places in the order, and sends each shard its queue until it has run the parts.
//!
//! Rounds and epochs take turns. An epoch begins when the shards have run what was decided, and no round is decided
//! while it runs. A shard that takes too long for that is left out of the epoch instead.

use super::{Action, Step, Term};
use crate::shard::epochs::QueuedRound;
use kvorum_cluster::{PartId, ShardId};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;
use tokio::time::Instant;

/// A round is returned after waiting this long, beside eight usual rounds of an epoch.
const DECISION_WAIT: Duration = Duration::from_millis(50);
/// The pause before rounds are offered to the log again, while it is paused or a script keeps it busy.
const LOG_RETRY: Duration = Duration::from_millis(2);
/// The pause before a shard that has not run its queue gets it again.
const DELIVERY_RETRY: Duration = Duration::from_millis(20);
/// The most messages on their way to one shard.
const DELIVERIES: usize = 3;
/// The most rounds beside those in the inbox.
const WAITING_ROUNDS: usize = 4096;

/// The undecided rounds, and the decided ones that some shard has yet to run.
#[derive(Default)]
pub(super) struct Rounds {
    /// In the order of their arrival.
    waiting: Vec<WaitingRound>,
    /// The number of [`Action::Decide`]s without a result.
    deciding: usize,
    retry_at: Option<Instant>,
    /// The waiting rounds have sat out an epoch, so they precede the next one.
    is_owed: bool,
    queues: BTreeMap<ShardId, Queue>,
}

pub(in crate::cross_slot) struct WaitingRound {
    pub(in crate::cross_slot) queued: QueuedRound,
    arrived: Instant,
}

/// What one shard has not acknowledged.
#[derive(Default)]
struct Queue {
    /// See [`RunQueue::version`](kvorum_cluster::RunQueue::version).
    version: u64,
    /// Each with the time at which it was queued.
    parts: VecDeque<(PartId, Instant)>,
    /// The last part that this term has taken from the replicated queue.
    last_known: Option<PartId>,
    /// Whether it has a part that no message in flight names.
    has_unsent: bool,
    in_flight: usize,
    retry_at: Option<Instant>,
}

impl Rounds {
    pub(super) fn room(&self) -> usize {
        WAITING_ROUNDS.saturating_sub(self.waiting.len())
    }

    pub(super) fn add(&mut self, rounds: Vec<QueuedRound>, now: Instant) {
        self.waiting.extend(rounds.into_iter().map(|queued| WaitingRound { queued, arrived: now }));
    }

    /// When [`advance`](Self::advance) has something to do. With `wants_epoch`, that includes giving up on a shard.
    pub(super) fn deadline(&self, term: &Term, wants_epoch: bool) -> Option<Instant> {
        let returned_at = self.waiting.first().map(|round| round.arrived + longest_wait(term));
        let retries = self.queues.values().filter_map(|queue| queue.retry_at);
        let awaited = self.queues.iter().filter(|(shard, _)| wants_epoch && !term.lagging.contains(shard));
        let lags = awaited.filter_map(|(_, queue)| Some(queue.parts.front()?.1 + term.round_timeout()));
        returned_at.into_iter().chain(self.retry_at).chain(retries).chain(lags).min()
    }

    /// A new term begins with the queues that earlier leaders have left.
    pub(super) fn begin_term(&mut self, step: &mut Step<'_>) {
        self.queues.clear();
        self.follow_queues(step);
    }

    pub(super) fn end_term(&mut self) {
        self.queues.clear();
    }

    /// An epoch has ended.
    pub(super) fn owe_decisions(&mut self) {
        self.is_owed = !self.waiting.is_empty();
    }

    /// Whether the next epoch has to wait for rounds.
    pub(super) fn precede_epoch(&self, term: &Term) -> bool {
        #[cfg(feature = "bugs")]
        if kvorum_bugs::has(kvorum_bugs::Bug::EpochOvertakesRounds) {
            return false;
        }
        let is_awaited =
            |(shard, queue): (&ShardId, &Queue)| !queue.parts.is_empty() && !term.lagging.contains(shard);
        self.deciding > 0 || self.queues.iter().any(is_awaited)
    }

    /// The shards that have had a decided part for too long.
    pub(super) fn lagging(&self, term: &Term, now: Instant) -> BTreeSet<ShardId> {
        let lags = |queue: &Queue| {
            queue.parts.front().is_some_and(|(_, since)| *since + term.round_timeout() <= now)
        };
        self.queues.iter().filter(|(_, queue)| lags(queue)).map(|(shard, _)| *shard).collect()
    }

    /// Logs the waiting rounds. No epoch may be running.
    pub(super) fn decide(&mut self, wants_epoch: bool, step: &mut Step<'_>) {
        let is_owed = std::mem::take(&mut self.is_owed);
        if self.waiting.is_empty() || self.retry_at.is_some() || wants_epoch && !is_owed {
            return;
        }
        let Some(topology) = step.view.topology() else { return self.return_all(step) };
        let is_known =
            |round: &WaitingRound| round.queued.parts.iter().all(|part| topology.shard(part.shard).is_some());
        let (known, unknown): (Vec<_>, Vec<_>) = self.waiting.drain(..).partition(is_known);
        step.actions.extend(unknown.into_iter().map(|round| Action::Return(round.queued)));
        if !known.is_empty() {
            self.deciding += 1;
            step.actions.push(Action::Decide { version: topology.version, rounds: known });
        }
    }

    /// The result of [`Action::Decide`]. `unlogged` are its rounds if the log could not take them.
    pub(super) fn on_decided(&mut self, unlogged: Vec<WaitingRound>, leads: bool, step: &mut Step<'_>) {
        assert!(self.deciding > 0, "rounds were decided twice");
        self.deciding -= 1;
        if !unlogged.is_empty() {
            self.retry_at = Some(step.now + LOG_RETRY);
            self.waiting.splice(..0, unlogged);
        } else if leads {
            self.follow_queues(step);
        }
    }

    /// Takes the parts that the replicated queues have gained.
    fn follow_queues(&mut self, step: &Step<'_>) {
        for (shard, replicated) in step.view.run_queues() {
            let queue = self.queues.entry(shard).or_default();
            let known = replicated
                .parts
                .iter()
                .rposition(|id| Some(*id) == queue.last_known)
                .map_or(0, |last| last + 1);
            queue.version = replicated.version;
            for id in &replicated.parts[known..] {
                queue.parts.push_back((*id, step.now));
                queue.last_known = Some(*id);
                queue.has_unsent = true;
            }
        }
    }

    /// The result of [`Action::Run`] in the current term.
    pub(super) fn on_ran(&mut self, shard: ShardId, last: PartId, has_run: bool, step: &mut Step<'_>) {
        let Some(queue) = self.queues.get_mut(&shard) else { return };
        assert!(queue.in_flight > 0, "a shard has answered a message that it never got");
        queue.in_flight -= 1;
        let Some(position) = queue.parts.iter().position(|(id, _)| *id == last) else { return };
        if has_run {
            queue.parts.drain(..=position);
            step.actions.push(Action::Delivered { shard, last });
        } else {
            queue.has_unsent = true;
            queue.retry_at = Some(step.now + DELIVERY_RETRY);
        }
    }

    /// Returns the rounds that have waited too long, and sends the queues that are due.
    pub(super) fn advance(&mut self, term: &Term, step: &mut Step<'_>) {
        let now = step.now;
        self.retry_at.take_if(|at| *at <= now);
        let overdue = self.waiting.extract_if(.., |round| round.arrived + longest_wait(term) <= now);
        step.actions.extend(overdue.map(|round| Action::Return(round.queued)));
        for (shard, queue) in &mut self.queues {
            queue.retry_at.take_if(|at| *at <= now);
            if queue.has_unsent
                && !queue.parts.is_empty()
                && queue.retry_at.is_none()
                && queue.in_flight < DELIVERIES
            {
                queue.has_unsent = false;
                queue.in_flight += 1;
                let parts = queue.parts.iter().map(|(id, _)| *id).collect();
                step.actions.push(Action::Run {
                    term: term.number,
                    shard: *shard,
                    version: queue.version,
                    parts,
                });
            }
        }
    }

    /// Their endpoints run them as waves.
    pub(super) fn return_all(&mut self, step: &mut Step<'_>) {
        step.actions.extend(self.waiting.drain(..).map(|round| Action::Return(round.queued)));
    }
}

fn longest_wait(term: &Term) -> Duration {
    DECISION_WAIT + 8 * term.usual_round
}
