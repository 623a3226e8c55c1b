//! Readers of the formats of the release ae6f4dd. `git show ae6f4dd:docs/data-on-disk.md` describes the bytes.
//!
//! Contract: nothing here writes a file. Damage is an error that names the file, even where the release could have
//! continued with another file. The only thing that is passed over is the interrupted last write of a log.
//!
//! Left out: `meta.sled/`, which is a cache of the meta group's state.

mod commands;
mod fields;
mod group;
mod log;
mod meta;
mod server;
mod shard;
mod snapshot;
mod strings;

pub(crate) use group::{GroupCopy, Voters};
pub(crate) use meta::Meta;
pub(crate) use server::{Identity, Server};
pub(crate) use shard::Shard;
pub(crate) use strings::{Strings, Value};

use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use crate::error::{Result, at};

/// The files of a directory that are named `prefix`, then 16 hex digits, then anything, then `suffix`; ascending by that number.
fn numbered_files(dir: &Path, prefix: &str, suffix: &str) -> Result<Vec<(u64, PathBuf)>> {
    let entries = match fs::read_dir(dir) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries.map_err(at(dir))?,
    };
    let number = |path: &Path| {
        let middle = path.file_name()?.to_str()?.strip_prefix(prefix)?.strip_suffix(suffix)?;
        u64::from_str_radix(middle.get(..16)?, 16).ok()
    };
    let mut files = Vec::new();
    for entry in entries {
        let path = entry.map_err(at(dir))?.path();
        files.extend(number(&path).map(|number| (number, path)));
    }
    files.sort();
    Ok(files)
}
