//! `bench sessions`: processor time of one server without durability for a page view with a session of ASP.NET, compared with redis-server.
//!
//! The load is the web farm in `examples/session-store`, which sends one or two scripts for a page view. The farm is written in Python, and
//! slower than the servers. So the result is the processor time of a server, not the number of page views a second.

use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};
use kvorum_testkit::os::binary::workspace;
use kvorum_testkit::os::process::cpu_time;
use kvorum_testkit::redis::oracle::Redis;
use kvorum_testkit::{Cluster, Shape};

use crate::harness::figures::{Rounds, digits};
use crate::harness::program::Program;
use crate::harness::report::Table;
use kvorum_xtask::prepare;
use kvorum_xtask::tools::{self, Tool};

/// With so many sessions, requests hardly ever wait for each other.
const SESSIONS: &str = "1000";

/// Arguments of `cargo xtask bench sessions`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Number of rounds; the result is their median
    #[arg(long, default_value_t = 5)]
    rounds: u32,
    /// Duration of each measurement, in seconds
    #[arg(long, default_value_t = 5)]
    seconds: usize,
    #[command(flatten)]
    program: Program,
}

/// Runs the measurement and prints the result.
pub(crate) async fn run(args: &Args) -> Result<()> {
    ensure!((3..=100).contains(&args.rounds), "--rounds must be in 3..=100");
    ensure!((1..=60).contains(&args.seconds), "--seconds must be in 1..=60");
    prepare::require(&[Tool::Redis, Tool::Python])?;
    let python = tools::python();
    let redis = Redis::start(&[])?;
    let ours = Cluster::start_program(&args.program.get()?, Shape::standalone(1, "none")).await?;
    let subjects = [
        ("Redis", redis.addr(), redis.pid()),
        ("Kvorum", ours.addr(1, 0), ours.pid(1).context("the server runs")?),
    ];
    let mut times = Rounds::new(subjects.len(), 1);
    for round in 1..=args.rounds {
        for (row, (name, addr, pid)) in subjects.iter().enumerate() {
            let took = page_view(&python, addr, *pid, args.seconds).with_context(|| (*name).to_owned())?;
            times.push(row, 0, took);
        }
        eprintln!("round {round} of {}", args.rounds);
    }
    let mut table = Table::new(["", "µs for a page view", "ratio to Redis"]);
    let redis = times.spread(0, 0).middle;
    for (row, (name, ..)) in subjects.iter().enumerate() {
        let took = times.spread(row, 0);
        table.row([(*name).to_owned(), took.shown(digits), format!("{:.2}", took.middle / redis)]);
    }
    println!(
        "processor time of one server without durability, median of {} interleaved rounds of {} s (lowest–highest); {}\n\n{table}",
        args.rounds, args.seconds, args.program
    );
    Ok(())
}

/// Processor time of a server for a page view, in microseconds.
fn page_view(python: &Path, addr: &str, pid: u32, seconds: usize) -> Result<f64> {
    let mut farm = Command::new(python);
    farm.arg("examples/session-store/session_store.py").args(["--server", addr, "--sessions", SESSIONS]);
    let mut farm = farm.current_dir(workspace()).stdin(Stdio::null()).stdout(Stdio::piped()).spawn()?;
    let mut lines = BufReader::new(farm.stdout.take().context("the output is a pipe")?).lines();
    // In the first second, the server learns the scripts.
    lines.next().context("the farm ended")??;
    let (before, mut views) = (cpu_time(pid)?, 0);
    for _ in 0..seconds {
        // `   2 s: 1234 requests, …`
        let line = lines.next().context("the farm ended")??;
        let number = line.split_whitespace().nth(2).and_then(|number| number.parse::<u32>().ok());
        views += number.with_context(|| format!("{line:?} has no number"))?;
    }
    let took = cpu_time(pid)?.saturating_sub(before);
    farm.kill()?;
    farm.wait()?;
    ensure!(views > 0, "no page was viewed");
    Ok(took.as_secs_f64() * 1e6 / f64::from(views))
}
