//! Summaries of runs of chunks, so that a rule aggregates a bucket of any size by decoding a few chunks.
//!
//! The index is a binary radix tree over the first timestamps of the closed chunks. It is copied on write, and not stored.
//!
//! Contract: a result depends only on the chunks in its range. Their timestamps determine the shape of the tree, and so the order of the
//! float operations, whatever the history of the replica and whichever summaries are cached.

use super::Sample;
use super::aggregate::Summary;
use kvorum_value::allocation::charge;
use kvorum_value::{DefragStep, Defragment};
use std::mem::take;
use std::ops::{ControlFlow, Range};
use std::sync::OnceLock;
use triomphe::Arc;

/// Allocated bytes for each chunk: a branch and its reference count.
pub(super) const CHUNK_BYTES: usize = charge::<(Branch, u64)>(160);

/// Summarises the chunk that begins at a timestamp.
type Decode<'a> = &'a dyn Fn(u64) -> Summary;

/// A set of chunks.
#[derive(Clone, Default, Debug)]
pub(super) enum ChunkIndex {
    #[default]
    Empty,
    Chunk(u64),
    Branch(Arc<Branch>),
}

#[derive(Clone, Default, Debug)]
pub(super) struct Branch {
    /// The bits that all timestamps below share, then a 1 where the halves differ.
    middle: u64,
    /// Neither is empty.
    halves: [ChunkIndex; 2],
    summary: OnceLock<Summary>,
}

/// An end of a range of time.
#[derive(Clone, Copy, Debug)]
pub(super) enum End {
    First,
    Last,
}

impl ChunkIndex {
    pub(super) fn of(times: impl Iterator<Item = u64>) -> ChunkIndex {
        let mut index = ChunkIndex::Empty;
        for time in times {
            index.insert(time);
        }
        index
    }

    pub(super) fn insert(&mut self, time: u64) {
        let span = self.span();
        match self {
            ChunkIndex::Empty => *self = ChunkIndex::Chunk(time),
            _ if !span.contains(&time) => {
                let bit = (span.start ^ time).ilog2();
                let middle = (time >> bit | 1) << bit;
                let mut halves = [take(self), ChunkIndex::Chunk(time)];
                if time < middle {
                    halves.reverse();
                }
                *self = ChunkIndex::Branch(Arc::new(Branch { middle, halves, summary: OnceLock::new() }));
            }
            ChunkIndex::Branch(branch) => Arc::make_mut(branch).invalidate(time).insert(time),
            ChunkIndex::Chunk(_) => {}
        }
    }

    /// Removes a chunk that is in the index.
    pub(super) fn remove(&mut self, time: u64) {
        let ChunkIndex::Branch(branch) = self else {
            *self = ChunkIndex::Empty;
            return;
        };
        let branch = Arc::make_mut(branch);
        branch.invalidate(time).remove(time);
        if let [ChunkIndex::Empty, other] | [other, ChunkIndex::Empty] = &mut branch.halves {
            *self = take(other);
        }
    }

    /// The summary of the chunks that begin within `times`.
    pub(super) fn summary(&self, times: &Range<u64>, decode: Decode<'_>) -> Summary {
        match self {
            ChunkIndex::Chunk(time) if times.contains(time) => decode(*time),
            ChunkIndex::Branch(branch) if self.overlaps(times) => {
                let [earlier, later] = &branch.halves;
                let merge = || earlier.summary(times, decode).merged(later.summary(times, decode));
                if self.is_within(times) { *branch.summary.get_or_init(merge) } else { merge() }
            }
            _ => Summary::default(),
        }
    }

    /// The first or last sample of those chunks that is not NaN. It decodes no chunk beyond that sample.
    pub(super) fn number(&self, end: End, times: &Range<u64>, decode: Decode<'_>) -> Option<Sample> {
        if let ChunkIndex::Branch(branch) = self
            && self.overlaps(times)
            && (branch.summary.get().is_none() || !self.is_within(times))
        {
            let numbers = branch.halves.iter().filter_map(|half| half.number(end, times, decode));
            let number = end.of(numbers);
            if number.is_some() || !self.is_within(times) {
                return number;
            }
        }
        // This also caches a run of NaN, which the next search then skips.
        let summary = self.summary(times, decode);
        summary.last().map(|last| match end {
            End::First => summary.first,
            End::Last => last,
        })
    }

    /// The timestamps that belong below this node.
    fn span(&self) -> Range<u64> {
        match self {
            ChunkIndex::Empty => 0..0,
            ChunkIndex::Chunk(time) => *time..time + 1,
            ChunkIndex::Branch(branch) => {
                let half = 1 << branch.middle.trailing_zeros();
                branch.middle - half..branch.middle + half
            }
        }
    }

    fn overlaps(&self, times: &Range<u64>) -> bool {
        let span = self.span();
        span.start < times.end && times.start < span.end
    }

    fn is_within(&self, times: &Range<u64>) -> bool {
        let span = self.span();
        times.start <= span.start && span.end <= times.end
    }
}

impl Branch {
    /// Drops the summary, and returns the half of a chunk that changes.
    fn invalidate(&mut self, time: u64) -> &mut ChunkIndex {
        self.summary.take();
        &mut self.halves[usize::from(time >= self.middle)]
    }
}

impl End {
    pub(super) fn of<T>(self, mut items: impl DoubleEndedIterator<Item = T>) -> Option<T> {
        match self {
            End::First => items.next(),
            End::Last => items.next_back(),
        }
    }
}

impl Defragment for ChunkIndex {
    fn defragment(&mut self, step: &mut DefragStep<'_>) -> ControlFlow<()> {
        if let ChunkIndex::Branch(branch) = self {
            branch.defragment(step)
        } else {
            ControlFlow::Continue(())
        }
    }
}

impl Defragment for Branch {
    fn defragment(&mut self, step: &mut DefragStep<'_>) -> ControlFlow<()> {
        self.halves[..].defragment(step)
    }
}
