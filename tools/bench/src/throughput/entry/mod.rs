//! `bench entry`: the work per log entry, counted by Valgrind. Counts resolve changes that are below the timing noise.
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
use kvorum_testkit::loadgen::template::Template;
use kvorum_testkit::os::binary::target_dir;
use kvorum_testkit::{Cluster, Shape, wait};

use self::valgrind::{CALLGRIND, COUNTERS, DHAT, Valgrind};
use crate::harness::Run;
use crate::harness::figures::{Rounds, digits};
use crate::harness::report::Table;
use crate::harness::workload::{Load, Subject, without_snapshots};

/// SETs from one connection.
struct Workload {
    name: &'static str,
    value_bytes: usize,
    depth: usize,
    /// Pipelines per round.
    pipelines: usize,
}

const WORKLOADS: [Workload; 3] = [
    Workload { name: "set", value_bytes: 3, depth: 1, pipelines: 1000 },
    Workload { name: "set-1k-p16", value_bytes: 1 << 10, depth: 16, pipelines: 300 },
    Workload { name: "set-100k", value_bytes: 100 << 10, depth: 1, pipelines: 300 },
];
const KEYS: u32 = 16;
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
    /// Run only these workloads, separated by commas
    #[arg(long, value_delimiter = ',', value_parser = WORKLOADS.map(|workload| workload.name))]
    workloads: Vec<String>,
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
        for workload in &WORKLOADS {
            if args.workloads.is_empty() || args.workloads.iter().any(|name| name == workload.name) {
                let servers = servers.parse()?;
                cases.extend(binaries.iter().map(|(binary, program)| Case {
                    workload,
                    servers,
                    binary,
                    program,
                }));
            }
        }
    }
    std::fs::create_dir_all(profiles_dir())?;
    let header = ["Workload", "Servers", "Binary", "Role", "SETs"];
    if args.only.as_deref() != Some("copies") {
        let mut table = Table::new(header.into_iter().chain(COUNTERS));
        for case in &cases {
            case.count_work(args.run.rounds, &mut table).await?;
        }
        println!("Per log entry, median of {} rounds (lowest–highest):\n\n{table}", args.run.rounds);
    }
    if args.only.as_deref() != Some("work") {
        let mut table = Table::new(header.into_iter().chain(["Copied bytes", "Per value byte"]));
        for case in &cases {
            case.count_copies(args.run.rounds, &mut table).await?;
        }
        println!("Per log entry:\n\n{table}");
    }
    println!("profiles: {}", profiles_dir().display());
    Ok(())
}

fn profiles_dir() -> PathBuf {
    target_dir().join("entry")
}

/// One workload on one cluster.
struct Case<'a> {
    workload: &'a Workload,
    servers: u16,
    binary: &'a str,
    program: &'a Path,
}

impl Case<'_> {
    /// Adds a row of Callgrind's counts for each server.
    async fn count_work(&self, rounds: u32, table: &mut Table) -> Result<()> {
        let valgrind = Valgrind::new(self.program, CALLGRIND)?;
        let (_cluster, leader, pids) = self.start(&valgrind).await?;
        valgrind.control(&pids, "instrumentation on")?;
        self.write(&leader, 1).await?;
        let mut per_entry = Rounds::new(pids.len(), COUNTERS.len());
        let mut all_entries = 0.0;
        for round in 0..rounds {
            valgrind.control(&pids, "zero")?;
            let began = Instant::now();
            let entries = self.write(&leader, 1).await?;
            let elapsed = began.elapsed();
            valgrind.control(&pids, "dump")?;
            // The idle period has the same INFO commands as the round.
            valgrind.control(&pids, "zero")?;
            let end = Instant::now() + elapsed;
            self.write(&leader, 0).await?;
            tokio::time::sleep_until(end.into()).await;
            valgrind.control(&pids, "dump")?;
            for (row, pid) in pids.iter().enumerate() {
                let profile = valgrind.profile(&format!("{pid}.{}", 2 * round + 1))?;
                self.save(row, "callgrind", &profile)?;
                let busy = valgrind::counts(&profile)?;
                valgrind::check_symbols(&busy)?;
                let idle = valgrind::counts(&valgrind.profile(&format!("{pid}.{}", 2 * round + 2))?)?;
                per_entry.push_row(row, busy.iter().zip(idle).map(|(busy, idle)| (busy - idle) / entries));
            }
            all_entries += entries;
        }
        for row in 0..pids.len() {
            let cells = per_entry.spreads(row).into_iter().map(|spread| spread.to_string());
            table.row(self.labels(row, self.sets(rounds) as f64 / all_entries).into_iter().chain(cells));
        }
        Ok(())
    }

    /// Adds a row of DHAT's counts for each server.
    async fn count_copies(&self, rounds: u32, table: &mut Table) -> Result<()> {
        let (_, short) = self.copied_bytes(0).await?;
        let (entries, long) = self.copied_bytes(rounds).await?;
        let sets = self.sets(rounds) as f64;
        for (row, bytes) in long.iter().zip(short).map(|(long, short)| long - short).enumerate() {
            let cells = [bytes / entries, bytes / sets / self.workload.value_bytes as f64].map(digits);
            table.row(self.labels(row, sets / entries).into_iter().chain(cells));
        }
        Ok(())
    }

    /// Returns the entries after the warm-up, and the bytes that each server copied from start to exit.
    async fn copied_bytes(&self, rounds: u32) -> Result<(f64, Vec<f64>)> {
        let valgrind = Valgrind::new(self.program, DHAT)?;
        let (mut cluster, leader, pids) = self.start(&valgrind).await?;
        self.write(&leader, 1).await?;
        let entries = self.write(&leader, rounds).await?;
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

    /// Returns the cluster, its leader, and the process ids in the order of [`ROLES`].
    async fn start(&self, valgrind: &Valgrind) -> Result<(Cluster, Subject, Vec<u32>)> {
        eprintln!("{} on {} × {}", self.workload.name, self.binary, self.servers);
        let mut shape =
            Shape::standalone(self.servers, if self.servers == 1 { "none" } else { "quorum-fsync" });
        shape.settings = without_snapshots().settings;
        shape.settings.extend(SETTINGS.map(str::to_owned));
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
        let pids = cluster.numbers().filter_map(|number| cluster.pid(number)).collect();
        Ok((cluster, leader, pids))
    }

    /// Sends the SETs of this many rounds, and returns the number of new log entries.
    async fn write(&self, leader: &Subject, rounds: u32) -> Result<f64> {
        let term = leader.info("raft_term").await?;
        let first = leader.info("raft_last_log_index").await?;
        if rounds > 0 {
            let pace = Pace::Counted(self.sets(rounds));
            let load = Load { connections: 1, keys: KEYS, ..Load::new(self.workload.depth, pace) };
            leader.measure_at_once(&Template::set("key:", self.workload.value_bytes), "", load).await?;
        }
        ensure!(leader.info("raft_term").await? == term, "an election interrupted the measurement");
        Ok((leader.info("raft_last_log_index").await? - first) as f64)
    }

    fn sets(&self, rounds: u32) -> usize {
        rounds as usize * self.workload.pipelines * self.workload.depth
    }

    fn labels(&self, row: usize, sets_per_entry: f64) -> [String; 5] {
        [self.workload.name, &self.servers.to_string(), self.binary, ROLES[row], &digits(sets_per_entry)]
            .map(str::to_owned)
    }

    fn save(&self, row: usize, tool: &str, profile: &str) -> Result<()> {
        let name = format!("{}-{}-{}-{}.{tool}", self.binary, self.workload.name, self.servers, ROLES[row]);
        Ok(std::fs::write(profiles_dir().join(name), profile)?)
    }
}
