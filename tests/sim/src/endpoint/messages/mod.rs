//! Publishers and subscribers at the endpoints of all servers, while one server at a time fails.
//!
//! Each fault is an *episode*. After it, the subscribers of all other servers must be connected, and have each
//! message exactly once and in order. So must those of a paused or partitioned server, unless it has counted a gap. With
//! an even seed, an episode of the usual random faults follows, in which a counted gap excuses any subscriber.
//!
//! Left out: proxies, which need sockets.

mod clients;
mod history;

use crate::nemesis::Nemesis;
use crate::run::{Report, Shape};
use crate::trace::say;
use clients::Clients;
use history::Episode;
use kvorum_testkit::random::Random;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// Clients publish for this long before and after a fault.
const BUILD_UP: Duration = Duration::from_millis(300);
/// Enough for a restarted server to rejoin.
const CALM: Duration = Duration::from_secs(1);
/// Longer than a request to another server may take.
const LONGEST_FAULT: Duration = Duration::from_secs(3);
const RANDOM_FAULTS: Duration = Duration::from_secs(4);
/// All messages must have arrived this long after an episode.
const DELIVERY: Duration = Duration::from_secs(20);
const POLL: Duration = Duration::from_millis(250);

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Fault {
    Kill,
    Pause,
    Partition,
    /// The server receives messages, and its acknowledgements are lost.
    Mute,
    /// The server reaches all but one before it is killed, so that it takes notifications of committed entries along.
    Fade,
    Transfer,
    Random,
}

/// Runs one seed on its own runtime. With four servers, a subscriber's server may have no replica of a shard.
pub(crate) fn run(seed: u64, keep_trace: bool) -> Report {
    super::run_on(seed, keep_trace, (if seed.is_multiple_of(3) { 4 } else { 3 }, 1), simulate)
}

async fn simulate(
    nemesis: &mut Nemesis,
    shape: &Shape,
    seed: u64,
    mut random: Random,
) -> Result<String, String> {
    for machine in nemesis.machines.values_mut() {
        machine.settings.notifications = Some("E$x");
    }
    // A wrong clock would delay expiry.
    nemesis.spares_clocks = true;
    super::start_cluster(nemesis, shape, seed, &mut random).await?;
    let mut clients = Clients::start(nemesis, &mut random);
    let mut faults = [Fault::Kill, Fault::Pause, Fault::Partition, Fault::Mute, Fault::Fade, Fault::Transfer];
    faults.sort_by_cached_key(|_| random.next());
    for fault in faults.into_iter().chain(seed.is_multiple_of(2).then_some(Fault::Random)) {
        sleep(CALM).await;
        let starts = nemesis.machines.values().map(|machine| (machine.id, machine.starts)).collect();
        let episode = run_episode(nemesis, &mut clients, fault, &mut random).await?;
        let delivery = await_delivery(nemesis, &clients, episode, &starts).await;
        delivery.map_err(|why| format!("{why}, after {fault:?}"))?;
    }
    Ok(clients.summary())
}

async fn run_episode(
    nemesis: &mut Nemesis,
    clients: &mut Clients,
    fault: Fault,
    random: &mut Random,
) -> Result<Episode, String> {
    let first = clients.begin_episode()?;
    let mut victims = BTreeSet::new();
    let faults = async {
        sleep(BUILD_UP).await;
        let leader = nemesis.leader();
        match fault {
            Fault::Transfer => {}
            Fault::Random => victims.extend(nemesis.machines.keys()),
            _ => victims.extend([leader]),
        }
        strike(nemesis, fault, leader, random).await;
        nemesis.make_peace().await;
        sleep(BUILD_UP).await;
    };
    clients.publish_during(faults).await;
    Ok(Episode { first, killed: BTreeSet::new(), victims })
}

/// Returns when the fault is to end.
async fn strike(nemesis: &mut Nemesis, fault: Fault, victim: u64, random: &mut Random) {
    let others: Vec<u64> = nemesis.machines.keys().copied().filter(|machine| *machine != victim).collect();
    say!(nemesis.trace, "nemesis: {fault:?} while {victim} leads");
    *nemesis.faults.entry("aimed").or_default() += 1;
    match fault {
        Fault::Kill => nemesis.kill(victim),
        Fault::Pause => nemesis.suspend(victim),
        Fault::Partition => nemesis.network.isolate(victim),
        Fault::Mute => {
            for other in others {
                nemesis.network.cut_one_way(victim, other);
            }
        }
        Fault::Fade => {
            nemesis.network.cut_one_way(victim, others[random.below(others.len() as u64) as usize]);
            sleep(BUILD_UP).await;
            nemesis.kill(victim);
        }
        Fault::Transfer => {
            nemesis.transfer_leadership();
            return;
        }
        Fault::Random => return nemesis.rage(Instant::now() + RANDOM_FAULTS, true).await,
    }
    sleep(random.between(BUILD_UP, LONGEST_FAULT)).await;
}

/// `starts` says how often each server had started before the episode.
async fn await_delivery(
    nemesis: &mut Nemesis,
    clients: &Clients,
    mut episode: Episode,
    starts: &BTreeMap<u64, u64>,
) -> Result<(), String> {
    let deadline = Instant::now() + DELIVERY;
    loop {
        // The nemesis restarts a server that fails late.
        nemesis.rage(Instant::now() + POLL, false).await;
        for machine in nemesis.machines.values() {
            if machine.process.is_none() || machine.starts != starts[&machine.id] {
                episode.killed.insert(machine.id);
            }
        }
        let missing = match clients.history().await {
            Some(history) => {
                history.check_safety(&episode)?;
                history.invariant_every_message_arrives(&episode)
            }
            None => Err("liveness after healing: the data cannot be read".to_owned()),
        };
        if missing.is_ok() || Instant::now() >= deadline || nemesis.judge.violation().is_some() {
            return missing;
        }
    }
}
