//! Timeouts and retries of requests to an object store.
//!
//! `object_store` stops at the first of two limits, a count and a time. The time includes the first attempt, so a
//! stalled request is retried only if that limit exceeds the request timeout.

use super::error::StoreError;
use super::variables::Variables;
use object_store::client::HttpError;
use object_store::{BackoffConfig, RetryConfig};
use std::error::Error;
use std::time::{Duration, Instant};

const DEFAULT_TIMEOUT: Duration = Duration::from_secs(30);
const MAX_TIMEOUT: Duration = Duration::from_secs(3600);
const MIN_BACKOFF: Duration = Duration::from_millis(200);
const MAX_BACKOFF: Duration = Duration::from_secs(3);

/// How often a request is sent.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Attempts {
    One,
    Several,
}

#[derive(Clone, Copy)]
pub(super) struct RetryPolicy {
    /// The limit of one attempt, including the transfer of its body.
    pub(super) timeout: Duration,
    pub(super) attempts: Attempts,
}

impl RetryPolicy {
    /// Takes the timeout from the variable `name`.
    pub(super) fn read(
        variables: &Variables,
        name: &'static str,
        attempts: Attempts,
    ) -> Result<RetryPolicy, StoreError> {
        match variables.get(name).map_or(Ok(DEFAULT_TIMEOUT), humantime::parse_duration) {
            Ok(timeout) if !timeout.is_zero() && timeout <= MAX_TIMEOUT => {
                Ok(RetryPolicy { timeout, attempts })
            }
            _ => Err(StoreError::Invalid { name, expected: "a duration of at most 1h, such as 90s" }),
        }
    }

    /// An attempt that fails within this time after the start of the first one is retried.
    fn window(self) -> Duration {
        if self.attempts == Attempts::One { Duration::ZERO } else { 2 * self.timeout }
    }

    pub(super) fn config(self) -> RetryConfig {
        RetryConfig {
            backoff: BackoffConfig { init_backoff: MIN_BACKOFF, max_backoff: MAX_BACKOFF, base: 3.0 },
            // The backoff is random. Even the shortest one must not exhaust the count before the time.
            max_retries: self.window().as_millis().div_ceil(MIN_BACKOFF.as_millis()) as usize,
            retry_timeout: self.window(),
        }
    }

    /// Retries the transport errors that `object_store` does not: those of a DELETE, and in the body of a listing.
    pub(super) fn run<T>(self, request: impl Fn() -> object_store::Result<T>) -> object_store::Result<T> {
        let deadline = Instant::now() + self.window();
        let mut backoff = MIN_BACKOFF;
        loop {
            match request() {
                Err(error) if is_transient(&error) && Instant::now() < deadline => {
                    std::thread::sleep(backoff)
                }
                outcome => return outcome,
            }
            backoff = MAX_BACKOFF.min(2 * backoff);
        }
    }
}

fn is_transient(error: &(dyn Error + 'static)) -> bool {
    error.is::<HttpError>() || error.source().is_some_and(is_transient)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn policy(timeout: &str) -> Result<RetryPolicy, StoreError> {
        RetryPolicy::read(&Variables::from_iter([("TIMEOUT", timeout)]), "TIMEOUT", Attempts::Several)
    }

    #[test]
    fn time_limits_the_retries_and_outlasts_a_stalled_attempt() {
        for (timeout, window_seconds) in [("", 60), ("1s", 2), ("10min", 1200)] {
            let config = policy(timeout).unwrap().config();
            assert_eq!(config.retry_timeout, Duration::from_secs(window_seconds));
            assert!(config.backoff.init_backoff * config.max_retries as u32 >= config.retry_timeout);
        }
        for invalid in ["0s", "30", "2h"] {
            assert!(policy(invalid).is_err(), "{invalid}");
        }
    }
}
