//! Detects that certificate, key or secret files have changed.

use std::path::PathBuf;

use kvorum_platform::fs::FileVersion;

/// The versions of some files. It differs after one of them is changed or replaced.
///
/// Take it before reading the files, so that no later change is missed.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct FileStamps(Vec<Option<FileVersion>>);

impl FileStamps {
    pub(crate) fn of<'a>(files: impl IntoIterator<Item = &'a PathBuf>) -> FileStamps {
        let stamp = |file: &PathBuf| file.metadata().ok().as_ref().map(FileVersion::of);
        FileStamps(files.into_iter().map(stamp).collect())
    }
}
