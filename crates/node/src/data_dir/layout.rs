//! Names and numbers that are fixed by the layout of a data directory.

use std::path::{Path, PathBuf};

/// The meta group's number. The groups of shards are numbered from 1.
pub(crate) const META_GROUP: u64 = 0;

/// The subdirectory for copies of replicas with acknowledged writes that their shards lack. It has the layout
/// of a data directory, and no server deletes it.
pub(crate) const DIVERGED: &str = "diverged";

/// The subdirectory for the old replicas of recovered shards. No server deletes it.
pub(crate) const FENCED: &str = "fenced";

/// The subdirectory for data from a backup, until a shard is recovered from it.
pub(crate) const UPLOADS: &str = "uploads";

/// Content of `identity.json` until a new directory is complete. No server starts with it.
pub(crate) const UNFINISHED: &[u8] =
    b"{\"unfinished\": \"The command that wrote this directory did not end. Remove the directory and run it again.\"}\n";

/// Where the data directory `dir` keeps its replica of a retired group.
pub(crate) fn fenced_group(dir: &Path, group: u64) -> PathBuf {
    dir.join(FENCED).join(format!("group-{group}"))
}
