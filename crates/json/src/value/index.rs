//! Finds the members of a large object by name.
//!
//! The entries are sorted by the hash of the name, and then by the name itself. So a lookup normally reads one name, and a logarithmic
//! number if a client makes all hashes collide. The hash therefore needs no secret key.

use super::ValueRef;
use super::builder::TreeBuilder;
use super::encoding::UNSIGNED;
use super::tree::{Node, Tree};
use kvorum_value::defragment_fields;
use std::cmp::Ordering;
use std::collections::BTreeMap;

/// Two members of an object have the same name.
#[derive(Debug)]
pub(super) struct DuplicateName;

/// A tree of entries. Its methods take the items of the object.
#[derive(Clone, Debug)]
pub(super) struct NameIndex(Tree);

defragment_fields!(NameIndex: 0);

#[derive(Clone, Copy)]
struct Entry {
    hash: u32,
    position: u32,
}

/// An entry as an item of fixed length, so that leaves allow binary search.
type PackedEntry = [u8; 9];

impl Entry {
    fn pack(self) -> PackedEntry {
        let mut bytes = [UNSIGNED; 9];
        bytes[1..].copy_from_slice(&(u64::from(self.hash) << 32 | u64::from(self.position)).to_le_bytes());
        bytes
    }

    fn unpack([_, bytes @ ..]: PackedEntry) -> Entry {
        let bits = u64::from_le_bytes(bytes);
        Entry { hash: (bits >> 32) as u32, position: bits as u32 }
    }
}

impl NameIndex {
    pub(super) fn build(items: &Tree) -> Result<NameIndex, DuplicateName> {
        let mut entries = Vec::with_capacity(items.len / 2);
        let names = items.iter_from(0).step_by(2);
        entries.extend(names.zip(0..).map(|(name, position)| Entry { hash: hash(name.text()), position }));
        entries.sort_unstable_by_key(|entry| entry.hash);
        let mut tree = TreeBuilder::default();
        for colliding in entries.chunk_by(|a, b| a.hash == b.hash) {
            if let [entry] = colliding {
                tree.push(ValueRef::from_packed(&entry.pack()));
                continue;
            }
            let mut by_name = BTreeMap::new();
            for entry in colliding {
                if by_name.insert(member(items, entry.position as usize).0, entry).is_some() {
                    return Err(DuplicateName);
                }
            }
            for entry in by_name.values() {
                tree.push(ValueRef::from_packed(&entry.pack()));
            }
        }
        Ok(NameIndex(tree.finish()))
    }

    /// The item index and the value of a member.
    pub(super) fn get<'a>(&self, items: &'a Tree, name: &[u8]) -> Option<(usize, ValueRef<'a>)> {
        self.search(items, name).1
    }

    /// Adds or changes the position of a name, before the items change.
    pub(super) fn set(&mut self, items: &Tree, name: &[u8], position: usize) {
        let (rank, found) = self.search(items, name);
        if found.is_some() {
            self.0.remove(rank..rank + 1);
        }
        let entry = Entry { hash: hash(name), position: position as u32 };
        self.0.insert(rank, ValueRef::from_packed(&entry.pack()));
    }

    /// Removes the entry of a member, before the items change.
    pub(super) fn remove(&mut self, items: &Tree, position: usize) {
        let (rank, _) = self.search(items, member(items, position).0);
        self.0.remove(rank..rank + 1);
    }

    /// The rank that the name's entry has or would have, and the result of [`get`](Self::get).
    fn search<'a>(&self, items: &'a Tree, name: &[u8]) -> (usize, Option<(usize, ValueRef<'a>)>) {
        let wanted = hash(name);
        let mut found = None;
        let mut compare = |entry: &PackedEntry| {
            let entry = Entry::unpack(*entry);
            entry.hash.cmp(&wanted).then_with(|| {
                let position = entry.position as usize;
                if found.is_some_and(|(index, _)| index == 2 * position + 1) {
                    return Ordering::Equal;
                }
                let (other, value) = member(items, position);
                let order = other.cmp(name);
                if order.is_eq() {
                    found = Some((2 * position + 1, value));
                }
                order
            })
        };
        let mut tree = &self.0;
        let mut rank = 0;
        while let Node::Branch(children) = &*tree.node {
            let child = children[1..].partition_point(|child| compare(&first_leaf(child)[0]).is_le());
            rank += children[..child].iter().map(|child| child.len).sum::<usize>();
            tree = &children[child];
        }
        let (Ok(index) | Err(index)) = first_leaf(tree).binary_search_by(compare);
        (rank + index, found)
    }
}

fn first_leaf(tree: &Tree) -> &[PackedEntry] {
    tree.leaf(0).0.bytes.as_chunks().0
}

fn member(items: &Tree, position: usize) -> (&[u8], ValueRef<'_>) {
    items.iter_from(2 * position).next_member().expect("an entry points to a member")
}

/// FNV-1a.
fn hash(name: &[u8]) -> u32 {
    name.iter().fold(0x811c_9dc5, |hash, byte| (hash ^ u32::from(*byte)).wrapping_mul(0x0100_0193))
}
