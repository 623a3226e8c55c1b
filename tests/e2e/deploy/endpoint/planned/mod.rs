//! Graceful shutdowns and rolling restarts. This file has the tests with cluster clients.

mod draining;
mod tie_breaker;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Result, ensure};
use kvorum_testkit::client::connection::words;
use kvorum_testkit::client::{cluster_slots, http};
use kvorum_testkit::wait::until;
use kvorum_testkit::{Client, Cluster, Connection, Outcome, Shape, Value};

use super::start;

async fn await_readiness(cluster: &Cluster, server: u16, status: u16) -> Result<()> {
    until(&format!("/readyz of server {server} answers {status}"), async || {
        let response = http::get(&cluster.http_addr(server), "/readyz").await?;
        ensure!(response.status == status, "{response:?}");
        Ok(())
    })
    .await
}

/// Whether CLUSTER SLOTS names the server as a master, and as a replica.
async fn roles(cluster: &Cluster, connection: &mut Connection, server: u16) -> Result<(bool, bool)> {
    let ranges = cluster_slots(connection).await?;
    let is_there = |addr: &String| cluster.server_of(addr) == server;
    let leads = ranges.iter().any(|range| is_there(&range.leader));
    Ok((leads, ranges.iter().flat_map(|range| &range.followers).any(is_there)))
}

/// Connects as a cluster client that a promotion must not disconnect.
async fn connect_as_rueidis(cluster: &Cluster, server: u16) -> Result<Connection> {
    let mut connection = cluster.connect(server, 0).await?;
    connection.run("CLIENT SETINFO LIB-NAME rueidis").await?;
    Ok(connection)
}

/// The drain period exceeds the test's timeout, so every exit shows that it ended early.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stopping_server_redirects_and_is_hidden_like_a_dead_one() -> Result<()> {
    let mut cluster = start(Shape::default(), &["shutdown-drain-ms = 300000"]).await?;
    let increment = format!("INCR {}", cluster.key_on(0, "n").await?);
    let stopping = cluster.leader_of(0).await?;
    let mut clients = Vec::new();
    for server in cluster.numbers() {
        await_readiness(&cluster, server, 200).await?;
        clients.push(connect_as_rueidis(&cluster, server).await?);
    }
    let mut admin = connect_as_rueidis(&cluster, stopping).await?;
    admin.send(&["SHUTDOWN"]).await?;
    await_readiness(&cluster, stopping, 503).await?;
    for client in &mut clients {
        until("the stopping server is hidden", async || {
            ensure!(roles(&cluster, client, stopping).await? == (false, false));
            Ok(())
        })
        .await?;
    }
    let leader = cluster.leader_of(0).await?;
    ensure!(clients[usize::from(leader) - 1].run(&increment).await? == Value::Integer(1));
    let client = &mut clients[usize::from(stopping) - 1];
    let reply = client.run(&increment).await?;
    ensure!(reply.error().is_some_and(|error| error.starts_with("MOVED")), "{reply}");
    ensure!(client.run("CLUSTER FAILOVER").await?.error().is_some(), "it took a leadership back");

    ensure!(client.run("SHUTDOWN ABORT").await? == Value::ok());
    await_readiness(&cluster, stopping, 200).await?;
    cluster.kill(leader)?;
    let (_, is_replica) = until("the dead leader is replaced", async || {
        roles(&cluster, client, leader).await.ok().filter(|(leads, _)| !leads)
    })
    .await?;
    ensure!(!is_replica, "the dead leader is offered as a replica");

    cluster.spawn(leader)?;
    await_readiness(&cluster, leader, 200).await?;
    ensure!(cluster.stop(leader).await?.success(), "without clients");
    ensure!(cluster.stop(stopping).await?.success(), "with clients, but without a majority to serve them");
    Ok(())
}

/// Writes and reads until `is_done`, and fails on `CLUSTERDOWN` even if a retry succeeds.
async fn work(mut client: Client, key: String, is_done: Arc<AtomicBool>) -> Result<()> {
    let mut count = 0;
    while !is_done.load(Ordering::Relaxed) {
        if let Outcome::Ok(Value::Integer(next)) = client.call(&["INCR", &key]).await {
            ensure!(next > count, "{key} fell from {count} to {next}");
            count = next;
        }
        // A write without effect takes a path of its own.
        for command in [format!("GET {key}"), format!("DEL {{{key}}}:missing")] {
            client.call(&words(&command)).await;
        }
        ensure!(!client.refusals().contains_key("CLUSTERDOWN"), "{key}: {:?}", client.refusals());
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    ensure!(count > 0, "{key} was never written");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rolling_restarts_cause_no_clusterdown() -> Result<()> {
    let rounds: u32 = std::env::var("KVORUM_RESTARTS").map_or(Ok(1), |number| number.parse())?;
    let settings = vec!["shutdown-drain-ms = 100".to_owned()];
    let mut cluster = Cluster::start(Shape { settings, ..Shape::default() }).await?;
    let is_done = Arc::new(AtomicBool::new(false));
    let mut workers = Vec::new();
    for worker in 0..6 {
        let key = cluster.key_on(worker % 3, &format!("counter{worker}:")).await?;
        workers.push(tokio::spawn(work(cluster.client(), key, Arc::clone(&is_done))));
    }
    for server in cluster.numbers() {
        await_readiness(&cluster, server, 200).await?;
    }
    for _ in (0..rounds).take_while(|_| !workers.iter().any(|worker| worker.is_finished())) {
        for server in cluster.numbers() {
            ensure!(cluster.stop(server).await?.success());
            cluster.spawn(server)?;
            await_readiness(&cluster, server, 200).await?;
        }
    }
    is_done.store(true, Ordering::Relaxed);
    for worker in workers {
        worker.await??;
    }
    Ok(())
}
