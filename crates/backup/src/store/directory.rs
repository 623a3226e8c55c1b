//! Files in a directory.

use super::error::StoreError;
use super::mount::MountPin;
use super::{Files, NewFile, StoredFile};
use anyhow::{Result, ensure};
use object_store::PutPayload;
use std::fs::{self, File, Metadata};
use std::io::{self, ErrorKind, Read, Write};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

/// A file is synced in steps of this size, because the syncs of a log on the same disk would wait behind a large one.
const SYNC_BYTES: usize = 2 << 20;

const DRAFT_SUFFIX: &str = ".part";

pub(super) struct Directory {
    pub(super) root: PathBuf,
    /// Set at the first write at the latest.
    pub(super) pin: OnceLock<MountPin>,
}

/// A file under a temporary name, which is unique among concurrent writers.
struct Draft<'a> {
    directory: &'a Directory,
    file: tempfile::NamedTempFile,
    path: PathBuf,
    unsynced_bytes: usize,
}

/// `None` for a file that does not exist.
pub(super) fn if_found<T>(outcome: io::Result<T>) -> Result<Option<T>> {
    match outcome {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        outcome => Ok(Some(outcome?)),
    }
}

impl Directory {
    fn path(&self, name: &str) -> Result<PathBuf> {
        if let Some(pin) = self.pin.get() {
            pin.check()?;
        }
        Ok(self.root.join(name))
    }

    /// The entries of a folder, without those that are deleted meanwhile.
    fn entries(&self, folder: &str) -> Result<Option<Vec<(String, Metadata)>>> {
        let Some(listing) = if_found(fs::read_dir(self.path(folder)?))? else { return Ok(None) };
        let mut entries = Vec::new();
        for entry in listing {
            let entry = entry?;
            let metadata = if_found(fs::metadata(entry.path()))?;
            entries.extend(entry.file_name().into_string().ok().zip(metadata));
        }
        Ok(Some(entries))
    }

    fn draft(&self, name: &str) -> Result<Draft<'_>> {
        if self.pin.get().is_none() {
            let pin = MountPin::create(&self.root)?;
            self.pin.get_or_init(|| pin);
        }
        let (folder, file_name) = name.rsplit_once('/').unwrap_or(("", name));
        let folder = self.path(folder)?;
        fs::create_dir_all(&folder)?;
        let file = tempfile::Builder::new()
            .prefix(&format!("{file_name}."))
            .suffix(DRAFT_SUFFIX)
            .make_in(&folder, |path| File::create_new(path))?;
        Ok(Draft { directory: self, file, path: folder.join(file_name), unsynced_bytes: 0 })
    }

    /// The folders above a new file may be new, too.
    fn sync_folders(&self, file: &Path) -> Result<()> {
        for folder in file.ancestors().skip(1).take_while(|folder| folder.starts_with(&self.root)) {
            File::open(folder)?.sync_all()?;
        }
        Ok(())
    }
}

impl Files for Directory {
    fn create(&self, name: &str) -> Result<Box<dyn NewFile + '_>> {
        Ok(Box::new(self.draft(name)?))
    }

    fn put_if_absent(&self, name: &str, content: &[u8]) -> Result<()> {
        let mut draft = self.draft(name)?;
        draft.write(content)?;
        draft.file.as_file().sync_all()?;
        match draft.file.persist_noclobber(&draft.path) {
            Err(failure) if failure.error.kind() != ErrorKind::AlreadyExists => Err(failure.error.into()),
            _ => self.sync_folders(&draft.path),
        }
    }

    fn put(&self, name: &str, content: &PutPayload) -> Result<()> {
        let mut file = self.create(name)?;
        for chunk in content.iter().flat_map(|block| block.chunks(SYNC_BYTES)) {
            file.write(chunk)?;
        }
        file.finish()
    }

    fn len(&self, name: &str) -> Result<Option<u64>> {
        Ok(if_found(fs::metadata(self.path(name)?))?.map(|file| file.len()))
    }

    fn read(&self, name: &str, offset: u64, len: usize) -> Result<Vec<u8>> {
        let mut bytes = vec![0; len];
        File::open(self.path(name)?)?.read_exact_at(&mut bytes, offset)?;
        Ok(bytes)
    }

    fn read_all(&self, name: &str, limit_bytes: u64) -> Result<Option<Vec<u8>>> {
        let Some(mut file) = if_found(File::open(self.path(name)?))? else { return Ok(None) };
        let bytes = file.metadata()?.len();
        ensure!(bytes <= limit_bytes, StoreError::TooLarge { bytes, limit_bytes });
        let mut content = vec![0; bytes as usize];
        file.read_exact(&mut content)?;
        Ok(Some(content))
    }

    fn folders(&self, folder: &str) -> Result<Option<Vec<String>>> {
        let Some(entries) = self.entries(folder)? else { return Ok(None) };
        Ok(Some(
            entries.into_iter().filter(|(_, metadata)| metadata.is_dir()).map(|(name, _)| name).collect(),
        ))
    }

    fn list(&self, folder: &str, after: &str) -> Result<Vec<StoredFile>> {
        let mut files = Vec::new();
        let mut prefixes = vec![String::new()];
        while let Some(prefix) = prefixes.pop() {
            for (name, metadata) in self.entries(&format!("./{folder}/{prefix}"))?.unwrap_or_default() {
                if metadata.is_dir() {
                    let subfolder = format!("{prefix}{name}/");
                    if subfolder.as_str() > after || after.starts_with(&subfolder) {
                        prefixes.push(subfolder);
                    }
                } else if !name.ends_with(DRAFT_SUFFIX) {
                    files.push(StoredFile { name: format!("{prefix}{name}"), bytes: metadata.len() });
                }
            }
        }
        Ok(files)
    }

    fn remove(&self, name: &str) -> Result<()> {
        if_found(fs::remove_file(self.path(name)?)).map(drop)
    }

    fn remove_folder(&self, name: &str) -> Result<()> {
        if_found(fs::remove_dir_all(self.path(name)?)).map(drop)
    }
}

impl NewFile for Draft<'_> {
    fn write(&mut self, bytes: &[u8]) -> Result<()> {
        self.file.as_file().write_all(bytes)?;
        self.unsynced_bytes += bytes.len();
        if self.unsynced_bytes >= SYNC_BYTES {
            self.unsynced_bytes = 0;
            self.file.as_file().sync_data()?;
        }
        Ok(())
    }

    fn finish(&mut self) -> Result<()> {
        self.file.as_file().sync_all()?;
        fs::rename(&self.file, &self.path)?;
        self.directory.sync_folders(&self.path)
    }
}
