//! When each slot was last changed together with another one. With that, an endpoint below level 5 or a proxy of
//! version 0.4 proves that the parts of a split read have seen no part of a transaction.

use super::{LocalEpochs, Shard};
use kvorum_keyspace::{SLOTS, Slot};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use std::time::Duration;

/// Times of the environment's clock, in nanoseconds.
pub(super) struct JointChanges {
    by_slot: OnceLock<Box<[AtomicU64]>>,
    /// Changes before this time may be unknown.
    known_since: AtomicU64,
}

impl JointChanges {
    pub(super) fn new(now: Duration) -> JointChanges {
        JointChanges { by_slot: OnceLock::new(), known_since: AtomicU64::new(now.as_nanos() as u64) }
    }

    pub(super) fn record(&self, slots: &[Slot], now: Duration) {
        let by_slot = self.by_slot.get_or_init(|| (0..SLOTS).map(|_| AtomicU64::new(0)).collect());
        for slot in slots {
            by_slot[slot.index()].store(now.as_nanos() as u64, SeqCst);
        }
    }
}

impl LocalEpochs {
    /// Data have arrived other than by entries.
    pub(crate) fn mark_all_changed(&self) {
        self.changes.known_since.store(self.environment.now().as_nanos() as u64, SeqCst);
    }

    /// See [`ShardPosition::origin`](kvorum_cluster::ShardPosition::origin).
    pub(crate) fn origin(&self) -> u64 {
        self.changes.known_since.load(SeqCst)
    }
}

impl Shard {
    /// For at least this long, no write has changed one of these slots atomically with another slot.
    pub fn quiet_for(&self, slots: impl Iterator<Item = Slot>) -> Duration {
        let JointChanges { by_slot, known_since } = &self.epochs().changes;
        let changed = slots.filter_map(|slot| Some(by_slot.get()?[slot.index()].load(SeqCst)));
        let last = changed.fold(known_since.load(SeqCst), u64::max);
        self.0.environment.now().saturating_sub(Duration::from_nanos(last))
    }
}
