//! Keeps the servers of a life-cycle test nearly full of sessions, and keeps changing these.

use std::ops::Range;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use kvorum_testkit::client::{Outcome, slots::slot_of};
use kvorum_testkit::cluster::info_fields;
use kvorum_testkit::random::Random;
use kvorum_testkit::workload::dataset::{self, Dataset};
use kvorum_testkit::{Client, Cluster, Connection, Value, wait};
use tokio::task::JoinSet;

use super::Violation;

/// The part of a server's data limit that is filled. Above 90 %, a server takes no further replica.
const FULL_PERCENT: u64 = 87;
/// The keys that are stored between two measurements.
const STEP: u64 = 256;
const WRITERS: u64 = 8;
const PACE: Duration = Duration::from_millis(50);

pub(super) struct SessionLoad {
    keys: u64,
    /// A writer ends only when it finds a violation.
    writers: JoinSet<Violation>,
}

impl SessionLoad {
    /// Fills a new cluster, in which every server has every shard, and starts the writers.
    pub(super) async fn start(
        cluster: &Cluster,
        client: impl Fn() -> Client,
        mut random: Random,
    ) -> Result<Self> {
        let limit = dataset::data_limit(cluster).await?;
        let mut keys = 0;
        while used_bytes(cluster).await? < limit / 100 * FULL_PERCENT {
            wait::until("sessions are stored", async || store(cluster, keys..keys + STEP).await).await?;
            keys += STEP;
        }
        println!("{keys} sessions fill {FULL_PERCENT} % of {} MiB\n", limit >> 20);
        let writers = (0..WRITERS).map(|_| churn(client(), keys, random.fork())).collect();
        Ok(SessionLoad { keys, writers })
    }

    /// Fails if a writer has found a violation.
    pub(super) fn check(&mut self) -> Result<()> {
        match self.writers.try_join_next() {
            Some(violation) => Err(violation?.into()),
            None => Ok(()),
        }
    }

    /// Checks that every session still exists.
    pub(super) async fn finish(mut self, mut client: Client) -> Result<()> {
        self.check()?;
        for n in 0..self.keys {
            let exists = async || match client.call(&["EXISTS", &dataset::key(n)]).await {
                Outcome::Ok(Value::Integer(count)) => Ok(count == 1),
                other => anyhow::bail!("{other}"),
            };
            ensure!(wait::until("a session can be read", exists).await?, lost(n));
        }
        Ok(())
    }
}

async fn used_bytes(cluster: &Cluster) -> Result<u64> {
    let mut bytes = 0;
    for shard in 0..cluster.shape().shards {
        let info = info_fields(&cluster.connect(1, shard).await?.call(&["INFO", "memory"]).await?);
        bytes += info.get("used_memory_dataset").context("INFO has no data size")?.parse::<u64>()?;
    }
    Ok(bytes)
}

/// Sends one pipeline to each leader.
async fn store(cluster: &Cluster, keys: Range<u64>) -> Result<()> {
    let mut random = Random::new(keys.start);
    for range in cluster.ranges().await? {
        let is_in_range =
            |n: &u64| (range.first..=range.last).contains(&slot_of(dataset::key(*n).as_bytes()));
        let commands: Vec<_> =
            keys.clone().filter(is_in_range).flat_map(|n| Dataset::Sessions.store(n, &mut random)).collect();
        for reply in Connection::open(&range.leader).await?.pipeline(&commands).await? {
            ensure!(reply.integer().is_some(), "{reply}");
        }
    }
    Ok(())
}

async fn churn(mut client: Client, keys: u64, mut random: Random) -> Violation {
    loop {
        tokio::time::sleep(PACE).await;
        let n = random.below(keys);
        for command in Dataset::Sessions.store(n, &mut random) {
            match client.call(&command).await {
                // HSET has created all three fields.
                Outcome::Ok(Value::Integer(3)) => return lost(n),
                outcome if outcome.to_string().contains("OOM") => {
                    let invariant = "no write is rejected below the memory limit";
                    return Violation { invariant, evidence: outcome.to_string() };
                }
                _ => {}
            }
        }
    }
}

fn lost(n: u64) -> Violation {
    Violation {
        invariant: "no acknowledged write is lost",
        evidence: format!("{} is missing", dataset::key(n)),
    }
}
