//! Short promises: the part of a lease on which reads rely.
//!
//! A voter waits a whole lease for a silent leader, so that a busy machine sees no election. When all connections of the leader's server
//! are closed, its process has probably died, and the voter waits only for the end of the short promises that heartbeats have asked for.
//! The hint may be false, so reads use only these promises, with the same margin and the same rules as the lease.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use tokio::sync::Notify;

use super::{LEASE_MARGIN_PERCENT, nanos};
use crate::types::Membership;

/// Promises are renewed for at least this long after a read, and for at most twice as long.
const RENEWED_FOR: Duration = Duration::from_millis(250);

/// The short promises that a leader has in its term, by replica.
#[derive(Debug, Default)]
pub(super) struct Promises(BTreeMap<u64, Promise>);

#[derive(Debug, Default)]
struct Promise {
    usable_until: Duration,
    /// The longest recent round trip of a heartbeat.
    round_trip: Duration,
}

impl Promises {
    /// How much longer than the shortest one the next promise has to be, so that its successor arrives in time.
    pub(super) fn allowance(&self, replica: u64) -> Duration {
        self.0.get(&replica).map_or(Duration::ZERO, |promise| 2 * promise.round_trip)
    }

    /// Records the answer to a heartbeat that was sent at `sent`, and asked for a promise of this `length`.
    pub(super) fn record(&mut self, replica: u64, sent: Duration, length: Duration, now: Duration) {
        let promise = self.0.entry(replica).or_default();
        promise.usable_until = promise.usable_until.max(sent + length * LEASE_MARGIN_PERCENT / 100);
        promise.round_trip = now.saturating_sub(sent).max(promise.round_trip * 3 / 4);
    }

    /// Until when reads may rely on a majority.
    pub(super) fn until(&self, me: u64, members: &Membership) -> Duration {
        let of = |voter: u64| {
            if voter == me { Some(Duration::MAX) } else { Some(self.0.get(&voter)?.usable_until) }
        };
        members.majority(of).unwrap_or_default()
    }
}

/// Whether reads arrive. Only then are promises renewed before they end.
#[derive(Debug)]
pub(super) struct Demand {
    until_ns: AtomicU64,
    heartbeats: Arc<Notify>,
}

impl Demand {
    pub(super) fn new(heartbeats: Arc<Notify>) -> Demand {
        Demand { until_ns: AtomicU64::new(0), heartbeats }
    }

    #[inline]
    pub(super) fn note_read(&self, now_ns: u64) {
        let until_ns = self.until_ns.load(Ordering::Relaxed);
        if until_ns < now_ns + nanos(RENEWED_FOR) {
            self.until_ns.store(now_ns + 2 * nanos(RENEWED_FOR), Ordering::Relaxed);
            if until_ns <= now_ns {
                self.heartbeats.notify_one();
            }
        }
    }

    pub(super) fn lasts(&self, now: Duration) -> bool {
        nanos(now) < self.until_ns.load(Ordering::Relaxed)
    }
}
