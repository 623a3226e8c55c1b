//! Heartbeats of all groups: one message between two servers.
//!
//! A leader's lease and its followers' election time-outs depend on heartbeats, so nothing may delay them: no group's lock, no
//! disk, no long command. Heartbeats are sent and answered on a runtime of their own
//! ([`Threads::heartbeats`](crate::Threads::heartbeats)). The answers come from facts that other threads publish: the leader
//! to which a replica [promised](crate::lease::follower) its vote, and the end of its log. One request carries the heartbeats of all
//! groups that one server leads and in which the other server has a member.
//!
//! A heartbeat may have consequences: to follow a leader, to step down, to send what a member lacks. They are left to the replica, as
//! [events](crate::replica::Event).
//!
//! While reads rely on short promises, their groups send more heartbeats between the regular ones.
//!
//! A leader that no majority acknowledges would still keep the few followers that hear it from voting for another replica. So it
//! sends no heartbeats in every second period of [`RaftTiming::quorum_loss_probe_ms`]. A new leader first gives its followers time to save
//! its vote.
//!
//! A server whose other threads hang must not seem alive: it sends no heartbeats for the groups of a runtime that has not answered for
//! [`RaftTiming::stall_ms`].
//!
//! `stall.rs` checks whether a leader that is alive can also replicate entries.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use kvorum_proto::peer::{self, control_reply::Reply, control_request::Request};
use tokio::runtime::Handle;

use crate::{
    env::{clock::Environment, runtime::sleep_until},
    lease::nanos,
    replica::{
        Event, RaftNode, progress,
        read_rounds::{Round, Situation},
        reports::LogReport,
    },
    transport::{Inbound, Link, Transport},
    types::{Vote, admits, from_log_id, timing::RaftTiming, to_log_id},
};

/// Time between two checks that a runtime of groups still answers.
const PULSE_INTERVAL: Duration = Duration::from_secs(1);

/// Sends the heartbeats of a server.
pub(crate) struct Heartbeats {
    pub(crate) environment: Environment,
    pub(crate) timing: RaftTiming,
    pub(crate) transport: Arc<dyn Transport>,
    pub(crate) inbound: Inbound,
}

/// A heartbeat that waits for its answer.
struct Sent {
    leader: Arc<RaftNode>,
    to: u64,
    vote: Vote,
    /// Entries before this one were known to be committed one interval ago.
    committed: u64,
    at: Duration,
    promise_us: Option<u64>,
    moment: progress::Moment,
    /// Whether all members get one at this time.
    is_to_all: bool,
}

impl Heartbeats {
    /// Runs until it is dropped.
    pub(crate) async fn run(self) {
        let interval = Duration::from_millis(self.timing.heartbeat_ms);
        let mut next = self.environment.now();
        let timeout = Duration::from_millis(self.timing.stall_ms);
        let groups = self.inbound.threads().groups.clone();
        let mut pulses: Vec<Pulse> = groups.iter().map(|groups| Pulse::new(groups.clone(), next)).collect();
        loop {
            let alive: Vec<bool> =
                pulses.iter_mut().map(|pulse| pulse.feel(&self.environment, timeout)).collect();
            let mut is_read = self.beat(&alive, true);
            next += interval;
            let now = self.environment.now();
            if next < now {
                next = now + interval;
            }
            let mut regular = std::pin::pin!(sleep_until(&self.environment, next));
            loop {
                tokio::select! {
                    biased;
                    () = &mut regular => break,
                    () = self.inbound.reads_begin().notified() => {}
                    () = tokio::time::sleep(self.timing.renewal()), if is_read => {}
                }
                is_read = self.beat(&alive, false);
            }
        }
    }

    /// Sends one heartbeat for each group that this server leads, except on runtimes that are not `alive`. Between the regular ones, only
    /// groups with reads get one. Returns whether there are such groups.
    fn beat(&self, alive: &[bool], is_regular: bool) -> bool {
        let mut any_is_read = false;
        let now = self.environment.now();
        let mut servers: BTreeMap<(u64, String), Vec<Sent>> = BTreeMap::new();
        for leader in self.inbound.replicas() {
            let shared = &leader.shared;
            let is_read = shared.lease.is_in_demand(now);
            any_is_read |= is_read;
            if !is_regular && !is_read
                || alive.get(self.inbound.threads().place_of(shared.group.0)) == Some(&false)
            {
                continue;
            }
            let Some((vote, since)) = shared.follower_lease.leads(shared.me) else { continue };
            let is_leaving = shared.lease.is_given_up(vote.term);
            let since = shared.ballots.established_at(since);
            if is_leaving || self.is_silent(now, since, shared.lease.quorum_age()) {
                continue;
            }
            let committed = shared.committed.load(Ordering::Relaxed);
            let committed = if is_regular { leader.told.swap(committed, Ordering::Relaxed) } else { 0 };
            for ((server, addr), sent) in beats_of(&leader, None, vote, committed, now) {
                servers.entry((server, addr)).or_default().push(sent);
            }
        }
        for ((server, addr), beats) in servers {
            let link = self.transport.link(server, &addr);
            self.environment.spawn(ask(link, beats, self.timing.lease()));
        }
        any_is_read
    }

    /// Whether a leader sends no heartbeats now. It has led since `since`, and sent the last request that a majority acknowledged
    /// `quorum_age` ago.
    fn is_silent(&self, now: Duration, since: Duration, quorum_age: Option<Duration>) -> bool {
        let led_for = now.saturating_sub(since);
        let age = quorum_age.map_or(led_for, |age| age.min(led_for));
        let Some(lost_for) = age.checked_sub(self.timing.lease()) else { return false };
        (lost_for.as_millis() / u128::from(self.timing.quorum_loss_probe_ms.max(1))).is_multiple_of(2)
    }
}

/// Checks that a runtime of groups still answers.
struct Pulse {
    groups: Handle,
    /// When it last answered, nanoseconds of the environment's clock.
    last: Arc<AtomicU64>,
    asked: Duration,
    was_lost: bool,
}

impl Pulse {
    fn new(groups: Handle, now: Duration) -> Pulse {
        Pulse { groups, last: Arc::new(AtomicU64::new(nanos(now))), asked: now, was_lost: false }
    }

    /// Whether the runtime has answered recently. Asks it about once a second.
    fn feel(&mut self, environment: &Environment, timeout: Duration) -> bool {
        let now = environment.now();
        if now >= self.asked + PULSE_INTERVAL {
            self.asked = now;
            let (last, environment) = (self.last.clone(), environment.clone());
            self.groups.spawn(async move { last.store(nanos(environment.now()), Ordering::Relaxed) });
        }
        let silent = now.saturating_sub(Duration::from_nanos(self.last.load(Ordering::Relaxed)));
        let is_lost = silent > timeout + PULSE_INTERVAL;
        let was_lost = std::mem::replace(&mut self.was_lost, is_lost);
        if is_lost && !was_lost {
            tracing::error!(
                silent_ms = silent.as_millis(),
                "a Raft thread is unresponsive; its leaders send no heartbeats until it recovers"
            );
        }
        !is_lost
    }
}

/// The heartbeats of one leader, each with the server and the address that it goes to. All members get one, unless `only` names some.
fn beats_of(
    leader: &Arc<RaftNode>,
    only: Option<&[u64]>,
    vote: Vote,
    committed: u64,
    at: Duration,
) -> Vec<((u64, String), Sent)> {
    let members = leader.status().borrow().members.clone();
    let others = members
        .iter()
        .filter(|(to, _)| **to != leader.shared.me && only.is_none_or(|only| only.contains(to)));
    let beat = |(to, member): (&u64, &crate::Member)| {
        let (leader, moment) = (leader.clone(), leader.shared.followers.now());
        let promise_us = leader.shared.lease.promise_to_ask(*to, leader.shared.timing.promise());
        (
            (member.server, member.addr.clone()),
            Sent { leader, to: *to, vote, committed, at, promise_us, moment, is_to_all: only.is_none() },
        )
    };
    others.map(beat).collect()
}

/// Sends heartbeats of one leader at once, so that the members confirm that it still leads.
pub(crate) fn confirm(leader: &Arc<RaftNode>) {
    send(leader, None, leader.shared.environment.now());
}

/// Sends the heartbeats that a read needs which arrived at `asked`, if any. The read calls this again after each answer.
pub(crate) fn confirm_read(leader: &Arc<RaftNode>, asked: Duration) {
    let (shared, lease) = (&leader.shared, &leader.shared.lease);
    if shared.read_rounds.lock().covers(asked) {
        return;
    }
    let (confirmed, members) = lease.quorum().unzip();
    let is_majority = |followers: &[u64]| {
        let has_answered = |voter| (voter == shared.me || followers.contains(&voter)).then_some(());
        members.as_ref().is_some_and(|members| members.majority(has_answered).is_some())
    };
    let now = shared.environment.now();
    let renewal = lease.has_short_promises().then(|| shared.timing.renewal());
    let round = shared.read_rounds.lock().next(asked, &Situation { now, renewal, confirmed, is_majority });
    match round {
        Round::Wait => {}
        Round::ToAll => send(leader, None, now),
        Round::ToMajority(followers) => {
            lease.note_read(now);
            send(leader, Some(&followers), now);
        }
    }
}

fn send(leader: &Arc<RaftNode>, only: Option<&[u64]>, now: Duration) {
    let shared = &leader.shared;
    let Some((vote, _)) = shared.follower_lease.leads(shared.me) else { return };
    for ((server, addr), sent) in beats_of(leader, only, vote, 0, now) {
        let link = shared.transport.link(server, &addr);
        shared.environment.spawn(ask(link, vec![sent], shared.timing.lease()));
    }
}

/// Sends the heartbeats for one server and processes the answers. An answer counts from the time at which the heartbeat was sent.
async fn ask(link: Arc<dyn Link>, beats: Vec<Sent>, timeout: Duration) {
    let beat = |sent: &Sent| peer::Beat {
        group: sent.leader.shared.group.0,
        to: sent.to,
        vote: Some(sent.vote),
        promise_us: sent.promise_us.unwrap_or(0),
    };
    let request = peer::Beats { beats: beats.iter().map(beat).collect() };
    let request = peer::ControlRequest { group: 0, to: 0, request: Some(Request::Beats(request)) };
    let Ok(peer::ControlReply { reply: Some(Reply::Beats(answers)) }) = link.control(request, timeout).await
    else {
        return;
    };
    beats.into_iter().zip(answers.replies).for_each(|(sent, answer)| sent.answered(answer));
}

impl Sent {
    fn answered(&self, answer: peer::BeatReply) {
        let (shared, to, term) = (&self.leader.shared, self.to, self.vote.term);
        if !answer.here {
            return;
        }
        if !answer.follows {
            shared.reports.lost(to);
            if answer.vote.is_some_and(|theirs| admits(Some(&theirs), &self.vote)) {
                shared.ballots.member_is_saving();
            }
            if answer.vote.is_some_and(|theirs| shared.outvoted(&self.vote, theirs).is_ok()) {
                shared.mailbox.notify(Event::Outvoted);
            }
            return;
        }
        let received = answer.received.map(from_log_id);
        let first_lacking = received.map_or(0, |last| last.index.saturating_add(1));
        if shared.followers.lacks(term, to, first_lacking, self.moment).is_some()
            || shared.followers.forgot(term, to).is_some()
        {
            return shared.mailbox.notify(Event::Forgot);
        }
        if self.is_to_all {
            shared.read_rounds.lock().record_answer(to, self.at, shared.environment.now());
        }
        shared.lease.promised(term, to, self.at, self.promise_us.map(Duration::from_micros));
        shared.reports.heard(to, self.at, LogReport { received, writing: answer.writing });
        if let Some(applied) = answer.applied {
            shared.visibility.record_applied(to, applied);
        }
        if answer.committed < self.committed {
            shared.mailbox.notify(Event::Behind(to));
        }
    }
}

impl Inbound {
    /// Answers the heartbeats of another server, quickly and without waiting.
    pub(crate) fn answer_beats(&self, beats: peer::Beats) -> peer::BeatReplies {
        let answer = |beat: peer::Beat| {
            Some(self.find(beat.group, beat.to)?.answer_beat(&beat.vote?, beat.promise_us))
        };
        peer::BeatReplies {
            replies: beats.beats.into_iter().map(|beat| answer(beat).unwrap_or_default()).collect(),
        }
    }
}

impl RaftNode {
    fn answer_beat(&self, vote: &Vote, promise_us: u64) -> peer::BeatReply {
        let shared = &self.shared;
        if shared.follower_lease.has_ended() {
            return peer::BeatReply::default();
        }
        shared.leader_contact.sign(vote.term, vote.replica);
        match shared
            .follower_lease
            .acknowledge(vote, (promise_us > 0).then(|| Duration::from_micros(promise_us)))
        {
            Ok(()) => peer::BeatReply {
                here: true,
                follows: true,
                vote: None,
                committed: shared.committed.load(Ordering::Relaxed),
                received: shared.log.last().map(to_log_id),
                writing: shared.writing.load(Ordering::Relaxed) > 0,
                applied: Some(shared.applied()),
            },
            Err(own) => {
                if vote.committed {
                    shared.mailbox.notify(Event::Led(*vote));
                }
                peer::BeatReply { here: true, vote: own, ..Default::default() }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{env::clock::Hand, transport::LocalNetwork};

    #[test]
    fn a_leader_without_a_majority_is_silent_every_other_time() {
        let heartbeats = Heartbeats {
            environment: Environment::real(),
            timing: RaftTiming::default(),
            transport: Arc::new(LocalNetwork::new().transport(1)),
            inbound: Inbound::default(),
        };
        let ms = Duration::from_millis;
        let silent = |led_for, quorum_age: Option<u64>| {
            heartbeats.is_silent(ms(9000), ms(9000 - led_for), quorum_age.map(ms))
        };
        let ages = [0, 499, 500, 1699, 1700, 2899, 2900];
        assert_eq!(ages.map(|age| silent(9000, Some(age))), [false, false, true, true, false, false, true]);
        assert_eq!(ages.map(|led_for| silent(led_for, None)), ages.map(|age| silent(9000, Some(age))));
        assert!(!silent(100, Some(2000)), "that was in an earlier term");
    }

    #[test]
    fn a_server_whose_groups_answer_nothing_falls_silent() {
        // This runtime makes progress only inside `block_on`.
        let groups = tokio::runtime::Builder::new_current_thread().build().unwrap();
        let clock = Arc::new(Hand::default());
        let environment = Environment::simulated(clock.clone(), 0);
        let mut pulse = Pulse::new(groups.handle().clone(), Duration::ZERO);
        let mut feel = |at: u64| {
            clock.0.store(at, Ordering::Relaxed);
            pulse.feel(&environment, Duration::from_secs(3))
        };
        assert_eq!([0, 1000, 4000, 4001, 9000].map(&mut feel), [true, true, true, false, false]);
        groups.block_on(tokio::task::yield_now());
        assert!(feel(9001) && feel(12_000) && !feel(14_000));
    }
}
