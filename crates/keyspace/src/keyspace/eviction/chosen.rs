//! The leader's notes about victims that are not applied yet. They change once or twice for each write to a full cache.

#![expect(clippy::disallowed_types, reason = "no table is iterated, and its hasher has no random state")]

use crate::{Keyspace, Slot, Tally};
use std::collections::{HashMap, HashSet};
use std::hash::{BuildHasherDefault, Hasher};

/// The victims, by their database and their hash.
#[derive(Debug, Default)]
pub(super) struct Chosen(HashSet<u64, BuildHasherDefault<Spread>>);

impl Chosen {
    /// Returns whether the key is new.
    pub(super) fn insert(&mut self, db: u16, hash: u64) -> bool {
        self.0.insert(hash ^ u64::from(db))
    }

    pub(super) fn remove(&mut self, db: u16, hash: u64) {
        self.0.remove(&(hash ^ u64::from(db)));
    }

    pub(super) fn contains(&self, db: u16, hash: u64) -> bool {
        self.0.contains(&(hash ^ u64::from(db)))
    }

    pub(super) fn len(&self) -> usize {
        self.0.len()
    }

    pub(super) fn clear(&mut self) {
        self.0.clear();
    }
}

/// The keys that a choice leaves in small slots. The last one also frees the memory of its slot.
#[derive(Debug, Default)]
pub(super) struct Remaining(HashMap<u64, Tally, BuildHasherDefault<Spread>>);

impl Remaining {
    /// Returns the accounted bytes that a further victim frees.
    pub(super) fn remove(&mut self, keyspace: &Keyspace, db: u16, slot: Slot, victim: Tally) -> u64 {
        const SMALL_SLOT_KEYS: usize = 8;
        let mut all = keyspace.tables(db).totals_of(slot);
        let place = u64::from(db) << u16::BITS | u64::from(slot.number());
        let left = if all.keys <= SMALL_SLOT_KEYS { self.0.entry(place).or_insert(all) } else { &mut all };
        let before = left.with_slot().bytes_at(keyspace.rules.level);
        left.change(victim, Tally::default());
        before - left.with_slot().bytes_at(keyspace.rules.level)
    }

    pub(super) fn clear(&mut self) {
        self.0.clear();
    }
}

/// Hashes one number. Clients can choose neither the hashes of keys nor which slots are sampled.
#[derive(Default)]
struct Spread(u64);

impl Hasher for Spread {
    fn finish(&self) -> u64 {
        self.0
    }

    fn write(&mut self, _: &[u8]) {
        unreachable!("the tables have only keys of type u64");
    }

    fn write_u64(&mut self, number: u64) {
        self.0 = number.wrapping_mul(0x9e37_79b9_7f4a_7c15);
    }
}
