//! Upgrades, with the binary under test standing in for the previous version. `cargo xtask upgrade` uses the
//! real release.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use kvorum_jepsen::{Plan, Target, Verdict, test, workload};
use kvorum_testkit::cluster::dev::Playground;
use kvorum_testkit::cluster::{info_fields, succeed};
use kvorum_testkit::os::ports::PortBlock;
use kvorum_testkit::random::Random;
use kvorum_testkit::{Cluster, Connection, Outcome, Shape, Value, Via, client::http, os::binary, wait};

/// The level of the binary under test, and the version that introduced it.
pub(crate) const NEWEST_LEVEL: u16 = 5;
pub(crate) const PREVIOUS_LEVEL: u16 = NEWEST_LEVEL - 1;
const NEWEST_VERSION: &str = "Kvorum 0.5";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_write_is_lost_and_no_replica_is_replaced() -> Result<()> {
    upgrade_under_load(Target::Kvorum(3)).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_write_through_an_endpoint_is_lost() -> Result<()> {
    upgrade_under_load(Target::LeaderPorts(3)).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clients_of_proxies_see_no_error() -> Result<()> {
    upgrade_under_load(Target::OneAddress { servers: 3, via: Via::Proxy, is_standalone: false }).await
}

/// Upgrades, rolls back, upgrades again and finishes.
async fn upgrade_under_load(target: Target) -> Result<()> {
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
        seed: Random::for_run("rolling_upgrade").1,
        program: binary::kvorum().to_owned(),
        upgrade_from: Some(binary::at_level(dir.path(), PREVIOUS_LEVEL)?),
        report: binary::target_dir().join(format!("jepsen/upgrade-{mode}")),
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

pub(crate) async fn restart_with_this_version(cluster: &mut Cluster, server: u16) -> Result<()> {
    cluster.stop(server).await?;
    cluster.set_program(server, binary::kvorum());
    cluster.spawn(server)?;
    cluster.listens(server).await?;
    cluster.caught_up().await
}

/// After the upgrade, the earlier version can neither join nor open a data directory.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_operator_is_told_each_step() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let earlier = binary::at_level(dir.path(), PREVIOUS_LEVEL)?;
    let mut cluster = Cluster::prepare(binary::kvorum(), Shape { spares: 1, ..Shape::default() })?;
    cluster.set_program(3, &earlier);
    cluster.set_program(4, &earlier);
    cluster.spawn_founders().await?;
    succeed(&mut cluster.create())?;
    cluster.ready().await?;
    assert_eq!(cluster.status()?["level"], PREVIOUS_LEVEL, "one founder runs the earlier version");
    let (_, said) = operate(&cluster, &["upgrade"])?;
    assert!(said.contains("enables:\n  - ") && said.contains("one at a time: server 3."), "{said}");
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
    let (finished, said) = operate(&cluster, &["upgrade", "--finish"])?;
    assert!(finished && said.contains("is finished"), "{said}");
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
    let mut cluster =
        Cluster::start_program(&binary::at_level(dir.path(), PREVIOUS_LEVEL)?, Shape::default()).await?;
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
async fn a_playground_accepts_the_former_name_of_the_endpoint_port() -> Result<()> {
    let (dir, ports) = (tempfile::tempdir()?, PortBlock::take()?);
    let (base, first) = (ports.base().to_string(), ports.sentinel().to_string());
    let flags = ["--base-port", &base, "--sentinel-port", "0", "--leader-port", &first];
    let playground = Playground::start(dir.path(), &[&["--mode", "standalone"], &flags[..]].concat())?;
    ensure!(playground.said().contains(&format!("redis-cli -p {first}")), "{}", playground.said());
    for n in 0..3 {
        let mut client = Connection::open(&format!("127.0.0.1:{}", ports.sentinel() + n)).await?;
        assert_eq!(client.call(&["INCR", "n"]).await?, Value::Integer(i64::from(n) + 1));
    }
    ensure!(playground.interrupt()?.0.success());
    Ok(())
}

/// These are the requests of such a proxy.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_proxy_of_0_3_is_rejected_and_logged() -> Result<()> {
    let cluster = Cluster::start(Shape::standalone(1, "none")).await?;
    let mut proxy = cluster.connect(1, 0).await?;
    assert_eq!(proxy.call(&["KVORUM", "ATTACH"]).await?, Value::ok());
    for request in ["KVORUM STATUS digest", "KVORUM RUN 0 2 0 1 INFO"] {
        let reply = proxy.call(&Vec::from_iter(request.split(' '))).await?;
        assert!(reply.error().is_some_and(|error| error.ends_with("upgrade this proxy")), "{reply}");
    }
    assert!(cluster.log(1).contains("rejected a proxy of Kvorum 0.3"));
    Ok(())
}
