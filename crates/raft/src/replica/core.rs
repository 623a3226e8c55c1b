//! The rules of Raft for one replica: its vote, its log, what is committed, and who the members are. `leading.rs` has the part of a
//! leader. (After Ongaro's dissertation, "Consensus: Bridging Theory and Practice", 2014, chapters 3 and 4.)
//!
//! Contract:
//! - no function waits. Each changes the log and the vote at once in memory; what has to be on disk before somebody is told
//!   happens when the log reports it ([`Event::Written`]);
//! - requests to the log are written in their order. So an entry is acknowledged only after the vote for its leader is on disk;
//! - a committed entry is never replaced. A replica that is asked to do that has met another history, and stops for good.
//!
//! Positions that end in `next`, and [`Core::committed`] and its like, count entries: all entries before that index are meant.

use crate::transport::Asker;
use std::{
    collections::{BTreeMap, VecDeque},
    io,
    sync::{Arc, Weak, atomic::Ordering},
    time::Duration,
};

use bytes::Bytes;
use kvorum_proto::raft as wire;
use prost::Message;
use tokio::sync::oneshot;
use wire::append_reply::Outcome;

use super::{Event, Replica, Shared, leading::Leading};
use crate::{
    lease::Standing,
    status::Position as Place,
    status::{ProposeError, Role, Status},
    types::{
        Append, Membership, Payload, StoredMembership, Vote, admits, answer, is_membership, is_same_election,
        lateness, members_payload, refused, to_log_id,
    },
    wal::{Done, Position, Record},
};

/// Answers that may wait for the disk. A leader has far fewer requests in flight.
const ACKS: usize = 1024;

/// The state of a replica, all of it under one lock.
pub(crate) struct Core {
    pub(super) shared: Arc<Shared>,
    pub(super) this: Weak<Replica>,
    /// The last vote; `None` before the first.
    pub(super) vote: Option<Vote>,
    /// The vote is from before the start, and so it is on disk.
    is_vote_old: bool,
    /// The highest term that another replica has named.
    highest: u64,
    /// This replica is a candidate with its last vote.
    is_candidate: bool,
    pub(super) leading: Option<Leading>,
    memberships: Memberships,
    pub(super) last: Option<Position>,
    /// Entries before this one were purged from the log.
    pub(super) purged: u64,
    /// Entries before this one are committed.
    pub(super) committed: u64,
    /// The log has, or will soon have, a record that entries before this one are committed.
    saved: u64,
    /// Entries before this one are as durable here as the group asks.
    pub(super) written: u64,
    /// Changes when entries are removed from the end of the log. Reports about the entries of before do not count then.
    epoch: u64,
    /// Entries before this one are applied.
    pub(super) applied: u64,
    /// The term of the last applied entry.
    applied_term: Option<u64>,
    /// The standing that the lease knows: term, whether the first entry of that term is applied, and index of the membership.
    stood: Option<(u64, bool, u64)>,
    recovery: Recovery,
    pub(super) proposals: VecDeque<Proposed>,
    acks: VecDeque<Ack>,
    /// Followers that lost entries which they had acknowledged.
    pub(super) forgetful: BTreeMap<u64, String>,
    pub(crate) failed: Option<String>,
}

/// An entry whose proposer waits until it is applied.
pub(super) struct Proposed {
    at: Position,
    outcome: oneshot::Sender<Result<Place, ProposeError>>,
}

/// An answer to a leader that is sent when all entries before `next` are written.
struct Ack {
    next: u64,
    reply: wire::AppendReply,
    to: Asker,
}

/// The members as of the last committed entry that changed them, and the changes after it. The newest one counts.
#[derive(Debug)]
pub(crate) struct Memberships {
    committed: StoredMembership,
    newer: Vec<StoredMembership>,
}

impl Memberships {
    pub(crate) fn new(committed: StoredMembership) -> Memberships {
        Memberships { committed, newer: Vec::new() }
    }

    pub(crate) fn newest(&self) -> &StoredMembership {
        self.newer.last().unwrap_or(&self.committed)
    }

    pub(crate) fn push(&mut self, at: Position, membership: Membership) {
        self.newer.push(StoredMembership { at: Some(at), membership: Arc::new(membership) });
    }

    fn truncate(&mut self, from: u64) {
        self.newer.retain(|stored| stored.at.is_some_and(|at| at.index < from));
    }

    fn commit(&mut self, next: u64) {
        let settled = self.newer.iter().take_while(|stored| stored.at.is_some_and(|at| at.index < next));
        if let Some(last) = settled.count().checked_sub(1) {
            self.committed = self.newer.drain(..=last).next_back().expect("there is one");
        }
    }

    fn is_settled(&self) -> bool {
        self.newer.is_empty()
    }
}

/// How far a restarted replica has recovered.
#[derive(Clone, Copy)]
pub(super) enum Recovery {
    /// No leader has reported a committed position yet that covers the whole log. Before the restart, the replica cannot have
    /// applied more than its log contained then: the entries before `end`.
    Unknown {
        end: u64,
    },
    /// Entries before this one are committed and have to be applied.
    Applying(u64),
    Done,
}

/// The state that a replica starts with.
pub(crate) struct Begin {
    pub(crate) vote: Option<Vote>,
    pub(crate) memberships: Memberships,
    pub(crate) applied: Option<Position>,
}

impl Core {
    pub(super) fn new(shared: Arc<Shared>, this: Weak<Replica>, begin: Begin) -> Core {
        let state = shared.log.state();
        let next = state.last.map_or(0, |last| last.index + 1);
        let applied = begin.applied.map_or(0, |applied| applied.index + 1);
        shared.committed.store(applied, Ordering::Release);
        Core {
            this,
            vote: begin.vote,
            is_vote_old: true,
            highest: 0,
            is_candidate: false,
            leading: None,
            memberships: begin.memberships,
            last: state.last,
            purged: state.purged.map_or(0, |purged| purged.index + 1),
            committed: applied,
            saved: applied,
            written: next,
            epoch: 0,
            applied,
            applied_term: begin.applied.map(|applied| applied.term),
            stood: None,
            recovery: if next > 0 { Recovery::Unknown { end: next } } else { Recovery::Done },
            proposals: VecDeque::new(),
            acks: VecDeque::new(),
            forgetful: BTreeMap::new(),
            failed: None,
            shared,
        }
    }

    /// Index of the next entry.
    pub(super) fn next(&self) -> u64 {
        self.last.map_or(0, |last| last.index + 1)
    }

    pub(super) fn term(&self) -> u64 {
        self.vote.map_or(0, |vote| vote.term)
    }

    pub(crate) fn membership(&self) -> &Arc<Membership> {
        &self.memberships.newest().membership
    }

    pub(super) fn now(&self) -> Duration {
        self.shared.environment.now()
    }

    /// The leader of this term, if it is another replica.
    fn other_leader(&self) -> Option<u64> {
        self.vote.filter(|vote| vote.committed && vote.replica != self.shared.me).map(|vote| vote.replica)
    }

    /// Whether the group was started, as far as this replica knows.
    pub(crate) fn is_initialized(&self) -> bool {
        self.failed.is_none() && (self.last.is_some() || self.vote.is_some())
    }

    /// Writes the first entry of a new group.
    pub(crate) fn initialize(&mut self, membership: &Membership) {
        let first = Position { index: 0, term: 0, leader: 0 };
        self.store(vec![record(first, members_payload(membership))]);
    }

    /// Stops for good: nothing of this replica counts from now on.
    pub(crate) fn fail(&mut self, reason: String) {
        if self.failed.is_some() {
            return;
        }
        self.shared.promise.end();
        self.shared.lease.give_up(self.term());
        self.leading = None;
        // Dropped proposals end as lost.
        self.proposals.clear();
        for ack in self.acks.drain(..) {
            ack.to.answer(refused(&reason));
        }
        self.failed = Some(reason);
        self.shared.mailbox.work.notify_one();
    }

    // Votes

    /// Makes `vote` the vote of this replica, in memory at once. `done` is called when it is on disk.
    fn change_vote(&mut self, vote: Vote, done: Done) {
        self.shared.lease.vote_saved(vote);
        self.shared.machine.voted(vote.term);
        self.leading = None;
        self.is_candidate = !vote.committed && vote.replica == self.shared.me;
        self.stood = None;
        self.forgetful.clear();
        (self.vote, self.is_vote_old) = (Some(vote), false);
        self.shared.log.save_vote(Bytes::from(vote.encode_to_vec()), done);
    }

    /// Follows the elected leader with this vote.
    ///
    /// # Errors
    /// This replica's vote, when it does not admit that leader.
    fn follow(&mut self, vote: &Vote) -> Result<(), Option<Vote>> {
        if self.vote == Some(*vote) && vote.replica != self.shared.me {
            if self.is_vote_old {
                self.shared.promise.follow(vote);
            }
            return Ok(());
        }
        if !vote.committed || vote.replica == self.shared.me || !admits(self.vote.as_ref(), vote) {
            return Err(self.vote);
        }
        self.shared.promise.change(vote);
        let (promise, mailbox, vote) = (self.shared.promise.clone(), self.shared.mailbox.clone(), *vote);
        let followed = move |saved: io::Result<()>| match saved {
            Ok(()) => promise.follow(&vote),
            Err(error) => mailbox.tell(Event::Failed(error.to_string())),
        };
        self.change_vote(vote, Box::new(followed));
        Ok(())
    }

    /// A leader that this replica does not follow yet has sent a heartbeat.
    pub(super) fn led(&mut self, vote: &Vote) {
        // A former leader learns of the later vote by the answer to its heartbeat.
        let _ = self.follow(vote);
    }

    /// Another replica has this vote, with which it refused this one.
    pub(super) fn see(&mut self, vote: &Vote) {
        self.highest = self.highest.max(vote.term);
        if vote.term <= self.term() || self.leading.is_none() || self.failed.is_some() {
            return;
        }
        // A leader steps down. The vote is only noted here: the candidate gets it when it asks and has the log.
        let noted = Vote { committed: false, ..*vote };
        self.shared.promise.change(&noted);
        self.change_vote(noted, self.shared.mailbox.on_failure());
    }

    /// Judges a candidate. With `done` it gets the vote, if it may have it, and `done` is called when the vote is on disk. Without,
    /// this only says whether it would get the vote.
    ///
    /// # Errors
    /// Why there is no answer.
    pub(super) fn judge(
        &mut self,
        request: &wire::VoteRequest,
        done: Option<Done>,
    ) -> Result<wire::VoteReply, String> {
        if let Some(reason) = &self.failed {
            return Err(reason.clone());
        }
        let Some(vote) = request.vote else { return Err("malformed vote request".to_owned()) };
        let has_log = lateness(request.last.map(crate::types::from_log_id)) >= lateness(self.last);
        #[cfg(feature = "bugs")]
        let has_log = has_log || kvorum_bugs::has(kvorum_bugs::Bug::VoteForAnyLog);
        let may_have = self.vote.is_none_or(|own| vote.term > own.term || is_same_election(&own, &vote));
        let granted = has_log && may_have && !vote.committed;
        if let Some(done) = done {
            if granted && self.vote.is_none_or(|own| !own.committed || !is_same_election(&own, &vote)) {
                self.vote_for(&vote, request.transfer, done).map_err(promised)?;
            } else {
                // It does not get the vote, or it has already won with it.
                done(Ok(()));
            }
        }
        Ok(wire::VoteReply { vote: self.vote, last: self.last.map(to_log_id), granted })
    }

    /// The next term, the last entry and the members, to ask for votes with. `None` if it cannot become the leader.
    ///
    /// In a `transfer` that is the term after the leader's. In a later one, voters could break a promise to a leader between the two.
    pub(super) fn candidacy(&self, transfer: bool) -> Option<(u64, Option<Position>, Arc<Membership>)> {
        let may = self.failed.is_none() && self.leading.is_none();
        let membership = self.membership();
        let known = if transfer { self.term() } else { self.term().max(self.highest) };
        let term = known.saturating_add(1);
        (may && membership.is_voter(self.shared.me)).then(|| (term, self.last, membership.clone()))
    }

    /// Votes for this replica itself. `done` is called when the vote is on disk. Returns `false` if that is not possible any more.
    pub(super) fn stand(&mut self, vote: &Vote, transfer: bool, done: Done) -> bool {
        let is_late = self.term() >= vote.term || self.failed.is_some();
        !is_late && self.vote_for(vote, transfer, done).is_ok()
    }

    /// Votes for a candidate, unless a promise to a leader still holds. The error is how long it does.
    fn vote_for(&mut self, vote: &Vote, transfer: bool, done: Done) -> Result<(), Duration> {
        self.shared.promise.vote_for(vote, transfer)?;
        let (group, term) = (self.shared.group.0, vote.term);
        tracing::info!(group, term, candidate = vote.replica, "voted");
        self.change_vote(*vote, done);
        Ok(())
    }

    /// A majority has elected this replica with `vote`.
    pub(super) fn lead(&mut self, vote: &Vote) {
        if self.vote != Some(*vote) || self.failed.is_some() {
            return;
        }
        let elected = Vote { committed: true, ..*vote };
        self.shared.promise.change(&elected);
        self.change_vote(elected, self.shared.mailbox.on_failure());
        self.begin_to_lead();
    }

    // The log

    /// Appends records, and replaces those that are in their place.
    pub(super) fn store(&mut self, records: Vec<Record>) {
        let Some(last) = records.last().map(Record::position) else { return };
        for record in records.iter().filter(|record| is_membership(&record.payload)) {
            // Memberships that cannot be decoded were refused before.
            if let Ok(Payload::Members(membership)) = Payload::decode(&record.payload) {
                self.shared.lease.membership_appended(record.index);
                self.memberships.push(record.position(), membership);
            }
        }
        self.last = Some(last);
        self.shared.writing.fetch_add(1, Ordering::Relaxed);
        let (shared, epoch, next) = (self.shared.clone(), self.epoch, last.index + 1);
        let written = move |result| {
            shared.writing.fetch_sub(1, Ordering::Relaxed);
            shared.mailbox.tell(Event::Written { epoch, next, result });
        };
        self.shared.log.append(records, Box::new(written));
    }

    /// Forgets the entries from `from` on, which the next append will replace.
    fn truncate(&mut self, from: u64) {
        self.epoch += 1;
        self.written = self.written.min(from);
        self.memberships.truncate(from);
        self.shared.lease.log_truncated(from.checked_sub(1));
        // Their proposers learn that the outcome is unknown.
        while self.proposals.back().is_some_and(|proposed| proposed.at.index >= from) {
            self.proposals.pop_back();
        }
        let (replaced, left) = std::mem::take(&mut self.acks).into_iter().partition(|ack| ack.next > from);
        self.acks = left;
        VecDeque::into_iter(replaced).for_each(|ack| ack.to.answer(refused("the entries were replaced")));
    }

    pub(super) fn written(&mut self, epoch: u64, next: u64, result: io::Result<()>) {
        if let Err(error) = result {
            return self.fail(error.to_string());
        }
        if epoch != self.epoch || next <= self.written {
            return;
        }
        self.written = next;
        while let Some(ack) = self.acks.pop_front_if(|ack| ack.next <= next) {
            ack.to.answer(ack.reply);
        }
        self.advance();
    }

    /// Handles a leader's request to append entries. The answer comes when they are written.
    pub(super) fn append(&mut self, mut request: Append, to: Asker) {
        if let Some(reason) = &self.failed {
            return to.answer(refused(reason));
        }
        if let Err(own) = self.follow(&request.vote) {
            let outcome = own.map_or_else(|| Outcome::Refused("no leader".to_owned()), Outcome::HigherVote);
            return to.answer(answer(outcome));
        }
        let shared = self.shared.clone();
        let log = &shared.log;
        let is_here = |at: Position, purged: u64| at.index + 1 < purged || log.position(at.index) == Some(at);
        if let Some(previous) = request.previous.filter(|previous| !is_here(*previous, self.purged)) {
            if previous.index < self.committed {
                return to.answer(refused(self.contradicted(&request.vote, previous)));
            }
            let received = self.last.map(to_log_id);
            return to
                .answer(wire::AppendReply { received, ..answer(Outcome::Conflict(to_log_id(previous))) });
        }
        let last = request.last();
        let held = request.entries.iter().take_while(|entry| is_here(entry.position(), self.purged)).count();
        let new = request.entries.split_off(held);
        if let Some(first) = new.first().map(Record::position) {
            if first.index < self.committed {
                return to.answer(refused(self.contradicted(&request.vote, first)));
            }
            let bytes = new.iter().map(|record| record.payload.len() as u64).sum();
            if log.is_disk_full() && !log.can_follow(bytes) {
                return to.answer(refused("no room on the disk"));
            }
            if !log.has_room() || self.acks.len() >= ACKS {
                return to.answer(refused("the disk is slow"));
            }
            if first.index < self.next() {
                self.truncate(first.index);
            }
            self.store(new);
        }
        self.shared.promise.accept(&request.vote);
        let next = last.map_or(0, |last| last.index + 1);
        let committed = request.committed.map_or(0, |committed| committed.index + 1);
        self.recover(committed);
        self.commit(committed.min(next));
        let reply = answer(Outcome::Matched(wire::Matched { log_id: last.map(to_log_id) }));
        if next <= self.written {
            to.answer(reply);
        } else {
            self.acks.push_back(Ack { next, reply, to });
        }
    }

    /// A leader has another entry in the place of a committed one. That is possible only if a majority of the voters lost their
    /// votes or their logs, because files are gone or a disk lied. Stops this replica, and returns the reason.
    fn contradicted(&mut self, leader: &Vote, there: Position) -> String {
        let Position { index, term, .. } = there;
        let reason = format!(
            "entry {index} was committed here, and the leader of term {} has another one of term {term} in its place: \
             voters have forgotten what they acknowledged",
            leader.term
        );
        tracing::error!(
            group = self.shared.group.0,
            reason,
            "this replica stops: its group has another history"
        );
        self.shared.machine.contradicted();
        self.fail(reason.clone());
        reason
    }

    /// All entries before `next` are committed. They are in the log.
    pub(super) fn commit(&mut self, next: u64) {
        if next <= self.committed {
            return;
        }
        self.committed = next;
        self.shared.committed.store(next, Ordering::Release);
        self.memberships.commit(next);
        self.shared.mailbox.work.notify_one();
    }

    /// Saves how far the log is committed. No client waits for that, so the replica's task does it.
    pub(super) fn save_committed(&mut self) {
        if self.saved < self.committed
            && let Some(last) = self.shared.log.position(self.committed - 1)
        {
            self.saved = self.committed;
            self.shared.log.save_committed(Bytes::from(to_log_id(last).encode_to_vec()));
        }
    }

    /// Entries up to `last` are applied.
    pub(super) fn applied(&mut self, last: Position) {
        self.applied = last.index + 1;
        self.applied_term = Some(last.term);
        while let Some(Proposed { at, outcome }) =
            self.proposals.pop_front_if(|proposed| proposed.at.index <= last.index)
        {
            // The proposer may not wait any more.
            let _ = outcome.send(Ok(Place { term: at.term, index: at.index }));
        }
        self.recover(0);
        self.renew();
        self.leave_if_removed();
    }

    /// Purges the entries before `next`, which are in a durable snapshot.
    pub(crate) fn purge(&mut self, next: u64) {
        let Some(last) = next.checked_sub(1).and_then(|last| self.shared.log.position(last)) else { return };
        if next > self.purged && next <= self.applied && self.failed.is_none() {
            self.purged = next;
            self.shared.log.purge_to(last, self.shared.mailbox.on_failure());
        }
    }

    /// The state of a leader's snapshot has taken the place of this replica's. Its last entry is `last`.
    pub(super) fn installed(&mut self, last: Position, membership: StoredMembership) {
        if self.shared.log.position(last.index).is_some_and(|here| here != last) {
            self.truncate(last.index);
            self.shared.log.truncate_after(last.index.checked_sub(1), self.shared.mailbox.on_failure());
            self.last = None;
        }
        self.shared.log.purge_to(last, self.shared.mailbox.on_failure());
        self.purged = last.index + 1;
        if self.next() < self.purged {
            self.last = Some(last);
            self.epoch += 1;
        }
        self.written = self.written.max(self.purged);
        if self.committed < self.purged {
            self.memberships.commit(self.purged);
            self.memberships.committed = membership;
            self.committed = self.purged;
            self.shared.committed.store(self.committed, Ordering::Release);
            self.save_committed();
        }
        self.proposals.retain(|proposed| proposed.at.index > last.index);
        self.applied(last);
    }

    /// Judges a snapshot that a leader offers. Returns an answer when it is not needed, and `None` when it is.
    pub(crate) fn judge_snapshot(&mut self, vote: &Vote, last: Position) -> Result<Option<Judged>, String> {
        if let Some(reason) = &self.failed {
            return Err(reason.clone());
        }
        if !vote.committed {
            return Err("only a leader may send a snapshot".to_owned());
        }
        if last.term > vote.term || last.index == u64::MAX {
            return Err("the snapshot is newer than its leader".to_owned());
        }
        if let Err(own) = self.follow(vote) {
            return match own {
                Some(own) if own != *vote => Ok(Some(Judged::HigherVote(own))),
                _ => Err("this replica is the leader".to_owned()),
            };
        }
        if last.index >= self.committed {
            return Ok(None);
        }
        if last.index + 1 >= self.purged && self.shared.log.position(last.index) != Some(last) {
            return Err(self.contradicted(vote, last));
        }
        Ok(Some(Judged::Contained(*vote)))
    }

    // Proposals

    /// Appends an entry as the leader. The receiver gets its outcome.
    pub(crate) fn propose(
        &mut self,
        payload: Bytes,
        local: Option<crate::wal::Local>,
    ) -> oneshot::Receiver<Result<Place, ProposeError>> {
        let (outcome, waiting) = oneshot::channel();
        match self.proposer() {
            Ok(Vote { term, election, .. }) => {
                let at = Position { index: self.next(), term, leader: election };
                self.store(vec![Record { local, ..record(at, payload) }]);
                self.proposals.push_back(Proposed { at, outcome });
                self.replicate_all();
            }
            Err(refused) => drop(outcome.send(Err(refused))),
        }
        waiting
    }

    /// The vote of this leader, if it takes proposals.
    fn proposer(&self) -> Result<Vote, ProposeError> {
        let refused = |leader| Err(ProposeError::NotLeader { leader });
        match (&self.leading, self.vote) {
            (Some(leading), Some(vote)) => {
                let is_heard = self.shared.lease.is_heard(leading.since());
                if leading.is_leaving() || !is_heard { refused(None) } else { Ok(vote) }
            }
            _ => refused(self.other_leader()),
        }
    }

    /// Appends an entry with other members. `guard` is the entry with the current ones, as the caller knows them.
    pub(crate) fn change_members(
        &mut self,
        membership: &Membership,
        guard: Option<Position>,
    ) -> Option<oneshot::Receiver<Result<Place, ProposeError>>> {
        // A leader knows what is committed only after an entry of its own term is (dissertation, 4.1, and its erratum of 2015).
        let is_ready = self.applied_term == Some(self.term());
        if self.memberships.newest().at != guard || !self.memberships.is_settled() || !is_ready {
            return None;
        }
        let waiting = self.propose(members_payload(membership), None);
        self.track_members();
        self.renew();
        self.replicate_all();
        Some(waiting)
    }

    /// The newest members, if they are committed.
    pub(crate) fn settled_members(&self) -> Option<StoredMembership> {
        self.memberships.is_settled().then(|| self.memberships.newest().clone())
    }

    // Facts for others

    /// Tells the lease where this leader stands, if that has changed.
    pub(super) fn renew(&mut self) {
        let term = self.term();
        let stored = self.memberships.newest();
        let membership = stored.at.map_or(0, |at| at.index);
        let stands = (term, self.applied_term == Some(term), membership);
        if self.leading.is_some() && self.stood != Some(stands) {
            self.stood = Some(stands);
            let members = stored.membership.clone();
            self.shared.lease.renew(Standing { term, applied_term: self.applied_term, members, membership });
        }
    }

    /// Takes the next step of a recovery. A leader has reported that all entries before `committed` are committed.
    fn recover(&mut self, committed: u64) {
        self.recovery = match self.recovery {
            Recovery::Unknown { end } if self.applied >= end => Recovery::Done,
            // A leader may have truncated the end of the log, so the replica may never reach `end`. The first committed position
            // that a leader reports may be an old one, so it counts only when it covers the whole log.
            Recovery::Unknown { .. } if committed > 0 && committed >= self.next() => {
                Recovery::Applying(committed)
            }
            unchanged => unchanged,
        };
        if matches!(self.recovery, Recovery::Applying(end) if self.applied >= end) {
            self.recovery = Recovery::Done;
        }
    }

    fn role(&self) -> Role {
        if self.leading.is_some() {
            Role::Leader
        } else if !self.membership().is_voter(self.shared.me) {
            Role::Learner
        } else if self.is_candidate {
            Role::Candidate
        } else {
            Role::Follower
        }
    }

    /// Brings a status up to date. Returns whether more than the positions of the log has changed.
    pub(super) fn describe(&self, status: &mut Status) -> bool {
        let index = |next: u64| next.saturating_sub(1);
        let leads = self.leading.is_some();
        let ready = leads && self.applied_term == Some(self.term());
        #[cfg(feature = "bugs")]
        let ready = ready || leads && kvorum_bugs::has(kvorum_bugs::Bug::NoReadBarrier);
        (status.last, status.committed, status.applied) =
            (index(self.next()), index(self.committed), index(self.applied));
        match &self.leading {
            Some(leading) => leading.describe(self.shared.me, index(self.written), &mut status.matched),
            None => status.matched.clear(),
        }
        let leader = if leads { Some(self.shared.me) } else { self.other_leader() };
        let standing = (self.role(), self.term(), leader, ready && self.failed.is_none());
        let recovered = matches!(self.recovery, Recovery::Done) || ready;
        let members = self.membership();
        let is_news = (status.role, status.term, status.leader, status.ready) != standing
            || status.recovered != recovered
            || status.failed != self.failed
            || status.forgetful != self.forgetful
            || !Arc::ptr_eq(&status.members, &members.members);
        if is_news {
            (status.role, status.term, status.leader, status.ready) = standing;
            status.recovered = recovered;
            status.failed.clone_from(&self.failed);
            status.forgetful.clone_from(&self.forgetful);
        }
        if !Arc::ptr_eq(&status.members, &members.members) {
            status.members = members.members.clone();
            status.voters = Arc::new(members.all_voters());
        }
        is_news
    }
}

/// Why an offered snapshot is not needed.
pub(crate) enum Judged {
    /// This replica has all its entries, and follows the leader with this vote.
    Contained(Vote),
    /// This replica has voted for another one since.
    HigherVote(Vote),
}

pub(super) fn record(Position { index, term, leader }: Position, payload: Bytes) -> Record {
    Record { index, term, leader, payload, local: None }
}

pub(super) fn promised(left: Duration) -> String {
    format!("promised: no vote for another one for {} ms", left.as_millis())
}
