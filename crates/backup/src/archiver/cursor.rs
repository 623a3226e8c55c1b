//! How far the current history reaches. It is stored after the objects that it describes, and the next
//! coordinator continues from it. Restores work without it.

use super::marks::LogMark;
use super::protocol::encode;
use crate::archive;
use crate::store::Store;
use anyhow::Result;
use kvorum_cluster::{ShardId, Topology};
use kvorum_raft::wal::Position;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use tracing::warn;

/// Leaders that are remembered for each shard, to check marks and backups that were taken under them.
const LEADERS: usize = 32;

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Cursor {
    /// The ID of the history, which is the time at which it began unless the clock moved backwards.
    pub(crate) history_ms: u64,
    /// The time of its last mark.
    pub(crate) mark_ms: u64,
    /// When the last gap was found.
    pub(super) gap_ms: Option<u64>,
    /// The folder of the history's newest base backup.
    pub(crate) base: Option<String>,
    pub(super) shards: BTreeMap<u16, ArchivedLog>,
}

/// The entries of one shard in a history.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) struct ArchivedLog {
    pub(super) group: u64,
    /// The last entry of each recent leader, ascending.
    ends: Vec<LogPosition>,
}

/// A [`Position`] in JSON.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) struct LogPosition {
    pub(super) index: u64,
    pub(super) term: u64,
    pub(super) leader: u64,
}

/// Whether a history has an entry, from best to worst.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Coverage {
    Archived,
    /// It never will, because the shard was removed first.
    Removed,
    /// Not yet.
    Pending,
    /// It has another entry there, or cannot tell.
    Foreign,
}

/// Why a history cannot continue.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub(super) enum Discontinuity {
    #[error("shard {0} purged log entries before they were archived")]
    Purged(u16),
    #[error("shard {0} lost writes that were already archived")]
    Diverged(u16),
    #[error("shard {0} was recovered")]
    Recovered(u16),
    #[error("the clock moved backwards")]
    Clock,
}

impl Cursor {
    /// A history that begins after `start`.
    pub(super) fn begin(history_ms: u64, start: &LogMark, gap_ms: Option<u64>) -> Cursor {
        let shards = start
            .shards
            .iter()
            .map(|point| (point.shard, ArchivedLog { group: point.group, ends: vec![point.position] }));
        Cursor { history_ms, mark_ms: start.at_ms, gap_ms, base: None, shards: shards.collect() }
    }

    /// An invalid cursor counts as none, so that a new history begins.
    pub(crate) fn load(store: &Store, cluster_id: &str) -> Result<Option<Cursor>> {
        Ok(Cursor::load_numbered(store, cluster_id)?.1)
    }

    /// Also returns the [number](archive::cursors) of its object.
    pub(super) fn load_numbered(store: &Store, cluster_id: &str) -> Result<(u64, Option<Cursor>)> {
        let (number, bytes) = archive::cursors::newest(store, cluster_id)?;
        let file = store.location(&archive::cursors::name(cluster_id, number));
        let cursor = bytes.and_then(|bytes| {
            serde_json::from_slice(&bytes)
                .inspect_err(|error| warn!(%error, file, "invalid archive cursor"))
                .ok()
        });
        Ok((number, cursor))
    }

    pub(super) fn save(&self, store: &Store, cluster_id: &str, number: u64) -> Result<()> {
        store.put(&archive::cursors::name(cluster_id, number), &encode(self))
    }

    /// Adds new shards, which are archived from their first entry.
    pub(super) fn add_shards(&mut self, topology: &Topology) -> Result<(), Discontinuity> {
        for shard in &topology.shards {
            let new = ArchivedLog { group: shard.group, ends: Vec::new() };
            if self.shards.entry(shard.id.0).or_insert(new).group < shard.group {
                return Err(Discontinuity::Recovered(shard.id.0));
            }
        }
        Ok(())
    }

    /// The worst coverage of the shards at a mark. `topology` is the current one.
    pub(super) fn coverage(&self, mark: &LogMark, topology: &Topology) -> Coverage {
        let coverages = mark.shards.iter().map(|point| {
            let log = self.shards.get(&point.shard).filter(|log| log.group == point.group);
            match log.map_or(Coverage::Pending, |log| log.coverage(point.position)) {
                Coverage::Pending if topology.has_removed(ShardId(point.shard)) => Coverage::Removed,
                coverage => coverage,
            }
        });
        coverages.max().unwrap_or(Coverage::Foreign)
    }
}

impl ArchivedLog {
    pub(super) fn last(&self) -> Option<LogPosition> {
        self.ends.last().copied()
    }

    pub(super) fn extend(&mut self, ends: &[LogPosition]) {
        for end in ends {
            end.append_to(&mut self.ends);
        }
        self.ends.drain(..self.ends.len().saturating_sub(LEADERS));
    }

    /// A leader only appends, so a log with one of its entries has all its earlier ones.
    pub(super) fn coverage(&self, position: LogPosition) -> Coverage {
        if self.last().is_none_or(|last| last.index < position.index) {
            Coverage::Pending
        } else if self.ends.iter().any(|end| end.has_leader_of(position) && position.index <= end.index) {
            Coverage::Archived
        } else {
            Coverage::Foreign
        }
    }
}

impl LogPosition {
    pub(super) fn has_leader_of(self, other: LogPosition) -> bool {
        self.term == other.term && self.leader == other.leader
    }

    /// Extends a list of the last entry of each leader.
    pub(super) fn append_to(self, ends: &mut Vec<LogPosition>) {
        ends.pop_if(|last| last.has_leader_of(self));
        ends.push(self);
    }
}

impl From<Position> for LogPosition {
    fn from(Position { index, term, leader }: Position) -> LogPosition {
        LogPosition { index, term, leader }
    }
}

impl From<LogPosition> for Position {
    fn from(LogPosition { index, term, leader }: LogPosition) -> Position {
        Position { index, term, leader }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_entry_is_archived_only_under_its_own_leader() {
        let at = |index, term, leader| LogPosition { index, term, leader };
        let mut log = ArchivedLog { group: 1, ends: Vec::new() };
        assert_eq!(log.coverage(at(0, 0, 0)), Coverage::Pending);
        log.extend(&[at(5, 1, 7)]);
        log.extend(&[at(10, 1, 7), at(20, 2, 8)]);
        assert_eq!(log.coverage(at(9, 1, 7)), Coverage::Archived);
        assert_eq!(log.coverage(at(20, 2, 8)), Coverage::Archived);
        assert_eq!(log.coverage(at(21, 2, 8)), Coverage::Pending);
        assert_eq!(log.coverage(at(11, 1, 7)), Coverage::Foreign, "the group lost it before the upload");
        assert_eq!(log.coverage(at(15, 3, 9)), Coverage::Foreign, "the group lost archived entries");
        assert_eq!(log.coverage(at(15, 2, 9)), Coverage::Foreign, "a second leader of the term");
    }
}
