//! `bench backup`: how long a backup holds writes, and the longest wait of a writing client beside backups and without them.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use kvorum_testkit::client::connection::words;
use kvorum_testkit::cluster::succeed;
use kvorum_testkit::{Cluster, Shape};

use crate::harness::figures::Rounds;
use crate::harness::program::Program;

/// A hash tag in each of three shards.
const TAGS: [&str; 3] = ["{b}", "{c}", "{a}"];

/// Arguments of `cargo xtask bench backup`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Keys of each of the three shards, with values of 100 bytes; at most 1,000,000
    #[arg(long, default_value_t = 500_000)]
    keys: u32,
    /// Number of backups
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u32).range(1..=1000))]
    rounds: u32,
    #[command(flatten)]
    program: Program,
}

/// The longest time that a write took, of writes to all shards in turn until `is_over`.
async fn longest_write(cluster: &Cluster, is_over: impl Fn() -> bool) -> Duration {
    let (mut client, mut longest) = (cluster.client(), Duration::ZERO);
    for tag in TAGS.iter().cycle().take_while(|_| !is_over()) {
        let began = Instant::now();
        client.call(&["INCR", tag]).await.expect_ok();
        longest = longest.max(began.elapsed());
    }
    longest
}

/// Runs the measurement and prints the result.
pub(crate) async fn run(args: &Args) -> Result<()> {
    let mut cluster = Cluster::start_program(&args.program.get()?, Shape::default()).await?;
    for tag in TAGS {
        let reply = cluster
            .client()
            .call_on(tag, &words(&format!("DEBUG POPULATE {} {tag} 100", args.keys)))
            .await
            .expect_ok();
        ensure!(reply.error().is_none(), "{reply}");
    }
    cluster.caught_up().await?;
    let place = cluster.dir().join("backups");
    let mut ms = Rounds::new(1, 4);
    for _ in 0..args.rounds {
        let mut command =
            cluster.kvorum(&["backup", "--keep", "1", "--server", &cluster.peer_addr(1), "--to"]);
        command.arg(&place);
        let (began, running) = (Instant::now(), tokio::task::spawn_blocking(move || succeed(&mut command)));
        let beside = longest_write(&cluster, || running.is_finished()).await;
        let (said, lasted) = (running.await??, began.elapsed());
        let held = said
            .split_once("held for ")
            .and_then(|(_, rest)| rest.split(' ').next())
            .context("the time of the hold")?;
        let without = longest_write(&cluster, || began.elapsed() > 2 * lasted).await;
        let [lasted, beside, without] = [lasted, beside, without].map(|time| time.as_secs_f64() * 1e3);
        ms.push_row(0, [lasted, held.parse()?, beside, without]);
    }
    let began = Instant::now();
    succeed(cluster.kvorum(&["restore", "--verify", "--from"]).arg(&place))?;
    println!("{} backups of 3 × {} keys; {}", args.rounds, args.keys, args.program);
    let [took, held, beside, without] = [0, 1, 2, 3].map(|column| ms.spread(0, column));
    println!("median (lowest–highest): a backup takes {took} ms and pauses writes for {held} ms");
    println!("slowest write: {beside} ms during a backup, {without} ms otherwise");
    println!("verifying the last backup takes {:.1?}", began.elapsed());
    Ok(())
}
