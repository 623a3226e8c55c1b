//! Why directories cannot be converted. The texts are written for operators.

use kvorum_cluster::ServerId;
use kvorum_node::WriteError;
use std::fmt::Display;
use std::io;
use std::path::{Path, PathBuf};

/// Why directories cannot be converted.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "each message says it")]
pub enum MigrateError {
    #[error("{}: {source}", path.display())]
    Io { path: PathBuf, source: io::Error },
    #[error(
        "{} is damaged: {reason}. Put an intact copy there. If there is none and the cluster has other servers, leave \
         this directory out and name its server with --lost",
        file.display()
    )]
    Damaged { file: PathBuf, reason: String },
    #[error("{}: {reason}", dir.display())]
    Directory { dir: PathBuf, reason: String },
    #[error("{} belongs to cluster {}, {} to cluster {}. Convert one cluster at a time", one.0.display(), one.1, other.0.display(), other.1)]
    TwoClusters { one: (PathBuf, String), other: (PathBuf, String) },
    #[error("{} and {} are both directories of server {server}. Name only the one that ran last", one.display(), other.display())]
    ServerTwice { server: ServerId, one: PathBuf, other: PathBuf },
    #[error(
        "{} is converted already, but not together with {}. If the cluster runs without the second one, start its \
         server with an empty directory",
        converted.display(), other.display()
    )]
    Mixed { converted: PathBuf, other: PathBuf },
    #[error(
        "none of the directories has the topology of the cluster. Name the directories of all servers. If these are \
         all, the creation of the cluster never finished and there are no data: start with empty directories"
    )]
    NoTopology,
    #[error(
        "the data directory of server {server} ({address}) is missing. Name the directories of all servers in one \
         call. If the directory is lost for good, add --lost {server}"
    )]
    Missing { server: ServerId, address: String },
    #[error("--lost {server}: {reason}")]
    NotLost { server: ServerId, reason: &'static str },
    #[error(
        "the directories have no majority of {group}, so acknowledged writes may be missing{}. Find the directory of \
         a lost server",
        doubts.iter().map(|doubt| format!("; {doubt}")).collect::<String>()
    )]
    NoMajority { group: String, doubts: Vec<String> },
    #[error("the cluster cannot continue in this version: {0}")]
    Unfit(String),
    #[error(
        "the file system of {} has {} MiB free, and the new files need about {} MiB beside the old ones. Make room, \
         and run the same command again",
        dir.display(), free_bytes >> 20, needed_bytes.div_ceil(1 << 20)
    )]
    NoRoom { dir: PathBuf, free_bytes: u64, needed_bytes: u64 },
    #[error(transparent)]
    Write(#[from] WriteError),
    #[error("{0}. The conversion is not finished: remove the cause, and run the same command again")]
    Unfinished(Box<MigrateError>),
}

pub(crate) type Result<T> = std::result::Result<T, MigrateError>;

/// Turns an error of the operating system into one that names the file.
pub(crate) fn at(path: &Path) -> impl FnOnce(io::Error) -> MigrateError {
    move |source| MigrateError::Io { path: path.to_owned(), source }
}

pub(crate) fn damaged(file: &Path, reason: impl Display) -> MigrateError {
    MigrateError::Damaged { file: file.to_owned(), reason: reason.to_string() }
}

pub(crate) fn unusable(dir: &Path, reason: impl Display) -> MigrateError {
    MigrateError::Directory { dir: dir.to_owned(), reason: reason.to_string() }
}
