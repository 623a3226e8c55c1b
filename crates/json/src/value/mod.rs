//! JSON values in memory.
//!
//! A value whose [encoding] takes at most 512 bytes is *packed*: it is just these bytes. A *large* value is reference-counted and copied on
//! write. A large array or object keeps its *items* in a B+tree, whose leaves hold the packed items side by side and point to the large
//! ones. An object's items are its names and values in turn.
//!
//! Invariant: whether a value is packed depends only on its content. The shape of a tree depends on its history, and no result or charge
//! may depend on it.

mod buffer;
mod builder;
mod container;
pub(crate) mod encoding;
mod index;
mod leaf;
mod overwrite;
mod owned;
mod prefetch;
mod tree;
mod view;

pub(crate) use builder::ContainerBuilder;
pub use encoding::Kind;
pub(crate) use overwrite::Selector;
pub(crate) use owned::Value;
pub use view::{Items, ValueRef, View};

/// The position that an index means in an array of `len` elements. A negative one counts from the end; `None` is before the start.
pub(crate) fn resolve_index(index: i64, len: usize) -> Option<usize> {
    let magnitude = usize::try_from(index.unsigned_abs()).unwrap_or(usize::MAX);
    if index < 0 { len.checked_sub(magnitude) } else { Some(magnitude) }
}

/// The same, limited to `0..=len`.
pub(crate) fn clamp_index(index: i64, len: usize) -> usize {
    resolve_index(index, len).unwrap_or(0).min(len)
}
