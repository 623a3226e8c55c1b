//! Copies of a replica's data, for backups and SYNC.
//!
//! Each copy takes a thread and may need a spill file, so a shard has few at a time.

use super::Shard;
use crate::copies::{CopyKind, CopyStream, ReplicaCopies};
use kvorum_cluster::{ShardMachine, SlotSet};
use kvorum_keyspace::CopyHost;
use std::io::{self, Write};
use std::sync::Arc;
use std::sync::mpsc::RecvTimeoutError;
use std::time::{Duration, Instant};
use tokio::sync::{OwnedSemaphorePermit, oneshot};
use tokio::task::JoinHandle;

/// Copies of one shard at a time: one for a backup, and one for an export.
pub(super) const COPIES: usize = 2;

/// A hold ends by itself after this time. The rest of 100 ms is for the scheduler.
const HOLD_TIMEOUT: Duration = Duration::from_millis(80);

/// Why there is no copy. Another attempt may succeed.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum CopyError {
    /// The replica cannot prove that it leads.
    #[error("the replica is not the leader")]
    NotLeader,
    /// The data of the follower may be older than the configured bound.
    #[error("the replica is too far behind its leader")]
    TooStale,
    /// Other copies exist.
    #[error("{COPIES} backups or exports are already reading this shard")]
    TooMany,
    /// The hold has ended by itself.
    #[error("the other shards were not copied within {HOLD_TIMEOUT:?}")]
    HoldOver,
}

/// The data of a leader at one moment, for a backup.
pub(crate) struct ShardCopy {
    /// The last entry in it.
    pub(crate) index: u64,
    term: u64,
    pub(crate) slots: SlotSet,
    pub(crate) keys: u64,
    /// A snapshot without waiting clients, slot migrations and incomplete writes.
    pub(crate) content: CopyStream,
}

/// A leader that applies no entry, and so acknowledges no write, since it was copied. Dropping this releases it.
pub(crate) struct Hold {
    shard: Shard,
    copy: ShardCopy,
    release: std::sync::mpsc::Sender<()>,
    /// How long the hold lasted; `None` if it ended by itself.
    held: JoinHandle<Option<Duration>>,
}

impl Shard {
    /// Copies the data. A leader's copy has every acknowledged write; a follower's is as current as its reads.
    /// `prepare` runs under the lock, and its result writes the bytes on another thread.
    ///
    /// # Errors
    /// See [`CopyError`].
    pub async fn copy<W>(
        &self,
        prepare: impl FnOnce(&ShardMachine, Arc<dyn CopyHost>) -> W,
    ) -> Result<CopyStream, CopyError>
    where
        W: FnOnce(&mut dyn Write) -> io::Result<()> + Send + 'static,
    {
        let permit = self.copy_permit()?;
        if self.confirm_leadership().await.is_err() || !self.is_configured() {
            self.confirm_follower_data().await.map_err(|_| CopyError::TooStale)?;
        }
        let lease = self.copies().lease(CopyKind::Stream { bytes: self.0.replica.used_bytes() });
        let write = self
            .0
            .replica
            .with_loaded(|machine| prepare(machine, lease.clone()))
            .ok_or(CopyError::TooStale)?;
        Ok(CopyStream::spawn(lease, Some(permit), |sink| sink.buffered(write)))
    }

    pub(crate) fn copies(&self) -> &Arc<ReplicaCopies> {
        &self.0.replica.copies
    }

    /// Copies the data of a leader, and keeps them as they are for a moment.
    pub(crate) async fn hold(&self) -> Result<Hold, CopyError> {
        let (permit, replica) = (self.copy_permit()?, Arc::clone(&self.0.replica));
        let (release, released) = std::sync::mpsc::channel();
        let (copied, copy) = oneshot::channel();
        // Entries are applied under the same lock.
        let held = tokio::task::spawn_blocking(move || {
            replica.with(|machine| {
                let began = Instant::now();
                let _ = copied.send(ShardCopy::of(machine, &replica.copies, permit));
                let left = HOLD_TIMEOUT.saturating_sub(began.elapsed());
                (released.recv_timeout(left) != Err(RecvTimeoutError::Timeout)).then(|| began.elapsed())
            })
        });
        let copy = copy.await.map_err(|_| CopyError::NotLeader)?;
        Ok(Hold { shard: self.clone(), copy, release, held })
    }

    fn copy_permit(&self) -> Result<OwnedSemaphorePermit, CopyError> {
        Arc::clone(&self.0.copies).try_acquire_owned().map_err(|_| CopyError::TooMany)
    }
}

impl Hold {
    /// Ends the hold. Returns the copy and the time of the hold, if the copy has been the shard's state from its beginning until this call.
    pub(crate) async fn release(self) -> Result<(ShardCopy, Duration), CopyError> {
        let Hold { shard, copy, release, held } = self;
        drop(release);
        let held = held.await.ok().flatten().ok_or(CopyError::HoldOver)?;
        // A replica that still leads in the term of the copy's last entry had no successor meanwhile, and had all entries of its predecessors.
        let leads = shard.confirm_leadership().await.is_ok() && shard.is_configured();
        if leads && shard.status().term == copy.term { Ok((copy, held)) } else { Err(CopyError::NotLeader) }
    }
}

impl ShardCopy {
    fn of(machine: &ShardMachine, copies: &Arc<ReplicaCopies>, permit: OwnedSemaphorePermit) -> ShardCopy {
        let keyspace = machine.keyspace();
        let lease = copies.lease(CopyKind::Stream { bytes: keyspace.used_memory() });
        let snapshot = machine.frozen().snapshot().streamed(machine, lease.clone());
        ShardCopy {
            index: machine.applied().unwrap_or(0),
            term: machine.term(),
            slots: machine.configured().map(|is| is.slots.clone()).unwrap_or_default(),
            keys: (0..keyspace.databases()).map(|db| keyspace.len(db) as u64).sum(),
            content: CopyStream::spawn(lease, Some(permit), move |sink| {
                sink.buffered(|out| snapshot.write(out))
            }),
        }
    }
}
