//! What a copy needs from the server, and what it reports to it.

use std::{
    fmt::Debug,
    sync::atomic::{AtomicU64, Ordering::Relaxed},
};

/// The server's side of a copy. Nothing that it does changes the data or a reply.
pub trait CopyHost: Debug + Send + Sync {
    /// Where the copy counts its memory.
    fn meter(&self) -> &CopyMeter;

    /// Tries to call [`Keyspace::feed_copies`](crate::Keyspace::feed_copies). It must give up after a moment if a write has the
    /// keyspace, because that write may be waiting for the caller.
    fn request_keys(&self);

    /// Called in the middle of a write, when the keyspace has `data_bytes`. Blocks while copies retain too much, and keeps calling
    /// `feed` meanwhile. That returns false when no copy of the keyspace is left to wait for.
    fn wait_for_room(&self, data_bytes: u64, feed: &dyn Fn() -> bool);
}

/// The memory that would be free without a copy. What two copies share counts for both.
#[derive(Debug, Default)]
pub struct CopyMeter {
    bytes: AtomicU64,
    bulk_bytes: AtomicU64,
}

impl CopyMeter {
    /// All retained bytes.
    pub fn bytes(&self) -> u64 {
        self.bytes.load(Relaxed)
    }

    /// The part of them that one command can retain at once: large values, and flushed or migrated slots.
    pub fn bulk_bytes(&self) -> u64 {
        self.bulk_bytes.load(Relaxed)
    }

    pub(super) fn add(&self, charge: Charge) {
        self.bytes.fetch_add(charge.bytes, Relaxed);
        self.bulk_bytes.fetch_add(charge.bulk_bytes, Relaxed);
    }

    pub(super) fn subtract(&self, charge: Charge) {
        self.bytes.fetch_sub(charge.bytes, Relaxed);
        self.bulk_bytes.fetch_sub(charge.bulk_bytes, Relaxed);
    }
}

/// An amount on a [`CopyMeter`].
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Charge {
    bytes: u64,
    bulk_bytes: u64,
}

impl Charge {
    pub(super) fn small(bytes: u64) -> Charge {
        Charge { bytes, bulk_bytes: 0 }
    }

    pub(super) fn bulk(bytes: u64) -> Charge {
        Charge { bytes, bulk_bytes: bytes }
    }

    /// For a part of a value of this size.
    pub(super) fn of_value(bytes: u64, value_bytes: u64) -> Charge {
        const BULK_BYTES: u64 = 1 << 20;
        if value_bytes < BULK_BYTES { Charge::small(bytes) } else { Charge::bulk(bytes) }
    }

    #[must_use]
    pub(super) fn plus(self, other: Charge) -> Charge {
        Charge { bytes: self.bytes + other.bytes, bulk_bytes: self.bulk_bytes + other.bulk_bytes }
    }
}
