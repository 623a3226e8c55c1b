//! The blocks of a stream, by id.

use super::Id;
use super::block::Block;
use crate::rdb::listpack;
use crate::value::tree::{At, Edit, Tree};
use kvorum_value::allocation;
use kvorum_value::{DefragStep, Defragment, scratch};
use std::ops::ControlFlow;

/// The last block stands alone, because nearly every change is at its end.
#[derive(Clone, Default, Debug)]
pub(super) struct Blocks {
    /// Under the milliseconds of its id, each [bare](listpack::bare) block has the sequence number in front, the highest byte first.
    before: Tree<8>,
    last: Option<(Id, Vec<u8>)>,
    bytes: usize,
}

/// Bytes of an id.
const ID_BYTES: usize = 16;

fn split(element: (u64, &[u8])) -> Option<(Id, &[u8])> {
    let (seq, bare) = element.1.split_first_chunk()?;
    Some((Id { ms: element.0, seq: u64::from_be_bytes(*seq) }, bare))
}

/// The element of a block, and the size of its bare form. A block may hold one large entry, so only two copies exist at once.
fn join(id: Id, block: Vec<u8>) -> (Vec<u8>, usize) {
    let bare = listpack::bare(&block);
    drop(block);
    ([&id.seq.to_be_bytes(), &bare[..]].concat(), bare.len())
}

impl Blocks {
    pub(super) fn len(&self) -> usize {
        self.before.len() + usize::from(self.last.is_some())
    }

    /// Bytes of all blocks and their ids.
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn allocated(&self) -> usize {
        let Some((_, last)) = &self.last else { return 0 };
        allocation::block(last.len())
            + Tree::<8>::allocated(self.before.len(), self.bytes - ID_BYTES - last.len())
    }

    pub(super) fn fit(&mut self) {
        if let Some((_, last)) = &mut self.last {
            allocation::fit(last);
        }
    }

    pub(super) fn get(&self, index: usize) -> Option<Block<'_>> {
        if index < self.before.len() {
            let (id, bare) = self.before.get(At::Index(index)).and_then(split)?;
            return Some(Block::bare(id, bare));
        }
        self.last.as_ref().filter(|_| index == self.before.len()).map(|(id, block)| Block::whole(*id, block))
    }

    /// The index of the block that an entry with this id is in, if there is one.
    pub(super) fn index(&self, id: Id) -> usize {
        if self.last.as_ref().is_some_and(|(last, _)| *last <= id) {
            return self.before.len();
        }
        let up_to =
            id.next().map_or(self.before.len(), |next| self.before.rank(next.ms, &next.seq.to_be_bytes()));
        up_to.saturating_sub(1)
    }

    /// Appends a block with a higher id than all others.
    pub(super) fn push(&mut self, id: Id, block: Vec<u8>) {
        self.bytes += ID_BYTES + block.len();
        if let Some((id, block)) = self.last.replace((id, block)) {
            scratch::require(2 * block.len());
            self.bytes -= block.len();
            let (element, bytes) = join(id, block);
            self.bytes += bytes;
            self.before.edit(At::Key(id.ms, &element), Edit::Insert(&element), |_| ());
        }
    }

    /// Removes the first block without decoding it.
    pub(super) fn remove_first(&mut self) {
        let Some((_, bare)) = self.before.get(At::Index(0)).and_then(split) else {
            return self.edit(0, |_, _| false);
        };
        self.bytes -= ID_BYTES + bare.len();
        self.before.edit(At::Index(0), Edit::Remove, |_| ());
    }

    /// Changes a block. Removes it when `edit` returns false.
    pub(super) fn edit(&mut self, index: usize, edit: impl FnOnce(Id, &mut Vec<u8>) -> bool) {
        if index == self.before.len() {
            let Some((id, block)) = &mut self.last else { return };
            self.bytes -= block.len();
            if edit(*id, block) {
                self.bytes += block.len();
                return;
            }
            self.bytes -= ID_BYTES;
            self.last = None;
            if let Some(index) = self.before.len().checked_sub(1)
                && let Some((id, bare)) = self.before.get(At::Index(index)).and_then(split)
            {
                scratch::require(bare.len());
                let block = listpack::whole(bare);
                self.bytes = self.bytes + block.len() - bare.len();
                self.last = Some((id, block));
                self.before.edit(At::Index(index), Edit::Remove, |_| ());
            }
            return;
        }
        let Some((id, bare)) = self.before.get(At::Index(index)).and_then(split) else { return };
        scratch::require(3 * bare.len());
        let mut block = listpack::whole(bare);
        self.bytes -= bare.len();
        if edit(id, &mut block) {
            let (element, bytes) = join(id, block);
            self.bytes += bytes;
            self.before.edit(At::Index(index), Edit::Put(&element), |_| ());
        } else {
            self.bytes -= ID_BYTES;
            self.before.edit(At::Index(index), Edit::Remove, |_| ());
        }
    }

    /// Number of nodes of Redis's radix tree with these ids: XINFO shows it.
    pub(super) fn radix_nodes(&self) -> usize {
        let ids: Vec<[u8; ID_BYTES]> =
            (0..self.len()).filter_map(|index| self.get(index)).map(|block| block.first.bytes()).collect();
        if ids.is_empty() { 1 } else { nodes(&ids, 0) }
    }
}

/// Nodes below a place that these ids share up to a length. A chain of bytes without branches is one node.
fn nodes(ids: &[[u8; ID_BYTES]], from: usize) -> usize {
    let (first, last) = (&ids[0][from..], &ids[ids.len() - 1][from..]);
    if ids.len() == 1 {
        return 1 + usize::from(!first.is_empty());
    }
    let shared = first.iter().zip(last).take_while(|(a, b)| a == b).count();
    let branches = ids.chunk_by(|a, b| a[from + shared] == b[from + shared]);
    1 + usize::from(shared > 0) + branches.map(|branch| nodes(branch, from + shared + 1)).sum::<usize>()
}

impl Defragment for Blocks {
    fn defragment(&mut self, step: &mut DefragStep<'_>) -> ControlFlow<()> {
        if let Some((_, last)) = &mut self.last {
            step.buffer(last);
        }
        self.before.defragment(step)
    }
}
