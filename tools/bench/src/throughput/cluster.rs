//! `bench cluster`: SET and GET on three servers with three shards, in both durabilities, compared with one redis-server
//! without persistence, and with an asynchronous Redis Cluster of three masters and three replicas. A Redis that syncs and waits for one of
//! its two replicas comes nearest to Kvorum's promise. With `KVORUM_VALKEY`, Valkey 9 runs alone, and with WAITAOF for a replica's disk.
//!
//! The keys of a cluster are spread over all slots of each leader. One thread of the generator serves all of them.

use std::path::{Path, PathBuf};

use anyhow::{Result, ensure};
use kvorum_testkit::loadgen::template::Template;
use kvorum_testkit::redis::oracle::Redis;
use kvorum_testkit::{Cluster, Shape};

use crate::harness::figures::{Rounds, thousands};
use crate::harness::plot::Bars;
use crate::harness::report::{Report, Table};
use crate::harness::workload::{
    CONNECTIONS, DEPTHS, KEYS, Load, Outcome, Subject, VALUES, Values, calibrate, closed, disk,
};
use crate::harness::{RoundLength, Run};

const COMMANDS: [&str; 2] = ["SET", "GET"];
const REDIS_CLUSTER: &str = "Redis Cluster 3 + 3";

/// A name, the servers, and the command that waits for a replica.
type Peer = (&'static str, Vec<Redis>, Option<&'static str>);

/// Arguments of `cargo xtask bench cluster`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[command(flatten)]
    length: RoundLength,
    /// Threads of the generator
    #[arg(long, default_value_t = 1)]
    threads: usize,
    /// Compare with this other program of Kvorum, instead of the replicated peers
    #[arg(long, value_name = "FILE")]
    baseline: Option<PathBuf>,
    #[command(flatten)]
    run: Run,
}

/// A row of the table.
struct Row {
    command: &'static str,
    depth: usize,
    values: Values,
}

fn rows() -> Vec<Row> {
    let mut rows = Vec::new();
    for values in VALUES {
        for depth in DEPTHS {
            rows.extend(COMMANDS.map(|command| Row { command, depth, values }));
        }
    }
    rows
}

/// Starts a cluster for each durability, whose name begins with `prefix`.
async fn start_clusters(program: &Path, prefix: &str) -> Result<Vec<(String, Cluster)>> {
    let mut clusters = Vec::new();
    for durability in ["quorum-fsync", "quorum-memory"] {
        let cluster = Cluster::start_program(program, Shape { durability, ..Shape::default() }).await?;
        clusters.push((format!("{prefix}{durability}"), cluster));
    }
    Ok(clusters)
}

fn start_peers() -> Result<Vec<Peer>> {
    let mut peers = vec![
        (REDIS_CLUSTER, Redis::cluster_of(3, 1, &[])?, None),
        ("Redis, WAIT", Redis::synced_trio(false)?, Some("WAIT 1 0")),
    ];
    if std::env::var_os("KVORUM_VALKEY").is_some() {
        peers.push(("Valkey", vec![Redis::valkey()?], None));
        peers.push(("Valkey, WAITAOF", Redis::synced_trio(true)?, Some("WAITAOF 1 1 0")));
    } else {
        eprintln!("without Valkey: KVORUM_VALKEY does not name its server");
    }
    Ok(peers)
}

/// Runs the measurements and prints the result.
pub(crate) async fn run(args: &Args) -> Result<()> {
    args.run.check()?;
    ensure!((1..=8).contains(&args.threads), "--threads must be in 1..=8");
    let (program, mut conditions) = args.run.begin()?;

    let redis = Redis::start(&[])?;
    let mut clusters = start_clusters(&program, "").await?;
    let peers = if let Some(baseline) = &args.baseline {
        clusters.extend(start_clusters(baseline, "baseline, ").await?);
        Vec::new()
    } else {
        start_peers()?
    };
    let mut subjects = vec![Subject::redis("Redis", &redis)?];
    for (name, cluster) in &clusters {
        subjects.push(Subject::ours(name, cluster)?);
    }
    let mut barriers = vec![None; subjects.len()];
    for (name, nodes, barrier) in &peers {
        let subject = Subject::redis_cluster(name, nodes)?;
        subjects.push(if *name == REDIS_CLUSTER { subject } else { subject.first_shard() });
        barriers.push(*barrier);
    }
    let generator = calibrate(&redis).await?;
    eprintln!("{generator}");
    for subject in &subjects {
        for values in VALUES {
            subject.load(values, KEYS).await?;
        }
    }

    let rows = rows();
    let new = || Rounds::new(rows.len(), subjects.len());
    let (mut rates, mut p50, mut p99, mut servers) = (new(), new(), new(), new());
    for round in 1..=args.run.rounds {
        conditions.measure_disk(&disk()?)?;
        for (row, Row { command, depth, values }) in rows.iter().enumerate() {
            let template = match *command {
                "SET" => Template::set(values.prefix, values.bytes),
                _ => Template::get(values.prefix),
            };
            for (column, subject) in subjects.iter().enumerate() {
                let barrier = barriers[column].filter(|_| *command == "SET");
                let template = barrier.into_iter().fold(template.clone(), Template::with_barrier);
                let load = Load { threads: args.threads, ..Load::new(*depth, closed(args.length.seconds)) };
                let Outcome { load: measured, server_us } =
                    subject.measure(&template, values.prefix, load).await?;
                let ms = |percent| measured.latency.percentile(percent).as_secs_f64() * 1e3;
                eprintln!(
                    "round {round}: {command} P{depth} {} {}: {:.0}/s, p50 {:.2} ms",
                    values.name,
                    subject.name,
                    measured.rate(),
                    ms(50.0)
                );
                rates.push(row, column, measured.rate());
                p50.push(row, column, ms(50.0));
                p99.push(row, column, ms(99.0));
                servers.push(row, column, server_us);
            }
        }
    }

    let names = subjects.iter().map(|subject| subject.name.clone());
    let mut table = Table::new([String::new()].into_iter().chain(names.clone()));
    let mut groups = Vec::new();
    for (row, Row { command, depth, values }) in rows.iter().enumerate() {
        let redis = rates.spread(row, 0).middle;
        let name = format!("{command} P{depth} {}", values.name);
        let cells = (0..subjects.len()).map(|column| {
            let rate = rates.spread(row, column);
            format!(
                "{} [{:.2}] ({}–{}), {:.2} / {:.2}, {} µs",
                thousands(rate.middle),
                rate.middle / redis,
                thousands(rate.low),
                thousands(rate.high),
                p50.spread(row, column).middle,
                p99.spread(row, column).middle,
                servers.spread(row, column)
            )
        });
        table.row([name.clone()].into_iter().chain(cells));
        let bars = rates.spreads(row).into_iter().map(|rate| rate.times(1.0 / redis));
        groups.push((name, bars.collect()));
    }
    let plot = Bars {
        title: "SET and GET, ratio to one redis-server without persistence".to_owned(),
        axis: "ratio of requests per second",
        series: names.collect(),
        groups,
        mark: Some(1.0),
    };
    Report {
        name: "cluster",
        run: &args.run,
        conditions,
        legend: format!(
            "Requests a second, median of {} interleaved rounds of {} s [ratio to Redis] (lowest–highest), p50 / p99 in ms, processor time of all servers for a request; \
             {KEYS} keys of each size, {CONNECTIONS} connections, {} thread(s) of the generator",
            args.run.rounds, args.length.seconds, args.threads
        ),
        table,
        notes: vec![generator],
        plot: plot.draw()?,
    }
    .publish()
}
