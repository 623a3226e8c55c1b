//! Lost leaders and restarts, as cluster, Sentinel and plain clients see them.

use anyhow::{Result, ensure};
use kvorum_testkit::random::Random;
use kvorum_testkit::workload::{Writers, read_back};
use kvorum_testkit::{Connection, Shape, wait};

use crate::support::{
    assert_filled, call, client, expect, fill, kill_leader, leader, sharded, standalone, start,
};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_acknowledged_write_is_lost_when_the_leader_is_killed() -> Result<()> {
    let mut cluster = start(sharded()).await?;
    let writers = Writers::start("key", 3, || client(&cluster), &mut Random::for_run("failover").0);
    writers.progress(100).await;
    let killed = kill_leader(&mut cluster).await?;
    writers.progress(100).await;
    let ledger = writers.stop().await.ledger;
    cluster.spawn(killed)?;
    cluster.ready().await?;
    cluster.caught_up().await?;
    let audit = ledger.audit(&read_back(&mut client(&cluster), &ledger).await);
    assert!(audit.is_clean(), "{audit:?}");
    Ok(())
}

#[tokio::test]
async fn data_survives_a_crash_of_all_servers() -> Result<()> {
    let mut cluster = start(sharded()).await?;
    fill(&cluster).await;
    cluster.kill_together(&[1, 2, 3])?;
    cluster.spawn_founders().await?;
    cluster.ready().await?;
    assert_filled(&cluster).await;
    Ok(())
}

#[tokio::test]
async fn sentinel_and_the_leader_port_follow_a_failover() -> Result<()> {
    let mut cluster = start(Shape { leader_ports: true, ..standalone() }).await?;
    expect(&mut leader(&cluster).await?, &[("SET counter 0", "OK")]).await?;
    kill_leader(&mut cluster).await?;
    let port = cluster.base_port(cluster.server_of(&cluster.leader(0).await?)).to_string();
    for (count, number) in (1..).zip(cluster.running()) {
        let mut sentinel = Connection::open(&cluster.sentinel_addr(number)).await?;
        wait::until("Sentinel names the new leader", async || {
            let master = call(&mut sentinel, "SENTINEL GET-MASTER-ADDR-BY-NAME mymaster").await?;
            ensure!(master.contains(&port), "{master}");
            Ok(())
        })
        .await?;
        let mut plain = Connection::open(&cluster.leader_port(number)).await?;
        expect(&mut plain, &[("INCR counter", &format!("(integer) {count}"))]).await?;
    }
    Ok(())
}
