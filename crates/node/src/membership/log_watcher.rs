//! Watches the log, and stops the server when it fails.

use crate::data_dir::running::Running;
use crate::local::LocalServer;
use crate::local::config::ANNOUNCE_INTERVAL;
use crate::local::error::Failure;
use crate::local::lifecycle::Lifecycle;
use crate::membership::announce::Announcements;
use kvorum_raft::wal::Wal;
use std::sync::Arc;

/// The job that watches the log.
pub(crate) struct LogWatcher {
    pub(crate) local: Arc<LocalServer>,
    pub(crate) lifecycle: Arc<Lifecycle>,
    pub(crate) wal: Wal,
    pub(crate) running: Arc<Running>,
    pub(crate) announcements: Arc<Announcements>,
}

impl LogWatcher {
    /// Stops the server when its log fails. The other servers are told first, because the record of the failure may not reach this disk.
    pub(crate) async fn run(self) {
        let mut turn = tokio::time::interval(ANNOUNCE_INTERVAL);
        let reason = loop {
            turn.tick().await;
            if let Some(reason) = self.wal.failure() {
                break reason;
            }
        };
        if let Some(last_life) = self.running.log_failed(self.local.environment().draw(), &reason) {
            self.announcements.report_last_run(last_life).await;
        }
        self.lifecycle.end(Failure::Log(reason));
    }
}
