//! Evictions under faults: clients write many times what fits, watch keys and wait for them.
//!
//! No write may be refused for memory, a transaction must notice the eviction of its watched key, a client that waits for an evicted stream
//! must be told, and the replicas must stay equal.

use crate::client::Town;
use crate::loads::client;
use crate::nemesis::Restless;
use crate::run::{Shape, World, replicas_are_equal, runtime};
use crate::trace::Trace;
use kvorum_cluster::{Durability, MAX_MEMORY, MAX_MEMORY_POLICY};
use kvorum_keyspace::Keyspace;
use kvorum_node::ReadMode;
use kvorum_raft::NetworkFaults;
use kvorum_testkit::Value;
use kvorum_testkit::client::connection::words;
use kvorum_testkit::client::{Outcome, Transaction};
use kvorum_testkit::random::Random;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// `maxmemory`: about twenty keys.
const LIMIT: i64 = 10_000;
const KEYS: u64 = 80;
const CLIENTS: usize = 8;
const WAR: Duration = Duration::from_secs(8);
const PEACE: Duration = Duration::from_secs(8);

/// The numbers of evictions and of their effects on clients in one run.
#[derive(Clone, Copy, Default, Debug)]
pub(crate) struct Seen {
    pub(crate) evictions: u64,
    /// Transactions that did not run, though no client writes their watched key.
    pub(crate) aborted: u64,
    /// Waits that ended because their stream was evicted.
    pub(crate) woken: u64,
}

/// Runs one cluster. The seed also chooses the policy.
pub(crate) fn run(seed: u64) -> Result<Seen, String> {
    runtime().block_on(simulate(seed))
}

async fn simulate(seed: u64) -> Result<Seen, String> {
    let (trace, mut random) = (Trace::new(Instant::now(), false), Random::new(seed));
    let weather = NetworkFaults {
        shortest: Duration::from_micros(100),
        longest: Duration::from_millis(5),
        lost_permille: 10,
        ..NetworkFaults::default()
    };
    let (durability, restless, read_mode) = (Durability::QuorumFsync, Restless::Not, ReadMode::Lease);
    let shape = Shape {
        servers: 3,
        shards: 1,
        durability,
        restless,
        read_mode,
        long_promises: false,
        databases: 1,
        weather,
    };
    let World { mut nemesis, judge, town, clients, .. } =
        World::begin(seed, shape, &trace, &mut random).await;
    // The usual clients expect that their keys stay.
    town.closing.store(true, Ordering::Relaxed);
    clients.iter().for_each(tokio::task::JoinHandle::abort);
    sleep(Duration::from_secs(3)).await;
    let process = nemesis.directory.get(1).ok_or("server 1 runs")?;
    let (node, settings) =
        (process.node.clone(), [(MAX_MEMORY, LIMIT), (MAX_MEMORY_POLICY, (seed % 7).cast_signed())]);
    let settings = settings.map(|(name, value)| (name.to_owned(), value.into())).into();
    process
        .environment
        .spawn(async move { node.change_settings(settings).await.map_err(|error| error.to_string()) })
        .await
        .map_err(|error| error.to_string())??;
    drop(process);
    sleep(Duration::from_secs(1)).await;
    let end = Instant::now() + WAR;
    let work = |number| tokio::spawn(work(town.clone(), number, random.fork(), end));
    let clients: Vec<_> = (0..CLIENTS).map(work).collect();
    nemesis.rage(end, true).await;
    nemesis.make_peace().await;
    nemesis.rage(Instant::now() + PEACE, false).await;
    let mut seen = Seen::default();
    for client in clients {
        let own = client.await.map_err(|error| error.to_string())??;
        (seen.aborted, seen.woken) = (seen.aborted + own.aborted, seen.woken + own.woken);
    }
    let deadline = Instant::now() + 2 * PEACE;
    while replicas_are_equal(&nemesis).is_err() && Instant::now() < deadline {
        sleep(Duration::from_millis(700)).await;
    }
    replicas_are_equal(&nemesis)?;
    for process in (1..=3).filter_map(|server| nemesis.directory.get(server)) {
        for shard in process.node.shards().borrow().values() {
            seen.evictions = seen.evictions.max(shard.with_keyspace(Keyspace::stats).evicted_keys);
            if shard.used_bytes() > LIMIT.unsigned_abs() {
                return Err(format!("the data stay at {} bytes", shard.used_bytes()));
            }
        }
    }
    judge.violation().map_or(Ok(seen), Err)
}

async fn work(town: Town, number: usize, mut random: Random, end: Instant) -> Result<Seen, String> {
    let (mut client, mut seen, value) = (client(&town), Seen::default(), "x".repeat(80));
    let own = format!("own{number}");
    while Instant::now() < end {
        sleep(Duration::from_millis(random.below(10))).await;
        let key = format!("key{}", random.below(KEYS));
        let outcome = match number {
            0 => {
                client.call_on(&own, &words(&format!("XGROUP CREATE {own} group $ MKSTREAM"))).await;
                client.call(&words(&format!("EXPIRE {own} 900"))).await;
                let read = format!("XREADGROUP GROUP group reader BLOCK 1000 STREAMS {own} >");
                let outcome = client.call_on(&own, &words(&read)).await;
                seen.woken +=
                    u64::from(matches!(&outcome, Outcome::Unknown(why) if why.starts_with("UNBLOCKED")));
                seen.woken += u64::from(
                    matches!(&outcome, Outcome::Ok(Value::Error(why)) if why.starts_with("NOGROUP")),
                );
                outcome
            }
            1 => {
                client.call(&words(&format!("SET {own} 1 NX EX 900"))).await;
                // Time passes in the wait for a key that never comes.
                let before = ["WATCH {}", "GET {}", "BLPOP {{}}none 0.2"]
                    .map(|line| words(&line.replace("{}", &own)))
                    .into();
                let read = std::sync::Mutex::new(Value::Null);
                let commands = |replies: &[Value]| {
                    *read.lock().expect("no panic") = replies[1].clone();
                    vec![words(&format!("GET {own}"))]
                };
                let outcome = client.transact(&own, &Transaction { before, commands: &commands }).await;
                let read = read.into_inner().expect("no panic");
                match &outcome {
                    Outcome::Ok(Value::Array(replies)) if replies[0] != read => {
                        return Err(format!(
                            "a transaction ran though its key went from {read} to {}",
                            replies[0]
                        ));
                    }
                    Outcome::Ok(Value::Null) => seen.aborted += 1,
                    _ => {}
                }
                outcome
            }
            2 => {
                client
                    .call_on(
                        &key,
                        &[
                            "EVAL",
                            "return redis.call('SET', KEYS[1], ARGV[1], 'EX', 1000)",
                            "1",
                            &key,
                            &value,
                        ],
                    )
                    .await
            }
            3 | 4 => client.call(&["GET", &key]).await,
            _ => client.call(&["SET", &key, &value, "EX", "1000"]).await,
        };
        // A script gets this error for a full disk, too.
        if number != 2 && matches!(&outcome, Outcome::Ok(Value::Error(why)) if why.starts_with("OOM")) {
            return Err(format!("a write is refused though there are keys to evict: {outcome}"));
        }
    }
    Ok(seen)
}
