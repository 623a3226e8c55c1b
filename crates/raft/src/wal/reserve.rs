//! The reserve: spare files of the log whose blocks are allocated, so that a full file system cannot take them away.
//!
//! The log takes its next segment from the reserve and returns dropped segments to it. While the file system is full,
//! snapshots are written into spares as well, because the log can be dropped only after a snapshot. The writer refills
//! the reserve as soon as there is room.
//!
//! Contract: a spare is as long as a segment, and all its blocks are allocated, as far as the file system can promise
//! that. At least half of the reserve stays for the log. Out of scope: how much of it each kind of write may use (see
//! [`Space`](super::space::Space)).

use std::{
    io,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
};

use parking_lot::Mutex;

use super::{
    WalConfig,
    names::{FileKind, file_kind, spare_name},
};
use crate::env::disk::{Disk, DiskFile, disk_full, in_dir, is_full};

/// A disk has plenty of room when this many reserves are free.
const PLENTY: u64 = 16;

/// The spare files of a log.
pub(crate) struct Reserve {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    file_bytes: u64,
    /// Missing spare files are created up to this number.
    wanted: usize,
    /// Dropped segments are kept as spare files up to this number.
    most: usize,
    /// Further ones that are kept while the disk has plenty of room.
    extra: AtomicUsize,
    /// The numbers in the names of the spare files.
    spares: Mutex<Vec<u64>>,
}

impl Reserve {
    pub(super) fn new(disk: Arc<dyn Disk>, dir: PathBuf, config: &WalConfig, spares: Vec<u64>) -> Reserve {
        let wanted = usize::try_from(config.reserve_bytes.div_ceil(config.segment_bytes)).unwrap_or(0);
        let most = wanted.max(config.spare_segments);
        Reserve {
            disk,
            dir,
            file_bytes: config.segment_bytes,
            wanted,
            most,
            extra: AtomicUsize::new(0),
            spares: Mutex::new(spares),
        }
    }

    /// Bytes of the complete reserve.
    pub(super) fn full_bytes(&self) -> u64 {
        self.wanted as u64 * self.file_bytes
    }

    /// Bytes of the spare files that exist.
    pub(super) fn held_bytes(&self) -> u64 {
        self.spares.lock().len() as u64 * self.file_bytes
    }

    /// Bytes of the reserve that a snapshot may take.
    pub(crate) fn lendable_bytes(&self) -> u64 {
        self.spares.lock().len().saturating_sub(self.kept()) as u64 * self.file_bytes
    }

    /// Number of spare files that only the log may take.
    fn kept(&self) -> usize {
        self.wanted.div_ceil(2)
    }

    fn path(&self, spare: u64) -> PathBuf {
        in_dir(&self.dir, &spare_name(spare))
    }

    /// Renames a spare to `to`. Returns `None` if there is no spare. The caller syncs the directory.
    pub(super) fn take(&self, to: &Path) -> io::Result<Option<Arc<dyn DiskFile>>> {
        self.take_beyond(0, to)
    }

    fn take_beyond(&self, kept: usize, to: &Path) -> io::Result<Option<Arc<dyn DiskFile>>> {
        let mut spares = self.spares.lock();
        let Some(&spare) = spares.get(kept..).and_then(<[u64]>::last) else { return Ok(None) };
        match self.disk.rename(&self.path(spare), to) {
            // The directory itself may need a block for the new name, and snapshots may lie on another file system.
            Err(error) if is_full(&error) || error.kind() == io::ErrorKind::CrossesDevices => {
                return Ok(None);
            }
            result => result?,
        }
        spares.pop();
        drop(spares);
        self.disk.open(to).map(Some)
    }

    /// Turns a dropped segment into a spare. Returns `false` if there are enough. The caller syncs the directory.
    pub(super) fn put(&self, segment: &Path) -> io::Result<bool> {
        let mut spares = self.spares.lock();
        if spares.len() >= self.most + self.extra.load(Ordering::Relaxed) {
            return Ok(false);
        }
        let spare = free_number(&spares);
        self.disk.rename(segment, &self.path(spare))?;
        spares.push(spare);
        Ok(true)
    }

    /// Adapts the number of dropped segments that are kept to the free bytes of the disk. A complete reserve would take none, and writing
    /// over an old segment costs much less than filling a new file.
    pub(super) fn fit(&self, free_bytes: u64) -> io::Result<()> {
        let extra = if free_bytes / PLENTY > self.full_bytes() { self.wanted } else { 0 };
        self.extra.store(extra, Ordering::Relaxed);
        let mut spares = self.spares.lock();
        while let Some(&spare) = spares.get(self.most + extra..).and_then(<[u64]>::last) {
            self.disk.remove(&self.path(spare))?;
            spares.pop();
        }
        Ok(())
    }

    /// Creates the missing spare files. Returns `false` if there is no room for all of them.
    pub(super) fn refill(&self) -> io::Result<bool> {
        let mut made = false;
        let full = loop {
            let spare = {
                let spares = self.spares.lock();
                if spares.len() >= self.wanted {
                    break false;
                }
                free_number(&spares)
            };
            // Only the writer creates spare files, so the number is still free.
            if allocate(&*self.disk, &self.path(spare), self.file_bytes)?.is_none() {
                break true;
            }
            self.spares.lock().push(spare);
            made = true;
        };
        if made {
            self.disk.sync_dir(&self.dir)?;
        }
        Ok(!full)
    }

    /// Creates a file for a snapshot with room for `bytes`, from free blocks of the file system or else from the
    /// reserve.
    pub(crate) fn create(&self, path: &Path, bytes: u64) -> io::Result<Arc<dyn DiskFile>> {
        match self.disk.remove(path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
        if let Some(file) = allocate(&*self.disk, path, bytes)? {
            return Ok(file);
        }
        // The blocks of a renamed spare are never free, so no other program can take them.
        let file = self.take_beyond(self.kept(), path)?.ok_or_else(|| self.no_room(bytes))?;
        self.extend(&*file, bytes).inspect_err(|_| _ = self.disk.remove(path))?;
        Ok(file)
    }

    /// Extends a snapshot file to `bytes`, with blocks of the reserve if necessary.
    pub(crate) fn extend(&self, file: &dyn DiskFile, bytes: u64) -> io::Result<()> {
        loop {
            match file.preallocate(bytes) {
                Err(error) if is_full(&error) => {}
                result => return result,
            }
            let mut spares = self.spares.lock();
            let Some(&spare) = spares.get(self.kept()..).and_then(<[u64]>::last) else {
                return Err(self.no_room(bytes));
            };
            self.disk.remove(&self.path(spare))?;
            spares.pop();
        }
    }

    fn no_room(&self, bytes: u64) -> io::Error {
        disk_full(format!(
            "not enough disk space for a snapshot of at least {bytes} bytes on the file system of {}",
            self.dir.display()
        ))
    }
}

/// Creates a file of `bytes` with all its blocks allocated. Returns `None` if there is no room for it.
pub(super) fn allocate(disk: &dyn Disk, path: &Path, bytes: u64) -> io::Result<Option<Arc<dyn DiskFile>>> {
    let made = disk.create(path).and_then(|file| {
        file.preallocate(bytes)?;
        // The length must be durable before a later sync of data relies on it.
        file.sync_data()?;
        Ok(file)
    });
    made.map(Some).or_else(|error| {
        // An incomplete file would be in the way of the next attempt.
        match disk.remove(path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ if is_full(&error) => Ok(None),
            _ => Err(error),
        }
    })
}

/// Removes one spare file of a log that is not open, to free its blocks.
///
/// # Errors
/// Errors of the disk.
pub fn remove_spare(disk: &dyn Disk, dir: &Path) -> io::Result<()> {
    spare_names(disk, dir)?.first().map_or(Ok(()), |name| disk.remove(&in_dir(dir, name)))
}

/// Moves the spare files of a log that is never opened again to a log that is not open yet. If a crash interrupts this,
/// the next call moves the rest.
///
/// # Errors
/// Errors of the disk.
pub fn move_spares(disk: &dyn Disk, from: &Path, to: &Path) -> io::Result<()> {
    let names = spare_names(disk, from)?;
    if names.is_empty() {
        return Ok(());
    }
    disk.create_dir_all(to)?;
    for name in names {
        disk.rename(&in_dir(from, &name), &in_dir(to, &name))?;
    }
    disk.sync_dir(to)?;
    disk.sync_dir(from)
}

fn spare_names(disk: &dyn Disk, dir: &Path) -> io::Result<Vec<String>> {
    let mut names = match disk.list(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
        names => names?,
    };
    names.retain(|name| matches!(file_kind(name), FileKind::Spare(_)));
    Ok(names)
}

fn free_number(spares: &[u64]) -> u64 {
    (0..).find(|number| !spares.contains(number)).unwrap_or(0)
}
