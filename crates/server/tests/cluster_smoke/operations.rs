//! Resharding, membership, backups, import and export, and monitoring.

use anyhow::{Result, ensure};
use kvorum_testkit::client::http::{self, Exposition};
use kvorum_testkit::cluster::succeed;
use kvorum_testkit::{Shape, wait};

use crate::support::{admin, assert_filled, expect, fill, leader, sharded, standalone, start};

#[tokio::test]
async fn a_slot_migration_moves_its_keys() -> Result<()> {
    let cluster = start(sharded()).await?;
    fill(&cluster).await;
    admin(&cluster, "cluster move-slots --slots 0-3999 --to 1")?;
    wait::until("clients see the new owner", async || {
        let slots = cluster.slots_of(0).await?;
        ensure!(slots == [(4000, 8191)], "{slots:?}");
        Ok(())
    })
    .await?;
    assert_filled(&cluster).await;
    Ok(())
}

#[tokio::test]
async fn a_new_server_replaces_one_that_leaves() -> Result<()> {
    let mut cluster = start(Shape { spares: 1, ..standalone() }).await?;
    fill(&cluster).await;
    cluster.spawn(4)?;
    cluster.listens(4).await?;
    admin(&cluster, &format!("cluster join --new {}", cluster.peer_addr(4)))?;
    admin(&cluster, "cluster leave --id 3")?;
    wait::until("the new server has the data", async || {
        expect(&mut cluster.connect(4, 0).await?, &[("GET key:7", r#""7""#)]).await
    })
    .await
}

#[tokio::test]
async fn a_backup_restores_a_cluster_that_lost_all_disks() -> Result<()> {
    let mut cluster = start(sharded()).await?;
    fill(&cluster).await;
    admin(&cluster, "backup --to backups")?;
    cluster.kill_together(&[1, 2, 3])?;
    let mut restore = cluster.kvorum(&["restore", "--from", "backups"]);
    for number in cluster.numbers() {
        cluster.wipe(number)?;
        restore.arg("--config").arg(cluster.server_dir(number).join("kvorum.toml"));
    }
    succeed(restore.current_dir(cluster.dir()))?;
    cluster.spawn_founders().await?;
    cluster.ready().await?;
    assert_filled(&cluster).await;
    Ok(())
}

#[tokio::test]
async fn an_exported_rdb_file_imports_again() -> Result<()> {
    let cluster = start(standalone()).await?;
    fill(&cluster).await;
    let addr = cluster.leader(0).await?;
    let file = cluster.dir().join("dump.rdb");
    succeed(cluster.kvorum(&["export", "--from", &addr, "--to"]).arg(&file))?;
    expect(&mut leader(&cluster).await?, &[("FLUSHALL", "OK"), ("DBSIZE", "(integer) 0")]).await?;
    succeed(cluster.kvorum(&["import", "--to", &addr, "--from"]).arg(&file))?;
    assert_filled(&cluster).await;
    Ok(())
}

#[tokio::test]
async fn monitoring_shows_the_data_and_a_dead_server() -> Result<()> {
    let mut cluster = start(standalone()).await?;
    fill(&cluster).await;
    let addr = cluster.http_addr(1);
    assert!(http::get(&addr, "/").await?.body.contains("<title>Kvorum"));
    wait::until("the metrics count the keys", async || {
        let metrics = Exposition::parse(&http::get(&addr, "/metrics").await?.body)?;
        let keys = metrics.try_value("kvorum_db_keys", &[]);
        ensure!(keys == Some(50.0), "{keys:?}");
        Ok(())
    })
    .await?;
    cluster.kill(3)?;
    wait::until("the status shows the dead server", async || {
        let servers = &cluster.status()?["servers"];
        ensure!(servers[0]["up"] == true && servers[2]["up"] == false, "{servers}");
        Ok(())
    })
    .await
}

#[tokio::test]
async fn status_and_metrics_report_a_shortage_of_replicas() -> Result<()> {
    let cluster = start(standalone()).await?;
    for (count, code) in [(5, 4), (3, 0)] {
        admin(&cluster, &format!("cluster replicas --count {count}"))?;
        wait::until("the health follows the wanted count", async || {
            let status =
                cluster.kvorum(&["cluster", "status", "--server", &cluster.peer_addr(1)]).output()?;
            let is_named = String::from_utf8_lossy(&status.stdout).contains("Shard 0 has 3 of 5 replicas");
            ensure!(status.status.code() == Some(code) && is_named == (count == 5), "{status:?}");
            let metrics = Exposition::parse(&http::get(&cluster.http_addr(1), "/metrics").await?.body)?;
            let missing = metrics.try_value("kvorum_replicas_missing", &[("shard", "0")]);
            ensure!(missing == Some(f64::from(count - 3)), "{missing:?}");
            Ok(())
        })
        .await?;
    }
    Ok(())
}

#[tokio::test]
async fn a_rejected_leave_suggests_fewer_replicas_only_where_that_helps() -> Result<()> {
    let cluster = start(Shape::standalone(3, "quorum-fsync")).await?;
    let rejection = |id| format!("{:#}", admin(&cluster, &format!("cluster leave --id {id}")).unwrap_err());
    let remedy = format!("kvorum cluster leave --server {} --id 3 --fewer-replicas", cluster.peer_addr(1));
    wait::until("the rejection has a remedy", async || rejection(3).contains(&remedy)).await?;
    assert!(!rejection(9).contains("--fewer-replicas"));
    Ok(())
}
