//! Pinned databases. In cluster mode, database 0 is sharded by the slots of its keys. Each other database lives whole
//! on the shard that owns its *home slot*, and migrates with that slot. Its keys stay stored under their own slots.
//!
//! Contract: no command, script or transaction uses two databases, because they may be on different shards.

use crate::{Error, SLOTS, Slot};

/// The number of databases in standalone mode, and in cluster mode with pinned databases.
pub const DATABASES: u16 = 16;

/// The home slot of a database; `None` for database 0, and from [`DATABASES`] on. Persisted and frozen.
///
/// The slots are the centres of 15 equal ranges, so they spread evenly over any number of shards. Consecutive
/// databases are four ranges apart, so that the first few, which applications use most, get different shards.
#[inline]
pub const fn home_slot(db: u16) -> Option<Slot> {
    if db == 0 || db >= DATABASES {
        return None;
    }
    let ranges = DATABASES as u32 - 1;
    let range = 4 * (db as u32 + 1) % ranges;
    Slot::new(((2 * range + 1) * SLOTS as u32 / (2 * ranges)) as u16)
}

/// The pinned ones among this many databases, with their home slots.
pub fn pinned_databases(databases: u16) -> impl Iterator<Item = (u16, Slot)> {
    (1..databases).filter_map(|db| Some((db, home_slot(db)?)))
}

/// The pinned ones among this many databases whose home is one of these ascending slots.
pub(crate) fn homed_in(databases: u16, slots: &[Slot]) -> impl Iterator<Item = u16> {
    pinned_databases(databases).filter_map(|(db, home)| slots.binary_search(&home).is_ok().then_some(db))
}

/// The database whose home is this slot.
pub(crate) fn homed_at(slot: Slot) -> Option<u16> {
    // Multiplying by 4 is its own inverse modulo 15.
    let ranges = DATABASES - 1;
    let range = (slot.index() * usize::from(ranges) / usize::from(SLOTS)) as u16;
    let db = (4 * range + ranges - 2) % ranges + 1;
    (home_slot(db) == Some(slot)).then_some(db)
}

/// The slot whose owner has a key of this database and slot.
#[inline]
pub fn placement_slot(db: u16, key_slot: Slot) -> Slot {
    home_slot(db).unwrap_or(key_slot)
}

/// The error for something that would reach another database. `what` names it, such as `MOVE`.
pub fn other_database(what: &str) -> Error {
    Error::owned(format!(
        "ERR {what} is not allowed in cluster mode: a command, script or transaction stays in one database"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn home_slots_are_frozen() {
        let homes: Vec<u16> = pinned_databases(DATABASES).map(|(_, slot)| slot.number()).collect();
        assert_eq!(
            homes,
            [9284, 13653, 1638, 6007, 10376, 14745, 2730, 7099, 11468, 15837, 3822, 8192, 12561, 546, 4915]
        );
        assert_eq!([home_slot(0), home_slot(DATABASES)], [None, None]);
    }

    #[test]
    fn only_home_slots_have_a_database() {
        let found = (0..SLOTS).filter_map(Slot::new).filter_map(|slot| Some((homed_at(slot)?, slot)));
        let mut found = Vec::from_iter(found);
        found.sort();
        assert_eq!(found, Vec::from_iter(pinned_databases(DATABASES)));
    }

    #[test]
    fn even_shards_get_even_shares() {
        for shards in 1..=32 {
            let mut counts = vec![0; shards];
            for (_, slot) in pinned_databases(DATABASES) {
                counts[slot.index() * shards / usize::from(SLOTS)] += 1;
            }
            assert!(counts.iter().max().unwrap() - counts.iter().min().unwrap() <= 1, "{counts:?}");
        }
    }
}
