//! A leader resigns when its entries reach no majority although its heartbeats arrive.
//!
//! Heartbeats have a connection of their own and do not wait for the disk. So they prove that a leader is alive, not that it can
//! replicate: a firewall or a wrong MTU may drop large packets and let small ones pass. Followers therefore say in their answers
//! to heartbeats which entries they have received ([`LogReport`]). When entries have waited for a majority for
//! [`RaftTiming::stall_ms`] and have not even arrived there, the leader asks a follower to start an election. This is Raft's
//! leadership transfer with one difference: the follower need not have the whole log, because it cannot get it from this leader.
//! Voters that have no more entries than the follower elect it. Entries that no majority has may be lost, as in every election,
//! and their proposals fail.
//!
//! The leader stays when another leader would do no better: when the entries have arrived and wait for slow disks, when the
//! followers' logs grow slowly, and when it hears no follower that could be elected. If the next leaders are stuck, too, each
//! replica waits twice as long before it resigns again.
//!
//! Safety does not depend on this module: no replica votes for a candidate that has fewer entries than itself, and the lease ends
//! before the request leaves (rule 2 in `lease/mod.rs`).

use crate::replica::reports::LogReport;
use std::{collections::BTreeMap, sync::Arc, time::Duration};

use kvorum_proto::{peer, raft as wire};
use tracing::{info, warn};

use crate::{
    replica::RaftNode,
    types::{
        log_order,
        status::{Role, Status},
    },
    wal::Position,
};

/// How often a leader checks the replication while entries wait.
const LOOK: Duration = Duration::from_millis(250);

/// Longest wait before a leader resigns because its entries reach no majority.
const LONGEST_PAUSE: Duration = Duration::from_secs(300);

/// For this many of the longest election time-outs, a leader that resigned starts no election itself, unless another replica
/// leads meanwhile. That is long enough for a second attempt of a follower whose first election failed, and which waits longer
/// because other replicas have more entries.
const REST_TIMEOUTS: u32 = 6;

/// How long the leader waits for an answer to its request.
const REQUEST_TIMEOUT: Duration = Duration::from_millis(500);

impl RaftNode {
    /// Watches this replica while it leads. Runs until it is dropped.
    pub(crate) async fn watch_stall(self: Arc<Self>) {
        let shared = &self.shared;
        let (timing, me) = (&shared.timing, shared.me);
        // A shorter delay is not a stall but a slow network.
        let timeout = Duration::from_millis(timing.stall_ms).max(2 * timing.lease());
        let mut standstill = Standstill::default();
        let mut pauses = Pauses::default();
        let mut entries_wait = false;
        loop {
            if !entries_wait {
                shared.entries_wait.notified().await;
            }
            tokio::time::sleep(LOOK).await;
            let status = self.status().borrow().clone();
            entries_wait = status.role == Role::Leader && status.last > status.committed;
            if status.role != Role::Leader {
                standstill = Standstill::default();
                continue;
            }
            pauses.look(&status);
            let reports = shared.reports.fresh(timing.lease());
            let replication = Replication { me, status: &status, reports: &reports };
            let still_for = standstill.look(shared.environment.now(), &replication);
            if still_for < pauses.next(timeout) {
                continue;
            }
            let Some(successor) = replication.successor() else { continue };
            #[cfg(feature = "bugs")]
            if kvorum_bugs::has(kvorum_bugs::Bug::StuckLeaderStays) {
                continue;
            }
            standstill = Standstill::default();
            pauses.gave_way();
            // This replica has more entries than the others, so they would elect it again.
            shared.follower_lease.abstain(timing.election_max() * REST_TIMEOUTS);
            self.give_way(&status, successor, still_for).await;
        }
    }

    /// Asks a follower to lead with the log that it has.
    async fn give_way(&self, status: &Status, to: u64, still_for: Duration) {
        let shared = &self.shared;
        let Some(member) = status.members.get(&to) else { return };
        let Some((vote, _)) =
            shared.follower_lease.leads(shared.me).filter(|(vote, _)| vote.term == status.term)
        else {
            return;
        };
        let (group, still_ms) = (shared.group.0, still_for.as_millis());
        warn!(
            group,
            to,
            still_ms,
            "replication is stalled although heartbeats reach a majority; transferring \
                           leadership"
        );
        shared.lease.give_up(status.term);
        // This replica may learn of the election from a reply, before the vote request that releases the voters.
        shared.follower_lease.release_for(status.term.saturating_add(1));
        shared.mailbox.work.notify_one();
        let request = wire::TransferRequest { from: Some(vote), to, last: None, stalled: true };
        let request = Some(peer::control_request::Request::Transfer(request));
        let request = peer::ControlRequest { group, to, request };
        let link = shared.transport.link(member.server, &member.addr);
        if let Err(error) = link.control(request, REQUEST_TIMEOUT).await {
            info!(group, to, %error, "the target of the leadership transfer did not respond");
        }
    }
}

/// A leader's view of its followers' logs while entries wait for a majority.
struct Replication<'a> {
    me: u64,
    status: &'a Status,
    /// The reports of the followers that answer heartbeats.
    reports: &'a BTreeMap<u64, LogReport>,
}

impl Replication<'_> {
    /// Whether a replica has the first entry that is not committed, or is writing it.
    fn has_next(&self, replica: u64) -> bool {
        let next = self.status.committed + 1;
        let acknowledged = self.status.matched.get(&replica).is_some_and(|matched| *matched >= next);
        let report = self.reports.get(&replica);
        // A follower that has written the entry, but whose acknowledgement does not arrive, does not count.
        let writes = report
            .is_some_and(|report| report.writing && report.received.is_some_and(|last| last.index >= next));
        replica == self.me || acknowledged || writes
    }

    /// Whether `count` voters are a majority.
    fn is_majority(&self, count: usize) -> bool {
        count > self.status.voters.len() / 2
    }

    /// The replica that is to lead: one that answers heartbeats and that a majority would elect. Of several such replicas, it is
    /// the next one by id, so that each gets its turn if none does better than the one before.
    fn successor(&self) -> Option<u64> {
        let voters = || self.status.voters.iter().copied().filter(|voter| *voter != self.me);
        let received = |voter: u64| self.reports.get(&voter).map(|report| log_order(report.received));
        let is_electable = |voter: &u64| {
            let Some(own) = received(*voter) else { return false };
            self.is_majority(voters().filter_map(received).filter(|other| *other <= own).count())
        };
        voters().filter(is_electable).min_by_key(|voter| (*voter < self.me, *voter))
    }
}

/// Tracks since when the followers have received no new entry.
#[derive(Default)]
struct Standstill {
    /// The term in which this replica leads.
    term: u64,
    since: Option<Duration>,
    /// At the last check: the committed index, and the last entry of each follower that lacks the next one.
    committed: u64,
    received: BTreeMap<u64, Option<Position>>,
}

impl Standstill {
    /// Returns for how long no follower has received an entry that a majority lacks.
    fn look(&mut self, now: Duration, replication: &Replication<'_>) -> Duration {
        let status = replication.status;
        if status.term != self.term {
            *self = Standstill { term: status.term, ..Standstill::default() };
        }
        let having = status.voters.iter().filter(|voter| replication.has_next(**voter)).count();
        if status.last <= status.committed || replication.is_majority(having) {
            // No entry waits, or a majority has the next one or is writing it to disk.
            *self = Standstill::default();
            return Duration::ZERO;
        }
        let lacking = replication.reports.iter().filter(|(replica, _)| !replication.has_next(**replica));
        let received: BTreeMap<_, _> = lacking.map(|(replica, report)| (*replica, report.received)).collect();
        let grew = received.iter().any(|(id, last)| {
            self.received.get(id).is_some_and(|before| log_order(*last) > log_order(*before))
        });
        if self.since.is_none() || status.committed != self.committed || grew {
            self.since = Some(now);
        }
        self.committed = status.committed;
        // A follower that does not answer for a while keeps its last report.
        self.received.extend(received);
        now.saturating_sub(self.since.unwrap_or(now))
    }
}

/// How long a leader waits before it resigns because its entries reach no majority: twice as long each time, until it commits
/// entries of clients as the leader.
#[derive(Default)]
struct Pauses {
    /// How often it has resigned since then.
    transferred: u32,
    /// The term in which it leads, and the committed index when it became ready.
    leads: Option<(u64, u64)>,
}

impl Pauses {
    fn look(&mut self, status: &Status) {
        match self.leads {
            // The first entry of a term is Raft's own.
            Some((term, committed)) if term == status.term && status.committed > committed => {
                self.transferred = 0;
            }
            Some((term, _)) if term == status.term => {}
            _ if status.ready => self.leads = Some((status.term, status.committed)),
            _ => {}
        }
    }

    fn gave_way(&mut self) {
        self.transferred += 1;
    }

    fn next(&self, first: Duration) -> Duration {
        let factor = 1_u32.checked_shl(self.transferred).unwrap_or(u32::MAX);
        first.saturating_mul(factor).min(LONGEST_PAUSE.max(first))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ONE: Duration = Duration::from_secs(1);

    /// Replica 1 leads voters 1 to `voters` in term 5; entry 10 is committed, the log ends at 20.
    fn leader(voters: u64) -> Status {
        Status {
            role: Role::Leader,
            term: 5,
            ready: true,
            last: 20,
            committed: 10,
            matched: (1..=voters).map(|voter| (voter, if voter == 1 { 20 } else { 10 })).collect(),
            voters: Arc::new((1..=voters).collect()),
            ..Status::default()
        }
    }

    fn has(index: u64) -> LogReport {
        LogReport { received: Some(Position { index, term: 5, leader: 1 }), writing: false }
    }

    fn writes(index: u64) -> LogReport {
        LogReport { writing: true, ..has(index) }
    }

    /// Checks the followers' reports once a second, and returns for how many seconds no entry has arrived.
    fn still(status: &Status, looks: &[&[(u64, LogReport)]]) -> u64 {
        let mut standstill = Standstill::default();
        let mut still_for = Duration::ZERO;
        for (second, reports) in (0..).zip(looks) {
            let reports = reports.iter().copied().collect();
            still_for = standstill.look(ONE * second, &Replication { me: 1, status, reports: &reports });
        }
        still_for.as_secs()
    }

    #[test]
    fn entries_that_arrive_nowhere_are_a_standstill() {
        let nothing: &[_] = &[(2, has(10)), (3, has(10))];
        assert_eq!(still(&leader(3), &[nothing; 6]), 5);
        let idle = Status { last: 10, ..leader(3) };
        assert_eq!(still(&idle, &[nothing; 6]), 0, "nothing waits");
        let written: &[_] = &[(2, has(20)), (3, has(10))];
        assert_eq!(still(&leader(3), &[written; 6]), 5, "it has them on its disk, and that is not heard");
    }

    #[test]
    fn a_slow_disk_is_none() {
        let writing: &[_] = &[(2, writes(11)), (3, has(10))];
        assert_eq!(still(&leader(3), &[writing; 60]), 0);
        assert_eq!(still(&leader(5), &[writing; 6]), 5, "one of four is not enough");
    }

    #[test]
    fn progress_however_slow_is_progress() {
        let far_behind = Status { committed: 10, last: 2000, ..leader(3) };
        let at = |index| [(2, has(index)), (3, has(2))];
        let looks = [at(3), at(3), at(4), at(4), at(5)];
        let looks: Vec<&[_]> = looks.iter().map(|look| look.as_slice()).collect();
        assert_eq!(still(&far_behind, &looks), 0);
        assert_eq!(
            still(&far_behind, &[&at(5), &[], &at(5), &[], &at(5)]),
            4,
            "one that is heard now and then"
        );
    }

    #[test]
    fn the_successor_is_heard_and_electable() {
        let successor = |me: u64, voters: u64, reports: &[(u64, LogReport)]| {
            let reports = reports.iter().copied().collect();
            Replication { me, status: &leader(voters), reports: &reports }.successor()
        };
        assert_eq!(successor(1, 3, &[(2, has(10)), (3, has(10))]), Some(2));
        assert_eq!(successor(2, 3, &[(1, has(10)), (3, has(10))]), Some(3), "not the one before again");
        assert_eq!(successor(3, 3, &[(1, has(10)), (2, has(10))]), Some(1));
        assert_eq!(successor(1, 3, &[(2, has(10)), (3, has(12))]), Some(3), "the other has less");
        assert_eq!(successor(1, 3, &[(3, has(10))]), None, "two are needed, and the leader has more");
        assert_eq!(successor(1, 2, &[(2, has(10))]), None);
        assert_eq!(successor(1, 1, &[]), None);
        let five = [(2, has(10)), (3, has(11)), (4, has(12)), (5, has(13))];
        assert_eq!(successor(1, 5, &five), Some(4), "three vote for it, itself among them");
        assert_eq!(successor(1, 5, &five[..2]), None);
    }

    #[test]
    fn a_replica_that_hands_over_in_vain_waits_longer_each_time() {
        let mut pauses = Pauses::default();
        let next = |pauses: &Pauses| pauses.next(5 * ONE).as_secs();
        assert_eq!(next(&pauses), 5);
        for seconds in [10, 20, 40, 80, 160, 300, 300] {
            pauses.gave_way();
            assert_eq!(next(&pauses), seconds);
        }
        pauses.transferred = 40;
        assert_eq!(next(&pauses), 300);
        pauses.look(&leader(3));
        assert_eq!(next(&pauses), 300, "the first entry of a term is not the clients'");
        pauses.look(&Status { committed: 11, ..leader(3) });
        assert_eq!(next(&pauses), 5);
    }
}
