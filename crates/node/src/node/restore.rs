//! The part of a node in a restore by its seeds: it announces its progress, and restarts with the result.

use super::Node;
use crate::data_dir::staged::StagedRestore;
use crate::local::error::Failure;
use std::io;
use std::sync::atomic::Ordering;

impl Node {
    /// Sets [`Description::staged_cluster`](crate::Description::staged_cluster).
    pub fn announce_staged_cluster(&self, cluster_id: Option<String>) {
        *self.0.local.staged_cluster.lock() = cluster_id;
    }

    /// Keeps the server unready while its restored cluster lacks replicas.
    pub fn set_awaiting_replicas(&self, awaits: bool) {
        self.0.local.awaits_replicas.store(awaits, Ordering::Relaxed);
    }

    /// Ends the server, so that its next start installs its prepared [`StagedRestore`].
    ///
    /// # Errors
    /// Those of the disk.
    pub fn restart_with_staged_restore(&self) -> io::Result<()> {
        kvorum_raft::block_in_place(|| StagedRestore::of(&self.config().dir).commit())?;
        self.0.lifecycle.end(Failure::StartAgain("the restored data is ready".to_owned()));
        Ok(())
    }
}
