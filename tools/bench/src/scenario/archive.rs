//! `bench archive`: SET throughput with and without the log archive, and how much faster a replay is than the writes.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use kvorum_testkit::cluster::succeed;
use kvorum_testkit::loadgen::Pace;
use kvorum_testkit::loadgen::template::Template;
use kvorum_testkit::{Cluster, Shape, wait};

use crate::harness::figures::{Rounds, thousands};
use crate::harness::program::Program;
use crate::harness::workload::{DEPTHS, KEYS, Load, Subject, Values, disk};

/// Uploads lag the writes by one mark. After this time they are at full size, and those of the other cluster are over.
const WARM_UP: Duration = Duration::from_secs(2);

/// Three intervals between marks.
const LENGTH: Duration = Duration::from_secs(6);

const PLAIN: usize = 0;
const ARCHIVING: usize = 1;

/// Arguments of `cargo xtask bench archive`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Rounds of 16 seconds for each pipeline depth; the result is their median
    #[arg(long, default_value_t = 20, value_parser = clap::value_parser!(u16).range(1..=100))]
    rounds: u16,
    /// Pipeline depths
    #[arg(long, value_delimiter = ',', default_values_t = DEPTHS)]
    depths: Vec<usize>,
    /// Size of the values
    #[arg(long, default_value_t = 3)]
    value_bytes: u16,
    #[command(flatten)]
    program: Program,
}

/// Runs the measurement and prints the result.
pub(crate) async fn run(args: &Args) -> Result<()> {
    ensure!(args.depths.iter().all(|depth| (1..=1000).contains(depth)), "--depths must be in 1..=1000");
    let program = args.program.get()?;
    println!(
        "three servers and shards, values of {} bytes, archive on the same disk; {}",
        args.value_bytes, args.program
    );
    for &depth in &args.depths {
        measure(args, &program, depth).await?;
    }
    Ok(())
}

/// Prints the results for one pipeline depth.
async fn measure(args: &Args, program: &Path, depth: usize) -> Result<()> {
    let dir = tempfile::tempdir_in(disk()?)?;
    let place = dir.path();
    let settings = vec![
        format!("backup-to = {place:?}"),
        "backup-interval = 86400".to_owned(),
        "backup-log = true".to_owned(),
    ];
    let plain = Cluster::start_program(program, Shape::default()).await?;
    let archiving = Cluster::start_program(program, Shape { settings, ..Shape::default() }).await?;
    let restore = |flags: &[&str]| succeed(archiving.kvorum(&["restore", "--from"]).arg(place).args(flags));
    wait::until("the archive has begun", async || {
        restore(&["--list"]).is_ok_and(|said| said.contains("Recoverable"))
    })
    .await?;

    let subjects = [Subject::ours("plain", &plain)?, Subject::ours("archiving", &archiving)?];
    let values = Values { name: "", prefix: "key:", bytes: args.value_bytes.into() };
    for subject in &subjects {
        subject.load(values, KEYS).await?;
    }
    let template = Template::set(values.prefix, values.bytes);
    let mut rates = Rounds::new(1, 2);
    let mut cpu_us = Rounds::new(1, 2);
    let mut archived_writes = u64::from(KEYS);
    for round in 0..args.rounds {
        for column in if round % 2 == 0 { [PLAIN, ARCHIVING] } else { [ARCHIVING, PLAIN] } {
            let load = Load::new(depth, Pace::Closed { warm_up: WARM_UP, length: LENGTH });
            let outcome = subjects[column].measure(&template, values.prefix, load).await?;
            rates.push(0, column, outcome.load.rate());
            cpu_us.push(0, column, outcome.server_us);
            if column == ARCHIVING {
                archived_writes += outcome.load.all_replies;
            }
        }
    }

    // A replay that ends with this additional key has covered all writes.
    archiving.client().call(&["SET", "last", "1"]).await.expect_ok();
    let replay_time = wait::until("the archive is complete", async || -> Result<Duration> {
        let began = Instant::now();
        let said = restore(&["--verify", "--at", "latest"])?;
        ensure!(said.contains(&format!("keys: {},", KEYS + 1)), "{said}");
        Ok(began.elapsed())
    })
    .await?;
    let listing = restore(&["--list"])?;
    ensure!(listing.matches("-scheduled").count() == 1, "a later backup has shortened the replay: {listing}");

    let ratio = rates.ratio_interval(0, ARCHIVING, PLAIN);
    let cost = 1.0 - ratio.middle;
    let replay_rate = archived_writes as f64 / replay_time.as_secs_f64();
    let speedup = replay_rate / rates.spread(0, ARCHIVING).middle;
    println!("pipeline depth {depth}");
    for (column, subject) in subjects.iter().enumerate() {
        let rate = rates.spread(0, column).shown(thousands);
        println!("  {}: {rate} SET/s, {} µs of CPU time each", subject.name, cpu_us.spread(0, column));
    }
    println!(
        "  archiving costs {:.1} % of the throughput (confidence interval: {:.1} to {:.1} %)",
        100.0 * cost,
        100.0 * (1.0 - ratio.high),
        100.0 * (1.0 - ratio.low)
    );
    println!("  replay: {} SET/s, {speedup:.1} times as fast as the writes", thousands(replay_rate));
    Ok(())
}
