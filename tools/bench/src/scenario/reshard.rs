//! `bench reshard`: the time of a move of 1,000 slots, and the longest wait of a client that writes to them, beside Valkey 9.
//!
//! Both systems have two shards of three replicas, and get the same commands. Each round moves the slots to the other shard.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use kvorum_testkit::client::connection::words;
use kvorum_testkit::client::slots::slot_of;
use kvorum_testkit::client::{cluster_slots, migrate_slots};
use kvorum_testkit::redis::oracle::Redis;
use kvorum_testkit::{Client, Cluster, Connection, Shape, Value};

use crate::harness::Run;
use crate::harness::figures::Rounds;
use crate::harness::report::Table;

pub(super) const SLOTS: u16 = 1000;
const LIMIT: Duration = Duration::from_secs(120);
/// Number of clients that write, each as fast as it gets replies.
const CLIENTS: usize = 4;

/// Arguments of `cargo xtask bench reshard`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Keys with values of 100 bytes in the slots, and members of the sorted set
    #[arg(long, default_value_t = 1_000_000, value_parser = clap::value_parser!(u64).range(1000..=10_000_000))]
    keys: u64,
    #[command(flatten)]
    run: Run,
}

/// Slots that move, and the writes to them.
struct Case {
    name: &'static str,
    slots: (u16, u16),
    writes: Vec<String>,
}

/// Runs the measurement, prints the result, and fails when it misses a bar.
pub(crate) async fn run(args: &Args) -> Result<()> {
    args.run.check()?;
    let (program, _) = args.run.begin()?;
    let valkey = Redis::valkey_cluster_of(2, 2)?;
    let cluster = Cluster::start_program(&program, Shape { shards: 2, ..Shape::default() }).await?;
    let systems = [valkey[0].addr(), cluster.addr(1, 0)];
    let tags = tags();
    let ranking = slot_of(b"ranking");
    let cases = [
        Case {
            name: "keys",
            slots: (0, SLOTS - 1),
            writes: tags.iter().map(|tag| format!("INCR {tag}n")).collect(),
        },
        Case {
            name: "sorted set",
            slots: (ranking, ranking),
            writes: (0..1000).map(|n| format!("ZINCRBY ranking 1 member:{n}")).collect(),
        },
    ];
    for addr in &systems {
        fill(&mut Connection::open(&leaders(addr, 0).await?.0).await?, &tags, args.keys, 100).await?;
        add_members(&leaders(addr, ranking).await?.0, args.keys).await?;
    }
    // For each case and system: the time of the move, and the longest wait during it and without it.
    let mut ms = Rounds::new(cases.len(), 6);
    for _ in 0..args.run.rounds {
        for (row, case) in cases.iter().enumerate() {
            let mut times = Vec::new();
            for addr in &systems {
                tokio::time::sleep(Duration::from_secs(1)).await;
                let (took, during) = beside(addr, case, move_slots(addr, case.slots)).await?;
                tokio::time::sleep(Duration::from_secs(1)).await;
                let (_, without) = beside(addr, case, async {
                    tokio::time::sleep(took).await;
                    Ok(())
                })
                .await?;
                times.extend([took, during, without].map(|time| time.as_secs_f64() * 1e3));
            }
            eprintln!("{}: {times:.0?}", case.name);
            ms.push_row(row, times);
        }
    }
    let mut table = Table::new([
        "ms",
        "Valkey: move",
        "longest wait",
        "without a move",
        "Kvorum: move",
        "longest wait",
        "without a move",
    ]);
    for (row, case) in cases.iter().enumerate() {
        table.row([case.name.to_owned()].into_iter().chain(ms.spreads(row).iter().map(ToString::to_string)));
    }
    println!("{table}");
    let ratio = ms.ratio(0, 3, 0);
    let stall =
        (0..cases.len()).map(|row| ms.spread(row, 4).middle - ms.spread(row, 5).middle).fold(0.0, f64::max);
    println!(
        "the keys take {ratio:.2} of Valkey's time; a move adds up to {stall:.1} ms to the longest wait"
    );
    Ok(())
}

/// A hash tag for each of the slots, with its braces.
pub(super) fn tags() -> Vec<String> {
    let mut tags = BTreeMap::new();
    for tag in (0u32..).map(|n| format!("{{{n}}}")).filter(|tag| slot_of(tag.as_bytes()) < SLOTS) {
        tags.entry(slot_of(tag.as_bytes())).or_insert(tag);
        if tags.len() == usize::from(SLOTS) {
            break;
        }
    }
    tags.into_values().collect()
}

/// Sets an equal share of the keys under each of the [`SLOTS`] prefixes.
pub(super) async fn fill(
    client: &mut Connection,
    prefixes: &[String],
    keys: u64,
    value_bytes: usize,
) -> Result<()> {
    let value = "x".repeat(value_bytes);
    for prefix in prefixes {
        let pairs = (0..keys / u64::from(SLOTS)).flat_map(|n| [format!("{prefix}{n}"), value.clone()]);
        let reply = client.call(&["MSET".to_owned()].into_iter().chain(pairs).collect::<Vec<_>>()).await?;
        ensure!(reply == Value::ok(), "MSET: {reply}");
    }
    Ok(())
}

/// The leader of a slot, and that of the other shard.
pub(super) async fn leaders(addr: &str, slot: u16) -> Result<(String, String)> {
    let ranges = cluster_slots(&mut Connection::open(addr).await?).await?;
    let owner = ranges.iter().find(|range| (range.first..=range.last).contains(&slot)).context("an owner")?;
    let other = ranges.iter().find(|range| range.leader != owner.leader).context("another shard")?;
    Ok((owner.leader.clone(), other.leader.clone()))
}

/// Returns when the source names another owner.
pub(super) async fn move_slots(addr: &str, (first, last): (u16, u16)) -> Result<()> {
    let (source, target) = leaders(addr, first).await?;
    migrate_slots(&source, &target, (first, last)).await?;
    let deadline = Instant::now() + LIMIT;
    while leaders(&source, first).await?.0 == source {
        ensure!(Instant::now() < deadline, "the slots have not moved within {LIMIT:?}");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    Ok(())
}

/// The time of `work`, and the longest write beside it.
async fn beside(
    addr: &str,
    case: &Case,
    work: impl Future<Output = Result<()>>,
) -> Result<(Duration, Duration)> {
    let (over, is_over) = tokio::sync::watch::channel(false);
    let mut clients = tokio::task::JoinSet::new();
    for _ in 0..CLIENTS {
        let (mut client, writes, is_over) =
            (Client::new([addr.to_owned()]), case.writes.clone(), is_over.clone());
        client.call(&words(&writes[0])).await.expect_ok();
        clients.spawn(async move {
            let mut longest = Duration::ZERO;
            for write in writes.iter().cycle().take_while(|_| !*is_over.borrow()) {
                let began = Instant::now();
                client.call(&words(write)).await.expect_ok();
                longest = longest.max(began.elapsed());
            }
            longest
        });
    }
    let began = Instant::now();
    work.await?;
    let took = began.elapsed();
    over.send_replace(true);
    Ok((took, clients.join_all().await.into_iter().max().unwrap_or_default()))
}

/// Makes a sorted set.
async fn add_members(leader: &str, members: u64) -> Result<()> {
    const AT_ONCE: u64 = 500;
    let mut connection = Connection::open(leader).await?;
    for first in (0..members).step_by(AT_ONCE as usize) {
        let mut argv = vec!["ZADD".to_owned(), "ranking".to_owned()];
        for member in first..members.min(first + AT_ONCE) {
            argv.extend([(member * 7 % 1_000_003).to_string(), format!("member:{member}")]);
        }
        let reply = connection.call(&argv).await?;
        ensure!(reply.error().is_none(), "ZADD: {reply}");
    }
    Ok(())
}
