//! What a standby shows, and what it survives before its promotion.

use anyhow::{Result, ensure};
use kvorum_testkit::client::http::{self, Exposition};
use kvorum_testkit::cluster::succeed;
use kvorum_testkit::os::binary;
use kvorum_testkit::{Cluster, wait};
use serde_json::Value;

use super::{ask, assert_fails, await_status, catch_up, make_standby, say, shape};
use crate::suite::operate::backup::prepare;
use crate::suite::operate::reshard::{is_shown, operate};

async fn await_failure(standby: &mut Cluster, cause: &str) -> Result<()> {
    let has_cause = |row: &Value| row["failure"].as_str().is_some_and(|why| why.contains(cause));
    await_status(standby, cause, has_cause).await?;
    assert_fails(ask(standby, "status"), cause);
    is_shown(standby, "It cannot follow the log archive").await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_standby_shows_its_lag_and_survives_a_restart_and_a_shard_recovery() -> Result<()> {
    let archive = tempfile::tempdir()?;
    let [mut primary, mut standby] = [prepare(shape(archive.path(), 5))?, prepare(shape(archive.path(), 1))?];
    primary.spawn_founders().await?;
    let peers = Vec::from_iter(primary.numbers().map(|number| primary.peer_addr(number))).join(",");
    succeed(&mut primary.kvorum(&["cluster", "create", "--servers", &peers, "--replicas", "3"]))?;
    make_standby(&mut standby, archive.path()).await?;
    assert_eq!(say(&primary, "MSET a 1 b 2 c 3").await?, "OK");
    assert_eq!(catch_up(&primary, &mut standby).await?["keys"], 4);
    assert!(say(&standby, "GET a").await?.contains("LOADING"));
    assert!(operate(&standby, "status")?.contains("following"));
    is_shown(&mut standby, "behind its primary").await?;
    let get = async |path| http::get(&standby.http_addr(1), path).await;
    assert_eq!([get("/readyz").await?.status, get("/readyz?or-standby").await?.status], [503, 200]);
    let metrics = Exposition::parse(&get("/metrics").await?.body)?;
    assert!(metrics.value("kvorum_standby_lag_seconds", &[]) > 0.0);
    assert_eq!(metrics.try_value("kvorum_backup_log_enabled", &[]), None);
    assert_eq!(metrics.try_value("kvorum_problems", &[("kind", "standby"), ("level", "advice")]), None);

    standby.kill(1)?;
    say(&primary, "SET d 4").await?;
    standby.spawn_founders().await?;
    assert_eq!(catch_up(&primary, &mut standby).await?["keys"], 5);

    // Shard 1, with the key c, is on servers 4, 5 and 1.
    primary.kill_together(&[4, 5])?;
    let recover = "recover-shard --shard 1 --confirm-stopped 4,5 --accept-data-loss";
    wait::until("the shard is recovered", async || operate(&primary, recover)).await?;
    assert_eq!(say(&primary, "INCR c").await?, "(integer) 4");
    catch_up(&primary, &mut standby).await?;

    operate(&primary, "demote")?;
    ask(&standby, "promote")?;
    assert_eq!(say(&standby, "MGET a b c d").await?, r#"["1", "2", "4", "4"]"#);
    assert_fails(ask(&standby, "status"), "was promoted");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_older_standby_stops_at_a_new_level_and_resumes_once_upgraded() -> Result<()> {
    let [archive, programs] = [tempfile::tempdir()?, tempfile::tempdir()?];
    let older = binary::at_level(programs.path(), 4)?;
    let mut primary = Cluster::start_program(&older, shape(archive.path(), 1)).await?;
    let mut standby = Cluster::prepare(&older, shape(archive.path(), 1))?;
    make_standby(&mut standby, archive.path()).await?;
    say(&primary, "SET a 1").await?;
    catch_up(&primary, &mut standby).await?;

    let upgrade = async |site: &mut Cluster| {
        site.stop(1).await?;
        site.set_program(1, binary::kvorum());
        site.spawn_founders().await
    };
    upgrade(&mut primary).await?;
    primary.ready().await?;
    wait::until("the level is raised", async || operate(&primary, "upgrade --finish")).await?;
    say(&primary, "SET b 2").await?;
    await_failure(&mut standby, "upgrade this server").await?;
    upgrade(&mut standby).await?;
    assert_eq!(catch_up(&primary, &mut standby).await?["keys"], 3);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_standby_stays_within_its_memory_and_resumes_when_the_data_fits() -> Result<()> {
    let archive = tempfile::tempdir()?;
    let mut shape = shape(archive.path(), 1);
    shape.settings.push("backup-interval = 3".to_owned());
    let primary = Cluster::start(shape.clone()).await?;
    shape.settings.push("server-memory = \"200mb\"".to_owned());
    let mut standby = prepare(shape)?;
    make_standby(&mut standby, archive.path()).await?;
    catch_up(&primary, &mut standby).await?;
    for key in 0..20 {
        ensure!(say(&primary, &format!("SETRANGE {key} 9999999 x")).await? == "(integer) 10000000");
    }
    await_failure(&mut standby, "exceeds this server's memory").await?;
    say(&primary, "FLUSHALL; SET a 1").await?;
    assert_eq!(catch_up(&primary, &mut standby).await?["keys"], 2);
    Ok(())
}
