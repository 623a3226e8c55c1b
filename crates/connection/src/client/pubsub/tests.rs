//! Two servers that exchange subscription counts, without a network.

use super::counts::CountScope::{DataPort, Endpoint};
use super::counts::{CountUpdate, Membership};
use super::feed_counts::FeedKey;
use super::*;
use crate::client::Clients;
use futures::FutureExt;
use kvorum_cluster::ServerId;
use kvorum_memory::{MemoryPool, MemoryUse, PoolLimits};

const ONE: ServerId = ServerId(1);
const TWO: ServerId = ServerId(2);

fn follow(channels: &Channels, me: ServerId, leader: Option<ServerId>, is_alive: bool) {
    channels.set_membership(Membership { me, leader, is_alive: Box::new(move |_| is_alive) }, |_| true);
}

fn servers(leader: Option<ServerId>) -> [Channels; 2] {
    [(ONE, TWO), (TWO, ONE)].map(|(me, peer)| {
        let channels = Channels::new(&MemoryPool::default());
        follow(&channels, me, leader, true);
        channels.announcements.add_peer(peer, MemoryPool::default().reservation(MemoryUse::Clients));
        channels
    })
}

fn subscriber(channels: &Channels, kind: Kind, name: &str, is_endpoint: bool) -> Arc<Client> {
    let address = "127.0.0.1:9".parse().unwrap();
    let client = Clients::of_port(0, Arc::default(), is_endpoint).enter(address, address, 3);
    channels.subscribe(kind, name.as_bytes(), &client);
    client
}

/// Sends the backlog of server 1.
fn announce([one, two]: &[Channels; 2], sequence: (u64, u64), pool: &MemoryPool) {
    let backlog = one.announcements.take(TWO).unwrap();
    let is_reset = backlog.names.is_none();
    let (mut names, counts): (Vec<_>, _) = one.local_counts(backlog.names).into_iter().unzip();
    let (feed_names, feeds): (Vec<_>, _) = one.feed_changes(backlog.feeds).into_iter().unzip();
    names.extend(feed_names);
    two.update_counts(
        CountUpdate { from: ONE, sequence, is_reset, has_monitors: false, counts, feeds },
        &names,
        pool,
    );
    one.announcements.acknowledge(TWO, backlog.version, false);
}

#[test]
fn only_the_standalone_leaders_data_port_counts_with_the_endpoints() {
    for (leader, at_endpoint, at_data_port) in [(None, 2, 3), (Some(ONE), 3, 3), (Some(TWO), 4, 4)] {
        let both @ [one, two] = &servers(leader);
        subscriber(one, Kind::Pattern, "n*", true);
        subscriber(one, Kind::Channel, "news", false);
        for is_endpoint in [true, false, false] {
            subscriber(two, Kind::Channel, "news", is_endpoint);
        }
        announce(both, (1, 1), &MemoryPool::default());
        assert_eq!(two.receivers(b"news", false, Endpoint), at_endpoint, "{leader:?}");
        assert_eq!(two.receivers(b"news", false, DataPort(0)), at_data_port, "{leader:?}");
        assert_eq!(two.receivers(b"news", true, Endpoint), 0);
        assert_eq!(two.estimate_names(Kind::Channel, Endpoint), 1);
        follow(two, TWO, leader, false);
        let local = if leader == Some(TWO) { 3 } else { 1 };
        assert_eq!(two.receivers(b"news", false, Endpoint), local, "server 1 is down");
    }
}

#[test]
fn confirmations_wait_only_for_peers_that_respond() {
    let both @ [one, two] = &servers(Some(ONE));
    let pool = &MemoryPool::default();
    let is_flushed = || one.announcements.flushed().now_or_never().is_some();
    subscriber(one, Kind::Channel, "other", false);
    assert!(is_flushed(), "an unused endpoint delays no data port");
    let client = subscriber(one, Kind::Channel, "news", true);
    assert!(!is_flushed());
    announce(both, (1, 1), pool);
    assert!(is_flushed());

    one.leave(&client);
    one.announcements.take(TWO);
    one.announcements.fail(TWO);
    subscriber(one, Kind::Channel, "later", true);
    assert!(is_flushed());
    announce(both, (1, 3), pool);
    assert!(two.names(Kind::Channel, None, Endpoint).iter().eq(["later", "other"]));

    subscriber(one, Kind::Channel, "overtaken", true);
    announce(both, (1, 2), pool);
    assert_eq!(two.subscribers(Kind::Channel, b"overtaken", Endpoint), 0);
}

#[test]
fn a_peers_counts_are_bounded_and_in_the_memory_budget() {
    let both @ [one, two] = &servers(None);
    let pool = &MemoryPool::new(PoolLimits { shared: 4000, ..PoolLimits::NONE });
    let clients: Vec<_> =
        (1000..1100).map(|n| subscriber(one, Kind::Channel, &n.to_string(), true)).collect();
    announce(both, (1, 1), pool);
    assert_eq!((two.estimate_names(Kind::Channel, Endpoint), pool.used(MemoryUse::Clients)), (10, 1000));
    for client in &clients {
        one.leave(client);
    }
    announce(both, (1, 2), pool);
    assert_eq!(pool.used(MemoryUse::Clients), 0);
}

#[test]
fn each_subscriber_counts_at_exactly_one_node() {
    let channels = Channels::new(&MemoryPool::default());
    let address = "127.0.0.1:9".parse().unwrap();
    let clients =
        [1, 2, 2, 3].map(|port| Clients::of_port(port, Arc::default(), false).enter(address, address, 3));
    for client in &clients {
        channels.subscribe(Kind::Channel, b"news", client);
    }
    let count = |port| channels.subscribers(Kind::Channel, b"news", DataPort(port));
    channels.set_node_ports(vec![1, 2, 3]);
    assert_eq!([1, 2, 3].map(count), [1, 2, 1]);
    channels.leave(&clients[3]);
    assert_eq!([1, 2, 3].map(|port| channels.estimate_names(Kind::Channel, DataPort(port))), [1, 1, 0]);
    channels.set_node_ports(vec![2, 3]);
    subscriber(&channels, Kind::Channel, "news", true);
    assert_eq!([2, 3].map(count), [4, 0], "the first node includes the removed one and the endpoint");
}

/// Connects feed 7 to a server, with these counts.
fn host_feed(channels: &Channels, epoch: u64, counts: &[(&str, u32)]) -> Arc<Client> {
    let address = "127.0.0.1:9".parse().unwrap();
    let client = Clients::of_port(0, Arc::default(), true).enter(address, address, 3);
    channels.open_feed(FeedKey { id: 7, epoch }, &client).unwrap();
    for (name, count) in counts {
        channels.count_for_feed(&client, Kind::Channel, name.as_bytes(), *count).unwrap();
    }
    client
}

#[test]
fn a_feed_counts_once_while_it_moves_and_not_long_after_it_has_closed() {
    let both @ [one, two] = &servers(None);
    let pool = &MemoryPool::default();
    let settings = &crate::testing::server().settings;
    let counts = || [b"kept", b"left"].map(|name| two.subscribers(Kind::Channel, name, Endpoint));
    let old = host_feed(one, 1, &[("kept", 20), ("left", 1)]);
    one.start_feed(&old, None, settings);
    announce(both, (1, 1), pool);
    assert_eq!(counts(), [20, 1]);
    assert_eq!(two.subscribers(Kind::Channel, b"kept", DataPort(0)), 0, "only its host's node counts it");

    follow(two, TWO, None, false);
    two.tick(pool);
    assert_eq!(counts(), [20, 1], "its host is down");
    (0..20).for_each(|_| two.tick(pool));
    assert_eq!((counts(), two.remote_listeners(b"kept")), ([0, 0], None), "it still gets notifications");
    let new = host_feed(two, 2, &[("kept", 20)]);
    assert_eq!(counts(), [20, 1]);
    two.start_feed(&new, None, settings);
    assert_eq!(counts(), [20, 0]);
    assert_eq!(two.subscribers(Kind::Channel, b"kept", DataPort(0)), 20);

    follow(two, TWO, None, true);
    one.leave(&old);
    announce(both, (1, 2), pool);
    (0..100).for_each(|_| two.tick(pool));
    assert_eq!(counts(), [20, 0], "the former host is ignored");
    two.leave(&new);
    two.tick(pool);
    assert_eq!(counts(), [20, 0]);
    (0..8).for_each(|_| two.tick(pool));
    assert_eq!(counts(), [0, 0]);
}

#[test]
fn a_feed_resumes_at_its_cursor_or_learns_of_a_gap() {
    let settings = &crate::testing::server().settings;
    for (seconds, expected) in [(0, "message missed"), (20, "gap")] {
        let both @ [one, two] = &servers(None);
        let pool = &MemoryPool::default();
        let old = host_feed(one, 1, &[("news", 1)]);
        one.start_feed(&old, None, settings);
        announce(both, (1, 1), pool);
        let mut cursor = order::Cursor::default();
        for (channel, message) in [("news", "seen"), ("news", "missed"), ("other", "unwanted")] {
            let publication =
                Publication { channel: channel.into(), message: message.into(), ..Publication::default() };
            one.publish_from(Endpoint, publication, settings, |publication| {
                two.publish(publication, settings)
            });
            if message == "seen" {
                cursor.advance(&one.flush_feed(&old, &mut 0).1);
            }
        }
        (0..4 * seconds).for_each(|_| two.tick(pool));
        let new = host_feed(two, 2, &[("news", 1)]);
        assert_eq!(
            two.flush_feed(&new, &mut 0),
            (vec![], vec![]),
            "the cursor must not move before the replay"
        );
        two.start_feed(&new, Some((cursor, true)), settings);
        let mut frames = Bytes::from(new.outbox.take());
        let frame = kvorum_resp::client::Reply::decode_trusted(&mut frames).unwrap();
        assert_eq!(format!("{} {}", frame.element(0).text(), frame.element(2).text()).trim_end(), expected);
        assert_eq!((frames.len(), two.gaps.count()), (0, u64::from(expected == "gap")));
    }
}
