//! `bench elements`: the growth of a server's resident memory for each element of collections.
//!
//! Every measurement starts a new server. Otherwise the allocator would reuse freed memory, which the measurement would miss.

use anyhow::{Context, Result};
use kvorum_testkit::Cluster;
use kvorum_testkit::loadgen::template::{MOST_KEYS, Template};
use kvorum_testkit::redis::oracle::Redis;

use crate::footprint::memory::settled;
use crate::harness::Run;
use crate::harness::figures::{Rounds, Spread};
use crate::harness::plot::Bars;
use crate::harness::report::{Report, Table};
use crate::harness::workload::{Subject, disk, without_snapshots};

/// Arguments of `cargo xtask bench elements`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Only the kinds with this text in their names
    #[arg(long, default_value = "", value_name = "TEXT")]
    only: String,
    #[command(flatten)]
    run: Run,
}

/// The kinds of collections: name, number of elements in each request, and the request.
const KINDS: [(&str, u32, &str); 17] = [
    ("small hashes of 5 fields", 5, "HSET @h: name #8 city #8 mail #8 age 42 role #8"),
    ("small lists of 5", 5, "RPUSH @l: #8 #8 #8 #8 #8"),
    ("small sets of 5", 5, "SADD @s: alpha beta gamma delta epsilon"),
    ("small sorted sets of 5", 5, "ZADD @z: 1 alpha 2 beta 3 gamma 4 delta 5 epsilon"),
    ("small sets of 5 integers", 5, "SADD @i: 1 2 3 4 5"),
    ("one large hash", 1, "HSET hash @f: #8"),
    ("one large list", 1, "RPUSH list @e:"),
    ("one large set", 1, "SADD set @m:"),
    ("one large sorted set", 1, "ZADD zset % @m:"),
    ("one large list of integers", 1, "RPUSH list %"),
    ("one large set of integers", 1, "SADD set %"),
    ("one large stream", 1, "XADD stream * field @v:"),
    ("one large hash, 100 bytes", 1, "HSET hash @f: #100"),
    (
        "one large list, 100 bytes",
        1,
        "RPUSH list @eeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeee",
    ),
    (
        "one large set, 100 bytes",
        1,
        "SADD set @mmmmmmmmmmmmmmmmmmmmmmmmmmmmmmmmmmmmmmmmmmmmmmmmmmmmmmmmmmmmmmmmmmmmmmmmmmmmmmmmmmmmmmmm",
    ),
    (
        "one large sorted set, 100 bytes",
        1,
        "ZADD zset % @mmmmmmmmmmmmmmmmmmmmmmmmmmmmmmmmmmmmmmmmmmmmmmmmmmmmmmmmmmmmmmmmmmmmmmmmmmmmmmmmmmmmmmmm",
    ),
    ("fields with deadlines", 1, "HSETEX hash EX % FIELDS 1 @f: #8"),
];

/// Runs the measurements and prints the result.
pub(crate) async fn run(args: &Args) -> Result<()> {
    args.run.check()?;
    let (program, mut conditions) = args.run.begin()?;
    conditions.measure_disk(&disk()?)?;
    // Redis 7.0 has no deadlines of fields. A Valkey that is given by hand has all kinds.
    let has_valkey = std::env::var_os("KVORUM_VALKEY").is_some();
    let names: &[&str] = if has_valkey { &["Redis", "Kvorum", "Valkey"] } else { &["Redis", "Kvorum"] };
    let kinds: Vec<_> = KINDS.iter().filter(|(kind, ..)| kind.contains(&args.only)).collect();
    let mut bytes = Rounds::new(kinds.len(), names.len());
    for round in 1..=args.run.rounds {
        for (row, (kind, each, line)) in kinds.iter().enumerate() {
            for (column, name) in names.iter().enumerate() {
                if *name == "Redis" && line.starts_with("HSETEX") {
                    bytes.push(row, column, f64::NAN);
                    continue;
                }
                let grown = match *name {
                    "Kvorum" => {
                        let server = Cluster::start_program(&program, without_snapshots()).await?;
                        let pid = server.pid(1).context("server 1 runs")?;
                        growth(&Subject::ours(name, &server)?, pid, line).await?
                    }
                    name => {
                        let server = if name == "Redis" { Redis::start(&[])? } else { Redis::valkey()? };
                        growth(&Subject::redis(name, &server)?, server.pid(), line).await?
                    }
                };
                bytes.push(row, column, grown / f64::from(*each));
            }
            eprintln!("round {round}: {kind}");
        }
    }
    let heads = ["bytes per element", "Redis", "Kvorum", "ratio to Redis", "Valkey", "ratio to Valkey"];
    let mut table = Table::new(heads);
    let mut groups = Vec::new();
    let cell = |spread: Spread| {
        if spread.middle.is_nan() { String::new() } else { format!("{:.1}", spread.middle) }
    };
    for (row, (kind, ..)) in kinds.iter().enumerate() {
        let spreads = bytes.spreads(row);
        let ratio = |column: usize| {
            let other = spreads.get(column).map_or(f64::NAN, |spread| spread.middle);
            if other.is_nan() { String::new() } else { format!("{:.2}", spreads[1].middle / other) }
        };
        let valkey = spreads.get(2).copied().map(cell).unwrap_or_default();
        table.row([(*kind).to_owned(), cell(spreads[0]), cell(spreads[1]), ratio(0), valkey, ratio(2)]);
        if !spreads[0].middle.is_nan() {
            groups.push(((*kind).to_owned(), spreads[..2].to_vec()));
        }
    }
    let plot = Bars {
        title: "Growth of resident memory for each element of a collection".to_owned(),
        axis: "bytes per element",
        series: names[..2].iter().map(|name| (*name).to_owned()).collect(),
        groups,
        mark: None,
    };
    Report {
        name: "elements",
        run: &args.run,
        conditions,
        legend: format!(
            "Growth of resident memory (VmRSS) for each element, median of {} rounds with new servers; {MOST_KEYS} requests each, \
             five times as many for large lists and streams",
            args.run.rounds
        ),
        table,
        notes: Vec::new(),
        plot: plot.draw()?,
    }
    .publish()
}

/// Number of writes before the measurement.
const WARM_UP: u32 = 500_000;

async fn growth(subject: &Subject, pid: u32, line: &'static str) -> Result<f64> {
    // Buffers, the last entries of the log and the first huge pages take some megabytes, whatever is stored.
    subject.fill(Template::parse("SET @warm: #8"), "", WARM_UP).await?;
    subject.fill(Template::parse("MSET warm @ warm #100"), "", WARM_UP).await?;
    let before = settled(pid).await?;
    // Resident memory grows in steps of 2 MB, which is too coarse for a million short elements.
    let times = if line.starts_with("RPUSH list") || line.starts_with("XADD") { 5 } else { 1 };
    for _ in 0..times {
        subject.fill(Template::parse(line), "", MOST_KEYS).await?;
    }
    let after = settled(pid).await?;
    Ok((after - before) / f64::from(times * MOST_KEYS))
}
