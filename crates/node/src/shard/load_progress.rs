//! How much of a snapshot a replica has loaded.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

/// A smaller snapshot loads within a second, so its progress is not logged.
const LOGGED_BYTES: u64 = 64 << 20;

/// The progress of the current or the last load.
#[derive(Debug, Default)]
pub(crate) struct LoadProgress {
    total_bytes: AtomicU64,
    loaded_bytes: AtomicU64,
}

impl LoadProgress {
    pub(super) fn begin(&self, total_bytes: u64) {
        self.loaded_bytes.store(0, Relaxed);
        self.total_bytes.store(total_bytes, Relaxed);
    }

    /// Counts bytes that were read. Returns the percentage if a large snapshot has reached another tenth.
    pub(super) fn advance(&self, bytes: u64) -> Option<u8> {
        let before = self.percent();
        self.loaded_bytes.fetch_add(bytes, Relaxed);
        Some(self.percent()).filter(|now| now / 10 > before / 10 && self.total_bytes() >= LOGGED_BYTES)
    }

    /// The size of the snapshot; 0 until its checksums are verified.
    pub(crate) fn total_bytes(&self) -> u64 {
        self.total_bytes.load(Relaxed)
    }

    /// It stays below 100, because the file is a little longer than its content.
    pub(crate) fn percent(&self) -> u8 {
        (100 * self.loaded_bytes.load(Relaxed)).checked_div(self.total_bytes()).unwrap_or(0).min(99) as u8
    }
}
