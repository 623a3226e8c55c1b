//! Resolves an argument of `--from` to files that can be read repeatedly.

use std::fs::File;
use std::io::{self, IsTerminal, Read, Seek};
use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};

use kvorum_backup::{ObjectReader, Store, is_object_url};

use crate::error::{Context, FileError, Result};
use crate::format::payload::{temporary_file, temporary_file_error};
use crate::format::{ReadError, container, manifest, rdb};

/// Most files in a directory or under a prefix.
const MAX_FILES: usize = 1000;

/// A file with the length that it had when it was opened, so that a server may append to it or replace it.
pub(super) struct SourceFile {
    /// The path or URL for messages.
    pub(super) name: PathBuf,
    pub(super) len: u64,
    content: Content,
}

enum Content {
    Local(File),
    /// Downloaded again for each pass, so that it needs no disk space.
    Object(String),
}

/// The files of one data set, in order: a single file, or those of an AOF manifest.
pub(super) type DataSet = Vec<SourceFile>;

impl SourceFile {
    /// Opens a regular file, or buffers a pipe until its writer closes it.
    pub(super) fn open(path: &Path) -> Result<SourceFile> {
        let file = File::open(path).in_file(path)?;
        let metadata = file.metadata().in_file(path)?;
        if metadata.file_type().is_fifo() {
            return SourceFile::buffer(path, file);
        }
        if !metadata.is_file() {
            return Err(FileError::NotRegular).in_file(path);
        }
        Ok(SourceFile { name: path.to_owned(), len: metadata.len(), content: Content::Local(file) })
    }

    fn buffer(name: &Path, mut pipe: impl Read) -> Result<SourceFile> {
        let mut file = temporary_file().map_err(temporary_file_error).in_file(name)?;
        let len = io::copy(&mut pipe, &mut file).map_err(temporary_file_error).in_file(name)?;
        Ok(SourceFile { name: name.to_owned(), len, content: Content::Local(file) })
    }

    fn object(url: &str, len: u64) -> SourceFile {
        SourceFile { name: url.into(), len, content: Content::Object(url.to_owned()) }
    }

    /// Reads from the start. Only one reader of a file may be in use at a time.
    pub(super) fn reader(&self) -> Result<Box<dyn Read + '_>> {
        Ok(match &self.content {
            Content::Local(file) => {
                let mut file = file;
                file.rewind().in_file(&self.name)?;
                Box::new(file.take(self.len))
            }
            Content::Object(url) => Box::new(ObjectReader::open(url).in_file(&self.name)?.take(self.len)),
        })
    }

    /// Goes by name and by content, because exported blobs may have no extension, and a corrupt `.rdb` file
    /// must not be skipped.
    fn is_snapshot(&self) -> Result<bool> {
        if has_extension(&self.name, "rdb") {
            return Ok(true);
        }
        match container::open(self.reader()?) {
            Ok(mut input) => Ok(rdb::begins(input.peek().in_file(&self.name)?)),
            Err(error @ ReadError::Io { .. }) => Err(error).in_file(&self.name),
            Err(_) => Ok(false),
        }
    }
}

/// The data sets at a path, at an object storage URL, or on standard input (`-`).
pub(super) fn locate(location: &str) -> Result<Vec<DataSet>> {
    let path = Path::new(location);
    let data_sets = if location == "-" {
        vec![vec![standard_input()?]]
    } else if is_object_url(location) {
        objects(location)?
    } else if path.is_dir() {
        directory(path)?
    } else {
        vec![file_or_manifest(path)?]
    };
    for files in &data_sets {
        // Only the command files of a manifest may be empty.
        let must_have_data = |file: &SourceFile| files.len() == 1 || has_extension(&file.name, "rdb");
        if let Some(empty) = files.iter().find(|file| file.len == 0 && must_have_data(file)) {
            return Err(ReadError::Truncated { offset: 0 }).in_file(&empty.name);
        }
    }
    Ok(data_sets)
}

fn standard_input() -> Result<SourceFile> {
    let name = Path::new("standard input");
    if io::stdin().is_terminal() {
        return Err(FileError::NotRegular).in_file(name);
    }
    SourceFile::buffer(name, io::stdin().lock())
}

fn file_or_manifest(path: &Path) -> Result<DataSet> {
    let file = SourceFile::open(path)?;
    if !has_extension(path, "manifest") {
        return Ok(vec![file]);
    }
    if file.len > manifest::MAX_BYTES {
        return Err(FileError::ManifestTooLarge).in_file(path);
    }
    let text = io::read_to_string(file.reader()?).in_file(path)?;
    let names = manifest::files(&text).in_file(path)?;
    names.iter().map(|name| SourceFile::open(&path.with_file_name(name))).collect()
}

/// An AOF directory, a data directory of Redis, or a directory with the RDB files of several shards.
fn directory(dir: &Path) -> Result<Vec<DataSet>> {
    let entries = dir.read_dir().in_file(dir)?.take(MAX_FILES + 1);
    let mut paths = entries.map(|entry| Ok(entry?.path())).collect::<io::Result<Vec<_>>>().in_file(dir)?;
    if paths.len() > MAX_FILES {
        return Err(FileError::TooManyFiles(MAX_FILES)).in_file(dir);
    }
    paths.retain(|path| !is_temporary(path));
    paths.sort();
    match paths.iter().filter(|path| has_extension(path, "manifest")).collect::<Vec<_>>()[..] {
        [] => {}
        [manifest] => return Ok(vec![file_or_manifest(manifest)?]),
        _ => return Err(FileError::MultipleManifests).in_file(dir),
    }
    let (aofs, others): (Vec<_>, Vec<_>) = paths.into_iter().partition(|path| is_aof(path));
    let files = others.iter().filter(|path| path.is_file() || has_extension(path, "rdb"));
    let snapshots = snapshots_among(files.map(|path| SourceFile::open(path)))?;
    match (&aofs[..], snapshots.is_empty()) {
        ([], true) => Err(FileError::NoDataFiles).in_file(dir),
        ([], false) => Ok(snapshots),
        ([aof], true) if aof.is_dir() => directory(aof),
        ([aof], true) => Ok(vec![vec![SourceFile::open(aof)?]]),
        _ => Err(FileError::AmbiguousDirectory).in_file(dir),
    }
}

/// One object, or the RDB files under a prefix.
fn objects(url: &str) -> Result<Vec<DataSet>> {
    let name = Path::new(url);
    let is_bucket = url.matches('/').count() == "//".len();
    if !url.ends_with('/') && !is_bucket {
        match ObjectReader::open(url) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            opened => return Ok(vec![vec![SourceFile::object(url, opened.in_file(name)?.size())]]),
        }
    }
    let listed = Store::open(url).and_then(|store| store.list(""));
    let listed = listed.map_err(|error| io::Error::other(format!("{error:#}"))).in_file(name)?;
    if listed.len() > MAX_FILES {
        return Err(FileError::TooManyFiles(MAX_FILES)).in_file(name);
    }
    if listed.iter().any(|object| is_aof(Path::new(&object.name))) {
        return Err(FileError::RemoteAof).in_file(name);
    }
    let prefix = url.trim_end_matches('/');
    let files = listed
        .iter()
        .map(|object| Ok(SourceFile::object(&format!("{prefix}/{}", object.name), object.bytes)));
    let snapshots = snapshots_among(files)?;
    if snapshots.is_empty() { Err(FileError::NoDataFiles).in_file(name) } else { Ok(snapshots) }
}

fn snapshots_among(files: impl Iterator<Item = Result<SourceFile>>) -> Result<Vec<DataSet>> {
    let mut snapshots = Vec::new();
    for file in files {
        let file = file?;
        if file.is_snapshot()? {
            snapshots.push(vec![file]);
        }
    }
    Ok(snapshots)
}

fn is_aof(path: &Path) -> bool {
    has_extension(path, "aof") || path.ends_with("appendonlydir")
}

/// Hidden files, and those that Redis is still writing.
fn is_temporary(path: &Path) -> bool {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    let is_of_redis = |rest: &str| rest.starts_with(|c: char| c.is_ascii_digit()) || rest.contains("aof");
    name.starts_with('.') || name.strip_prefix("temp-").is_some_and(is_of_redis)
}

/// Ignores case and a final `.gz`.
fn has_extension(path: &Path, extension: &str) -> bool {
    let name = path.to_string_lossy().to_ascii_lowercase();
    name.trim_end_matches(".gz").rsplit_once('.').is_some_and(|(_, found)| found == extension)
}
