//! `bench series`: the bytes of a sample, the cost of TS.ADD beside SET, and the time of a range in series of two sizes.

use anyhow::{Context, Result, ensure};
use kvorum_testkit::client::connection::words;
use kvorum_testkit::loadgen::template::Template;
use kvorum_testkit::random::Random;
use kvorum_testkit::{Cluster, Connection, Shape};

use crate::harness::figures::{Rounds, Spread};
use crate::harness::workload::{DEPTHS, Load, Subject, closed};
use crate::harness::{RoundLength, Run};

const SIZES: [u64; 2] = [1_000_000, 10_000_000];
/// Number of series, and of strings, that get writes.
const KEYS: u32 = 10_000;
/// Samples in a range.
const COVERED: u64 = 1000;

/// Adds a reading from 0 to 99 for each second from its first argument to its second.
const FILL: &str =
    "for n = 0 + ARGV[1], 0 + ARGV[2] do redis.call('TS.ADD', KEYS[1], n * 1000, math.random(0, 99)) end";
const FILLED_AT_ONCE: u64 = 10_000;

/// Arguments of `cargo xtask bench series`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[command(flatten)]
    length: RoundLength,
    #[command(flatten)]
    run: Run,
}

/// Runs the measurements, prints the results, and fails when they miss a bar.
pub(crate) async fn run(args: &Args) -> Result<()> {
    args.run.check()?;
    let (program, _) = args.run.begin()?;
    let sets = writes(&Cluster::start_program(&program, Shape::default()).await?, args).await?;
    let server = Cluster::start_program(&program, Shape::standalone(1, "none")).await?;
    let (bytes, growth) = ranges(&mut server.connect(1, 0).await?, args).await?;
    ensure!(
        sets <= 1.3 && bytes <= 2.0 && growth <= 1.5,
        "the bars are 1.3 SETs, 2 bytes, and 1.5 times the time"
    );
    Ok(())
}

/// Returns the highest ratio of the processor times of TS.ADD and SET.
async fn writes(cluster: &Cluster, args: &Args) -> Result<f64> {
    let subject = Subject::ours("Kvorum", cluster)?;
    subject
        .fill(Template::parse("TS.CREATE @tss: DUPLICATE_POLICY SUM LABELS kind test"), "tss:", KEYS)
        .await?;
    let (mut us, mut highest) = (Rounds::new(DEPTHS.len(), 2), 0f64);
    for (row, depth) in DEPTHS.into_iter().enumerate() {
        let requests = [(Template::set("key:", 3), "key:"), (Template::parse("TS.ADD @tss: * 123"), "tss:")];
        for (column, (template, prefix)) in
            requests.iter().enumerate().cycle().take(2 * args.run.rounds as usize)
        {
            let load = Load { keys: KEYS, ..Load::new(depth, closed(args.length.seconds)) };
            us.push(row, column, subject.measure(template, prefix, load).await?.server_us);
        }
        let ratio = us.ratios(row, 1, 0);
        println!("P{depth}: TS.ADD takes {} µs of all servers, or {ratio} SETs", us.spread(row, 1));
        highest = highest.max(ratio.middle);
    }
    Ok(highest)
}

/// Returns the bytes of a sample, and the ratio of the times of a range in the larger and the smaller series.
async fn ranges(server: &mut Connection, args: &Args) -> Result<(f64, f64)> {
    for size in SIZES {
        for from in (0..size).step_by(FILLED_AT_ONCE as usize) {
            let [key, from, to] = [size, from, from + FILLED_AT_ONCE - 1].map(|number| number.to_string());
            let reply = server.call(&["EVAL", FILL, "1", &key, &from, &to]).await?;
            ensure!(reply.error().is_none(), "{reply}");
        }
    }
    let used =
        server.call(&words(&format!("MEMORY USAGE {}", SIZES[1]))).await?.integer().context("a size")?;
    let bytes = used as f64 / SIZES[1] as f64;
    let (mut us, mut random) = (Rounds::new(1, SIZES.len()), Random::new(1));
    for (column, size) in SIZES.into_iter().enumerate().cycle().take(SIZES.len() * args.run.rounds as usize) {
        let samples = args.length.sample_ms(async || {
            let (from, ms) = (random.below(size - COVERED) * 1000, COVERED * 1000);
            let line = format!("TS.RANGE {size} {from} {} ALIGN - AGGREGATION avg {ms}", from + ms - 1);
            let reply = server.call(&words(&line)).await?;
            ensure!(reply.items().is_some_and(|rows| rows.len() == 1), "{line}: {reply}");
            Ok(())
        });
        us.push(0, column, Spread::of(&samples.await?).middle * 1e3);
    }
    println!("{bytes:.2} bytes per sample");
    for (size, time) in SIZES.iter().zip(us.spreads(0)) {
        println!("averaging {COVERED} of {size} samples takes {time} µs");
    }
    Ok((bytes, us.ratio(0, 1, 0)))
}
