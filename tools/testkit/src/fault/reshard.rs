//! Moves slots between the shards of a cluster, one range after the other, by CLUSTER MIGRATESLOTS.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use tokio::task::JoinHandle;

use crate::client::connection::Connection;
use crate::client::{cluster_slots, migrate_slots};
use crate::random::Random;

/// Time for one reply.
const ANSWER: Duration = Duration::from_secs(2);
/// Time for one move without a fault.
const MOVE: Duration = Duration::from_secs(10);
const PAUSE: Duration = Duration::from_millis(50);

/// Moves slots until it is dropped.
#[derive(Debug)]
pub struct Resharder {
    task: JoinHandle<()>,
    migrations: Arc<AtomicU64>,
}

impl Resharder {
    /// Returns when the first move has finished.
    ///
    /// # Errors
    /// When the first move fails.
    pub async fn start(addrs: Vec<String>, mut random: Random) -> Result<Resharder> {
        move_slots(&addrs, &mut random).await?;
        let migrations = Arc::new(AtomicU64::new(0));
        let finished = Arc::clone(&migrations);
        let task = tokio::spawn(async move {
            loop {
                // Other faults make requests fail.
                if move_slots(&addrs, &mut random).await.is_ok() {
                    finished.fetch_add(1, Ordering::Relaxed);
                }
                tokio::time::sleep(PAUSE).await;
            }
        });
        Ok(Resharder { task, migrations })
    }

    /// The migrations that were seen to finish since [`Resharder::start`] returned.
    pub fn migrations(&self) -> u64 {
        self.migrations.load(Ordering::Relaxed)
    }
}

impl Drop for Resharder {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// Gives half of the longest range to another shard, and waits until its former leader says so.
async fn move_slots(addrs: &[String], random: &mut Random) -> Result<()> {
    let ranges = async |addr: &str| -> Result<_> {
        Ok(tokio::time::timeout(ANSWER, async { cluster_slots(&mut Connection::open(addr).await?).await })
            .await??)
    };
    let before = ranges(&addrs[random.below(addrs.len() as u64) as usize]).await?;
    let source =
        before.iter().max_by_key(|range| range.last - range.first).context("no shard has a leader")?;
    let others: Vec<_> = before.iter().filter(|range| range.leader != source.leader).collect();
    ensure!(!others.is_empty(), "there is no other shard");
    let target = &others[random.below(others.len() as u64) as usize].leader;
    let middle = source.first.midpoint(source.last);
    let (first, last) = if random.chance(50) { (source.first, middle) } else { (middle, source.last) };
    migrate_slots(&source.leader, target, (first, last)).await?;
    let deadline = Instant::now() + MOVE;
    loop {
        let now = ranges(&source.leader).await?;
        let owner = now.iter().find(|range| (range.first..=range.last).contains(&first));
        if owner.is_some_and(|owner| owner.leader == *target || owner.followers.contains(target)) {
            return Ok(());
        }
        ensure!(Instant::now() < deadline, "the slots {first} to {last} have not moved");
        tokio::time::sleep(PAUSE).await;
    }
}
