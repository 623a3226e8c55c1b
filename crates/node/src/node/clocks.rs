//! Finds shard clocks that are ahead of the servers' clocks, and corrects them.

use super::Node;
use crate::control::{ControlError, Rejection};
use crate::shard::Shard;
use crate::shard::clock::MAX_AHEAD_MS;
use kvorum_cluster::{CLOCK_OFFSET, ShardId, clock_offset};
use std::collections::BTreeMap;
use tracing::info;

/// More than a lead shrinks between its announcement and the correction. Without it, every shard would be slightly
/// behind the new offset, and would have to rewrite its TTLs.
const MARGIN_MS: u64 = 100;

impl Node {
    /// The shards that reject absolute TTLs, and how many milliseconds their clocks are ahead.
    pub fn clocks_ahead_ms(&self) -> BTreeMap<ShardId, u64> {
        let Some(view) = self.view() else { return BTreeMap::new() };
        let offset_ms = clock_offset(&view.topology.settings).0;
        // A new leader knows its lead before it has announced it.
        let own = |id| self.shard(id).filter(Shard::serves)?.clock().lead_ms();
        let ahead = |id| Some((id, own(id).or(self.0.clocks.lead_ms(id))?.saturating_sub(offset_ms)));
        view.topology
            .shards
            .iter()
            .filter_map(|shard| ahead(shard.id))
            .filter(|(_, ms)| *ms > MAX_AHEAD_MS)
            .collect()
    }

    /// Makes absolute times follow the servers' clocks again. Returns by how many milliseconds they move back.
    ///
    /// # Errors
    /// During a slot migration, or while a shard has no leader.
    pub async fn correct_clock(&self) -> Result<u64, ControlError> {
        let view = self.view().ok_or(Rejection::NoCluster)?;
        let topology = &view.topology;
        let leads = topology
            .shards
            .iter()
            .map(|shard| self.0.clocks.lead_ms(shard.id).ok_or(Rejection::ClockUnknown(shard.id)));
        let leads: Vec<u64> = leads.collect::<Result<_, _>>()?;
        let old_ms = clock_offset(&topology.settings).0;
        let Some(&largest) = leads.iter().max().filter(|lead| **lead > old_ms + MAX_AHEAD_MS) else {
            return Ok(0);
        };
        // A shard that stays slightly ahead slows down, which is cheaper than rewriting the TTLs of the others.
        let similar = leads.into_iter().filter(|lead| largest - lead < MAX_AHEAD_MS / 2);
        let offset_ms = similar.fold(largest, u64::min) - MARGIN_MS;
        self.change_settings([(CLOCK_OFFSET.to_owned(), offset_ms.cast_signed().into())].into()).await?;
        info!(offset_ms, "corrected the shard clocks");
        Ok(offset_ms - old_ms)
    }
}
