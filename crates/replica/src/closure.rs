//! Fences the batches of a session that has ended.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use tokio::sync::Notify;

/// Signals that a session is closed. It is set before the shard's write lock is released, so a read that
/// finds it unset afterwards ran entirely within the session.
#[derive(Default, Debug)]
pub struct Closure {
    is_set: AtomicBool,
    changed: Notify,
}

impl Closure {
    /// Whether the session is closed.
    pub fn is_set(&self) -> bool {
        self.is_set.load(Ordering::SeqCst)
    }

    /// Resolves when it is.
    pub async fn wait(self: Arc<Self>) {
        let changed = self.changed.notified();
        if !self.is_set() {
            changed.await;
        }
    }

    /// Closes the session.
    pub fn set(&self) {
        self.is_set.store(true, Ordering::SeqCst);
        self.changed.notify_waiters();
    }
}
