//! Keeps the unanswered requests of a connection in order. The pipeline does no I/O and runs no command.
//!
//! ```text
//! request -> open batch -> Running -> Done -> reply
//!    |           ^            |
//!    |           |            v
//!    +-----> deferred <--- Returned -> Overtaken -> error reply
//! ```
//!
//! Commands that travel over links form a *round* instead of batches. Rounds precede everything
//! else. Requests are handled while one runs only if the next round may be sent behind it.
//!
//! Everything in the queue precedes the open batch and the deferred entries. Debug builds assert that:
//! - No batch is open while entries are deferred.
//! - Nothing enters the queue ahead of an open batch or a deferred entry.
//! - The in-flight counters match the running entries of the queue.

#[cfg(test)]
mod tests;

use super::batch::interleaved::Interleaved;
use super::batch::{BatchOptions, Observer, Open, Running, Work};
use super::rounds::round::{Round, RoundState};
use crate::command::DeferredReply;
use crate::executor::CommandRuns;
use crate::port::outcome::BatchOutcome;
use crate::route::Destination;
use kvorum_keyspace::Flags;
use kvorum_replica::Batch;
use std::collections::{VecDeque, vec_deque};
use std::task::Context;
use std::time::Instant;

/// No new request is handled while this many batches are in flight.
pub(super) const BATCHES_IN_FLIGHT: usize = 16;
/// The same for rounds.
const ROUNDS_IN_FLIGHT: usize = 16;
/// No new request is handled while the queue has this many entries.
const QUEUE_LENGTH: usize = 64;
/// Consecutive replies of the session share a sink up to this size.
const SHARED_SINK_BYTES: usize = 16 * 1024;

/// The requests of one connection whose replies are not in its output buffer yet.
pub(super) struct Pipeline {
    /// The oldest round, which delivers its replies.
    round: Option<Box<Round>>,
    /// The rounds behind it. All but the last have started.
    later_rounds: VecDeque<Box<Round>>,
    /// Whether another round may begin behind the last one, once that has started.
    has_room_for_round: bool,
    /// The batch that is being filled.
    open: Option<Open>,
    queue: VecDeque<Dispatched>,
    batches_in_flight: usize,
    bytes_in_flight: usize,
    deferred: VecDeque<Deferred>,
    /// When the first deferred request arrived.
    deferred_since: Instant,
    order: WriteOrder,
}

/// An entry of the queue: a request or batch whose position among the replies is fixed.
pub(super) enum Dispatched {
    /// The outcome is pending.
    Running(Running),
    /// Holds the position of an entry whose outcome is being processed.
    Settling,
    Done {
        out: Box<BatchOutcome>,
        /// Whether these are the replies of a batch that ran or may have run.
        ran: bool,
    },
    /// The batch found no leader, and none of its commands ran.
    Returned { batch: Batch, between: Interleaved, options: BatchOptions, arrived: Instant },
    /// A returned batch that must fail, because a later batch has run.
    Overtaken { batch: Batch, between: Interleaved, options: BatchOptions },
    /// Runs when it reaches the front of the queue.
    Observer(Observer),
}

/// An entry that waits until the queue is empty.
pub(super) enum Deferred {
    /// A batch to route, possibly not for the first time.
    Batch { batch: Batch, between: Interleaved, options: BatchOptions },
    /// A request to handle again.
    Request { args: Vec<Vec<u8>>, muted: bool },
    /// An observer behind another deferred entry.
    Observer(Observer),
    /// A finished reply behind another deferred entry.
    Reply(Box<BatchOutcome>),
}

/// Whether a write that was answered with `UNKNOWN` may still run.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum WriteOrder {
    /// There is no such write.
    Settled,
    /// It may be in the log, so the next write must go through the log behind it.
    InLog,
    /// It may still be on its way to the leader, so no later write can be ordered behind it.
    Lost,
}

impl Pipeline {
    pub(super) fn new(now: Instant) -> Pipeline {
        Pipeline {
            round: None,
            later_rounds: VecDeque::new(),
            has_room_for_round: false,
            open: None,
            queue: VecDeque::new(),
            batches_in_flight: 0,
            bytes_in_flight: 0,
            deferred: VecDeque::new(),
            deferred_since: now,
            order: WriteOrder::Settled,
        }
    }

    /// Whether all requests are answered.
    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.round.is_none() && self.open.is_none() && self.queue.is_empty() && self.deferred.is_empty()
    }

    pub(super) fn accepts_requests(&self) -> bool {
        !self.ends_with_barrier()
            && self.deferred.is_empty()
            && self.batches_in_flight < BATCHES_IN_FLIGHT
            && self.queue.len() < QUEUE_LENGTH
    }

    /// Frees the queue's memory while the connection is idle.
    pub(super) fn release_memory(&mut self) {
        debug_assert!(self.is_empty(), "requests are pending");
        self.queue = VecDeque::new();
        self.later_rounds = VecDeque::new();
    }

    /// Appends replies that the session produced.
    pub(super) fn push_reply(&mut self, out: Box<BatchOutcome>) {
        if self.deferred.is_empty() {
            self.push(Dispatched::Done { out, ran: false });
        } else {
            self.deferred.push_back(Deferred::Reply(out));
        }
    }

    /// Appends a command that runs once all earlier requests are answered.
    pub(super) fn push_observer(&mut self, observer: Observer) {
        if self.deferred.is_empty() {
            self.push(Dispatched::Observer(observer));
        } else {
            self.deferred.push_back(Deferred::Observer(observer));
        }
    }

    /// The sink at the end of the pipeline, if it can take another reply of the session.
    pub(super) fn last_sink_mut(&mut self) -> Option<&mut BatchOutcome> {
        let Some(Dispatched::Done { out, ran: false }) = self.queue.back_mut() else { return None };
        let is_last = self.open.is_none() && self.deferred.is_empty();
        (is_last && out.bytes().len() < SHARED_SINK_BYTES).then_some(&mut **out)
    }
}

/// The rounds.
impl Pipeline {
    /// The oldest one.
    pub(super) fn round(&self) -> Option<&Round> {
        self.round.as_deref()
    }

    pub(super) fn round_mut(&mut self) -> Option<&mut Round> {
        self.round.as_deref_mut()
    }

    /// Oldest first.
    #[inline]
    pub(super) fn rounds(&self) -> impl Iterator<Item = &Round> {
        self.round.iter().chain(&self.later_rounds).map(|round| &**round)
    }

    #[inline]
    pub(super) fn last_round(&self) -> Option<&Round> {
        self.later_rounds.back().or(self.round.as_ref()).map(|round| &**round)
    }

    #[inline]
    pub(super) fn last_round_mut(&mut self) -> Option<&mut Round> {
        self.later_rounds.back_mut().or(self.round.as_mut()).map(|round| &mut **round)
    }

    /// Whether there is nothing but rounds.
    #[inline]
    pub(super) fn has_only_rounds(&self) -> bool {
        self.open.is_none() && self.queue.is_empty() && self.deferred.is_empty()
    }

    /// The last round, if it has not started and nothing is behind it.
    #[inline]
    pub(super) fn open_round(&self) -> Option<&Round> {
        self.last_round()
            .filter(|round| !round.has_started() && self.queue.is_empty() && self.deferred.is_empty())
    }

    /// Whether a new round may begin behind those in flight.
    #[inline]
    pub(super) fn takes_later_round(&self) -> bool {
        self.has_room_for_round && self.last_round().is_some_and(Round::has_started) && self.has_only_rounds()
    }

    /// Whether a reply of the session belongs into the last round.
    #[inline]
    pub(super) fn round_takes_reply(&self) -> bool {
        let has_room =
            |round: &Round| !round.has_started() || self.has_room_for_round && !round.order.is_full();
        self.last_round().is_some_and(has_room) && self.has_only_rounds()
    }

    #[inline]
    pub(super) fn open_round_mut(&mut self) -> Option<&mut Round> {
        self.open_round()?;
        self.last_round_mut()
    }

    /// Whether the round is a blocking command that has started.
    pub(super) fn has_blocked_round(&self) -> bool {
        self.round().is_some_and(|round| round.has_started() && round.commands.is_blocking())
    }

    pub(super) fn take_round(&mut self) -> Option<Box<Round>> {
        self.round.take()
    }

    /// Puts back the round that was taken to be polled.
    #[inline]
    pub(super) fn set_round(&mut self, round: Box<Round>) {
        self.round = Some(round);
    }

    /// Replaces the round that was taken, and is answered, by the next one.
    #[inline]
    pub(super) fn promote_round(&mut self, answered: &Round) {
        self.round = self.later_rounds.pop_front();
        if let Some(next) = &mut self.round {
            next.commands.succeed(&answered.commands);
        }
    }

    #[inline]
    pub(super) fn push_round(&mut self, round: Box<Round>) {
        debug_assert!(self.has_only_rounds(), "a round would overtake earlier requests");
        match self.round {
            None => self.round = Some(round),
            Some(_) => self.later_rounds.push_back(round),
        }
    }

    /// Sends the later rounds that can follow theirs, and decides whether there is room for more: together they may
    /// have fewer than `most_commands`. Returns whether one was sent.
    pub(super) fn send_later_rounds(&mut self, cx: &mut Context<'_>, most_commands: usize) -> bool {
        let Some(mut previous) = self.round.as_deref() else { return false };
        let mut has_sent = false;
        let mut commands = previous.commands.len();
        for round in &mut self.later_rounds {
            if round.commands.follow(&previous.commands, cx) {
                round.state = RoundState::Running;
                has_sent = true;
            }
            commands += round.commands.len();
            previous = round;
        }
        let has_room = commands < most_commands && previous.commands.may_be_followed();
        self.has_room_for_round = has_room && self.later_rounds.len() + 1 < ROUNDS_IN_FLIGHT;
        has_sent
    }
}

/// The open batch.
impl Pipeline {
    pub(super) fn open_batch(&self) -> Option<&Open> {
        self.open.as_ref()
    }

    pub(super) fn open_batch_mut(&mut self) -> Option<&mut Open> {
        self.open.as_mut()
    }

    pub(super) fn open_batch_or_insert_with(&mut self, new: impl FnOnce() -> Open) -> &mut Open {
        debug_assert!(self.deferred.is_empty(), "a batch would overtake deferred requests");
        self.open.get_or_insert_with(new)
    }

    pub(super) fn take_open_batch(&mut self) -> Option<Open> {
        self.open.take()
    }
}

/// The queue.
impl Pipeline {
    pub(super) fn has_dispatched(&self) -> bool {
        !self.queue.is_empty() || self.round().is_some_and(Round::has_started)
    }

    /// The entries of the queue, oldest first.
    #[inline]
    pub(super) fn dispatched(&self) -> vec_deque::Iter<'_, Dispatched> {
        self.queue.iter()
    }

    #[inline]
    pub(super) fn bytes_in_flight(&self) -> usize {
        self.bytes_in_flight
            + self.rounds().filter(|round| round.has_started()).map(Round::size_bytes).sum::<usize>()
    }

    /// Size of the finished replies that wait for earlier ones.
    #[inline]
    pub(super) fn reply_bytes(&self) -> usize {
        let sizes = self.queue.iter().map(|dispatched| match dispatched {
            Dispatched::Done { out, .. } => out.bytes().len(),
            _ => 0,
        });
        sizes.sum()
    }

    /// Whether the last dispatched command must be answered before the next request is handled.
    pub(super) fn ends_with_barrier(&self) -> bool {
        match self.queue.back() {
            _ if self.last_round().is_some_and(Round::has_started) && !self.has_room_for_round => true,
            Some(Dispatched::Running(Running { work: Work::Later(later), .. })) => later.is_last,
            Some(Dispatched::Running(Running { commands, .. })) => commands.is_blocking(),
            _ => false,
        }
    }

    /// The pending replies of commands that wait for something other than a batch, such as WAIT or BLPOP.
    #[inline]
    pub(super) fn waiting_commands(&self) -> impl Iterator<Item = &DeferredReply> {
        self.queue.iter().filter_map(|dispatched| match dispatched {
            Dispatched::Running(Running { work: Work::Later(later), .. }) => Some(later),
            _ => None,
        })
    }

    /// The first waiting command that CLIENT UNBLOCK applies to.
    pub(super) fn first_unblockable_mut(&mut self) -> Option<&mut DeferredReply> {
        self.queue.iter_mut().find_map(|dispatched| match dispatched {
            Dispatched::Running(Running { work: Work::Later(later), .. }) if later.can_be_unblocked() => {
                Some(later)
            }
            _ => None,
        })
    }

    pub(super) fn push(&mut self, dispatched: Dispatched) {
        debug_assert!(
            self.open.is_none() && self.deferred.is_empty(),
            "an entry would overtake earlier requests"
        );
        self.count(&dispatched);
        if self.queue.capacity() == 0 {
            // One entry is usually enough, and the default of four misses the allocator's fast path.
            self.queue = VecDeque::with_capacity(1);
        }
        self.queue.push_back(dispatched);
        self.check_counters();
    }

    /// The entry at `index`, if it is running.
    pub(super) fn running_mut(&mut self, index: usize) -> Option<&mut Running> {
        match &mut self.queue[index] {
            Dispatched::Running(running) => Some(running),
            _ => None,
        }
    }

    /// Takes a running entry whose outcome has arrived. [`Self::finish_settling`] must follow.
    pub(super) fn start_settling(&mut self, index: usize) -> Running {
        let Dispatched::Running(running) = std::mem::replace(&mut self.queue[index], Dispatched::Settling)
        else {
            panic!("only a running entry has an outcome");
        };
        self.batches_in_flight -= 1;
        self.bytes_in_flight -= running.bytes;
        running
    }

    /// Stores the next state of the entry. A command that blocks becomes a running entry again.
    pub(super) fn finish_settling(&mut self, index: usize, next: Dispatched) {
        debug_assert!(matches!(self.queue[index], Dispatched::Settling), "the entry is not settling");
        self.count(&next);
        self.queue[index] = next;
        self.check_counters();
    }

    /// Removes the oldest entry if it can be answered: it is done, overtaken or an observer.
    #[inline]
    pub(super) fn pop_ready(&mut self) -> Option<Dispatched> {
        self.queue.pop_front_if(|next| {
            self.round.is_none()
                && matches!(
                    next,
                    Dispatched::Done { .. } | Dispatched::Overtaken { .. } | Dispatched::Observer(_)
                )
        })
    }

    /// Decides which returned batches can be retried. That depends on the batches behind them, so nothing
    /// happens while any is in flight.
    ///
    /// A returned batch that precedes one that ran is overtaken. The first other returned batch is deferred
    /// with everything behind it. Returns whether there was one.
    pub(super) fn resolve_returned(&mut self) -> bool {
        if self.batches_in_flight > 0 || self.queue.is_empty() {
            return false;
        }
        let last_run = self.queue.iter().rposition(|done| matches!(done, Dispatched::Done { ran: true, .. }));
        let mut retried = VecDeque::new();
        for (index, dispatched) in std::mem::take(&mut self.queue).into_iter().enumerate() {
            match dispatched {
                Dispatched::Returned { batch, between, options, .. }
                    if last_run.is_some_and(|last| index < last) =>
                {
                    self.queue.push_back(Dispatched::Overtaken { batch, between, options });
                }
                Dispatched::Returned { batch, between, options, arrived } => {
                    if retried.is_empty() {
                        self.deferred_since = arrived;
                    }
                    retried.push_back(Deferred::Batch { batch, between, options });
                }
                ready if retried.is_empty() => self.queue.push_back(ready),
                Dispatched::Done { out, .. } => retried.push_back(Deferred::Reply(out)),
                Dispatched::Observer(observer) => retried.push_back(Deferred::Observer(observer)),
                Dispatched::Running(_) | Dispatched::Settling | Dispatched::Overtaken { .. } => {
                    unreachable!("nothing behind a retried batch has run or is in flight")
                }
            }
        }
        if retried.is_empty() {
            return false;
        }
        let later = std::mem::replace(&mut self.deferred, retried);
        self.restore_deferred(later);
        true
    }

    fn count(&mut self, dispatched: &Dispatched) {
        if let Dispatched::Running(running) = dispatched {
            self.batches_in_flight += 1;
            self.bytes_in_flight += running.bytes;
        }
    }

    fn check_counters(&self) {
        let sizes = self.queue.iter().filter_map(|dispatched| match dispatched {
            Dispatched::Running(running) => Some(running.bytes),
            _ => None,
        });
        debug_assert_eq!(self.batches_in_flight, sizes.clone().count());
        debug_assert_eq!(self.bytes_in_flight, sizes.sum::<usize>());
    }
}

/// The deferred entries.
impl Pipeline {
    pub(super) fn has_deferred(&self) -> bool {
        !self.deferred.is_empty()
    }

    /// Whether entries are deferred and all requests before them are answered.
    pub(super) fn can_resume(&self) -> bool {
        self.has_deferred() && !self.has_dispatched()
    }

    pub(super) fn deferred_since(&self) -> Instant {
        self.deferred_since
    }

    pub(super) fn deferred_bytes(&self) -> usize {
        let sizes = self.deferred.iter().map(|deferred| match deferred {
            Deferred::Batch { batch, between, .. } => batch.size_bytes() + between.len(),
            Deferred::Request { args, .. } | Deferred::Observer(Observer { args, .. }) => {
                args.iter().map(Vec::len).sum()
            }
            Deferred::Reply(out) => out.bytes().len(),
        });
        sizes.sum()
    }

    /// The number of deferred entries, not counting the unhandled requests at the end.
    pub(super) fn handled_deferred(&self) -> usize {
        let last = self.deferred.iter().rposition(|entry| !matches!(entry, Deferred::Request { .. }));
        last.map_or(0, |last| last + 1)
    }

    /// Whether all deferred entries are keyspace commands, with no replies between them, and one may block.
    pub(super) fn defers_blocking_command(&self) -> bool {
        let may_block =
            |batch: &Batch| batch.commands().any(|(command, ..)| command.flags.has(Flags::BLOCKING));
        self.deferred.iter().any(|entry| matches!(entry, Deferred::Batch { batch, .. } if may_block(batch)))
            && self
                .deferred
                .iter()
                .all(|entry| matches!(entry, Deferred::Batch { between, .. } if between.is_empty()))
    }

    pub(super) fn defer(&mut self, deferred: Deferred, arrived: Instant) {
        debug_assert!(self.open.is_none(), "the open batch must be dispatched first");
        if self.deferred.is_empty() {
            self.deferred_since = arrived;
        }
        self.deferred.push_back(deferred);
    }

    pub(super) fn last_deferred_mut(&mut self) -> Option<&mut Deferred> {
        self.deferred.back_mut()
    }

    /// Takes all deferred entries to run or fail them.
    pub(super) fn take_deferred(&mut self) -> VecDeque<Deferred> {
        std::mem::take(&mut self.deferred)
    }

    /// Takes the deferred entries from `index` on, so that replies can be placed before them.
    pub(super) fn split_off_deferred(&mut self, index: usize) -> VecDeque<Deferred> {
        self.deferred.split_off(index)
    }

    /// Puts back entries that were taken but not processed, behind any that were deferred in the meantime.
    pub(super) fn restore_deferred(&mut self, mut rest: VecDeque<Deferred>) {
        self.deferred.append(&mut rest);
        debug_assert!(
            self.open.is_none() || self.deferred.is_empty(),
            "the open batch must be dispatched first"
        );
    }
}

/// The order of writes after an unknown outcome.
impl Pipeline {
    /// Whether no earlier command can still run, so that the next batch may bypass the log.
    pub(super) fn is_settled(&self) -> bool {
        self.queue.is_empty() && self.order == WriteOrder::Settled
    }

    /// Whether another write could overtake an earlier one. The connection must then close.
    pub(super) fn has_lost_order(&self) -> bool {
        self.order == WriteOrder::Lost
    }

    pub(super) fn record_unknown_outcome(&mut self, destination: Destination) {
        self.order = if destination == Destination::Forward { WriteOrder::Lost } else { WriteOrder::InLog };
    }

    /// Records that the batch being settled has run.
    pub(super) fn record_success(&mut self, commands: &CommandRuns) {
        // Only a write that was proposed later shows that the unknown one can no longer run.
        if self.order == WriteOrder::InLog
            && self.queue.iter().all(|other| matches!(other, Dispatched::Settling))
            && commands.runs().any(|(command, _)| command.is_write())
        {
            self.order = WriteOrder::Settled;
        }
    }
}
