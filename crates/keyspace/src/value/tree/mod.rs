//! A counted B+tree whose leaves are [packs](pack): the structure of all large collections.
//!
//! It is copied on write: a clone costs a reference count, and a change copies only the nodes on its way that are shared. Each branch knows
//! how many elements its children have, so elements are also found by rank. The order is that of (key, bytes). A tree whose keys have no
//! width (`W` = 0) keeps its elements where they were put.
//!
//! Contract: the elements determine every answer. How they are cut into nodes depends on the history, differs between replicas, and must
//! never be visible.
//!
//! - Leaves are prefix-compressed. A split redistributes elements with a neighbour, which keeps leaves over
//!   80% full.
//! - Large results are sorted in cache-sized buckets and bulk-loaded. Range deletions drop whole leaves.
//! - A batch's lookups descend together, so their cache misses overlap.

mod bulk;
mod pack;
mod prefetch;

use crate::interruption;
pub(crate) use bulk::Loader;
use kvorum_value::allocation::{block, fit, reserve};
use kvorum_value::{DefragStep, Defragment};
use pack::SPARE;
pub(crate) use pack::seek;
pub(crate) use pack::{CACHE_LINE, Pack};
pub(crate) use prefetch::Prefetch;
use std::ops::ControlFlow;
use triomphe::Arc;

/// Highest [load](Pack::load) of a leaf with more than one element, in bytes. Of the allocator's sizes, this one wastes little.
const LEAF: usize = 4096 - SPARE;

/// Most children of a branch in a tree with keys of this width. Trees in hash order have more leaves, and are rarely searched by rank.
const fn fan(width: usize) -> usize {
    if width == 4 { 255 } else { 127 }
}

/// Most branches on the way to a leaf. Each further level takes [`fan`] splits of the one below, so no server lives long enough for more.
const DEPTH: usize = 10;

/// A sequence of elements.
#[derive(Clone, Default, Debug)]
pub(crate) struct Tree<const W: usize> {
    /// `None` without elements.
    root: Option<Node<W>>,
    len: usize,
}

#[derive(Clone, Debug)]
enum Node<const W: usize> {
    Leaf(Pack<W>),
    Branch(Arc<Vec<Child<W>>>),
}

#[derive(Clone, Debug)]
struct Child<const W: usize> {
    /// The child begins at (key, tail). The tail is empty where the key is enough. Both have no meaning in a first child.
    key: u64,
    tail: Box<[u8]>,
    len: usize,
    node: Node<W>,
}

/// The place of an element.
#[derive(Clone, Copy)]
pub(crate) enum At<'a> {
    /// Its rank.
    Index(usize),
    /// The element with this key that begins with these bytes, or the place where it belongs.
    Key(u64, &'a [u8]),
}

/// A change of one element.
#[derive(Clone, Copy)]
pub(crate) enum Edit<'a> {
    /// Adds an element before the one that is at the place.
    Insert(&'a [u8]),
    /// Puts an element in the place of the one that is there, or adds it. No other element may begin with the same bytes.
    Put(&'a [u8]),
    /// Removes the element, if it is there.
    Remove,
}

/// The range of keys in a node and their number, known before the node is read.
#[derive(Clone, Copy)]
struct Spread {
    from: u64,
    to: u64,
    len: usize,
}

impl<const W: usize> Tree<W> {
    pub(crate) const EMPTY: Tree<W> = Tree { root: None, len: 0 };

    /// Number of elements.
    pub(crate) fn len(&self) -> usize {
        self.len
    }

    /// Allocated bytes of a tree of `len` elements with so many bytes in all. Keys of eight bytes are compressed, so the caller adds an
    /// estimate for them.
    ///
    /// The result is exact for one leaf. The cut into several leaves differs between replicas, so they are charged their average cost.
    #[inline]
    pub(crate) fn allocated(len: usize, element_bytes: usize) -> usize {
        /// The head of a leaf, and its place in a branch.
        const LEAF_BYTES: usize = 80;
        let (size, load) = Pack::<W>::estimate(len, element_bytes);
        if len == 0 {
            return 0;
        }
        if len == 1 || load <= LEAF {
            return block(size + SPARE);
        }
        let leaves = len.min(1 + load / (LEAF / 2));
        // Size classes add up to a quarter. Only leaves with a few long elements can all be near that.
        let rounding = size / 16 + size.saturating_sub(256 * len) / 12;
        size + rounding + leaves * LEAF_BYTES
    }

    /// The key and the bytes of an element. For a place without an element: those of the next one.
    #[inline(always)]
    pub(crate) fn get(&self, at: At<'_>) -> Option<(u64, &[u8])> {
        let (pack, index) = self.leaf(at, |_| ())?;
        pack.get(index)
    }

    /// Like [`get`](Self::get), for a change that keeps the length and the order.
    #[inline(always)]
    pub(crate) fn get_mut(&mut self, mut at: At<'_>) -> Option<&mut [u8]> {
        let (mut spread, mut node) = (self.spread(), self.root.as_mut()?);
        loop {
            match node {
                Node::Leaf(pack) => {
                    let index = pack.index(at, spread);
                    return (index < pack.len()).then(|| pack.get_mut(index));
                }
                Node::Branch(children) => {
                    let place = child(children, &mut at, &mut spread, false);
                    node = &mut Arc::make_mut(children)[place].node;
                }
            }
        }
    }

    /// Whether the root alone shows that some element has a lower key.
    pub(crate) fn surely_has_key_below(&self, key: u64) -> bool {
        matches!(&self.root, Some(Node::Branch(children)) if children.get(1).is_some_and(|second| second.key < key))
    }

    /// Number of elements below (key, bytes).
    pub(crate) fn rank(&self, key: u64, bytes: &[u8]) -> usize {
        let mut before = 0;
        let leaf = self.leaf(At::Key(key, bytes), |passed| {
            before += passed.iter().map(|child| child.len).sum::<usize>();
        });
        before + leaf.map_or(0, |(_, index)| index)
    }

    /// The elements from a rank on. Each leaf is looked up from the root, which costs little compared with its elements.
    pub(crate) fn iter(&self, rank: usize) -> impl Iterator<Item = (u64, &[u8])> {
        let mut next = rank;
        let leaves = std::iter::from_fn(move || {
            let (pack, index) = self.leaf(At::Index(next), |_| ()).filter(|_| next < self.len)?;
            interruption::check();
            next += pack.len() - index;
            Some(pack.iter(index..pack.len()))
        });
        leaves.flatten()
    }

    /// The elements before a rank, backwards.
    pub(crate) fn iter_back(&self, rank: usize) -> impl Iterator<Item = (u64, &[u8])> {
        let mut end = rank.min(self.len);
        let leaves = std::iter::from_fn(move || {
            let last = end.checked_sub(1)?;
            let (pack, index) = self.leaf(At::Index(last), |_| ())?;
            interruption::check();
            end = last - index;
            Some(pack.iter(0..index + 1).rev())
        });
        leaves.flatten()
    }

    /// Empties a tree that is one leaf, if `is_wanted` accepts that.
    #[inline]
    pub(crate) fn take_leaf(&mut self, is_wanted: impl FnOnce(&Pack<W>) -> bool) -> Option<Pack<W>> {
        let root = self.root.take_if(|root| matches!(root, Node::Leaf(pack) if is_wanted(pack)));
        let Some(Node::Leaf(pack)) = root else { return None };
        self.len = 0;
        Some(pack)
    }

    /// The range of all keys.
    fn spread(&self) -> Spread {
        Spread { from: 0, to: if W == 4 { u32::MAX.into() } else { u64::MAX }, len: self.len() }
    }

    /// The leaf of a place, and the index there. `pass` gets the children before the one that is taken.
    #[inline(always)]
    fn leaf(&self, mut at: At<'_>, mut pass: impl FnMut(&[Child<W>])) -> Option<(&Pack<W>, usize)> {
        let (mut node, mut spread) = (self.root.as_ref()?, self.spread());
        loop {
            match node {
                Node::Leaf(pack) => return Some((pack, pack.index(at, spread))),
                Node::Branch(children) => {
                    let place = child(children, &mut at, &mut spread, false);
                    pass(&children[..place]);
                    node = &children[place].node;
                }
            }
        }
    }

    /// See [`Pack::rekey_only`].
    pub(crate) fn rekey_only(&mut self, only: (u64, &[u8]), key: u64) -> bool {
        if let Some(Node::Leaf(pack)) = &mut self.root { pack.rekey_only(only, key) } else { false }
    }

    /// Makes a change. `see` gets the element that was at the place; `None` without one, and for [`Edit::Insert`].
    #[inline(always)]
    pub(crate) fn edit<T>(&mut self, at: At<'_>, edit: Edit<'_>, see: impl FnOnce(Option<&[u8]>) -> T) -> T {
        let (mut inside, mut spread) = (at, self.spread());
        let mut node = self.root.get_or_insert_with(|| Node::Leaf(Pack::default()));
        // For each branch on the way: the place of the child, and its number of elements.
        let (mut places, mut lens) = ([0; DEPTH], [const { None::<&mut usize> }; DEPTH]);
        let mut depth = 0;
        let pack = loop {
            match node {
                Node::Leaf(pack) => break pack,
                Node::Branch(children) => {
                    let children = Arc::make_mut(children);
                    let place = child(children, &mut inside, &mut spread, matches!(edit, Edit::Insert(_)));
                    let child = &mut children[place];
                    (places[depth], lens[depth], node) = (place as u8, Some(&mut child.len), &mut child.node);
                    depth += 1;
                }
            }
        };
        let bytes_before = pack.element_bytes();
        let (seen, right) = pack.edit(inside, edit, spread, see);
        let len = pack.len() + right.as_ref().map_or(0, |right| right.len);
        let has_shrunk = len < spread.len || pack.element_bytes() < bytes_before;
        let is_sparse = has_shrunk && pack.load() < LEAF / 4;
        for count in lens[..depth].iter_mut().flatten().chain([&mut &mut self.len]) {
            **count = **count + len - spread.len;
        }
        if right.is_some() || is_sparse {
            self.balance(&places[..depth], right);
        } else if has_shrunk {
            self.lower_root();
        }
        seen
    }

    /// Splits and joins the nodes on a way to a leaf that has become sparse, or from which `right` was split.
    fn balance(&mut self, way: &[u8], right: Option<Child<W>>) {
        if let Some(root) = &mut self.root
            && let Some(right) = root.balance(way, right)
        {
            let left = Child { key: 0, tail: Box::default(), len: self.len - right.len, node: root.clone() };
            *root = Node::Branch(Arc::new(vec![left, right]));
        }
        self.lower_root();
    }

    /// Removes roots with one child, and the root of an empty tree. Joins a few leaves that fit into one.
    #[inline]
    fn lower_root(&mut self) {
        while let Some(Node::Branch(children)) = &self.root
            && let [only] = &children[..]
        {
            self.root = Some(only.node.clone());
        }
        if let Some(Node::Branch(children)) = &self.root
            && (2..=4).contains(&children.len())
            && children.iter().all(|child| matches!(child.node, Node::Leaf(_)))
            && children.iter().map(|child| child.node.fill()).sum::<f64>() <= 0.9
        {
            self.root = Some(Node::Leaf(Pack::of(&self.iter(0).collect::<Vec<_>>())));
        }
        if self.len == 0 {
            self.root = None;
        }
    }
}

impl<const W: usize> From<Pack<W>> for Tree<W> {
    fn from(pack: Pack<W>) -> Tree<W> {
        Tree { len: pack.len(), root: Some(Node::Leaf(pack)) }
    }
}

impl<const W: usize> Child<W> {
    /// A branch of these children, which begins where the first one does.
    fn branch(mut children: Vec<Child<W>>) -> Child<W> {
        let (key, tail) = (children[0].key, std::mem::take(&mut children[0].tail));
        let len = children.iter().map(|child| child.len).sum();
        fit(&mut children);
        Child { key, tail, len, node: Node::Branch(Arc::new(children)) }
    }
}

/// The probable index of a key, if the keys are evenly spread, as hashes are, and scores and times nearly are.
#[inline]
fn guess(key: u64, Spread { from, to, len }: Spread) -> usize {
    // At the root of a tree in hash order.
    if to - from == u64::from(u32::MAX) {
        return (((key.clamp(from, to) - from) * len as u64) >> u32::BITS) as usize;
    }
    // The highest 16 bits are enough, and the division of short numbers is faster.
    let scale = 48u32.saturating_sub((to - from).leading_zeros());
    let [part, whole] = [key.clamp(from, to), to].map(|key| ((key - from) >> scale) as u32);
    (part * len as u32 / (whole + 1)) as usize
}

impl<const W: usize> Node<W> {
    /// Like [`Tree::balance`]. Returns the part of this node that does not fit any more and belongs to its right.
    fn balance(&mut self, way: &[u8], right: Option<Child<W>>) -> Option<Child<W>> {
        let (Node::Branch(children), [place, below @ ..]) = (self, way) else { return right };
        let (children, place, is_smaller) = (Arc::make_mut(children), usize::from(*place), right.is_none());
        let child = &mut children[place];
        if let Some(right) = child.node.balance(below, right) {
            child.len -= right.len;
            reserve(children, children.len() + 1);
            children.insert(place + 1, right);
            level(children, place);
        } else if child.len == 0 {
            children.remove(place);
        } else if is_smaller && child.node.fill() < 0.25 {
            join(children, if place + 1 < children.len() { place } else { place.saturating_sub(1) });
        }
        fit(children);
        let len = children.len();
        (len > fan(W)).then(|| {
            // A tree that grows at its end leaves full branches behind.
            let right = children.split_off(if place + 2 == len { len - 1 } else { len / 2 });
            fit(children);
            Child::branch(right)
        })
    }

    /// The share of the node that is in use.
    fn fill(&self) -> f64 {
        match self {
            Node::Leaf(pack) => pack.load() as f64 / LEAF as f64,
            Node::Branch(children) => children.len() as f64 / fan(W) as f64,
        }
    }
}

impl<const W: usize> Pack<W> {
    #[inline(always)]
    fn index(&self, at: At<'_>, spread: Spread) -> usize {
        match at {
            At::Index(index) => index,
            At::Key(key, bytes) => self.search(key, bytes, guess(key, spread)),
        }
    }

    #[inline(always)]
    fn edit<T>(
        &mut self,
        at: At<'_>,
        edit: Edit<'_>,
        spread: Spread,
        see: impl FnOnce(Option<&[u8]>) -> T,
    ) -> (T, Option<Child<W>>) {
        let index = self.index(at, spread);
        let old = if let Edit::Insert(_) = edit { None } else { self.get(index) };
        let old = old.filter(|(old_key, old)| match at {
            At::Index(_) => true,
            At::Key(key, bytes) => *old_key == key && old.starts_with(bytes),
        });
        let seen = see(old.map(|(_, old)| old));
        let key = match at {
            At::Key(key, _) => key,
            At::Index(_) => old.map_or(0, |(key, _)| key),
        };
        match (edit, old.map(|(_, old)| old)) {
            (Edit::Remove, None) => {}
            (Edit::Remove, Some(_)) => _ = self.remove(index..index + 1),
            (Edit::Put(element), Some(old)) if element.len() == old.len() => {
                self.get_mut(index).copy_from_slice(element)
            }
            (Edit::Put(element), Some(old))
                if element.len() < old.len() || self.has_room(key, element.len() - old.len()) =>
            {
                self.replace(index, element)
            }
            (Edit::Insert(element) | Edit::Put(element), old) => {
                if old.is_some() {
                    self.remove(index..index + 1);
                }
                return (seen, self.insert_or_split(index, key, element));
            }
        }
        (seen, None)
    }

    /// Whether the leaf has room for another element of so many bytes.
    fn has_room(&self, key: u64, bytes: usize) -> bool {
        self.len() == 0 || self.load_with(key, bytes) <= LEAF
    }

    #[inline]
    fn insert_or_split(&mut self, index: usize, key: u64, element: &[u8]) -> Option<Child<W>> {
        if self.has_room(key, element.len()) {
            self.insert(index, key, element);
            return None;
        }
        self.split(index, key, element)
    }

    /// Adds an element to a full leaf. Returns the leaf that follows it from now on.
    #[cold]
    fn split(&mut self, index: usize, key: u64, element: &[u8]) -> Option<Child<W>> {
        let len = self.len();
        // A tree that grows at one end leaves full leaves behind.
        if index == len {
            return Some(leaf_from(&[self.get(len - 1)?, (key, element)], 1));
        }
        if index == 0 {
            let first = self.get(0)?;
            let (first_key, tail) = (first.0, separator::<W>((key, element), first));
            let node = Node::Leaf(std::mem::replace(self, Pack::of(&[(key, element)])));
            return Some(Child { key: first_key, tail, len, node });
        }
        let mut all: Vec<_> = self.iter(0..len).collect();
        all.insert(index, (key, element));
        // So does one that grows at a place in its middle. And a long element is the last one of its leaf.
        let is_last = index == self.after_last_insertion() || element.len() > LEAF / 4;
        let cut = if is_last { index + 1 } else { all.len() / 2 };
        let right = leaf_from(&all, cut);
        *self = Pack::of(&all[..cut]);
        Some(right)
    }
}

/// A leaf with the elements from `cut` on, the first of which is not the first of all.
fn leaf_from<const W: usize>(all: &[(u64, &[u8])], cut: usize) -> Child<W> {
    let (key, tail) = (all[cut].0, separator::<W>(all[cut - 1], all[cut]));
    Child { key, tail, len: all.len() - cut, node: Node::Leaf(Pack::of(&all[cut..])) }
}

/// The shortest text that parts two neighbours; empty when their keys do.
fn separator<const W: usize>((last_key, last): (u64, &[u8]), (key, first): (u64, &[u8])) -> Box<[u8]> {
    if W == 0 || key != last_key {
        return Box::default();
    }
    let shared = first.iter().zip(last).take_while(|(a, b)| a == b).count();
    first[..shared + 1].into()
}

/// Makes two leaves of the two that a leaf at `place` was split into and a neighbour, if they have room. So leaves are more than four fifths full,
/// as in a B*-tree, and not two thirds.
fn level<const W: usize>(children: &mut Vec<Child<W>>, place: usize) {
    for first in [place, place.wrapping_sub(1)] {
        let Some(
            [
                Child { node: Node::Leaf(a), .. },
                Child { node: Node::Leaf(b), .. },
                Child { node: Node::Leaf(c), .. },
                ..,
            ],
        ) = children.get(first..)
        else {
            continue;
        };
        let packs = [a, b, c];
        let loads = packs.map(|pack| pack.load());
        // A longer leaf has a long element, which can only be its last one.
        if loads.iter().any(|load| *load > LEAF) || loads.iter().sum::<usize>() > LEAF * 15 / 8 {
            continue;
        }
        let all: Vec<_> = packs.iter().flat_map(|pack| pack.iter(0..pack.len())).collect();
        let half = all.iter().map(|(_, element)| element.len()).sum::<usize>() / 2;
        let ends = all.iter().scan(0, |end, (_, element)| {
            *end += element.len();
            Some(*end)
        });
        let cut = ends.take_while(|end| *end < half).count().clamp(1, all.len() - 1);
        let (left, right) = (Pack::of(&all[..cut]), leaf_from(&all, cut));
        (children[first].len, children[first].node) = (cut, Node::Leaf(left));
        children[first + 1] = right;
        children.remove(first + 2);
        return;
    }
}

/// The child for a place, which becomes a place in that child. At the border of two children, `inserts` takes the end of the first one.
#[inline(always)]
fn child<const W: usize>(
    children: &[Child<W>],
    at: &mut At<'_>,
    spread: &mut Spread,
    inserts: bool,
) -> usize {
    match at {
        At::Key(key, bytes) if W > 0 => child_by_key(children, (*key, bytes), spread),
        At::Key(..) => unreachable!("the tree has no keys"),
        At::Index(index) => {
            let (place, start) = child_by_rank(children, index.saturating_sub(inserts.into()), spread.len);
            (*index, spread.len) = (*index - start, children[place].len);
            place
        }
    }
}

/// The child that has a rank among `len` elements, or the last one; and the rank at which it begins.
#[inline]
fn child_by_rank<const W: usize>(children: &[Child<W>], rank: usize, len: usize) -> (usize, usize) {
    // From the nearer end, because lists change at their ends.
    if rank < len / 2 {
        let mut end = 0;
        let place = children.iter().position(|child| {
            end += child.len;
            end > rank
        });
        place.map_or((0, 0), |place| (place, end - children[place].len))
    } else {
        let mut start = len;
        let place = children.iter().rposition(|child| {
            start -= child.len;
            start <= rank
        });
        (place.unwrap_or(0), start)
    }
}

#[inline(always)]
fn child_by_key<const W: usize>(
    children: &[Child<W>],
    (key, bytes): (u64, &[u8]),
    spread: &mut Spread,
) -> usize {
    // The first child begins where its parent does: its own key and tail may be those of elements that are gone.
    let others = &children[1..];
    let mut place =
        seek(others.len(), guess(key, Spread { len: children.len(), ..*spread }), |i| others[i].key < key);
    if others.get(place).is_some_and(|next| next.key == key) {
        place += others[place..].partition_point(|child| child.key == key && *child.tail <= *bytes);
    }
    if let Some(before) = place.checked_sub(1) {
        spread.from = others[before].key;
    }
    spread.to = others.get(place).map_or(spread.to, |next| next.key);
    spread.len = children[place].len;
    place
}

/// Joins a child and the next one when both together are not too large.
fn join<const W: usize>(children: &mut Vec<Child<W>>, place: usize) {
    if place + 1 >= children.len() || children[place].node.fill() + children[place + 1].node.fill() > 0.75 {
        return;
    }
    let right = children.remove(place + 1);
    let left = &mut children[place];
    left.len += right.len;
    match (&mut left.node, right.node) {
        (Node::Leaf(left), Node::Leaf(below)) => {
            *left = Pack::of(&left.iter(0..left.len()).chain(below.iter(0..below.len())).collect::<Vec<_>>());
        }
        (Node::Branch(left), Node::Branch(below)) => {
            let (left, mut below) = (Arc::make_mut(left), Arc::unwrap_or_clone(below));
            (below[0].key, below[0].tail) = (right.key, right.tail);
            reserve(left, left.len() + below.len());
            left.append(&mut below);
        }
        _ => unreachable!("all leaves have the same depth"),
    }
}

impl<const W: usize> Defragment for Tree<W> {
    fn defragment(&mut self, step: &mut DefragStep<'_>) -> ControlFlow<()> {
        self.root.defragment(step)
    }
}

impl<const W: usize> Defragment for Node<W> {
    fn defragment(&mut self, step: &mut DefragStep<'_>) -> ControlFlow<()> {
        match self {
            Node::Leaf(pack) => pack.defragment(step),
            Node::Branch(children) => children.defragment(step),
        }
    }
}

impl<const W: usize> Defragment for Child<W> {
    fn defragment(&mut self, step: &mut DefragStep<'_>) -> ControlFlow<()> {
        step.fields(&mut [&mut self.tail, &mut self.node])
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::{collection::vec, prelude::*};

    /// A long element only fits at the end of a pack.
    fn element(n: u16) -> Vec<u8> {
        let len = match n % 50 {
            0 => 5_000,
            1 => 120_000,
            2..10 => 300,
            _ => usize::from(n % 40),
        };
        let mut element = n.to_be_bytes().to_vec();
        element.resize(2 + len, n as u8);
        element
    }

    fn content<const W: usize>(tree: &Tree<W>) -> Vec<(u64, Vec<u8>)> {
        tree.iter(0).map(|(key, element)| (key, element.to_vec())).collect()
    }

    fn leaves<const W: usize>(node: &Node<W>) -> Vec<&Pack<W>> {
        match node {
            Node::Leaf(pack) => vec![pack],
            Node::Branch(children) => children.iter().flat_map(|child| leaves(&child.node)).collect(),
        }
    }

    /// Two clients add elements in order, each in its own range.
    #[test]
    fn leaves_are_full_where_elements_come_in_order() {
        let mut tree = Tree::<8>::default();
        for n in 0..3_000u64 {
            for range in [1, 2] {
                let element = format!("{range}-{n:0100}");
                tree.edit(At::Key(range, element.as_bytes()), Edit::Insert(element.as_bytes()), |_| ());
            }
        }
        let leaves = leaves(tree.root.as_ref().unwrap());
        let fill = leaves.iter().map(|pack| pack.size()).sum::<usize>() as f64 / (leaves.len() * LEAF) as f64;
        assert!(fill > 0.9, "{fill}");
    }

    #[test]
    fn similar_scores_take_few_bytes() {
        let scores: Vec<_> =
            (1_000..1_020).map(|score| (f64::from(score).to_bits(), &b"member"[..])).collect();
        let size = |scores: &[(u64, &[u8])]| Pack::<8>::of(scores).size();
        assert_eq!(size(&scores) - size(&scores[1..]), b"member".len() + 1 + 2);
        let same = vec![scores[0]; 20];
        assert_eq!(size(&same) - size(&same[1..]), b"member".len() + 2);
    }

    #[derive(Clone, Debug)]
    enum Step {
        Put(u16, usize),
        Remove(usize),
        Freeze,
    }

    fn step() -> impl Strategy<Value = Step> {
        prop_oneof![
            8 => (any::<u16>(), any::<usize>()).prop_map(|(n, at)| Step::Put(n, at)),
            4 => any::<usize>().prop_map(Step::Remove),
            1 => Just(Step::Freeze),
        ]
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(kvorum_testkit::by_stage(10, 40)))]

        #[test]
        fn a_tree_without_keys_equals_a_vector(first in 0..2_000u16, steps in vec(step(), 1..400)) {
            let (mut tree, mut model, mut frozen) = (Tree::<0>::default(), Vec::new(), Vec::new());
            for n in 0..first {
                tree.edit(At::Index(tree.len()), Edit::Insert(&element(n | 16)), |_| ());
                model.push((0, element(n | 16)));
            }
            for step in steps {
                match step {
                    Step::Put(n, at) => {
                        let at = at % (model.len() + 1);
                        tree.edit(At::Index(at), Edit::Insert(&element(n)), |_| ());
                        model.insert(at, (0, element(n)));
                    }
                    Step::Remove(at) if !model.is_empty() => {
                        let (_, removed) = model.remove(at % tree.len());
                        tree.edit(At::Index(at % tree.len()), Edit::Remove, |old| assert_eq!(old, Some(&removed[..])));
                    }
                    Step::Remove(_) => {}
                    Step::Freeze => frozen.push((tree.clone(), model.clone())),
                }
                prop_assert_eq!(tree.len(), model.len());
            }
            frozen.push((tree, model));
            for (tree, model) in frozen {
                prop_assert_eq!(&content(&tree), &model);
                for rank in [0, model.len() / 3, model.len()] {
                    let back: Vec<_> = tree.iter_back(rank).map(|(key, element)| (key, element.to_vec())).collect();
                    prop_assert!(back.iter().eq(model[..rank].iter().rev()));
                    prop_assert_eq!(tree.get(At::Index(rank)).map(|(_, element)| element), model.get(rank).map(|(_, element)| element.as_slice()));
                }
            }
        }

        /// Trees of up to three levels.
        #[test]
        fn changes_of_many_elements_equal_single_ones(
            len in 0..6_000u16,
            keys in 1..3_000u64,
            steps in vec((any::<usize>(), any::<usize>(), 0..30usize), 1..6),
        ) {
            let mut model: Vec<_> = (0..len).map(|n| (u64::from(n) % keys, element(n))).collect();
            model.sort();
            let mut tree: Tree<8> = model.iter().map(|(key, element)| (*key, element.as_slice())).collect();
            let frozen = (tree.clone(), model.clone());
            for (a, b, step) in steps {
                let (a, b) = (a % (model.len() + 1), b % (model.len() + 1));
                let (range, mut bytes) = (a.min(b)..a.max(b), 0);
                let removed: Vec<_> = if step % 2 == 0 {
                    bytes = tree.remove_range(range.clone());
                    model.drain(range).collect()
                } else {
                    let ranks: Vec<usize> = range.step_by(step).collect();
                    tree.remove_ranks(&ranks, |element| bytes += element.len());
                    ranks.iter().rev().map(|rank| model.remove(*rank)).collect()
                };
                prop_assert_eq!(bytes, removed.iter().map(|(_, element)| element.len()).sum::<usize>());
                for (key, element) in removed.into_iter().step_by(7) {
                    tree.edit(At::Key(key, &element), Edit::Insert(&element), |_| ());
                    model.push((key, element));
                }
                model.sort();
                prop_assert!(tree.len() == model.len() && content(&tree) == model);
                prop_assert!(model.iter().enumerate().all(|(rank, (key, element))| tree.rank(*key, element) == rank));
            }
            prop_assert!(content(&frozen.0) == frozen.1);
        }

        /// Few keys, so that many elements share one. They differ in one byte, in two, or in all.
        #[test]
        fn a_tree_with_keys_equals_an_ordered_set(keys in 1..2_000u64, factor in prop_oneof![Just(1 << 40), Just(1), Just(0x0123_4567_89ab_cdef)], steps in vec((any::<u16>(), any::<bool>()), 1..3_000)) {
            let (mut tree, mut model) = (Tree::<8>::default(), std::collections::BTreeSet::new());
            for (n, removes) in steps {
                let (key, element) = ((u64::from(n) % keys).wrapping_mul(factor), element(n));
                let edit = if removes { Edit::Remove } else { Edit::Put(&element) };
                let was_there = tree.edit(At::Key(key, &element), edit, |old| old.is_some());
                let changes = if removes { model.remove(&(key, element)) } else { !model.insert((key, element)) };
                prop_assert_eq!(was_there, changes);
            }
            let model: Vec<_> = model.into_iter().collect();
            prop_assert_eq!(&content(&tree), &model);
            // Prefetching changes nothing, whatever the keys are.
            let (empty, few) = (Tree::<8>::default(), model.iter().step_by(97).map(|(key, _)| *key));
            let mut prefetch = Prefetch::default();
            few.chain([0, 1, u64::MAX]).for_each(|key| [&tree, &empty].into_iter().for_each(|tree| prefetch.add(tree, key)));
            prefetch.finish(true);
            for (rank, (key, element)) in model.iter().enumerate().step_by(97) {
                prop_assert_eq!(tree.rank(*key, element), rank);
                prop_assert_eq!(tree.get(At::Key(*key, element)), Some((*key, element.as_slice())));
            }
        }
    }
}
