//! The map from slots to shards that an endpoint routes by.

use kvorum_cluster::{CrossSlot, Mode, ShardId, SlotSet};
use kvorum_keyspace::Slot;
use std::ops::RangeInclusive;

/// The shards and their slots at one moment.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Routes {
    /// The mode of the cluster.
    pub mode: Mode,
    /// The number of databases.
    pub databases: u16,
    /// The feature level of the cluster.
    pub level: u16,
    /// The setting `cross-slot`.
    pub cross_slot: CrossSlot,
    shards: Vec<(ShardId, SlotSet)>,
    /// Ascending.
    ranges: Vec<(RangeInclusive<Slot>, ShardId)>,
}

impl Routes {
    /// The slot sets must be disjoint. `cross-slot` is off.
    pub fn new(mode: Mode, databases: u16, level: u16, mut shards: Vec<(ShardId, SlotSet)>) -> Routes {
        shards.sort_by_key(|(shard, _)| *shard);
        let mut ranges: Vec<_> =
            shards.iter().flat_map(|(shard, slots)| slots.ranges().map(|range| (range, *shard))).collect();
        ranges.sort_by_key(|(range, _)| *range.start());
        Routes { mode, databases, level, cross_slot: CrossSlot::No, shards, ranges }
    }

    /// The owner of a slot; `None` if it has had none for the hold time.
    #[inline]
    pub fn shard_of(&self, slot: Slot) -> Option<ShardId> {
        let (range, shard) =
            self.ranges.get(self.ranges.partition_point(|(range, _)| *range.end() < slot))?;
        range.contains(&slot).then_some(*shard)
    }

    pub(crate) fn slots_of(&self, shard: ShardId) -> Option<&SlotSet> {
        self.shards.iter().find(|(id, _)| *id == shard).map(|(_, slots)| slots)
    }

    /// All shards in ascending order, including those without slots.
    pub fn shards(&self) -> &[(ShardId, SlotSet)] {
        &self.shards
    }
}
