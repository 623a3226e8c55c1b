//! The memory that keys are charged for.
//!
//! Each key has two sizes, and both depend on its content only. The *nominal* size is its bytes plus fixed charges. The *allocated* size models
//! the allocator's blocks. Memory limits use the first below [`Feature::AllocatedSizes`], and the second from then on. Both are always summed,
//! so raising the level visits no key. Checksums and slot migrations use nominal sizes at every level.

use super::table::{self, Record};
use crate::{Feature, FeatureLevel, value::Content};

/// Counts over slots.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
pub struct Totals {
    /// Keys, including expired ones that are not removed yet.
    pub keys: usize,
    /// Keys with a TTL.
    pub expiring: usize,
    /// Accounted bytes.
    pub bytes: u64,
}

/// Counts over a key, a slot or a database, for all feature levels.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
pub struct Tally {
    pub(crate) keys: usize,
    pub(crate) expiring: usize,
    pub(crate) nominal: u64,
    pub(crate) allocated: u64,
    /// The part of `allocated` that the removal of all keys with a TTL would free.
    pub(crate) volatile: u64,
}

/// Nominal bytes of a key, beside its name and value.
const KEY_CHARGE: u64 = 24;
/// Nominal bytes of a TTL.
const DEADLINE_CHARGE: u64 = 40;

/// Allocated bytes of an element of the TTL index.
const INDEXED_BYTES: usize = 14;
/// Allocated bytes of a slot that has keys, and of one that has keys with a TTL.
const SLOT_BYTES: u64 = 240;
const SLOT_INDEX_BYTES: u64 = 128;

impl Tally {
    #[inline]
    pub(crate) fn of(key: &[u8], record: &Record<'_>) -> Tally {
        Tally::of_parts(key, record.content, record.deadline_ms)
    }

    #[inline]
    pub(crate) fn of_parts(key: &[u8], content: Content<'_>, deadline_ms: Option<u64>) -> Tally {
        let expiring = deadline_ms.is_some();
        let deadline = if expiring { DEADLINE_CHARGE } else { 0 };
        #[cfg(feature = "bugs")]
        let deadline = deadline + u64::from(expiring && kvorum_bugs::has(kvorum_bugs::Bug::SizeChanged));
        let index = if expiring || content.has_expiring_part() { INDEXED_BYTES } else { 0 };
        #[cfg(feature = "bugs")]
        let index = index + usize::from(expiring && kvorum_bugs::has(kvorum_bugs::Bug::AllocatedSizeChanged));
        let allocated = (table::allocated(key.len(), content, expiring) + index) as u64;
        Tally {
            keys: 1,
            expiring: usize::from(expiring),
            nominal: KEY_CHARGE + (key.len() + content.size()) as u64 + deadline,
            allocated,
            volatile: if expiring { allocated } else { 0 },
        }
    }

    /// Accounted bytes at a feature level.
    #[inline]
    pub fn bytes_at(self, level: u16) -> u64 {
        if level.supports(Feature::AllocatedSizes) { self.allocated } else { self.nominal }
    }

    pub(crate) fn totals_at(self, level: u16) -> Totals {
        Totals { keys: self.keys, expiring: self.expiring, bytes: self.bytes_at(level) }
    }

    /// The tally of a slot whose keys have this one.
    #[inline]
    pub fn with_slot(self) -> Tally {
        let table = u64::from(self.keys > 0) * SLOT_BYTES;
        let index = u64::from(self.expiring > 0) * SLOT_INDEX_BYTES;
        let volatile = self.volatile + index + u64::from(self.expiring == self.keys) * table;
        Tally { allocated: self.allocated + table + index, volatile, ..self }
    }

    /// Replaces a part of the sum.
    #[inline]
    pub fn change(&mut self, old: Tally, new: Tally) {
        self.keys = self.keys + new.keys - old.keys;
        self.expiring = self.expiring + new.expiring - old.expiring;
        self.nominal = self.nominal + new.nominal - old.nominal;
        self.allocated = self.allocated + new.allocated - old.allocated;
        self.volatile = self.volatile + new.volatile - old.volatile;
    }
}
