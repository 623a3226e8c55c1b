//! `kvorum cluster add-shard`, `remove-shard`, `move-slots`, `rebalance --slots` and `moves`.
//!
//! The servers plan and do the work. These commands only ask for it and watch it, so they may be ended at any time.

use crate::cli::access::Admin;
use crate::cli::output::{columns, print};
use crate::cli::terminal::bytes;
use anyhow::{Context, Result, bail};
use kvorum_cluster::{MoveEnd, ShardId, SlotSet, Transfer};
use kvorum_config::Bytes;
use kvorum_node::{Load, MovesStatus, Reshard, ReshardPlan, ReshardRequest, Weight};
use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::io::IsTerminal;
use std::time::{Duration, Instant};

/// How often the moves are looked at.
const LOOK: Duration = Duration::from_millis(100);
/// How often progress is printed to a file. A terminal gets it every second.
const LOG_INTERVAL: Duration = Duration::from_secs(5);
/// The command gives up when no server answers for this long.
const SILENCE: Duration = Duration::from_secs(60);
/// The least limit of bandwidth.
const LEAST_BANDWIDTH: u64 = 10_000;
/// Most ranges of slots in a line.
const RANGES: usize = 6;

/// The flags of all commands that move slots.
#[derive(Debug, clap::Args)]
pub(crate) struct MoveArgs {
    /// Peer address of any server in the cluster
    #[arg(long, value_name = "HOST:PEERPORT", default_value = "127.0.0.1:7198")]
    pub(super) server: String,
    /// Migration bandwidth limit in bytes per second, such as 20mb; at least 10k [default: unlimited]
    #[arg(long, value_name = "BYTES", value_parser = bandwidth)]
    bandwidth: Option<u64>,
    /// Evict keys according to maxmemory-policy if the slots would not fit otherwise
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
    /// Number of new shards
    #[arg(long, value_name = "N", default_value_t = 1)]
    count: u16,
    /// Do not migrate slots to the new shards
    #[arg(long)]
    empty: bool,
    #[command(flatten)]
    plan: PlanArgs,
}

/// Arguments of `kvorum cluster remove-shard`.
#[derive(Debug, clap::Args)]
pub(crate) struct RemoveArgs {
    /// ID of the shard to remove
    #[arg(long, value_name = "N")]
    shard: u16,
    #[command(flatten)]
    plan: PlanArgs,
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
    moves: MoveArgs,
}

/// Arguments of `kvorum cluster rebalance`.
#[derive(Debug, clap::Args)]
#[command(group = clap::ArgGroup::new("plan").args(["by", "bandwidth", "allow_eviction", "dry_run", "no_wait"]).multiple(true).requires("slots"))]
pub(crate) struct RebalanceArgs {
    /// Rebalance slots across shards instead of replicas across servers
    #[arg(long)]
    pub(super) slots: bool,
    #[command(flatten)]
    pub(super) plan: PlanArgs,
}

/// Arguments of `kvorum cluster moves`.
#[derive(Debug, clap::Args)]
pub(crate) struct WatchArgs {
    /// Peer address of any server in the cluster
    #[arg(long, value_name = "HOST:PEERPORT", default_value = "127.0.0.1:7198")]
    server: String,
    /// Wait for the migrations to finish
    #[arg(long)]
    wait: bool,
    /// Cancel unfinished migrations and wait for their rollback
    #[arg(long)]
    cancel: bool,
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

pub(super) async fn add(admin: &Admin, args: AddArgs) -> Result<()> {
    run(admin, Reshard::AddShards { count: args.count, fills: !args.empty }, args.plan).await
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

pub(super) async fn run(
    admin: &Admin,
    reshard: Reshard,
    PlanArgs { by, moves: args }: PlanArgs,
) -> Result<()> {
    let mut watch = Watch::new(admin, &args.server).await?;
    let leaving = if let Reshard::RemoveShard(id) = reshard { Some(id) } else { None };
    let request = ReshardRequest {
        reshard,
        by: by.unwrap_or_default(),
        bandwidth: args.bandwidth.unwrap_or(0),
        dry_run: args.dry_run,
        allow_eviction: args.allow_eviction,
    };
    let plan = admin.connect(&args.server).await?.reshard(request).await?;
    print(&describe(&plan, leaving, by == Some(Weight::Load)))?;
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
    watch.report(&status, false)?;
    leaving.map_or(Ok(()), |id| print(&format!("removed shard {id}\n")))
}

pub(super) async fn moves(admin: &Admin, args: WatchArgs) -> Result<()> {
    let mut watch = Watch::new(admin, &args.server).await?;
    let status = admin.connect(&args.server).await?.moves(false).await?;
    print(&list(&status))?;
    let bytes_of = |id: u64| status.progress.get(&id).map_or(0, |progress| progress.total);
    let queued = status.moves.queue.iter();
    watch.moves = queued
        .map(|it| {
            (it.id, Watched { transfer: it.transfer.clone(), bytes: bytes_of(it.id), has_arrived: None })
        })
        .collect();
    if args.cancel && !watch.moves.is_empty() {
        admin.connect(&args.server).await?.moves(true).await?;
    } else if !args.wait {
        return Ok(());
    }
    let status = watch.wait(|status| status.leaving.is_empty()).await?;
    watch.report(&status, args.cancel)
}

/// Slots as the flag `--slots` takes them, shortened.
fn shown(slots: &SlotSet) -> String {
    let text = slots.to_string();
    let ranges: Vec<&str> = text.split(' ').collect();
    ranges[..ranges.len().min(RANGES)].join(",") + if ranges.len() > RANGES { ",…" } else { "" }
}

fn describe(plan: &ReshardPlan, leaving: Option<ShardId>, has_commands: bool) -> String {
    let mut text = String::new();
    for (id, servers) in &plan.added {
        let servers: Vec<String> = servers.iter().map(ToString::to_string).collect();
        let _ = writeln!(text, "new shard {id} on servers {}", servers.join(", "));
    }
    if let Some((slot, percent)) = plan.heavy {
        let _ = writeln!(
            text,
            "the shards will remain unbalanced: slot {slot} accounts for {percent}% of the total and cannot \
             be split"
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
            shown(slots),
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

fn list(status: &MovesStatus) -> String {
    let row = |id: u64, Transfer { slots, source, target }: &Transfer, state: String| {
        vec![id.to_string(), source.to_string(), target.to_string(), shown(slots), state]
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

/// Follows moves through any server that answers.
struct Watch<'a> {
    admin: &'a Admin,
    /// The one that answered last is the first.
    servers: Vec<String>,
    moves: BTreeMap<u64, Watched>,
    began: Instant,
}

impl<'a> Watch<'a> {
    async fn new(admin: &'a Admin, server: &str) -> Result<Watch<'a>> {
        let others =
            admin.connect(server).await?.status().await?.servers.into_iter().map(|server| server.peer);
        Ok(Watch {
            admin,
            servers: [server.to_owned()].into_iter().chain(others).collect(),
            moves: BTreeMap::new(),
            began: Instant::now(),
        })
    }

    async fn status(&mut self) -> Result<MovesStatus> {
        let began = Instant::now();
        loop {
            match async { self.admin.connect(&self.servers[0]).await?.moves(false).await }.await {
                Ok(status) => return Ok(status),
                Err(error) if began.elapsed() > SILENCE => {
                    return Err(error).context(
                        "no server is reachable; slot migration will resume when the servers are back",
                    );
                }
                Err(_) => self.servers.rotate_left(1),
            }
            tokio::time::sleep(LOOK).await;
        }
    }

    /// Prints progress until the moves have ended and the cluster is ready.
    async fn wait(&mut self, is_ready: impl Fn(&MovesStatus) -> bool) -> Result<MovesStatus> {
        let interval = if std::io::stdout().is_terminal() { Duration::from_secs(1) } else { LOG_INTERVAL };
        let (mut due, mut first) = (Instant::now() + Duration::from_secs(1), None);
        loop {
            let status = self.status().await?;
            let (mut copied, mut total) = (0, 0);
            for (id, watched) in &mut self.moves {
                if watched.has_arrived.is_none()
                    && *id <= status.moves.last
                    && status.moves.queued(*id).is_none()
                {
                    let is_there = status
                        .slots
                        .get(&watched.transfer.target)
                        .is_some_and(|slots| watched.transfer.slots.without(slots).is_empty());
                    watched.has_arrived =
                        Some(status.moves.end_of(*id).map_or(is_there, |end| *end == MoveEnd::Finished));
                }
                let progress = status.progress.get(id);
                watched.bytes = progress.map_or(watched.bytes, |progress| progress.total);
                copied += if watched.has_arrived.is_some() {
                    watched.bytes
                } else {
                    progress.map_or(0, |progress| progress.copied)
                };
                total += watched.bytes;
            }
            let ended = self.moves.values().filter(|it| it.has_arrived.is_some()).count();
            if ended == self.moves.len() && is_ready(&status) {
                return Ok(status);
            }
            let (since, before) = *first.get_or_insert((Instant::now(), copied));
            if Instant::now() >= due {
                due = Instant::now() + interval;
                let left = match status.leaderless.first() {
                    Some(shard) => format!("shard {shard} has no leader"),
                    None => time_left(total - copied, copied.saturating_sub(before), since.elapsed()),
                };
                print(&format!(
                    "{ended} of {} migrations, {} of {}{}, {left}\n",
                    self.moves.len(),
                    bytes(copied),
                    bytes(total),
                    backlog(status.progress.values().map(|progress| progress.backlog).sum())
                ))?;
            }
            // A server that is cut off answers with an old topology.
            if !status.leaderless.is_empty() {
                self.servers.rotate_left(1);
            }
            tokio::time::sleep(LOOK).await;
        }
    }

    /// Says how the moves have ended. Fails if slots have stayed, unless that was wanted.
    fn report(&self, status: &MovesStatus, was_cancelled: bool) -> Result<()> {
        let count = |has_arrived| {
            self.moves
                .values()
                .filter(|it| it.has_arrived == Some(has_arrived))
                .map(|it| it.transfer.slots.len())
                .sum::<usize>()
        };
        let (moved, stayed) = (count(true), count(false));
        if moved > 0 {
            print(&format!("migrated {moved} slots in {:.1} s\n", self.began.elapsed().as_secs_f64()))?;
        }
        let failure = self.moves.keys().find_map(|id| match status.moves.end_of(*id) {
            Some(MoveEnd::Failed(why)) => Some(why.as_str()),
            _ => None,
        });
        match stayed {
            0 => Ok(()),
            _ if was_cancelled => print(&format!("{stayed} slots were not migrated\n")),
            _ => bail!(
                "{stayed} slots were not migrated, and their keys remain on the source shard: {}",
                failure.unwrap_or("the migration was cancelled")
            ),
        }
    }
}

/// The part of a progress line about writes that targets lack.
fn backlog(backlog_bytes: u64) -> String {
    if backlog_bytes == 0 { String::new() } else { format!(", write backlog {}", bytes(backlog_bytes)) }
}

/// The time for `left` bytes, when `done` bytes have taken `elapsed`.
fn time_left(left: u64, done: u64, elapsed: Duration) -> String {
    if done == 0 {
        return "estimating time left".to_owned();
    }
    let rate = done as f64 / elapsed.as_secs_f64();
    let time = match (left as f64 / rate).ceil() as u64 {
        seconds @ 0..120 => format!("{seconds} s"),
        seconds => format!("{} min", seconds.div_ceil(60)),
    };
    format!("{}/s, {time} left", bytes(rate as u64))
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

    #[test]
    fn the_time_left_follows_the_rate_so_far() {
        assert_eq!(time_left(90_000_000, 20_000_000, Duration::from_secs(2)), "10 MB/s, 9 s left");
        assert_eq!(time_left(3_000_000, 20_000, Duration::from_secs(2)), "10 kB/s, 5 min left");
        assert_eq!(time_left(5, 0, Duration::from_secs(2)), "estimating time left");
    }
}
