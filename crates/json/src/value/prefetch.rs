//! Prefetches the memory that a path reads first.

use super::Value;
use super::container::Large;
use super::tree::Node;
use prefetch_index::prefetch_index;
use std::slice::from_ref;

const CACHE_LINE_BYTES: usize = 64;
/// The CPU prefetches the rest of a longer scan by itself.
const MAX_BYTES: usize = 1024;

impl Value {
    /// Prefetches the blocks that are `hops` pointers below the value's own.
    pub(crate) fn prefetch(&self, hops: usize) {
        match (self, hops) {
            (Value::Packed(bytes), 0) => prefetch_bytes(bytes),
            (Value::Packed(_), _) => {}
            (Value::Large(large), 0) => prefetch_index(from_ref(&**large), 0),
            (Value::Large(large), _) => {
                let Large::Container(container) = &**large else { return };
                let node = &*container.items.node;
                if hops == 1 {
                    prefetch_index(from_ref(node), 0);
                } else if let Node::Leaf(leaf) = node {
                    prefetch_bytes(&leaf.bytes);
                    prefetch_index(&leaf.links[..], 0);
                }
            }
        }
    }
}

#[inline]
pub(super) fn prefetch_bytes(bytes: &[u8]) {
    for line in 0..bytes.len().min(MAX_BYTES).div_ceil(CACHE_LINE_BYTES) {
        prefetch_index(bytes, line * CACHE_LINE_BYTES);
    }
}
