//! The leader's lease: how long this replica may answer reads without asking the other replicas.
//!
//! A lease rests on [promises](crate::lease::follower) of voters: a voter that acknowledged the leader at time *t* votes for no other replica
//! during one lease after *t*. The lease is as long as the longest election time-out. It is only safe together with these rules:
//!
//! 1. No vote within a lease after a start ([`follower_lease`](crate::lease::follower)): a restarted voter no longer knows which leader it
//!    acknowledged. So until one lease has passed, it neither answers vote and pre-vote requests nor starts an election. There
//!    are two exceptions. It answers the vote requests of an election that the leader itself asked for (a leader transfer). And a
//!    sole voter whose last vote was for itself need not wait. Thanks to this rule, the promise need not be on disk: once the
//!    leader's vote is on disk, a voter acknowledges heartbeats without waiting for other writes.
//! 2. A leader transfer ends the lease ([`Lease::give_up`]): a transfer tells voters to break their promises, and the leader
//!    cannot know which of them have received that request. So before the first request of any transfer leaves, lease reads end
//!    for that term, even if the transfer fails.
//! 3. Margin ([`LEASE_MARGIN_PERCENT`]): the leader uses only four fifths of the lease, counted from the time at which the
//!    acknowledged request was *sent* ([`Lease::acknowledged`]). So clocks may run apart by a fifth. The leader records that time
//!    with each request, and a reply counts only for its own request.
//! 4. Time goes on while the machine is suspended: see [`BootClock`](crate::BootClock).
//! 5. No lease before the first entry of the leader's own term is applied ([`Lease::renew`]): until then, the replica may not
//!    have applied everything that earlier leaders acknowledged.
//! 6. The leader's own vote ends the lease first ([`Lease::vote_saved`]): the leader is a voter, too. Its lease ends before it
//!    stores a vote for another replica or accepts another leader. So when the other replica can use that vote, no read relies on
//!    this lease any more.
//! 7. No restored leadership: a leader that restarts is a follower.
//! 8. A sole voter grants the lease to itself, but only while the membership that makes it the sole voter is the newest one in
//!    its log ([`Lease::membership_appended`]).
//! 9. With [`short`] promises, the lease only says that the leader has a majority, and reads use [`Lease::check_read`]. They stop
//!    relying on whole leases before the first heartbeat asks for a short promise ([`Lease::shorten`]).
//!
//! When a fact is not known, the answer is no. The answer costs one atomic load and one look at the clock.

pub(crate) mod follower;
mod short;

use std::{
    collections::BTreeMap,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use parking_lot::Mutex;

use tokio::sync::Notify;

use self::short::{Demand, Promises};
use crate::{
    env::clock::Environment,
    group::mandate::Mandate,
    types::{Membership, Vote},
};

/// Rule 3: the percentage of the lease that may be used, counted from when the last acknowledged request was sent.
pub const LEASE_MARGIN_PERCENT: u32 = 80;

/// Why a replica may not answer a read without asking the other replicas.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NotLeased {
    /// It is not the leader.
    #[error("this replica is not the leader")]
    NotLeader,
    /// It leads, but has not applied the first entry of its term, or no majority has answered yet.
    #[error("the leader is not ready")]
    NotReady,
    /// A leader transfer was attempted in this term.
    #[error("the lease was released for this term")]
    GivenUp,
    /// No majority has answered for too long.
    #[error("the lease has expired")]
    Expired,
    /// The leader has a majority, but the short promises that reads need have ended.
    #[error("the read lease has expired")]
    Lapsed,
}

/// The lease of one replica.
#[derive(Debug)]
pub(crate) struct Lease {
    me: u64,
    length: Duration,
    usable: Duration,
    environment: Environment,
    /// When the lease ends, nanoseconds of the environment's clock; 0 when there is no lease. Written only under the lock of
    /// `facts`.
    until_ns: AtomicU64,
    /// The same for reads.
    reads_until_ns: AtomicU64,
    /// Set when promises are short.
    demand: OnceLock<Demand>,
    facts: Mutex<Facts>,
    /// Notified when another request was acknowledged, or the lease was ended.
    answered: Notify,
}

#[derive(Debug, Default)]
struct Facts {
    /// The vote stored last.
    vote: Option<Vote>,
    /// The highest term in which a leader transfer was attempted.
    given_up: Option<u64>,
    /// Index of the newest membership in the log.
    membership: u64,
    /// Whether a lease was ever granted for the vote above, to tell `NotReady` from `Expired`.
    granted: bool,
    /// The term of the acknowledgements below.
    term: u64,
    /// For each other replica: when this leader sent the last request that the replica acknowledged.
    acknowledged: BTreeMap<u64, Duration>,
    promises: Promises,
    /// The state that was last reported for the vote above.
    leader_state: Option<LeaderState>,
}

impl Facts {
    /// When this leader sent the last request that a majority acknowledged. This replica acknowledges itself at all times, so the
    /// result is [`Duration::MAX`] when it alone is a majority.
    fn quorum(&self, me: u64, members: &Membership) -> Option<Duration> {
        members.majority(|voter| {
            if voter == me { Some(Duration::MAX) } else { self.acknowledged.get(&voter).copied() }
        })
    }
}

/// The state of a leader at one moment.
#[derive(Clone, Debug)]
pub(crate) struct LeaderState {
    pub(crate) term: u64,
    /// Term of the last applied entry.
    pub(crate) applied_term: Option<u64>,
    pub(crate) members: Arc<Membership>,
    /// Index of the entry with these members.
    pub(crate) membership: u64,
}

impl Lease {
    pub(crate) fn new(me: u64, lease: Duration, environment: Environment) -> Lease {
        Lease {
            me,
            length: lease,
            usable: lease * LEASE_MARGIN_PERCENT / 100,
            environment,
            until_ns: AtomicU64::new(0),
            reads_until_ns: AtomicU64::new(0),
            demand: OnceLock::new(),
            facts: Mutex::default(),
            answered: Notify::new(),
        }
    }

    /// Whether a majority has acknowledged this leader within the usable part of a lease.
    #[inline]
    pub(crate) fn check(&self) -> Result<(), NotLeased> {
        let until_ns = self.until_ns.load(Ordering::Acquire);
        #[cfg(feature = "bugs")]
        if until_ns != 0 && kvorum_bugs::has(kvorum_bugs::Bug::DeposedLeaderAnswers) {
            return Ok(());
        }
        if until_ns != 0 && nanos(self.environment.now()) < until_ns { Ok(()) } else { Err(self.why_not()) }
    }

    /// Whether a read may be answered now. Has the short promises renewed for a while.
    #[inline]
    pub(crate) fn check_read(&self) -> Result<(), NotLeased> {
        // The load comes before the look at the clock and before the read. A lease that ends in between was still valid when the
        // read began, and a linearizable read may take effect at any moment between its begin and its end.
        let until_ns = self.reads_until_ns();
        let now_ns = nanos(self.environment.now());
        if now_ns >= until_ns {
            self.check()?;
        }
        self.demand.get().inspect(|demand| demand.note_read(now_ns));
        if now_ns < until_ns { Ok(()) } else { Err(NotLeased::Lapsed) }
    }

    #[inline]
    fn reads_until_ns(&self) -> u64 {
        #[cfg(feature = "bugs")]
        if kvorum_bugs::has(kvorum_bugs::Bug::DeposedLeaderAnswers) && self.check().is_ok() {
            return u64::MAX;
        }
        self.reads_until_ns.load(Ordering::Acquire)
    }

    /// For how long a leader with a lease has not been sure that no other replica leads; zero while it may answer reads.
    pub(crate) fn unconfirmed_for(&self) -> Option<Duration> {
        let until = Duration::from_nanos(self.reads_until_ns());
        self.check().ok()?;
        let lapsed = self.environment.now().saturating_sub(until);
        // In a simulation, no time need have passed since an acknowledgement.
        Some(lapsed.min(self.quorum_age().map_or(lapsed, |age| age + Duration::from_nanos(1))))
    }

    /// Rule 9. `heartbeats` is notified when reads begin to arrive.
    pub(crate) fn shorten(&self, heartbeats: &Arc<Notify>) {
        let mut facts = self.facts.lock();
        if self.demand.get().is_none() {
            self.reads_until_ns.store(0, Ordering::Release);
            self.demand.get_or_init(|| Demand::new(heartbeats.clone()));
            self.extend(&mut facts);
        }
    }

    /// The short promise that the next heartbeat asks of a replica, in whole microseconds.
    pub(crate) fn promise_to_ask(&self, replica: u64, shortest: Duration) -> Option<u64> {
        self.demand.get()?;
        Some(nanos((shortest + self.facts.lock().promises.allowance(replica)).min(self.length)) / 1000)
    }

    pub(crate) fn has_short_promises(&self) -> bool {
        self.demand.get().is_some()
    }

    /// Has the short promises renewed for a while.
    pub(crate) fn note_read(&self, now: Duration) {
        self.demand.get().inspect(|demand| demand.note_read(nanos(now)));
    }

    /// Whether reads rely on short promises at this time.
    pub(crate) fn is_in_demand(&self, now: Duration) -> bool {
        self.demand.get().is_some_and(|demand| demand.lasts(now))
    }

    /// Called under the lock of `facts`.
    fn end(&self) {
        self.reads_until_ns.store(0, Ordering::Release);
        self.until_ns.store(0, Ordering::Release);
        self.answered.notify_waiters();
    }

    #[cold]
    fn why_not(&self) -> NotLeased {
        let facts = self.facts.lock();
        match facts.vote {
            Some(vote) if vote.committed && vote.replica == self.me => {
                if facts.given_up >= Some(vote.term) {
                    NotLeased::GivenUp
                } else if facts.granted {
                    NotLeased::Expired
                } else {
                    NotLeased::NotReady
                }
            }
            _ => NotLeased::NotLeader,
        }
    }

    /// Rule 6. Called before a vote is written to disk, and so before the replica that asked for the vote gets an answer.
    pub(crate) fn vote_saved(&self, vote: Vote) {
        #[cfg(feature = "bugs")]
        if kvorum_bugs::has(kvorum_bugs::Bug::DeposedLeaderAnswers)
            && self.until_ns.load(Ordering::Acquire) != 0
        {
            return;
        }
        let mut facts = self.facts.lock();
        if facts.vote != Some(vote) {
            facts.vote = Some(vote);
            facts.granted = false;
            facts.leader_state = None;
            self.end();
        }
    }

    /// Rule 2. Called before the first request of a leader transfer is sent.
    pub(crate) fn give_up(&self, term: u64) {
        #[cfg(feature = "bugs")]
        if kvorum_bugs::has(kvorum_bugs::Bug::TransferKeepsLease) {
            return;
        }
        let mut facts = self.facts.lock();
        facts.given_up = facts.given_up.max(Some(term));
        if facts.vote.is_some_and(|vote| vote.term <= term) {
            self.end();
        }
    }

    /// Rule 8. Called before a membership is appended to the log.
    pub(crate) fn membership_appended(&self, index: u64) {
        let mut facts = self.facts.lock();
        facts.membership = index;
        facts.granted = false;
        self.end();
    }

    /// Called when the log behind `index` was truncated. Only followers truncate their log.
    pub(crate) fn log_truncated(&self, index: Option<u64>) {
        let mut facts = self.facts.lock();
        if index.is_none_or(|index| facts.membership > index) {
            facts.membership = 0;
        }
    }

    /// How long a voter that acknowledged a leader votes for no other replica.
    pub(crate) fn length(&self) -> Duration {
        self.length
    }

    /// Whether a leader transfer was attempted in `term`. The leader then sends no more heartbeats, so that the other replicas
    /// elect a leader if the transfer fails.
    pub(crate) fn is_given_up(&self, term: u64) -> bool {
        self.facts.lock().given_up >= Some(term)
    }

    /// Rule 3. Records that `replica`, as a follower in `term`, acknowledged a request that was not sent before `sent`.
    pub(crate) fn acknowledged(&self, term: u64, replica: u64, sent: Duration) {
        self.promised(term, replica, sent, None);
    }

    /// The same for a heartbeat, which may have asked for a short promise.
    pub(crate) fn promised(&self, term: u64, replica: u64, sent: Duration, promise: Option<Duration>) {
        let mut facts = self.facts.lock();
        if term > facts.term {
            facts.promises = Promises::default();
            facts.term = term;
            facts.acknowledged.clear();
        }
        if term < facts.term {
            return;
        }
        let last = facts.acknowledged.entry(replica).or_insert(sent);
        // Replies to heartbeats and to appends may overtake each other.
        *last = sent.max(*last);
        if let Some(length) = promise {
            facts.promises.record(replica, sent, length, self.environment.now());
        }
        self.extend(&mut facts);
        self.answered.notify_waiters();
    }

    /// Rule 5. `leader_state` may be out of date: it counts only when its term is that of the stored vote, and only acknowledgements
    /// extend the lease.
    pub(crate) fn renew(&self, leader_state: LeaderState) {
        let mut facts = self.facts.lock();
        if self.is_led_by_me(&facts, leader_state.term) {
            facts.leader_state = Some(leader_state);
            self.extend(&mut facts);
        }
    }

    /// Whether the stored vote makes this replica the leader of `term`.
    fn is_led_by_me(&self, facts: &Facts, term: u64) -> bool {
        facts.vote.is_some_and(|vote| vote.committed && vote.replica == self.me && vote.term == term)
    }

    /// Extends the lease as far as the known facts allow.
    fn extend(&self, facts: &mut Facts) {
        let Some(leader_state) = &facts.leader_state else { return };
        let given_up = facts.given_up >= Some(leader_state.term);
        let own_entry_applied = leader_state.applied_term == Some(leader_state.term);
        #[cfg(feature = "bugs")]
        let own_entry_applied = own_entry_applied || kvorum_bugs::has(kvorum_bugs::Bug::NoReadBarrier);
        let membership_current = leader_state.membership >= facts.membership;
        if given_up || !own_entry_applied || !membership_current {
            return;
        }
        let Some(sent) = self.quorum_sent(facts) else { return };
        if !std::mem::replace(&mut facts.granted, true) {
            // Followers act on closed connections only after a heartbeat of this leader, and the reads of held clients come next.
            self.note_read(self.environment.now());
        }
        let until_ns = nanos(sent.saturating_add(self.usable));
        // For one vote, acknowledgements only move the end of the lease forward. The exception is a sole voter, whose lease has
        // no end until the group gets another voter.
        let until_ns = match self.until_ns.load(Ordering::Relaxed) {
            u64::MAX => until_ns,
            current => current.max(until_ns),
        };
        self.until_ns.store(until_ns, Ordering::Release);
        let is_short = self.demand.get().is_some();
        #[cfg(feature = "bugs")]
        let is_short = is_short && !kvorum_bugs::has(kvorum_bugs::Bug::ReadsOutlastPromise);
        // With acknowledgements of another term, only a sole voter gets here.
        let promised =
            if is_short { nanos(facts.promises.until(self.me, &leader_state.members)) } else { u64::MAX };
        self.reads_until_ns.store(until_ns.min(promised), Ordering::Release);
    }

    fn quorum_sent(&self, facts: &Facts) -> Option<Duration> {
        let leader_state = facts.leader_state.as_ref()?;
        // Acknowledgements of another term do not count in this one.
        if leader_state.term == facts.term {
            facts.quorum(self.me, &leader_state.members)
        } else {
            Facts::default().quorum(self.me, &leader_state.members)
        }
    }

    /// The term in which this replica leads, according to its stored vote; `None` when it does not lead.
    pub(crate) fn leads(&self) -> Option<u64> {
        let facts = self.facts.lock();
        facts.vote.map(|vote| vote.term).filter(|term| self.is_led_by_me(&facts, *term))
    }

    /// Whether this leader, which has led since `since`, heard a majority within the last lease. One that did not may have been
    /// deposed.
    pub(crate) fn is_heard(&self, since: Duration) -> bool {
        let now = self.environment.now();
        if nanos(now) < self.until_ns.load(Ordering::Acquire) {
            return true;
        }
        let heard = self.quorum_sent(&self.facts.lock()).unwrap_or(Duration::ZERO).max(since);
        now <= heard.saturating_add(self.length)
    }

    /// Looks at the lease after each acknowledgement, until there is a verdict or the time is over.
    pub(crate) async fn wait_for<T>(&self, timeout: Duration, verdict: impl Fn() -> Option<T>) -> Option<T> {
        let waiting = async {
            loop {
                let answered = self.answered.notified();
                match verdict() {
                    Some(verdict) => return verdict,
                    None => answered.await,
                }
            }
        };
        tokio::time::timeout(timeout, waiting).await.ok().or_else(&verdict)
    }

    /// Whether a majority acknowledged, in `term`, requests that were sent at `since` or later. `None` when this replica no
    /// longer leads in `term`.
    pub(crate) fn confirmed(&self, term: u64, since: Duration) -> Option<bool> {
        let facts = self.facts.lock();
        if !self.is_led_by_me(&facts, term) {
            return None;
        }
        let of_term = facts.leader_state.as_ref().is_some_and(|leader_state| {
            leader_state.term == term && leader_state.membership >= facts.membership
        });
        Some(of_term && self.quorum_sent(&facts).is_some_and(|sent| sent >= since))
    }

    /// See [`Group::mandate`](crate::Group::mandate).
    pub(crate) fn mandate(&self) -> Option<Mandate> {
        let facts = self.facts.lock();
        let now = self.environment.now();
        // Each change of the vote or the members ends the lease under this lock.
        if nanos(now) >= self.until_ns.load(Ordering::Acquire) {
            return None;
        }
        let [voters] = &facts.leader_state.as_ref()?.members.voters[..] else { return None };
        let is_heard =
            |voter: &u64| facts.acknowledged.get(voter).is_some_and(|sent| now < *sent + self.length);
        let witnesses = voters.iter().copied().filter(is_heard).collect();
        voters.contains(&self.me).then_some(Mandate {
            vote: facts.vote?,
            witnesses,
            needed: voters.len() / 2,
        })
    }

    /// When this leader sent the last request that a majority acknowledged, and the members of its group.
    pub(crate) fn quorum(&self) -> Option<(Duration, Arc<Membership>)> {
        let facts = self.facts.lock();
        Some((self.quorum_sent(&facts)?, Arc::clone(&facts.leader_state.as_ref()?.members)))
    }

    /// How long ago this leader sent the last request that a majority acknowledged. `None` when this replica does not lead, when
    /// no majority has acknowledged a request yet, and for a sole voter.
    pub(crate) fn quorum_age(&self) -> Option<Duration> {
        let sent = self.quorum_sent(&self.facts.lock()).filter(|sent| *sent != Duration::MAX)?;
        Some(self.environment.now().saturating_sub(sent))
    }

    /// On the leader: for each other replica, how long ago the leader sent the last request that the replica acknowledged.
    pub(crate) fn ages(&self) -> BTreeMap<u64, Duration> {
        let facts = self.facts.lock();
        if !self.is_led_by_me(&facts, facts.term) {
            return BTreeMap::new();
        }
        let now = self.environment.now();
        facts.acknowledged.iter().map(|(replica, sent)| (*replica, now.saturating_sub(*sent))).collect()
    }
}

pub(crate) fn nanos(time: Duration) -> u64 {
    u64::try_from(time.as_nanos()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::env::clock::Hand;

    const LEASE: Duration = Duration::from_millis(600);

    fn leader() -> (Arc<Hand>, Lease) {
        let clock = Arc::new(Hand(AtomicU64::new(1000)));
        let lease = Lease::new(1, LEASE, Environment::simulated(clock.clone(), 0));
        lease.vote_saved(vote(5, 1, true));
        (clock, lease)
    }

    fn leader_state() -> LeaderState {
        LeaderState { term: 5, applied_term: Some(5), members: voters(&[&[1, 2, 3]]), membership: 0 }
    }

    fn vote(term: u64, replica: u64, committed: bool) -> Vote {
        Vote { term, replica, committed, election: 7 }
    }

    fn voters(sets: &[&[u64]]) -> Arc<Membership> {
        let voters = sets.iter().map(|set| set.iter().copied().collect()).collect();
        Arc::new(Membership { voters, ..Membership::default() })
    }

    /// A majority acknowledges a request that was sent at `ms`.
    fn acknowledged(lease: &Lease, ms: u64) {
        lease.acknowledged(5, 2, Duration::from_millis(ms));
    }

    #[test]
    fn lease_is_used_up_to_its_margin_from_the_time_of_sending() {
        let (clock, lease) = leader();
        lease.renew(leader_state());
        assert_eq!(lease.check(), Err(NotLeased::NotReady));
        acknowledged(&lease, 1000);
        clock.0.store(1479, Ordering::Relaxed);
        assert_eq!(lease.check(), Ok(()));
        assert_eq!(lease.quorum_age(), Some(Duration::from_millis(479)));
        clock.0.store(1480, Ordering::Relaxed);
        assert_eq!(lease.check(), Err(NotLeased::Expired));
        acknowledged(&lease, 900);
        assert_eq!(lease.check(), Err(NotLeased::Expired), "an old acknowledgement extended the lease");
        acknowledged(&lease, 1200);
        assert_eq!(lease.check(), Ok(()));
        assert_eq!(lease.ages(), BTreeMap::from([(2, Duration::from_millis(280))]));
    }

    #[test]
    fn reads_rely_only_on_short_promises_once_they_are_asked_for() {
        let ((clock, lease), ms) = (leader(), Duration::from_millis);
        lease.renew(leader_state());
        acknowledged(&lease, 1000);
        assert_eq!((lease.check_read(), lease.promise_to_ask(2, ms(40))), (Ok(()), None));
        lease.shorten(&Arc::default());
        assert!(!lease.is_in_demand(ms(1000)));
        acknowledged(&lease, 1000);
        assert_eq!((lease.check(), lease.check_read()), (Ok(()), Err(NotLeased::Lapsed)));
        assert!(lease.is_in_demand(ms(1499)) && !lease.is_in_demand(ms(1500)));
        clock.0.store(1031, Ordering::Relaxed);
        lease.promised(5, 2, ms(1000), Some(ms(40)));
        assert_eq!((lease.check_read(), lease.unconfirmed_for()), (Ok(()), Some(ms(0))));
        assert_eq!([2, 3].map(|to| lease.promise_to_ask(to, ms(40))), [Some(102_000), Some(40_000)]);
        clock.0.store(1033, Ordering::Relaxed);
        assert_eq!((lease.check_read(), lease.unconfirmed_for()), (Err(NotLeased::Lapsed), Some(ms(1))));
        lease.promised(5, 3, ms(1033), Some(ms(40)));
        lease.give_up(5);
        assert_eq!(lease.check_read(), Err(NotLeased::GivenUp));
    }

    #[test]
    fn a_new_leader_asks_for_short_promises_at_once() {
        let ((_, lease), heartbeats) = (leader(), Arc::new(Notify::new()));
        lease.shorten(&heartbeats);
        lease.renew(leader_state());
        acknowledged(&lease, 1000);
        assert!(futures::FutureExt::now_or_never(heartbeats.notified()).is_some());
        assert!(lease.is_in_demand(Duration::from_millis(1000)));
    }

    #[test]
    fn a_round_is_confirmed_only_by_its_own_requests() {
        let ms = Duration::from_millis;
        let (_, lease) = leader();
        assert_eq!(lease.leads(), Some(5));
        acknowledged(&lease, 1500);
        assert_eq!(lease.confirmed(5, ms(1500)), Some(false), "nothing is known of the voters");
        lease.renew(leader_state());
        assert_eq!(
            lease.confirmed(5, ms(1501)),
            Some(false),
            "the reply to a request from before the round counted"
        );
        assert_eq!(lease.confirmed(5, ms(1500)), Some(true));
        lease.membership_appended(9);
        assert_eq!(lease.confirmed(5, ms(1500)), Some(false), "the old membership counted");
        lease.renew(LeaderState { membership: 9, ..leader_state() });
        assert_eq!(lease.confirmed(5, ms(1500)), Some(true));
        // A transfer ends the lease, but not yet the leadership.
        lease.give_up(5);
        assert_eq!(lease.confirmed(5, ms(1500)), Some(true));
        lease.vote_saved(vote(6, 2, false));
        assert_eq!((lease.confirmed(5, ms(1500)), lease.leads()), (None, None));
        lease.vote_saved(vote(7, 1, true));
        assert_eq!((lease.confirmed(5, ms(1500)), lease.leads()), (None, Some(7)), "another term of its own");
    }

    #[test]
    fn a_majority_of_each_set_of_voters_has_to_acknowledge() {
        let facts = |acknowledged: &[(u64, u64)]| Facts {
            acknowledged: acknowledged.iter().map(|&(id, ms)| (id, Duration::from_millis(ms))).collect(),
            ..Facts::default()
        };
        let quorum = |acknowledged: &[(u64, u64)], sets: &[&[u64]]| {
            facts(acknowledged).quorum(1, &voters(sets)).map(|sent| sent.as_millis())
        };
        let (me, always) = ([1].as_slice(), Some(Duration::MAX.as_millis()));
        assert_eq!(quorum(&[], &[]), None, "nobody votes");
        assert_eq!(quorum(&[], &[me]), always);
        assert_eq!(quorum(&[], &[&[1, 2]]), None);
        assert_eq!(quorum(&[(2, 7)], &[&[1, 2]]), Some(7));
        assert_eq!(quorum(&[(2, 7)], &[&[1, 2, 3]]), Some(7));
        assert_eq!(quorum(&[(2, 7), (3, 5)], &[&[1, 2, 3]]), Some(7), "the later of the two is enough");
        assert_eq!(quorum(&[(2, 7)], &[&[1, 2, 3, 4]]), None, "two of four");
        assert_eq!(quorum(&[(2, 7), (3, 5), (4, 3)], &[&[1, 2, 3, 4, 5]]), Some(5));
        assert_eq!(quorum(&[(2, 7), (9, 8)], &[&[1, 2, 3]]), Some(7), "a learner does not count");
        // This replica is being removed: it is not among the new voters.
        assert_eq!(quorum(&[(2, 7), (3, 5)], &[&[2, 3]]), Some(5));
        // With two sets of voters, a majority of each set has to acknowledge.
        assert_eq!(quorum(&[(2, 7), (4, 3)], &[&[1, 2, 3], &[1, 4, 5]]), Some(3));
        assert_eq!(quorum(&[(2, 7), (3, 7)], &[&[1, 2, 3], &[1, 4, 5]]), None);
        assert_eq!(quorum(&[(2, 7)], &[me, &[1, 2, 3]]), Some(7));
    }

    #[test]
    fn acknowledgements_of_another_term_do_not_count() {
        let (_, lease) = leader();
        lease.renew(leader_state());
        lease.acknowledged(4, 2, Duration::from_millis(1000));
        assert_eq!(lease.check(), Err(NotLeased::NotReady));
        lease.acknowledged(5, 2, Duration::from_millis(1000));
        assert_eq!(lease.check(), Ok(()));
        lease.vote_saved(vote(6, 1, true));
        lease.renew(LeaderState { term: 6, applied_term: Some(6), ..leader_state() });
        assert_eq!(lease.check(), Err(NotLeased::NotReady));
        lease.acknowledged(5, 3, Duration::from_millis(1000));
        assert_eq!(lease.check(), Err(NotLeased::NotReady));
        lease.acknowledged(6, 3, Duration::from_millis(1000));
        assert_eq!(lease.check(), Ok(()));
    }

    #[test]
    fn no_lease_before_an_entry_of_the_own_term_is_applied() {
        let (_, lease) = leader();
        acknowledged(&lease, 1000);
        assert_eq!(lease.check(), Err(NotLeased::NotReady), "nothing is known of where it stands");
        lease.renew(LeaderState { applied_term: Some(4), ..leader_state() });
        assert_eq!(lease.check(), Err(NotLeased::NotReady));
        lease.renew(LeaderState { applied_term: None, ..leader_state() });
        assert_eq!(lease.check(), Err(NotLeased::NotReady));
        lease.renew(leader_state());
        assert_eq!(lease.check(), Ok(()));
    }

    #[test]
    fn a_vote_for_another_ends_the_lease_despite_later_reports() {
        for other in [vote(6, 2, false), vote(6, 2, true), vote(6, 1, false)] {
            let (_, lease) = leader();
            lease.renew(leader_state());
            acknowledged(&lease, 1000);
            assert_eq!(lease.check(), Ok(()));
            lease.vote_saved(other);
            assert_eq!(lease.check(), Err(NotLeased::NotLeader));
            lease.renew(leader_state());
            acknowledged(&lease, 1001);
            assert_eq!(lease.check(), Err(NotLeased::NotLeader), "a late report brought the lease back");
            assert_eq!((lease.quorum_age(), lease.ages()), (None, BTreeMap::new()));
        }
    }

    #[test]
    fn a_transfer_ends_the_lease_for_the_term_but_not_for_the_next() {
        let (_, lease) = leader();
        lease.renew(leader_state());
        acknowledged(&lease, 1000);
        lease.give_up(5);
        assert_eq!(lease.check(), Err(NotLeased::GivenUp));
        lease.renew(leader_state());
        acknowledged(&lease, 1001);
        assert_eq!(lease.check(), Err(NotLeased::GivenUp));
        lease.vote_saved(vote(7, 1, true));
        lease.renew(LeaderState { term: 7, applied_term: Some(7), ..leader_state() });
        lease.acknowledged(7, 2, Duration::from_millis(1002));
        assert_eq!(lease.check(), Ok(()));
    }

    #[test]
    fn a_sole_voter_leases_to_itself_until_another_member_is_in_the_log() {
        let (clock, lease) = leader();
        let alone = || LeaderState { members: voters(&[&[1]]), ..leader_state() };
        lease.renew(alone());
        clock.0.store(1_000_000, Ordering::Relaxed);
        assert_eq!(lease.check(), Ok(()));
        assert_eq!(lease.quorum_age(), None);
        lease.membership_appended(9);
        assert!(lease.check().is_err());
        lease.renew(alone());
        acknowledged(&lease, 1_000_000);
        assert!(lease.check().is_err(), "the old membership counted");
        lease.renew(LeaderState { membership: 9, ..leader_state() });
        assert_eq!(lease.check(), Ok(()));
    }
}
