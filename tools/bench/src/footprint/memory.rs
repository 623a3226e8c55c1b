//! `bench memory`: the growth of a server's resident memory for each key of 16 bytes with a value of 16 bytes, and for each idle connection.
//!
//! Every round starts new servers. Otherwise the allocator would reuse freed memory, which the measurement would miss.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use kvorum_testkit::loadgen::template::MOST_KEYS;
use kvorum_testkit::os::process::resident_bytes;
use kvorum_testkit::redis::oracle::Redis;
use kvorum_testkit::{Cluster, Connection, Shape};

use crate::harness::Run;
use crate::harness::figures::{Rounds, digits};
use crate::harness::plot::Bars;
use crate::harness::report::{Report, Table};
use crate::harness::workload::{Pair, Subject, Values, disk, without_snapshots};

const VALUES: Values = Values { name: "16 B", prefix: "key:", bytes: 16 };
/// The memory counts when it has changed by less than [`STILL`] (a fraction) for this time, or after [`LIMIT`].
const QUIET: Duration = Duration::from_secs(1);
const STILL: f64 = 0.002;
const LIMIT: Duration = Duration::from_secs(20);
const IDLE_CONNECTIONS: u32 = 5000;
/// Redis shrinks the buffers of a connection within this time.
const SHRUNK: Duration = Duration::from_secs(4);
const NAMES: [&str; 3] = ["Redis", "Kvorum, one server", "Kvorum, one of three servers"];

/// Arguments of `cargo xtask bench memory`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Number of keys
    #[arg(long, default_value_t = MOST_KEYS)]
    keys: u32,
    #[command(flatten)]
    run: Run,
}

/// Runs the measurements and prints the result.
pub(crate) async fn run(args: &Args) -> Result<()> {
    args.run.check()?;
    ensure!((100_000..=MOST_KEYS).contains(&args.keys), "--keys must be in 100000..={MOST_KEYS}");
    let (program, mut conditions) = args.run.begin()?;

    let mut bytes = Rounds::new(1, NAMES.len());
    let mut idle = Rounds::new(1, 2);
    for round in 1..=args.run.rounds {
        conditions.measure_disk(&disk()?)?;
        let redis = Redis::start(&[])?;
        let mut grown = vec![growth(&Subject::redis(NAMES[0], &redis)?, redis.pid(), args.keys).await?];
        drop(redis);
        for (name, shape) in [
            (NAMES[1], Shape::standalone(1, "none")),
            // Each server has a replica of every shard, and so all keys.
            (NAMES[2], Shape { durability: "quorum-memory", ..Shape::default() }),
        ] {
            let cluster = Cluster::start_program(&program, shape).await?;
            let pid = cluster.pid(1).context("server 1 runs")?;
            grown.push(growth(&Subject::ours(name, &cluster)?, pid, args.keys).await?);
        }
        eprintln!(
            "round {round}: {} bytes per key",
            grown.iter().copied().map(digits).collect::<Vec<_>>().join(" / ")
        );
        bytes.push_row(0, grown);
        let Pair { subjects, servers: (redis, ours) } = Pair::start(&program, without_snapshots()).await?;
        for (column, pid) in [redis.pid(), ours.pid(1).context("server 1 runs")?].into_iter().enumerate() {
            idle.push(0, column, idle_growth(&subjects[column], pid).await?);
        }
    }

    let mut table = Table::new(["", "bytes per key", "ratio to Redis"]);
    let spreads = bytes.spreads(0);
    let redis = spreads[0].middle;
    for (name, spread) in NAMES.iter().zip(&spreads) {
        let cell = format!("{:.1} ({:.1}–{:.1})", spread.middle, spread.low, spread.high);
        table.row([(*name).to_owned(), cell, format!("{:.2}", spread.middle / redis)]);
    }
    let title = "Growth of resident memory, keys of 16 bytes with values of 16".to_owned();
    let plot = Bars::alone(title, "bytes per key", &NAMES, spreads);
    Report {
        name: "memory",
        run: &args.run,
        conditions,
        legend: format!(
            "Growth of resident memory (VmRSS) for each key, median of {} rounds with new servers (lowest–highest); {} keys of \
             16 bytes with values of 16",
            args.run.rounds, args.keys
        ),
        table,
        notes: vec![format!(
            "One of {IDLE_CONNECTIONS} idle connections, after a SET and a GET: {:.0} bytes, or {:.2} times the {:.0} of Redis.",
            idle.spread(0, 1).middle, idle.ratio(0, 1, 0), idle.spread(0, 0).middle)],
        plot: plot.draw()?,
    }
    .publish()
}

/// Growth of the resident memory per key, in bytes.
async fn growth(subject: &Subject, pid: u32, keys: u32) -> Result<f64> {
    let before = settled(pid).await?;
    subject.load(VALUES, keys).await?;
    let after = settled(pid).await?;
    Ok((after - before) / f64::from(keys))
}

/// Growth of the resident memory per connection, in bytes.
async fn idle_growth(subject: &Subject, pid: u32) -> Result<f64> {
    let (before, mut open) = (settled(pid).await?, Vec::new());
    for _ in 0..IDLE_CONNECTIONS {
        let mut connection = Connection::open(&subject.addr.to_string()).await?;
        connection.call(&["SET", "key", "value"]).await?;
        let reply = connection.call(&["GET", "key"]).await?;
        ensure!(reply.error().is_none(), "{}: {reply}", subject.name);
        open.push(connection);
    }
    tokio::time::sleep(SHRUNK).await;
    Ok((settled(pid).await? - before) / f64::from(IDLE_CONNECTIONS))
}

/// The resident memory when it no longer changes, or after [`LIMIT`].
pub(crate) async fn settled(pid: u32) -> Result<f64> {
    let deadline = Instant::now() + LIMIT;
    let mut since = (Instant::now(), resident_bytes(pid)? as f64);
    loop {
        tokio::time::sleep(Duration::from_millis(50)).await;
        let now = resident_bytes(pid)? as f64;
        if (now - since.1).abs() > STILL * since.1 {
            since = (Instant::now(), now);
        }
        if since.0.elapsed() >= QUIET || Instant::now() >= deadline {
            return Ok(now);
        }
    }
}
