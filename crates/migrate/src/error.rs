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
        "{} is corrupt: {reason}. Replace it with an intact copy or, if the cluster has other servers, omit \
         this directory and pass its server ID to --lost",
        file.display()
    )]
    Damaged { file: PathBuf, reason: String },
    #[error("{}: {reason}", dir.display())]
    Directory { dir: PathBuf, reason: String },
    #[error("{} belongs to cluster {}, {} to cluster {}. Convert one cluster at a time", one.0.display(), one.1, other.0.display(), other.1)]
    TwoClusters { one: (PathBuf, String), other: (PathBuf, String) },
    #[error("{} and {} are both directories of server {server}. Specify only the most recently used one", one.display(), other.display())]
    ServerTwice { server: ServerId, one: PathBuf, other: PathBuf },
    #[error(
        "{} was already converted without {}. If the cluster is running without the latter, start that \
         server with an empty directory",
        converted.display(), other.display()
    )]
    Mixed { converted: PathBuf, other: PathBuf },
    #[error(
        "cluster topology not found. Specify the directories of all servers. If you already did, the \
         cluster was never fully created and holds no data: start with empty directories"
    )]
    NoTopology,
    #[error(
        "the data directory of server {server} ({address}) is missing. Specify the directories of all \
         servers in one command, or add --lost {server} if it is permanently lost"
    )]
    Missing { server: ServerId, address: String },
    #[error("--lost {server}: {reason}")]
    NotLost { server: ServerId, reason: &'static str },
    #[error(
        "the directories do not hold a majority of {group}, so acknowledged writes may be missing{}. \
         Recover the directory of one of the lost servers",
        doubts.iter().map(|doubt| format!("; {doubt}")).collect::<String>()
    )]
    NoMajority { group: String, doubts: Vec<String> },
    #[error("the cluster is incompatible with this version: {0}")]
    Unfit(String),
    #[error(
        "the file system of {} has {} MiB free, but the conversion needs about {} MiB. Free up space and \
         rerun the command",
        dir.display(), free_bytes >> 20, needed_bytes.div_ceil(1 << 20)
    )]
    NoRoom { dir: PathBuf, free_bytes: u64, needed_bytes: u64 },
    #[error(transparent)]
    Write(#[from] WriteError),
    #[error("{0}. The conversion is incomplete: fix the problem and rerun the command")]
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
