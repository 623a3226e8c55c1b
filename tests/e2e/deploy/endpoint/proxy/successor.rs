//! A proxy follows its cluster through restores and disaster recovery, and no further.

use anyhow::{Result, ensure};
use kvorum_testkit::cluster::{succeed, tls};
use kvorum_testkit::os::binary;
use kvorum_testkit::{Cluster, Proxy, Shape};

use super::super::start;
use super::{HOLD, await_http, expect_closed, log_in};
use crate::suite::operate::backup::{backup, restore};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn it_follows_restores_unless_it_is_pinned() -> Result<()> {
    let settings = [&tls::SETTINGS[..], &["tls = 'optional'"]].concat();
    let settings = settings.into_iter().map(str::to_owned).collect();
    let shape = Shape { settings, ..Shape::standalone(1, "quorum-fsync") };
    let mut cluster = Cluster::prepare(binary::kvorum(), shape)?;
    cluster.make_tls_files()?;
    cluster.bring_up().await?;
    cluster.configure(
        1,
        &["standalone = true", &format!("restore-from = {:?}", cluster.dir().join("backups"))],
    )?;
    let authority = format!("--upstream-cacert={}", cluster.tls_file("ca.crt").display());
    let proxy = Proxy::start(&cluster, &[HOLD, &authority]).await?;
    let pinned = Proxy::start(&cluster, &["--failover-hold-ms=0", "--follow-successor=no"]).await?;
    await_http(&pinned, "/readyz", 200, "ok").await?;
    cluster.connect(1, 0).await?.expect("ACL SETUSER app on >old ~* &* +@all => OK\nINCR n => 1").await?;
    let mut writer = log_in(&proxy, "app old").await?;
    let mut subscriber = log_in(&proxy, "app old").await?;
    subscriber.expect("SUBSCRIBE news => news").await?;
    let mut blocked = log_in(&proxy, "app old").await?;
    blocked.send(&["BLPOP", "jobs", "0"]).await?;
    succeed(&mut backup(&cluster, 1, &cluster.dir().join("backups")))?;
    writer.expect("INCR n => 2").await?;

    // This write is sent and never answered. It must not be resent to the successor.
    cluster.freeze(1)?;
    writer.send(&["INCR", "n"]).await?;
    await_http(&proxy, "/readyz", 503, "").await?;
    cluster.kill(1)?;
    cluster.wipe(1)?;
    cluster.spawn(1)?;
    for client in [&mut writer, &mut subscriber, &mut blocked] {
        expect_closed(client).await?;
    }
    let script = "GET n => \"1\"\nRPUSH jobs job => 1\nLLEN jobs => 1\nPUBLISH news hello => (integer) 0";
    log_in(&proxy, "app old").await?.expect(script).await?;
    await_http(&proxy, "/readyz", 200, "ok").await?;
    ensure!(proxy.log().contains("switching to the cluster's successor"), "{}", proxy.log());

    await_http(&pinned, "/readyz", 503, "--follow-successor is off").await?;
    ensure!(pinned.log().contains("--follow-successor is off"), "{}", pinned.log());
    pinned.connect().await?.expect("GET n => CLUSTERDOWN").await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn it_follows_a_recovery_of_a_restored_cluster_and_forgets_the_users() -> Result<()> {
    let mut cluster = start(Shape::standalone(3, "quorum-fsync"), &[]).await?;
    let proxy = Proxy::start_with_seeds(&cluster, &[cluster.addr(1, 0)], &[HOLD]).await?;
    let mut admin = proxy.connect().await?;
    admin.expect("INCR n => 1").await?;
    let place = cluster.dir().join("backups");
    succeed(&mut backup(&cluster, 1, &place))?;
    admin.expect("INCR n => 2\nACL SETUSER late on >secret ~* +@all => OK").await?;
    let mut late = log_in(&proxy, "late secret").await?;

    // The first successor never runs at a seed, and server 3 survives with the old cluster.
    cluster.kill_together(&[1, 2])?;
    cluster.wipe(1)?;
    cluster.wipe(2)?;
    succeed(&mut restore(&place, &cluster, &[2], ""))?;
    cluster.spawn(2)?;
    await_http(&proxy, "/readyz", 503, "not among the proxy's seeds").await?;
    cluster.kill(2)?;
    let mut recovery = cluster.kvorum(&["cluster", "recover", "--accept-data-loss", "--config"]);
    succeed(
        recovery.arg(cluster.server_dir(1).join("kvorum.toml")).arg("--data").arg(cluster.server_dir(2)),
    )?;
    cluster.spawn(1)?;

    expect_closed(&mut late).await?;
    proxy.connect().await?.expect("GET n => \"1\"\nAUTH late secret => WRONGPASS").await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restore_test_at_a_seed_gets_no_clients_while_the_cluster_serves() -> Result<()> {
    let mut cluster = start(Shape::standalone(1, "quorum-fsync"), &[]).await?;
    let mut copy = Cluster::prepare(binary::kvorum(), Shape::standalone(1, "quorum-fsync"))?;
    let proxy = Proxy::start_with_seeds(&cluster, &[copy.addr(1, 0), cluster.addr(1, 0)], &[HOLD]).await?;
    let mut client = proxy.connect().await?;
    client.expect("INCR n => 1").await?;
    let place = cluster.dir().join("backups");
    succeed(&mut backup(&cluster, 1, &place))?;
    succeed(&mut restore(&place, &copy, &[1], ""))?;
    copy.spawn(1)?;
    copy.ready().await?;

    // The server refuses new connections, and the open ones show that it serves.
    let mut direct = cluster.connect(1, 0).await?;
    direct.expect("CONFIG SET maxclients 1 => OK").await?;
    tokio::time::sleep(std::time::Duration::from_secs(5)).await;
    client.expect("INCR n => 2").await?;
    copy.connect(1, 0).await?.expect("GET n => \"1\"").await?;

    cluster.kill(1)?;
    expect_closed(&mut client).await?;
    proxy.connect().await?.expect("GET n => \"1\"").await
}
