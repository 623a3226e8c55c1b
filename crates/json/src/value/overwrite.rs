//! The most common write in one pass: a small scalar replaces a small value, and no ancestor changes its representation.

use super::buffer::Buffer;
use super::container::{Large, Weight};
use super::encoding::{self, HEADER, Kind, MAX_PACKED};
use super::{Value, ValueRef, resolve_index};
use triomphe::Arc;

/// Selects one child.
#[derive(Clone, Copy)]
pub(crate) enum Selector<'a> {
    Name(&'a [u8]),
    Index(i64),
}

impl Value {
    /// Replaces a descendant with the encoding `new`. Returns false and changes nothing if it is missing or large, or if an ancestor
    /// would become large or packed.
    pub(crate) fn overwrite(&mut self, path: &[Selector<'_>], new: &[u8]) -> bool {
        match self {
            Value::Packed(bytes) => in_packed(bytes, 0, path, new, 0),
            Value::Large(large) => in_large(large, path, new),
        }
        .is_some()
    }
}

fn in_large(large: &mut Arc<Large>, path: &[Selector<'_>], new: &[u8]) -> Option<()> {
    let (selector, rest) = path.split_first()?;
    let parent = ValueRef::from_large(large);
    let index = match (*selector, parent.kind()) {
        (Selector::Name(name), Kind::Object) => parent.member(name)?.0,
        (Selector::Index(index), Kind::Array) => {
            let len = parent.length();
            resolve_index(index, len).filter(|index| *index < len)?
        }
        _ => return None,
    };
    let Large::Container(container) = Large::make_mut(large) else { return None };
    let total = &mut container.weight;
    let mut result = None;
    container.items.edit_leaf(index, &mut |leaf, index| {
        let at = leaf.seek(index);
        let old = leaf.item(at);
        *total -= Weight::of(old);
        result = if old.large.is_some() {
            in_large(&mut leaf.links[at.link], rest, new)
        } else {
            let min_len = (MAX_PACKED + 1).saturating_sub(HEADER + total.encoded_len);
            in_packed(&mut leaf.bytes, at.offset, rest, new, min_len)
        };
        *total += Weight::of(leaf.item(at));
    });
    result
}

/// The packed value at offset `start` must stay packed, and keep at least `min_len` bytes.
fn in_packed(
    bytes: &mut Buffer,
    start: usize,
    path: &[Selector<'_>],
    new: &[u8],
    min_len: usize,
) -> Option<()> {
    let len = encoding::item_len(&bytes[start..]);
    let fits = |old_len| (min_len..=MAX_PACKED).contains(&(len - old_len + new.len()));
    replace(bytes, start, path, new, &fits).map(drop)
}

/// Returns the length of the replaced value, if `fits` accepts it.
fn replace(
    bytes: &mut Buffer,
    start: usize,
    path: &[Selector<'_>],
    new: &[u8],
    fits: &impl Fn(usize) -> bool,
) -> Option<usize> {
    let rest_of_buffer = &bytes[start..];
    let len = encoding::item_len(rest_of_buffer);
    let Some((selector, rest)) = path.split_first() else {
        fits(len).then(|| bytes.splice(start..start + len, new))?;
        return Some(len);
    };
    let offset = child_offset(&rest_of_buffer[..len], *selector)?;
    let old_len = replace(bytes, start + offset, rest, new, fits)?;
    encoding::set_item_len(&mut bytes[start..], len - old_len + new.len());
    Some(old_len)
}

fn child_offset(parent: &[u8], selector: Selector<'_>) -> Option<usize> {
    let value = ValueRef::from_packed(parent);
    let mut items = value.items();
    let child = match (selector, value.kind()) {
        (Selector::Name(name), Kind::Object) => items.find_member(name)?.1,
        (Selector::Index(index @ 0..), Kind::Array) => items.nth(index.try_into().ok()?)?,
        (Selector::Index(index), Kind::Array) => items.nth(resolve_index(index, value.length())?)?,
        _ => return None,
    };
    Some(parent.len() - items.bytes.len() - child.bytes.len())
}
