//! Downloads the segments of one Raft group in batches, ahead of a replay.

use super::error::ArchiveError;
use super::history::History;
use super::segment::{SEGMENT_ENTRIES, Span};
use crate::store::concurrent::{self, BATCH_REQUESTS};
use std::collections::BTreeMap;

/// The most bytes that are downloaded along with a needed segment.
const READ_AHEAD_BYTES: u64 = 8 << 20;

pub(super) struct SegmentReader<'a> {
    history: &'a History<'a>,
    group: u64,
    /// The segments of the folder that was listed last, with their sizes.
    listed: BTreeMap<Span, u64>,
    /// An error counts only if the replay needs that segment.
    downloaded: BTreeMap<Span, Result<Vec<u8>, ArchiveError>>,
}

impl<'a> SegmentReader<'a> {
    pub(super) fn new(history: &'a History<'a>, group: u64) -> SegmentReader<'a> {
        SegmentReader { history, group, listed: BTreeMap::new(), downloaded: BTreeMap::new() }
    }

    /// An intact segment with the entry `index`, for a replay up to `end`. Segments can overlap, so there may
    /// be several to try.
    pub(super) fn read(&mut self, index: u64, end: u64) -> Result<(Span, Vec<u8>), ArchiveError> {
        self.list_around(index)?;
        let candidates: Vec<_> = self.listed.keys().copied().filter(|span| span.contains(index)).collect();
        let mut failure = None;
        for span in candidates.into_iter().rev() {
            match self.take(span, end) {
                Ok(content) => return Ok((span, content)),
                Err(error) => failure = Some(error),
            }
        }
        Err(match failure {
            Some(error) => error,
            None => self.history.missing_segment(self.group, index, &self.history.segments(self.group)?, end),
        })
    }

    /// Checks that the store lists all entries from `index` to `end`. Returns the size of their segments.
    pub(super) fn check(&mut self, mut index: u64, end: u64) -> Result<u64, ArchiveError> {
        let mut total_bytes = 0;
        while index <= end {
            self.list_around(index)?;
            let Some((span, bytes)) = self.listed.iter().rfind(|(span, _)| span.contains(index)) else {
                let folder =
                    self.history.store.location(&self.history.name(&format!("segments/{}", self.group)));
                return Err(ArchiveError::Missing(format!("entry {index} of {folder}")));
            };
            total_bytes += bytes;
            index = span.last + 1;
        }
        Ok(total_bytes)
    }

    /// Downloads the first batch of a replay from `index` to `end`.
    pub(super) fn prefetch(&mut self, index: u64, end: u64) -> Result<(), ArchiveError> {
        if index <= end {
            let (span, content) = self.read(index, end)?;
            self.downloaded.insert(span, Ok(content));
        }
        Ok(())
    }

    /// A segment with an entry begins in the folder of that entry, or in the one before it.
    fn list_around(&mut self, index: u64) -> Result<(), ArchiveError> {
        for first in [Some(index), index.checked_sub(SEGMENT_ENTRIES)].into_iter().flatten() {
            if !self.listed.keys().any(|span| span.contains(index)) {
                self.listed = self.history.segments_near(self.group, first)?;
            }
        }
        Ok(())
    }

    fn take(&mut self, span: Span, end: u64) -> Result<Vec<u8>, ArchiveError> {
        if !self.downloaded.contains_key(&span) {
            self.downloaded.clear();
            let batch = batch(&self.listed, span, end);
            let download = |span: &Span| self.history.get(&self.history.segment_name(self.group, *span));
            let contents = concurrent::map(&batch, download);
            self.downloaded.extend(batch.into_iter().zip(contents));
        }
        self.downloaded.remove(&span).expect("a batch includes the needed segment")
    }
}

/// The `needed` segment, and the following ones that fit into a batch.
fn batch(listed: &BTreeMap<Span, u64>, needed: Span, end: u64) -> Vec<Span> {
    let mut batch = vec![needed];
    let mut ahead_bytes = 0;
    for (span, bytes) in listed.range(needed..).take(BATCH_REQUESTS).skip(1) {
        ahead_bytes += bytes;
        if span.first > end || ahead_bytes > READ_AHEAD_BYTES {
            break;
        }
        batch.push(*span);
    }
    batch
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_batch_is_limited_by_count_size_and_the_end_of_the_replay() {
        let span = |index| Span { first: index, last: index };
        for (bytes, end, last) in [(1, 99, 25), (1, 12, 12), (4 << 20, 99, 12), (100 << 20, 99, 10)] {
            let listed = (0..100).map(|index| (span(index), bytes)).collect();
            assert_eq!(batch(&listed, span(10), end), (10..=last).map(span).collect::<Vec<_>>());
        }
    }
}
