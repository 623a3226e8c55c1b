//! Fails a running migration whose slots do not fit any more, because the data has grown since the plan, or
//! whose shards disagree about the time.
//!
//! The source's leader decides, because only the source can undo a migration. It knows the sizes on other servers
//! from their announcements, so it misses what was written there since the last one.

use super::error::AttemptError;
use super::room::{Room, shortfall};
use super::{Moves, TURN};
use crate::control::{NoRoom, Shortfall};
use crate::shard::Shard;
use crate::shard::clock::MAX_AHEAD_MS;
use crate::shard::databases::Databases;
use kvorum_cluster::{SlotMove, Topology};
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// Time for the announcements to show the end of the migration before.
const ANNOUNCEMENT_TIMEOUT: Duration = Duration::from_secs(1);
/// Time for eviction to make up for the migration before.
const EVICTION_TIMEOUT: Duration = Duration::from_secs(30);

impl Moves {
    /// Waits until an attempt may begin.
    pub(super) async fn await_room(&self, source: &Shard, wanted: &SlotMove) -> Result<(), Shortfall> {
        let evicts = wanted.may_evict && self.views.evicts();
        let deadline = Instant::now() + if evicts { EVICTION_TIMEOUT } else { ANNOUNCEMENT_TIMEOUT };
        loop {
            let outcome = match self.views.current().filter(|_| evicts) {
                Some(view) => Room::new(&view.topology, &self.placement.usage(), [].into())
                    .check_evicted(wanted.transfer.target)
                    .map_err(|why| explain(why, &view.topology, source, wanted)),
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
            if let Err(error) = self.check_clocks(source, wanted) {
                return error;
            }
        }
    }

    /// The target continues with the later of the two clocks, which would shorten the TTLs from the other one.
    pub(super) fn check_clocks(&self, source: &Shard, wanted: &SlotMove) -> Result<(), AttemptError> {
        let target = wanted.transfer.target;
        let leads = source.clock().lead_ms().zip(source.clock().clocks.lead_ms(target));
        let Some((source_ms, target_ms)) = leads.filter(|(a, b)| a.abs_diff(*b) > 2 * MAX_AHEAD_MS) else {
            return Ok(());
        };
        let is_empty = self
            .views
            .current()
            .is_some_and(|view| view.topology.shard(target).is_some_and(|shard| shard.slots.is_empty()));
        if is_empty && target_ms < source_ms {
            Ok(())
        } else {
            Err(AttemptError::ClocksDiffer(source_ms.abs_diff(target_ms) / 1000))
        }
    }

    /// Checks that the slots fit at their present size, unless eviction may make room.
    pub(super) fn check_room(&self, source: &Shard, wanted: &SlotMove) -> Result<(), Shortfall> {
        let Some(view) = self.views.current() else { return Ok(()) };
        let topology = &view.topology;
        if wanted.may_evict && self.views.evicts() {
            return Ok(());
        }
        let bytes = source.with_keyspace(|keyspace| keyspace.totals_of(wanted.transfer.slots.iter()).bytes);
        let others = topology.moves.running().filter(|it| it.id != wanted.id);
        let others: Vec<_> = others.map(|it| &it.transfer).collect();
        let sizes = [(source.id(), source.used_bytes())].into();
        Room::new(topology, &self.placement.usage(), sizes)
            .check_move(&wanted.transfer, bytes, &others)
            .map_err(|why| explain(why, topology, source, wanted))
    }
}

fn explain(why: NoRoom, topology: &Topology, source: &Shard, wanted: &SlotMove) -> Shortfall {
    shortfall(why, topology, std::slice::from_ref(&wanted.transfer), &Databases(source.databases()))
}
