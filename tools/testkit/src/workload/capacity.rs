//! Measures how many keys a server holds under a cgroup memory limit, while clients keep changing them.
//!
//! A run fails if any write is rejected, or if a server is killed.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;

use super::dataset::{Dataset, data_limit, renew};
use crate::client::connection::words;
use crate::cluster::{info_fields, succeed};
use crate::fault::memory::MemoryGroup;
use crate::loadgen::histogram::Histogram;
use crate::os::process::peak_resident_bytes;
use crate::random::Random;
use crate::redis::oracle::Redis;
use crate::{Cluster, Connection, wait};

/// The payload that one pipeline stores.
const PIPELINE_BYTES: u64 = 200_000;
/// The time in which a catch-up and a backup must finish under load.
const RECOVERY: Duration = Duration::from_secs(900);

/// The results of a run.
#[derive(Debug)]
pub struct Capacity {
    /// The number of keys at the end.
    pub keys: u64,
    /// The highest resident memory of any server.
    pub peak_bytes: u64,
    /// The latency of the pipelines that a full server got.
    pub latency: Histogram,
}

/// Runs the load on Redis or Valkey, with `maxmemory` at three quarters of the cgroup's `memory`.
///
/// # Errors
/// When a write fails, or the cgroup cannot be created.
pub async fn of_peer(peer: Redis, dataset: Dataset, memory: u64) -> Result<Capacity> {
    let group = MemoryGroup::make(&format!("kvorum-test-peer-{}", peer.pid()), memory)?;
    // The process must end before its cgroup is removed.
    let member = peer;
    group.add(member.pid())?;
    let mut load = Load::connect(&member.addr(), dataset).await?;
    load.send(&[words(&format!("CONFIG SET maxmemory {} maxmemory-policy volatile-lru", memory / 4 * 3))])
        .await?;
    while load.info("stats", "evicted_keys").await? == 0 {
        load.add().await?;
    }
    load.churn(load.stored, Keys::Growing).await?;
    load.finish(&[member.pid()]).await
}

/// Runs the load on an empty standalone cluster whose [shape](crate::Shape::memory) limits its memory.
///
/// The servers are filled to 98 % without eviction, and their keys are rewritten. Then `volatile-lru` makes
/// room for new keys. Each phase starts a snapshot. In the last one, a backup is taken and a follower that
/// was down catches up.
///
/// # Errors
/// When a write fails, a server ends, or the catch-up or the backup fails.
pub async fn of_cluster(cluster: &mut Cluster, dataset: Dataset) -> Result<Capacity> {
    let outcome = run_phases(cluster, dataset).await;
    if let Some((server, status)) = cluster.ended_by_themselves().first() {
        cluster.print_logs();
        bail!("server {server} ended with {status}");
    }
    outcome.inspect_err(|_| cluster.print_logs())
}

async fn run_phases(cluster: &mut Cluster, dataset: Dataset) -> Result<Capacity> {
    let leader = cluster.server_of(&cluster.leader(0).await?);
    let follower = cluster.numbers().find(|server| *server != leader);
    let limit = data_limit(cluster).await?;
    let mut load = Load::connect(&cluster.addr(leader, 0), dataset).await?;
    while load.info("memory", "used_memory_dataset").await? < limit / 100 * 98 {
        load.add().await.context("filling without eviction")?;
    }
    let half = load.stored / 2;
    load.start_snapshot().await?;
    load.churn(half, Keys::Fixed).await.context("rewriting without eviction")?;

    if let Some(follower) = follower {
        ensure!(cluster.ended_by_themselves().is_empty(), "a server was killed without eviction");
        cluster.kill(follower)?;
    }
    load.send(&[words("CONFIG SET maxmemory-policy volatile-lru")]).await?;
    load.start_snapshot().await?;
    load.churn(half, Keys::Growing).await.context("writing with eviction")?;
    // The follower can then catch up only from a snapshot.
    load.connection.call_within(RECOVERY, &["SAVE"]).await?;

    if let Some(follower) = follower {
        cluster.spawn(follower)?;
    }
    let missed = load.info("replication", "master_repl_offset").await?;
    let mut backup = cluster.kvorum(&["backup", "--server", &cluster.peer_addr(leader), "--to"]);
    backup.arg(cluster.dir().join("backups"));
    let backup = tokio::task::spawn_blocking(move || succeed(&mut backup));
    let began = Instant::now();
    load.start_snapshot().await?;
    while !backup.is_finished() || applied(cluster, follower.unwrap_or(leader)).await.unwrap_or(0) < missed {
        ensure!(began.elapsed() < RECOVERY, "the catch-up or the backup does not finish under load");
        ensure!(cluster.ended_by_themselves().is_empty(), "a server was killed during the catch-up");
        load.churn(half / 50, Keys::Growing).await.context("writing during a catch-up and a backup")?;
    }
    backup.await??;
    // The follower's backlog grows with the data, so it can take longer than an ordinary wait allows.
    let written = load.info("replication", "master_repl_offset").await?;
    while applied(cluster, follower.unwrap_or(leader)).await.unwrap_or(0) < written {
        ensure!(began.elapsed() < 2 * RECOVERY, "the follower does not apply its backlog");
        ensure!(cluster.ended_by_themselves().is_empty(), "a server was killed during the catch-up");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    cluster.caught_up().await?;
    load.finish(&cluster.numbers().filter_map(|server| cluster.pid(server)).collect::<Vec<_>>()).await
}

async fn applied(cluster: &Cluster, server: u16) -> Result<u64> {
    let mut connection = cluster.connect(server, 0).await?;
    let reply = connection.call_within(Duration::from_millis(100), &["INFO", "replication"]).await?;
    Ok(info_fields(&reply).get("master_repl_offset").context("no offset")?.parse()?)
}

/// Whether churn adds keys.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Keys {
    Fixed,
    Growing,
}

struct Load {
    connection: Connection,
    dataset: Dataset,
    random: Random,
    /// The number of keys created so far.
    stored: u64,
    latency: Histogram,
}

impl Load {
    async fn connect(addr: &str, dataset: Dataset) -> Result<Load> {
        let connection = Connection::open(addr).await?;
        Ok(Load { connection, dataset, random: Random::new(1), stored: 0, latency: Histogram::default() })
    }

    fn pipeline_keys(&self) -> u64 {
        PIPELINE_BYTES / self.dataset.payload_bytes()
    }

    fn store_new(&mut self) -> Vec<Vec<Bytes>> {
        self.stored += 1;
        self.dataset.store(self.stored - 1, &mut self.random)
    }

    /// Stores one pipeline of new keys.
    async fn add(&mut self) -> Result<()> {
        let commands: Vec<_> = (0..self.pipeline_keys()).flat_map(|_| self.store_new()).collect();
        self.send(&commands).await
    }

    /// Writes this many random keys, and renews as many TTLs.
    async fn churn(&mut self, writes: u64, keys: Keys) -> Result<()> {
        for _ in 0..writes.div_ceil(self.pipeline_keys()) {
            let mut commands = Vec::new();
            for _ in 0..self.pipeline_keys() {
                commands.push(renew(self.random.below(self.stored)));
                if keys == Keys::Growing && self.random.chance(50) {
                    commands.extend(self.store_new());
                } else {
                    commands.extend(self.dataset.store(self.random.below(self.stored), &mut self.random));
                }
            }
            let began = Instant::now();
            self.send(&commands).await?;
            self.latency.record(began.elapsed().as_nanos() as u64, 1);
        }
        Ok(())
    }

    async fn send(&mut self, commands: &[Vec<Bytes>]) -> Result<()> {
        let replies = self.connection.pipeline_within(wait::TIMEOUT, commands).await?;
        match replies.iter().find_map(|reply| reply.error()) {
            Some(error) => bail!("after {} keys: {error}", self.stored),
            None => Ok(()),
        }
    }

    async fn start_snapshot(&mut self) -> Result<()> {
        let reply = self.connection.call_within(wait::TIMEOUT, &["BGSAVE"]).await?;
        ensure!(reply.error().is_none_or(|error| error.contains("in progress")), "{reply}");
        Ok(())
    }

    async fn info(&mut self, section: &str, field: &str) -> Result<u64> {
        let fields = info_fields(&self.connection.call_within(wait::TIMEOUT, &["INFO", section]).await?);
        Ok(fields.get(field).with_context(|| format!("INFO lacks {field}"))?.parse()?)
    }

    async fn finish(mut self, pids: &[u32]) -> Result<Capacity> {
        let keys = self.connection.call(&["DBSIZE"]).await?.integer().context("DBSIZE failed")?;
        let mut peak_bytes = 0;
        for &pid in pids {
            peak_bytes = peak_bytes.max(peak_resident_bytes(pid)?);
        }
        Ok(Capacity { keys: keys.try_into()?, peak_bytes, latency: self.latency })
    }
}
