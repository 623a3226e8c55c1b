//! The file system behind the trait [`Disk`], so that tests can replace it.
//!
//! [`StdDisk`] is the real file system, and [`ReadOnlyDisk`] is the same without writes. [`MemoryDisk`] is for tests:
//! it can lose data that was not synced, tear a write, fail a sync and fill up. All calls are synchronous and name
//! their offset. There is no cursor and no append mode, so that [`MemoryDisk`] can model exactly which bytes are on
//! disk. Out of scope: permissions, locks.
//!
//! Contract: data is durable after [`DiskFile::sync_data`] returned `Ok`. A create, rename or remove is durable after
//! [`Disk::sync_dir`] returned `Ok`. After a failed sync the state of the data that it covered is unknown.

mod memory;
mod real;

use std::{
    io::{self, IoSlice},
    ops::Range,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

pub use memory::{Fault, MemoryDisk};
pub use real::{ReadOnlyDisk, StdDisk};

/// A file system, seen from one server.
pub trait Disk: Send + Sync + 'static {
    /// Creates a file for reading and writing. Fails with `AlreadyExists` if there is one.
    fn create(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>>;

    /// Opens an existing file for reading and writing.
    fn open(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>>;

    /// Renames a file, replacing `to` if it exists, or a directory with its content.
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;

    /// Exchanges the names of two files atomically. Fails with `Unsupported` if the file system cannot do that.
    fn exchange(&self, a: &Path, b: &Path) -> io::Result<()>;

    /// Removes a file. Open handles of it stay usable.
    fn remove(&self, path: &Path) -> io::Result<()>;

    /// Removes a directory with its content. Succeeds if there is none.
    fn remove_all(&self, dir: &Path) -> io::Result<()>;

    /// The files of a directory, in no particular order. Names that are not UTF-8 are left out.
    fn list(&self, dir: &Path) -> io::Result<Vec<String>>;

    /// Creates a directory and its parents. Succeeds if they exist.
    fn create_dir_all(&self, dir: &Path) -> io::Result<()>;

    /// Makes the creates, renames and removes in `dir` durable.
    fn sync_dir(&self, dir: &Path) -> io::Result<()>;

    /// Bytes that files in `dir` may still take up.
    fn available_bytes(&self, dir: &Path) -> io::Result<u64>;

    /// In a simulation: the duration of the next write with its sync. Zero for a real disk, where the calls themselves
    /// take time.
    fn delay(&self) -> Duration {
        Duration::ZERO
    }
}

/// An open file of a [`Disk`].
pub trait DiskFile: Send + Sync {
    /// Reads at `offset` until `buf` is full or the file ends; returns the bytes read.
    fn read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<usize>;

    /// Writes all of `buf` at `offset`, growing the file when needed.
    fn write_at(&self, buf: &[u8], offset: u64) -> io::Result<()>;

    /// Like one [`DiskFile::write_at`] of the concatenated `parts`, whose slices it may advance.
    fn write_vectored_at(&self, parts: &mut [IoSlice<'_>], offset: u64) -> io::Result<()> {
        let parts: Vec<&[u8]> = parts.iter().map(|part| &**part).collect();
        self.write_at(&parts.concat(), offset)
    }

    /// Makes the content durable, and the length when it changed (`fdatasync`).
    fn sync_data(&self) -> io::Result<()>;

    /// Asks the system to begin to write these bytes to the device, and to keep no copy in memory. A hint: it makes nothing durable.
    fn write_back(&self, _: Range<u64>) {}

    /// Length in bytes.
    fn len(&self) -> io::Result<u64>;

    /// Whether the file has no bytes.
    fn is_empty(&self) -> io::Result<bool> {
        Ok(self.len()? == 0)
    }

    /// Truncates the file, or extends it with zeros.
    fn set_len(&self, bytes: u64) -> io::Result<()>;

    /// Reserves blocks so that the first `bytes` of the file can be written without running out of space, and makes the
    /// file at least that long; new bytes read as zeros.
    fn preallocate(&self, bytes: u64) -> io::Result<()>;
}

/// Whether a directory exists and is not empty.
///
/// # Errors
/// When it cannot be listed.
pub fn has_files(disk: &dyn Disk, dir: &Path) -> io::Result<bool> {
    match disk.list(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        names => Ok(!names?.is_empty()),
    }
}

/// The error of calls that a full disk refuses.
pub(crate) fn disk_full(detail: String) -> io::Error {
    io::Error::new(io::ErrorKind::StorageFull, detail)
}

/// Whether a call failed only because there was no room.
pub(crate) fn is_full(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

/// Reads exactly `bytes` at `offset`.
pub(crate) fn read_exact_at(file: &dyn DiskFile, bytes: usize, offset: u64) -> io::Result<Vec<u8>> {
    let mut buf = vec![0; bytes];
    let read = file.read_at(&mut buf, offset)?;
    if read < bytes {
        return Err(io::Error::new(
            io::ErrorKind::UnexpectedEof,
            format!("short read: {read} of {bytes} bytes at offset {offset}"),
        ));
    }
    Ok(buf)
}

/// Joins a directory and a file name.
pub(crate) fn in_dir(dir: &Path, name: &str) -> PathBuf {
    dir.join(name)
}
