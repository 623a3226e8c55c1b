//! Detects that the file system of a backup directory is no longer mounted.
//!
//! Writes would then succeed on the disk below the mount point. The check compares mount points, because device
//! numbers change with each mount of a network file system.

use super::directory::if_found;
use super::error::StoreError;
use anyhow::{Context, Result, ensure};
use serde::{Deserialize, Serialize};
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// The file in a server's data directory that holds its [`MountPin`].
const PIN_FILE: &str = "backup-mount.json";

/// A directory and the mount point that it was found under.
#[derive(Serialize, Deserialize, PartialEq, Eq)]
pub(super) struct MountPin {
    directory: PathBuf,
    mount: PathBuf,
}

impl MountPin {
    /// Creates the directory if it is missing.
    pub(super) fn create(directory: &Path) -> io::Result<MountPin> {
        let directory = std::path::absolute(directory)?;
        let missing = directory.ancestors().take_while(|path| !path.exists()).count();
        if missing > 0 {
            fs::create_dir_all(&directory)?;
        }
        for parent in directory.ancestors().skip(1).take(missing) {
            File::open(parent)?.sync_all()?;
        }
        Ok(MountPin { mount: mount_point(&directory)?, directory })
    }

    /// Like [`MountPin::create`], but the pin survives restarts in `data_dir`.
    pub(super) fn persistent(directory: &Path, data_dir: &Path) -> Result<MountPin> {
        let path = data_dir.join(PIN_FILE);
        let remedy = || format!("checking the backup directory (if it has moved, delete {})", path.display());
        let text = if_found(fs::read(&path))?;
        let stored =
            text.map(|text| serde_json::from_slice::<MountPin>(&text)).transpose().with_context(remedy)?;
        let directory = std::path::absolute(directory)?;
        if let Some(stored) = stored.as_ref().filter(|stored| stored.directory == directory) {
            stored.check().with_context(remedy)?;
        }
        let pin =
            MountPin::create(&directory).with_context(|| format!("creating {}", directory.display()))?;
        if stored.as_ref() != Some(&pin) {
            let file = tempfile::NamedTempFile::new_in(data_dir)?;
            serde_json::to_writer(&file, &pin)?;
            file.as_file().sync_all()?;
            file.persist(&path)?;
        }
        Ok(pin)
    }

    /// Accepts a mount below the pinned one, because a file system may be mounted after the server has started.
    pub(super) fn check(&self) -> Result<()> {
        let directory = self.directory.clone();
        let Some(mount) = if_found(mount_point(&directory))? else {
            return Err(StoreError::DirectoryVanished(directory).into());
        };
        ensure!(
            mount.starts_with(&self.mount),
            StoreError::Unmounted { directory, mount: self.mount.clone() }
        );
        Ok(())
    }
}

/// The highest ancestor on the same device.
fn mount_point(directory: &Path) -> io::Result<PathBuf> {
    let mut mount = directory.canonicalize()?;
    let device = mount.metadata()?.dev();
    while let Some(parent) = mount.parent() {
        if parent.metadata()?.dev() != device {
            break;
        }
        mount.pop();
    }
    Ok(mount)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Store;

    #[test]
    fn a_vanished_directory_is_not_created_again_even_after_a_restart() {
        let dir = tempfile::tempdir().unwrap();
        let backups = dir.path().join("mnt/backups");
        let open = || Store::open_pinned(backups.to_str().unwrap(), dir.path());
        let store = open().unwrap();
        fs::remove_dir(&backups).unwrap();
        for error in [store.put("a/b", b"").err(), store.list("a").err(), open().err()] {
            assert!(format!("{:#}", error.unwrap()).contains("has disappeared"));
        }
        fs::create_dir(&backups).unwrap();
        open().unwrap().put("a/b", b"").unwrap();
    }

    #[test]
    fn an_empty_mount_point_is_rejected_until_the_location_changes() {
        let dir = tempfile::tempdir().unwrap();
        let pin = MountPin { directory: dir.path().into(), mount: dir.path().canonicalize().unwrap() };
        fs::write(dir.path().join(PIN_FILE), serde_json::to_vec(&pin).unwrap()).unwrap();
        let error = MountPin::persistent(dir.path(), dir.path()).err().unwrap();
        assert!(matches!(error.downcast_ref(), Some(StoreError::Unmounted { .. })), "{error:#}");
        MountPin::persistent(&dir.path().join("other"), dir.path()).unwrap();
    }
}
