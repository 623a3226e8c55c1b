//! Finds the last data of a shard that was recovered in place, when no copy of its new group is left.

use super::{Cut, OldDirectory, RecoverError, RecoveredShard, copies, has_data};
use crate::data_dir::layout::fenced_group;
use kvorum_cluster::{Shard, ShardMachine, Topology};
use kvorum_raft::Environment;

/// The best copy of the most recently retired group that has one. `lost` describes the current group.
pub(super) fn choose(
    environment: &Environment,
    old: &[OldDirectory],
    topology: &Topology,
    shard: &Shard,
    cuts: &[Cut],
    lost: &RecoveredShard,
) -> Result<Option<(RecoveredShard, ShardMachine)>, RecoverError> {
    let groups = Vec::from_iter(topology.recoveries_of(shard.id).map(|it| it.decision.old_group));
    for group in groups.into_iter().rev() {
        let places = old.iter().flat_map(|dir| [dir.path.clone(), fenced_group(&dir.path, group)]);
        let opened =
            places.filter(|place| has_data(place)).map(|place| OldDirectory::open(environment, &place));
        let dirs = opened.collect::<Result<Vec<_>, _>>()?;
        let (mut found, machine) = copies::choose(&dirs, topology, &Shard { group, ..shard.clone() }, cuts);
        if found.from.is_some() {
            found.is_complete = false;
            found.loses_writes = true;
            found
                .remarks
                .insert(0, "the copy predates a `recover-shard`, and lacks all writes since".to_owned());
            found.remarks.extend_from_slice(&lost.remarks);
            return Ok(Some((found, machine)));
        }
    }
    Ok(None)
}
