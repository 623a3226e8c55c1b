//! A thousand connections send commands at once, and new connections arrive as fast as this machine can open them. No reply may
//! be lost, and memory must stay bounded. The effect on an established client is printed here; `cargo xtask bench burst` checks
//! it.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use kvorum_testkit::os::process::resident_bytes;
use kvorum_testkit::repetitions;
use kvorum_testkit::workload::storm::{Established, arrivals, burst, many_files};
use kvorum_testkit::{Cluster, Connection, Shape, Value};

const MEGABYTE: u64 = 1 << 20;
/// Largest accepted growth of a server's memory with a thousand clients and ten commands each; most of it is buffers.
const BURST_MEGABYTES: u64 = 128;
/// Largest accepted growth of a server's memory after many short connections.
const ARRIVALS_MEGABYTES: u64 = 64;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nothing_is_lost_and_memory_is_bounded() -> Result<()> {
    many_files()?;
    let cluster = Cluster::start(Shape::standalone(3, "quorum-fsync")).await?;
    let leader = cluster.leader(0).await?;
    let pid = cluster.pid(cluster.server_of(&leader)).context("the leader runs")?;
    let quiet = Established::start(&leader)?;
    let quiet_p99 = quiet.p99_ms().await?;
    let before = resident_bytes(pid)?;

    let probe = Established::start(&leader)?;
    let mut took = Vec::new();
    for round in 0..3 {
        took.push(burst(&leader, &format!("burst:{round}"), 1_000, 10).await?);
    }
    let p99 = probe.p99_ms().await?;
    let after_burst = resident_bytes(pid)?;
    eprintln!(
        "1,000 connections with 10 commands each: {took:?}; p99 of an established client {p99:.1} ms, quiet {quiet_p99:.1} ms; \
         resident {} MB, before {} MB",
        after_burst / MEGABYTE,
        before / MEGABYTE
    );
    let grown = after_burst.saturating_sub(before) / MEGABYTE;
    ensure!(grown <= BURST_MEGABYTES, "the bursts left {grown} MB");
    let mut connection = Connection::open(&leader).await?;
    ensure!(connection.call(&["DBSIZE"]).await? == Value::Integer(3_001), "a counter is missing");

    let probe = Established::start(&leader)?;
    let mut served = 0;
    while served < repetitions(20_000, 100_000) {
        served += arrivals(&leader, 10_000, Duration::from_secs(1)).await?.served;
    }
    let p99 = probe.p99_ms().await?;
    let after_arrivals = resident_bytes(pid)?;
    eprintln!(
        "{served} connections; p99 of an established client {p99:.1} ms; resident {} MB",
        after_arrivals / MEGABYTE
    );
    let grown = after_arrivals.saturating_sub(after_burst) / MEGABYTE;
    ensure!(grown <= ARRIVALS_MEGABYTES, "connections that went left {grown} MB");
    Ok(())
}
