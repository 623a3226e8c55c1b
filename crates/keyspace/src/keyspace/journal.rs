//! Trials: commands run on the real data, their writes are recorded, and then everything is taken back.
//!
//! Contract: after [`Keyspace::take_back`], the keyspace has the dump and the checksum that it had at [`Keyspace::begin_trial`]. Running the
//! [records] on that state, with the same clock and budget, gives the state that the trial had. `crates/cluster/FORMATS.md`, "Shard log
//! entries", describes a record; its bytes are persisted and frozen.
//!
//! Left out: the times of last use, which are not part of the replicated state.

use super::{
    Keyspace,
    checksum::Checksum,
    database::{Database, Key, Locator},
    table::{NewRecord, Record},
    tombstones::Displaced,
};
use crate::{
    ArgVec, Args, FEATURE_LEVEL,
    argv::{self, Malformed},
    value::{Big, Encoding, NewValue, ValueRef},
};
use smallvec::SmallVec;
use std::{collections::BTreeMap, ops::Range};

/// The steps that lead back from the state of a trial, and its records.
#[derive(Debug)]
pub(crate) struct Journal {
    steps: Vec<Step>,
    /// Keys and short values of the steps.
    texts: Vec<u8>,
    records: Vec<u8>,
    /// Bytes of the records that were cleared.
    cleared_bytes: usize,
    start: Savepoint,
    latest: Savepoint,
    since_latest: Saved,
    /// See [`Keyspace::trial_limit`].
    limit_bytes: u64,
    /// The allocated bytes of the data at the start.
    start_bytes: u64,
    /// The bytes of large values that have left the data, and that the steps still hold.
    retained_bytes: u64,
    /// Whether a renamed key shares a large value with a step.
    has_renamed: bool,
    /// The clock of the trial.
    now_ms: u64,
    /// Whether the bytes that the next change overwrites are saved already.
    is_patched: bool,
}

/// The data that need no further step, because one leads back to the latest savepoint. Databases have the numbers that they had there.
#[derive(Debug, Default)]
struct Saved {
    /// By database and hash: the place of the key among the texts.
    keys: BTreeMap<(u16, u64), Range<usize>>,
    /// The same for large values: the bytes that the live value shares with a step.
    shared: BTreeMap<(u16, u64), u64>,
    flushed: SmallVec<u16, 4>,
    /// For each number of a database, the number that it had; empty until the first swap.
    origins: Vec<u16>,
}

/// A state that the journal can return to.
#[derive(Clone, Copy, Default, Debug)]
struct Savepoint {
    steps: usize,
    texts: usize,
    records: usize,
    retained_bytes: u64,
    sequence: u64,
    expired_keys: u64,
    checksum: Checksum,
    scripts: super::scripts::Mark,
    waiters: super::waiters::Mark,
}

#[derive(Debug)]
enum Step {
    /// A key as it was, and the last deletion in its slot.
    Key {
        key: SavedKey,
        before: Option<Before>,
        deleted: u64,
    },
    /// A part of a long string, which would take too long to copy as a whole.
    Patch {
        key: SavedKey,
        offset: usize,
        bytes: Range<usize>,
        len: usize,
        form: Encoding,
        sequence: u64,
    },
    /// The TTL of a long string. Holding its value would make the next patch copy it.
    Deadline {
        key: SavedKey,
        deadline_ms: Option<u64>,
        sequence: u64,
    },
    Tombstone {
        db: u16,
        displaced: Displaced,
    },
    Flush {
        db: u16,
        before: Box<Database>,
    },
    /// A flush of some slots.
    Slots {
        db: u16,
        taken: Box<Database>,
    },
    /// With the sequences of the last flush of both databases.
    Swap {
        dbs: [u16; 2],
        flushed: [u64; 2],
    },
}

#[derive(Clone, Debug)]
struct SavedKey {
    db: u16,
    at: Locator,
    name: Range<usize>,
}

#[derive(Debug)]
struct Before {
    /// A large value shares its memory; a packed one stands among the texts.
    value: Result<Big, Range<usize>>,
    form: Encoding,
    sequence: u64,
    deadline_ms: Option<u64>,
}

/// A string up to this length is saved as a whole.
const PATCHED_BYTES: usize = 4 << 10;

/// Whether a trial changes the TTL of this key without holding its value. A dense HyperLogLog, whose edits are not patches, is shorter.
pub(crate) fn is_long_string(record: &Record<'_>) -> bool {
    matches!(record.value, ValueRef::String(text) if text.len() > 16 << 10)
}

impl Saved {
    fn origin(&self, db: u16) -> u16 {
        self.origins.get(usize::from(db)).copied().unwrap_or(db)
    }

    fn has_database(&self, db: u16) -> bool {
        self.flushed.contains(&self.origin(db))
    }
}

impl Journal {
    fn text(&mut self, bytes: &[u8]) -> Range<usize> {
        self.texts.extend_from_slice(bytes);
        self.texts.len() - bytes.len()..self.texts.len()
    }

    fn has_key(&self, db: u16, key: Key<'_>) -> bool {
        let saved = &self.since_latest;
        let name = saved.keys.get(&(saved.origin(db), key.at.hash));
        saved.has_database(db) || name.is_some_and(|name| self.texts[name.clone()] == *key.bytes)
    }

    /// Whether the next change touches only [saved parts](Self::save_parts) of a string.
    pub(crate) fn is_patched(&self) -> bool {
        self.is_patched
    }

    /// A key is about to change.
    pub(crate) fn save(&mut self, database: &Database, db: u16, key: Key<'_>) {
        if std::mem::take(&mut self.is_patched) || self.has_key(db, key) {
            return;
        }
        let name = self.text(key.bytes);
        self.since_latest.keys.insert((self.since_latest.origin(db), key.at.hash), name.clone());
        let before = database.tables().get(key.bytes, key.at).map(|record| Before {
            value: record.big.cloned().ok_or_else(|| self.text(record.content.flat())),
            form: record.form,
            sequence: record.sequence,
            deadline_ms: record.deadline_ms,
        });
        if let Some(Before { value: Ok(big), .. }) = &before {
            self.since_latest.shared.insert(self.place(db, key), big.content().allocated() as u64);
        }
        let deleted = database.tables().slot_deleted(key.at.slot);
        self.steps.push(Step::Key { key: SavedKey { db, at: key.at, name }, before, deleted });
    }

    /// The value of a key is about to be replaced or removed.
    pub(crate) fn save_replaced(&mut self, database: &Database, db: u16, key: Key<'_>) {
        self.save(database, db, key);
        self.unshare(db, key, u64::MAX);
    }

    /// A key is about to be removed, and another one has its value.
    pub(crate) fn save_renamed(
        &mut self,
        database: &Database,
        (db, key): (u16, Key<'_>),
        (to_db, to): (u16, Key<'_>),
    ) {
        self.save(database, db, key);
        if let Some(bytes) = self.since_latest.shared.remove(&self.place(db, key)) {
            self.since_latest.shared.insert(self.place(to_db, to), bytes);
            self.has_renamed = true;
        }
    }

    fn place(&self, db: u16, key: Key<'_>) -> (u16, u64) {
        (self.since_latest.origin(db), key.at.hash)
    }

    /// The bytes that the value of a key shares with a step; `None` if the key has not been saved.
    pub(crate) fn shared_bytes(&self, db: u16, key: Key<'_>) -> Option<u64> {
        let shared = self.since_latest.shared.get(&self.place(db, key)).copied();
        shared.or_else(|| self.has_key(db, key).then_some(0))
    }

    /// Up to `bytes` of a key's value now belong to a step alone.
    pub(crate) fn unshare(&mut self, db: u16, key: Key<'_>, bytes: u64) {
        let place = self.place(db, key);
        if let Some(shared) = self.since_latest.shared.get_mut(&place) {
            let bytes = bytes.min(*shared);
            *shared -= bytes;
            self.retained_bytes += bytes;
        }
    }

    pub(crate) fn has_renamed(&self) -> bool {
        self.has_renamed
    }

    pub(crate) fn retained_bytes(&self) -> u64 {
        self.retained_bytes
    }

    /// Only the TTL of a key is about to change.
    pub(crate) fn save_deadline(&mut self, database: &Database, db: u16, key: Key<'_>) {
        let record = database.tables().get(key.bytes, key.at);
        match record.filter(|record| is_long_string(record) && !self.has_key(db, key)) {
            Some(Record { deadline_ms, sequence, .. }) => {
                let key = SavedKey { db, at: key.at, name: self.text(key.bytes) };
                self.steps.push(Step::Deadline { key, deadline_ms, sequence });
            }
            None => self.save(database, db, key),
        }
    }

    /// The next change of a string touches only these bytes, and may extend it. There is at least one range.
    pub(crate) fn save_parts(
        &mut self,
        database: &Database,
        db: u16,
        key: Key<'_>,
        parts: impl Iterator<Item = Range<usize>>,
    ) {
        let Some(record) = database.tables().get(key.bytes, key.at) else { return };
        let (string, form, sequence) = (record.content.flat(), record.form, record.sequence);
        if string.len() <= PATCHED_BYTES || self.has_key(db, key) {
            return;
        }
        let (key, len) = (SavedKey { db, at: key.at, name: self.text(key.bytes) }, string.len());
        for part in parts {
            let offset = part.start.min(len);
            let bytes = self.text(&string[offset..part.end.min(len)]);
            self.steps.push(Step::Patch { key: key.clone(), offset, bytes, len, form, sequence });
            self.is_patched = true;
        }
    }

    /// An existing key is about to be removed.
    pub(crate) fn save_removed(&mut self, database: &Database, db: u16, key: Key<'_>) {
        self.save_replaced(database, db, key);
        if let Some(tombstones) =
            database.tables().tombstones().filter(|_| !self.since_latest.has_database(db))
        {
            self.steps.push(Step::Tombstone { db, displaced: tombstones.displaced() });
        }
    }

    /// A flush has removed these data. Returns them if they need not come back.
    pub(crate) fn save_flushed(&mut self, db: u16, before: Database) -> Option<Database> {
        if self.since_latest.has_database(db) {
            return Some(before);
        }
        self.since_latest.flushed.push(self.since_latest.origin(db));
        let origin = self.since_latest.origin(db);
        self.since_latest.shared.retain(|(db, _), _| *db != origin);
        self.retained_bytes += before.tables().tally().bytes_at(FEATURE_LEVEL);
        self.steps.push(Step::Flush { db, before: Box::new(before) });
        None
    }

    /// A flush of some slots has removed these data.
    pub(crate) fn save_slots(&mut self, db: u16, taken: Database) {
        self.retained_bytes += taken.tables().tally().bytes_at(FEATURE_LEVEL);
        self.steps.push(Step::Slots { db, taken: Box::new(taken) });
    }

    /// Two databases are about to change places.
    pub(crate) fn save_swap(&mut self, databases: &[Database], dbs: [u16; 2]) {
        let origins = &mut self.since_latest.origins;
        if origins.is_empty() {
            origins.extend((0..).take(databases.len()));
        }
        origins.swap(dbs[0].into(), dbs[1].into());
        self.steps
            .push(Step::Swap { dbs, flushed: dbs.map(|db| databases[usize::from(db)].tables().flushed()) });
    }

    /// Records a command that has changed something.
    pub(crate) fn record(&mut self, db: u16, seed: u64, args: Args<'_>) {
        argv::put_varint(&mut self.records, db.into());
        self.records.extend_from_slice(&seed.to_le_bytes());
        argv::pack(&mut self.records, args.iter().copied());
    }

    /// Bytes of all records of the trial.
    pub(crate) fn recorded_bytes(&self) -> u64 {
        (self.cleared_bytes + self.records.len()) as u64
    }

    /// Bytes that the steps take, beside large values.
    pub(crate) fn saved_bytes(&self) -> u64 {
        const INDEXED_BYTES: usize = 56;
        (self.texts.len()
            + self.steps.len() * size_of::<Step>()
            + (self.since_latest.keys.len() + self.since_latest.shared.len()) * INDEXED_BYTES) as u64
    }

    fn undo(&self, step: Step, databases: &mut [Database]) {
        let now_ms = self.now_ms;
        match step {
            Step::Key { key, before, deleted } => {
                let record = before.map(|Before { value, form, sequence, deadline_ms }| {
                    let value = value.map_or_else(|text| NewValue::Bytes(&self.texts[text]), NewValue::Big);
                    NewRecord { value, form, sequence, deadline_ms, now_ms }
                });
                databases[usize::from(key.db)].restore(&self.texts[key.name], key.at, record, deleted);
            }
            Step::Patch { key, offset, bytes, len, form, sequence } => {
                databases[usize::from(key.db)].edit(
                    &self.texts[key.name],
                    key.at,
                    (sequence, now_ms),
                    |_, data| {
                        let string = data.flat_mut();
                        string.truncate(len);
                        string[offset..][..bytes.len()].copy_from_slice(&self.texts[bytes]);
                        Some(form)
                    },
                );
            }
            Step::Deadline { key, deadline_ms, sequence } => {
                databases[usize::from(key.db)].set_deadline(
                    &self.texts[key.name],
                    key.at,
                    sequence,
                    deadline_ms,
                );
            }
            Step::Tombstone { db, displaced } => databases[usize::from(db)].restore_tombstone(displaced),
            Step::Flush { db, before } => databases[usize::from(db)] = *before,
            Step::Slots { db, taken } => databases[usize::from(db)].restore_slots(*taken),
            Step::Swap { dbs, flushed } => {
                databases.swap(dbs[0].into(), dbs[1].into());
                for (db, flushed) in dbs.into_iter().zip(flushed) {
                    databases[usize::from(db)].swapped(flushed);
                }
            }
        }
    }
}

impl Keyspace {
    /// Begins a trial whose clock is `now_ms`. No key may be [expired](Self::expire_due) during it.
    pub fn begin_trial(&mut self, now_ms: u64) {
        self.scripts.begin_trial();
        self.waiters.begin_trial();
        self.effects = None;
        let start = self.here();
        self.journal = Some(Box::new(Journal {
            steps: Vec::new(),
            texts: Vec::new(),
            records: Vec::new(),
            limit_bytes: self.trial_limit(),
            start_bytes: self.allocated_memory(),
            retained_bytes: 0,
            has_renamed: false,
            cleared_bytes: 0,
            start,
            latest: start,
            since_latest: Saved::default(),
            now_ms,
            is_patched: false,
        }));
    }

    /// Whether the data and the journal of a trial fit into memory together.
    pub fn trial_fits(&self) -> bool {
        self.journal.as_ref().is_none_or(|journal| {
            // A vector exists twice while it grows. Records are copied into an entry, and into its chunks.
            self.allocated_memory()
                + journal.retained_bytes
                + 2 * journal.saved_bytes()
                + 3 * journal.recorded_bytes()
                <= journal.limit_bytes
        })
    }

    /// The memory by which a trial has grown the data, counting the old values that it keeps.
    pub(crate) fn trial_growth(&self) -> u64 {
        let growth = |journal: &Journal| {
            (self.allocated_memory() + journal.retained_bytes).saturating_sub(journal.start_bytes)
        };
        self.journal.as_deref().map_or(0, growth)
    }

    /// Ends the trial, and takes back all its changes.
    pub fn take_back(&mut self) {
        self.return_to(|journal| journal.start);
        self.journal = None;
        self.scripts.end_trial();
        self.waiters.end_trial();
    }

    /// The place of a message or a miss among the changes: the number of [effects](Self::effects) so far.
    /// A trial has no effects, and uses the change sequence instead.
    pub(crate) fn event_place(&self) -> usize {
        if self.journal.is_some() { self.sequence as usize } else { self.effects() }
    }

    /// Passes the records since the last call to `take`.
    pub fn take_records<T>(&mut self, take: impl FnOnce(&[u8]) -> T) -> T {
        let journal = self.journal.as_mut().expect("a trial has begun");
        let taken = take(&journal.records);
        journal.cleared_bytes += journal.records.len();
        journal.records.clear();
        taken
    }

    /// The change sequence and the hash over all changes. Two keyspaces that have made the same changes have the same.
    pub fn changes(&self) -> (u64, u64) {
        (self.sequence, self.checksum.value())
    }

    /// In a trial: marks the state that [`roll_back`](Self::roll_back) returns to.
    pub(crate) fn savepoint(&mut self) {
        let here = self.here();
        if let Some(journal) = &mut self.journal {
            (journal.latest, journal.since_latest) = (here, Saved::default());
        }
    }

    /// Takes back the changes and the records since the savepoint.
    pub(crate) fn roll_back(&mut self) {
        #[cfg(feature = "bugs")]
        if kvorum_bugs::has(kvorum_bugs::Bug::HalfScriptKept) {
            return;
        }
        self.return_to(|journal| journal.latest);
    }

    fn here(&self) -> Savepoint {
        let lens = |journal: &Journal| (journal.steps.len(), journal.texts.len(), journal.records.len());
        let (steps, texts, records) = self.journal.as_deref().map(lens).unwrap_or_default();
        Savepoint {
            steps,
            texts,
            records,
            retained_bytes: self.journal.as_deref().map_or(0, Journal::retained_bytes),
            sequence: self.sequence,
            expired_keys: self.expired_keys,
            checksum: self.checksum,
            scripts: self.scripts.mark(),
            waiters: self.waiters.mark(),
        }
    }

    fn return_to(&mut self, choose: fn(&Journal) -> Savepoint) {
        let Some(journal) = &mut self.journal else { return };
        let to = choose(journal);
        while journal.steps.len() > to.steps
            && let Some(step) = journal.steps.pop()
        {
            journal.undo(step, &mut self.databases);
        }
        journal.retained_bytes = to.retained_bytes;
        journal.texts.truncate(to.texts);
        journal.records.truncate(to.records);
        (journal.since_latest, journal.is_patched) = (Saved::default(), false);
        (self.sequence, self.expired_keys, self.checksum) = (to.sequence, to.expired_keys, to.checksum);
        self.scripts.return_to(to.scripts);
        self.waiters.return_to(to.waiters);
        // Only the trial has made these data, so freeing them takes no longer than it did.
        drop(self.take_garbage());
    }
}

/// A write that a trial has recorded.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Recorded<'a> {
    /// Number of the database.
    pub db: u16,
    /// The seed of its random numbers.
    pub seed: u64,
    /// Name and arguments.
    pub argv: ArgVec<'a>,
}

/// What [`put_record`] writes before the command: the database and the seed.
pub const RECORD_HEAD_BYTES: usize = 9;

/// Appends the record of a packed command in database 0.
pub fn put_record(out: &mut Vec<u8>, seed: u64, packed: &[u8]) {
    argv::put_varint(out, 0);
    out.extend(seed.to_le_bytes());
    out.extend_from_slice(packed);
}

/// The records in these bytes. An error is the last item.
pub fn records(mut bytes: &[u8]) -> impl Iterator<Item = Result<Recorded<'_>, Malformed>> {
    fn take<'a>(bytes: &mut &'a [u8]) -> Result<Recorded<'a>, Malformed> {
        let db = u16::try_from(argv::take_varint(bytes)?).map_err(|_| Malformed)?;
        let (seed, rest) = bytes.split_first_chunk().ok_or(Malformed)?;
        *bytes = rest;
        Ok(Recorded { db, seed: u64::from_le_bytes(*seed), argv: argv::unpack(bytes)? })
    }
    std::iter::from_fn(move || (!bytes.is_empty()).then(|| take(&mut bytes).inspect_err(|_| bytes = &[])))
}
