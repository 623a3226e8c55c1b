//! Limits, counters and replies that a proxy's clients get as they would from one Redis.

use std::collections::BTreeSet;

use anyhow::{Context, Result, ensure};
use kvorum_testkit::client::connection::words;
use kvorum_testkit::cluster::info_fields;
use kvorum_testkit::{Cluster, Connection, Proxy, Shape, Value, wait};

use super::super::start;
use super::expect_closed;

/// One server with three shards.
async fn cluster_with_proxy(flags: &[&str]) -> Result<(Cluster, Proxy)> {
    let cluster = start(Shape { servers: 1, ..Shape::default() }, &[]).await?;
    let proxy = Proxy::start(&cluster, flags).await?;
    Ok((cluster, proxy))
}

async fn await_info(client: &mut Connection, expected: &[(&str, &str)]) -> Result<()> {
    wait::until("INFO has the values", async || {
        let fields = info_fields(&client.run("INFO all").await?);
        for (name, value) in expected {
            let found = fields.get(*name).context((*name).to_owned())?;
            ensure!(found == value || found.ends_with(&format!(",{value}")), "{name}:{found}");
        }
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn config_set_reaches_the_clients_unless_the_proxy_has_its_own_limit() -> Result<()> {
    let (_cluster, proxy) = cluster_with_proxy(&["--proto-max-bulk-len=8mb"]).await?;
    let mut admin = proxy.connect().await?;
    let mut subscriber = proxy.connect().await?;
    subscriber.expect("SUBSCRIBE news => subscribe").await?;
    admin
        .expect("CONFIG SET client-output-buffer-limit `pubsub 1kb 0 0` proto-max-bulk-len 1mb => OK")
        .await?;
    assert_eq!(admin.call(&["ECHO", &"x".repeat(2_000_000)]).await?.error(), None);
    ensure!(proxy.log().contains("the proxy has its own"), "{}", proxy.log());
    admin.call(&["PUBLISH", "news", &"x".repeat(100_000)]).await?;
    expect_closed(&mut subscriber).await?;

    admin.hello3().await?;
    admin.expect("CLIENT TRACKING ON; GET a; GET b; GET c => nil").await?;
    let mut observer = proxy.connect().await?;
    await_info(&mut observer, &[("tracking_clients", "1"), ("tracking_total_keys", "3")]).await?;
    observer.expect("CONFIG SET tracking-table-max-keys 1 => OK").await?;
    ensure!(admin.next_reply().await?.contains("invalidate"));
    await_info(&mut observer, &[("tracking_total_keys", "1")]).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn info_counts_each_client_and_each_unblocked_command_once() -> Result<()> {
    let (cluster, proxy) = cluster_with_proxy(&[]).await?;
    let mut admin = proxy.connect().await?;
    let mut subscribers = Vec::new();
    for _ in 0..4 {
        subscribers.push(proxy.connect().await?);
        subscribers.last_mut().context("a subscriber")?.expect("SUBSCRIBE news => subscribe").await?;
    }
    // Through the proxy itself, the counts are current.
    admin.expect("INFO clients => pubsub_clients:4").await?;
    await_info(&mut admin, &[("connected_clients", "5")]).await?;

    for mut worker in [proxy.connect().await?, cluster.connect_endpoint(1).await?] {
        let id = worker.run("CLIENT ID").await?.integer().context("an ID")?;
        for command in ["BLPOP high 0", "BLPOP high default low 0"] {
            admin.expect("CONFIG RESETSTAT => OK").await?;
            worker.send(&words(command)).await?;
            await_info(&mut admin, &[("blocked_clients", "1")]).await?;
            admin.expect(&format!("CLIENT UNBLOCK {id} ERROR => 1")).await?;
            ensure!(worker.next_reply().await?.contains("UNBLOCKED"));
            let failed = ("cmdstat_blpop", "rejected_calls=0,failed_calls=1");
            await_info(&mut admin, &[("blocked_clients", "0"), failed, ("errorstat_UNBLOCKED", "count=1")])
                .await?;
        }
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn transactions_and_diagnostics_answer_like_redis() -> Result<()> {
    let (cluster, proxy) = cluster_with_proxy(&["--endpoint-topology=full"]).await?;
    let mut client = proxy.connect().await?;
    let fill = "for i=1,1000 do redis.call('sadd','{r}s',i) redis.call('hset','{r}h',i,1) redis.call('zadd','{r}z',1,i) redis.call('set','{r}'..i,1) end";
    client.expect(&format!("SELECT 1; EVAL `{fill}` 0 => nil")).await?;
    for draw in ["SRANDMEMBER {r}s", "HRANDFIELD {r}h", "ZRANDMEMBER {r}z 2", "RANDOMKEY"] {
        let commands = ["MULTI", "INCR {r}1"].into_iter().chain([draw; 20]).chain(["EXEC"]);
        let replies = client.pipeline(&Vec::from_iter(commands.map(words))).await?;
        let drawn = replies.last().and_then(Value::items).context("no reply to EXEC")?;
        let distinct = BTreeSet::from_iter(drawn[1..].iter().map(ToString::to_string));
        ensure!(distinct.len() >= 12, "{draw}: {distinct:?}");
    }

    client.expect("SELECT 0; SET a 1; SET b 1; SET c 1 => OK").await?;
    for client in [&mut client, &mut cluster.connect_endpoint(1).await?] {
        client.expect(r#"MEMORY STATS => "keys.count", (integer) 1006,"#).await?;
        client.expect(r#"LATENCY HISTOGRAM set => "set", ["calls", (integer) 3,"#).await?;
    }

    client
        .expect(r"FUNCTION LOAD `#!lua name=l1\nredis.register_function('f',function() end)` => l1")
        .await?;
    let Value::Bulk(dump) = client.run("FUNCTION DUMP").await? else { anyhow::bail!("no dump") };
    let refusal = client.call(&[&b"FUNCTION"[..], b"RESTORE", &dump]).await?;
    assert_eq!(refusal.error(), Some("ERR Library l1 already exists"));

    let mut monitor = proxy.connect().await?;
    monitor.expect("MONITOR => OK").await?;
    client.expect("multi; incr a; Publish news x; eXec => 2").await?;
    for name in ["multi", "incr", "Publish", "eXec"] {
        let line = monitor.next_reply().await?;
        ensure!(line.contains(name), "{name}: {line}");
    }

    // Only this library, and only with the full topology, sees one database.
    let databases = "CLIENT SETINFO lib-name SE.Redis; CONFIG GET databases";
    client.expect(r#"CONFIG GET databases => "16""#).await?;
    client.expect(&format!(r#"{databases} => "1""#)).await?;
    let mut direct = cluster.connect_endpoint(1).await?;
    direct.expect(&format!(r#"{databases} => "16""#)).await?;
    direct.expect(&format!(r#"CONFIG SET endpoint-topology full; {databases} => "1""#)).await
}
