//! Backups in a directory.

use super::{Files, NewFile};
use anyhow::Result;
use std::fs::{self, File};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

/// A file is synced in steps of this size, because the syncs of a log on the same disk would wait behind a large one.
const SYNC_BYTES: usize = 2 << 20;

pub(super) struct Directory(pub(super) PathBuf);

/// A file under its temporary name.
struct Draft {
    file: File,
    draft: PathBuf,
    path: PathBuf,
    unsynced_bytes: usize,
}

/// `None` for a file that does not exist.
fn if_found<T>(outcome: io::Result<T>) -> Result<Option<T>> {
    match outcome {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        outcome => Ok(Some(outcome?)),
    }
}

impl Files for Directory {
    fn create(&self, name: &str) -> Result<Box<dyn NewFile + '_>> {
        let (path, draft) = (std::path::absolute(self.0.join(name))?, self.0.join(format!("{name}.part")));
        path.parent().map(fs::create_dir_all).transpose()?;
        Ok(Box::new(Draft { file: File::create_new(&draft)?, draft, path, unsynced_bytes: 0 }))
    }

    fn len(&self, name: &str) -> Result<Option<u64>> {
        Ok(if_found(fs::metadata(self.0.join(name)))?.map(|file| file.len()))
    }

    fn read(&self, name: &str, offset: u64, len: usize) -> Result<Vec<u8>> {
        let mut bytes = vec![0; len];
        File::open(self.0.join(name))?.read_exact_at(&mut bytes, offset)?;
        Ok(bytes)
    }

    fn folders(&self) -> Result<Vec<String>> {
        let entries = fs::read_dir(&self.0)?.collect::<io::Result<Vec<_>>>()?;
        let folders = entries.iter().filter(|entry| entry.path().is_dir());
        Ok(folders.filter_map(|entry| entry.file_name().into_string().ok()).collect())
    }

    fn remove(&self, name: &str) -> Result<()> {
        if_found(fs::remove_file(self.0.join(name))).map(drop)
    }

    fn remove_folder(&self, name: &str) -> Result<()> {
        if_found(fs::remove_dir_all(self.0.join(name))).map(drop)
    }
}

impl NewFile for Draft {
    fn write(&mut self, bytes: &[u8]) -> Result<()> {
        self.file.write_all(bytes)?;
        self.unsynced_bytes += bytes.len();
        if self.unsynced_bytes >= SYNC_BYTES {
            self.unsynced_bytes = 0;
            self.file.sync_data()?;
        }
        Ok(())
    }

    fn finish(&mut self) -> Result<()> {
        self.file.sync_all()?;
        fs::rename(&self.draft, &self.path)?;
        // The backup's folder is new, too.
        let sync = |folder: &Path| File::open(folder)?.sync_all();
        Ok(self.path.ancestors().skip(1).take(2).try_for_each(sync)?)
    }
}
