//! `bench distance`: SET latency, bulk writes and slot migration between servers that are far apart.
//!
//! Three servers hold two shards. Proxies delay all traffic between the servers, but not that of clients. Each round writes the same keys of one
//! slot through one connection, and then migrates the slot to the other shard. Rates count the bytes of the values.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use kvorum_testkit::client::connection::encode;
use kvorum_testkit::client::slots::slot_of;
use kvorum_testkit::cluster::Network;
use kvorum_testkit::fault::{Fault, Nemesis};
use kvorum_testkit::{Cluster, Connection, Shape, Value};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;

use super::reshard::{leaders, move_slots};
use crate::harness::figures::{Rounds, Spread};
use crate::harness::report::Table;
use crate::harness::{RoundLength, Run};

/// The hash tag of all keys.
const TAG: &str = "{bulk}";

/// Arguments of `cargo xtask bench distance`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Round trips between the servers, separated by commas
    #[arg(long, default_value = "30", value_delimiter = ',', value_parser = clap::value_parser!(u64).range(0..=200))]
    round_trip_ms: Vec<u64>,
    /// Data that each round writes repeatedly and then migrates
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u64).range(1..=1000))]
    megabytes: u64,
    /// Size of a value
    #[arg(long, default_value_t = 10_000, value_parser = clap::value_parser!(u64).range(100..=10_000_000))]
    value_bytes: u64,
    #[command(flatten)]
    length: RoundLength,
    #[command(flatten)]
    run: Run,
}

/// Runs the measurement and prints the result.
pub(crate) async fn run(args: &Args) -> Result<()> {
    args.run.check()?;
    let (program, _) = args.run.begin()?;
    let shape = Shape { shards: 2, network: Network::Proxied, ..Shape::default() };
    let mut cluster = Cluster::start_program(&program, shape).await?;
    let slot = slot_of(TAG.as_bytes());
    let keys = (args.megabytes * 1_000_000).div_ceil(args.value_bytes);
    let rate = |since: Instant| (keys * args.value_bytes) as f64 / 1e6 / since.elapsed().as_secs_f64();
    let value = "x".repeat(usize::try_from(args.value_bytes)?);
    let requests: Vec<_> = (0..keys).map(|key| encode(&["SET", &format!("{TAG}{key}"), &value])).collect();
    let requests = requests.concat();

    let mut table = Table::new([
        "round trip, ms",
        "SET, 1 client, ms",
        "SET, 16 clients, ms",
        "bulk writes, MB/s",
        "slot migration, MB/s",
    ]);
    for &round_trip_ms in &args.round_trip_ms {
        cluster.inflict(&Fault::Delay(Duration::from_millis(round_trip_ms) / 2))?;
        let mut rounds = Rounds::new(1, 4);
        for _ in 0..args.run.rounds {
            // The last migration's source deletes its keys meanwhile.
            tokio::time::sleep(Duration::from_secs(2)).await;
            let (leader, _) = leaders(&cluster.addr(1, 0), slot).await?;
            let mut results = vec![
                set_latency_ms(&leader, 1, args.length).await?,
                set_latency_ms(&leader, 16, args.length).await?,
            ];
            let began = Instant::now();
            let passes =
                args.length.sample_ms(async || write_pipelined(&leader, &requests, keys).await).await?;
            results.push(passes.len() as f64 * rate(began));
            let began = Instant::now();
            move_slots(&leader, (slot, slot)).await?;
            results.push(rate(began));
            eprintln!("{round_trip_ms} ms: {results:.1?}");
            rounds.push_row(0, results);
        }
        let spreads = rounds.spreads(0);
        table.row([round_trip_ms.to_string()].into_iter().chain(spreads.iter().map(Spread::to_string)));
    }
    println!("{table}");
    Ok(())
}

/// The median latency of small SETs, from clients that wait for each reply.
async fn set_latency_ms(leader: &str, clients: usize, length: RoundLength) -> Result<f64> {
    let mut running = tokio::task::JoinSet::new();
    for _ in 0..clients {
        let mut connection = Connection::open(leader).await?;
        running.spawn(length.sample_ms(async move || {
            let reply = connection.call(&["SET", TAG, "x"]).await?;
            ensure!(reply == Value::ok(), "SET: {reply}");
            Ok(())
        }));
    }
    let samples: Result<Vec<_>> = running.join_all().await.into_iter().collect();
    Ok(Spread::of(&samples?.concat()).middle)
}

/// Sends `count` SETs without waiting for their replies, as `redis-cli --pipe` does.
async fn write_pipelined(leader: &str, requests: &[u8], count: u64) -> Result<()> {
    let mut stream = TcpStream::connect(leader).await?;
    stream.set_nodelay(true)?;
    let (replies, mut out) = stream.split();
    let reading = async {
        let mut lines = BufReader::new(replies).lines();
        for _ in 0..count {
            let reply = lines.next_line().await?;
            ensure!(reply.as_deref() == Some("+OK"), "SET: {reply:?}");
        }
        Ok(())
    };
    tokio::try_join!(reading, async { Ok(out.write_all(requests).await?) }).map(drop)
}
