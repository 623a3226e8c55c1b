//! Durations of requests: cheap to count, with an error below 1 %.

use std::time::Duration;

/// Longer durations count as this one, which is about 18 minutes.
const MOST_NS: u64 = 1 << 40;
const SIGNIFICANT_DIGITS: u8 = 2;

/// A distribution of durations.
#[derive(Clone, PartialEq, Debug)]
pub struct Histogram(hdrhistogram::Histogram<u64>);

impl Default for Histogram {
    fn default() -> Histogram {
        Histogram(
            hdrhistogram::Histogram::new_with_max(MOST_NS, SIGNIFICANT_DIGITS).expect("the bounds are valid"),
        )
    }
}

impl Histogram {
    /// Counts `times` requests that took `ns` nanoseconds each.
    pub fn record(&mut self, ns: u64, times: u64) {
        self.0.saturating_record_n(ns, times);
    }

    /// Adds the counts of another histogram.
    pub fn absorb(&mut self, other: &Histogram) {
        self.0 += &other.0;
    }

    /// Number of requests.
    pub fn total(&self) -> u64 {
        self.0.len()
    }

    /// The duration that `percent` % of the requests did not exceed; zero when there were none.
    pub fn percentile(&self, percent: f64) -> Duration {
        Duration::from_nanos(self.0.value_at_percentile(percent))
    }

    /// The longest duration.
    pub fn longest(&self) -> Duration {
        Duration::from_nanos(self.0.max())
    }
}
