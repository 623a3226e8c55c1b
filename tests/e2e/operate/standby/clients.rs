//! What clients and load balancers see of a standby, of a demoted cluster, and of a replaced one.

use std::process::Command;

use anyhow::{Result, ensure};
use kvorum_testkit::client::http;
use kvorum_testkit::cluster::proxy::Proxy;
use kvorum_testkit::os::binary;
use kvorum_testkit::{Cluster, Connection, wait};

use super::promotion::await_reply;
use super::{ask, catch_up, say, start_sites};
use crate::suite::operate::reshard::{is_shown, operate};

/// The status of `/readyz`, and of `/readyz?or-standby`.
async fn readiness(site: &Cluster) -> Result<[u16; 2]> {
    let address = site.http_addr(1);
    Ok([
        http::get(&address, "/readyz").await?.status,
        http::get(&address, "/readyz?or-standby").await?.status,
    ])
}

async fn sentinel_names_a_master(site: &Cluster) -> Result<bool> {
    let mut sentinel = Connection::open(&site.sentinel_addr(1)).await?;
    Ok(sentinel.reply_to("SENTINEL MASTERS").await?.contains("master"))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_a_replaced_site_sends_its_clients_away() -> Result<()> {
    let archive = tempfile::tempdir()?;
    let [mut primary, mut standby] = start_sites(archive.path(), [1, 1]).await?;
    say(&primary, "SET a old").await?;
    catch_up(&primary, &mut standby).await?;
    assert!(say(&standby, "PING").await?.contains("LOADING"));
    let pinned = Proxy::start(&primary, &[]).await?;
    let mut readers = [primary.connect_endpoint(1).await?, pinned.connect().await?];

    operate(&primary, "demote")?;
    for reader in &mut readers {
        assert_eq!([reader.reply_to("PING").await?, reader.reply_to("GET a").await?], ["PONG", r#""old""#]);
    }
    assert_eq!(readiness(&primary).await?, [200, 200]);
    assert!(sentinel_names_a_master(&primary).await?);

    ask(&standby, "promote")?;
    say(&standby, "SET a new").await?;
    for reader in &mut readers {
        ensure!(
            !matches!(reader.receive_within(wait::TIMEOUT).await, Ok(Some(_))),
            "the connection stays open"
        );
    }
    for mut reader in [primary.connect_endpoint(1).await?, pinned.connect().await?] {
        for (line, part) in [
            ("PING", "MASTERDOWN"),
            ("GET a", "old"),
            ("PING", "MASTERDOWN"),
            ("ROLE", "slave"),
            ("INFO replication", "master_link_status:down"),
        ] {
            let reply = reader.reply_to(line).await?;
            assert!(reply.contains(part), "{line}: {reply}");
        }
    }
    assert_eq!(readiness(&primary).await?, [503, 200]);
    assert!(!sentinel_names_a_master(&primary).await?);
    assert_eq!(primary.connect(1, 0).await?.reply_to("PING").await?, "PONG");
    is_shown(&mut primary, "was promoted to cluster").await?;
    for address in [primary.leader_port(1), pinned.addr()] {
        let file = tempfile::tempdir()?;
        let mut export = Command::new(binary::kvorum());
        let output =
            export.args(["export", "--from", &address, "--to"]).arg(file.path().join("rdb")).output()?;
        assert!(output.status.success(), "{address}: {output:?}");
    }

    let proxy = Proxy::start_with_seeds(&primary, &[primary.addr(1, 0), standby.addr(1, 0)], &[]).await?;
    assert_eq!(proxy.connect().await?.reply_to("GET a").await?, r#""new""#);

    // It remembers the promotion without the store.
    standby.kill(1)?;
    primary.stop(1).await?;
    archive.close()?;
    primary.spawn(1)?;
    await_reply(&primary, "GET a", "old").await?;
    assert!(say(&primary, "PING").await?.contains("MASTERDOWN"));
    Ok(())
}
