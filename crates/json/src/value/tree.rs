//! A copy-on-write B+tree of items by position. Unlike the keyspace's tree of byte strings, its leaves own nested values.
//!
//! Invariant: all leaves are at the same depth, and only the root may be empty.

use super::leaf::{Leaf, MAX_LOAD};
use super::{Items, ValueRef};
use kvorum_value::{DefragStep, Defragment, allocation, defragment_fields, sharing::count_unshared};
use std::ops::{ControlFlow, Range};
use triomphe::Arc;

const MAX_CHILDREN: usize = 32;

/// The block of a node, with its reference count.
pub(super) const NODE_BYTES: usize = allocation::charge::<(usize, Node)>(64);

#[derive(Clone, Debug)]
pub(super) struct Tree {
    /// The number of items.
    pub(super) len: usize,
    pub(super) node: Arc<Node>,
}

#[derive(Clone, Debug)]
pub(super) enum Node {
    Leaf(Leaf),
    Branch(Vec<Tree>),
}

impl Tree {
    pub(super) fn new(node: Node) -> Tree {
        let len = match &node {
            Node::Leaf(leaf) => leaf.len,
            Node::Branch(children) => children.iter().map(|child| child.len).sum(),
        };
        Tree { len, node: Arc::new(node) }
    }

    /// Joins trees of equal height.
    pub(super) fn join(mut trees: Vec<Tree>) -> Tree {
        while trees.len() > 1 {
            trees = trees
                .chunks(MAX_CHILDREN)
                .map(|children| Tree::new(Node::Branch(children.to_vec())))
                .collect();
        }
        trees.pop().unwrap_or_else(|| Tree::new(Node::default()))
    }

    pub(super) fn iter_from(&self, start: usize) -> Items<'_> {
        let (leaf, index) = self.leaf(start);
        let end = start - index + leaf.len;
        Items { rest: (end < self.len).then_some((self, end)), ..leaf.iter_from(index) }
    }

    /// The leaf of an item, and its index there.
    pub(super) fn leaf(&self, mut index: usize) -> (&Leaf, usize) {
        let mut tree = self;
        loop {
            match &*tree.node {
                Node::Leaf(leaf) => return (leaf, index),
                Node::Branch(children) => tree = &children[find_child(children, &mut index)],
            }
        }
    }

    pub(super) fn insert(&mut self, index: usize, item: ValueRef<'_>) {
        self.edit_leaf(index, &mut |leaf, index| leaf.insert(index, item));
    }

    pub(super) fn remove(&mut self, range: Range<usize>) {
        let mut left = range.len();
        while left > 0 {
            self.edit_leaf(range.start, &mut |leaf, index| {
                let count = left.min(leaf.len - index);
                leaf.remove(index..index + count);
                left -= count;
            });
        }
    }

    /// Calls `change` with the leaf of an item and its index there. The leaf may lose any number of items, or grow by one.
    pub(super) fn edit_leaf(&mut self, index: usize, change: &mut dyn FnMut(&mut Leaf, usize)) {
        self.descend(index, change);
        if let Some(right) = self.split_if_overfull() {
            *self = Tree::new(Node::Branch(vec![self.clone(), right]));
        }
        while let Node::Branch(children) = &*self.node
            && let [only] = &children[..]
        {
            *self = only.clone();
        }
    }

    fn descend(&mut self, mut index: usize, change: &mut dyn FnMut(&mut Leaf, usize)) {
        match self.node_mut() {
            Node::Leaf(leaf) => {
                change(leaf, index);
                self.len = leaf.len;
            }
            Node::Branch(children) => {
                let child = find_child(children, &mut index);
                let old_len = children[child].len;
                children[child].descend(index, change);
                let new_len = children[child].len;
                rebalance(children, child);
                self.len = self.len - old_len + new_len;
            }
        }
    }

    fn node_mut(&mut self) -> &mut Node {
        self.report_if_shared();
        Arc::make_mut(&mut self.node)
    }

    /// The top node is about to be copied or dropped.
    fn report_if_shared(&self) {
        if !self.node.is_unique() {
            let content = match &*self.node {
                Node::Leaf(leaf) => allocation::block(leaf.bytes.len()) + size_of_val(&leaf.links[..]),
                Node::Branch(children) => size_of_val(&children[..]),
            };
            count_unshared((NODE_BYTES + content) as u64);
        }
    }

    /// The load of the top node, and its limit.
    fn load(&self) -> (usize, usize) {
        match &*self.node {
            Node::Leaf(leaf) => (leaf.load(), MAX_LOAD),
            Node::Branch(children) => (children.len(), MAX_CHILDREN),
        }
    }

    fn split_if_overfull(&mut self) -> Option<Tree> {
        let (load, max_load) = self.load();
        if load <= max_load {
            return None;
        }
        let right = Tree::new(match self.node_mut() {
            Node::Leaf(leaf) => Node::Leaf(leaf.split()),
            Node::Branch(children) => {
                let right = children.split_off(load / 2);
                allocation::fit(children);
                Node::Branch(right)
            }
        });
        self.len -= right.len;
        Some(right)
    }

    fn append(&mut self, right: &Tree) {
        right.report_if_shared();
        self.len += right.len;
        match (self.node_mut(), &*right.node) {
            (Node::Leaf(left), Node::Leaf(right)) => left.append(right),
            (Node::Branch(left), Node::Branch(right)) => left.extend_from_slice(right),
            _ => unreachable!("siblings have the same height"),
        }
    }
}

/// Finds the child with an item, and makes `index` relative to it. The end belongs to the last child.
fn find_child(children: &[Tree], index: &mut usize) -> usize {
    let mut child = 0;
    while child + 1 < children.len() && *index >= children[child].len {
        *index -= children[child].len;
        child += 1;
    }
    child
}

/// Removes, merges or splits a child that has changed.
fn rebalance(children: &mut Vec<Tree>, mut child: usize) {
    let (load, max_load) = children[child].load();
    if load == 0 {
        children.remove(child);
        return;
    }
    if load < max_load / 3 && children.len() > 1 {
        child = child.saturating_sub(1);
        let right = children.remove(child + 1);
        children[child].append(&right);
    }
    if let Some(right) = children[child].split_if_overfull() {
        allocation::reserve(children, children.len() + 1);
        children.insert(child + 1, right);
    }
}

impl Default for Node {
    fn default() -> Node {
        Node::Leaf(Leaf::default())
    }
}

defragment_fields!(Tree: node);

impl Defragment for Node {
    fn defragment(&mut self, step: &mut DefragStep<'_>) -> ControlFlow<()> {
        match self {
            Node::Leaf(leaf) => leaf.defragment(step),
            Node::Branch(children) => children.defragment(step),
        }
    }
}
