//! Takes one round through its two phases: all shards prepare their parts, and then the coordinator decides it.
//!
//! Contract: a part is discarded only if its round can never be decided. That is so before `Decide` is sent, after the
//! coordinator has returned it, and after any part was dropped.

use super::queue::{Queue, Setback, Ticket};
use super::{Output, Shards};
use crate::{Outcome, PartOptions, RoundPacing, ShardBatch};
use futures::FutureExt;
use kvorum_cluster::{PartId, PartName};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use tokio::sync::oneshot;
use tokio::time::{Instant, Sleep};

/// A round whose parts are on their way.
pub(super) struct PreparedRound<S: Shards> {
    options: PartOptions,
    /// Those without an outcome.
    parts: Vec<Part<S>>,
    phase: Phase<S>,
    /// Whether a part has an outcome, so that the others cannot run in another round.
    is_settling: bool,
    pacing: Arc<RoundPacing>,
}

struct Part<S: Shards> {
    ticket: Ticket,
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
    /// It will never be decided.
    Failed,
}

impl<S: Shards> PreparedRound<S> {
    pub(super) fn begin(
        shards: &S,
        batches: Vec<(Ticket, ShardBatch)>,
        options: PartOptions,
    ) -> PreparedRound<S> {
        let send = |(ticket, batch): (Ticket, ShardBatch)| {
            let (pending, prepared) = shards.prepare(ticket.target.shard, batch, options);
            Part { ticket, pending, prepared, id: None }
        };
        let began = Instant::now();
        PreparedRound {
            options,
            parts: batches.into_iter().map(send).collect(),
            phase: Phase::Preparing {
                began,
                timer: Box::pin(tokio::time::sleep_until(began + options.prepare_timeout)),
            },
            is_settling: false,
            pacing: shards.pacing(),
        }
    }

    /// Passes the outcomes to the queue. Ready when every part has run or waits again.
    pub(super) fn poll(
        &mut self,
        cx: &mut Context<'_>,
        shards: &S,
        queue: &mut Queue,
        out: &mut impl Output,
    ) -> Poll<()> {
        let mut progress = self.poll_prepared(cx, shards, queue, out);
        if progress.is_ok() && matches!(self.phase, Phase::Deciding(_)) {
            progress = self.poll_decided(cx, queue, out);
        }
        match progress {
            Ok(()) if self.parts.is_empty() => self.pacing.record_success(),
            Ok(()) => return Poll::Pending,
            Err(setback) => self.fail(setback, queue),
        }
        Poll::Ready(())
    }

    fn poll_prepared(
        &mut self,
        cx: &mut Context<'_>,
        shards: &S,
        queue: &mut Queue,
        out: &mut impl Output,
    ) -> Result<(), Setback> {
        let Phase::Preparing { began, timer } = &mut self.phase else { return Ok(()) };
        for index in 0..self.parts.len() {
            let part = &mut self.parts[index];
            if let Poll::Ready((batch, outcome)) = part.pending.poll_unpin(cx) {
                let part = self.parts.swap_remove(index);
                return Err(queue.take_refusal(&part.ticket, batch, outcome, out));
            }
            if !part.prepared.is_terminated()
                && let Poll::Ready(id) = part.prepared.poll_unpin(cx)
            {
                part.id = id.ok();
            }
        }
        let name = |part: &Part<S>| Some(PartName { shard: part.ticket.target.shard, id: part.id? });
        if self.parts.iter().all(|part| part.id.is_some()) {
            self.pacing.record_wait(began.elapsed());
            let names = self.parts.iter().filter_map(name).collect();
            self.phase =
                Phase::Deciding(Some(shards.decide(self.options.coordinator, queue.batch_options(), names)));
        } else if timer.poll_unpin(cx).is_ready() {
            self.pacing.record_wait(self.options.prepare_timeout);
            return Err(Setback::Unavailable);
        }
        Ok(())
    }

    fn poll_decided(
        &mut self,
        cx: &mut Context<'_>,
        queue: &mut Queue,
        out: &mut impl Output,
    ) -> Result<(), Setback> {
        if let Phase::Deciding(decision @ Some(_)) = &mut self.phase
            && let Some(Poll::Ready((_, outcome))) = decision.as_mut().map(|pending| pending.poll_unpin(cx))
        {
            *decision = None;
            if outcome != Outcome::Unknown {
                return Err(Setback::Unavailable);
            }
        }
        let mut index = 0;
        while let Some(part) = self.parts.get_mut(index) {
            let Poll::Ready((batch, outcome)) = part.pending.poll_unpin(cx) else {
                index += 1;
                continue;
            };
            let part = self.parts.swap_remove(index);
            if outcome == Outcome::Reroute {
                queue.take_back(&part.ticket, self.is_settling);
                return Err(Setback::Unavailable);
            }
            self.is_settling = true;
            queue.settle_part(&part.ticket, batch, outcome, out);
        }
        Ok(())
    }

    fn fail(&mut self, setback: Setback, queue: &mut Queue) {
        self.phase = Phase::Failed;
        for part in self.parts.drain(..) {
            S::discard(&part.pending);
            queue.take_back(&part.ticket, self.is_settling);
        }
        if setback == Setback::Unavailable {
            self.pacing.record_failure();
        }
        queue.on_setback(setback);
    }
}

impl<S: Shards> Drop for PreparedRound<S> {
    fn drop(&mut self) {
        if matches!(self.phase, Phase::Preparing { .. }) {
            for part in &self.parts {
                S::discard(&part.pending);
            }
        }
    }
}
