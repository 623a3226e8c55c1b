//! Decides whether the states of all shards, taken at one moment, have only whole cross-slot requests and rounds.

use super::EpochId;
use crate::{PartName, ShardId, ShardMachine};
use serde::{Deserialize, Serialize};

/// A shard's lock and outbox at a cut, such as that of a backup.
#[derive(Clone, Default, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct EpochCut {
    #[serde(default, skip_serializing_if = "Option::is_none")]
    lock: Option<LockName>,
    /// The locks whose committed effects it has for other shards.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    outbox: Vec<LockName>,
    /// Its prepared parts.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    prepared: Vec<PartName>,
    /// The parts in its queues.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    decided: Vec<PartName>,
}

/// The epoch's group tells apart IDs that repeat after a recovery.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
struct LockName {
    shard: ShardId,
    id: u64,
    /// Group, term and number.
    epoch: [u64; 3],
}

impl LockName {
    fn new(shard: ShardId, id: u64, epoch: EpochId) -> LockName {
        LockName { shard, id, epoch: [epoch.group, epoch.term, epoch.number] }
    }
}

impl EpochCut {
    /// Describes the epochs and rounds of `shard`.
    pub fn of(shard: ShardId, machine: &ShardMachine) -> EpochCut {
        let epochs = machine.epochs();
        let rounds = machine.rounds();
        let decided = rounds
            .queues()
            .iter()
            .flat_map(|(shard, queue)| queue.parts.iter().map(|id| PartName { shard: *shard, id: *id }));
        EpochCut {
            prepared: rounds.prepared().iter().map(|part| PartName { shard, id: part.id }).collect(),
            decided: decided.collect(),
            lock: epochs.lock().map(|lock| LockName::new(shard, lock.id, lock.epoch)),
            outbox: epochs.outbox().iter().map(|it| LockName::new(it.shard, it.lock, it.epoch)).collect(),
        }
    }

    /// Whether an outbox names a lock that is still held, or a queue names a part that is still prepared. Any other
    /// lock or part is undecided, so a restore drops it.
    pub fn has_effects_in_transit<'a>(cuts: impl Iterator<Item = &'a EpochCut> + Clone) -> bool {
        #[cfg(feature = "bugs")]
        if kvorum_bugs::has(kvorum_bugs::Bug::CutIgnoresOutbox) {
            return false;
        }
        let mut locks = cuts.clone().filter_map(|cut| cut.lock);
        let mut parts = cuts.clone().flat_map(|cut| &cut.prepared);
        locks.any(|lock| cuts.clone().any(|cut| cut.outbox.contains(&lock)))
            || parts.any(|part| cuts.clone().any(|cut| cut.decided.contains(part)))
    }

    /// Whether the shard holds a lock.
    pub fn has_lock(&self) -> bool {
        self.lock.is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_committed_lock_spoils_a_cut() {
        let name = |number| {
            LockName::new(ShardId(1), 7, EpochId { shard: ShardId(0), group: 1, term: 1, number, version: 1 })
        };
        let coordinator = EpochCut { outbox: vec![name(1)], ..EpochCut::default() };
        for (lock, expected) in [(None, false), (Some(name(1)), true), (Some(name(2)), false)] {
            let cuts = [coordinator.clone(), EpochCut { lock, ..EpochCut::default() }];
            assert_eq!(EpochCut::has_effects_in_transit(cuts.iter()), expected);
        }
    }
}
