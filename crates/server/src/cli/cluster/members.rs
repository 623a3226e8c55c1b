//! The subcommands of `kvorum cluster` that change servers, replicas and leaders.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use kvorum_cluster::{ReplicaId, ServerId, ShardId};
use kvorum_node::AdminError;

use super::args::{HandoverArgs, JoinArgs, LeaveArgs, RemoveArgs, ReplicasArgs, TrustLogArgs};
use super::overview::{Overview, ServerRow, overview};
use super::placement::Reduction;
use crate::cli::access::Admin;
use crate::cli::output::print;

/// How long to wait for an election to finish and for its result to reach the other servers.
const LEADER_TIMEOUT: Duration = Duration::from_secs(3);

pub(super) async fn join(admin: &Admin, args: &JoinArgs) -> Result<()> {
    let JoinArgs { server, new, no_rebalance } = args;
    let id = admin.connect(server).await?.join(new, !no_rebalance).await?;
    let rebalancing = if *no_rebalance { "" } else { "; rebalancing replicas" };
    print(&format!(
        "{new} joined as server {id}{rebalancing}; see `kvorum cluster status --server {server}`\n"
    ))
}

pub(super) async fn leave(admin: &Admin, args: &LeaveArgs) -> Result<()> {
    let LeaveArgs { server, id, fewer_replicas, consent } = args;
    consent.obtain(admin, server, Reduction::WithoutServer(*id)).await?;
    match admin.connect(server).await?.leave(ServerId(*id), *fewer_replicas).await {
        Err(error @ AdminError::Rejected { .. })
            if !fewer_replicas && can_drop_replicas(admin, args).await =>
        {
            bail!(
                "{error}. If no other server can host its replicas, add one, or accept reduced redundancy with \
             `kvorum cluster leave --server {server} --id {id} --fewer-replicas`"
            )
        }
        result => result?,
    }
    print(&format!(
        "server {id} is leaving; stop it once `kvorum cluster status --server {server}` no longer lists it\n"
    ))
}

/// Whether `--fewer-replicas` could help: the server is up and hosts a shard that has other replicas.
async fn can_drop_replicas(admin: &Admin, args: &LeaveArgs) -> bool {
    let Ok(Overview { servers, shards, .. }) = overview(admin, &args.server).await else { return false };
    servers.iter().any(|server| server.id == args.id && server.up)
        && shards.iter().any(|shard| shard.replicas.len() > 1 && shard.addr_on(args.id).is_some())
}

pub(super) async fn remove(admin: &Admin, RemoveArgs { server, id, consent }: &RemoveArgs) -> Result<()> {
    consent.obtain(admin, server, Reduction::WithoutServer(*id)).await?;
    admin.connect(server).await?.remove(ServerId(*id)).await?;
    print(&format!(
        "removing server {id}; its replicas will be rebuilt on servers with free capacity; see \
         `kvorum cluster status --server {server}`\n"
    ))
}

pub(super) async fn rebalance(admin: &Admin, server: &str) -> Result<()> {
    admin.connect(server).await?.rebalance().await?;
    print("rebalancing replicas and preferred leaders\n")
}

pub(super) async fn set_replicas(admin: &Admin, args: &ReplicasArgs) -> Result<()> {
    args.consent.obtain(admin, &args.server, Reduction::Replicas(args.count)).await?;
    admin.connect(&args.server).await?.want_replicas(args.count).await?;
    match args.count {
        0 => print("keeping the current number of replicas\n"),
        count => print(&format!("replicas per shard set to {count}, subject to server capacity\n")),
    }
}

pub(super) async fn handover(admin: &Admin, args: &HandoverArgs) -> Result<()> {
    let overview = wait_for_leader(admin, args, None).await?;
    let shard = overview.shard(args.shard)?;
    let target = shard.transfer_target(args.to.as_deref())?;
    let leader = shard.leader_addr().with_context(|| format!("shard {} has no leader", shard.id))?;
    if target.addr != leader {
        let hosts_leader = |row: &&ServerRow| shard.addr_on(row.id) == Some(leader);
        let server = overview.servers.iter().find(hosts_leader).context("the leader's server is unknown")?;
        admin.connect(&server.peer).await?.transfer(ShardId(shard.id), ReplicaId(target.id)).await?;
        // The user's next command should see the new leader. The transfer has succeeded either way.
        let _ = wait_for_leader(admin, args, Some(&target.addr)).await;
    }
    print(&format!("{} is now the leader of shard {}\n", target.addr, shard.id))
}

/// Polls until the shard has a leader, which must be `wanted` if given, or [`LEADER_TIMEOUT`] has passed.
async fn wait_for_leader(admin: &Admin, args: &HandoverArgs, wanted: Option<&str>) -> Result<Overview> {
    let deadline = Instant::now() + LEADER_TIMEOUT;
    loop {
        let overview = overview(admin, &args.server).await?;
        let leader = overview.shard(args.shard)?.leader_addr();
        let is_elected = leader.is_some_and(|leader| wanted.is_none_or(|wanted| wanted == leader));
        if is_elected || Instant::now() > deadline {
            return Ok(overview);
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

pub(super) async fn prefer(admin: &Admin, args: &HandoverArgs) -> Result<()> {
    let overview = overview(admin, &args.server).await?;
    let shard = overview.shard(args.shard)?;
    let target = shard.transfer_target(args.to.as_deref())?;
    admin.connect(&args.server).await?.prefer(ShardId(shard.id), ReplicaId(target.id)).await?;
    print(&format!(
        "{} is the preferred leader of shard {} and will take over once the cluster is stable\n",
        target.addr, shard.id
    ))?;
    if overview.mode == "standalone" {
        print(
            "if it was already preferred, that requires leader-balance = true; or use `kvorum cluster handover`\n",
        )?;
    }
    Ok(())
}

pub(super) async fn secure(admin: &Admin, server: &str) -> Result<()> {
    require_peer_tls(admin, server).await?;
    print("all servers require TLS on their peer ports\n")
}

pub(super) async fn require_peer_tls(admin: &Admin, server: &str) -> Result<()> {
    // The server would close a plaintext connection before replying.
    admin.0.tls.as_ref().context("specify the cluster secret with --cluster-secret-file")?.require();
    Ok(admin.connect(server).await?.secure().await?)
}

pub(super) async fn correct_clock(admin: &Admin, server: &str) -> Result<()> {
    match admin.connect(server).await?.correct_clock().await? {
        0 => print("no shard clock is ahead; nothing was changed\n"),
        ms => {
            print(&format!("corrected the shard clocks by {} s; remaining TTLs are unchanged\n", ms / 1000))
        }
    }
}

pub(super) async fn trust_log(admin: &Admin, args: &TrustLogArgs) -> Result<()> {
    let shard = match args.shard.as_str() {
        "all" => None,
        number => Some(ShardId(number.parse().with_context(|| format!("--shard {number:?}"))?)),
    };
    let user = std::env::var("USER").or_else(|_| std::env::var("LOGNAME"));
    let user = user.as_deref().unwrap_or("unknown user");
    for shard in admin.connect(&args.server).await?.trust_log(shard, user).await? {
        print(&format!("trusted the log of shard {shard} on {} and started its replica\n", args.server))?;
    }
    Ok(())
}
