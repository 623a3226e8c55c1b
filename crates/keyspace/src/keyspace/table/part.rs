//! One segment of a table with its range of hashes, so that a copy can read a table while it grows and shrinks.

use super::{BRANCH_BITS, Node, Table};

/// The keys of a table in a range of hashes, at one moment.
#[derive(Debug)]
pub(crate) struct Part {
    /// At most one segment. It may also have keys before `first`.
    pub(crate) table: Table,
    pub(crate) first: u64,
    pub(crate) last: u64,
}

impl Table {
    /// The keys from this hash to the end of its segment.
    pub(crate) fn part(&self, first: u64) -> Part {
        let mut node = &self.root;
        let mut used = 0;
        let mut common_bits = 0;
        while let Node::Branch(branch) = node {
            let child = &branch.children[branch.child_of(first, used)];
            node = &child.node;
            common_bits = used + child.depth;
            used += BRANCH_BITS;
        }
        Part { table: Table { root: node.clone() }, first, last: first | u64::MAX >> common_bits }
    }
}

impl Part {
    /// The memory that a duplicate of the segment takes.
    pub(crate) fn segment_bytes(&self) -> u64 {
        self.table.segment(self.first).map_or(0, |segment| segment.duplicate_bytes() as u64)
    }
}
