//! `bench move-db`: the cost per byte of moving a pinned database, relative to moving 1,000 slots with as many keys.
//!
//! Each has a cluster of two shards. Each round moves both to their other shard, one after the other.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use kvorum_testkit::cluster::succeed;
use kvorum_testkit::{Cluster, Connection, Shape, Value, wait};

use super::reshard::{SLOTS, fill, tags};
use crate::harness::Run;
use crate::harness::figures::{Busy, Rounds};
use crate::harness::report::Table;
use crate::harness::workload::Subject;

/// Servers count as idle while together they use less than this share of a core, in percent.
const IDLE_PERCENT: f64 = 20.0;

/// Arguments of `cargo xtask bench move-db`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Size of all values, in MB; the servers need about ten times as much memory
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u64).range(1..=10_000))]
    megabytes: u64,
    /// Size of each value
    #[arg(long, default_value_t = 1000, value_parser = clap::value_parser!(u16).range(1..=1000))]
    value_bytes: u16,
    #[command(flatten)]
    run: Run,
}

/// Data that moves between the shards of a cluster.
struct Data {
    cluster: Cluster,
    /// A connection to its database.
    client: Connection,
    keys: Value,
    /// The `kvorum cluster` command, without the target.
    command: String,
    shard: u16,
}

/// Runs the measurement and prints the result.
pub(crate) async fn run(args: &Args) -> Result<()> {
    args.run.check()?;
    let (program, _) = args.run.begin()?;
    let mut both = [Data::fill(args, &program, 0).await?, Data::fill(args, &program, 1).await?];
    let mut ms_per_mb = Rounds::new(2, both.len());
    for round in 1..=args.run.rounds {
        for (column, data) in both.iter_mut().enumerate() {
            for (row, time) in data.migrate().await?.into_iter().enumerate() {
                ms_per_mb.push(row, column, time.as_secs_f64() * 1e3 / args.megabytes as f64);
            }
        }
        eprintln!("round {round} of {}", args.run.rounds);
    }
    println!(
        "{} MB in values of {} bytes, median of {} rounds\n",
        args.megabytes, args.value_bytes, args.run.rounds
    );
    let mut table = Table::new(["ms per MB", "slots", "database", "ratio"]);
    for (row, name) in ["CPU time of the servers", "elapsed time"].into_iter().enumerate() {
        let spreads = ms_per_mb.spreads(row).into_iter().chain([ms_per_mb.ratios(row, 1, 0)]);
        table.row([name.to_owned()].into_iter().chain(spreads.map(|spread| spread.to_string())));
    }
    println!("{table}");
    Ok(())
}

impl Data {
    /// Starts a cluster and fills database 0 or 1.
    async fn fill(args: &Args, program: &Path, database: u16) -> Result<Data> {
        let shape = Shape { shards: 2, leader_ports: true, ..Shape::default() };
        let mut cluster = Cluster::start_program(program, shape).await?;
        let mut client = cluster.connect_endpoint(1).await?;
        let reply = client.call(&["SELECT", &database.to_string()]).await?;
        ensure!(reply == Value::ok(), "SELECT: {reply}");
        let mut prefixes = tags();
        let (command, shard) = if database == 0 {
            (format!("move-slots --slots 0-{}", SLOTS - 1), 0)
        } else {
            // Keys in a pinned database need no hash tags, so they spread over all slots.
            prefixes = prefixes.iter().map(|tag| tag.replace('{', "(").replace('}', ")")).collect();
            (format!("move-db {database}"), 1)
        };
        let keys = args.megabytes * 1_000_000 / u64::from(args.value_bytes);
        fill(&mut client, &prefixes, keys, args.value_bytes.into()).await?;
        settle(&mut cluster).await?;
        let keys = client.call(&["DBSIZE"]).await?;
        Ok(Data { cluster, client, keys, command, shard })
    }

    /// Returns the servers' CPU time until they are idle again, and the duration of the command.
    async fn migrate(&mut self) -> Result<[Duration; 2]> {
        self.shard = 1 - self.shard;
        let mut command = self.cluster.kvorum(&["cluster"]);
        command.args(self.command.split(' '));
        command.args(["--to", &self.shard.to_string(), "--server", &self.cluster.peer_addr(1)]);
        let servers = Subject::ours("servers", &self.cluster)?;
        let slots_before = self.cluster.slots_of(self.shard).await?;
        let cpu_before = servers.cpu_time()?;
        let began = Instant::now();
        tokio::task::block_in_place(|| succeed(&mut command))?;
        let took = began.elapsed();
        settle(&mut self.cluster).await?;
        let cpu = servers.cpu_time()?.saturating_sub(cpu_before);
        ensure!(self.cluster.slots_of(self.shard).await? != slots_before, "{} moved nothing", self.command);
        let keys = self.client.call(&["DBSIZE"]).await?;
        ensure!(keys == self.keys, "{keys} of {} keys after {}", self.keys, self.command);
        Ok([cpu, took])
    }
}

/// Waits for the work that outlasts a command: followers, snapshots, and freeing the source's keys.
pub(super) async fn settle(cluster: &mut Cluster) -> Result<()> {
    cluster.caught_up().await?;
    let pids: Option<Vec<u32>> = cluster.numbers().map(|number| cluster.pid(number)).collect();
    let pids = pids.context("a server has ended")?;
    wait::until("the servers are idle", async || {
        let busy = Busy::since_now(&pids)?;
        tokio::time::sleep(Duration::from_secs(1)).await;
        let percent: f64 = busy.percents()?.iter().sum();
        ensure!(percent < IDLE_PERCENT, "they use {percent:.0} % of a core");
        Ok(())
    })
    .await
}
