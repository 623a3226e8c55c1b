//! Changes the members of a group: [`Group::set_members`].
//!
//! A change takes three steps, each an entry of the group's log. First, new replicas become learners. Once they have the log, one
//! joint change makes them voters and removes other voters. Last, the group leaves the joint configuration. Each step begins only
//! when the previous one is committed, and only if the membership is still the one that the caller looked at. A later leader
//! finds in its log how far the change has come, so another call with the same target continues there.
//!
//! Contract: there is never a moment at which two majorities without a common replica could decide. A leader that is not among
//! the new members leads until the change is committed. Then it transfers the leadership and becomes a learner to which no
//! replica sends anything. The caller decides which replicas are members. The address of a member that stays cannot be changed
//! here.
//!
//! The joint configuration cannot be taken back, and stops the group unless its new half has a majority. So it is
//! appended only after such a majority, and every new voter, has shown that it has the log and answers.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use futures::future::BoxFuture;

use crate::{
    group::Group,
    replica::{State, heartbeats},
    types::{Member, Membership, StoredMembership, status::Role},
};

/// Why the members are not, or not yet, the requested ones. Completed steps are not undone: another call continues after them.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum MembershipError {
    /// This replica does not lead, or has not applied the first entry of its term yet.
    #[error("not the leader")]
    NotLeader {
        /// Replica id of the leader, when known.
        leader: Option<u64>,
    },
    /// No voter was requested, or a voter that is not among the members.
    #[error("a group needs at least one member")]
    NoMember,
    /// Another change is under way.
    #[error("another membership change is in progress")]
    InProgress,
    /// A new member does not have the log yet.
    #[error("replica {replica} is {behind} entries behind")]
    Lagging {
        /// The new member.
        replica: u64,
        /// Number of entries that it has not acknowledged.
        behind: u64,
    },
    /// A new member has not answered recently. As a voter, it would only make it harder to reach a majority.
    #[error("replica {replica} is unreachable")]
    Silent {
        /// The new member.
        replica: u64,
    },
    /// Too few of the requested voters answer and have the log. The change would stop the group.
    #[error("no majority of the requested voters is reachable and caught up")]
    NoMajority,
    /// The step was not committed in time. It may still be committed.
    #[error("no majority confirmed the change in time")]
    TimedOut,
    /// Indefinite error: this replica lost the leadership meanwhile, and the step may have been committed or not.
    #[error("the outcome of the change is unknown")]
    Lost,
    /// The replica has stopped.
    #[error("the replica has stopped")]
    Failed,
}

impl Group {
    /// Makes `target` the members of the group, all of them voters. Must be called on the leader. Takes as many steps as are
    /// possible now, each with the time-out `timeout`. An error says why it stopped, and another call continues there. Does
    /// nothing when the members are already the requested ones.
    pub async fn set_members(
        &self,
        target: &BTreeMap<u64, Member>,
        timeout: Duration,
    ) -> Result<(), MembershipError> {
        self.set_voters(target, &target.keys().copied().collect(), timeout).await
    }

    /// Like [`Group::set_members`], but only the members in `wanted` vote.
    pub fn set_voters<'a>(
        &'a self,
        target: &'a BTreeMap<u64, Member>,
        wanted: &'a BTreeSet<u64>,
        timeout: Duration,
    ) -> BoxFuture<'a, Result<(), MembershipError>> {
        Box::pin(async move {
            if wanted.is_empty() || !wanted.iter().all(|voter| target.contains_key(voter)) {
                return Err(MembershipError::NoMember);
            }
            let mut current = self.current_members()?;
            if current.membership.voters.len() > 1 {
                // An earlier change was interrupted in the joint configuration. It can only go on.
                let voters = current.membership.voters.last().cloned().unwrap_or_default();
                let members = current.membership.members.clone();
                self.change(Membership { voters: vec![voters], members }, &current, timeout).await?;
                current = self.current_members()?;
            }
            let (voters, members) = (current.membership.voters.clone(), &current.membership.members);
            let mut all = (**members).clone();
            all.extend(
                target
                    .iter()
                    .map(|(id, member)| (*id, member.clone()))
                    .filter(|(id, _)| !members.contains_key(id)),
            );
            let all = Arc::new(all);
            if all.len() > members.len() {
                let with_learners = Membership { voters: voters.clone(), members: all.clone() };
                self.change(with_learners, &current, timeout).await?;
                current = self.current_members()?;
            }
            let mut left = (*all).clone();
            left.retain(|id, _| target.contains_key(id));
            let is_voted = voters.first() == Some(wanted);
            if !is_voted {
                let old = voters.first().cloned().unwrap_or_default();
                self.probe_voters(&old, wanted, timeout).await?;
                let joint = Membership { voters: vec![old, wanted.clone()], members: all.clone() };
                self.change(joint, &current, timeout).await?;
                current = self.current_members()?;
            }
            if !is_voted || left.len() < all.len() {
                // Without the former voters, and without the learners of an abandoned change.
                let last = Membership { voters: vec![wanted.clone()], members: Arc::new(left) };
                self.change(last, &current, timeout).await?;
            }
            Ok(())
        })
    }

    /// Whether this replica counts for every majority of its group. A new voter does so only when it knows that
    /// the end of the joint configuration is committed.
    pub fn is_committed_voter(&self) -> bool {
        self.inner().shared.read(State::is_committed_voter)
    }

    /// The sets of voters whose majorities the group may need. They differ until a change is committed.
    pub fn voter_sets(&self) -> Vec<BTreeSet<u64>> {
        self.inner().shared.read(State::voter_sets)
    }

    fn current_members(&self) -> Result<StoredMembership, MembershipError> {
        let status = self.status().borrow().clone();
        if status.failed.is_some() {
            return Err(MembershipError::Failed);
        }
        if status.role != Role::Leader || !status.ready {
            let leader = status.leader.filter(|leader| *leader != self.replica());
            return Err(MembershipError::NotLeader { leader });
        }
        self.inner().shared.read(State::settled_members).ok_or(MembershipError::InProgress)
    }

    /// Checks that the `wanted` voters get all entries that are committed now within `timeout`, and then answer
    /// a new heartbeat. An earlier answer may be that of a server which has just died.
    async fn probe_voters(
        &self,
        old: &BTreeSet<u64>,
        wanted: &BTreeSet<u64>,
        timeout: Duration,
    ) -> Result<(), MembershipError> {
        let shared = &self.inner().shared;
        let lease = shared.timing.lease();
        let recently = shared.environment.now().saturating_sub(lease);
        // It is pointless to wait for replicas that are silent or still receive their snapshot.
        self.check_voters(old, wanted, 1, recently)?;
        let index = self.status().borrow().committed;
        #[cfg(feature = "bugs")]
        let index = match kvorum_bugs::has(kvorum_bugs::Bug::LaggingLearnerPromoted) {
            true => index.saturating_sub(128),
            false => index,
        };
        let have_log = || self.check_voters(old, wanted, index, recently);
        shared.lease.wait_for(timeout, || have_log().ok()).await;
        have_log()?;
        let asked = shared.environment.now();
        heartbeats::confirm(&self.shared.replica);
        let answer = || self.check_voters(old, wanted, index, asked);
        shared.lease.wait_for(lease, || answer().ok()).await.map_or_else(answer, Ok)
    }

    /// Checks that each new voter, and a majority of all `wanted` ones, has the log up to `index` and has answered
    /// a request that was sent at `since` or later.
    fn check_voters(
        &self,
        old: &BTreeSet<u64>,
        wanted: &BTreeSet<u64>,
        index: u64,
        since: Duration,
    ) -> Result<(), MembershipError> {
        let status = self.status().borrow().clone();
        let ages = self.member_ages();
        let max_age = self.inner().shared.environment.now().saturating_sub(since);
        let check = |replica: u64| {
            let matched = status.matched.get(&replica).copied().unwrap_or(0);
            if matched < index {
                return Err(MembershipError::Lagging {
                    replica,
                    behind: status.last.saturating_sub(matched),
                });
            }
            if ages.get(&replica).is_none_or(|age| *age > max_age) {
                return Err(MembershipError::Silent { replica });
            }
            Ok(())
        };
        for replica in wanted.difference(old) {
            check(*replica)?;
        }
        #[cfg(feature = "bugs")]
        if kvorum_bugs::has(kvorum_bugs::Bug::DeadMajorityConfigured) {
            return Ok(());
        }
        let usable = wanted.iter().filter(|voter| **voter == self.replica() || check(**voter).is_ok());
        if 2 * usable.count() > wanted.len() { Ok(()) } else { Err(MembershipError::NoMajority) }
    }

    /// Takes one step: an entry with the next membership, which follows `current`.
    async fn change(
        &self,
        next: Membership,
        current: &StoredMembership,
        timeout: Duration,
    ) -> Result<(), MembershipError> {
        let changing = self.inner().change_members(&next, current.at);
        tokio::time::timeout(timeout, changing).await.unwrap_or(Err(MembershipError::TimedOut))
    }
}
