//! Paces and bounds the retries after transient errors.

use std::time::{Duration, Instant};

use crate::error::{Error, Result};
use crate::report::warn;

/// How long a server may be unreachable. An election takes seconds, a restart longer.
const RETRY_TIMEOUT: Duration = Duration::from_secs(120);
/// How long a write waits for its shard's share of `server-memory` to grow.
const MEMORY_TIMEOUT: Duration = Duration::from_secs(15);
const RETRY_PAUSE: Duration = Duration::from_millis(100);
/// A shorter interruption is not worth a warning.
const WARNING_DELAY: Duration = Duration::from_secs(5);

/// Repeats `work` while it fails for a reason that passes.
pub(crate) fn retrying<T>(mut work: impl FnMut() -> Result<T>) -> Result<T> {
    let mut retry = Retry::default();
    loop {
        match work() {
            Ok(outcome) => return Ok(outcome),
            Err(error) => retry.after(error)?,
        }
    }
}

/// Whether a reply ends with the error of `server-memory`. A server divides its free memory among its shards
/// periodically, so a fast import can use up one shard's share while the server still has room.
pub(crate) fn lacks_server_memory(reply: &[u8]) -> bool {
    reply.ends_with(kvorum_keyspace::Error::OVER_SERVER_MEMORY.text())
}

/// A series of failed attempts.
#[derive(Default)]
pub(crate) struct Retry {
    since: Option<Instant>,
    has_warned: bool,
}

impl Retry {
    /// Pauses before the next attempt, or returns the error if it is permanent or has lasted too long.
    pub(crate) fn after(&mut self, error: Error) -> Result<()> {
        let waited = self.since.get_or_insert_with(Instant::now).elapsed();
        if !error.is_transient() {
            return Err(error);
        }
        if waited > RETRY_TIMEOUT {
            return Err(Error::RetriesExhausted { timeout: RETRY_TIMEOUT, cause: error.into() });
        }
        self.pause(&error, waited);
        Ok(())
    }

    /// Like [`after`](Self::after), for a write that [lacked server memory](lacks_server_memory) and can be repeated.
    pub(crate) fn await_memory(&mut self, error: Error) -> Result<()> {
        let waited = self.since.get_or_insert_with(Instant::now).elapsed();
        if waited > MEMORY_TIMEOUT {
            return Err(error);
        }
        self.pause(&error, waited);
        Ok(())
    }

    fn pause(&mut self, error: &Error, waited: Duration) {
        if waited > WARNING_DELAY && !std::mem::replace(&mut self.has_warned, true) {
            warn(format_args!("{error}; retrying"));
        }
        std::thread::sleep(RETRY_PAUSE);
    }
}
