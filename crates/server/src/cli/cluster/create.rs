//! `kvorum cluster create`: validates the requested topology and creates a cluster from running servers.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use kvorum_cluster::{Address, Durability, MAX_SHARDS, Mode, ParseAddressError, REPLICAS_PER_SERVER};
use kvorum_node::{CreateCluster, Created};

use super::args::CreateArgs;
use super::health::Health;
use super::members::require_peer_tls;
use super::overview::overview;
use crate::cli::access::Admin;
use crate::cli::output::print;

/// How long to wait for a new cluster to become ready.
const READY_TIMEOUT: Duration = Duration::from_secs(30);

pub(super) async fn run(admin: &Admin, args: CreateArgs) -> Result<()> {
    let request = CreateCluster::new(args.servers, args.mode, args.durability, args.shards, args.replicas);
    if args.if_needed
        && let Some(Created { cluster_id, late }) = existing(admin, &request.servers).await?
    {
        if args.secure {
            require_peer_tls(admin, &request.servers[0]).await?;
        }
        return print(&format!("cluster {cluster_id} already exists{}\n", pending_note(&late)));
    }
    let Created { cluster_id, late } = create(admin, &request).await?;
    if late.is_empty() {
        wait_until_ready(admin, &request.servers)
            .await
            .with_context(|| format!("cluster {cluster_id} was created but is not ready yet"))?;
    }
    print(&format!(
        "cluster {cluster_id} created{}; see `kvorum cluster status --server {}`\n",
        pending_note(&late),
        request.servers[0]
    ))
}

/// Creates a cluster.
pub(crate) async fn create(admin: &Admin, request: &CreateCluster) -> Result<Created> {
    check(request)?;
    let mut client = admin.connect(&request.servers[0]).await?;
    // A wrong port or secret fails here, and so leaves no doubt about the outcome.
    client.describe().await?;
    Ok(client.create_cluster(request).await?)
}

/// Checks the flags of a new cluster.
fn check(request: &CreateCluster) -> Result<()> {
    let servers: Result<Vec<Address>, ParseAddressError> =
        request.servers.iter().map(|server| server.parse()).collect();
    let servers = servers.context("--servers")?;
    for (i, server) in servers.iter().enumerate() {
        ensure!(!servers[..i].contains(server), "--servers: duplicate address {server}");
    }
    ensure!(
        request.durability != Durability::None || servers.len() == 1,
        "--durability none requires a single server: without a log on disk, a restarted server would lose \
         its Raft vote"
    );
    ensure!(request.replicas >= 1, "--replicas must be at least 1");
    ensure!(
        usize::from(request.replicas) <= servers.len(),
        "--replicas {} exceeds the number of servers ({})",
        request.replicas,
        servers.len()
    );
    check_shards(request.mode, request.shards, request.replicas, servers.len())
}

/// Checks `--shards` of a new cluster.
pub(crate) fn check_shards(mode: Mode, shards: u16, replicas: u16, servers: usize) -> Result<()> {
    ensure!((1..=MAX_SHARDS).contains(&shards), "--shards must be between 1 and {MAX_SHARDS}, got {shards}");
    let needed = (usize::from(shards) * usize::from(replicas)).div_ceil(REPLICAS_PER_SERVER.into());
    ensure!(
        needed <= servers,
        "--shards {shards} with {replicas} replicas each needs {needed} servers, because a server can host \
         at most {REPLICAS_PER_SERVER} replicas"
    );
    ensure!(
        mode == Mode::Cluster || shards == 1,
        "--mode standalone has exactly one shard; omit --shards, or use --mode cluster"
    );
    Ok(())
}

/// Id of the cluster that the server at this peer address belongs to; `None` if it belongs to none.
pub(crate) async fn cluster_of(admin: &Admin, peer: &str) -> Result<Option<String>> {
    Ok(admin.connect(peer).await?.describe().await?.cluster_id)
}

/// Finds the cluster that these servers already form, if any, and the servers that have yet to join it.
async fn existing(admin: &Admin, peers: &[String]) -> Result<Option<Created>> {
    let mut found: Option<(&String, String)> = None;
    let mut late = Vec::new();
    for peer in peers {
        match (cluster_of(admin, peer).await?, &found) {
            (None, _) => late.push(peer.clone()),
            (Some(theirs), None) => found = Some((peer, theirs)),
            (Some(theirs), Some((other, cluster))) => ensure!(
                theirs == *cluster,
                "the servers are in different clusters: {other} belongs to cluster {cluster}, {peer} to \
                 cluster {theirs}"
            ),
        }
    }
    Ok(found.map(|(_, cluster_id)| Created { cluster_id, late }))
}

/// A remark about the servers that do not belong to the cluster yet.
fn pending_note(late: &[String]) -> String {
    match late {
        [] => String::new(),
        late => format!(" ({} will be added once reachable)", late.join(" and ")),
    }
}

/// Waits until each server reports a leader for every shard, with all other replicas following.
async fn wait_until_ready(admin: &Admin, servers: &[String]) -> Result<()> {
    let deadline = Instant::now() + READY_TIMEOUT;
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
