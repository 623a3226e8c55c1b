//! How the keys of a slot migration count against the data limit of a server.
//!
//! Staged keys are a second copy, so they are not part of a shard's size. A server may hold a few beyond its limit,
//! which lets a full one migrate in small steps. The rest lowers the limit.

use kvorum_cluster::{MoveState, Phase};
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};

/// A replica of a source may lag by this many migrations before their slots count twice on its server.
const ARRIVALS: usize = 4;

/// The staged bytes that a server may hold beside a data limit.
pub(crate) fn allowance(limit: u64) -> u64 {
    limit / 32
}

/// The limit that is left for the shards beside so many staged bytes.
pub(crate) fn limit_beside(limit: u64, staged: u64) -> u64 {
    limit.saturating_sub(staged.saturating_sub(allowance(limit)))
}

/// The last migration that has ended for a replica.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Ended {
    pub(crate) id: u64,
    /// Whether the replica has got slots by it.
    pub(crate) has_arrived: bool,
}

impl Ended {
    pub(crate) fn of(last: &MoveState) -> Ended {
        let is_open = matches!(last.phase, Phase::Sending | Phase::Receiving { .. } | Phase::Refused(_));
        Ended { id: last.id.saturating_sub(is_open.into()), has_arrived: last.phase == Phase::Arrived }
    }
}

/// The jumps in a replica's size when slots change their owner. They must not look like growth.
#[derive(Debug, Default)]
pub(crate) struct Handovers {
    ended: AtomicU64,
    /// The ids and bytes of the last migrations that have arrived, the newest first.
    arrivals: Mutex<VecDeque<(u64, u64)>>,
    /// The bytes of all arrivals, and of those that the published size includes.
    total_bytes: AtomicU64,
    settled_bytes: AtomicU64,
}

impl Handovers {
    /// Follows an entry. `staged` is what was staged before it, and `publish` stores the size after it.
    pub(crate) fn record(&self, ended: Option<Ended>, staged: u64, publish: impl FnOnce()) {
        let Some(ended) = ended.filter(|ended| ended.id != self.ended()) else { return publish() };
        if ended.has_arrived {
            let mut arrivals = self.arrivals.lock();
            arrivals.push_front((ended.id, staged));
            arrivals.truncate(ARRIVALS);
            self.total_bytes.fetch_add(staged, SeqCst);
        }
        publish();
        self.settled_bytes.store(self.total_bytes.load(SeqCst), SeqCst);
        self.ended.store(ended.id, SeqCst);
    }

    /// The replica's size reflects the migrations up to this id.
    pub(crate) fn ended(&self) -> u64 {
        self.ended.load(SeqCst)
    }

    /// The bytes that this replica has got by a recent migration.
    pub(crate) fn arrived_by(&self, id: u64) -> u64 {
        self.arrivals.lock().iter().find(|(arrived, _)| *arrived == id).map_or(0, |(_, bytes)| *bytes)
    }

    /// Stands for the arrivals that the replica's size includes from now on.
    pub(crate) fn mark(&self) -> u64 {
        self.settled_bytes.load(SeqCst)
    }

    /// The bytes that have arrived since a [mark](Self::mark).
    pub(crate) fn arrived_since(&self, mark: u64) -> u64 {
        self.total_bytes.load(SeqCst).saturating_sub(mark)
    }
}
