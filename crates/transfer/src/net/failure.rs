//! Tells the errors that a new connection may cure from those that end a transfer.

use std::time::{Duration, Instant};

use anyhow::{Error, Result};

use super::access::Address;
use crate::report::warn;

/// How long a server may stay out of reach. An election takes seconds, a restart longer.
const RETRY_TIMEOUT: Duration = Duration::from_secs(120);
const RETRY_PAUSE: Duration = Duration::from_millis(100);
/// A shorter interruption is not worth a warning.
const WARNING_DELAY: Duration = Duration::from_secs(5);

/// The codes of errors that pass. `IMPORTGAP` comes from the importer's own script.
const TRANSIENT: [&str; 10] = [
    "MOVED",
    "CLUSTERDOWN",
    "TRYAGAIN",
    "UNKNOWN",
    "READONLY",
    "MASTERDOWN",
    "NOMASTERLINK",
    "LOADING",
    "BUSY",
    "IMPORTGAP",
];

/// An error reply.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(crate) struct Refusal(pub(crate) String);

/// An error that no repetition cures.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(crate) struct Fatal(pub(crate) String);

impl Fatal {
    pub(crate) fn of(error: impl Into<Error>) -> Error {
        Fatal(format!("{:#}", error.into())).into()
    }
}

/// Whether a server has answered with an error that stays.
pub(crate) fn is_refusal(error: &Error) -> bool {
    let code = error.downcast_ref::<Refusal>().and_then(|refusal| refusal.0.split(' ').next());
    code.is_some_and(|code| !TRANSIENT.contains(&code))
}

pub(crate) fn is_transient(error: &Error) -> bool {
    !is_refusal(error) && !error.is::<Fatal>()
}

/// The address in a `MOVED`.
pub(crate) fn moved_to(error: &Error) -> Option<Address> {
    error.downcast_ref::<Refusal>()?.0.strip_prefix("MOVED ")?.split(' ').nth(1)?.parse().ok()
}

/// A series of failed attempts.
#[derive(Default)]
pub(crate) struct Retry {
    since: Option<Instant>,
    has_warned: bool,
}

impl Retry {
    /// Pauses before the next attempt, or returns the error when there is none.
    pub(crate) fn after(&mut self, error: Error) -> Result<()> {
        let waited = self.since.get_or_insert_with(Instant::now).elapsed();
        if !is_transient(&error) {
            return Err(error);
        }
        if waited > RETRY_TIMEOUT {
            return Err(Fatal::of(error.context(format!("no success for {} s", RETRY_TIMEOUT.as_secs()))));
        }
        if waited > WARNING_DELAY && !std::mem::replace(&mut self.has_warned, true) {
            warn(format_args!("{error:#}; trying again"));
        }
        std::thread::sleep(RETRY_PAUSE);
        Ok(())
    }
}
