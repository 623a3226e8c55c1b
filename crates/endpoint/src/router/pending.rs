//! The future of a batch.

use super::Router;
use crate::batch::ShardBatch;
use crate::link::Interest;
use crate::replies::Outcome;
use kvorum_cluster::ShardId;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use tokio::sync::oneshot;

/// Resolves to the batch and its outcome.
///
/// When it is dropped, an unsent or paused batch never runs, and a blocked command stops waiting.
#[derive(Debug)]
#[must_use = "dropping it abandons the batch"]
pub struct PendingBatch {
    ready: Option<(ShardBatch, Outcome)>,
    waiting: Option<Waiting>,
}

#[derive(Debug)]
struct Waiting {
    router: Router,
    shard: ShardId,
    /// The lane and the ticket.
    place: Option<(u32, u64)>,
    outcome: oneshot::Receiver<(ShardBatch, Outcome)>,
}

impl PendingBatch {
    pub(super) fn ready(batch: ShardBatch, outcome: Outcome) -> PendingBatch {
        PendingBatch { ready: Some((batch, outcome)), waiting: None }
    }

    pub(super) fn waiting(
        router: Router,
        shard: ShardId,
        place: Option<(u32, u64)>,
        outcome: oneshot::Receiver<(ShardBatch, Outcome)>,
    ) -> PendingBatch {
        PendingBatch { ready: None, waiting: Some(Waiting { router, shard, place, outcome }) }
    }

    /// Its shard and its place in the link, while a router with this ID has it.
    pub(super) fn place_in(&self, router: u64) -> Option<(ShardId, (u32, u64))> {
        let waiting = self.waiting.as_ref().filter(|waiting| waiting.router.id() == router)?;
        Some((waiting.shard, waiting.place?))
    }

    /// Ends the wait of a blocked command. The outcome is [`Outcome::Cancelled`] unless the command was served
    /// first. A server command gives the reply of a timeout, and a long read an error.
    pub fn cancel(&self) {
        self.set_interest(Interest::Cancelled);
    }

    /// Makes a batch with writes end with [`Outcome::Unavailable`] if it waits at its leader. A blocking command ends
    /// with [`Outcome::Cancelled`] instead, also if it waits for a leader.
    pub fn withdraw(&self) {
        self.set_interest(Interest::Withdrawn);
    }

    /// Lets the leader drop a part. The caller must be sure that its round will never be decided.
    pub fn discard(&self) {
        self.set_interest(Interest::Discarded);
    }

    /// Whether the batch is unsent because its shard has no reachable leader.
    pub fn is_held(&self) -> bool {
        let Some(Waiting { router, shard, place: Some((_, ticket)), .. }) = &self.waiting else {
            return false;
        };
        router.0.shared.state.lock().links.get(shard).is_some_and(|entry| entry.link.holds(*ticket))
    }

    fn set_interest(&self, interest: Interest) {
        let Some(Waiting { router, shard, place: Some(place), .. }) = &self.waiting else { return };
        let mut state = router.0.shared.state.lock();
        if let Some(entry) = state.links.get_mut(shard) {
            entry.link.cancel(*place, interest);
            entry.wake();
        }
    }
}

impl Future for PendingBatch {
    type Output = (ShardBatch, Outcome);

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let Some(waiting) = &mut self.waiting else {
            return Poll::Ready(self.ready.take().expect("a completed future is not polled again"));
        };
        let outcome = ready!(Pin::new(&mut waiting.outcome).poll(cx));
        self.waiting = None;
        // The sender is dropped only when the runtime shuts down.
        Poll::Ready(outcome.unwrap_or_else(|_| (ShardBatch::default(), Outcome::Unknown)))
    }
}

impl Drop for PendingBatch {
    fn drop(&mut self) {
        self.set_interest(Interest::Abandoned);
        if let Some(waiting) = &mut self.waiting {
            waiting.outcome.close();
            if let Ok((_, outcome)) = waiting.outcome.try_recv() {
                waiting.router.0.shared.discard(outcome);
            }
        }
    }
}
