//! The head of the log: a small file with the facts that the segments cannot hold about themselves.
//!
//! It holds the log's random number, without which no frame can be read. It names the newest segment, so that a log
//! without that segment is not taken for a shorter one. When the log fails, the head gets the reason if entries may be
//! missing that were acknowledged before they were synced, and the number of the last frame that was on disk. Both must
//! be written even when the disk has just failed or is full. So the file has its final size from the start, every byte
//! of it was written once, and it is changed in place. It holds two copies, which are written in turn, so that a torn
//! write leaves the other copy intact.

use std::{
    io,
    path::{Path, PathBuf},
    sync::Arc,
};

use parking_lot::Mutex;

use super::{
    WalError,
    frame::{BLOCK_BYTES, Salt},
};
use crate::env::disk::{Disk, DiskFile, in_dir};

/// File name in the log's directory.
const FILE: &str = "head";
/// File name while the head is being created.
const NEW_FILE: &str = "head.new";

const MAGIC: [u8; 4] = *b"KvH\x01";
/// Bytes before the text of `forgot`.
const FIXED_BYTES: usize = 34;
/// A longer text is cut off, because a copy should fit in one sector.
const NOTE_BYTES_MAX: usize = 400;
/// Offset of `synced`, behind the longest text.
const SYNCED_AT: usize = 440;
const COPY_BYTES: usize = BLOCK_BYTES as usize;

/// The open head of a log.
pub(super) struct Head {
    file: Arc<dyn DiskFile>,
    /// Made from the log's random number.
    salt: Salt,
    content: Mutex<Content>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Content {
    /// How often the head was written. Of two intact copies, the one with the higher number counts.
    writes: u64,
    /// The log's random number.
    number: u64,
    /// The newest segment whose first frame is known to be on disk; 0 before the first.
    newest: u64,
    /// Why entries may be missing.
    forgot: Option<String>,
    /// The last frame that was on disk when the log failed; 0 if it never failed.
    synced: u64,
}

impl Head {
    /// Path of the head of the log in `dir`.
    pub(super) fn path(dir: &Path) -> PathBuf {
        in_dir(dir, FILE)
    }

    /// Opens the head. Returns `None` if there is no such file.
    pub(super) fn open(disk: &dyn Disk, dir: &Path) -> Result<Option<Head>, WalError> {
        let path = Head::path(dir);
        let io = |source| WalError::Io { path: path.clone(), source };
        let file = match disk.open(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            file => file.map_err(io)?,
        };
        let mut bytes = vec![0; 2 * COPY_BYTES];
        file.read_at(&mut bytes, 0).map_err(io)?;
        let copies = bytes.chunks(COPY_BYTES).filter_map(Content::decode);
        let Some(content) = copies.max_by_key(|content| content.writes) else {
            let reason = "neither copy of what is in it is intact".to_owned();
            return Err(WalError::Corrupt { file: path, offset: 0, reason });
        };
        Ok(Some(Head { file, salt: Salt::of_log(content.number), content: Mutex::new(content) }))
    }

    /// Creates the head of a new log. It is on disk when this returns.
    pub(super) fn create(disk: &dyn Disk, dir: &Path, number: u64) -> io::Result<Head> {
        let new = in_dir(dir, NEW_FILE);
        match disk.remove(&new) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
        let file = disk.create(&new)?;
        let first = Content { number, ..Content::default() };
        let second = Content { writes: 1, ..first.clone() };
        file.write_at(&[first.encode(), second.encode()].concat(), 0)?;
        file.sync_data()?;
        disk.rename(&new, &Head::path(dir))?;
        disk.sync_dir(dir)?;
        Ok(Head { file, salt: Salt::of_log(number), content: Mutex::new(second) })
    }

    /// The salt of the checksums in a segment.
    pub(super) fn salt(&self, segment: u64) -> Salt {
        self.salt.in_segment(segment)
    }

    /// The newest segment whose first frame is known to be on disk; 0 before the first. A log without this segment has
    /// lost data.
    pub(super) fn newest(&self) -> u64 {
        self.content.lock().newest
    }

    /// Why entries may be missing that were acknowledged before they were synced.
    pub(super) fn forgot(&self) -> Option<String> {
        self.content.lock().forgot.clone()
    }

    /// Records the newest segment, whose first frame is on disk. The head is on disk when this returns.
    pub(super) fn set_newest(&self, newest: u64) -> io::Result<()> {
        self.change(|content| content.newest = newest)
    }

    /// Records that entries may be missing, and why. The first reason stays. The head is on disk when this returns.
    pub(super) fn set_forgot(&self, reason: String) -> io::Result<()> {
        self.change(|content| _ = content.forgot.get_or_insert(reason))
    }

    /// Records a failed sync of the log: data that was acknowledged before it was synced may be lost, although it can
    /// still be read. Returns the error.
    pub(super) fn record_failed_sync(&self, error: io::Error) -> io::Error {
        if let Err(error) = self.set_forgot(format!("a sync of the log failed: {error}")) {
            tracing::error!(%error, "cannot record possible data loss in the WAL head file");
        }
        error
    }

    /// The last frame that was on disk when the log failed; 0 if it never failed. A log that ends earlier has lost data.
    pub(super) fn synced(&self) -> u64 {
        self.content.lock().synced
    }

    /// Records that the log has failed, and the last frame that was on disk then. The head is on disk when this returns.
    pub(super) fn set_synced(&self, frame: u64) -> io::Result<()> {
        self.change(|content| content.synced = frame)
    }

    /// Removes the reason, after the owner of the log has stored it. The head is on disk when this returns.
    pub(super) fn clear_forgot(&self) -> io::Result<()> {
        self.change(|content| content.forgot = None)
    }

    fn change(&self, change: impl FnOnce(&mut Content)) -> io::Result<()> {
        let mut content = self.content.lock();
        let mut next = content.clone();
        change(&mut next);
        if next == *content {
            return Ok(());
        }
        next.writes += 1;
        self.file.write_at(&next.encode(), next.writes % 2 * BLOCK_BYTES)?;
        self.file.sync_data()?;
        *content = next;
        Ok(())
    }
}

impl Content {
    fn encode(&self) -> Vec<u8> {
        let forgot = self.forgot.as_deref().unwrap_or_default();
        let forgot = &forgot[..forgot.floor_char_boundary(NOTE_BYTES_MAX)];
        let mut bytes = Vec::with_capacity(COPY_BYTES);
        bytes.extend(MAGIC);
        bytes.extend([0; 4]);
        [self.writes, self.number, self.newest].iter().for_each(|field| bytes.extend(field.to_le_bytes()));
        bytes.extend([u8::from(self.forgot.is_some()), 0]);
        bytes.extend(forgot.as_bytes());
        bytes.resize(SYNCED_AT, 0);
        bytes.extend(self.synced.to_le_bytes());
        bytes.resize(COPY_BYTES, 0);
        let crc = crc32c::crc32c(&bytes[8..]);
        bytes[4..8].copy_from_slice(&crc.to_le_bytes());
        bytes
    }

    fn decode(bytes: &[u8]) -> Option<Content> {
        let u64_at = |at: usize| Some(u64::from_le_bytes(*bytes.get(at..)?.first_chunk()?));
        let crc = u32::from_le_bytes(*bytes.get(4..)?.first_chunk()?);
        if bytes[..4] != MAGIC || crc != crc32c::crc32c(&bytes[8..]) {
            return None;
        }
        let note = bytes.get(FIXED_BYTES..)?;
        let note = &note[..note.iter().position(|byte| *byte == 0)?];
        let forgot = (bytes[32] == 1).then(|| String::from_utf8_lossy(note).into_owned());
        let synced = u64_at(SYNCED_AT)?;
        Some(Content { writes: u64_at(8)?, number: u64_at(16)?, newest: u64_at(24)?, forgot, synced })
    }
}
