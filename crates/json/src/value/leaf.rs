//! Consecutive items of a large array or object.

use super::buffer::Buffer;
use super::container::{Large, Weight};
use super::encoding::{self, LINK};
use super::owned::edit_packed;
use super::prefetch::prefetch_bytes;
use super::{Items, Value, ValueRef};
use kvorum_value::{allocation, defragment_fields};
use std::ops::Range;
use triomphe::Arc;

/// The largest [`load`] of a leaf.
pub(super) const MAX_LOAD: usize = 3072;

/// How full a leaf is. It bounds both the bytes that a write copies and the items that a lookup skips.
pub(super) fn load(bytes: usize, items: usize) -> usize {
    bytes + 24 * items
}

#[derive(Clone, Default, Debug)]
pub(super) struct Leaf {
    pub(super) len: usize,
    /// The packed items, with a [`LINK`] in the place of each large one.
    pub(super) bytes: Buffer,
    pub(super) links: Vec<Arc<Large>>,
}

defragment_fields!(Leaf: bytes, links);

/// Where an item begins, in the bytes and in the links.
#[derive(Clone, Copy, Default)]
pub(super) struct Cursor {
    pub(super) offset: usize,
    pub(super) link: usize,
}

impl Cursor {
    #[inline]
    fn advance(&mut self, bytes: &[u8]) {
        self.link += usize::from(bytes[self.offset] == LINK);
        self.offset += encoding::item_len(&bytes[self.offset..]);
    }
}

impl Leaf {
    pub(super) fn load(&self) -> usize {
        load(self.bytes.len(), self.len)
    }

    pub(super) fn iter_from(&self, index: usize) -> Items<'_> {
        let at = self.seek(index);
        Items { bytes: &self.bytes[at.offset..], links: &self.links[at.link..], rest: None }
    }

    pub(super) fn insert(&mut self, index: usize, item: ValueRef<'_>) {
        self.write(self.seek(index), 0, item);
        self.len += 1;
    }

    pub(super) fn remove(&mut self, range: Range<usize>) {
        let start = self.seek(range.start);
        let end = self.seek(range.end);
        self.bytes.splice(start.offset..end.offset, &[]);
        self.links.drain(start.link..end.link);
        allocation::fit(&mut self.links);
        self.len -= range.len();
    }

    /// Does [`Value::edit`] on an item, and updates its share of `total`.
    pub(super) fn edit(
        &mut self,
        index: usize,
        location: &[u32],
        change: &mut dyn FnMut(&mut Value),
        total: &mut Weight,
    ) {
        let at = self.seek(index);
        let old = self.item(at);
        let old_len = old.bytes.len();
        *total -= Weight::of(old);
        if old.large.is_some() {
            // Taking the link out keeps it unique, so that the change copies nothing.
            let mut value = Value::Large(self.links.remove(at.link));
            value.edit(location, change);
            match value {
                Value::Large(large) => self.links.insert(at.link, large),
                Value::Packed(_) => {
                    self.write(at, old_len, value.as_ref());
                    allocation::fit(&mut self.links);
                }
            }
        } else if let Some(large) = edit_packed(&mut self.bytes, at.offset, location, change) {
            self.write(at, old_len, large.as_ref());
        }
        *total += Weight::of(self.item(at));
    }

    /// Splits off the second half of the load.
    pub(super) fn split(&mut self) -> Leaf {
        let mut at = Cursor::default();
        let mut kept = 0;
        while load(at.offset, kept) < self.load() / 2 {
            at.advance(&self.bytes);
            kept += 1;
        }
        let bytes = Buffer::concat(&[&self.bytes[at.offset..]]);
        let right = Leaf { len: self.len - kept, bytes, links: self.links[at.link..].to_vec() };
        self.remove(kept..self.len);
        right
    }

    pub(super) fn append(&mut self, right: &Leaf) {
        self.len += right.len;
        self.bytes = Buffer::concat(&[&self.bytes, &right.bytes]);
        self.links.reserve_exact(right.links.len());
        self.links.extend_from_slice(&right.links);
    }

    #[inline]
    pub(super) fn seek(&self, index: usize) -> Cursor {
        let bytes = &*self.bytes;
        if index == self.len {
            return Cursor { offset: bytes.len(), link: self.links.len() };
        }
        // Each item's position depends on the one before, so the cache misses would not overlap.
        if index > 2 {
            prefetch_bytes(bytes);
        }
        let mut at = Cursor::default();
        for _ in 0..index {
            at.advance(bytes);
        }
        at
    }

    #[inline]
    pub(super) fn item(&self, at: Cursor) -> ValueRef<'_> {
        match &self.bytes[at.offset..] {
            [LINK, ..] => ValueRef::from_large(&self.links[at.link]),
            bytes => ValueRef::from_packed(&bytes[..encoding::item_len(bytes)]),
        }
    }

    /// Puts an item in the place of `old_len` bytes.
    fn write(&mut self, at: Cursor, old_len: usize, item: ValueRef<'_>) {
        self.bytes.splice(at.offset..at.offset + old_len, item.bytes);
        if let Some(large) = item.large {
            let links = self.links.len() + 1;
            allocation::reserve(&mut self.links, links);
            self.links.insert(at.link, large.clone());
        }
    }
}
