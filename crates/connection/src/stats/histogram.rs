//! Distribution of the times that a command takes, counted without a lock.
//!
//! It covers times from a nanosecond to half a minute, the longest time-out, exact to about one in two hundred. The width of the
//! buckets doubles every `STEPS` buckets, so that shifting finds a bucket. All buckets together take 15 KiB,
//! allocated when the first time is recorded.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

/// Number of buckets of the same width.
const STEPS: usize = 128;
/// Longer times count as this one.
pub(super) const MOST_NS: u64 = 32_000_000_000;
/// Below this, every nanosecond has a bucket of its own.
const EXACT_NS: u64 = 2 * STEPS as u64;
/// Number of buckets: enough for the bucket of [`MOST_NS`].
const BUCKETS: usize = index_of(MOST_NS) + 1;

/// A distribution of times.
#[derive(Debug, Default)]
pub(crate) struct Histogram(OnceLock<Box<[AtomicU32]>>);

/// A copy of a distribution.
#[derive(Clone, Debug, Default)]
pub struct Distribution {
    /// Buckets that are not empty, in ascending order: the longest time in the bucket, in nanoseconds, and the number of calls.
    buckets: Vec<(u64, u64)>,
    /// Number of calls in all buckets.
    total: u64,
}

const fn index_of(ns: u64) -> usize {
    if ns < EXACT_NS {
        return ns as usize;
    }
    // Number of low bits that do not matter for the bucket.
    let shift = (64 - ns.leading_zeros() - EXACT_NS.trailing_zeros()) as usize;
    shift * STEPS + (ns >> shift) as usize
}

/// The longest time of a bucket, in nanoseconds.
const fn highest_of(index: usize) -> u64 {
    if index < 2 * STEPS {
        return index as u64;
    }
    let shift = index / STEPS - 1;
    let step = (index - shift * STEPS) as u64;
    ((step + 1) << shift) - 1
}

/// A time in nanoseconds, rounded down to five significant bits. That leaves about 500 different values.
pub(super) fn rounded_ns(time: Duration) -> u64 {
    let ns = u64::try_from(time.as_nanos()).unwrap_or(u64::MAX).min(MOST_NS);
    let shift = (u64::BITS - ns.leading_zeros()).saturating_sub(5);
    (ns >> shift) << shift
}

impl Histogram {
    /// Counts `times` calls that took `took` each.
    pub(crate) fn record(&self, took: Duration, times: u64) {
        let ns = u64::try_from(took.as_nanos()).unwrap_or(u64::MAX).min(MOST_NS);
        let buckets = self.0.get_or_init(|| (0..BUCKETS).map(|_| AtomicU32::new(0)).collect());
        buckets[index_of(ns)].fetch_add(u32::try_from(times).unwrap_or(u32::MAX), Ordering::Relaxed);
    }

    /// Sets all buckets to zero.
    pub(crate) fn reset(&self) {
        for bucket in self.0.get().into_iter().flatten() {
            bucket.store(0, Ordering::Relaxed);
        }
    }

    /// A copy of the current distribution.
    pub(crate) fn distribution(&self) -> Distribution {
        let all = self.0.get().into_iter().flatten();
        let counts = all.map(|bucket| u64::from(bucket.load(Ordering::Relaxed))).enumerate();
        let buckets: Vec<_> =
            counts.filter(|(_, count)| *count > 0).map(|(n, count)| (highest_of(n), count)).collect();
        Distribution { total: buckets.iter().map(|(_, count)| count).sum(), buckets }
    }
}

impl Distribution {
    /// Number of calls.
    pub fn total(&self) -> u64 {
        self.total
    }

    /// The time in nanoseconds that `percent` of the calls did not exceed.
    pub fn percentile_ns(&self, percent: f64) -> u64 {
        let wanted = (percent / 100.0 * self.total as f64 + 0.5).max(1.0) as u64;
        let mut seen = 0;
        for &(highest, count) in &self.buckets {
            seen += count;
            if seen >= wanted {
                return highest;
            }
        }
        self.buckets.last().map_or(0, |&(highest, _)| highest)
    }

    /// The approximate sum of all times, in nanoseconds.
    pub fn sum_ns(&self) -> u64 {
        self.buckets
            .iter()
            .map(|(highest, count)| highest.saturating_mul(*count))
            .fold(0, u64::saturating_add)
    }

    /// For each of these bounds (ascending, in nanoseconds): the number of calls that took no longer.
    pub fn cumulative(&self, bounds_ns: impl IntoIterator<Item = u64>) -> Vec<u64> {
        let mut buckets = self.buckets.iter().peekable();
        let mut seen = 0;
        let counts = bounds_ns.into_iter().map(|bound| {
            while let Some((_, count)) = buckets.next_if(|(highest, _)| *highest <= bound) {
                seen += count;
            }
            seen
        });
        counts.collect()
    }

    /// LATENCY HISTOGRAM: times in microseconds, each about twice the one before, with the number of calls that took no
    /// longer. A time is left out if it adds no calls.
    pub fn doubling_us(&self) -> Vec<(u64, u64)> {
        let bounds: Vec<u64> =
            (10..35).map(|power| highest_of(index_of(1 << power))).chain([(1 << 35) - 1]).collect();
        let counts = self.cumulative(bounds.iter().copied());
        let mut before = 0;
        let added = |&(_, count): &(u64, u64)| count > std::mem::replace(&mut before, count);
        bounds.into_iter().map(|ns| ns / 1000).zip(counts).filter(added).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_time_is_in_its_bucket_and_buckets_are_narrow() {
        let mut ns = 0_u64;
        while ns <= MOST_NS {
            let index = index_of(ns);
            let (low, high) = (if index == 0 { 0 } else { highest_of(index - 1) + 1 }, highest_of(index));
            assert!((low..=high).contains(&ns), "{ns} is not in {low}..={high}");
            assert!((high - low) as f64 <= ns as f64 / STEPS as f64, "{low}..={high} is too wide");
            ns += 1 + ns / 97;
        }
        assert_eq!(index_of(MOST_NS), BUCKETS - 1);
    }

    #[test]
    fn percentiles_and_doubling_buckets() {
        let histogram = Histogram::default();
        assert_eq!(histogram.distribution().total(), 0);
        assert_eq!(histogram.distribution().percentile_ns(99.0), 0);
        for us in 1..=1000 {
            histogram.record(Duration::from_micros(us), 1);
        }
        histogram.record(Duration::from_secs(100), 1);
        let distribution = histogram.distribution();
        assert_eq!(distribution.total(), 1001);
        let close = |ns: u64, us: u64| ns.abs_diff(us * 1000) <= us * 1000 / 100;
        assert!(close(distribution.percentile_ns(50.0), 500), "{}", distribution.percentile_ns(50.0));
        assert!(close(distribution.percentile_ns(99.0), 991), "{}", distribution.percentile_ns(99.0));
        assert!(distribution.percentile_ns(100.0) >= 32_000_000_000);
        assert_eq!(
            distribution.cumulative([500_000, 2_000_000, 1_100_000_000, 33_000_000_000]),
            [499, 1000, 1000, 1001]
        );
        let shown: Vec<u64> = distribution.doubling_us().into_iter().map(|(us, _)| us).collect();
        assert_eq!(shown, [1, 2, 4, 8, 16, 33, 66, 132, 264, 528, 1056, 34359738]);
        histogram.reset();
        assert_eq!(histogram.distribution().total(), 0);
    }
}
