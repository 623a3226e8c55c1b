//! The data of slots on their way to another shard. `crates/cluster/FORMATS.md`, "Slot migration", describes the stream; it is persisted and frozen.
//!
//! The source [exports](export) some slots as they are at one moment, and from then on lists their changes in the [`redo`] stream. The target
//! runs both into a [second keyspace](staging), which no client sees. Commands travel instead of values, so a large key that changes all the
//! time is sent once.
//!
//! Left out: who owns a slot, and when that changes.

pub(crate) mod export;
pub(crate) mod libraries;
pub(crate) mod pieces;
pub(crate) mod redo;
pub(crate) mod staging;

use crate::{
    Clients, Command, Flags, Keyspace, Slot, Totals,
    keyspace::{checksum::Change, totals::Tally},
    value::Rules,
};

/// The kinds of records. Each begins with one text, the head, whose first byte is its kind.
const KEY: u8 = 1;
const COMMAND: u8 = 2;
const REMOVAL: u8 = 3;
const EXPIRED_FIELDS: u8 = 4;
const SCRIPTS: u8 = 5;
const TOTALS: u8 = 6;

/// Whether a command is in the stream even if it has failed. LSET may convert its list first, and fails alike on both shards.
fn is_redone_after_failure(command: &Command, rules: &Rules) -> bool {
    command.flags.has(Flags::CONVERTS_FIRST) && rules.follows_8_6()
}

impl Keyspace {
    /// The counts over some slots, in all databases.
    pub fn totals_of(&self, slots: impl Iterator<Item = Slot>) -> Totals {
        let tally = self.tally_of(slots);
        Totals { keys: tally.keys, expiring: tally.expiring, bytes: tally.bytes_at(self.rules.level) }
    }

    fn tally_of(&self, slots: impl Iterator<Item = Slot>) -> Tally {
        let mut totals = Tally::default();
        for slot in slots {
            for database in &self.databases[..self.touched] {
                totals.change(Tally::default(), database.tables().totals_of(slot).with_slot());
            }
        }
        totals
    }

    /// Removes the keys of these slots, which are ascending, and ends the waits for them. It visits no key.
    pub fn release(&mut self, slots: &[Slot], clients: &mut dyn Clients) {
        self.clear_slots(slots, "moved-out");
        self.notify(0, "moved-out", b"");
        self.displace_waiters(slots, clients);
    }

    fn clear_slots(&mut self, slots: &[Slot], event: &'static str) {
        self.sequence += 1;
        self.touch(self.databases() - 1);
        for db in 0..self.databases() {
            self.before_clear(db, Some(slots));
        }
        self.databases.iter_mut().for_each(|database| database.clear_slots(slots, self.sequence));
        let numbers: Vec<u8> = slots.iter().flat_map(|slot| slot.number().to_le_bytes()).collect();
        self.checksum.note(0, self.sequence, &Change { detail: &[&numbers], ..Change::of(event, b"") });
    }
}
