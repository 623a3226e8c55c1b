//! Clients that share connections to two proxies, so that their rounds and scripts overlap, witnesses confirm their
//! reads, and caches answer some.
//!
//! The first proxy is stranded with a deposed leader, and then cut off alone. The faults of `--endpoint` follow, or with
//! an even seed the random ones.

mod clients;

use super::workload::Workload;
use super::{HOME, RANDOM_FAULTS, SERVERS, Wires, faults, run_on, start_cluster};
use crate::clock::MachineClock;
use crate::nemesis::Nemesis;
use crate::run::{Report, Shape};
use crate::server::{Directory, machine_at};
use crate::trace::say;
use clients::Clients;
use futures::FutureExt;
use kvorum_cluster::{Address, ShardId};
use kvorum_frontend::simulated_proxy::SimulatedProxy;
use kvorum_node::ReadMode;
use kvorum_raft::Environment;
use kvorum_testkit::check::increments::CACHED_PREFIX;
use kvorum_testkit::random::Random;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// The places of the proxies in the network.
const PROXIES: [u64; 2] = [SERVERS + 1, SERVERS + 2];
const VIEW_INTERVAL: Duration = Duration::from_millis(50);
const CALM: Duration = Duration::from_millis(700);
/// Longer than an election and the staleness of a cache, and shorter than the timeout of a silent link.
const CUT: Duration = Duration::from_millis(1200);

/// Runs one seed on its own runtime.
pub(crate) fn run(seed: u64, keep_trace: bool) -> Report {
    run_on(seed, keep_trace, (SERVERS, 1), simulate)
}

async fn simulate(
    nemesis: &mut Nemesis,
    shape: &Shape,
    seed: u64,
    mut random: Random,
) -> Result<String, String> {
    let read_mode = if seed.is_multiple_of(5) { ReadMode::Lease } else { ReadMode::Quorum };
    for machine in nemesis.machines.values_mut() {
        machine.settings.read_mode = read_mode;
    }
    let wires = start_cluster(nemesis, shape, seed, &mut random).await?;
    let proxies = PROXIES.map(|place| start_proxy(place, &wires, &nemesis.directory, &mut random));
    sleep(CALM).await;
    let clients = Clients::start(&proxies, nemesis, &mut random);
    sleep(CALM).await;
    for proxy in &proxies {
        let counts = proxy.shortcuts();
        if counts.chained == 0
            || counts.hits == 0
            || (counts.witnessed > 0) != (read_mode == ReadMode::Quorum)
        {
            return Err(format!("the run is meaningful: {counts:?}"));
        }
    }
    clients.allow_errors();
    strand_with_leader(nemesis, 2 + random.below(2), read_mode == ReadMode::Quorum).await?;
    cut_off_proxy(nemesis).await;
    clients.slow_down();
    if seed.is_multiple_of(2) {
        nemesis.rage(Instant::now() + RANDOM_FAULTS, true).await;
        nemesis.make_peace().await;
    } else {
        let workload = Workload::start(nemesis, false, &mut random);
        faults::strike_all(nemesis, &wires, &workload, &mut random).await?;
        workload.finish().await?;
    }
    // The nemesis restarts a server that fails late.
    tokio::select! {
        biased;
        outcome = clients.finish(&proxies[0]) => outcome.map(|summary| format!("{summary}, {:?}", proxies[0].shortcuts())),
        () = nemesis.rage(Instant::now() + 2 * super::workload::TIMEOUT, false) => {
            Err("liveness after healing: the final state cannot be read".to_owned())
        }
    }
}

fn start_proxy(place: u64, wires: &Wires, directory: &Directory, random: &mut Random) -> SimulatedProxy {
    let clock = Arc::new(MachineClock::new(Instant::now(), Duration::ZERO, 0));
    let environment = Environment::simulated(clock, random.next());
    let links = wires.clone();
    let dial = move |address: &Address, shard: ShardId| {
        let stream = links.clone().dial((place, environment.clone()), machine_at(address.host()), shard);
        stream.map(|stream| stream.ok_or(io::ErrorKind::ConnectionRefused.into())).boxed()
    };
    let proxy = SimulatedProxy::new(CACHED_PREFIX, Box::new(dial));
    for server in 1..=SERVERS {
        let (proxy, wires, directory) = (proxy.clone(), wires.clone(), directory.clone());
        tokio::spawn(async move {
            loop {
                let view = directory.get(server).and_then(|process| process.node.view());
                wires.travel(server, place).await;
                if let Some(view) = view {
                    proxy.learn(&view);
                }
                sleep(VIEW_INTERVAL).await;
            }
        });
    }
    proxy
}

/// Leaves the first proxy only the leader of all shards, while the others elect a new one. With a stopped clock, the
/// lease of that leader never ends.
async fn strand_with_leader(nemesis: &mut Nemesis, leader: u64, stops_clock: bool) -> Result<(), String> {
    faults::lead_all(nemesis, leader).await?;
    sleep(CALM).await;
    say!(nemesis.trace, "nemesis: the first proxy is stranded with {leader}");
    *nemesis.faults.entry("aimed").or_default() += 1;
    nemesis.judge.stops_clocks.store(stops_clock, Ordering::Relaxed);
    nemesis.machines[&leader].clock.stand_still(stops_clock);
    for other in (HOME..=SERVERS).filter(|other| *other != leader) {
        nemesis.network.cut(leader, other);
        nemesis.network.cut(PROXIES[0], other);
    }
    sleep(CUT).await;
    nemesis.machines[&leader].clock.stand_still(false);
    nemesis.make_peace().await;
    sleep(4 * CALM).await;
    nemesis.judge.stops_clocks.store(false, Ordering::Relaxed);
    Ok(())
}

async fn cut_off_proxy(nemesis: &mut Nemesis) {
    say!(nemesis.trace, "nemesis: the first proxy is cut off");
    *nemesis.faults.entry("aimed").or_default() += 1;
    nemesis.network.isolate(PROXIES[0]);
    sleep(CUT).await;
    nemesis.make_peace().await;
}
