//! Clients that ask for more than the servers have: memory, open files, and room for messages.

use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use kvorum_testkit::client::connection::{Connection, Value, words};
use kvorum_testkit::cluster::{info_fields, succeed};
use kvorum_testkit::os::process::peak_resident_bytes;
use kvorum_testkit::wait::{self, TIMEOUT};
use kvorum_testkit::{Cluster, Shape};

async fn leader(cluster: &Cluster) -> Result<Connection> {
    Ok(Connection::open(&cluster.leader(0).await?).await?)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_smallest_server_bounds_the_data_and_holds_them_after_a_restart() -> Result<()> {
    let mut cluster = Cluster::start(Shape::standalone(3, "quorum-fsync")).await?;
    let small = cluster.server_of(&cluster.leader(0).await?) % 3 + 1;
    let config = cluster.server_dir(small).join("kvorum.toml");
    std::fs::write(&config, format!("server-memory = \"128mb\"\n{}", std::fs::read_to_string(&config)?))?;
    cluster.stop(small).await?;
    cluster.spawn(small)?;
    cluster.caught_up().await?;
    let is_known = async |cluster: &mut Cluster| {
        let replies =
            leader(cluster).await?.pipeline(&["SETBIT probe 820000000 0", "DEL probe"].map(words)).await?;
        ensure!(replies[0].error().is_some_and(|text| text.starts_with("OOM")), "{replies:?}");
        Ok(())
    };
    cluster.wait("the leader knows the limit", is_known).await?;

    // Together they ask for 20 GB.
    let requests = (0..1000).flat_map(|n| [format!("SETBIT {n} 80000000 1"), format!("COPY 0 copy-{n}")]);
    let requests: Vec<_> = requests.map(|line| words(&line)).collect();
    let replies = leader(&cluster).await?.pipeline_within(TIMEOUT, &requests).await?;
    let admitted = replies.iter().filter(|reply| reply.integer().is_some()).count();
    assert_eq!(admitted, 9, "96 MiB are for data, and each value takes a block of 10 MiB");
    assert!(
        replies[admitted..].iter().all(|reply| reply.error().is_some_and(|text| text.starts_with("OOM")))
    );

    cluster.client().call(&["SAVE"]).await.expect_ok();
    cluster.kill_together(&[1, 2, 3])?;
    (1..=3).try_for_each(|number| cluster.spawn(number))?;
    cluster.caught_up().await?;
    for number in cluster.numbers() {
        let keys = cluster.connect(number, 0).await?.call(&["DBSIZE"]).await?;
        assert_eq!(keys, Value::Integer(9), "server {number}");
        let peak = peak_resident_bytes(cluster.pid(number).expect("it runs"))?;
        assert!(peak < 400 << 20, "server {number} took {peak} bytes");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn idle_connections_leave_the_files_that_the_server_needs() -> Result<()> {
    let mut cluster = Cluster::start(Shape { servers: 1, ..Shape::default() }).await?;
    let pid = cluster.pid(1).expect("it runs").to_string();
    succeed(Command::new("prlimit").args(["--nofile=600:600", "--pid", &pid]))?;
    let mut first = cluster.connect(1, 0).await?;
    let is_known = async |_: &mut Cluster| {
        let reply = first.call(&["CONFIG", "SET", "maxclients", "4000000"]).await?;
        let most = reply.error().and_then(|text| text.rsplit(' ').next()?.parse::<u32>().ok());
        ensure!(most.is_some_and(|most| most < 600), "{reply:?}");
        Ok(())
    };
    cluster.wait("the server knows the limit", is_known).await?;
    let (mut idle, mut refused) = (Vec::new(), 0);
    for shard in (0..3).cycle().take(750) {
        let mut connection = cluster.connect(1, shard).await?;
        match connection.call(&["PING"]).await?.error() {
            Some(text) => {
                assert_eq!(text, "ERR max number of clients reached (the limit of open files)");
                refused += 1;
            }
            None => idle.push(connection),
        }
    }
    assert!(idle.len() > 200 && refused > 200, "{} and {refused}", idle.len());
    assert_eq!(first.call(&["SET", "bar", "1"]).await?, Value::ok());
    assert_eq!(first.call_within(TIMEOUT, &["SAVE"]).await?, Value::ok());
    cluster.status()?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_burst_of_messages_reaches_the_subscribers_of_another_server() -> Result<()> {
    const MESSAGES: usize = 30_000;
    let cluster = Cluster::start(Shape::standalone(3, "quorum-fsync")).await?;
    let (mut publisher, mut subscriber) = (cluster.connect(1, 0).await?, cluster.connect(2, 0).await?);
    subscriber.call(&["SUBSCRIBE", "news"]).await?;
    wait::until("the other server knows of the subscriber", async || {
        publisher.call(&["PUBLISH", "news", "first"]).await?;
        subscriber.receive_within(Duration::from_millis(20)).await?.context("no message")
    })
    .await?;
    let reading = tokio::spawn(async move {
        let mut next = 0;
        while next < MESSAGES {
            let message = subscriber.receive_within(TIMEOUT).await?;
            let text = message.and_then(|message| message.items()?[2].text());
            if text.as_deref() != Some("first") {
                ensure!(text == Some(format!("{next:0500}")), "message {next} is missing");
                next += 1;
            }
        }
        Ok(())
    });
    let burst: Vec<_> = (0..MESSAGES).map(|n| words(&format!("PUBLISH news {n:0500}"))).collect();
    publisher.pipeline_within(TIMEOUT, &burst).await?;
    reading.await??;
    assert_eq!(info_fields(&publisher.call(&["INFO", "stats"]).await?)["pubsub_messages_lost"], "0");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_leader_closes_old_connections_and_keeps_the_guards_of_the_former_one() -> Result<()> {
    let mut cluster = Cluster::start(Shape::standalone(3, "quorum-fsync")).await?;
    let before = cluster.leader(0).await?;
    let mut connections = Vec::new();
    for number in cluster.numbers() {
        let mut connection = cluster.connect(number, 0).await?;
        connection.call(&["ROLE"]).await?;
        connections.push(connection);
    }
    cluster.handover(0)?;
    cluster.ready().await?;
    let at = |addr: &str| usize::from(cluster.server_of(addr)) - 1;
    let (old, new) = (at(&before), at(&cluster.leader(0).await?));
    assert!(connections[new].receive_within(TIMEOUT).await.is_err(), "it is closed");
    assert!(connections[3 - old - new].call(&["PING"]).await.is_ok());

    assert_eq!(connections[old].call(&["WATCH", "absent"]).await?, Value::ok());
    leader(&cluster).await?.pipeline(&["SET absent 1", "DEL absent"].map(words)).await?;
    let replies = connections[old].pipeline(&["MULTI", "SET absent 2", "EXEC"].map(words)).await?;
    assert_eq!(replies[2], Value::Null);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn copies_stay_within_their_limit_while_all_keys_change() -> Result<()> {
    const KEYS: usize = 60_000;
    // At this speed, the snapshot would take five minutes.
    let settings =
        ["server-memory = \"48mb\"", "snapshot-bytes-per-second = 50000"].map(str::to_owned).into();
    let cluster = Cluster::start(Shape { settings, ..Shape::standalone(1, "quorum-fsync") }).await?;
    let mut client = leader(&cluster).await?;
    let mut stalled = leader(&cluster).await?;
    let mut peak = 0;
    for letter in ["a", "b"] {
        for first in (0..KEYS).step_by(1000) {
            let set = |n| words(&format!("SET {n} {}", letter.repeat(220)));
            let replies =
                client.pipeline_within(TIMEOUT, &(first..first + 1000).map(set).collect::<Vec<_>>()).await?;
            ensure!(replies.iter().all(|reply| *reply == Value::ok()), "{replies:?}");
            peak = info_fields(&client.call(&["INFO", "memory"]).await?)["server_memory_copies"]
                .parse::<u64>()?
                .max(peak);
        }
        if letter == "a" {
            client.call(&["BGSAVE"]).await?;
            stalled.send(&["SYNC"]).await?;
        }
    }
    assert!(peak <= 5 << 20, "{peak}");

    // A copy for this script would duplicate a third of the segments, so it runs under the lock. INFO is impossible there.
    let script = "for n = 1, 6000 do redis.call('expire', n, 1000) end";
    let reply = client.call_within(TIMEOUT, &["EVAL", &format!("{script} redis.call('info')"), "0"]).await?;
    assert!(reply.error().is_some_and(|text| text.contains("old versions")), "{reply:?}");
    assert_eq!(client.call(&["TTL", "1"]).await?, Value::Integer(-1));
    let reply = client.call_within(TIMEOUT, &["EVAL", &format!("{script} return 1"), "0"]).await?;
    assert_eq!(reply, Value::Integer(1));
    assert!(client.call(&["TTL", "6000"]).await?.integer() > Some(0));
    Ok(())
}

/// At level 3, the leader keeps these commands out of the log, or rewrites them.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn oversized_results_are_rejected_and_a_full_server_feeds_consumers() -> Result<()> {
    let settings = vec!["server-memory = \"128mb\"".to_owned()];
    let cluster = Cluster::start(Shape { settings, ..Shape::standalone(1, "none") }).await?;
    let mut client = cluster.connect(1, 0).await?;
    for batch in 0..80 {
        let members = (0..10_000).map(|n| (batch * 10_000 + n).to_string());
        client
            .call(&Vec::from_iter(["SADD".to_owned(), "ids".to_owned()].into_iter().chain(members)))
            .await?;
    }
    let mut call =
        async |line: &str| client.call_within(wait::TIMEOUT, &Vec::from_iter(line.split(' '))).await;
    // The scratch space and the result would each fit alone.
    let reply = call("ZUNIONSTORE union 2 ids none").await?;
    assert!(reply.error().is_some_and(|error| error.starts_with("OOM")), "{reply}");

    call(r#"JSON.SET doc $ {"a":1,"b":2}"#).await?;
    assert!(call("JSON.CLEAR doc $.a $.b").await?.to_string().contains("wrong number of arguments"));
    assert_eq!(call("JSON.GET doc $.a").await?, Value::bulk("[1]"));

    call("XGROUP CREATE jobs workers 0 MKSTREAM").await?;
    for bytes in [50_000, 1_000] {
        while call(&format!("XADD jobs * f {}", "x".repeat(bytes))).await?.error().is_none() {}
    }
    let reply = call("XREADGROUP GROUP workers one COUNT 100 STREAMS jobs >").await?;
    assert!(reply.items().is_some(), "{reply}");
    let reply = call("XREADGROUP GROUP workers one NOACK STREAMS jobs >").await?;
    let entries = reply.items().and_then(|streams| streams[0].items()?[1].items()).context("entries")?;
    assert!((1..100).contains(&entries.len()), "the reply has {} entries of 50 KB", entries.len());

    let keys = Vec::from_iter((0..30_000).map(|n| n.to_string())).join(" ");
    for line in [format!("BLPOP {keys} 0.01"), format!("XREAD BLOCK 10 STREAMS {keys} {keys}")] {
        let reply = call(&line).await?;
        assert!(reply.error().is_some_and(|error| error.starts_with("OOM")), "{reply}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn info_shows_a_rewrite_until_the_next_snapshot_can_start() -> Result<()> {
    let cluster = Cluster::start(Shape::standalone(1, "quorum-fsync")).await?;
    let mut client = cluster.connect(1, 0).await?;
    client.call(&["DEBUG", "POPULATE", "100000"]).await?;
    assert_eq!(client.call(&["BGREWRITEAOF"]).await?.error(), None);
    let is_done = |info: Value| info.to_string().contains("aof_rewrite_in_progress:0");
    wait::until("the rewrite ends", async || client.call(&["INFO", "persistence"]).await.is_ok_and(is_done))
        .await?;
    assert_eq!(client.call(&["BGSAVE"]).await?.error(), None);
    Ok(())
}
