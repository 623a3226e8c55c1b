//! A queue on disk for the pieces of a copy that its receiver has not taken yet. The file has no name, so its space is freed when
//! it is closed, also by a crash.

use bytes::Bytes;
use kvorum_raft::disk::{Disk, DiskFile};
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;

/// The name of a spill file between its creation and its removal, while it is empty.
const NAME: &str = "spill.tmp";

/// Unwritten pages count against a cgroup's limit, so the file is synced after this many bytes.
const SYNC_BYTES: u64 = 4 << 20;

/// Where a server creates spill files.
pub(crate) struct SpillDirectory {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    creating: Mutex<()>,
}

impl SpillDirectory {
    pub(crate) fn new(disk: Arc<dyn Disk>, dir: PathBuf) -> SpillDirectory {
        SpillDirectory { disk, dir, creating: Mutex::default() }
    }

    fn create(&self) -> io::Result<Arc<dyn DiskFile>> {
        let _one_at_a_time = self.creating.lock();
        let path = self.dir.join(NAME);
        // A crash may have left it.
        let file = self.disk.open(&path).or_else(|_| self.disk.create(&path))?;
        self.disk.remove(&path)?;
        Ok(file)
    }
}

/// Pieces in the order in which they were pushed. It has a file only while it is not empty.
#[derive(Default)]
pub(super) struct SpillQueue {
    file: Option<Arc<dyn DiskFile>>,
    lengths: VecDeque<usize>,
    start: u64,
    end: u64,
    synced: u64,
}

impl SpillQueue {
    pub(super) fn is_empty(&self) -> bool {
        self.lengths.is_empty()
    }

    /// Fails rather than leave less than `keep_free` bytes on the disk.
    pub(super) fn push(
        &mut self,
        piece: &[u8],
        directory: &SpillDirectory,
        keep_free: u64,
    ) -> io::Result<()> {
        if directory.disk.available_bytes(&directory.dir)? < keep_free + piece.len() as u64 {
            return Err(io::ErrorKind::StorageFull.into());
        }
        let file = match &self.file {
            Some(file) => file,
            None => self.file.insert(directory.create()?),
        };
        file.write_at(piece, self.end)?;
        let written = self.end..self.end + piece.len() as u64;
        self.end = written.end;
        self.lengths.push_back(piece.len());
        file.write_back(written);
        if self.end - self.synced >= SYNC_BYTES {
            file.sync_data()?;
            self.synced = self.end;
        }
        Ok(())
    }

    pub(super) fn pop(&mut self) -> io::Result<Option<Bytes>> {
        let (Some(file), Some(length)) = (&self.file, self.lengths.pop_front()) else { return Ok(None) };
        let mut piece = vec![0; length];
        if file.read_at(&mut piece, self.start)? < length {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        self.start += length as u64;
        if self.is_empty() {
            *self = SpillQueue::default();
        }
        Ok(Some(piece.into()))
    }
}
