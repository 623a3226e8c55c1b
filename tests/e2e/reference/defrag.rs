//! Free blocks return to the system, and never end a server or reject a write.

use anyhow::{Result, ensure};
use kvorum_testkit::client::connection::words;
use kvorum_testkit::{Cluster, Connection, Shape, Value};

use crate::suite::LONG_LEASE;
use crate::suite::recover::point_in_time::archived;
use crate::suite::reference::eviction::{each, figure};

const MIB: u64 = 1 << 20;

/// Runs a line for `batches` times 500 numbers.
async fn run(client: &mut Connection, batches: u64, line: &str) -> Result<()> {
    for batch in 0..batches {
        each(client, 500 * batch..500 * (batch + 1), line).await?;
    }
    Ok(())
}

/// Stores about 10 MiB for each batch, and deletes four of every five neighbours.
async fn fragment(client: &mut Connection, batches: u64) -> Result<()> {
    run(client, 5 * batches, "SETRANGE key# 4000 x").await?;
    let keys = [1, 2, 3, 4, 6, 7, 8, 9].map(|digit| format!("key#{digit}"));
    run(client, batches / 2, &format!("DEL {}", keys.join(" "))).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leaders_and_followers_reclaim_free_blocks() -> Result<()> {
    let settings = vec![LONG_LEASE.to_owned()];
    let mut cluster = Cluster::start(Shape { settings, ..Shape::standalone(3, "quorum-memory") }).await?;
    let leader = cluster.server_of(&cluster.leader(0).await?);
    let mut client = cluster.connect(leader, 0).await?;
    fragment(&mut client, 8).await?;
    for server in 1..=3 {
        let is_dense = async |cluster: &mut Cluster| {
            let mut client = cluster.connect(server, 0).await?;
            ensure!(figure(&mut client, "used_memory_dataset").await? < 20 * MIB);
            ensure!(figure(&mut client, "active_defrag_key_hits").await? > 1_000);
            let free = figure(&mut client, "allocator_frag_bytes").await?;
            ensure!(free < 40 * MIB, "{free} bytes are free");
            Ok(())
        };
        cluster.wait("the free blocks are reclaimed", is_dense).await?;
    }
    let visited = figure(&mut client, "active_defrag_misses").await?;
    assert_eq!(client.call(&["MEMORY", "PURGE"]).await?, Value::ok());
    ensure!(figure(&mut client, "active_defrag_misses").await? > visited);
    assert_eq!(client.call(&["EVAL", "return redis.call('MEMORY', 'PURGE')", "0"]).await?, Value::ok());
    let replies = client.pipeline(&["MULTI", "MEMORY PURGE", "EXEC"].map(words)).await?;
    assert_eq!(replies[2], Value::Array(vec![Value::ok()]));
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn value_sizes_shift_in_a_full_cgroup() -> Result<()> {
    let cluster = Cluster::start(Shape { memory: Some(256 * MIB), ..Shape::standalone(1, "none") }).await?;
    let mut client = cluster.connect(1, 0).await?;
    fragment(&mut client, 14).await?;
    run(&mut client, 28, "SETRANGE large# 8000 x").await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn value_sizes_shift_in_an_archive_that_a_full_cgroup_replays() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let place = dir.path();
    let settings = vec![format!("backup-to = {place:?}"), "backup-log = true".to_owned()];
    let shape = Shape { memory: Some(256 * MIB), settings, ..Shape::standalone(1, "quorum-fsync") };
    let mut cluster = Cluster::start(shape).await?;
    archived(&cluster, place).await?;
    let mut client = cluster.connect(1, 0).await?;
    fragment(&mut client, 14).await?;
    run(&mut client, 28, &format!("SET large# {}", "x".repeat(8000))).await?;
    archived(&cluster, place).await?;
    let keys = client.call(&["DBSIZE"]).await?;

    cluster.kill(1)?;
    cluster.wipe(1)?;
    cluster.configure(1, &["standalone = true", &format!("restore-from = {place:?}")])?;
    cluster.spawn(1)?;
    let has_keys = async |cluster: &mut Cluster| {
        let found = cluster.connect(1, 0).await?.call(&["DBSIZE"]).await?;
        ensure!(found == keys, "{found} instead of {keys}");
        Ok(())
    };
    cluster.wait("the server has restored all keys", has_keys).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn little_data_or_a_small_data_limit_turns_huge_pages_off() -> Result<()> {
    let mut cluster = Cluster::start(Shape::standalone(1, "none")).await?;
    let mut client = cluster.connect(1, 0).await?;
    let status = format!("/proc/{}/status", cluster.pid(1).expect("it runs"));
    let is_on = |status: &str| std::fs::read_to_string(status).map(|text| text.contains("THP_enabled:\t1"));
    let is_supported = is_on("/proc/self/status")?;
    let fill = ("SETRANGE k 2000000 x", is_supported);
    for (line, expected) in [fill, ("FLUSHALL", false), fill, ("CONFIG SET maxmemory 100mb", false)] {
        client.call(&words(line)).await?;
        let follows = async |_: &mut Cluster| {
            ensure!(is_on(&status)? == expected, "after {line}");
            Ok(())
        };
        cluster.wait("huge pages follow the limit", follows).await?;
    }
    Ok(())
}
