//! Fails a running migration whose slots do not fit any more, because the data has grown since the plan.
//!
//! The source's leader decides, because only the source can undo a migration. It knows the sizes on other servers
//! from their announcements, so it misses what was written there since the last one.

use super::error::AttemptError;
use super::room::Room;
use super::{Moves, TURN};
use crate::control::NoRoom;
use crate::shard::Shard;
use kvorum_cluster::{Feature, FeatureLevel, SlotMove};
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// Time for the announcements to show the end of the migration before.
const ANNOUNCEMENT_TIMEOUT: Duration = Duration::from_secs(1);
/// Time for eviction to make up for the migration before.
const EVICTION_TIMEOUT: Duration = Duration::from_secs(30);

impl Moves {
    /// Waits until an attempt may begin.
    pub(super) async fn await_room(&self, source: &Shard, wanted: &SlotMove) -> Result<(), NoRoom> {
        let evicts = wanted.may_evict && self.views.evicts();
        let deadline = Instant::now() + if evicts { EVICTION_TIMEOUT } else { ANNOUNCEMENT_TIMEOUT };
        loop {
            let outcome = match self.views.current().filter(|_| evicts) {
                Some(view) => Room::new(&view.topology, &self.placement.usage(), [].into())
                    .check_evicted(wanted.transfer.target),
                None => self.check_room(source, wanted),
            };
            if outcome.is_ok() || Instant::now() >= deadline {
                return outcome;
            }
            sleep(TURN).await;
        }
    }

    /// Returns when the slots do not fit any more.
    pub(super) async fn watch_room(&self, source: &Shard, wanted: &SlotMove) -> AttemptError {
        loop {
            sleep(TURN).await;
            if let Err(error) = self.check_room(source, wanted) {
                return error.into();
            }
        }
    }

    /// Checks that the slots fit at their present size, unless eviction may make room.
    pub(super) fn check_room(&self, source: &Shard, wanted: &SlotMove) -> Result<(), NoRoom> {
        let Some(view) = self.views.current() else { return Ok(()) };
        let topology = &view.topology;
        // Earlier levels cannot record the operator's consent, so only the plan is checked.
        let may_evict = wanted.may_evict || !topology.level.supports(Feature::EvictingMigration);
        if may_evict && self.views.evicts() {
            return Ok(());
        }
        let bytes = source.with_keyspace(|keyspace| keyspace.totals_of(wanted.transfer.slots.iter()).bytes);
        let others = topology.moves.running().filter(|it| it.id != wanted.id);
        let others: Vec<_> = others.map(|it| &it.transfer).collect();
        let sizes = [(source.id(), source.used_bytes())].into();
        Room::new(topology, &self.placement.usage(), sizes).check_move(&wanted.transfer, bytes, &others)
    }
}
