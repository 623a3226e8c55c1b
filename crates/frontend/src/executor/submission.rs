//! Hands a batch of a link or of another server to its shard.

use super::large_replies::LargeReplies;
use crate::backend::node::{failure_of, script_flags};
use kvorum_cluster::ShardId;
use kvorum_connection::executor::submission::Submission;
use kvorum_connection::limits::allowance::Allowance;
use kvorum_connection::port::backend::{Failure, own};
use kvorum_connection::port::outcome::BatchOutcome;
use kvorum_connection::port::pause::ScriptFlags;
use kvorum_keyspace::Slot;
use kvorum_node::Shard;
use kvorum_replica::{Batch, ReadError};
use kvorum_resp::RespSink;
use std::mem::take;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use tokio_util::sync::CancellationToken;

/// Reads for an endpoint end early when their replies reach this size. The endpoint sends the rest again.
const READ_REPLY_BYTES: usize = 1 << 20;

/// Reads without waiting for anything, or fails with [`Failure::NotRun`].
pub(crate) struct ImmediateRead<'a> {
    pub(crate) shard: &'a Shard,
    pub(crate) out: &'a mut BatchOutcome,
}

impl<'a> Submission for ImmediateRead<'a> {
    type Sink = &'a mut BatchOutcome;

    async fn run(self, batch: &mut Batch) -> Result<Self::Sink, Failure> {
        self.out.take_at_most(Some(READ_REPLY_BYTES));
        let has_run = self.shard.try_read(batch, self.out) && !self.out.has_unserved();
        if has_run { Ok(self.out) } else { Err(Failure::NotRun) }
    }
}

/// Runs a whole batch in a task that serves no other client.
pub(crate) struct InOwnTask<'a> {
    pub(crate) shard: &'a Shard,
    pub(crate) out: Box<BatchOutcome>,
}

impl Submission for InOwnTask<'_> {
    type Sink = Box<BatchOutcome>;

    fn scripts(&self) -> Option<ScriptFlags> {
        Some(script_flags(self.shard.clone()))
    }

    async fn run(mut self, batch: &mut Batch) -> Result<Self::Sink, Failure> {
        if batch.writes() > 0 {
            return Ok(own(self.shard.submit(take(batch), self.out).await.map_err(failure_of)?));
        }
        match self.shard.read(batch, &mut *self.out).await {
            Ok(()) => Ok(self.out),
            Err(ReadError::CrossSlot(index)) => Err(Failure::CrossSlot(index)),
            Err(_) => Err(Failure::NotLeader(take(batch))),
        }
    }
}

/// Runs a batch across shards. `shard` must own slot 0.
pub(crate) struct Coordinated<'a> {
    pub(crate) shard: &'a Shard,
    pub(crate) watched_on: &'a [(Slot, ShardId)],
    pub(crate) is_tracking: bool,
    pub(crate) out: Box<BatchOutcome>,
}

impl Submission for Coordinated<'_> {
    type Sink = Box<BatchOutcome>;

    fn scripts(&self) -> Option<ScriptFlags> {
        Some(script_flags(self.shard.clone()))
    }

    async fn run(self, batch: &mut Batch) -> Result<Self::Sink, Failure> {
        Ok(own(self
            .shard
            .coordinate(take(batch), self.watched_on.to_vec(), self.is_tracking, self.out)
            .await
            .map_err(failure_of)?))
    }
}

/// Runs a batch in the task of a link. Scripts that run as reads and long reads get their own, or they would delay all its clients.
pub(crate) struct InLinkTask<'a, C> {
    pub(crate) shard: &'a Shard,
    pub(crate) large_replies: &'a Arc<LargeReplies>,
    pub(crate) allowance: &'a Arc<Allowance>,
    /// Resolves when the client has left.
    pub(crate) cancelled: C,
    pub(crate) out: Box<BatchOutcome>,
}

impl<C: Future<Output = ()> + Send> Submission for InLinkTask<'_, C> {
    type Sink = Box<BatchOutcome>;

    fn scripts(&self) -> Option<ScriptFlags> {
        Some(script_flags(self.shard.clone()))
    }

    async fn run(self, batch: &mut Batch) -> Result<Self::Sink, Failure> {
        let InLinkTask { shard, large_replies, allowance, cancelled, mut out } = self;
        let mut is_postponed = None;
        out.take_at_most(Some(READ_REPLY_BYTES));
        if batch.writes() == 0 {
            if large_replies.has_room(allowance) && shard.try_read(batch, &mut *out) {
                return Ok(out);
            }
            let (meter, flag) = large_replies.meter(allowance);
            is_postponed = Some(flag);
            **out = RespSink::draft(&out, Some(meter));
            out.take_at_most(Some(READ_REPLY_BYTES));
        } else if !shard.attempts_scripts(batch) {
            // Another thread may change that answer.
            batch.skip_attempt();
            return Ok(own(shard.submit(take(batch), out).await.map_err(failure_of)?));
        }
        let shard = shard.clone();
        let mut batch = take(batch);
        // A link that ends drops this future.
        let cancel_on_drop = out.cancellation.insert(CancellationToken::new()).clone().drop_guard();
        let mut task = tokio::spawn(async move { InOwnTask { shard: &shard, out }.run(&mut batch).await });
        let ended = tokio::select! {
            biased;
            ended = &mut task => ended,
            () = cancelled => {
                drop(cancel_on_drop);
                task.await
            }
        };
        let out = ended.unwrap_or(Err(Failure::Unknown))?;
        if is_postponed.is_some_and(|flag| flag.load(Ordering::Relaxed)) {
            Err(Failure::NotRun)
        } else {
            Ok(out)
        }
    }
}
