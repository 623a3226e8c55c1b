//! The data of a keyspace at one moment, written as a stream and read back. `crates/cluster/FORMATS.md`, "Snapshot content", describes the bytes;
//! they are persisted and frozen.
//!
//! Contract: writing needs little memory for data of any size, and equal states give equal bytes. Reading is strict: any bytes give either a
//! keyspace that some history could have made, or an error. Reading never panics, never holds more memory than a small multiple of the bytes it
//! has read, and stops at the end of the keyspace. The content has no checksum of its own, because files and the transport have theirs.
//!
//! Left out: counters of reads, which are not part of the replicated state.

pub(crate) mod chunks;
mod rebuild;
mod stored_key;

pub use stored_key::StoredKey;

use crate::{
    CopyHost, Feature, FeatureLevel, Keyspace, RestoreError, SLOTS, Settings, Slot,
    copies::{Captures, KeySource, SlotHead, Walk},
    keyspace::{
        checksum::Checksum,
        database::{Database, Loader, Tables},
        scripts::{Known, Scripts},
        table::{NewRecord, Record},
        tombstones::Tombstones,
        totals::Tally,
        waiters::{Waiters, Waiting},
    },
    scratch,
    snapshot::chunks::{CHUNK_BYTES, Chunks, byte, read_number, skip_text, text},
    value::{Builder, Data, Encoding, NewValue, Rules},
};
use std::{
    borrow::Cow,
    io::{self, BufRead, Write},
    sync::Arc,
};

/// The data of a keyspace at one moment. Taking a snapshot copies a few pointers for each database; while the snapshot exists, the keyspace
/// copies the segments that it changes. A server therefore [streams](Self::stream_from) its snapshots.
///
/// Dropping the last clone frees all data that changed since, up to the whole data set, in the thread that drops it. Drop it in a thread that
/// no client waits for.
#[derive(Clone, Debug)]
pub struct Snapshot {
    /// Without their keys.
    databases: Vec<Tables>,
    keys: KeySource,
    sequence: u64,
    expired_keys: u64,
    checksum: Checksum,
    scripts: Arc<Known>,
    waiting: Arc<Waiting>,
    level: u16,
}

/// Why a snapshot is read.
pub enum Purpose<'a> {
    /// For its data.
    Load,
    /// To see whether it can be loaded. The keys are not kept, and a large collection is checked piece by piece.
    Check,
    /// For as much of its data as possible. A value that cannot be is left out, and its database and key are added here.
    Salvage(&'a mut Vec<(u16, Vec<u8>)>),
    /// For some of its keys. The function gets the database, the slot and the accounted bytes of each key, and says whether to keep it.
    Select(&'a mut dyn FnMut(u16, Slot, Tally) -> bool),
    /// To look at each key and its value. The keys are not kept, and an error ends the reading.
    Visit(&'a mut dyn FnMut(&StoredKey<'_>) -> io::Result<()>),
}

/// Texts of a collection that a check holds at a time; an even number.
const CHECKED_TEXTS: u64 = 1024;

/// Stands for "no further slot".
const END: u16 = SLOTS;

/// A bit of a key's first byte. The bits below and above it hold the number of the [`Encoding`].
const HAS_DEADLINE: u8 = 0x10;
const LOW_BITS: u8 = HAS_DEADLINE - 1;

/// Limit of change sequences and counters: a record has 48 bits for a change sequence.
const COUNT_LIMIT: u64 = 1 << 48;
/// The latest deadline that a client can set.
const MAX_DEADLINE: u64 = i64::MAX as u64;

impl Keyspace {
    /// A copy for long reads, while this keyspace keeps changing. It costs as much as a [`Snapshot`], and dropping it needs the same care.
    pub fn frozen(&self) -> Keyspace {
        Keyspace {
            captures: Captures::default(),
            effects: None,
            author: 0,
            journal: None,
            redo: None,
            incoming: self.incoming.clone(),
            locked: self.locked.clone(),
            databases: self.databases.iter().map(Database::frozen).collect(),
            touched: self.touched,
            sequence: self.sequence,
            expired_keys: self.expired_keys,
            checksum: self.checksum,
            reads: self.reads.clone(),
            hot_keys: self.hot_keys.clone(),
            hash: self.hash,
            rules: self.rules.clone(),
            budget: self.budget,
            scripts: self.scripts.clone(),
            waiters: Waiters::default(),
        }
    }

    /// A copy for a long [trial](Self::begin_trial), while this keyspace serves readers. Only commands may run on it.
    pub fn fork(&self) -> Keyspace {
        let databases = self.databases.iter().map(Database::fork).collect();
        Keyspace { databases, waiters: self.waiters.clone(), ..self.frozen() }
    }

    /// The data at this moment.
    pub fn snapshot(&self) -> Snapshot {
        Snapshot {
            databases: self.databases.iter().map(|database| database.tables().without_keys()).collect(),
            keys: KeySource::of(self, None, None),
            sequence: self.sequence,
            expired_keys: self.expired_keys,
            checksum: self.checksum,
            scripts: self.scripts.known(),
            waiting: self.waiters.waiting(),
            level: self.rules.level,
        }
    }

    /// Reads the bytes that [`Snapshot::write`] wrote for a keyspace with these settings at this feature level, and not one byte more.
    /// Each key counts as used at `now_ms`.
    pub fn restore<R: BufRead>(
        settings: Settings,
        level: u16,
        now_ms: u64,
        mut purpose: Purpose<'_>,
        from: &mut R,
    ) -> Result<Keyspace, RestoreError> {
        let mut keyspace = Keyspace::new(settings);
        keyspace.set_level(level);
        keyspace.sequence = count(from)?;
        keyspace.expired_keys = count(from)?;
        let mut checksum = [0; 8];
        from.read_exact(&mut checksum)?;
        keyspace.checksum = Checksum::restored(u64::from_le_bytes(checksum));
        keyspace.scripts = Scripts::restore(level, from)?;
        #[cfg(feature = "bugs")]
        if kvorum_bugs::has(kvorum_bugs::Bug::FunctionsLost) {
            keyspace.scripts = Scripts::default();
        }
        keyspace.waiters = Waiters::restore(keyspace.databases(), from)?;
        let databases = read_number(from)?;
        if databases != u64::from(keyspace.databases()) {
            return Err(RestoreError::Malformed("another number of databases"));
        }
        for db in 0..keyspace.databases() {
            let database = read_database(&keyspace, (db, now_ms), &mut purpose, from)?;
            keyspace.databases[usize::from(db)] = database.finish().with_identity(db);
        }
        let last = keyspace.databases.iter().rposition(|database| database.tables().len() > 0);
        keyspace.touched = last.map_or(0, |last| last + 1);
        Ok(keyspace)
    }
}

impl Snapshot {
    /// Lets go of the shared tables, and reads the keys from the keyspace instead, which must not have changed since the snapshot.
    /// The snapshot then retains only changed records that it has not written yet, and can be written once.
    pub fn stream_from(&mut self, keyspace: &Keyspace, host: Arc<dyn CopyHost>) {
        assert_eq!(self.sequence, keyspace.sequence, "the snapshot is of another moment");
        self.keys = KeySource::of(keyspace, None, Some(host));
    }

    /// Writes the data slot by slot, in pieces of about 64 KiB; a longer value is one piece.
    pub fn write(&self, out: &mut dyn Write) -> io::Result<()> {
        let mut out = Chunks::new(out);
        out.number(self.sequence);
        out.number(self.expired_keys);
        out.bytes.extend_from_slice(&self.checksum.value().to_le_bytes());
        self.scripts.write(self.level, &mut out);
        self.waiting.write(&mut out);
        out.number(self.databases.len() as u64);
        let mut walk = self.keys.walk();
        for (db, tables) in (0..).zip(&self.databases) {
            out.number(tables.flushed());
            if let Some(tombstones) = tables.tombstones() {
                tombstones.write(&mut out);
            }
            for head in self.keys.slots(db) {
                write_slot(&mut walk, &head, &mut out)?;
                out.pass_on(CHUNK_BYTES)?;
            }
            out.bytes.extend_from_slice(&END.to_le_bytes());
            out.number(tables.len() as u64);
            out.number(tables.expiring() as u64);
        }
        out.pass_on(0)
    }

    /// The bytes that [`write`](Self::write) writes, as one vector: for tests.
    pub fn dump(&self) -> Vec<u8> {
        let mut out = Vec::new();
        self.write(&mut out).expect("a vector takes everything");
        out
    }
}

fn write_slot(walk: &mut Walk<'_>, head: &SlotHead, out: &mut Chunks<'_>) -> io::Result<()> {
    out.bytes.extend_from_slice(&head.slot.number().to_le_bytes());
    out.number(head.deleted);
    out.number(head.keys as u64);
    walk.visit(head, &mut |key, record: Record<'_>| {
        let number = record.form as u8;
        let kind = (number & LOW_BITS) | ((number & !LOW_BITS) << 1);
        out.bytes.push(kind | if record.deadline_ms.is_some() { HAS_DEADLINE } else { 0 });
        out.number(record.sequence);
        if let Some(deadline_ms) = record.deadline_ms {
            out.number(deadline_ms);
        }
        let mut is_fine = out.text(key);
        if record.form.is_collection() {
            out.number(record.value.texts() as u64);
        }
        record.value.visit(&mut |text| is_fine = is_fine && out.text(text));
        out.pass_on(CHUNK_BYTES)
    })
}

fn read_database<R: BufRead>(
    keyspace: &Keyspace,
    (db, now_ms): (u16, u64),
    purpose: &mut Purpose<'_>,
    from: &mut R,
) -> Result<Loader, RestoreError> {
    let flushed = sequence(keyspace, from)?;
    let tombstones = keyspace
        .rules
        .level
        .supports(Feature::WatchTombstones)
        .then(|| Tombstones::restore(from))
        .transpose()?;
    let mut database = Loader::new(keyspace.hash, flushed, tombstones);
    let is_check = matches!(purpose, Purpose::Check);
    let mut keys = 0;
    let mut expiring = 0;
    let mut next = 0;
    let (mut key, mut last_key, mut value) = (Vec::new(), Vec::new(), Vec::new());
    loop {
        let mut slot = [0; 2];
        from.read_exact(&mut slot)?;
        let slot = u16::from_le_bytes(slot);
        if slot == END {
            break;
        }
        let slot = Slot::new(slot).filter(|slot| slot.number() >= next);
        let slot = slot.ok_or(RestoreError::Malformed("a slot that is not in order"))?;
        next = slot.number() + 1;
        let deleted = sequence(keyspace, from)?;
        let count = read_number(from)?;
        if deleted == 0 && count == 0 {
            return Err(RestoreError::Malformed("a slot without anything"));
        }
        database.slot(slot, deleted);
        let mut last_hash = 0;
        for n in 0..count {
            let kind = byte(from)?;
            let number = (kind & LOW_BITS) | ((kind >> 1) & !LOW_BITS);
            let form = Encoding::at_level(number, keyspace.rules.level)
                .ok_or(RestoreError::Malformed("a value of an unknown type"))?;
            let sequence = sequence(keyspace, from)?;
            let deadline_ms = if kind & HAS_DEADLINE != 0 { Some(read_number(from)?) } else { None };
            if deadline_ms.is_some_and(|deadline| deadline > MAX_DEADLINE) {
                return Err(RestoreError::Malformed("a deadline that cannot be"));
            }
            text(from, &mut key)?;
            let data = read_value((form, &keyspace.rules), is_check, from, &mut value)?;
            let at = keyspace.locate(&key);
            if at.slot != slot {
                return Err(RestoreError::Malformed("a key in another slot than its own"));
            }
            if n > 0 && (last_hash, last_key.as_slice()) >= (at.hash, key.as_slice()) {
                return Err(RestoreError::Malformed("a key that is not in order"));
            }
            let is_kept = match (&data, &mut *purpose) {
                (Some(data), Purpose::Select(keeps)) => {
                    keeps(db, slot, Tally::of_parts(&key, data.content(), deadline_ms))
                }
                (Some(data), Purpose::Visit(visit)) => {
                    let data = Cow::Borrowed(data);
                    visit(&StoredKey {
                        db,
                        slot,
                        name: &key,
                        deadline_ms,
                        form,
                        data,
                        rules: &keyspace.rules,
                    })?;
                    false
                }
                _ => !is_check,
            };
            match (data, &mut *purpose) {
                (Some(_), _) if !is_kept => {}
                (Some(mut data), _) => {
                    let value = NewValue::of(&mut data);
                    database.add(&key, at, NewRecord { value, form, sequence, deadline_ms, now_ms });
                }
                (None, Purpose::Salvage(left_out)) => left_out.push((db, key.clone())),
                (None, _) => return Err(RestoreError::Value(key)),
            }
            expiring += u64::from(deadline_ms.is_some());
            last_hash = at.hash;
            std::mem::swap(&mut last_key, &mut key);
        }
        keys += count;
    }
    if (read_number(from)?, read_number(from)?) != (keys, expiring) {
        return Err(RestoreError::Malformed("other numbers of keys"));
    }
    Ok(database)
}

/// Reads a value: a text, or the number of its texts and then each of them. `None` when no value has these texts. For a check, the result
/// holds only a part of the value.
fn read_value<R: BufRead>(
    (form, rules): (Encoding, &Rules),
    is_check: bool,
    from: &mut R,
    buffer: &mut Vec<u8>,
) -> Result<Option<Data>, RestoreError> {
    if !form.is_collection() {
        if is_check {
            skip_text(from)?;
            return Ok(Some(Data::default()));
        }
        text(from, buffer)?;
        return Ok(Some(Data::Flat(std::mem::take(buffer).into())));
    }
    let mut builder = if is_check { Builder::verifier(form, rules) } else { Builder::new(form, rules) };
    let mut is_possible = true;
    let mut last = [Vec::new(), Vec::new()];
    let texts = read_number(from)?;
    // Replicas that load at the same time take turns with their copies. A document is decoded from all its chunks.
    if form == Encoding::Json && !is_check {
        scratch::require((texts as usize).saturating_mul(kvorum_value::MAX_CHUNK_BYTES));
    }
    for n in 0..texts {
        text(from, buffer)?;
        if buffer.len() > CHUNK_BYTES && !is_check && !form.is_module() {
            scratch::require(buffer.len());
            is_possible = is_possible && builder.push(Cow::Owned(std::mem::take(buffer)));
            scratch::release();
            continue;
        }
        is_possible = is_possible && builder.push(Cow::Borrowed(buffer));
        if is_check {
            std::mem::swap(buffer, &mut last[n as usize % 2]);
            if (n + 1).is_multiple_of(CHECKED_TEXTS) {
                is_possible = is_possible && builder.forget(&last, rules);
            }
        }
    }
    let value = builder.finish();
    if form == Encoding::Json {
        scratch::release();
    }
    Ok(value.filter(|_| is_possible))
}

/// Reads a change sequence; it must not be higher than the keyspace's own.
fn sequence<R: BufRead>(keyspace: &Keyspace, from: &mut R) -> Result<u64, RestoreError> {
    let sequence = read_number(from)?;
    if sequence > keyspace.sequence {
        return Err(RestoreError::Malformed("a change from the future"));
    }
    Ok(sequence)
}

fn count<R: BufRead>(from: &mut R) -> Result<u64, RestoreError> {
    let count = read_number(from)?;
    if count >= COUNT_LIMIT {
        return Err(RestoreError::Malformed("a count that cannot be"));
    }
    Ok(count)
}
