//! Remembers the last client whose SELECT was rejected at an endpoint or proxy. Many clients ignore that error, and
//! then use another database than they think.

use super::clock;
use parking_lot::Mutex;
use std::time::{Duration, Instant};
use tracing::warn;

/// PHP applications connect for every request, so only one rejection in this time is recorded.
const INTERVAL: Duration = Duration::from_secs(10);

/// How long `cluster status` shows a rejection.
const SHOWN_FOR: Duration = Duration::from_secs(600);

/// A longer description of a client is cut.
const MAX_BYTES: usize = 256;

#[derive(Debug, Default)]
pub(crate) struct RejectedSelects(Mutex<Option<(Instant, String)>>);

impl RejectedSelects {
    /// Logs a rejection, unless another one was just logged. Returns whether it did.
    pub(crate) fn record(&self, client: &[u8]) -> bool {
        let mut last = self.0.lock();
        if last.as_ref().is_some_and(|(at, _)| clock::since(*at) < INTERVAL) {
            return false;
        }
        let client = client[..client.len().min(MAX_BYTES)].escape_ascii().to_string();
        warn!(client, "rejected a SELECT; the client stays in its previous database, and cannot use FLUSHDB");
        *last = Some((clock::now(), client));
        true
    }

    /// The client of the last recent rejection.
    pub(crate) fn recent(&self) -> Option<String> {
        self.0
            .lock()
            .as_ref()
            .filter(|(at, _)| clock::since(*at) < SHOWN_FOR)
            .map(|(_, client)| client.clone())
    }
}
