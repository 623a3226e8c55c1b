//! Why a store cannot be used. No message contains the value of a variable, which may be a secret.

use std::path::PathBuf;

#[derive(Debug, thiserror::Error, PartialEq, Eq)]
pub(super) enum StoreError {
    #[error("the backup location must not be empty")]
    EmptyLocation,
    #[error("unsupported location {0}://…: expected a path, s3://BUCKET/PREFIX or az://CONTAINER/PREFIX")]
    Scheme(String),
    #[error(
        "a location must not contain credentials; pass them in environment variables (docs/operate/backup-storage.md)"
    )]
    CredentialsInLocation,
    #[error("expected a bucket or container name after ://")]
    BucketName,
    #[error("expected an object name after the bucket or container")]
    ObjectName,
    #[error("no credentials found; set {0}, or see docs/operate/backup-storage.md for alternatives")]
    NoCredentials(&'static str),
    #[error("{given} requires {missing}")]
    Incomplete { given: &'static str, missing: &'static str },
    #[error("invalid {name}: expected {expected}")]
    Invalid { name: &'static str, expected: &'static str },
    #[error("the file has {bytes} bytes; the limit is {limit_bytes}")]
    TooLarge { bytes: u64, limit_bytes: u64 },
    #[error(
        "the container's immutability policy or legal hold protects this object; see docs/operate/backup-storage.md"
    )]
    Immutable,
    #[error("the directory {} has disappeared; mount its file system, or create it again", .0.display())]
    DirectoryVanished(PathBuf),
    #[error("{} is no longer on the file system that was mounted at {}", directory.display(), mount.display())]
    Unmounted { directory: PathBuf, mount: PathBuf },
}
