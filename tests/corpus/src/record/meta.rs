//! The workloads for the meta log.

use super::{Run, commands};
use anyhow::{Context, Result};
use kvorum_testkit::Cluster;
use kvorum_testkit::cluster::succeed;
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::time::Duration;
use tokio::time::sleep;

/// Time that a cluster gets for a change of its members.
const STEP_TIME: Duration = Duration::from_secs(6);

/// Creates, changes and deletes ACL users.
pub(super) fn users(run: &mut Run) -> Result<()> {
    for line in [
        "ACL SETUSER alice on >first ~app:* &news +@read",
        "ACL SETUSER bob on nopass %R~in:* %W~out:* +@all -@dangerous (~other +get)",
        "ACL SETUSER alice <first >second +config|get",
        "ACL SETUSER default -shutdown",
        "ACL SETUSER bob off",
        "ACL SETUSER zoë reset",
        "ACL DELUSER bob",
    ] {
        run.clients.succeed(&[line])?;
        run.save_topology()?;
    }
    Ok(())
}

pub(super) fn backup(run: &mut Run) -> Result<()> {
    let mut command = run.cluster.kvorum(&["backup", "--server", &run.cluster.peer_addr(1), "--to"]);
    succeed(command.arg(run.cluster.dir().join("backup"))).map(drop)
}

/// Servers join with a zone, leave, lose their data and fail.
pub(super) async fn members(run: &mut Run) -> Result<()> {
    let operate = async |run: &mut Run, arguments: &[&str]| {
        run.operate(arguments)?;
        sleep(STEP_TIME).await;
        run.save_topology()
    };
    let new = run.cluster.peer_addr(4);
    run.cluster.configure(4, &["zone = \"east\""])?;
    run.cluster.spawn(4)?;
    run.cluster.listens(4).await?;
    operate(run, &["join", "--new", &new, "--no-rebalance"]).await?;
    operate(run, &["replicas", "--count", "4"]).await?;
    run.cluster.kill(3)?;
    run.cluster.wipe(3)?;
    run.cluster.spawn(3)?;
    sleep(2 * STEP_TIME).await;
    operate(run, &["prefer", "--shard", "1"]).await?;
    operate(run, &["leave", "--id", "2", "--fewer-replicas"]).await?;
    run.cluster.kill(4)?;
    sleep(STEP_TIME).await;
    operate(run, &["remove", "--id", "4"]).await
}

/// Shard 1 loses its only replica, which is on server 2, and is recovered from a backup.
pub(super) async fn recovery(run: &mut Run) -> Result<()> {
    backup(run)?;
    run.operate(&["replicas", "--count", "1"])?;
    sleep(2 * STEP_TIME).await;
    run.cluster.kill(2)?;
    sleep(STEP_TIME).await;
    let from = format!("--from={}", run.cluster.dir().join("backup").display());
    run.operate(&["recover-shard", "--shard=1", &from, "--confirm-stopped=2", "--accept-data-loss"])?;
    sleep(STEP_TIME).await;
    run.clients.succeed(&["SET b kept"])
}

/// Starts a cluster one level below `current`, and runs the same commands before and after its upgrade.
pub(super) async fn upgrade(program: &Path, current: &Cluster) -> Result<Run> {
    let level = current.status()?["level"].as_u64().context("the status has no level")? - 1;
    let earlier = current.dir().join("kvorum-of-previous-level");
    fs::write(&earlier, format!("#!/bin/sh\nKVORUM_FEATURE_LEVEL={level} exec {program:?} \"$@\"\n"))?;
    fs::set_permissions(&earlier, fs::Permissions::from_mode(0o755))?;
    let mut run = Run::start(&earlier, current.shape().clone()).await?;
    let write = |run: &mut Run| {
        run.clients.eval("return redis.call('rpush', 'versions', redis.REDIS_VERSION)", "0")?;
        run.clients.lines(&["XGROUP CREATE s g $ MKSTREAM", "XREADGROUP GROUP g alice STREAMS s >"])?;
        run.clients.log_reads(&["XINFO CONSUMERS s g", "SCAN 0 COUNT 1", "OBJECT HELP"])?;
        run.save()
    };
    commands::transactions(&mut run)?;
    write(&mut run)?;
    run.cluster.set_program(1, program);
    run.restart().await?;
    run.operate(&["upgrade", "--finish"])?;
    write(&mut run)?;
    commands::transactions(&mut run)?;
    Ok(run)
}
