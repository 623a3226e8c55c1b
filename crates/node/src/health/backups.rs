//! What the backup schedule, the log archiver and the standby of a server report to monitoring.

use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// Times are in milliseconds since the Unix epoch.
#[derive(Clone, Default, Debug)]
pub struct BackupStatus {
    /// Why this server's last scheduled backup failed.
    pub backup_failure: Option<String>,
    /// Why it could not delete old backups or logs.
    pub retention_failure: Option<String>,
    /// Why the log archive is falling behind.
    pub archive_failure: Option<String>,
    /// The latest time that the archive can restore.
    pub recoverable_ms: Option<u64>,
    /// When the last gap in the archive was found.
    pub gap_ms: Option<u64>,
    /// Set by monitoring to have `listing` refreshed.
    pub is_listing_wanted: bool,
    /// The last listing of `backup-to`.
    pub listing: Option<Arc<BackupListing>>,
    /// Present while the server is a standby.
    pub standby: Option<StandbyStatus>,
}

/// A mark in a log archive.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct MarkId {
    /// The cluster that wrote it.
    pub cluster_id: String,
    /// The ID of its history.
    pub history_ms: u64,
    /// The time of its cut.
    pub at_ms: u64,
}

/// How far a standby server has followed its primary. Times are in milliseconds since the Unix epoch.
#[derive(Clone, PartialEq, Eq, Default, Debug, Serialize, Deserialize)]
pub struct StandbyStatus {
    /// When the server started.
    pub started_ms: u64,
    /// The last mark at which all its shards had the primary's checksums.
    pub mark: Option<MarkId>,
    /// When it reached that mark, by its own clock.
    pub reached_ms: u64,
    /// Whether that mark records a demotion.
    pub is_demoted: bool,
    /// Its shards at that mark.
    pub shards: Vec<u16>,
    /// Their keys.
    pub keys: u64,
    /// Why it could not reach the newest mark, or could not be promoted.
    pub failure: Option<String>,
    /// Whether it is writing its replicas, or waits for the other seeds to do so.
    pub is_promoting: bool,
}

impl StandbyStatus {
    /// Even an idle primary stores a mark three times in this time.
    const BEHIND_AFTER_MS: u64 = 30_000;

    /// The age of its data, or the time for which it has had none. A primary whose clock is ahead cannot stop it.
    pub fn lag_ms(&self, now_ms: u64) -> u64 {
        now_ms.saturating_sub(
            self.mark.as_ref().map_or(self.started_ms, |mark| mark.at_ms.min(self.reached_ms)),
        )
    }

    /// Whether a promotion would lose more than usual.
    pub fn is_behind(&self, now_ms: u64) -> bool {
        self.failure.is_some() || self.mark.is_none() || self.lag_ms(now_ms) > Self::BEHIND_AFTER_MS
    }
}

/// The newest backups in a store.
#[derive(Clone, Default, Debug, Serialize, Deserialize)]
#[serde(default)]
pub struct BackupListing {
    /// When the store was read, in milliseconds since the Unix epoch.
    pub at_ms: u64,
    /// The oldest first.
    pub backups: Vec<StoredBackup>,
    /// Why the store cannot be listed.
    pub error: Option<String>,
}

/// A summary of a backup's manifest.
#[derive(Clone, Default, Debug, Serialize, Deserialize)]
#[serde(default)]
pub struct StoredBackup {
    /// Its path or URL.
    pub location: String,
    /// The cluster that it was taken from.
    pub cluster_id: String,
    /// The time of its cut, in milliseconds since the Unix epoch.
    pub at_ms: u64,
    /// The number of keys.
    pub keys: u64,
    /// The size of its data files.
    pub bytes: u64,
    /// Why the manifest is unreadable. Only `location` is known then.
    pub error: Option<String>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lag_grows_even_if_the_clock_of_the_primary_was_ahead() {
        for (at_ms, lag_ms) in [(8_000, 42_000), (3_600_000, 40_000)] {
            let mark = Some(MarkId { cluster_id: String::new(), history_ms: 0, at_ms });
            let status = StandbyStatus { mark, reached_ms: 10_000, ..StandbyStatus::default() };
            assert_eq!(status.lag_ms(50_000), lag_ms);
        }
    }
}
