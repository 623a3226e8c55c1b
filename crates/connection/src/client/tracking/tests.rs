//! A leader's table and an endpoint's table, connected by feeds.

use super::wire::Prefixes;
use super::*;
use crate::client::Clients;
use crate::limits::allowance::{Allowance, Shares};
use bytes::Bytes;
use futures::future::BoxFuture;
use kvorum_cluster::ShardId;
use kvorum_endpoint::{ConnectError, LeaderView, LinkStream, Message, PushListener, Router, Transport};
use kvorum_keyspace::lookup;
use kvorum_resp::BufferMeter;
use std::time::Duration;
use tokio::sync::{mpsc, watch};

/// The transport of a router that never gets a view.
struct Offline;

impl Transport for Offline {
    fn connect(&self, _: ShardId, _: &LeaderView) -> BoxFuture<'static, Result<LinkStream, ConnectError>> {
        Box::pin(std::future::pending())
    }

    fn hold_time(&self) -> Duration {
        Duration::ZERO
    }

    fn meter(&self) -> Box<dyn BufferMeter> {
        Arc::new(Allowance::default()).meter()
    }

    fn publish(&self, _: Vec<Message>) {}
}

fn router() -> Router {
    Router::new(Arc::new(Offline), watch::channel(None).1, Arc::default(), Arc::default())
}

#[derive(Default)]
struct Tables {
    leader: Tracking,
    endpoint: Tracking,
    clients: Clients,
}

/// A client with a router and a link of its own.
struct Reader {
    client: Arc<Client>,
    feed: Arc<TrackingFeed>,
}

impl Reader {
    fn author(&self) -> u64 {
        self.feed.author(self.client.id)
    }
}

impl Tables {
    fn reader(&self, wishes: Wishes) -> Reader {
        let client = self.client();
        let feed = TrackingFeed::new(None);
        let prefixes = Prefixes::union([wishes.prefixes.to_vec()].into_iter());
        self.leader.subscribe_feed(&feed, &prefixes.encode()).unwrap();
        self.endpoint.start(&client, wishes).unwrap();
        self.endpoint.follow(&client, &router());
        Reader { client, feed }
    }

    fn dispatch(&self, reader: &Reader, args: Args<'_>) {
        let command = lookup(args[0]).unwrap();
        self.endpoint.runs(&reader.client, command, args, false, 100);
        self.leader.feed_runs(&reader.feed, command, args);
    }

    fn get(&self, reader: &Reader, key: &str) {
        self.dispatch(reader, &[b"GET", key.as_bytes()]);
        reader.client.tracked.settled();
    }

    fn change(&self, event: &'static str, key: &str, author: u64) {
        self.leader.changed(&[Effect { db: 0, event, key: key.into(), author }]);
    }

    /// Delivers the pending push, and returns the invalidated keys; `_` stands for all.
    fn invalidated(&self, Reader { client, feed }: &Reader) -> String {
        self.endpoint.listener_of(client).push(&feed.take().unwrap_or_default());
        let messages = String::from_utf8(client.outbox.take()).unwrap();
        let keys =
            messages.lines().filter(|line| !line.starts_with(['>', '$', '*']) && *line != "invalidate");
        keys.collect::<Vec<_>>().join(" ")
    }

    /// A client of the leader's data port that has read these keys.
    fn direct_reader(&self, wishes: Wishes, keys: &[&[u8]]) -> Arc<Client> {
        let client = self.client();
        self.leader.start(&client, wishes).unwrap();
        for key in keys {
            self.leader.runs(&client, lookup(b"get").unwrap(), &[b"GET", key], false, usize::MAX);
        }
        client.tracked.settled();
        client
    }

    fn client(&self) -> Arc<Client> {
        let address = "127.0.0.1:1".parse().unwrap();
        let client = self.clients.enter(address, address, 3);
        client.set_protocol(Protocol::Resp3);
        client
    }
}

const NULL: &[u8] = b">2\r\n$10\r\ninvalidate\r\n_\r\n";

/// One invalidation for each of these one-letter keys, and the null.
fn named(keys: &str) -> Vec<u8> {
    let message = |key| format!(">2\r\n$10\r\ninvalidate\r\n*1\r\n$1\r\n{key}\r\n");
    [keys.chars().map(message).collect::<String>().as_bytes(), NULL].concat()
}

fn broadcast(prefixes: &[&str]) -> Wishes {
    let prefixes = prefixes.iter().map(|prefix| prefix.as_bytes().to_vec()).collect();
    Wishes { broadcast: true, prefixes, ..Wishes::default() }
}

#[test]
fn a_client_hears_of_a_change_once_and_only_over_its_own_link() {
    let tables = Tables::default();
    let readers = [Wishes::default(), Wishes::default(), broadcast(&["z", "k"])].map(|it| tables.reader(it));
    for reader in &readers {
        tables.get(reader, "key");
    }
    tables.change("set", "other", 0);
    assert!(readers.iter().all(|reader| reader.feed.take().is_none()));
    tables.change("set", "key", 0);
    for reader in &readers {
        assert_eq!(reader.client.outbox.len(), 0);
        assert_eq!(tables.invalidated(reader), "key");
    }
    tables.endpoint.listener_of(&readers[0].client).lost();
    assert_eq!(readers.each_ref().map(|reader| tables.invalidated(reader)), ["_", "", ""]);
    for Reader { client, feed } in &readers {
        tables.endpoint.stop(client);
        tables.leader.remove_feed(feed);
    }
    assert!(tables.endpoint.is_empty() && tables.leader.is_empty());
}

#[test]
fn noloop_hides_neither_expirations_nor_the_same_id_on_another_link() {
    let tables = Tables::default();
    let reader = tables.reader(Wishes { no_loop: true, ..broadcast(&[""]) });
    tables.change("set", "own", reader.author());
    tables.change("expired", "expired", reader.author());
    tables.change("set", "foreign", TrackingFeed::new(None).author(reader.client.id));
    assert_eq!(tables.invalidated(&reader), "expired foreign");
}

#[test]
fn undeclared_reads_of_a_script_are_tracked_even_if_they_race_with_a_write() {
    let tables = Tables::default();
    let reader = tables.reader(Wishes::default());
    tables.dispatch(&reader, &[b"EVAL_RO", b"", b"0"]);
    let seen = tables.leader.changes();
    tables.change("set", "raced", 0);
    for key in [b"raced", b"quiet"] {
        tables.leader.script_runs(reader.author(), lookup(b"get").unwrap(), &[b"GET", key], seen, 100);
    }
    assert_eq!(tables.invalidated(&reader), "raced");
    reader.client.tracked.settled();
    tables.change("set", "quiet", 0);
    assert_eq!(tables.invalidated(&reader), "quiet");
}

#[test]
fn whatever_may_lose_a_change_invalidates_all_keys() {
    let tables = Tables::default();
    let reader = tables.reader(broadcast(&[""]));
    for key in ["a", "b"] {
        tables.change("set", &key.repeat(feed::PENDING_BYTES / 2), 0);
    }
    assert_eq!(tables.invalidated(&reader), "_", "overflow");
    tables.leader.lost();
    assert_eq!(tables.invalidated(&reader), "_", "lost lease");
    tables.endpoint.change_router(&reader.client, &router());
    assert_eq!(tables.invalidated(&reader), "_", "another user");
    for malformed in [&[9][..], &[1, 0], &[1, 0, 0, 0, 0, 255, 255, 255, 255, 1]] {
        tables.endpoint.listener_of(&reader.client).push(malformed);
        assert_eq!(tables.invalidated(&reader), "_", "{malformed:?}");
    }
}

#[test]
fn a_loss_names_each_key_but_a_flush_does_not() {
    type Event = fn(&Tables, &Reader);
    let events: [(Event, &str); 6] = [
        (|tables, _| tables.leader.lost(), "a b _"),
        (|tables, _| tables.change("moved-out", "", 0), "a b _"),
        (|tables, reader| tables.endpoint.listener_of(&reader.client).lost(), "a b _"),
        (|tables, reader| tables.endpoint.change_router(&reader.client, &router()), "a b _"),
        (|tables, _| tables.change("flushdb", "", 0), "_"),
        (|tables, _| tables.change("swapdb", "", 0), "_"),
    ];
    for (number, (event, expected)) in events.into_iter().enumerate() {
        let tables = Tables::default();
        let readers = [tables.reader(Wishes::default()), tables.reader(Wishes::default())];
        tables.get(&readers[0], "a");
        tables.get(&readers[0], "b");
        tables.get(&readers[1], "foreign");
        event(&tables, &readers[0]);
        assert_eq!(tables.invalidated(&readers[0]), expected, "event {number}");
    }
}

#[test]
fn each_name_is_a_message_of_its_own_also_when_redirected() {
    let tables = Tables::default();
    let plain = tables.direct_reader(Wishes::default(), &[b"a", b"b"]);
    let broadcasting = tables.direct_reader(broadcast(&[""]), &[b"a"]);
    let receiver = tables.client();
    let redirect = Some(Receiver::local(&receiver));
    let redirecting = tables.direct_reader(Wishes { redirect, ..Wishes::default() }, &[b"b", b"c"]);
    tables.change("moved-out", "", 0);
    assert_eq!(plain.outbox.take(), named("ab"));
    assert_eq!(broadcasting.outbox.take(), NULL);
    assert_eq!(receiver.outbox.take(), named("bc"));
    assert_eq!(redirecting.outbox.len(), 0);

    deliver_redirected(&receiver, Some(&["a".into(), "b".into()]));
    deliver_redirected(&receiver, None);
    assert_eq!(receiver.outbox.take(), named("ab"), "from another server");
}

#[test]
fn names_that_do_not_fit_leave_the_null_and_the_connection() {
    const KEY_BYTES: usize = 256 << 10;
    let keys: Vec<_> = (0..=OUTBOX_BYTES / KEY_BYTES).map(|number| vec![number as u8; KEY_BYTES]).collect();
    let keys: Vec<_> = keys.iter().map(Vec::as_slice).collect();
    for (client_bytes, expected_bytes) in [(u64::MAX, names::NAME_BYTES), (4 << 20, 2 << 20)] {
        let tables = Tables::default();
        let client = tables.direct_reader(Wishes::default(), &keys);
        let allowance = Arc::new(Allowance::default());
        allowance.set(Shares { connections: 1, client_bytes, spare_bytes: client_bytes, request_bytes: 0 });
        client.outbox.limit(&allowance);
        tables.leader.lost();
        let messages = client.outbox.take();
        assert!(messages.len().abs_diff(expected_bytes) < 2 * KEY_BYTES, "{}", messages.len());
        assert!(messages.ends_with(NULL) && !client.is_killed());
    }
}

#[test]
fn subscriptions_are_validated_and_bounded() {
    let too_many = [vec![1], vec![0; 4 * (PREFIXES + 1)]].concat();
    for request in [&[][..], &[2], &[1, 0, 0, 0, 1], &too_many] {
        assert!(Prefixes::decode(request).is_err());
    }
    let nested = Prefixes::union([vec![b"ab".to_vec()], vec![b"a".to_vec()]].into_iter());
    assert!(nested.matches(b"ac") && !nested.matches(b"b"));
    let large = Prefixes::union(b"ab".iter().map(|&byte| vec![vec![byte; PREFIX_BYTES]]));
    assert!(Prefixes::decode(&large.encode()).unwrap().matches(b"c"));
}

#[tokio::test(start_paused = true)]
async fn a_remote_receiver_gets_its_keys_after_a_failure_and_a_null_after_an_overflow() {
    let (sender, mut requests) = mpsc::unbounded_channel();
    let attempts = AtomicUsize::new(0);
    let receiver = Receiver::remote(7, &Arc::default(), move |keys: Option<Vec<Bytes>>| {
        let arrives = attempts.fetch_add(1, Ordering::Relaxed) > 0;
        sender.send(keys).unwrap();
        std::future::ready(arrives)
    });
    let Place::Remote(remote) = receiver.place.clone() else { panic!("a local receiver") };
    assert!(remote.send(Some(&[b"lost"])));
    assert_eq!(requests.recv().await, Some(Some(vec!["lost".into()])));
    assert!(!remote.send(Some(&[b"next"])), "the redirection is broken");
    assert_eq!(requests.recv().await, Some(Some(vec!["lost".into()])));
    assert_eq!(requests.recv().await, Some(Some(vec!["next".into()])));
    assert!(remote.send(Some(&[&vec![0; redirect::QUEUE_BYTES]])));
    assert_eq!(requests.recv().await, Some(None));

    let tables = Tables::default();
    let wishes = Wishes { redirect: Some(receiver), ..Wishes::default() };
    let client = tables.direct_reader(wishes, &[b"a", b"b", &vec![b'c'; redirect::QUEUE_BYTES]]);
    tables.leader.lost();
    assert_eq!(requests.recv().await, Some(Some(vec!["a".into(), "b".into()])));
    assert_eq!(requests.recv().await, Some(None));
    tables.leader.stop(&client);
    drop(remote);
    assert_eq!(requests.recv().await, None, "the task ends");
}

#[test]
fn prefixes_are_shared_and_found_in_any_order() {
    let address = "127.0.0.1:1".parse().unwrap();
    let port = crate::testing::port();
    let client = port.clients.enter(address, address, 0);
    for prefixes in [&["c", "ab"][..], &["b", "aa"], &[]] {
        port.tracking.start(&client, broadcast(prefixes)).unwrap();
    }
    let wishes = client.tracked.wishes().unwrap();
    assert!(Arc::ptr_eq(&wishes.prefixes, &client.tracked.wishes().unwrap().prefixes));
    for key in ["", "a", "aa", "aaz", "ab1", "ac", "b", "cc", "d"].map(str::as_bytes) {
        assert!(wishes.prefixes_of(key).eq(wishes.prefixes.iter().filter(|prefix| key.starts_with(prefix))));
    }
}

#[test]
fn a_lower_limit_invalidates_the_surplus_without_another_read() {
    let tracking = Tracking::default();
    let address = "127.0.0.1:9".parse().unwrap();
    let client = Clients::default().enter(address, address, 3);
    client.set_protocol(Protocol::Resp3);
    tracking.start(&client, Wishes::default()).unwrap();
    tracking.runs(&client, lookup(b"mget").unwrap(), &[b"mget", b"a", b"b", b"c"], false, 3);
    tracking.shrink(3);
    assert_eq!(client.outbox.len(), 0);
    tracking.shrink(2);
    assert_eq!(client.outbox.take(), b">2\r\n$10\r\ninvalidate\r\n*1\r\n$1\r\na\r\n");
}
