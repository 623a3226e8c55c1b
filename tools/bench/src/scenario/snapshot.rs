//! `bench snapshot`: how much longer GET and SET take while a shard writes a snapshot.
//!
//! GET and SET are sent at a fixed rate, and their times count from when they were due. The rate is chosen so that servers and generator
//! leave half of the machine's processor time free. Between the measurements, writes at full speed make the log long enough for the next
//! snapshot. The shard runs on all servers, so each of them writes the same snapshot, here to the same disk.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use kvorum_testkit::loadgen::Pace;
use kvorum_testkit::loadgen::histogram::Histogram;
use kvorum_testkit::loadgen::template::{MOST_KEYS, Template};
use kvorum_testkit::{Cluster, Connection, Shape};

use crate::harness::figures::{Busy, Rounds, digits};
use crate::harness::program::{Program, durability};
use crate::harness::report::Table;
use crate::harness::workload::{Load, Subject, Values};

const VALUES: Values = Values { name: "100 B", prefix: "key:", bytes: 100 };
/// Number of connections for each of the two commands.
const CONNECTIONS: usize = 8;
/// The share of the processor time at which the search for the rate aims. It is below a half, because the machine's speed varies.
const BUSY: f64 = 0.46;
/// Length of one measurement. A measurement during which a snapshot begins or ends is left out.
const WINDOW: Duration = Duration::from_secs(1);
/// Number of measurements without a snapshot in each round.
const QUIET_WINDOWS: usize = 10;
/// The longest time to wait for a snapshot.
const LIMIT: Duration = Duration::from_secs(300);
/// Largest accepted ratio of the 99th percentiles with and without a snapshot: for one server, and for several, which all write their
/// snapshots to the same disk.
const BARS: (f64, f64) = (1.5, 2.0);

/// Arguments of `cargo xtask bench snapshot`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Number of keys, all in one shard
    #[arg(long, default_value_t = 1_000_000)]
    keys: u32,
    /// Number of members of a sorted set in the same shard
    #[arg(long, default_value_t = 0)]
    members: u64,
    /// Number of servers
    #[arg(long, default_value_t = 3)]
    servers: u16,
    /// `quorum-fsync`, `quorum-memory`, or `none` with one server
    #[arg(long, default_value = "quorum-fsync")]
    durability: String,
    /// GET and SET per second [default: as many as leave half of the processor time free]
    #[arg(long)]
    rate: Option<u64>,
    /// Number of snapshots to measure
    #[arg(long, default_value_t = 5)]
    rounds: u32,
    /// Write speed of snapshots, in bytes per second
    #[arg(long, default_value_t = 64 << 20)]
    bytes_per_second: u64,
    #[command(flatten)]
    program: Program,
}

/// The times of GET and of SET.
type Times = [Histogram; 2];

/// Runs the measurements, prints the results, and fails when the ratio is too high.
pub(crate) async fn run(args: &Args) -> Result<()> {
    ensure!(
        args.rounds >= 1 && (1000..=MOST_KEYS).contains(&args.keys),
        "a round, and 1000 to {MOST_KEYS} keys"
    );
    let settings = vec![format!("snapshot-bytes-per-second = {}", args.bytes_per_second)];
    let durability = durability(&args.durability, &["quorum-fsync", "quorum-memory", "none"])?;
    let shape = Shape { servers: args.servers, shards: 1, durability, settings, ..Shape::default() };
    let cluster = Cluster::start_program(&args.program.get()?, shape).await?;
    let leader = cluster.leader(0).await?;
    let mut subject = Subject::ours("Kvorum", &cluster)?.first_shard();
    subject.addr = leader.parse()?;
    subject.load(VALUES, args.keys).await?;
    add_members(&leader, args.members).await?;
    let writes = || cluster.numbers().any(|number| is_writing(&cluster.server_dir(number)));
    let pids: Vec<u32> =
        cluster.numbers().filter_map(|n| cluster.pid(n)).chain([std::process::id()]).collect();

    settle(&writes).await?;
    let mut probes =
        Probes { subject: &subject, keys: args.keys, rate: args.rate.unwrap_or(2_000), pids: &pids };
    for _ in (0..20).filter(|_| args.rate.is_none()) {
        let (_, busy) = probes.window().await?;
        probes.rate = (probes.rate as f64 * (BUSY / busy).sqrt().clamp(0.5, 2.0)) as u64;
    }

    // For each command: p50 and p99 without a snapshot, and during one.
    let (mut ms, mut shares) = (Rounds::new(2, 4), Rounds::new(1, 1));
    for round in 1..=args.rounds {
        let (mut without, mut with, mut quiet) = (Times::default(), Times::default(), 0);
        while quiet < QUIET_WINDOWS {
            if quiet == 0 || writes() {
                settle(&writes).await?;
            }
            let (times, busy) = probes.window().await?;
            if !writes() {
                absorb(&mut without, &times);
                shares.push(0, 0, busy);
                quiet += 1;
            }
        }
        let deadline = Instant::now() + LIMIT;
        while !writes() {
            ensure!(Instant::now() < deadline, "no snapshot was taken within {LIMIT:?}");
            subject.load(VALUES, args.keys.min(10_000)).await?;
        }
        let began = Instant::now();
        while let (times, _) = probes.window().await?
            && writes()
        {
            absorb(&mut with, &times);
        }
        ensure!(with[0].total() > 0, "the snapshot took less than {WINDOW:?}: too short to tell");
        for (row, both) in without.iter().zip(&with).enumerate() {
            let [without, with] =
                <[_; 2]>::from(both).map(|times| [50.0, 99.0].map(|percent| times.percentile(percent)));
            ms.push_row(row, without.into_iter().chain(with).map(|time| time.as_secs_f64() * 1e3));
            eprintln!(
                "round {round}, snapshot of {:.0?}: {without:.2?} without it, {with:.2?} during it",
                began.elapsed()
            );
        }
    }

    println!(
        "\n{} keys of {} bytes and a sorted set of {} members in one shard; servers: {}, {durability}; {}",
        args.keys, VALUES.bytes, args.members, args.servers, args.program
    );
    println!(
        "{} GET and SET a second, which leave {:.0} % of the processor time free; median of {} rounds\n",
        probes.rate,
        100.0 * (1.0 - shares.spread(0, 0).middle),
        args.rounds
    );
    let mut table = Table::new(["ms", "without: p50", "p99", "during a snapshot: p50", "p99", "p99 ratio"]);
    for (row, command) in ["GET", "SET"].into_iter().enumerate() {
        let cells = ms.spreads(row).into_iter().map(|spread| spread.middle).chain([ms.ratio(row, 3, 1)]);
        table.row([command.to_owned()].into_iter().chain(cells.map(digits)));
    }
    println!("{table}");
    let (worst, bar) =
        (ms.ratio(0, 3, 1).max(ms.ratio(1, 3, 1)), if args.servers == 1 { BARS.0 } else { BARS.1 });
    ensure!(
        worst <= bar,
        "the slowest percent takes {worst:.2} times as long during a snapshot; the bar is {bar}"
    );
    Ok(())
}

/// The clients whose latency is measured.
struct Probes<'a> {
    subject: &'a Subject,
    keys: u32,
    /// GET and SET per second, together.
    rate: u64,
    /// The servers, and this process.
    pids: &'a [u32],
}

impl Probes<'_> {
    /// Measures for one [`WINDOW`]. Also returns the share of the machine's processor time that was in use.
    async fn window(&self) -> Result<(Times, f64)> {
        let pace = Pace::Open { per_second: self.rate.div_ceil(2), warm_up: WINDOW / 10, length: WINDOW };
        let load = Load { connections: CONNECTIONS, keys: self.keys, ..Load::new(1, pace) };
        let (get, set) = (Template::get(VALUES.prefix), Template::set(VALUES.prefix, VALUES.bytes));
        let subject = self.subject;
        let busy = Busy::since_now(self.pids)?;
        let (get, set) = tokio::try_join!(
            subject.measure_at_once(&get, VALUES.prefix, load.clone()),
            subject.measure_at_once(&set, VALUES.prefix, load),
        )?;
        let cpus = std::thread::available_parallelism()?.get() as f64;
        Ok(([get.load.latency, set.load.latency], busy.percents()?.iter().sum::<f64>() / 100.0 / cpus))
    }
}

fn absorb(sum: &mut Times, more: &Times) {
    sum.iter_mut().zip(more).for_each(|(sum, more)| sum.absorb(more));
}

/// Makes a sorted set.
pub(super) async fn add_members(leader: &str, members: u64) -> Result<()> {
    const AT_ONCE: u64 = 500;
    let mut connection = Connection::open(leader).await?;
    for first in (0..members).step_by(AT_ONCE as usize) {
        let mut argv = vec!["ZADD".to_owned(), "ranking".to_owned()];
        for member in first..members.min(first + AT_ONCE) {
            argv.extend([(member * 7 % 1_000_003).to_string(), format!("member:{member}")]);
        }
        let reply = connection.call(&argv).await?;
        ensure!(reply.error().is_none(), "ZADD: {reply}");
    }
    Ok(())
}

/// Waits until no snapshot has been written for two seconds.
async fn settle(writes: &impl Fn() -> bool) -> Result<()> {
    let deadline = Instant::now() + LIMIT;
    let mut quiet_since = Instant::now();
    while quiet_since.elapsed() < Duration::from_secs(2) {
        ensure!(Instant::now() < deadline, "snapshots are written without end");
        if writes() {
            quiet_since = Instant::now();
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    Ok(())
}

/// Whether a server is writing a snapshot.
fn is_writing(server: &Path) -> bool {
    let Ok(groups) = std::fs::read_dir(server.join("snapshots")) else { return false };
    groups.flatten().any(|group| group.path().join("build.tmp").exists())
}
