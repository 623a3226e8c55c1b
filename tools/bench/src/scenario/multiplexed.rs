//! `bench multiplexed`: what an application pays that sends all its commands over one connection, to one plain address.

use anyhow::{Result, ensure};
use kvorum_testkit::client::connection::words;
use kvorum_testkit::redis::oracle::Redis;
use kvorum_testkit::{Cluster, Connection, Shape};

use crate::harness::RoundLength;
use crate::harness::figures::{Rounds, Spread, digits};
use crate::harness::program::Program;
use crate::harness::redis_benchmark::RedisBenchmark;
use crate::harness::report::Table;
use crate::harness::workload::Subject;

/// Each is sent `REPEATS` times in one pipeline.
const PIPELINES: [&str; 5] = [
    "INCR n",
    "INCR n, PUBLISH room x",
    "WATCH w, MULTI, INCR w, EXEC",
    "SELECT 1, INCR n, SELECT 0, INCR n",
    "MULTI, INCR n, EXEC",
];
const REPEATS: usize = 200;

/// Arguments of `cargo xtask bench multiplexed`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Number of rounds; the result is their median
    #[arg(long, default_value_t = 5)]
    rounds: u32,
    #[command(flatten)]
    length: RoundLength,
    #[command(flatten)]
    program: Program,
}

/// Runs the measurement and prints the result.
pub(crate) async fn run(args: &Args) -> Result<()> {
    ensure!((3..=100).contains(&args.rounds), "--rounds must be in 3..=100");
    kvorum_xtask::prepare::require(&[kvorum_xtask::tools::Tool::Redis])?;
    let redis = Redis::start(&["--appendonly", "yes", "--appendfsync", "always"])?;
    let settings = vec!["leader-balance = false".to_owned()];
    let shape = Shape { settings, leader_ports: true, ..Shape::standalone(3, "quorum-fsync") };
    let ours = Cluster::start_program(&args.program.get()?, shape).await?;
    let leader = ours.leader(0).await?;
    let relay = ours.leader_port(ours.server_of(&leader) % 3 + 1);
    println!("median of {} interleaved rounds (lowest–highest); {}\n", args.rounds, args.program);
    pipelines([&leader, &relay, &redis.addr()], args).await?;
    gets(&ours, [&leader, &relay], args).await
}

async fn pipelines(addrs: [&str; 3], args: &Args) -> Result<()> {
    let mut times = Rounds::new(PIPELINES.len(), addrs.len());
    for (column, addr) in addrs.iter().enumerate().cycle().take(addrs.len() * args.rounds as usize) {
        let mut connection = Connection::open(addr).await?;
        for (row, pipeline) in PIPELINES.iter().enumerate() {
            let requests: Vec<_> = (0..REPEATS).flat_map(|_| pipeline.split(", ").map(words)).collect();
            let samples = args.length.sample_ms(async || {
                let replies = connection.pipeline(&requests).await?;
                ensure!(replies.iter().all(|reply| reply.error().is_none()), "{pipeline} fails at {addr}");
                Ok(())
            });
            times.push(row, column, Spread::of(&samples.await?).middle);
        }
    }
    let first = format!("{REPEATS} times in one pipeline, ms");
    let mut table =
        Table::new([&first, "Kvorum", "endpoint", "Redis, `appendfsync always`", "Kvorum's ratio to INCR"]);
    let ratio = |row| times.spread(row, 0).middle / times.spread(0, 0).middle;
    for (row, pipeline) in PIPELINES.iter().enumerate() {
        let [direct, relayed, redis] = [0, 1, 2].map(|column| times.spread(row, column).shown(digits));
        table.row([(*pipeline).to_owned(), direct, relayed, redis, format!("{:.2}", ratio(row))]);
    }
    println!("{table}");
    Ok(())
}

async fn gets(cluster: &Cluster, addrs: [&str; 2], args: &Args) -> Result<()> {
    let loads = [("50 connections", 50, 1), ("one connection, 16 at a time", 1, 16)];
    let mut times = Rounds::new(loads.len(), addrs.len());
    for (row, &(_, connections, depth)) in
        loads.iter().enumerate().cycle().take(loads.len() * args.rounds as usize)
    {
        for (column, addr) in addrs.iter().enumerate() {
            let subject = Subject::ours("Kvorum", cluster)?.through(addr, None)?;
            let load = RedisBenchmark { connections, depth, arguments: &["-t", "get"] };
            times.push(row, column, load.measure(&subject, args.length.seconds).await?.server_us);
        }
    }
    let mut table = Table::new(["µs of all servers for a GET", "direct", "endpoint", "ratio"]);
    let ratio = |row| times.spread(row, 1).middle / times.spread(row, 0).middle;
    for (row, (name, ..)) in loads.iter().enumerate() {
        let [direct, relayed] = [0, 1].map(|column| times.spread(row, column).shown(digits));
        table.row([(*name).to_owned(), direct, relayed, format!("{:.2}", ratio(row))]);
    }
    println!("{table}");
    Ok(())
}
