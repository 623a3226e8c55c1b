//! What the backup schedule, the log archiver and the standby of a server report to monitoring.

use super::site::SiteFacts;
use super::standby::{StandbyOverview, StandbyStatus};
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
    /// What the console of a standby shows.
    pub standby_overview: StandbyOverview,
    /// What the server has learned about the other site.
    pub site: SiteFacts,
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
