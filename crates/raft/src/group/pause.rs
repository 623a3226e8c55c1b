//! Stops a replica from applying entries for a moment. Replication and reads continue.

use std::{sync::Arc, time::Duration};

use tokio::{sync::oneshot, task::JoinHandle};

use super::Group;
use crate::wal::Position;

/// A replica that applies no entry. Dropping this resumes it.
pub struct ApplyPause {
    position: Position,
    resume: oneshot::Sender<()>,
    task: JoinHandle<Option<Duration>>,
}

impl Group {
    /// Pauses after the current entry, for at most `limit`. The runtime in which this is called enforces the
    /// limit, whatever the caller does. `None` if nothing was applied yet.
    pub fn pause_apply(&self, limit: Duration) -> impl Future<Output = Option<ApplyPause>> + Send + use<> {
        let shared = Arc::clone(&self.inner().shared);
        let (paused, position) = oneshot::channel();
        let (resume, resumed) = oneshot::channel();
        let task = self.inner().shared.environment.spawn(async move {
            let applier = shared.applier.lock().await;
            let began = shared.environment.now();
            paused.send(applier.last()?).ok()?;
            let is_resumed = tokio::time::timeout(limit, resumed).await.is_ok();
            is_resumed.then(|| shared.environment.now().saturating_sub(began))
        });
        async move { Some(ApplyPause { position: position.await.ok()?, resume, task }) }
    }
}

impl ApplyPause {
    /// The last entry that was applied.
    pub fn position(&self) -> Position {
        self.position
    }

    /// Returns the length of the pause, or `None` if it ended before this call.
    pub async fn resume(self) -> Option<Duration> {
        drop(self.resume);
        self.task.await.ok().flatten()
    }
}
