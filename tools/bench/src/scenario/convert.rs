//! `bench convert`: the longest pause of writes during `kvorum cluster convert`, with little data and with ten times as much.
//!
//! Each round starts three servers for each size, because a cluster can be converted only once.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use kvorum_testkit::cluster::succeed;
use kvorum_testkit::{Cluster, Connection, Proxy, Shape, Value};

use super::move_db::settle;
use super::reshard::{fill, tags};
use crate::harness::Run;
use crate::harness::figures::Rounds;
use crate::harness::report::Table;

const VALUE_BYTES: u64 = 1000;

/// Arguments of `cargo xtask bench convert`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// The smaller size of all values, in MB; the servers need about 60 times as much memory
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u64).range(1..=1000))]
    megabytes: u64,
    #[command(flatten)]
    run: Run,
}

/// Runs the measurement and prints the result.
pub(crate) async fn run(args: &Args) -> Result<()> {
    args.run.check()?;
    let (program, _) = args.run.begin()?;
    let sizes = [args.megabytes, 10 * args.megabytes];
    let rows =
        ["slowest write during the command", "slowest write in as much time afterwards", "the command"];
    let mut ms = Rounds::new(rows.len(), sizes.len());
    for round in 1..=args.run.rounds {
        for (column, megabytes) in sizes.into_iter().enumerate() {
            for (row, time) in convert(&program, megabytes).await?.into_iter().enumerate() {
                ms.push(row, column, time.as_secs_f64() * 1e3);
            }
        }
        eprintln!("round {round} of {}", args.run.rounds);
    }
    println!("one client of a proxy, values of {VALUE_BYTES} bytes, median of {} rounds\n", args.run.rounds);
    let mut table = Table::new(["ms", &format!("{} MB", sizes[0]), &format!("{} MB", sizes[1]), "ratio"]);
    for (row, name) in rows.into_iter().enumerate() {
        let spreads = ms.spreads(row).into_iter().chain([ms.ratios(row, 1, 0)]);
        table.row([name.to_owned()].into_iter().chain(spreads.map(|spread| spread.to_string())));
    }
    println!("{table}");
    Ok(())
}

/// Fills a new cluster and converts it. Returns the time of each row.
async fn convert(program: &Path, megabytes: u64) -> Result<[Duration; 3]> {
    let mut cluster = Cluster::start_program(program, Shape::standalone(3, "quorum-fsync")).await?;
    let proxy = Proxy::start(&cluster, &[]).await?;
    let mut client = proxy.connect().await?;
    fill(&mut client, &tags(), megabytes * 1_000_000 / VALUE_BYTES, VALUE_BYTES as usize).await?;
    settle(&mut cluster).await?;
    let mut command = cluster.kvorum(&["cluster", "convert", "--yes", "--server", &cluster.peer_addr(1)]);
    let began = Instant::now();
    let running = tokio::task::spawn_blocking(move || succeed(&mut command));
    let during = slowest_write(&mut client, || running.is_finished()).await?;
    let took = began.elapsed();
    ensure!(running.await??.contains("converted to cluster mode"), "the cluster was not converted");
    let afterwards = slowest_write(&mut client, || began.elapsed() > 2 * took).await?;
    Ok([during, afterwards, took])
}

async fn slowest_write(client: &mut Connection, is_over: impl Fn() -> bool) -> Result<Duration> {
    let mut slowest = Duration::ZERO;
    while !is_over() {
        let began = Instant::now();
        let reply = client.call(&["SET", "key", "value"]).await?;
        ensure!(reply == Value::ok(), "SET: {reply}");
        slowest = slowest.max(began.elapsed());
    }
    Ok(slowest)
}
