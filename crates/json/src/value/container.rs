//! Large values, and their accounted memory.

use super::buffer::Buffer;
use super::encoding::{self, Kind, LARGE_HEADER};
use super::index::{DuplicateName, NameIndex};
use super::tree::{NODE_BYTES, Tree};
use super::{Value, ValueRef};
use kvorum_value::allocation::{block, charge};
use kvorum_value::{DefragStep, Defragment, sharing::count_unshared};
use std::ops::{AddAssign, ControlFlow, Range, SubAssign};
use triomphe::Arc;

/// The block of a large value, with its reference count.
const LARGE_BYTES: usize = charge::<(usize, Large)>(64);
/// The pointer to a large item, and its mark in the leaf.
const LINK_BYTES: usize = 9;
/// An entry of the name index, with its share of the tree.
const INDEX_ENTRY_BYTES: usize = 11;
/// An object with more members has a name index.
const MAX_UNINDEXED: usize = 16;

#[derive(Clone, Debug)]
pub(crate) enum Large {
    String(Vec<u8>),
    Container(Container),
}

impl Large {
    /// Copies the value if it is shared, but not its tree.
    pub(super) fn make_mut(large: &mut Arc<Large>) -> &mut Large {
        if !large.is_unique() {
            count_unshared(
                if let Large::String(_) = **large { large.allocated() } else { LARGE_BYTES } as u64
            );
        }
        Arc::make_mut(large)
    }

    pub(super) fn encoded_len(&self) -> usize {
        match self {
            Large::String(text) => LARGE_HEADER + text.len(),
            Large::Container(container) => LARGE_HEADER + container.weight.encoded_len,
        }
    }

    pub(super) fn allocated(&self) -> usize {
        match self {
            Large::String(text) => LARGE_BYTES + block(text.len()),
            Large::Container(Container { items, index, weight, .. }) => {
                let index = if index.is_some() { NODE_BYTES + items.len / 2 * INDEX_ENTRY_BYTES } else { 0 };
                LARGE_BYTES + NODE_BYTES + weight.allocated() + index
            }
        }
    }
}

/// A large array or object.
#[derive(Clone, Debug)]
pub(crate) struct Container {
    pub(super) kind: Kind,
    pub(super) items: Tree,
    pub(super) index: Option<NameIndex>,
    /// The sum over all items.
    pub(super) weight: Weight,
}

impl Container {
    pub(super) fn edit(&mut self, index: usize, location: &[u32], change: &mut dyn FnMut(&mut Value)) {
        self.items.edit_leaf(index, &mut |leaf, index| leaf.edit(index, location, change, &mut self.weight));
    }

    pub(super) fn splice(&mut self, range: Range<usize>, new: &[ValueRef<'_>]) {
        for item in self.items.iter_from(range.start).take(range.len()) {
            self.weight -= Weight::of(item);
        }
        self.items.remove(range.clone());
        for (index, item) in (range.start..).zip(new) {
            self.weight += Weight::of(*item);
            self.items.insert(index, *item);
        }
    }

    pub(super) fn push_member(&mut self, name: ValueRef<'_>, value: ValueRef<'_>) {
        let end = self.items.len;
        if let Some(index) = &mut self.index {
            index.set(&self.items, name.text(), end / 2);
        }
        self.splice(end..end, &[name, value]);
    }

    /// `last` is a copy of the last member, which moves to `position`.
    pub(super) fn remove_member(&mut self, position: usize, last: [ValueRef<'_>; 2]) {
        let end = self.items.len;
        let is_last = 2 * position + 2 == end;
        if let Some(index) = &mut self.index {
            index.remove(&self.items, position);
            if !is_last {
                index.set(&self.items, last[0].text(), position);
            }
        }
        self.splice(end - 2..end, &[]);
        if !is_last {
            self.splice(2 * position..2 * position + 2, &last);
        }
    }

    /// Builds or drops the name index, as the number of members requires.
    pub(super) fn update_index(&mut self) -> Result<(), DuplicateName> {
        if self.kind != Kind::Object || self.items.len <= 2 * MAX_UNINDEXED {
            self.index = None;
        } else if self.index.is_none() {
            self.index = Some(NameIndex::build(&self.items)?);
        }
        Ok(())
    }

    pub(super) fn into_value(self) -> Value {
        self.to_packed().map_or_else(|| Value::Large(Arc::new(Large::Container(self))), Value::Packed)
    }

    /// The encoding, if it is short enough for a packed value.
    pub(super) fn to_packed(&self) -> Option<Buffer> {
        encoding::is_packed(self.weight.encoded_len).then(|| {
            let items: Vec<u8> = self.items.iter_from(0).flat_map(|item| item.bytes).copied().collect();
            encoding::container(self.kind, &items)
        })
    }
}

/// What items add to their container.
#[derive(Clone, Copy, Default, Debug)]
pub(super) struct Weight {
    pub(super) encoded_len: usize,
    allocated_bits: usize,
}

impl Weight {
    /// Tree nodes and the unused ends of blocks are charged as averages: 1 bit per byte and 6 bits per item.
    #[inline]
    pub(super) fn of(item: ValueRef<'_>) -> Weight {
        let bits = item.large.map_or(9 * item.bytes.len(), |large| 9 * LINK_BYTES + 8 * large.allocated());
        Weight { encoded_len: item.encoded_len(), allocated_bits: bits + 6 }
    }

    pub(super) fn allocated(self) -> usize {
        self.allocated_bits / 8
    }
}

impl AddAssign for Weight {
    fn add_assign(&mut self, other: Weight) {
        self.encoded_len += other.encoded_len;
        self.allocated_bits += other.allocated_bits;
    }
}

impl SubAssign for Weight {
    fn sub_assign(&mut self, other: Weight) {
        self.encoded_len -= other.encoded_len;
        self.allocated_bits -= other.allocated_bits;
    }
}

impl Default for Large {
    /// What defragmentation leaves in the block that it frees.
    fn default() -> Large {
        Large::String(Vec::new())
    }
}

impl Defragment for Large {
    fn defragment(&mut self, step: &mut DefragStep<'_>) -> ControlFlow<()> {
        match self {
            Large::String(text) => text.defragment(step),
            Large::Container(container) => step.fields(&mut [&mut container.items, &mut container.index]),
        }
    }
}
