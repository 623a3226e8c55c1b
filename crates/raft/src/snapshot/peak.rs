//! The largest size of a state since its newest snapshot.
//!
//! A replica that loads the snapshot and replays the log passes through that size. If the state has shrunk since, other
//! groups may have taken the memory, so the snapshot is *oversized* and has to be replaced.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

/// Results of [`Machine::snapshot_bytes`](crate::Machine::snapshot_bytes).
#[derive(Debug, Default)]
pub(crate) struct PeakSize {
    current: AtomicU64,
    /// The peak from the newest snapshot to the last attempt to build one.
    before_build: AtomicU64,
    /// The peak since that attempt began.
    since_build: AtomicU64,
}

impl PeakSize {
    /// Records the size after an entry.
    pub(crate) fn record(&self, bytes: u64) {
        self.current.store(bytes, Relaxed);
        if bytes > self.since_build.load(Relaxed) {
            self.since_build.store(bytes, Relaxed);
        }
    }

    /// Records the size of a snapshot that was loaded.
    pub(crate) fn reset(&self, bytes: u64) {
        self.current.store(bytes, Relaxed);
        self.since_build.store(bytes, Relaxed);
        self.finish_build();
    }

    /// Must be called between two entries.
    pub(super) fn begin_build(&self) {
        self.before_build.fetch_max(self.since_build.load(Relaxed), Relaxed);
        self.since_build.store(self.current.load(Relaxed), Relaxed);
    }

    pub(super) fn finish_build(&self) {
        self.before_build.store(0, Relaxed);
    }

    /// Whether the peak exceeds the current size by a tenth, and by `least_bytes`.
    pub(super) fn has_shrunk(&self, least_bytes: u64) -> bool {
        let peak = self.before_build.load(Relaxed).max(self.since_build.load(Relaxed));
        let current = self.current.load(Relaxed);
        peak.saturating_sub(current) > least_bytes.max(current / 10)
    }
}
