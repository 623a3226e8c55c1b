//! Messages and notifications arrive exactly once while a server fails, and a proxy's subscribers share a connection.

use anyhow::{Context, Result, ensure};
use kvorum_testkit::client::connection::words;
use kvorum_testkit::cluster::info_fields;
use kvorum_testkit::wait::{self, TIMEOUT};
use kvorum_testkit::{Cluster, Connection, Fault, Nemesis, Network, Proxy, Shape, Value};

use super::super::{standalone, start};
use super::{
    HOLD, KEEPS_SUBSCRIBERS, SERVER_KEEPS_SUBSCRIBERS, await_http, expect_closed, home_server, log_in,
};

const NOTIFY: &str = "notify-keyspace-events = 'Ex'";
const EXPIRED: &str = "__keyevent@0__:expired";
const PUBLISH: &str = "redis.call('set',KEYS[1],1)return(redis.call('publish',ARGV[1],ARGV[2]))";

async fn subscribe(mut connection: Connection, channel: &str) -> Result<Connection> {
    connection.expect(&format!("SUBSCRIBE {channel} => subscribe")).await?;
    Ok(connection)
}

/// The texts of the next messages.
async fn receive(subscriber: &mut Connection, count: usize) -> Result<Vec<String>> {
    let mut texts = Vec::new();
    while texts.len() < count {
        let message = subscriber.receive_within(TIMEOUT).await?;
        let text = message.as_ref().and_then(|message| message.items()?.last()?.text());
        texts.push(text.with_context(|| format!("{} of {count} arrived: {texts:?}", texts.len()))?);
    }
    Ok(texts)
}

/// A client above its output limit still gets what its socket takes.
async fn read_until_closed(connection: &mut Connection) -> Result<()> {
    while connection.receive_within(TIMEOUT).await.is_ok_and(|reply| reply.is_some()) {}
    expect_closed(connection).await
}

/// A client that publishes consecutive numbers in every way, and lets keys expire.
struct Publisher {
    name: &'static str,
    connection: Connection,
    messages: Vec<String>,
    keys: Vec<String>,
}

impl Publisher {
    fn new(name: &'static str, connection: Connection) -> Publisher {
        Publisher { name, connection, messages: Vec::new(), keys: Vec::new() }
    }

    fn next_message(&mut self) -> String {
        self.messages.push(self.messages.len().to_string());
        format!("{} {}", self.name, self.messages.len() - 1)
    }

    /// Returns the numbers of receivers.
    async fn publish(&mut self, round: usize) -> Result<Vec<i64>> {
        let key = format!("{}:{round}:{}", self.name, self.keys.len());
        let pipeline = [
            format!("PUBLISH {}", self.next_message()),
            format!("SET {key} 1 PX {}", 1 + self.keys.len() % 20 * 50),
            format!("EVAL {PUBLISH} 1 {key}:script {}", self.next_message()),
            "MULTI".to_owned(),
            format!("INCR {key}:count"),
            format!("PUBLISH {}", self.next_message()),
            "EXEC".to_owned(),
        ];
        self.keys.push(key);
        let replies = self.connection.pipeline_within(TIMEOUT, &pipeline.map(|line| words(&line))).await?;
        ensure!(replies.iter().all(|reply| reply.error().is_none()), "{replies:?}");
        let in_transaction = replies[6].items().and_then(<[Value]>::last);
        Ok([replies.first(), replies.get(2), in_transaction]
            .into_iter()
            .flatten()
            .filter_map(Value::integer)
            .collect())
    }
}

/// Fails the server that carries the proxy's messages, once in each way.
async fn check_faults(mut cluster: Cluster, faults: &[fn(&Cluster, u16) -> Fault]) -> Result<()> {
    let proxy = Proxy::start(&cluster, &[HOLD]).await?;
    let mut admin = proxy.connect().await?;
    for (round, fault) in faults.iter().enumerate() {
        let victim = home_server(&cluster, &mut admin).await?;
        let survivor = cluster.numbers().rfind(|number| *number != victim).context("no other server")?;
        let mut publishers = [
            Publisher::new("proxied", proxy.connect().await?),
            Publisher::new("direct", cluster.connect_endpoint(survivor).await?),
        ];
        let mut subscribers = Vec::new();
        for channel in ["proxied", "direct", EXPIRED] {
            for connection in
                [proxy.connect().await?, proxy.connect().await?, cluster.connect_endpoint(survivor).await?]
            {
                subscribers.push((channel, subscribe(connection, channel).await?));
            }
        }
        for step in 0..40 {
            if step == 20 {
                cluster.inflict(&fault(&cluster, victim))?;
            }
            let [proxied, direct] = &mut publishers;
            let (through_proxy, at_endpoint) =
                tokio::try_join!(proxied.publish(round), direct.publish(round))?;
            assert_eq!(
                [through_proxy, at_endpoint],
                [[3; 3]; 2],
                "the receivers in round {round}, step {step}"
            );
        }
        let mut keys: Vec<String> = publishers.iter().flat_map(|publisher| publisher.keys.clone()).collect();
        keys.sort();
        for (channel, subscriber) in &mut subscribers {
            let publisher = publishers.iter().find(|publisher| publisher.name == *channel);
            let expected = publisher.map_or(&keys, |publisher| &publisher.messages);
            let mut received = receive(subscriber, expected.len())
                .await
                .with_context(|| format!("{channel} in round {round}"))?;
            if publisher.is_none() {
                received.sort();
            }
            assert_eq!(&received, expected, "{channel} in round {round}");
        }
        // The failed server now sends what it still had.
        cluster.heal()?;
        cluster.ready().await?;
        cluster.caught_up().await?;
        let mut returned = cluster.connect_endpoint(victim).await?;
        for (channel, _) in subscribers.iter().step_by(3) {
            returned.run(&format!("PUBLISH {channel} end")).await?;
        }
        for (channel, subscriber) in &mut subscribers {
            assert_eq!(receive(subscriber, 1).await?, ["end"], "{channel} in round {round}");
            subscriber.expect("UNSUBSCRIBE => (integer) 0").await?;
        }
    }
    await_http(&proxy, "/metrics", 200, "kvorum_message_gaps_total 0").await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn messages_and_notifications_survive_each_fault_of_a_server() -> Result<()> {
    let cluster = start(Shape { network: Network::Proxied, ..Shape::default() }, &[NOTIFY]).await?;
    let faults: [fn(&Cluster, u16) -> Fault; 4] = [
        |_, victim| Fault::Freeze(victim),
        |cluster, victim| Fault::split(cluster.map(), &[victim]),
        |_, victim| Fault::Kill(victim),
        |_, victim| Fault::Stop(victim),
    ];
    check_faults(cluster, &faults).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_leader_sends_the_notifications_that_the_old_one_could_not() -> Result<()> {
    let mut cluster = standalone(&["notify-keyspace-events = 'E$'"]).await?;
    let leader = cluster.server_of(&cluster.leader(0).await?);
    let listener = leader % 3 + 1;
    let mut subscriber = subscribe(cluster.connect_endpoint(listener).await?, "__keyevent@0__:set").await?;
    let mut writer = cluster.connect_endpoint(leader).await?;
    writer.expect("SET before 1 => OK").await?;
    assert_eq!(receive(&mut subscriber, 1).await?, ["before"]);
    cluster.inflict(&Fault::Cut(vec![(leader, listener)]))?;
    writer.expect("SET first 1 => OK\nSET second 1 => OK").await?;
    cluster.kill(leader)?;
    cluster.connect_endpoint(listener).await?.expect("SET after 1 => OK").await?;
    assert_eq!(receive(&mut subscriber, 3).await?, ["first", "second", "after"]);
    Ok(())
}

/// The calls of a command on one server's endpoint and its leaders.
/// Otherwise the feed's next host could take the difference between their positions for missed notifications.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_cursor_of_a_feed_follows_the_shards_that_its_host_leads() -> Result<()> {
    let cluster = start(Shape::standalone(1, "quorum-fsync"), &[NOTIFY]).await?;
    let mut writer = cluster.connect_endpoint(1).await?;
    let mut feed = cluster.connect(1, 0).await?;
    let opening = "KVORUM ATTACH => OK
                   KVORUM FEED OPEN token 1 => OK
                   KVORUM FEED START => cursor";
    feed.expect(opening).await?;
    wait::until("the cursor advances without a notification", async || {
        writer.expect("SET key 1 => OK").await?;
        let reply = feed.run("KVORUM FEED COUNT").await?;
        ensure!(
            matches!(reply.items(), Some([_, Value::Bulk(progress), _]) if !progress.is_empty()),
            "{reply}"
        );
        Ok(())
    })
    .await
}

async fn calls(endpoint: &mut Connection, command: &str) -> Result<u64> {
    let fields = info_fields(&endpoint.run("INFO commandstats").await?);
    let line = fields.get(&format!("cmdstat_{command}")).with_context(|| format!("{fields:?}"))?;
    Ok(line.trim_start_matches("calls=").split(',').next().unwrap_or_default().parse()?)
}

/// A subscription to names that sort before any word. Each takes a server about 260 bytes.
fn subscribe_to(names: usize) -> Vec<String> {
    ["SUBSCRIBE".to_owned()].into_iter().chain((0..names).map(|number| number.to_string())).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn subscribers_share_a_connection_and_do_not_wait_for_each_other() -> Result<()> {
    let cluster = standalone(&[]).await?;
    let proxy = Proxy::start(&cluster, &[HOLD, "--client-output-buffer-limit=pubsub 1mb 0 0"]).await?;
    let mut endpoint = cluster.connect_endpoint(1).await?;
    let mut subscribers = Vec::new();
    for _ in 0..100 {
        subscribers.push(subscribe(proxy.connect().await?, "news").await?);
    }
    endpoint.expect("PUBLISH news hello => (integer) 100\nPUBSUB NUMSUB news => (integer) 100").await?;
    for subscriber in &mut subscribers {
        assert_eq!(receive(subscriber, 1).await?, ["hello"]);
    }
    let connections = endpoint.run("CLIENT LIST TYPE proxy").await?.text().context("no list")?;
    ensure!((1..=10).contains(&connections.lines().count()), "{connections}");
    let feed = connections.lines().find(|line| line.contains(" sub=1 ")).context("no feed")?;
    ensure!(feed.contains("flags=Pe ") || feed.contains("flags=Pbe "), "it must not be evicted: {feed}");
    subscribers.clear();
    wait::until("they have left", async || endpoint.expect("PUBSUB NUMSUB news => (integer) 0").await)
        .await?;

    let before = calls(&mut endpoint, "kvorum|feed").await?;
    let mut client = proxy.connect().await?;
    for (command, count) in [("SUBSCRIBE", 1), ("UNSUBSCRIBE", 0)] {
        let pipeline: Vec<_> = (0..1000).map(|n| words(&format!("{command} room:{n}"))).collect();
        client.pipeline(&pipeline).await?;
        endpoint.expect(&format!("PUBSUB NUMSUB room:999 => (integer) {count}")).await?;
    }
    let requests = calls(&mut endpoint, "kvorum|feed").await? - before;
    ensure!(requests < 500, "2,000 changes took {requests} requests");

    let mut slow = subscribe(proxy.connect().await?, "bulk").await?;
    let mut fast = subscribe(client, "bulk").await?;
    let text = "x".repeat(100_000);
    while endpoint.call(&["PUBLISH", "bulk", &text]).await? == Value::Integer(2) {
        assert_eq!(receive(&mut fast, 1).await?, [text.as_str()]);
    }
    assert_eq!(receive(&mut fast, 1).await?, [text.as_str()]);
    read_until_closed(&mut slow).await?;
    await_http(&proxy, "/metrics", 200, "kvorum_message_gaps_total 0").await
}

/// It has one server. On a busy machine these requests stall a server for seconds, so the proxy would move to
/// another one, which reports a gap instead of the large message.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn oversized_messages_and_names_disconnect_only_their_subscribers() -> Result<()> {
    let cluster = start(Shape::standalone(1, "quorum-fsync"), &[]).await?;
    let proxy = Proxy::start(&cluster, &[HOLD, "--client-output-buffer-limit=pubsub 1mb 0 0"]).await?;
    let mut endpoint = cluster.connect_endpoint(1).await?;
    let mut bystander = subscribe(proxy.connect().await?, "news").await?;
    let mut flooded = subscribe(proxy.connect().await?, "bulk").await?;
    // A message that is too large for any subscriber costs only those of its channel.
    endpoint.call_within(TIMEOUT, &["PUBLISH", "bulk", &"x".repeat(65 << 20)]).await?;
    expect_closed(&mut flooded).await?;
    // So does a name that is too long for the server.
    endpoint.expect("CONFIG SET proto-max-bulk-len 1mb => OK").await?;
    let mut greedy = proxy.connect().await?;
    greedy.send(&["SUBSCRIBE", &"x".repeat(2 << 20)]).await?;
    read_until_closed(&mut greedy).await?;
    // And so do names that would use up the server's memory for clients.
    endpoint.expect("CONFIG SET maxmemory-clients 8mb => OK").await?;
    let mut greedy = proxy.connect().await?;
    greedy.send(&subscribe_to(17_000)).await?;
    expect_closed(&mut greedy).await?;
    endpoint.expect("PUBLISH news again => (integer) 1").await?;
    assert_eq!(receive(&mut bystander, 1).await?, ["again"]);
    await_http(&proxy, "/metrics", 200, "kvorum_message_gaps_total 0").await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_reconnecting_feed_restores_its_names_before_it_adds_new_ones() -> Result<()> {
    let mut cluster = start(
        Shape::standalone(1, "quorum-fsync"),
        &["maxmemory-clients = '256kb'", SERVER_KEEPS_SUBSCRIBERS],
    )
    .await?;
    let proxy = Proxy::start(&cluster, &["--failover-hold-ms=2000", KEEPS_SUBSCRIBERS]).await?;
    let mut old = subscribe(proxy.connect().await?, "news").await?;
    let leaving = subscribe(proxy.connect().await?, "news").await?;
    let mut greedy = subscribe(proxy.connect().await?, "other").await?;
    cluster.inflict(&Fault::Kill(1))?;
    // A changed count does not make a name new.
    drop(leaving);
    // After the hold time, the proxy confirms UNSUBSCRIBE and the rest of its pipeline without a server.
    let pipeline = [words("UNSUBSCRIBE other"), words(&subscribe_to(550).join(" "))];
    let replies = greedy.pipeline_within(TIMEOUT, &pipeline).await?;
    ensure!(replies.iter().all(|reply| reply.error().is_none()), "{replies:?}");
    cluster.heal()?;
    read_until_closed(&mut greedy).await?;
    let mut endpoint = cluster.connect_endpoint(1).await?;
    wait::until("the feed is back", async || {
        endpoint.expect("PUBSUB NUMSUB 0 => (integer) 0\nPUBSUB NUMSUB news => (integer) 1").await
    })
    .await?;
    endpoint.expect("PUBLISH news again => (integer) 1").await?;
    assert_eq!(receive(&mut old, 1).await?, ["again"]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_user_without_a_valid_password_gets_the_connection_of_its_subscriptions_back() -> Result<()> {
    let cluster = standalone(&[]).await?;
    let mut admin = cluster.connect_endpoint(1).await?;
    admin.expect("ACL SETUSER app on >old ~* &* +@all => OK").await?;
    let proxy = Proxy::start(&cluster, &[HOLD]).await?;
    let mut client = log_in(&proxy, "app old").await?;
    client.expect("PUBSUB NUMPAT => 0\nACL SETUSER app >new <old => OK").await?;
    for _ in 0..3 {
        let script = "SUBSCRIBE news => (integer) 1
                      UNSUBSCRIBE => (integer) 0
                      PUBSUB NUMSUB news => (integer) 0";
        client.expect(script).await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_gap_is_counted_and_disconnects_by_default() -> Result<()> {
    let mut cluster = start(Shape::standalone(1, "quorum-fsync"), &[SERVER_KEEPS_SUBSCRIBERS]).await?;
    let lenient = Proxy::start(&cluster, &[HOLD, KEEPS_SUBSCRIBERS]).await?;
    let strict = Proxy::start(&cluster, &[HOLD]).await?;
    let mut kept = subscribe(lenient.connect().await?, "news").await?;
    let mut closed = subscribe(strict.connect().await?, "news").await?;
    cluster.inflict(&Fault::Kill(1))?;
    cluster.heal()?;
    expect_closed(&mut closed).await?;
    await_http(&lenient, "/metrics", 200, "kvorum_message_gaps_total 1").await?;
    ensure!(lenient.log().contains("subscribers may have missed"), "{}", lenient.log());
    cluster.ready().await?;
    let mut endpoint = cluster.connect_endpoint(1).await?;
    endpoint.expect("PUBLISH news again => (integer)\nINFO stats => kvorum_message_gaps:2").await?;
    assert_eq!(receive(&mut kept, 1).await?, ["again"]);

    // A proxy that skips a number has given up a message. The server's setting covers the clients of proxies, too.
    endpoint.expect("CONFIG SET pubsub-disconnect-on-gap yes => OK").await?;
    let mut direct = subscribe(endpoint, "news").await?;
    let script = "KVORUM ATTACH => OK
                  KVORUM PUBLISHER token 0 => OK
                  PUBLISH other 0 => (integer) 0
                  KVORUM PUBLISHER token 2 => OK
                  PUBLISH other 2 => (integer) 0";
    cluster.connect(1, 0).await?.expect(script).await?;
    expect_closed(&mut direct).await?;
    expect_closed(&mut kept).await
}
