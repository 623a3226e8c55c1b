//! What the backup schedule and the log archiver of a server report to monitoring.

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
}
