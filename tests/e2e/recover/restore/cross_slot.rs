//! Transfers between accounts on several shards, whose total every copy of the data has to keep.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::{Context, Result, ensure};
use kvorum_testkit::client::connection::words;
use kvorum_testkit::cluster::succeed;
use kvorum_testkit::wait::TIMEOUT;
use kvorum_testkit::{Cluster, Connection, Shape, Value, repetitions, wait};
use tokio::task::{JoinSet, block_in_place};

use super::pinned::{connect, restored, shape};
use crate::suite::operate::backup::{backup, restore, whole};
use crate::suite::recover::point_in_time::archived;

/// They are on shards 0, 1 and 2 of three.
const ACCOUNTS: [&str; 3] = ["b", "c", "a"];

/// Moves money from one account to the two others, so that no two torn transfers cancel out.
async fn transfer(client: &mut Connection, amount: usize) -> Result<()> {
    let [first, second, third] = [0, 1, 2].map(|offset| ACCOUNTS[(amount + offset) % 3]);
    let lines = [
        "MULTI".to_owned(),
        format!("DECRBY {first} {}", 3 * amount),
        format!("INCRBY {second} {amount}"),
        format!("INCRBY {third} {}", 2 * amount),
        "EXEC".to_owned(),
    ];
    let replies = client.pipeline_within(TIMEOUT, &lines.map(|line| words(&line))).await?;
    ensure!(replies.last().and_then(Value::items).is_some_and(|items| items.len() == 3), "{replies:?}");
    Ok(())
}

/// Checks that the balances have changed, but not their total, and that no lock is left.
async fn audit(cluster: &Cluster) -> Result<()> {
    let mut client = connect(cluster, 1, 0).await?;
    let mut balances: Vec<i64> = Vec::new();
    for account in ACCOUNTS {
        balances.push(client.call(&["GET", account]).await?.text().context(account)?.parse()?);
    }
    ensure!(balances.iter().sum::<i64>() == 0 && balances != [0; 3], "{balances:?}");
    transfer(&mut client, 1).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn backups_the_archive_and_exports_have_each_transfer_whole() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let place = dir.path().join("backups");
    let archive = dir.path().join("archive");
    let settings = vec![format!("backup-to = {archive:?}"), "backup-log = true".to_owned()];
    let cluster = Cluster::start(Shape { settings, ..shape() }).await?;
    let mut admin = connect(&cluster, 1, 0).await?;
    wait::until("transfers work", async || transfer(&mut admin, 1).await).await?;
    let stop = Arc::new(AtomicBool::new(false));
    let mut clients = JoinSet::new();
    for first in 1..=3 {
        let mut client = connect(&cluster, 1, 0).await?;
        let stop = Arc::clone(&stop);
        clients.spawn(async move {
            for amount in (first..).step_by(4).take_while(|_| !stop.load(Ordering::Relaxed)) {
                transfer(&mut client, amount).await?;
            }
            anyhow::Ok(())
        });
    }
    let dumps = Vec::from_iter((0..repetitions(3, 20)).map(|n| dir.path().join(format!("{n}.rdb"))));
    for dump in &dumps {
        let mut export = cluster.kvorum(&["export", "--from", &cluster.addr(1, 0), "--to"]);
        block_in_place(|| succeed(export.arg(dump)).and(succeed(&mut backup(&cluster, 1, &place))))?;
    }
    archived(&cluster, &archive).await?;
    // Only one shard has this flush, so the others stop at another transfer.
    assert_eq!(connect(&cluster, 1, 1).await?.call(&["FLUSHDB"]).await?, Value::ok());
    archived(&cluster, &archive).await?;
    stop.store(true, Ordering::Relaxed);
    clients.join_all().await.into_iter().collect::<Result<()>>()?;

    let listing = succeed(cluster.kvorum(&["restore", "--list", "--from"]).arg(&archive))?;
    let before_flush = listing.split_whitespace().find(|word| word.starts_with("before-flush-"));
    let before_flush = before_flush.with_context(|| listing.clone())?;
    let said = succeed(&mut restore(&archive, &cluster, &[], "--verify --at end-of-logs"))?;
    ensure!(said.contains("Warning: cross-slot is on"), "{said}");
    drop(cluster);

    let copy = restored(&archive, "--at latest").await?;
    audit(&copy).await.context("the last mark")?;
    for source in dumps.iter().chain(&whole(&place)) {
        assert_eq!(connect(&copy, 1, 0).await?.call(&["FLUSHALL"]).await?, Value::ok());
        succeed(copy.kvorum(&["import", "--to", &copy.addr(1, 0), "--from"]).arg(source))?;
        audit(&copy).await.with_context(|| source.display().to_string())?;
    }
    drop(copy);
    audit(&restored(&archive, &format!("--at {before_flush}")).await?).await.context(listing.clone())?;
    audit(&restored(&place, "--shards 2").await?).await.context("a backup")
}
