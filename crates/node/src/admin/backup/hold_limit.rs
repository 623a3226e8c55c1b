//! How long leaders may pause writes for a cut.
//!
//! A hold lasts for a round trip to the slowest leader. The limit only matters when a server stalls during
//! a cut, so it stays short unless recent cuts were slow.

use std::time::Duration;
use tokio::time::Instant;

/// The limit on a fast network. The rest of 100 ms is for the scheduler.
pub(super) const MIN_HOLD: Duration = Duration::from_millis(80);

/// The highest limit.
pub(super) const MAX_HOLD: Duration = Duration::from_secs(1);

/// An older measurement says nothing about the next cut.
const MEASUREMENT_TTL: Duration = Duration::from_secs(30);

/// The limit that the last cuts have needed, and when it was set.
#[derive(Default)]
pub(super) struct HoldLimit(Option<(Duration, Instant)>);

impl HoldLimit {
    pub(super) fn get(&self, now: Instant) -> Duration {
        self.0.filter(|(_, set)| now - *set < MEASUREMENT_TTL).map_or(MIN_HOLD, |(limit, _)| limit)
    }

    /// Records how long it took to hold and release all leaders.
    pub(super) fn record(&mut self, took: Duration, now: Instant) {
        let limit = (2 * took).max(self.get(now) * 3 / 4);
        self.0 = Some((limit.clamp(MIN_HOLD, MAX_HOLD), now));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_limit_follows_slow_cuts_and_returns() {
        let now = Instant::now();
        let mut limit = HoldLimit::default();
        limit.record(Duration::from_millis(180), now);
        assert_eq!(limit.get(now), Duration::from_millis(360));
        assert_eq!(limit.get(now + MEASUREMENT_TTL), MIN_HOLD);
        limit.record(Duration::from_secs(3), now);
        assert_eq!(limit.get(now), MAX_HOLD);
        for _ in 0..10 {
            limit.record(Duration::from_millis(1), now);
        }
        assert_eq!(limit.get(now), MIN_HOLD);
    }
}
