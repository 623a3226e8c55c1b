//! Faults that are aimed at epochs. Every run has all of them, in random order.

use super::clients::Clients;
use super::configure;
use super::requests::{ACCOUNTS, journal_key};
use crate::endpoint::HOME;
use crate::endpoint::faults::{break_links, until};
use crate::endpoint::wires::{LinkFaults, Wires};
use crate::nemesis::Nemesis;
use crate::operator::{Operator, topology};
use crate::server::Process;
use crate::trace::say;
use kvorum_cluster::{MAX_MEMORY, ReplicaId, ShardId, SlotSet};
use kvorum_keyspace::{Slot, slot_of};
use kvorum_node::{Reshard, Shard};
use kvorum_testkit::random::Random;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// Long enough for most clients to send a request.
const BUILD_UP: Duration = Duration::from_millis(150);
/// How long a deposed coordinator goes on, including the election of its successor.
const TWO_COORDINATORS: Duration = Duration::from_millis(2500);
/// The most shards of a run.
const SHARDS: usize = 4;

#[derive(Clone, Copy, Debug)]
enum Fault {
    Kill,
    Pause,
    Partition,
    /// A partition that lasts, so that two coordinators reach the participants.
    Depose,
    Transfer,
    /// Two transfers, so that the coordinator leads again while an epoch of its earlier term runs.
    Return,
    /// The next leader knows the lock and the outbox only from a snapshot.
    Snapshot,
    /// The links of the endpoints break, so their sessions close.
    Reset,
    /// The same, after they have held back the replies of some epochs.
    LostReplies,
}

#[derive(Clone, Copy, Debug)]
enum Victim {
    Coordinator,
    Participant,
}

pub(super) async fn strike_all(
    nemesis: &mut Nemesis,
    wires: &Wires,
    clients: &Clients,
    random: &mut Random,
) -> Result<(), String> {
    use Fault::{Depose, Kill, LostReplies, Partition, Pause, Reset, Return, Snapshot, Transfer};
    use Victim::{Coordinator, Participant};
    let mut faults = Vec::from(
        [Kill, Pause, Partition, Depose, Transfer, Return, Snapshot, Reset, LostReplies]
            .map(|it| (it, Coordinator)),
    );
    faults.extend([[Kill, Pause, Partition][random.below(3) as usize], Snapshot].map(|it| (it, Participant)));
    faults.sort_by_cached_key(|_| random.next());
    for (fault, victim) in faults {
        let shard = choose(nemesis, victim, random)?;
        if nemesis.leader_of(shard) == Some(HOME) {
            transfer(nemesis, shard, None).await;
        }
        let is_slow = random.chance(60) || matches!(fault, Depose);
        *nemesis.directory.late_epoch_calls.lock() = is_slow.then(|| random.fork());
        sleep(BUILD_UP).await;
        let is_committed = random.chance(50) && !matches!(fault, Return);
        await_epoch(nemesis, is_committed).await;
        // The balancer may have returned the leadership.
        if let Some(leader) = nemesis.leader_of(shard).filter(|leader| *leader != HOME) {
            say!(nemesis.trace, "nemesis: {fault:?} while {leader} leads {shard:?}, the {victim:?}");
            *nemesis.faults.entry("aimed").or_default() += 1;
            strike(nemesis, wires, fault, (shard, leader), random).await;
        }
        let sent = clients.sent();
        sleep(random.between(BUILD_UP, 4 * BUILD_UP)).await;
        *nemesis.directory.late_epoch_calls.lock() = None;
        // Healing may install snapshots, which would excuse an `UNKNOWN`.
        until(nemesis, "every command is answered", || clients.has_answered(sent)).await?;
        nemesis.make_peace().await;
    }
    Ok(())
}

fn choose(nemesis: &Nemesis, victim: Victim, random: &mut Random) -> Result<ShardId, String> {
    let topology = nemesis.topology().ok_or("no topology")?;
    let slot = match victim {
        Victim::Coordinator => Slot::FIRST,
        Victim::Participant => slot_of_an_account(random),
    };
    Ok(topology.shard_of_slot(slot).ok_or("a slot has no owner")?.id)
}

fn slot_of_an_account(random: &mut Random) -> Slot {
    slot_of(journal_key(random.below(ACCOUNTS as u64) as usize).as_bytes())
}

/// Waits a moment for an epoch that has locked two shards, or whose effects are on their way.
async fn await_epoch(nemesis: &Nemesis, is_committed: bool) {
    let deadline = Instant::now() + 4 * BUILD_UP;
    let has_come = || {
        let cuts = nemesis.judge.cuts.lock();
        cuts.is_torn() == is_committed && (is_committed || cuts.locks() > 1)
    };
    while !has_come() && Instant::now() < deadline {
        sleep(Duration::from_millis(1)).await;
    }
}

async fn strike(
    nemesis: &mut Nemesis,
    wires: &Wires,
    fault: Fault,
    (shard, leader): (ShardId, u64),
    random: &mut Random,
) {
    match fault {
        Fault::Kill => nemesis.kill(leader),
        Fault::Pause => nemesis.suspend(leader),
        Fault::Partition => nemesis.network.isolate(leader),
        Fault::Depose => {
            nemesis.network.isolate(leader);
            *nemesis.directory.former_coordinator.lock() = Some(leader);
            sleep(TWO_COORDINATORS).await;
            *nemesis.directory.former_coordinator.lock() = None;
        }
        Fault::Transfer => transfer(nemesis, shard, None).await,
        Fault::Return => {
            let replica = nemesis.directory.get(leader).and_then(|it| Some(it.node.shard(shard)?.replica()));
            *nemesis.directory.stalled_coordinator.lock() = Some(leader);
            for to in [None, replica] {
                let before = nemesis.leader_of(shard);
                transfer(nemesis, shard, to).await;
                let deadline = Instant::now() + BUILD_UP;
                while [None, before].contains(&nemesis.leader_of(shard)) && Instant::now() < deadline {
                    sleep(Duration::from_millis(1)).await;
                }
            }
            *nemesis.directory.stalled_coordinator.lock() = None;
        }
        Fault::Snapshot => {
            let replica = |machine| Some((machine, nemesis.directory.get(machine)?.node.shard(shard)?));
            let mut others = nemesis.machines.keys().copied().filter(|it| ![HOME, leader].contains(it));
            let Some((other, replica)) = others.find_map(replica) else { return };
            let Some(process) = nemesis.directory.get(other) else { return };
            let id = replica.replica();
            let _ = process.environment.spawn(async move { replica.snapshot().await }).await;
            drop(process);
            nemesis.kill(other);
            nemesis.start(other).await;
            transfer(nemesis, shard, Some(id)).await;
        }
        Fault::Reset => break_links(nemesis, wires, false, random).await,
        Fault::LostReplies => {
            wires.change(|links| links.delays_replies = true);
            sleep(BUILD_UP).await;
            wires.change(|links| {
                *links = LinkFaults { generation: links.generation + 1, ..LinkFaults::default() }
            });
        }
    }
}

/// Tries once to transfer the leadership of a shard.
async fn transfer(nemesis: &Nemesis, shard: ShardId, to: Option<ReplicaId>) {
    if let Some(leader) = nemesis.leader_of(shard).and_then(|leader| nemesis.directory.get(leader)) {
        let Process { node, environment, .. } = leader;
        let _ = environment.spawn(async move { node.transfer(shard, to).await }).await;
    }
}

/// For a moment, the largest shard is out of memory, and the smallest one is not.
pub(super) async fn limit_memory(nemesis: &mut Nemesis) -> Result<(), String> {
    let home = nemesis.directory.get(HOME).ok_or("the home server is down")?;
    let largest = home.node.shards_here().iter().map(Shard::used_bytes).max().unwrap_or(0);
    drop(home);
    say!(nemesis.trace, "nemesis: maxmemory is {largest}");
    configure(nemesis, MAX_MEMORY, largest.cast_signed()).await?;
    sleep(4 * BUILD_UP).await;
    configure(nemesis, MAX_MEMORY, 0).await
}

/// Moves slot 0 and the slots of accounts, and adds and removes shards, until it is aborted.
pub(super) async fn reshard(mut operator: Operator) {
    loop {
        sleep(operator.random.between(BUILD_UP, 4 * BUILD_UP)).await;
        let idle = topology(&operator.directory, operator.machines).filter(|it| it.moves.queue.is_empty());
        let Some(topology) = idle else { continue };
        let random = &mut operator.random;
        let staying: Vec<_> = topology.shards.iter().filter(|it| !it.leaving).map(|it| it.id).collect();
        let shard = staying[random.below(staying.len() as u64) as usize];
        let reshard = match random.below(8) {
            0 if topology.shards.len() < SHARDS => Reshard::AddShards { count: 1, fills: true },
            1 if staying.len() > 2 => Reshard::RemoveShard(shard),
            kind => {
                let slot = if kind < 5 { Slot::FIRST } else { slot_of_an_account(random) };
                let mut slots = SlotSet::EMPTY;
                slots.insert(slot..=slot);
                Reshard::MoveSlots(vec![(slots, shard)])
            }
        };
        operator.reshard(reshard).await;
    }
}
