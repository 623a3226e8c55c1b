//! Which servers and leaders a server considers alive, and what it tells its clients about them.

use crate::support::{replica, view};
use kvorum_cluster::{
    Evidence, Heartbeat, Leader, Liveness, ServerId, ServingLeaders, ShardId, ShownRole, View, describe,
};
use std::collections::BTreeMap;
use std::time::Duration;

const SHARD: ShardId = ShardId(0);

fn ms(ms: u64) -> Duration {
    Duration::from_millis(ms)
}

/// Server 3 at 10 s. Server 1 leads shard 0 in term 1, server 2 leads shard 1 in term 2, and server 3 itself leads
/// shard 2 in term 3.
struct Listener {
    view: View,
    /// Milliseconds since each other server was heard.
    servers: Vec<(u64, u64)>,
    /// Milliseconds since the last heartbeat of shard 0.
    heartbeat: Option<u64>,
    serving: ServingLeaders,
    since: Duration,
}

const NOW: Duration = Duration::from_secs(10);

impl Listener {
    fn new() -> Listener {
        let view = view();
        let serving = ServingLeaders::default();
        Listener { view, servers: vec![(1, 0), (2, 0)], heartbeat: None, serving, since: Duration::ZERO }
    }

    fn leader(&self, shard: ShardId) -> Leader {
        self.view.leaders.leader(shard).unwrap()
    }

    fn evaluate(&self) -> Liveness {
        let servers: BTreeMap<_, _> =
            self.servers.iter().map(|(server, ago)| (ServerId(*server), NOW - ms(*ago))).collect();
        let heartbeat = self.heartbeat.map(|ago| Heartbeat { last: NOW - ms(ago), election_after: ms(600) });
        let evidence = Evidence {
            me: ServerId(3),
            now: NOW,
            listening_since: self.since,
            servers: &servers,
            heartbeats: &heartbeat.map(|heartbeat| (SHARD, heartbeat)).into_iter().collect(),
            serving: &self.serving,
            silent_after: ms(500),
            lost_after: ms(2000),
        };
        evidence.evaluate(&self.view.topology, &self.view.leaders)
    }

    fn takes_leader_for_silent(&self) -> bool {
        self.evaluate().silent_leaders.get(&SHARD) == Some(&1)
    }
}

#[test]
fn a_leader_is_there_while_anything_says_so() {
    let mut listener = Listener::new();
    listener.servers = vec![(1, 700), (2, 0)];
    assert!(listener.takes_leader_for_silent());
    assert_eq!(listener.evaluate().silent, [ServerId(1)].into());
    listener.heartbeat = Some(100);
    assert!(!listener.takes_leader_for_silent(), "its announcements are lost, and its heartbeats arrive");
    listener.heartbeat = Some(550);
    assert!(!listener.takes_leader_for_silent(), "the follower would not stand for election yet");
    listener.heartbeat = Some(650);
    assert!(listener.takes_leader_for_silent());
    // This server cannot hear the leader, but server 2 can.
    let leader = listener.leader(SHARD);
    listener.serving.is_reported(SHARD, leader, NOW - ms(300));
    assert!(!listener.takes_leader_for_silent());
    listener.view.leaders.announce(SHARD, 2, replica(&listener.view, 0, 2));
    assert_eq!(listener.evaluate().silent_leaders.get(&SHARD), None, "the next leader's server is heard");
    listener.servers = vec![(1, 700), (2, 700)];
    assert_eq!(
        listener.evaluate().silent_leaders.get(&SHARD),
        Some(&2),
        "what was said of the one before does not count"
    );
}

#[test]
fn clients_are_held_and_not_sent_to_an_overdue_leader() {
    use kvorum_cluster::{ExpectedRole, Intent, Route, route};
    let mut listener = Listener::new();
    (listener.servers, listener.heartbeat) = (vec![(1, 700), (2, 0)], Some(300));
    assert!(listener.evaluate().overdue_leaders.is_empty());
    listener.heartbeat = Some(301);
    assert_eq!(listener.evaluate().overdue_leaders, [(SHARD, 1)].into());
    let mut view = listener.view;
    let (me, next) = (replica(&view, 0, 3), replica(&view, 0, 2));
    view.leaders.mark_overdue(SHARD, 1);
    assert_eq!(
        route(&view, me, [kvorum_keyspace::slot_of(b"")].into_iter(), Intent::Write, ExpectedRole::Leader),
        Route::Hold
    );
    view.leaders.announce(SHARD, 2, next);
    assert!(matches!(
        route(&view, me, [kvorum_keyspace::slot_of(b"")].into_iter(), Intent::Write, ExpectedRole::Leader),
        Route::Moved { .. }
    ));
}

#[test]
fn a_server_that_was_suspended_takes_no_peer_for_silent() {
    let mut listener = Listener::new();
    listener.servers = vec![(1, 5000), (2, 5000)];
    assert_eq!(listener.evaluate().silent.len(), 2);
    listener.since = NOW - ms(100);
    let liveness = listener.evaluate();
    assert!(
        liveness.silent.is_empty()
            && liveness.silent_leaders.is_empty()
            && liveness.outage.servers.is_empty()
    );
    assert!(liveness.outage.shards.is_empty());
}

#[test]
fn only_first_hand_news_of_leaders_is_passed_on() {
    let mut serving = ServingLeaders::default();
    let view = view();
    let leader = |shard| view.leaders.leader(ShardId(shard)).unwrap();
    serving.tells(ShardId(0), leader(0), ms(10));
    serving.is_reported(ShardId(0), leader(0), ms(20));
    serving.is_reported(ShardId(1), leader(1), ms(20));
    let told: Vec<_> = serving.told().collect();
    assert_eq!(told, [(ShardId(0), leader(0), ms(10))]);
    serving.is_reported(ShardId(0), Leader { term: 7, ..leader(0) }, ms(30));
    assert_eq!(serving.told().count(), 0, "nothing was heard of the next one");
    serving.tells(ShardId(0), leader(0), ms(40));
    assert_eq!(serving.told().count(), 0, "that one was deposed");
}

/// The view of server 3 after it has heard no other server for this long.
fn alone_for(ago: u64) -> View {
    let mut listener = Listener::new();
    listener.servers = vec![(1, ago), (2, ago)];
    for shard in 0..3 {
        let leader = listener.leader(ShardId(shard));
        listener.serving.tells(ShardId(shard), leader, NOW - ms(ago));
    }
    let Liveness { silent, outage, .. } = listener.evaluate();
    View { silent, outage, ..listener.view }
}

#[test]
fn the_last_server_names_no_master() {
    for (ago, leads_last, state) in [(1900, true, "ok"), (2100, false, "fail")] {
        let view = alone_for(ago);
        // Server 3 led shard 2 and was a follower in shard 0.
        let (leader, follower) = (replica(&view, 2, 3), replica(&view, 0, 3));
        let role = view.shown_role(leader).unwrap();
        assert_eq!(matches!(role, ShownRole::Master(_)), leads_last, "{role:?} after {ago} ms");
        let ShownRole::Slave { master, is_led } = view.shown_role(follower).unwrap() else {
            panic!("a follower is shown as a master")
        };
        assert_eq!((master.server, is_led), (ServerId(1), leads_last));
        let info = describe::info(&view, leader);
        assert!(info.starts_with(&format!("cluster_state:{state}\r\n")), "{info}");
    }
    let view = alone_for(2100);
    assert!([1, 2].into_iter().all(|server| !view.is_server_up(ServerId(server))));
    let nodes = describe::nodes(&view, replica(&view, 2, 3), 0);
    let of_server =
        |port: u16| nodes.lines().filter(|line| line.contains(&format!(":{port}@"))).collect::<String>();
    assert!(
        of_server(7100).contains(" master,fail - ") && of_server(7201).contains(" master,fail - "),
        "{nodes}"
    );
    assert!(of_server(7101).contains(" slave,fail? "), "{nodes}");
    assert!(of_server(7302).contains(" myself,master,fail - "), "{nodes}");
}

#[test]
fn one_server_of_three_that_is_lost_is_for_the_meta_group_to_say() {
    let mut listener = Listener::new();
    listener.servers = vec![(1, 3000), (2, 0)];
    let Liveness { silent, outage, .. } = listener.evaluate();
    let view = View { silent, outage, ..listener.view };
    assert!(view.is_server_up(ServerId(1)));
}

#[test]
fn a_server_that_has_just_started_does_not_assume_a_partition() {
    for (uptime, is_cut_off) in [(1900, false), (2100, true)] {
        let mut listener = Listener::new();
        listener.servers = Vec::new();
        listener.since = NOW - ms(uptime);
        let Liveness { silent, outage, .. } = listener.evaluate();
        let view = View { silent, outage, ..listener.view };
        assert_eq!(view.is_cut_off_from(&view.topology.shards[0]), is_cut_off);
    }
}
