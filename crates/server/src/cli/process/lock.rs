//! Makes sure that only one running process uses a directory, with a lock file (`flock`) and a `pid` file.
//!
//! The kernel releases the lock when the process ends, however it ends. The `pid` file only tells a second process
//! which process holds the lock, so a `pid` file that a crash left behind does no harm.

use std::fs::{File, OpenOptions, TryLockError};
use std::io;
use std::path::{Path, PathBuf};

/// Locks a directory for this process until it is dropped.
#[derive(Debug)]
pub(crate) struct DirLock {
    _file: File,
    pid_file: PathBuf,
}

/// Why a directory could not be locked.
#[derive(Debug, thiserror::Error)]
pub(crate) enum LockError {
    /// A running process uses the directory.
    #[error("{} is in use by a running {what}{}", dir.display(), pid.map(|pid| format!(" (pid {pid})")).unwrap_or_default())]
    Held {
        /// The directory.
        dir: PathBuf,
        /// The kind of process that uses such directories.
        what: &'static str,
        /// The id of that process, if there is a `pid` file.
        pid: Option<u32>,
    },
    /// The directory or the files in it cannot be written.
    #[error("{}: {source}", path.display())]
    Io {
        /// The file or directory.
        path: PathBuf,
        /// The error of the system.
        source: io::Error,
    },
}

impl DirLock {
    /// Creates `dir` if necessary and locks it for this process. `what` is the kind of this process, for error messages.
    pub(crate) fn take(dir: &Path, what: &'static str) -> Result<DirLock, LockError> {
        let at = |path: &Path| {
            let path = path.to_owned();
            move |source| LockError::Io { path, source }
        };
        std::fs::create_dir_all(dir).map_err(at(dir))?;
        let lock_file = dir.join("lock");
        let pid_file = dir.join("pid");
        let file = OpenOptions::new()
            .create(true)
            .truncate(false)
            .write(true)
            .open(&lock_file)
            .map_err(at(&lock_file))?;
        match file.try_lock() {
            Ok(()) => {}
            Err(TryLockError::WouldBlock) => return Err(LockError::held(dir, what)),
            Err(TryLockError::Error(e)) => return Err(at(&lock_file)(e)),
        }
        match std::fs::write(&pid_file, format!("{}\n", std::process::id())) {
            // A server must start on a full disk, so that keys can be deleted.
            Err(error) if error.kind() == io::ErrorKind::StorageFull => {}
            written => written.map_err(at(&pid_file))?,
        }
        Ok(DirLock { _file: file, pid_file })
    }
}

/// Makes sure that no server uses a directory, and that none starts there until the result is dropped. The directory may be
/// read-only.
pub(crate) fn stopped(dir: &Path) -> Result<Option<File>, LockError> {
    let path = dir.join("lock");
    let file = match File::open(&path) {
        Ok(file) => file,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(source) => return Err(LockError::Io { path, source }),
    };
    match file.try_lock() {
        Ok(()) => Ok(Some(file)),
        Err(TryLockError::WouldBlock) => Err(LockError::held(dir, "server")),
        Err(TryLockError::Error(source)) => Err(LockError::Io { path, source }),
    }
}

/// Whether a directory contains no data of a server. It may contain a configuration file.
pub(crate) fn is_vacant(dir: &Path) -> bool {
    !["identity.json", "running.json", "renewal.json", "wal", "snapshots"]
        .iter()
        .any(|name| dir.join(name).exists())
}

/// Locks the directory of a server that begins with the data and users of another cluster.
pub(crate) fn take_new(dir: &Path) -> anyhow::Result<DirLock> {
    let lock = DirLock::take(dir, "server")?;
    anyhow::ensure!(is_vacant(dir), "another server has just started in {}", dir.display());
    anyhow::Context::with_context(kvorum_frontend::offer_password_in(dir), || dir.display().to_string())?;
    Ok(lock)
}

impl LockError {
    fn held(dir: &Path, what: &'static str) -> LockError {
        let pid = std::fs::read_to_string(dir.join("pid")).ok().and_then(|pid| pid.trim().parse().ok());
        LockError::Held { dir: dir.to_owned(), what, pid }
    }
}

impl Drop for DirLock {
    fn drop(&mut self) {
        // Keep the lock file: after removing it, one process could hold a lock on the old file and another one on a new file.
        let _ = std::fs::remove_file(&self.pid_file);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_testkit::wait;

    #[test]
    fn a_second_process_is_refused_with_the_pid_of_the_first() {
        let dir = tempfile::tempdir().unwrap();
        let first = DirLock::take(dir.path(), "server").unwrap();
        let error = DirLock::take(dir.path(), "server").unwrap_err().to_string();
        assert_eq!(
            error,
            format!("{} is in use by a running server (pid {})", dir.path().display(), std::process::id())
        );
        drop(first);
        assert!(!dir.path().join("pid").exists());
        // A child that another test is spawning shares the lock until its exec.
        wait::blocking("the lock is free", || DirLock::take(dir.path(), "server").is_ok()).unwrap();
    }

    #[test]
    fn a_pid_file_left_by_a_crash_is_not_in_the_way() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("pid"), "1\n").unwrap();
        std::fs::write(dir.path().join("lock"), "").unwrap();
        let _lock = DirLock::take(dir.path(), "server").unwrap();
        let pid = std::fs::read_to_string(dir.path().join("pid")).unwrap();
        assert_eq!(pid.trim().parse(), Ok(std::process::id()));
    }
}
