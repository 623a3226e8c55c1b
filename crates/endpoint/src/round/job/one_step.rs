//! Runs a command on all shards as one step of the serial order: DBSIZE, RANDOMKEY, the flushes and changes of libraries.
//!
//! Such a command is a prepared round whose parts mark all slots. A read first tries to do without that, by validation.
//! No wave can replace a round that has failed, so it is repeated. Ordinary batches precede each repetition: they wait
//! for a shard that is down or busy without blocking the others, and return the error of a shard that rejects the command.

use super::{Job, Remaining};
use crate::round::Shards;
use crate::round::classify::KEYLESS_SLOT;
use crate::round::prepared::{PreparedRound, Progress};
use crate::round::reply::{self, CLUSTER_DOWN, NOT_SERVED, Reply};
use crate::{Outcome, PartOptions, ShardBatch};
use kvorum_cluster::{Feature, FeatureLevel, ShardId, SlotSet};
use kvorum_keyspace::Args;
use kvorum_keyspace::command::routed::{self, RoutedCommand};
use std::future::poll_fn;
use std::time::Duration;
use tokio::time::Instant;

/// The pause between two rounds doubles between these.
const MIN_PAUSE: Duration = Duration::from_millis(4);
const MAX_PAUSE: Duration = Duration::from_millis(512);

/// One batch for each shard that owns slots.
type Shares = Vec<(ShardId, ShardBatch)>;

/// When the next round may begin, and when the last one.
struct AttemptPacing {
    deadline: Instant,
    pause: Duration,
}

/// The end of one attempt.
enum Attempt {
    /// The replies of the shards, or one error if the command has run nowhere.
    Ended(Vec<Reply>),
    /// It has run nowhere, and a shard does not take it in a round.
    Declined,
    /// It has run nowhere, and may succeed later.
    Failed,
}

impl<S: Shards> Job<S> {
    /// Runs a command once for each slot, all at the same moment, and merges the replies.
    pub(super) async fn in_one_step(
        &self,
        routed: &'static RoutedCommand,
        args: Args<'_>,
        merge: impl FnOnce(&[Reply]) -> Option<Reply>,
    ) -> Reply {
        if !self.has_rounds() {
            return self.on_all_slots(routed, args, merge).await;
        }
        let mut pacing = self.begin_attempts();
        let replies = loop {
            if let Attempt::Ended(replies) = self.attempt_on_slots(routed, args).await {
                break replies;
            }
            if let Err(error) = self.await_next_attempt(&mut pacing, args).await {
                return error;
            }
        };
        reply::combine(&replies, routed.row.is_write(), merge)
    }

    /// Runs the client's command on all shards at the same moment. `None` if it has run nowhere, because no round takes it.
    pub(super) async fn on_all_shards_at_once(&self, args: Args<'_>) -> Option<Vec<Reply>> {
        let mut pacing = self.begin_attempts();
        while self.has_rounds() {
            let shares = self.shares_of(&Remaining::all_shards(), |_| self.batch(args));
            match self.run_round(shares.filter(|shares| shares.len() > 1)?).await {
                Attempt::Ended(replies) => return Some(replies),
                Attempt::Declined => break,
                Attempt::Failed => {}
            }
            if let Err(error) = self.await_next_attempt(&mut pacing, args).await {
                return Some(vec![error]);
            }
        }
        None
    }

    fn has_rounds(&self) -> bool {
        self.shards.routes().is_some_and(|routes| routes.level.supports(Feature::PreparedRounds))
    }

    fn begin_attempts(&self) -> AttemptPacing {
        let held_until = Instant::now() + self.shards.hold_time();
        let deadline = self.options().deadline.map_or(held_until, |own| own.min(held_until));
        AttemptPacing { deadline, pause: Duration::ZERO }
    }

    /// The error is the reply to a command that has run nowhere.
    async fn await_next_attempt(&self, pacing: &mut AttemptPacing, args: Args<'_>) -> Result<(), Reply> {
        if !pacing.pause.is_zero() {
            if Instant::now() + pacing.pause >= pacing.deadline {
                return Err(Reply::error(CLUSTER_DOWN));
            }
            tokio::time::sleep(pacing.pause).await;
        }
        pacing.pause = (2 * pacing.pause).clamp(MIN_PAUSE, MAX_PAUSE);
        if self.command().command.is_write() { self.check_write(args).await } else { Ok(()) }
    }

    async fn attempt_on_slots(&self, routed: &'static RoutedCommand, args: Args<'_>) -> Attempt {
        let batch = |slots: &SlotSet| self.routed_batch(routed, slots.to_string().as_bytes(), args);
        let Some(shares) = self.shares_of(&Remaining::all_slots(), batch) else {
            return Attempt::Ended(vec![Reply::error(NOT_SERVED)]);
        };
        if let [(shard, batch)] = &shares[..] {
            let reply = self.send(*shard, batch.options.slots.as_deref().cloned(), batch.clone()).await;
            return reply.map_or(Attempt::Failed, |reply| Attempt::Ended(vec![reply]));
        }
        if !routed.row.is_write()
            && let Some(replies) = self.read_validated(shares.clone()).await
        {
            return Attempt::Ended(replies);
        }
        self.run_round(shares).await
    }

    /// `None` if a slot has no owner.
    fn shares_of(&self, covered: &Remaining, batch_for: impl Fn(&SlotSet) -> ShardBatch) -> Option<Shares> {
        let mut batches = Vec::new();
        for (shard, slots) in covered.shares(&*self.shards.routes()?)? {
            let mut batch = batch_for(&slots);
            batch.options.slots = Some(Box::new(slots));
            batches.push((shard, batch));
        }
        Some(batches)
    }

    /// The replies of all shards, unless one of them has changed since the router has last heard from it.
    async fn read_validated(&self, shares: Shares) -> Option<Vec<Reply>> {
        let positions = self.shards.positions();
        let mut flights = Vec::new();
        for (shard, mut batch) in shares {
            batch.options.reports_last_change = true;
            let pending = self.flights.track(self.shards.send(shard, batch));
            flights.push(async move { (shard, pending.await.1) });
        }
        let mut is_valid = true;
        let mut replies = Vec::new();
        for (shard, outcome) in futures::future::join_all(flights).await {
            is_valid &= matches!(&outcome, Outcome::Replies(replies) if positions.confirm(shard, replies));
            replies.extend(Reply::of(outcome, self.options().protocol));
        }
        (is_valid || replies.iter().any(Reply::is_error)).then_some(replies)
    }

    /// Waits until every shard has logged a write that meets the same obstacles as the command, but changes nothing.
    async fn check_write(&self, args: Args<'_>) -> Result<(), Reply> {
        let batch = |_: &_| self.routed_batch(&routed::CHECK_WRITE, b"", args);
        let uses_libraries = self.command().command.uses_libraries();
        let covered = if uses_libraries { Remaining::all_shards() } else { Remaining::all_slots() };
        let replies = self.cover(covered, batch).await;
        match replies.into_iter().find(Reply::is_error) {
            Some(error) if error.fails_with("UNKNOWN") => Err(Reply::error(CLUSTER_DOWN)),
            Some(error) => Err(error),
            None => Ok(()),
        }
    }

    async fn run_round(&self, shares: Shares) -> Attempt {
        let coordinator = self.shards.routes().and_then(|routes| routes.shard_of(KEYLESS_SLOT));
        let needed: Vec<ShardId> = shares.iter().map(|(shard, _)| *shard).collect();
        let Some(coordinator) = coordinator.filter(|_| self.shards.has_sessions(&needed)) else {
            return Attempt::Failed;
        };
        let prepare_timeout = self.shards.pacing().prepare_timeout_despite_pause();
        let options = PartOptions { coordinator, prepare_timeout };
        let parts = shares.into_iter().map(|(shard, batch)| (shard, (), batch));
        let mut round = PreparedRound::begin(&self.shards, parts, options, self.options().clone());
        let mut replies = Vec::new();
        loop {
            match poll_fn(|cx| round.poll(cx, &self.shards)).await {
                Progress::Settled(part) => replies.push(match part.outcome {
                    Outcome::Replies(own) => Reply::new(own.encoded),
                    _ => Reply::error(reply::UNKNOWN),
                }),
                Progress::Completed => {
                    // A read whose reply was lost may run again.
                    let is_lost = replies.iter().any(|reply| reply.fails_with("UNKNOWN"));
                    let runs_again = is_lost && !self.command().command.is_write();
                    return if runs_again { Attempt::Failed } else { Attempt::Ended(replies) };
                }
                // The round was dropped on one shard, so it has not run on any.
                Progress::Failed(failure) => {
                    let is_declined =
                        failure.refused.is_some_and(|part| matches!(part.outcome, Outcome::Refused(_)));
                    return if is_declined { Attempt::Declined } else { Attempt::Failed };
                }
            }
        }
    }
}
