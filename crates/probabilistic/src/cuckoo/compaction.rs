//! Moves fingerprints into the slots that deletions have freed in older layers, and drops the newest layers once they are empty.
//!
//! An older layer is never larger, so a fingerprint's bucket there follows from its present one. The filter is valid after each move,
//! so a compaction can stop when its probes are spent.

use super::CuckooFilter;
use super::table::{Entry, FREE};
use crate::filter::{Filter, MAX_PROBES};

/// An automatic compaction may take this many probes, and search [`BUCKETS_PER_DELETION`] for each deletion since the last one. So a
/// deletion takes amortised constant time, even in a large filter with few items.
const BASE_PROBES: usize = 1 << 18;
const BUCKETS_PER_DELETION: usize = 256;

impl CuckooFilter {
    /// Compacts all layers, within the work limit of a command.
    pub fn compact(&mut self) {
        let mut probes = MAX_PROBES;
        for layer in (1..self.tables.count()).rev() {
            if self.drain(layer, &mut probes) == Some(0) && layer + 1 == self.tables.count() {
                self.tables.truncate(layer);
            }
        }
        self.deletions = 0;
    }

    /// The probes of [`compact`](Self::compact) in the worst case.
    pub fn compaction_probes(&self) -> usize {
        (self.tables.bytes() - self.tables.all()[0].len()).saturating_mul(self.lookup_probes())
    }

    /// The probes of the next [`remove`](Self::remove) in the worst case.
    pub fn removal_probes(&self) -> usize {
        self.lookup_probes() + self.compaction_after_removal().unwrap_or(0).min(self.compaction_probes())
    }

    /// The probes for an automatic compaction, if the next removal takes the deletions above a tenth of the items.
    pub(super) fn compaction_after_removal(&self) -> Option<usize> {
        let is_due = self.tables.count() > 1 && self.deletions >= self.items.saturating_sub(1) / 10;
        let earned = self.deletions.saturating_mul((BUCKETS_PER_DELETION * self.bucket_probes()) as u64);
        is_due.then_some(BASE_PROBES + earned.min((MAX_PROBES - BASE_PROBES) as u64) as usize)
    }

    /// Compacts layers up to the first that cannot be dropped.
    pub(super) fn shrink(&mut self, mut probes: usize) {
        while self.tables.count() > 1 && self.drain(self.tables.count() - 1, &mut probes) == Some(0) {
            self.tables.truncate(self.tables.count() - 1);
        }
        self.deletions = 0;
    }

    /// Moves what it can out of a layer. Returns the number of fingerprints that remain, or `None` when the probes are spent.
    fn drain(&mut self, layer: usize, probes: &mut usize) -> Option<usize> {
        let mut remaining = 0;
        let mut slot = 0;
        while slot < self.tables.all()[layer].len() {
            let slots = self.tables.all()[layer].tail(slot);
            let free = slots.iter().take_while(|slot| **slot == FREE).count();
            *probes = probes.checked_sub(1 + free / 8)?;
            slot += free;
            let Some(&fingerprint) = slots.get(free) else { continue };
            let entry = Entry { fingerprint, bucket: slot / usize::from(self.options.bucket_size) };
            let target = (0..layer).find(|older| self.table_mut(*older).place(entry).is_some());
            match target {
                Some(_) => self.tables.all_mut()[layer].tail_mut(slot)[0] = FREE,
                None => remaining += 1,
            }
            *probes =
                probes.saturating_sub(2 * self.bucket_probes() * target.map_or(layer, |older| older + 1));
            slot += 1;
        }
        Some(remaining)
    }
}
