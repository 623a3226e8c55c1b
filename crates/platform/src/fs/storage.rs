//! The operations on a server's data files that std lacks.
//!
//! There is no sync here: use [`File::sync_data`] and [`File::sync_all`]. On macOS, std implements both with
//! `F_FULLFSYNC`, which flushes the drive's cache. The `fsync` of libc and rustix does not.

use std::fs::File;
use std::io::{self, IoSlice};
use std::ops::Range;
use std::path::Path;

use rustix::fs::{CWD, Mode, RenameFlags, renameat_with, statvfs};
use rustix::io::{Errno, pwritev, retry_on_intr};

use crate::os::{features, posix};

/// Allocates blocks for the first `bytes` of a file, and extends it with zeros if it is shorter.
///
/// # Errors
/// When the disk is full or fails.
pub fn preallocate(file: &File, bytes: u64) -> io::Result<()> {
    features().preallocate(file, bytes)
}

/// Writes all of `parts` consecutively at `offset` (`pwritev`). Their number is not limited.
///
/// # Errors
/// When the disk is full or fails. A prefix may have been written.
pub fn write_all_vectored_at(file: &File, mut parts: &mut [IoSlice<'_>], mut offset: u64) -> io::Result<()> {
    // Skips leading empty parts, so that a result of 0 always means a failure.
    IoSlice::advance_slices(&mut parts, 0);
    while !parts.is_empty() {
        // rustix passes at most IOV_MAX parts, which results in a short write.
        let written = retry_on_intr(|| pwritev(file, parts, offset))?;
        if written == 0 {
            return Err(io::ErrorKind::WriteZero.into());
        }
        IoSlice::advance_slices(&mut parts, written);
        offset += written as u64;
    }
    Ok(())
}

/// Hints that these bytes should be written to the device and not be cached. It makes nothing durable.
pub fn start_writeback(file: &File, bytes: Range<u64>) {
    features().start_writeback(file, bytes);
}

/// Swaps two existing files atomically.
///
/// # Errors
/// [`io::ErrorKind::Unsupported`] when the file system cannot do that, or any error of a rename.
pub fn exchange(a: &Path, b: &Path) -> io::Result<()> {
    match renameat_with(CWD, a, CWD, b, RenameFlags::EXCHANGE) {
        Err(Errno::INVAL | Errno::NOSYS) => Err(io::ErrorKind::Unsupported.into()),
        Err(error) if posix::is_unsupported(error) => Err(io::ErrorKind::Unsupported.into()),
        result => Ok(result?),
    }
}

/// Free space for unprivileged users on the file system of `dir`, in bytes.
///
/// # Errors
/// When the directory is not accessible.
pub fn available_bytes(dir: &Path) -> io::Result<u64> {
    let stat = statvfs(dir)?;
    Ok(stat.f_bavail.saturating_mul(stat.f_frsize))
}

/// On btrfs, disables copy-on-write for new files in `dir`. Other file systems have no such switch.
///
/// # Errors
/// When btrfs rejects the change.
pub fn disable_copy_on_write(dir: &Path) -> io::Result<()> {
    features().disable_copy_on_write(dir)
}

/// Makes the files that this process creates accessible only to their owner.
pub fn make_new_files_private() {
    rustix::process::umask(Mode::RWXG | Mode::RWXO);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_exchange_swaps_two_files_and_needs_both() {
        let dir = tempfile::tempdir().unwrap();
        let [a, b] = ["a", "b"].map(|name| dir.path().join(name));
        std::fs::write(&a, "first").unwrap();
        assert_eq!(exchange(&a, &b).unwrap_err().kind(), io::ErrorKind::NotFound);
        std::fs::write(&b, "second").unwrap();
        exchange(&a, &b).unwrap();
        assert_eq!([a, b].map(|path| std::fs::read_to_string(path).unwrap()), ["second", "first"]);
    }

    #[test]
    fn only_an_existing_directory_has_free_space() {
        let dir = tempfile::tempdir().unwrap();
        assert!(available_bytes(dir.path()).unwrap() > 0);
        assert!(available_bytes(&dir.path().join("absent")).is_err());
    }
}
