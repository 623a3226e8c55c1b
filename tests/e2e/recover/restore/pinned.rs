//! Pinned databases in backups, restores and the log archive.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use anyhow::{Context, Result, ensure};
use kvorum_testkit::cluster::succeed;
use kvorum_testkit::{Cluster, Connection, Shape, Value, repetitions};

use crate::suite::operate::backup::{backup, prepare, refusal, restore, whole};
use crate::suite::recover::point_in_time::archived;

/// The home slot of database 1.
const HOME: u16 = 9284;

/// One server with an endpoint.
pub(super) fn shape() -> Shape {
    Shape { servers: 1, leader_ports: true, ..Shape::default() }
}

pub(crate) async fn connect(cluster: &Cluster, server: u16, db: u16) -> Result<Connection> {
    let mut endpoint = cluster.connect_endpoint(server).await?;
    let selected = endpoint.call(&["SELECT", &db.to_string()]).await?;
    ensure!(selected == Value::ok(), "{selected}");
    Ok(endpoint)
}

async fn call(cluster: &Cluster, db: u16, line: &str) -> Result<Value> {
    connect(cluster, 1, db).await?.run(line).await
}

pub(super) async fn restored(from: &Path, flags: &str) -> Result<Cluster> {
    let mut cluster = prepare(shape())?;
    succeed(&mut restore(from, &cluster, &[1], flags))?;
    cluster.spawn_founders().await?;
    cluster
        .wait("it serves", async |cluster| {
            call(cluster, 0, "DBSIZE").await?.integer().context("no keys").map(drop)
        })
        .await?;
    Ok(cluster)
}

fn move_home(cluster: &Cluster, shard: usize) -> std::process::Command {
    let line = format!("cluster move-slots --slots {HOME} --to {shard} --server {}", cluster.peer_addr(1));
    cluster.kvorum(&Vec::from_iter(line.split(' ')))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn databases_stay_whole_from_standalone_mode_through_shards_and_back() -> Result<()> {
    let mut cluster =
        Cluster::start(Shape { leader_ports: true, ..Shape::standalone(1, "quorum-fsync") }).await?;
    let dir = tempfile::tempdir()?;
    for db in 0..16 {
        call(&cluster, db, &format!("MSET a {db} b {db} c {db}")).await?;
    }
    for line in ["TS.CREATE clicks", "TS.CREATE sum", "TS.CREATERULE clicks sum AGGREGATION sum 10"] {
        assert_eq!(call(&cluster, 2, line).await?, Value::ok());
    }
    for (step, flags) in (1..).zip(["--shards 3", "--shards 5", "", "--mode standalone"]) {
        let place = dir.path().join(step.to_string());
        succeed(&mut backup(&cluster, 1, &place))?;
        let said = succeed(&mut restore(&place, &cluster, &[], "--verify"))?;
        ensure!(said.contains("Keys: 3 in database 0, 3 in database 1, 5 in database 2,"), "{said}");
        cluster = restored(&place, flags).await?;
        for db in 0..16 {
            let value = Value::bulk(db.to_string());
            assert_eq!(call(&cluster, db, "MGET a b c").await?, Value::Array(vec![value; 3]), "{flags}");
        }
        call(&cluster, 2, &format!("TS.ADD clicks {step}0 1")).await?;
        let sums = call(&cluster, 2, "TS.RANGE sum - +").await?;
        assert!(matches!(&sums, Value::Array(sums) if sums.len() == step - 1), "{flags}: {sums}");
    }

    let new = prepare(shape())?;
    new.configure(1, &["maxmemory = 100"])?;
    let said = refusal(&mut restore(&dir.path().join("1"), &new, &[1], "--shards 3"));
    ensure!(said.contains("database 1 has") && said.contains("lives on one shard"), "{said}");
    Ok(())
}

/// Each transaction adds one key and counts it, so a torn or duplicated database has another size than its counter.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn backups_and_the_archive_have_a_migrating_database_whole() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let place = dir.path().join("backups");
    let archive = dir.path().join("archive");
    let settings = vec![format!("backup-to = {archive:?}"), "backup-log = true".to_owned()];
    let cluster = Cluster::start(Shape { settings, ..shape() }).await?;
    archived(&cluster, &archive).await?;
    call(&cluster, 1, "SETRANGE large 2000000 end").await?;
    call(&cluster, 1, "SET count 0").await?;
    let stop = Arc::new(AtomicBool::new(false));
    let acknowledged = Arc::new(AtomicU64::new(0));
    let mut client = connect(&cluster, 1, 1).await?;
    let writer = tokio::spawn({
        let stop = Arc::clone(&stop);
        let acknowledged = Arc::clone(&acknowledged);
        async move {
            while !stop.load(Ordering::Relaxed) {
                let added =
                    client.call(&["EVAL", "redis.call('SET', redis.call('INCR', 'count'), '')", "0"]).await?;
                ensure!(added.error().is_none(), "{added}");
                acknowledged.fetch_add(1, Ordering::Relaxed);
            }
            Ok(())
        }
    });
    let mut bounds = Vec::new();
    for round in 0..repetitions(1, 8) {
        let mut command = move_home(&cluster, [0, 2][round % 2]);
        let migration = tokio::task::spawn_blocking(move || succeed(&mut command));
        for _ in 0..3 {
            let before = acknowledged.load(Ordering::Relaxed);
            tokio::task::block_in_place(|| succeed(&mut backup(&cluster, 1, &place)))?;
            bounds.push(before..=acknowledged.load(Ordering::Relaxed) + 1);
        }
        migration.await??;
    }
    stop.store(true, Ordering::Relaxed);
    writer.await??;

    // The flushes before and after a migration are two commands, although they are on different shards.
    call(&cluster, 1, "FLUSHDB").await?;
    // Without a mark in between, recovery could not order the flush and the migration, and would stop earlier.
    archived(&cluster, &archive).await?;
    succeed(&mut move_home(&cluster, 1))?;
    call(&cluster, 1, "FLUSHDB").await?;
    archived(&cluster, &archive).await?;
    let listing = succeed(cluster.kvorum(&["restore", "--list", "--from"]).arg(&archive))?;
    let flushes = Vec::from_iter(listing.lines().filter(|line| line.contains("FLUSHDB of database 1")));
    ensure!(flushes.len() >= 2 && flushes.iter().all(|line| line.contains("(shards: 1)")), "{listing}");
    let before_flush = flushes[0].split_once("--at ").context(listing.clone())?.1;
    let total = acknowledged.load(Ordering::Relaxed);

    let count = async |cluster: &Cluster| {
        let count: u64 = call(cluster, 1, "GET count").await?.text().context("no counter")?.parse()?;
        assert_eq!(call(cluster, 1, "DBSIZE").await?.integer(), Some(count.cast_signed() + 2));
        assert_eq!(call(cluster, 1, "STRLEN large").await?.integer(), Some(2_000_003));
        anyhow::Ok(count)
    };
    let mut import =
        cluster.kvorum(&["import", "--db", "1", "--at", before_flush, "--to", &cluster.addr(1, 0)]);
    succeed(import.arg("--from").arg(&archive))?;
    assert_eq!(count(&cluster).await?, total);
    drop(cluster);
    assert_eq!(count(&restored(&archive, &format!("--at {before_flush}")).await?).await?, total);
    let folders = whole(&place);
    assert_eq!(folders.len(), bounds.len());
    for (folder, bounds) in folders.iter().zip(bounds) {
        let count = count(&restored(folder, "").await?).await?;
        assert!(bounds.contains(&count), "{count} is outside {bounds:?}");
    }
    Ok(())
}
