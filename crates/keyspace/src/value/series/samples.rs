//! The samples of a series, by timestamp.
//!
//! Contract: the cuts between chunks are replicated state, because the accounted bytes depend on them. Snapshots keep them.

use super::Sample;
use super::aggregate::Summary;
use super::chunk::{self, Encoder};
use super::index::{self, ChunkIndex, End};
use crate::value::tree::{At, Edit, Tree};
use kvorum_value::allocation::block;
use kvorum_value::defragment_fields;
use std::borrow::Cow;
use std::ops::Range;

/// Nominal bytes of a closed chunk, beside its content.
const CHUNK_CHARGE: usize = 16;

/// How new chunks are written.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Packing {
    /// A chunk of this size takes no more samples.
    pub(crate) chunk_bytes: usize,
    pub(crate) is_plain: bool,
}

/// Closed chunks, then an open one, then the newest sample. That one stands alone, because counters change it all the time.
#[derive(Clone, Default, Debug)]
pub(crate) struct Samples {
    /// By their first timestamps.
    closed: Tree<8>,
    closed_len: usize,
    closed_bytes: usize,
    /// Of the closed chunks. Only the sources of rules have one. No result depends on that.
    index: Option<ChunkIndex>,
    open: Encoder,
    /// `None` only without any sample.
    newest: Option<Sample>,
}

impl Samples {
    pub(crate) fn len(&self) -> usize {
        self.closed_len + chunk::len(self.open.bytes()) + usize::from(self.newest.is_some())
    }

    /// Nominal bytes.
    pub(super) fn size(&self) -> usize {
        self.closed_bytes + self.closed.len() * CHUNK_CHARGE + self.open.bytes().len()
    }

    pub(super) fn allocated(&self) -> usize {
        const TIME_BYTES: usize = 4;
        let closed = self.closed.len();
        Tree::<8>::allocated(closed, self.closed_bytes + closed * TIME_BYTES) + block(self.open.bytes().len())
    }

    /// Allocated bytes of the index, if there is one.
    pub(super) fn index_bytes(&self) -> usize {
        self.closed.len().saturating_sub(1) * index::CHUNK_BYTES
    }

    /// Builds or drops the index. That decodes nothing.
    #[inline]
    pub(super) fn set_indexed(&mut self, is_indexed: bool) {
        if is_indexed != self.index.is_some() {
            self.index = is_indexed.then(|| self.index().into_owned());
        }
    }

    fn index(&self) -> Cow<'_, ChunkIndex> {
        match &self.index {
            Some(index) => Cow::Borrowed(index),
            None => Cow::Owned(ChunkIndex::of(self.closed.iter(0).map(|(first, _)| first))),
        }
    }

    pub(super) fn prefetch(&self) {
        crate::value::prefetch(self);
        crate::value::prefetch(&self.open);
    }

    /// Prefetches the bytes that the next sample changes.
    pub(crate) fn prefetch_open(&self) {
        let bytes = self.open.bytes();
        prefetch_index::prefetch_index(bytes, 0);
        prefetch_index::prefetch_index(bytes, bytes.len());
    }

    pub(crate) fn newest(&self) -> Option<Sample> {
        self.newest
    }

    /// The timestamp of the oldest stored sample.
    pub(super) fn first_time(&self) -> Option<u64> {
        self.chunks().next().map(|(first, _)| first).or(self.newest.map(|newest| newest.time))
    }

    pub(crate) fn chunk_count(&self) -> usize {
        self.closed.len() + usize::from(self.open.chunk().is_some())
    }

    /// The first timestamp and the bytes of each chunk.
    pub(crate) fn chunks(&self) -> impl Iterator<Item = (u64, &[u8])> {
        self.closed.iter(0).chain(self.open.chunk())
    }

    fn chunk(&self, index: usize) -> (u64, &[u8]) {
        if index < self.closed.len() { self.closed.get(At::Index(index)) } else { self.open.chunk() }
            .unwrap_or_default()
    }

    /// Number of chunks that begin at this time or before.
    fn rank(&self, time: u64) -> usize {
        match self.open.chunk() {
            Some((first, _)) if first <= time => self.closed.len() + 1,
            _ if self.closed.len() == 0 => 0,
            _ => self.closed.rank(time.saturating_add(1), &[]),
        }
    }

    /// The chunks that may have samples from `from` to `to`.
    fn covering(&self, from: u64, to: u64) -> Range<usize> {
        if from > to || self.newest.is_none_or(|newest| newest.time <= from) {
            return 0..0;
        }
        self.rank(from).saturating_sub(1)..self.rank(to)
    }

    /// At least the number of samples that a range decodes.
    pub(crate) fn work(&self, from: u64, to: u64) -> usize {
        (self.covering(from, to).len() * chunk::SAMPLES).min(self.len())
    }

    /// Counts the samples from a timestamp on, until there are `enough`. Decodes one chunk at most.
    pub(crate) fn count_from(&self, from: u64, enough: usize) -> usize {
        let mut count = usize::from(self.newest.is_some_and(|newest| newest.time >= from));
        if count == 0 {
            return 0;
        }
        for (first, bytes) in self.open.chunk().into_iter().chain(self.closed.iter_back(self.closed.len())) {
            if count >= enough {
                break;
            }
            if first < from {
                return count + chunk::decode(bytes).filter(|it| it.time >= from).count();
            }
            count += chunk::len(bytes);
        }
        count
    }

    /// Counts the samples up to a timestamp. Decodes one chunk at most.
    pub(super) fn count_until(&self, to: u64) -> usize {
        let chunks = self.rank(to);
        let whole = chunks.saturating_sub(1);
        let earlier: usize = self.chunks().take(whole).map(|(_, bytes)| chunk::len(bytes)).sum();
        earlier + self.decode(whole..chunks, 0, to).count()
    }

    /// The samples from `from` to `to`, both included.
    pub(crate) fn range(&self, from: u64, to: u64) -> impl DoubleEndedIterator<Item = Sample> {
        self.decode(self.covering(from, to), from, to)
    }

    /// Like [`range`](Self::range). With `times`, which ascend, it skips the chunks that cannot have one of them.
    pub(super) fn range_near(
        &self,
        from: u64,
        to: u64,
        times: Option<&[u64]>,
    ) -> impl DoubleEndedIterator<Item = Sample> {
        let all = if times.is_some() { 0..0 } else { self.covering(from, to) };
        let wanted = times.into_iter().flatten().filter(|time| (from..=to).contains(time));
        let mut picked: Vec<usize> = wanted.flat_map(|time| self.covering(*time, *time)).collect();
        picked.dedup();
        self.decode(all.chain(picked), from, to)
    }

    fn decode(
        &self,
        chunks: impl DoubleEndedIterator<Item = usize>,
        from: u64,
        to: u64,
    ) -> impl DoubleEndedIterator<Item = Sample> {
        let decode = move |index: usize| {
            let bytes = self.chunk(index).1;
            let mut samples = Vec::with_capacity(chunk::len(bytes));
            samples.extend(chunk::decode(bytes).take_while(|it| it.time <= to).filter(|it| it.time >= from));
            samples
        };
        chunks.flat_map(decode).chain(self.newest.filter(|it| (from..=to).contains(&it.time)))
    }

    /// The summary of the samples within `times`.
    pub(super) fn summary(&self, times: Range<u64>) -> Summary {
        let Some(inner) = self.inner_chunks(&times) else { return Summary::of(self.within(times)) };
        Summary::of(self.within(times.start..inner.start))
            .merged(self.index().summary(&inner, &|first| self.chunk_summary(first)))
            .merged(Summary::of(self.within(inner.end..times.end)))
    }

    /// Does in advance the work of [`summary`](Self::summary) that grows with the range.
    pub(super) fn cache_summary(&self, times: Range<u64>) {
        if let (Some(index), Some(inner)) = (&self.index, self.inner_chunks(&times)) {
            index.summary(&inner, &|first| self.chunk_summary(first));
        }
    }

    /// The first or last sample within `times` that is not NaN.
    pub(super) fn number(&self, end: End, times: Range<u64>) -> Option<Sample> {
        let search = |times: Range<u64>| end.of(self.within(times).filter(|it| !it.value.is_nan()));
        let Some(inner) = self.inner_chunks(&times) else { return search(times) };
        let parts: [&dyn Fn() -> Option<Sample>; 3] = [
            &|| search(times.start..inner.start),
            &|| self.index().number(end, &inner, &|first| self.chunk_summary(first)),
            &|| search(inner.end..times.end),
        ];
        end.of(parts.iter().filter_map(|part| part()))
    }

    fn within(&self, times: Range<u64>) -> impl DoubleEndedIterator<Item = Sample> {
        if times.is_empty() { self.range(1, 0) } else { self.range(times.start, times.end - 1) }
    }

    /// The times of the chunks between the first and the last one of a range, if there are any.
    fn inner_chunks(&self, times: &Range<u64>) -> Option<Range<u64>> {
        let chunks = self.covering(times.start, times.end.checked_sub(1)?);
        (chunks.len() > 2).then(|| self.chunk(chunks.start + 1).0..self.chunk(chunks.end - 1).0)
    }

    fn chunk_summary(&self, first: u64) -> Summary {
        Summary::of(chunk::decode(self.chunk(self.rank(first) - 1).1))
    }

    /// Adds a sample, or replaces the one of its timestamp.
    pub(super) fn put(&mut self, sample: Sample, packing: Packing) {
        match self.newest {
            Some(newest) if sample.time < newest.time => {
                return self.rewrite(
                    self.rank(sample.time).saturating_sub(1),
                    packing,
                    |samples| match samples.binary_search_by_key(&sample.time, |it| it.time) {
                        Ok(at) => samples[at] = sample,
                        Err(at) => samples.insert(at, sample),
                    },
                );
            }
            Some(newest) if sample.time > newest.time => {
                if self.open.bytes().len() >= packing.chunk_bytes
                    || chunk::len(self.open.bytes()) >= chunk::SAMPLES
                {
                    self.push_chunk(Encoder::default());
                }
                self.open.push(newest, packing.is_plain);
            }
            _ => {}
        }
        self.newest = Some(sample);
    }

    /// Removes the samples from `from` to `to`, and returns their number.
    pub(super) fn remove(&mut self, from: u64, to: u64, packing: Packing) -> usize {
        let (before, chunks) = (self.len(), self.covering(from, to));
        // The inner chunks go first: a rewrite may open the last of them again.
        chunks.clone().skip(1).rev().skip(1).for_each(|index| self.remove_closed(index));
        for index in chunks.take(2).rev() {
            self.rewrite(index, packing, |samples| samples.retain(|it| !(from..=to).contains(&it.time)));
        }
        if self.newest.is_some_and(|newest| (from..=to).contains(&newest.time)) {
            let mut newest = None;
            self.rewrite(self.chunk_count().saturating_sub(1), packing, |samples| newest = samples.pop());
            self.newest = newest;
        }
        before - self.len()
    }

    /// The oldest timestamp after at most `chunks` chunks that end before `time` are removed; `None` if there is no such chunk.
    pub(super) fn trim_point(&self, time: u64, chunks: usize) -> Option<u64> {
        (self.closed.len() > 0 && self.chunk(1).0 <= time)
            .then(|| self.chunk(chunks.min(self.rank(time) - 1)).0)
    }

    /// Removes chunks that end before this time.
    pub(super) fn trim(&mut self, time: u64) {
        while self.closed.len() > 0 && self.chunk(1).0 <= time {
            self.remove_closed(0);
        }
    }

    /// Changes the samples of a chunk. One that outgrows its limits is cut in halves. The last chunk is always the open one.
    fn rewrite(&mut self, index: usize, packing: Packing, edit: impl FnOnce(&mut Vec<Sample>)) {
        let mut samples: Vec<Sample> = chunk::decode(self.chunk(index).1).collect();
        let (len, is_open) = (samples.len(), index == self.closed.len());
        edit(&mut samples);
        let is_full = len >= chunk::SAMPLES || self.chunk(index).1.len() >= packing.chunk_bytes;
        let (front, back) = samples.split_at(if is_full && samples.len() > len { len / 2 } else { 0 });
        if is_open {
            self.open = Encoder::of(back, packing.is_plain);
        } else {
            self.remove_closed(index);
            self.close(&Encoder::of(back, packing.is_plain));
        }
        self.close(&Encoder::of(front, packing.is_plain));
        if let Some(last) = self.closed.len().checked_sub(1).filter(|_| self.open.chunk().is_none()) {
            self.open = chunk::check(self.chunk(last).1).expect("an encoder has written it").0;
            self.remove_closed(last);
        }
    }

    fn close(&mut self, encoder: &Encoder) {
        if let Some((first, bytes)) = encoder.chunk() {
            self.closed_len += chunk::len(bytes);
            self.closed_bytes += bytes.len();
            self.closed.edit(At::Key(first, bytes), Edit::Insert(bytes), |_| ());
            if let Some(index) = &mut self.index {
                index.insert(first);
            }
        }
    }

    fn remove_closed(&mut self, index: usize) {
        if let Some(chunks) = &mut self.index
            && let Some((first, _)) = self.closed.get(At::Index(index))
        {
            chunks.remove(first);
        }
        let sizes = |bytes: Option<&[u8]>| bytes.map_or((0, 0), |bytes| (chunk::len(bytes), bytes.len()));
        let (len, bytes) = self.closed.edit(At::Index(index), Edit::Remove, sizes);
        self.closed_len -= len;
        self.closed_bytes -= bytes;
    }

    /// Adds a chunk behind the others, and before the newest sample.
    pub(super) fn push_chunk(&mut self, encoder: Encoder) {
        let full = std::mem::replace(&mut self.open, encoder);
        self.close(&full);
    }
}

defragment_fields!(Samples: closed, index, open);
