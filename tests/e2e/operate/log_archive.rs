//! The servers' side of the log archive: outages, gaps, retention and slow networks.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, SystemTime};

use anyhow::{Result, ensure};
use kvorum_testkit::client::http::{self, Exposition};
use kvorum_testkit::cluster::{Network, succeed};
use kvorum_testkit::fault::{Fault, Nemesis};
use kvorum_testkit::{Cluster, Shape, Value, wait};

use crate::suite::operate::backup::{backup, prepare, start};

const GAP_METRIC: &str = "kvorum_backup_log_gap_timestamp_seconds";

fn archiving(place: &Path, shape: Shape) -> Shape {
    let settings = vec![
        format!("backup-to = {place:?}"),
        "backup-log = true".to_owned(),
        "backup-keep = 2".to_owned(),
        // Only the newest WAL segment of 64 MiB is held.
        "backup-log-backlog-bytes = 1".to_owned(),
    ];
    Shape { settings, ..shape }
}

async fn metric(cluster: &Cluster, name: &str) -> Result<f64> {
    Ok(Exposition::parse(&http::get(&cluster.http_addr(1), "/metrics").await?.body)?.value(name, &[]))
}

async fn problems(cluster: &Cluster) -> Result<String> {
    let overview = http::get(&cluster.http_addr(1), "/console/overview").await?.body;
    Ok(serde_json::from_str::<serde_json::Value>(&overview)?["problems"].to_string())
}

async fn problem_appears(cluster: &Cluster, text: &str) -> Result<()> {
    wait::until("the problem appears", async || -> Result<()> {
        let problems = problems(cluster).await?;
        ensure!(problems.contains(text), "{problems}");
        Ok(())
    })
    .await
}

/// Waits until a time after this call is recoverable, replays to it, and returns the listing.
async fn catches_up(cluster: &Cluster, place: &Path) -> Result<String> {
    let now = SystemTime::UNIX_EPOCH.elapsed()?.as_secs_f64();
    let mut client = cluster.client();
    wait::until("the archive catches up", async || -> Result<()> {
        let _ = client.call(&["INCR", "activity"]).await;
        let problems = problems(cluster).await?;
        let recoverable = metric(cluster, "kvorum_backup_log_timestamp_seconds").await?;
        ensure!(recoverable > now && !problems.contains("is failing"), "{problems}");
        Ok(())
    })
    .await?;
    succeed(cluster.kvorum(&["restore", "--verify", "--at", "latest", "--from"]).arg(place))?;
    succeed(cluster.kvorum(&["restore", "--list", "--from"]).arg(place))
}

/// Writes so many MiB of log, and takes a snapshot, after which the log may be purged.
async fn write_and_snapshot(cluster: &Cluster, mebibytes: usize) -> Result<()> {
    let mut connection = cluster.connect(1, 0).await?;
    let value = "x".repeat(1 << 20);
    for _ in 0..mebibytes {
        assert_eq!(connection.call(&["SET", "large", &value]).await?, Value::ok());
    }
    assert_eq!(connection.call(&["SAVE"]).await?, Value::ok());
    Ok(())
}

/// Replaces a symbolic link atomically.
fn point(link: &Path, target: &Path) -> Result<()> {
    let draft = link.with_extension("new");
    std::os::unix::fs::symlink(target, &draft)?;
    Ok(fs::rename(draft, link)?)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_short_outage_is_caught_up_and_a_long_one_leaves_a_gap() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let [place, reachable, unreachable] = ["link", "directory", "file"].map(|name| dir.path().join(name));
    fs::create_dir(&reachable)?;
    fs::write(&unreachable, "")?;
    point(&place, &reachable)?;
    let cluster = Cluster::start(archiving(&place, Shape::standalone(1, "none"))).await?;
    catches_up(&cluster, &place).await?;

    // Without the hold, only 8 MiB before a snapshot would stay.
    for (mebibytes, has_gap) in [(12, false), (80, true)] {
        point(&place, &unreachable)?;
        write_and_snapshot(&cluster, mebibytes).await?;
        problem_appears(&cluster, "Log archiving is failing").await?;
        if has_gap {
            // The limit is checked twice per second.
            tokio::time::sleep(Duration::from_secs(2)).await;
        }
        point(&place, &reachable)?;
        let listing = catches_up(&cluster, &place).await?;
        assert_eq!(listing.contains("purged log entries"), has_gap, "{listing}");
        assert_eq!(metric(&cluster, GAP_METRIC).await? > 0.0, has_gap);
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lost_writes_begin_a_new_history_and_retention_deletes_the_old_one() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let [place, earlier] = ["backups", "earlier"].map(|name| dir.path().join(name));
    let mut cluster = Cluster::start(archiving(&place, Shape::standalone(1, "quorum-memory"))).await?;
    cluster.stop(1).await?;
    succeed(Command::new("cp").arg("-a").arg(cluster.server_dir(1)).arg(&earlier))?;
    start(&mut cluster).await?;
    catches_up(&cluster, &place).await?;

    // The server returns without entries that are in the archive, and reuses their indexes and term.
    cluster.kill(1)?;
    cluster.wipe(1)?;
    succeed(Command::new("cp").arg("-aT").arg(&earlier).arg(cluster.server_dir(1)))?;
    start(&mut cluster).await?;
    let listing = catches_up(&cluster, &place).await?;
    assert!(listing.contains("lost writes that were already archived"), "{listing}");

    let archive = place.join(format!("log-{}", cluster_id(&cluster)?));
    let histories = || -> Result<usize> {
        Ok(fs::read_dir(&archive)?
            .flatten()
            .filter(|it| it.path().is_dir() && it.file_name() != "cursors")
            .count())
    };
    assert_eq!(histories()?, 2);
    cluster.stop(1).await?;
    cluster.configure(1, &["backup-interval = 1"])?;
    start(&mut cluster).await?;
    wait::until("the first history is deleted", async || -> Result<()> {
        ensure!(histories()? == 1, "it still exists");
        Ok(())
    })
    .await?;
    cluster.kill(1)?;
    let listing = succeed(cluster.kvorum(&["restore", "--list", "--from"]).arg(&place))?;
    assert_eq!(listing.matches("Recoverable").count(), 1, "{listing}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_recovered_shard_begins_a_new_history() -> Result<()> {
    let place = tempfile::tempdir()?;
    let mut cluster = prepare(archiving(place.path(), Shape { servers: 5, ..Shape::default() }))?;
    cluster.spawn_founders().await?;
    let peers = Vec::from_iter(cluster.numbers().map(|number| cluster.peer_addr(number))).join(",");
    succeed(&mut cluster.kvorum(&["cluster", "create", "--replicas", "3", "--servers", &peers]))?;
    catches_up(&cluster, place.path()).await?;
    // Shard 1 is on servers 4, 5 and 1.
    cluster.kill_together(&[4, 5])?;
    let mut recover = cluster.kvorum(&["cluster", "recover-shard", "--server", &cluster.peer_addr(1)]);
    recover.args(["--shard", "1", "--confirm-stopped", "4,5", "--accept-data-loss"]);
    wait::until("the shard is recovered", async || succeed(&mut recover)).await?;
    let listing = catches_up(&cluster, place.path()).await?;
    assert!(listing.contains("shard 1 was recovered"), "{listing}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_history_after_a_clock_correction_is_the_latest() -> Result<()> {
    let place = tempfile::tempdir()?;
    let mut cluster = prepare(archiving(place.path(), Shape::standalone(1, "none")))?;
    cluster.set_clock(1, 3_600_000);
    cluster.bring_up().await?;
    catches_up(&cluster, place.path()).await?;
    cluster.stop(1).await?;
    cluster.set_clock(1, 0);
    start(&mut cluster).await?;
    cluster.client().call(&["SET", "later", "1"]).await.expect_ok();
    wait::until("the later key is recoverable", async || -> Result<()> {
        let mut verify = cluster.kvorum(&["restore", "--verify", "--at", "latest", "--from"]);
        let report = succeed(verify.arg(place.path()))?;
        ensure!(report.contains("keys: 2,"), "{report}");
        Ok(())
    })
    .await
}

fn cluster_id(cluster: &Cluster) -> Result<String> {
    Ok(serde_json::from_value(cluster.status()?["cluster_id"].clone())?)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn backups_and_marks_work_with_a_round_trip_of_90_ms() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let place = dir.path().join("scheduled");
    let mut cluster =
        Cluster::start(archiving(&place, Shape { network: Network::Proxied, ..Shape::default() })).await?;
    for shard in 0..3 {
        cluster.transfer(shard, shard + 1).await?;
    }
    cluster.inflict(&Fault::Delay(Duration::from_millis(45)))?;
    succeed(&mut backup(&cluster, 2, &dir.path().join("manual")))?;
    catches_up(&cluster, &place).await.map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_directory_that_is_not_shared_is_a_problem() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let mut cluster = prepare(Shape::default())?;
    for number in cluster.numbers() {
        let own = format!("backup-to = {:?}", dir.path().join(number.to_string()));
        cluster.configure(number, &[&own, "backup-log = true"])?;
    }
    cluster.bring_up().await?;
    let mut client = cluster.client();
    wait::until("the problem appears", async || -> Result<()> {
        for key in ["a", "b", "c"] {
            let _ = client.call(&["INCR", key]).await;
        }
        let problems = problems(&cluster).await?;
        ensure!(problems.contains("must be shared"), "{problems}");
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failed_retention_is_a_problem() -> Result<()> {
    let place = tempfile::tempdir()?;
    let settings = vec![
        format!("backup-to = {:?}", place.path()),
        "backup-interval = 1".to_owned(),
        "backup-keep = 1".to_owned(),
    ];
    let cluster = Cluster::start(Shape { settings, ..Shape::standalone(1, "none") }).await?;
    // Not even root can unlink a directory.
    let manifest = format!("20200101T000000.000Z-{}-scheduled/manifest.json", &cluster_id(&cluster)?[..8]);
    fs::create_dir_all(place.path().join(manifest))?;
    problem_appears(&cluster, "Backup retention is failing").await?;
    assert_eq!(metric(&cluster, "kvorum_backup_retention_failing").await?, 1.0);
    Ok(())
}
