//! Takes one round through its two phases: all shards prepare their parts, and then the coordinator decides it.
//!
//! Contract: a part is discarded only if its round can never be decided. That is so before `Decide` is sent, after the
//! coordinator has returned it, and after any part was dropped.

use super::Shards;
use crate::{BatchOptions, Outcome, PartOptions, RoundPacing, ShardBatch};
use futures::FutureExt;
use kvorum_cluster::{PartId, PartName, ShardId};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use tokio::sync::oneshot;
use tokio::time::{Instant, Sleep};

/// A round whose parts are on their way. Its owner knows each part by a ticket of type `T`.
pub(super) struct PreparedRound<S: Shards, T> {
    options: PartOptions,
    /// Those of the `Decide`.
    batch_options: BatchOptions,
    /// Those without an outcome.
    parts: Vec<Part<S, T>>,
    phase: Phase<S>,
    /// Whether a part has an outcome, so that the others cannot run in another round.
    is_settling: bool,
    pacing: Arc<RoundPacing>,
}

struct Part<S: Shards, T> {
    shard: ShardId,
    ticket: T,
    pending: S::Pending,
    prepared: oneshot::Receiver<PartId>,
    id: Option<PartId>,
}

enum Phase<S: Shards> {
    Preparing {
        began: Instant,
        timer: Pin<Box<Sleep>>,
    },
    /// `Decide` was sent. This is its outcome, until that has arrived.
    Deciding(Option<S::Pending>),
}

/// A part with its outcome.
pub(super) struct EndedPart<T> {
    pub(super) ticket: T,
    pub(super) batch: ShardBatch,
    pub(super) outcome: Outcome,
}

/// What has happened to a round.
pub(super) enum Progress<T> {
    /// A part that may have been decided has its outcome. Further progress follows.
    Settled(EndedPart<T>),
    /// All parts are settled.
    Completed,
    Failed(Failure<T>),
}

/// The end of a round that will never be decided.
pub(super) struct Failure<T> {
    /// The part that its shard has not prepared, if that is the cause.
    pub(super) refused: Option<EndedPart<T>>,
    /// The other parts that were not settled.
    pub(super) discarded: Vec<T>,
    /// Whether a part was settled with an unknown outcome, so that the discarded ones must not run again.
    pub(super) is_too_late: bool,
}

impl<S: Shards, T> PreparedRound<S, T> {
    pub(super) fn begin(
        shards: &S,
        batches: impl Iterator<Item = (ShardId, T, ShardBatch)>,
        options: PartOptions,
        batch_options: BatchOptions,
    ) -> Self {
        let send = |(shard, ticket, batch)| {
            let (pending, prepared) = shards.prepare(shard, batch, options);
            Part { shard, ticket, pending, prepared, id: None }
        };
        let began = Instant::now();
        PreparedRound {
            options,
            batch_options,
            parts: batches.map(send).collect(),
            phase: Phase::Preparing {
                began,
                timer: Box::pin(tokio::time::sleep_until(began + options.prepare_timeout)),
            },
            is_settling: false,
            pacing: shards.pacing(),
        }
    }

    /// Must not be called again after the round has completed or failed.
    pub(super) fn poll(&mut self, cx: &mut Context<'_>, shards: &S) -> Poll<Progress<T>> {
        let Phase::Preparing { began, timer } = &mut self.phase else { return self.poll_decided(cx) };
        for index in 0..self.parts.len() {
            let part = &mut self.parts[index];
            if let Poll::Ready((batch, outcome)) = part.pending.poll_unpin(cx) {
                let ticket = self.parts.swap_remove(index).ticket;
                return Poll::Ready(self.fail(Some(EndedPart { ticket, batch, outcome })));
            }
            if !part.prepared.is_terminated()
                && let Poll::Ready(id) = part.prepared.poll_unpin(cx)
            {
                part.id = id.ok();
            }
        }
        if self.parts.iter().all(|part| part.id.is_some()) {
            self.pacing.record_wait(began.elapsed());
            let name = |part: &Part<S, T>| Some(PartName { shard: part.shard, id: part.id? });
            let names = self.parts.iter().filter_map(name).collect();
            let decision = shards.decide(self.options.coordinator, self.batch_options.clone(), names);
            self.phase = Phase::Deciding(Some(decision));
            return self.poll_decided(cx);
        }
        if timer.poll_unpin(cx).is_pending() {
            return Poll::Pending;
        }
        self.pacing.record_wait(self.options.prepare_timeout);
        Poll::Ready(self.fail(None))
    }

    fn poll_decided(&mut self, cx: &mut Context<'_>) -> Poll<Progress<T>> {
        if let Phase::Deciding(decision @ Some(_)) = &mut self.phase
            && let Some(Poll::Ready((_, outcome))) = decision.as_mut().map(|pending| pending.poll_unpin(cx))
        {
            *decision = None;
            if outcome != Outcome::Unknown {
                return Poll::Ready(self.fail(None));
            }
        }
        if self.parts.is_empty() {
            self.pacing.record_success();
            return Poll::Ready(Progress::Completed);
        }
        for index in 0..self.parts.len() {
            let Poll::Ready((batch, outcome)) = self.parts[index].pending.poll_unpin(cx) else { continue };
            if outcome == Outcome::Reroute {
                return Poll::Ready(self.fail(None));
            }
            self.is_settling = true;
            let ticket = self.parts.swap_remove(index).ticket;
            return Poll::Ready(Progress::Settled(EndedPart { ticket, batch, outcome }));
        }
        Poll::Pending
    }

    fn fail(&mut self, refused: Option<EndedPart<T>>) -> Progress<T> {
        let discard = |part: Part<S, T>| {
            S::discard(&part.pending);
            part.ticket
        };
        let discarded = self.parts.drain(..).map(discard).collect();
        Progress::Failed(Failure { refused, discarded, is_too_late: self.is_settling })
    }
}

impl<S: Shards, T> Drop for PreparedRound<S, T> {
    fn drop(&mut self) {
        if matches!(self.phase, Phase::Preparing { .. }) {
            for part in &self.parts {
                S::discard(&part.pending);
            }
        }
    }
}
