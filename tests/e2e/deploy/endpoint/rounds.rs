//! Commands that span shards, and blocked or watching clients, while slots migrate and leaders change.
//!
//! In a new cluster, the keys `b`, `c` and `a` are on shards 0, 1 and 2.

use std::cell::Cell;

use anyhow::{Context, Result, ensure};
use kvorum_testkit::client::connection::words;
use kvorum_testkit::cluster::succeed;
use kvorum_testkit::wait::{TIMEOUT, until};
use kvorum_testkit::{Cluster, Connection, Value};

use super::sharded;
use crate::suite::operate::reshard::operate;

const SCRIPT: &str = "return(redis.call('incr',KEYS[1]))";
const SHA: &str = "a79a73d4efb6d4d8861290b54f6770d6422c2144";
const LIBRARY: &str = "#!lua name=library\nredis.register_function('answer', function() return 42 end)";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn several_shards_look_like_one_server() -> Result<()> {
    let cluster = sharded(&[]).await?;
    let mut client = cluster.connect_endpoint(1).await?;
    let mut other = cluster.connect_endpoint(2).await?;
    scripts_are_shared(&mut client, &mut other).await?;
    an_expired_wait_ignores_later_writes(&mut client, &mut other).await?;
    partial_results_are_rejected(&cluster, &mut client).await?;
    a_script_is_killed_on_any_shard(&mut client, &mut other).await?;
    waits_and_watches_follow_their_slot(&cluster, &mut client, &mut other).await?;
    each_slot_is_covered_once(&cluster, &mut client).await?;
    functions_reach_a_new_shard(&cluster, &mut client).await?;
    a_wait_outlives_its_shard(&cluster, &mut client, &mut other).await
}

/// Sends a pipeline, and checks that each reply contains its text.
async fn expect(connection: &mut Connection, pipeline: &[(&str, &str)]) -> Result<()> {
    let requests: Vec<_> = pipeline.iter().map(|(line, _)| words(line)).collect();
    for ((line, text), reply) in pipeline.iter().zip(connection.pipeline_within(TIMEOUT, &requests).await?) {
        ensure!(reply.to_string().contains(text), "{line}: {reply}");
    }
    Ok(())
}

async fn next_reply(connection: &mut Connection) -> Result<String> {
    Ok(connection.receive_within(TIMEOUT).await?.context("no reply")?.to_string())
}

async fn scripts_are_shared(client: &mut Connection, other: &mut Connection) -> Result<()> {
    let exists = format!("SCRIPT EXISTS {SHA}");
    let [on_a, on_b, on_c] = ["a", "b", "c"].map(|key| format!("EVALSHA {SHA} 1 {key}"));
    expect(client, &[(&format!("EVAL {SCRIPT} 1 a"), "(integer) 1")]).await?;
    expect(other, &[(&exists, "[(integer) 1]"), (&on_b, "(integer) 1"), ("INCR b", "(integer) 2")]).await?;
    expect(other, &[("MULTI", "OK"), (&on_c, "QUEUED"), ("EXEC", "[(integer) 1]"), ("SCRIPT FLUSH", "OK")])
        .await?;
    expect(client, &[(&exists, "[(integer) 0]"), (&on_a, "NOSCRIPT"), (&on_b, "NOSCRIPT")]).await?;
    expect(client, &[("DEL a b c", "(integer) 3"), ("WAIT 2 0", "(integer) 2")]).await?;
    expect(client, &[("WAITAOF 1 2 0", "[(integer) 1, (integer) 2]")]).await
}

async fn an_expired_wait_ignores_later_writes(client: &mut Connection, other: &mut Connection) -> Result<()> {
    let is_done = Cell::new(false);
    let waits = async {
        // On a slow machine, the followers may need longer than the timeout.
        let result = until("five expired waits count both followers", async || {
            expect(client, &[("WAIT 3 100", "(integer) 2"); 5]).await
        })
        .await;
        is_done.set(true);
        result
    };
    let writes = async {
        while !is_done.get() {
            expect(other, &[("MSET a 1 b 1 c 1", "OK"), ("DEL a b c", "(integer) 3")]).await?;
        }
        anyhow::Ok(())
    };
    tokio::try_join!(waits, writes).map(drop)
}

async fn partial_results_are_rejected(cluster: &Cluster, client: &mut Connection) -> Result<()> {
    let counts = "EVAL return(redis.call('dbsize')) 0";
    let error = "FLUSHALL is not supported";
    expect(client, &[(counts, "(integer) 0"), ("EVAL return(redis.call('flushall')) 0", error)]).await?;
    expect(client, &[("MULTI", "OK"), ("FLUSHALL", error), ("EXEC", "EXECABORT")]).await?;
    expect(client, &[("flushall-slots 0 FLUSHALL", "unknown command")]).await?;
    expect(&mut cluster.connect(cluster.leader_of(0).await?, 0).await?, &[(counts, "(integer) 0")]).await
}

async fn a_script_is_killed_on_any_shard(client: &mut Connection, other: &mut Connection) -> Result<()> {
    expect(other, &[("SCRIPT KILL", "NOTBUSY")]).await?;
    client.send(&["EVAL", "redis.call('set', 'a', 1) while true do end", "1", "a"]).await?;
    until("the script is killed", async || expect(other, &[("SCRIPT KILL", "OK")]).await).await?;
    let reply = next_reply(client).await?;
    ensure!(reply.contains("killed"), "{reply}");
    Ok(())
}

async fn waits_and_watches_follow_their_slot(
    cluster: &Cluster,
    reader: &mut Connection,
    other: &mut Connection,
) -> Result<()> {
    let transaction = |reply| [("MULTI", "OK"), ("INCR {b}count", "QUEUED"), ("EXEC", reply)];
    expect(other, &[("XADD b 1-0 f old", "1-0"), ("WATCH b", "OK")]).await?;
    reader.send(&words("XREAD BLOCK 0 STREAMS b $")).await?;
    until("the reader blocks", async || expect(other, &[("CLIENT LIST", "flags=b")]).await).await?;
    cluster.transfer(0, cluster.follower_of(0).await?).await?;
    expect(other, &transaction("[(integer) 1]")).await?;
    expect(other, &[("WATCH b", "OK")]).await?;
    cluster.migrate_key("b", 1).await?;
    expect(other, &transaction("(nil)")).await?;
    expect(other, &[("XADD b 2-0 f new", "2-0")]).await?;
    assert_eq!(next_reply(reader).await?, r#"[["b", [["2-0", ["f", "new"]]]]]"#);
    expect(
        reader,
        &[("BLPOP c 0.01", "(nil)"), ("RPUSH c job", "1"), ("BLPOP c 0.001", "job"), ("FLUSHDB", "OK")],
    )
    .await
}

async fn each_slot_is_covered_once(cluster: &Cluster, client: &mut Connection) -> Result<()> {
    let keys: Vec<String> = (100..400).map(|n| format!("key{n}")).collect();
    let fill = format!("MSET {} value", keys.join(" value "));
    operate(cluster, "moves --wait")?;
    let migrations = [("0-2000", "1"), ("8000-10000", "2"), ("12000-14000", "0")].map(|(slots, to)| {
        cluster.kvorum(&[
            "cluster",
            "move-slots",
            "--slots",
            slots,
            "--to",
            to,
            "--server",
            &cluster.peer_addr(1),
        ])
    });
    let operator = tokio::task::spawn_blocking(|| {
        migrations.into_iter().try_for_each(|mut command| succeed(&mut command).map(drop))
    });
    while !operator.is_finished() {
        expect(client, &[(&fill, "OK"), ("DBSIZE", "(integer) 300"), ("RANDOMKEY", "\"key")]).await?;
        assert_eq!(sorted(client.run("KEYS *").await?.items().context("KEYS")?), keys);
        assert_eq!(sorted(&scan(client).await?), keys);
        expect(client, &[("FLUSHALL", "OK"), ("DBSIZE", "(integer) 0")]).await?;
    }
    operator.await?.context("a flush must not abort a migration")
}

async fn scan(client: &mut Connection) -> Result<Vec<Value>> {
    let mut cursor = "0".to_owned();
    let mut keys = Vec::new();
    loop {
        let reply = client.run(&format!("SCAN {cursor} COUNT 40")).await?;
        let Some([next, Value::Array(page)]) = reply.items() else { anyhow::bail!("SCAN: {reply}") };
        keys.extend_from_slice(page);
        cursor = next.text().context("a cursor")?;
        if cursor == "0" {
            return Ok(keys);
        }
    }
}

fn sorted(keys: &[Value]) -> Vec<String> {
    let mut keys: Vec<String> = keys.iter().filter_map(Value::text).collect();
    keys.sort();
    keys
}

async fn functions_reach_a_new_shard(cluster: &Cluster, client: &mut Connection) -> Result<()> {
    let calls =
        |reply| ["FCALL answer 1 a", "FCALL answer 1 b", "FCALL answer 1 c"].map(|line| (line, reply));
    assert_eq!(client.call_within(TIMEOUT, &["FUNCTION", "LOAD", LIBRARY]).await?, Value::bulk("library"));
    operate(cluster, "add-shard --empty")?;
    operate(cluster, "move-slots --slots 3300 --to 3")?;
    expect(client, &calls("(integer) 42")).await?;
    expect(client, &[("FUNCTION DELETE library", "OK")]).await?;
    expect(client, &calls("Function not found")).await
}

/// The key `b` is on shard 3 by now.
async fn a_wait_outlives_its_shard(
    cluster: &Cluster,
    worker: &mut Connection,
    other: &mut Connection,
) -> Result<()> {
    worker.send(&words("BLPOP {b}jobs 0")).await?;
    until("the worker blocks", async || expect(other, &[("CLIENT LIST", "flags=b")]).await).await?;
    operate(cluster, "remove-shard --shard 3")?;
    expect(other, &[("RPUSH {b}jobs job", "(integer) 1")]).await?;
    assert_eq!(next_reply(worker).await?, r#"["{b}jobs", "job"]"#);
    Ok(())
}
