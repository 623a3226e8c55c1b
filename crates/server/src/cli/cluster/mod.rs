//! `kvorum cluster`: creates, inspects and changes a cluster through the peer port of any of its servers.

mod args;
mod create;
pub(crate) mod events;
mod health;
mod members;
mod overview;
mod recover;
mod reshard;
mod status;
pub(crate) mod upgrade;

use anyhow::{Context, Result};
use kvorum_cluster::{ServerId, ShardId};

use self::args::{
    CreateArgs, HandoverArgs, JoinArgs, LeaveArgs, RemoveArgs, ReplicasArgs, ServerArgs, StatusArgs,
    TrustLogArgs,
};
pub(crate) use self::create::{check_shards, cluster_of, create};
pub(crate) use self::health::Health;
use self::members::{handover, prefer, secure, trust_log, warn_of_standalone};
pub(crate) use self::overview::{Overview, first_overview};
use super::access::Admin;
use super::output::print;

/// The subcommands of `kvorum cluster`.
#[derive(Debug, clap::Subcommand)]
pub(crate) enum Command {
    /// Create a cluster from running servers that belong to no cluster yet
    Create(CreateArgs),
    /// Show servers, shards and leaders, and how far each replica is behind
    Status(StatusArgs),
    /// Transfer the leadership of a shard to another replica; clients are held for a moment and lose nothing
    #[command(visible_alias = "failover")]
    Handover(HandoverArgs),
    /// Add a running server that belongs to no cluster yet
    Join(JoinArgs),
    /// Take a running server out of the cluster, after its replicas have moved to other servers
    Leave(LeaveArgs),
    /// Remove a server that is gone for good, and replace its replicas on other servers
    Remove(RemoveArgs),
    /// Spread replicas and preferred leaders evenly over the servers; with --slots, spread the slots over the shards
    Rebalance(reshard::RebalanceArgs),
    /// Add shards, and move their share of the slots to them
    AddShard(reshard::AddArgs),
    /// Move the slots of a shard to the others, and remove it
    RemoveShard(reshard::RemoveArgs),
    /// Move slots and their keys to another shard
    MoveSlots(reshard::SlotsArgs),
    /// Show the moves of slots, wait for them, or cancel them
    Moves(reshard::WatchArgs),
    /// Set the number of replicas of each shard
    Replicas(ReplicasArgs),
    /// Set the preferred leader of a shard, which leads it whenever all is well
    Prefer(HandoverArgs),
    /// Show the version of each server, or finish an upgrade when all run the new one
    Upgrade(upgrade::Args),
    /// Require TLS between the servers, when all of them run with the cluster's secret
    Secure(ServerArgs),
    /// Show the failover timeline of a server: which leaders were lost, which replicas took over, when and why
    Events(events::Args),
    /// Open replicas whose logs may have lost their end, when too few other replicas are left to replace them
    TrustLog(TrustLogArgs),
    /// Make a new cluster from the remaining data directories, when a majority of the servers is gone for good
    Recover(recover::Args),
}

/// Runs a subcommand.
pub(crate) fn run(command: Command, admin: &Admin) -> Result<()> {
    let runtime =
        tokio::runtime::Builder::new_current_thread().enable_all().build().context("starting tokio")?;
    match command {
        Command::Create(args) => runtime.block_on(create::run(admin, args)),
        Command::Status(args) => runtime.block_on(status::run(admin, &args)),
        Command::Handover(args) => {
            let leads = runtime.block_on(handover(admin, &args))?;
            print(&format!("{leads} leads shard {}\n", args.shard))
        }
        Command::Join(args) => {
            let server = runtime.block_on(async {
                admin.connect(&args.server).await?.join(&args.new, !args.no_rebalance).await
            })?;
            runtime.block_on(warn_of_standalone(admin, &args.server));
            let share = if args.no_rebalance { "" } else { "; replicas move to it now" };
            print(&format!(
                "{} is server {server} of the cluster{share}; see `kvorum cluster status --server {}`\n",
                args.new, args.server
            ))
        }
        Command::Leave(args) => {
            runtime.block_on(async {
                let mut client = admin.connect(&args.server).await?;
                client.leave(ServerId(args.id), args.fewer_replicas).await
            })?;
            print(&format!(
                "server {} leaves; it may be stopped when `kvorum cluster status` shows it no more\n",
                args.id
            ))
        }
        Command::Remove(args) => {
            runtime.block_on(async { admin.connect(&args.server).await?.remove(ServerId(args.id)).await })?;
            print(&format!(
                "server {} is given up; its replicas are restored where they fit, and `kvorum cluster status` reports any shortage\n",
                args.id
            ))
        }
        Command::AddShard(args) => runtime.block_on(reshard::add(admin, args)),
        Command::RemoveShard(args) => runtime.block_on(reshard::remove(admin, args)),
        Command::MoveSlots(args) => runtime.block_on(reshard::move_slots(admin, args)),
        Command::Moves(args) => runtime.block_on(reshard::moves(admin, args)),
        Command::Rebalance(args) if args.slots => {
            runtime.block_on(reshard::run(admin, kvorum_node::Reshard::Rebalance, args.plan))
        }
        Command::Rebalance(args) => {
            runtime.block_on(async { admin.connect(&args.plan.moves.server).await?.rebalance().await })?;
            print("replicas and preferred leaders are being spread\n")
        }
        Command::Replicas(args) => {
            runtime.block_on(async { admin.connect(&args.server).await?.want_replicas(args.count).await })?;
            print(&match args.count {
                0 => "each shard keeps the replicas that it has\n".to_owned(),
                count => format!(
                    "each shard gets {count} replicas, as far as there are servers with room for them\n"
                ),
            })
        }
        Command::Prefer(args) => {
            let preferred = runtime.block_on(prefer(admin, &args))?;
            print(&format!(
                "{preferred} shall lead shard {}, and will when all has been well for a while\n",
                args.shard
            ))
        }
        Command::Secure(args) => {
            runtime.block_on(secure(admin, &args.server))?;
            print("all servers require TLS on their peer ports\n")
        }
        Command::Upgrade(args) => print(&runtime.block_on(upgrade::run(admin, &args))?),
        Command::Events(args) => print(&runtime.block_on(events::report(admin, &args))?),
        Command::Recover(args) => print(&runtime.block_on(recover::run(&args))?),
        Command::TrustLog(args) => {
            let shard = match args.shard.as_str() {
                "all" => None,
                number => Some(ShardId(number.parse().with_context(|| format!("--shard {number:?}"))?)),
            };
            let trusted = runtime.block_on(trust_log(admin, &args.server, shard))?;
            for shard in trusted {
                print(&format!("the log of shard {shard} on {} is trusted and opened\n", args.server))?;
            }
            Ok(())
        }
    }
}
