//! Decides whether the states of all shards, taken at one moment, have only whole cross-slot requests.

use super::{EpochId, Epochs};
use crate::ShardId;
use serde::{Deserialize, Serialize};

/// A shard's lock and outbox at a cut, such as that of a backup.
#[derive(Clone, Default, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct EpochCut {
    #[serde(default, skip_serializing_if = "Option::is_none")]
    lock: Option<LockName>,
    /// The locks whose committed effects it has for other shards.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    outbox: Vec<LockName>,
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
    /// Describes the epochs of `shard`.
    pub fn of(shard: ShardId, epochs: &Epochs) -> EpochCut {
        EpochCut {
            lock: epochs.lock().map(|lock| LockName::new(shard, lock.id, lock.epoch)),
            outbox: epochs.outbox().iter().map(|it| LockName::new(it.shard, it.lock, it.epoch)).collect(),
        }
    }

    /// Whether an outbox names a lock that is still held. Any other lock has no committed effects, so a restore drops it.
    pub fn has_effects_in_transit<'a>(cuts: impl Iterator<Item = &'a EpochCut> + Clone) -> bool {
        #[cfg(feature = "bugs")]
        if kvorum_bugs::has(kvorum_bugs::Bug::CutIgnoresOutbox) {
            return false;
        }
        let mut locks = cuts.clone().filter_map(|cut| cut.lock);
        locks.any(|lock| cuts.clone().any(|cut| cut.outbox.contains(&lock)))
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
        let coordinator = EpochCut { lock: None, outbox: vec![name(1)] };
        for (lock, expected) in [(None, false), (Some(name(1)), true), (Some(name(2)), false)] {
            let cuts = [coordinator.clone(), EpochCut { lock, outbox: Vec::new() }];
            assert_eq!(EpochCut::has_effects_in_transit(cuts.iter()), expected);
        }
    }
}
