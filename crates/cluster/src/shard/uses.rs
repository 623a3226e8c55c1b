//! Counts the commands on each slot. The counters belong to one replica, and are no part of the replicated state.

use kvorum_keyspace::{Keys, SLOTS, Slot};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

/// The reads and writes that a replica has run since it was loaded.
#[derive(Default, Debug)]
pub struct SlotUses(OnceLock<Box<[AtomicU64]>>);

impl SlotUses {
    /// Two threads may count as one, which is cheaper than to prevent it.
    #[inline]
    pub(super) fn count(&self, slot: Slot) {
        let counter = &self.0.get_or_init(|| (0..SLOTS).map(|_| AtomicU64::new(0)).collect())[slot.index()];
        counter.store(counter.load(Relaxed) + 1, Relaxed);
    }

    /// Prefetches the counters of these keys.
    #[inline]
    pub(super) fn prefetch(&self, keys: &Keys<'_>) {
        if let Some(counters) = self.0.get() {
            keys.iter()
                .flatten()
                .for_each(|key| prefetch_index::prefetch_index(counters, key.slot().index()));
        }
    }

    /// The commands on a slot.
    pub fn of(&self, slot: Slot) -> u64 {
        self.0.get().map_or(0, |counters| counters[slot.index()].load(Relaxed))
    }
}
