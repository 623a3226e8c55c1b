//! What some commands read and write, by slots of database 0 and by whole pinned databases.

use crate::SlotSet;
use crate::shard::epochs::{put_list, take_list};
use crate::shard::sessions::take_number;
use kvorum_keyspace::argv::put_varint;
use kvorum_keyspace::{Args, Command, DATABASES, SLOTS, Slot, home_slot};
use std::cell::RefCell;

/// The unit that stands for all slots of database 0.
const ALL_SLOTS: u16 = SLOTS;

/// The slots and pinned databases that a batch uses.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Footprint {
    /// Ascending, with one entry for each unit.
    units: Vec<UnitUse>,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
struct UnitUse {
    /// A slot, [`ALL_SLOTS`], or [`SLOTS`] plus the number of a pinned database.
    unit: u16,
    access: Access,
}

/// Writing sorts first, so that it survives the removal of duplicates.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Access {
    Write,
    Read,
}

impl Access {
    fn conflicts_with(self, other: Access) -> bool {
        #[cfg(feature = "bugs")]
        if kvorum_bugs::has(kvorum_bugs::Bug::ReadsOfPartsUnmarked) && other == Access::Read {
            return false;
        }
        self == Access::Write || other == Access::Write
    }
}

impl Footprint {
    /// The footprint of commands with their databases. With `scripts_roam`, a script may use any slot.
    pub fn of<'a, A: AsRef<[&'a [u8]]>>(
        commands: impl Iterator<Item = (&'static Command, u16, A)>,
        scripts_roam: bool,
    ) -> Footprint {
        let mut footprint = Footprint::default();
        for (command, db, args) in commands {
            footprint.add(command, db, args.as_ref(), scripts_roam);
        }
        footprint.units.sort_unstable();
        footprint.units.dedup_by_key(|used| used.unit);
        footprint
    }

    fn add(&mut self, command: &Command, db: u16, args: Args<'_>, scripts_roam: bool) {
        let access = if command.is_write() { Access::Write } else { Access::Read };
        // From a pinned database, only FLUSHALL and a change of libraries meet the slots of database 0.
        let uses_libraries = command.uses_libraries();
        let changes_all = command.is_write() && (uses_libraries || command.meets_lock(1, args, &|_| false));
        if changes_all {
            self.units.extend((1..DATABASES).map(|db| UnitUse { unit: SLOTS + db, access }));
        } else if db != 0 {
            return self.units.push(UnitUse { unit: SLOTS + db, access });
        }
        let units = RefCell::new(&mut self.units);
        let add_slot = |slot: Slot| {
            units.borrow_mut().push(UnitUse { unit: slot.number(), access });
            false
        };
        if uses_libraries || command.meets_lock(0, args, &add_slot) || scripts_roam && command.runs_lua(args)
        {
            self.units.push(UnitUse { unit: ALL_SLOTS, access });
        }
    }

    /// Whether it matters if this batch runs before or after the marked one.
    pub fn conflicts_with(&self, marked: &Footprint) -> bool {
        let through_all_slots =
            |access: Access| marked.slot_access().is_some_and(|it| access.conflicts_with(it));
        let through_marked_slots =
            |access: Access| self.slot_access().is_some_and(|it| it.conflicts_with(access));
        let through_unit = |used: &UnitUse| {
            marked.access_to(used.unit).is_some_and(|access| used.access.conflicts_with(access))
        };
        self.access_to(ALL_SLOTS).is_some_and(through_all_slots)
            || marked.access_to(ALL_SLOTS).is_some_and(through_marked_slots)
            || self.units.iter().any(through_unit)
    }

    fn access_to(&self, unit: u16) -> Option<Access> {
        let index = self.units.binary_search_by_key(&unit, |used| used.unit).ok()?;
        Some(self.units[index].access)
    }

    /// The strongest access to any slot of database 0.
    fn slot_access(&self) -> Option<Access> {
        self.units.iter().filter(|used| used.unit <= ALL_SLOTS).map(|used| used.access).min()
    }

    fn has_all_slots(&self) -> bool {
        self.access_to(ALL_SLOTS).is_some()
    }

    /// Whether it has at most one slot or pinned database.
    pub fn is_single(&self) -> bool {
        self.units.len() <= 1 && !self.has_all_slots()
    }

    /// Whether a migration of these slots would take away anything that it names.
    pub fn meets(&self, slots: &SlotSet) -> bool {
        let slot_of = |unit: u16| Slot::new(unit).or_else(|| home_slot(unit - SLOTS));
        self.has_all_slots()
            || self.units.iter().filter_map(|used| slot_of(used.unit)).any(|slot| slots.contains(slot))
    }

    pub(super) fn put(&self, out: &mut Vec<u8>) {
        put_list(out, &self.units, |used, out| {
            put_varint(out, 2 * u64::from(used.unit) + u64::from(used.access == Access::Write));
        });
    }

    pub(super) fn take(rest: &mut &[u8]) -> Option<Footprint> {
        let units = take_list(rest, |rest| {
            let number: u16 = take_number(rest)?;
            let access = if number % 2 == 1 { Access::Write } else { Access::Read };
            Some(UnitUse { unit: number / 2, access }).filter(|used| used.unit < SLOTS + DATABASES)
        })?;
        units.is_sorted_by(|a, b| a.unit < b.unit).then_some(Footprint { units })
    }
}
