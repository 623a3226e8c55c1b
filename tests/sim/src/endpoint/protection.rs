//! Caches overflow beside protected keys, while servers fail.
//!
//! The limit and the policies are set in one command, when the shards are above that limit already. No protected key is
//! evicted. No write is rejected for memory, except in a protected database that has reached its quota.

use super::workload::{connect, exchange};
use super::{RANDOM_FAULTS, SERVERS, run_on, start_cluster};
use crate::nemesis::Nemesis;
use crate::run::{Report, Shape};
use crate::server::Directory;
use kvorum_keyspace::{DATABASES, Error, POLICIES};
use kvorum_testkit::random::Random;
use kvorum_testkit::{Connection, Value};
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// `maxmemory`. A key takes about 500 bytes, and all protected keys together half of this.
const LIMIT_BYTES: u64 = 100_000;
const QUOTA_BYTES: u64 = 5_000;
const CALM: Duration = Duration::from_secs(3);

/// What one client writes.
#[derive(Clone, Copy)]
struct Load {
    db: u16,
    /// The number of different keys.
    keys: u64,
    /// The options of its SETs.
    options: &'static str,
    is_protected: bool,
}

const CACHE: Load = Load { db: 0, keys: 2000, options: "EX 900", is_protected: false };
const SESSIONS: Load = Load { db: 1, keys: 60, options: "EX 900", is_protected: true };
/// Their database evicts only keys with a TTL.
const COUNTERS: Load = Load { db: 2, keys: 30, options: "GET", is_protected: true };
const CACHE_WITH_QUOTA: Load = Load { db: 3, keys: 2000, options: "EX 900", is_protected: false };
const STORE_WITH_QUOTA: Load = Load { db: 4, keys: 2000, options: "GET", is_protected: true };
const LOADS: [Load; 6] = [CACHE, CACHE, SESSIONS, COUNTERS, CACHE_WITH_QUOTA, STORE_WITH_QUOTA];

/// Runs one seed on its own runtime. The seed also chooses the policy of the caches.
pub(crate) fn run(seed: u64, keep_trace: bool) -> Report {
    run_on(seed, keep_trace, (SERVERS, DATABASES), simulate)
}

async fn simulate(
    nemesis: &mut Nemesis,
    shape: &Shape,
    seed: u64,
    mut random: Random,
) -> Result<String, String> {
    start_cluster(nemesis, shape, seed, &mut random).await?;
    let policy = POLICIES[(seed % 7) as usize];
    let quotas = format!("3={QUOTA_BYTES},4={QUOTA_BYTES}");
    let first = format!("CONFIG SET maxmemory-policy {policy} database-maxmemory-policy 4=noeviction");
    call(&nemesis.directory, 0, format!("{first} database-maxmemory {quotas}")).await?;
    let end = Instant::now() + 2 * CALM + RANDOM_FAULTS;
    let writers = LOADS.map(|load| tokio::spawn(write(nemesis.directory.clone(), load, random.fork(), end)));
    sleep(CALM).await;
    let policies = "1=noeviction,2=volatile-lru,4=noeviction";
    let protect = format!("CONFIG SET maxmemory {LIMIT_BYTES} database-maxmemory-policy {policies}");
    call(&nemesis.directory, 0, protect).await?;
    sleep(CALM).await;
    nemesis.rage(end, true).await;
    nemesis.make_peace().await;
    // The nemesis restarts a server that fails late.
    nemesis.rage(Instant::now() + 4 * CALM, false).await;
    let mut protected = 0;
    for (load, writer) in LOADS.into_iter().zip(writers) {
        let written = writer.await.map_err(|error| error.to_string())??;
        if load.is_protected {
            protected += written.len();
            invariant_no_protected_key_is_evicted(&nemesis.directory, load, &written).await?;
        }
    }
    invariant_the_limits_hold(&nemesis.directory)?;
    Ok(format!("{protected} protected keys"))
}

/// Returns the keys whose writes were acknowledged.
async fn write(
    directory: Directory,
    load: Load,
    mut random: Random,
    end: Instant,
) -> Result<BTreeSet<u64>, String> {
    let mut written = BTreeSet::new();
    let mut connection = None;
    let mut was_full = false;
    while Instant::now() < end {
        sleep(random.between(Duration::ZERO, Duration::from_millis(30))).await;
        let Some(open) = &mut connection else {
            connection = select(&directory, 1 + random.below(SERVERS), load.db).await;
            continue;
        };
        let keys = [(); 4].map(|()| random.below(load.keys));
        let lines = keys.map(|key| format!("SET key{key} {} {}", "x".repeat(80), load.options));
        let Ok(replies) = exchange(open, &lines).await else {
            connection = None;
            continue;
        };
        for (key, reply) in keys.into_iter().zip(replies) {
            match reply.error() {
                None => _ = written.insert(key),
                Some(error)
                    if load.db == STORE_WITH_QUOTA.db && error.as_bytes() == Error::OVER_QUOTA.text() =>
                {
                    was_full = true;
                }
                Some(error) if error.starts_with("OOM") => {
                    return Err(format!("a write makes room: database {} got {error}", load.db));
                }
                Some(_) => {}
            }
        }
    }
    if load.db == STORE_WITH_QUOTA.db && !was_full {
        return Err("a protected database is rejected at its quota".to_owned());
    }
    Ok(written)
}

async fn invariant_no_protected_key_is_evicted(
    directory: &Directory,
    load: Load,
    written: &BTreeSet<u64>,
) -> Result<(), String> {
    let keys = Vec::from_iter(written.iter().map(|key| format!("key{key}")));
    let left = call(directory, load.db, format!("EXISTS {}", keys.join(" "))).await?;
    // A later write may have replaced an evicted key.
    let evicted: u64 = usage(directory).iter().filter(|it| it.db == load.db).map(|it| it.evicted_keys).sum();
    if left.integer() != i64::try_from(keys.len()).ok() || evicted > 0 {
        let db = load.db;
        return Err(format!(
            "no protected key is evicted: database {db} has {left} of {} keys, after {evicted} evictions",
            keys.len()
        ));
    }
    Ok(())
}

fn invariant_the_limits_hold(directory: &Directory) -> Result<(), String> {
    let usage = usage(directory);
    if let Some(cache) = usage.iter().find(|it| it.db == CACHE_WITH_QUOTA.db && it.bytes > QUOTA_BYTES) {
        return Err(format!("a cache stays within its quota: {cache:?}"));
    }
    match shards(directory).iter().map(kvorum_node::Shard::used_bytes).max() {
        Some(bytes) if (LIMIT_BYTES / 2..=LIMIT_BYTES).contains(&bytes) => Ok(()),
        bytes => Err(format!("the caches fill the shards up to maxmemory: {bytes:?} bytes")),
    }
}

/// The databases of all running replicas.
fn usage(directory: &Directory) -> Vec<kvorum_keyspace::DatabaseUsage> {
    shards(directory).iter().flat_map(|shard| shard.with_keyspace(|it| it.database_usage())).collect()
}

fn shards(directory: &Directory) -> Vec<kvorum_node::Shard> {
    (1..=SERVERS).filter_map(|server| directory.get(server)).flat_map(|it| it.node.shards_here()).collect()
}

async fn select(directory: &Directory, machine: u64, db: u16) -> Option<Connection> {
    let mut connection = connect(directory, machine)?;
    let replies = exchange(&mut connection, &[format!("SELECT {db}")]).await.ok()?;
    (replies[0] == Value::ok()).then_some(connection)
}

/// Runs a command while no fault is active.
async fn call(directory: &Directory, db: u16, line: String) -> Result<Value, String> {
    let mut connection = select(directory, 1, db).await.ok_or("server 1 serves")?;
    match exchange(&mut connection, std::slice::from_ref(&line)).await {
        Ok(mut replies) if replies[0].error().is_none() => Ok(replies.remove(0)),
        other => Err(format!("{line:.80}: {other:?}")),
    }
}
