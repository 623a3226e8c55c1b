//! Faults that are aimed at batches in doubt. Every run has all of them, in random order.

use super::wires::{LinkFaults, Wires};
use super::workload::{TIMEOUT, Workload};
use super::{HOME, SERVERS};
use crate::moves::some_slots;
use crate::nemesis::Nemesis;
use crate::server::Process;
use crate::trace::say;
use kvorum_cluster::ShardId;
use kvorum_node::Reshard;
use kvorum_testkit::random::Random;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// Long enough for most clients to send a batch.
const BUILD_UP: Duration = Duration::from_millis(150);
const POLL: Duration = Duration::from_millis(10);

#[derive(Clone, Copy, Debug)]
enum Fault {
    Kill,
    Pause,
    Partition,
    Transfer,
    /// The next leader knows the batches only from a snapshot.
    Snapshot,
    Migration,
    /// Links stay intact, so only the log can tell the endpoints that slots have moved.
    PlainMigration,
    /// Links break while their batches wait for a slow disk.
    Reset,
    /// Batches arrive while the entry that closes their session is being committed.
    LateBatches,
    RemoveShard,
}

pub(super) async fn strike_all(
    nemesis: &mut Nemesis,
    wires: &Wires,
    workload: &Workload,
    random: &mut Random,
) -> Result<(), String> {
    use Fault::{
        Kill, LateBatches, Migration, Partition, Pause, PlainMigration, RemoveShard, Reset, Snapshot,
        Transfer,
    };
    let mut faults = [
        Kill,
        Pause,
        Partition,
        Transfer,
        Snapshot,
        Migration,
        PlainMigration,
        PlainMigration,
        Reset,
        Reset,
        LateBatches,
        LateBatches,
    ];
    faults.sort_by_cached_key(|_| random.next());
    for fault in faults.into_iter().chain([RemoveShard]) {
        let [victim, other] = if random.chance(50) { [2, 3] } else { [3, 2] };
        lead_all(nemesis, victim).await?;
        sleep(BUILD_UP).await;
        say!(nemesis.trace, "nemesis: {fault:?} while {victim} leads");
        *nemesis.faults.entry("aimed").or_default() += 1;
        match fault {
            Reset | LateBatches => break_links(nemesis, wires, matches!(fault, LateBatches), random).await,
            PlainMigration => {
                strike(nemesis, fault, [victim, other], random).await?;
                sleep(2 * BUILD_UP).await;
            }
            _ => {
                wires.change(|links| links.delays_replies = true);
                sleep(BUILD_UP).await;
                strike(nemesis, fault, [victim, other], random).await?;
                // A paused or partitioned leader closes no connection.
                let resets = u64::from(!matches!(fault, Pause | Partition));
                wires.change(|links| {
                    *links = LinkFaults { generation: links.generation + resets, ..LinkFaults::default() }
                });
            }
        }
        // Healing may install snapshots, which would excuse an `UNKNOWN`.
        let sent = workload.sent();
        until(nemesis, "every command is answered", || workload.has_answered(sent)).await?;
        nemesis.make_peace().await;
    }
    Ok(())
}

/// `victim` leads all shards.
async fn strike(
    nemesis: &mut Nemesis,
    fault: Fault,
    [victim, other]: [u64; 2],
    random: &mut Random,
) -> Result<(), String> {
    match fault {
        Fault::Kill => nemesis.kill(victim),
        Fault::Pause => nemesis.suspend(victim),
        Fault::Partition => nemesis.network.isolate(victim),
        Fault::Transfer => lead_all(nemesis, if random.chance(50) { HOME } else { other }).await?,
        Fault::Snapshot => {
            let Process { node, environment, .. } = nemesis.directory.get(other).ok_or("a server is down")?;
            for shard in node.shards_here() {
                let _ = environment.spawn(async move { shard.snapshot().await }).await;
            }
            nemesis.kill(other);
            nemesis.start(other).await;
            lead_all(nemesis, other).await?;
        }
        Fault::Migration | Fault::PlainMigration => {
            let (_, target, slots) = some_slots(&*nemesis.topology().ok_or("no topology")?, random);
            reshard(nemesis, Reshard::MoveSlots(vec![(slots, target)])).await?;
        }
        Fault::RemoveShard => {
            reshard(nemesis, Reshard::RemoveShard(ShardId(1))).await?;
            // Without its sessions, the shard would be gone after this.
            sleep(4 * BUILD_UP).await;
        }
        Fault::Reset | Fault::LateBatches => unreachable!("they only break links"),
    }
    Ok(())
}

pub(super) async fn break_links(
    nemesis: &mut Nemesis,
    wires: &Wires,
    delays_requests: bool,
    random: &mut Random,
) {
    for server in 1..=SERVERS {
        nemesis.set_delays(server, 30, 50);
    }
    wires.change(|links| links.delays_requests_below = links.generation + u64::from(delays_requests));
    sleep(BUILD_UP).await;
    wires.change(|links| links.generation += 1);
    sleep(random.between(POLL, 3 * POLL)).await;
    wires.change(|links| links.delays_requests_below = 0);
}

async fn reshard(nemesis: &Nemesis, reshard: Reshard) -> Result<(), String> {
    let moves = || nemesis.topology().map(|topology| topology.moves.clone()).unwrap_or_default();
    let before = moves().last;
    let mut operator = nemesis.operator.clone();
    let deadline = Instant::now() + TIMEOUT;
    while moves().last == before && Instant::now() < deadline {
        operator.reshard(reshard.clone()).await;
        sleep(POLL).await;
    }
    until(nemesis, "every move ends", || moves().last > before && moves().queue.is_empty()).await
}

/// Transfers the leadership of all shards to a machine.
pub(super) async fn lead_all(nemesis: &Nemesis, machine: u64) -> Result<(), String> {
    let deadline = Instant::now() + TIMEOUT;
    for shard in [ShardId(0), ShardId(1)] {
        let target = || nemesis.directory.get(machine)?.node.shard(shard);
        while !target().is_some_and(|target| target.serves_for_sure()) {
            let leader = nemesis.leader_of(shard).and_then(|leader| nemesis.directory.get(leader));
            if let Some((Process { node, environment, .. }, target)) = leader.zip(target()) {
                let _ = environment
                    .spawn(async move { node.transfer(shard, Some(target.replica())).await })
                    .await;
            }
            pause(nemesis, "a leader transfer succeeds", deadline).await?;
        }
    }
    Ok(())
}

pub(super) async fn until(nemesis: &Nemesis, what: &str, holds: impl Fn() -> bool) -> Result<(), String> {
    let deadline = Instant::now() + TIMEOUT;
    while !holds() {
        pause(nemesis, what, deadline).await?;
    }
    Ok(())
}

async fn pause(nemesis: &Nemesis, what: &str, deadline: Instant) -> Result<(), String> {
    sleep(POLL).await;
    let timed_out = (Instant::now() >= deadline).then(|| format!("{what}: not within {TIMEOUT:?}"));
    nemesis.judge.violation().or(timed_out).map_or(Ok(()), Err)
}
