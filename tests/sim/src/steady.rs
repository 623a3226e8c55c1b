//! Elections: none while all leaders run, and a quick one after a leader fails.
//!
//! A cluster runs with one kind of trouble that stops no leader, and it must keep its leaders. Then, without trouble, leaders are killed, and
//! the time until each shard has a new leader is measured. Simulated time is exact, so a test can check these limits.

use crate::nemesis::Restless;
use crate::run::{Shape, World, runtime};
use crate::trace::{Trace, say};
use kvorum_cluster::{Durability, ShardId};
use kvorum_node::ReadMode;
use kvorum_raft::NetworkFaults;
use kvorum_testkit::random::Random;
use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::Instant;

/// Time after which the leaders no longer change.
const SETTLED: Duration = Duration::from_secs(8);
/// Duration of the trouble.
const TROUBLED: Duration = Duration::from_secs(20);
/// Number of leaders killed in a run.
const KILLS: usize = 4;
const SHARDS: u16 = 3;
/// Longest time until a new leader holds a lease after a silent death. It consists of the former leader's lease (500 ms) on a clock that is five percent slow, the
/// delay of the second follower in the order of elections (75 ms), its votes, its first entry and the replies to it, each with a disk that
/// takes up to three milliseconds.
const RECOVERED: Duration = Duration::from_millis(640);
/// The same when the followers see the connections closed: the short promise and one election.
const RECOVERED_AT_ONCE: Duration = Duration::from_millis(100);

/// A kind of trouble during which a cluster must hold no election.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Trouble {
    /// No trouble.
    None,
    /// Every operation of every disk takes 300 ms.
    Disks,
    /// One server after the other sends nothing for up to 250 ms, because its machine is busy.
    Stutter,
    /// Every message takes up to 60 ms, and one in twenty is lost.
    Network,
}

/// All kinds of trouble.
pub(crate) const TROUBLES: [Trouble; 4] = [Trouble::None, Trouble::Disks, Trouble::Stutter, Trouble::Network];

/// Runs one cluster with one kind of trouble. Without trouble, it also kills leaders, and returns how long shards had no leader after each
/// kill.
pub(crate) fn run(seed: u64, trouble: Trouble) -> Result<Vec<Duration>, String> {
    runtime().block_on(bear(seed, trouble))
}

async fn bear(seed: u64, trouble: Trouble) -> Result<Vec<Duration>, String> {
    let trace = Trace::new(Instant::now(), false);
    let mut random = Random::new(seed);
    let mut weather = NetworkFaults {
        shortest: Duration::from_micros(50),
        longest: Duration::from_millis(1),
        ..NetworkFaults::default()
    };
    let shape = Shape {
        servers: 3,
        shards: SHARDS,
        durability: Durability::QuorumFsync,
        restless: Restless::Not,
        read_mode: ReadMode::Lease,
        long_promises: false,
        databases: 1,
        weather,
    };
    let mut world = World::begin(seed, shape, &trace, &mut random).await;
    tokio::time::sleep(SETTLED).await;
    let before = leaders(&world);
    if before.len() != usize::from(SHARDS) {
        return Err(format!("leaders after {SETTLED:?}: {before:?}"));
    }
    match trouble {
        Trouble::Disks => (1..=3).for_each(|server| world.nemesis.set_delays(server, 300, 300)),
        Trouble::Network => {
            weather.longest = Duration::from_millis(60);
            weather.lost_permille = 50;
            world.nemesis.network.set_faults(weather, random.next());
        }
        Trouble::None | Trouble::Stutter => {}
    }
    let end = Instant::now() + TROUBLED;
    while Instant::now() < end {
        if trouble == Trouble::Stutter {
            let server = random.below(3) + 1;
            world.nemesis.suspend(server);
            tokio::time::sleep(random.between(Duration::ZERO, Duration::from_millis(250))).await;
            world.nemesis.resume(server);
        }
        tokio::time::sleep(random.between(Duration::from_millis(50), Duration::from_millis(150))).await;
    }
    // Waits for messages from the server that was suspended last.
    tokio::time::sleep(Duration::from_secs(1)).await;
    let after = leaders(&world);
    if after != before {
        return Err(format!("leaders and their terms before {trouble:?}: {before:?}, after it: {after:?}"));
    }
    let mut gaps = Vec::new();
    for kill in 0..if trouble == Trouble::None { KILLS } else { 0 } {
        gaps.push(kill_a_leader(&mut world, &trace, kill == 0).await?);
    }
    world.town.closing.store(true, Ordering::Relaxed);
    for client in world.clients {
        client.await.map_err(|error| error.to_string())?;
    }
    world.judge.violation().map_or(Ok(gaps), Err)
}

async fn kill_a_leader(world: &mut World, trace: &Trace, is_silent: bool) -> Result<Duration, String> {
    let victim = world.nemesis.leader();
    say!(trace, "{victim} is killed");
    if is_silent {
        world.nemesis.network.isolate(victim);
    }
    world.nemesis.kill(victim);
    world.nemesis.network.heal();
    let limit = if is_silent { RECOVERED } else { RECOVERED_AT_ONCE };
    let killed = Instant::now();
    while leaders(world).len() < usize::from(SHARDS) {
        if killed.elapsed() > limit {
            return Err(format!("no new leaders {limit:?} after {victim} was killed: {:?}", leaders(world)));
        }
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    let gap = killed.elapsed();
    world.nemesis.start(victim).await;
    tokio::time::sleep(SETTLED).await;
    Ok(gap)
}

/// The server that leads each shard and holds a lease, with its term.
pub(crate) fn leaders(world: &World) -> BTreeMap<ShardId, (u64, u64)> {
    let mut leaders = BTreeMap::new();
    for server in 1..=world.town.servers {
        let Some(process) = world.town.directory.get(server) else { continue };
        for (id, shard) in process.node.shards().borrow().iter().filter(|(_, shard)| shard.holds_lease()) {
            leaders.insert(*id, (server, shard.status().term));
        }
    }
    leaders
}
