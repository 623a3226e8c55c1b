//! The memory of one server beside its data. Every consumer holds a [`Reservation`] for what it has allocated.
//!
//! Frozen copies and the log have limits of their own. All other consumers share one limit, which includes the
//! memory that the data does not use yet. That limit falls as the data grows, so a consumer that holds memory for
//! long must ask again, and shrink when it is over its limit.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

/// Running commands leave this much for requests and replies, unless the pool is small.
const CLIENT_FLOOR_BYTES: u64 = 8 << 20;

/// What memory is reserved for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum MemoryUse {
    /// Old data that snapshots, backups and long reads retain.
    Copies,
    /// Requests, queued transactions, replies and messages.
    Clients,
    /// The keys that CLIENT TRACKING remembers.
    Tracking,
    /// Running and compiled scripts, and the buffers of cross-slot requests.
    Scripts,
    /// Backlogs of slot migrations.
    Migration,
    /// Log entries in memory.
    Log,
    /// The sessions of endpoints, and their cached replies.
    Sessions,
    /// Log segments on their way to the archive.
    Archive,
    /// The temporary memory of running commands.
    Scratch,
}

impl MemoryUse {
    /// Every use.
    pub const ALL: [MemoryUse; 9] = [
        MemoryUse::Copies,
        MemoryUse::Clients,
        MemoryUse::Tracking,
        MemoryUse::Scripts,
        MemoryUse::Migration,
        MemoryUse::Log,
        MemoryUse::Sessions,
        MemoryUse::Archive,
        MemoryUse::Scratch,
    ];

    /// Its name in INFO and in metrics.
    pub fn name(self) -> &'static str {
        match self {
            MemoryUse::Copies => "copies",
            MemoryUse::Clients => "clients",
            MemoryUse::Tracking => "tracking",
            MemoryUse::Scripts => "scripts",
            MemoryUse::Migration => "migration",
            MemoryUse::Log => "log",
            MemoryUse::Sessions => "sessions",
            MemoryUse::Archive => "archive",
            MemoryUse::Scratch => "scratch",
        }
    }

    fn is_shared(self) -> bool {
        !matches!(self, MemoryUse::Copies | MemoryUse::Log)
    }
}

/// The limits of a [`MemoryPool`] in bytes; `u64::MAX` for no limit.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct PoolLimits {
    /// For the data of all replicas. Copies of large values and of flushed keys may use what is left of it.
    pub data: u64,
    /// For [`MemoryUse::Copies`].
    pub copies: u64,
    /// For [`MemoryUse::Log`].
    pub log: u64,
    /// For all other uses together.
    pub shared: u64,
}

impl PoolLimits {
    /// No limits.
    pub const NONE: PoolLimits =
        PoolLimits { data: u64::MAX, copies: u64::MAX, log: u64::MAX, shared: u64::MAX };
}

/// The reservations of one server. Clones refer to the same pool. The default has no limits.
#[derive(Clone, Debug)]
pub struct MemoryPool(Arc<Counters>);

#[derive(Debug, Default)]
struct Counters {
    used: [AtomicU64; MemoryUse::ALL.len()],
    data_limit: AtomicU64,
    copies_limit: AtomicU64,
    log_limit: AtomicU64,
    shared_limit: AtomicU64,
    /// The accounted bytes of all replicas: now, and when the limits were set.
    data_bytes: AtomicU64,
    limited_data_bytes: AtomicU64,
}

impl Default for MemoryPool {
    fn default() -> MemoryPool {
        MemoryPool::new(PoolLimits::NONE)
    }
}

impl MemoryPool {
    /// An empty pool.
    pub fn new(limits: PoolLimits) -> MemoryPool {
        let pool = MemoryPool(Arc::default());
        pool.set_limits(limits);
        pool
    }

    /// Changes the limits. Existing reservations stay.
    pub fn set_limits(&self, limits: PoolLimits) {
        self.0.data_limit.store(limits.data, Relaxed);
        self.0.copies_limit.store(limits.copies, Relaxed);
        self.0.log_limit.store(limits.log, Relaxed);
        self.0.shared_limit.store(limits.shared, Relaxed);
        self.0.limited_data_bytes.store(self.data_bytes(), Relaxed);
    }

    /// The data of a replica has changed its size.
    pub fn resize_data(&self, old: u64, new: u64) {
        if old != new {
            self.0.data_bytes.fetch_add(new.wrapping_sub(old), Relaxed);
        }
    }

    /// The accounted bytes of all replicas.
    pub fn data_bytes(&self) -> u64 {
        self.0.data_bytes.load(Relaxed)
    }

    /// See [`PoolLimits::data`].
    pub fn data_limit(&self) -> u64 {
        self.0.data_limit.load(Relaxed)
    }

    /// A reservation of zero bytes.
    pub fn reservation(&self, purpose: MemoryUse) -> Reservation {
        Reservation { pool: self.clone(), purpose, bytes: 0 }
    }

    /// Bytes of all reservations for this use.
    pub fn used(&self, purpose: MemoryUse) -> u64 {
        self.counter(purpose).load(Relaxed)
    }

    /// Bytes that all reservations for this use may take now; `u64::MAX` for no limit.
    pub fn limit(&self, purpose: MemoryUse) -> u64 {
        let shared = self.0.shared_limit.load(Relaxed);
        // Tracking and migrations hold memory for long, so they must leave some for requests and replies.
        let most = match purpose {
            MemoryUse::Copies => return self.0.copies_limit.load(Relaxed),
            MemoryUse::Log => return self.0.log_limit.load(Relaxed),
            _ if shared == u64::MAX => return shared,
            MemoryUse::Clients => shared,
            MemoryUse::Scratch => shared - (shared / 8).min(CLIENT_FLOOR_BYTES),
            MemoryUse::Scripts => shared - shared / 4,
            MemoryUse::Migration => shared / 2,
            MemoryUse::Tracking | MemoryUse::Archive => shared / 4,
            MemoryUse::Sessions => shared / 8,
        };
        // Copies beyond their own limit take memory that is free for data, which the shared limit includes.
        let copies = self.limit(MemoryUse::Copies);
        let borrowed = self.used(MemoryUse::Copies).saturating_sub(copies);
        let shared = shared - borrowed.min(shared.saturating_sub(copies));
        let others = MemoryUse::ALL.into_iter().filter(|other| other.is_shared() && *other != purpose);
        let left = others.fold(shared, |left, other| left.saturating_sub(self.used(other)));
        match purpose {
            // The other uses give way to clients, but a running command cannot.
            MemoryUse::Clients => {
                let beside_commands = shared.saturating_sub(self.used(MemoryUse::Scratch)) / 4;
                left.clamp(beside_commands.max(CLIENT_FLOOR_BYTES).min(shared / 4), most)
            }
            // A command that has waited for a write starts before the limits reflect that write's result.
            MemoryUse::Scratch => {
                let growth = self.data_bytes().saturating_sub(self.0.limited_data_bytes.load(Relaxed));
                left.min(most).saturating_sub(growth)
            }
            _ => left.min(most),
        }
    }

    fn counter(&self, purpose: MemoryUse) -> &AtomicU64 {
        &self.0.used[purpose as usize]
    }
}

/// Bytes that one consumer holds. Dropping it returns them to the pool.
#[derive(Debug)]
pub struct Reservation {
    pool: MemoryPool,
    purpose: MemoryUse,
    bytes: u64,
}

impl Reservation {
    /// The reserved bytes.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Changes the size, unless it would grow beyond the limit. Shrinking always succeeds.
    #[must_use]
    pub fn try_resize(&mut self, bytes: u64) -> bool {
        if bytes <= self.bytes {
            self.set(bytes);
            return true;
        }
        let limit = self.pool.limit(self.purpose);
        let grown = |used: u64| used.checked_add(bytes - self.bytes).filter(|used| *used <= limit);
        let fits = self.pool.counter(self.purpose).try_update(Relaxed, Relaxed, grown).is_ok();
        if fits {
            self.bytes = bytes;
        }
        fits
    }

    /// Records memory that is allocated already, even beyond the limit.
    #[inline]
    pub fn set(&mut self, bytes: u64) {
        if bytes != self.bytes {
            self.pool.counter(self.purpose).fetch_add(bytes.wrapping_sub(self.bytes), Relaxed);
            self.bytes = bytes;
        }
    }

    /// Bytes by which all reservations for its use exceed their limit.
    pub fn excess(&self) -> u64 {
        self.pool.used(self.purpose).saturating_sub(self.pool.limit(self.purpose))
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.set(0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMITS: PoolLimits = PoolLimits { data: 0, copies: 100, log: 50, shared: 1000 };

    #[test]
    fn consumers_share_one_limit_and_copies_keep_their_own() {
        let pool = MemoryPool::new(LIMITS);
        let mut scripts = pool.reservation(MemoryUse::Scripts);
        let mut clients = pool.reservation(MemoryUse::Clients);
        assert!(scripts.try_resize(700));
        assert!(!clients.try_resize(301));
        assert!(clients.try_resize(300));
        assert!(!pool.reservation(MemoryUse::Tracking).try_resize(1));
        assert!(pool.reservation(MemoryUse::Copies).try_resize(100));
        drop(scripts);
        assert!(clients.try_resize(1000));
    }

    #[test]
    fn a_reservation_above_a_lowered_limit_can_only_shrink() {
        let pool = MemoryPool::new(LIMITS);
        let mut tracking = pool.reservation(MemoryUse::Tracking);
        assert!(tracking.try_resize(250));
        pool.set_limits(PoolLimits { shared: 400, ..LIMITS });
        assert_eq!(tracking.excess(), 150);
        assert!(tracking.try_resize(200));
        assert!(!tracking.try_resize(201));
        assert_eq!(pool.used(MemoryUse::Tracking), 200);
    }
}
