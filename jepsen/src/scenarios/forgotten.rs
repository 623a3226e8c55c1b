//! Servers that lost data: files that are missing, outdated, truncated, or another server's.

use std::path::Path;

use anyhow::{Context, Result, ensure};
use kvorum_testkit::{Disks, Shape, fault::wal};

use crate::stage::{ScenarioContext, TIMEOUT};
use crate::{Need, Scenario, promise};

pub(super) const ALL: &[Scenario] = &[
    Scenario {
        name: "lost-log",
        fault: "the log of one server is deleted while it is down; then it meets one that was away, without the leader",
        promise: promise::WRITES,
        needs: &[],
        run: |stage| Box::pin(lost_log(stage)),
    },
    Scenario {
        name: "failed-sync",
        fault: "with quorum-memory, the disk of one server cannot keep what was written, and works again later",
        promise: promise::WRITES,
        needs: &[Need::Root, Need::Mount, Need::Loop],
        run: |stage| Box::pin(failed_sync(stage)),
    },
    Scenario {
        name: "old-image",
        fault: "the data of one server are put back to an older state, as by an image of its machine",
        promise: promise::WRITES,
        needs: &[],
        run: |stage| Box::pin(old_image(stage)),
    },
    Scenario {
        name: "old-follower",
        fault: "the data of one follower are put back to an older state, while the leader goes on",
        promise: promise::WRITES,
        needs: &[],
        run: |stage| Box::pin(old_follower(stage)),
    },
    Scenario {
        name: "damaged-log",
        fault: "one byte of the leader's log is wrong, and it finds out when a follower needs that part",
        promise: promise::WRITES,
        needs: &[],
        run: |stage| Box::pin(damaged_log(stage)),
    },
    Scenario {
        name: "cut-log",
        fault: "a follower's disk loses the end of what it had confirmed, while the leader lives",
        promise: promise::WRITES,
        needs: &[],
        run: |stage| Box::pin(cut_log(stage)),
    },
    Scenario {
        name: "lost-snapshots",
        fault: "the folder with the snapshots of one server is deleted; it meets one that was away, without the leader",
        promise: promise::WRITES,
        needs: &[],
        run: |stage| Box::pin(lost_snapshots(stage)),
    },
    Scenario {
        name: "old-notes",
        fault: "a server loses power with quorum-memory, and running.json, which would tell, is an old copy",
        promise: promise::WRITES,
        needs: &[],
        run: |stage| Box::pin(old_notes(stage)),
    },
    Scenario {
        name: "no-notes",
        fault: "a server loses power with quorum-memory, and running.json, which would tell, is gone",
        promise: promise::WRITES,
        needs: &[],
        run: |stage| Box::pin(no_notes(stage)),
    },
    Scenario {
        name: "lost-metadata",
        fault: "topology.json of one server is deleted",
        promise: promise::WRITES,
        needs: &[],
        run: |stage| Box::pin(lost_metadata(stage)),
    },
    Scenario {
        name: "copied-identity",
        fault: "a server gets a copy of another one's data, and both run",
        promise: promise::WRITES,
        needs: &[],
        run: |stage| Box::pin(copied_identity(stage, false)),
    },
    Scenario {
        name: "copy-runs-first",
        fault: "a server gets a copy of another one's data, and serves with it before the original starts",
        promise: promise::WRITES,
        needs: &[],
        run: |stage| Box::pin(copied_identity(stage, true)),
    },
    Scenario {
        name: "swapped-data",
        fault: "two servers start with each other's data",
        promise: promise::WRITES,
        needs: &[],
        run: |stage| Box::pin(swapped_data(stage)),
    },
    Scenario {
        name: "old-majority",
        fault: "two of three servers are put back to an older state while all are down",
        promise: promise::WRITES,
        needs: &[],
        run: |stage| Box::pin(old_majority(stage)),
    },
    Scenario {
        name: "old-cluster",
        fault: "all servers are put back to the same backup",
        promise: "Everything dies and restarts: a shard serves as soon as a majority of its replicas is back and has elected a leader.",
        needs: &[],
        run: |stage| Box::pin(old_cluster(stage)),
    },
];

fn one_shard() -> Shape {
    Shape { shards: 1, ..Shape::default() }
}

/// Makes server 1 the leader and kills server 3, so that only servers 1 and 2 acknowledge the writes.
async fn two_acknowledge(stage: &mut ScenarioContext) -> Result<()> {
    stage.lead(0, 1).await?;
    stage.kill(&[3])?;
    stage.write(100).await
}

/// Starts servers 2 and 3 while server 1 is frozen. Of these two, only server 2 can have the writes that 1 and 2
/// acknowledged.
async fn two_meet_without_the_leader(stage: &mut ScenarioContext) -> Result<()> {
    stage.freeze(1)?;
    stage.run(&[2, 3])?;
    stage.elects(&[2, 3]).await;
    stage.thaw(1)
}

async fn all_is_there(stage: &mut ScenarioContext) -> Result<()> {
    stage.heals().await;
    stage.keeps_writes().await?;
    stage.agree().await;
    Ok(())
}

async fn lost_log(stage: &mut ScenarioContext) -> Result<()> {
    stage.start(one_shard()).await?;
    two_acknowledge(stage).await?;
    stage.kill(&[2])?;
    stage.delete(2, "wal/segment-")?;
    two_meet_without_the_leader(stage).await?;
    all_is_there(stage).await
}

async fn failed_sync(stage: &mut ScenarioContext) -> Result<()> {
    let disks = Disks::Thin(2, 400 << 20);
    stage.start(Shape { durability: "quorum-memory", disks, ..one_shard() }).await?;
    stage.lead(0, 1).await?;
    stage.kill(&[3])?;
    // Earlier writes are synced within a second.
    tokio::time::sleep(std::time::Duration::from_millis(1500)).await;
    stage.say("The volume of server 2 has no room behind it any more: syncs will fail.");
    stage.cluster().disk(2)?.leave(0)?;
    stage.write(1).await?;
    // The next sync, within a second, ends the majority. On a busy machine that comes before the last write.
    if let Err(error) = stage.write(99).await {
        stage.say(format_args!("The writes end early: {error}"));
    }
    let status = stage.cluster().exit_of(2).await?;
    stage.say(format_args!("Server 2 could not sync, and has ended ({status}). Its volume is mended."));
    stage.cluster().disk(2)?.mend()?;
    two_meet_without_the_leader(stage).await?;
    all_is_there(stage).await
}

async fn old_image(stage: &mut ScenarioContext) -> Result<()> {
    stage.start(one_shard()).await?;
    stage.lead(0, 1).await?;
    stage.stop(2).await?;
    let copy = stage.copy(2)?;
    stage.run(&[2])?;
    stage.heals().await;
    two_acknowledge(stage).await?;
    stage.kill(&[2])?;
    stage.restore(2, &copy, "")?;
    two_meet_without_the_leader(stage).await?;
    all_is_there(stage).await
}

async fn old_follower(stage: &mut ScenarioContext) -> Result<()> {
    stage.start(one_shard()).await?;
    stage.lead(0, 1).await?;
    stage.stop(2).await?;
    let copy = stage.copy(2)?;
    stage.run(&[2])?;
    stage.heals().await;
    stage.write(100).await?;
    stage.kill(&[2])?;
    stage.restore(2, &copy, "")?;
    stage.run(&[2])?;
    all_is_there(stage).await
}

async fn damaged_log(stage: &mut ScenarioContext) -> Result<()> {
    stage.start(one_shard()).await?;
    stage.lead(0, 1).await?;
    stage.write(20).await?;
    stage.kill(&[2])?;
    stage.fill(40).await?;
    let segment = wal::segments(&stage.cluster().server_dir(1))?.remove(0);
    wal::flip(&segment, 2_000_000)?;
    stage.say("A byte in the middle of server 1's log changes.");
    stage.run(&[2])?;
    all_is_there(stage).await
}

async fn cut_log(stage: &mut ScenarioContext) -> Result<()> {
    stage.start(one_shard()).await?;
    stage.lead(0, 1).await?;
    stage.write(100).await?;
    stage.kill(&[2])?;
    let segment = wal::segments(&stage.cluster().server_dir(2))?.pop().context("a segment")?;
    let frames = wal::frames(&segment)?;
    let cut = frames.get(frames.len().saturating_sub(50)).context("a frame")?.offset;
    wal::cut(&segment, cut)?;
    stage.say("The last 50 writes to server 2's log are gone.");
    stage.run(&[2])?;
    all_is_there(stage).await
}

async fn lost_snapshots(stage: &mut ScenarioContext) -> Result<()> {
    stage.start(one_shard()).await?;
    two_acknowledge(stage).await?;
    let saved = stage.call(2, 0, &["SAVE"]).await?;
    ensure!(saved.error().is_none(), "SAVE: {saved}");
    stage.say("Server 2 has written a snapshot, and its log before that is dispensable.");
    stage.kill(&[2])?;
    stage.delete(2, "snapshots")?;
    two_meet_without_the_leader(stage).await?;
    all_is_there(stage).await
}

async fn old_notes(stage: &mut ScenarioContext) -> Result<()> {
    power_without_notes(stage, true).await
}

async fn no_notes(stage: &mut ScenarioContext) -> Result<()> {
    power_without_notes(stage, false).await
}

/// Server 2 loses power and with it the end of its log. The file in which it recorded its own state is restored
/// from an old copy, or missing.
async fn power_without_notes(stage: &mut ScenarioContext, old: bool) -> Result<()> {
    stage.start(Shape { durability: "quorum-memory", ..one_shard() }).await?;
    stage.write(10).await?;
    stage.stop(2).await?;
    let copy = stage.copy(2)?;
    stage.run(&[2])?;
    stage.heals().await;
    two_acknowledge(stage).await?;
    stage.lose_power(2)?;
    let segment = wal::segments(&stage.cluster().server_dir(2))?.pop().context("a segment")?;
    let frames = wal::frames(&segment)?;
    let cut = frames.get(frames.len().saturating_sub(50)).context("a frame")?.offset;
    wal::cut(&segment, cut)?;
    stage.say("With the power went the last 50 writes to its log, which were not synced.");
    if old {
        stage.restore(2, &copy, "running.json")?;
    } else {
        stage.delete(2, "running.json")?;
    }
    two_meet_without_the_leader(stage).await?;
    all_is_there(stage).await
}

async fn lost_metadata(stage: &mut ScenarioContext) -> Result<()> {
    stage.start(one_shard()).await?;
    stage.write(100).await?;
    stage.kill(&[2])?;
    stage.delete(2, "topology.json")?;
    stage.run(&[2])?;
    all_is_there(stage).await
}

async fn copied_identity(stage: &mut ScenarioContext, is_copy_first: bool) -> Result<()> {
    stage.start(one_shard()).await?;
    stage.lead(0, 1).await?;
    stage.write(100).await?;
    stage.stop(2).await?;
    stage.stop(3).await?;
    let (two, three) = (stage.copy(2)?, stage.copy(3)?);
    become_other(stage, 3, &two)?;
    stage.run(if is_copy_first { &[3] } else { &[2, 3] })?;
    let why = stage.wait(TIMEOUT, async |stage| {
        let outcome = stage.client().call(&["SET", "after", "1"]).await;
        ensure!(matches!(&outcome, kvorum_testkit::Outcome::Ok(v) if v.error().is_none()), "{outcome}");
        Ok(())
    });
    let why = why.await;
    stage.check("clients can write", why.is_none(), why.unwrap_or_else(|| "SET is acknowledged".to_owned()));
    if is_copy_first {
        stage.run(&[2])?;
    }
    // The one that is met second starts again, which closes its clients' connections.
    let why = stage.wait(TIMEOUT, async |stage| {
        let gave_way = [2, 3].map(|server| stage.cluster().log(server).contains("data set aside"));
        ensure!(gave_way[0] != gave_way[1], "servers 2 and 3 have set their data aside: {gave_way:?}");
        Ok(())
    });
    let why = why.await;
    stage.check(
        "one of the two gives way",
        why.is_none(),
        why.unwrap_or_else(|| "it sets its data aside".to_owned()),
    );
    stage.keeps_writes().await?;
    stage.say("Server 3 gets its own data back.");
    stage.cluster().kill(3).or_else(|_| Ok::<_, anyhow::Error>(()))?;
    become_other(stage, 3, &three)?;
    stage.run(&[3])?;
    all_is_there(stage).await
}

async fn swapped_data(stage: &mut ScenarioContext) -> Result<()> {
    stage.start(one_shard()).await?;
    stage.write(100).await?;
    stage.stop(2).await?;
    stage.stop(3).await?;
    let (two, three) = (stage.copy(2)?, stage.copy(3)?);
    become_other(stage, 2, &three)?;
    become_other(stage, 3, &two)?;
    stage.run(&[2, 3])?;
    stage.elects(&[1, 2, 3]).await;
    for server in [2, 3] {
        let said = stage.cluster().log(server);
        let last = said.lines().rev().find(|line| line.contains("kvorum: ")).unwrap_or("nothing of it");
        stage.note(format_args!("Server {server} says: {last}"));
        let _ = stage.cluster().kill(server);
    }
    stage.say("Both get their own data back, as they are now.");
    let (two, three) = (stage.copy(3)?, stage.copy(2)?);
    become_other(stage, 2, &two)?;
    become_other(stage, 3, &three)?;
    stage.run(&[2, 3])?;
    all_is_there(stage).await
}

/// Replaces all files of a server with a copy of another server's data.
fn become_other(stage: &mut ScenarioContext, server: u16, copy: &Path) -> Result<()> {
    stage.say(format_args!(
        "Server {server} gets the data of {}.",
        copy.file_name().unwrap_or_default().display()
    ));
    stage.cluster().wipe(server)?;
    let to = stage.cluster().server_dir(server);
    for entry in std::fs::read_dir(copy)? {
        let entry = entry?;
        if entry.file_name() != "kvorum.toml" {
            let mut cp = std::process::Command::new("cp");
            kvorum_testkit::cluster::succeed(cp.arg("-a").args([&entry.path(), &to]))?;
        }
    }
    Ok(())
}

async fn old_majority(stage: &mut ScenarioContext) -> Result<()> {
    stage.start(one_shard()).await?;
    stage.write(20).await?;
    let copies = back_up(stage, &[2, 3]).await?;
    stage.run(&[2, 3])?;
    stage.heals().await;
    stage.write(100).await?;
    stage.kill(&[1, 2, 3])?;
    for (server, copy) in [2, 3].into_iter().zip(&copies) {
        stage.restore(server, copy, "")?;
    }
    stage.run(&[1, 2, 3])?;
    // For a moment after their start, all servers still name the leader of their last term. So only an answer shows that the shard serves.
    let answers = async |stage: &mut ScenarioContext| {
        for server in [1, 2, 3] {
            if stage.call(server, 0, &["EXISTS", "row1:0"]).await.is_ok_and(|reply| reply.integer().is_some())
            {
                return Ok(());
            }
        }
        anyhow::bail!("no server answers")
    };
    if stage.wait(std::time::Duration::from_secs(10), answers).await.is_some() {
        stage.check("nothing is lost silently", true, "the shard does not serve");
        return Ok(());
    }
    all_is_there(stage).await
}

async fn old_cluster(stage: &mut ScenarioContext) -> Result<()> {
    stage.start(one_shard()).await?;
    stage.write(100).await?;
    let copies = back_up(stage, &[1, 2, 3]).await?;
    stage.run(&[1, 2, 3])?;
    stage.heals().await;
    let later = stage.client().call(&["SET", "later", "1"]).await;
    stage.say(format_args!("A value is written after the backup: {later}."));
    stage.kill(&[1, 2, 3])?;
    for (server, copy) in [1, 2, 3].into_iter().zip(&copies) {
        stage.restore(server, copy, "")?;
    }
    stage.run(&[1, 2, 3])?;
    all_is_there(stage).await?;
    stage.write(20).await?;
    stage.keeps_writes().await
}

async fn back_up(stage: &mut ScenarioContext, servers: &[u16]) -> Result<Vec<std::path::PathBuf>> {
    for &server in servers {
        stage.stop(server).await?;
    }
    servers.iter().map(|&server| stage.copy(server)).collect()
}
