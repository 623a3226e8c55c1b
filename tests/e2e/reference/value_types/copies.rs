//! The features that copy values to other replicas, shards and clusters. All samples go through them together.

use std::path::Path;

use anyhow::{Context, Result, ensure};
use kvorum_testkit::client::slots::slot_of;
use kvorum_testkit::cluster::succeed;
use kvorum_testkit::{Cluster, Connection, Shape, Value, wait};

use super::sample::{Sample, State};
use crate::suite::LONG_LEASE;
use crate::suite::operate::backup::{backup, prepare, restore, start};
use crate::suite::operate::reshard::operate;
use crate::suite::recover::point_in_time::{archived, now_ms};

/// `target` is an empty standalone server, for imports.
pub(super) async fn check(target: &Cluster, samples: &[Sample]) -> Result<()> {
    let dir = tempfile::tempdir()?;
    let archive = dir.path();
    let settings = vec![
        format!("backup-to = {archive:?}"),
        "backup-interval = 3600".to_owned(),
        "backup-log = true".to_owned(),
        "leader-balance = false".to_owned(),
        format!("failover-hold-ms = {}", wait::TIMEOUT.as_millis()),
        LONG_LEASE.to_owned(),
    ];
    let mut cluster =
        Cluster::start(Shape { shards: 2, settings, leader_ports: true, ..Shape::default() }).await?;
    archived(&cluster, archive).await?;

    let stored = endpoint(&cluster, samples).await.context("endpoint")?;
    verify_replicas(&cluster, 0, samples, &stored).await.context("replication")?;
    let slot = slot_of(samples[0].key.as_bytes());
    operate(&cluster, &format!("move-slots --slots {slot}-{slot} --to 1"))?;
    verify_replicas(&cluster, 1, samples, &stored).await.context("slot migration")?;
    restart_from_snapshots(&mut cluster, 1).await?;
    verify_replicas(&cluster, 1, samples, &stored).await.context("snapshots")?;
    export_and_import(&cluster, target, samples).await.context("export and import")?;
    backup_and_restore(&cluster, target, samples).await.context("backup")?;
    point_in_time_recovery(&cluster, archive, samples).await.context("point-in-time recovery")
}

/// The DUMP payload and the accounted size, which are the same everywhere in one cluster.
type Stored = (Value, i64);

async fn stored(client: &mut Connection, sample: &Sample) -> Result<Stored> {
    Ok((sample.run(client, "DUMP @").await?, sample.integer(client, "MEMORY USAGE @").await?))
}

/// Creates the samples through a server that does not lead their shard.
async fn endpoint(cluster: &Cluster, samples: &[Sample]) -> Result<Vec<Stored>> {
    let leader = wait::until("the shard has a leader", async || cluster.leader_of(0).await).await?;
    let client = &mut cluster.connect_endpoint(leader % 3 + 1).await?;
    let mut all = Vec::new();
    for sample in samples {
        sample.create(client).await?;
        sample.verify(client, State::Created).await?;
        all.push(stored(client, sample).await?);
    }
    Ok(all)
}

async fn verify_replicas(
    cluster: &Cluster,
    shard: u16,
    samples: &[Sample],
    expected: &[Stored],
) -> Result<()> {
    for server in cluster.numbers() {
        wait::until(&format!("server {server} has all samples"), async || -> Result<()> {
            let replica = &mut cluster.connect(server, shard).await?;
            replica.call(&["READONLY"]).await?;
            for (sample, expected) in samples.iter().zip(expected) {
                let (payload, bytes) = stored(replica, sample).await?;
                ensure!(payload == expected.0, "{} has another DUMP payload", sample.key);
                ensure!(bytes == expected.1, "{} takes {bytes} bytes instead of {}", sample.key, expected.1);
            }
            Ok(())
        })
        .await?;
    }
    Ok(())
}

async fn restart_from_snapshots(cluster: &mut Cluster, shard: u16) -> Result<()> {
    for server in cluster.numbers() {
        ensure!(cluster.connect(server, shard).await?.call(&["SAVE"]).await? == Value::ok());
    }
    cluster.kill_together(&[1, 2, 3])?;
    start(cluster).await
}

/// Checks that a standalone server has working copies of the samples, and empties it.
async fn verify_copies(server: &Cluster, samples: &[Sample]) -> Result<()> {
    let client = &mut server.connect(1, 0).await?;
    for sample in samples {
        sample.verify_and_change(client).await?;
    }
    ensure!(client.call(&["FLUSHALL"]).await? == Value::ok());
    Ok(())
}

async fn import(from: &Path, target: &Cluster, samples: &[Sample]) -> Result<()> {
    succeed(target.kvorum(&["import", "--to", &target.addr(1, 0), "--from"]).arg(from))?;
    verify_copies(target, samples).await.with_context(|| format!("import of {}", from.display()))
}

async fn export_and_import(cluster: &Cluster, target: &Cluster, samples: &[Sample]) -> Result<()> {
    let source = cluster.addr(1, 0);
    let file = cluster.dir().join("dump.rdb");
    succeed(cluster.kvorum(&["export", "--from", &source, "--to"]).arg(&file))?;
    import(&file, target, samples).await
}

async fn live_import(source: &Cluster, target: &Cluster, samples: &[Sample]) -> Result<()> {
    source.connect(1, 0).await?.call(&["CONFIG", "SET", "notify-keyspace-events", "EA"]).await?;
    let arguments = ["import", "--once", "--from", &source.addr(1, 0), "--to", &target.addr(1, 0), "--spool"];
    succeed(target.kvorum(&arguments).arg(target.dir().join("spool")))?;
    verify_copies(target, samples).await
}

async fn restored(from: &Path, flags: &str) -> Result<Cluster> {
    let mut server = prepare(Shape::standalone(1, "none"))?;
    succeed(&mut restore(from, &server, &[1], &format!("--mode standalone --durability none {flags}")))?;
    start(&mut server).await?;
    Ok(server)
}

async fn backup_and_restore(cluster: &Cluster, target: &Cluster, samples: &[Sample]) -> Result<()> {
    let backups = cluster.dir().join("backups");
    succeed(&mut backup(cluster, 1, &backups))?;
    let server = restored(&backups, "").await?;
    live_import(&server, target, samples).await.context("live import")?;
    verify_copies(&server, samples).await?;
    import(&backups, target, samples).await
}

/// Changes the samples, deletes them, and recovers to a time in between.
async fn point_in_time_recovery(cluster: &Cluster, archive: &Path, samples: &[Sample]) -> Result<()> {
    let client = &mut cluster.connect_endpoint(1).await?;
    for sample in samples {
        sample.verify_and_change(client).await?;
    }
    archived(cluster, archive).await?;
    let at_ms = now_ms();
    ensure!(client.call(&["FLUSHALL"]).await? == Value::ok());
    archived(cluster, archive).await?;

    let server = restored(archive, &format!("--at {at_ms}")).await?;
    let client = &mut server.connect(1, 0).await?;
    for sample in samples {
        sample.verify(client, State::Changed).await?;
    }
    Ok(())
}
