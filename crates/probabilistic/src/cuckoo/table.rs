//! One fixed-size Cuckoo table: a power of two of buckets, whose slots hold one-byte fingerprints.

use crate::murmur::murmur64a;
use crate::pages::Pages;
use std::mem::replace;
use std::ops::{Deref, Range};

/// The content of a free slot.
pub(super) const FREE: u8 = 0;

/// A fingerprint with one of its two buckets. Each table uses as many low bits of `bucket` as it needs.
#[derive(Clone, Copy)]
pub(super) struct Entry {
    pub(super) fingerprint: u8,
    pub(super) bucket: usize,
}

impl Entry {
    pub(super) fn of(item: &[u8]) -> Entry {
        let hash = murmur64a(item, 0);
        Entry { fingerprint: (hash % 255) as u8 + 1, bucket: hash as usize }
    }

    /// The same fingerprint with its other bucket. This is its own inverse.
    fn alternate(self) -> Entry {
        Entry { bucket: self.bucket ^ usize::from(self.fingerprint).wrapping_mul(0x5bd1_e995), ..self }
    }
}

/// Where an insertion ended, which is enough to undo it.
#[derive(Clone, Copy)]
pub(super) struct Placement {
    slot: u32,
    pub(super) evictions: u16,
}

/// A shared or mutable view of a layer.
pub(super) struct Table<P> {
    slots: P,
    bucket_size: usize,
    bucket_mask: usize,
}

impl<P: Deref<Target = Pages>> Table<P> {
    pub(super) fn new(slots: P, bucket_size: u8) -> Self {
        let buckets = 1 << (slots.len().trailing_zeros() - bucket_size.trailing_zeros());
        Table { slots, bucket_size: bucket_size.into(), bucket_mask: buckets - 1 }
    }

    /// The first slot in the entry's buckets that has this content.
    pub(super) fn find(&self, entry: Entry, content: u8) -> Option<usize> {
        self.find_in_bucket(entry, content).or_else(|| self.find_in_bucket(entry.alternate(), content))
    }

    /// As in the module, a bucket that is its own alternate counts twice.
    pub(super) fn count(&self, entry: Entry) -> usize {
        let slices =
            self.slots.slices(self.bucket(entry)).chain(self.slots.slices(self.bucket(entry.alternate())));
        slices.flatten().filter(|slot| **slot == entry.fingerprint).count()
    }

    fn find_in_bucket(&self, entry: Entry, content: u8) -> Option<usize> {
        let bucket = self.bucket(entry);
        let index = self.slots.slices(bucket.clone()).flatten().position(|slot| *slot == content)?;
        Some(bucket.start + index)
    }

    fn bucket(&self, entry: Entry) -> Range<usize> {
        let start = (entry.bucket & self.bucket_mask) * self.bucket_size;
        start..start + self.bucket_size
    }
}

impl Table<&mut Pages> {
    /// Stores the entry if one of its buckets has a free slot.
    pub(super) fn place(&mut self, entry: Entry) -> Option<Placement> {
        let slot = self.find(entry, FREE)?;
        self.replace(slot, entry.fingerprint);
        Some(Placement { slot: slot as u32, evictions: 0 })
    }

    /// Stores an entry whose buckets are full by moving a chain of others to their alternate buckets. A failure changes nothing.
    pub(super) fn displace(&mut self, mut entry: Entry, max_evictions: u16) -> Option<Placement> {
        for step in 0..max_evictions {
            entry = self.exchange(entry, step).alternate();
            if let Some(slot) = self.find_in_bucket(entry, FREE) {
                self.replace(slot, entry.fingerprint);
                return Some(Placement { slot: slot as u32, evictions: step + 1 });
            }
        }
        self.unwind(entry, max_evictions);
        None
    }

    /// Reverts the latest insertion.
    pub(super) fn undo(&mut self, placement: Placement) {
        let slot = placement.slot as usize;
        let entry = Entry { fingerprint: self.replace(slot, FREE), bucket: slot / self.bucket_size };
        self.unwind(entry, placement.evictions);
    }

    /// Removes one copy of the entry, and returns whether there was one.
    pub(super) fn remove(&mut self, entry: Entry) -> bool {
        self.find(entry, entry.fingerprint).map(|slot| self.replace(slot, FREE)).is_some()
    }

    /// Walks a chain of evictions backwards from its last victim.
    fn unwind(&mut self, mut entry: Entry, evictions: u16) {
        for step in (0..evictions).rev() {
            entry = self.exchange(entry.alternate(), step);
        }
    }

    /// Puts the entry into its bucket, and returns the victim of this step of a chain.
    fn exchange(&mut self, entry: Entry, step: u16) -> Entry {
        let slot = self.bucket(entry).start + usize::from(step) % self.bucket_size;
        Entry { fingerprint: self.replace(slot, entry.fingerprint), ..entry }
    }

    fn replace(&mut self, slot: usize, content: u8) -> u8 {
        replace(&mut self.slots.tail_mut(slot)[0], content)
    }
}
