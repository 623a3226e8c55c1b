//! `bench cache`: hit rates of cache-aside under a Zipf load, before and after a failover, and the cost of eviction, beside Redis.
//!
//! The load has a fixed rate, because both servers measure the time of a use in seconds.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use kvorum_testkit::client::connection::words;
use kvorum_testkit::cluster::info_fields;
use kvorum_testkit::os::process::peak_resident_bytes;
use kvorum_testkit::random::Random;
use kvorum_testkit::redis::oracle::Redis;
use kvorum_testkit::{Cluster, Connection, Shape, Value};

use crate::footprint::memory::settled;
use crate::harness::RoundLength;
use crate::harness::figures::{Rounds, thousands};
use crate::harness::program::Program;
use crate::harness::redis_benchmark::RedisBenchmark;
use crate::harness::report::Table;
use crate::harness::workload::{CONNECTIONS, Subject};

/// Keys that are asked for, and those of them that fit.
const KEYS: usize = 1_000_000;
const ROOM: usize = 100_000;
const ZIPF: f64 = 0.9;
const VALUE_BYTES: usize = 64;
const PIPELINE: usize = 200;
/// Requests a second.
const RATE: u32 = 20_000;
const WINDOW: Duration = Duration::from_secs(10);

/// SETs of new keys, with values of [`VALUE_BYTES`].
const NEW_KEYS: RedisBenchmark = RedisBenchmark {
    connections: CONNECTIONS,
    depth: 16,
    arguments: &["-t", "set", "-r", "1000000000", "-d", "64"],
};

/// Arguments of `cargo xtask bench cache`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Seconds of load before the hit rate is measured
    #[arg(long, default_value_t = 40)]
    warm_seconds: u64,
    #[command(flatten)]
    length: RoundLength,
    #[command(flatten)]
    program: Program,
}

/// An application that reads an entity, and stores it when it is missing.
struct Load {
    /// The sum of the weights up to each key.
    weights: Vec<f64>,
    random: Random,
    value: String,
}

impl Load {
    fn new() -> Load {
        let weights = (1..=KEYS).scan(0.0, |sum, rank| {
            *sum += (rank as f64).powf(-ZIPF);
            Some(*sum)
        });
        Load { weights: weights.collect(), random: Random::new(1), value: "x".repeat(VALUE_BYTES) }
    }

    fn key(&mut self) -> String {
        let point = self.random.next() as f64 / u64::MAX as f64 * self.weights[KEYS - 1];
        format!("entity:{:07}", self.weights.partition_point(|sum| *sum < point))
    }

    async fn store(&self, connection: &mut Connection, keys: impl Iterator<Item = &String>) -> Result<()> {
        let requests: Vec<_> = keys.map(|key| words(&format!("SET {key} {}", self.value))).collect();
        let replies = connection.pipeline(&requests).await?;
        ensure!(replies.iter().all(|reply| *reply == Value::ok()), "a write failed");
        Ok(())
    }

    /// Sends the same requests to all servers. Returns their hit rates, in per cent.
    async fn run(&mut self, connections: &mut [Connection], time: Duration) -> Result<Vec<f64>> {
        let rounds = time.as_secs() as u32 * RATE / PIPELINE as u32;
        let (began, mut hits) = (tokio::time::Instant::now(), vec![0; connections.len()]);
        for round in 0..rounds {
            tokio::time::sleep_until(began + time * round / rounds).await;
            let keys: Vec<String> = (0..PIPELINE).map(|_| self.key()).collect();
            let requests: Vec<_> = keys.iter().map(|key| words(&format!("GET {key}"))).collect();
            for (connection, hits) in connections.iter_mut().zip(&mut hits) {
                let replies = connection.pipeline(&requests).await?;
                let missing = keys.iter().zip(replies).filter(|(_, reply)| *reply == Value::Null);
                let missing: Vec<&String> = missing.map(|(key, _)| key).collect();
                *hits += PIPELINE - missing.len();
                self.store(connection, missing.into_iter()).await?;
            }
        }
        Ok(hits.into_iter().map(|hits| 100.0 * hits as f64 / f64::from(rounds) / PIPELINE as f64).collect())
    }

    /// Stores this number of keys that the load never reads, and makes their size the limit.
    async fn limit(
        &self,
        connection: &mut Connection,
        keys: usize,
        (policy, field): (&str, &str),
    ) -> Result<String> {
        let names: Vec<String> = (0..keys).map(|n| format!("filler:{n:07}")).collect();
        for names in names.chunks(PIPELINE) {
            self.store(connection, names.iter()).await?;
        }
        let bytes =
            info_fields(&connection.call(&["INFO", "memory"]).await?).remove(field).context("the memory")?;
        let setting = format!("CONFIG SET maxmemory {bytes} maxmemory-policy {policy}");
        connection.call(&["FLUSHALL"]).await?;
        ensure!(connection.call(&words(&setting)).await? == Value::ok(), "{setting}");
        Ok(setting)
    }
}

/// Runs the measurements and prints the results.
pub(crate) async fn run(args: &Args) -> Result<()> {
    ensure!((10..=600).contains(&args.warm_seconds), "--warm-seconds must be in 10..=600");
    kvorum_xtask::prepare::require(&[kvorum_xtask::tools::Tool::Redis])?;
    let mut table = Table::new(["", "keys", "hits, %", "in the 10 s after a failover"]);
    let more_keys = density(args).await?;
    for policy in ["allkeys-lru", "allkeys-lfu"] {
        hit_rates(args, (policy, more_keys), &mut table).await?;
    }
    println!(
        "Zipf {ZIPF} over {KEYS} keys with {VALUE_BYTES} bytes, {RATE} requests a second; {}\n\n{table}",
        args.program
    );
    sets(args).await
}

/// How many times as many keys as Redis Kvorum has in the same resident memory, in a full cache whose keys were all replaced.
async fn density(args: &Args) -> Result<f64> {
    let (redis, load) = (Redis::start(&[])?, Load::new());
    let ours = Cluster::start_program(&args.program.get()?, Shape::standalone(1, "none")).await?;
    let subjects = [
        (Subject::redis("Redis", &redis)?, redis.pid(), "used_memory"),
        (Subject::ours("Kvorum", &ours)?, ours.pid(1).context("it runs")?, "used_memory_dataset"),
    ];
    let (mut table, mut bytes) =
        (Table::new(["resident bytes for a key", "keys", "at rest", "peak"]), Vec::new());
    for (subject, pid, field) in subjects {
        let mut connection = Connection::open(&subject.addr.to_string()).await?;
        load.limit(&mut connection, KEYS, ("allkeys-lru", field)).await?;
        NEW_KEYS.send(&subject, 3 * KEYS as u64).await?;
        // SAVE waits for a snapshot that has begun.
        connection.call_within(Duration::from_secs(120), &["SAVE"]).await?;
        tokio::time::sleep(Duration::from_secs(3)).await;
        let keys = connection.call(&["DBSIZE"]).await?.integer().context("a number")?;
        let [rest, peak] =
            [settled(pid).await?, peak_resident_bytes(pid)? as f64].map(|bytes| bytes / keys as f64);
        table.row([subject.name, keys.to_string(), format!("{rest:.0}"), format!("{peak:.0}")]);
        bytes.push(rest);
    }
    println!("{table}");
    Ok(bytes[0] / bytes[1])
}

/// Adds protected sessions of the cache's size in database 1, and raises the limit by their bytes.
async fn add_sessions(load: &Load, connection: &mut Connection) -> Result<()> {
    let setting = "CONFIG SET database-maxmemory-policy 1=noeviction";
    connection.expect(&format!("{setting}; SELECT 1 => OK")).await?;
    let limit = info_fields(&connection.run("INFO memory").await?)["maxmemory"].parse::<u64>()?;
    connection.expect("CONFIG SET maxmemory 0 => OK").await?;
    let names: Vec<String> = (0..ROOM).map(|n| format!("session:{n:07}")).collect();
    for names in names.chunks(PIPELINE) {
        load.store(connection, names.iter()).await?;
    }
    let bytes = info_fields(&connection.run("INFO memory").await?)["used_memory_dataset"].parse::<u64>()?;
    connection.expect(&format!("CONFIG SET maxmemory {}; SELECT 0 => OK", limit + bytes)).await
}

/// Compares Redis with a replica, and Kvorum with as many keys, with as much resident memory, and beside sessions.
async fn hit_rates(args: &Args, (policy, more_keys): (&str, f64), table: &mut Table) -> Result<()> {
    let (program, mut load) = (args.program.get()?, Load::new());
    let mut master = Redis::start(&["--repl-diskless-sync-delay", "0"])?;
    let replica = Redis::start(&["--replicaof", "127.0.0.1", &master.port().to_string()])?;
    let shape = || Shape {
        settings: vec!["leader-balance = false".to_owned()],
        ..Shape::standalone(3, "quorum-memory")
    };
    let mut ours = Cluster::start_program(&program, shape()).await?;
    let alone = Cluster::start_program(&program, Shape::standalone(1, "none")).await?;
    let shared = Cluster::start_program(&program, Shape::standalone(1, "none")).await?;
    let leader = ours.server_of(&ours.leader(0).await?);
    let mut connections = vec![
        Connection::open(&master.addr()).await?,
        ours.connect(leader, 0).await?,
        alone.connect(1, 0).await?,
        shared.connect(1, 0).await?,
    ];
    let setting = load.limit(&mut connections[0], ROOM, (policy, "used_memory")).await?;
    let mut promoted = Connection::open(&replica.addr()).await?;
    promoted.call(&words(&setting)).await?;
    for (n, keys) in [(1, ROOM), (2, (ROOM as f64 * more_keys) as usize), (3, ROOM)] {
        load.limit(&mut connections[n], keys, (policy, "used_memory_dataset")).await?;
    }
    add_sessions(&load, &mut connections[3]).await?;
    load.run(&mut connections, Duration::from_secs(args.warm_seconds)).await?;
    let steady = load.run(&mut connections, WINDOW).await?;
    let mut rows = Vec::new();
    let names = [
        "Redis",
        "Kvorum, as many keys",
        "Kvorum, as much resident memory",
        "Kvorum, as many keys beside sessions",
    ];
    for (n, name) in names.iter().enumerate() {
        let keys = connections[n].call(&["DBSIZE"]).await?.integer().context("a number")?;
        rows.push([format!("{policy}: {name}"), keys.to_string(), format!("{:.1}", steady[n])]);
    }
    master.stop()?;
    promoted.call(&words("REPLICAOF NO ONE")).await?;
    ours.kill(leader)?;
    ours.wait("another server leads", async |ours: &mut Cluster| ours.leader(0).await.map(drop)).await?;
    let after = load.run(&mut [promoted, Connection::open(&ours.leader(0).await?).await?], WINDOW).await?;
    for (n, row) in rows.into_iter().enumerate() {
        let [name, keys, hits] = row;
        table.row([name, keys, hits, after.get(n).map_or_else(String::new, |hits| format!("{hits:.1}"))]);
    }
    Ok(())
}

/// Pipelined SETs of new keys, without a limit and at one.
async fn sets(args: &Args) -> Result<()> {
    let redis = Redis::start(&[])?;
    let ours = Cluster::start_program(&args.program.get()?, Shape::standalone(3, "quorum-fsync")).await?;
    let subjects = [
        (Subject::redis("Redis", &redis)?, "used_memory"),
        (Subject::leader("Kvorum", &ours).await?, "used_memory_dataset"),
    ];
    let (mut rates, load) = (Rounds::new(subjects.len(), 2), Load::new());
    for (row, (subject, field)) in subjects.iter().enumerate().cycle().take(3 * subjects.len()) {
        let mut connection = Connection::open(&subject.addr.to_string()).await?;
        for column in 0..2 {
            connection
                .pipeline(&["FLUSHALL", "CONFIG SET maxmemory 0 maxmemory-policy noeviction"].map(words))
                .await?;
            if column == 1 {
                load.limit(&mut connection, ROOM, ("allkeys-lru", field)).await?;
            }
            NEW_KEYS.send(subject, ROOM as u64).await?;
            rates.push(row, column, NEW_KEYS.measure(subject, args.length.seconds).await?.rate);
        }
    }
    let mut table = Table::new([
        "SET a second, 50 connections, 16 at a time",
        "without a limit",
        "with eviction",
        "ratio",
    ]);
    let ratio = |row| rates.spread(row, 1).middle / rates.spread(row, 0).middle;
    for (row, (subject, _)) in subjects.iter().enumerate() {
        let [without, with] = [0, 1].map(|column| rates.spread(row, column).shown(thousands));
        table.row([subject.name.clone(), without, with, format!("{:.2}", ratio(row))]);
    }
    println!("{table}");
    Ok(())
}
