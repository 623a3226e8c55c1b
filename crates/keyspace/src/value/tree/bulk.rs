//! Changes of many elements at once. They work on whole leaves, which is several times faster than a change for each element.

use super::{At, Child, Edit, LEAF, Node, Pack, Tree, fan, fit, join, pack::Draft, separator};
use std::ops::Range;
use triomphe::Arc;

/// Builds a tree from its elements in their order, from the leaves up (bulk loading). The leaves are full.
#[derive(Default)]
pub(crate) struct Loader<const W: usize> {
    leaves: Vec<Child<W>>,
    next: Draft<W>,
    /// Where the next leaf begins.
    begin: (u64, Box<[u8]>),
}

impl<const W: usize> Loader<W> {
    /// Appends an element that belongs behind all others.
    #[inline]
    pub(crate) fn push(&mut self, key: u64, element: &[u8]) {
        if self.next.load_with(key, element.len()) > LEAF
            && let Some(last) = self.next.last()
        {
            let tail = separator::<W>(last, (key, element));
            self.end_leaf();
            self.begin = (key, tail);
        }
        self.next.push(key, element);
    }

    fn end_leaf(&mut self) {
        let ((key, tail), pack) = (std::mem::take(&mut self.begin), self.next.take());
        self.leaves.push(Child { key, tail, len: pack.len(), node: Node::Leaf(pack) });
    }

    pub(crate) fn finish(mut self) -> Tree<W> {
        if self.next.last().is_some() {
            self.end_leaf();
        }
        let mut level = self.leaves;
        while level.len() > 1 {
            let branches = level.len().div_ceil(fan(W));
            let mut children = level.into_iter();
            level = (0..branches).map(|_| Child::branch(children.by_ref().take(fan(W)).collect())).collect();
        }
        level.pop().map_or_else(Tree::default, |root| Tree { root: Some(root.node), len: root.len })
    }
}

impl<'a, const W: usize> FromIterator<(u64, &'a [u8])> for Tree<W> {
    /// The elements must be in their order.
    fn from_iter<I: IntoIterator<Item = (u64, &'a [u8])>>(elements: I) -> Tree<W> {
        let mut loader = Loader::default();
        elements.into_iter().for_each(|(key, element)| loader.push(key, element));
        loader.finish()
    }
}

impl<const W: usize> Tree<W> {
    /// Whether [`retain`](Self::retain) is faster than this many single removals.
    pub(crate) fn is_many(&self, removals: usize) -> bool {
        removals > 1 + self.len / 10
    }

    /// Builds the tree again, from the elements for which `keep` is true. It gets them in their order.
    /// Old leaves are freed as the new ones fill, so the tree never exists twice.
    pub(crate) fn retain(&mut self, mut keep: impl FnMut(&[u8]) -> bool) {
        kvorum_value::sharing::count_unshared(kvorum_value::sharing::WHOLE_VALUE);
        let mut loader = Loader::default();
        for pack in std::mem::take(self).into_leaves() {
            for (key, element) in pack.iter(0..pack.len()).filter(|(_, element)| keep(element)) {
                loader.push(key, element);
            }
        }
        *self = loader.finish();
    }

    /// Takes the tree apart, from its first leaf to its last.
    pub(crate) fn into_leaves(self) -> impl Iterator<Item = Pack<W>> {
        let mut nodes = Vec::from_iter(self.root);
        std::iter::from_fn(move || {
            loop {
                match nodes.pop()? {
                    Node::Branch(children) => {
                        nodes.extend(Arc::unwrap_or_clone(children).into_iter().rev().map(|child| child.node))
                    }
                    Node::Leaf(pack) => return Some(pack),
                }
            }
        })
    }

    /// Removes the elements with these ranks, which exist and ascend. `see` gets each of them.
    pub(crate) fn remove_ranks(&mut self, ranks: &[usize], mut see: impl FnMut(&[u8])) {
        if !self.is_many(ranks.len()) {
            for rank in ranks.iter().rev() {
                self.edit(At::Index(*rank), Edit::Remove, |old| old.map(&mut see));
            }
            return;
        }
        let (mut all, mut ranks) = (0.., ranks.iter().copied().peekable());
        self.retain(|element| {
            let rank = all.next();
            ranks.next_if(|removed| Some(*removed) == rank).map(|_| see(element)).is_none()
        });
    }

    /// Removes the elements with these ranks, which exist. Returns their bytes. The time grows with the number of their leaves.
    pub(crate) fn remove_range(&mut self, ranks: Range<usize>) -> usize {
        if ranks.len() == 1 {
            return self.edit(At::Index(ranks.start), Edit::Remove, |old| old.map_or(0, <[u8]>::len));
        }
        let Some(root) = self.root.as_mut().filter(|_| !ranks.is_empty()) else { return 0 };
        self.len -= ranks.len();
        let bytes = root.remove_range(ranks);
        self.lower_root();
        bytes
    }
}

impl<const W: usize> Node<W> {
    fn remove_range(&mut self, ranks: Range<usize>) -> usize {
        let children = match self {
            Node::Leaf(pack) => return pack.remove(ranks),
            Node::Branch(children) => Arc::make_mut(children),
        };
        let (mut end, mut bytes, mut before) = (0, 0, 0usize);
        children.retain_mut(|child| {
            let start = end;
            end += child.len;
            before += usize::from(end <= ranks.start);
            let inside = ranks.start.clamp(start, end) - start..ranks.end.clamp(start, end) - start;
            child.len -= inside.len();
            bytes += match (child.len, inside.is_empty()) {
                (_, true) => 0,
                (0, _) => child.node.element_bytes(),
                _ => child.node.remove_range(inside),
            };
            child.len > 0
        });
        // At most two children have lost a part of their elements.
        (before.saturating_sub(1)..before + 2).rev().for_each(|place| join(children, place));
        fit(children);
        bytes
    }

    fn element_bytes(&self) -> usize {
        match self {
            Node::Leaf(pack) => Pack::element_bytes(pack),
            Node::Branch(children) => children.iter().map(|child| child.node.element_bytes()).sum(),
        }
    }
}
