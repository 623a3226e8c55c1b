//! The clock by which connections measure how long clients wait. It is tokio's clock, which a simulation controls.

use std::sync::LazyLock;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

/// Now.
pub fn now() -> Instant {
    tokio::time::Instant::now().into_std()
}

/// The time since `then`. [`Instant::elapsed`] reads the machine's clock instead.
#[inline]
pub fn since(then: Instant) -> Duration {
    now().saturating_duration_since(then)
}

/// Time since the Unix epoch.
pub fn wall_time() -> Duration {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default()
}

/// When the process started, by the wall clock at the first use.
static STARTED: LazyLock<Duration> =
    LazyLock::new(|| wall_time().saturating_sub(kvorum_platform::process::age()));

/// When the process started, since the Unix epoch.
pub fn process_start() -> Duration {
    *STARTED
}

/// Returns when periodic work of this interval is due next. A server aligns such work, to wake less often.
pub(crate) type NextTurn = fn(Duration) -> tokio::time::Instant;

/// The `NextTurn` of a process that aligns nothing.
pub fn after(interval: Duration) -> tokio::time::Instant {
    tokio::time::Instant::now() + interval
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_process_started_before_anybody_asked() {
        let before = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap();
        std::thread::sleep(Duration::from_millis(100));
        // The kernel counts in steps of 10 ms.
        let latest = before + Duration::from_millis(20);
        assert!(
            process_start() <= latest && process_start() + Duration::from_secs(3_600) > before,
            "{:?}",
            process_start()
        );
    }
}
