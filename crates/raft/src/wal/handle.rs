//! The handle of the log, and how it is opened and closed.

use super::group::WalState;
use super::writer::{self, Writer};
use super::{GroupId, GroupLog, Purpose, Recovery, Reserve, WalConfig, WalError, WalStats};
use super::{frame, recovery};
use crate::env::{clock::Environment, disk::Disk};
use parking_lot::Mutex;
use std::{
    fmt, io,
    path::PathBuf,
    sync::{Arc, atomic::Ordering},
    thread::{self, JoinHandle},
    time::Duration,
};

/// The log of a server. Clones share it. Dropping the last one writes and syncs all queued requests and closes the log.
#[derive(Clone)]
pub struct Wal {
    shared: Arc<WalState>,
    closer: Arc<Closer>,
}

/// Disk space beside the log, for writing snapshots.
#[derive(Clone)]
pub(crate) struct SpaceHandle(pub(super) Arc<WalState>);

impl SpaceHandle {
    pub(crate) fn reserve(&self) -> &Reserve {
        &self.0.space.reserve
    }

    /// Whether the disk is full, so that the data may not grow.
    pub(crate) fn is_disk_full(&self) -> bool {
        self.0.space.is_disk_full()
    }

    /// Sets the approximate size of the next snapshot. Growth of the data leaves that much space free.
    pub(crate) fn set_snapshot_bytes(&self, bytes: u64) {
        self.0.expect_snapshot(bytes);
    }

    /// Bytes that a snapshot must free at least to be written only for the sake of space. `None` while the disk has enough.
    pub(crate) fn worthwhile_bytes(&self) -> Option<u64> {
        let segment_bytes = self.0.config.segment_bytes;
        if self.is_disk_full() {
            Some(segment_bytes / 16)
        } else {
            self.0.space.is_nearly_full(segment_bytes).then_some(segment_bytes / 2)
        }
    }

    /// Whether a few seconds of heavy writes could make the disk nearly full.
    pub(crate) fn is_low(&self) -> bool {
        self.0.space.is_nearly_full(4 * self.0.config.segment_bytes)
    }

    /// Approximate size of the largest snapshot that fits on the disk.
    pub(crate) fn snapshot_room(&self) -> io::Result<u64> {
        Ok(self.0.disk.available_bytes(&self.0.dir)? + self.reserve().lendable_bytes())
    }
}

/// Ends the writer thread when the last [`Wal`] is dropped.
struct Closer {
    shared: Arc<WalState>,
    thread: Mutex<Option<JoinHandle<()>>>,
}

impl Wal {
    /// Opens the log in `dir`, or creates it if there is none. Reads all segments and cuts off a torn tail. Fails if
    /// anything else is damaged.
    pub fn open(disk: Arc<dyn Disk>, dir: PathBuf, config: WalConfig) -> Result<(Wal, Recovery), WalError> {
        Wal::open_in(&Environment::real(), disk, dir, config)
    }

    /// Like [`Wal::open`], in an environment. In a simulated one the writer is a task instead of a thread.
    pub fn open_in(
        environment: &Environment,
        disk: Arc<dyn Disk>,
        dir: PathBuf,
        config: WalConfig,
    ) -> Result<(Wal, Recovery), WalError> {
        if !(4 << 10..=2 << 30).contains(&config.segment_bytes) {
            return Err(WalError::Config(format!(
                "invalid segment_bytes {}: expected 4 KiB to 2 GiB",
                config.segment_bytes
            )));
        }
        let segment_bytes = config.segment_bytes.next_multiple_of(frame::BLOCK_BYTES);
        let recovered =
            recovery::recover(environment.clone(), disk, dir, WalConfig { segment_bytes, ..config })?;
        let shared = recovered.shared;
        // Recovery has synced everything that it found.
        shared.counters.written.store(recovered.sequence, Ordering::Release);
        shared.counters.synced.store(recovered.sequence, Ordering::Relaxed);
        let dir = shared.dir.clone();
        let writer = Writer::new(shared.clone(), recovered.segments, recovered.sequence);
        let writer = writer.map_err(|source| WalError::Io { path: dir.clone(), source })?;
        let writer = Arc::new(Mutex::new(writer));
        let _first_and_last = shared.writer.set(Arc::downgrade(&writer));
        let thread = if environment.is_simulated() {
            environment.spawn(writer::run_simulated(shared.clone(), writer));
            None
        } else {
            let shared = shared.clone();
            let run = move || writer::run(&shared, &writer);
            let thread = thread::Builder::new().name("kvorum-wal".to_owned()).spawn(run);
            Some(thread.map_err(|source| WalError::Io { path: dir, source })?)
        };
        let closer = Arc::new(Closer { shared: shared.clone(), thread: Mutex::new(thread) });
        Ok((Wal { shared, closer }, recovered.report))
    }

    /// The handle of a group. A group that the log does not know yet is empty.
    pub fn group(&self, group: GroupId) -> GroupLog {
        GroupLog::new(self.shared.clone(), group)
    }

    pub(crate) fn disk(&self) -> Arc<dyn Disk> {
        self.shared.disk.clone()
    }

    pub(crate) fn space(&self) -> SpaceHandle {
        SpaceHandle(self.shared.clone())
    }

    /// The groups that have any state.
    pub fn groups(&self) -> Vec<GroupId> {
        self.shared.live_groups().into_iter().map(|group| group.id).collect()
    }

    /// The error that ended the log, if any.
    pub fn failure(&self) -> Option<String> {
        self.shared.failure()
    }

    /// Whether an error ended the log: every call fails from now on, and the server should stop.
    pub fn failed(&self) -> bool {
        self.failure().is_some()
    }

    /// Whether the disk has room for `bytes` of entries with this purpose. Ask before proposing, so that clients get a
    /// definite error. An error of kind `StorageFull` means that there is no room.
    pub fn admit(&self, purpose: Purpose, bytes: u64) -> io::Result<()> {
        self.shared.admit(purpose, bytes)
    }

    /// Whether the disk is full, so that the data may not grow. Checked every second.
    pub fn is_disk_full(&self) -> bool {
        self.shared.space.is_disk_full()
    }

    /// Duration of the longest sync since the last call. Each call resets it, so only one caller may use it.
    pub fn longest_sync(&self) -> Duration {
        Duration::from_micros(self.shared.counters.sync_recent_us.swap(0, Ordering::Relaxed))
    }

    /// Clears [`Recovery::forgot`], so that the next start does not report it again. To be called after the owner has
    /// stored the reason durably.
    pub fn clear_forgot(&self) -> io::Result<()> {
        self.shared.head.clear_forgot()
    }

    /// Statistics since the log was opened.
    pub fn stats(&self) -> WalStats {
        self.shared.stats()
    }

    /// Bytes in memory: the last entries of all groups, including queued ones, and the index of all entries.
    pub fn memory_bytes(&self) -> u64 {
        self.shared.memory_bytes() as u64
    }

    /// Writes and syncs all queued requests and ends the writer. Later calls fail. Dropping the last [`Wal`] does the
    /// same.
    pub fn close(&self) {
        self.closer.close();
    }
}

impl fmt::Debug for Wal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Wal").field("dir", &self.shared.dir).field("stats", &self.stats()).finish()
    }
}

impl Closer {
    fn close(&self) {
        self.shared.queue.close();
        let thread = self.thread.lock().take();
        // A callback may drop the last handle. Its thread is the one that writes, so it cannot wait for the writer
        // thread, which then ends by itself.
        if let Some(thread) = thread.filter(|_| !writer::is_writing())
            && thread.join().is_err()
        {
            tracing::error!("the WAL writer thread panicked");
        }
    }
}

impl Drop for Closer {
    fn drop(&mut self) {
        self.close();
    }
}
