//! Sends the rounds of a connection without waiting for the earlier ones, while each is one batch for the same shard.
//!
//! Contract: only the oldest round is [polled](Rounds::poll), and delivers replies. Each later one
//! [follows](Rounds::follow) the one before it, and [succeeds](Rounds::succeed) it at its end.
//!
//! - A follower runs only after all commands of the batch that it names. Otherwise it is taken back as a whole.
//! - Reads can run again, so no write follows them: `GET k; SET k v` must never return `v`.
//! - If a batch runs again, so do the followers that are not in the log. They must not show an older state than it does.

use super::queue::Ticket;
use super::{Output, Rounds, Shards};
use crate::{Outcome, ShardBatch};
use futures::FutureExt;
use std::task::{Context, Poll};

/// The place of a round among those of its connection.
#[derive(Default)]
pub(super) struct Chain {
    /// How often all commands were sent as one batch. It numbers these attempts.
    attempts: u32,
    ends_in_write: bool,
    /// The attempt whose first transmission has answered all commands.
    answered_by: Option<u32>,
    /// The last attempt of the previous round that this one has tried to follow.
    followed: Option<u32>,
    /// Set while the batch in flight is such a follower.
    follower: Option<Follower>,
}

#[derive(Default)]
struct Follower {
    /// The attempt that it follows does not count.
    is_void: bool,
    ended: Option<Box<(ShardBatch, Outcome)>>,
}

impl Chain {
    /// Notes that all commands are sent as this batch.
    #[inline]
    pub(super) fn record_attempt(&mut self, batch: &ShardBatch) {
        self.attempts += 1;
        self.ends_in_write = batch.has_writes() && batch.get(batch.len() - 1).command.is_write();
    }

    #[inline]
    pub(super) fn record_outcome(&mut self, ticket: &Ticket, batch: &ShardBatch, outcome: &Outcome) {
        let has_all = matches!(outcome, Outcome::Replies(replies) if replies.count == batch.len());
        if ticket.is_whole() && has_all && !batch.is_resent {
            self.answered_by = Some(self.attempts);
        }
    }

    #[inline]
    pub(super) fn is_following(&self) -> bool {
        self.follower.is_some()
    }
}

impl Follower {
    /// Whether it has ended, and has to run again.
    fn is_returned(&self) -> bool {
        match self.ended.as_deref() {
            Some((_, Outcome::Reroute)) => true,
            Some((_, Outcome::Replies(replies))) if self.is_void => {
                replies.provisos.as_ref().is_some_and(|provisos| provisos.is_unlogged)
            }
            _ => false,
        }
    }
}

impl<S: Shards> Rounds<S> {
    /// Whether its commands are in flight as one batch, behind which the next round may be sent.
    pub fn may_be_followed(&self) -> bool {
        matches!(&self.flights[..], [(ticket, _)] if ticket.is_whole()) && self.may_overlap()
    }

    fn may_overlap(&self) -> bool {
        !self.is_alone && self.queue.may_overlap()
    }

    /// Sends the commands behind those of the previous round if that is possible, and again if they come back. Returns
    /// whether it has sent them now. It then accepts no more.
    pub fn follow(&mut self, previous: &Rounds<S>, cx: &mut Context<'_>) -> bool {
        let is_new_attempt = self.chain.followed != Some(previous.chain.attempts);
        self.poll_follower(is_new_attempt, cx);
        let [(ticket, pending)] = &previous.flights[..] else { return false };
        let may_follow = is_new_attempt
            && previous.may_be_followed()
            && self.may_overlap()
            && self.queue.is_one_batch_for(ticket.target.shard)
            && (previous.chain.ends_in_write || !self.queue.has_writes());
        if !may_follow {
            return false;
        }
        self.chain.followed = Some(previous.chain.attempts);
        self.chain.follower = Some(Follower::default());
        self.queue.plan(&mut |ticket, batch| {
            self.chain.record_attempt(&batch);
            self.flights.push((ticket, self.shards.send_after(pending, batch)));
        });
        self.poll_follower(false, cx);
        self.is_closed |= self.chain.is_following();
        self.chain.is_following()
    }

    /// Makes this the oldest round, once the previous one is answered.
    pub fn succeed(&mut self, previous: &Rounds<S>) {
        if let Some(follower) = &mut self.chain.follower {
            follower.is_void |= self.chain.followed != previous.chain.answered_by;
        }
    }

    /// Takes the outcome of the oldest round, which was sent as a follower.
    pub(super) fn end_following(&mut self, cx: &mut Context<'_>, out: &mut impl Output) -> Poll<()> {
        self.poll_follower(false, cx);
        let Some(follower) = &mut self.chain.follower else { return Poll::Ready(()) };
        let Some(ended) = follower.ended.take() else { return Poll::Pending };
        let (batch, outcome) = *ended;
        let (ticket, _) = self.flights.pop().expect("a follower is in flight");
        self.chain.follower = None;
        self.has_started = true;
        self.chain.record_outcome(&ticket, &batch, &outcome);
        self.queue.settle(&ticket, batch, outcome, out);
        Poll::Ready(())
    }

    /// Keeps the outcome of a follower, or takes its commands back.
    fn poll_follower(&mut self, is_void: bool, cx: &mut Context<'_>) {
        let (Some(follower), [(ticket, pending)]) = (&mut self.chain.follower, &mut self.flights[..]) else {
            return;
        };
        follower.is_void |= is_void;
        if follower.ended.is_none()
            && let Poll::Ready(ended) = pending.poll_unpin(cx)
        {
            follower.ended = Some(Box::new(ended));
        }
        if follower.is_returned()
            && let Some(ended) = follower.ended.take()
        {
            self.queue.restore(ticket, ended.0);
            self.flights.clear();
            self.chain.follower = None;
        }
    }
}
