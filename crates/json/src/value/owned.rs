//! Owned values and their primitive changes. Each change leaves the value in the representation that its content requires.

use super::buffer::Buffer;
use super::container::{Container, Large};
use super::encoding::{self, HEADER, Kind, MAX_PACKED};
use super::{ContainerBuilder, ValueRef};
use crate::number::Number;
use kvorum_value::{DefragStep, Defragment, allocation, sharing::count_unshared};
use smallvec::SmallVec;
use std::ops::{ControlFlow, Range};
use triomphe::Arc;

#[derive(Clone, Debug)]
pub(crate) enum Value {
    Packed(Buffer),
    Large(Arc<Large>),
}

impl Value {
    pub(crate) fn null() -> Value {
        ValueRef::from_packed(&[encoding::NULL]).to_value()
    }

    pub(crate) fn boolean(value: bool) -> Value {
        ValueRef::from_packed(&[if value { encoding::TRUE } else { encoding::FALSE }]).to_value()
    }

    pub(crate) fn number(number: Number) -> Value {
        Value::Packed(encoding::number(number))
    }

    /// `text` is UTF-8.
    pub(crate) fn string(text: &[u8]) -> Value {
        if encoding::is_packed(text.len()) {
            Value::Packed(encoding::string(text))
        } else {
            Value::Large(Arc::new(Large::String(text.to_vec())))
        }
    }

    /// An empty array or object.
    pub(crate) fn empty(kind: Kind) -> Value {
        Value::Packed(encoding::container(kind, &[]))
    }

    #[inline]
    pub(crate) fn as_ref(&self) -> ValueRef<'_> {
        match self {
            Value::Packed(bytes) => ValueRef::from_packed(bytes),
            Value::Large(large) => ValueRef::from_large(large),
        }
    }

    /// The accounted bytes of its heap blocks.
    pub(crate) fn allocated(&self) -> usize {
        match self {
            Value::Packed(bytes) => Buffer::allocated(bytes.len()),
            Value::Large(large) => large.allocated(),
        }
    }

    /// Calls `change` once, on the descendant to which these item indexes lead.
    pub(crate) fn edit(&mut self, location: &[u32], change: &mut dyn FnMut(&mut Value)) {
        let Some((index, rest)) = location.split_first() else { return change(self) };
        match self {
            Value::Packed(bytes) => {
                if let Some(large) = edit_packed(bytes, 0, location, change) {
                    *self = large;
                }
            }
            Value::Large(_) => {
                self.change_container(|container| container.edit(*index as usize, rest, change))
            }
        }
    }

    /// Assigns a value. A clone of the document may keep any part of the old one.
    pub(crate) fn replace(&mut self, new: Value) {
        if let Value::Large(old) = self {
            count_unshared(old.allocated() as u64);
        }
        *self = new;
    }

    /// Extends a string.
    pub(crate) fn push_str(&mut self, suffix: &[u8]) {
        if let Value::Large(large) = self
            && let Large::String(text) = Large::make_mut(large)
        {
            allocation::reserve(text, text.len() + suffix.len());
            text.extend_from_slice(suffix);
        } else {
            *self = Value::string(&[self.as_ref().text(), suffix].concat());
        }
    }

    /// Replaces a range of items. It must not touch the names of a large object.
    pub(crate) fn splice(&mut self, range: Range<usize>, new: &[ValueRef<'_>]) {
        if !self.splice_packed(range.clone(), new) {
            self.change_container(|container| container.splice(range, new));
        }
    }

    /// Appends a member to an object that does not have the name.
    pub(crate) fn push_member(&mut self, name: ValueRef<'_>, value: ValueRef<'_>) {
        let end = 2 * self.as_ref().length();
        if !self.splice_packed(end..end, &[name, value]) {
            self.change_container(|container| container.push_member(name, value));
        }
    }

    /// Removes the member whose value is at this item index. As in Redis, the last member takes its place.
    pub(crate) fn remove_member(&mut self, index: usize) {
        let last = 2 * self.as_ref().length() - 1;
        let name = self.as_ref().item(last - 1).to_value();
        let value = self.as_ref().item(last).to_value();
        let moved = [name.as_ref(), value.as_ref()];
        if !self.splice_packed(last - 1..last + 1, &[]) {
            self.change_container(|container| container.remove_member(index / 2, moved));
        } else if index != last {
            self.splice(index - 1..index + 1, &moved);
        }
    }

    /// Does nothing and returns false unless the container is packed and would stay so.
    fn splice_packed(&mut self, range: Range<usize>, new: &[ValueRef<'_>]) -> bool {
        let Value::Packed(bytes) = self else { return false };
        let mut start = encoding::skip(bytes, HEADER, range.start);
        let end = encoding::skip(bytes, start, range.len());
        let len = bytes.len() - (end - start) + new.iter().map(|item| item.encoded_len()).sum::<usize>();
        if len > MAX_PACKED {
            return false;
        }
        bytes.splice(start..end, &[]);
        for item in new {
            bytes.splice(start..start, item.bytes);
            start += item.bytes.len();
        }
        encoding::set_item_len(bytes, len);
        true
    }

    /// Changes an array or object in its large representation.
    fn change_container(&mut self, change: impl FnOnce(&mut Container)) {
        if let Value::Packed(_) = self {
            *self = Value::Large(Arc::new(Large::Container(ContainerBuilder::unpack(self.as_ref()))));
        }
        if let Value::Large(large) = self
            && let Large::Container(container) = Large::make_mut(large)
        {
            change(container);
            match container.to_packed() {
                Some(bytes) => *self = Value::Packed(bytes),
                None => container.update_index().expect("changes keep names distinct"),
            }
        }
    }
}

/// Edits the packed value at offset `start` in place. If the result is large, returns it instead, and leaves `bytes` unchanged.
pub(super) fn edit_packed(
    bytes: &mut Buffer,
    start: usize,
    location: &[u32],
    change: &mut dyn FnMut(&mut Value),
) -> Option<Value> {
    let mut ancestors = SmallVec::<usize, 8>::new();
    let mut offset = start;
    for index in location {
        ancestors.push(offset);
        offset = encoding::skip(bytes, offset + HEADER, *index as usize);
    }
    let item_at = |offset| ValueRef::from_packed(&bytes[offset..encoding::skip(bytes, offset, 1)]);
    let mut value = item_at(offset).to_value();
    let old_len = value.as_ref().encoded_len();
    change(&mut value);
    let new_len = value.as_ref().encoded_len();

    if item_at(start).encoded_len() - old_len + new_len > MAX_PACKED {
        for (ancestor, index) in ancestors.iter().zip(location).rev() {
            let mut parent = item_at(*ancestor).to_value();
            parent.splice(*index as usize..*index as usize + 1, &[value.as_ref()]);
            value = parent;
        }
        return Some(value);
    }
    bytes.splice(offset..offset + old_len, value.as_ref().bytes);
    for ancestor in &ancestors {
        let header = &mut bytes[*ancestor..];
        encoding::set_item_len(header, encoding::item_len(header) - old_len + new_len);
    }
    None
}

impl Defragment for Value {
    fn defragment(&mut self, step: &mut DefragStep<'_>) -> ControlFlow<()> {
        match self {
            Value::Packed(bytes) => bytes.defragment(step),
            Value::Large(large) => large.defragment(step),
        }
    }
}
