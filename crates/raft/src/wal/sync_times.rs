//! How long syncs of the log took.

use std::{
    sync::atomic::{AtomicU64, Ordering},
    time::Duration,
};

/// Upper bounds of the buckets of sync times, seconds.
pub(crate) const SYNC_BOUNDS_S: [f64; 18] = [
    0.000_05, 0.000_1, 0.000_25, 0.000_5, 0.001, 0.002_5, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5,
    5.0, 10.0, 30.0,
];

/// Distribution of the times that syncs took.
#[derive(Debug, Default)]
pub(crate) struct SyncTimes([AtomicU64; SYNC_BOUNDS_S.len() + 1]);

impl SyncTimes {
    pub(crate) fn record(&self, took: Duration) {
        let bucket = SYNC_BOUNDS_S.partition_point(|bound| took.as_secs_f64() > *bound);
        self.0[bucket].fetch_add(1, Ordering::Relaxed);
    }

    /// The number of syncs in each bucket, from the shortest times to the longest.
    pub(crate) fn counts(&self) -> [u64; SYNC_BOUNDS_S.len() + 1] {
        std::array::from_fn(|bucket| self.0[bucket].load(Ordering::Relaxed))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sync_times_fall_into_their_buckets() {
        let times = SyncTimes::default();
        [0, 50, 51, 1_000, 50_000_000]
            .map(Duration::from_micros)
            .into_iter()
            .for_each(|took| times.record(took));
        let counts = times.counts();
        assert_eq!((counts[0], counts[1], counts[4], counts[18]), (2, 1, 1, 1));
        assert_eq!(counts.iter().sum::<u64>(), 5);
    }
}
