//! Builds arrays and objects from their items in order.

use super::buffer::Buffer;
use super::container::{Container, Large, Weight};
use super::encoding::{self, Kind, MAX_PACKED};
use super::index::NameIndex;
use super::leaf::{self, Leaf};
use super::tree::{Node, Tree};
use super::{Items, Value, ValueRef};
use smallvec::SmallVec;
use triomphe::Arc;

pub(crate) struct ContainerBuilder {
    kind: Kind,
    items: TreeBuilder,
    weight: Weight,
}

impl ContainerBuilder {
    pub(crate) fn new(kind: Kind) -> ContainerBuilder {
        ContainerBuilder { kind, items: TreeBuilder::default(), weight: Weight::default() }
    }

    /// The large representation of a packed container, without a name index.
    pub(super) fn unpack(packed: ValueRef<'_>) -> Container {
        let mut builder = ContainerBuilder::new(packed.kind());
        for item in packed.items() {
            builder.push(item);
        }
        builder.into_container()
    }

    /// An object takes a string and a value for each member.
    pub(crate) fn push(&mut self, item: ValueRef<'_>) {
        self.weight += Weight::of(item);
        self.items.push(item);
    }

    /// A lower bound of the result's memory usage, unless names repeat.
    pub(crate) fn memory_usage(&self) -> usize {
        if self.is_packed() { self.weight.encoded_len } else { self.weight.allocated() }
    }

    /// A repeated name keeps its first position and its last value.
    pub(crate) fn finish(self) -> Value {
        let value = if self.is_packed() && self.items.leaves.is_empty() {
            Value::Packed(encoding::container(self.kind, &self.items.bytes))
        } else {
            let mut container = self.into_container();
            if container.update_index().is_err() {
                return without_duplicates(container.items.iter_from(0));
            }
            if container.index.is_some() {
                return container.into_value();
            }
            container.into_value()
        };
        if has_distinct_names(value.as_ref()) { value } else { without_duplicates(value.as_ref().items()) }
    }

    fn is_packed(&self) -> bool {
        encoding::is_packed(self.weight.encoded_len)
    }

    fn into_container(self) -> Container {
        Container { kind: self.kind, items: self.items.finish(), index: None, weight: self.weight }
    }
}

fn has_distinct_names(value: ValueRef<'_>) -> bool {
    let mut names: SmallVec<_, 16> = value.members().map(|(name, _)| (name.len(), name)).collect();
    names.sort_unstable();
    names.windows(2).all(|pair| pair[0] != pair[1])
}

/// The object keeps its index until the end, so each member takes logarithmic time.
fn without_duplicates(mut items: Items<'_>) -> Value {
    let mut object = ContainerBuilder::new(Kind::Object).into_container();
    object.index = NameIndex::build(&object.items).ok();
    while let (Some(name), Some(value)) = (items.next(), items.next()) {
        match object.index.as_ref().and_then(|index| index.get(&object.items, name.text())) {
            Some((index, _)) => object.edit(index, &[], &mut |old| *old = value.to_value()),
            None => object.push_member(name, value),
        }
    }
    object.update_index().expect("the names are distinct");
    object.into_value()
}

/// Builds a tree of full leaves.
#[derive(Default)]
pub(super) struct TreeBuilder {
    leaves: Vec<Tree>,
    /// The fields of the next leaf.
    len: usize,
    bytes: Vec<u8>,
    links: Vec<Arc<Large>>,
}

impl TreeBuilder {
    pub(super) fn push(&mut self, item: ValueRef<'_>) {
        if self.len == 0 {
            self.bytes.reserve(MAX_PACKED);
        } else if leaf::load(self.bytes.len() + item.bytes.len(), self.len + 1) > leaf::MAX_LOAD {
            self.finish_leaf();
        }
        self.len += 1;
        self.bytes.extend_from_slice(item.bytes);
        self.links.extend(item.large.cloned());
    }

    pub(super) fn finish(mut self) -> Tree {
        self.finish_leaf();
        Tree::join(self.leaves)
    }

    fn finish_leaf(&mut self) {
        let leaf = Leaf { len: self.len, bytes: Buffer::concat(&[&self.bytes]), links: self.links.clone() };
        self.leaves.push(Tree::new(Node::Leaf(leaf)));
        self.len = 0;
        self.bytes.clear();
        self.links.clear();
    }
}
