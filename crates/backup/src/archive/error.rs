//! Why an archive cannot be read or replayed.

use super::target::{RecoveryTarget, Timestamp};
use kvorum_cluster::{EntryError, VERSION};

/// Why a part of the archive is unusable.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ArchiveError {
    #[error("{0} is missing")]
    Missing(String),
    #[error("{object} is corrupt: {reason}")]
    Corrupt { object: String, reason: String },
    #[error("{object} has format {format}, which requires a version newer than Kvorum {VERSION}")]
    NewerFormat { object: String, format: u8 },
    #[error("{object} is intact, but Kvorum {VERSION} cannot read it: {error}")]
    Unsupported { object: String, error: serde_json::Error },
    #[error("cannot replay entry {index} of {object}: {error}")]
    Entry { object: String, index: u64, error: EntryError },
    #[error("after the replay, shard {shard} does not match its checksum in {object}")]
    Diverged { object: String, shard: u16 },
    #[error("the primary {0}; upgrade this server")]
    NewerPrimary(String),
    #[error(
        "with shard {shard}, the data exceeds this server's memory; add memory (and increase server-memory if it \
         is set), or more seeds"
    )]
    OverBudget { shard: u16 },
    #[error("{0:#}")]
    Backup(anyhow::Error),
    /// The store failed, which says nothing about the archive's content.
    #[error(transparent)]
    Store(#[from] anyhow::Error),
}

/// An error, and what to try instead.
#[derive(Debug)]
pub(super) struct Fault {
    pub(super) error: ArchiveError,
    /// The latest time that does not depend on the unusable object.
    pub(super) unaffected_ms: Option<u64>,
}

impl ArchiveError {
    /// The fault of an object that is needed from this time on.
    pub(super) fn since(self, at_ms: u64) -> Fault {
        Fault { error: self, unaffected_ms: at_ms.checked_sub(1) }
    }
}

impl From<anyhow::Error> for Fault {
    fn from(error: anyhow::Error) -> Fault {
        Fault { error: error.into(), unaffected_ms: None }
    }
}

/// Why a point-in-time recovery failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ReplayError {
    #[error(
        "{0} does not exist: --at needs the location that `backup-to` names, with the log archive that \
         `backup-log` writes"
    )]
    NoArchive(String),
    #[error(
        "{flush} follows the newest backup; add --at {before} to restore the data before it, or --at latest to \
         include it"
    )]
    FlushFollows { flush: String, before: RecoveryTarget },
    #[error(
        "cannot tell whether a flush follows the newest backup: {0}; choose a time with --at, such as --at latest"
    )]
    FlushesUnknown(ArchiveError),
    #[error("nothing is recoverable at or before that time; `kvorum restore --list` shows what is")]
    TooEarly,
    #[error(
        "the log archive has no such flush after a backup; `kvorum restore --list` shows those that it has"
    )]
    UnknownFlush,
    #[error(
        "the log archive does not cover {wanted}; the last recoverable time before it is {last}. `kvorum \
         restore --list` shows all ranges"
    )]
    NotCovered { wanted: Timestamp, last: Timestamp },
    #[error("{error}; the last recoverable time before it is {last}")]
    Damaged { error: ArchiveError, last: Timestamp },
    #[error("{error}; the last recoverable time before it is {last}, that of the newest backup")]
    OnlyBackup { error: ArchiveError, last: Timestamp },
    #[error("{0}; no earlier recoverable time was found")]
    Unrecoverable(ArchiveError),
    #[error(transparent)]
    Store(#[from] anyhow::Error),
}

impl ReplayError {
    /// Names the newest backup if the archive has nothing to offer, and the backup precedes `target`.
    pub(crate) fn or_backup(self, backup_ms: u64, target: RecoveryTarget) -> ReplayError {
        let is_later = matches!(target, RecoveryTarget::Time(at_ms) | RecoveryTarget::BeforeFlush(super::FlushId { at_ms, .. }) if at_ms < backup_ms);
        match self {
            ReplayError::Unrecoverable(error) if !is_later && !matches!(error, ArchiveError::Backup(_)) => {
                ReplayError::OnlyBackup { error, last: Timestamp(backup_ms) }
            }
            error => error,
        }
    }
}
