//! Marks that wait for their log entries to be uploaded.
//!
//! An idle shard still logs its clock. To save uploads, its marks repeat an earlier position with the same data.

use super::cursor::LogPosition;
use crate::archive::{Mark, ShardMark};
use kvorum_cluster::{Demotion, Topology};
use kvorum_node::BackupCut;
use std::collections::VecDeque;
use std::sync::Arc;

/// When more marks wait, every second one is dropped.
const MAX_PENDING: usize = 1024;

/// Without any change, a mark is kept only after this time: every fourth one.
const IDLE_INTERVAL_MS: u64 = 7000;

/// Entries that change no data are uploaded when there are this many: five minutes of clock updates.
const IDLE_ENTRIES: u64 = 60;

/// They are also uploaded after this many bytes of other shards, because they pin the shared log.
const IDLE_PINNED_BYTES: u64 = 16 << 20;

/// A consistent cut through all logs.
#[derive(Clone, Debug)]
pub(super) struct LogMark {
    pub(super) at_ms: u64,
    topology: Arc<Topology>,
    /// In the order of the topology.
    pub(super) shards: Vec<ShardPoint>,
}

/// One shard at a [`LogMark`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct ShardPoint {
    pub(super) shard: u16,
    pub(super) group: u64,
    pub(super) position: LogPosition,
    checksum: u64,
}

impl LogMark {
    /// `None` if a leader runs a version without the archive, or belongs to a group that was replaced.
    pub(super) fn of(cut: &BackupCut) -> Option<LogMark> {
        let points = cut.topology.shards.iter().zip(&cut.shards).map(|(shard, at)| {
            let replay = at.replay.filter(|replay| replay.group == shard.group)?;
            let position = LogPosition { index: at.index, term: replay.term, leader: replay.leader };
            Some(ShardPoint { shard: shard.id.0, group: shard.group, position, checksum: replay.checksum })
        });
        let shards = points.collect::<Option<_>>()?;
        // A mark records a demotion only if no shard can have acknowledged a later write.
        let demotion = cut.topology.demotion();
        let mut layout = cut.topology.layout().clone();
        if demotion.is_active() && cut.shards.iter().any(|shard| shard.demotion != demotion) {
            layout.settings.extend(Demotion::in_round(demotion.round(), false).setting());
        }
        Some(LogMark { at_ms: cut.at_ms, topology: Arc::new(Topology::new(layout).ok()?), shards })
    }

    /// The form in which it is stored.
    pub(super) fn record(&self, previous_ms: Option<u64>) -> Mark {
        let shards = self.shards.iter().map(|point| ShardMark {
            index: point.position.index,
            term: point.position.term,
            checksum: point.checksum,
        });
        Mark {
            at_ms: self.at_ms,
            previous_ms,
            topology: Topology::clone(&self.topology),
            shards: shards.collect(),
        }
    }
}

impl ShardPoint {
    fn is_idle_since(&self, earlier: &ShardPoint) -> bool {
        self.checksum == earlier.checksum
            && self.position.has_leader_of(earlier.position)
            && self.position.index < earlier.position.index + IDLE_ENTRIES
    }
}

/// The marks that are not stored yet, oldest first.
#[derive(Default)]
pub(super) struct MarkQueue {
    pub(super) pending: VecDeque<LogMark>,
    /// Bytes uploaded since all positions were last current.
    pub(super) uploaded_bytes: u64,
    previous: Option<LogMark>,
}

impl MarkQueue {
    /// The first mark `after_backup` keeps its positions, because a replay cannot go back from a base.
    pub(super) fn push(&mut self, mut mark: LogMark, after_backup: bool) {
        let previous = self.previous.as_ref().filter(|previous| previous.topology == mark.topology);
        if let Some(previous) = previous {
            mark.topology = Arc::clone(&previous.topology);
        }
        match previous.filter(|_| !after_backup && self.uploaded_bytes < IDLE_PINNED_BYTES) {
            None => self.uploaded_bytes = 0,
            Some(previous) => {
                for (point, earlier) in mark.shards.iter_mut().zip(&previous.shards) {
                    if point.is_idle_since(earlier) {
                        *point = *earlier;
                    }
                }
                if mark.shards == previous.shards && mark.at_ms.abs_diff(previous.at_ms) < IDLE_INTERVAL_MS {
                    return;
                }
            }
        }
        if self.pending.len() == MAX_PENDING {
            self.pending = self.pending.drain(..).step_by(2).collect();
        }
        self.previous = Some(mark.clone());
        self.pending.push_back(mark);
    }

    /// Removes a mark that was the oldest one.
    pub(super) fn remove(&mut self, mark: &LogMark) {
        self.pending.retain(|other| other.at_ms != mark.at_ms);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::archive::tests::topology;
    use kvorum_node::{ReplayPoint, ShardCut};

    /// Two shards at `index`, of which the first is idle.
    fn mark(at_ms: u64, index: u64, checksum: u64) -> LogMark {
        let position = LogPosition { index, term: 1, leader: 1 };
        let shards = vec![
            ShardPoint { shard: 0, group: 1, position, checksum: 0 },
            ShardPoint { shard: 1, group: 2, position, checksum },
        ];
        LogMark { at_ms, topology: Arc::new(topology(2)), shards }
    }

    fn last_indexes(queue: &MarkQueue) -> Vec<u64> {
        queue.pending.back().unwrap().shards.iter().map(|point| point.position.index).collect()
    }

    #[test]
    fn a_mark_records_a_demotion_only_once_every_shard_has_applied_it() {
        let demoted = Demotion::in_round(1, true);
        let mut layout = topology(2).layout().clone();
        layout.settings.extend(demoted.setting());
        let shard = |group, demotion| ShardCut {
            slots: Default::default(),
            index: 1,
            keys: 0,
            bytes: 0,
            held: Default::default(),
            replay: Some(ReplayPoint { group, term: 1, leader: 1, checksum: 0 }),
            demotion,
            epochs: Default::default(),
        };
        for second in [Demotion::in_round(0, true), Demotion::in_round(1, false), demoted] {
            let topology = Topology::new(layout.clone()).unwrap();
            let cut = BackupCut { at_ms: 0, topology, shards: vec![shard(1, demoted), shard(2, second)] };
            assert_eq!(
                LogMark::of(&cut).unwrap().topology.demotion(),
                Demotion::in_round(1, second == demoted)
            );
        }
    }

    #[test]
    fn an_idle_cluster_keeps_every_fourth_mark_and_needs_no_upload() {
        let mut queue = MarkQueue::default();
        for n in 0..10 {
            queue.push(mark(2000 * n, 1 + n, 0), false);
        }
        assert_eq!(queue.pending.iter().map(|mark| mark.at_ms).collect::<Vec<_>>(), [0, 8000, 16_000]);
        assert_eq!(last_indexes(&queue), [1, 1]);
    }

    #[test]
    fn an_idle_shard_advances_after_a_backup_many_bytes_or_many_entries() {
        let mut queue = MarkQueue::default();
        queue.push(mark(1, 1, 1), false);
        queue.push(mark(2, 2, 2), false);
        assert_eq!(last_indexes(&queue), [1, 2]);
        queue.push(mark(3, 3, 2), true);
        assert_eq!(last_indexes(&queue), [3, 3]);
        queue.uploaded_bytes = IDLE_PINNED_BYTES;
        queue.push(mark(4, 4, 2), false);
        assert_eq!(last_indexes(&queue), [4, 4]);
        queue.push(mark(5, 4 + IDLE_ENTRIES, 2), false);
        assert_eq!(last_indexes(&queue), [4 + IDLE_ENTRIES; 2]);
    }

    #[test]
    fn a_long_outage_thins_out_the_marks() {
        let mut queue = MarkQueue::default();
        let first = mark(0, 1, 0);
        for at_ms in 0..=MAX_PENDING as u64 {
            queue.push(LogMark { at_ms, ..first.clone() }, true);
        }
        assert!(queue.pending.iter().map(|mark| mark.at_ms).eq((0..=MAX_PENDING as u64).step_by(2)));
    }
}
