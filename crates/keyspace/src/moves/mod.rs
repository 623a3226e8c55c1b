//! The data of slots on their way to another shard. `crates/cluster/FORMATS.md`, "Slot migration", describes the stream; it is persisted and frozen.
//!
//! The source [exports](export) some slots as they are at one moment, and from then on lists their changes in the [`redo`] stream. The target
//! runs both into a [second keyspace](staging), which no client sees. Commands travel instead of values, so a large key that changes all the
//! time is sent once. A [pinned](crate::pinned) database counts as part of its home slot.
//!
//! Left out: who owns a slot, and when that changes.

mod arriving;
mod deletions;
pub(crate) mod export;
pub(crate) mod libraries;
pub(crate) mod pieces;
pub(crate) mod redo;
pub(crate) mod staging;

use crate::{
    Clients, Command, Flags, Keyspace, Slot, Totals,
    keyspace::{checksum::Change, totals::Tally},
    slot::pinned::{homed_at, homed_in},
    value::Rules,
};

/// The kinds of records. Each begins with one text, the head, whose first byte is its kind.
const KEY: u8 = 1;
const COMMAND: u8 = 2;
const REMOVAL: u8 = 3;
const EXPIRED_FIELDS: u8 = 4;
const SCRIPTS: u8 = 5;
const TOTALS: u8 = 6;
const SEQUENCE: u8 = 7;
const DELETIONS: u8 = 8;

/// Whether a command is in the stream even if it has failed. LSET may convert its list first, and fails alike on both shards.
fn is_redone_after_failure(command: &Command, rules: &Rules) -> bool {
    command.flags.has(Flags::CONVERTS_FIRST) && rules.follows_8_6()
}

impl Keyspace {
    /// The counts over some slots of database 0, and over the databases that are pinned to them.
    pub fn totals_of(&self, slots: impl Iterator<Item = Slot>) -> Totals {
        self.tally_of(slots).totals_at(self.rules.level)
    }

    /// The counts over a database.
    pub fn totals_of_database(&self, db: u16) -> Totals {
        self.tables(db).tally().totals_at(self.rules.level)
    }

    fn tally_of(&self, slots: impl Iterator<Item = Slot>) -> Tally {
        let mut totals = Tally::default();
        for slot in slots {
            totals.change(Tally::default(), self.tables(0).totals_of(slot).with_slot());
            if let Some(db) = homed_at(slot).filter(|db| *db < self.databases() && self.len(*db) > 0) {
                totals.change(Tally::default(), self.tables(db).tally());
            }
        }
        totals
    }

    /// Removes the keys of these slots, which are ascending, and the databases that are pinned to them, and ends the waits for them. It visits no key.
    pub fn release(&mut self, slots: &[Slot], clients: &mut dyn Clients) {
        self.clear_slots(slots, "moved-out");
        self.notify(0, "moved-out", b"");
        self.displace_waiters(slots, clients);
    }

    fn clear_slots(&mut self, slots: &[Slot], event: &'static str) {
        self.sequence += 1;
        self.touch(0);
        self.before_clear(0, Some(slots));
        self.databases[0].clear_slots(slots, self.sequence);
        for db in homed_in(self.databases(), slots) {
            self.touch(db);
            self.before_clear(db, None);
            let database = &mut self.databases[usize::from(db)];
            let removed = database.flush(self.sequence);
            database.discard(removed);
        }
        let numbers: Vec<u8> = slots.iter().flat_map(|slot| slot.number().to_le_bytes()).collect();
        self.checksum.note(0, self.sequence, &Change { detail: &[&numbers], ..Change::of(event, b"") });
    }
}
