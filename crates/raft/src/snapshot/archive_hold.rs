//! Keeps entries in the log until an archive has them.
//!
//! The hold gives way when the entries take too much disk space or memory, so it never stops writes.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};

use crate::wal::GroupLog;

/// The first entry of a group that its archive lacks.
pub(crate) struct ArchiveHold {
    /// `u64::MAX` without an archive.
    from: AtomicU64,
    is_suspended: AtomicBool,
}

impl ArchiveHold {
    pub(super) fn none() -> ArchiveHold {
        ArchiveHold { from: AtomicU64::new(u64::MAX), is_suspended: AtomicBool::new(false) }
    }

    pub(crate) fn keep_from(&self, index: u64) {
        self.from.store(index, Relaxed);
    }

    /// The last entry that may be purged after a snapshot up to this index.
    pub(super) fn purge_limit(&self, snapshot: u64) -> Option<u64> {
        if self.is_suspended.load(Relaxed) {
            return Some(snapshot);
        }
        self.from.load(Relaxed).checked_sub(1).min(Some(snapshot))
    }

    /// The number of entries that are in the snapshot, and that the archive needs from the log.
    pub(super) fn held_entries(&self, log: &GroupLog, snapshot: u64) -> u64 {
        (snapshot + 1).saturating_sub(self.from.load(Relaxed).max(log.range().start))
    }

    /// Suspends the hold while it exceeds `limit_bytes`. `None` allows no hold.
    pub(super) fn review(&self, log: &GroupLog, limit_bytes: Option<u64>) {
        // The newest segment is never dropped.
        let bytes = log.pinned_bytes_from(self.from.load(Relaxed)).saturating_sub(log.segment_bytes());
        self.is_suspended.store(limit_bytes.is_none_or(|limit| bytes > limit), Relaxed);
    }
}
