//! The times and retries of slot migrations, as this server observed them. They are neither replicated nor stored.

use kvorum_cluster::Topology;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// One server's observations of a slot migration. Times are in Unix milliseconds, and `None` for events that
/// have not happened or that preceded the server's start.
#[derive(Clone, Copy, Default, Debug)]
pub struct MigrationStats {
    /// When it was queued.
    pub created_ms: Option<u64>,
    /// When it began to run.
    pub started_ms: Option<u64>,
    /// When it ended.
    pub ended_ms: Option<u64>,
    /// How often this server began to copy the slots.
    pub attempts: u64,
    /// How long this server paused the source's writes.
    pub write_pause: Duration,
    /// The accounted bytes that this server had copied when it proposed to release the slots.
    pub copied_bytes: Option<u64>,
    stage: Stage,
}

#[derive(Clone, Copy, Default, PartialEq, PartialOrd, Debug)]
enum Stage {
    #[default]
    Queued,
    Running,
    Ended,
}

/// The statistics of the migrations that the topology remembers.
#[derive(Default)]
pub(crate) struct MigrationHistory {
    version: Option<u64>,
    pub(crate) stats: BTreeMap<u64, MigrationStats>,
}

impl MigrationHistory {
    /// Records what has changed since the last topology. Ignores an older one.
    pub(crate) fn observe(&mut self, topology: &Topology, wall_ms: impl FnOnce() -> u64) {
        if Some(topology.version) <= self.version {
            return;
        }
        let now_ms = self.version.replace(topology.version).map(|_| wall_ms());
        let moves = &topology.moves;
        let running: BTreeSet<u64> = moves.running().map(|it| it.id).collect();
        let queued = moves
            .queue
            .iter()
            .map(|it| (it.id, if running.contains(&it.id) { Stage::Running } else { Stage::Queued }));
        let known = std::mem::take(&mut self.stats);
        for (id, stage) in queued.chain(moves.ended.iter().map(|it| (it.id, Stage::Ended))) {
            let new = MigrationStats { created_ms: now_ms, ..MigrationStats::default() };
            let mut stats = known.get(&id).copied().unwrap_or(new);
            if stats.stage == Stage::Queued && stage > Stage::Queued {
                stats.started_ms = now_ms;
            }
            if stats.stage < Stage::Ended && stage == Stage::Ended {
                stats.ended_ms = now_ms;
            }
            self.stats.insert(id, MigrationStats { stage, ..stats });
        }
    }

    pub(super) fn record(&mut self, id: u64, update: impl FnOnce(&mut MigrationStats)) {
        self.stats.entry(id).and_modify(update);
    }
}
