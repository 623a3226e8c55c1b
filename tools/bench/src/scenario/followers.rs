//! `bench followers`: the cost of GET on a follower in each mode of `follower-reads`, beside a Redis replica.

use anyhow::{Result, ensure};
use kvorum_testkit::redis::oracle::Redis;
use kvorum_testkit::{Cluster, Shape};

use crate::harness::RoundLength;
use crate::harness::figures::Rounds;
use crate::harness::program::Program;
use crate::harness::redis_benchmark::RedisBenchmark;
use crate::harness::report::Table;
use crate::harness::workload::Subject;

const MODES: [&str; 3] = ["fresh", "linearizable", "local"];
/// The number of clients and their pipeline depth.
const LOADS: [(usize, usize); 3] = [(1, 1), (50, 1), (50, 16)];

/// Arguments of `cargo xtask bench followers`.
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
    let program = args.program.get()?;
    let redis = Redis::synced_trio(false)?;
    let mut subjects = vec![Subject::redis_cluster("Redis", &redis)?.through(&redis[1].addr(), None)?];
    let mut clusters = Vec::new();
    for mode in MODES {
        let settings = vec!["leader-balance = false".to_owned(), format!("follower-reads = \"{mode}\"")];
        let shape = Shape { settings, ..Shape::standalone(3, "quorum-fsync") };
        clusters.push(Cluster::start_program(&program, shape).await?);
    }
    for cluster in &clusters {
        let follower = cluster.server_of(&cluster.leader(0).await?) % 3 + 1;
        subjects.push(Subject::ours("Kvorum", cluster)?.through(&cluster.addr(follower, 0), None)?);
    }
    let mut wall_us = Rounds::new(LOADS.len(), subjects.len());
    let mut cpu_us = Rounds::new(LOADS.len(), subjects.len());
    for _ in 0..args.rounds {
        for (row, (connections, depth)) in LOADS.into_iter().enumerate() {
            for (column, subject) in subjects.iter().enumerate() {
                let load = RedisBenchmark { connections, depth, arguments: &["-t", "get"] };
                let result = load.measure(subject, args.length.seconds).await?;
                wall_us.push(row, column, 1e6 / result.rate);
                cpu_us.push(row, column, result.server_us);
            }
        }
    }
    println!("median of {} interleaved rounds (lowest–highest); {}\n", args.rounds, args.program);
    println!("{}\n{}", table("time per GET", &wall_us), table("CPU time of all servers per GET", &cpu_us));
    Ok(())
}

fn table(title: &'static str, rounds: &Rounds) -> Table {
    let mut table = Table::new([title, "Redis replica, µs", MODES[0], MODES[1], MODES[2]]);
    for (row, (clients, depth)) in LOADS.into_iter().enumerate() {
        let redis = rounds.spread(row, 0);
        let ratio = |column| format!("{}×", rounds.ratios(row, column, 0));
        let name = format!("clients: {clients}, pipeline: {depth}");
        table.row([name, redis.to_string(), ratio(1), ratio(2), ratio(3)]);
    }
    table
}
