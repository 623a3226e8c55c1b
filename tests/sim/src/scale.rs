//! The idle work of clusters of growing size. Each has as many shards as servers, with three replicas each.

use crate::nemesis::Restless;
use crate::run::{Shape, World, runtime};
use crate::steady::leaders;
use crate::trace::Trace;
use anyhow::{Result, ensure};
use kvorum_cluster::Durability;
use kvorum_node::ReadMode;
use kvorum_raft::NetworkFaults;
use kvorum_testkit::os::process::cpu_time;
use kvorum_testkit::random::Random;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// Leaders have settled when they are the same after this time. The measurement takes as long.
const SPAN: Duration = Duration::from_secs(2);
/// Number of spans within which they must settle.
const SPANS: usize = 15;

/// The work of one idle server in one second.
pub(crate) struct Idle {
    /// Heartbeats, announcements and replies that it sends.
    pub(crate) messages: u64,
    pub(crate) bytes: u64,
    /// Real processor time, without that of sockets and TLS.
    pub(crate) processor: Duration,
}

/// Measures a cluster of so many servers.
pub(crate) fn run(servers: u16) -> Result<Idle> {
    runtime().block_on(measure(servers))
}

async fn measure(servers: u16) -> Result<Idle> {
    let shape = Shape {
        servers: servers.into(),
        shards: servers,
        durability: Durability::QuorumFsync,
        restless: Restless::Not,
        read_mode: ReadMode::Lease,
        long_promises: false,
        databases: 1,
        weather: NetworkFaults::default(),
    };
    let world = World::begin(1, shape, &Trace::new(Instant::now(), false), &mut Random::new(1)).await;
    world.town.closing.store(true, Ordering::Relaxed);
    world.sampler.abort();
    let mut settled = false;
    for _ in 0..SPANS {
        let (before, traffic) = (leaders(&world), world.nemesis.network.traffic());
        let processor = cpu_time(std::process::id())?;
        sleep(SPAN).await;
        ensure!(world.judge.violation().is_none(), "{:?}", world.judge.violation());
        let is_calm = before.len() == usize::from(servers) && before == leaders(&world);
        if settled && is_calm {
            let (messages, bytes) = world.nemesis.network.traffic();
            let share = u32::from(servers) * u32::try_from(SPAN.as_secs())?;
            return Ok(Idle {
                messages: (messages - traffic.0) / u64::from(share),
                bytes: (bytes - traffic.1) / u64::from(share),
                processor: cpu_time(std::process::id())?.saturating_sub(processor) / share,
            });
        }
        settled = is_calm;
    }
    anyhow::bail!("the leaders of {servers} servers do not settle: {:?}", leaders(&world))
}
