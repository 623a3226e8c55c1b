//! Counters for metrics.

use std::sync::atomic::{AtomicU64, Ordering};

/// Counters that the routers of a process share.
#[derive(Debug, Default)]
pub struct LinkStats {
    /// The links that are connected now.
    pub links: AtomicU64,
    /// The sessions that were opened.
    pub sessions_opened: AtomicU64,
    /// The batches that were sent over links.
    pub batches: AtomicU64,
    /// The batches that were queued again, because they only read or did not run.
    pub resent: AtomicU64,
    /// The batches that were sent behind an unanswered one of their connection.
    pub chained: AtomicU64,
    /// The batches of reads that were confirmed by followers while they were at the leader.
    pub witnessed: AtomicU64,
    /// The write batches whose replies arrived after their session had ended.
    pub recovered: AtomicU64,
    /// The batches whose outcome stayed unknown.
    pub unknown: AtomicU64,
    /// The batches that found no leader within the hold time.
    pub unavailable: AtomicU64,
    /// The links that were closed because the leader stopped answering.
    pub silences: AtomicU64,
}

pub(crate) fn increment(counter: &AtomicU64) {
    counter.fetch_add(1, Ordering::Relaxed);
}
