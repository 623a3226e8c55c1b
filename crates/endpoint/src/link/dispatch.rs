//! Queues, sends, cancels and completes batches.

use super::deadlines::LAPSE;
use super::{Connection, Event, Flight, Hold, Interest, Kind, Session, ShardLink};
use crate::replies::Outcome;
use crate::routes::Routes;
use crate::stats::increment;
use crate::wire::{CHAINED_LANES, PART_BYTES, Request, Tag};
use kvorum_cluster::Mode;
use std::time::Duration;
use tokio::time::Instant;

/// A batch that leaders return more often than this fails after the hold time, even though sessions open.
const RETURNS: u32 = 8;
/// How long a leader keeps a batch that waits for a cross-slot request.
const LEADER_WAIT: Duration = Duration::from_millis(500);
/// A larger batch may travel in parts, so that a batch which follows it would arrive first.
const FOLLOWED_BYTES: usize = PART_BYTES - (8 << 10);
const TOO_MANY: &str = "ERR too many commands are waiting for this shard";

impl ShardLink {
    /// Accepts a batch, and returns its lane and ticket.
    pub(crate) fn submit(&mut self, mut flight: Flight, routes: &Routes) -> Option<(u32, u64)> {
        if !self.lanes.has_room(flight.batch.is_blocking()) {
            self.events.push(Event::Done(flight, Outcome::Refused(TOO_MANY.to_owned())));
            return None;
        }
        self.counter += 1;
        let ticket = self.counter;
        flight.ticket = ticket;
        if let Some(deadline) = flight.batch.options.deadline {
            self.check_deadlines_at = Some(self.check_deadlines_at.map_or(deadline, |at| at.min(deadline)));
        }
        let lane = self.lanes.insert(flight);
        // In an open session, only a slot without an owner keeps a batch queued. That starts a hold.
        self.needs_dispatch |= !self.dispatch(lane, routes) && self.claim().is_some() && !self.seeks_owner();
        Some((lane, ticket))
    }

    /// Accepts a batch that runs only behind the one at `previous`. It gets [`Outcome::Reroute`] if that is impossible.
    pub(crate) fn submit_after(
        &mut self,
        (lane, ticket): (u32, u64),
        mut flight: Flight,
        routes: &Routes,
    ) -> Option<(u32, u64)> {
        let can_send =
            flight.is_plain() && self.claim().is_some_and(|claim| flight.batch.is_within(claim.slots));
        let previous = self.lanes.get_mut(lane).filter(|previous| {
            previous.ticket == ticket
                && previous.is_plain()
                && !previous.batch.is_resent
                && previous.packed.len() <= FOLLOWED_BYTES
        });
        let Some(number) = previous.and_then(|it| it.number).filter(|_| can_send && lane < CHAINED_LANES)
        else {
            flight.deliver(Outcome::Reroute, |_, _| ());
            return None;
        };
        flight.follows = Some(Tag { lane, number });
        increment(&self.stats.chained);
        self.submit(flight, routes)
    }

    /// Whether a batch is unsent because no leader is known, or the last attempt to reach it has failed.
    pub(crate) fn holds(&self, ticket: u64) -> bool {
        self.queue.contains_key(&ticket) && (!self.has_leader || self.backoff > super::MIN_BACKOFF)
    }

    /// A cancelled command is still sent, because it may not have to block.
    pub(crate) fn cancel(&mut self, (lane, ticket): (u32, u64), interest: Interest) {
        let Some(flight) = self.lanes.get_mut(lane) else { return };
        let stays = match interest {
            Interest::Cancelled => flight.interest == Interest::Withdrawn,
            Interest::Withdrawn => flight.kind != Kind::Write,
            Interest::Abandoned => flight.interest == Interest::Discarded,
            Interest::Waiting | Interest::Discarded => false,
        };
        if flight.ticket != ticket || flight.interest == interest || stays {
            return;
        }
        flight.interest = interest;
        let is_moot = interest == Interest::Discarded && !matches!(self.session, Session::Open(_));
        if is_moot || flight.is_unwanted() && flight.number.is_none() {
            self.finish(lane, Outcome::Cancelled);
            self.complete_recovery();
        } else if matches!(self.connection, Connection::Up(_)) {
            self.send_cancellation(lane);
        }
    }

    pub(super) fn send_cancellation(&mut self, lane: u32) {
        let Some(&mut Flight { interest, number: Some(number), .. }) = self.lanes.get_mut(lane) else {
            return;
        };
        match interest {
            Interest::Waiting => {}
            Interest::Cancelled => Request::Cancel(Tag { lane, number }).encode(&mut self.out),
            Interest::Discarded => Request::Discard(Tag { lane, number }).encode(&mut self.out),
            Interest::Withdrawn | Interest::Abandoned => {
                Request::Abandon(Tag { lane, number }).encode(&mut self.out)
            }
        }
    }

    pub(super) fn dispatch_queue(&mut self, routes: &Routes, now: Instant, hold: Duration) {
        for lane in std::mem::take(&mut self.queue).into_values() {
            let returned = self.lanes.get_mut(lane).and_then(|flight| flight.returned);
            if returned.is_some_and(|(since, times)| times > RETURNS && since + hold <= now) {
                self.finish(lane, Outcome::Unavailable);
            } else {
                self.dispatch(lane, routes);
            }
        }
        let lacks_slots = self.claim().is_some() && !self.queue.is_empty();
        match self.migration {
            Hold::Inactive if lacks_slots => self.migration = Hold::Since(now),
            Hold::Since(_) if !lacks_slots => self.migration = Hold::Inactive,
            _ => {}
        }
    }

    /// Sends or completes a batch. Returns `false` if it is queued instead.
    fn dispatch(&mut self, lane: u32, routes: &Routes) -> bool {
        let Some(flight) = self.lanes.get_mut(lane) else { return true };
        let can_send = match &self.session {
            Session::Open(slots) => flight.batch.is_within(slots),
            _ => flight.kind == Kind::Kill && matches!(self.connection, Connection::Up(_)),
        };
        if self.stalls.is_outdated(flight.batch.options.caller.generation) {
            self.finish(lane, Outcome::Cancelled);
        } else if flight.batch.options.is_standalone && routes.mode == Mode::Cluster {
            self.finish(lane, Outcome::Reroute);
        } else if can_send {
            self.counter += 1;
            flight.number = Some(self.counter);
            self.sent_writes += usize::from(flight.kind == Kind::Write);
            flight.is_witnessed = flight.kind == Kind::Read
                && flight.is_plain()
                && !flight.batch.is_resent
                && self.witnesses.take_read();
            let session = self.key.map_or(0, |key| key.id);
            let request = flight.request(Tag { lane, number: self.counter }, session);
            if let Request::Batch(_) = request {
                increment(&self.stats.batches);
            }
            request.encode(&mut self.out);
            drop(request);
            self.send_cancellation(lane);
        } else if flight.round.is_some()
            || !routes.slots_of(self.shard).is_some_and(|slots| flight.batch.is_within(slots))
        {
            self.finish(lane, Outcome::Reroute);
        } else if self.outage == Hold::Expired {
            self.finish(lane, Outcome::Unavailable);
        } else {
            self.queue.insert(flight.ticket, lane);
            return false;
        }
        true
    }

    /// The leader of an open session has returned a batch, usually because it has waited for a cross-slot request.
    pub(super) fn on_returned(&mut self, lane: u32, now: Instant) {
        let Some(flight) = self.lanes.get_mut(lane) else { return };
        let is_late =
            flight.batch.options.deadline.is_some_and(|at| at <= now + LEADER_WAIT && now < at + LAPSE);
        if !flight.is_unwanted() && (flight.interest == Interest::Withdrawn || is_late) {
            return self.finish(lane, Outcome::Unavailable);
        }
        // A batch that the leader keeps for long needs no pause, during which it could miss its turn.
        let is_paced = flight.returned.is_some_and(|(since, times)| now - since >= LEADER_WAIT / 2 * times);
        self.requeue(lane, now);
        if is_paced {
            self.needs_dispatch = true;
        } else {
            self.back_off(now);
        }
    }

    /// Queues a sent batch again. It must be repeatable, or known not to have run.
    pub(super) fn requeue(&mut self, lane: u32, now: Instant) {
        let Some(flight) = self.lanes.get_mut(lane) else { return };
        if flight.is_unwanted() {
            return self.finish(lane, Outcome::Cancelled);
        }
        if flight.follows.is_some() {
            return self.finish(lane, Outcome::Reroute);
        }
        flight.number = None;
        flight.batch.is_resent = true;
        self.sent_writes -= usize::from(flight.kind == Kind::Write);
        // A blocked command may outlive any number of sessions.
        let may_block = flight.batch.is_blocking() || matches!(flight.kind, Kind::Call { .. });
        if !may_block || flight.interest == Interest::Cancelled {
            flight.returned.get_or_insert((now, 0)).1 += 1;
        }
        self.queue.insert(flight.ticket, lane);
        increment(&self.stats.resent);
    }

    pub(super) fn finish(&mut self, lane: u32, outcome: Outcome) {
        let Some(flight) = self.lanes.remove(lane) else { return };
        let outcome = if flight.interest == Interest::Discarded { Outcome::Cancelled } else { outcome };
        self.queue.remove(&flight.ticket);
        self.sent_writes -= usize::from(flight.kind == Kind::Write && flight.number.is_some());
        if outcome == Outcome::Unknown
            && flight.kind == Kind::Write
            && matches!(self.session, Session::Closed | Session::Opening)
        {
            self.unfenced.add(&flight.batch, &flight.packed);
        }
        match outcome {
            Outcome::Unknown if flight.kind != Kind::Decision => increment(&self.stats.unknown),
            Outcome::Unavailable => increment(&self.stats.unavailable),
            _ => {}
        }
        self.events.push(Event::Done(flight, outcome));
    }

    pub(super) fn finish_queue(&mut self, outcome: &Outcome) {
        while let Some((_, lane)) = self.queue.pop_first() {
            self.finish(lane, outcome.clone());
        }
    }
}
