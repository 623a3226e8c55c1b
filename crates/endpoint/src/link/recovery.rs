//! Handles responses and failures: fence the old session, ask about its writes, and only then resend.

use super::{
    Barriers, Connection, Event, Heartbeats, Hold, Interest, Kind, MIN_BACKOFF, RoundRole, Session, ShardLink,
};
use crate::replies::Outcome;
use crate::stats::increment;
use crate::wire::{FrameWriter, LinkError, Request, Response, Status, Tag};
use kvorum_cluster::PartId;
use tokio::time::Instant;

impl ShardLink {
    /// After an error, the connection must be dropped.
    pub(crate) fn on_response(&mut self, response: Response, now: Instant) -> Result<(), LinkError> {
        match (response, &self.session) {
            (Response::Reply(tag, status), _) => self.on_reply(tag, status, now)?,
            (Response::Prepared(tag, id), _) => self.on_prepared(tag, id),
            (Response::Mandate(mandate), _) => {
                let is_remote = self.leader.as_ref().map(|leader| leader.server) != self.own_server;
                self.witnesses.set_mandate(is_remote.then_some(mandate));
            }
            (Response::Settled(number, has_all), _) => self.on_settled(number, has_all),
            (Response::Position(position), _) => self.position = Some(position),
            (Response::OpenedAt(clock), Session::Opening) => {
                self.stalls.check_shard_clock(self.shard, clock);
            }
            (Response::Opened(key, slots), Session::Opening) => {
                self.session = Session::Recovering(key, slots);
                self.unfenced = Default::default();
            }
            (Response::NotOpened(error), Session::Opening) => {
                self.session = Session::Closed;
                self.back_off(now);
                if let Some(error) = error {
                    self.on_refused(error);
                }
            }
            (Response::Busy(error), Session::Opening) => {
                self.outage = Hold::Inactive;
                self.leader_is_busy = true;
                if let Some(error) = error {
                    self.finish_queue(&Outcome::Refused(error));
                }
            }
            (Response::Closed(id), Session::Open(_)) if self.key.is_some_and(|key| key.id == id) => {
                self.end_session();
            }
            (Response::Closed(id), Session::Recovering(key, _)) if key.id == id => {
                Request::Forget(*key).encode(&mut self.out);
                self.end_session();
            }
            (Response::Closed(_), _) => {}
            (Response::Pong, _) => self.leader_is_busy = false,
            (Response::Alive(clock), _) => self.on_alive(clock),
            (Response::Subscribed(number), _) => {
                self.acknowledged = number;
                if self.claim().is_some() && std::mem::take(&mut self.has_missed_pushes) {
                    self.events.push(Event::PushesLost);
                }
                self.events.push(Event::Subscribed);
            }
            (Response::Push(payload), _) => self.events.push(Event::Push(payload)),
            _ => return Err(LinkError::Invalid("message order")),
        }
        self.complete_recovery();
        Ok(())
    }

    fn on_prepared(&mut self, Tag { lane, number }: Tag, id: PartId) {
        let flight = self.lanes.get_mut(lane).filter(|flight| flight.number == Some(number));
        if let Some(RoundRole::Part(_, prepared)) = flight.and_then(|flight| flight.round.as_deref_mut())
            && let Some(prepared) = prepared.take()
        {
            self.events.push(Event::Prepared(prepared, id));
        }
    }

    fn on_reply(&mut self, Tag { lane, number }: Tag, status: Status, now: Instant) -> Result<(), LinkError> {
        let is_open = self.claim().is_some();
        // A write can get both its reply and a verdict. The first one counts.
        let Some(flight) = self.lanes.get_mut(lane).filter(|flight| flight.number == Some(number)) else {
            return Ok(());
        };
        match status {
            Status::Done(Outcome::Cancelled)
                if flight.interest == Interest::Withdrawn && !flight.is_unwanted() =>
            {
                self.finish(lane, Outcome::Unavailable)
            }
            Status::Done(Outcome::TooLarge) if flight.is_following_read() => {
                self.finish(lane, Outcome::Reroute)
            }
            Status::Done(mut outcome) => {
                let mut mandate = None;
                if let Outcome::Replies(replies) = &mut outcome {
                    mandate = replies.provisos.as_mut().and_then(|provisos| provisos.mandate.take());
                    if mandate.is_some() && !flight.is_witnessed {
                        return Err(LinkError::Invalid("mandate"));
                    }
                    if !(1..=flight.batch.len().max(1)).contains(&replies.count) {
                        return Err(LinkError::Invalid("reply count"));
                    }
                    if flight.kind == Kind::Write && !is_open {
                        increment(&self.stats.recovered);
                    }
                }
                self.backoff = MIN_BACKOFF;
                match mandate {
                    Some(mandate) => self.finish_witnessed(Tag { lane, number }, mandate, outcome, now),
                    None => self.finish(lane, outcome),
                }
            }
            // Its round is planned anew.
            Status::NotRun if flight.round.is_some() || flight.follows.is_some() => {
                self.finish(lane, Outcome::Reroute)
            }
            Status::NotRun if is_open => self.on_returned(lane, now),
            Status::NotRun => self.requeue(lane, now),
            Status::InDoubt if flight.kind != Kind::Write => self.finish(lane, Outcome::Unknown),
            Status::InDoubt if is_open => self.end_session(),
            Status::InDoubt => {}
        }
        Ok(())
    }

    /// The connection has failed, or leads to a former leader. Sent writes stay in doubt.
    pub(crate) fn on_disconnected(&mut self, now: Instant) {
        self.connection = Connection::Down;
        self.linger_until = None;
        self.out = FrameWriter::default();
        self.heartbeats = Heartbeats::default();
        self.end_session();
        self.back_off(now);
        for tag in self.lanes.sent(|flight| flight.is_repeatable()) {
            self.requeue(tag.lane, now);
        }
        for tag in self.lanes.sent(|flight| flight.kind != Kind::Write) {
            self.finish(tag.lane, Outcome::Unknown);
        }
    }

    /// The leader has refused the connection or the session.
    pub(crate) fn on_refused(&mut self, error: String) {
        self.is_dormant = true;
        self.finish_queue(&Outcome::Refused(error));
        self.release_subscribers();
    }

    /// The shard was removed, or the router was dropped.
    pub(crate) fn close(&mut self) {
        self.end_session();
        self.give_up(&Outcome::Reroute);
        if let Some(key) = self.key.take() {
            Request::Forget(key).encode(&mut self.out);
        }
    }

    /// Takes the next step towards an open session.
    pub(super) fn reconnect(&mut self) {
        match (self.connection, &self.session) {
            (Connection::Down, _) if self.leader.is_some() => {
                self.counter += 1;
                self.connection = Connection::Connecting(self.counter);
            }
            (Connection::Up(_), Session::Closed) => {
                // The verdict on such a part would only delay the session until its leader has dropped it.
                for tag in self.lanes.sent(|flight| flight.interest == Interest::Discarded) {
                    self.finish(tag.lane, Outcome::Cancelled);
                }
                let unanswered = self.lanes.sent(|flight| flight.kind == Kind::Write);
                Request::Open { previous: self.key, unanswered }.encode(&mut self.out);
                self.session = Session::Opening;
                self.leader_is_busy = false;
            }
            _ => {}
        }
    }

    /// Completes all batches. Those that cannot have changed anything get the `definite` outcome.
    pub(super) fn give_up(&mut self, definite: &Outcome) {
        for tag in self.lanes.sent(|flight| !flight.is_repeatable()) {
            self.finish(tag.lane, Outcome::Unknown);
        }
        for tag in self.lanes.sent(|_| true) {
            self.finish(tag.lane, definite.clone());
        }
        self.finish_queue(definite);
        self.release_subscribers();
        self.complete_recovery();
    }

    fn release_subscribers(&mut self) {
        self.has_missed_pushes = self.subscription.request.is_some();
        self.events.push(Event::Subscribed);
    }

    fn end_session(&mut self) {
        self.witnesses.set_mandate(None);
        self.barriers = Barriers::default();
        if let Session::Open(_) = std::mem::replace(&mut self.session, Session::Closed) {
            self.has_new_claim = true;
            self.migration = Hold::Inactive;
            self.has_missed_pushes = self.subscription.request.is_some();
            self.events.push(Event::PushesLost);
        }
    }

    /// Begins to use the new session once every write of the previous one is settled.
    pub(super) fn complete_recovery(&mut self) {
        let (Session::Recovering(key, slots), 0) = (&mut self.session, self.sent_writes) else { return };
        if let Some(previous) = self.key.replace(*key) {
            Request::Forget(previous).encode(&mut self.out);
        }
        self.session = Session::Open(std::mem::take(slots));
        self.outage = Hold::Inactive;
        self.is_dormant = false;
        self.has_new_claim = true;
        self.needs_dispatch = true;
        increment(&self.stats.sessions_opened);
        if self.subscription.request.is_some() {
            self.send_subscription();
        }
    }
}
