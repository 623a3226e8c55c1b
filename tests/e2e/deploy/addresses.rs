//! Clusters whose servers have an IPv6 address or a host name: tests everything that servers and operators do with addresses.

use std::process::Command;

use anyhow::{Context, Result, ensure};
use kvorum_testkit::cluster::succeed;
use kvorum_testkit::{Cluster, Shape, os::binary};

/// More data than a leader keeps in its log after a snapshot.
const VALUES: usize = 300;

fn cluster_command(arguments: &[&str]) -> Command {
    let mut command = Command::new(binary::kvorum());
    command.arg("cluster").args(arguments);
    command
}

/// A server recovers through a snapshot, a leadership is transferred, and a server joins.
async fn everything_works_at(host: &'static str, shown: &str) -> Result<()> {
    let mut cluster = Cluster::start(Shape { host, shards: 1, spares: 1, ..Shape::default() }).await?;
    let leader = cluster.server_of(&cluster.leader(0).await?);
    let away = if leader == 3 { 2 } else { 3 };
    cluster.kill(away)?;
    let mut client = cluster.client();
    let value = "v".repeat(100_000);
    for round in 0..2 {
        for n in 0..VALUES {
            client.call(&["SET", &format!("k{n}"), &format!("{round}{value}")]).await.expect_ok();
        }
        for number in cluster.running() {
            cluster.connect(number, 0).await?.call(&["SAVE"]).await?;
        }
    }
    cluster.spawn(away)?;
    cluster.ready().await?;
    cluster.caught_up().await?;
    let log = cluster.log(away);
    ensure!(log.contains("installed a snapshot from the leader"), "server {away} needed no snapshot");

    // Accepts the address as `cluster status` shows it, and as Redis clients receive it.
    let port = cluster.base_port(away);
    for to in [format!("{shown}:{port}"), format!("{host}:{port}")] {
        let server = cluster.peer_addr(leader);
        let said =
            succeed(&mut cluster_command(&["handover", "--server", &server, "--shard", "0", "--to", &to]))?;
        ensure!(said.contains(&format!("{shown}:{port} is now the leader of shard 0")), "{said}");
    }
    cluster.ready().await?;

    cluster.spawn(4)?;
    cluster.listens(4).await?;
    let (server, new) = (cluster.peer_addr(1), cluster.peer_addr(4));
    succeed(&mut cluster_command(&["join", "--server", &server, "--new", &new]))?;
    succeed(&mut cluster_command(&["replicas", "--server", &server, "--count", "4"]))?;
    cluster
        .wait("the fourth server has all data", async |cluster: &mut Cluster| {
            let status = cluster.status_of(4)?;
            let replicas = status["shards"][0]["replicas"].as_array().context("replicas")?;
            let address = format!("{shown}:{}", cluster.base_port(4));
            let there = replicas.iter().find(|replica| replica["addr"] == *address);
            ensure!(
                there.is_some_and(|replica| replica["role"] == "follower" && replica["lag"] == 0),
                "{replicas:?}"
            );
            Ok(())
        })
        .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn servers_known_by_an_ipv6_address() -> Result<()> {
    everything_works_at("::1", "[::1]").await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn servers_known_by_a_host_name() -> Result<()> {
    everything_works_at("localhost", "localhost").await
}
