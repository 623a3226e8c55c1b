//! Counts and logs the places where subscribers have missed messages that nobody can resend.

use crate::client::Client;
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::time::Instant;
use tracing::warn;

const LOG_INTERVAL: Duration = Duration::from_secs(1);

/// Why messages are missing.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum Gap {
    #[error("another server could not resend them")]
    NotResent,
    #[error("a publisher's sequence has skipped them")]
    Skipped,
    #[error("a proxy resumed too late")]
    NotRetained,
    #[error("the proxy's server has reported them as missing")]
    Reported,
    #[error("no server has accepted the proxy's subscriptions for a long time")]
    NoServer,
}

#[derive(Debug, Default)]
pub struct Gaps {
    count: AtomicU64,
    logged: Mutex<Option<Instant>>,
}

impl Gaps {
    pub fn count(&self) -> u64 {
        self.count.load(Ordering::Relaxed)
    }

    /// Records a gap. With `disconnects`, it ends the connections of these subscribers.
    pub fn record<'a>(
        &self,
        cause: Gap,
        disconnects: bool,
        subscribers: impl IntoIterator<Item = &'a Arc<Client>>,
    ) {
        let gaps = self.count.fetch_add(1, Ordering::Relaxed) + 1;
        let mut logged = self.logged.lock();
        if logged.is_none_or(|at| at.elapsed() >= LOG_INTERVAL) {
            *logged = Some(Instant::now());
            warn!(%cause, gaps, disconnects, "subscribers may have missed Pub/Sub messages");
        }
        for client in subscribers.into_iter().filter(|_| disconnects) {
            client.kill();
        }
    }
}
