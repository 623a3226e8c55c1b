//! After a permanent loss of the majority, a new cluster is created from the data directory of a single server. Servers of the old
//! cluster are refused until their data directories are empty.

use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use kvorum_testkit::check::ledger::Ledger;
use kvorum_testkit::cluster::succeed;
use kvorum_testkit::random::Random;
use kvorum_testkit::workload::{Writers, read_back};
use kvorum_testkit::{Cluster, Shape, os::binary};
use serde_json::Value;

use crate::suite::recover::restore::pinned;

fn cluster_command(arguments: &[&str]) -> Command {
    let mut command = Command::new(binary::kvorum());
    command.arg("cluster").args(arguments);
    command
}

/// Configures a new data directory for a server, and creates a new cluster there from the old directory.
pub(crate) fn recover(cluster: &Cluster, number: u16) -> Result<String> {
    let old = cluster.server_dir(number);
    let config = old.join("kvorum.toml");
    let text = std::fs::read_to_string(&config)?;
    ensure!(text.contains("dir = \".\""), "{text}");
    std::fs::write(&config, text.replace("dir = \".\"", "dir = \"new\""))?;
    succeed(
        cluster_command(&["recover", "--accept-data-loss", "--config"]).arg(&config).arg("--data").arg(&old),
    )
}

/// Writes for a while; returns the recorded outcomes after every replica has caught up.
async fn fill(cluster: &mut Cluster, name: &str) -> Result<Ledger> {
    let (mut random, _) = Random::for_run(name);
    let writers = Writers::start(name, 8, || cluster.client(), &mut random);
    writers.progress(500).await;
    let ledger = writers.stop().await.ledger;
    cluster.caught_up().await?;
    Ok(ledger)
}

async fn audit(cluster: &Cluster, numbers: &[u16], ledger: &Ledger) {
    let seeds = numbers.iter().flat_map(|&number| cluster.map().addrs_of(number));
    let mut client = kvorum_testkit::client::Client::new(seeds);
    let audit = ledger.audit(&read_back(&mut client, ledger).await);
    assert!(audit.is_clean(), "{audit}");
}

/// Waits until each shard has a voting replica with all entries on each server.
async fn is_whole(cluster: &mut Cluster, servers: usize) -> Result<()> {
    cluster
        .wait("the new cluster is whole", async |cluster: &mut Cluster| {
            let status = cluster.status_of(1)?;
            // A replica votes as soon as it knows of that; the group survives the loss of another one when the change is complete.
            ensure!(status["to_do"].as_array().is_some_and(Vec::is_empty), "{}", status["to_do"]);
            for shard in status["shards"].as_array().context("shards")? {
                let replicas = shard["replicas"].as_array().context("replicas")?;
                let votes =
                    |replica: &Value| ["leader", "follower"].iter().any(|role| replica["role"] == *role);
                let level = replicas.iter().all(|replica| votes(replica) && replica["lag"] == 0);
                ensure!(replicas.len() == servers && level, "{replicas:?}");
            }
            Ok(())
        })
        .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_cluster_from_one_directory_of_three() -> Result<()> {
    let mut cluster = Cluster::start(Shape { leader_ports: true, ..Shape::default() }).await?;
    pinned::connect(&cluster, 1, 3).await?.call(&["MSET", "a", "1", "b", "1"]).await?;
    let ledger = fill(&mut cluster, "recover").await?;
    cluster.client().call(&["SET", "expires", "v", "EX", "1000"]).await.expect_ok();
    cluster.caught_up().await?;
    let old_id = cluster.status()?["cluster_id"].clone();
    cluster.kill_together(&[1, 2, 3])?;
    cluster.wipe(3)?;

    let dirs: Vec<PathBuf> = (1..=2).map(|number| cluster.server_dir(number)).collect();
    let ask = |dirs: &[PathBuf]| {
        let mut command = cluster_command(&["recover"]);
        for dir in dirs {
            command.arg("--data").arg(dir);
        }
        succeed(&mut command)
    };
    let said = ask(&dirs[..1])?;
    ensure!(said.contains("Shard 0 may be missing") && said.contains("Nothing was changed"), "{said}");
    ensure!(said.contains("its slots of database 0, and databases 3,7,11,14,15."), "{said}");
    let said = ask(&dirs)?;
    ensure!(said.contains("resume the existing cluster without data loss"), "{said}");

    let said = recover(&cluster, 1)?;
    ensure!(said.contains("with a single server"), "{said}");
    cluster.spawn(1)?;
    cluster.ready().await?;
    audit(&cluster, &[1], &ledger).await;
    assert_eq!(pinned::connect(&cluster, 1, 3).await?.call(&["EXISTS", "a", "b"]).await?.integer(), Some(2));
    let ttl = cluster.client().call(&["TTL", "expires"]).await.expect_ok().integer();
    ensure!(ttl.is_some_and(|ttl| (900..=1000).contains(&ttl)), "{ttl:?}");
    ensure!(cluster.status_of(1)?["cluster_id"] != old_id, "the new cluster has the old one's id");

    // A server of the old cluster returns with its old data.
    cluster.spawn(2)?;
    cluster.listens(2).await?;
    let (first, second, third) = (cluster.peer_addr(1), cluster.peer_addr(2), cluster.peer_addr(3));
    let refused = cluster_command(&["join", "--server", &first, "--new", &second]).output()?;
    let text = String::from_utf8_lossy(&refused.stderr);
    ensure!(!refused.status.success() && text.contains("already belongs to cluster"), "{text}");
    cluster.kill(2)?;
    cluster.wipe(2)?;

    for (number, peer) in [(2, &second), (3, &third)] {
        cluster.spawn(number)?;
        cluster.listens(number).await?;
        succeed(&mut cluster_command(&["join", "--server", &first, "--new", peer]))?;
    }
    is_whole(&mut cluster, 3).await?;
    cluster.kill(1)?;
    cluster.ready().await?;
    audit(&cluster, &[2, 3], &ledger).await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn copies_that_were_taken_in_turn_are_restored_by_recover() -> Result<()> {
    let mut cluster = Cluster::start(Shape { shards: 1, ..Shape::default() }).await?;
    let ledger = fill(&mut cluster, "copies").await?;
    let mut flags = Vec::new();
    for number in cluster.numbers() {
        cluster.stop(number).await?;
        let copy = cluster.dir().join(format!("copy-{number}"));
        succeed(
            Command::new("cp").arg("-a").arg("--sparse=always").arg(cluster.server_dir(number)).arg(&copy),
        )?;
        flags.extend([PathBuf::from("--data"), copy]);
        cluster.spawn(number)?;
        cluster.caught_up().await?;
    }
    cluster.kill_together(&[1, 2, 3])?;
    let said = succeed(cluster_command(&["recover"]).args(&flags))?;
    ensure!(said.contains("an old copy") && !said.contains("start them"), "{said}");
    cluster.wipe(1)?;
    let config = cluster.server_dir(1).join("kvorum.toml");
    succeed(cluster_command(&["recover", "--accept-data-loss", "--config"]).arg(config).args(&flags))?;
    cluster.spawn(1)?;
    cluster.ready().await?;
    audit(&cluster, &[1], &ledger).await;
    Ok(())
}
