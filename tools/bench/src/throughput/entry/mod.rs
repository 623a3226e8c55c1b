//! `bench entry`: the work per request, counted by Valgrind. Counts resolve changes that are below the timing noise.
//!
//! Callgrind counts each round, and an idle period of the same length is subtracted. DHAT cannot reset its counters, so a
//! run that only warms up is subtracted. It sees calls of `memcpy` and related functions, but no inlined copies.

mod valgrind;

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use kvorum_testkit::cluster::succeed;
use kvorum_testkit::loadgen::Pace;
use kvorum_testkit::loadgen::template::Arg::{Key, Text, Value};
use kvorum_testkit::loadgen::template::Template;
use kvorum_testkit::os::binary::target_dir;
use kvorum_testkit::{Cluster, Proxy, Shape, wait};

use self::valgrind::{CALLGRIND, COUNTERS, DHAT, Valgrind};
use crate::harness::Run;
use crate::harness::figures::{Rounds, digits};
use crate::harness::job::{JOBS, Job};
use crate::harness::report::Table;
use crate::harness::workload::{Load, Subject, without_snapshots};

/// With one connection, each pipeline is one log entry.
const SET: Job = Job {
    name: "set",
    connections: 1,
    depth: 1,
    keys: 16,
    request: &[Text("SET"), Key("key:"), Value(3)],
    preload: None,
};
const SETS: [Job; 3] = [
    SET,
    Job { name: "set-1k-p16", depth: 16, request: &[Text("SET"), Key("key:"), Value(1 << 10)], ..SET },
    Job { name: "set-100k", request: &[Text("SET"), Key("key:"), Value(100 << 10)], ..SET },
];
/// Pipelines per round, of all connections together.
const PIPELINES: usize = 500;
/// Jobs use at most so many keys, because loading them is slow under Valgrind.
const MAX_KEYS: u32 = 500;
const ROLES: [&str; 3] = ["leader", "follower-1", "follower-2"];

/// Servers are much slower under Valgrind.
const SETTINGS: [&str; 4] = [
    "leader-balance = false",
    "heartbeat-ms = 1000",
    "election-timeout-min-ms = 2000",
    "election-timeout-max-ms = 5000",
];

/// Arguments of `cargo xtask bench entry`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// The workloads, separated by commas: SETs from one connection, or the jobs of `bench jobs`
    #[arg(long, value_delimiter = ',', default_value = "set,set-1k-p16,set-100k")]
    #[arg(value_parser = Vec::from_iter(workloads().map(|job| job.name)))]
    workloads: Vec<String>,
    /// Send the requests through a proxy, and count its work too
    #[arg(long)]
    proxy: bool,
    /// The value of `read-mode`
    #[arg(long, default_value = "quorum", value_parser = ["lease", "quorum"])]
    read_mode: String,
    /// Cluster sizes, separated by commas: one server has no durability, and three use fsync
    #[arg(long, value_delimiter = ',', default_value = "1,3", value_parser = ["1", "3"])]
    servers: Vec<String>,
    /// Count only the work (instructions and calls), or only the copied bytes
    #[arg(long, value_parser = ["work", "copies"])]
    only: Option<String>,
    /// Also measure this Kvorum binary
    #[arg(long, value_name = "FILE")]
    baseline: Option<PathBuf>,
    #[command(flatten)]
    run: Run,
}

/// Runs the measurements and prints the results.
pub(crate) async fn run(args: &Args) -> Result<()> {
    args.run.check()?;
    succeed(Command::new("valgrind").arg("--version")).context("this benchmark needs Valgrind")?;
    let mut binaries = Vec::new();
    if let Some(baseline) = &args.baseline {
        binaries.push(("baseline", baseline.canonicalize().with_context(|| baseline.display().to_string())?));
    }
    binaries.push(("kvorum", args.run.begin()?.0));
    let mut cases = Vec::new();
    for servers in &args.servers {
        for job in workloads().filter(|job| args.workloads.iter().any(|name| name == job.name)) {
            let servers = servers.parse()?;
            cases.extend(binaries.iter().map(|(binary, program)| Case {
                args,
                job,
                servers,
                binary,
                program,
            }));
        }
    }
    std::fs::create_dir_all(profiles_dir())?;
    let header = ["Workload", "Servers", "Binary", "Role", "Log entries"];
    if args.only.as_deref() != Some("copies") {
        let mut table = Table::new(header.into_iter().chain(COUNTERS));
        for case in &cases {
            case.count_work(args.run.rounds, &mut table).await?;
        }
        println!("Per request, median of {} rounds (lowest–highest):\n\n{table}", args.run.rounds);
    }
    if args.only.as_deref() != Some("work") {
        let mut table = Table::new(header.into_iter().chain(["Copied bytes"]));
        for case in &cases {
            case.count_copies(args.run.rounds, &mut table).await?;
        }
        println!("Per request:\n\n{table}");
    }
    println!("profiles: {}", profiles_dir().display());
    Ok(())
}

fn workloads() -> impl Iterator<Item = Job> {
    SETS.into_iter().chain(JOBS).map(|job| Job { keys: job.keys.min(MAX_KEYS), ..job })
}

fn profiles_dir() -> PathBuf {
    target_dir().join("entry")
}

/// One workload on one cluster.
struct Case<'a> {
    args: &'a Args,
    job: Job,
    servers: u16,
    binary: &'a str,
    program: &'a Path,
}

/// The processes of a case. Dropping it kills them.
struct Running {
    proxy: Option<Proxy>,
    cluster: Cluster,
    leader: Subject,
    /// Where the requests go.
    target: Subject,
    /// In the order of [`ROLES`], and then the proxy's.
    pids: Vec<u32>,
}

impl Case<'_> {
    /// Adds a row of Callgrind's counts for each process.
    async fn count_work(&self, rounds: u32, table: &mut Table) -> Result<()> {
        let valgrind = Valgrind::new(self.program, CALLGRIND)?;
        let running = self.start(&valgrind).await?;
        let pids = &running.pids;
        valgrind.control(pids, "instrumentation on")?;
        self.send(&running, 1).await?;
        let mut per_request = Rounds::new(pids.len(), COUNTERS.len());
        let mut all_entries = 0.0;
        let requests = self.requests(1) as f64;
        for round in 0..rounds {
            valgrind.control(pids, "zero")?;
            let began = Instant::now();
            let entries = self.send(&running, 1).await?;
            let elapsed = began.elapsed();
            valgrind.control(pids, "dump")?;
            // The idle period has the same INFO commands as the round.
            valgrind.control(pids, "zero")?;
            let end = Instant::now() + elapsed;
            self.send(&running, 0).await?;
            tokio::time::sleep_until(end.into()).await;
            valgrind.control(pids, "dump")?;
            for (row, pid) in pids.iter().enumerate() {
                let profile = valgrind.profile(&format!("{pid}.{}", 2 * round + 1))?;
                self.save(row, "callgrind", &profile)?;
                let busy = valgrind::counts(&profile)?;
                valgrind::check_symbols(&busy)?;
                let idle = valgrind::counts(&valgrind.profile(&format!("{pid}.{}", 2 * round + 2))?)?;
                per_request.push_row(row, busy.iter().zip(idle).map(|(busy, idle)| (busy - idle) / requests));
            }
            all_entries += entries;
        }
        for row in 0..pids.len() {
            let cells = per_request.spreads(row).into_iter().map(|spread| spread.to_string());
            table.row(self.labels(row, all_entries / self.requests(rounds) as f64).into_iter().chain(cells));
        }
        Ok(())
    }

    /// Adds a row of DHAT's counts for each process.
    async fn count_copies(&self, rounds: u32, table: &mut Table) -> Result<()> {
        let (_, short) = self.copied_bytes(0).await?;
        let (entries, long) = self.copied_bytes(rounds).await?;
        let requests = self.requests(rounds) as f64;
        for (row, bytes) in long.iter().zip(short).map(|(long, short)| long - short).enumerate() {
            table.row(self.labels(row, entries / requests).into_iter().chain([digits(bytes / requests)]));
        }
        Ok(())
    }

    /// Returns the entries after the warm-up, and the bytes that each process copied from start to exit.
    async fn copied_bytes(&self, rounds: u32) -> Result<(f64, Vec<f64>)> {
        let valgrind = Valgrind::new(self.program, DHAT)?;
        let running = self.start(&valgrind).await?;
        self.send(&running, 1).await?;
        let entries = self.send(&running, rounds).await?;
        let Running { proxy, mut cluster, pids, .. } = running;
        if let Some(mut proxy) = proxy {
            proxy.stop().await?;
        }
        cluster.caught_up().await?;
        for number in cluster.numbers().rev() {
            cluster.stop(number).await?;
        }
        let mut bytes = Vec::new();
        for (row, pid) in pids.iter().enumerate() {
            let profile = valgrind.profile(&pid.to_string())?;
            self.save(row, "dhat", &profile)?;
            bytes.push(valgrind::copied_bytes(&profile)?);
        }
        Ok((entries, bytes))
    }

    async fn start(&self, valgrind: &Valgrind) -> Result<Running> {
        eprintln!("{} on {} × {}", self.job.name, self.binary, self.servers);
        let mut shape =
            Shape::standalone(self.servers, if self.servers == 1 { "none" } else { "quorum-fsync" });
        shape.settings = without_snapshots().settings;
        shape.settings.extend(SETTINGS.map(str::to_owned));
        shape.settings.push(format!("read-mode = {:?}", self.args.read_mode));
        let mut cluster = Cluster::prepare(&valgrind.script(), shape)?;
        cluster.spawn_founders().await.inspect_err(|_| cluster.print_logs())?;
        // The first attempt can time out while Valgrind translates the code, and still take effect.
        let create = async || match succeed(&mut cluster.create()) {
            Err(error) if !error.to_string().contains("already belongs to cluster") => Err(error),
            _ => Ok(()),
        };
        wait::until("the cluster is created", create).await.inspect_err(|_| cluster.print_logs())?;
        cluster.ready().await?;
        cluster.transfer(0, 1).await?;
        let leader = Subject::ours(self.binary, &cluster)?;
        self.job.preload(&leader).await?;
        let proxy = if self.args.proxy { Some(Proxy::start(&cluster, &[]).await?) } else { None };
        let target = match &proxy {
            Some(proxy) => leader.clone().through(&proxy.addr(), None)?,
            None => leader.clone(),
        };
        let servers = cluster.numbers().filter_map(|number| cluster.pid(number));
        let pids = servers.chain(proxy.as_ref().map(Proxy::pid)).collect();
        Ok(Running { proxy, cluster, leader, target, pids })
    }

    /// Sends the requests of this many rounds, and returns the number of new log entries.
    async fn send(&self, Running { leader, target, .. }: &Running, rounds: u32) -> Result<f64> {
        let term = leader.info("raft_term").await?;
        let first = leader.info("raft_last_log_index").await?;
        if rounds > 0 {
            let Job { connections, depth, keys, request, .. } = self.job;
            let load = Load {
                connections,
                keys,
                ..Load::new(depth, Pace::Counted(self.requests(rounds) / connections))
            };
            target.measure_at_once(&Template::new(request), "", load).await?;
        }
        ensure!(leader.info("raft_term").await? == term, "an election interrupted the measurement");
        Ok((leader.info("raft_last_log_index").await? - first) as f64)
    }

    fn requests(&self, rounds: u32) -> usize {
        rounds as usize * PIPELINES * self.job.depth
    }

    fn role(&self, row: usize) -> &'static str {
        if row < usize::from(self.servers) { ROLES[row] } else { "proxy" }
    }

    fn labels(&self, row: usize, entries_per_request: f64) -> [String; 5] {
        [self.job.name, &self.servers.to_string(), self.binary, self.role(row), &digits(entries_per_request)]
            .map(str::to_owned)
    }

    fn save(&self, row: usize, tool: &str, profile: &str) -> Result<()> {
        let name = format!("{}-{}-{}-{}.{tool}", self.binary, self.job.name, self.servers, self.role(row));
        Ok(std::fs::write(profiles_dir().join(name), profile)?)
    }
}
