//! Demotions and promotions that meet each other, or are interrupted.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::Command;

use anyhow::{Result, ensure};
use kvorum_testkit::client::connection::words;
use kvorum_testkit::cluster::succeed;
use kvorum_testkit::{Cluster, wait};

use super::{ask, assert_fails, await_status, catch_up, make_standby, say, shape, start_sites};
use crate::suite::operate::backup::{prepare, whole};
use crate::suite::operate::reshard::{is_shown, operate};

fn copy_tree(from: &Path, to: &Path) -> Result<()> {
    succeed(Command::new("cp").arg("-a").arg(from.join(".")).arg(to)).map(drop)
}

pub(super) async fn await_reply(site: &Cluster, lines: &str, part: &str) -> Result<()> {
    wait::until(part, async || {
        let reply = say(site, lines).await?;
        ensure!(reply.contains(part), "{lines}: {reply}");
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_demotion_stops_every_write_until_it_is_undone_or_final() -> Result<()> {
    let archive = tempfile::tempdir()?;
    let [mut primary, mut standby] = start_sites(archive.path(), [1, 1]).await?;
    say(&primary, "CONFIG SET database-maxmemory-policy 3=allkeys-lru database-maxmemory 3=1mb").await?;
    say(&primary, "SET a 1; SET b 1; SELECT 3; SET a 3").await?;
    catch_up(&primary, &mut standby).await?;
    let mut blocked = primary.connect_endpoint(1).await?;
    blocked.send(&words("BLPOP jobs 0")).await?;
    operate(&primary, "demote")?;
    assert!(blocked.receive().await?.to_string().contains("READONLY"));
    for write in [
        "SET a 2",
        "DEL a b",
        "FLUSHALL",
        "RENAME a b",
        "MULTI; INCR a; INCR b; EXEC",
        "EVAL return(redis.call('INCR','a')) 1 a",
        "EVAL return(redis.call('INCR','a')+redis.call('INCR','b')) 2 a b",
        "SELECT 3; SET a 4",
        "ACL SETUSER late",
        "CONFIG SET maxmemory-policy allkeys-lru",
    ] {
        let reply = say(&primary, write).await?;
        assert!(reply.contains("cluster is demoted"), "{write}: {reply}");
    }
    assert_eq!(say(&primary, "MGET a b").await?, r#"["1", "1"]"#);
    is_shown(&mut primary, "The cluster is demoted").await?;

    await_status(&mut standby, "the standby sees the demotion", |row| row["is_demoted"] == true).await?;
    operate(&primary, "demote --undo")?;
    assert_fails(ask(&standby, "promote"), "no changes made");
    await_reply(&primary, "SET a 5", "OK").await?;

    operate(&primary, "demote")?;
    ask(&standby, "promote")?;
    assert_fails(operate(&primary, "demote --undo"), "was promoted");
    assert!(say(&primary, "SET a 6").await?.contains("READONLY"));
    assert_eq!(say(&standby, "INCR a").await?, "(integer) 6");
    assert_eq!(say(&standby, "SELECT 3; INCR a").await?, "(integer) 4");
    let info = say(&standby, "SELECT 3; INFO memory").await?;
    assert!(
        info.contains("maxmemory_policy:allkeys-lru") && info.contains("database_maxmemory:1048576"),
        "{info}"
    );

    wait::until("the new cluster has an archive", async || operate(&standby, "demote")).await?;
    assert_fails(ask(&standby, "promote"), "promote the other site");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_returning_primary_stops_its_writes_and_a_second_standby_is_not_promoted() -> Result<()> {
    let archive = tempfile::tempdir()?;
    let [mut primary, mut standby] = start_sites(archive.path(), [1, 1]).await?;
    let mut other = prepare(shape(archive.path(), 1))?;
    make_standby(&mut other, archive.path()).await?;
    say(&primary, "SET a 1").await?;
    catch_up(&primary, &mut standby).await?;
    catch_up(&primary, &mut other).await?;
    say(&primary, "SET late 1").await?;
    primary.stop(1).await?;
    // Without an archive of its own, the new cluster cannot become the other standby's primary.
    let config = standby.server_dir(1).join("kvorum.toml");
    standby.kill(1)?;
    std::fs::write(&config, std::fs::read_to_string(&config)?.replace("\nbackup-", "\n# backup-"))?;
    standby.spawn_founders().await?;
    let said = ask(&standby, "promote --accept-data-loss")?;
    assert!(said.contains(" s ago") && said.contains("cannot have a standby itself"), "{said}");
    assert_fails(ask(&other, "promote --accept-data-loss"), "was promoted with the data of");

    primary.spawn(1)?;
    await_reply(&primary, "SET b 1", "The cluster is demoted").await?;
    assert_eq!(say(&primary, "MGET a late").await?, r#"["1", "1"]"#);
    assert_fails(operate(&primary, "demote --undo"), "was promoted");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_failed_promotion_is_repeated_with_a_majority_of_the_seeds() -> Result<()> {
    let archive = tempfile::tempdir()?;
    let [mut primary, mut standby] = start_sites(archive.path(), [1, 3]).await?;
    say(&primary, "MSET a 1 b 2 c 3").await?;
    catch_up(&primary, &mut standby).await?;
    primary.kill(1)?;

    standby.kill(3)?;
    let config = standby.server_dir(3).join("kvorum.toml");
    let agreed = std::fs::read(&config)?;
    standby.configure(3, &["maxmemory = \"200mb\""])?;
    standby.spawn(3)?;
    standby.listens(3).await?;
    assert_fails(ask(&standby, "status"), "differ in maxmemory");
    assert_fails(ask(&standby, "promote --accept-data-loss"), "differ in maxmemory");
    standby.kill(3)?;
    std::fs::write(config, agreed)?;
    standby.spawn(3)?;
    await_status(&mut standby, "the seeds agree", |row| row["mark"].is_object() && row["failure"].is_null())
        .await?;

    // Server 3 cannot write its replicas, after the others have written theirs.
    let obstacle = standby.server_dir(3).join("staged-restore");
    std::fs::write(&obstacle, "")?;
    assert_fails(ask(&standby, "promote --accept-data-loss"), "no changes made");
    standby.kill_together(&[2, 3])?;
    std::fs::remove_file(obstacle)?;
    standby.spawn(2)?;
    standby.listens(2).await?;

    assert_fails(ask(&standby, "promote"), "name the others with --servers");
    assert_fails(ask(&standby, &format!("promote --servers {}", standby.peer_addr(1))), "majority");
    let promote =
        format!("promote --accept-data-loss --servers {},{}", standby.peer_addr(1), standby.peer_addr(2));
    let said = ask(&standby, &promote)?;
    assert_eq!(said.lines().last(), ask(&standby, &promote)?.lines().last());
    assert_eq!(say(&standby, "INCR a; MGET a b c").await?, r#"["2", "2", "3"]"#);

    standby.spawn(3)?;
    wait::until("the third seed has joined", async || {
        ensure!(standby.status_of(3)?["servers"].as_array().map(Vec::len) == Some(3));
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_promotion_keeps_the_current_users_and_completes_despite_retention() -> Result<()> {
    let archive = tempfile::tempdir()?;
    let mut shape = shape(archive.path(), 1);
    let mut primary = Cluster::start(shape.clone()).await?;
    let retention = ["backup-interval = 2", "backup-keep = 1"];
    shape.settings.extend(retention.map(str::to_owned));
    let users = primary.dir().join("users.acl");
    std::fs::write(&users, "user gone on nopass +@all\n")?;
    shape.settings.extend(["requirepass = \"old\"".to_owned(), format!("aclfile = {users:?}")]);
    let mut standby = prepare(shape)?;
    make_standby(&mut standby, archive.path()).await?;
    catch_up(&primary, &mut standby).await?;
    assert_eq!(say(&primary, "SET a 1; CONFIG SET requirepass new").await?, "OK");
    operate(&primary, "demote --pass new")?;

    // The seed is rolled back to a moment after the decision: it has its identity, and has not started.
    let before = tempfile::tempdir()?;
    standby.stop(1).await?;
    copy_tree(&standby.server_dir(1), before.path())?;
    let config = standby.server_dir(1).join("kvorum.toml");
    std::fs::write(&config, std::fs::read_to_string(&config)?.replace("\nbackup-", "\n# backup-"))?;
    standby.spawn_founders().await?;
    let said = ask(&standby, "promote")?;
    assert!(said.contains("promoted: cluster"), "{said}");
    standby.kill(1)?;
    standby.wipe(1)?;
    copy_tree(before.path(), &standby.server_dir(1))?;
    // Before the promotion, such a short retention could delete segments that the standby has not read.
    primary.stop(1).await?;
    primary.configure(1, &retention)?;
    primary.spawn_founders().await?;
    let mut seen = BTreeSet::from_iter(whole(archive.path()));
    let before = seen.len();
    wait::until("further backups have replaced each other", async || {
        seen.extend(whole(archive.path()));
        seen.len() >= before + 3
    })
    .await?;
    standby.spawn_founders().await?;

    // The second start shows that the configured users were not merely late.
    for _ in 0..2 {
        await_reply(&standby, "AUTH new; INCRBY a 0", "(integer) 1").await?;
        wait::until("the server has dealt with its users", async || {
            standby.server_dir(1).join("access.json").exists()
        })
        .await?;
        assert_eq!(say(&standby, "AUTH new; ACL USERS").await?, r#"["default"]"#);
        standby.stop(1).await?;
        standby.spawn_founders().await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restore_from_does_not_compete_with_a_standby() -> Result<()> {
    let archive = tempfile::tempdir()?;
    let [mut primary, mut standby] = start_sites(archive.path(), [1, 1]).await?;
    catch_up(&primary, &mut standby).await?;
    operate(&primary, "demote")?;
    primary.kill(1)?;
    let restores = format!("standalone = true\nrestore-from = {:?}", archive.path());
    primary.configure(1, &[&restores])?;
    for attempt in 1..=2 {
        primary.wipe(1)?;
        primary.spawn(1)?;
        assert!(!primary.exit_of(1).await?.success());
        assert_eq!(primary.log(1).matches("Set `standby = true`").count(), attempt, "{}", primary.log(1));
        let backups = whole(archive.path()).len();
        ask(&standby, "promote")?;
        wait::until("the new cluster has a backup", async || {
            attempt == 2 || whole(archive.path()).len() > backups
        })
        .await?;
    }
    Ok(())
}
