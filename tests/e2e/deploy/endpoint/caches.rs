//! Client-side caches and the script cache, on connections that outlive leader changes and resharding.

use std::collections::BTreeSet;

use anyhow::{Context, Result, ensure};
use kvorum_testkit::client::connection::words;
use kvorum_testkit::wait::{TIMEOUT, until};
use kvorum_testkit::{Cluster, Connection, Proxy, Shape, Value};

use super::start;
use crate::suite::operate::reshard::operate;

/// Most scripts of EVAL on a shard.
const SCRIPTS: usize = 500;

/// Reads the keys with tracking.
async fn cache(addr: &str, keys: &[String]) -> Result<Connection> {
    let mut client = Connection::open(addr).await?;
    client.hello3().await?;
    client.run("CLIENT TRACKING ON").await?;
    client.run(&format!("MGET {}", keys.join(" "))).await?;
    Ok(client)
}

/// Like Redisson, takes only the first key of a message, and ignores a null.
async fn await_invalidations(client: &mut Connection, keys: &[String]) -> Result<()> {
    let mut stale: BTreeSet<_> = keys.iter().collect();
    while !stale.is_empty() {
        let message = client.receive_within(TIMEOUT).await?.with_context(|| format!("stale: {stale:?}"))?;
        if let Some(key) = message.items().and_then(|parts| parts.get(1)?.items()?.first()?.text()) {
            stale.remove(&key);
        }
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cache_that_ignores_the_null_invalidation_stays_fresh() -> Result<()> {
    let mut cluster = start(Shape::default(), &[]).await?;
    let proxy = Proxy::start(&cluster, &[]).await?;
    let keys: Vec<_> = (0..30).map(|number| format!("price:{number}")).collect();
    let mut writer = cluster.connect_endpoint(1).await?;
    cluster.transfer(0, 2).await?;
    for change in ["handover", "add-shard", "remove-shard --shard 1", "kill"] {
        let clients = [cache(&cluster.leader_port(1), &keys).await?, cache(&proxy.addr(), &keys).await?];
        match change {
            "handover" => cluster.transfer(0, 3).await?,
            "kill" => cluster.kill(3)?,
            _ => drop(operate(&cluster, change)?),
        }
        let mset = format!("MSET {} new", keys.join(" new "));
        assert_eq!(writer.run(&mset).await?, Value::ok());
        for mut client in clients {
            await_invalidations(&mut client, &keys).await.context(change)?;
        }
    }
    Ok(())
}

/// Sends as many scripts with EVAL as a shard keeps. Returns their SHA-1s, oldest first.
async fn fill(client: &mut Connection, key: &str) -> Result<Vec<String>> {
    let evals: Vec<_> = (0..SCRIPTS)
        .map(|number| format!("return(redis.sha1hex(ARGV[1]))--{key}:{number}"))
        .map(|source| words(&format!("EVAL {source} 1 {key} {source}")))
        .collect();
    let replies = client.pipeline_within(TIMEOUT, &evals).await?;
    replies.iter().map(|reply| reply.text().with_context(|| reply.to_string())).collect()
}

/// Calls a script as ioredis does in a transaction, where it overlooks `NOSCRIPT`.
async fn call_by_name(client: &mut Connection, sha: &str, key: &str) -> Result<()> {
    let transaction = ["MULTI", &format!("EVALSHA {sha} 1 {key} x"), "EXEC"].map(words);
    let replies = client.pipeline_within(TIMEOUT, &transaction).await?;
    ensure!(matches!(replies[2].items(), Some([Value::Bulk(_)])), "{}", replies[2]);
    Ok(())
}

/// Asks a follower, because a leader also finds the scripts in its own cache.
async fn expect_scripts(cluster: &Cluster, shard: u16, shas: &[String], known: &[bool]) -> Result<()> {
    let expected = Value::Array(known.iter().map(|is_known| Value::Integer((*is_known).into())).collect());
    until(&format!("shard {shard} has its scripts"), async || {
        let mut follower = cluster.connect(cluster.follower_of(shard).await?, shard).await?;
        follower.run("READONLY").await?;
        let found = follower.run(&format!("SCRIPT EXISTS {}", shas.join(" "))).await?;
        ensure!(found == expected, "{found}");
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn scripts_follow_their_slots_and_two_full_shards_merge() -> Result<()> {
    let mut cluster = start(Shape { shards: 1, ..Shape::default() }, &[]).await?;
    let proxy = Proxy::start(&cluster, &[]).await?;
    let mut client = proxy.connect().await?;
    let first = fill(&mut client, "first").await?;
    operate(&cluster, "add-shard")?;
    expect_scripts(&cluster, 1, &first, &[true; SCRIPTS]).await?;

    let key = cluster.key_on(0, "jobs").await?;
    let leaving = fill(&mut client, &key).await?;
    operate(&cluster, "remove-shard --shard 0")?;
    let newest = [&first[SCRIPTS - 1], &leaving[SCRIPTS - 1]];
    call_by_name(&mut client, newest[1], &key).await?;
    cluster.transfer(1, cluster.follower_of(1).await?).await?;
    for sha in newest {
        call_by_name(&mut client, sha, &key).await?;
    }

    for server in cluster.numbers() {
        assert_eq!(cluster.connect(server, 1).await?.run("SAVE").await?, Value::ok());
    }
    cluster.kill_together(&[1, 2, 3])?;
    for server in cluster.numbers() {
        cluster.spawn(server)?;
    }
    let newer_half: Vec<_> = (0..SCRIPTS).map(|number| number >= SCRIPTS / 2).collect();
    for shas in [&first, &leaving] {
        expect_scripts(&cluster, 1, shas, &newer_half).await?;
    }
    call_by_name(&mut client, newest[1], &key).await
}
