//! The changes whose notifications a follower would have to send if it became the leader.
//!
//! Contract: a change stays until a leader's mark covers it. Its *position* is the same on every replica, so the
//! receivers drop what the former leader has already sent.

use kvorum_cluster::ServerId;
use kvorum_connection::client::pubsub::journal::buffer_limit;
use kvorum_keyspace::Effect;
use kvorum_memory::{MemoryPool, MemoryUse, Reservation};
use std::collections::{BTreeMap, VecDeque};

/// The low bits of a position count the notifications of an entry. A change has two.
const ENTRY_BITS: u32 = 24;
/// Memory of a change beside its key.
const CHANGE_BYTES: u64 = 128;

/// The position of a change in a shard's log; `None` beyond the first 8 million of its entry.
pub(crate) fn position(index: u64, change: usize) -> Option<u64> {
    (change < 1 << (ENTRY_BITS - 1)).then_some(index << ENTRY_BITS | (change as u64) << 1)
}

/// The position that covers a whole entry.
pub(crate) fn end_of_entry(index: u64) -> u64 {
    index << ENTRY_BITS | ((1 << ENTRY_BITS) - 1)
}

/// The changes of all replicas on a server, by Raft group.
#[derive(Debug)]
pub(crate) struct HeldChanges {
    shards: BTreeMap<u64, Held>,
    memory: Reservation,
    limit: u64,
}

/// The changes of one replica.
#[derive(Debug, Default)]
pub(crate) struct Held {
    pub(crate) changes: VecDeque<(u64, Effect)>,
    /// The position of the last change that is neither here nor covered by a mark.
    pub(crate) missing: Option<u64>,
    /// The servers that were down at the last mark, which therefore does not speak for them.
    pub(crate) down: Vec<ServerId>,
    mark: u64,
    /// A mark below this position is outdated.
    least_mark: u64,
}

impl Held {
    fn bytes(&self) -> u64 {
        self.changes.iter().map(|(_, effect)| bytes(effect)).sum()
    }
}

fn bytes(effect: &Effect) -> u64 {
    CHANGE_BYTES + effect.key.len() as u64
}

impl HeldChanges {
    pub(crate) fn new(pool: &MemoryPool) -> HeldChanges {
        let memory = pool.reservation(MemoryUse::Clients);
        HeldChanges { shards: BTreeMap::new(), memory, limit: buffer_limit(pool) }
    }

    /// Holds a change. Beyond the limit, the oldest ones of its shard are dropped.
    pub(crate) fn push(&mut self, group: u64, position: u64, effect: &Effect) {
        let held = self.shards.entry(group).or_default();
        if position <= held.mark {
            return;
        }
        let mut used = self.memory.bytes() + bytes(effect);
        held.changes.push_back((position, effect.clone()));
        while let Some((position, dropped)) = held.changes.pop_front_if(|_| used > self.limit) {
            used -= bytes(&dropped);
            held.missing = held.missing.max(Some(position));
        }
        self.memory.set(used);
    }

    /// Records that the changes up to a position cannot be held.
    pub(crate) fn skip(&mut self, group: u64, position: u64) {
        let held = self.shards.entry(group).or_default();
        held.missing = held.missing.max(Some(position)).filter(|missing| *missing > held.mark);
    }

    /// Releases the changes that a leader's mark covers. The late mark of a former leader is ignored, because its
    /// list of servers that are down would hide a gap, or cause a needless one.
    pub(crate) fn mark(&mut self, group: u64, position: u64, down: Vec<ServerId>) {
        let held = self.shards.entry(group).or_default();
        if position < held.least_mark {
            return;
        }
        held.least_mark = position;
        held.mark = position;
        held.missing = held.missing.filter(|missing| *missing > position);
        held.down = down;
        let covered = held.changes.partition_point(|(held, _)| *held <= position);
        let freed: u64 = held.changes.drain(..covered).map(|(_, effect)| bytes(&effect)).sum();
        held.changes.shrink_to(2 * held.changes.len());
        self.memory.set(self.memory.bytes() - freed);
    }

    /// Takes the changes of a replica that leads at `position`. Only the marks of later leaders count from now on.
    pub(crate) fn take(&mut self, group: u64, position: u64) -> Held {
        let leading = Held { least_mark: position + 1, ..Held::default() };
        let held = self.shards.insert(group, leading).unwrap_or_default();
        if !held.changes.is_empty() {
            self.memory.set(self.memory.bytes() - held.bytes());
        }
        held
    }

    /// Follows the memory limit, and keeps only the changes of these groups.
    pub(crate) fn tick(&mut self, pool: &MemoryPool, groups: &[u64]) {
        self.limit = buffer_limit(pool);
        for (_, held) in self.shards.extract_if(.., |group, _| !groups.contains(group)) {
            self.memory.set(self.memory.bytes() - held.bytes());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_memory::PoolLimits;

    #[test]
    fn changes_are_bounded_and_only_a_mark_excuses_the_dropped_ones() {
        let pool = MemoryPool::new(PoolLimits { shared: 8 * 3 * CHANGE_BYTES, ..PoolLimits::NONE });
        let effect = Effect { db: 0, event: "expired", key: Vec::new(), author: 0 };
        for (mark, kept, is_missing) in [(1, 3, true), (2, 3, false), (4, 1, false)] {
            let mut held = HeldChanges::new(&pool);
            for index in 1..=5 {
                held.push(7, position(index, 0).unwrap(), &effect);
            }
            held.mark(7, end_of_entry(mark), Vec::new());
            held.push(7, position(mark, 1).unwrap(), &effect);
            assert_eq!(pool.used(MemoryUse::Clients), kept as u64 * CHANGE_BYTES);
            let taken = held.take(7, end_of_entry(6));
            assert_eq!((taken.changes.len(), taken.missing.is_some()), (kept, is_missing));
            assert_eq!(pool.used(MemoryUse::Clients), 0);
        }
    }

    #[test]
    fn a_late_mark_does_not_hide_that_a_server_is_down() {
        let mut held = HeldChanges::new(&MemoryPool::default());
        held.mark(7, end_of_entry(9), Vec::new());
        held.mark(7, end_of_entry(9), vec![ServerId(4)]);
        held.mark(7, end_of_entry(5), Vec::new());
        assert_eq!(held.take(7, end_of_entry(10)).down, [ServerId(4)]);
    }

    #[test]
    fn a_leader_learns_who_is_down_only_from_its_successors() {
        let mut held = HeldChanges::new(&MemoryPool::default());
        for (mark, down) in [(5, &[][..]), (10, &[]), (11, &[ServerId(2)])] {
            held.take(7, end_of_entry(10));
            held.mark(7, end_of_entry(mark), vec![ServerId(2)]);
            assert_eq!(held.take(7, end_of_entry(12)).down, down);
        }
    }
}
