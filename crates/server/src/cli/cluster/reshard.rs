//! `kvorum cluster add-shard`, `remove-shard`, `move-slots`, `move-db`, `rebalance --slots` and `moves`.
//!
//! The servers plan and do the work. These commands only ask for it and watch it, so they may be ended at any time.

use super::load_sample;
use crate::cli::access::Admin;
use crate::cli::output::{columns, print};
use anyhow::{Context, Result, bail, ensure};
use kvorum_cluster::{Mode, MoveEnd, ShardId, SlotSet, Transfer};
use kvorum_config::Bytes;
use kvorum_node::{
    DatabaseStatus, Databases, FailoverClient, Load, MovesStatus, Reshard, ReshardPlan, ReshardRequest,
    Weight,
};
use kvorum_progress::{Progress, Reading, Unit, bytes};
use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::time::{Duration, Instant};

/// How often the moves are looked at.
const LOOK: Duration = Duration::from_millis(100);
/// The least limit of bandwidth.
const LEAST_BANDWIDTH: u64 = 10_000;
/// Most ranges of slots in a line.
const RANGES: usize = 6;

/// The flags of all commands that move slots.
#[derive(Debug, clap::Args)]
pub(crate) struct MoveArgs {
    /// Any address of a server (host, host:port or URL), or a comma-separated list to try in order
    #[arg(long, value_name = "ADDRESS", default_value = "127.0.0.1:7198")]
    pub(super) server: String,
    /// Migration bandwidth limit in bytes per second, such as 20mb; at least 10k [default: unlimited]
    #[arg(long, value_name = "BYTES", value_parser = bandwidth)]
    bandwidth: Option<u64>,
    /// Evict keys that their database's policy allows if the slots would not fit otherwise
    #[arg(long)]
    allow_eviction: bool,
    /// Show the plan without applying it
    #[arg(long)]
    dry_run: bool,
    /// Exit once the migrations have started; follow them with `kvorum cluster moves`
    #[arg(long)]
    no_wait: bool,
}

/// The flags of the commands that choose slots.
#[derive(Debug, clap::Args)]
pub(crate) struct PlanArgs {
    /// Balance by data size, or by command rate sampled for two seconds [default: bytes]
    #[arg(long, value_name = "bytes|load", value_parser = weight)]
    by: Option<Weight>,
    #[command(flatten)]
    pub(super) moves: MoveArgs,
}

/// Arguments of `kvorum cluster add-shard`.
#[derive(Debug, clap::Args)]
pub(crate) struct AddArgs {
    /// Number of new shards. Existing shards without slots count as new ones, unless --empty
    #[arg(long, value_name = "N", default_value_t = 1)]
    count: u16,
    /// Do not migrate slots to the new shards
    #[arg(long)]
    empty: bool,
    #[command(flatten)]
    pub(super) plan: PlanArgs,
}

/// Arguments of `kvorum cluster remove-shard`.
#[derive(Debug, clap::Args)]
pub(crate) struct RemoveArgs {
    /// ID of the shard to remove
    #[arg(long, value_name = "N")]
    shard: u16,
    #[command(flatten)]
    pub(super) plan: PlanArgs,
}

/// Arguments of `kvorum cluster move-slots`.
#[derive(Debug, clap::Args)]
pub(crate) struct SlotsArgs {
    /// Slot ranges, such as 0-999,1200
    #[arg(long, value_name = "RANGES", value_parser = slots)]
    slots: SlotSet,
    /// ID of the target shard
    #[arg(long, value_name = "N")]
    to: u16,
    #[command(flatten)]
    pub(super) moves: MoveArgs,
}

/// Arguments of `kvorum cluster move-db`.
#[derive(Debug, clap::Args)]
pub(crate) struct DatabaseArgs {
    /// Database number, from 1 to 15
    #[arg(value_name = "DB", value_parser = database)]
    database: (u16, SlotSet),
    /// ID of the target shard
    #[arg(long, value_name = "N")]
    to: u16,
    #[command(flatten)]
    pub(super) moves: MoveArgs,
}

/// Arguments of `kvorum cluster rebalance`.
#[derive(Debug, clap::Args)]
#[command(group = clap::ArgGroup::new("plan").args(["by", "bandwidth", "allow_eviction", "dry_run", "no_wait", "yes"]).multiple(true).requires("slots"))]
pub(crate) struct RebalanceArgs {
    /// Rebalance slots across shards instead of replicas across servers
    #[arg(long)]
    pub(super) slots: bool,
    /// With --by load, do not ask for confirmation on a terminal if the sample is small
    #[arg(long, short)]
    yes: bool,
    #[command(flatten)]
    pub(super) plan: PlanArgs,
}

/// Arguments of `kvorum cluster moves`.
#[derive(Debug, clap::Args)]
pub(crate) struct WatchArgs {
    /// Any address of a server (host, host:port or URL), or a comma-separated list to try in order
    #[arg(long, value_name = "ADDRESS", default_value = "127.0.0.1:7198")]
    pub(super) server: String,
    /// Wait for the migrations to finish
    #[arg(long)]
    wait: bool,
    /// Cancel unfinished migrations and wait for their rollback
    #[arg(long)]
    cancel: bool,
}

impl PlanArgs {
    fn request(&self, reshard: Reshard) -> ReshardRequest {
        ReshardRequest {
            reshard,
            by: self.by.unwrap_or_default(),
            bandwidth: self.moves.bandwidth.unwrap_or(0),
            dry_run: self.moves.dry_run,
            allow_eviction: self.moves.allow_eviction,
        }
    }
}

fn bandwidth(text: &str) -> Result<u64, String> {
    let bytes = text.parse::<Bytes>().ok().map(|bytes| bytes.0).filter(|bytes| *bytes >= LEAST_BANDWIDTH);
    bytes.ok_or_else(|| "expected a size of at least 10k, such as 20mb".to_owned())
}

fn weight(text: &str) -> Result<Weight, &'static str> {
    match text {
        "bytes" => Ok(Weight::Bytes),
        "load" => Ok(Weight::Load),
        _ => Err("expected 'bytes' or 'load'"),
    }
}

fn slots(text: &str) -> Result<SlotSet, String> {
    let slots = text
        .replace(',', " ")
        .parse::<SlotSet>()
        .map_err(|_| format!("invalid slot range '{text}': expected 0-16383"))?;
    if slots.is_empty() { Err("expected at least one slot".to_owned()) } else { Ok(slots) }
}

/// Parses the number of a pinned database, and adds its home slot.
fn database(text: &str) -> Result<(u16, SlotSet), &'static str> {
    const EXPECTED: &str =
        "expected a database from 1 to 15; database 0 is sharded, so use move-slots for it";
    let db = text.parse().map_err(|_| EXPECTED)?;
    Ok((db, Databases::slots_of(db).ok_or(EXPECTED)?))
}

pub(super) async fn add(admin: &Admin, args: AddArgs) -> Result<()> {
    let mut client = admin.connect(&args.plan.moves.server).await?;
    let reshard = Reshard::AddShards { count: args.count, fills: !args.empty };
    print(&super::shard_ports::preview(&mut client, args.plan.request(reshard.clone())).await?)?;
    run(admin, reshard, args.plan).await
}

pub(super) async fn remove(admin: &Admin, args: RemoveArgs) -> Result<()> {
    run(admin, Reshard::RemoveShard(ShardId(args.shard)), args.plan).await
}

pub(super) async fn move_slots(admin: &Admin, args: SlotsArgs) -> Result<()> {
    run(
        admin,
        Reshard::MoveSlots(vec![(args.slots, ShardId(args.to))]),
        PlanArgs { by: None, moves: args.moves },
    )
    .await
}

pub(super) async fn move_database(admin: &Admin, args: DatabaseArgs) -> Result<()> {
    let DatabaseArgs { database: (db, slots), to, moves } = args;
    let status = admin.connect(&moves.server).await?.status().await?;
    ensure!(status.mode == Mode::Cluster, "in standalone mode, one shard has all databases");
    ensure!(
        !status.databases.0.is_empty(),
        "the cluster has only database 0; add the others with `kvorum cluster upgrade --finish`"
    );
    let waits = !moves.dry_run && !moves.no_wait;
    move_slots(admin, SlotsArgs { slots, to, moves })
        .await
        .with_context(|| format!("moving database {db}"))?;
    if waits { print(&format!("database {db} is on shard {to}\n")) } else { Ok(()) }
}

pub(super) async fn rebalance(
    admin: &Admin,
    RebalanceArgs { plan: args, yes, .. }: RebalanceArgs,
) -> Result<()> {
    if args.by == Some(Weight::Load) && !args.moves.dry_run && !yes && super::prompt::is_interactive() {
        let trial = ReshardRequest { dry_run: true, ..args.request(Reshard::Rebalance) };
        let plan = admin.connect(&args.moves.server).await?.reshard(trial).await?;
        if plan.moves.is_empty() {
            return print(&describe(&plan, None, true));
        }
        if let Some(warning) = load_sample::warning(&plan) {
            print(&describe(&plan, None, true))?;
            return run(admin, load_sample::confirm(&plan, &warning)?, PlanArgs { by: None, ..args }).await;
        }
    }
    run(admin, Reshard::Rebalance, args).await
}

async fn run(admin: &Admin, reshard: Reshard, plan_args: PlanArgs) -> Result<()> {
    let args = &plan_args.moves;
    let is_by_load = plan_args.by == Some(Weight::Load);
    let mut watch = Watch::new(admin, &args.server).await?;
    let leaving = if let Reshard::RemoveShard(id) = reshard { Some(id) } else { None };
    let plan = watch.client.current().reshard(plan_args.request(reshard)).await?;
    print(&describe(&plan, leaving, is_by_load))?;
    if let Some(warning) = load_sample::warning(&plan).filter(|_| is_by_load) {
        eprintln!("{warning}");
    }
    if args.dry_run {
        return print("dry run: no changes made\n");
    }
    if !plan.moves.is_empty() {
        let server = &args.server;
        print(&format!(
            "slot migration continues in the background if you interrupt this command; follow it with \
             `kvorum cluster moves --server {server}`, or add --cancel to stop it\n"
        ))?;
    }
    if args.no_wait {
        return Ok(());
    }
    watch.moves = plan
        .moves
        .iter()
        .map(|it| (it.id, Watched { transfer: it.transfer.clone(), bytes: it.load.bytes, has_arrived: None }))
        .collect();
    let is_ready = |status: &MovesStatus| {
        let serve =
            plan.added.iter().all(|(id, _)| status.slots.contains_key(id) && !status.leaderless.contains(id));
        serve && leaving.is_none_or(|id| !status.leaving.contains(&id))
    };
    let status = watch.wait(is_ready).await?;
    watch.report(&status, &plan.databases, false)?;
    leaving.map_or(Ok(()), |id| print(&format!("removed shard {id}\n")))
}

pub(super) async fn moves(admin: &Admin, args: WatchArgs) -> Result<()> {
    let mut watch = Watch::new(admin, &args.server).await?;
    let status = watch.client.current().moves(false).await?;
    let databases = match status.moves.last {
        0 => Databases::default(),
        _ => watch.client.current().status().await?.databases,
    };
    print(&list(&status, &databases))?;
    let bytes_of = |id: u64| status.progress.get(&id).map_or(0, |progress| progress.total);
    let queued = status.moves.queue.iter();
    watch.moves = queued
        .map(|it| {
            (it.id, Watched { transfer: it.transfer.clone(), bytes: bytes_of(it.id), has_arrived: None })
        })
        .collect();
    if args.cancel && !watch.moves.is_empty() {
        watch.client.current().moves(true).await?;
    } else if !args.wait {
        return Ok(());
    }
    let status = watch.wait(|status| status.leaving.is_empty()).await?;
    watch.report(&status, &databases, args.cancel)
}

/// Slots as the flag `--slots` takes them, shortened, and the databases that migrate with them.
fn shown(slots: &SlotSet, databases: &Databases) -> String {
    let text = slots.to_string();
    let ranges: Vec<&str> = text.split(' ').collect();
    let more = if ranges.len() > RANGES { ",…" } else { "" };
    ranges[..ranges.len().min(RANGES)].join(",") + more + &databases.remark(slots)
}

fn describe(plan: &ReshardPlan, leaving: Option<ShardId>, has_commands: bool) -> String {
    let mut text = String::new();
    for id in &plan.reused {
        let _ = writeln!(text, "shard {id} has no slots, so it takes the place of a new shard");
    }
    for (id, servers) in &plan.added {
        let servers: Vec<String> = servers.iter().map(ToString::to_string).collect();
        let _ = writeln!(text, "new shard {id} on servers {}", servers.join(", "));
    }
    if let Some((slot, percent)) = plan.heavy {
        let is_there = |it: &&DatabaseStatus| {
            Databases::slots_of(it.db).is_some_and(|home| home.iter().any(|home| home.number() == slot))
        };
        let what = plan
            .databases
            .used()
            .find(is_there)
            .map_or(format!("slot {slot}"), |it| format!("database {}", it.db));
        let _ = writeln!(
            text,
            "the shards will remain unbalanced: {what} accounts for {percent}% of the total and cannot be split"
        );
    }
    if plan.moves.is_empty() {
        return text + "no slots need to be migrated\n";
    }
    let rows = plan.moves.iter().map(|it| {
        let Transfer { slots, source, target } = &it.transfer;
        vec![
            source.to_string(),
            target.to_string(),
            shown(slots, &plan.databases),
            it.load.keys.to_string(),
            bytes(it.load.bytes),
        ]
    });
    columns(&mut text, &["from shard", "to shard", "slots", "keys", "data"], rows.collect());
    let rows = plan.loads.iter().filter(|(id, _)| Some(**id) != leaving).map(|(id, before)| {
        let change = |figure: fn(&Load) -> u64, show: fn(u64) -> String| {
            let sum = |is: &dyn Fn(&Transfer) -> bool| {
                plan.moves.iter().filter(|it| is(&it.transfer)).map(|it| figure(&it.load)).sum::<u64>()
            };
            let after = figure(before) + sum(&|it| it.target == *id) - sum(&|it| it.source == *id);
            format!("{} → {}", show(figure(before)), show(after))
        };
        let number = |number: u64| number.to_string();
        vec![
            id.to_string(),
            change(|load| load.slots, number),
            change(|load| load.bytes, bytes),
            change(|load| load.commands, number),
        ]
    });
    if !plan.loads.is_empty() {
        text.push('\n');
        columns(
            &mut text,
            &["shard", "slots", "data", "commands/s"][..3 + usize::from(has_commands)],
            rows.collect(),
        );
    }
    text + match plan.evicts {
        Some(true) => "\nkeys will be evicted, because the slots do not fit otherwise\n",
        Some(false) => "\nthe slots fit without evicting keys\n",
        None => "\n",
    }
}

fn list(status: &MovesStatus, databases: &Databases) -> String {
    let row = |id: u64, Transfer { slots, source, target }: &Transfer, state: String| {
        vec![id.to_string(), source.to_string(), target.to_string(), shown(slots, databases), state]
    };
    let last = status.moves.ended.last().map(|it| it.id);
    let ended = status.moves.ended.iter().filter_map(|it| match &it.end {
        MoveEnd::Failed(why) => Some(row(it.id, &it.transfer, format!("failed: {why}"))),
        _ if Some(it.id) != last => None,
        MoveEnd::Finished => Some(row(it.id, &it.transfer, "finished".to_owned())),
        MoveEnd::Cancelled => Some(row(it.id, &it.transfer, "cancelled".to_owned())),
    });
    let queued = status.moves.queue.iter().map(|it| {
        let state = match status.progress.get(&it.id) {
            _ if it.cancelled => "cancelling".to_owned(),
            _ if status.moves.running_on(it.transfer.source).is_none_or(|running| running.id != it.id) => {
                "queued".to_owned()
            }
            Some(progress) => format!(
                "{} of {} copied{}",
                bytes(progress.copied),
                bytes(progress.total),
                backlog(progress.backlog)
            ),
            None => "waiting for a leader".to_owned(),
        };
        row(it.id, &it.transfer, state)
    });
    let (mut text, rows): (_, Vec<_>) = (String::new(), ended.chain(queued).collect());
    if !rows.is_empty() {
        columns(&mut text, &["migration", "from shard", "to shard", "slots", "state"], rows);
    }
    text + if status.moves.queue.is_empty() { "no slot migrations in progress\n" } else { "" }
}

/// A move that is waited for.
struct Watched {
    transfer: Transfer,
    bytes: u64,
    /// `None` until it has ended.
    has_arrived: Option<bool>,
}

impl Watched {
    /// Updates the size and the outcome. Returns the bytes that need no further copying.
    fn update(&mut self, id: u64, status: &MovesStatus) -> u64 {
        if self.has_arrived.is_none() && id <= status.moves.last && status.moves.queued(id).is_none() {
            let target_slots = status.slots.get(&self.transfer.target);
            let is_there = target_slots.is_some_and(|slots| self.transfer.slots.without(slots).is_empty());
            self.has_arrived =
                Some(status.moves.end_of(id).map_or(is_there, |end| *end == MoveEnd::Finished));
        }
        let progress = status.progress.get(&id);
        self.bytes = progress.map_or(self.bytes, |progress| progress.total);
        match self.has_arrived {
            Some(_) => self.bytes,
            None => progress.map_or(0, |progress| progress.copied),
        }
    }
}

/// Follows moves through any server that answers.
struct Watch {
    client: FailoverClient,
    moves: BTreeMap<u64, Watched>,
    began: Instant,
}

impl Watch {
    async fn new(admin: &Admin, server: &str) -> Result<Watch> {
        let client = admin.connect_with_failover(server).await?;
        Ok(Watch { client, moves: BTreeMap::new(), began: Instant::now() })
    }

    /// Shows progress until the moves have ended and the cluster is ready.
    async fn wait(&mut self, is_ready: impl Fn(&MovesStatus) -> bool) -> Result<MovesStatus> {
        let (readings, latest) = tokio::sync::watch::channel(self.reading(0, String::new()));
        let _progress = Progress::start(move || latest.borrow().clone());
        loop {
            let status = self.client.query(|client| client.moves(false)).await;
            let status = status
                .context("no server is reachable; slot migration will resume when the servers are back")?;
            let copied = self.moves.iter_mut().map(|(id, watched)| watched.update(*id, &status)).sum();
            let remark = match status.leaderless.first() {
                Some(shard) => format!(", shard {shard} has no leader"),
                None if status.moves.queue.is_empty() && !status.leaving.is_empty() => {
                    ", keeping the shard for up to a minute, until its clients know the outcome of their writes"
                        .to_owned()
                }
                None => backlog(status.progress.values().map(|progress| progress.backlog).sum()),
            };
            readings.send_replace(self.reading(copied, remark));
            if self.ended() == self.moves.len() && is_ready(&status) {
                return Ok(status);
            }
            // A partitioned server answers with an old topology.
            if !status.leaderless.is_empty() {
                self.client.switch().await;
            }
            tokio::time::sleep(LOOK).await;
        }
    }

    fn ended(&self) -> usize {
        self.moves.values().filter(|it| it.has_arrived.is_some()).count()
    }

    fn reading(&self, copied: u64, remark: String) -> Reading {
        Reading {
            label: "Migrating".to_owned(),
            done: copied,
            total: self.moves.values().map(|it| it.bytes).sum(),
            unit: Unit::Bytes,
            details: vec![format!("{} of {} migrations{remark}", self.ended(), self.moves.len())],
        }
    }

    /// Says how the moves have ended. Fails if slots have stayed, unless that was wanted.
    fn report(&self, status: &MovesStatus, databases: &Databases, was_cancelled: bool) -> Result<()> {
        let slots = |has_arrived| {
            let moves = self.moves.values().filter(|it| it.has_arrived == Some(has_arrived));
            moves.fold(SlotSet::EMPTY, |slots, it| slots.with(&it.transfer.slots))
        };
        let moved = slots(true).len();
        if moved > 0 {
            print(&format!("migrated {moved} slots in {:.1} s\n", self.began.elapsed().as_secs_f64()))?;
        }
        let failure = self.moves.keys().find_map(|id| match status.moves.end_of(*id) {
            Some(MoveEnd::Failed(why)) => Some(why.as_str()),
            _ => None,
        });
        let stayed = slots(false);
        let what = format!("{} slots{}", stayed.len(), databases.remark(&stayed));
        match stayed.len() {
            0 => Ok(()),
            _ if was_cancelled => print(&format!("{what} were not migrated\n")),
            _ => bail!(
                "{what} were not migrated, and their keys remain on the source shard: {}",
                failure.unwrap_or("the migration was cancelled")
            ),
        }
    }
}

/// The part of a progress line about writes that targets lack.
fn backlog(backlog_bytes: u64) -> String {
    if backlog_bytes == 0 { String::new() } else { format!(", write backlog {}", bytes(backlog_bytes)) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_invalid_slot_range_names_the_valid_one() {
        assert_eq!(slots("99999").unwrap_err(), "invalid slot range '99999': expected 0-16383");
    }

    #[test]
    fn a_backlog_is_shown_if_there_is_one() {
        assert_eq!([backlog(0), backlog(12_000_000)], ["", ", write backlog 12 MB"]);
    }
}
