//! The proxy beside that of an earlier binary, and the server connections that its subscribers take.

use std::path::Path;

use anyhow::{Context, Result};
use kvorum_testkit::{Cluster, Connection, Proxy};
use tokio::task::JoinSet;

use super::{Args, Case, LEADER, Schedule, check_leader, loaded, measure, standalone, start};

const SUBSCRIBERS: usize = 10_000;

const CASES: [Case; 6] = [
    Case { name: "GET", request: "GET @key:", depth: 1 },
    Case { name: "SET", request: "SET @key: #3", depth: 1 },
    Case { name: "GET, pipeline 16", request: "GET @key:", depth: 16 },
    Case { name: "SET, pipeline 16", request: "SET @key: #3", depth: 16 },
    Case { name: "PUBLISH", request: "PUBLISH news #64", depth: 1 },
    Case { name: "PUBLISH, pipeline 16", request: "PUBLISH news #64", depth: 16 },
];

/// Prints the CPU time through both proxies. Each has one subscriber, which gets all messages.
pub(super) async fn compare(args: &Args, baseline: &Path, program: &Path) -> Result<()> {
    let clusters = [start(baseline, standalone()).await?, start(program, standalone()).await?];
    let mut proxies = Vec::new();
    let mut subjects = Vec::new();
    let mut readers = JoinSet::new();
    for (name, cluster) in ["baseline's proxy", "proxy"].into_iter().zip(&clusters) {
        let proxy = Proxy::start(cluster, &[]).await?;
        let mut subscriber = subscribe(&proxy, "news").await?;
        readers.spawn(async move { while subscriber.receive().await.is_ok() {} });
        subjects.push(loaded(name, cluster).await?.through(&proxy.addr(), Some(proxy.pid()))?);
        proxies.push(proxy);
    }
    measure(args, &CASES, &subjects, Schedule::InPairs).await?;
    anyhow::ensure!(readers.try_join_next().is_none(), "a subscriber was disconnected");
    for cluster in &clusters {
        check_leader(cluster).await?;
    }
    Ok(())
}

/// Prints the number of a proxy's connections, apart from links, while it has many subscribers.
pub(super) async fn count_connections(cluster: &Cluster) -> Result<()> {
    let proxy = Proxy::start(cluster, &["--maxclients=20000"]).await?;
    let mut subscribers = Vec::new();
    for number in 0..SUBSCRIBERS {
        subscribers.push(subscribe(&proxy, &format!("room:{}", number % 1000)).await?);
    }
    let list = cluster.connect_endpoint(LEADER).await?.call(&["CLIENT", "LIST", "TYPE", "proxy"]).await?;
    let connections = list.text().context("CLIENT LIST failed")?.lines().count();
    println!("{SUBSCRIBERS} subscribers of a proxy: {connections} server connections\n");
    Ok(())
}

async fn subscribe(proxy: &Proxy, channel: &str) -> Result<Connection> {
    let mut subscriber = proxy.connect().await?;
    let reply = subscriber.call(&["SUBSCRIBE", channel]).await?;
    reply.items().with_context(|| format!("SUBSCRIBE: {reply}"))?;
    Ok(subscriber)
}
