//! Reads the entries that a replica has applied, for an archive.
//!
//! Two logs that share a [`Position`] are equal up to it. So a reader that names the last position it has
//! can continue at any replica, and learns when the group has lost that entry.

use std::io;

use bytes::Bytes;

use super::Group;
use crate::{
    types::Payload,
    wal::{GroupLog, Position, Record},
};

/// The log of a replica, up to the entry that was applied last when this value was created.
pub struct AppliedLog {
    log: GroupLog,
    last: Position,
}

/// An entry of an [`AppliedLog`].
#[derive(Clone, Debug)]
pub struct AppliedEntry {
    /// Its place in the log.
    pub position: Position,
    /// What was proposed; `None` for an entry of Raft itself.
    pub data: Option<Bytes>,
}

/// Why a log cannot be read after a position.
#[derive(Debug, thiserror::Error)]
pub enum LogReadError {
    /// The next entry is only in a snapshot.
    #[error("the log was purged")]
    Purged,
    /// The position is not part of this log.
    #[error("the log has diverged")]
    Diverged,
    /// The disk has failed.
    #[error(transparent)]
    Io(#[from] io::Error),
}

impl Group {
    /// The entries applied so far; `None` on a new or stopped replica.
    pub fn applied_log(&self) -> Option<AppliedLog> {
        let status = self.status().borrow().clone();
        if status.applied == 0 || status.failed.is_some() {
            return None;
        }
        let log = self.inner().shared.log.clone();
        Some(AppliedLog { last: log.position(status.applied)?, log })
    }

    /// Keeps the entries from `index` on, within
    /// [`SnapshotConfig::archive_bytes`](crate::SnapshotConfig::archive_bytes). Not persisted.
    pub fn keep_log_from(&self, index: u64) {
        self.shared.managed.archive.keep_from(index);
    }
}

impl AppliedLog {
    /// The position of the last entry.
    pub fn last(&self) -> Position {
        self.last
    }

    /// Whether this log is known never to contain `position`.
    pub fn contradicts(&self, position: Position) -> bool {
        if position.index <= self.last.index {
            return self.log.position(position.index).is_some_and(|own| own != position);
        }
        position.term < self.last.term
            || (position.term == self.last.term && position.leader != self.last.leader)
    }

    /// The entries that follow `after`, or the first ones: up to `max_bytes`, but at least one unless the
    /// log ends there. Blocks on the disk.
    pub fn read(&self, after: Option<Position>, max_bytes: usize) -> Result<Vec<AppliedEntry>, LogReadError> {
        if after.is_some_and(|after| self.contradicts(after)) {
            return Err(LogReadError::Diverged);
        }
        let next = after.map_or(0, |after| after.index.saturating_add(1));
        if next > self.last.index {
            return Ok(Vec::new());
        }
        let records = self.log.read(next..self.last.index + 1, max_bytes)?;
        if records.first().is_none_or(|first| first.index != next) {
            return Err(LogReadError::Purged);
        }
        Ok(records.iter().map(AppliedEntry::decode).collect::<io::Result<_>>()?)
    }
}

impl AppliedEntry {
    fn decode(record: &Record) -> io::Result<AppliedEntry> {
        let data = match Payload::decode(&record.payload)? {
            Payload::Data(data) => Some(data),
            Payload::Blank | Payload::Members(_) => None,
        };
        Ok(AppliedEntry { position: record.position(), data })
    }
}
