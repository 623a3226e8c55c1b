//! The old snapshot file: a header, blocks of content, and a footer. Every byte is checked while it is read.

use super::fields::{Fields, crc_at, invalid};
use crate::error::{MigrateError, Result, at, damaged};
use kvorum_raft::Reached;
use std::fs::File;
use std::io::{self, BufReader, Cursor, ErrorKind, Read};
use std::path::{Path, PathBuf};

/// Size limit of the header and of a block.
const PART_BYTES_MAX: u32 = 1 << 20;

/// An open snapshot file. Reading it gives its content.
pub(super) struct Snapshot {
    path: PathBuf,
    /// The last entry in it.
    pub(super) last: Reached,
    /// The members of the group as of that entry, encoded.
    pub(super) membership: Vec<u8>,
    file: BufReader<File>,
    id: u64,
    /// Offset of the next block; `None` behind the footer.
    offset: Option<u64>,
    block: Cursor<Vec<u8>>,
    content_crc: u32,
}

impl Snapshot {
    /// Reads the header of a snapshot of this group.
    pub(super) fn open(path: &Path, group: u64) -> Result<Snapshot> {
        let file = BufReader::new(File::open(path).map_err(at(path))?);
        Snapshot::read_header(path, file, group).map_err(|error| explain(path, error))
    }

    /// Calls `read` with the content, and checks the rest of the file.
    pub(super) fn read_with(mut self, read: impl FnOnce(&mut Snapshot) -> io::Result<()>) -> Result<()> {
        let read = read(&mut self).and_then(|()| io::copy(&mut self, &mut io::sink()));
        read.map(drop).map_err(|error| explain(&self.path, error))
    }

    fn read_header(path: &Path, mut file: BufReader<File>, group: u64) -> io::Result<Snapshot> {
        let start: [u8; 8] = file.array()?;
        let len = start.strip_prefix(b"KvF\x01").and_then(|mut len| len.u32().ok());
        let len = len.filter(|len| (12..=PART_BYTES_MAX).contains(len));
        let len = len.ok_or_else(|| invalid("not a snapshot file"))?;
        let header = file.exactly(u64::from(len) - 12)?;
        if file.u32()? != crc32c::crc32c_append(crc32c::crc32c(&start), &header) {
            return Err(invalid("header checksum mismatch"));
        }
        let mut fields = header.as_slice();
        if fields.u64()? != group {
            return Err(invalid("the snapshot belongs to another Raft group"));
        }
        let (id, index, term) = (fields.u64()?, fields.u64()?, fields.u64()?);
        let _place_of_membership: [u8; 17] = fields.array()?;
        Ok(Snapshot {
            path: path.to_owned(),
            last: Reached { term, index },
            membership: fields.to_vec(),
            file,
            id,
            offset: Some(len.into()),
            block: Cursor::default(),
            content_crc: 0,
        })
    }

    /// Reads the block or the footer at `offset`.
    fn read_block(&mut self, offset: u64) -> io::Result<()> {
        const FOOTER_FIELDS_BYTES: u32 = 20;
        let (crc, len) = (self.file.u32()?, self.file.u32()?);
        let bytes = if len == 0 { FOOTER_FIELDS_BYTES } else { len.min(PART_BYTES_MAX) };
        let bytes = self.file.exactly(bytes.into())?;
        if crc != crc32c::crc32c_append(crc_at(self.id, offset, &len.to_le_bytes()), &bytes) {
            return Err(invalid(format!("checksum mismatch in the block at offset {offset}")));
        }
        if len > 0 {
            self.offset = Some(offset + 8 + u64::from(len));
            self.content_crc = crc32c::crc32c_append(self.content_crc, &bytes);
            self.block = Cursor::new(bytes);
            return Ok(());
        }
        self.offset = None;
        if !bytes.ends_with(&self.content_crc.to_le_bytes()) || self.file.read(&mut [0])? > 0 {
            return Err(invalid("the footer does not match the content"));
        }
        Ok(())
    }
}

impl Read for Snapshot {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if let Some(offset) = self.offset
            && self.block.position() == self.block.get_ref().len() as u64
        {
            self.read_block(offset)?;
        }
        self.block.read(buffer)
    }
}

fn explain(path: &Path, error: io::Error) -> MigrateError {
    match error.kind() {
        ErrorKind::UnexpectedEof => damaged(path, "truncated file"),
        ErrorKind::InvalidData => damaged(path, error),
        _ => at(path)(error),
    }
}
