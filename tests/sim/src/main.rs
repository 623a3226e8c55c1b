//! Whole Kvorum clusters in one process, on simulated time, from one seed.
//!
//! Real nodes (identity, log, Raft, proposer, meta group, announcements) run on a simulated disk, network and clock, with
//! faults, and with clients that record their results. `judge.rs` has the invariants, and `loads.rs` runs the workloads of `kvorum-jepsen`.
//! `run` simulates one seed. `check` simulates many seeds, each in a separate process, so that they cannot affect each other.
//! `gate` simulates one seed twice and compares the traces.
//!
//! Left out: the wire protocol between servers, the server crate except for its client ports, and threads.

#![allow(clippy::print_stdout, reason = "a program for people and for the test that runs it")]

mod bounds;
mod cache;
mod client;
mod clock;
mod clock_steps;
mod detour;
mod endpoint;
mod entropy;
mod judge;
mod lifecycle;
mod lines;
mod loads;
mod moves;
mod nemesis;
mod operator;
mod pinned;
mod run;
mod scale;
mod server;
mod steady;
mod trace;

use anyhow::{Context, Result, bail, ensure};
use clap::Parser;
// Cargo would call this dependency unused, because only a suite with `test = false` needs it.
#[cfg(test)]
use kvorum_corpus as _;
use kvorum_testkit::os::process::cpu_time;
use std::collections::BTreeMap;
use std::io::Read;
use std::process::{Command, ExitCode, Output, Stdio};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// Time limit in CPU time: a simulation normally takes a few seconds.
const LONGEST_RUN: Duration = Duration::from_secs(120);
/// Time limit in real time: a simulation that is stuck takes no CPU time. It is long, because other programs may keep
/// the machine busy.
const LONGEST_WAIT: Duration = Duration::from_secs(15 * 60);

/// Simulates whole clusters.
#[derive(Parser)]
enum Arguments {
    /// Simulate one seed
    Run {
        #[arg(long)]
        seed: u64,
        /// Print the trace
        #[arg(long)]
        trace: bool,
        #[command(flatten)]
        variant: Variant,
    },
    /// Simulate the seeds from `first` on
    Check {
        #[arg(long, default_value_t = 1)]
        first: u64,
        #[arg(long, default_value_t = 200)]
        seeds: u64,
        /// Number of processes at a time
        #[arg(long, default_value_t = 2)]
        jobs: usize,
        #[command(flatten)]
        variant: Variant,
        /// Stop at the first violation, for a search
        #[arg(long)]
        hunt: bool,
    },
    /// Simulate clusters that keep their leaders and must hold no election, then clusters whose leaders are killed
    Steady {
        #[arg(long, default_value_t = 1)]
        first: u64,
        #[arg(long, default_value_t = 10)]
        seeds: u64,
    },
    /// Simulate caches that evict under faults; seven seeds have all policies
    Cache {
        #[arg(long, default_value_t = 1)]
        first: u64,
        #[arg(long, default_value_t = 14)]
        seeds: u64,
    },
    /// Simulate wall clocks that step forward and back, and their correction
    Clocks {
        #[arg(long, default_value_t = 1)]
        first: u64,
        #[arg(long, default_value_t = 20)]
        seeds: u64,
    },
    /// Measure the messages and the CPU time of an idle server, in clusters of these sizes
    Scale {
        #[arg(long, value_delimiter = ',', default_value = "3,12,25,50,100")]
        #[arg(value_parser = clap::value_parser!(u16).range(3..=250))]
        servers: Vec<u16>,
    },
    /// Simulate one seed twice, in two processes: the traces must be equal
    Gate {
        #[arg(long, default_value_t = 1)]
        seed: u64,
        #[command(flatten)]
        variant: Variant,
    },
}

/// The settings of a run beside its seed.
#[derive(clap::Args)]
struct Variant {
    /// Enable a known bug again (needs the build of `cargo xtask build`)
    #[arg(long)]
    bug: Option<String>,
    /// Move slots, and add and remove shards; seven seeds strike all steps of a move
    #[arg(long)]
    moves: bool,
    /// Let promises last a whole lease, as at level 1; otherwise they do with every third seed
    #[arg(long)]
    long_promises: bool,
    /// Run the life-cycle test instead: operator commands while servers are dead, slow or wiped
    #[arg(long, conflicts_with_all = ["moves", "long_promises"])]
    lifecycle: bool,
    /// Run clients of the endpoint instead, with faults that are aimed at their sessions
    #[arg(long, conflicts_with_all = ["moves", "long_promises", "lifecycle"])]
    endpoint: bool,
    /// Spread the keys of these clients over pinned databases, and compare backups of each one that migrates
    #[arg(long, requires = "endpoint")]
    databases: bool,
    /// Run publishers and subscribers at the endpoints instead, while one server at a time fails
    #[arg(long, conflicts_with_all = ["moves", "long_promises", "lifecycle", "endpoint"])]
    messages: bool,
    /// Run clients of the endpoint whose requests use several shards instead, with faults that are aimed at epochs
    #[arg(long, conflicts_with_all = ["long_promises", "lifecycle", "endpoint", "messages"])]
    cross_slot: bool,
    /// Run clients of the endpoint that time out at a paused server and continue at another one instead
    #[arg(long, conflicts_with_all = ["moves", "long_promises", "lifecycle", "endpoint", "messages", "cross_slot"])]
    stalls: bool,
    /// Run clients of the endpoint that fill caches beside protected databases instead
    #[arg(long, conflicts_with_all = ["moves", "long_promises", "lifecycle", "endpoint", "messages", "cross_slot", "stalls"])]
    protection: bool,
    /// Run clients that share connections to two proxies with caches instead
    #[arg(long, conflicts_with_all = ["moves", "long_promises", "lifecycle", "endpoint", "messages", "cross_slot", "stalls", "protection"])]
    proxies: bool,
}

fn main() -> Result<ExitCode> {
    if std::env::var_os("RUST_LOG").is_some() {
        tracing_subscriber::fmt()
            .with_env_filter(tracing_subscriber::EnvFilter::from_default_env())
            .without_time()
            .with_writer(std::io::stderr)
            .init();
    }
    match Arguments::parse() {
        Arguments::Run { seed, trace, variant } => {
            choose(variant.bug.as_deref())?;
            let first_panic = record_panics();
            let report = if variant.lifecycle {
                lifecycle::run(seed, trace)
            } else if variant.endpoint {
                endpoint::run(seed, trace, variant.databases)
            } else if variant.cross_slot {
                endpoint::cross_slot::run(seed, trace, variant.moves)
            } else if variant.stalls {
                endpoint::stalls::run(seed, trace)
            } else if variant.protection {
                endpoint::protection::run(seed, trace)
            } else if variant.proxies {
                endpoint::proxies::run(seed, trace)
            } else if variant.messages {
                endpoint::messages::run(seed, trace)
            } else {
                run::run(seed, trace, variant.moves, variant.long_promises || seed.is_multiple_of(3))
            };
            print!("{}", report.trace);
            println!(
                "seed {seed}: {}; trace {} lines, {:016x}",
                report.summary, report.digest.0, report.digest.1
            );
            if let Some(violation) = report.violation.or_else(|| first_panic.get().cloned()) {
                println!("VIOLATION in seed {seed}: {violation}");
                return Ok(ExitCode::from(2));
            }
            Ok(ExitCode::SUCCESS)
        }
        Arguments::Check { first, seeds, jobs, variant, hunt } => check(first, seeds, jobs, &variant, hunt),
        Arguments::Steady { first, seeds } => steady(first, seeds),
        Arguments::Cache { first, seeds } => {
            let run =
                |seed| cache::run(seed).map_err(|why| anyhow::anyhow!("VIOLATION in seed {seed}: {why}"));
            let seen: Vec<_> = (first..first + seeds).map(run).collect::<Result<_>>()?;
            let sum = |figure: fn(&cache::Seen) -> u64| seen.iter().map(figure).sum::<u64>();
            let [evictions, aborted, woken] =
                [sum(|seen| seen.evictions), sum(|seen| seen.aborted), sum(|seen| seen.woken)];
            println!(
                "{seeds} caches: {evictions} evictions, {aborted} transactions aborted, {woken} waits ended"
            );
            ensure!(evictions > 0 && aborted > 0 && woken > 0, "too little happened");
            Ok(ExitCode::SUCCESS)
        }
        Arguments::Clocks { first, seeds } => {
            let rejections: u64 = (first..first + seeds).map(clock_steps::run).sum::<Result<_>>()?;
            println!("{seeds} clusters: {rejections} absolute TTLs rejected, and none shortened");
            Ok(ExitCode::SUCCESS)
        }
        Arguments::Scale { servers } => {
            println!("| servers and shards | messages/s | KB/s | processor, ms/s |\n|---|---|---|---|");
            for servers in servers {
                let scale::Idle { messages, bytes, processor } = scale::run(servers)?;
                let processor = processor.as_secs_f64() * 1e3;
                println!("| {servers} | {messages} | {:.1} | {processor:.1} |", bytes as f64 / 1e3);
            }
            Ok(ExitCode::SUCCESS)
        }
        Arguments::Gate { seed, variant } => {
            let once = simulate(seed, &variant, true)?;
            let again = simulate(seed, &variant, true)?;
            let (once, again) = (String::from_utf8(once.stdout)?, String::from_utf8(again.stdout)?);
            ensure!(once.lines().count() > 1000, "the run was too short to prove anything");
            if let Some((n, (a, b))) = once.lines().zip(again.lines()).enumerate().find(|(_, (a, b))| a != b)
            {
                bail!("seed {seed}: the traces part at line {n}:\n  {a}\n  {b}");
            }
            ensure!(once == again, "seed {seed}: one trace is longer");
            println!("seed {seed}: twice the same {} lines", once.lines().count());
            Ok(ExitCode::SUCCESS)
        }
    }
}

/// Gets the first panic. Tokio catches that of a task, and its clients would see only a permitted error.
fn record_panics() -> &'static std::sync::OnceLock<String> {
    static FIRST: std::sync::OnceLock<String> = std::sync::OnceLock::new();
    let report = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        FIRST.get_or_init(|| format!("no task panics: {panic}"));
        report(panic);
    }));
    &FIRST
}

/// Enables a known bug again.
fn choose(bug: Option<&str>) -> Result<()> {
    if let Some(bug) = bug {
        ensure!(kvorum_node::HAS_SEEDED_BUGS, "this build has no seeded bugs: use `cargo xtask build`");
        ensure!(kvorum_bugs::choose(bug), "there is no bug '{bug}': {:?}", kvorum_bugs::BUGS);
    }
    Ok(())
}

fn simulate(seed: u64, variant: &Variant, trace: bool) -> Result<Output> {
    let mut command = Command::new(std::env::current_exe()?);
    command.args(["run", "--seed", &seed.to_string()]);
    if trace {
        command.arg("--trace");
    }
    command.args(variant.moves.then_some("--moves"));
    command.args(variant.long_promises.then_some("--long-promises"));
    command.args(variant.lifecycle.then_some("--lifecycle"));
    command.args(variant.endpoint.then_some("--endpoint"));
    command.args(variant.databases.then_some("--databases"));
    command.args(variant.messages.then_some("--messages"));
    command.args(variant.cross_slot.then_some("--cross-slot"));
    command.args(variant.stalls.then_some("--stalls"));
    command.args(variant.protection.then_some("--protection"));
    command.args(variant.proxies.then_some("--proxies"));
    if let Some(bug) = &variant.bug {
        command.args(["--bug", bug]);
    }
    let mut child =
        command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().context("starting a simulation")?;
    // Reads the output at the same time; otherwise a long trace would block the child.
    let (mut stdout, mut stderr) = (child.stdout.take(), child.stderr.take());
    let out = std::thread::spawn(move || read_all(&mut stdout));
    let err = std::thread::spawn(move || read_all(&mut stderr));
    let began = Instant::now();
    let status = loop {
        if let Some(status) = child.try_wait()? {
            break status;
        }
        if cpu_time(child.id())? > LONGEST_RUN || began.elapsed() > LONGEST_WAIT {
            child.kill()?;
            child.wait()?;
            bail!("VIOLATION in seed {seed}: it does not end: simulated time has stopped");
        }
        std::thread::sleep(Duration::from_millis(50));
    };
    let join = |thread: std::thread::JoinHandle<Vec<u8>>| thread.join().unwrap_or_default();
    Ok(Output { status, stdout: join(out), stderr: join(err) })
}

fn read_all(from: &mut Option<impl Read>) -> Vec<u8> {
    let mut bytes = Vec::new();
    if let Some(from) = from {
        // After an error, the bytes read so far are returned.
        let _ = from.read_to_end(&mut bytes);
    }
    bytes
}

/// Simulates every kind of trouble with every seed.
fn steady(first: u64, seeds: u64) -> Result<ExitCode> {
    let mut passed = true;
    for trouble in steady::TROUBLES {
        let mut gaps = Vec::new();
        for seed in first..first + seeds {
            match steady::run(seed, trouble) {
                Ok(more) => gaps.extend(more),
                Err(why) => {
                    println!("VIOLATION in seed {seed}, {trouble:?}: {why}");
                    passed = false;
                }
            }
        }
        gaps.sort_unstable();
        match (gaps.get(gaps.len() / 2), gaps.last()) {
            (Some(median), Some(worst)) => {
                println!(
                    "{trouble:?}: {} leaders killed, another after {median:?}, at most {worst:?}",
                    gaps.len()
                );
            }
            _ => println!("{trouble:?}: {seeds} clusters"),
        }
    }
    Ok(if passed { ExitCode::SUCCESS } else { ExitCode::from(2) })
}

/// Simulates many seeds, each in a separate process.
fn check(first: u64, seeds: u64, jobs: usize, variant: &Variant, hunt: bool) -> Result<ExitCode> {
    let began = Instant::now();
    let (next, stop) = (AtomicU64::new(first), AtomicBool::new(false));
    let bad = parking_lot::Mutex::new(BTreeMap::new());
    std::thread::scope(|scope| {
        for _ in 0..jobs.max(1) {
            scope.spawn(|| {
                while !stop.load(Ordering::Relaxed) {
                    let seed = next.fetch_add(1, Ordering::Relaxed);
                    if seed >= first + seeds {
                        return;
                    }
                    let text = match simulate(seed, variant, false) {
                        Ok(output) if output.status.success() => continue,
                        Ok(output) => format!(
                            "{}{}",
                            String::from_utf8_lossy(&output.stdout),
                            String::from_utf8_lossy(&output.stderr)
                        ),
                        Err(error) => format!("{error:#}"),
                    };
                    if hunt && text.lines().any(|line| line.starts_with("VIOLATION")) {
                        stop.store(true, Ordering::Relaxed);
                    }
                    bad.lock().insert(seed, text);
                }
            });
        }
    });
    let bad = bad.into_inner();
    for text in bad.values() {
        println!("{text}");
    }
    let ran = next.load(Ordering::Relaxed).min(first + seeds) - first;
    println!(
        "{ran} seeds from {first} in {:.0} s: {} violations {:?}",
        began.elapsed().as_secs_f64(),
        bad.len(),
        bad.keys()
    );
    Ok(if bad.is_empty() { ExitCode::SUCCESS } else { ExitCode::from(2) })
}
