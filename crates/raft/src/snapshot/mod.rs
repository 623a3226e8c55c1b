//! Snapshots of groups: files with the state of a replica at one position of its log. With a snapshot, the log before it can be
//! purged, and a replica that is too far behind can catch up.
//!
//! ```text
//! driver ─ Applier ─ Machine::snapshot ─ Image ─▶ store: build.tmp ─▶ snapshot-….kvs ─▶ the log is purged
//!                          ┌────────────────────────────────────────┘
//! leader:   outgoing ─ offer, chunks, finish ─▶ Link ─▶ incoming: ….part ─▶ Applier ─ Machine::restore   :follower
//! ```
//!
//! Contract:
//! - a snapshot counts when the machine has read it back and it is durable under its final name, and the log is purged only after that;
//! - a snapshot is checked to its last byte before it replaces the machine's state. Damage is an error that names file and
//!   offset; a snapshot that was damaged on its way between servers is sent again;
//! - reading and writing hold one block in memory (in a simulation the whole content), and no lock that entries need;
//! - the disk holds one finished snapshot, one that is being built or received, and a log. The log's limit is half of the snapshot or
//!   [`SnapshotConfig::log_bytes`], whichever is more. It may exceed that by a half while the next snapshot is written, and
//!   up to twice [`SnapshotConfig::pinned_bytes`] while a follower catches up, or [`SnapshotConfig::archive_bytes`] for an archive;
//! - a failed build costs only the attempt. A replica whose snapshot cannot be installed, or is missing at the start, stops.
//!
//! The machine defines the content. Snapshots are not compressed, and followers do not send any.

mod archive_hold;
mod driver;
mod format;
mod incoming;
mod outgoing;
mod pace;
mod peak;
mod start;
mod store;

use std::{io, path::PathBuf, thread, time::Duration};

use tokio::sync::oneshot;

use crate::env::disk::DiskFile;

pub(crate) use driver::{Managed, Snapshots};
pub use driver::{SnapshotError, SnapshotStats};
pub(crate) use format::Header;
pub(crate) use format::ReadError as SnapshotReadError;
pub(crate) use incoming::Receiver;
pub(crate) use outgoing::{SendError, SnapshotSender};
pub(crate) use start::start;
pub(crate) use store::{SnapshotFile, SnapshotStore};

/// When snapshots are taken, and how much of the log before them is kept.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SnapshotConfig {
    /// Directory with a subdirectory for each group. Default `snapshots`.
    pub dir: PathBuf,
    /// A group takes another snapshot after this many bytes of log, or after half of the last snapshot's size if that is more.
    /// Default 64 MiB.
    pub log_bytes: u64,
    /// A group also takes one when applying its log has taken this long, or as long as a start takes to read the last snapshot if that
    /// is more. Default 5 s.
    pub log_work: Duration,
    /// When all groups together have applied this many entries since their snapshots, the one with the most takes another. The log's
    /// index has 24 bytes in memory for each entry. Default: no limit.
    pub log_entries: u64,
    /// A group also takes a snapshot when its state has shrunk by this many bytes and by a tenth.
    pub shrink_bytes: u64,
    /// Most entries before a snapshot that are kept for followers that lag a little. Default 16384.
    pub keep_entries: u64,
    /// Most bytes of these entries. Default 8 MiB.
    pub keep_bytes: u64,
    /// A group also takes a snapshot when it holds more of the shared log than this, because its entries lie far apart; or more
    /// than half of the size of all snapshots, if that is more. Default 512 MiB.
    pub pinned_bytes: u64,
    /// Most bytes of the shared log that are [kept for an archive](crate::Group::keep_log_from). All groups together keep at most
    /// [`log_entries`](Self::log_entries) entries for it, and none on a disk that is nearly full. Default 0.
    pub archive_bytes: u64,
    /// Bytes of content in a block. Default 64 KiB.
    pub block_bytes: usize,
    /// Most bytes of a snapshot that are written in a second, so that other work can use the disk; 0 for no limit. Default 64
    /// MiB. A snapshot that nobody waits for is written more slowly.
    pub bytes_per_second: u64,
    /// Time between two checks of the groups. Default 500 ms.
    pub interval: Duration,
}

impl SnapshotConfig {
    /// Bytes of log behind a snapshot of this size after which the next one is due.
    fn log_max(&self, snapshot_bytes: u64) -> u64 {
        self.log_bytes.max(snapshot_bytes / 2)
    }
}

impl Default for SnapshotConfig {
    fn default() -> SnapshotConfig {
        SnapshotConfig {
            dir: PathBuf::from("snapshots"),
            log_bytes: 64 << 20,
            log_work: Duration::from_secs(5),
            log_entries: u64::MAX,
            shrink_bytes: u64::MAX,
            keep_entries: 16 << 10,
            keep_bytes: 8 << 20,
            pinned_bytes: 512 << 20,
            archive_bytes: 0,
            block_bytes: 64 << 10,
            bytes_per_second: 64 << 20,
            interval: Duration::from_millis(500),
        }
    }
}

/// Largest piece of a snapshot in one message.
pub(crate) const CHUNK_BYTES: usize = 256 << 10;
/// Most chunks of a transfer that wait for their replies.
const CHUNKS_IN_FLIGHT: usize = 16;
/// Largest piece that is accepted.
const CHUNK_BYTES_MAX: usize = 512 << 10;
/// Bytes after which the system is told to write them, so that few wait for a sync: one of the log would have to wait for them, too.
const WRITE_BACK_BYTES: u64 = 256 << 10;
/// Bytes that are written between two syncs, so that the last sync is short.
const SYNC_BYTES: u64 = 16 << 20;
/// Niceness of the threads that write snapshots. Clients wait for the others.
const NICENESS: i32 = 10;

/// How far the writes to a file have been passed on to the disk.
#[derive(Debug, Default)]
struct Flow {
    begun: u64,
    synced: u64,
}

impl Flow {
    /// The file has been written up to `end`.
    fn reaches(&mut self, file: &dyn DiskFile, end: u64) -> io::Result<()> {
        if end - self.synced >= SYNC_BYTES {
            file.sync_data()?;
            (self.begun, self.synced) = (end, end);
        } else if end - self.begun >= WRITE_BACK_BYTES {
            file.write_back(self.begun..end);
            self.begun = end;
        }
        Ok(())
    }
}

/// Runs work that takes seconds on a thread of low priority. It must not panic.
async fn in_background<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> io::Result<T> {
    let (done, result) = oneshot::channel();
    thread::Builder::new().name("kvorum-snapshot".to_owned()).spawn(move || {
        let _ = kvorum_platform::cpu::lower_thread_priority(NICENESS);
        let _ = done.send(work());
    })?;
    result.await.map_err(|_| io::Error::other("the snapshot thread exited unexpectedly"))
}
