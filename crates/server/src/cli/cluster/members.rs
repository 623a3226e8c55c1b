//! The subcommands of `kvorum cluster` that change servers, replicas and leaders.

use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use kvorum_cluster::{ReplicaId, ShardId};

use super::args::HandoverArgs;
use super::overview::{Overview, ServerRow, overview};
use crate::cli::access::Admin;

/// An election ends within this time, and the other servers learn of its winner.
const NAMING_TIME: Duration = Duration::from_secs(3);

/// Transfers the leadership. Returns the address of the new leader.
pub(super) async fn handover(admin: &Admin, args: &HandoverArgs) -> Result<String> {
    let overview = overview_with_leader(admin, args, None).await?;
    let shard = overview.shards.iter().find(|shard| shard.id == args.shard);
    let shard = shard.with_context(|| format!("there is no shard {}", args.shard))?;
    let target = shard.transfer_target(args.to.as_deref())?;
    let leader = shard.leader_addr().with_context(|| format!("shard {} has no leader now", shard.id))?;
    if target.addr == leader {
        return Ok(target.addr.clone());
    }
    let hosts_leader = |row: &&ServerRow| shard.addr_on(row.id) == Some(leader);
    let server = overview.servers.iter().find(hosts_leader).context("the leader is on no known server")?;
    admin.connect(&server.peer).await?.transfer(ShardId(shard.id), ReplicaId(target.id)).await?;
    // The next command asks the same server. The transfer is done even if that server does not answer.
    let _ = overview_with_leader(admin, args, Some(&target.addr)).await;
    Ok(target.addr.clone())
}

/// The overview once the server names a leader of the shard, or the wanted one. Returns the last one after [`NAMING_TIME`].
async fn overview_with_leader(admin: &Admin, args: &HandoverArgs, wanted: Option<&str>) -> Result<Overview> {
    let deadline = Instant::now() + NAMING_TIME;
    loop {
        let overview = overview(admin, &args.server).await?;
        let is_named = overview.shards.iter().filter(|shard| shard.id == args.shard).all(|shard| {
            shard.leader_addr().is_some_and(|leader| wanted.is_none_or(|wanted| wanted == leader))
        });
        if is_named || Instant::now() > deadline {
            return Ok(overview);
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// Sets the preferred leader. Returns its address.
pub(super) async fn prefer(admin: &Admin, args: &HandoverArgs) -> Result<String> {
    let overview = overview(admin, &args.server).await?;
    let shard = overview.shards.iter().find(|shard| shard.id == args.shard);
    let shard = shard.with_context(|| format!("there is no shard {}", args.shard))?;
    let target = shard.transfer_target(args.to.as_deref())?;
    admin.connect(&args.server).await?.prefer(ShardId(shard.id), ReplicaId(target.id)).await?;
    Ok(target.addr.clone())
}

pub(super) async fn secure(admin: &Admin, server: &str) -> Result<()> {
    // A connection without TLS would end before the answer.
    admin.0.as_ref().context("name the cluster's secret with --cluster-secret-file")?.require();
    Ok(admin.connect(server).await?.secure().await?)
}

pub(super) async fn trust_log(admin: &Admin, server: &str, shard: Option<ShardId>) -> Result<Vec<ShardId>> {
    let who = std::env::var("USER").or_else(|_| std::env::var("LOGNAME"));
    let by = who.unwrap_or_else(|_| "somebody unnamed".to_owned());
    Ok(admin.connect(server).await?.trust_log(shard, &by).await?)
}

/// Warns of members that could create a second cluster. The join has succeeded, so errors are ignored.
pub(super) async fn warn_of_standalone(admin: &Admin, peer: &str) {
    let Ok(mut client) = admin.connect(peer).await else { return };
    let Ok(status) = client.status().await else { return };
    for server in status.servers.iter().filter(|server| server.standalone) {
        eprintln!(
            "kvorum: warning: server {} runs with `standalone`, and creates a second cluster if it loses its \
             disk while the others cannot reach it; set `standalone = false` there",
            server.id
        );
    }
}
