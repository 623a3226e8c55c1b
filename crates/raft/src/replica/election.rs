//! Elections: when a follower has openraft start one, and which requests for votes reach openraft.
//!
//! When a leader falls silent, its followers start elections in an order that all of them know ([`turn`]), and each follower
//! measures how long it has to wait. [`LeaderContact`] keeps the longest pause between two messages of the leader. A follower starts an
//! election after twice that pause, but not before the lease is over. On a quiet machine that is the lease; on a machine whose
//! heartbeats are late, it is longer. A pause longer than the longest time-out does not count as normal for the leader: something
//! was broken, or this server itself stood still.
//!
//! A leader whose server has closed all connections is lost when the short promise to it ends. A follower does not wait for the turn of
//! one that has asked it for a vote with a shorter log.
//!
//! Without a leader to wait for, after a start or a failed election, a replica waits a random time. On a slow disk it also leaves
//! time for [the election that is under way](super::ballots).
//!
//! Safety does not depend on these times. A replica first asks for pre-votes, which change nothing, and a voter grants no vote
//! while the lease that it gave lasts. (After Ongaro's dissertation, 9.6, and the suspicion of accrual failure detectors, Hayashibara
//! et al. 2004, with the maximum in place of a distribution.)

use std::{sync::Arc, time::Duration};

use kvorum_proto::raft as wire;
use openraft::raft::{TransferLeaderRequest, VoteRequest, VoteResponse};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tracing::info;

use super::error::RequestError;
use super::{Parts, RaftNode};
use crate::{
    engine::types::{Types, from_engine, log_id, position, to_engine},
    env::{clock::Environment, runtime::sleep_until},
    types::{from_log_id, log_order, malformed, status::Role, timing::RaftTiming, to_log_id},
};

/// A pause is remembered for at least this long, and for at most twice as long.
const PAUSE_WINDOW: Duration = Duration::from_secs(60);

/// A wake-up that is later than this shows that this machine is busy, so messages of the leader may have arrived and not been
/// read yet.
const LATE: Duration = Duration::from_millis(25);

/// Until this long before an election is due, this task wakes up together with others; then its timer is exact. After this thread
/// was busy, it also has this long to read messages of the leader.
const EXACT: Duration = Duration::from_millis(100);
/// When an election is farther away than this, there is time to wake up together with other tasks first.
const FAR: Duration = Duration::from_millis(200);

/// The times at which a follower heard its leader.
#[derive(Debug)]
pub(crate) struct LeaderContact {
    environment: Environment,
    /// Pauses longer than this are not remembered.
    timeout: Duration,
    heard: Mutex<Heard>,
    /// Notified when an election may be due sooner.
    hastened: Notify,
}

#[derive(Debug, Default)]
struct Heard {
    /// The term of the leader.
    term: u64,
    leader: u64,
    /// When the leader's last message arrived; `None` before the first.
    last: Option<Duration>,
    /// The longest pause since `since`, and the longest one in the period before that.
    longest: [Duration; 2],
    since: Duration,
    /// Candidates with a shorter log since the last message.
    skipped_turns: u32,
}

impl LeaderContact {
    pub(crate) fn new(environment: Environment, timing: &RaftTiming) -> LeaderContact {
        let timeout = longest_timeout(timing);
        LeaderContact { environment, timeout, heard: Mutex::default(), hastened: Notify::new() }
    }

    /// Records a message from the `leader` of `term`. Called before the message waits for the disk.
    pub(crate) fn sign(&self, term: u64, leader: u64) {
        let now = self.environment.now();
        let mut heard = self.heard.lock();
        if term < heard.term {
            return;
        }
        // The pause between two leaders belongs to neither of them.
        let pause =
            heard.last.filter(|_| term == heard.term).map_or(Duration::ZERO, |last| now.saturating_sub(last));
        if now.saturating_sub(heard.since) >= PAUSE_WINDOW {
            heard.longest = [Duration::ZERO, heard.longest[0]];
            heard.since = now;
        }
        if pause <= self.timeout {
            heard.longest[0] = heard.longest[0].max(pause);
        }
        heard.term = term;
        heard.leader = leader;
        heard.last = Some(now);
        heard.skipped_turns = 0;
    }

    /// The newest leader that was heard, if its term is later than `term`.
    pub(crate) fn leader_after(&self, term: u64) -> Option<u64> {
        let heard = self.heard.lock();
        (heard.term > term).then_some(heard.leader)
    }

    fn skip_turn(&self) {
        let skipped = &mut self.heard.lock().skipped_turns;
        *skipped = skipped.saturating_add(1);
        self.hastened.notify_one();
    }

    /// When the last message of the leader of `term` arrived, and the longest pause that is remembered.
    fn of(&self, term: u64) -> Option<(Duration, Duration)> {
        let heard = self.heard.lock();
        let last = heard.last.filter(|_| heard.term == term)?;
        Some((last, heard.longest[0].max(heard.longest[1])))
    }

    /// When the last message of the leader of `term` arrived, and after how much silence the leader counts as lost.
    pub(crate) fn timeout_for(&self, term: u64, timing: &RaftTiming) -> Option<(Duration, Duration)> {
        let (last, longest) = self.of(term)?;
        Some((last, timeout(timing, longest)))
    }
}

/// A request for a vote waits if the promise ends sooner than this. Other voters ask for votes as soon as their own promises are
/// over, which is at about the same time.
const NEARLY_OVER: Duration = Duration::from_millis(40);

impl RaftNode {
    /// Starts elections in time, until the replica has stopped.
    pub(super) async fn campaign(self: Arc<Self>) {
        let shared = &self.shared;
        let mut statuses = self.status();
        // By how much the last sleep overran the time at which an election was due.
        let mut late = Duration::ZERO;
        // When to start an election while there is no leader to wait for, and the term for which this was decided.
        let mut random: Option<(u64, Duration)> = None;
        // When this replica last started an election, and how long the other voters get their turn if it fails.
        let mut stood: Option<(Duration, Duration)> = None;
        // The term for which `deferral_percent` was drawn.
        let mut drawn_in = None;
        let mut deferral_percent = 0;
        loop {
            let status = statuses.borrow_and_update().clone();
            if status.failed.is_some() {
                return;
            }
            if status.role == Role::Leader || !status.voters.contains(&shared.me) {
                (random, late, stood) = (None, Duration::ZERO, None);
                if statuses.changed().await.is_err() {
                    return;
                }
                continue;
            }
            if drawn_in.replace(status.term) != Some(status.term) {
                deferral_percent = 100 + (shared.environment.draw() % 100) as u32;
            }
            let now = shared.environment.now();
            let due = match self.time_to_stand(&status) {
                Some(due) => {
                    if due > now {
                        stood = None;
                    }
                    random = None;
                    due
                }
                None => {
                    // In a new term, another replica may have this one's vote, and needs a moment to lead.
                    let decided = random.filter(|(term, _)| *term == status.term);
                    let (_, due) = *random.insert(decided.unwrap_or_else(|| {
                        let earliest =
                            now.max(shared.follower_lease.until()) + shared.follower_lease.abstains_for();
                        (status.term, earliest + shared.timing.turn() + self.jitter())
                    }));
                    due
                }
            };
            let rests = stood.map_or(Duration::ZERO, |(at, rest)| at.max(shared.ballots.last()) + rest);
            let due =
                due.max(shared.follower_lease.until()).max(rests).max(self.deferred_until(deferral_percent));
            if due > now {
                // Until shortly before an election is due, this task wakes up together with others; then its timer is exact.
                let far = due - now > FAR;
                let sleep = async {
                    if far {
                        sleep_until(&shared.environment, due - EXACT).await;
                    } else {
                        tokio::time::sleep(due - now).await;
                    }
                };
                tokio::select! {
                    biased;
                    () = sleep => late = shared.environment.now().saturating_sub(due),
                    changed = statuses.changed() => if changed.is_err() { return },
                    () = shared.leader_contact.hastened.notified() => {}
                }
            } else if late > LATE && shared.follower_lease.early_end().is_none() {
                // This thread was busy, or the machine was suspended: the leader's messages that arrived meanwhile have yet to be
                // read.
                tokio::time::sleep(EXACT).await;
                late = Duration::ZERO;
            } else if !shared.machine.may_elect() {
                tokio::time::sleep(EXACT + self.jitter()).await;
            } else {
                self.log_cause();
                shared.scope.end_leases();
                // An error means that openraft has ended, which the status will show.
                let _ = self.raft.trigger().elect(true).await;
                stood = Some((now, Duration::from_millis(shared.timing.election_min_ms) + self.jitter()));
                random = None;
            }
        }
    }

    /// When this replica should start an election because its leader is silent. `None` when it has heard no leader of this term,
    /// or leaves the election to others.
    fn time_to_stand(&self, status: &crate::types::status::Status) -> Option<Duration> {
        let shared = &self.shared;
        let leader = status.leader.filter(|leader| *leader != shared.me)?;
        let turn = turn(shared.group.0, shared.me, leader, status.voters.iter().copied())?;
        let (last, timeout) = shared.leader_contact.timeout_for(status.term, &shared.timing)?;
        let lost = shared.follower_lease.early_end().unwrap_or(last + timeout);
        Some(
            lost + shared.timing.turn()
                * turn.saturating_sub(shared.leader_contact.heard.lock().skipped_turns),
        )
    }

    /// Until when this replica leaves the others time to save their votes. It allows `deferral_percent` of its own sync time for each.
    fn deferred_until(&self, deferral_percent: u32) -> Duration {
        let shared = &self.shared;
        if shared.ballots.is_saving() {
            return shared.environment.now() + shared.timing.turn();
        }
        shared.ballots.settled_at(shared.sync_time() * deferral_percent / 100)
    }

    /// A server has made its first connection to this one, or closed its last.
    pub(crate) fn set_connected(&self, server: u64, is_connected: bool) {
        let members = self.status().borrow().members.clone();
        for (replica, _) in members.iter().filter(|(_, member)| member.server == server) {
            self.shared.follower_lease.set_connected(*replica, is_connected);
        }
        self.shared.leader_contact.hastened.notify_one();
    }

    /// A random time, so that replicas that lost their leader together do not all start an election at once.
    fn jitter(&self) -> Duration {
        Duration::from_millis(self.shared.environment.draw() % self.shared.timing.election_min_ms.max(1))
    }

    /// Logs why this replica starts an election.
    fn log_cause(&self) {
        let status = self.status().borrow().clone();
        let Some((last, longest)) = self.shared.leader_contact.of(status.term) else { return };
        let silent_ms = self.shared.environment.now().saturating_sub(last).as_millis();
        let longest_pause_ms = longest.as_millis();
        info!(
            group = self.shared.group.0,
            term = status.term,
            leader = status.leader,
            silent_ms,
            longest_pause_ms,
            disconnected = self.shared.follower_lease.early_end().is_some(),
            "the leader is silent: starting an election"
        );
    }

    // The voter's side

    /// Answers a request for a vote.
    ///
    /// # Errors
    /// Why there is no answer.
    pub(crate) async fn vote(&self, request: wire::VoteRequest) -> Result<wire::VoteReply, RequestError> {
        // Rule 1 of the lease. An election that the leader itself asked for does not break the promise to that leader.
        let is_transfer = request.transfer
            && request.vote.is_some_and(|vote| self.shared.follower_lease.release_for(vote.term));
        if !is_transfer {
            self.may_vote().await?;
        }
        // The message does not name the leader that asked. openraft skips its own lease only for the one that this replica follows.
        let leader = self.shared.read(super::State::last_vote).filter(|_| is_transfer);
        let request =
            VoteRequest { leadership_transfer_from: leader.map(to_engine), ..self.question(&request)? };
        self.raft.vote(request).await.map(reply).map_err(|error| self.failure(error).into())
    }

    /// Says whether a candidate would get this replica's vote.
    ///
    /// # Errors
    /// Why there is no answer.
    pub(crate) async fn pre_vote(&self, request: wire::VoteRequest) -> Result<wire::VoteReply, RequestError> {
        self.may_vote().await?;
        if log_order(request.last.map(from_log_id)) < log_order(self.shared.log.last()) {
            self.shared.leader_contact.skip_turn();
        }
        if self.shared.ballots.is_saving() {
            // openraft would answer when the vote is saved, and so let the next election overturn this one.
            return Err(RequestError::SavingVote);
        }
        let question = self.question(&request)?;
        let term = question.vote.leader_id.term;
        let answer = self.raft.pre_vote(question).await.map_err(|error| self.failure(error))?;
        if answer.vote_granted {
            self.shared.ballots.pre_vote_granted(term);
        }
        Ok(reply(answer))
    }

    fn question(&self, request: &wire::VoteRequest) -> Result<VoteRequest<Types>, RequestError> {
        let vote = request.vote.filter(|vote| !vote.committed && vote.replica != self.shared.me);
        let last = request.last.map(from_log_id);
        #[cfg(feature = "bugs")]
        let last = match kvorum_bugs::has(kvorum_bugs::Bug::VoteForAnyLog) {
            true => Some(crate::wal::Position { index: 0, term: u64::MAX, leader: 0 }),
            false => last,
        };
        Ok(VoteRequest::new(to_engine(vote.ok_or(malformed("vote request"))?), last.map(log_id)))
    }

    /// Waits until this replica may vote, or returns the reason why it may not.
    async fn may_vote(&self) -> Result<(), RequestError> {
        if !self.shared.machine.may_elect() {
            return Err(RequestError::Abstains);
        }
        let Parts { lease, follower_lease, .. } = &**self.shared;
        if lease.quorum_age().is_some_and(|age| age < lease.length()) {
            return Err(RequestError::HasQuorum);
        }
        if follower_lease.closed_for() <= NEARLY_OVER {
            // A leader that is back prolongs the promise.
            let _ = tokio::time::timeout(2 * NEARLY_OVER, follower_lease.is_over()).await;
        }
        match follower_lease.closed_for() {
            Duration::ZERO => self.shared.scope.end_leases(),
            left => return Err(RequestError::LeaseActive(left)),
        }
        Ok(())
    }

    /// Handles a leader's request to lead in its place. Starts the election and does not wait for it.
    ///
    /// # Errors
    /// Why this replica does not stand.
    pub(crate) fn take_over(self: &Arc<Self>, request: &wire::TransferRequest) -> Result<(), RequestError> {
        let Some(from) = request.from.filter(|from| from.committed) else {
            return Err(malformed("transfer request").into());
        };
        if request.stalled {
            self.shared.reports.gave_way(from.replica);
        }
        let shared = &self.shared;
        if request.to != shared.me || !shared.read(super::State::is_voter) {
            return Err(RequestError::NotTransferTarget);
        }
        if shared.read(super::State::last_vote) != Some(from) {
            return Err(RequestError::OtherLeader);
        }
        let last = request.last.map(from_log_id).filter(|_| !request.stalled);
        if log_order(shared.log.last()) < log_order(last) {
            return Err(RequestError::LogBehind);
        }
        shared.follower_lease.release_for(from.term.saturating_add(1));
        let (raft, request) =
            (self.raft.clone(), TransferLeaderRequest::new(to_engine(from), shared.me, last.map(log_id)));
        shared.environment.spawn(async move { _ = raft.handle_transfer_leader(request).await });
        Ok(())
    }
}

fn reply(answer: VoteResponse<Types>) -> wire::VoteReply {
    let last = answer.last_log_id.map(position).map(to_log_id);
    wire::VoteReply { vote: Some(from_engine(&answer.vote)), last, granted: answer.vote_granted }
}

/// After how much silence a leader counts as lost, given its longest pause so far.
fn timeout(timing: &RaftTiming, longest: Duration) -> Duration {
    (longest * 2).clamp(timing.lease(), longest_timeout(timing))
}

/// The longest silence that a follower puts up with.
fn longest_timeout(timing: &RaftTiming) -> Duration {
    timing.lease() + timing.election_max()
}

/// How many other voters start an election before `me` when `leader` is lost. Each group begins with a different voter; otherwise
/// one server would take over all shards of a lost server. `None` when `me` does not vote.
fn turn(group: u64, me: u64, leader: u64, voters: impl Iterator<Item = u64>) -> Option<u32> {
    let others: Vec<u64> = voters.filter(|voter| *voter != leader).collect();
    let place = others.iter().position(|voter| *voter == me)?;
    let first = usize::try_from(group % others.len() as u64).unwrap_or(0);
    u32::try_from((place + others.len() - first) % others.len()).ok()
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::Ordering;

    use super::*;
    use crate::env::clock::Hand;

    fn ms(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    #[test]
    fn the_election_timeout_is_the_lease_and_grows_with_the_pauses_of_heartbeats() {
        let timing = RaftTiming { election_max_ms: 500, ..RaftTiming::default() };
        for (longest, silence) in
            [(0, 500), (110, 500), (250, 500), (300, 600), (450, 900), (800, 1000), (60_000, 1000)]
        {
            assert_eq!(timeout(&timing, ms(longest)), ms(silence), "{longest}");
        }
    }

    #[test]
    fn pauses_are_those_of_one_leader_and_are_forgotten_after_a_while() {
        let clock = Arc::new(Hand::default());
        let timing = RaftTiming { election_max_ms: 500, ..RaftTiming::default() };
        let leader_contact = LeaderContact::new(Environment::simulated(clock.clone(), 0), &timing);
        let sign = |at: u64, term: u64| {
            clock.0.store(at, Ordering::Relaxed);
            leader_contact.sign(term, 1);
        };
        assert_eq!(leader_contact.of(0), None);
        sign(1000, 3);
        sign(1100, 3);
        sign(1450, 3);
        sign(1500, 3);
        assert_eq!(leader_contact.of(3), Some((ms(1500), ms(350))));
        assert_eq!(leader_contact.of(4), None, "nothing was heard of that one");
        sign(1600, 2);
        assert_eq!(leader_contact.of(3), Some((ms(1500), ms(350))), "a deposed leader is none");
        sign(9000, 4);
        assert_eq!(
            leader_contact.of(4),
            Some((ms(9000), ms(350))),
            "the pause between two leaders is no leader's"
        );
        sign(10_001, 4);
        assert_eq!(
            leader_contact.of(4),
            Some((ms(10_001), ms(350))),
            "one that nobody would have waited for is no pause"
        );
        for second in 11..=60 {
            sign(second * 1000, 4);
        }
        assert_eq!(leader_contact.of(4), Some((ms(60_000), ms(1000))));
        for tenth in 601..=2000 {
            sign(tenth * 100, 4);
        }
        assert_eq!(leader_contact.of(4), Some((ms(200_000), ms(100))));
    }

    #[test]
    fn followers_stand_one_after_the_other_and_another_one_first_in_each_group() {
        for (group, turns) in
            [(0, [Some(0), Some(1), None]), (1, [Some(1), Some(0), None]), (2, [Some(0), Some(1), None])]
        {
            assert_eq!([4, 6, 7].map(|me| turn(group, me, 5, [4, 5, 6].into_iter())), turns, "group {group}");
        }
        let five = |me| turn(3, me, 1, 1..=5);
        assert_eq!([2, 3, 4, 5].map(five), [1, 2, 3, 0].map(Some));
        assert_eq!(turn(0, 1, 2, [2].into_iter()), None);
    }
}
