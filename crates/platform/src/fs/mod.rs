//! File system operations that std lacks.

#[cfg(unix)]
mod storage;

use std::fs::{File, Metadata};
use std::io;

#[cfg(unix)]
pub use self::storage::*;
use crate::os::family;

/// A value that differs after a file was changed or replaced.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct FileVersion(family::FileVersion);

impl FileVersion {
    /// The version of the file that has this metadata.
    pub fn of(metadata: &Metadata) -> FileVersion {
        FileVersion(family::FileVersion::of(metadata))
    }
}

/// Gives a file the owner and group of another one.
///
/// # Errors
/// On Windows, and when only root could do that.
pub fn copy_owner(from: &Metadata, to: &File) -> io::Result<()> {
    family::copy_owner(from, to)
}
