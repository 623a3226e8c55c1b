//! `bench standby`: the time until a second site accepts its first write, by promotion and by `restore-from`.
//!
//! The primary gets its data and a backup, and then an hour's worth of writes at full speed, which the standby follows.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, ensure};
use kvorum_testkit::cluster::succeed;
use kvorum_testkit::loadgen::Pace;
use kvorum_testkit::loadgen::template::Template;
use kvorum_testkit::{Cluster, Shape, Value, wait};

use crate::harness::Run;
use crate::harness::figures::Rounds;
use crate::harness::report::Table;
use crate::harness::workload::{KEYS, Load, Subject, Values, disk};

const DATA_VALUE_BYTES: usize = 1000;
const LOG_VALUES: Values = Values { name: "", prefix: "key:", bytes: 100 };
/// The lag is sampled after each such period of writes.
const BURST: Duration = Duration::from_secs(3);
const TIMEOUT: Duration = Duration::from_secs(900);
const ROWS: [&str; 5] =
    ["promotion, s", "restore-from, s", "promotion / restore-from", "write rate, 1000/s", "highest lag, s"];

/// Arguments of `cargo xtask bench standby`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Sizes of all values, in MB; the servers need about 12 times as much memory
    #[arg(long, value_delimiter = ',', default_values_t = [100, 1000], value_parser = clap::value_parser!(u16).range(1..))]
    megabytes: Vec<u16>,
    /// Writes per second in the hour that the log stands for
    #[arg(long, default_value_t = 1000)]
    rate: u32,
    #[command(flatten)]
    run: Run,
}

/// Runs the measurement and prints the result.
pub(crate) async fn run(args: &Args) -> Result<()> {
    args.run.check()?;
    let (program, _) = args.run.begin()?;
    let mut results = Rounds::new(ROWS.len(), args.megabytes.len());
    for round in 1..=args.run.rounds {
        for (column, megabytes) in args.megabytes.iter().enumerate() {
            let values = measure(&program, *megabytes, 3600 * u64::from(args.rate)).await?;
            values.into_iter().enumerate().for_each(|(row, value)| results.push(row, column, value));
        }
        eprintln!("round {round} of {}", args.run.rounds);
    }
    println!("three servers and shards at each site, median of {} rounds\n", args.run.rounds);
    let sizes = args.megabytes.iter().map(|megabytes| format!("{megabytes} MB"));
    let mut table = Table::new([String::new()].into_iter().chain(sizes));
    for (row, name) in ROWS.into_iter().enumerate() {
        table.row([name.to_owned()].into_iter().chain(results.spreads(row).iter().map(ToString::to_string)));
    }
    println!("{table}");
    Ok(())
}

/// Returns the value of each row.
async fn measure(program: &Path, megabytes: u16, writes: u64) -> Result<[f64; ROWS.len()]> {
    let archive = tempfile::tempdir_in(disk()?)?;
    let mut primary = start_primary(program, archive.path(), megabytes).await?;
    let standby = start_seeds(program, archive.path(), true).await?;
    wait::within(TIMEOUT, "the standby follows", async || ask(&standby, &["status"])).await?;

    let subject = Subject::ours("primary", &primary)?;
    let template = Template::set(LOG_VALUES.prefix, LOG_VALUES.bytes);
    subject.load(LOG_VALUES, KEYS).await?;
    let (began, mut written, mut highest_lag_ms) = (Instant::now(), 0, 0);
    while written < writes {
        let load = Load::new(16, Pace::Closed { warm_up: Duration::ZERO, length: BURST });
        written += subject.measure(&template, LOG_VALUES.prefix, load).await?.load.all_replies;
        highest_lag_ms = highest_lag_ms.max(lag_ms(&standby)?);
    }
    let rate = written as f64 / began.elapsed().as_secs_f64();
    let keys = primary.connect_endpoint(1).await?.call(&["DBSIZE"]).await?;
    // After `cluster demote`, `restore-from` would reject the archive.
    let stopped = Instant::now();
    wait::until("the standby has all writes", async || -> Result<()> {
        ensure!(u128::from(lag_ms(&standby)?) < stopped.elapsed().as_millis());
        Ok(())
    })
    .await?;
    primary.kill_together(&[1, 2, 3])?;
    drop(primary);

    // `restore-from` rejects a cluster whose standby was promoted, so it goes first.
    let began = Instant::now();
    let restore = first_write(start_seeds(program, archive.path(), false).await?, began, &keys).await?;
    let began = Instant::now();
    ask(&standby, &["promote", "--accept-data-loss"])?;
    let promotion = first_write(standby, began, &keys).await?;
    Ok([promotion, restore, promotion / restore, rate / 1e3, highest_lag_ms as f64 / 1e3])
}

/// A cluster whose only backup has all its data. It is restarted with the archive for that.
async fn start_primary(program: &Path, archive: &Path, megabytes: u16) -> Result<Cluster> {
    // The load generator follows no redirects.
    let settings = vec!["leader-balance = false".to_owned(), "election-timeout-max-ms = 3000".to_owned()];
    let mut primary =
        Cluster::start_program(program, Shape { settings, leader_ports: true, ..Shape::default() }).await?;
    let data = Values { name: "", prefix: "data:", bytes: DATA_VALUE_BYTES };
    Subject::ours("primary", &primary)?.load(data, 1000 * u32::from(megabytes)).await?;
    primary.kill_together(&[1, 2, 3])?;
    let settings = format!("backup-to = {archive:?}\nbackup-interval = 86400\nbackup-log = true");
    primary.numbers().try_for_each(|number| primary.configure(number, &[&settings]))?;
    primary.spawn_founders().await?;
    primary.ready().await?;
    Ok(primary)
}

async fn start_seeds(program: &Path, archive: &Path, is_standby: bool) -> Result<Cluster> {
    let mut site = Cluster::prepare(program, Shape { leader_ports: true, ..Shape::default() })?;
    let seeds = Vec::from_iter(site.numbers().map(|number| site.peer_addr(number))).join(",");
    let settings = format!(
        "seeds = {seeds:?}\nbootstrap = \"cluster\"\nrestore-from = {archive:?}\nstandby = {is_standby}"
    );
    site.numbers().try_for_each(|number| site.configure(number, &[&settings]))?;
    site.spawn_founders().await?;
    Ok(site)
}

fn ask(standby: &Cluster, words: &[&str]) -> Result<String> {
    succeed(standby.kvorum(&["standby"]).args(words).args(["--server", &standby.peer_addr(1)]))
}

/// That of the server that is furthest behind.
fn lag_ms(standby: &Cluster) -> Result<u64> {
    let status: serde_json::Value = serde_json::from_str(&ask(standby, &["status", "--json"])?)?;
    let lags = status["standby"].as_array().into_iter().flatten().map(|server| server["lag_ms"].as_u64());
    lags.collect::<Option<Vec<_>>>()
        .and_then(|lags| lags.into_iter().max())
        .with_context(|| status.to_string())
}

/// The seconds until a write to all shards has succeeded. Also checks the number of keys.
async fn first_write(mut site: Cluster, began: Instant, keys: &Value) -> Result<f64> {
    let mut client = wait::within(TIMEOUT, "the site accepts writes", async || {
        if !site.ended_by_themselves().is_empty() {
            site.print_logs();
            return Err(anyhow!("a server has exited").context(wait::Fatal));
        }
        let mut client = site.connect_endpoint(1).await?;
        let reply = client.call(&["DEL", "a", "b", "c"]).await?;
        ensure!(reply.integer().is_some(), "{reply}");
        Ok(client)
    })
    .await?;
    let seconds = began.elapsed().as_secs_f64();
    ensure!(client.call(&["DBSIZE"]).await? == *keys, "the site does not have {keys} keys");
    Ok(seconds)
}
