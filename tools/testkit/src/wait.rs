//! Polls a condition until it holds. All tests wait through this module, normally with one timeout.
//!
//! The timeout only ends a test that hangs; it asserts no latency. On a paused tokio clock, the
//! asynchronous functions wait in virtual time.

use std::fmt;
use std::time::Duration;

use anyhow::{Error, Result, anyhow};
use tokio::time::Instant;

/// How long a test waits for something that must happen.
pub const TIMEOUT: Duration = Duration::from_secs(60);

const MIN_INTERVAL: Duration = Duration::from_millis(1);
const MAX_INTERVAL: Duration = Duration::from_millis(20);

/// The result of one check of a condition: a `bool`, an `Option` or a `Result`.
pub trait Observation {
    /// What the wait returns once the condition holds.
    type Value;

    /// The value, if the condition holds.
    ///
    /// # Errors
    /// Why the condition does not hold yet.
    fn into_result(self) -> Result<Self::Value>;
}

impl Observation for bool {
    type Value = ();

    fn into_result(self) -> Result<()> {
        self.then_some(()).into_result()
    }
}

impl<T> Observation for Option<T> {
    type Value = T;

    fn into_result(self) -> Result<T> {
        self.ok_or_else(|| anyhow!("the condition does not hold"))
    }
}

impl<T> Observation for Result<T> {
    type Value = T;

    fn into_result(self) -> Result<T> {
        self
    }
}

/// Marks an error that ends the wait at once: `.context(Fatal)?`.
#[derive(Debug)]
pub struct Fatal;

impl fmt::Display for Fatal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("fatal")
    }
}

/// Waits until an asynchronous condition holds.
///
/// # Errors
/// After [`TIMEOUT`] or a [`Fatal`] error, with the last reason why the condition did not hold.
pub async fn until<O: Observation>(what: &str, condition: impl AsyncFnMut() -> O) -> Result<O::Value> {
    within(TIMEOUT, what, condition).await
}

/// [`until`] with another timeout, for all checks together and for each one.
///
/// # Errors
/// As [`until`].
pub async fn within<O: Observation>(
    timeout: Duration,
    what: &str,
    mut condition: impl AsyncFnMut() -> O,
) -> Result<O::Value> {
    let began = Instant::now();
    loop {
        let observed = tokio::time::timeout(timeout, condition()).await;
        match observed.map_or_else(|_| Err(anyhow!("no answer")), O::into_result) {
            Ok(value) => return Ok(value),
            Err(why) => tokio::time::sleep(next_interval(what, began.elapsed(), timeout, why)?).await,
        }
    }
}

/// [`until`] for a synchronous condition, in a test that returns no `Result`.
///
/// # Panics
/// Where [`until`] returns an error.
pub async fn eventually<O: Observation>(what: &str, mut condition: impl FnMut() -> O) -> O::Value {
    until(what, async move || condition()).await.unwrap_or_else(|error| panic!("{error:#}"))
}

/// [`until`] for a test without a runtime. It blocks the thread.
///
/// # Errors
/// As [`until`].
pub fn blocking<O: Observation>(what: &str, mut condition: impl FnMut() -> O) -> Result<O::Value> {
    let began = std::time::Instant::now();
    loop {
        match condition().into_result() {
            Ok(value) => return Ok(value),
            Err(why) => std::thread::sleep(next_interval(what, began.elapsed(), TIMEOUT, why)?),
        }
    }
}

/// The pause before the next check, which grows with the time waited, or the error that ends the wait.
fn next_interval(what: &str, waited: Duration, timeout: Duration, why: Error) -> Result<Duration> {
    if why.is::<Fatal>() || waited >= timeout {
        return Err(why.context(format!("waiting until {what}")));
    }
    Ok((waited / 8).clamp(MIN_INTERVAL, MAX_INTERVAL))
}

#[cfg(test)]
mod tests {
    use anyhow::Context;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_wait_returns_the_first_value() {
        let mut values = [None, None, Some(7), Some(8)].into_iter();
        assert_eq!(eventually("there is a value", || values.next().unwrap()).await, 7);
    }

    #[tokio::test(start_paused = true)]
    async fn a_longer_timeout_also_covers_one_slow_check() {
        let slow = async || {
            tokio::time::sleep(2 * TIMEOUT).await;
            true
        };
        assert!(until("it answers", slow).await.is_err());
        assert!(within(3 * TIMEOUT, "it answers", slow).await.is_ok());
    }

    #[tokio::test(start_paused = true)]
    async fn a_timeout_names_the_condition_and_the_last_reason() {
        let began = Instant::now();
        let error = until("it serves", async || Err::<(), _>(anyhow!("no leader"))).await.unwrap_err();
        assert_eq!(format!("{error:#}"), "waiting until it serves: no leader");
        assert_eq!(began.elapsed().as_secs(), TIMEOUT.as_secs());
    }

    #[tokio::test(start_paused = true)]
    async fn a_condition_that_hangs_times_out() {
        let error = until("it answers", std::future::pending::<bool>).await.unwrap_err();
        assert_eq!(format!("{error:#}"), "waiting until it answers: no answer");
    }

    #[test]
    fn a_fatal_error_ends_the_wait() {
        let mut checks = 0;
        let ended = blocking("it serves", || {
            checks += 1;
            Err::<(), _>(anyhow!("exited")).context(Fatal)
        });
        assert!(ended.is_err());
        assert_eq!(checks, 1);
    }
}
