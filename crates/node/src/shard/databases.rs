//! The pinned databases as operators see them: where each one lives, and how large it is.

use super::Shard;
use kvorum_cluster::{Mode, SlotSet, Topology};
use kvorum_keyspace::{Totals, home_slot, pinned_databases};
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// A report does without the sizes if a long write keeps them locked for longer.
const LOCK_TIMEOUT: Duration = Duration::from_millis(200);

/// A pinned database.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct DatabaseStatus {
    /// Its number.
    pub db: u16,
    /// The shard that has it.
    pub shard: u16,
    /// Its keys; `None` unless that shard's leader has reported that it serves the database.
    pub keys: Option<u64>,
    /// Its accounted bytes; `None` like `keys`.
    pub bytes: Option<u64>,
}

/// Pinned databases, in the order of their numbers.
#[derive(Clone, PartialEq, Eq, Default, Debug, Serialize, Deserialize)]
pub struct Databases(pub Vec<DatabaseStatus>);

impl Databases {
    /// All pinned databases of a cluster, with the sizes that their shards have `reported`.
    pub fn of(topology: &Topology, reported: &[DatabaseStatus]) -> Databases {
        let count = if topology.has_pinned_databases() { topology.databases } else { 0 };
        let located = pinned_databases(count).filter_map(|(db, home)| {
            let shard = topology.shard_of_slot(home)?.id.0;
            let known = reported.iter().find(|it| (it.db, it.shard) == (db, shard));
            Some(known.copied().unwrap_or(DatabaseStatus { db, shard, keys: None, bytes: None }))
        });
        Databases(located.collect())
    }

    /// The slots whose migration moves a database: its home slot. `None` unless that number can be pinned.
    pub fn slots_of(db: u16) -> Option<SlotSet> {
        home_slot(db).map(|home| SlotSet::from(home..=home))
    }

    /// Those that are not known to be empty.
    pub fn used(&self) -> impl Iterator<Item = &DatabaseStatus> {
        self.0.iter().filter(|it| it.keys != Some(0))
    }

    /// Those with keys that migrate with these slots.
    pub fn moving_with<'a>(&'a self, slots: &'a SlotSet) -> impl Iterator<Item = &'a DatabaseStatus> {
        let is_homed = |db| home_slot(db).is_some_and(|home| slots.contains(home));
        self.0.iter().filter(move |it| it.keys > Some(0) && is_homed(it.db))
    }

    /// What follows the mention of these slots in a message, such as ` with databases 1, 4`.
    pub fn remark(&self, slots: &SlotSet) -> String {
        let numbers: Vec<String> = self.moving_with(slots).map(|it| it.db.to_string()).collect();
        match numbers.as_slice() {
            [] => String::new(),
            [number] => format!(" with database {number}"),
            _ => format!(" with databases {}", numbers.join(", ")),
        }
    }
}

impl Shard {
    /// The number of slots that this replica has by its log, and the size of each database at the same moment.
    /// The topology changes later than that during a slot migration.
    pub fn contents(&self) -> (usize, Vec<Totals>) {
        self.0.replica.with(|machine| {
            let keyspace = machine.keyspace();
            let sizes = (0..keyspace.databases()).map(|db| keyspace.totals_of_database(db));
            (machine.configured().map_or(0, |it| it.slots.len()), sizes.collect())
        })
    }

    /// The pinned databases that this replica has by its log, also the empty ones.
    pub fn databases(&self) -> Vec<DatabaseStatus> {
        let found = self.0.replica.with_within(LOCK_TIMEOUT, |machine| {
            let keyspace = machine.keyspace();
            let is_cluster = machine.configured().is_some_and(|it| it.mode == Mode::Cluster);
            let own =
                pinned_databases(keyspace.databases()).filter(|(_, home)| is_cluster && machine.owns(*home));
            let status = |(db, _)| {
                let totals = keyspace.totals_of_database(db);
                DatabaseStatus {
                    db,
                    shard: self.id().0,
                    keys: Some(totals.keys as u64),
                    bytes: Some(totals.bytes),
                }
            };
            own.map(status).collect()
        });
        found.unwrap_or_default()
    }
}
