//! Prefetches the memory that several look-ups will read (group prefetching).
//!
//! The look-ups go down level by level together. Each level is requested for all of them before the next step, so the waits overlap.

use super::{Child, Node, Spread, Tree, child_by_key, guess};
use prefetch_index::prefetch_index;
use smallvec::SmallVec;

/// Look-ups on their way: the next node of each, and its key.
#[derive(Default)]
pub(crate) struct Prefetch<'a, const W: usize>(SmallVec<(&'a Node<W>, u64, Spread), 16>);

impl<'a, const W: usize> Prefetch<'a, W> {
    #[inline]
    pub(crate) fn add(&mut self, tree: &'a Tree<W>, key: u64) {
        if let Some(root) = &tree.root {
            self.0.push((root, key, tree.spread()));
        }
    }

    /// Takes all look-ups to their elements. With `may_insert`, an absent key is expected to be added.
    pub(crate) fn finish(&mut self, may_insert: bool) {
        let mut is_below = false;
        while !is_below {
            is_below = true;
            for (node, key, spread) in &mut self.0 {
                let Node::Branch(children) = node else { continue };
                *node = &children[child_by_key(children, (*key, &[]), spread)].node;
                match node {
                    Node::Leaf(pack) => pack.fetch_slots(guess(*key, *spread)),
                    Node::Branch(children) => {
                        let near = guess(*key, Spread { len: children.len(), ..*spread }).saturating_sub(2);
                        (near..near + 5).for_each(|place| prefetch_index(&children[..], place));
                        is_below = false;
                    }
                }
            }
        }
        for (node, key, spread) in &self.0 {
            if let Node::Leaf(pack) = node {
                pack.fetch_element(*key, guess(*key, *spread), may_insert);
            }
        }
    }
}

impl<const W: usize> Tree<W> {
    /// Prefetches the root node, which is all of a small tree.
    pub(crate) fn prefetch_root(&self) {
        match &self.root {
            Some(Node::Leaf(pack)) => pack.fetch_all(),
            Some(Node::Branch(children)) => crate::value::prefetch(&**children),
            None => {}
        }
    }

    /// Prefetches the way to the end of a tree with branches. Step 0 asks for the last child of the root, and step 1 for its leaf.
    pub(crate) fn prefetch_end(&self, step: usize) {
        let Some(Node::Branch(children)) = &self.root else { return };
        match children.last() {
            Some(Child { node: Node::Leaf(pack), len, .. }) if step > 0 => pack.fetch_slots(*len),
            _ => [1, children.len().saturating_sub(2), children.len() - 1]
                .into_iter()
                .for_each(|place| prefetch_index(&children[..], place)),
        }
    }
}
