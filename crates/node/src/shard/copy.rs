//! Copies of a replica's data and log, for backups, the log archive and SYNC.
//!
//! Each copy takes a thread and may need a spill file, so a shard has few at a time.

use super::Shard;
use crate::memory::copies::{CopyKind, CopyStream, ReplicaCopies};
use kvorum_cluster::{Demotion, EpochCut, ShardMachine, SlotSet};
use kvorum_keyspace::CopyHost;
use kvorum_raft::AppliedLog;
use kvorum_raft::wal::Position;
use serde::{Deserialize, Serialize};
use std::io::{self, Write};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::OwnedSemaphorePermit;

/// Copies of one shard at a time: one for a backup, and one for an export.
pub(super) const COPIES: usize = 2;

/// A shard at the cut of a backup.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ShardCut {
    /// Its slots.
    pub slots: SlotSet,
    /// The index of its last entry.
    pub index: u64,
    /// Its keys in all databases, including expired ones that were not removed yet.
    pub keys: u64,
    /// The accounted size of its data.
    #[serde(default)]
    pub bytes: u64,
    /// How long its writes were held.
    pub held: Duration,
    /// `None` from a leader whose version has no log archive.
    #[serde(default)]
    pub replay: Option<ReplayPoint>,
    /// According to its own log.
    #[serde(default)]
    pub demotion: Demotion,
    /// Empty from a leader whose version has no cross-slot requests.
    #[serde(flatten)]
    pub epochs: EpochCut,
}

/// Identifies the last entry of a [`ShardCut`], and the state after it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ReplayPoint {
    /// The shard's Raft group.
    pub group: u64,
    /// The entry's term.
    pub term: u64,
    /// Distinguishes leaders of the same term.
    pub leader: u64,
    /// The checksum of the state.
    pub checksum: u64,
}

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
    #[error("the other shards did not pause within {0:?}")]
    HoldOver(Duration),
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
        self.confirm_data().await?;
        let lease = self.copies().lease(CopyKind::Stream { bytes: self.0.replica.used_bytes() });
        let write = self
            .0
            .replica
            .with_loaded(|machine| prepare(machine, lease.clone()))
            .ok_or(CopyError::TooStale)?;
        Ok(CopyStream::spawn(lease, Some(permit), |sink| sink.buffered(write)))
    }

    /// Checks that the replica could serve a read now, as the leader or as a follower.
    pub(super) async fn confirm_data(&self) -> Result<(), CopyError> {
        if self.confirm_leadership().await.is_err() || !self.is_configured() {
            self.confirm_follower_data().await.map_err(|_| CopyError::TooStale)?;
        }
        Ok(())
    }

    /// The term in which the replica leads, if it can prove that. It then has every acknowledged write.
    pub async fn confirmed_term(&self) -> Option<u64> {
        let term = self.term();
        self.confirm_leadership().await.ok()?;
        Some(term).filter(|term| *term == self.term() && self.is_configured())
    }

    pub(crate) fn copies(&self) -> &Arc<ReplicaCopies> {
        &self.0.replica.copies
    }

    /// Copies the data for a backup. Only a `replayable` copy has sessions, locks, waiting clients, slot migrations and incomplete writes.
    pub(crate) fn copy_for_backup(&self, replayable: bool) -> Result<CopyStream, CopyError> {
        let permit = self.copy_permit()?;
        Ok(self.0.replica.with(|machine| {
            let bytes = machine.keyspace().used_memory() + machine.staged_bytes();
            let lease = self.copies().lease(CopyKind::Stream { bytes });
            let snapshot = if replayable { machine.snapshot() } else { machine.frozen().snapshot() };
            let snapshot = snapshot.streamed(machine, lease.clone());
            CopyStream::spawn(lease, Some(permit), move |sink| sink.buffered(|out| snapshot.write(out)))
        }))
    }

    /// Describes the state for a backup or a mark. `position` is that of the last applied entry.
    pub(crate) fn describe_cut(&self, position: Position) -> ShardCut {
        self.0.replica.with(|machine| {
            let keyspace = machine.keyspace();
            ShardCut {
                epochs: EpochCut::of(self.id(), machine),
                slots: machine.configured().map(|is| is.slots.clone()).unwrap_or_default(),
                demotion: machine.configured().map(|is| Demotion::of(&is.settings)).unwrap_or_default(),
                index: position.index,
                keys: (0..keyspace.databases()).map(|db| keyspace.len(db) as u64).sum(),
                bytes: keyspace.used_memory(),
                held: Duration::ZERO,
                replay: Some(ReplayPoint {
                    group: self.group_id(),
                    term: position.term,
                    leader: position.leader,
                    checksum: machine.checksum(),
                }),
            }
        })
    }

    /// The replica's Raft group.
    pub fn group_id(&self) -> u64 {
        self.0.group.id().0
    }

    /// See [`Group::applied_log`](kvorum_raft::Group::applied_log).
    pub fn applied_log(&self) -> Option<AppliedLog> {
        self.0.group.applied_log()
    }

    /// See [`Group::keep_log_from`](kvorum_raft::Group::keep_log_from).
    pub fn keep_log_from(&self, index: u64) {
        self.0.group.keep_log_from(index);
    }

    fn copy_permit(&self) -> Result<OwnedSemaphorePermit, CopyError> {
        Arc::clone(&self.0.copies).try_acquire_owned().map_err(|_| CopyError::TooMany)
    }
}
