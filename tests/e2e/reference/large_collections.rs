//! Large collections on three servers: long commands hold up no other shard, and a scan goes on under another leader.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use kvorum_testkit::client::SlotRange;
use kvorum_testkit::client::connection::{Value, words};
use kvorum_testkit::client::slots::key_in;
use kvorum_testkit::wait::TIMEOUT;
use kvorum_testkit::{Cluster, Connection, Shape};

/// Clients that wait for the busy shard: more than a runtime has threads for blocking work.
const READERS: usize = 600;

async fn call(connection: &mut Connection, line: &str) -> Result<Value> {
    let reply = connection.call_within(TIMEOUT, &words(line)).await?;
    ensure!(reply.error().is_none(), "{line:.80}: {reply:?}");
    Ok(reply)
}

/// Adds the members `0..count`, each with itself as its score.
async fn fill(connection: &mut Connection, key: &str, count: u32) -> Result<()> {
    for from in (0..count).step_by(1_000) {
        let pairs: String = (from..from + 1_000).map(|n| format!(" {n} {n}")).collect();
        call(connection, &format!("ZADD {key}{pairs}")).await?;
    }
    Ok(())
}

fn key_of(range: &SlotRange) -> String {
    key_in("key", 0, |slot| (range.first..=range.last).contains(&slot))
}

/// Writes to another shard on the same thread overtake the long command.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn long_commands_hold_up_no_other_shard() -> Result<()> {
    let settings = vec!["threads = 1".to_owned()];
    let cluster =
        Cluster::start(Shape { shards: 4, durability: "quorum-memory", settings, ..Shape::default() })
            .await?;
    let mut ranges = cluster.ranges().await?;
    ranges.sort_by_key(|range| cluster.server_of(&range.leader));
    let on_one_server =
        |two: &&[SlotRange]| cluster.server_of(&two[0].leader) == cluster.server_of(&two[1].leader);
    let two =
        ranges.windows(2).find(on_one_server).context("one of three servers leads two of four shards")?;
    let (large, small) = (key_of(&two[0]), key_of(&two[1]));
    let (mut busy, mut other) =
        (Connection::open(&two[0].leader).await?, Connection::open(&two[1].leader).await?);
    fill(&mut busy, &large, 200_000).await?;
    let mut readers = Vec::new();
    for _ in 0..READERS {
        readers.push(Connection::open(&two[0].leader).await?);
    }

    let sources = |count: usize| format!("{count}{}", format!(" {large}").repeat(count));
    for lines in [
        vec![format!("ZINTERCARD {}", sources(40))],
        vec!["MULTI".to_owned(), format!("ZINTERCARD {}", sources(40)), "EXEC".to_owned()],
        vec![format!("ZINTERSTORE {{{large}}}:new {}", sources(20))],
    ] {
        let is_done = std::cell::Cell::new(false);
        let long = async {
            for line in &lines {
                call(&mut busy, line).await?;
            }
            is_done.set(true);
            anyhow::Ok(())
        };
        let others = async {
            // A head start for the long command.
            tokio::time::sleep(Duration::from_millis(50)).await;
            for reader in &mut readers {
                reader.send(&["ZCARD", &large]).await?;
            }
            for _ in 0..5 {
                call(&mut other, &format!("INCR {small}")).await?;
            }
            ensure!(!is_done.get(), "the other shard waited for {:.11}", lines[0]);
            for reader in &mut readers {
                let reply = reader.receive_within(TIMEOUT).await?;
                ensure!(reply.as_ref().and_then(Value::integer) == Some(200_000), "{reply:?}");
            }
            Ok(())
        };
        tokio::try_join!(long, others)?;
    }

    let choose = format!("ZRANDMEMBER {large} 20000");
    ensure!(
        call(&mut busy, &choose).await? != call(&mut busy, &choose).await?,
        "long reads repeat their random numbers"
    );
    Ok(())
}

/// Compares the best of three entries of the slow log for each way, so a stall does not change the result.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_large_restore_is_decoded_beside_its_shard_and_equal_on_followers() -> Result<()> {
    let mut cluster =
        Cluster::start(Shape { shards: 1, durability: "quorum-memory", ..Shape::default() }).await?;
    let leader = cluster.leader(0).await?;
    let mut connection = Connection::open(&leader).await?;
    fill(&mut connection, "key", 200_000).await?;
    let Value::Bulk(dump) = call(&mut connection, "DUMP key").await? else { anyhow::bail!("no dump") };
    ensure!(dump.len() > 2 << 20, "too small for chunks");

    // The slow log has the time for which a write has held the shard. In a transaction, that includes the decoding.
    call(&mut connection, "CONFIG SET slowlog-log-slower-than 0").await?;
    let mut least_us = [i64::MAX; 2];
    for (is_alone, least_us) in [true, false].into_iter().zip(&mut least_us) {
        for _ in 0..3 {
            call(&mut connection, "SLOWLOG RESET").await?;
            let restore = [&b"RESTORE"[..], b"new", b"0", &dump, b"REPLACE"];
            if is_alone {
                ensure!(connection.call_within(TIMEOUT, &restore).await? == Value::ok());
            } else {
                call(&mut connection, "MULTI").await?;
                connection.call_within(TIMEOUT, &restore).await?;
                call(&mut connection, "EXEC").await?;
            }
            let log = call(&mut connection, "SLOWLOG GET").await?;
            let times =
                log.items().into_iter().flatten().filter_map(|entry| entry.items()?.get(2)?.integer());
            *least_us = times.max().context("an empty slow log")?.min(*least_us);
        }
    }
    eprintln!("RESTORE held the shard for {least_us:?} µs, alone and in a transaction");
    ensure!(least_us[0] < least_us[1] / 2, "the payload was decoded in the shard");

    let restore = [&b"RESTORE"[..], b"last", b"0", &dump];
    ensure!(connection.call_within(TIMEOUT, &restore).await? == Value::ok());
    let scanned = call(&mut connection, "ZSCAN last 0 COUNT 100").await?;
    cluster.kill(cluster.server_of(&leader))?;
    let mut client = cluster.client();
    assert_eq!(client.call(&["ZSCAN", "last", "0", "COUNT", "100"]).await.expect_ok(), scanned);
    ensure!(client.call(&["DUMP", "last"]).await.expect_ok() == Value::Bulk(dump));
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_scan_goes_on_under_another_leader() -> Result<()> {
    let mut cluster = Cluster::start(Shape { shards: 1, ..Shape::default() }).await?;
    let leader = cluster.leader(0).await?;
    fill(&mut Connection::open(&leader).await?, "key", 5_000).await?;
    let (mut client, mut cursor, mut found) = (cluster.client(), "0".to_owned(), BTreeSet::new());
    for step in 0.. {
        let reply = client.call(&["ZSCAN", "key", &cursor, "COUNT", "100"]).await.expect_ok();
        let Some([next, members]) = reply.items() else { anyhow::bail!("{reply:?}") };
        found.extend(members.items().into_iter().flatten().filter_map(Value::text));
        cursor = next.text().context("a cursor")?;
        if cursor == "0" {
            break;
        }
        if step == 20 {
            cluster.kill(cluster.server_of(&leader))?;
            client = cluster.client();
        }
    }
    ensure!(found.len() == 5_000 && cluster.running().len() == 2, "{} members", found.len());
    Ok(())
}
