//! A backup location: a directory, or a prefix in S3 or Azure Blob Storage. File names are relative to it, with `/`
//! after each folder.

mod azure;
mod bucket;
pub(crate) mod concurrent;
mod directory;
mod error;
mod mount;
mod object;
mod retry;
mod s3;
mod variables;

pub use object::{ObjectReader, ObjectWriter, is_object_url};

use anyhow::{Context, Result, ensure};
use bucket::Bucket;
use directory::Directory;
use error::StoreError;
use kvorum_progress::ByteCounter;
use mount::MountPin;
use object_store::PutPayload;
use retry::Attempts;
use std::fmt;
use std::path::Path;
use std::sync::OnceLock;
use variables::Variables;

/// A backup location.
pub struct Store {
    files: Box<dyn Files>,
    shown: String,
    /// The bytes that were read from it.
    pub(crate) reads: ByteCounter,
}

/// A finished file in a listing.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct StoredFile {
    /// Its name, relative to the listed folder.
    pub name: String,
    /// Its size.
    pub bytes: u64,
}

/// The operations that both kinds of store have.
trait Files: Send + Sync {
    fn use_small_parts(&mut self) {}
    fn create(&self, name: &str) -> Result<Box<dyn NewFile + '_>>;
    fn put(&self, name: &str, content: &PutPayload) -> Result<()>;
    /// Writes nothing, and succeeds, if the file exists.
    fn put_if_absent(&self, name: &str, content: &[u8]) -> Result<()>;
    /// `None` when there is no such file.
    fn len(&self, name: &str) -> Result<Option<u64>>;
    fn read(&self, name: &str, offset: u64, len: usize) -> Result<Vec<u8>>;
    fn read_all(&self, name: &str, limit_bytes: u64) -> Result<Option<Vec<u8>>>;
    /// `None` when there is no such directory.
    fn folders(&self, folder: &str) -> Result<Option<Vec<String>>>;
    /// It may leave out the names up to `after`.
    fn list(&self, folder: &str, after: &str) -> Result<Vec<StoredFile>>;
    /// Removes a file, if it exists.
    fn remove(&self, name: &str) -> Result<()>;
    fn remove_folder(&self, name: &str) -> Result<()>;
}

/// A file that is being written. It exists under its name only when it is finished, and is durable then.
pub(crate) trait NewFile {
    fn write(&mut self, bytes: &[u8]) -> Result<()>;
    fn finish(&mut self) -> Result<()>;
}

impl Store {
    /// The store at a path, at `s3://BUCKET/PREFIX` or at `az://CONTAINER/PREFIX`. Endpoints and credentials come from
    /// environment variables. Opening touches nothing.
    ///
    /// # Errors
    /// When the location has another scheme, or the variables name no credentials.
    pub fn open(location: &str) -> Result<Store> {
        Store::open_with(location, Attempts::Several)
    }

    /// A store that retries no request, so that its errors show at once.
    pub(crate) fn open_without_retries(location: &str) -> Result<Store> {
        Store::open_with(location, Attempts::One)
    }

    fn open_with(location: &str, attempts: Attempts) -> Result<Store> {
        ensure!(!location.is_empty(), StoreError::EmptyLocation);
        let mut store = Store::in_directory(location.as_ref());
        if location.contains("://") {
            store.files = Box::new(Bucket::open(location, &Variables::of_process(), attempts)?);
        }
        Ok(store)
    }

    /// The files under a path.
    pub(crate) fn in_directory(root: &Path) -> Store {
        Store {
            files: Box::new(Directory { root: root.to_owned(), pin: OnceLock::new() }),
            shown: root.display().to_string().trim_end_matches('/').to_owned(),
            reads: ByteCounter::default(),
        }
    }

    /// The store that a server writes to. A directory is created only once, and its mount point is recorded in
    /// `data_dir`.
    ///
    /// # Errors
    /// Those of [`Store::open`], or when the directory or its mount has disappeared.
    pub fn open_pinned(location: &str, data_dir: &Path) -> Result<Store> {
        let mut store = Store::open(location)?;
        if !store.is_remote() {
            let pin = MountPin::persistent(location.as_ref(), data_dir)?;
            store.files = Box::new(Directory { root: location.into(), pin: pin.into() });
        }
        Ok(store)
    }

    /// Whether this is an object store.
    pub fn is_remote(&self) -> bool {
        is_object_url(&self.shown)
    }

    /// The location of a file or a folder, for people.
    pub fn location(&self, name: &str) -> String {
        format!("{}/{name}", self.shown).trim_end_matches('/').to_owned()
    }

    /// Buffers less of an upload, which limits a file in S3 to 48 GiB.
    pub(crate) fn use_small_parts(&mut self) {
        self.files.use_small_parts();
    }

    pub(crate) fn create(&self, name: &str) -> Result<Box<dyn NewFile + '_>> {
        self.files.create(name)
    }

    pub(crate) fn len(&self, name: &str) -> Result<Option<u64>> {
        self.files.len(name).with_context(|| self.location(name))
    }

    pub(crate) fn read(&self, name: &str, offset: u64, len: usize) -> Result<Vec<u8>> {
        self.files
            .read(name, offset, len)
            .inspect(|block| self.reads.add(block.len() as u64))
            .with_context(|| format!("{} at offset {offset}", self.location(name)))
    }

    /// The folders, in the order of their names.
    pub(crate) fn folders(&self) -> Result<Vec<String>> {
        let folders = self.files.folders("").with_context(|| self.to_string())?;
        let mut folders = folders.with_context(|| format!("{self}: No such file or directory"))?;
        folders.sort();
        Ok(folders)
    }

    /// The direct subfolders of a folder, sorted. A missing folder has none.
    ///
    /// # Errors
    /// Those of the file system or the service.
    pub fn folders_in(&self, folder: &str) -> Result<Vec<String>> {
        let mut folders =
            self.files.folders(folder).with_context(|| self.location(folder))?.unwrap_or_default();
        folders.sort();
        Ok(folders)
    }

    /// The files in a folder and its subfolders, sorted by name. A missing folder has none.
    ///
    /// # Errors
    /// Those of the file system or the service.
    pub fn list(&self, folder: &str) -> Result<Vec<StoredFile>> {
        self.list_after(folder, "")
    }

    /// The same, but only the files whose relative names sort behind `after`.
    pub(crate) fn list_after(&self, folder: &str, after: &str) -> Result<Vec<StoredFile>> {
        let mut files = self.files.list(folder, after).with_context(|| self.location(folder))?;
        files.retain(|file| file.name.as_str() > after);
        files.sort();
        Ok(files)
    }

    /// Writes a file atomically and durably. Of concurrent writers, the last one wins.
    ///
    /// # Errors
    /// Those of the file system or the service.
    pub fn put(&self, name: &str, content: &[u8]) -> Result<()> {
        self.put_blocks(name, &content.to_vec().into())
    }

    /// Like [`Store::put`], without copying the content.
    pub(crate) fn put_blocks(&self, name: &str, content: &PutPayload) -> Result<()> {
        self.files.put(name, content).with_context(|| format!("writing {}", self.location(name)))
    }

    /// Like [`Store::put`], but the first of concurrent writers wins. Only reading the file tells which one that was.
    pub(crate) fn put_if_absent(&self, name: &str, content: &[u8]) -> Result<()> {
        self.files.put_if_absent(name, content).with_context(|| format!("creating {}", self.location(name)))
    }

    /// Reads a whole file, if it exists. Fails if it is larger than `limit_bytes`.
    ///
    /// # Errors
    /// Those of the file system or the service.
    pub fn get(&self, name: &str, limit_bytes: u64) -> Result<Option<Vec<u8>>> {
        let content = self.files.read_all(name, limit_bytes).with_context(|| self.location(name))?;
        Ok(content.inspect(|content| self.reads.add(content.len() as u64)))
    }

    /// Removes a file, if it exists.
    ///
    /// # Errors
    /// Those of the file system or the service.
    pub fn remove_file(&self, name: &str) -> Result<()> {
        self.files.remove(name).with_context(|| format!("removing {}", self.location(name)))
    }

    /// Removes a folder with everything in it, if it exists.
    ///
    /// # Errors
    /// Those of the file system or the service.
    pub fn remove_folder(&self, folder: &str) -> Result<()> {
        self.files.remove_folder(folder).with_context(|| format!("removing {}", self.location(folder)))
    }

    /// Removes a backup. Its manifest goes first, so that an interruption leaves no backup that seems whole.
    pub(crate) fn remove(&self, folder: &str) -> Result<()> {
        self.remove_file(&format!("{folder}/{}", crate::manifest::MANIFEST))?;
        self.remove_folder(folder)
    }
}

/// Returns false instead of the error of an object that cannot be changed or deleted yet.
pub(crate) fn unless_immutable(outcome: Result<()>) -> Result<bool> {
    match outcome {
        Err(error) if error.downcast_ref() == Some(&StoreError::Immutable) => Ok(false),
        outcome => outcome.map(|()| true),
    }
}

impl fmt::Display for Store {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.shown)
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// A store of each kind.
    pub(crate) fn stores(dir: &tempfile::TempDir) -> [Store; 2] {
        let client = bucket::Client {
            objects: Box::new(object_store::memory::InMemory::new()),
            blob_deletion: None,
            checksums: None,
            retry: retry::RetryPolicy { timeout: std::time::Duration::ZERO, attempts: Attempts::One },
        };
        let in_memory = Bucket::of(client, "a/b").unwrap();
        [
            Store::open(dir.path().join("new").to_str().unwrap()).unwrap(),
            Store { files: Box::new(in_memory), shown: "s3://x/a/b".into(), reads: ByteCounter::default() },
        ]
    }

    pub(crate) fn put(store: &Store, name: &str, content: &[u8]) {
        let mut file = store.create(name).unwrap();
        content.chunks(300_000).for_each(|piece| file.write(piece).unwrap());
        file.finish().unwrap();
    }

    #[test]
    fn a_file_exists_only_when_it_is_finished() {
        let content: Vec<u8> = (0..251).cycle().take(bucket::PART_BYTES + 400_000).collect();
        for store in stores(&tempfile::tempdir().unwrap()) {
            store.create("one/given-up").unwrap().write(&content).unwrap();
            put(&store, "two/large", &content);
            put(&store, "two/empty", b"");
            assert_eq!(
                ["one/given-up", "two/large", "two/empty"].map(|name| store.len(name).unwrap()),
                [None, Some(content.len() as u64), Some(0)]
            );
            let at = bucket::PART_BYTES - 5;
            assert_eq!(store.read("two/large", at as u64, 300_000).unwrap(), content[at..at + 300_000]);
            assert!(store.folders().unwrap().contains(&"two".to_owned()));
            store.remove("two").unwrap();
            assert!(!store.folders().unwrap().contains(&"two".to_owned()));
        }
    }

    #[test]
    fn nested_files_are_listed_overwritten_and_removed() {
        for store in stores(&tempfile::tempdir().unwrap()) {
            let file = |name: &str, bytes| StoredFile { name: name.to_owned(), bytes };
            let mut concurrent = store.create("log/1/a").unwrap();
            concurrent.write(b"last").unwrap();
            for name in ["log/1/a", "log/b", "logs/c"] {
                store.put(name, b"first").unwrap();
            }
            assert_eq!(store.list("log").unwrap(), [file("1/a", 5), file("b", 5)]);
            assert_eq!(store.folders_in("log/").unwrap(), ["1"]);
            concurrent.finish().unwrap();
            assert_eq!(store.get("log/1/a", 4).unwrap().unwrap(), b"last");
            assert!(store.get("log/1/a", 3).is_err());
            store.remove_folder("log").unwrap();
            store.remove_file("log/b").unwrap();
            assert_eq!(store.get("log/b", 5).unwrap(), None);
            assert!(store.list("log").unwrap().is_empty());
            assert_eq!(store.list("").unwrap(), [file("logs/c", 5)]);
        }
    }

    #[test]
    fn the_first_writer_of_a_create_only_file_wins() {
        for store in stores(&tempfile::tempdir().unwrap()) {
            for content in ["first", "second"] {
                store.put_if_absent("log/decisions/0", content.as_bytes()).unwrap();
                assert_eq!(store.get("log/decisions/0", 9).unwrap().unwrap(), b"first");
            }
            assert_eq!(store.list("log").unwrap().len(), 1);
        }
    }

    #[test]
    fn a_rejected_location_is_not_printed() {
        for (location, expected) in [
            ("gs://bucket", "s3://BUCKET"),
            ("https://127.0.0.1/a?sig=SECRET", "az://CONTAINER"),
            ("az://a/b?sig=SECRET", "must not contain credentials"),
            ("s3://id:SECRET@bucket", "must not contain credentials"),
            ("az:///b", "container name"),
        ] {
            let error = format!("{:#}", Store::open(location).err().unwrap());
            assert!(error.contains(expected) && !error.contains("SECRET"), "{error}");
        }
    }
}
