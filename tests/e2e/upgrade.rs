//! Upgrades, with the binary under test standing in for earlier versions. `cargo xtask upgrade` uses the
//! real releases.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use kvorum_jepsen::{Plan, Target, Verdict, test, workload};
use kvorum_testkit::cluster::dev::Playground;
use kvorum_testkit::cluster::{info_fields, succeed};
use kvorum_testkit::random::Random;
use kvorum_testkit::{Cluster, Outcome, Shape, Value, Via, client::http, os::binary, wait};

use super::backup;

/// The level of the binary under test, and the version that introduced it.
pub(super) const NEWEST_LEVEL: u16 = 5;
const NEWEST_VERSION: &str = "Kvorum 0.5";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_write_is_lost_and_no_replica_is_replaced_from_level_1() -> Result<()> {
    upgrade_under_load(1, Target::Kvorum(3)).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_write_is_lost_and_no_replica_is_replaced_from_level_2() -> Result<()> {
    upgrade_under_load(2, Target::Kvorum(3)).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_write_through_a_leader_port_is_lost() -> Result<()> {
    upgrade_under_load(2, Target::LeaderPorts(3)).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clients_of_proxies_see_no_error_from_level_3() -> Result<()> {
    upgrade_under_load(3, Target::OneAddress { servers: 3, via: Via::Proxy, is_standalone: false }).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clients_of_proxies_see_no_error_from_level_4() -> Result<()> {
    upgrade_under_load(4, Target::OneAddress { servers: 3, via: Via::Proxy, is_standalone: false }).await
}

/// Upgrades, rolls back, upgrades again and finishes.
async fn upgrade_under_load(level: u16, target: Target) -> Result<()> {
    let mode = if target == Target::LeaderPorts(3) { "standalone" } else { "cluster" };
    let dir = tempfile::tempdir()?;
    let plan = Plan {
        workload: workload::ALL.iter().find(|workload| workload.name == "append").context("a workload")?,
        target,
        faults: Vec::new(),
        commands: None,
        length: Duration::from_secs(3),
        clients: 12,
        rate: 500,
        seed: Random::for_run("upgrade").1,
        program: binary::kvorum().to_owned(),
        upgrade_from: Some(binary::at_level(dir.path(), level)?),
        report: binary::target_dir().join(format!("jepsen/upgrade-{mode}-from-{level}")),
    };
    assert_eq!(test(&plan).await?, Verdict::Held, "{}", plan.report.display());
    Ok(())
}

/// The output of `kvorum cluster …`, and whether it succeeded.
fn operate(cluster: &Cluster, words: &[&str]) -> Result<(bool, String)> {
    let output =
        cluster.kvorum(&[&["cluster"], words, &["--server", &cluster.peer_addr(1)]].concat()).output()?;
    Ok((output.status.success(), String::from_utf8([output.stdout, output.stderr].concat())?))
}

pub(super) async fn restart_with_this_version(cluster: &mut Cluster, server: u16) -> Result<()> {
    cluster.stop(server).await?;
    cluster.set_program(server, binary::kvorum());
    cluster.spawn(server)?;
    cluster.listens(server).await?;
    cluster.caught_up().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_operator_is_told_each_step_from_level_1() -> Result<()> {
    upgrade_step_by_step(1).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_operator_is_told_each_step_from_level_2() -> Result<()> {
    upgrade_step_by_step(2).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_operator_is_told_each_step_from_level_3() -> Result<()> {
    upgrade_step_by_step(3).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_operator_is_told_each_step_from_level_4() -> Result<()> {
    upgrade_step_by_step(4).await
}

/// After the upgrade, the earlier version can neither join nor open a data directory.
async fn upgrade_step_by_step(level: u16) -> Result<()> {
    let dir = tempfile::tempdir()?;
    let earlier = binary::at_level(dir.path(), level)?;
    let mut cluster = Cluster::prepare(binary::kvorum(), Shape { spares: 1, ..Shape::default() })?;
    cluster.set_program(3, &earlier);
    cluster.set_program(4, &earlier);
    cluster.spawn_founders().await?;
    succeed(&mut cluster.create())?;
    cluster.ready().await?;
    assert_eq!(cluster.status()?["level"], level, "one founder runs the earlier version");
    let (_, said) = operate(&cluster, &["upgrade"])?;
    assert!(said.contains("enables:\n  - ") && said.contains("one at a time: server 3."), "{said}");
    assert_eq!(said.contains("Time series"), level == 1, "only new features are listed: {said}");
    assert_eq!(said.contains("JSON documents"), level < 3, "{said}");
    assert_eq!(cluster.client().call(&["SET", "kept", "1"]).await, Outcome::Ok(Value::ok()));
    let (finished, said) = operate(&cluster, &["upgrade", "--finish"])?;
    assert!(!finished && said.contains("server 3 runs version"), "{said}");

    restart_with_this_version(&mut cluster, 3).await?;
    let waits = "is ready to be finished: `kvorum cluster upgrade --finish`";
    wait::until("the status and the console ask to finish", async || {
        ensure!(operate(&cluster, &["status"])?.1.contains(waits));
        ensure!(http::get(&cluster.http_addr(1), "/console/overview").await?.body.contains(waits));
        Ok(())
    })
    .await?;
    reports_redis_version(&cluster, if level < 3 { "7.4.0" } else { "8.6.0" }).await?;
    let (finished, said) = operate(&cluster, &["upgrade", "--finish"])?;
    assert!(finished && said.contains("is finished"), "{said}");
    wait::until("the version follows the level", async || reports_redis_version(&cluster, "8.6.0").await)
        .await?;
    let status = cluster.status()?;
    assert_eq!((&status["level"], status["upgrade"].is_null()), (&NEWEST_LEVEL.into(), true));

    let version = succeed(&mut cluster.kvorum(&["--version"]))?;
    let info = info_fields(&cluster.connect(1, 0).await?.call(&["INFO"]).await?);
    let named = format!("{} ({})", info["kvorum_version"], info["kvorum_git_sha1"]);
    assert_eq!(version.trim_end(), format!("kvorum {named}"));
    assert!(operate(&cluster, &["status"])?.1.contains(&named));

    cluster.spawn(4)?;
    cluster.listens(4).await?;
    let (joined, said) = operate(&cluster, &["join", "--new", &cluster.peer_addr(4)])?;
    assert!(!joined && said.contains(&format!("start it with {NEWEST_VERSION} or later")), "{said}");
    let identity = cluster.server_dir(3).join("identity.json");
    wait::until("server 3 has stored the level", async || {
        std::fs::read_to_string(&identity)
            .is_ok_and(|text| text.contains(&format!("\"level\": {NEWEST_LEVEL}")))
    })
    .await?;
    cluster.stop(3).await?;
    cluster.set_program(3, &earlier);
    cluster.spawn(3)?;
    assert!(!cluster.exit_of(3).await?.success());
    assert!(
        cluster.log(3).contains(&format!("the data directory needs {NEWEST_VERSION} or later")),
        "{}",
        cluster.log(3)
    );

    cluster.set_program(3, binary::kvorum());
    cluster.spawn(3)?;
    cluster.listens(3).await?;
    cluster.caught_up().await?;
    assert_eq!(cluster.client().call(&["GET", "kept"]).await, Outcome::Ok(Value::bulk("1")));
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_playground_of_an_earlier_version_continues_and_is_upgraded() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let mut cluster = Cluster::start_program(&binary::at_level(dir.path(), 1)?, Shape::default()).await?;
    assert_eq!(cluster.client().call(&["SET", "kept", "1"]).await, Outcome::Ok(Value::ok()));
    cluster.kill_together(&[1, 2, 3])?;
    let playground = Playground::start(cluster.dir(), &["--data", "."])?;
    assert!(
        playground.said().contains(&format!("upgraded the cluster to {NEWEST_VERSION}")),
        "{}",
        playground.said()
    );
    assert_eq!(cluster.client().call(&["GET", "kept"]).await, Outcome::Ok(Value::bulk("1")));
    playground.interrupt()?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn data_that_fits_only_at_level_2_keeps_it_until_the_operator_agrees() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let place = dir.path().join("backups");
    let shape = || Shape::standalone(1, "quorum-fsync");
    let mut old = Cluster::start_program(&binary::at_level(dir.path(), 2)?, shape()).await?;
    let mut client = old.connect(1, 0).await?;
    client.call(&["EVAL", "for i = 1, 1000 do redis.call('xadd', i, '*', 'a', 1) end", "0"]).await?;
    assert_eq!(client.call(&["CONFIG", "SET", "maxmemory", "150000"]).await?, Value::ok());
    let early = client.call(&["CONFIG", "SET", "maxmemory-policy", "allkeys-lrm"]).await?.to_string();
    assert!(early.contains("upgrade"), "{early}");
    succeed(&mut backup::backup(&old, 1, &place))?;
    old.kill_together(&[1])?;
    let playground = Playground::start(old.dir(), &["--data", "."])?;
    assert!(playground.said().contains("maxmemory is 150000"), "{}", playground.said());
    playground.interrupt()?;

    let mut new = backup::prepare(shape())?;
    assert!(succeed(&mut backup::restore(&place, &new, &[1], "--level 3")).is_err());
    let restored = succeed(&mut backup::restore(&place, &new, &[1], ""))?;
    assert!(restored.contains("keeps feature level 2"), "{restored}");
    backup::start(&mut new).await?;
    assert_eq!(new.client().call(&["SET", "more", "1"]).await, Outcome::Ok(Value::ok()));
    let (finished, said) = operate(&new, &["upgrade", "--finish"])?;
    assert!(!finished && said.contains("maxmemory is 150000"), "{said}");
    assert!(operate(&new, &["upgrade", "--finish", "--allow-over-limit"])?.0);
    assert_eq!(new.status()?["level"], NEWEST_LEVEL);
    Ok(())
}

async fn reports_redis_version(cluster: &Cluster, version: &str) -> Result<()> {
    for addr in [cluster.addr(1, 0), cluster.sentinel_addr(1)] {
        let mut client = kvorum_testkit::Connection::open(&addr).await?;
        ensure!(info_fields(&client.call(&["INFO", "server"]).await?)["redis_version"] == version);
        ensure!(client.call(&["HELLO"]).await?.to_string().contains(version));
    }
    let metrics = http::get(&cluster.http_addr(1), "/metrics").await?.body;
    ensure!(metrics.contains(&format!("redis_version=\"{version}\"")));
    Ok(())
}
