//! How much may still be written to the disk, depending on the purpose.
//!
//! Entries are written into allocated blocks: the rest of the active segment and the [`Reserve`]. Free space of the
//! file system counts as well, except for what the next snapshot needs. Each purpose may use this space down to a
//! different level. Writes that may grow the data are refused first: as soon as the reserve cannot be refilled, or the
//! next snapshot would find no room.

use std::{
    io,
    sync::atomic::{AtomicBool, AtomicU64, Ordering},
};

use super::{group::WalState, reserve::Reserve};
use crate::env::disk::disk_full;

/// The purpose of an entry that is about to be proposed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Purpose {
    /// The entry may grow the data.
    Growth,
    /// The entry frees space or changes little: deletions, expiry, flushes.
    Upkeep,
}

/// After an entry of each purpose, one part in this many of the reserve must be left.
const GROWTH_LEAVES: u64 = 2;
const UPKEEP_LEAVES: u64 = 4;
/// The same for entries from a leader. A follower may use more, because it has to take the entries that its leader
/// accepted.
const FOLLOWERS_LEAVE: u64 = 8;

/// Space on the disk, as of the last check.
pub(super) struct Space {
    /// Spare files.
    pub(super) reserve: Reserve,
    /// Bytes left in the active segment.
    pub(super) active_bytes: AtomicU64,
    /// Free bytes of the file system.
    free_bytes: AtomicU64,
    /// Free bytes that the next snapshot needs.
    snapshot_bytes: AtomicU64,
    /// The disk is full: the data may not grow.
    full: AtomicBool,
}

impl Space {
    pub(super) fn new(reserve: Reserve) -> Space {
        Space {
            reserve,
            active_bytes: AtomicU64::new(0),
            free_bytes: AtomicU64::new(0),
            snapshot_bytes: AtomicU64::new(0),
            full: AtomicBool::new(false),
        }
    }

    pub(super) fn is_disk_full(&self) -> bool {
        self.full.load(Ordering::Relaxed)
    }

    pub(super) fn free_bytes(&self) -> u64 {
        self.free_bytes.load(Ordering::Relaxed)
    }

    /// Whether the disk may be full soon: the next two segments and the next snapshot do not fit.
    pub(super) fn is_nearly_full(&self, segment_bytes: u64) -> bool {
        let snapshot = self.snapshot_bytes.load(Ordering::Relaxed);
        self.reserve.full_bytes() > 0 && self.free_bytes() < snapshot.saturating_add(2 * segment_bytes)
    }

    pub(super) fn set_snapshot_bytes(&self, bytes: u64) {
        self.snapshot_bytes.store(bytes, Ordering::Relaxed);
    }
}

impl WalState {
    /// Refills the reserve and asks the file system for its free space.
    pub(super) fn look_at_space(&self) {
        let space = &self.space;
        if space.reserve.full_bytes() == 0 {
            return;
        }
        let looked = space.reserve.refill().and_then(|filled| {
            let free = self.disk.available_bytes(&self.dir)?;
            space.free_bytes.store(free, Ordering::Relaxed);
            Ok((filled, free))
        });
        let was_short = space.is_disk_full();
        let snapshot = space.snapshot_bytes.load(Ordering::Relaxed);
        // This state ends only with more free space than it began with, so that the next segment does not bring it
        // back.
        let margin = if was_short { self.config.segment_bytes } else { self.config.segment_bytes / 2 };
        let wanted = snapshot.saturating_add(margin);
        let looked = looked.and_then(|(filled, free)| {
            space.reserve.fit(free.saturating_sub(snapshot)).map(|()| (filled, free))
        });
        let full = match &looked {
            Ok((filled, free)) => !filled || *free < wanted,
            Err(_) => true,
        };
        space.full.store(full, Ordering::Relaxed);
        let (dir, reserve) = (self.dir.display(), space.reserve.held_bytes());
        match looked {
            Err(error) if !was_short => {
                tracing::warn!(
                    %error, %dir,
                    "cannot determine free disk space; rejecting writes that add data"
                );
            }
            Ok((_, free)) if full && !was_short => {
                tracing::warn!(
                    %dir, free, reserve, snapshot,
                    "the disk is full; rejecting writes that add data"
                );
            }
            Ok((_, free)) if was_short && !full => {
                tracing::info!(%dir, free, reserve, "disk space is available again");
            }
            _ => {}
        }
    }

    /// Sets the approximate size of the next snapshot. If there is no room for it, the disk is full from now on, not only after the next look at
    /// it: a server that has just started must not let the data grow before that.
    pub(super) fn expect_snapshot(&self, bytes: u64) {
        let space = &self.space;
        space.set_snapshot_bytes(bytes);
        let free = space.free_bytes();
        let lacks_room = free < bytes.saturating_add(self.config.segment_bytes / 2);
        if space.reserve.full_bytes() > 0 && lacks_room && !space.full.swap(true, Ordering::Relaxed) {
            tracing::warn!(
                dir = %self.dir.display(), free, snapshot = bytes,
                "the disk is full; rejecting writes that add data"
            );
        }
    }

    /// See [`Wal::admit`](super::Wal::admit).
    pub(super) fn admit(&self, purpose: Purpose, bytes: u64) -> io::Result<()> {
        if self.has_failed() {
            return Err(self.ended());
        }
        let all = self.space.reserve.full_bytes();
        let fits = match purpose {
            _ if all == 0 => true,
            Purpose::Growth => !self.space.is_disk_full() && self.has_room(bytes, all / GROWTH_LEAVES),
            Purpose::Upkeep => self.has_room(bytes, all / UPKEEP_LEAVES),
        };
        if fits {
            return Ok(());
        }
        let held = self.space.reserve.held_bytes();
        Err(disk_full(format!(
            "not enough disk space for {bytes} bytes in {}: {held} in reserve",
            self.dir.display()
        )))
    }

    /// Whether this server has room for this many bytes of entries that its leader accepted.
    pub(super) fn can_follow(&self, bytes: u64) -> bool {
        let all = self.space.reserve.full_bytes();
        all == 0 || self.has_room(bytes, all / FOLLOWERS_LEAVE)
    }

    fn has_room(&self, bytes: u64, left_bytes: u64) -> bool {
        let space = &self.space;
        // A frame that does not fit leaves the end of a segment unused.
        let unused = (self.config.batch_bytes as u64).min(self.config.segment_bytes / 4);
        let active = space.active_bytes.load(Ordering::Relaxed);
        let free = space.free_bytes().saturating_sub(space.snapshot_bytes.load(Ordering::Relaxed));
        let taken = left_bytes + unused + self.queue.bytes() as u64;
        let missing = taken.saturating_add(bytes).saturating_sub(active.saturating_add(free));
        // The reserve is checked last, because its lock is held while files are renamed or removed.
        missing == 0 || space.reserve.held_bytes() >= missing
    }
}
