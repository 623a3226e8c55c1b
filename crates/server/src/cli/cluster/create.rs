//! `kvorum cluster create`: validates the requested topology and creates a cluster from running servers.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use kvorum_cluster::{Address, Durability, MAX_SHARDS, Mode, ParseAddressError, REPLICAS_PER_SERVER};
use kvorum_node::{CreateCluster, Created};

use super::args::CreateArgs;
use super::health::Health;
use super::members::secure;
use super::overview::overview;
use crate::cli::access::Admin;
use crate::cli::output::print;

/// A new cluster serves within this time.
const CREATION_TIME: Duration = Duration::from_secs(30);

pub(super) async fn run(admin: &Admin, args: CreateArgs) -> Result<()> {
    let shape = CreateCluster::new(args.servers, args.mode, args.durability, args.shards, args.replicas);
    if args.if_needed
        && let Some(Created { cluster_id, late }) = existing(admin, &shape.servers).await?
    {
        if args.secure {
            secure(admin, &shape.servers[0]).await?;
        }
        return print(&format!("cluster {cluster_id} exists already{}\n", without(&late)));
    }
    let Created { cluster_id, late } = create(admin, &shape).await?;
    if late.is_empty() {
        await_service(admin, &shape.servers)
            .await
            .with_context(|| format!("cluster {cluster_id} is created, but does not serve yet"))?;
    }
    print(&format!(
        "cluster {cluster_id} created{}; see `kvorum cluster status --server {}`\n",
        without(&late),
        shape.servers[0]
    ))
}

/// Creates a cluster.
pub(crate) async fn create(admin: &Admin, shape: &CreateCluster) -> Result<Created> {
    check(shape)?;
    Ok(admin.connect(&shape.servers[0]).await?.create_cluster(shape).await?)
}

/// Checks the flags of a new cluster.
fn check(shape: &CreateCluster) -> Result<()> {
    let servers: Result<Vec<Address>, ParseAddressError> =
        shape.servers.iter().map(|server| server.parse()).collect();
    let servers = servers.context("--servers")?;
    for (i, server) in servers.iter().enumerate() {
        ensure!(!servers[..i].contains(server), "--servers: {server} stands there twice");
    }
    ensure!(
        shape.durability != Durability::None || servers.len() == 1,
        "--durability none works with one server only: without a log on disk a restarted server would forget \
         what it voted for"
    );
    ensure!(shape.replicas >= 1, "--replicas must be at least 1");
    ensure!(
        usize::from(shape.replicas) <= servers.len(),
        "--replicas {} needs as many servers, but there are {}",
        shape.replicas,
        servers.len()
    );
    check_shards(shape.mode, shape.shards, shape.replicas, servers.len())
}

/// Checks `--shards` of a new cluster.
pub(crate) fn check_shards(mode: Mode, shards: u16, replicas: u16, servers: usize) -> Result<()> {
    ensure!((1..=MAX_SHARDS).contains(&shards), "--shards {shards} is not in 1..={MAX_SHARDS}");
    let needed = (usize::from(shards) * usize::from(replicas)).div_ceil(REPLICAS_PER_SERVER.into());
    ensure!(
        needed <= servers,
        "--shards {shards} with {replicas} replicas each needs {needed} servers, because a server has ports for \
         {REPLICAS_PER_SERVER} replicas"
    );
    ensure!(
        mode == Mode::Cluster || shards == 1,
        "--mode standalone has exactly one shard; leave --shards out, or use --mode cluster"
    );
    Ok(())
}

/// Id of the cluster that the server at this peer address belongs to; `None` if it belongs to none.
pub(crate) async fn cluster_of(admin: &Admin, peer: &str) -> Result<Option<String>> {
    Ok(admin.connect(peer).await?.describe().await?.cluster_id)
}

/// The cluster that these servers already form, with the servers that do not belong to it yet; `None` if there is no cluster.
async fn existing(admin: &Admin, peers: &[String]) -> Result<Option<Created>> {
    let mut found: Option<(&String, String)> = None;
    let mut late = Vec::new();
    for peer in peers {
        match (cluster_of(admin, peer).await?, &found) {
            (None, _) => late.push(peer.clone()),
            (Some(theirs), None) => found = Some((peer, theirs)),
            (Some(theirs), Some((other, cluster))) => ensure!(
                theirs == *cluster,
                "these servers form no cluster: {other} belongs to cluster {cluster}, {peer} to cluster {theirs}"
            ),
        }
    }
    Ok(found.map(|(_, cluster_id)| Created { cluster_id, late }))
}

/// A remark about the servers that do not belong to the cluster yet.
fn without(late: &[String]) -> String {
    match late {
        [] => String::new(),
        late => format!(", still without {}: the others take it in when it answers", late.join(" and ")),
    }
}

/// Waits until each of these servers knows a leader of every shard, and all replicas follow.
async fn await_service(admin: &Admin, servers: &[String]) -> Result<()> {
    let deadline = Instant::now() + CREATION_TIME;
    for server in servers {
        loop {
            match overview(admin, server).await {
                Ok(overview) if overview.health == Health::Well => break,
                _ if Instant::now() < deadline => tokio::time::sleep(Duration::from_millis(25)).await,
                Ok(_) => bail!("see `kvorum cluster status --server {server}`"),
                Err(error) => return Err(error),
            }
        }
    }
    Ok(())
}
