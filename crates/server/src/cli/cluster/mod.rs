//! `kvorum cluster`: creates a cluster of running servers, shows its state, and changes it.
//!
//! The commands connect to the peer port of any server. `cluster status` shows an [`Overview`]. With `--json` it prints the
//! [`Overview`] as JSON, so the field names must not change: scripts use them.

pub(crate) mod events;
mod health;
mod recover;
mod reshard;
pub(crate) mod upgrade;

use std::fmt::Write as _;
use std::io::Write as _;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use kvorum_cluster::{
    Address, Durability, MAX_SHARDS, Mode, ParseAddressError, REPLICAS_PER_SERVER, ReplicaId, ServerId,
    ServerState, ShardId,
};
use kvorum_node::{Build, ClusterStatus, CreateCluster, Created, ShardStatus};
use serde::Serialize;

use super::access::Admin;
pub(crate) use health::Health;

/// An election ends within this time, and the other servers learn of its winner.
const NAMING_TIME: Duration = Duration::from_secs(3);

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

/// Arguments of `kvorum cluster create`.
#[derive(Debug, clap::Args)]
pub(crate) struct CreateArgs {
    /// The servers, each by host and peer port (its base port + 98)
    #[arg(long, value_name = "HOST:PEERPORT,…", value_delimiter = ',', required = true)]
    servers: Vec<String>,
    /// Number of shards [default: 3, and 1 in standalone mode]
    #[arg(long, value_name = "N")]
    shards: Option<u16>,
    /// Replicas of each shard, the leader included [default: 3, or one per server until there are three]
    #[arg(long, value_name = "N")]
    replicas: Option<u16>,
    /// When a write is acknowledged: when a majority has it on disk (quorum-fsync) or in the kernel's memory
    /// (quorum-memory); none is for one server only
    #[arg(long, value_name = "quorum-fsync|quorum-memory|none", default_value = "quorum-fsync")]
    durability: Durability,
    /// Interface for clients: Redis Cluster (cluster), or one plain Redis with one shard (standalone)
    #[arg(long, value_name = "cluster|standalone", default_value = "cluster")]
    mode: Mode,
    /// If the servers form a cluster already, report it and do nothing
    #[arg(long)]
    if_needed: bool,
    /// With --if-needed: make a cluster that exists already require TLS between its servers, as `kvorum cluster secure` does
    #[arg(long, requires = "if_needed")]
    secure: bool,
}

/// Arguments of `kvorum cluster status`.
#[derive(Debug, clap::Args)]
pub(crate) struct StatusArgs {
    /// A server of the cluster, by host and peer port
    #[arg(long, value_name = "HOST:PEERPORT", default_value = "127.0.0.1:7198")]
    server: String,
    /// Print JSON instead of a table
    #[arg(long)]
    json: bool,
}

/// Arguments of `kvorum cluster handover` and `prefer`.
#[derive(Debug, clap::Args)]
pub(crate) struct HandoverArgs {
    /// A server of the cluster, by host and peer port
    #[arg(long, value_name = "HOST:PEERPORT", default_value = "127.0.0.1:7198")]
    server: String,
    /// Number of the shard
    #[arg(long, value_name = "N")]
    shard: u16,
    /// The replica that is to lead, by its client address [default: the follower that lags least]
    #[arg(long, value_name = "HOST:PORT")]
    to: Option<String>,
}

/// Arguments of `kvorum cluster join`.
#[derive(Debug, clap::Args)]
pub(crate) struct JoinArgs {
    /// A server of the cluster, by host and peer port
    #[arg(long, value_name = "HOST:PEERPORT", default_value = "127.0.0.1:7198")]
    server: String,
    /// The server that joins, by the host and peer port at which the server above reaches it
    #[arg(long, value_name = "HOST:PEERPORT")]
    new: String,
    /// Leave replicas and preferred leaders where they are
    #[arg(long)]
    no_rebalance: bool,
}

/// Arguments of `kvorum cluster leave`.
#[derive(Debug, clap::Args)]
pub(crate) struct LeaveArgs {
    /// A server of the cluster, by host and peer port
    #[arg(long, value_name = "HOST:PEERPORT", default_value = "127.0.0.1:7198")]
    server: String,
    /// Number of the server that leaves
    #[arg(long, value_name = "N")]
    id: u64,
    /// Remove replicas that no other server can take, as long as one replica of the shard is left
    #[arg(long)]
    fewer_replicas: bool,
}

/// Arguments of `kvorum cluster remove`.
#[derive(Debug, clap::Args)]
pub(crate) struct RemoveArgs {
    /// A server of the cluster, by host and peer port
    #[arg(long, value_name = "HOST:PEERPORT", default_value = "127.0.0.1:7198")]
    server: String,
    /// Number of the server that is gone
    #[arg(long, value_name = "N")]
    id: u64,
}

/// Arguments of `kvorum cluster secure`.
#[derive(Debug, clap::Args)]
pub(crate) struct ServerArgs {
    /// A server of the cluster, by host and peer port
    #[arg(long, value_name = "HOST:PEERPORT", default_value = "127.0.0.1:7198")]
    server: String,
}

/// Arguments of `kvorum cluster replicas`.
#[derive(Debug, clap::Args)]
pub(crate) struct ReplicasArgs {
    /// A server of the cluster, by host and peer port
    #[arg(long, value_name = "HOST:PEERPORT", default_value = "127.0.0.1:7198")]
    server: String,
    /// Number of replicas, the leader included, if there are enough servers; 0 to keep the present number
    #[arg(long, value_name = "N")]
    count: u16,
}

/// Arguments of `kvorum cluster trust-log`.
#[derive(Debug, clap::Args)]
pub(crate) struct TrustLogArgs {
    /// The server whose logs you trust, by host and peer port
    #[arg(long, value_name = "HOST:PEERPORT")]
    server: String,
    /// The shard whose log you trust, or all for every log that is in doubt on this server
    #[arg(long, value_name = "N|all")]
    shard: String,
    /// Accept that acknowledged writes are lost if they are in none of the remaining logs
    #[arg(long, required = true)]
    accept_data_loss: bool,
}

/// The state of a cluster, as one of its servers sees it.
#[derive(Clone, PartialEq, Debug, Serialize)]
pub(crate) struct Overview {
    /// Identity of the cluster.
    pub(crate) cluster_id: String,
    /// `cluster` or `standalone`.
    pub(crate) mode: String,
    /// `quorum-fsync`, `quorum-memory` or `none`.
    pub(crate) durability: String,
    /// Version of the topology.
    pub(crate) topology_version: u64,
    /// The servers, by id.
    pub(crate) servers: Vec<ServerRow>,
    /// The shards, by id.
    pub(crate) shards: Vec<ShardRow>,
    /// Replicas that are being added or removed, or are still to be removed, as text; empty when nothing is left to do.
    pub(crate) to_do: Vec<String>,
    /// The active feature level.
    pub(crate) level: u16,
    /// Says that an upgrade is under way or waits to be finished.
    pub(crate) upgrade: Option<String>,
    /// `well`, `risk` or `bad`, as the exit code without `--json` tells it.
    pub(crate) health: Health,
    /// The problems, as in the console's JSON.
    pub(crate) problems: Vec<serde_json::Value>,
}

/// A server of an [`Overview`].
#[derive(Clone, PartialEq, Debug, Serialize)]
pub(crate) struct ServerRow {
    /// Number of the server, from 1.
    pub(crate) id: u64,
    /// Host at which clients reach it.
    pub(crate) host: String,
    /// Its first client port at that host.
    pub(crate) base_port: u16,
    /// `host:port` at which the other servers reach it.
    pub(crate) peer: String,
    /// Whether it answers.
    pub(crate) up: bool,
    /// `settled`; `settling` while it gets its share of replicas; `leaving` or `leaving-with-fewer`; `away` when it has been down so long that its
    /// replicas are replaced on other servers; `gone` when an operator removed it.
    pub(crate) tenure: ServerState,
    /// Whether its disk is full, so that its data cannot grow.
    pub(crate) disk_full: bool,
    /// The program that it runs, or ran last; `None` when that is not known.
    pub(crate) build: Option<Build>,
    /// Its zone.
    pub(crate) zone: Option<String>,
}

/// A shard of an [`Overview`].
#[derive(Clone, PartialEq, Debug, Serialize)]
pub(crate) struct ShardRow {
    /// Number of the shard, from 0.
    pub(crate) id: u16,
    /// Its slots, as `0-5460`, several ranges joined by commas.
    pub(crate) slots: String,
    /// The highest known term.
    pub(crate) term: u64,
    /// Its replicas.
    pub(crate) replicas: Vec<ReplicaRow>,
}

/// A replica of a [`ShardRow`].
#[derive(Clone, PartialEq, Debug, Serialize)]
pub(crate) struct ReplicaRow {
    /// Number of its server.
    #[serde(skip)]
    server: u64,
    /// Number of the replica.
    pub(crate) id: u64,
    /// `host:port` of its client port.
    pub(crate) addr: String,
    /// `leader`, `follower`, `candidate`, `learner`; `deposed` for a former leader that does not know yet that another
    /// replica leads; `failed` for a replica that stopped; `distrusted` for a replica that is not opened because its log
    /// may have lost its end; `unreachable` when its server does not answer.
    pub(crate) role: String,
    /// Index of the last log entry it has applied.
    pub(crate) applied: Option<u64>,
    /// How many entries it is behind its leader.
    pub(crate) lag: Option<u64>,
    /// Why the replica stopped, if it did.
    pub(crate) failed: Option<String>,
}

/// Runs a subcommand.
pub(crate) fn run(command: Command, admin: &Admin) -> Result<()> {
    let runtime =
        tokio::runtime::Builder::new_current_thread().enable_all().build().context("starting tokio")?;
    match command {
        Command::Create(args) => {
            let shape =
                CreateCluster::new(args.servers, args.mode, args.durability, args.shards, args.replicas);
            if args.if_needed
                && let Some(Created { cluster_id, late }) =
                    runtime.block_on(existing(admin, &shape.servers))?
            {
                if args.secure {
                    runtime.block_on(secure(admin, &shape.servers[0]))?;
                }
                return say(&format!("cluster {cluster_id} exists already{}\n", without(&late)));
            }
            let Created { cluster_id, late } = runtime.block_on(create(admin, &shape))?;
            if late.is_empty() {
                runtime
                    .block_on(health::await_service(admin, &shape.servers))
                    .with_context(|| format!("cluster {cluster_id} is created, but does not serve yet"))?;
            }
            say(&format!(
                "cluster {cluster_id} created{}; see `kvorum cluster status --server {}`\n",
                without(&late),
                shape.servers[0]
            ))
        }
        Command::Status(args) => {
            let status = runtime
                .block_on(async { admin.connect(&args.server).await?.status_with_problems().await })?;
            let overview = Overview::from(status);
            if args.json {
                // Programs read the health from its field, and released ones take any other exit code for a failure to ask.
                return say(&(serde_json::to_string_pretty(&overview).context("writing JSON")? + "\n"));
            }
            say(&(table(&overview) + &health::report(&overview.problems)))?;
            if overview.health == Health::Well { Ok(()) } else { Err(overview.health.into()) }
        }
        Command::Handover(args) => {
            let leads = runtime.block_on(handover(admin, &args))?;
            say(&format!("{leads} leads shard {}\n", args.shard))
        }
        Command::Join(args) => {
            let server = runtime.block_on(async {
                admin.connect(&args.server).await?.join(&args.new, !args.no_rebalance).await
            })?;
            runtime.block_on(warn_of_standalone(admin, &args.server));
            let share = if args.no_rebalance { "" } else { "; replicas move to it now" };
            say(&format!(
                "{} is server {server} of the cluster{share}; see `kvorum cluster status --server {}`\n",
                args.new, args.server
            ))
        }
        Command::Leave(args) => {
            runtime.block_on(async {
                let mut client = admin.connect(&args.server).await?;
                client.leave(ServerId(args.id), args.fewer_replicas).await
            })?;
            say(&format!(
                "server {} leaves; it may be stopped when `kvorum cluster status` shows it no more\n",
                args.id
            ))
        }
        Command::Remove(args) => {
            runtime.block_on(async { admin.connect(&args.server).await?.remove(ServerId(args.id)).await })?;
            say(&format!(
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
            say("replicas and preferred leaders are being spread\n")
        }
        Command::Replicas(args) => {
            runtime.block_on(async { admin.connect(&args.server).await?.want_replicas(args.count).await })?;
            say(&match args.count {
                0 => "each shard keeps the replicas that it has\n".to_owned(),
                count => format!(
                    "each shard gets {count} replicas, as far as there are servers with room for them\n"
                ),
            })
        }
        Command::Prefer(args) => {
            let preferred = runtime.block_on(prefer(admin, &args))?;
            say(&format!(
                "{preferred} shall lead shard {}, and will when all has been well for a while\n",
                args.shard
            ))
        }
        Command::Secure(args) => {
            runtime.block_on(secure(admin, &args.server))?;
            say("all servers require TLS on their peer ports\n")
        }
        Command::Upgrade(args) => say(&runtime.block_on(upgrade::run(admin, &args))?),
        Command::Events(args) => say(&runtime.block_on(events::report(admin, &args))?),
        Command::Recover(args) => say(&runtime.block_on(recover::run(&args))?),
        Command::TrustLog(args) => {
            let shard = match args.shard.as_str() {
                "all" => None,
                number => Some(ShardId(number.parse().with_context(|| format!("--shard {number:?}"))?)),
            };
            let trusted = runtime.block_on(trust_log(admin, &args.server, shard))?;
            for shard in trusted {
                say(&format!("the log of shard {shard} on {} is trusted and opened\n", args.server))?;
            }
            Ok(())
        }
    }
}

/// Transfers the leadership. Returns the address of the new leader.
async fn handover(admin: &Admin, args: &HandoverArgs) -> Result<String> {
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
async fn prefer(admin: &Admin, args: &HandoverArgs) -> Result<String> {
    let overview = overview(admin, &args.server).await?;
    let shard = overview.shards.iter().find(|shard| shard.id == args.shard);
    let shard = shard.with_context(|| format!("there is no shard {}", args.shard))?;
    let target = shard.transfer_target(args.to.as_deref())?;
    admin.connect(&args.server).await?.prefer(ShardId(shard.id), ReplicaId(target.id)).await?;
    Ok(target.addr.clone())
}

async fn secure(admin: &Admin, server: &str) -> Result<()> {
    // A connection without TLS would end before the answer.
    admin.0.as_ref().context("name the cluster's secret with --cluster-secret-file")?.require();
    Ok(admin.connect(server).await?.secure().await?)
}

async fn trust_log(admin: &Admin, server: &str, shard: Option<ShardId>) -> Result<Vec<ShardId>> {
    let who = std::env::var("USER").or_else(|_| std::env::var("LOGNAME"));
    let by = who.unwrap_or_else(|_| "somebody unnamed".to_owned());
    Ok(admin.connect(server).await?.trust_log(shard, &by).await?)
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

impl Overview {
    /// Whether the server with this peer address answers.
    pub(crate) fn is_up(&self, peer_addr: &str) -> bool {
        self.servers.iter().any(|s| s.up && s.peer == peer_addr)
    }
}

impl ShardRow {
    /// `host:port` of the leader's client port.
    pub(crate) fn leader_addr(&self) -> Option<&str> {
        self.replicas.iter().find(|r| r.role == "leader").map(|r| r.addr.as_str())
    }

    /// `host:port` of each other replica's client port.
    pub(crate) fn follower_addrs(&self) -> Vec<&str> {
        self.replicas.iter().filter(|r| r.role != "leader").map(|r| r.addr.as_str()).collect()
    }

    /// The replica at `addr`; without an address, the follower that lags least.
    fn transfer_target(&self, addr: Option<&str>) -> Result<&ReplicaRow> {
        match addr {
            Some(addr) => {
                let wanted = addr.parse::<Address>().context("--to")?.to_string();
                let replica = self.replicas.iter().find(|replica| replica.addr == wanted);
                replica.with_context(|| format!("--to {addr}: no replica of shard {} is there", self.id))
            }
            None => {
                let followers = self.replicas.iter().filter(|replica| replica.role == "follower");
                let transfer_target = followers.min_by_key(|replica| replica.lag.unwrap_or(u64::MAX));
                transfer_target.with_context(|| format!("shard {} has no follower that could lead", self.id))
            }
        }
    }

    /// `host:port` of its replica on a server.
    pub(crate) fn addr_on(&self, server: u64) -> Option<&str> {
        self.replicas.iter().find(|replica| replica.server == server).map(|replica| replica.addr.as_str())
    }
}

fn table(overview: &Overview) -> String {
    let Overview { cluster_id, mode, durability, topology_version, servers, shards, to_do, upgrade, .. } =
        overview;
    let mut text =
        format!("cluster {cluster_id}: {mode} mode, {durability}, topology version {topology_version}\n\n");
    let rows = servers.iter().map(|s| {
        let up = match (s.up, s.disk_full) {
            (true, true) => "up, disk full",
            (true, false) => "up",
            (false, _) => "down",
        };
        let state = match s.tenure {
            ServerState::Settled => up.to_owned(),
            ServerState::Settling => format!("{up}, gets its share"),
            ServerState::Leaving => format!("{up}, leaves"),
            ServerState::LeavingWithFewer => format!("{up}, leaves with fewer replicas"),
            ServerState::Away => format!("{up}, away: its replicas are replaced elsewhere"),
            ServerState::Gone => format!("{up}, gone for good"),
        };
        let version = s.build.as_ref().map_or("-".to_owned(), Build::to_string);
        let zone = s.zone.clone().unwrap_or_else(|| "-".to_owned());
        [s.id.to_string(), Address::new(&s.host, s.base_port).into(), state, version, zone].to_vec()
    });
    let has_zones = servers.iter().any(|server| server.zone.is_some());
    let headings = ["server", "address", "state", "version", "zone"];
    columns(&mut text, &headings[..4 + usize::from(has_zones)], rows.collect());
    text.push('\n');
    let number = |n: Option<u64>| n.map_or("-".to_owned(), |n| n.to_string());
    let mut rows = Vec::new();
    for shard in shards {
        for (i, replica) in shard.replicas.iter().enumerate() {
            let first = |text: String| if i == 0 { text } else { String::new() };
            rows.push(vec![
                first(shard.id.to_string()),
                first(if shard.slots.is_empty() { "-".to_owned() } else { shard.slots.clone() }),
                first(shard.term.to_string()),
                replica.addr.clone(),
                replica.role.clone(),
                number(replica.applied),
                number(replica.lag),
            ]);
        }
    }
    columns(&mut text, &["shard", "slots", "term", "replica", "role", "applied", "lag"], rows);
    for line in to_do.iter().chain(upgrade) {
        let _ = write!(text, "\n{line}");
    }
    if !to_do.is_empty() || upgrade.is_some() {
        text.push('\n');
    }
    for shard in shards {
        for replica in &shard.replicas {
            if let Some(why) = &replica.failed {
                let what = if replica.role == "distrusted" { "is not opened" } else { "stopped" };
                let _ = write!(text, "\n{} of shard {} {what}: {why}\n", replica.addr, shard.id);
            }
        }
    }
    text
}

/// Formats rows as a table with headings. Each column is as wide as its widest cell.
pub(crate) fn columns(text: &mut String, headings: &[&str], rows: Vec<Vec<String>>) {
    let widths: Vec<usize> = headings
        .iter()
        .enumerate()
        .map(|(i, h)| rows.iter().map(|row| row[i].chars().count()).chain([h.len()]).max().unwrap_or(0))
        .collect();
    let headings = headings.iter().map(|h| (*h).to_owned()).collect();
    for row in [headings].into_iter().chain(rows) {
        let mut line = String::new();
        for (cell, width) in row.iter().zip(&widths) {
            let _ = write!(line, "{cell:width$}  ");
        }
        text.push_str(line.trim_end());
        text.push('\n');
    }
}

fn say(text: &str) -> Result<()> {
    std::io::stdout().write_all(text.as_bytes()).context("writing to standard output")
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

/// Warns of members that could create a second cluster. The join has succeeded, so errors are ignored.
async fn warn_of_standalone(admin: &Admin, peer: &str) {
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

/// Creates a cluster.
pub(crate) async fn create(admin: &Admin, shape: &CreateCluster) -> Result<Created> {
    check(shape)?;
    Ok(admin.connect(&shape.servers[0]).await?.create_cluster(shape).await?)
}

/// The state of the cluster, as the server at this peer address sees it.
pub(crate) async fn overview(admin: &Admin, peer: &str) -> Result<Overview> {
    let status = admin.connect(peer).await?.status().await?;
    Ok(Overview::from(status))
}

/// The state of the cluster, as the first of these servers that answers sees it.
pub(crate) async fn first_overview(admin: &Admin, peers: &[String]) -> Result<Overview> {
    let mut last = None;
    for peer in peers {
        match overview(admin, peer).await {
            Ok(overview) => return Ok(overview),
            Err(e) => last = Some(e),
        }
    }
    Err(last.unwrap_or_else(|| anyhow::anyhow!("no server was named")))
}

impl From<ClusterStatus> for Overview {
    fn from(status: ClusterStatus) -> Overview {
        let servers: Vec<ServerRow> = status
            .servers
            .into_iter()
            .map(|server| ServerRow {
                id: server.id,
                host: server.host,
                base_port: server.base_port,
                peer: server.peer,
                up: server.up,
                tenure: server.tenure,
                disk_full: server.disk_full,
                build: server.build,
                zone: server.zone,
            })
            .collect();
        let shards: Vec<ShardRow> =
            status.shards.into_iter().map(|shard| shard_row(shard, &servers)).collect();
        Overview {
            health: status
                .problems
                .as_deref()
                .map_or_else(|| Health::of_shards(&shards), Health::of_problems),
            problems: status.problems.unwrap_or_default(),
            cluster_id: status.cluster_id,
            mode: status.mode.to_string(),
            durability: status.durability.to_string(),
            topology_version: status.topology_version,
            servers,
            shards,
            to_do: status.to_do,
            level: status.level,
            upgrade: status.upgrade,
        }
    }
}

fn shard_row(shard: ShardStatus, servers: &[ServerRow]) -> ShardRow {
    // Only a replica that reports itself as leader, and was also announced last, counts as the leader.
    let leader = shard.replicas.iter().find(|r| Some(r.replica) == shard.leader && r.role == "leader");
    let (leader, committed) = (leader.map(|r| r.replica), leader.map(|r| r.committed));
    let replicas = shard.replicas.iter().map(|replica| {
        let answers = replica.role != "unreachable" && replica.role != "distrusted";
        let role = match replica.role.as_str() {
            "distrusted" => "distrusted",
            _ if replica.failed.is_some() => "failed",
            "leader" if Some(replica.replica) != leader => "deposed",
            role => role,
        };
        let addr = match servers.iter().find(|server| server.id == replica.server) {
            Some(server) => Address::new(&server.host, replica.port(server.base_port)).into(),
            None => format!("server {}", replica.server),
        };
        ReplicaRow {
            id: replica.replica,
            server: replica.server,
            addr,
            role: role.to_owned(),
            applied: answers.then_some(replica.applied),
            lag: committed.filter(|_| answers).map(|committed| committed.saturating_sub(replica.applied)),
            failed: replica.failed.clone(),
        }
    });
    let replicas = replicas.collect();
    ShardRow { id: shard.id, slots: shard.slots, term: shard.term, replicas }
}

/// Checks `--shards` of a new cluster.
pub(super) fn check_shards(mode: Mode, shards: u16, replicas: u16, servers: usize) -> Result<()> {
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

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_node::ReplicaStatus;

    fn replica(replica: u64, role: &str, applied: u64) -> ReplicaStatus {
        ReplicaStatus {
            shard: 1,
            replica,
            server: replica,
            role: role.to_owned(),
            term: 4,
            last: applied,
            committed: applied,
            applied,
            failed: None,
            level: 2,
            port_offset: None,
        }
    }

    fn status() -> ClusterStatus {
        let server = |id: u64, up| kvorum_node::ServerStatus {
            id,
            peer: format!("inner-{id}:7198"),
            host: format!("10.0.0.{id}"),
            base_port: 7100,
            up,
            tenure: ServerState::Settled,
            disk_full: false,
            standalone: false,
            zone: None,
            build: up.then(|| Build { version: "0.2.0".to_owned(), commit: "0a1b2c3".to_owned(), level: 2 }),
        };
        ClusterStatus {
            cluster_id: "c0ffee".to_owned(),
            topology_version: 7,
            mode: Mode::Cluster,
            durability: Durability::QuorumFsync,
            servers: vec![server(1, true), server(2, true), server(3, false)],
            shards: vec![ShardStatus {
                id: 1,
                slots: "5461-10922".to_owned(),
                leader: Some(2),
                term: 4,
                leader_address: Some("10.0.0.2:7101".to_owned()),
                replicas: vec![
                    replica(1, "follower", 95),
                    replica(2, "leader", 100),
                    replica(3, "unreachable", 0),
                ],
            }],
            to_do: Vec::new(),
            level: 2,
            upgrade: None,
            problems: None,
        }
    }

    #[test]
    fn the_table_shows_servers_and_replicas_with_their_lag() {
        assert_eq!(
            table(&Overview::from(status())),
            "\
cluster c0ffee: cluster mode, quorum-fsync, topology version 7

server  address        state  version
1       10.0.0.1:7100  up     0.2.0 (0a1b2c3)
2       10.0.0.2:7100  up     0.2.0 (0a1b2c3)
3       10.0.0.3:7100  down   -

shard  slots       term  replica        role         applied  lag
1      5461-10922  4     10.0.0.1:7101  follower     95       5
                         10.0.0.2:7101  leader       100      0
                         10.0.0.3:7101  unreachable  -        -
"
        );
    }

    #[test]
    fn the_table_shows_a_shard_without_slots_at_the_ports_of_its_replicas() {
        let mut status = status();
        status.shards[0].slots.clear();
        status.shards[0].replicas[0].port_offset = Some(40);
        let text = table(&Overview::from(status));
        assert!(text.contains("1      -      4     10.0.0.1:7140  follower"), "{text}");
    }

    #[test]
    fn the_table_shows_leaving_servers_and_pending_moves() {
        let mut status = status();
        status.servers[0].tenure = ServerState::Leaving;
        status.servers[1].disk_full = true;
        status.to_do = vec!["replica 1 of shard 1 is still to leave server 1".to_owned()];
        let text = table(&Overview::from(status));
        assert!(text.contains("1       10.0.0.1:7100  up, leaves  "), "{text}");
        assert!(text.contains("2       10.0.0.2:7100  up, disk full  "), "{text}");
        assert!(text.ends_with("\n\nreplica 1 of shard 1 is still to leave server 1\n"), "{text}");
    }

    #[test]
    fn a_leader_that_was_replaced_is_not_shown_as_leader() {
        let mut status = status();
        status.shards[0].replicas[0].role = "leader".to_owned();
        let overview = Overview::from(status);
        assert_eq!(overview.shards[0].leader_addr(), Some("10.0.0.2:7101"));
        assert_eq!(overview.shards[0].replicas[0].role, "deposed");
    }

    #[test]
    fn the_transfer_target_is_the_named_follower_or_the_one_that_lags_least() {
        let mut shard = Overview::from(status()).shards.remove(0);
        let transfer_target = |shard: &ShardRow, to| shard.transfer_target(to).map(|replica| replica.id).ok();
        assert_eq!(transfer_target(&shard, None), Some(1));
        assert_eq!(transfer_target(&shard, Some("10.0.0.3:7101")), Some(3));
        assert_eq!(transfer_target(&shard, Some("10.0.0.9:7101")), None);
        shard.replicas[0].role = "unreachable".to_owned();
        assert_eq!(transfer_target(&shard, None), None);
    }

    #[test]
    fn a_log_in_doubt_shows_why() {
        let mut status = status();
        let replica = &mut status.shards[0].replicas[0];
        replica.role = "distrusted".to_owned();
        replica.failed = Some("the machine went down".to_owned());
        let text = table(&Overview::from(status));
        assert!(text.contains("distrusted"), "{text}");
        assert!(
            text.ends_with("\n10.0.0.1:7101 of shard 1 is not opened: the machine went down\n"),
            "{text}"
        );
    }

    #[test]
    fn a_stopped_replica_shows_why() {
        let mut status = status();
        status.shards[0].replicas[0].failed = Some("log write failed".to_owned());
        let text = table(&Overview::from(status));
        assert!(text.contains("failed"), "{text}");
        assert!(text.ends_with("\n10.0.0.1:7101 of shard 1 stopped: log write failed\n"), "{text}");
    }
}
