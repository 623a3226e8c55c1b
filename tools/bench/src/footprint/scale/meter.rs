//! Measures one operation at a time, while a client checks that no write is lost or doubled.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Result, bail, ensure};
use kvorum_platform::cpu::children_usage;
use kvorum_testkit::Connection;
use kvorum_testkit::os::process::cpu_time;
use tokio::task::JoinHandle;
use tokio::time::sleep;

/// A key on each of three shards.
pub(super) const COUNTERS: [&str; 3] = ["{b}", "{c}", "{a}"];
const WRITE_INTERVAL: Duration = Duration::from_millis(20);

/// Servers are at rest when they have used at most this share of a CPU for this long.
const RESTING_SHARE: f64 = 0.25;
const RESTING_TIME: Duration = Duration::from_millis(700);

/// What an operation has taken, in seconds.
#[derive(Clone, Copy, Debug)]
pub(super) struct Cost {
    /// Of all servers and commands, with the background work that it has caused, and without that of the checking client.
    pub(super) cpu_s: f64,
    pub(super) wall_s: f64,
    pub(super) slowest_write_s: f64,
}

impl Cost {
    /// The cost of one of several equal operations.
    pub(super) fn each_of(self, count: u32) -> Cost {
        Cost { cpu_s: self.cpu_s / f64::from(count), wall_s: self.wall_s / f64::from(count), ..self }
    }
}

pub(super) struct Meter {
    checker: JoinHandle<Result<()>>,
    slowest_us: Arc<AtomicU64>,
    /// The share of a CPU that the servers use for the checking client.
    idle_share: f64,
}

/// The beginning of an operation.
pub(super) struct Started {
    at: Instant,
    servers: BTreeMap<u32, Duration>,
    commands: Duration,
}

impl Meter {
    /// Starts the checking client at `addr`. The servers have these process IDs.
    pub(super) async fn start(addr: &str, pids: &[u32]) -> Result<Meter> {
        let slowest_us = Arc::default();
        let checker = tokio::spawn(check(Connection::open(addr).await?, Arc::clone(&slowest_us)));
        await_rest(pids).await?;
        Ok(Meter { checker, slowest_us, idle_share: await_rest(pids).await? })
    }

    pub(super) fn begin(&self, pids: &[u32]) -> Result<Started> {
        self.slowest_us.store(0, Ordering::Relaxed);
        Ok(Started { at: Instant::now(), servers: times(pids)?, commands: children_usage().total() })
    }

    /// Ends an operation. A server that has started meanwhile counts with all its time.
    pub(super) async fn end(&mut self, started: Started, pids: &[u32]) -> Result<Cost> {
        let wall_s = started.at.elapsed().as_secs_f64();
        await_rest(pids).await?;
        if self.checker.is_finished() {
            bail!("the checking client has failed: {:?}", (&mut self.checker).await?);
        }
        let cpu = used_since(&started.servers, pids)? + (children_usage().total() - started.commands);
        Ok(Cost {
            cpu_s: cpu.as_secs_f64() - self.idle_share * started.at.elapsed().as_secs_f64(),
            wall_s,
            slowest_write_s: self.slowest_us.load(Ordering::Relaxed) as f64 / 1e6,
        })
    }
}

impl Drop for Meter {
    fn drop(&mut self) {
        self.checker.abort();
    }
}

/// Returns only when a reply is wrong.
async fn check(mut connection: Connection, slowest_us: Arc<AtomicU64>) -> Result<()> {
    for expected in 1_i64.. {
        for counter in COUNTERS {
            let began = Instant::now();
            let reply = connection.call(&["INCR", counter]).await?;
            slowest_us.fetch_max(began.elapsed().as_micros() as u64, Ordering::Relaxed);
            ensure!(
                reply.integer() == Some(expected),
                "INCR {counter} returned {reply} instead of {expected}"
            );
            sleep(WRITE_INTERVAL).await;
        }
    }
    Ok(())
}

/// Returns the share of a CPU that the servers use at rest.
pub(super) async fn await_rest(pids: &[u32]) -> Result<f64> {
    loop {
        let before = times(pids)?;
        sleep(RESTING_TIME).await;
        let share = used_since(&before, pids)?.div_duration_f64(RESTING_TIME);
        if share <= RESTING_SHARE {
            return Ok(share);
        }
    }
}

fn times(pids: &[u32]) -> Result<BTreeMap<u32, Duration>> {
    pids.iter().map(|pid| Ok((*pid, cpu_time(*pid)?))).collect()
}

fn used_since(before: &BTreeMap<u32, Duration>, pids: &[u32]) -> Result<Duration> {
    let used = times(pids)?
        .into_iter()
        .map(|(pid, now)| now.saturating_sub(before.get(&pid).copied().unwrap_or_default()));
    Ok(used.sum())
}
