//! Encoding and decoding of frames and records. `crates/raft/FORMATS.md` describes the layout. Every number here is
//! frozen.
//!
//! This module works on buffers only, given the segment and offset they belong to. Decoding never panics, whatever the
//! bytes are.

use bytes::Bytes;

use super::{GroupId, Position, Record, buffer::FrameBuffer};

/// Bytes of a frame header.
pub(super) const HEADER_BYTES: usize = 32;
/// Frames start at multiples of this.
pub(super) const FRAME_ALIGN: u64 = 8;
/// Writes end at multiples of this.
pub(super) const BLOCK_BYTES: u64 = 4096;

const MAGIC: [u8; 3] = *b"KvW";
const VERSION: u8 = 1;
/// CRC, length, kind and group of a record.
const PREFIX_BYTES: usize = 17;
/// Index, term and leader.
const POSITION_BYTES: usize = 24;

const KIND_ENTRY: u8 = 1;
const KIND_COPY: u8 = 2;
const KIND_VOTE: u8 = 3;
const KIND_COMMITTED: u8 = 4;
const KIND_TRUNCATE: u8 = 5;
const KIND_PURGE: u8 = 6;
const KIND_FORGET: u8 = 7;
const KIND_OLDEST: u8 = 8;

/// Size of an entry's record.
pub(super) fn entry_bytes(payload: &Bytes) -> usize {
    PREFIX_BYTES + POSITION_BYTES + payload.len()
}

/// Size of the other records without their opaque content. An upper limit for all kinds.
pub(super) const SMALL_RECORD_BYTES: usize = PREFIX_BYTES + POSITION_BYTES;

/// Offset at which a frame with a body of `body_bytes` ends, without the zeros behind it.
pub(super) fn frame_end(offset: u64, body_bytes: usize) -> u64 {
    (offset + (HEADER_BYTES + body_bytes) as u64).next_multiple_of(FRAME_ALIGN)
}

/// Behind a frame that ends at `end`, there must be zeros up to here: in the place of the next header.
pub(super) fn blank_end(end: u64) -> u64 {
    end + HEADER_BYTES as u64
}

/// The same, rounded up to the end of the block.
pub(super) fn write_end(end: u64) -> u64 {
    blank_end(end).next_multiple_of(BLOCK_BYTES)
}

/// The salt of the checksums in a segment, made from the log's random number and the segment's id. So neither bytes of
/// another segment nor the data of a client are ever taken for a frame.
#[derive(Clone, Copy, Debug)]
pub(super) struct Salt(u32);

impl Salt {
    /// The part that all segments of a log have in common.
    pub(super) fn of_log(log: u64) -> Salt {
        Salt(crc32c::crc32c(&log.to_le_bytes()))
    }

    pub(super) fn in_segment(self, segment: u64) -> Salt {
        Salt(crc32c::crc32c_append(self.0, &segment.to_le_bytes()))
    }

    /// The checksum of `bytes`, which belong to the frame or record at `offset` of the segment.
    fn crc(self, offset: u64, bytes: &[u8]) -> u32 {
        crc32c::crc32c_append(crc32c::crc32c_append(self.0, &offset.to_le_bytes()), bytes)
    }
}

/// A frame's header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Header {
    pub(super) version: u8,
    pub(super) body_bytes: u32,
    pub(super) sequence: u64,
    pub(super) synced: u64,
    pub(super) records: u32,
}

impl Header {
    /// Decodes the header at the start of `bytes`, which begin at `offset` of their segment. Returns `None` if it is
    /// not intact. Later versions keep the header's layout, so that an old program refuses their frames instead of
    /// cutting them off.
    pub(super) fn decode(salt: Salt, offset: u64, bytes: &[u8]) -> Option<Header> {
        let header: &[u8; HEADER_BYTES] = bytes.first_chunk()?;
        if header[..3] != MAGIC || salt.crc(offset, &header[..28]) != u32_at(header, 28)? {
            return None;
        }
        Some(Header {
            version: header[3],
            body_bytes: u32_at(header, 4)?,
            sequence: u64_at(header, 8)?,
            synced: u64_at(header, 16)?,
            records: u32_at(header, 24)?,
        })
    }
}

/// One record, borrowed from a frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct RecordView<'a> {
    pub(super) group: GroupId,
    pub(super) content: Content<'a>,
}

/// The content of a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Content<'a> {
    Entry { at: Position, payload: &'a [u8] },
    Copy { at: Position, payload: &'a [u8] },
    Vote(&'a [u8]),
    Committed(&'a [u8]),
    Truncate { keep: Option<u64> },
    Purge(Position),
    Forget,
    Oldest(u64),
}

/// Why bytes are not a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RecordError {
    /// The bytes differ from the record that was written here.
    Damaged,
    /// The record is intact, but of a kind or shape that this version does not know.
    Unknown,
}

/// Decodes the record at the start of `bytes`, which begin at `offset` of their segment. Returns it with its size.
pub(super) fn decode_record(
    salt: Salt,
    offset: u64,
    bytes: &[u8],
) -> Result<(RecordView<'_>, usize), RecordError> {
    let length = u32_at(bytes, 4).ok_or(RecordError::Damaged)? as usize;
    let size = length.checked_add(8).filter(|&size| size >= PREFIX_BYTES && size <= bytes.len());
    let size = size.ok_or(RecordError::Damaged)?;
    let (record, rest) = (&bytes[..size], &bytes[PREFIX_BYTES..size]);
    if u32_at(record, 0) != Some(salt.crc(offset, &record[4..])) {
        return Err(RecordError::Damaged);
    }
    let group = GroupId(u64_at(record, 9).ok_or(RecordError::Damaged)?);
    let content = decode_content(record[8], rest).ok_or(RecordError::Unknown)?;
    Ok((RecordView { group, content }, size))
}

fn decode_content(kind: u8, rest: &[u8]) -> Option<Content<'_>> {
    let position =
        || Some(Position { index: u64_at(rest, 0)?, term: u64_at(rest, 8)?, leader: u64_at(rest, 16)? });
    let ends_at = |bytes: usize| (rest.len() == bytes).then_some(());
    Some(match kind {
        KIND_ENTRY => Content::Entry { at: position()?, payload: &rest[POSITION_BYTES..] },
        KIND_COPY => Content::Copy { at: position()?, payload: &rest[POSITION_BYTES..] },
        KIND_VOTE => Content::Vote(rest),
        KIND_COMMITTED => Content::Committed(rest),
        KIND_TRUNCATE => {
            ends_at(9)?;
            let index = u64_at(rest, 1)?;
            match rest[0] {
                0 => Content::Truncate { keep: None },
                1 => Content::Truncate { keep: Some(index) },
                _ => return None,
            }
        }
        KIND_PURGE => {
            ends_at(POSITION_BYTES)?;
            Content::Purge(position()?)
        }
        KIND_FORGET => {
            ends_at(0)?;
            Content::Forget
        }
        KIND_OLDEST => {
            ends_at(8)?;
            Content::Oldest(u64_at(rest, 0)?)
        }
        _ => return None,
    })
}

/// Decodes the records of a frame, with their offsets in the segment. `bytes` are the segment from the frame's start
/// on. Returns `None` if the frame is torn or damaged. The error is the offset of an intact frame or record that this
/// version does not know.
pub(super) fn decode_frame(
    salt: Salt,
    offset: u64,
    bytes: &[u8],
) -> Option<Result<(Header, Vec<PlacedRecord<'_>>), u64>> {
    let header = Header::decode(salt, offset, bytes)?;
    if header.version != VERSION {
        return Some(Err(offset));
    }
    let end = HEADER_BYTES.checked_add(header.body_bytes as usize)?;
    let mut at = HEADER_BYTES;
    let frame = bytes.get(..end)?;
    let mut records = Vec::new();
    let mut unknown = None;
    while at < end {
        let place = offset + at as u64;
        match decode_record(salt, place, &frame[at..]) {
            Ok((view, size)) => {
                records.push(PlacedRecord { offset: place, size, view });
                at += size;
            }
            Err(RecordError::Damaged) => return None,
            Err(RecordError::Unknown) => {
                unknown.get_or_insert(place);
                at += 8 + u32_at(frame, at + 4)? as usize;
            }
        }
    }
    if let Some(place) = unknown {
        return Some(Err(place));
    }
    (records.len() == header.records as usize).then_some(Ok((header, records)))
}

/// A record and its place in the segment.
#[derive(Clone, Copy, Debug)]
pub(super) struct PlacedRecord<'a> {
    pub(super) offset: u64,
    pub(super) size: usize,
    pub(super) view: RecordView<'a>,
}

/// Builds one frame in a reused buffer.
pub(super) struct FrameBuilder<'a> {
    buf: &'a mut FrameBuffer,
    salt: Salt,
    offset: u64,
    records: u32,
}

impl<'a> FrameBuilder<'a> {
    /// Starts a frame at `offset` of its segment.
    pub(super) fn new(buf: &'a mut FrameBuffer, salt: Salt, offset: u64) -> FrameBuilder<'a> {
        buf.clear();
        buf.pad_to(HEADER_BYTES);
        FrameBuilder { buf, salt, offset, records: 0 }
    }

    /// Adds an entry; returns its offset in the segment and its size.
    pub(super) fn entry(&mut self, group: GroupId, record: &Record) -> (u64, usize) {
        self.position_record(KIND_ENTRY, group, record.position(), &record.payload)
    }

    /// Adds a copy of an entry that is still live elsewhere; returns its offset in the segment and its size.
    pub(super) fn copy(&mut self, group: GroupId, record: &Record) -> (u64, usize) {
        self.position_record(KIND_COPY, group, record.position(), &record.payload)
    }

    pub(super) fn vote(&mut self, group: GroupId, vote: &[u8]) {
        self.record(KIND_VOTE, group, vote);
    }

    pub(super) fn committed(&mut self, group: GroupId, committed: &[u8]) {
        self.record(KIND_COMMITTED, group, committed);
    }

    pub(super) fn truncate(&mut self, group: GroupId, keep: Option<u64>) {
        let mut content = [u8::from(keep.is_some()); 9];
        content[1..].copy_from_slice(&keep.unwrap_or(0).to_le_bytes());
        self.record(KIND_TRUNCATE, group, &content);
    }

    pub(super) fn purge(&mut self, group: GroupId, to: Position) {
        self.position_record(KIND_PURGE, group, to, &Bytes::new());
    }

    pub(super) fn forget(&mut self, group: GroupId) {
        self.record(KIND_FORGET, group, &[]);
    }

    pub(super) fn oldest(&mut self, segment: u64) {
        self.record(KIND_OLDEST, GroupId(0), &segment.to_le_bytes());
    }

    /// Bytes of the records so far.
    pub(super) fn body_bytes(&self) -> usize {
        self.buf.len() - HEADER_BYTES
    }

    /// Fills in the header. After this the buffer can be written at the frame's offset, with zeros up to [`write_end`]. Returns the offset at
    /// which the frame ends.
    pub(super) fn finish(self, sequence: u64, synced: u64) -> u64 {
        let body_bytes = self.body_bytes();
        let header = &mut self.buf.inline[..HEADER_BYTES];
        header[..3].copy_from_slice(&MAGIC);
        header[3] = VERSION;
        header[4..8].copy_from_slice(&length_field(body_bytes).to_le_bytes());
        header[8..16].copy_from_slice(&sequence.to_le_bytes());
        header[16..24].copy_from_slice(&synced.to_le_bytes());
        header[24..28].copy_from_slice(&self.records.to_le_bytes());
        let crc = self.salt.crc(self.offset, &header[..28]);
        header[28..].copy_from_slice(&crc.to_le_bytes());
        frame_end(self.offset, body_bytes)
    }

    fn position_record(&mut self, kind: u8, group: GroupId, at: Position, payload: &Bytes) -> (u64, usize) {
        let position = [at.index, at.term, at.leader].map(u64::to_le_bytes);
        self.record_with_payload(kind, group, position.as_flattened(), payload)
    }

    fn record(&mut self, kind: u8, group: GroupId, content: &[u8]) {
        self.record_with_payload(kind, group, content, &Bytes::new());
    }

    fn record_with_payload(
        &mut self,
        kind: u8,
        group: GroupId,
        fields: &[u8],
        payload: &Bytes,
    ) -> (u64, usize) {
        let start = self.buf.inline.len();
        let place = self.offset + self.buf.len() as u64;
        let size = PREFIX_BYTES + fields.len() + payload.len();
        let mut prefix = [0; PREFIX_BYTES];
        prefix[4..8].copy_from_slice(&length_field(size - 8).to_le_bytes());
        prefix[8] = kind;
        prefix[9..].copy_from_slice(&group.0.to_le_bytes());
        self.buf.inline.extend_from_slice(&prefix);
        self.buf.inline.extend_from_slice(fields);
        let is_shared = self.buf.push_payload(payload);
        let record = &mut self.buf.inline[start..];
        let mut crc = self.salt.crc(place, &record[4..]);
        if is_shared {
            crc = crc32c::crc32c_append(crc, payload);
        }
        record[..4].copy_from_slice(&crc.to_le_bytes());
        self.records += 1;
        (place, size)
    }
}

fn length_field(bytes: usize) -> u32 {
    u32::try_from(bytes).expect("requests are checked against the largest frame when they are accepted")
}

fn u32_at(bytes: &[u8], at: usize) -> Option<u32> {
    Some(u32::from_le_bytes(*bytes.get(at..)?.first_chunk()?))
}

fn u64_at(bytes: &[u8], at: usize) -> Option<u64> {
    Some(u64::from_le_bytes(*bytes.get(at..)?.first_chunk()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_small_payloads_are_copied() {
        let mut buf = FrameBuffer::default();
        let mut builder = FrameBuilder::new(&mut buf, Salt::of_log(1), 0);
        for (index, bytes) in [(0, 100), (1, 16 << 10)] {
            let record = Record { index, term: 1, leader: 1, payload: vec![7; bytes].into(), local: None };
            builder.entry(GroupId(1), &record);
        }
        assert_eq!(buf.inline.len(), HEADER_BYTES + 2 * SMALL_RECORD_BYTES + 100);
    }
}
