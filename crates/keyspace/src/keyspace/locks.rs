//! The slots of database 0 that a cross-slot request has locked. Expiration, eviction and blocked commands leave
//! them alone. The caller keeps other commands away, and stores the lock.

use super::Keyspace;
use crate::command::{routed, series, transaction};
use crate::{Args, Command, Flags, SLOTS, Slot, Watched, lookup, slot_of};

/// One bit for each slot.
#[derive(Clone, Debug)]
pub(crate) struct LockedSlots(Box<[u64; SLOTS as usize / 64]>);

impl Keyspace {
    /// Adds slots to the lock, and creates that if necessary.
    pub fn lock_slots(&mut self, slots: impl Iterator<Item = Slot>) {
        let locked = self.locked.get_or_insert_with(|| LockedSlots(Box::new([0; _])));
        for slot in slots {
            locked.0[slot.index() / 64] |= 1 << (slot.index() % 64);
        }
    }

    /// Ends the lock.
    pub fn unlock_slots(&mut self) {
        self.locked = None;
    }

    /// Whether there is a lock, even one without slots.
    #[inline]
    pub fn has_lock(&self) -> bool {
        self.locked.is_some()
    }

    /// Whether the keys of this slot and database are locked.
    #[inline]
    pub fn is_locked(&self, db: u16, slot: Slot) -> bool {
        let has_bit = |locked: &LockedSlots| locked.0[slot.index() / 64] & 1 << (slot.index() % 64) != 0;
        db == 0 && self.locked.as_ref().is_some_and(has_bit)
    }

    pub(crate) fn is_key_locked(&self, db: u16, key: &[u8]) -> bool {
        self.has_lock() && self.is_locked(db, slot_of(key))
    }
}

impl Command {
    /// Whether the command has to wait for a lock that has the slots for which `is_locked` is true. A script may
    /// still meet one of them while it runs.
    pub fn meets_lock(&self, db: u16, args: Args<'_>, is_locked: &dyn Fn(Slot) -> bool) -> bool {
        if self.flags.has(Flags::ROUTED) {
            let inner =
                routed::inner(self, args).and_then(|args| Some((lookup(args[0])?.resolve(args).ok()?, args)));
            return inner.is_some_and(|(command, args)| command.meets_lock(db, args, is_locked));
        }
        if db != 0 {
            return self.flushes_all_databases();
        }
        let mut meets = false;
        if self.transaction {
            transaction::for_each_command(args, &mut |command, args| {
                meets |= command.meets_lock(db, args, is_locked)
            });
            self.for_each_watched_slot(args, &mut |slot| meets |= is_locked(slot));
            return meets;
        }
        self.for_each_key(args, &mut |key| meets |= is_locked(slot_of(key)));
        // DEBUG POPULATE, for example, declares no keys.
        let finds_keys =
            self.keys.is_empty() && self.is_write() && !self.is_scripting() && !self.flags.has(Flags::FAST);
        meets || finds_keys || routed::covers_all_keys(self) || series::is_search_part(self)
    }

    /// Calls `f` with the slot of each key that a transaction watches.
    pub fn for_each_watched_slot(&self, args: Args<'_>, f: &mut dyn FnMut(Slot)) {
        let mut packed = args.get(1).copied().filter(|_| self.transaction).unwrap_or_default();
        while let Ok(watched) = Watched::unpack(&mut packed) {
            f(slot_of(&watched.key));
        }
    }
}
