//! Where an RDB file goes: a path or an object. It appears under its name only when it is complete and durable.

use std::fs::File;
use std::io::{self, ErrorKind, Write};
use std::path::{Path, PathBuf};

use kvorum_backup::{ObjectReader, ObjectWriter, is_object_url};
use tempfile::NamedTempFile;

use crate::error::{Context, FileError, Result};
use crate::format::payload::{temporary_file, temporary_file_error};

pub(super) enum Output {
    File { draft: NamedTempFile, path: PathBuf, may_replace: bool },
    Object(ObjectWriter),
}

impl Output {
    pub(super) fn create(location: &str, may_replace: bool) -> Result<Output> {
        let path = Path::new(location);
        if !is_object_url(location) {
            return Output::file(path, may_replace).in_file(path);
        }
        // This rejects a URL with credentials, so later errors may print it.
        let writer = ObjectWriter::create(location)?;
        if !may_replace {
            match ObjectReader::open(location) {
                Ok(_) => return Err(FileError::Exists).in_file(path),
                Err(error) if error.kind() == ErrorKind::NotFound => {}
                Err(error) => return Err(error).in_file(path),
            }
        }
        Ok(Output::Object(writer))
    }

    fn file(path: &Path, may_replace: bool) -> Result<Output> {
        let exists = path.symlink_metadata().is_ok();
        if exists && !may_replace {
            return Err(FileError::Exists.into());
        }
        if exists && !path.is_file() {
            return Err(FileError::NotRegular.into());
        }
        let draft = tempfile::Builder::new().prefix(".kvorum-export-").tempfile_in(directory_of(path))?;
        Ok(Output::File { draft, path: path.to_owned(), may_replace })
    }

    /// An unnamed file, next to the output if that is local.
    pub(super) fn scratch_file(&self) -> io::Result<File> {
        match self {
            Output::File { path, .. } => tempfile::tempfile_in(directory_of(path)),
            Output::Object(_) => temporary_file().map_err(temporary_file_error),
        }
    }

    pub(super) fn writer(&mut self) -> &mut dyn Write {
        match self {
            Output::File { draft, .. } => draft.as_file_mut(),
            Output::Object(writer) => writer,
        }
    }

    pub(super) fn publish(self) -> io::Result<()> {
        match self {
            Output::File { draft, path, may_replace } => {
                draft.as_file().sync_all()?;
                if may_replace { draft.persist(&path) } else { draft.persist_noclobber(&path) }?;
                File::open(directory_of(&path))?.sync_all()
            }
            Output::Object(writer) => writer.finish(),
        }
    }
}

fn directory_of(path: &Path) -> &Path {
    path.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new("."))
}
