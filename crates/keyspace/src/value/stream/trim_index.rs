//! Remembers the blocks in which an ACKED trim has left only pending entries, so that the next one skips them.
//!
//! Contract: the index is a cache. It is neither stored nor accounted, it differs between replicas, and no result depends on it.

use super::Id;
use super::blocks::Blocks;
use crate::value::tree::{At, Edit, Tree};
use kvorum_value::defragment_fields;

/// The length of a block that may have an entry that is not pending. No trim skips it.
const RELEASED: u64 = u32::MAX as u64;

#[derive(Clone, Default, Debug)]
pub(super) struct TrimIndex {
    /// Block IDs under an upper bound of their length: MAXLEN ends at the first block that is longer than the excess.
    by_len: Tree<4>,
    /// The index has all blocks before the one with this ID.
    end: Id,
}

impl TrimIndex {
    /// Records a block that a trim has passed, with its length if all its entries are pending.
    pub(super) fn insert(&mut self, block: Id, pending: Option<usize>) {
        self.remove(block);
        self.put(pending.map_or(RELEASED, |len| len as u64), block);
        self.end = self.end.max(block);
    }

    /// Notes that an entry may no longer be pending.
    pub(super) fn release(&mut self, blocks: &Blocks, id: Id) {
        if let Some(block) = blocks.get(blocks.index(id)).filter(|block| block.first <= self.end) {
            self.put(RELEASED, block.first);
        }
    }

    pub(super) fn remove(&mut self, block: Id) {
        for len in Vec::from_iter(self.lens_from(0)) {
            self.by_len.edit(At::Key(len, &block.bytes()), Edit::Remove, |_| ());
        }
    }

    /// Whether most of the index is about blocks that other commands have removed.
    pub(super) fn is_outdated(&self, blocks: &Blocks) -> bool {
        self.by_len.len() >= 4 * blocks.len()
    }

    /// The first position from `from` on whose block may have an acknowledged entry, or more entries than `excess`.
    pub(super) fn next(&mut self, blocks: &Blocks, from: usize, excess: usize) -> usize {
        let end = blocks.index(self.end);
        let Some(start) = blocks.get(from).filter(|_| from < end) else { return from };
        loop {
            let lens = self.lens_from((excess as u64).min(RELEASED - 1) + 1);
            let Some(id) = lens.filter_map(|len| self.first_from(len, start.first)).min() else { return end };
            let position = blocks.index(id);
            if blocks.get(position).is_some_and(|block| block.first == id) {
                return position.min(end);
            }
            self.remove(id);
        }
    }

    fn put(&mut self, len: u64, block: Id) {
        let id = block.bytes();
        self.by_len.edit(At::Key(len, &id), Edit::Put(&id), |_| ());
    }

    /// The distinct lengths, ascending.
    fn lens_from(&self, least: u64) -> impl Iterator<Item = u64> {
        let first = |least: u64| Some(self.seek(least, Id::MIN)?.0);
        std::iter::successors(first(least), move |len| (*len < RELEASED).then(|| first(len + 1))?)
    }

    fn first_from(&self, len: u64, from: Id) -> Option<Id> {
        self.seek(len, from).filter(|(found, _)| *found == len).map(|(_, id)| id)
    }

    fn seek(&self, len: u64, from: Id) -> Option<(u64, Id)> {
        let (len, id) = self.by_len.iter(self.by_len.rank(len, &from.bytes())).next()?;
        Some((len, Id::of_bytes(*id.first_chunk()?)))
    }
}

defragment_fields!(TrimIndex: by_len);
