//! How far a replica has come, in terms that a read over several shards can compare with the last change of its keys.

use kvorum_keyspace::ChangePoint;

/// A point in the history that one replica has applied.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct ShardPosition {
    /// Differs between replicas, and changes when keys arrive other than by writes, for example in a slot migration.
    pub origin: u64,
    /// The point.
    pub point: ChangePoint,
}

impl ShardPosition {
    /// Whether the replica had made a change when it was at this position.
    pub fn includes(self, change: ShardPosition) -> bool {
        self.origin == change.origin && self.point.has_reached(change.point)
    }
}
