//! A connection's commands take effect in order across shards. In a new cluster, the keys `b`, `c` and `a` are on shards
//! 0, 1 and 2.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use kvorum_testkit::client::connection::words;
use kvorum_testkit::wait::{self, TIMEOUT};
use kvorum_testkit::{Cluster, Connection, Proxy, Shape, Value};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use super::start;

async fn three_shards(settings: &[&str]) -> Result<Cluster> {
    start(Shape { servers: 1, durability: "none", ..Shape::default() }, settings).await
}

async fn pipeline(client: &mut Connection, commands: &[impl AsRef<str>]) -> Result<Vec<Value>> {
    let requests: Vec<_> = commands.iter().map(|command| words(command.as_ref())).collect();
    Ok(client.pipeline_within(TIMEOUT, &requests).await?)
}

fn numbers(values: &[Value]) -> Vec<u64> {
    values.iter().map(|value| value.text().and_then(|text| text.parse().ok()).unwrap_or(0)).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn readers_see_pipelines_in_order_and_msets_whole() -> Result<()> {
    const ROUNDS: u64 = 150;
    let cluster = three_shards(&[]).await?;
    // The Compose file of version 0.4 passes this value.
    let proxy = Proxy::start(&cluster, &["--endpoint-order=signals"]).await?;
    let mut writer = proxy.connect().await?;
    let mut reader = cluster.connect_endpoint(1).await?;
    let mut neighbour = cluster.connect_endpoint(1).await?;
    let write = async {
        for n in 1..=ROUNDS {
            let sets = ["a", "b", "c"].map(|key| format!("SET {key} {n}"));
            pipeline(&mut writer, &sets).await?;
            writer.run(&format!("MSET {{a}}m {n} {{b}}m {n} {{c}}m {n}")).await?;
        }
        anyhow::Ok(())
    };
    let read = async {
        loop {
            let seen = numbers(&pipeline(&mut reader, &["GET c", "GET b", "GET a"]).await?);
            ensure!(seen.is_sorted(), "a write has overtaken an earlier one: {seen:?}");
            let reply = reader.run("MGET {a}m {b}m {c}m").await?;
            let seen = numbers(reply.items().context("no array")?);
            ensure!(seen == [seen[0]; 3], "an MSET is torn: {seen:?}");
            if seen[0] == ROUNDS {
                return Ok(());
            }
        }
    };
    // A slow shard lets the commands for the others run ahead, unless something orders them.
    let delay = async {
        for _ in 0..20 {
            neighbour
                .call_within(
                    TIMEOUT,
                    &["EVAL", "redis.call('incr', KEYS[1]) for i = 1, 50000 do end", "1", "{a}n"],
                )
                .await?;
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        anyhow::Ok(())
    };
    tokio::try_join!(write, read, delay).map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn flushes_and_counts_see_msets_whole() -> Result<()> {
    let cluster = three_shards(&[]).await?;
    let proxy = Proxy::start(&cluster, &[]).await?;
    let mut writer = proxy.connect().await?;
    let mut client = cluster.connect_endpoint(1).await?;
    let write = async {
        for n in 0.. {
            writer.run(&format!("MSET {{a}}{n} 1 {{b}}{n} 1 {{c}}{n} 1")).await?;
        }
        Ok(())
    };
    let flush = async {
        for flush in ["FLUSHALL", "FLUSHDB"].repeat(15) {
            client.expect(&format!("{flush} => OK")).await?;
            for _ in 0..2 {
                let size = client.run("DBSIZE").await?;
                ensure!(matches!(size, Value::Integer(keys) if keys % 3 == 0), "after {flush}: {size:?}");
            }
        }
        Ok(())
    };
    tokio::select! {
        ended = write => ended,
        ended = flush => ended,
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn all_shards_change_a_library_at_one_moment() -> Result<()> {
    let cluster = three_shards(&[]).await?;
    let load = async |client: &mut Connection, version: usize| {
        let source =
            format!("#!lua name=lib\nredis.register_function('version', function() return {version} end)");
        let reply = client.call_within(TIMEOUT, &["FUNCTION", "LOAD", "REPLACE", &source]).await?;
        ensure!(reply.error().is_none(), "{reply:?}");
        Ok(())
    };
    let mut first = cluster.connect_endpoint(1).await?;
    let proxy = Proxy::start(&cluster, &[]).await?;
    let mut second = proxy.connect().await?;
    for round in 0..25 {
        tokio::try_join!(load(&mut first, 2 * round), load(&mut second, 2 * round + 1))?;
        let versions =
            pipeline(&mut first, &["a", "b", "c"].map(|key| format!("FCALL version 1 {key}"))).await?;
        ensure!(versions.iter().all(|version| *version == versions[0]), "round {round}: {versions:?}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_trusted_script_that_leaves_its_slots_in_a_round_changes_nothing() -> Result<()> {
    const SCRIPT: &str = "redis.call('incr',KEYS[1])return(redis.call('incr',ARGV[1]))";
    let cluster = three_shards(&[]).await?;
    let mut client = cluster.connect_endpoint(1).await?;
    client.run("MSET a 0 b 0 c 0").await?;
    for _ in 0..16 {
        client.run(&format!("EVAL {SCRIPT} 1 {{c}}n {{c}}n")).await?;
    }
    let strays = ["INCR a".to_owned(), format!("EVAL {SCRIPT} 1 c d"), "INCR b".to_owned()];
    let replies = pipeline(&mut client, &strays).await?;
    ensure!(replies[1].error().is_some_and(|error| error.starts_with("TRYAGAIN")), "{replies:?}");
    client.expect(r#"MGET a b c d => ["1", "1", "0", "#).await?;
    assert_eq!(pipeline(&mut client, &strays).await?, [2, 1, 2].map(Value::Integer));
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_messages_of_a_round_are_published_in_the_order_of_their_commands() -> Result<()> {
    const SCRIPT: &str = "redis.call('incr',KEYS[1])return(redis.call('publish','news',ARGV[1]))";
    let cluster = three_shards(&[]).await?;
    let mut subscriber = cluster.connect_endpoint(1).await?;
    subscriber.run("SUBSCRIBE news").await?;
    let proxy = Proxy::start(&cluster, &[]).await?;
    let mut client = proxy.connect().await?;
    let commands = |n: usize| match (["a", "b", "c"][n % 3], n % 2) {
        (key, 0) => vec![format!("EVAL {SCRIPT} 1 {key} {n}")],
        (key, _) => vec!["MULTI".into(), format!("INCR {key}"), format!("PUBLISH news {n}"), "EXEC".into()],
    };
    // The first pipeline lets the script earn its trust.
    for _ in 0..2 {
        pipeline(&mut client, &Vec::from_iter((0..40).flat_map(commands))).await?;
        for n in 0..40 {
            let message = subscriber.receive_within(TIMEOUT).await?.context("no message")?;
            assert_eq!(numbers(message.items().context("no array")?)[2], n);
        }
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_full_shard_rejects_an_mset_as_a_whole() -> Result<()> {
    let cluster = three_shards(&["maxmemory = \"1mb\""]).await?;
    let mut client = cluster.connect_endpoint(1).await?;
    let value = "x".repeat(50_000);
    let mut stored = 0;
    loop {
        let reply = client.run(&format!("MSET b {stored} {{a}}{stored} {value}")).await?;
        if let Some(error) = reply.error() {
            ensure!(error.starts_with("OOM") && (10..40).contains(&stored), "after {stored}: {error}");
            break;
        }
        stored += 1;
    }
    assert_eq!(numbers(&[client.run("GET b").await?]), [stored - 1]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_status_names_a_proxy_of_0_4_but_not_a_current_one() -> Result<()> {
    /// Such a proxy opens a session on its link without a heartbeat before that.
    const OPEN: &[u8] = b"$3\r\n\x02\0\0\r\n";
    let cluster = three_shards(&[]).await?;
    let proxy = Proxy::start(&cluster, &[]).await?;
    proxy.connect().await?.run("MSET a 1 b 2 c 3").await?;
    let is_named = || -> Result<bool> {
        Ok(cluster.status()?["problems"].to_string().contains("At these proxies (127.0.0.1)"))
    };
    let mut old = TcpStream::connect(cluster.addr(1, 0)).await?;
    old.write_all(b"KVORUM LINK 1\r\n").await?;
    old.read_exact(&mut [0; b"+OK\r\n".len()]).await?;
    old.write_all(OPEN).await?;
    wait::until("the status names the proxy", async || is_named().unwrap_or(false)).await?;
    drop(old);
    wait::until("the status names no proxy", async || !is_named().unwrap_or(true)).await
}
