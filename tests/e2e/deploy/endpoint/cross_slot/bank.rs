//! Transfers between accounts on all shards, while other clients add up the balances.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use anyhow::{Context, Result, ensure};
use kvorum_keyspace::SplitMix64;
use kvorum_testkit::{Connection, wait};
use tokio::task::JoinSet;

use super::enabled;

const ACCOUNTS: [&str; 6] = ["a", "b", "c", "d", "f", "g"];

#[derive(Default)]
struct Progress {
    transfers: AtomicU64,
    audits: AtomicU64,
    is_over: AtomicBool,
}

/// Each transfer also increments a counter of its client, which shows that it has run exactly once.
async fn transfer(addr: String, seed: u64, progress: Arc<Progress>) -> Result<()> {
    let client = &mut Connection::open(&addr).await?;
    let mut random = SplitMix64::new(seed);
    let mut count = 0;
    while !progress.is_over.load(Ordering::Relaxed) {
        let [from, to] = [(); 2].map(|()| ACCOUNTS[random.draw() as usize % ACCOUNTS.len()]);
        let counter = format!("{{{from}}}count");
        let commands = match random.draw() % 2 {
            0 => format!("MULTI; DECR {from}; INCR {to}; HINCRBY {counter} {seed} 1; EXEC"),
            _ => format!(
                "EVAL redis.call('decr',KEYS[1])redis.call('incr',ARGV[1])\
                 return(redis.call('hincrby',KEYS[2],ARGV[2],1)) 2 {from} {counter} {to} {seed}"
            ),
        };
        client.expect(&format!("{commands} => (integer)")).await?;
        count += 1;
        progress.transfers.fetch_add(1, Ordering::Relaxed);
    }
    let mut counted = 0;
    for account in ACCOUNTS {
        let reply = client.run(&format!("HINCRBY {{{account}}}count {seed} 0")).await?;
        counted += reply.integer().context("a count")?;
    }
    ensure!(counted == count, "{counted} of {count} transfers have run");
    Ok(())
}

async fn audit(addr: String, progress: Arc<Progress>) -> Result<()> {
    let client = &mut Connection::open(&addr).await?;
    while !progress.is_over.load(Ordering::Relaxed) {
        let reply = client.run(&format!("MGET {}", ACCOUNTS.join(" "))).await?;
        let balances = reply.items().with_context(|| reply.to_string())?;
        let total: i64 = balances.iter().filter_map(|balance| balance.text()?.parse::<i64>().ok()).sum();
        ensure!(total == 0, "{reply}");
        progress.audits.fetch_add(1, Ordering::Relaxed);
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_total_holds_through_a_migration_and_the_death_of_the_coordinator() -> Result<()> {
    let (mut cluster, proxy) = enabled(3).await?;
    proxy.connect().await?.expect("MSETNX a 0 c 0; WAIT 2 0 => (integer) 2").await?;
    cluster.transfer(0, 3).await?;
    cluster.transfer(1, 3).await?;
    let progress = Arc::new(Progress::default());
    let mut clients = JoinSet::new();
    for (seed, addr) in (0..).zip([cluster.leader_port(1), cluster.leader_port(2), proxy.addr()]) {
        clients.spawn(transfer(addr.clone(), seed, Arc::clone(&progress)));
        clients.spawn(audit(addr, Arc::clone(&progress)));
    }
    for step in ["migrate", "kill", "end"] {
        let counts = || [&progress.transfers, &progress.audits].map(|count| count.load(Ordering::Relaxed));
        let before = counts();
        wait::until("the clients make progress", async || {
            let now = counts();
            if let Some(ended) = clients.try_join_next() {
                panic!("before {step}: {ended:?}");
            }
            ensure!(now[0] >= before[0] + 20 && now[1] >= before[1] + 20, "{now:?}");
            Ok(())
        })
        .await?;
        match step {
            "migrate" => cluster.migrate_key("d", 1).await?,
            "kill" => cluster.kill(3)?,
            _ => progress.is_over.store(true, Ordering::Relaxed),
        }
    }
    clients.join_all().await.into_iter().collect()
}
