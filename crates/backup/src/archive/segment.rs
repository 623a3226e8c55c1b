//! Consecutive committed entries of one Raft group, as one object. Persisted and frozen.

use super::flushes::{Flush, FlushScanner};
use kvorum_keyspace::ClockOffset;
use kvorum_keyspace::argv;
use kvorum_raft::wal::Position;
use object_store::{PutPayload, PutPayloadMut};
use std::fmt;

/// The most entries of a segment, and the number of first indexes that share a folder. An entry is therefore
/// in one of two folders, however long the log is.
pub(super) const SEGMENT_ENTRIES: u64 = 10_000;

/// A segment ends with the entry that reaches this size.
const SEGMENT_BYTES: usize = 4 << 20;

/// A segment grows by blocks of this size. Each reallocation of a single buffer would fault in new pages.
const BLOCK_BYTES: usize = 64 << 10;

/// The indexes of a segment's first and last entry, which are its name.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct Span {
    pub(crate) first: u64,
    pub(crate) last: u64,
}

/// A segment that is ready to be stored.
pub(crate) struct Segment {
    pub(super) group: u64,
    pub(super) span: Span,
    pub(crate) content: PutPayload,
    pub(super) flushes: Vec<Flush>,
}

/// Cuts a log into segments.
pub(crate) struct SegmentBuilder {
    group: u64,
    span: Option<Span>,
    content: PutPayloadMut,
    scanner: FlushScanner,
}

impl SegmentBuilder {
    pub(crate) fn new(group: u64, offset: ClockOffset) -> SegmentBuilder {
        SegmentBuilder { group, span: None, content: empty_content(), scanner: FlushScanner::new(offset) }
    }

    /// Adds the next entry. Raft's own entries have no data.
    pub(crate) fn push(&mut self, position: Position, data: Option<&[u8]>) {
        let Position { index, term, leader } = position;
        assert!(!self.is_full(), "a full segment is taken first");
        assert!(self.span.is_none_or(|span| span.last + 1 == index), "entries are consecutive");
        self.span = Some(Span { first: self.span.map_or(index, |span| span.first), last: index });
        let mut header = Vec::with_capacity(32);
        argv::put_varint(&mut header, term);
        header.extend_from_slice(&leader.to_le_bytes());
        argv::put_varint(&mut header, data.map_or(0, |data| data.len() as u64));
        self.content.extend_from_slice(&header);
        if let Some(data) = data {
            self.content.extend_from_slice(data);
            self.scanner.scan(self.group, index, data);
        }
    }

    /// Whether the segment must be taken before the next entry is added.
    pub(crate) fn is_full(&self) -> bool {
        let entries = self.span.map_or(0, |span| span.last - span.first + 1);
        self.content.content_length() >= SEGMENT_BYTES || entries >= SEGMENT_ENTRIES
    }

    /// Ends the segment, unless it is empty, and begins the next.
    pub(crate) fn take(&mut self) -> Option<Segment> {
        let span = self.span.take()?;
        let content = std::mem::replace(&mut self.content, empty_content()).freeze();
        Some(Segment { group: self.group, span, content, flushes: self.scanner.take() })
    }
}

fn empty_content() -> PutPayloadMut {
    PutPayloadMut::new().with_block_size(BLOCK_BYTES)
}

/// An entry of a stored segment.
pub(super) struct ArchivedEntry<'a> {
    pub(super) position: Position,
    /// Empty for Raft's own entries.
    pub(super) data: &'a [u8],
}

/// The entries of a segment, if its content has exactly those of the span.
pub(super) fn decode(span: Span, mut content: &[u8]) -> Option<Vec<ArchivedEntry<'_>>> {
    let mut entries = Vec::new();
    for index in span.first..=span.last {
        let term = argv::take_varint(&mut content).ok()?;
        let leader = u64::from_le_bytes(content.split_off(..8)?.try_into().ok()?);
        let data = argv::take_text(&mut content)?;
        entries.push(ArchivedEntry { position: Position { index, term, leader }, data });
    }
    content.is_empty().then_some(entries)
}

impl Span {
    /// Reads the last component of an object's name.
    pub(super) fn parse(name: &str) -> Option<Span> {
        let (first, last) = name.rsplit('/').next()?.split_once('-')?;
        let span = Span { first: first.parse().ok()?, last: last.parse().ok()? };
        (span.last.checked_sub(span.first)? < SEGMENT_ENTRIES).then_some(span)
    }

    pub(super) fn contains(self, index: u64) -> bool {
        (self.first..=self.last).contains(&index)
    }
}

impl fmt::Display for Span {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016}-{:016}", self.first, self.last)
    }
}
