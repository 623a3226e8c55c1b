//! Detects that certificate, key or secret files have changed.

use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;

/// The inode, size and change time of some files. It differs after one of them is changed or replaced.
///
/// Take it before reading the files, so that no later change is missed.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct FileStamps(Vec<Option<(u64, u64, i64, i64)>>);

impl FileStamps {
    pub(crate) fn of<'a>(files: impl IntoIterator<Item = &'a PathBuf>) -> FileStamps {
        let stamp = |file: &PathBuf| {
            let file = file.metadata().ok()?;
            Some((file.ino(), file.size(), file.ctime(), file.ctime_nsec()))
        };
        FileStamps(files.into_iter().map(stamp).collect())
    }
}
