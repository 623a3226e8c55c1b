//! Read access to values, whatever their representation.

use super::buffer::Buffer;
use super::container::{Container, Large};
use super::encoding::{self, HEADER, Kind, LINK};
use super::owned::Value;
use super::tree::Tree;
use crate::{budget::Budget, error::Error, number::Number};
use triomphe::Arc;

/// A value in a document.
#[derive(Clone, Copy, Debug)]
pub struct ValueRef<'a> {
    /// What a leaf stores: the encoding, or a link.
    pub(super) bytes: &'a [u8],
    pub(super) large: Option<&'a Arc<Large>>,
}

/// The type of a value, with the content of a scalar.
#[derive(Clone, Copy, PartialEq, Debug)]
pub enum View<'a> {
    /// `null`.
    Null,
    /// `true` or `false`.
    Boolean(bool),
    /// A number.
    Number(Number),
    /// A string, in UTF-8.
    String(&'a [u8]),
    /// An array; see [`ValueRef::items`].
    Array,
    /// An object; see [`ValueRef::members`].
    Object,
}

impl<'a> ValueRef<'a> {
    #[inline]
    pub(crate) fn from_packed(bytes: &'a [u8]) -> Self {
        ValueRef { bytes, large: None }
    }

    #[inline]
    pub(super) fn from_large(large: &'a Arc<Large>) -> Self {
        ValueRef { bytes: &[LINK], large: Some(large) }
    }

    /// Its type.
    #[inline]
    pub fn kind(self) -> Kind {
        match self.large.map(|large| &**large) {
            None => Kind::of_tag(self.bytes[0]),
            Some(Large::String(_)) => Kind::String,
            Some(Large::Container(container)) => container.kind,
        }
    }

    /// Its type and scalar content.
    pub fn view(self) -> View<'a> {
        match self.kind() {
            Kind::Null => View::Null,
            Kind::Boolean => View::Boolean(self.bytes[0] == encoding::TRUE),
            Kind::Number => View::Number(encoding::read_number(self.bytes)),
            Kind::String => View::String(self.text()),
            Kind::Array => View::Array,
            Kind::Object => View::Object,
        }
    }

    /// The bytes of a string, the elements of an array or the members of an object; otherwise 0.
    pub fn length(self) -> usize {
        let items = || self.container().map_or_else(|| self.items().count(), |container| container.items.len);
        match self.kind() {
            Kind::String => self.text().len(),
            Kind::Object => items() / 2,
            _ => items(),
        }
    }

    /// The length of its encoding, which is close to that of its text.
    pub fn encoded_len(self) -> usize {
        self.large.map_or(self.bytes.len(), |large| large.encoded_len())
    }

    /// The accounted bytes of its encoding if it is small, and otherwise of its heap blocks.
    pub fn memory_usage(self) -> usize {
        self.large.map_or(self.bytes.len(), |large| large.allocated())
    }

    /// The elements of an array, or the names and values of an object in turn. A scalar has none.
    #[inline]
    pub fn items(self) -> Items<'a> {
        self.items_from(0)
    }

    /// The names and values of an object.
    pub fn members(self) -> impl Iterator<Item = (&'a [u8], ValueRef<'a>)> {
        let mut items = if self.kind() == Kind::Object { self.items() } else { Items::default() };
        std::iter::from_fn(move || items.next_member())
    }

    /// The index of the first element that equals `wanted`, from `start` and before `end`. Negative bounds count from the end, and an
    /// `end` of 0 means the end. As in Redis, a `start` beyond the array means its last element.
    ///
    /// # Errors
    /// When the work limit is reached.
    pub fn position(
        self,
        wanted: ValueRef<'_>,
        start: i64,
        end: i64,
        budget: &mut Budget,
    ) -> Result<Option<usize>, Error> {
        let len = self.length();
        let start = super::clamp_index(start, len).min(len.saturating_sub(1));
        let end = if end == 0 { len } else { super::clamp_index(end, len) };
        self.charge_lookup(&[], budget)?;
        for (index, element) in (start..end).zip(self.items_from(start)) {
            if element.equals(wanted, budget)? {
                return Ok(Some(index));
            }
        }
        Ok(None)
    }

    #[inline]
    pub(crate) fn packed(self) -> Option<&'a [u8]> {
        self.large.is_none().then_some(self.bytes)
    }

    /// Copies a packed value, and shares a large one.
    pub(crate) fn to_value(self) -> Value {
        match self.large {
            Some(large) => Value::Large(large.clone()),
            None => Value::Packed(Buffer::concat(&[self.bytes])),
        }
    }

    /// The content of a value that is known to be a string.
    #[inline]
    pub(crate) fn text(self) -> &'a [u8] {
        match self.large.map(|large| &**large) {
            Some(Large::String(text)) => text,
            _ => encoding::read_string(self.bytes),
        }
    }

    /// `start` is at most the number of items.
    #[inline]
    pub(crate) fn items_from(self, start: usize) -> Items<'a> {
        match self.container() {
            Some(container) => container.items.iter_from(start),
            None if self.kind().is_container() => {
                Items { bytes: &self.bytes[encoding::skip(self.bytes, HEADER, start)..], ..Items::default() }
            }
            None => Items::default(),
        }
    }

    pub(crate) fn item(self, index: usize) -> ValueRef<'a> {
        self.items_from(index).next().expect("the caller has found the item")
    }

    /// The item index and the value of an object's member.
    pub(crate) fn member(self, name: &[u8]) -> Option<(usize, ValueRef<'a>)> {
        if let Some(Container { index: Some(index), items, .. }) = self.container() {
            return index.get(items, name);
        }
        if self.kind() == Kind::Object { self.items().find_member(name) } else { None }
    }

    /// Charges the search for one item, which scans the packed value or a leaf.
    pub(crate) fn charge_lookup(self, name: &[u8], budget: &mut Budget) -> Result<(), Error> {
        budget.scan(self.encoded_len().min(encoding::MAX_PACKED) + name.len())
    }

    /// Its levels of arrays and objects. This visits the whole value.
    pub(crate) fn depth(self) -> usize {
        if self.kind().is_container() { 1 + self.items().map(ValueRef::depth).max().unwrap_or(0) } else { 0 }
    }

    /// Deep equality. The order of members does not count, and 1 is not 1.0.
    pub(crate) fn equals(self, other: ValueRef<'_>, budget: &mut Budget) -> Result<bool, Error> {
        // The encoding is canonical, and both float zeros have the same length.
        if self.encoded_len() != other.encoded_len() || self.kind() != other.kind() {
            return budget.spend(1).map(|()| false);
        }
        budget.scan(if self.kind().is_container() { 0 } else { self.encoded_len() })?;
        // With equal lengths, `other` has no items left when all of these have matched.
        match self.view() {
            View::Array => {
                for (a, b) in self.items().zip(other.items()) {
                    if !a.equals(b, budget)? {
                        return Ok(false);
                    }
                }
            }
            View::Object => {
                for (name, a) in self.members() {
                    other.charge_lookup(name, budget)?;
                    match other.member(name) {
                        Some((_, b)) if a.equals(b, budget)? => {}
                        _ => return Ok(false),
                    }
                }
            }
            scalar => return Ok(scalar == other.view()),
        }
        Ok(true)
    }

    fn container(self) -> Option<&'a Container> {
        match &**self.large? {
            Large::Container(container) => Some(container),
            Large::String(_) => None,
        }
    }
}

/// An iterator over the items of an array or object.
#[derive(Clone, Default, Debug)]
pub struct Items<'a> {
    /// The rest of the current leaf or packed value.
    pub(super) bytes: &'a [u8],
    pub(super) links: &'a [Arc<Large>],
    /// The tree, and the index at which its next leaf begins.
    pub(super) rest: Option<(&'a Tree, usize)>,
}

impl<'a> Items<'a> {
    #[inline]
    pub(super) fn next_member(&mut self) -> Option<(&'a [u8], ValueRef<'a>)> {
        Some((self.next()?.text(), self.next()?))
    }

    /// Advances past the member with this name, and returns the item index and the value.
    #[inline(always)]
    pub(super) fn find_member(&mut self, name: &[u8]) -> Option<(usize, ValueRef<'a>)> {
        let mut index = 1;
        loop {
            let other = self.next()?.text();
            let value = self.next()?;
            // Similar names mostly differ at the end, and this test is cheaper than a call of memcmp.
            if other.len() == name.len() && other.last() == name.last() && other == name {
                return Some((index, value));
            }
            index += 2;
        }
    }
}

impl<'a> Iterator for Items<'a> {
    type Item = ValueRef<'a>;

    #[inline(always)]
    fn next(&mut self) -> Option<ValueRef<'a>> {
        if self.bytes.is_empty() {
            let (tree, start) = self.rest?;
            *self = tree.iter_from(start);
        }
        let (bytes, rest) = self.bytes.split_at(encoding::item_len(self.bytes));
        self.bytes = rest;
        let large = if bytes[0] == LINK { self.links.split_off_first() } else { None };
        Some(ValueRef { bytes, large })
    }
}
