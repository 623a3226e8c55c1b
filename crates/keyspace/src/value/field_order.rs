//! The order of the fields of a `listpackex` hash.
//!
//! As in Redis, fields with a TTL come first, by expiration time. A field that gets a TTL precedes those with an equal one; a field that is
//! added without a TTL, or loses it, becomes the last. A change takes linear time, which `hash-max-listpack-entries` bounds.

use super::flat;
use kvorum_value::allocation::{block, fit, reserve};
use kvorum_value::defragment_fields;

/// Field names, as a [flat] run.
#[derive(Clone, Default, Debug)]
pub(super) struct FieldOrder {
    names: Vec<u8>,
}

impl FieldOrder {
    pub(super) fn iter(&self) -> impl Iterator<Item = &[u8]> {
        flat::texts(&self.names)
    }

    /// Adds a name at this rank, or at the end.
    pub(super) fn insert(&mut self, name: &[u8], rank: Option<usize>) {
        let end = self.names.len();
        let at = rank.map_or(end, |rank| flat::place(&self.names, rank).start);
        reserve(&mut self.names, end + flat::size(name));
        flat::splice(&mut self.names, at, at, &[name]);
    }

    pub(super) fn remove(&mut self, name: &[u8]) {
        let rank = self.iter().position(|other| flat::is_same(other, name));
        flat::remove(&mut self.names, rank.as_slice());
    }

    /// Frees spare capacity.
    pub(super) fn fit(&mut self) {
        fit(&mut self.names);
    }

    /// Allocated bytes in a box.
    pub(super) fn allocated(&self) -> usize {
        const BOX_BYTES: usize = 32;
        BOX_BYTES + block(self.names.len())
    }
}

defragment_fields!(FieldOrder: names);
