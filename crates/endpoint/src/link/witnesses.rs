//! Confirms quorum reads in the round trip that takes them to the leader, by asking its followers at the same time.
//!
//! Invariant: replies that name a mandate are delivered only when enough of its witnesses have named its ballot, each in
//! answer to a question that was asked after the batch was sent. Questions and batches take their numbers from one
//! counter, so no clock is involved. Times only decide when the router gives up, and lets the leader confirm the read.

use super::{Kind, ShardLink};
use crate::replies::Outcome;
use crate::stats::increment;
use crate::view::ReplicaView;
use crate::wire::{FrameWriter, Request, Tag};
use kvorum_cluster::{Ballot, Mandate, ReplicaId};
use std::collections::VecDeque;
use std::time::Duration;
use tokio::time::Instant;

/// How long replies wait for witnesses, on top of two of their round trips.
const WITNESS_TIMEOUT: Duration = Duration::from_millis(10);
/// While there are reads, each witness is asked at least this often, which shows whether it has become the fastest.
const PROBE_INTERVAL: Duration = Duration::from_millis(100);
/// A witness that has not answered for this long gets a new connection.
const SILENCE: Duration = Duration::from_secs(3);
const RECONNECT_PAUSE: Duration = Duration::from_secs(1);

/// What a link knows about the followers of its shard.
#[derive(Debug, Default)]
pub(crate) struct Witnesses {
    replicas: Vec<ReplicaView>,
    /// The last one that the leader of the current session has named.
    mandate: Option<Mandate>,
    pub(crate) connected: Vec<Witness>,
    reconnect_at: Option<Instant>,
    /// Whether any reads, and whether witnessed ones, were sent since the last questions.
    has_reads: bool,
    has_witnessed_reads: bool,
    held: VecDeque<Held>,
}

/// A follower to which a connection should exist.
#[derive(Debug)]
pub(crate) struct Witness {
    /// The ID of that connection.
    pub(crate) connection: u64,
    pub(crate) replica: ReplicaView,
    pub(crate) out: FrameWriter,
    /// The last question that it has answered with a ballot, and that ballot.
    answer: Option<(u64, Ballot)>,
    /// The numbers and times of the open questions.
    unanswered: VecDeque<(u64, Instant)>,
    last_asked: Option<Instant>,
    round_trip: Duration,
    /// Whether its last answer came in time, and had a ballot.
    is_reliable: bool,
}

/// Replies that wait for witnesses.
#[derive(Debug)]
struct Held {
    tag: Tag,
    mandate: Mandate,
    outcome: Outcome,
    until: Instant,
}

impl Witness {
    /// Whether it has named the mandate's ballot after the batch with this number was sent.
    fn confirms(&self, mandate: &Mandate, batch: u64) -> bool {
        #[cfg(feature = "bugs")]
        let batch = if kvorum_bugs::has(kvorum_bugs::Bug::VoteReused) { 0 } else { batch };
        mandate.witnesses.contains(&self.replica.id)
            && self.answer.is_some_and(|(question, ballot)| question > batch && ballot == mandate.ballot)
    }

    /// Whether it is likely to confirm the next read.
    fn supports(&self, mandate: &Mandate) -> bool {
        self.is_reliable && self.confirms(mandate, 0)
    }
}

impl Witnesses {
    pub(super) fn set_replicas(&mut self, replicas: &[ReplicaView]) {
        if self.replicas != replicas {
            self.replicas = replicas.to_vec();
            self.connected.retain(|witness| replicas.contains(&witness.replica));
        }
    }

    pub(super) fn set_mandate(&mut self, mandate: Option<Mandate>) {
        self.mandate = mandate;
    }

    /// Notes that a batch of reads is sent. Returns whether its leader may leave the confirmation to the witnesses.
    pub(super) fn take_read(&mut self) -> bool {
        let Some(mandate) = &self.mandate else { return false };
        let is_witnessed = self.connected.iter().filter(|it| it.supports(mandate)).count() >= mandate.needed;
        self.has_reads = true;
        self.has_witnessed_reads |= is_witnessed;
        is_witnessed
    }

    pub(crate) fn on_failure(&mut self, connection: u64, now: Instant) {
        self.connected.retain(|witness| witness.connection != connection);
        self.reconnect_at = Some(now + RECONNECT_PAUSE);
    }

    /// When the first replies stop waiting.
    pub(super) fn deadline(&self) -> Option<Instant> {
        self.held.front().map(|held| held.until)
    }

    fn have_confirmed(&self, mandate: &Mandate, batch: u64) -> bool {
        self.connected.iter().filter(|it| it.confirms(mandate, batch)).count() >= mandate.needed
    }

    /// Replaces silent connections, and adds missing ones.
    fn connect(&mut self, counter: &mut u64, now: Instant) {
        self.connected.retain(|it| it.unanswered.front().is_none_or(|(_, asked)| now < *asked + SILENCE));
        let Some(mandate) = self.mandate.as_ref().filter(|_| self.reconnect_at.is_none_or(|at| at <= now))
        else {
            return;
        };
        for replica in self.replicas.iter().filter(|replica| mandate.witnesses.contains(&replica.id)) {
            if self.connected.iter().all(|witness| witness.replica.id != replica.id) {
                *counter += 1;
                self.connected.push(Witness {
                    connection: *counter,
                    replica: replica.clone(),
                    out: FrameWriter::default(),
                    answer: None,
                    unanswered: VecDeque::new(),
                    last_asked: None,
                    round_trip: Duration::ZERO,
                    is_reliable: false,
                });
            }
        }
    }
}

impl ShardLink {
    /// Asks the fastest witnesses about all reads that were sent since the last call.
    pub(crate) fn ask_witnesses(&mut self) {
        let witnesses = &mut self.witnesses;
        if !std::mem::take(&mut witnesses.has_reads) {
            return;
        }
        let now = Instant::now();
        witnesses.connect(&mut self.counter, now);
        let has_witnessed_reads = std::mem::take(&mut witnesses.has_witnessed_reads);
        let Some(mandate) = &witnesses.mandate else { return };
        let needed = if has_witnessed_reads { mandate.needed } else { 0 };
        witnesses.connected.sort_by_key(|witness| (!witness.supports(mandate), witness.round_trip));
        self.counter += 1;
        for (rank, witness) in witnesses.connected.iter_mut().enumerate() {
            let is_probed = witness.unanswered.is_empty()
                && witness.last_asked.is_none_or(|at| at + PROBE_INTERVAL <= now);
            if rank < needed || is_probed {
                Request::AskVote(self.counter).encode(&mut witness.out);
                witness.unanswered.push_back((self.counter, now));
                witness.last_asked = Some(now);
            }
        }
    }

    /// Takes the answer of a witness.
    pub(crate) fn on_vote(
        &mut self,
        connection: u64,
        question: u64,
        vote: Option<(ReplicaId, Ballot)>,
        now: Instant,
    ) {
        let Some(witness) = self.witnesses.connected.iter_mut().find(|it| it.connection == connection) else {
            return;
        };
        let Some((_, asked)) = witness.unanswered.pop_front().filter(|(number, _)| *number == question)
        else {
            return self.witnesses.on_failure(connection, now);
        };
        // Another replica may have taken over its address.
        let ballot = vote.filter(|(replica, _)| *replica == witness.replica.id).map(|(_, ballot)| ballot);
        witness.round_trip = now - asked;
        witness.is_reliable = ballot.is_some();
        if let Some(ballot) = ballot {
            witness.answer = Some((question, ballot));
        }
        self.release_reads(now);
    }

    /// Completes a batch whose replies name a mandate, at once or when its witnesses have answered.
    pub(super) fn finish_witnessed(&mut self, tag: Tag, mandate: Mandate, outcome: Outcome, now: Instant) {
        if self.witnesses.have_confirmed(&mandate, tag.number) {
            increment(&self.stats.witnessed);
            return self.finish(tag.lane, outcome);
        }
        let supporters = self.witnesses.connected.iter().filter(|witness| witness.supports(&mandate));
        let round_trip = supporters.take(mandate.needed).map(|witness| witness.round_trip).max();
        let until = now + WITNESS_TIMEOUT + 2 * round_trip.unwrap_or_default();
        self.witnesses.held.push_back(Held { tag, mandate, outcome, until });
    }

    /// Delivers the replies that are confirmed, and repeats the reads that have waited too long.
    pub(super) fn release_reads(&mut self, now: Instant) {
        while let Some(Held { tag, mandate, until, .. }) = self.witnesses.held.front() {
            let is_confirmed = self.witnesses.have_confirmed(mandate, tag.number);
            if !is_confirmed && now < *until {
                return;
            }
            let Some(Held { tag, outcome, .. }) = self.witnesses.held.pop_front() else { return };
            let flight = self.lanes.get_mut(tag.lane);
            if !flight.is_some_and(|flight| flight.number == Some(tag.number) && flight.kind == Kind::Read) {
                continue;
            }
            if is_confirmed {
                increment(&self.stats.witnessed);
                self.finish(tag.lane, outcome);
                continue;
            }
            for witness in &mut self.witnesses.connected {
                witness.is_reliable &= witness.unanswered.is_empty();
            }
            self.requeue(tag.lane, now);
            self.needs_dispatch = true;
        }
    }
}
