//! The progress of slot migrations.

use kvorum_cluster::{MoveEnd, Moves, Transfer};
use kvorum_node::{Databases, Node, Progress};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// The transfer rate is the average over this time.
const RATE_WINDOW_MS: u64 = 30_000;

/// The overview lists at most this many running and queued migrations.
const MAX_PENDING_ROWS: usize = 200;

/// The progress of all slot migrations since the queue was last empty.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct MigrationProgress {
    /// Migrations that are running.
    pub running: u64,
    /// Migrations that wait for an earlier one.
    pub queued: u64,
    /// Migrations that have finished.
    pub finished: u64,
    /// Bytes that the targets have received.
    pub copied_bytes: u64,
    /// Bytes in all migrated slots; `None` until every source has reported its part.
    pub total_bytes: Option<u64>,
    /// The recent transfer rate; `None` until it has been measured.
    pub bytes_per_second: Option<u64>,
    /// The estimated time left; `None` without a total, or while nothing is transferred.
    pub remaining_ms: Option<u64>,
}

/// One slot migration in the overview.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct MigrationRow {
    id: u64,
    source: u16,
    target: u16,
    slot_count: usize,
    /// The pinned databases with keys that migrate with the slots.
    databases: Vec<u16>,
    /// `running`, `queued`, `cancelling`, `finished`, `cancelled` or `failed`.
    state: String,
    copied_bytes: Option<u64>,
    total_bytes: Option<u64>,
    error: Option<String>,
    /// When it finished, and how long it had run.
    ended_ms: Option<u64>,
    duration_ms: Option<u64>,
}

/// What a server remembers of a finished slot migration, until it restarts. Only the source's leader knows the size.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct FinishedMigration {
    bytes: Option<u64>,
    ended_ms: Option<u64>,
    duration_ms: Option<u64>,
}

impl FinishedMigration {
    pub(crate) fn observed_by(node: &Node) -> BTreeMap<u64, FinishedMigration> {
        let Some(view) = node.view() else { return BTreeMap::new() };
        let mut stats = node.migration_stats(&view.topology);
        stats.retain(|id, _| view.topology.moves.end_of(*id) == Some(&MoveEnd::Finished));
        let finished = stats.into_iter().map(|(id, it)| {
            let duration_ms =
                it.ended_ms.zip(it.started_ms).map(|(ended, started)| ended.saturating_sub(started));
            (id, FinishedMigration { bytes: it.copied_bytes, ended_ms: it.ended_ms, duration_ms })
        });
        finished.collect()
    }
}

impl MigrationRow {
    /// Fills in what one server remembers, if the migration has finished.
    pub(crate) fn complete(&mut self, finished: &BTreeMap<u64, FinishedMigration>) {
        let Some(known) = finished.get(&self.id).filter(|_| self.state == "finished") else { return };
        self.total_bytes = self.total_bytes.max(known.bytes);
        self.copied_bytes = self.total_bytes;
        self.ended_ms = self.ended_ms.or(known.ended_ms);
        self.duration_ms = self.duration_ms.max(known.duration_ms);
    }

    fn new(id: u64, transfer: &Transfer, databases: &Databases, state: &str) -> MigrationRow {
        MigrationRow {
            id,
            source: transfer.source.0,
            target: transfer.target.0,
            slot_count: transfer.slots.len(),
            databases: databases.moving_with(&transfer.slots).map(|it| it.db).collect(),
            state: state.to_owned(),
            ..MigrationRow::default()
        }
    }
}

/// Remembers finished migrations, so that the total does not shrink as they leave the queue.
#[derive(Default)]
pub(crate) struct MigrationTracker {
    /// The last report about each migration in the queue.
    pending: BTreeMap<u64, Option<Progress>>,
    finished: u64,
    finished_bytes: u64,
    /// Unlike the copied bytes, this does not fall when a new leader restarts a copy.
    transferred_bytes: u64,
    /// Recent times, with `transferred_bytes`.
    window: VecDeque<(u64, u64)>,
}

impl MigrationTracker {
    /// Takes in the queue and what the sources report, by migration ID.
    pub(crate) fn update(
        &mut self,
        moves: &Moves,
        reported: &BTreeMap<u64, Progress>,
        now_ms: u64,
    ) -> Option<MigrationProgress> {
        if !moves.queue.iter().any(|queued| self.pending.contains_key(&queued.id)) {
            *self = MigrationTracker::default();
        }
        if moves.queue.is_empty() {
            return None;
        }
        self.advance(moves, reported);
        let copying: u64 = self.pending.values().flatten().map(|progress| progress.copied).sum();
        let pending: Option<u64> = self.pending.values().map(|known| known.map(|it| it.total)).sum();
        let copied_bytes = self.finished_bytes + copying;
        let total_bytes = pending.map(|pending| self.finished_bytes + pending);
        let bytes_per_second = self.measure_rate(now_ms);
        let running = moves.running().count() as u64;
        Some(MigrationProgress {
            running,
            queued: moves.queue.len() as u64 - running,
            finished: self.finished,
            copied_bytes,
            total_bytes,
            bytes_per_second,
            remaining_ms: super::remaining_ms(copied_bytes, total_bytes, bytes_per_second),
        })
    }

    fn advance(&mut self, moves: &Moves, reported: &BTreeMap<u64, Progress>) {
        let mut before = std::mem::take(&mut self.pending);
        for queued in &moves.queue {
            let old = before.remove(&queued.id).flatten();
            let new = reported.get(&queued.id).copied().or(old);
            self.transferred_bytes +=
                new.zip(old).map_or(0, |(new, old)| new.copied.saturating_sub(old.copied));
            self.pending.insert(queued.id, new);
        }
        for (id, last) in before {
            // The topology forgets older outcomes, and failures last.
            if moves.end_of(id).is_none_or(|end| *end == MoveEnd::Finished) {
                let last = last.unwrap_or_default();
                self.finished += 1;
                self.finished_bytes += last.total;
                self.transferred_bytes += last.total.saturating_sub(last.copied);
            }
        }
    }

    fn measure_rate(&mut self, now_ms: u64) -> Option<u64> {
        self.window.retain(|(at_ms, _)| *at_ms < now_ms && now_ms - at_ms <= RATE_WINDOW_MS);
        self.window.push_back((now_ms, self.transferred_bytes));
        let (first_ms, first_bytes) = self.window.front()?;
        super::rate(self.transferred_bytes - first_bytes, now_ms - first_ms)
    }

    /// Running migrations, then queued ones, then those that ended most recently.
    pub(crate) fn rows(&self, moves: &Moves, databases: &Databases) -> Vec<MigrationRow> {
        let running: BTreeSet<u64> = moves.running().map(|running| running.id).collect();
        let waiting = moves.queue.iter().filter(|queued| !running.contains(&queued.id));
        let pending = moves.running().chain(waiting).map(|queued| {
            let state = match (queued.cancelled, running.contains(&queued.id)) {
                (true, _) => "cancelling",
                (false, true) => "running",
                (false, false) => "queued",
            };
            let progress = self.pending.get(&queued.id).copied().flatten();
            MigrationRow {
                copied_bytes: progress.map(|progress| progress.copied),
                total_bytes: progress.map(|progress| progress.total),
                ..MigrationRow::new(queued.id, &queued.transfer, databases, state)
            }
        });
        let ended = moves.ended.iter().rev().map(|ended| {
            let (state, error) = match &ended.end {
                MoveEnd::Finished => ("finished", None),
                MoveEnd::Cancelled => ("cancelled", None),
                MoveEnd::Failed(why) => ("failed", Some(why.clone())),
            };
            MigrationRow { error, ..MigrationRow::new(ended.id, &ended.transfer, databases, state) }
        });
        pending.take(MAX_PENDING_ROWS).chain(ended).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn queue(ids: &[u64]) -> Moves {
        let transfer = json!({ "slots": ["7"], "source": 0, "target": 1 });
        let queued = |id| json!({ "id": id, "transfer": transfer, "bandwidth": 0, "cancelled": false });
        let queue: Vec<_> = ids.iter().map(queued).collect();
        serde_json::from_value(json!({ "last": 9, "queue": queue, "ended": [] })).unwrap()
    }

    #[test]
    fn the_total_survives_finished_migrations_and_failovers() {
        let mut tracker = MigrationTracker::default();
        let mut update = |now_ms, ids: &[u64], copied: &[u64]| {
            let reported = copied.iter().map(|&copied| Progress { copied, total: 1000, backlog: 0 });
            let progress =
                tracker.update(&queue(ids), &ids.iter().copied().zip(reported).collect(), now_ms)?;
            Some((progress.copied_bytes, progress.total_bytes, progress.remaining_ms))
        };
        assert_eq!(update(0, &[1, 2], &[0]), Some((0, None, None)));
        assert_eq!(update(2000, &[1, 2], &[500, 0]), Some((500, Some(2000), Some(6000))));
        assert_eq!(update(6000, &[2], &[500]), Some((1500, Some(2000), Some(2000))));
        assert_eq!(update(7500, &[2], &[]), Some((1500, Some(2000), Some(2500))), "no leader");
        assert_eq!(update(15_000, &[2], &[0]), Some((1000, Some(2000), Some(10_000))), "restarted");
        assert_eq!(update(40_000, &[2], &[0]), Some((1000, Some(2000), None)), "stalled");
        assert_eq!(update(41_000, &[3], &[0]), Some((0, Some(1000), None)), "another request");
        assert_eq!(update(42_000, &[], &[]), None);
    }
}
