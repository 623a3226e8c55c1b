//! `bench followers`: the cost of GET on a follower in each mode of `follower-reads`, beside a Redis replica.

use std::time::Duration;

use anyhow::{Result, ensure};
use kvorum_testkit::os::process::cpu_time;
use kvorum_testkit::redis::oracle::Redis;
use kvorum_testkit::{Cluster, Shape};

use super::tls::rate;
use crate::harness::figures::Rounds;
use crate::harness::program::Program;
use crate::harness::report::Table;

const MODES: [&str; 3] = ["fresh", "linearizable", "local"];
/// The number of clients, their pipeline depth, and the number of requests of a round.
const LOADS: [(u32, u32, u32); 3] = [(1, 1, 10_000), (50, 1, 80_000), (50, 16, 800_000)];

/// Arguments of `cargo xtask bench followers`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Number of rounds; the result is their median
    #[arg(long, default_value_t = 5)]
    rounds: u32,
    #[command(flatten)]
    program: Program,
}

/// A follower, and the processes of all servers of its cluster.
struct Subject {
    addr: String,
    pids: Vec<u32>,
}

impl Subject {
    fn cpu_time(&self) -> Result<Duration> {
        self.pids.iter().map(|pid| cpu_time(*pid)).sum()
    }
}

/// Runs the measurement and prints the result.
pub(crate) async fn run(args: &Args) -> Result<()> {
    ensure!((3..=100).contains(&args.rounds), "--rounds must be in 3..=100");
    kvorum_xtask::prepare::require(&[kvorum_xtask::tools::Tool::Redis])?;
    let program = args.program.get()?;
    let redis = Redis::synced_trio(false)?;
    let mut subjects = vec![Subject { addr: redis[1].addr(), pids: redis.iter().map(Redis::pid).collect() }];
    let mut clusters = Vec::new();
    for mode in MODES {
        let settings = vec!["leader-balance = false".to_owned(), format!("follower-reads = \"{mode}\"")];
        let shape = Shape { settings, ..Shape::standalone(3, "quorum-fsync") };
        clusters.push(Cluster::start_program(&program, shape).await?);
    }
    for cluster in &clusters {
        let follower = cluster.server_of(&cluster.leader(0).await?) % 3 + 1;
        let pids = cluster.numbers().filter_map(|number| cluster.pid(number)).collect();
        subjects.push(Subject { addr: cluster.addr(follower, 0), pids });
    }
    let mut wall_us = Rounds::new(LOADS.len(), subjects.len());
    let mut cpu_us = Rounds::new(LOADS.len(), subjects.len());
    for _ in 0..args.rounds {
        for (row, (clients, depth, requests)) in LOADS.into_iter().enumerate() {
            for (column, subject) in subjects.iter().enumerate() {
                let before = subject.cpu_time()?;
                let per_second = rate(&subject.addr, &format!("-t get -c {clients} -P {depth}"), requests)?;
                wall_us.push(row, column, 1e6 / per_second);
                let spent = subject.cpu_time()?.saturating_sub(before);
                cpu_us.push(row, column, spent.as_secs_f64() * 1e6 / f64::from(requests));
            }
        }
    }
    println!("median of {} interleaved rounds; {}\n", args.rounds, args.program);
    println!("{}\n{}", table("time per GET", &wall_us), table("CPU time of all servers per GET", &cpu_us));
    Ok(())
}

fn table(title: &'static str, rounds: &Rounds) -> Table {
    let mut table = Table::new([title, "Redis replica, µs", MODES[0], MODES[1], MODES[2]]);
    for (row, (clients, depth, _)) in LOADS.into_iter().enumerate() {
        let redis = rounds.spread(row, 0);
        let ratio = |column| format!("{:.2}×", rounds.spread(row, column).middle / redis.middle);
        let name = format!("clients: {clients}, pipeline: {depth}");
        table.row([name, format!("{:.2}", redis.middle), ratio(1), ratio(2), ratio(3)]);
    }
    table
}
