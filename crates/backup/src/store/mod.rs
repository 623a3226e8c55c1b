//! The place of backups: a directory, or a prefix in S3. Names of files are relative to it, with `/` behind a folder.

mod directory;
mod s3;

use anyhow::{Context, Result, ensure};
use std::fmt;

/// A place of backups. Opening one touches nothing.
pub struct Store {
    files: Box<dyn Files>,
    shown: String,
}

/// The operations that both kinds of store have.
trait Files: Send + Sync {
    fn create(&self, name: &str) -> Result<Box<dyn NewFile + '_>>;
    /// `None` when there is no such file.
    fn len(&self, name: &str) -> Result<Option<u64>>;
    fn read(&self, name: &str, offset: u64, len: usize) -> Result<Vec<u8>>;
    fn folders(&self) -> Result<Vec<String>>;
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
    /// The store at a path, or at `s3://BUCKET/PREFIX`. S3 takes its endpoint, region and keys from the variables `AWS_…`.
    ///
    /// # Errors
    /// When the location has another scheme, or the variables name no credentials.
    pub fn open(location: &str) -> Result<Store> {
        ensure!(!location.is_empty(), "the backup location must not be empty");
        let files: Box<dyn Files> = match location.split_once("://") {
            None => Box::new(directory::Directory(location.into())),
            Some((scheme, rest)) => {
                ensure!(
                    scheme == "s3",
                    "unsupported backup location {location}: expected a directory or s3://BUCKET/PREFIX"
                );
                Box::new(s3::Bucket::open(rest, std::env::vars_os()).with_context(|| location.to_owned())?)
            }
        };
        Ok(Store { files, shown: location.trim_end_matches('/').to_owned() })
    }

    /// The location of a file or a folder, for people.
    pub fn location(&self, name: &str) -> String {
        format!("{}/{name}", self.shown).trim_end_matches('/').to_owned()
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
            .with_context(|| format!("{} at offset {offset}", self.location(name)))
    }

    /// The folders, in the order of their names.
    pub(crate) fn folders(&self) -> Result<Vec<String>> {
        let mut folders = self.files.folders().with_context(|| self.to_string())?;
        folders.sort();
        Ok(folders)
    }

    /// Removes a backup. Its manifest goes first, so that an interruption leaves no backup that seems whole.
    pub(crate) fn remove(&self, folder: &str) -> Result<()> {
        let removed = self.files.remove(&format!("{folder}/{}", crate::manifest::MANIFEST));
        removed
            .and_then(|()| self.files.remove_folder(folder))
            .with_context(|| format!("removing {}", self.location(folder)))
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
        let in_memory = s3::Bucket::of(Box::new(object_store::memory::InMemory::new()), "a/b").unwrap();
        [
            Store::open(dir.path().join("new").to_str().unwrap()).unwrap(),
            Store { files: Box::new(in_memory), shown: "s3://x/a/b".into() },
        ]
    }

    pub(crate) fn put(store: &Store, name: &str, content: &[u8]) {
        let mut file = store.create(name).unwrap();
        content.chunks(300_000).for_each(|piece| file.write(piece).unwrap());
        file.finish().unwrap();
    }

    #[test]
    fn a_file_exists_only_when_it_is_finished() {
        let content: Vec<u8> = (0..251).cycle().take(s3::PART_BYTES + 400_000).collect();
        for store in stores(&tempfile::tempdir().unwrap()) {
            store.create("one/given-up").unwrap().write(&content).unwrap();
            put(&store, "two/large", &content);
            put(&store, "two/empty", b"");
            assert_eq!(
                ["one/given-up", "two/large", "two/empty"].map(|name| store.len(name).unwrap()),
                [None, Some(content.len() as u64), Some(0)]
            );
            let at = s3::PART_BYTES - 5;
            assert_eq!(store.read("two/large", at as u64, 300_000).unwrap(), content[at..at + 300_000]);
            assert!(store.folders().unwrap().contains(&"two".to_owned()));
            store.remove("two").unwrap();
            assert!(!store.folders().unwrap().contains(&"two".to_owned()));
        }
    }

    #[test]
    fn another_scheme_is_no_directory() {
        assert!(Store::open("gs://bucket").err().unwrap().to_string().contains("s3://BUCKET"));
    }
}
