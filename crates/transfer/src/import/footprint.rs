//! The memory that an import needs on each shard of the target, in accounted bytes.

use std::collections::BTreeMap;

use kvorum_keyspace::{SLOTS, slot_of};

use crate::destination::model::KeySize;
use crate::format::rdb::Entry;

#[derive(Default)]
pub(super) struct Footprint {
    shards: Vec<u64>,
    /// The overhead that is counted for each slot of each database.
    slots: Vec<u64>,
    /// The bytes of the added keys, by their shard and their database.
    databases: BTreeMap<(usize, u32), u64>,
    /// The size of the largest key.
    pub(super) largest: u64,
    /// The free memory that a shard needs for the largest write, beyond the data that it adds.
    pub(super) working_bytes: u64,
}

impl Footprint {
    pub(super) fn of_shard(&self, shard: usize) -> u64 {
        self.shards.get(shard).copied().unwrap_or(0)
    }

    /// The most that the added keys of a database take on one shard.
    pub(super) fn of_database(&self, db: u32) -> u64 {
        self.databases.iter().filter(|((_, own), _)| *own == db).map(|(_, bytes)| *bytes).max().unwrap_or(0)
    }

    pub(super) fn total(&self) -> u64 {
        self.shards.iter().sum()
    }

    pub(super) fn add(&mut self, shard: usize, bytes: u64) {
        *grown(&mut self.shards, shard) += bytes;
    }

    /// Raises the size of a shard to a peak that it reaches.
    pub(super) fn raise_to(&mut self, shard: usize, bytes: u64) {
        self.add(shard, bytes.saturating_sub(self.of_shard(shard)));
    }

    /// Adds a key under its name on the target, and the overhead of its slot if that is new.
    pub(super) fn add_key(&mut self, shard: usize, entry: &Entry, size: KeySize) {
        let counted = self.slot(entry);
        let overhead = size.slot_bytes.saturating_sub(*counted);
        *counted += overhead;
        self.add(shard, size.bytes + overhead);
        *self.databases.entry((shard, entry.db)).or_default() += size.bytes + overhead;
        self.largest = self.largest.max(size.bytes);
        if entry.value.module_kind().is_some() {
            // RESTORE holds the decompressed fields until the value is complete.
            self.working_bytes = self.working_bytes.max(size.bytes);
        }
    }

    /// Subtracts an existing key that the import overwrites. Its slot exists, too.
    pub(super) fn subtract_key(&mut self, shard: usize, entry: &Entry, bytes: u64) {
        let overhead = std::mem::take(self.slot(entry));
        let total = grown(&mut self.shards, shard);
        *total = total.saturating_sub(bytes + overhead);
    }

    fn slot(&mut self, entry: &Entry) -> &mut u64 {
        grown(&mut self.slots, entry.db as usize * usize::from(SLOTS) + slot_of(&entry.key).index())
    }
}

fn grown(numbers: &mut Vec<u64>, index: usize) -> &mut u64 {
    if numbers.len() <= index {
        numbers.resize(index + 1, 0);
    }
    &mut numbers[index]
}
