//! The old write-ahead log: segments of frames of records. Only the places of the entries are kept in memory.
//!
//! The log ends at the first frame that is not intact. That is an interrupted write if the server was killed and no later
//! frame says that this one was on disk. Otherwise it is damage.

use super::fields::{Fields, crc_at, invalid};
use super::numbered_files;
use crate::error::{Result, at, damaged};
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, BufReader, ErrorKind};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

/// The release created each segment with at least this size, in whole blocks.
const SEGMENT_BYTES: u64 = 64 << 20;
const BLOCK_BYTES: u64 = 4096;
const HEADER_BYTES: usize = 32;
const FRAME_ALIGN: usize = 8;
/// Bytes of a segment that are read at a time.
const READ_BYTES: usize = 64 << 10;

const ENTRY: u8 = 1;
const COPY: u8 = 2;
const VOTE: u8 = 3;
const COMMITTED: u8 = 4;
const TRUNCATE: u8 = 5;
const PURGE: u8 = 6;
const FORGET: u8 = 7;
const OLDEST: u8 = 8;

/// The log of a server.
pub(super) struct Log {
    dir: PathBuf,
    groups: BTreeMap<u64, GroupLog>,
    /// The oldest segment, according to the records so far.
    oldest: u64,
}

/// What the log has of one group.
#[derive(Default)]
pub(super) struct GroupLog {
    /// The last entry that was removed because a snapshot has it.
    pub(super) purged: Option<u64>,
    /// The entries by index, without holes.
    pub(super) entries: BTreeMap<u64, Entry>,
}

/// The term of an entry, and the place of its payload.
#[derive(Clone, Copy)]
pub(super) struct Entry {
    pub(super) term: u64,
    segment: u64,
    offset: u64,
    len: usize,
}

#[derive(Clone, Copy)]
struct Header {
    body_bytes: u32,
    sequence: u64,
    synced: u64,
}

/// The end of the intact frames in a segment.
struct End {
    segment: u64,
    offset: u64,
    /// The last intact frame of the log so far.
    last: Option<Header>,
}

impl Log {
    /// Reads the log in `dir`. `is_clean` says that the server stopped with everything on disk.
    pub(super) fn open(dir: &Path, is_clean: bool) -> Result<Log> {
        let mut log = Log { dir: dir.to_owned(), groups: BTreeMap::new(), oldest: 1 };
        let files = numbered_files(dir, "segment-", ".wal")?;
        let newest = files.last().map_or(1, |(id, _)| *id);
        // The newest segment with a frame says where the log begins. Segments before that are left over.
        for (id, _) in files.iter().rev() {
            if log.read_segment(*id, None)?.last.is_some() {
                break;
            }
        }
        log.groups.clear();
        let mut end = log.read_segment(log.oldest, None)?;
        while end.segment < newest {
            let next = log.read_segment(end.segment + 1, end.last)?;
            if next.offset == 0 || end.last.is_none() {
                break;
            }
            end = next;
        }
        log.check_end(&end, newest, is_clean)?;
        for (group, GroupLog { purged, entries }) in &log.groups {
            let first = purged.map(|purged| purged + 1).or(entries.keys().next().copied());
            if let Some((index, _)) = (first.unwrap_or(0)..).zip(entries.keys()).find(|(a, b)| a != *b) {
                return Err(damaged(dir, format!("entry {index} of group {group} is missing")));
            }
        }
        Ok(log)
    }

    pub(super) fn group(&self, group: u64) -> Option<&GroupLog> {
        self.groups.get(&group)
    }

    /// Calls `apply` with the term and the payload of each entry. Its error counts as damage of the segment.
    pub(super) fn read<'a>(
        &self,
        entries: impl Iterator<Item = (&'a u64, &'a Entry)>,
        mut apply: impl FnMut(u64, &[u8]) -> io::Result<()>,
    ) -> Result<()> {
        let mut open: Option<(u64, PathBuf, File)> = None;
        let mut payload = Vec::new();
        for (index, entry) in entries {
            let (_, path, file) = match &mut open {
                Some(open) if open.0 == entry.segment => open,
                other => {
                    let (path, file) = self.open_segment(entry.segment)?;
                    other.insert((entry.segment, path, file))
                }
            };
            payload.resize(entry.len, 0);
            file.read_exact_at(&mut payload, entry.offset).map_err(at(path))?;
            apply(entry.term, &payload).map_err(|error| damaged(path, format!("entry {index}: {error}")))?;
        }
        Ok(())
    }

    fn path(&self, segment: u64) -> PathBuf {
        self.dir.join(format!("segment-{segment:016x}.wal"))
    }

    fn open_segment(&self, segment: u64) -> Result<(PathBuf, File)> {
        let path = self.path(segment);
        let file = match File::open(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => {
                return Err(damaged(&path, "file not found"));
            }
            file => file.map_err(at(&path))?,
        };
        let len = file.metadata().map_err(at(&path))?.len();
        if len < SEGMENT_BYTES || !len.is_multiple_of(BLOCK_BYTES) {
            return Err(damaged(&path, format!("truncated after {len} bytes")));
        }
        Ok((path, file))
    }

    /// Replays the intact frames of a segment, as far as they follow `last` and each other.
    fn read_segment(&mut self, segment: u64, last: Option<Header>) -> Result<End> {
        let (path, file) = self.open_segment(segment)?;
        let mut file = BufReader::with_capacity(READ_BYTES, file);
        let mut end = End { segment, offset: 0, last };
        let cut_off = |error: io::Error| match error.kind() {
            ErrorKind::UnexpectedEof => damaged(&path, "truncated frame"),
            _ => at(&path)(error),
        };
        loop {
            // A header of zeros fits behind every frame.
            let header = Header::decode(segment, end.offset, &file.array::<HEADER_BYTES>().map_err(cut_off)?);
            let follows = |header: &Header| end.last.is_none_or(|last| header.sequence == last.sequence + 1);
            let Some(header) = header.filter(follows) else { return Ok(end) };
            let padded_bytes = u64::from(header.body_bytes).next_multiple_of(FRAME_ALIGN as u64);
            let body = file.exactly(padded_bytes).map_err(cut_off)?;
            let start = end.offset + HEADER_BYTES as u64;
            let Some(records) = records(segment, start, &body[..header.body_bytes as usize]) else {
                return Ok(end);
            };
            for (record_end, record) in records {
                self.replay(segment, record_end, record).map_err(|error| {
                    damaged(&path, format!("the frame at offset {}: {error}", end.offset))
                })?;
            }
            end = End { segment, offset: start + padded_bytes, last: Some(header) };
        }
    }

    /// Replays a record that ends at offset `end` of its segment.
    fn replay(&mut self, segment: u64, end: u64, mut record: &[u8]) -> io::Result<()> {
        let kind = record.u8()?;
        let group = self.groups.entry(record.u64()?).or_default();
        match kind {
            ENTRY | COPY => {
                let (index, term, _leader) = (record.u64()?, record.u64()?, record.u64()?);
                if kind == ENTRY && group.entries.last_key_value().is_some_and(|(last, _)| *last >= index) {
                    group.entries.split_off(&index);
                }
                let len = record.len();
                group.entries.insert(index, Entry { term, segment, offset: end - len as u64, len });
            }
            TRUNCATE => {
                let (keeps, index) = (record.u8()? == 1, record.u64()?);
                group.entries.split_off(&if keeps { index.saturating_add(1) } else { 0 });
            }
            PURGE => {
                let index = record.u64()?;
                group.entries = group.entries.split_off(&index.saturating_add(1));
                group.purged = Some(index);
            }
            FORGET => *group = GroupLog::default(),
            OLDEST => self.oldest = record.u64()?,
            VOTE | COMMITTED => {}
            _ => return Err(invalid(format!("unknown record type {kind}"))),
        }
        Ok(())
    }

    /// Fails if the log once went on behind `end`.
    fn check_end(&self, end: &End, newest: u64, is_clean: bool) -> Result<()> {
        let Some(last) = end.last else {
            return Err(damaged(&self.path(end.segment), "invalid first frame"));
        };
        let lost = last.sequence + 1;
        let (path, file) = self.open_segment(end.segment)?;
        let mut behind = [0; HEADER_BYTES];
        file.read_exact_at(&mut behind, end.offset).map_err(at(&path))?;
        let ends_in_zeros = behind == [0; HEADER_BYTES];
        for segment in end.segment..=newest {
            let from = if segment == end.segment { end.offset } else { 0 };
            if self.says_synced(segment, from, lost)? {
                // A segment that ends in zeros was full, and the lost frame began the next one.
                let is_next = ends_in_zeros && segment > end.segment;
                let (path, offset) =
                    if is_next { (self.path(end.segment + 1), 0) } else { (path, end.offset) };
                return Err(damaged(
                    &path,
                    format!("invalid frame at offset {offset} in the synced part of the log"),
                ));
            }
        }
        // A clean stop ends the log with an empty frame.
        if is_clean && (last.body_bytes > 0 || !ends_in_zeros) {
            let reason = format!("the log ends at offset {}, before the server's last write", end.offset);
            return Err(damaged(&path, reason));
        }
        Ok(())
    }

    /// Whether an intact header in a segment, from an offset on, says that frame `sequence` was on disk.
    fn says_synced(&self, segment: u64, from: u64, sequence: u64) -> Result<bool> {
        static ZEROS: [u8; READ_BYTES] = [0; READ_BYTES];
        let (path, file) = self.open_segment(segment)?;
        let len = file.metadata().map_err(at(&path))?.len();
        let mut buffer = vec![0; READ_BYTES];
        // The pieces overlap, so that each header is whole in one of them.
        for start in (from..len).step_by(READ_BYTES - HEADER_BYTES) {
            let piece = &mut buffer[..(len - start).min(READ_BYTES as u64) as usize];
            file.read_exact_at(piece, start).map_err(at(&path))?;
            let header_at = |at: usize| Header::decode(segment, start + at as u64, &piece[at..]);
            let mut headers = (0..piece.len()).step_by(FRAME_ALIGN).filter_map(header_at);
            if *piece != ZEROS[..piece.len()] && headers.any(|header| header.synced >= sequence) {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

impl Header {
    /// The header at the start of `bytes`, if it is intact.
    fn decode(segment: u64, offset: u64, bytes: &[u8]) -> Option<Header> {
        let mut fields = bytes.strip_prefix(b"KvW\x01")?;
        let (body_bytes, sequence, synced) = (fields.u32().ok()?, fields.u64().ok()?, fields.u64().ok()?);
        let (_records, crc) = (fields.u32().ok()?, fields.u32().ok()?);
        let header = Header { body_bytes, sequence, synced };
        (crc == crc_at(segment, offset, &bytes[..HEADER_BYTES - 4])).then_some(header)
    }
}

/// The records of a frame's body from their kind on, each with the offset of its end; `None` unless all are intact.
fn records(segment: u64, mut offset: u64, mut body: &[u8]) -> Option<Vec<(u64, &[u8])>> {
    let mut records = Vec::new();
    while !body.is_empty() {
        let crc = body.u32().ok()?;
        let len = u32::from_le_bytes(*body.first_chunk()?);
        let (checked, rest) = body.split_at_checked(4 + len as usize)?;
        if crc != crc_at(segment, offset, checked) {
            return None;
        }
        offset += 4 + checked.len() as u64;
        records.push((offset, &checked[4..]));
        body = rest;
    }
    Some(records)
}

#[cfg(test)]
mod tests;
