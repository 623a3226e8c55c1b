//! Runs a command on all keys as one step of the serial order: DBSIZE, RANDOMKEY and the flushes.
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
use kvorum_cluster::{Feature, FeatureLevel, ShardId};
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

impl<S: Shards> Job<S> {
    /// Runs a command once for each slot, all at the same moment, and merges the replies.
    pub(super) async fn in_one_step(
        &self,
        routed: &'static RoutedCommand,
        args: Args<'_>,
        merge: impl FnOnce(&[Reply]) -> Option<Reply>,
    ) -> Reply {
        if !self.shards.routes().is_some_and(|routes| routes.level.supports(Feature::PreparedRounds)) {
            return self.on_all_slots(routed, args, merge).await;
        }
        match self.repeat_attempts(routed, args).await {
            Ok(replies) => reply::combine(&replies, routed.row.is_write(), merge),
            Err(error) => error,
        }
    }

    /// After an error, the command has not run anywhere.
    async fn repeat_attempts(
        &self,
        routed: &'static RoutedCommand,
        args: Args<'_>,
    ) -> Result<Vec<Reply>, Reply> {
        let held_until = Instant::now() + self.shards.hold_time();
        let deadline = self.options().deadline.map_or(held_until, |own| own.min(held_until));
        let mut pause = Duration::ZERO;
        loop {
            if let Some(replies) = self.attempt_step(routed, args).await? {
                return Ok(replies);
            }
            if !pause.is_zero() {
                if Instant::now() + pause >= deadline {
                    return Err(Reply::error(CLUSTER_DOWN));
                }
                tokio::time::sleep(pause).await;
            }
            pause = (2 * pause).clamp(MIN_PAUSE, MAX_PAUSE);
            if routed.row.is_write() {
                self.check_flush(args).await?;
            }
        }
    }

    /// `None` if the command has to run again.
    async fn attempt_step(
        &self,
        routed: &'static RoutedCommand,
        args: Args<'_>,
    ) -> Result<Option<Vec<Reply>>, Reply> {
        let shares = self.shares_of(routed, args)?;
        if let [(shard, batch)] = &shares[..] {
            let reply = self.send(*shard, batch.options.slots.as_deref().cloned(), batch.clone()).await;
            return Ok(reply.map(|reply| vec![reply]));
        }
        if !routed.row.is_write()
            && let Some(replies) = self.read_validated(shares.clone()).await?
        {
            return Ok(Some(replies));
        }
        Ok(self.run_round(shares).await)
    }

    fn shares_of(&self, routed: &'static RoutedCommand, args: Args<'_>) -> Result<Shares, Reply> {
        let shares = self.shards.routes().and_then(|routes| Remaining::all_slots().shares(&routes));
        let mut batches = Vec::new();
        for (shard, slots) in shares.ok_or_else(|| Reply::error(NOT_SERVED))? {
            let mut batch = self.routed_batch(routed, slots.to_string().as_bytes(), args);
            batch.options.slots = Some(Box::new(slots));
            batches.push((shard, batch));
        }
        Ok(batches)
    }

    /// The replies of all shards, unless one of them has changed since the router has last heard from it.
    async fn read_validated(&self, shares: Shares) -> Result<Option<Vec<Reply>>, Reply> {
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
        match replies.iter().find(|reply| reply.is_error()) {
            Some(error) => Err(error.clone()),
            None => Ok(is_valid.then_some(replies)),
        }
    }

    /// Waits until every shard has logged a write that meets the same obstacles as the flush, but changes nothing.
    async fn check_flush(&self, args: Args<'_>) -> Result<(), Reply> {
        let batch = |_: &_| self.routed_batch(&routed::CHECK_FLUSH, b"", args);
        let replies = self.cover(Remaining::all_slots(), batch).await;
        match replies.into_iter().find(Reply::is_error) {
            Some(error) if error.fails_with("UNKNOWN") => Err(Reply::error(CLUSTER_DOWN)),
            Some(error) => Err(error),
            None => Ok(()),
        }
    }

    /// The replies of the parts; `None` if none of them has run.
    async fn run_round(&self, shares: Shares) -> Option<Vec<Reply>> {
        let coordinator = self.shards.routes()?.shard_of(KEYLESS_SLOT)?;
        let needed: Vec<ShardId> = shares.iter().map(|(shard, _)| *shard).collect();
        if !self.shards.has_sessions(&needed) {
            return None;
        }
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
                    return (self.command().command.is_write() || !is_lost).then_some(replies);
                }
                // The round was dropped on one shard, so it has not run on any.
                Progress::Failed(_) => return None,
            }
        }
    }
}
