//! The workloads for the meta log.

use super::{Run, commands};
use anyhow::{Context, Result};
use kvorum_testkit::cluster::succeed;
use kvorum_testkit::os::binary::program_at_level;
use kvorum_testkit::wait;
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
    operate(run, &["rebalance"]).await?;
    operate(run, &["prefer-zone", "east"]).await?;
    operate(run, &["prefer-zone", "--none"]).await?;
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
pub(super) async fn upgrade(program: &Path, current: &Run) -> Result<Run> {
    let level = current.cluster.status()?["level"].as_u64().context("the status has no level")?;
    let mut run = start_at_level(program, current, u16::try_from(level - 1)?).await?;
    let write = |run: &mut Run| {
        run.clients.eval("return redis.call('rpush', 'versions', redis.REDIS_VERSION)", "0")?;
        run.clients.lines(&["XGROUP CREATE s g $ MKSTREAM", "XREADGROUP GROUP g alice STREAMS s >"])?;
        run.clients.log_reads(&["XINFO CONSUMERS s g", "SCAN 0 COUNT 1", "OBJECT HELP"])?;
        run.save()
    };
    commands::transactions(&mut run)?;
    write(&mut run)?;
    finish_upgrade(program, &mut run).await?;
    write(&mut run)?;
    commands::transactions(&mut run)?;
    Ok(run)
}

/// Starts a cluster of the same shape as `current`, whose server acts as the version of an earlier level.
async fn start_at_level(program: &Path, current: &Run, level: u16) -> Result<Run> {
    let earlier = program_at_level(program, current.cluster.dir(), level)?;
    Run::start(&earlier, current.cluster.shape().clone()).await
}

async fn finish_upgrade(program: &Path, run: &mut Run) -> Result<()> {
    run.cluster.set_program(1, program);
    run.cluster.set_client_program(program);
    run.restart().await?;
    run.operate(&["upgrade", "--finish"])
}

/// The clock of server 2 is two hours ahead for a while, and so is that of its shard. The correction shifts the
/// times in the shard of server 1.
pub(super) async fn clock(run: &mut Run) -> Result<()> {
    let writes = [
        "SET {b}relative v EX 3000",
        "SET {b}absolute v EXAT 4102444800",
        "HSETEX {b}fields EX 3000 FIELDS 1 f v",
        "XADD {b}stream * f v",
        "XREADGROUP GROUP g alice STREAMS {b}stream >",
        "TS.ADD {b}series * 1",
    ];
    let reads = [
        "MULTI",
        "INCR b",
        "PEXPIRETIME {b}relative",
        "PTTL {b}absolute",
        "HPTTL {b}fields FIELDS 1 f",
        "XPENDING {b}stream g - + 9",
        "EXEC",
    ];
    run.operate(&["replicas", "--count", "1"])?;
    sleep(2 * STEP_TIME).await;
    run.clients.succeed(&["XGROUP CREATE {b}stream g $ MKSTREAM"])?;
    run.clients.succeed(&writes)?;
    for offset_ms in [7_200_000, 0] {
        run.cluster.set_clock(2, offset_ms);
        run.cluster.kill(2)?;
        run.cluster.spawn(2)?;
        sleep(2 * STEP_TIME).await;
    }
    run.save()?;
    wait::blocking("the clock is corrected", || run.operate(&["correct-clock"]))?;
    run.clients.succeed(&reads)?;
    run.clients.succeed(&writes)?;
    run.clients.succeed(&reads)?;
    run.save()
}

/// A demotion rejects writes while a key expires. Then it is undone.
pub(super) async fn demotion(run: &mut Run) -> Result<()> {
    let archive = format!("backup-to = {:?}", run.cluster.dir().join("archive"));
    run.cluster.configure(1, &[&archive, "backup-log = true"])?;
    run.restart().await?;
    wait::blocking("the cluster is demoted", || {
        run.clients.lines(&["SET expiring v PX 5000"])?;
        run.operate(&["demote"])
    })?;
    run.clients.lines(&["SET rejected 1"])?;
    run.save()?;
    sleep(STEP_TIME).await;
    run.operate(&["demote", "--undo"])?;
    wait::blocking("writes are accepted", || run.clients.succeed(&["SET accepted 1"]))
}
