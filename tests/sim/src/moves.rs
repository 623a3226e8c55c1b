//! Moves of slots under faults. First one step of nine moves is struck: the leader of the source, of the target and of the meta group is killed,
//! paused and cut off. Then operators move slots, and add and remove shards, during the random faults.

use crate::nemesis::Nemesis;
use crate::operator::{Operator, topology};
use crate::trace::say;
use kvorum_cluster::{ShardId, SlotSet, Topology};
use kvorum_node::Reshard;
use kvorum_testkit::random::Random;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

/// The seed chooses one of these. The first is the entry of the meta group; the others are those of the shards.
const STEPS: [&str; 7] = ["queued", "open", "begin", "stage", "release", "activate", "undo"];

/// Time within which a move must end when no fault lasts.
const ENDS_WITHIN: Duration = Duration::from_secs(60);

/// A move that has not come to its step after this time has ended in another way.
const STEP_WITHIN: Duration = Duration::from_secs(5);

/// A fault lasts for up to this time, which is longer than an election.
const FAULT: Duration = Duration::from_millis(1500);

/// The most shards of a run.
const SHARDS: usize = 4;

#[derive(Clone, Copy, Debug)]
enum Blow {
    Kill,
    Pause,
    Cut,
}

/// Strikes each leader in each way at the step of this seed.
pub(crate) async fn strike(nemesis: &mut Nemesis, seed: u64, random: &mut Random) -> Result<(), String> {
    let step = STEPS[(seed % STEPS.len() as u64) as usize];
    for victim in ["source", "target", "meta group"] {
        for blow in [Blow::Kill, Blow::Pause, Blow::Cut] {
            let deadline = Instant::now() + ENDS_WITHIN;
            let server = loop {
                if let Some(server) = come_to(nemesis, step, victim, random).await? {
                    break server;
                }
                if Instant::now() >= deadline {
                    return Err(format!("moves make progress: none comes to the step {step}"));
                }
            };
            say!(nemesis.trace, "nemesis: {blow:?} at {step}: {server} leads the {victim}");
            match blow {
                Blow::Kill => nemesis.kill(server),
                Blow::Pause => nemesis.suspend(server),
                Blow::Cut => nemesis.network.isolate(server),
            }
            *nemesis.faults.entry(step).or_default() += 1;
            nemesis.rage(Instant::now() + random.between(FAULT / 10, FAULT), false).await;
            nemesis.make_peace().await;
        }
    }
    come_to_rest(nemesis).await.map(drop)
}

/// Begins a move, and returns the machine of a leader as soon as a replica has applied the step.
async fn come_to(
    nemesis: &mut Nemesis,
    step: &str,
    victim: &str,
    random: &mut Random,
) -> Result<Option<u64>, String> {
    let before = come_to_rest(nemesis).await?;
    let (source, target, slots) = some_slots(&before, random);
    let mut steps = nemesis.judge.steps();
    let mut operator = Operator { random: random.fork(), ..nemesis.operator.clone() };
    let cancels = step == "undo";
    tokio::spawn(async move {
        operator.reshard(Reshard::MoveSlots(vec![(slots, target)])).await;
        if cancels {
            operator.cancel_moves().await;
        }
    });
    let reached = async {
        if step == "queued" {
            while nemesis.topology().is_none_or(|now| now.moves.last == before.moves.last) {
                sleep(Duration::from_millis(1)).await;
            }
        } else {
            while steps.recv().await.is_ok_and(|applied| applied != step) {}
        }
    };
    if timeout(STEP_WITHIN, reached).await.is_err() {
        return Ok(None);
    }
    Ok(match victim {
        "source" => nemesis.leader_of(source),
        "target" => nemesis.leader_of(target),
        _ => nemesis.machines.keys().copied().find(|machine| {
            nemesis.directory.get(*machine).is_some_and(|process| process.node.leads_meta_group())
        }),
    })
}

/// Waits until no move is queued.
async fn come_to_rest(nemesis: &mut Nemesis) -> Result<Arc<Topology>, String> {
    let deadline = Instant::now() + ENDS_WITHIN;
    loop {
        nemesis.rage(Instant::now() + Duration::from_millis(50), false).await;
        nemesis.judge.violation().map_or(Ok(()), Err)?;
        match nemesis.topology() {
            Some(topology) if topology.moves.queue.is_empty() => return Ok(topology),
            now if Instant::now() >= deadline => {
                return Err(format!("every move ends: {:?}", now.map(|now| now.moves.queue.clone())));
            }
            _ => {}
        }
    }
}

/// A source, a target, and half of the slots of the source, which has most.
pub(crate) fn some_slots(topology: &Topology, random: &mut Random) -> (ShardId, ShardId, SlotSet) {
    let source = topology.shards.iter().max_by_key(|shard| shard.slots.len()).expect("a cluster has a shard");
    let others: Vec<ShardId> =
        topology.shards.iter().map(|shard| shard.id).filter(|id| *id != source.id).collect();
    let (half, mut slots) = (source.slots.len() / 2, SlotSet::EMPTY);
    source
        .slots
        .iter()
        .skip(random.below(half as u64) as usize)
        .take(half)
        .for_each(|slot| slots.insert(slot..=slot));
    (source.id, others[random.below(others.len() as u64) as usize], slots)
}

/// Changes slots and shards until the time is over. Shard 0 and one other shard stay.
pub(crate) async fn reshard(mut operator: Operator, until: Instant) {
    while Instant::now() < until {
        sleep(operator.random.between(Duration::ZERO, Duration::from_millis(600))).await;
        let Some(topology) = topology(&operator.directory, operator.machines) else { continue };
        let staying: Vec<ShardId> =
            topology.shards.iter().filter(|shard| !shard.leaving).map(|shard| shard.id).collect();
        match operator.random.below(8) {
            0 => operator.cancel_moves().await,
            1 if topology.shards.len() < SHARDS => {
                operator.reshard(Reshard::AddShards { count: 1, fills: true }).await
            }
            2 if staying.len() > 2 => {
                let id = staying[1 + operator.random.below(staying.len() as u64 - 1) as usize];
                operator.reshard(Reshard::RemoveShard(id)).await;
            }
            _ if topology.shards.len() > 1 => {
                let (_, target, slots) = some_slots(&topology, &mut operator.random);
                operator.reshard(Reshard::MoveSlots(vec![(slots, target)])).await;
            }
            _ => {}
        }
    }
}
