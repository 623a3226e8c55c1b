//! `bench endpoint`: CPU time per request through an endpoint and a proxy, relative to the leader's data port.
//!
//! One standalone cluster serves all paths in alternating rounds. A ratio is the median of the rounds' ratios.

pub(crate) mod cross_slot;
pub(crate) mod long_requests;
pub(crate) mod order;
mod overheads;
pub(crate) mod pinned;
mod proxied;

use std::path::{Path, PathBuf};

use anyhow::{Result, ensure};
use kvorum_testkit::loadgen::template::Template;
use kvorum_testkit::{Cluster, Proxy, Shape};

use crate::harness::RoundLength;
use crate::harness::figures::{Rounds, digits, geometric_mean};
use crate::harness::program::Program;
use crate::harness::report::Table;
use crate::harness::workload::{CONNECTIONS, KEYS, Load, Subject, VALUES, closed, without_snapshots};

const LEADER: u16 = 1;
const FOLLOWER: u16 = 2;
/// The column that the others are compared with.
const DIRECT: usize = 0;

/// A row of the result.
#[derive(Clone, Copy)]
struct Case {
    name: &'static str,
    request: &'static str,
    depth: usize,
}

const CASES: [Case; 5] = [
    Case { name: "GET", request: "GET @key:", depth: 1 },
    Case { name: "SET", request: "SET @key: #3", depth: 1 },
    Case { name: "GET, pipeline 16", request: "GET @key:", depth: 16 },
    Case { name: "SET, pipeline 16", request: "SET @key: #3", depth: 16 },
    // Through an endpoint, reads that precede a write are logged, and run on every replica.
    Case { name: "GET and SET, pipeline 16", request: "GET @key: ; SET =key: #3", depth: 8 },
];

/// Arguments of `cargo xtask bench endpoint`, `bench pinned`, `bench cross-slot`, `bench order` and `bench long-requests`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Number of rounds; the result is their median
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=100))]
    rounds: u32,
    #[command(flatten)]
    length: RoundLength,
    /// Also compare with this earlier binary
    #[arg(long, value_name = "FILE")]
    baseline: Option<PathBuf>,
    #[command(flatten)]
    program: Program,
}

/// Runs the measurement and prints the result.
pub(crate) async fn run(args: &Args) -> Result<()> {
    let program = args.program.get()?;
    println!("{CONNECTIONS} clients, quorum-fsync, median of {} rounds; {}\n", args.rounds, args.program);
    compare_paths(args, &program).await?;
    if let Some(baseline) = &args.baseline {
        compare_binaries(args, baseline, &program).await?;
        proxied::compare(args, baseline, &program).await?;
    }
    proxied::count_connections(&start(&program, standalone()).await?).await?;
    println!("{}", overheads::session_log_bytes(&start(&program, standalone()).await?).await?);
    println!("{}", overheads::round_latency(&start(&program, Shape::default()).await?, args).await?);
    Ok(())
}

async fn compare_paths(args: &Args, program: &Path) -> Result<()> {
    let cluster = start(program, standalone()).await?;
    let proxy = Proxy::start(&cluster, &[]).await?;
    let subjects = [
        loaded("data port", &cluster).await?,
        Subject::ours("local leader", &cluster)?.through(&cluster.leader_port(LEADER), None)?,
        Subject::ours("remote leader", &cluster)?.through(&cluster.leader_port(FOLLOWER), None)?,
        Subject::ours("proxy", &cluster)?.through(&proxy.addr(), Some(proxy.pid()))?,
    ];
    measure(args, &CASES, &subjects, Schedule::OneByOne).await?;
    check_leader(&cluster).await
}

async fn compare_binaries(args: &Args, baseline: &Path, program: &Path) -> Result<()> {
    let before = start(baseline, standalone()).await?;
    let after = start(program, standalone()).await?;
    let subjects = [loaded("baseline", &before).await?, loaded("data port", &after).await?];
    // The speed of a shared machine varies by more than the binaries differ, so both run at the same time.
    let cpu_us = measure(args, &CASES, &subjects, Schedule::InPairs).await?;
    check_leader(&before).await?;
    check_leader(&after).await?;
    let ratios: Vec<f64> = (0..CASES.len()).map(|row| cpu_us.ratio(row, 1, DIRECT)).collect();
    let mean = geometric_mean(&ratios);
    println!("data port relative to the baseline, geometric mean: {mean:.3}\n");
    Ok(())
}

/// How many subjects are under load at a time.
#[derive(Clone, Copy)]
enum Schedule {
    OneByOne = 1,
    InPairs = 2,
}

/// Prints the CPU time per request without and with the load generator, and returns the latter.
async fn measure(args: &Args, cases: &[Case], subjects: &[Subject], schedule: Schedule) -> Result<Rounds> {
    let mut servers_us = Rounds::new(cases.len(), subjects.len());
    let mut all_us = servers_us.clone();
    let mut order: Vec<_> = subjects.iter().enumerate().collect();
    for round in 1..=args.rounds {
        for (row, case) in cases.iter().enumerate() {
            let template = Template::parse(case.request);
            for group in order.chunks(schedule as usize) {
                let run = async |index: usize| {
                    let Some(&(column, subject)) = group.get(index) else { return anyhow::Ok(None) };
                    let load = Load::new(case.depth, closed(args.length.seconds));
                    Ok(Some((column, subject.measure(&template, "", load).await?)))
                };
                let (first, second) = tokio::try_join!(run(0), run(1))?;
                for (column, outcome) in first.into_iter().chain(second) {
                    servers_us.push(row, column, outcome.server_us);
                    all_us.push(row, column, outcome.server_us + outcome.load.cpu_ns() / 1e3);
                }
            }
        }
        order.reverse();
        eprintln!("round {round} of {}", args.rounds);
    }
    println!("{}", table("CPU time of all processes", cases, subjects, &all_us));
    println!("{}", table("Without the load generator", cases, subjects, &servers_us));
    Ok(all_us)
}

fn table(title: &str, cases: &[Case], subjects: &[Subject], cpu_us: &Rounds) -> Table {
    let mut table =
        Table::new([title].into_iter().chain(subjects.iter().map(|subject| subject.name.as_str())));
    for (row, case) in cases.iter().enumerate() {
        let direct = format!("{} µs", cpu_us.spread(row, DIRECT).shown(digits));
        let ratios = (1..subjects.len()).map(|column| format!("{}×", cpu_us.ratios(row, column, DIRECT)));
        table.row([case.name.to_owned(), direct].into_iter().chain(ratios));
    }
    table
}

fn standalone() -> Shape {
    Shape::standalone(3, "quorum-fsync")
}

/// Starts a cluster in which [`LEADER`] leads shard 0.
async fn start(program: &Path, shape: Shape) -> Result<Cluster> {
    let mut settings = without_snapshots().settings;
    settings.extend(["leader-balance = false", "election-timeout-max-ms = 3000"].map(str::to_owned));
    let cluster = Cluster::start_program(program, Shape { settings, leader_ports: true, ..shape }).await?;
    cluster.transfer(0, LEADER).await?;
    Ok(cluster)
}

async fn loaded(name: &str, cluster: &Cluster) -> Result<Subject> {
    let subject = Subject::ours(name, cluster)?;
    subject.load(VALUES[0], KEYS).await?;
    Ok(subject)
}

/// Endpoints hide a failover, which would silently swap the local and the remote leader.
async fn check_leader(cluster: &Cluster) -> Result<()> {
    ensure!(cluster.leader_of(0).await? == LEADER, "the leader changed during the measurement");
    Ok(())
}
