//! `bench idle`: the processor time of a cluster without requests.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use kvorum_testkit::redis::oracle::Redis;
use kvorum_testkit::{Cluster, Shape};

use crate::harness::figures::{Busy, Rounds};
use crate::harness::program::Program;
use crate::harness::report::Table;

/// Time for the work that a new cluster still has to do.
const SETTLE: Duration = Duration::from_secs(5);
const SHARDS: [u16; 2] = [3, 64];

/// Arguments of `cargo xtask bench idle`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Duration of each measurement, in seconds
    #[arg(long, default_value_t = 10)]
    seconds: u64,
    /// Number of rounds; the result is their median
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=100))]
    rounds: u32,
    #[command(flatten)]
    program: Program,
}

/// Runs the measurements and prints the result.
pub(crate) async fn run(args: &Args) -> Result<()> {
    ensure!((5..=600).contains(&args.seconds), "--seconds must be in 5..=600");
    let program = args.program.get()?;
    let mut table = Table::new(["three servers", "percent of a core for each", "Redis"]);
    for shards in SHARDS {
        let redis = Redis::start(&[])?;
        let cluster = Cluster::start_program(&program, Shape { shards, ..Shape::default() }).await?;
        let servers = cluster.numbers().map(|number| cluster.pid(number).context("a server runs"));
        let pids = std::iter::once(Ok(redis.pid())).chain(servers).collect::<Result<Vec<_>>>()?;
        tokio::time::sleep(SETTLE).await;
        let mut percents = Rounds::new(1, pids.len());
        for _ in 0..args.rounds {
            let busy = Busy::since_now(&pids)?;
            tokio::time::sleep(Duration::from_secs(args.seconds)).await;
            percents.push_row(0, busy.percents()?);
        }
        let mut servers = percents.spreads(0);
        let redis = servers.remove(0);
        let shown: Vec<String> = servers.iter().map(ToString::to_string).collect();
        table.row([format!("{shards} shards"), shown.join(", "), redis.to_string()]);
    }
    println!(
        "No clients, median of {} rounds of {} s (lowest–highest); {}\n",
        args.rounds, args.seconds, args.program
    );
    println!("{table}");
    Ok(())
}
