//! Connections to the endpoint: pipelines, blocking, limits, isolation, and the other ports that use links.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use kvorum_testkit::client::connection::words;
use kvorum_testkit::cluster::NO_CROSS_SLOT;
use kvorum_testkit::cluster::succeed;
use kvorum_testkit::wait::{self, TIMEOUT};
use kvorum_testkit::{Cluster, Connection, Fault, Nemesis, Proxy, Shape, Value};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpStream, UnixStream};

use super::{sharded, standalone, start};

/// Sends inline commands separated by `;`, closes the sending half, and returns all reply lines.
async fn converse(addr: &str, requests: &str) -> Result<String> {
    converse_on(TcpStream::connect(addr).await?, requests).await
}

async fn converse_on(mut stream: TcpStream, requests: &str) -> Result<String> {
    stream.write_all((requests.replace(';', "\r\n") + "\r\n").as_bytes()).await?;
    stream.shutdown().await?;
    let mut replies = Vec::new();
    tokio::time::timeout(TIMEOUT, stream.read_to_end(&mut replies)).await??;
    Ok(String::from_utf8_lossy(&replies).trim_end().replace("\r\n", " "))
}

async fn expect_error(client: &mut Connection, request: &str, class: &str) -> Result<()> {
    let reply = client.run(request).await?;
    ensure!(reply.error().is_some_and(|error| error.starts_with(class)), "{request}: {reply}");
    Ok(())
}

async fn await_blocked(observer: &mut Connection) -> Result<()> {
    let is_blocked =
        async || observer.run("CLIENT LIST").await.is_ok_and(|list| list.to_string().contains("b db="));
    wait::until("a client is blocked", is_blocked).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_connection_keeps_its_state_and_order_across_shards() -> Result<()> {
    let cluster = sharded(&[NO_CROSS_SLOT]).await?;
    // The keys a, b and c belong to different shards.
    for (requests, expected) in [
        ("INCR a;PING;INCR b;PUBLISH room x;INCR c;INCR a", ":1 +PONG :1 :0 :1 :2"),
        ("CLIENT REPLY SKIP;INCR a;INCR b;CLIENT REPLY OFF;INCR c;CLIENT REPLY ON;INCR c", ":2 +OK :3"),
        ("INCR b;MULTI;INCR a;PING;EXEC;INCR b", ":3 +OK +QUEUED +QUEUED *2 :4 +PONG :4"),
        (
            "WATCH a;INCR a;MULTI;INCR a;EXEC;WATCH a;MULTI;INCR a;EXEC",
            "+OK :5 +OK +QUEUED *-1 +OK +OK +QUEUED *1 :6",
        ),
        ("INCR a;QUIT;INCR a", ":7 +OK"),
        ("RPUSH q x;BLPOP q 0;BLPOP q 0;INCR a", ":1 *2 $1 q $1 x"),
        ("RPUSH q y;LPOP q;INCR a;WAIT 2 30000", ":1 $1 y :8 :2"),
    ] {
        assert_eq!(converse(&cluster.leader_port(1), requests).await?, expected, "{requests}");
    }
    let replies = converse(&cluster.leader_port(1), "MULTI;CLIENT LIST;INCR a;EXEC").await?;
    ensure!(replies.contains(" addr=") && replies.ends_with(" :9"), "{replies}");

    let mut client = Connection::over(UnixStream::connect(cluster.unix_socket(2)).await?);
    let requests: Vec<_> = (0..3000).map(|n| words(&format!("INCR counter:{}", n % 10))).collect();
    ensure!(client.pipeline(&requests).await?.into_iter().eq((0..3000).map(|n| Value::Integer(n / 10 + 1))));

    let mut admin = cluster.connect_endpoint(2).await?;
    let id = client.run("CLIENT ID").await?.integer().context("an ID")?;
    client.hello3().await?;
    client.run("SUBSCRIBE room").await?;
    client.send_raw(b"INCR d\r\nPUBLISH room hello\r\nBLPOP q 0\r\n").await?;
    for expected in ["1", "1", "hello"] {
        let reply = client.receive_within(TIMEOUT).await?.context("a message passes a blocked command")?;
        ensure!(reply.to_string().contains(expected), "{reply}");
    }
    await_blocked(&mut admin).await?;
    assert_eq!(admin.run(&format!("CLIENT UNBLOCK {id} ERROR")).await?, Value::Integer(1));
    ensure!(client.receive().await?.error().is_some_and(|error| error.starts_with("UNBLOCKED")));

    attached_clients_keep_their_user(&cluster, &mut admin).await?;
    let file = cluster.dir().join("dump.rdb");
    succeed(cluster.kvorum(&["export", "--from", &cluster.leader_port(1), "--to"]).arg(file))?;
    slow_clients_stall_only_themselves(&cluster, &mut admin).await
}

async fn attached_clients_keep_their_user(cluster: &Cluster, admin: &mut Connection) -> Result<()> {
    admin.run("ACL SETUSER shop on >pw ~shop:* +@read +@scripting").await?;
    let mut shop = cluster.connect(2, 0).await?;
    let requests = ["AUTH shop pw", "KVORUM ATTACH", "EXISTS shop:{a} shop:{b}"].map(words);
    assert_eq!(shop.pipeline(&requests).await?, [Value::ok(), Value::ok(), Value::Integer(0)]);
    expect_error(&mut shop, "MGET shop:1 a", "NOPERM").await?;
    expect_error(&mut shop, "EVAL return 2 test1 test2", "CROSSSLOT").await?;
    admin.run("ACL DELUSER shop").await?;
    ensure!(shop.receive_within(TIMEOUT).await.is_err());
    Ok(())
}

/// `other` is connected to server 2.
async fn slow_clients_stall_only_themselves(cluster: &Cluster, other: &mut Connection) -> Result<()> {
    const READS: usize = 200;
    cluster.transfer(cluster.shard_of_key("large").await?, 1).await?;
    let value = "x".repeat(200_000);
    other.call(&["SET", "large", &value]).await?;
    let mut slow = cluster.connect_endpoint(2).await?;
    slow.send_raw(("GET large\r\n".repeat(READS) + "SET {large}done 1\r\n").as_bytes()).await?;
    ensure!(slow.receive().await? == Value::bulk(&value));
    // Connections take turns among the threads, so some of these share the slow client's link.
    for count in 1..=32 {
        let mut client = cluster.connect_endpoint(2).await?;
        assert_eq!(client.run("INCR {large}n").await?, Value::Integer(count));
    }
    assert_eq!(other.run("EXISTS {large}done").await?, Value::Integer(0));
    for _ in 1..READS {
        ensure!(slow.receive().await? == Value::bulk(&value));
    }
    assert_eq!(slow.receive().await?, Value::ok());

    other.call(&["CONFIG", "SET", "client-output-buffer-limit", "normal 1mb 0 0"]).await?;
    slow.send(&words(&format!("MGET{}", " large".repeat(50)))).await?;
    ensure!(slow.receive_within(TIMEOUT).await.is_err());
    assert_eq!(other.run("EXISTS large").await?, Value::Integer(1));
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_dead_shard_stalls_only_its_clients() -> Result<()> {
    let settings = ["threads = 1", "failover-hold-ms = 60000"].map(str::to_owned).into();
    let shape = Shape { servers: 3, shards: 2, settings, ..Shape::default().with_leader_endpoints() };
    let mut cluster = Cluster::prepare(kvorum_testkit::os::binary::kvorum(), shape)?;
    cluster.spawn_founders().await?;
    let peers = [1, 2, 3].map(|server| cluster.peer_addr(server)).join(",");
    succeed(&mut cluster.kvorum(&[
        "cluster",
        "create",
        "--servers",
        &peers,
        "--shards",
        "2",
        "--replicas",
        "1",
    ]))?;
    let near = cluster.key_on(0, "near").await?;
    let far = cluster.key_on(1, "far").await?;

    // Server 3 has no replica. Its base port acts as the first shard's leader.
    let mut client = cluster.connect_endpoint(3).await?;
    assert_eq!(client.run(&format!("MSET {near} 0 {far} 0")).await?, Value::ok());
    let mut seed = cluster.connect(3, 0).await?;
    assert_eq!(seed.run("CLUSTER SLOTS").await?.items().map(<[Value]>::len), Some(2));
    ensure!(seed.reply_to("INFO cluster").await?.contains("cluster_enabled:1"));
    ensure!(seed.reply_to("HELLO 2").await?.contains("cluster"));
    assert_eq!(seed.run(&format!("INCR {near}")).await?, Value::Integer(1));
    assert_eq!(seed.run("DBSIZE").await?, Value::Integer(1));
    expect_error(&mut seed, &format!("INCR {far}"), "MOVED").await?;

    cluster.kill(2)?;
    let mut held = cluster.connect_endpoint(3).await?;
    held.send(&["INCR", &far]).await?;
    for count in 2..20 {
        assert_eq!(client.run(&format!("INCR {near}")).await?, Value::Integer(count));
    }
    assert_eq!(held.receive_within(Duration::from_millis(200)).await?, None);
    assert_eq!(converse(&cluster.leader_port(3), "PING").await?, "+PONG");
    // A held command is dropped when its client disconnects.
    assert_eq!(converse(&cluster.leader_port(3), &format!("INCR {far}")).await?, "");
    cluster.spawn(2)?;
    assert_eq!(held.receive_within(TIMEOUT).await?, Some(Value::Integer(1)));
    assert_eq!(client.run(&format!("INCR {far}")).await?, Value::Integer(2));

    client.run("CONFIG SET failover-hold-ms 300").await?;
    cluster.kill(1)?;
    cluster.kill(2)?;
    await_failed_health_check(&cluster, 3).await
}

async fn await_failed_health_check(cluster: &Cluster, server: u16) -> Result<()> {
    wait::until("a load balancer's health check fails", async || {
        expect_error(&mut cluster.connect_endpoint(server).await?, "PING", "CLUSTERDOWN").await
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn standalone_clients_continue_after_a_leader_transfer() -> Result<()> {
    let mut cluster = standalone(&[]).await?;
    let former = cluster.leader_of(0).await?;
    let next = cluster.follower_of(0).await?;
    pipelined_watches_need_no_round_trip(&cluster, former, next).await?;
    let mut client = cluster.connect_endpoint(former).await?;
    client.pipeline(&["SELECT 2", "WATCH n", "MULTI", "INCR n"].map(words)).await?;
    let mut blocked = cluster.connect(former, 0).await?;
    blocked.send(&words("XREAD BLOCK 0 STREAMS never $")).await?;
    let mut worker = cluster.connect(former, 0).await?;
    await_blocked(&mut worker).await?;
    // With an incomplete request, the worker is not idle.
    worker.send_raw(b"RPUSH jobs").await?;
    let mut tracker = cluster.connect(former, 0).await?;
    tracker.hello3().await?;
    tracker.run("CLIENT TRACKING ON").await?;
    tracker.send_raw(b"GET").await?;
    cluster.transfer(0, next).await?;

    assert_eq!(client.run("EXEC").await?, Value::Array(vec![Value::Integer(1)]));
    let reply = blocked.receive_within(TIMEOUT).await?.context("XREAD is still blocked")?;
    ensure!(reply.error().is_some_and(|error| error.starts_with("READONLY")), "{reply}");
    ensure!(blocked.run("PING").await.is_err());
    assert_eq!(worker.ask_within(TIMEOUT, b" one\r\n").await?, Value::Integer(1));
    let replies = worker
        .pipeline(&["WAIT 2 0", "BLPOP jobs 0", "MULTI", "INCR m", "ECHO x", "EXEC"].map(words))
        .await?;
    assert_eq!(
        replies[..2],
        [Value::Integer(2), Value::Array(vec![Value::bulk("jobs"), Value::bulk("one")])]
    );
    assert_eq!(replies[5], Value::Array(vec![Value::Integer(1), Value::bulk("x")]));

    // A forwarded write invalidates its keys in advance, even if it changes nothing.
    tracker.send_raw(b" cached\r\nDEL cached\r\n").await?;
    while !tracker.receive().await?.to_string().contains("cached") {}

    let file = cluster.dir().join("dump.rdb");
    succeed(cluster.kvorum(&["export", "--from", &cluster.leader_port(former), "--to"]).arg(&file))?;
    client.run("FLUSHALL").await?;
    succeed(cluster.kvorum(&["import", "--to", &cluster.leader_port(former), "--from"]).arg(&file))?;
    let itself = format!("redis://{}", cluster.leader_port(next));
    let import = succeed(&mut cluster.kvorum(&[
        "import",
        "--flush",
        "--to",
        &cluster.leader_port(former),
        "--from",
        &itself,
    ]));
    ensure!(import.as_ref().is_err_and(|error| format!("{error:#}").contains("is the target")), "{import:?}");
    assert_eq!(client.run("GET n").await?, Value::bulk("1"));

    client.run("CONFIG SET failover-hold-ms 300").await?;
    cluster.inflict(&Fault::Cut(vec![(former, next), (next, former)]))?;
    expect_error(&mut client, "GET n", "CLUSTERDOWN").await?;
    await_failed_health_check(&cluster, former).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_transaction_changes_its_connection_only_if_it_runs() -> Result<()> {
    const EXCHANGES: [(&str, &str); 7] = [
        ("WATCH k;SET k v;MULTI;HELLO 3;SELECT 1;SUBSCRIBE a;EXEC;MGET k none", "+QUEUED *-1 *2 $1 v $-1"),
        ("MULTI;GET none;HELLO 3;GET none;SET k v;EXEC", "*4 $-1 %7 … *0 _ +OK"),
        ("SUBSCRIBE a;WATCH k;SET k v;MULTI;UNSUBSCRIBE;EXEC;PUBSUB NUMSUB a", "+QUEUED _ *2 $1 a :1"),
        ("WATCH k;MULTI;UNSUBSCRIBE a b;DEL k;EXEC;PUBSUB NUMSUB a", "*2 >3 … a :0 >3 … b :0 :1 *2 $1 a :0"),
        ("MULTI;GET none;HELLO 2;GET none;EXEC", "*3 _ *14 … *0 $-1"),
        ("MULTI;EVAL return 0;HELLO 3;EVAL return 0;SET k v;EXEC", "*4 $-1 %7 … *0 _ +OK"),
        ("MULTI;BGSAVE SCHEDULE;DEL k;EXEC", "*2 +Background saving scheduled :1"),
    ];
    let cluster = standalone(&[]).await?;
    let proxy = Proxy::start(&cluster, &[]).await?;
    let next = cluster.follower_of(0).await?;
    let mut forwarded = TcpStream::connect(cluster.leader(0).await?).await?;
    // With an incomplete request, the client is not idle.
    forwarded.write_all(b"PING\r\n ").await?;
    forwarded.read_u8().await?;
    cluster.transfer(0, next).await?;

    let requests = EXCHANGES.map(|(requests, _)| requests).join(";");
    let mut conversations = vec![converse_on(forwarded, &requests).await?];
    for addr in [cluster.leader(0).await?, cluster.leader_port(next), proxy.addr()] {
        conversations.push(converse(&addr, &requests).await?);
    }
    for (index, replies) in conversations.iter().enumerate() {
        let mut rest = replies.as_str();
        for expected in EXCHANGES.iter().flat_map(|(_, expected)| expected.split(" … ")) {
            rest = rest.split_once(expected).with_context(|| format!("{index}: no {expected} in {rest}"))?.1;
        }
    }
    Ok(())
}

async fn pipelined_watches_need_no_round_trip(cluster: &Cluster, leader: u16, follower: u16) -> Result<()> {
    let endpoint = cluster.leader_port(follower);
    for (requests, expected) in [
        ("WATCH w;PING;WATCH v;MULTI;INCR w;EXEC", "+OK +PONG +OK +OK +QUEUED *1 :1"),
        (
            "INCR w;PING;WATCH w;MULTI;INCR w;EXEC;WATCH w;MULTI;INCR w;EXEC",
            ":2 +PONG +OK +OK +QUEUED *1 :3 +OK +OK +QUEUED *1 :4",
        ),
        ("WATCH w;PING;UNWATCH;BLPOP never 0", "+OK +PONG +OK"),
    ] {
        assert_eq!(converse(&endpoint, requests).await?, expected, "{requests}");
    }
    let stats = cluster.connect(leader, 0).await?.run("INFO commandstats").await?;
    ensure!(!stats.text().context("INFO is a text")?.contains("cmdstat_watch"), "{stats}");
    let conflict = converse(&endpoint, "WATCH w;INCR w;WATCH w;MULTI;INCR w;EXEC").await?;
    assert_eq!(conflict, "+OK :5 +OK +OK +QUEUED *-1");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clients_can_connect_before_the_cluster_exists() -> Result<()> {
    let shape = Shape::standalone(1, "quorum-memory").with_leader_endpoints();
    let mut cluster = Cluster::prepare(kvorum_testkit::os::binary::kvorum(), shape)?;
    cluster.spawn_founders().await?;
    let mut early =
        wait::until("the endpoint listens", async || cluster.connect_endpoint(1).await.ok()).await?;
    let replies = converse(&cluster.leader_port(1), "CONFIG SET failover-hold-ms 50;SELECT 1;INCR n").await?;
    assert_eq!(replies, "+OK -CLUSTERDOWN The cluster is down");
    early.run("CONFIG SET failover-hold-ms 60000").await?;
    early.send(&words("SELECT 1")).await?;
    succeed(&mut cluster.create())?;
    assert_eq!(early.receive().await?, Value::ok());
    assert_eq!(early.run("MSETNX a 1 b 1").await?, Value::Integer(1));

    early.run("CONFIG SET maxclients 1 timeout 1").await?;
    let refusal = cluster.connect_endpoint(1).await?.receive().await?;
    ensure!(refusal.error().is_some_and(|error| error.contains("max number of clients")), "{refusal}");
    ensure!(early.receive_within(TIMEOUT).await.is_err(), "idle clients are disconnected");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn messages_between_writes_cost_no_log_entries() -> Result<()> {
    const PAIRS: u64 = 200;
    let cluster = start(Shape::standalone(1, "quorum-memory"), &[]).await?;
    let proxy = Proxy::start(&cluster, &[]).await?;
    let mut subscriber = cluster.connect_endpoint(1).await?;
    subscriber.run("SUBSCRIBE room").await?;
    let mut leader = cluster.connect(1, 0).await?;
    let mut log_index = async || -> Result<u64> {
        let info = leader.run("INFO replication").await?;
        let text = info.text().context("INFO is a text")?;
        Ok(text
            .lines()
            .find_map(|line| line.strip_prefix("master_repl_offset:"))
            .context("no offset")?
            .parse()?)
    };
    for addr in [cluster.leader_port(1), proxy.addr()] {
        let requests: Vec<_> =
            (1..=PAIRS).map(|n| format!("INCR {addr};PUBLISH room {n};SELECT 0")).collect();
        let expected: Vec<_> = (1..=PAIRS).map(|n| format!(":{n} :1 +OK")).collect();
        let before = log_index().await?;
        assert_eq!(converse(&addr, &requests.join(";")).await?, expected.join(" "));
        let entries = log_index().await? - before;
        ensure!(entries < PAIRS / 2, "{entries} entries");
        for n in 1..=PAIRS {
            let message = vec![Value::bulk("message"), Value::bulk("room"), Value::bulk(n.to_string())];
            assert_eq!(subscriber.receive_within(TIMEOUT).await?, Some(Value::Array(message)));
        }
        let muted = "GET none;PUBLISH hall x;CLIENT REPLY SKIP;PUBLISH hall y;ECHO z";
        assert_eq!(converse(&addr, muted).await?, "$-1 :0 $1 z");
    }
    Ok(())
}
