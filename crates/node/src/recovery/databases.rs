//! Names the pinned databases that share the fate of some slots, for the reports of recoveries.

use super::ShardPlan;
use kvorum_cluster::{Mode, SlotSet};
use kvorum_keyspace::pinned_databases;

/// The databases whose home slots are among these, such as `databases 1,5`, in a cluster with this many.
pub(crate) fn pinned_to(mode: Mode, databases: u16, slots: &SlotSet) -> Option<String> {
    let pinned =
        pinned_databases(databases).filter(|(_, home)| mode == Mode::Cluster && slots.contains(*home));
    match &Vec::from_iter(pinned.map(|(db, _)| db.to_string()))[..] {
        [] => None,
        [db] => Some(format!("database {db}")),
        several => Some(format!("databases {}", several.join(","))),
    }
}

impl ShardPlan {
    /// Names the databases that are pinned to these slots, if there are any.
    pub fn pinned_to(&self, slots: &SlotSet) -> Option<String> {
        pinned_to(self.configuration.mode, self.configuration.databases, slots)
    }
}
