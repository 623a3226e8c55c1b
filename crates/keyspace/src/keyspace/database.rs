//! One database: a table for each slot, and the index of its deadlines.
//!
//! Slots are grouped in pages of 256; a page is created when one of its slots gets its first key. Pages, tables and
//! segments are reference-counted: cloning [`Tables`] clones 64 pointers, and a write to one of two clones copies only
//! the page and the segments that it changes. The index of deadlines is not shared this way; it can be rebuilt from
//! the tables.

use crate::{
    SLOTS, Slot,
    keyspace::{
        big_keys::BigKeys,
        deadline_sorter::DeadlineSorter,
        deadlines::{Counts, Deadlines, SlotDeadlines},
        key_sizes::{KeySizes, SizeClass},
        labels::{LabelIndex, labels_of, take_change},
        table::{Hash, KeyTimes, NewRecord, Part, Record, Sample, Table, ValueMut},
        tombstones::{Displaced, Tombstones},
        totals::Tally,
    },
    slot_of,
    value::{Big, Builder, Content, Data, Encoding, MAX_PACKED, Moment, NewValue, series::Labels},
};
use kvorum_value::defragment_fields;
use std::mem;
use triomphe::Arc;

/// The position of a key: its slot and its hash.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct Locator {
    pub(crate) slot: Slot,
    pub(crate) hash: u64,
}

/// A key and its position, so that it is hashed only once.
#[derive(Clone, Copy, Debug)]
pub struct Key<'a> {
    pub(crate) bytes: &'a [u8],
    pub(crate) at: Locator,
}

impl Key<'_> {
    /// Its hash slot.
    #[inline]
    pub fn slot(self) -> Slot {
        self.at.slot
    }
}

/// A database with the index of its deadlines.
#[derive(Debug)]
pub(crate) struct Database {
    tables: Tables,
    deadlines: Deadlines,
    garbage: Vec<Remains>,
    /// Allocated bytes of the values and flushed keys in it.
    garbage_bytes: u64,
    big_keys: BigKeys,
    key_sizes: KeySizes,
    identity: u16,
}

/// The keys of a database.
#[derive(Clone, Debug)]
pub(crate) struct Tables {
    pages: Vec<Option<Arc<Page>>>,
    hash: Hash,
    totals: Tally,
    /// Change sequence of the last FLUSHDB or SWAPDB. Each key of the database, present or absent, changed then or
    /// later.
    flushed: u64,
    /// `None` at level 1.
    tombstones: Option<Arc<Tombstones>>,
}

const PAGE_SLOTS: usize = 256;
const PAGES: usize = SLOTS as usize / PAGE_SLOTS;

#[derive(Clone, Debug)]
pub(crate) struct Page {
    slots: [SlotTable; PAGE_SLOTS],
    /// Number of keys in all slots of the page.
    keys: usize,
    labels: LabelIndex,
}

#[derive(Clone, Default, Debug)]
struct SlotTable {
    table: Table,
    /// Of the keys, without the slot's own memory.
    totals: Tally,
    /// Number of series with labels.
    labelled: usize,
    /// Change sequence of the last deletion in this slot. An absent key has no change sequence of its own and uses
    /// this one.
    deleted: u64,
}

/// The keys of one slot at one moment. The default has none.
#[derive(Clone, Default, Debug)]
pub(crate) struct SharedSlot(SlotTable);

/// Removed data that take long to free. They are never read, only held to be dropped.
#[derive(Debug)]
#[expect(dead_code, reason = "held only to be dropped")]
pub(crate) enum Remains {
    Page(Arc<Page>),
    Deadlines(Deadlines),
    Slot(Table, Option<SlotDeadlines>),
    Labels(LabelIndex),
    Value(Big),
    Builder(Box<Builder>),
}

/// A removed collection with more elements than this is freed elsewhere.
const FREED_AT_ONCE: usize = 1_000;

#[inline]
fn earliest(deadline_ms: Option<u64>, content: Content<'_>) -> Option<u64> {
    content.next_deadline().map(|of_part| deadline_ms.map_or(of_part, |own| own.min(of_part))).or(deadline_ms)
}

/// The share of a key in the sums of the deadlines.
#[inline]
fn counts(deadline_ms: Option<u64>, content: Content<'_>) -> Counts {
    Counts::of(deadline_ms, content.has_expiring_part())
}

/// The share of a key in the totals of its database.
#[derive(Default)]
struct Removal {
    old: Tally,
    old_due: Option<u64>,
    old_counts: Counts,
    class: Option<SizeClass>,
    labels: Option<Labels>,
}

impl Removal {
    #[inline]
    fn of(key: &[u8], record: &Record<'_>) -> Removal {
        Removal {
            old: Tally::of(key, record),
            old_due: record.next_due(),
            old_counts: counts(record.deadline_ms, record.content),
            class: SizeClass::of(record.form, record.content),
            labels: labels_of(record.content),
        }
    }
}

/// The value of a record that is about to be removed, if it takes long to free. Then its size is added to `bytes`.
fn remains(record: &Record<'_>, bytes: &mut u64) -> Option<Remains> {
    let big = record.big?;
    let is_long = matches!(big.content(), Content::Large(large) if large.len() > FREED_AT_ONCE);
    is_long.then(|| {
        *bytes += record.content.allocated() as u64;
        Remains::Value(big.clone())
    })
}

impl<'a> Record<'a> {
    /// The first time at which the key or a part of its value expires.
    pub(crate) fn next_due(&self) -> Option<u64> {
        earliest(self.deadline_ms, self.content)
    }

    /// The record at this time: without the fields of a hash whose deadline has passed.
    pub(crate) fn as_of<'b>(self, at: Moment<'b>) -> Record<'b>
    where
        'a: 'b,
    {
        Record { value: self.value.as_of(at), ..self }
    }

    /// Accounted bytes of the key with this record, at a feature level.
    pub fn used_memory(&self, key: &[u8], level: u16) -> u64 {
        Tally::of(key, self).bytes_at(level)
    }
}

impl Database {
    pub(crate) fn new(hash: Hash) -> Database {
        let tables =
            Tables { pages: vec![None; PAGES], hash, totals: Tally::default(), flushed: 0, tombstones: None };
        Database {
            tables,
            deadlines: Deadlines::default(),
            garbage: Vec::new(),
            garbage_bytes: 0,
            big_keys: BigKeys::default(),
            key_sizes: KeySizes::default(),
            identity: 0,
        }
    }

    #[must_use]
    pub(crate) fn with_identity(self, identity: u16) -> Database {
        Database { identity, ..self }
    }

    /// Distinguishes the databases of a keyspace for its copies. Unlike the number, it follows the keys through SWAPDB.
    pub(crate) fn identity(&self) -> u16 {
        self.identity
    }

    /// Remembers removed keys from now on.
    pub(crate) fn keep_tombstones(&mut self) {
        self.tables.tombstones.get_or_insert_default();
    }

    /// A copy for reads. Its index of deadlines holds only the earliest one.
    pub(crate) fn frozen(&self) -> Database {
        Database {
            tables: self.tables.clone(),
            deadlines: self.deadlines.only(self.deadlines.first()),
            garbage: Vec::new(),
            garbage_bytes: 0,
            big_keys: BigKeys::default(),
            key_sizes: KeySizes::default(),
            identity: self.identity,
        }
    }

    /// A copy for a trial. Its index of deadlines has one that is always due, so that each command looks at the deadline of its key.
    pub(crate) fn fork(&self) -> Database {
        let always = self.deadlines.first().map(|(_, at)| (0, at));
        Database { deadlines: self.deadlines.only(always), ..self.frozen() }
    }

    /// Prepares an empty database for [shared slots](Self::share_slot), whose deadlines its index will lack.
    pub(crate) fn assume_deadlines(&mut self) {
        self.deadlines = Deadlines::unknown();
    }

    /// Shares a slot of another database, and nothing else of its page. Only commands with keys may run on it.
    pub(crate) fn share_slot(&mut self, source: &Tables, slot: Slot) {
        self.tables.flushed = source.flushed;
        let Some(shared) = source.slot(slot).filter(|shared| shared.totals.keys > 0 || shared.deleted > 0)
        else {
            return;
        };
        self.account(slot, self.tables.totals_of(slot), shared.totals);
        *self.tables.slot_mut(slot) = shared.clone();
    }

    /// Replaces a slot of a database that has [shared slots](Self::share_slot).
    pub(crate) fn replace_slot(&mut self, slot: Slot, SharedSlot(shared): SharedSlot) {
        if self.tables.slot(slot).is_some() || shared.totals.keys > 0 {
            self.account(slot, self.tables.totals_of(slot), shared.totals);
            *self.tables.slot_mut(slot) = shared;
        }
    }

    /// Sets the allocated size of such a database, whichever keys it has. Its nominal size loses its meaning.
    pub(crate) fn assume_bytes(&mut self, bytes: u64) {
        self.tables.totals.allocated = bytes;
        self.tables.totals.nominal = u64::MAX / 2;
    }

    pub(crate) fn tables(&self) -> &Tables {
        &self.tables
    }

    pub(super) fn key_sizes(&self) -> &KeySizes {
        &self.key_sizes
    }

    /// The earliest deadline and the position of its key.
    pub(crate) fn next_due(&self) -> Option<(u64, Locator)> {
        self.deadlines.first()
    }

    /// See [`Deadlines::suspend`].
    pub(crate) fn suspend_expiry(&mut self, deadline_ms: u64, at: Locator) {
        self.deadlines.suspend(deadline_ms, at);
    }

    /// See [`Deadlines::resume`].
    pub(crate) fn resume_expiry(&mut self) {
        self.deadlines.resume();
    }

    /// The earliest deadline of each slot, ascending.
    pub(crate) fn first_deadlines(&self) -> impl Iterator<Item = (u64, Locator)> {
        self.deadlines.firsts()
    }

    /// The positions of the keys that expire, or a part of whose value does, the earliest first.
    pub(crate) fn deadlines(&self) -> impl Iterator<Item = (u64, Locator)> {
        self.deadlines.iter()
    }

    /// See [`Deadlines::sample`].
    pub(crate) fn sample_deadlines(&self, first: usize, step: usize) -> Vec<(u64, Locator)> {
        self.deadlines.sample(first, step)
    }

    pub(crate) fn with_expiring_parts(&self) -> usize {
        self.deadlines.counts().with_parts
    }

    /// The mean of all deadlines; 0 without any.
    pub(crate) fn mean_deadline(&self) -> u64 {
        let mean = self.deadlines.counts().sum_ms.checked_div(self.tables.expiring() as u128);
        u64::try_from(mean.unwrap_or(0)).unwrap_or(u64::MAX)
    }

    /// Stores a key, whether it exists or not. Returns the deadline that it had.
    pub(crate) fn put(&mut self, key: &[u8], at: Locator, record: NewRecord<'_>) -> Option<u64> {
        let deadline_ms = record.deadline_ms;
        let hash = self.tables.hash;
        let table = &mut self.tables.slot_mut(at.slot).table;
        let mut entry = table.entry(&hash, key, at.hash);
        // No total or index changes in this case.
        if entry.as_mut().is_some_and(|entry| entry.overwrite(&record)) {
            return deadline_ms;
        }
        let content = record.value.content();
        let new = Tally::of_parts(key, content, deadline_ms);
        let new_due = earliest(deadline_ms, content);
        let new_counts = counts(deadline_ms, content);
        let labels = labels_of(content);
        let class = SizeClass::of(record.form, content);
        let mut removal = Removal::default();
        let mut old_deadline = None;
        if let Some(entry) = entry {
            let before = entry.record();
            removal = Removal::of(key, &before);
            old_deadline = before.deadline_ms;
            self.garbage.extend(remains(&before, &mut self.garbage_bytes));
            entry.replace(record);
        } else {
            table.insert(&hash, key, at.hash, record);
        }
        let Removal { old, old_due, old_counts, class: old_class, labels: old_labels } = removal;
        self.account(at.slot, old, new);
        self.resized(key, old.nominal, new.nominal);
        self.deadlines.count(at.slot, old_counts, new_counts);
        self.move_due(at, old_due, new_due);
        self.tables.relabel(at, old_labels, labels);
        self.key_sizes.change(at.slot, old_class, class);
        old_deadline
    }

    /// Gives a key another deadline; returns false when the key does not exist.
    pub(crate) fn set_deadline(
        &mut self,
        key: &[u8],
        at: Locator,
        sequence: u64,
        deadline_ms: Option<u64>,
    ) -> bool {
        let hash = self.tables.hash;
        let slot = self.tables.known_slot_mut(at.slot);
        let Some(entry) = slot.and_then(|slot| slot.table.entry(&hash, key, at.hash)) else { return false };
        let before = entry.record();
        let (form, old_deadline, old_due) = (before.form, before.deadline_ms, before.next_due());
        let new_due = earliest(deadline_ms, before.content);
        let old = Tally::of(key, &before);
        let new = Tally::of(key, &Record { deadline_ms, ..before });
        entry.retime(form, KeyTimes { sequence, deadline_ms });
        self.account(at.slot, old, new);
        self.deadlines.count(at.slot, Counts::of(old_deadline, false), Counts::of(deadline_ms, false));
        self.move_due(at, old_due, new_due);
        true
    }

    /// Changes a value, in place when it is a big one. Counts as a use of the key. The deadline stays. An absent key begins with no bytes.
    /// `edit` gets the form of the value, `None` for an absent key, and returns the form that it has from now on; or `None` when it has left
    /// the elements as they were. Returns the new form and the nominal size. A small collection that has become empty is not stored, because
    /// the caller removes it.
    pub(crate) fn edit(
        &mut self,
        key: &[u8],
        at: Locator,
        (sequence, now_ms): (u64, u64),
        edit: impl FnOnce(Option<Encoding>, &mut Data) -> Option<Encoding>,
    ) -> Option<(Encoding, usize)> {
        let hash = self.tables.hash;
        let slot = self.tables.known_slot_mut(at.slot);
        let found = slot.and_then(|slot| Some((slot.table.entry(&hash, key, at.hash)?, &mut slot.totals)));
        let Some((mut entry, totals)) = found else {
            let mut data = Data::default();
            let form = edit(None, &mut data)?;
            let size = data.content().size();
            if !(form.is_collection() && data.is_empty()) {
                let value = NewValue::of(&mut data);
                self.put(key, at, NewRecord { value, form, sequence, deadline_ms: None, now_ms });
            }
            return Some((form, size));
        };
        let (form_before, deadline_ms, value) = entry.open(now_ms);
        let state = |content: Content<'_>| {
            (content.size(), Tally::of_parts(key, content, deadline_ms), earliest(deadline_ms, content))
        };
        let content = match &value {
            ValueMut::Packed(bytes) => Content::Flat(bytes),
            ValueMut::Big(big) => big.content(),
        };
        let (old_size, old, old_due) = state(content);
        let old_counts = counts(None, content);
        let mut relabelled = None;
        let mut old_class = None;
        let mut class = None;
        let edit = |data: &mut Data| {
            old_class = SizeClass::of_data(form_before, data);
            edit(Some(form_before), data).inspect(|form| class = SizeClass::of_data(*form, data))
        };
        let (form, size, new, new_due, new_counts);
        if matches!(content, Content::Flat(_)) && old_size <= MAX_PACKED {
            // With room, so that most changes need no second allocation.
            let mut data = Data::Flat(Vec::with_capacity(MAX_PACKED).into());
            data.flat_mut().extend_from_slice(content.flat());
            form = edit(&mut data)?;
            (size, new, new_due) = state(data.content());
            if form.is_collection() && data.is_empty() {
                return Some((form, size));
            }
            new_counts = counts(None, data.content());
            entry.replace(NewRecord { value: NewValue::of(&mut data), form, sequence, deadline_ms, now_ms });
        } else {
            let ValueMut::Big(big) = value else { unreachable!("a packed value is short") };
            form = big.edit(hash.seed(), |data| {
                let form = edit(data);
                relabelled = take_change(data);
                form
            })?;
            (size, new, new_due) = state(big.content());
            new_counts = counts(None, big.content());
            // A value that has shrunk returns into its record.
            match big.content().packed().map(<[u8]>::to_vec) {
                Some(bytes) => entry.replace(NewRecord {
                    value: NewValue::Bytes(&bytes),
                    form,
                    sequence,
                    deadline_ms,
                    now_ms,
                }),
                None => entry.stamp(form, sequence),
            }
        }
        if new != old {
            // The page counts keys only, and their number stays.
            totals.change(old, new);
            self.tables.totals.change(old, new);
            self.resized(key, old.nominal, new.nominal);
        }
        self.deadlines.count(at.slot, old_counts, new_counts);
        self.key_sizes.change(at.slot, old_class, class);
        if let Some([old, new]) = relabelled {
            self.tables.relabel(at, old, new);
        }
        if new_due != old_due {
            self.move_due(at, old_due, new_due);
        }
        Some((form, size))
    }

    /// Calls `f` with the value of an existing key, to be stored again. A big value is shared, not copied.
    pub(crate) fn copy_value<T>(&self, key: &[u8], at: Locator, f: impl FnOnce(NewValue<'_>) -> T) -> T {
        let record = self.tables.get(key, at).expect("the caller has seen the key");
        match self.tables.slot(at.slot).and_then(|slot| slot.table.big(key, at.hash)) {
            Some(big) => f(NewValue::Big(big)),
            None => f(NewValue::Bytes(record.content.flat())),
        }
    }

    /// Notes that SWAPDB put this database in another's place: for the clients there, each key has changed.
    pub(crate) fn swapped(&mut self, sequence: u64) {
        self.tables.flushed = sequence;
    }

    /// Removes a key; returns false when it does not exist.
    pub(crate) fn remove(&mut self, key: &[u8], at: Locator, sequence: u64) -> bool {
        let Some(changed) = self.take(key, at, sequence) else { return false };
        self.bury(at, changed);
        true
    }

    /// Removes the key at this position that has the sequence `changed`, and puts its name into `key`. Returns whether there was one.
    pub(crate) fn remove_unchanged(
        &mut self,
        at: Locator,
        changed: u64,
        sequence: u64,
        key: &mut Vec<u8>,
    ) -> bool {
        let unchanged = self.tables.at(at).filter(|(_, record)| record.sequence == changed);
        // Keys with the same hash lie in another order on another replica.
        let Some((name, record)) = unchanged.min_by_key(|(name, _)| *name) else { return false };
        key.clear();
        key.extend_from_slice(name);
        let removal = Removal::of(key, &record);
        self.garbage.extend(remains(&record, &mut self.garbage_bytes));
        self.unlink(key, at, sequence, removal);
        self.bury(at, changed);
        true
    }

    fn bury(&mut self, at: Locator, changed: u64) {
        if let Some(tombstones) = &mut self.tables.tombstones {
            Arc::make_mut(tombstones).push(at.hash, changed);
        }
    }

    /// Gives a key the record that it had before a trial, and its slot the sequence of the last deletion.
    pub(crate) fn restore(&mut self, key: &[u8], at: Locator, record: Option<NewRecord<'_>>, deleted: u64) {
        match record {
            Some(record) => _ = self.put(key, at, record),
            None => _ = self.take(key, at, deleted),
        }
        if self.tables.slot_deleted(at.slot) != deleted {
            self.tables.slot_mut(at.slot).deleted = deleted;
        }
    }

    /// Takes over what another shard remembers: its last flush, its tombstones, and the last deletion of each slot.
    pub(crate) fn inherit_deletions(&mut self, flushed: u64, tombstones: Tombstones, slots: &[(Slot, u64)]) {
        self.tables.flushed = flushed;
        self.tables.tombstones = Some(Arc::new(tombstones));
        for &(slot, deleted) in slots {
            self.tables.slot_mut(slot).deleted = deleted;
        }
    }

    /// Takes back the tombstone of the last removal.
    pub(crate) fn restore_tombstone(&mut self, displaced: Displaced) {
        if let Some(tombstones) = &mut self.tables.tombstones {
            Arc::make_mut(tombstones).pop(displaced);
        }
    }

    /// Removes a key without a tombstone. Returns the sequence of its last change.
    #[inline]
    fn take(&mut self, key: &[u8], at: Locator, sequence: u64) -> Option<u64> {
        let before = self.tables.get(key, at)?;
        let (removal, changed) = (Removal::of(key, &before), before.sequence);
        self.garbage.extend(remains(&before, &mut self.garbage_bytes));
        self.unlink(key, at, sequence, removal);
        Some(changed)
    }

    /// Takes a key that exists out of its table, the totals and the index of deadlines.
    #[inline]
    fn unlink(&mut self, key: &[u8], at: Locator, sequence: u64, removal: Removal) {
        let Removal { old, old_due, old_counts, class, labels } = removal;
        self.key_sizes.change(at.slot, class, None);
        self.tables.relabel(at, labels, None);
        let hash = self.tables.hash;
        let slot = self.tables.slot_mut(at.slot);
        slot.table.remove(&hash, key, at.hash);
        slot.deleted = sequence;
        self.account(at.slot, old, Tally::default());
        self.resized(key, old.nominal, 0);
        self.deadlines.count(at.slot, old_counts, Counts::default());
        self.move_due(at, old_due, None);
    }

    /// Number of removed pieces of data that take long to free.
    pub(crate) fn garbage(&self) -> usize {
        self.garbage.len()
    }

    pub(crate) fn garbage_bytes(&self) -> u64 {
        self.garbage_bytes
    }

    /// Takes the removed data that take long to free.
    pub(crate) fn take_garbage(&mut self) -> Vec<Remains> {
        self.garbage_bytes = 0;
        mem::take(&mut self.garbage)
    }

    /// Removes all keys, and returns them.
    pub(crate) fn flush(&mut self, sequence: u64) -> Database {
        let mut empty = Database::new(self.tables.hash).with_identity(self.identity);
        empty.tables.flushed = sequence;
        empty.tables.tombstones = self.tables.tombstones.as_ref().map(|_| Arc::default());
        empty.adopt_garbage(self);
        mem::replace(self, empty)
    }

    /// Leaves the data of a database that nobody needs any more to those who free it.
    pub(crate) fn discard(&mut self, mut other: Database) {
        self.adopt_garbage(&mut other);
        self.garbage_bytes += other.tables.totals.allocated;
        self.garbage.extend(other.tables.pages.into_iter().flatten().map(Remains::Page));
        self.garbage.push(Remains::Deadlines(other.deadlines));
    }

    fn account(&mut self, slot: Slot, old: Tally, new: Tally) {
        self.tables.account(slot, old, new);
    }

    /// Takes over the keys of a database. No slot has keys in both.
    pub(crate) fn absorb(&mut self, mut other: Database) {
        let largest: Vec<_> = other.largest().into_iter().map(|(bytes, key)| (bytes, key.to_vec())).collect();
        let slots: Vec<Slot> =
            other.tables.slots().filter(|slot| other.tables.count_in_slot(*slot) > 0).collect();
        self.tables.put_labels(other.tables.take_labels(&slots));
        other.key_sizes.move_slots(&slots, &mut self.key_sizes);
        for slot in slots {
            let SlotTable { table, totals, labelled, .. } = std::mem::take(other.tables.slot_mut(slot));
            let own = self.tables.slot_mut(slot);
            own.table = table;
            own.labelled = labelled;
            self.account(slot, Tally::default(), totals);
            other.deadlines.take(slot).into_iter().for_each(|due| self.deadlines.put(slot, due));
        }
        largest.iter().for_each(|(bytes, key)| self.resized(key, 0, *bytes));
        other.tables.totals = Tally::default();
        self.discard(other);
    }

    /// Removes the keys of these slots, without work for each key. For WATCH, every key of these slots has changed.
    pub(crate) fn clear_slots(&mut self, slots: &[Slot], sequence: u64) {
        let labels = self.tables.take_labels(slots);
        self.garbage.extend(labels.into_iter().map(|(_, index)| Remains::Labels(index)));
        self.key_sizes.move_slots(slots, &mut KeySizes::default());
        for &slot in slots {
            let empty = SlotTable { deleted: sequence, ..SlotTable::default() };
            let totals = self.tables.totals_of(slot);
            self.account(slot, totals, Tally::default());
            let SlotTable { table, .. } = mem::replace(self.tables.slot_mut(slot), empty);
            self.garbage.push(Remains::Slot(table, self.deadlines.take(slot)));
        }
        if let Some(tombstones) = &mut self.tables.tombstones {
            Arc::make_mut(tombstones).forget_up_to(sequence);
        }
    }

    /// Moves the keys of these slots into a database of their own.
    pub(crate) fn take_slots(&mut self, slots: &[Slot], sequence: u64) -> Database {
        let mut taken = Database::new(self.tables.hash);
        taken.tables.tombstones.clone_from(&self.tables.tombstones);
        taken.tables.put_labels(self.tables.take_labels(slots));
        self.key_sizes.move_slots(slots, &mut taken.key_sizes);
        for &slot in slots {
            self.move_slot(slot, &mut taken);
            self.tables.slot_mut(slot).deleted = sequence;
        }
        if let Some(tombstones) = &mut self.tables.tombstones {
            Arc::make_mut(tombstones).forget_up_to(sequence);
        }
        taken
    }

    /// Undoes [`take_slots`](Self::take_slots), and all later changes of those slots.
    pub(crate) fn restore_slots(&mut self, mut taken: Database) {
        let slots: Vec<Slot> =
            taken.tables.slots().filter(|slot| taken.tables.count_in_slot(*slot) > 0).collect();
        drop(self.take_slots(&slots, 0));
        self.tables.put_labels(taken.tables.take_labels(&slots));
        taken.key_sizes.move_slots(&slots, &mut self.key_sizes);
        for slot in slots {
            taken.move_slot(slot, self);
        }
        self.tables.tombstones = taken.tables.tombstones;
    }

    /// Moves a slot to a database that has no keys in it. Its labels and key sizes have moved already.
    fn move_slot(&mut self, slot: Slot, to: &mut Database) {
        let totals = self.tables.totals_of(slot);
        self.account(slot, totals, Tally::default());
        *to.tables.slot_mut(slot) = mem::take(self.tables.slot_mut(slot));
        to.account(slot, Tally::default(), totals);
        if let Some(due) = self.deadlines.take(slot) {
            to.deadlines.put(slot, due);
        }
    }

    /// Leaves an incomplete value to those who free removed data.
    pub(crate) fn discard_builder(&mut self, builder: Option<Builder>) {
        self.garbage.extend(builder.map(|builder| Remains::Builder(Box::new(builder))));
    }

    /// Takes over the removed data of another database.
    pub(crate) fn adopt_garbage(&mut self, other: &mut Database) {
        self.garbage.append(&mut other.garbage);
        self.garbage_bytes += mem::take(&mut other.garbage_bytes);
    }

    /// The largest keys that are known, with their nominal sizes, the largest first.
    pub(crate) fn largest(&self) -> Vec<(u64, &[u8])> {
        self.big_keys.largest(|key| self.tables.size_of(key))
    }

    /// See [`Deadlines::prefetch`].
    pub(crate) fn prefetch_deadlines(&self, slots: impl Iterator<Item = Slot>) {
        self.deadlines.prefetch(slots);
    }

    #[inline]
    fn resized(&mut self, key: &[u8], before: u64, after: u64) {
        if self.big_keys.resized(key, before, after) {
            self.big_keys.clean_up(|key| self.tables.size_of(key));
        }
    }

    fn move_due(&mut self, at: Locator, from: Option<u64>, to: Option<u64>) {
        if from == to {
            return;
        }
        // Two keys of a slot can have the same hash and deadline. The index keeps the element while one of them needs
        // it.
        match (from.filter(|from| self.tables.key_due(at, *from).is_none()), to) {
            (Some(from), Some(to)) => self.deadlines.replace(from, to, at),
            (Some(from), None) => self.deadlines.remove(from, at),
            (None, Some(to)) => self.deadlines.insert(to, at),
            (None, None) => {}
        }
    }
}

/// Builds a database from its keys. Slots come in ascending order, the keys of a slot in hash order, each key once.
#[derive(Debug)]
pub(crate) struct Loader {
    database: Database,
    slot: Slot,
    /// Those of the current slot.
    deadlines: DeadlineSorter,
}

impl Loader {
    pub(crate) fn new(hash: Hash, flushed: u64, tombstones: Option<Tombstones>) -> Loader {
        let mut database = Database::new(hash);
        database.tables.flushed = flushed;
        database.tables.tombstones = tombstones.map(Arc::new);
        Loader { database, slot: Slot::FIRST, deadlines: DeadlineSorter::default() }
    }

    /// Begins a slot.
    pub(crate) fn slot(&mut self, slot: Slot, deleted: u64) {
        self.end_slot();
        self.slot = slot;
        self.database.tables.slot_mut(slot).deleted = deleted;
    }

    /// Adds a key.
    pub(crate) fn add(&mut self, key: &[u8], at: Locator, record: NewRecord<'_>) {
        let deadline_ms = record.deadline_ms;
        let totals = Tally::of_parts(key, record.value.content(), deadline_ms);
        let due = earliest(deadline_ms, record.value.content());
        self.database.deadlines.count(
            at.slot,
            Counts::default(),
            counts(deadline_ms, record.value.content()),
        );
        self.database.tables.relabel(at, None, labels_of(record.value.content()));
        self.database.key_sizes.change(at.slot, None, SizeClass::of(record.form, record.value.content()));
        let hash = self.database.tables.hash;
        let slot = self.database.tables.slot_mut(at.slot);
        slot.table.insert(&hash, key, at.hash, record);
        self.database.tables.account(at.slot, Tally::default(), totals);
        self.database.resized(key, 0, totals.nominal);
        if let Some(due) = due {
            self.deadlines.push(due, at.hash);
        }
    }

    fn end_slot(&mut self) {
        self.database.deadlines.load(self.slot, self.deadlines.finish());
    }

    /// Returns the database.
    pub(crate) fn finish(mut self) -> Database {
        self.end_slot();
        self.database
    }
}

impl Tables {
    pub(crate) fn len(&self) -> usize {
        self.totals.keys
    }

    pub(crate) fn expiring(&self) -> usize {
        self.totals.expiring
    }

    pub(crate) fn tally(&self) -> Tally {
        self.totals
    }

    /// Nominal size of a key; 0 when it is absent.
    fn size_of(&self, key: &[u8]) -> u64 {
        let at = Locator { slot: slot_of(key), hash: self.hash.of(key) };
        self.get(key, at).map_or(0, |record| Tally::of(key, &record).nominal)
    }

    pub(crate) fn flushed(&self) -> u64 {
        self.flushed
    }

    pub(crate) fn tombstones(&self) -> Option<&Tombstones> {
        self.tombstones.as_deref()
    }

    /// Whether a key that is absent now, and was at a change sequence, may have existed in between. It errs only if the database was flushed or
    /// swapped behind other changes, or if thousands of newer keys were removed, one of them in the same slot.
    pub(crate) fn may_have_existed(&self, at: Locator, since: u64) -> bool {
        let was_removed = || self.tombstones().is_none_or(|tombstones| tombstones.may_have(at.hash, since));
        self.flushed > since.saturating_add(1) || self.slot_deleted(at.slot) > since && was_removed()
    }

    /// Change sequence of the slot's last deletion.
    pub(crate) fn slot_deleted(&self, slot: Slot) -> u64 {
        self.slot(slot).map_or(0, |slot| slot.deleted)
    }

    pub(crate) fn count_in_slot(&self, slot: Slot) -> usize {
        self.slot(slot).map_or(0, |slot| slot.totals.keys)
    }

    pub(crate) fn shared_slot(&self, slot: Slot) -> SharedSlot {
        SharedSlot(self.slot(slot).cloned().unwrap_or_default())
    }

    pub(crate) fn totals_of(&self, slot: Slot) -> Tally {
        self.slot(slot).map_or(Tally::default(), |slot| slot.totals)
    }

    /// The table of a key's slot, if there is one, and the hash of the key.
    pub(crate) fn table(&self, at: Locator) -> Option<(&Table, u64)> {
        Some((&self.slot(at.slot)?.table, at.hash))
    }

    /// The keys from this position to the end of its segment.
    pub(crate) fn part(&self, at: Locator) -> Part {
        self.slot(at.slot).map_or(&Table::default(), |slot| &slot.table).part(at.hash)
    }

    /// A clone with the counts and tombstones only.
    pub(crate) fn without_keys(&self) -> Tables {
        Tables { pages: vec![None; PAGES], tombstones: self.tombstones.clone(), ..*self }
    }

    pub(crate) fn get(&self, key: &[u8], at: Locator) -> Option<Record<'_>> {
        self.slot(at.slot)?.table.get(key, at.hash)
    }

    #[inline]
    fn relabel(&mut self, at: Locator, old: Option<Labels>, new: Option<Labels>) {
        if old.as_ref().map(|labels| labels.as_ptr()) != new.as_ref().map(|labels| labels.as_ptr()) {
            let slot = self.slot_mut(at.slot);
            slot.labelled = slot.labelled + usize::from(new.is_some()) - usize::from(old.is_some());
            let hash = self.hash;
            self.page_mut(at.slot).labels.change(&hash, at, old, new);
        }
    }

    /// The indexes of the pages that have series with labels.
    pub(crate) fn label_indexes(&self) -> impl Iterator<Item = &LabelIndex> {
        self.pages.iter().flatten().map(|page| &page.labels).filter(|index| !index.is_empty())
    }

    /// Takes ascending slots that are about to leave out of the label indexes. Each part comes with a slot of its page.
    fn take_labels(&mut self, slots: &[Slot]) -> Vec<(Slot, LabelIndex)> {
        debug_assert!(slots.is_sorted());
        let mut parts = Vec::new();
        for slots in slots.chunk_by(|a, b| a.index() / PAGE_SLOTS == b.index() / PAGE_SLOTS) {
            let leaving: usize = slots.iter().filter_map(|slot| Some(self.slot(*slot)?.labelled)).sum();
            if leaving == 0 {
                continue;
            }
            let page = self.page_mut(slots[0]);
            let part = if leaving == page.slots.iter().map(|slot| slot.labelled).sum::<usize>() {
                mem::take(&mut page.labels)
            } else {
                page.labels.split_off(|slot| slots.binary_search(&slot).is_ok())
            };
            parts.push((slots[0], part));
        }
        parts
    }

    fn put_labels(&mut self, parts: Vec<(Slot, LabelIndex)>) {
        for (slot, part) in parts {
            self.page_mut(slot).labels.merge(part);
        }
    }

    /// The keys of this slot and hash.
    pub(crate) fn at(&self, at: Locator) -> impl Iterator<Item = (&[u8], Record<'_>)> {
        self.slot(at.slot).into_iter().flat_map(move |slot| slot.table.with_hash(&self.hash, at.hash))
    }

    /// Calls `visit` with a run of `count` neighbours, or all keys if there are fewer, for each pair of random numbers. Nearly all keys have
    /// the same chance to be among them.
    pub(crate) fn sample<'a>(
        &'a self,
        runs: impl Iterator<Item = [u64; 2]>,
        count: usize,
        visit: &mut impl FnMut(Slot, Sample<'a>),
    ) {
        struct Part<'a> {
            slot: Slot,
            table: &'a Table,
            rank: usize,
            keys: usize,
            random: u64,
        }
        // The tables are found first, so that the waits for their memory overlap.
        let mut parts = Vec::new();
        for [first, random] in runs {
            let Some((mut slot, mut rank)) = self.rank(first) else { return };
            let mut left = count.min(self.len());
            while let Some(SlotTable { table, totals, .. }) = self.slot(slot) {
                let keys = if totals.keys > count { left } else { left.min(totals.keys - rank) };
                table.prefetch_run(random, 0);
                parts.push(Part { slot, table, rank, keys, random });
                left -= keys;
                let next = || self.next_slot(slot.number() + 1).or_else(|| self.next_slot(0));
                let Some(next) = (left > 0).then(next).flatten() else { break };
                (slot, rank) = (next, 0);
            }
        }
        for part in &parts {
            part.table.prefetch_run(part.random, 1);
        }
        for Part { slot, table, rank, keys, random } in parts {
            for sample in table.run(rank, count, random).take(keys) {
                visit(slot, sample);
            }
        }
    }

    /// A key of this slot and hash that is due then.
    pub(crate) fn key_due(&self, at: Locator, deadline_ms: u64) -> Option<&[u8]> {
        self.slot(at.slot)?.table.key_due(&self.hash, at.hash, deadline_ms)
    }

    /// Calls `visit` with the hash, key and record of each key of a slot, in hash order from hash `from` on, until it
    /// returns false.
    pub(crate) fn visit_slot(
        &self,
        slot: Slot,
        from: u64,
        visit: &mut dyn FnMut(u64, &[u8], Record<'_>) -> bool,
    ) {
        if let Some(slot) = self.slot(slot) {
            slot.table.visit(&self.hash, from, visit);
        }
    }

    /// Like [`visit_slot`](Self::visit_slot), for the keys that `is_wanted` accepts. The others need no hashing and sorting.
    pub(crate) fn visit_matches(
        &self,
        slot: Slot,
        is_wanted: &impl Fn(&[u8]) -> bool,
        visit: &mut dyn FnMut(u64, &[u8], Record<'_>) -> bool,
    ) {
        if let Some(slot) = self.slot(slot) {
            slot.table.visit_matches(&self.hash, is_wanted, visit);
        }
    }

    /// All slots that have or had a key, and others of the same pages.
    pub(crate) fn slots(&self) -> impl Iterator<Item = Slot> {
        let pages = self.pages.iter().enumerate().filter(|(_, page)| page.is_some());
        pages
            .flat_map(|(page, _)| page * PAGE_SLOTS..(page + 1) * PAGE_SLOTS)
            .filter_map(|number| Slot::new(u16::try_from(number).ok()?))
    }

    /// The first slot with number `from` or higher that has a key.
    pub(crate) fn next_slot(&self, from: u16) -> Option<Slot> {
        let mut number = from;
        while let Some(slot) = Slot::new(number) {
            match &self.pages[slot.index() / PAGE_SLOTS] {
                Some(page) if page.slots[slot.index() % PAGE_SLOTS].totals.keys > 0 => return Some(slot),
                Some(page) if page.keys > 0 => number += 1,
                _ => number = (number / PAGE_SLOTS as u16 + 1) * PAGE_SLOTS as u16,
            }
        }
        None
    }

    /// A random key and its record, chosen by two random numbers. A slot is chosen in proportion to its number of
    /// keys, so nearly all keys of the database have the same chance. `None` when the numbers select no key, as in an
    /// empty database. The result depends on the layout in memory.
    pub(crate) fn random(&self, first: u64, second: u64) -> Option<(&[u8], Record<'_>)> {
        self.slot_by_rank(first)?.0.table.random(second)
    }

    /// Like [`random`](Self::random), with the same result on every replica: it chooses by the order of hashes.
    pub(crate) fn random_in_order(&self, first: u64, second: u64) -> Option<Vec<u8>> {
        /// In a larger slot, counting starts at a random hash, and ends after fewer keys than this.
        const COUNTED: usize = 64;
        let (slot, rank) = self.slot_by_rank(first)?;
        let (mut left, mut found) = (rank % COUNTED, None);
        let mut count = |_, key: &[u8], _: Record<'_>| {
            match left.checked_sub(1) {
                Some(less) => left = less,
                None => found = Some(key.to_vec()),
            }
            found.is_none()
        };
        let from = if slot.totals.keys > COUNTED { second } else { 0 };
        if slot.table.visit(&self.hash, from, &mut count) {
            slot.table.visit(&self.hash, 0, &mut count);
        }
        found
    }

    fn slot_by_rank(&self, number: u64) -> Option<(&SlotTable, usize)> {
        let (slot, rank) = self.rank(number)?;
        Some((self.slot(slot)?, rank))
    }

    /// The slot of the key that a number selects among all keys, and the rank of that key in the slot.
    fn rank(&self, number: u64) -> Option<(Slot, usize)> {
        let mut left = usize::try_from(number.checked_rem(self.totals.keys as u64)?).ok()?;
        for (first, page) in (0..).step_by(PAGE_SLOTS).zip(&self.pages) {
            let Some(page) = page else { continue };
            if left >= page.keys {
                left -= page.keys;
                continue;
            }
            for (number, slot) in (first..).zip(&page.slots) {
                if left < slot.totals.keys {
                    return Some((Slot::new(number)?, left));
                }
                left -= slot.totals.keys;
            }
        }
        None
    }

    fn slot(&self, slot: Slot) -> Option<&SlotTable> {
        Some(&self.pages[slot.index() / PAGE_SLOTS].as_deref()?.slots[slot.index() % PAGE_SLOTS])
    }

    fn account(&mut self, slot: Slot, old: Tally, new: Tally) {
        if old == new {
            return;
        }
        let page = self.page_mut(slot);
        page.keys += new.keys;
        page.keys -= old.keys;
        let totals = &mut page.slots[slot.index() % PAGE_SLOTS].totals;
        let before = totals.with_slot();
        totals.change(old, new);
        let after = totals.with_slot();
        self.totals.change(before, after);
    }

    /// Like [`slot_mut`](Self::slot_mut), for a slot that has or had a key. `None` for some others.
    fn known_slot_mut(&mut self, slot: Slot) -> Option<&mut SlotTable> {
        let page = self.pages[slot.index() / PAGE_SLOTS].as_mut()?;
        Some(&mut Arc::make_mut(page).slots[slot.index() % PAGE_SLOTS])
    }

    fn slot_mut(&mut self, slot: Slot) -> &mut SlotTable {
        &mut self.page_mut(slot).slots[slot.index() % PAGE_SLOTS]
    }

    fn page_mut(&mut self, slot: Slot) -> &mut Page {
        let page = self.pages[slot.index() / PAGE_SLOTS].get_or_insert_default();
        Arc::make_mut(page)
    }
}

defragment_fields!(Database: tables, deadlines, key_sizes);
defragment_fields!(Tables: pages);
defragment_fields!(Page: slots, labels);
defragment_fields!(SlotTable: table);

impl Default for Page {
    fn default() -> Page {
        Page { slots: std::array::from_fn(|_| SlotTable::default()), keys: 0, labels: LabelIndex::default() }
    }
}
