//! Blocking commands whose keys are in several slots.
//!
//! The command itself never waits. Each key gets a waiter that consumes nothing, and the coordinator runs the
//! command only when one of them reports data. So an idle client causes no epochs, and a wait can end at any
//! moment without losing an element.

use super::{Cancellation, Job};
use crate::round::Shards;
use crate::round::classify::KEYLESS_SLOT;
use crate::round::reply::{self, NOT_SERVED, Reply, UNBLOCKED};
use crate::{MAX_BATCH_BYTES, Outcome, Scope, ShardBatch};
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use kvorum_keyspace::command::routed::{self, RoutedCommand};
use kvorum_keyspace::{ArgVec, Args, Flags, Slot, slot_of};
use std::sync::Arc;

const TOO_LARGE: &str = "ERR A blocking command across slots may have at most 1 MiB of arguments, counting its \
                         options once for each key; use a hash tag or a pinned database";

/// How the waiter of one key has ended.
enum Wakeup {
    HasData,
    Cancelled,
    Failed(Reply),
}

impl<S: Shards> Job<S> {
    pub(super) async fn block(&self, args: Args<'_>) -> Reply {
        self.await_reply(args).await.unwrap_or_else(|failure| failure)
    }

    async fn await_reply(&self, args: Args<'_>) -> Result<Reply, Reply> {
        let forms = self.single_key_forms(args)?;
        if forms.is_empty() {
            return Ok(self.attempt(args).await);
        }
        let last_ids = self.last_ids(&forms).await?;
        let mut args = args.to_vec();
        let first_id = args.len() - forms.len();
        for (index, id) in &last_ids {
            args[first_id + index] = id;
        }
        let forms = self.single_key_forms(&args)?;
        let wait =
            |index: usize| self.await_key(forms[index].0, &forms[index].1).map(move |end| (index, end));
        let mut waiters: FuturesUnordered<_> = (0..forms.len()).map(wait).collect();
        // The others stay blocked during an attempt. A new waiter replies at once if its key still has data.
        while let Some(first) = waiters.next().await {
            match first {
                (_, Wakeup::Cancelled) => continue,
                (_, Wakeup::Failed(error)) => return Err(error),
                (_, Wakeup::HasData) => {}
            }
            let reply = self.attempt(&args).await;
            if !matches!(&reply.encoded[..], b"*-1\r\n" | b"$-1\r\n" | b"_\r\n") {
                return Ok(reply);
            }
            if self.flights.cancellation().is_some() {
                break;
            }
            // What these have reported may precede the attempt.
            let mut ended = vec![first.0];
            ended.extend(std::iter::from_fn(|| Some(waiters.next().now_or_never()??.0)));
            waiters.extend(ended.into_iter().map(wait));
        }
        Ok(match self.flights.cancellation() {
            Some(Cancellation::WithError) => Reply::error(UNBLOCKED),
            _ => Reply::null_array(self.options().protocol),
        })
    }

    fn single_key_forms<'a>(&self, args: Args<'a>) -> Result<Vec<(&'a [u8], ArgVec<'a>)>, Reply> {
        let mut forms = Vec::new();
        let mut bytes = 0;
        for (key, form) in routed::single_key_forms(self.command().command, args) {
            bytes += form.iter().map(|arg| size_of::<&[u8]>() + arg.len()).sum::<usize>();
            if bytes > MAX_BATCH_BYTES {
                return Err(Reply::error(TOO_LARGE));
            }
            forms.push((key, form));
        }
        Ok(forms)
    }

    /// The current value of each `$` of XREAD, with the index of its key.
    async fn last_ids(&self, forms: &[(&[u8], ArgVec<'_>)]) -> Result<Vec<(usize, Vec<u8>)>, Reply> {
        let flags = self.command().command.flags;
        let is_xread = flags.has(Flags::TIMEOUT_OPTION) && !flags.has(Flags::READS_GROUP);
        let is_relative =
            |index: &usize| is_xread && forms[*index].1.last().is_some_and(|id| id.starts_with(b"$"));
        let resolve = |index: usize| async move {
            let (key, form) = &forms[index];
            let batch = self.on_key(&routed::RESOLVE_IDS, key, form);
            let reply = self.reply_of(self.on_slot(slot_of(key), batch).await);
            let id = reply::elements(&reply.encoded).and_then(Iterator::last).and_then(reply::bulk);
            id.map(|id| (index, id.to_vec())).ok_or_else(|| reply.clone())
        };
        futures::future::join_all((0..forms.len()).filter(is_relative).map(resolve))
            .await
            .into_iter()
            .collect()
    }

    async fn await_key(&self, key: &[u8], form: Args<'_>) -> Wakeup {
        loop {
            match self.on_slot(slot_of(key), self.on_key(&routed::AWAIT_KEY, key, form)).await {
                // It has consumed nothing.
                Outcome::Unknown => {}
                Outcome::Cancelled => return Wakeup::Cancelled,
                outcome => {
                    let reply = self.reply_of(outcome);
                    return if reply.is_error() { Wakeup::Failed(reply) } else { Wakeup::HasData };
                }
            }
        }
    }

    /// Runs the command on the coordinator, which replies null instead of waiting.
    async fn attempt(&self, args: Args<'_>) -> Reply {
        let mut batch = ShardBatch::new(self.options().clone());
        batch.push(self.command().command, 0, args, Some(KEYLESS_SLOT));
        batch.options.scope = Scope::Cluster { watched_on: Arc::default() };
        self.reply_of(self.on_slot(KEYLESS_SLOT, batch).await)
    }

    /// A batch of an internal command for the owner of a key.
    fn on_key(&self, routed: &'static RoutedCommand, key: &[u8], form: Args<'_>) -> ShardBatch {
        let mut batch = ShardBatch::new(self.options().clone());
        batch.push(&routed.row, 0, &routed.args(key, form), Some(slot_of(key)));
        batch
    }

    /// Sends a batch to the owner of a slot, until it needs no other route.
    async fn on_slot(&self, slot: Slot, mut batch: ShardBatch) -> Outcome {
        while let Some(shard) = self.shards.routes().and_then(|routes| routes.shard_of(slot)) {
            let pending = self.shards.send(shard, batch);
            if self.flights.cancellation().is_some() {
                S::cancel(&pending);
            }
            let outcome;
            (batch, outcome) = self.flights.track(pending).await;
            if outcome != Outcome::Reroute {
                return outcome;
            }
        }
        Outcome::Refused(NOT_SERVED.to_owned())
    }

    fn reply_of(&self, outcome: Outcome) -> Reply {
        Reply::of(outcome, self.options().protocol).unwrap_or_else(Reply::unexpected)
    }
}
