//! Reads and writes snapshot files. `crates/raft/FORMATS.md` describes their layout. Every number here is frozen, because files on
//! disks depend on it.
//!
//! [`BlockWriter`] writes content in blocks. [`BlockReader`] returns the content and checks everything on the way: it reports the
//! end of the content only when the whole file is intact. Reading never panics and holds one block in memory, even when the file
//! is damaged.

use std::{
    io::{self, Read, Write},
    path::{Path, PathBuf},
    sync::Arc,
};

use kvorum_proto::raft as wire;
use prost::Message;

use crate::{
    env::disk::{DiskFile, read_exact_at},
    types::{Membership, StoredMembership, log_order},
    wal::Position,
};

const MAGIC: [u8; 3] = *b"KvF";
const VERSION: u8 = 1;
/// Length of the part of a header before the members.
const FIXED_BYTES: usize = 73;
const CRC_BYTES: usize = 4;
/// CRC and length of a block.
const PREFIX_BYTES: usize = 8;
pub(super) const FOOTER_BYTES: usize = 28;
const HEADER_BYTES_MAX: usize = 1 << 20;
/// Longest content of a block that the reader accepts.
const BLOCK_BYTES_MAX: usize = 1 << 20;

/// A damaged place in a snapshot file.
#[derive(Debug, thiserror::Error)]
#[error("{} is corrupt at offset {offset}: {reason}", file.display())]
pub(crate) struct Damage {
    pub(crate) file: PathBuf,
    pub(crate) offset: u64,
    pub(crate) reason: String,
}

/// Why a snapshot file could not be read.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ReadError {
    #[error(transparent)]
    Damage(#[from] Damage),
    #[error("{}: {source}", file.display())]
    Io { file: PathBuf, source: io::Error },
}

/// The header of a snapshot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Header {
    pub(crate) group: u64,
    pub(crate) id: u64,
    /// The last entry in the snapshot.
    pub(crate) last: Position,
    /// The members as of that entry.
    pub(crate) membership: StoredMembership,
}

impl Header {
    pub(super) fn encode(&self) -> io::Result<Vec<u8>> {
        let members = self.membership.membership.to_wire().encode_to_vec();
        let bytes = FIXED_BYTES + members.len() + CRC_BYTES;
        if bytes > HEADER_BYTES_MAX {
            return Err(io::Error::other(format!("snapshot header too large: {bytes} bytes")));
        }
        let mut header = Vec::with_capacity(bytes);
        header.extend_from_slice(&MAGIC);
        header.push(VERSION);
        header.extend_from_slice(&u32::try_from(bytes).unwrap_or(u32::MAX).to_le_bytes());
        header.extend_from_slice(&self.group.to_le_bytes());
        header.extend_from_slice(&self.id.to_le_bytes());
        let mut put = |Position { index, term, leader }: Position| {
            [index, term, leader].iter().for_each(|number| header.extend_from_slice(&number.to_le_bytes()));
        };
        put(self.last);
        let at = self.membership.at;
        put(at.unwrap_or(Position { index: 0, term: 0, leader: 0 }));
        header.push(u8::from(at.is_some()));
        header.extend_from_slice(&members);
        let crc = crc32c::crc32c(&header);
        header.extend_from_slice(&crc.to_le_bytes());
        Ok(header)
    }

    /// Reads the header of a file, and returns it with the offset at which it ends.
    pub(super) fn read(file: &dyn DiskFile, path: &Path) -> Result<(Header, u64), ReadError> {
        let damaged = |offset: usize, reason: &str| {
            ReadError::Damage(Damage {
                file: path.to_owned(),
                offset: offset as u64,
                reason: reason.to_owned(),
            })
        };
        let read = |bytes: usize| match read_exact_at(file, bytes, 0) {
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Err(damaged(0, "truncated header")),
            result => result.map_err(|source| ReadError::Io { file: path.to_owned(), source }),
        };
        let start = read(FIXED_BYTES + CRC_BYTES)?;
        if start[..3] != MAGIC {
            return Err(damaged(0, "not a snapshot file"));
        }
        if start[3] != VERSION {
            return Err(damaged(3, "unsupported format version"));
        }
        let bytes = u32_at(&start, 4) as usize;
        if !(FIXED_BYTES + CRC_BYTES..=HEADER_BYTES_MAX).contains(&bytes) {
            return Err(damaged(4, "invalid header length"));
        }
        let header = read(bytes)?;
        let (content, crc) = header.split_at(bytes - CRC_BYTES);
        if u32_at(crc, 0) != crc32c::crc32c(content) {
            return Err(damaged(0, "header checksum mismatch"));
        }
        let place = |offset: usize| {
            let [index, term, leader] = [0, 8, 16].map(|field| u64_at(content, offset + field));
            Position { index, term, leader }
        };
        let last = place(24);
        let members = || {
            let members = wire::Membership::decode(&content[FIXED_BYTES..]).ok()?;
            Membership::from_wire(members).ok()
        };
        let membership = match content[72] {
            0 => StoredMembership::default(),
            1 => {
                let members = members().ok_or_else(|| damaged(FIXED_BYTES, "malformed membership"))?;
                StoredMembership { at: Some(place(48)), membership: Arc::new(members) }
            }
            _ => return Err(damaged(72, "invalid membership flag")),
        };
        if log_order(membership.at) > log_order(Some(last)) {
            return Err(damaged(48, "the membership is newer than the snapshot"));
        }
        let header = Header { group: u64_at(content, 8), id: u64_at(content, 16), last, membership };
        Ok((header, bytes as u64))
    }
}

/// Checksum of a block, and of a chunk on its way between servers. It is salted with the snapshot's id and the offset, so that
/// data in the wrong place is noticed.
pub(super) fn salted_crc(id: u64, offset: u64, bytes: &[u8]) -> u32 {
    let mut salt = [0; 16];
    salt[..8].copy_from_slice(&id.to_le_bytes());
    salt[8..].copy_from_slice(&offset.to_le_bytes());
    crc32c::crc32c_append(crc32c::crc32c(&salt), bytes)
}

/// Called before each block with the length of the file so far. An error ends the writing.
pub(super) type BlockHook<'a> = &'a mut (dyn FnMut(u64) -> io::Result<()> + Send);

/// Writes a snapshot file from beginning to end. Syncs nothing.
pub(super) struct BlockWriter<'a> {
    file: &'a dyn DiskFile,
    id: u64,
    block_bytes: usize,
    /// Where the next block goes.
    offset: u64,
    /// The next block, its prefix included.
    block: Vec<u8>,
    content_bytes: u64,
    content_crc: u32,
    gate: BlockHook<'a>,
}

impl<'a> BlockWriter<'a> {
    pub(super) fn begin(
        file: &'a dyn DiskFile,
        header: &Header,
        block_bytes: usize,
        gate: BlockHook<'a>,
    ) -> io::Result<BlockWriter<'a>> {
        let bytes = header.encode()?;
        file.write_at(&bytes, 0)?;
        Ok(BlockWriter {
            file,
            id: header.id,
            block_bytes: block_bytes.clamp(1, BLOCK_BYTES_MAX),
            offset: bytes.len() as u64,
            block: vec![0; PREFIX_BYTES],
            content_bytes: 0,
            content_crc: 0,
            gate,
        })
    }

    fn write_block(&mut self) -> io::Result<()> {
        let content = &self.block[PREFIX_BYTES..];
        if content.is_empty() {
            return Ok(());
        }
        (self.gate)(self.offset)?;
        self.content_bytes += content.len() as u64;
        self.content_crc = crc32c::crc32c_append(self.content_crc, content);
        let length = u32::try_from(content.len()).unwrap_or(u32::MAX);
        self.block[4..PREFIX_BYTES].copy_from_slice(&length.to_le_bytes());
        let crc = salted_crc(self.id, self.offset, &self.block[4..]);
        self.block[..4].copy_from_slice(&crc.to_le_bytes());
        self.file.write_at(&self.block, self.offset)?;
        self.offset += self.block.len() as u64;
        self.block.truncate(PREFIX_BYTES);
        Ok(())
    }

    /// Writes the last block and the footer. Returns the length of the file.
    pub(super) fn finish(mut self) -> io::Result<u64> {
        self.write_block()?;
        let mut footer = [0; FOOTER_BYTES];
        let bytes = self.offset + FOOTER_BYTES as u64;
        footer[8..16].copy_from_slice(&bytes.to_le_bytes());
        footer[16..24].copy_from_slice(&self.content_bytes.to_le_bytes());
        footer[24..].copy_from_slice(&self.content_crc.to_le_bytes());
        let crc = salted_crc(self.id, self.offset, &footer[4..]);
        footer[..4].copy_from_slice(&crc.to_le_bytes());
        self.file.write_at(&footer, self.offset)?;
        Ok(bytes)
    }
}

impl Write for BlockWriter<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let room = self.block_bytes + PREFIX_BYTES - self.block.len();
        let taken = bytes.len().min(room);
        self.block.extend_from_slice(&bytes[..taken]);
        if taken == room {
            self.write_block()?;
        }
        Ok(taken)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Reads the content of a snapshot file. Damage is reported as [`Damage`], and the end of the content only when the whole file is
/// intact.
pub(crate) struct BlockReader {
    file: Arc<dyn DiskFile>,
    path: PathBuf,
    header: Header,
    /// Where the next block begins.
    offset: u64,
    /// The current block, and the position up to which it was read.
    block: Vec<u8>,
    at: usize,
    content_bytes: u64,
    content_crc: u32,
    ended: bool,
}

impl BlockReader {
    pub(super) fn open(file: Arc<dyn DiskFile>, path: &Path) -> Result<BlockReader, ReadError> {
        let (header, offset) = Header::read(&*file, path)?;
        Ok(BlockReader {
            file,
            path: path.to_owned(),
            header,
            offset,
            block: Vec::new(),
            at: 0,
            content_bytes: 0,
            content_crc: 0,
            ended: false,
        })
    }

    pub(super) fn header(&self) -> &Header {
        &self.header
    }

    /// The offset up to which the file was read and is intact.
    pub(super) fn offset(&self) -> u64 {
        self.offset
    }

    /// Checks the rest of the file.
    pub(super) fn verify(&mut self) -> Result<(), ReadError> {
        while self.next_block()? {}
        Ok(())
    }

    fn damage(&self, offset: u64, reason: &str) -> ReadError {
        ReadError::Damage(Damage { file: self.path.clone(), offset, reason: reason.to_owned() })
    }

    fn read_at(&self, bytes: usize, offset: u64) -> Result<Vec<u8>, ReadError> {
        match read_exact_at(&*self.file, bytes, offset) {
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => {
                Err(self.damage(self.offset, "unexpected end of file"))
            }
            result => result.map_err(|source| ReadError::Io { file: self.path.clone(), source }),
        }
    }

    /// Reads the next block; `false` at the end.
    fn next_block(&mut self) -> Result<bool, ReadError> {
        if self.ended {
            return Ok(false);
        }
        let prefix = self.read_at(PREFIX_BYTES, self.offset)?;
        let length = u32_at(&prefix, 4) as usize;
        if length > BLOCK_BYTES_MAX {
            return Err(self.damage(self.offset, "invalid block length"));
        }
        if length == 0 {
            self.read_footer()?;
            self.ended = true;
            return Ok(false);
        }
        let block = self.read_at(PREFIX_BYTES - 4 + length, self.offset + 4)?;
        if is_wrong(u32_at(&prefix, 0) != salted_crc(self.header.id, self.offset, &block)) {
            return Err(self.damage(self.offset, "block checksum mismatch"));
        }
        self.block = block;
        self.at = PREFIX_BYTES - 4;
        let content = &self.block[self.at..];
        self.content_bytes += content.len() as u64;
        self.content_crc = crc32c::crc32c_append(self.content_crc, content);
        self.offset += (PREFIX_BYTES + length) as u64;
        Ok(true)
    }

    fn read_footer(&mut self) -> Result<(), ReadError> {
        let footer = self.read_at(FOOTER_BYTES, self.offset)?;
        let end = self.offset + FOOTER_BYTES as u64;
        let io = |source| ReadError::Io { file: self.path.clone(), source };
        let length = self.file.len().map_err(io)?;
        if u32_at(&footer, 0) != salted_crc(self.header.id, self.offset, &footer[4..]) {
            return Err(self.damage(self.offset, "footer checksum mismatch"));
        }
        if u64_at(&footer, 8) != end || length != end {
            return Err(self.damage(end, "file length mismatch"));
        }
        if is_wrong((u64_at(&footer, 16), u32_at(&footer, 24)) != (self.content_bytes, self.content_crc)) {
            return Err(self.damage(self.offset, "content checksum mismatch"));
        }
        self.offset = end;
        Ok(())
    }
}

/// Whether a checksum that differs counts as damage: always, except in tests with injected bugs.
pub(super) fn is_wrong(differs: bool) -> bool {
    #[cfg(feature = "bugs")]
    let differs = differs && !kvorum_bugs::has(kvorum_bugs::Bug::SnapshotUnchecked);
    differs
}

impl Read for BlockReader {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        if self.at == self.block.len() && !self.next_block()? {
            return Ok(0);
        }
        let taken = buf.len().min(self.block.len() - self.at);
        buf[..taken].copy_from_slice(&self.block[self.at..self.at + taken]);
        self.at += taken;
        Ok(taken)
    }
}

impl From<ReadError> for io::Error {
    fn from(error: ReadError) -> io::Error {
        match error {
            ReadError::Damage(damage) => io::Error::new(io::ErrorKind::InvalidData, damage),
            ReadError::Io { file, source } => {
                io::Error::new(source.kind(), format!("{}: {source}", file.display()))
            }
        }
    }
}

fn u32_at(bytes: &[u8], at: usize) -> u32 {
    let bytes = bytes.get(at..).and_then(<[u8]>::first_chunk);
    u32::from_le_bytes(*bytes.expect("the length was checked"))
}

fn u64_at(bytes: &[u8], at: usize) -> u64 {
    let bytes = bytes.get(at..).and_then(<[u8]>::first_chunk);
    u64::from_le_bytes(*bytes.expect("the length was checked"))
}
