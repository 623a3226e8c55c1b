//! The bytes of a string or of a small collection while a command changes them.
//!
//! A run of [texts](super::flat) does not store their number, but each write needs it for the key size histograms. So it is cached:
//! frequent changes adjust the count, and any other mutable access discards it.

use super::flat;
use std::ops::{Deref, DerefMut};

/// Bytes, and the number of texts in them if it is known.
#[derive(Clone, Default, Debug)]
pub(crate) struct FlatValue {
    pub(super) bytes: Vec<u8>,
    pub(super) count: Option<u16>,
}

impl FlatValue {
    /// The number of texts. The bytes must be a run of texts.
    #[inline]
    pub(crate) fn count(&mut self) -> usize {
        let count = self.count.map_or_else(|| flat::texts(&self.bytes).count(), usize::from);
        self.count = u16::try_from(count).ok();
        count
    }

    /// The bytes, for a change that adds exactly this many texts, or removes them if it is negative.
    #[inline]
    pub(super) fn growing_by(&mut self, texts: i16) -> &mut Vec<u8> {
        self.count = self.count.and_then(|count| count.checked_add_signed(texts));
        &mut self.bytes
    }

    /// Removes the [pair](flat::find_pair) with this name. Returns whether there was one.
    pub(super) fn remove_pair(&mut self, name: &[u8]) -> bool {
        let Some((place, _)) = flat::find_pair(&self.bytes, name) else { return false };
        self.growing_by(-2).drain(place);
        true
    }
}

impl From<Vec<u8>> for FlatValue {
    fn from(bytes: Vec<u8>) -> FlatValue {
        FlatValue { bytes, count: None }
    }
}

impl Deref for FlatValue {
    type Target = Vec<u8>;

    #[inline]
    fn deref(&self) -> &Vec<u8> {
        &self.bytes
    }
}

impl DerefMut for FlatValue {
    #[inline]
    fn deref_mut(&mut self) -> &mut Vec<u8> {
        self.count = None;
        &mut self.bytes
    }
}
