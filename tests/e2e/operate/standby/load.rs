//! Writers whose transactions span three shards, or run in a pinned database.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use kvorum_testkit::client::connection::words;
use kvorum_testkit::{Cluster, Connection, wait};
use tokio::task::JoinSet;

use super::say;
use crate::suite::recover::point_in_time::now_ms;

/// The database of each writer.
const DATABASES: [u16; 4] = [0, 0, 1, 2];
/// The hash tag of each account, and its share of a transfer.
const ACCOUNTS: [(&str, i64); 3] = [("a", -3), ("b", 1), ("c", 2)];
const PAUSE: Duration = Duration::from_millis(20);

/// When each write of each writer was acknowledged.
type Times = [Vec<u64>; DATABASES.len()];

pub(super) struct Load {
    round: u64,
    times: Arc<Mutex<Times>>,
    stop: Arc<AtomicBool>,
    writers: JoinSet<()>,
}

pub(super) struct Written {
    round: u64,
    times: Times,
}

/// Each write sets a bit of its own beside each account, so it can be retried, and no later write hides its loss.
async fn transfer(client: &mut Connection, db: u16, log: &str, bit: usize) -> Result<()> {
    let mut lines = vec![format!("SELECT {db}"), "MULTI".to_owned()];
    for (tag, amount) in ACCOUNTS {
        lines.extend([format!("INCRBY {{{tag}}} {amount}"), format!("SETBIT {{{tag}}}{log} {bit} 1")]);
    }
    lines.push("EXEC".to_owned());
    let requests = Vec::from_iter(lines.iter().map(|line| words(line)));
    ensure!(client.call(&requests[0]).await?.error().is_none());
    let replies = client.pipeline_within(Duration::from_secs(5), &requests[1..]).await?;
    let results = replies.last().and_then(|reply| reply.items()).context("no results")?;
    ensure!(results.iter().all(|result| result.integer().is_some()));
    Ok(())
}

impl Load {
    /// Writers try the addresses in turn. Each round has its own keys, apart from the accounts.
    pub(super) fn start(addresses: Vec<String>, round: u64) -> Load {
        let mut load = Load { round, times: Arc::default(), stop: Arc::default(), writers: JoinSet::new() };
        for (writer, db) in DATABASES.into_iter().enumerate() {
            let (times, stop, addresses) =
                (Arc::clone(&load.times), Arc::clone(&load.stop), addresses.clone());
            load.writers.spawn(async move {
                let log = format!("{round}:{writer}");
                let runs = || !stop.load(Ordering::Relaxed);
                let mut bit = 0;
                for address in addresses.iter().cycle().skip(writer).take_while(|_| runs()) {
                    if let Ok(mut client) = Connection::open(address).await {
                        while runs() && transfer(&mut client, db, &log, bit).await.is_ok() {
                            times.lock().expect("no panic")[writer].push(now_ms());
                            bit += 1;
                            tokio::time::sleep(PAUSE).await;
                        }
                    }
                    tokio::time::sleep(5 * PAUSE).await;
                }
            });
        }
        load
    }

    /// Waits until each writer has had further writes acknowledged.
    pub(super) async fn progresses(&self) -> Result<()> {
        let counts = || self.times.lock().expect("no panic").each_ref().map(Vec::len);
        let before = counts();
        wait::until("all writers progress", async || {
            ensure!(counts().iter().zip(before).all(|(now, before)| *now > before + 2), "{:?}", counts());
            Ok(())
        })
        .await
    }

    pub(super) async fn stop(mut self) -> Result<Written> {
        self.stop.store(true, Ordering::Relaxed);
        while self.writers.join_next().await.transpose()?.is_some() {}
        Ok(Written { round: self.round, times: self.times.lock().expect("no panic").clone() })
    }
}

impl Written {
    /// Checks that a site has a prefix of each writer's transactions, each of them whole, that the prefix includes all
    /// that were acknowledged before `until_ms`, and that no lock is left.
    pub(super) async fn check(&self, site: &Cluster, until_ms: u64) -> Result<()> {
        for (writer, db) in DATABASES.into_iter().enumerate() {
            let number = async |line: String| {
                let reply = say(site, &format!("SELECT {db}; {line}")).await?;
                reply.trim_start_matches("(integer) ").parse::<isize>().context(reply)
            };
            let mut total = 0;
            let mut counts = Vec::new();
            for (tag, _) in ACCOUNTS {
                total += number(format!("INCRBY {{{tag}}} 0")).await?;
                let log = format!("{{{tag}}}{}:{writer}", self.round);
                counts.extend([
                    number(format!("BITCOUNT {log}")).await?,
                    number(format!("BITPOS {log} 0")).await?,
                ]);
            }
            let times = &self.times[writer];
            let needed = times.partition_point(|at_ms| *at_ms < until_ms).cast_signed();
            ensure!(total == 0, "the accounts of database {db} have a total of {total}");
            ensure!(
                counts.iter().all(|count| *count == counts[0])
                    && (needed..=times.len().cast_signed() + 1).contains(&counts[0]),
                "writer {writer} has {counts:?} writes; {needed} of {} were acknowledged in time",
                times.len()
            );
            transfer(&mut site.connect_endpoint(1).await?, db, "check", 0).await?;
        }
        Ok(())
    }
}
