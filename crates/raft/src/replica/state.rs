//! What openraft has decided for a replica so far: its vote, its log, what is committed, and who the members are.
//!
//! The storage and the network of the [adapter](crate::engine) report each decision here before it has an effect. The status and the lease
//! follow from that. A report is refused if it breaks what must always hold: terms and the commit position never go back, and no truncation
//! reaches a committed entry.
//!
//! Positions that end in `next`, and [`State::committed`] and its like, count entries: all entries before that index are meant.

use std::{
    collections::BTreeMap,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use super::{Parts, error::StopReason};
use crate::{
    group::proposal::Exclusion,
    lease::LeaderState,
    types::{
        Membership, Payload, StoredMembership, Vote, admits, is_membership,
        status::{GroupStats, ProposeError, Role, Status},
    },
    wal::{Position, Record},
};

/// The state of a replica, all of it under one lock.
pub(crate) struct State {
    parts: Arc<Parts>,
    /// The last vote; `None` before the first.
    vote: Option<Vote>,
    /// When it was given; `None` for a vote from before the start.
    voted: Option<Duration>,
    memberships: Memberships,
    /// Index of the next entry.
    next: u64,
    /// Entries before this one are committed.
    committed: u64,
    /// Entries before this one are applied.
    applied: u64,
    /// The term of the last applied entry.
    applied_term: Option<u64>,
    /// Entries before this one may have come with a snapshot.
    installed: u64,
    /// The standing that the lease knows: term, whether the first entry of that term is applied, and index of the membership.
    stood: Option<(u64, bool, u64)>,
    recovery: Recovery,
    /// On the leader: the last entry that each member has acknowledged, or 0.
    matched: BTreeMap<u64, u64>,
    /// `matched` or `forgetful` has changed since the status was last described.
    has_member_news: bool,
    /// Followers that lost entries which they had acknowledged.
    forgetful: BTreeMap<u64, String>,
    failed: Option<StopReason>,
    stats: GroupStats,
    /// The last known leader.
    leader: Option<u64>,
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
enum Recovery {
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

impl State {
    pub(super) fn new(parts: Arc<Parts>, begin: Begin) -> State {
        let next = parts.log.last().map_or(0, |last| last.index + 1);
        let applied = begin.applied.map_or(0, |applied| applied.index + 1);
        parts.committed.store(applied, Ordering::Release);
        State {
            vote: begin.vote,
            voted: None,
            memberships: begin.memberships,
            next,
            committed: applied,
            applied,
            applied_term: begin.applied.map(|applied| applied.term),
            installed: applied,
            stood: None,
            recovery: if next > applied { Recovery::Unknown { end: next } } else { Recovery::Done },
            matched: BTreeMap::new(),
            has_member_news: false,
            forgetful: BTreeMap::new(),
            failed: None,
            stats: GroupStats::default(),
            leader: None,
            parts,
        }
    }

    pub(super) fn last_vote(&self) -> Option<Vote> {
        self.vote
    }

    /// Whether this replica would follow or elect the replica with this vote.
    pub(super) fn admits(&self, vote: &Vote) -> bool {
        admits(self.vote.as_ref(), vote)
    }

    fn term(&self) -> u64 {
        self.vote.map_or(0, |vote| vote.term)
    }

    pub(crate) fn committed(&self) -> u64 {
        self.committed
    }

    pub(crate) fn next_to_apply(&self) -> u64 {
        self.applied
    }

    pub(super) fn failed(&self) -> Option<&StopReason> {
        self.failed.as_ref()
    }

    pub(super) fn stats(&self) -> GroupStats {
        self.stats
    }

    /// This replica's vote for itself, if it has given one since the start. A leader that starts again is a follower.
    fn own_vote(&self) -> Option<Vote> {
        self.vote
            .filter(|vote| vote.replica == self.parts.me && self.voted.is_some() && self.failed.is_none())
    }

    /// The term in which this replica leads.
    pub(crate) fn leads(&self) -> Option<u64> {
        self.own_vote().filter(|vote| vote.committed).map(|vote| vote.term)
    }

    /// The leader of this term, if it is another replica.
    fn other_leader(&self) -> Option<u64> {
        self.vote.filter(|vote| vote.committed && vote.replica != self.parts.me).map(|vote| vote.replica)
    }

    /// Whether the group was started, as far as this replica knows.
    pub(crate) fn is_initialized(&self) -> bool {
        self.failed.is_none() && self.next > 0
    }

    fn membership(&self) -> &Arc<Membership> {
        &self.memberships.newest().membership
    }

    /// The newest members, if they are committed.
    pub(crate) fn settled_members(&self) -> Option<StoredMembership> {
        self.memberships.is_settled().then(|| self.memberships.newest().clone())
    }

    pub(super) fn is_voter(&self) -> bool {
        self.membership().is_voter(self.parts.me)
    }

    /// Whether this replica is in every voter set of the committed membership and of all newer ones.
    pub(crate) fn is_committed_voter(&self) -> bool {
        let Memberships { committed, newer } = &self.memberships;
        let mut sets = newer.iter().chain([committed]).flat_map(|stored| &stored.membership.voters);
        committed.membership.is_voter(self.parts.me) && sets.all(|voters| voters.contains(&self.parts.me))
    }

    /// The sets of voters that may decide: the committed ones, and those of later entries.
    pub(crate) fn voter_sets(&self) -> Vec<std::collections::BTreeSet<u64>> {
        let Memberships { committed, newer } = &self.memberships;
        newer.iter().chain([committed]).flat_map(|stored| stored.membership.voters.clone()).collect()
    }

    pub(super) fn is_sole_voter(&self) -> bool {
        self.membership().voters.iter().flatten().all(|voter| *voter == self.parts.me)
    }

    /// Whether this replica has applied that it is no voter any more.
    pub(super) fn is_removed(&self) -> bool {
        let is_applied = self.memberships.newest().at.is_some_and(|at| at.index < self.applied);
        is_applied && !self.is_voter()
    }

    /// On the leader: the other voter that has most of the log.
    pub(super) fn successor(&self) -> Option<u64> {
        let voters =
            self.matched.iter().filter(|(id, _)| **id != self.parts.me && self.membership().is_voter(**id));
        voters.max_by_key(|(_, matched)| **matched).map(|(id, _)| *id)
    }

    /// Checks that this replica leads and has heard a majority lately.
    pub(super) fn may_propose(&self) -> Result<(), ProposeError> {
        match self.leads().and(self.voted) {
            Some(since) if self.parts.lease.is_heard(since) => Ok(()),
            _ => Err(ProposeError::NotLeader { leader: self.other_leader() }),
        }
    }

    /// Stops for good: nothing of this replica counts from now on.
    pub(super) fn fail(&mut self, reason: StopReason) {
        if self.failed.is_none() {
            self.parts.follower_lease.end();
            self.parts.lease.give_up(self.term());
            self.matched.clear();
            self.has_member_news = true;
            self.failed = Some(reason);
            self.parts.mailbox.work.notify_one();
        }
    }

    /// The group has another history than this replica. Returns the reason to stop with.
    pub(super) fn contradicted(&self, index: u64, term: u64) -> StopReason {
        let reason = StopReason::Diverged { index, term };
        tracing::error!(
            group = self.parts.group.0,
            %reason,
            "stopping this replica: its history has diverged from its group's"
        );
        self.parts.machine.contradicted();
        reason
    }

    /// This vote is about to be saved.
    pub(crate) fn vote(&mut self, vote: Vote) -> Result<(), StopReason> {
        if vote.term < self.term() {
            return Err(StopReason::TermRegressed { current: self.term(), new: vote.term });
        }
        (self.vote, self.voted, self.stood) = (Some(vote), Some(self.parts.environment.now()), None);
        self.forgetful.clear();
        self.matched.clear();
        if let Some(own) = self.own_vote() {
            *(if own.committed { &mut self.stats.won } else { &mut self.stats.elections }) += 1;
        }
        self.track_members();
        Ok(())
    }

    /// These entries are about to be appended. Returns whether this replica leads.
    pub(crate) fn append(&mut self, records: &[Record]) -> Result<bool, StopReason> {
        if let Some(first) = records.first().filter(|first| first.index != self.next) {
            return Err(StopReason::OutOfOrder { expected: self.next, got: first.index });
        }
        self.next += records.len() as u64;
        for record in records.iter().filter(|record| is_membership(&record.payload)) {
            if let Payload::Members(membership) = Payload::decode(&record.payload)? {
                self.parts.lease.membership_appended(record.index);
                self.memberships.push(record.position(), membership);
                self.track_members();
            }
        }
        Ok(self.leads().is_some())
    }

    /// The entries behind `last` are about to be removed.
    pub(crate) fn truncate(&mut self, last: Option<Position>) -> Result<(), StopReason> {
        let from = last.map_or(0, |last| last.index + 1);
        if from < self.committed {
            return Err(self.contradicted(from, self.term()));
        }
        self.next = self.next.min(from);
        self.memberships.truncate(from);
        self.parts.lease.log_truncated(from.checked_sub(1));
        Ok(())
    }

    /// The entries up to `last` are about to be removed.
    pub(crate) fn purge(&mut self, last: Position) -> Result<(), StopReason> {
        if self.parts.snapshots.current().is_none_or(|file| file.header.last.index < last.index) {
            return Err(StopReason::PurgeBeyondSnapshot(last.index));
        }
        Ok(())
    }

    /// All entries before `next` are committed.
    pub(crate) fn commit(&mut self, next: u64) -> Result<(), StopReason> {
        if next < self.committed || next > self.next {
            return Err(StopReason::InvalidCommit { next, committed: self.committed, appended: self.next });
        }
        self.committed = next;
        self.parts.committed.store(next, Ordering::Release);
        self.memberships.commit(next);
        Ok(())
    }

    /// Entries up to `last` are applied.
    pub(crate) fn applied(&mut self, last: Position) {
        (self.applied, self.applied_term) = (last.index + 1, Some(last.term));
        self.recover(0);
        self.renew();
        if self.memberships.newest().at == Some(last) {
            // A leader may have to resign.
            self.parts.mailbox.work.notify_one();
        }
    }

    /// Whether the applied entries rule out that this one is ever committed.
    pub(crate) fn excludes(&self, entry: Position) -> Exclusion {
        if self.applied <= entry.index {
            if self.applied_term > Some(entry.term) { Exclusion::ByLaterTerm } else { Exclusion::Undecided }
        } else if self.installed <= entry.index {
            Exclusion::ByEntry
        } else {
            Exclusion::Unknown
        }
    }

    /// The state of a leader's snapshot has taken the place of this replica's. Its last entry is `last`.
    pub(crate) fn installed(&mut self, last: Position, membership: StoredMembership) {
        self.next = self.next.max(last.index + 1);
        self.installed = last.index + 1;
        if self.commit(last.index + 1).is_ok() {
            self.memberships.committed = membership;
        }
        self.applied(last);
    }

    /// A member has the log of the leader of `term` up to `index`.
    pub(crate) fn matched(&mut self, term: u64, member: u64, index: u64) {
        if self.leads() != Some(term) {
            return;
        }
        if let Some(matched) = self.matched.get_mut(&member) {
            *matched = index.max(*matched);
            self.has_member_news = true;
        }
        let followers = self.matched.iter().filter(|(id, _)| **id != self.parts.me);
        self.parts.log.set_lacking(followers.map(|(_, matched)| matched + 1).min());
    }

    /// Stops counting on the followers that have lost entries which they had acknowledged.
    pub(super) fn exclude_forgetful(&mut self) {
        if let Some(term) = self.leads() {
            self.forgetful = self.parts.followers.forgetful(term);
            self.track_members();
        }
    }

    /// On the leader: keeps a position for each member, and for itself.
    fn track_members(&mut self) {
        self.has_member_news = true;
        if self.leads().is_none() {
            return self.parts.log.set_lacking(None);
        }
        let members = self
            .membership()
            .members
            .keys()
            .chain([&self.parts.me])
            .filter(|id| !self.forgetful.contains_key(id));
        self.matched = members.map(|id| (*id, self.matched.get(id).copied().unwrap_or(0))).collect();
        self.renew();
    }

    /// Tells the lease where this leader stands, if that has changed.
    fn renew(&mut self) {
        let Some(term) = self.leads() else { return };
        let stored = self.memberships.newest();
        let membership = stored.at.map_or(0, |at| at.index);
        let stands = (term, self.applied_term == Some(term), membership);
        if self.stood != Some(stands) {
            self.stood = Some(stands);
            let members = stored.membership.clone();
            self.parts.lease.renew(LeaderState {
                term,
                applied_term: self.applied_term,
                members,
                membership,
            });
        }
    }

    /// Takes the next step of a recovery. A leader has reported that all entries before `committed` are committed.
    pub(super) fn recover(&mut self, committed: u64) {
        self.recovery = match self.recovery {
            Recovery::Unknown { end } if self.applied >= end => Recovery::Done,
            // A leader may have truncated the end of the log, so the replica may never reach `end`. The first committed position
            // that a leader reports may be an old one, so it counts only when it covers the whole log.
            Recovery::Unknown { .. } if committed > 0 && committed >= self.next => {
                Recovery::Applying(committed)
            }
            unchanged => unchanged,
        };
        if matches!(self.recovery, Recovery::Applying(end) if self.applied >= end) {
            self.recovery = Recovery::Done;
        }
    }

    fn role(&self) -> Role {
        match self.own_vote() {
            Some(vote) if vote.committed => Role::Leader,
            _ if !self.is_voter() => Role::Learner,
            Some(_) => Role::Candidate,
            None => Role::Follower,
        }
    }

    /// Brings a status up to date. Returns whether more than the positions of the log has changed.
    pub(super) fn describe(&mut self, status: &mut Status) -> bool {
        let index = |next: u64| next.saturating_sub(1);
        let leads = self.leads().is_some();
        let ready = leads && self.applied_term == Some(self.term());
        #[cfg(feature = "bugs")]
        let ready = ready || leads && kvorum_bugs::has(kvorum_bugs::Bug::NoReadBarrier);
        (status.last, status.committed, status.applied) =
            (index(self.next), index(self.committed), index(self.applied));
        let has_member_news = std::mem::take(&mut self.has_member_news);
        if has_member_news {
            copy_in_place(&self.matched, &mut status.matched);
        }
        let leader = if leads { Some(self.parts.me) } else { self.other_leader() };
        if leader.is_some() && leader != self.leader {
            self.stats.leader_changes += u64::from(self.leader.is_some());
            self.leader = leader;
        }
        let standing = (self.role(), self.term(), leader, ready);
        let recovered = matches!(self.recovery, Recovery::Done) || ready;
        let members = self.membership();
        let is_news = (status.role, status.term, status.leader, status.ready) != standing
            || status.recovered != recovered
            || status.failed.is_some() != self.failed.is_some()
            || has_member_news && status.forgetful != self.forgetful
            || !Arc::ptr_eq(&status.members, &members.members);
        if is_news {
            (status.role, status.term, status.leader, status.ready) = standing;
            status.recovered = recovered;
            status.failed = self.failed.as_ref().map(StopReason::to_string);
            status.forgetful.clone_from(&self.forgetful);
        }
        if !Arc::ptr_eq(&status.members, &members.members) {
            status.members = members.members.clone();
            status.voters = Arc::new(members.all_voters());
        }
        is_news
    }
}

/// Copies a map, without allocating if the keys are the same.
fn copy_in_place(from: &BTreeMap<u64, u64>, to: &mut BTreeMap<u64, u64>) {
    let mut has_same_keys = from.len() == to.len();
    for ((key, value), (old_key, old_value)) in from.iter().zip(to.iter_mut()) {
        has_same_keys &= key == old_key;
        *old_value = *value;
    }
    if !has_same_keys {
        to.clone_from(from);
    }
}
