//! The promise of a voter to its leader: during one lease after each heartbeat that it acknowledged, it votes for no other
//! replica.
//!
//! Heartbeats are acknowledged on a thread of their own ([`heartbeats`](crate::replica::heartbeats)), which must not wait for the lock of
//! the replica. So the promise has a small lock, under which a vote and an acknowledgement exclude each other:
//!
//! - While the promise holds, this replica saves no vote for another one, nor for itself. From the moment that it wants to, it
//!   acknowledges the old leader no more ([`FollowerLease::change`]).
//! - A restarted replica does not know which leader it acknowledged, so it votes for no replica during one lease.
//! - A leader that asks another replica to lead first ends its lease, and with it the promises.
//! - While the leader's server has no connection to this one, only [short](super::short) promises count, if the leader asks for them.

use std::time::Duration;

use parking_lot::Mutex;

use crate::{env::clock::Environment, types::Vote};

/// A leader that lives has this long to connect again.
const GRACE: Duration = Duration::from_millis(15);

/// The leader that a replica follows, and until when the replica votes for no other.
#[derive(Debug)]
pub(crate) struct FollowerLease {
    environment: Environment,
    lease: Duration,
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    /// The vote that was last passed to the disk.
    vote: Option<Vote>,
    /// When that was; `None` for a vote from before the start.
    voted: Option<Duration>,
    /// The vote is for an elected leader, and it is on the disk.
    follows: bool,
    /// The replica votes for no other replica before this time, unless its leader is gone.
    until: Duration,
    /// The end of the short promises, and of those from before the start.
    short_until: Duration,
    /// The leader of `vote` relies only on short promises.
    is_short: bool,
    /// When the last connection of the leader's server was closed, unless the leader has been heard since.
    gone: Option<Duration>,
    /// This replica starts no election before this time, unless another leader falls silent.
    abstains_until: Duration,
    /// The term of an election that the leader before it has asked for.
    transfer: Option<u64>,
    /// The replica has stopped.
    ended: bool,
}

impl State {
    fn early_end(&self) -> Option<Duration> {
        self.gone.filter(|_| self.is_short).map(|gone| self.short_until.max(gone + GRACE).min(self.until))
    }

    fn end(&self) -> Duration {
        self.early_end().unwrap_or(self.until)
    }
}

impl FollowerLease {
    /// `promised`: the replica may have acknowledged a leader before this start. A replica with an empty log and no vote has not.
    pub(crate) fn new(
        environment: Environment,
        lease: Duration,
        vote: Option<Vote>,
        promised: bool,
    ) -> FollowerLease {
        let now = environment.now();
        #[cfg(feature = "bugs")]
        let promised = promised && !kvorum_bugs::has(kvorum_bugs::Bug::LeaseWithoutRestartRule);
        let until = if promised { now + lease } else { now };
        let state = State {
            vote,
            voted: None,
            follows: false,
            until,
            short_until: until,
            is_short: false,
            gone: None,
            abstains_until: now,
            transfer: None,
            ended: false,
        };
        FollowerLease { environment, lease, state: Mutex::new(state) }
    }

    /// Called when a heartbeat of the leader with this vote arrives. If this replica follows that leader, promises it the next
    /// lease, and a `short` promise. Otherwise returns this replica's own vote as the error.
    pub(crate) fn acknowledge(&self, vote: &Vote, short: Option<Duration>) -> Result<(), Option<Vote>> {
        let now = self.environment.now();
        let mut state = self.state.lock();
        if !state.follows || state.vote.as_ref() != Some(vote) {
            return Err(state.vote);
        }
        (state.until, state.gone) = (state.until.max(now + self.lease), None);
        if let Some(short) = short {
            (state.short_until, state.is_short) = (state.short_until.max(now + short), true);
        }
        Ok(())
    }

    /// Promises the next lease to the leader with this vote, because this replica accepts entries of it. The answer leaves when the
    /// entries are on the disk, and so is the vote then.
    pub(crate) fn accept(&self, vote: &Vote) {
        let now = self.environment.now();
        let mut state = self.state.lock();
        if state.vote.as_ref() == Some(vote) {
            (state.until, state.gone) = (state.until.max(now + self.lease), None);
        }
    }

    /// Records whether the server of a replica has a connection to this one. A connection does not bring back a promise that is over,
    /// because it may be that of a new process.
    pub(crate) fn set_connected(&self, replica: u64, is_connected: bool) {
        let mut state = self.state.lock();
        let now = self.environment.now();
        if state.vote.is_some_and(|vote| vote.replica == replica)
            && state.early_end().is_none_or(|end| now < end)
        {
            state.gone = (!is_connected).then_some(now);
        }
    }

    /// When the promise to a leader that is gone ends.
    pub(crate) fn early_end(&self) -> Option<Duration> {
        self.state.lock().early_end()
    }

    /// Records that the vote for this leader is on the disk.
    pub(crate) fn follow(&self, vote: &Vote) {
        let mut state = self.state.lock();
        state.follows |= vote.committed && !state.ended && state.vote.as_ref() == Some(vote);
    }

    /// The leader of the term before `term` has ended its lease and asked for an election, so the promises to it are over. Returns
    /// `false` if this replica has voted in `term` already, and may have promised since.
    pub(crate) fn release_for(&self, term: u64) -> bool {
        let mut state = self.state.lock();
        let is_over = state.vote.is_none_or(|own| own.term < term);
        if is_over {
            state.transfer = Some(term);
        }
        is_over
    }

    /// Records the next vote. From now on, no other leader is acknowledged. Returns how long a vote for a candidate has to wait.
    pub(crate) fn change(&self, vote: &Vote) -> Duration {
        let now = self.environment.now();
        let mut state = self.state.lock();
        let is_over = state.transfer == Some(vote.term) && state.vote.is_none_or(|own| own.term < vote.term);
        (state.until, state.is_short, state.gone) = (state.end(), false, None);
        (state.vote, state.voted, state.follows) = (Some(*vote), Some(now), false);
        if is_over { Duration::ZERO } else { state.until.saturating_sub(now) }
    }

    /// Waits until this replica may vote. The timer and the environment's clock may run apart.
    pub(crate) async fn is_over(&self) {
        while !self.closed_for().is_zero() {
            tokio::time::sleep(self.closed_for()).await;
        }
    }

    /// The vote whose heartbeats this replica would acknowledge now.
    pub(crate) fn followed(&self) -> Option<Vote> {
        let state = self.state.lock();
        state.vote.filter(|_| state.follows)
    }

    /// The vote by which `me` leads, and when it was saved.
    pub(crate) fn leads(&self, me: u64) -> Option<(Vote, Duration)> {
        let state = self.state.lock();
        let vote = state.vote.filter(|vote| vote.committed && vote.replica == me && !state.ended);
        vote.zip(state.voted)
    }

    /// When the promise ends, or ended.
    pub(crate) fn until(&self) -> Duration {
        self.state.lock().end()
    }

    /// How much longer this replica votes for no other replica; zero when it may vote.
    pub(crate) fn closed_for(&self) -> Duration {
        self.until().saturating_sub(self.environment.now())
    }

    /// Records that this replica cannot have acknowledged another leader before its start.
    pub(crate) fn release(&self) {
        self.state.lock().until = Duration::ZERO;
    }

    /// Leaves the next elections to other replicas, for at most `time`.
    pub(crate) fn abstain(&self, time: Duration) {
        self.state.lock().abstains_until = self.environment.now() + time;
    }

    /// How much longer this replica leaves elections to others.
    pub(crate) fn abstains_for(&self) -> Duration {
        self.state.lock().abstains_until.saturating_sub(self.environment.now())
    }

    /// Records that the replica has stopped: it neither leads nor follows a leader.
    pub(crate) fn end(&self) {
        let mut state = self.state.lock();
        (state.ended, state.follows) = (true, false);
    }

    /// Whether the replica has stopped.
    pub(crate) fn has_ended(&self) -> bool {
        self.state.lock().ended
    }
}

#[cfg(test)]
mod tests {
    use std::sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    };

    use super::*;
    use crate::env::clock::Hand;

    const LEASE: Duration = Duration::from_millis(600);

    fn vote(term: u64, replica: u64, committed: bool) -> Vote {
        Vote { term, replica, committed, election: 0 }
    }

    fn follower_lease(promised: bool) -> (Arc<Hand>, FollowerLease) {
        let clock = Arc::new(Hand(AtomicU64::new(50)));
        let environment = Environment::simulated(clock.clone(), 0);
        (clock, FollowerLease::new(environment, LEASE, None, promised))
    }

    #[test]
    fn a_restarted_voter_grants_no_vote_during_one_lease() {
        let (clock, restarted) = follower_lease(true);
        assert_eq!((restarted.closed_for(), follower_lease(false).1.closed_for()), (LEASE, Duration::ZERO));
        clock.0.store(649, Ordering::Relaxed);
        assert_eq!(restarted.closed_for(), Duration::from_millis(1));
        clock.0.store(650, Ordering::Relaxed);
        assert_eq!(restarted.closed_for(), Duration::ZERO);
    }

    #[test]
    fn only_followers_that_vote_for_no_other_acknowledge_a_leader() {
        let (clock, follower_lease) = follower_lease(false);
        let leader = vote(3, 1, true);
        assert_eq!(follower_lease.acknowledge(&leader, None), Err(None));
        follower_lease.follow(&leader);
        assert_eq!(follower_lease.acknowledge(&leader, None), Err(None), "its vote is not on the disk");
        follower_lease.change(&leader);
        assert_eq!(follower_lease.acknowledge(&leader, None), Err(Some(leader)), "nor is the write complete");
        follower_lease.follow(&leader);
        clock.0.store(100, Ordering::Relaxed);
        assert_eq!((follower_lease.acknowledge(&leader, None), follower_lease.closed_for()), (Ok(()), LEASE));
        let other = vote(4, 2, false);
        clock.0.store(200, Ordering::Relaxed);
        follower_lease.accept(&other);
        assert_eq!(follower_lease.change(&other), LEASE - Duration::from_millis(100), "it leads nobody here");
        assert_eq!(follower_lease.acknowledge(&leader, None), Err(Some(other)));
        follower_lease.follow(&leader);
        assert_eq!(follower_lease.acknowledge(&leader, None), Err(Some(other)), "late news of the disk");
    }

    #[test]
    fn a_leader_whose_entries_are_accepted_has_the_promise_before_its_vote_is_on_disk() {
        let (clock, follower_lease) = follower_lease(false);
        let leader = vote(3, 1, true);
        follower_lease.change(&leader);
        clock.0.store(100, Ordering::Relaxed);
        follower_lease.accept(&leader);
        assert_eq!(follower_lease.closed_for(), LEASE);
        assert_eq!(
            follower_lease.acknowledge(&leader, None),
            Err(Some(leader)),
            "the heartbeat would be answered at once"
        );
    }

    #[test]
    fn a_leader_that_asks_another_one_to_lead_releases_its_voters() {
        let (_, follower_lease) = follower_lease(false);
        let leader = vote(3, 1, true);
        follower_lease.change(&leader);
        follower_lease.follow(&leader);
        follower_lease.acknowledge(&leader, None).unwrap();
        assert!(!follower_lease.release_for(3), "that was a leader before this one");
        assert!(follower_lease.release_for(4));
        assert_eq!(follower_lease.change(&vote(4, 2, false)), Duration::ZERO);
        assert_eq!(follower_lease.closed_for(), LEASE, "for any other election");
        assert_eq!(follower_lease.acknowledge(&leader, None), Err(Some(vote(4, 2, false))));
    }

    #[test]
    fn a_closed_connection_leaves_only_the_short_promise() {
        let (leader, short) = (vote(3, 1, true), Duration::from_millis(40));
        for (restarted, asked, left) in
            [(false, Some(short), short), (false, None, LEASE), (true, Some(short), LEASE)]
        {
            let (_, follower_lease) = follower_lease(restarted);
            follower_lease.change(&leader);
            follower_lease.follow(&leader);
            follower_lease.acknowledge(&leader, asked).unwrap();
            follower_lease.set_connected(2, false);
            assert_eq!(follower_lease.closed_for(), LEASE, "that was no leader");
            follower_lease.set_connected(1, false);
            assert_eq!(follower_lease.closed_for(), left);
            follower_lease.set_connected(1, true);
            assert_eq!(follower_lease.closed_for(), LEASE);
            follower_lease.set_connected(1, false);
            assert_eq!(follower_lease.change(&vote(4, 2, true)), left);
            follower_lease.accept(&vote(4, 2, true));
            follower_lease.set_connected(2, false);
            assert_eq!(follower_lease.closed_for(), LEASE, "this leader has asked for no short promise");
        }
    }

    #[test]
    fn only_the_leader_itself_brings_back_a_promise_that_is_over() {
        let ((clock, follower_lease), leader) = (follower_lease(false), vote(3, 1, true));
        follower_lease.change(&leader);
        follower_lease.follow(&leader);
        follower_lease.acknowledge(&leader, Some(Duration::from_millis(40))).unwrap();
        follower_lease.set_connected(1, false);
        clock.0.fetch_add(40, Ordering::Relaxed);
        follower_lease.set_connected(1, true);
        assert_eq!(follower_lease.closed_for(), Duration::ZERO);
        follower_lease.accept(&leader);
        assert_eq!(follower_lease.closed_for(), LEASE);
    }

    #[test]
    fn a_leader_is_one_since_its_own_start() {
        let (clock, follower_lease) = follower_lease(true);
        follower_lease.change(&vote(3, 1, false));
        assert_eq!(follower_lease.leads(1), None);
        clock.0.store(70, Ordering::Relaxed);
        follower_lease.change(&vote(3, 1, true));
        assert_eq!(follower_lease.leads(1), Some((vote(3, 1, true), Duration::from_millis(70))));
        assert_eq!(follower_lease.leads(2), None);
        follower_lease.end();
        assert_eq!(follower_lease.leads(1), None);
        let environment = Environment::simulated(clock, 0);
        let restarted = FollowerLease::new(environment, LEASE, Some(vote(3, 1, true)), true);
        assert_eq!(restarted.leads(1), None, "a leader that starts again is a follower");
    }
}
