//! A fixed-length byte array in a radix tree of copy-on-write pages.
//!
//! A clone takes constant time. A later write copies one 4 KiB page and at most three 1.5 KiB branches. An array of up to one page is a
//! single block. Longer ones allocate a page at its first write, so creating them takes constant time too, but all pages are accounted
//! for from the start: the accounted size depends only on the length.

use crate::header::ensure;
use kvorum_value::allocation::{block, charge};
use kvorum_value::sharing::count_unshared;
use kvorum_value::{DecodeError, DefragStep, Defragment, ModuleSink};
use std::fmt;
use std::iter::repeat_n;
use std::mem::take;
use std::ops::{ControlFlow, Range};
use triomphe::Arc;

/// The size limit of a value's content. It leaves room for headers in a DUMP payload, which RESTORE accepts up to 512 MiB.
pub const MAX_VALUE_BYTES: usize = 500 << 20;

const REFCOUNT_BYTES: usize = 8;
/// A multiple of 8, so that no aligned word spans two pages.
const PAGE_BYTES: usize = 4096 - REFCOUNT_BYTES;
const FANOUT_BITS: u32 = 6;
const FANOUT: usize = 1 << FANOUT_BITS;
const NODE_BYTES: usize = charge::<Node>(24);
/// The length of a snapshot chunk. It is part of the snapshot format.
const CHUNK_BYTES: usize = 32 << 10;

static ZEROS: [u8; PAGE_BYTES] = [0; PAGE_BYTES];

/// The array. Like a slice, it panics on an offset that is out of bounds.
#[derive(Clone, Default)]
pub(crate) struct Pages {
    root: Node,
    len: u32,
    /// The levels of branches above the pages.
    height: u32,
}

#[derive(Clone, Default)]
enum Node {
    /// A subtree that has never been written.
    #[default]
    Zeros,
    Page(Arc<[u8]>),
    Branch(Arc<[Node]>),
}

impl Pages {
    /// An array of `len` zeros, at most [`MAX_VALUE_BYTES`].
    pub(crate) fn zeroed(len: usize) -> Pages {
        assert!(len <= MAX_VALUE_BYTES);
        let root = ZEROS.get(..len).map_or(Node::Zeros, |zeros| Node::Page(zeros.into()));
        let height = len.div_ceil(PAGE_BYTES).next_power_of_two().ilog2().div_ceil(FANOUT_BITS);
        Pages { root, len: len as u32, height }
    }

    #[inline]
    pub(crate) fn len(&self) -> usize {
        self.len as usize
    }

    /// The accounted size of an array of `len` bytes.
    pub(crate) fn allocated_for(len: usize) -> usize {
        let level = |items: usize, per_block: usize, item_bytes: usize| {
            let full = items.saturating_sub(1) / per_block;
            full * block(REFCOUNT_BYTES + per_block * item_bytes)
                + block(REFCOUNT_BYTES + (items - full * per_block) * item_bytes)
        };
        let mut bytes = level(len, PAGE_BYTES, 1);
        let mut nodes = len.div_ceil(PAGE_BYTES);
        while nodes > 1 {
            bytes += level(nodes, FANOUT, NODE_BYTES);
            nodes = nodes.div_ceil(FANOUT);
        }
        bytes
    }

    pub(crate) fn allocated(&self) -> usize {
        Pages::allocated_for(self.len())
    }

    /// The bytes from `offset` to the end of its page.
    #[inline]
    pub(crate) fn tail(&self, offset: usize) -> &[u8] {
        let page = offset / PAGE_BYTES;
        let mut node = &self.root;
        let mut shift = self.height * FANOUT_BITS;
        let bytes = loop {
            match node {
                Node::Zeros => break &ZEROS[..PAGE_BYTES.min(self.len() - page * PAGE_BYTES)],
                Node::Page(bytes) => break &bytes[..],
                Node::Branch(children) => {
                    shift -= FANOUT_BITS;
                    node = &children[(page >> shift) % FANOUT];
                }
            }
        };
        &bytes[offset % PAGE_BYTES..]
    }

    /// The same for writing. Copies the page if a clone shares it.
    #[inline]
    pub(crate) fn tail_mut(&mut self, offset: usize) -> &mut [u8] {
        let len = self.len();
        assert!(offset < len);
        let page = offset / PAGE_BYTES;
        let mut node = &mut self.root;
        let mut shift = self.height * FANOUT_BITS;
        loop {
            if !node.is_writable() {
                node.make_writable(shift, len - (page >> shift << shift) * PAGE_BYTES);
            }
            match node {
                Node::Zeros => unreachable!("the node is writable"),
                Node::Page(bytes) => {
                    return &mut Arc::get_mut(bytes).expect("the page is writable")[offset % PAGE_BYTES..];
                }
                Node::Branch(children) => {
                    shift -= FANOUT_BITS;
                    node = &mut Arc::get_mut(children).expect("the branch is writable")
                        [(page >> shift) % FANOUT];
                }
            }
        }
    }

    /// Element `index` of the array, taken as elements of 1, 2, 4 or 8 bytes.
    #[inline]
    pub(crate) fn get<const N: usize>(&self, index: usize) -> [u8; N] {
        const { assert!(PAGE_BYTES.is_multiple_of(N)) };
        *self.tail(index * N).first_chunk().expect("the index is in bounds")
    }

    /// The same for writing.
    #[inline]
    pub(crate) fn get_mut<const N: usize>(&mut self, index: usize) -> &mut [u8; N] {
        const { assert!(PAGE_BYTES.is_multiple_of(N)) };
        self.tail_mut(index * N).first_chunk_mut().expect("the index is in bounds")
    }

    /// The bytes of a range, one slice per page.
    #[inline]
    pub(crate) fn slices(&self, mut range: Range<usize>) -> impl Iterator<Item = &[u8]> {
        assert!(range.end <= self.len());
        std::iter::from_fn(move || {
            let tail = (!range.is_empty()).then(|| self.tail(range.start))?;
            let slice = &tail[..tail.len().min(range.len())];
            range.start += slice.len();
            Some(slice)
        })
    }

    pub(crate) fn read(&self, range: Range<usize>) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(range.len());
        for slice in self.slices(range) {
            bytes.extend_from_slice(slice);
        }
        bytes
    }

    /// Overwrites the bytes from `offset` on. Pages that do not change are neither allocated nor copied.
    pub(crate) fn write(&mut self, mut offset: usize, mut bytes: &[u8]) {
        assert!(offset + bytes.len() <= self.len());
        while !bytes.is_empty() {
            let old = self.tail(offset);
            let (part, rest) = bytes.split_at(old.len().min(bytes.len()));
            if !old.starts_with(part) {
                self.tail_mut(offset)[..part.len()].copy_from_slice(part);
            }
            offset += part.len();
            bytes = rest;
        }
    }

    /// Writes the array as one string field.
    pub(crate) fn write_rdb(&self, sink: &mut dyn ModuleSink) {
        sink.text_parts(self.len(), &mut self.slices(0..self.len()));
    }

    pub(crate) fn chunk_count(&self) -> usize {
        self.len().div_ceil(CHUNK_BYTES)
    }

    pub(crate) fn visit_chunks(&self, visit: &mut dyn FnMut(&[u8])) {
        for start in (0..self.len()).step_by(CHUNK_BYTES) {
            match &self.root {
                Node::Page(bytes) => visit(bytes),
                _ => visit(&self.read(start..self.len().min(start + CHUNK_BYTES))),
            }
        }
    }

    /// Stores the snapshot chunk that follows the first `loaded` bytes, and adds its length to them.
    pub(crate) fn load_chunk(&mut self, loaded: &mut usize, chunk: &[u8]) -> Result<(), DecodeError> {
        self.skip_chunk(loaded, chunk)?;
        self.write(*loaded - chunk.len(), chunk);
        Ok(())
    }

    /// The same without storing it, for verification.
    pub(crate) fn skip_chunk(&self, loaded: &mut usize, chunk: &[u8]) -> Result<(), DecodeError> {
        ensure(!chunk.is_empty() && chunk.len() == CHUNK_BYTES.min(self.len() - *loaded))?;
        *loaded += chunk.len();
        Ok(())
    }
}

impl Node {
    #[inline]
    fn is_writable(&self) -> bool {
        match self {
            Node::Zeros => false,
            Node::Page(bytes) => bytes.is_unique(),
            Node::Branch(children) => children.is_unique(),
        }
    }

    /// Allocates or copies a node that spans up to `1 << shift` pages, and starts `remaining` bytes before the end of the array.
    #[cold]
    fn make_writable(&mut self, shift: u32, remaining: usize) {
        *self = match &*self {
            Node::Zeros if shift == 0 => Node::Page(ZEROS[..remaining.min(PAGE_BYTES)].into()),
            Node::Zeros => {
                let children = remaining.div_ceil(PAGE_BYTES << (shift - FANOUT_BITS));
                Node::Branch(repeat_n(Node::Zeros, children.min(FANOUT)).collect())
            }
            Node::Page(bytes) => {
                count_unshared(bytes.len() as u64);
                Node::Page(bytes[..].into())
            }
            Node::Branch(children) => {
                count_unshared((children.len() * NODE_BYTES) as u64);
                Node::Branch(children.iter().cloned().collect())
            }
        };
    }
}

kvorum_value::defragment_fields!(Pages: root);

impl Defragment for Node {
    fn defragment(&mut self, step: &mut DefragStep<'_>) -> ControlFlow<()> {
        match self {
            Node::Zeros => ControlFlow::Continue(()),
            Node::Page(bytes) => bytes.defragment(step),
            Node::Branch(branch) => {
                let Some(children) = Arc::get_mut(branch) else { return step.skip_shared() };
                let should_move = step.should_move_slice(children);
                let flow = children.defragment(step);
                if should_move {
                    *branch = children.iter_mut().map(take).collect();
                }
                flow
            }
        }
    }
}

impl PartialEq for Pages {
    fn eq(&self, other: &Pages) -> bool {
        self.slices(0..self.len()).eq(other.slices(0..other.len()))
    }
}

impl fmt::Debug for Pages {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Pages").field("len", &self.len).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_value::{DefragCursor, sharing::unshared_bytes};
    use proptest::prelude::*;

    const LENGTHS: [usize; 6] =
        [1, PAGE_BYTES, PAGE_BYTES + 1, CHUNK_BYTES, FANOUT * PAGE_BYTES, FANOUT * PAGE_BYTES + 1];

    fn blocks(node: &Node) -> Vec<usize> {
        match node {
            Node::Zeros => Vec::new(),
            Node::Page(bytes) => vec![block(REFCOUNT_BYTES + bytes.len())],
            Node::Branch(children) => children
                .iter()
                .flat_map(blocks)
                .chain([block(REFCOUNT_BYTES + children.len() * NODE_BYTES)])
                .collect(),
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(48))]

        #[test]
        fn every_clone_behaves_like_a_vector(
            len in prop::sample::select(&LENGTHS[..]),
            writes in prop::collection::vec((any::<usize>(), 0..10_000_usize, 0..3_u8), 1..8),
        ) {
            let mut versions = vec![(Pages::zeroed(len), vec![0; len])];
            for (start, count, byte) in writes {
                let (mut pages, mut model) = versions[versions.len() - 1].clone();
                let range = start % len..len.min(start % len + count);
                model[range.clone()].fill(byte);
                pages.write(range.start, &model[range]);
                versions.push((pages, model));
            }
            for (pages, model) in versions {
                let mut copy = Pages::zeroed(len);
                let mut loaded = 0;
                pages.visit_chunks(&mut |chunk| copy.load_chunk(&mut loaded, chunk).unwrap());
                assert_eq!((loaded, copy.read(0..len)), (len, model));
            }
        }
    }

    #[test]
    fn all_blocks_are_accounted_for_and_defragmented() {
        for len in LENGTHS {
            let mut pages = Pages::zeroed(len);
            pages.write(0, &vec![1; len]);
            let blocks = blocks(&pages.root);
            assert_eq!(pages.allocated(), blocks.iter().sum());
            let counts = DefragStep::new(&mut DefragCursor::default(), usize::MAX, &|_| true).run(&mut pages);
            assert_eq!(counts.hits, blocks.len() as u64);
        }
    }

    #[test]
    fn a_write_to_the_largest_array_copies_one_path() {
        let mut pages = Pages::zeroed(MAX_VALUE_BYTES);
        pages.write(0, &[1; 3 * PAGE_BYTES]);
        pages.write(MAX_VALUE_BYTES - 1, &[2]);
        let frozen = pages.clone();
        let before = unshared_bytes();
        pages.write(0, &[3]);
        assert!((4096..9000).contains(&(unshared_bytes() - before)));
        assert_eq!([frozen.get(0), pages.get(MAX_VALUE_BYTES - 1), pages.get(0)], [[1], [2], [3]]);
    }
}
