//! Clients of real endpoints, while leaders fail, links break and slots migrate.
//!
//! First, each aimed fault strikes while batches are in doubt. These faults spare the *home* server, whose
//! clients must see no error. With an even seed, the usual random faults follow. Throughout, no write may
//! run twice, every reply must be true, and the order of commands must hold.

pub(crate) mod cross_slot;
mod faults;
mod history;
pub(crate) mod messages;
pub(crate) mod protection;
pub(crate) mod proxies;
pub(crate) mod stalls;
mod wires;
mod workload;

pub(crate) use wires::Wires;

use crate::nemesis::{Nemesis, Restless};
use crate::run::{Report, Shape, assemble, found, runtime};
use crate::trace::Trace;
use kvorum_cluster::Durability;
use kvorum_keyspace::DATABASES;
use kvorum_node::ReadMode;
use kvorum_raft::NetworkFaults;
use kvorum_testkit::random::Random;
use std::time::Duration;
use tokio::time::{Instant, sleep};
use workload::Workload;

const SERVERS: u64 = 3;
const HOME: u64 = 1;
const RANDOM_FAULTS: Duration = Duration::from_secs(6);

/// Runs one seed on its own runtime.
pub(crate) fn run(seed: u64, keep_trace: bool, pins_databases: bool) -> Report {
    run_on(seed, keep_trace, (SERVERS, if pins_databases { DATABASES } else { 1 }), simulate)
}

/// Assembles the machines of a cluster with two shards. `simulate` starts them, and returns a summary or a violation.
fn run_on(
    seed: u64,
    keep_trace: bool,
    (servers, databases): (u64, u16),
    simulate: impl AsyncFnOnce(&mut Nemesis, &Shape, u64, Random) -> Result<String, String>,
) -> Report {
    runtime().block_on(async {
        let trace = Trace::new(Instant::now(), keep_trace);
        let mut random = Random::new(seed);
        let longest = Duration::from_micros(500 + random.below(2000));
        let shape = Shape {
            servers,
            shards: 2,
            durability: Durability::QuorumFsync,
            restless: Restless::Not,
            read_mode: if random.chance(10) { ReadMode::Quorum } else { ReadMode::Lease },
            long_promises: false,
            databases,
            weather: NetworkFaults { shortest: longest / 10, longest, ..NetworkFaults::default() },
        };
        let (mut nemesis, _) = assemble(seed, &shape, servers, &trace, &mut random);
        let outcome = simulate(&mut nemesis, &shape, seed, random).await;
        let summary = format!("{}, faults {:?}", outcome.as_deref().unwrap_or("unfinished"), nemesis.faults);
        let violation = nemesis.judge.violation().or(outcome.err());
        Report { violation, summary, trace: trace.text(), digest: trace.digest() }
    })
}

async fn simulate(
    nemesis: &mut Nemesis,
    shape: &Shape,
    seed: u64,
    mut random: Random,
) -> Result<String, String> {
    // Except at home, the hold time is short enough to expire.
    for machine in nemesis.machines.values_mut().filter(|machine| machine.id != HOME) {
        machine.settings.hold_ms = 300;
    }
    let wires = start_cluster(nemesis, shape, seed, &mut random).await?;
    let workload = Workload::start(nemesis, shape.databases > 1, &mut random);
    faults::strike_all(nemesis, &wires, &workload, &mut random).await?;
    if shape.databases > 1 && nemesis.judge.migrated_database_keys() == 0 {
        return Err("the run is meaningful: no pinned database has migrated with keys".to_owned());
    }
    workload.allow_errors();
    if seed.is_multiple_of(2) {
        nemesis.rage(Instant::now() + RANDOM_FAULTS, true).await;
        nemesis.make_peace().await;
    }
    // The nemesis restarts a server that fails late.
    tokio::select! {
        biased;
        outcome = workload.finish() => outcome,
        () = nemesis.rage(Instant::now() + 2 * workload::TIMEOUT, false) => {
            Err("liveness after healing: the final state cannot be read".to_owned())
        }
    }
}

/// Starts the servers with their endpoints, and makes them a cluster.
async fn start_cluster(
    nemesis: &mut Nemesis,
    shape: &Shape,
    seed: u64,
    random: &mut Random,
) -> Result<Wires, String> {
    let wires = Wires::new(nemesis);
    for machine in nemesis.machines.values_mut() {
        machine.wires = Some(wires.clone());
        // With the smaller size, transactions and scripts are replicated in chunks.
        machine.settings.chunk_bytes = if seed.is_multiple_of(3) { 48 } else { 4096 };
    }
    nemesis.make_peace().await;
    found(nemesis, shape, 3, random).await?;
    sleep(Duration::from_secs(2)).await;
    Ok(wires)
}
