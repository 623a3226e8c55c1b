//! The write-ahead log: one per server, shared by all its Raft groups.
//!
//! A [`Wal`] owns a directory of segment files and one writer thread. A [`GroupLog`] is a group's cheap handle to it. A
//! call changes the group's state in memory at once, so that reads see the change, and queues a request. Its callback
//! acknowledges the request once it is as durable as [`SyncMode`] asks. The writer takes the queued requests of all
//! groups, with the same share of bytes for each group, and writes them as one frame. It syncs once if any of them
//! needs a sync, then runs the callbacks in order. `docs/internals/formats.md` describes the format and the rules of
//! recovery.
//!
//! Contract:
//! - an acknowledged change survives a crash as far as its [`SyncMode`] promises;
//! - after a crash, each group's log holds a prefix of the changes that were called, in the order of the calls;
//! - any error of a write or a sync is final for the whole log, because the state of the disk is unknown after it:
//!   every callback and every later call fails ([`Wal::failure`]);
//! - callbacks run on the thread that writes, so they must not block. They must not call [`GroupLog::append`] either:
//!   it may wait for room in the queue, which only the writer makes.
//!
//! Out of scope: the meaning of payloads, votes and committed positions, which are opaque bytes; a lock on the
//! directory, which the owner of the data directory holds; snapshots (see [`GroupLog::pinned_bytes`] for when to take
//! one).

mod buffer;
mod frame;
mod group;
mod handle;
mod head;
mod lazy;
mod names;
mod queue;
mod recovery;
mod reserve;
mod segments;
mod space;
mod sync_times;
mod writer;

use std::{any::Any, fmt, io, path::PathBuf, sync::Arc, time::Duration};

use bytes::Bytes;

pub use group::GroupLog;
pub(crate) use handle::SpaceHandle;
pub use handle::Wal;
pub(crate) use recovery::OfflineLog;
pub use recovery::{Recovery, Repair};
pub(crate) use reserve::Reserve;
pub use reserve::{move_spares, remove_spare};
pub use space::Purpose;
pub(crate) use sync_times::{SYNC_BOUNDS_S, SyncTimes};

/// Id of a Raft group, unique for the lifetime of the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct GroupId(pub u64);

impl fmt::Display for GroupId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// Data that the proposer gets back when its record is applied in the same process, such as the parsed batch. The
/// record stays in memory as long as the proposer holds a clone of it.
pub type Local = Arc<dyn Any + Send + Sync>;

/// Callback for a request that is as durable as asked, or has failed. Runs on the writer thread, or on the caller's
/// thread if that one wrote the request itself or was refused. It must not block.
pub type Done = Box<dyn FnOnce(io::Result<()>) + Send>;

/// Starts a request of the log and waits for its callback.
pub(crate) async fn finish(start: impl FnOnce(Done)) -> io::Result<()> {
    let (sender, receiver) = tokio::sync::oneshot::channel();
    start(Box::new(move |result| {
        // The receiver may be gone, together with the group.
        let _ = sender.send(result);
    }));
    receiver.await.unwrap_or_else(|_| Err(io::Error::other("the log was closed")))
}

/// One log entry. Clones are reference counts.
#[derive(Clone)]
pub struct Record {
    /// Place in the group's log.
    pub index: u64,
    /// Term of the leader that proposed it.
    pub term: u64,
    /// Distinguishes that leader from other leaders of the same term, if there are any.
    pub leader: u64,
    /// Opaque content.
    pub payload: Bytes,
    /// Never on disk. Present only while the record is read from memory.
    pub local: Option<Local>,
}

impl Record {
    /// Position of the record.
    pub fn position(&self) -> Position {
        Position { index: self.index, term: self.term, leader: self.leader }
    }
}

impl fmt::Debug for Record {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}@{}.{} {} bytes", self.index, self.term, self.leader, self.payload.len())
    }
}

/// A place in a group's log with the term and leader of the entry there.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Position {
    /// Place in the group's log.
    pub index: u64,
    /// Term of the entry.
    pub term: u64,
    /// Distinguishes the leader that wrote the entry from other leaders of the same term, if there are any.
    pub leader: u64,
}

/// State of a group's log without the entries.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct GroupState {
    /// All entries up to this one were purged.
    pub purged: Option<Position>,
    /// The last entry, or the purge point if no entry follows it.
    pub last: Option<Position>,
    /// The last vote saved.
    pub vote: Option<Bytes>,
    /// The last committed position saved; after a restart it may be an older one.
    pub committed: Option<Bytes>,
}

/// When appends, truncations and purges of a group are acknowledged. Votes are always synced.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum SyncMode {
    /// After `fdatasync`: survives loss of power.
    #[default]
    Before,
    /// After `write`, with an `fdatasync` within [`WalConfig::lazy_sync_interval`]: survives the death of the process.
    Lazy,
    /// After `write`. Synced only together with a request that needs a sync, or in the background after some megabytes.
    Never,
}

/// Settings of a [`Wal`].
#[derive(Clone, Debug)]
pub struct WalConfig {
    /// Size of a segment file in bytes. A frame larger than this gets a segment of its own. Default 64 MiB, least 4 KiB, most 2 GiB;
    /// rounded up to a multiple of 4 KiB.
    pub segment_bytes: u64,
    /// Memory for the last entries of all groups, in bytes, so that followers get them without reads from disk. Each
    /// group has an equal share, or up to four of them to reach 1 MiB. A group exceeds its share for
    /// entries that a proposer waits for (see [`Local`]) and, up to eight shares, for entries that a follower lacks.
    /// Default 8 MiB.
    pub tail_bytes: usize,
    /// Limit for the bytes of appends that are queued or being written, all groups together. At the limit,
    /// [`GroupLog::append`] waits. One append is always accepted, whatever its size. Default 64 MiB.
    pub queue_bytes: usize,
    /// The writer thread closes a frame at about this many bytes. Default 4 MiB.
    pub batch_bytes: usize,
    /// Bytes of spare segments, allocated at the first start, for writes that must go on when the file system is full;
    /// rounded up to whole segments. Default 256 MiB. With 0 there is no reserve, and [`Wal::admit`] refuses nothing.
    pub reserve_bytes: u64,
    /// Longest time from a `write` in [`SyncMode::Lazy`] to its `fdatasync`, and from saving a committed position to
    /// writing it. Default 1 s.
    pub lazy_sync_interval: Duration,
    /// Number of dropped segments kept for recycling, if that is more than the reserve. Default 2.
    pub spare_segments: usize,
    /// The owner knows that this log was opened before. Then a directory without a log is an error
    /// ([`WalError::Gone`]), not a new log. A log is on disk as soon as it was opened, so the owner can record its
    /// existence from then on. Default false.
    pub exists: bool,
}

impl Default for WalConfig {
    fn default() -> WalConfig {
        WalConfig {
            segment_bytes: 64 << 20,
            tail_bytes: 8 << 20,
            queue_bytes: 64 << 20,
            batch_bytes: 4 << 20,
            reserve_bytes: 256 << 20,
            lazy_sync_interval: Duration::from_secs(1),
            spare_segments: 2,
            exists: false,
        }
    }
}

/// Why a log could not be opened.
#[derive(Debug, thiserror::Error)]
pub enum WalError {
    /// The file system failed.
    #[error("{}: {source}", path.display())]
    Io {
        /// File or directory.
        path: PathBuf,
        /// Error of the file system.
        #[source]
        source: io::Error,
    },
    /// Data on disk is damaged. Nothing was changed.
    #[error("{} is corrupt at offset {offset}: {reason}; refusing to start with a log that lost acknowledged \
         data", file.display())]
    Corrupt {
        /// Segment file.
        file: PathBuf,
        /// Byte offset of the damaged frame or record.
        offset: u64,
        /// Description of the damage.
        reason: String,
    },
    /// The log existed before and is missing now. A new log must not replace it, because votes and entries are lost.
    #[error("the log in {} is missing: {reason}", dir.display())]
    Gone {
        /// Folder of the log.
        dir: PathBuf,
        /// Why the log must have existed.
        reason: String,
    },
    /// A segment of the log is missing.
    #[error("{} is missing from the log; refusing to start", file.display())]
    Missing {
        /// Segment file.
        file: PathBuf,
    },
    /// A group's entries have a hole.
    #[error("group {group}: the entry at index {index} is missing from the log; refusing to start")]
    Hole {
        /// The group.
        group: GroupId,
        /// First missing index.
        index: u64,
    },
    /// The settings make no sense.
    #[error("WAL settings: {0}")]
    Config(String),
}

impl WalError {
    /// Whether the log lacks data that it had. Then no later start can succeed either, and the votes and
    /// acknowledgements of this server are unknown. Otherwise the file system or the settings are the cause.
    pub fn is_loss(&self) -> bool {
        match self {
            WalError::Io { .. } | WalError::Config(_) => false,
            WalError::Corrupt { .. }
            | WalError::Gone { .. }
            | WalError::Missing { .. }
            | WalError::Hole { .. } => true,
        }
    }
}

/// Statistics since the log was opened.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct WalStats {
    /// Frames written.
    pub frames: u64,
    /// Bytes of these frames, with headers, without padding.
    pub bytes: u64,
    /// Entries written.
    pub entries: u64,
    /// `fdatasync` calls.
    pub syncs: u64,
    /// Total time of these calls, microseconds.
    pub sync_us: u64,
    /// The longest one, microseconds.
    pub sync_max_us: u64,
    /// Number of syncs by duration; see [`crate::host::metrics::wal`].
    pub sync_times: [u64; 19],
    /// Number of the last frame written.
    pub written_frame: u64,
    /// Number of the last frame known to be on disk.
    pub synced_frame: u64,
    /// Total time of writes, microseconds.
    pub write_us: u64,
    /// Bytes of appends that are queued or being written.
    pub queued_bytes: u64,
    /// Segment files of the log.
    pub segments: u64,
    /// Bytes of the reserve that are allocated now.
    pub reserve_bytes: u64,
    /// Free bytes of the file system at the last check; 0 without a reserve.
    pub free_bytes: u64,
    /// The disk is full: [`Purpose::Growth`] is refused.
    pub disk_full: bool,
    /// Segments dropped.
    pub dropped_segments: u64,
    /// Live entries written again so that a segment could be dropped.
    pub copied_entries: u64,
}
