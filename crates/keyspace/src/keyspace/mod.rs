//! The whole state of a shard's data: databases, their slots, the change sequence, the deadlines.
//!
//! Contract: every method that changes something is deterministic in the state and its arguments. The hash that orders keys uses one
//! secret seed per cluster. So SCAN cursors are valid on every replica, and no client can choose keys that fall into one bucket. Left
//! out: the ownership of slots, the clock, and when to expire keys. The caller knows them.

mod big_keys;
pub(crate) mod checksum;
mod clock;
pub(crate) mod database;
mod deadline_sorter;
mod deadlines;
pub(crate) mod eviction;
mod function_name;
pub(crate) mod hot_keys;
pub(crate) mod import_scope;
pub(crate) mod journal;
pub(crate) mod key_sizes;
pub(crate) mod labels;
pub(crate) mod libraries;
pub(crate) mod locks;
mod script_cache;
pub(crate) mod scripts;
pub(crate) mod table;
pub(crate) mod tombstones;
pub(crate) mod totals;
pub(crate) mod waiters;

use crate::{
    Budget, Context, Error, Feature, FeatureLevel, Key, Slot,
    copies::{Captures, Mutation},
    keyspace::{
        checksum::{Change, Checksum, Effect},
        database::{Database, Locator, Remains, Tables},
        hot_keys::{HotKey, HotKeys},
        journal::Journal,
        scripts::Scripts,
        table::{Hash, Intent, Table},
        waiters::Waiters,
    },
    moves::{libraries::IncomingLibraries, redo::Redo},
    slot_of,
    value::{Content, Encoding, EncodingLimits, Prefetch, Rules, hash, is_same, stream},
};
use kvorum_value::{DefragStep, Defragment};
use smallvec::SmallVec;
use std::ops::ControlFlow;
use std::{
    cmp::Reverse,
    sync::atomic::{AtomicU64, Ordering},
};
use triomphe::Arc;

/// Values of fewer bytes are probably in the processor's cache, as far as they are used often.
const CACHED_BYTES: usize = 512 << 10;

/// The keys of some commands; `None` for one without a key.
pub type Keys<'a> = SmallVec<Option<Key<'a>>, 16>;

/// Settings that a keyspace needs before its first command; the same on every replica of the cluster.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Settings {
    /// Number of databases, at least one.
    pub databases: u16,
    /// Secret key of the hash that orders keys.
    pub hash_seed: [u8; 16],
}

/// Databases of keys and values, with their deadlines and change sequences.
#[derive(Debug)]
pub struct Keyspace {
    /// Dropped first, so that streams end before the data is freed.
    pub(crate) captures: Captures,
    pub(crate) databases: Vec<Database>,
    /// No command has written to the databases from this number on. Usually there is one before it, and what is done for each entry of the log
    /// need not look at all.
    pub(crate) touched: usize,
    pub(crate) sequence: u64,
    pub(crate) expired_keys: u64,
    pub(crate) checksum: Checksum,
    /// Shared with [frozen](Self::frozen) copies, like the hot keys, so that reads there count and draw new random numbers.
    pub(crate) reads: Arc<ReadCounters>,
    pub(crate) hot_keys: Arc<HotKeys>,
    pub(crate) hash: Hash,
    pub(crate) rules: Rules,
    /// That of the last entry.
    pub(crate) budget: Budget,
    pub(crate) scripts: Scripts,
    pub(crate) waiters: Waiters,
    /// The changes since the last call of [`take_effects`](Self::take_effects), if somebody wants them.
    pub(crate) effects: Option<Vec<Effect>>,
    /// The client whose command runs, for the effects.
    pub(crate) author: u64,
    /// Set during a trial.
    pub(crate) journal: Option<Box<Journal>>,
    /// Set on a leader while it sends slots to another shard.
    pub(crate) redo: Option<Box<Redo>>,
    /// Set on every replica while the keyspace has a [`Staging`](crate::Staging).
    pub(crate) incoming: Option<IncomingLibraries>,
    pub(crate) locked: Option<locks::LockedSlots>,
}

/// Counters since the keyspace was created.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Stats {
    /// Keys removed because their deadline passed; the same on every replica.
    pub expired_keys: u64,
    /// Keys that active expiry has removed on this server; not replicated.
    pub actively_expired_keys: u64,
    /// Reads on this server that found their key; not replicated.
    pub keyspace_hits: u64,
    /// Reads on this server that did not find their key; not replicated.
    pub keyspace_misses: u64,
    /// Fields of hashes that active expiry has removed on this server; not replicated.
    pub expired_fields: u64,
    /// Scripts of EVAL that made room for others on this server; not replicated.
    pub evicted_scripts: u64,
    /// Keys that were evicted on this server; not replicated.
    pub evicted_keys: u64,
}

/// A large key.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct BigKey {
    /// Number of its database.
    pub db: u16,
    /// Its name.
    pub key: Vec<u8>,
    /// The type of its value, as TYPE shows it.
    pub kind: &'static str,
    /// Its accounted memory.
    pub bytes: u64,
}

/// Counters of this server. They are not part of the replicated state: the effect of a command never depends on them.
#[derive(Debug)]
pub(crate) struct ReadCounters {
    /// They stay with the number in SWAPDB.
    databases: Box<[DatabaseCounters]>,
    actively_expired_keys: AtomicU64,
    expired_fields: AtomicU64,
    pub(crate) evicted_scripts: AtomicU64,
    /// Calls of [`Keyspace::evict`].
    evictions: AtomicU64,
    /// See [`Keyspace::take_hints`].
    hints: std::sync::Mutex<Vec<u8>>,
    /// Random numbers drawn for reads.
    draws: AtomicU64,
}

/// The counters of one database.
#[derive(Debug, Default)]
pub(crate) struct DatabaseCounters {
    pub(crate) hits: AtomicU64,
    pub(crate) misses: AtomicU64,
    evicted_keys: AtomicU64,
}

impl ReadCounters {
    /// They also cover the databases that cluster mode adds later, so that no count starts over then.
    pub(crate) fn new(databases: u16) -> ReadCounters {
        ReadCounters {
            databases: (0..databases.max(crate::DATABASES)).map(|_| DatabaseCounters::default()).collect(),
            actively_expired_keys: AtomicU64::default(),
            expired_fields: AtomicU64::default(),
            evicted_scripts: AtomicU64::default(),
            evictions: AtomicU64::default(),
            hints: std::sync::Mutex::default(),
            draws: AtomicU64::default(),
        }
    }

    #[inline]
    pub(crate) fn of(&self, db: u16) -> &DatabaseCounters {
        &self.databases[usize::from(db)]
    }

    fn sum(&self, counter: fn(&DatabaseCounters) -> &AtomicU64) -> u64 {
        self.databases.iter().map(|counters| counter(counters).load(Ordering::Relaxed)).sum()
    }
}

impl Keyspace {
    /// An empty keyspace.
    pub fn new(settings: Settings) -> Keyspace {
        assert!(settings.databases > 0, "a keyspace has at least one database");
        let hash = Hash::new(&settings.hash_seed);
        Keyspace {
            captures: Captures::default(),
            databases: (0..settings.databases).map(|db| Database::new(hash).with_identity(db)).collect(),
            touched: 0,
            sequence: 0,
            expired_keys: 0,
            checksum: Checksum::default(),
            reads: Arc::new(ReadCounters::new(settings.databases)),
            hot_keys: Arc::default(),
            hash,
            rules: Rules::new(settings.hash_seed),
            budget: Budget::default(),
            scripts: Scripts::default(),
            waiters: Waiters::default(),
            effects: None,
            author: 0,
            journal: None,
            redo: None,
            incoming: None,
            locked: None,
        }
    }

    /// An empty keyspace with one database, and with the hash, the level and the settings of this one.
    pub(crate) fn empty_like(&self) -> Keyspace {
        let mut empty = Keyspace::new(Settings { databases: 1, hash_seed: self.rules.seed });
        empty.set_level(self.rules.level);
        empty.rules = self.rules.clone();
        empty.touch(0);
        empty
    }

    /// Adds empty databases until there are this many.
    pub fn grow(&mut self, databases: u16) {
        if usize::from(databases) > self.reads.databases.len() {
            self.reads = Arc::new(ReadCounters::new(databases));
        }
        for db in self.databases()..databases {
            let mut database = Database::new(self.hash).with_identity(db);
            if self.rules.level.supports(Feature::WatchTombstones) {
                database.keep_tombstones();
            }
            self.databases.push(database);
        }
        self.announce_growth();
    }

    /// Sets whether changes are kept for [`take_effects`](Self::take_effects). They are not part of the replicated state.
    pub fn keep_effects(&mut self, keep: bool) {
        self.effects = keep.then(Vec::new);
    }

    /// Sets the client whose command runs next, for the effects; 0 when unknown.
    pub fn set_author(&mut self, client: u64) {
        self.author = client;
    }

    /// Number of changes that [`take_effects`](Self::take_effects) would take.
    pub fn effects(&self) -> usize {
        self.effects.as_ref().map_or(0, Vec::len)
    }

    /// Takes the changes since the last call, in order.
    pub fn take_effects(&mut self) -> Vec<Effect> {
        self.effects.as_mut().map(std::mem::take).unwrap_or_default()
    }

    /// Adds a change to the checksum, and to the effects.
    pub(crate) fn note(&mut self, db: u16, sequence: u64, change: &Change<'_>) {
        self.checksum.note(db, sequence, change);
        self.notify(db, change.event, change.key);
    }

    /// Adds an effect, if somebody wants them.
    pub(crate) fn notify(&mut self, db: u16, event: &'static str, key: &[u8]) {
        if let Some(effects) = &mut self.effects {
            effects.push(Effect { db, event, key: key.to_vec(), author: self.author });
        }
    }

    /// Sets the limits for the commands from now on. Existing collections stay as they are.
    pub fn set_limits(&mut self, limits: EncodingLimits) {
        if let Some(redo) = self.redo.as_mut().filter(|_| limits != self.rules.limits) {
            redo.interrupt("the settings have changed");
        }
        if limits.import != self.rules.limits.import {
            self.databases.iter_mut().for_each(Database::resume_expiry);
        }
        self.rules.limits = limits;
    }

    /// The limits of the commands.
    pub fn limits(&self) -> &EncodingLimits {
        &self.rules.limits
    }

    /// Sets the feature level for the commands from now on. A new keyspace has level 1.
    pub fn set_level(&mut self, level: u16) {
        if level.supports(Feature::WatchTombstones) && !self.rules.level.supports(Feature::WatchTombstones) {
            self.databases.iter_mut().for_each(Database::keep_tombstones);
        }
        (self.rules.level, self.scripts.level) = (level, level);
    }

    /// Removes keys and fields of hashes whose deadline is `now_ms` or earlier, earliest first, at most `limit` of them. Returns how many were
    /// removed. All removals of one call have the same change sequence.
    pub fn expire_due(&mut self, now_ms: u64, limit: usize) -> usize {
        let (mut removed, mut keys) = (0, 0);
        let sequence = self.sequence + 1;
        while removed < limit {
            let Some((deadline_ms, db, at)) = self.next_unlocked_due().filter(|due| due.0 <= now_ms) else {
                break;
            };
            let database = self.database(db);
            let key = database.tables().key_due(at, deadline_ms).map(<[u8]>::to_vec);
            let key = key.expect("the index of deadlines holds no key that is gone");
            // This does not count against the limit, because a replica that has loaded a snapshot does it again.
            if self.rules.keeps_expired(db, &key) {
                self.databases[usize::from(db)].suspend_expiry(deadline_ms, at);
                continue;
            }
            let record = database.tables().get(&key, at);
            if record.is_some_and(|record| record.deadline_ms.is_none_or(|deadline| deadline > now_ms)) {
                removed +=
                    self.expire_fields(db, Key { bytes: &key, at }, (sequence, now_ms), limit - removed);
                continue;
            }
            self.before_change(db, Key { bytes: &key, at }, Mutation::Replace);
            self.databases[usize::from(db)].remove(&key, at, sequence);
            self.waiters.changed(db, &key, None);
            self.note(db, sequence, &Change::of("expired", &key));
            self.record_removal(db, Key { bytes: &key, at });
            (removed, keys) = (removed + 1, keys + 1);
        }
        if removed > 0 {
            self.sequence = sequence;
            self.expired_keys += keys;
            self.reads.actively_expired_keys.fetch_add(keys, Ordering::Relaxed);
        }
        removed
    }

    /// Removes at most `limit` hash fields or idempotent IDs that are due. Returns their number.
    pub(crate) fn expire_fields(
        &mut self,
        db: u16,
        key: Key<'_>,
        (sequence, now_ms): (u64, u64),
        limit: usize,
    ) -> usize {
        if let Some(removed) = self.expire_idempotent_ids(db, key, (sequence, now_ms), limit) {
            return removed;
        }
        let mut names = Vec::new();
        let mut is_empty = false;
        self.before_change(db, key, Mutation::Edit);
        let after = self.edit(db, key, (sequence, now_ms), |form, data, _| {
            names = hash::remove_due(data, now_ms, limit);
            is_empty = data.is_empty();
            form
        });
        if is_empty {
            self.databases[usize::from(db)].remove(key.bytes, key.at, sequence);
        }
        let detail: Vec<&[u8]> = names.iter().map(Vec::as_slice).collect();
        self.note(db, sequence, &Change { detail: &detail, after, ..Change::of("hexpired", key.bytes) });
        if is_empty {
            self.notify(db, "del", key.bytes);
        }
        if let Some(redo) = &mut self.redo {
            redo.expired_fields(db, key, now_ms, limit);
        }
        self.reads.expired_fields.fetch_add(names.len() as u64, Ordering::Relaxed);
        names.len()
    }

    /// `None` unless the key is a stream. WATCH, tracking and notifications do not notice the change.
    fn expire_idempotent_ids(
        &mut self,
        db: u16,
        key: Key<'_>,
        (sequence, now_ms): (u64, u64),
        limit: usize,
    ) -> Option<usize> {
        let record = self.tables(db).get(key.bytes, key.at);
        let unchanged = record.filter(|record| record.form == Encoding::Stream)?.sequence;
        let mut removed = 0;
        self.before_change(db, key, Mutation::Edit);
        let after = self.edit(db, key, (unchanged, now_ms), |form, data, rules| {
            let offset = rules.limits.clock_offset;
            removed = stream::edit(data)
                .edit_idempotency(|state| state.expire_by_shard_clock(now_ms, offset, limit));
            form
        });
        self.checksum.note(db, sequence, &Change { after, ..Change::of("xexpired", key.bytes) });
        if let Some(redo) = &mut self.redo {
            redo.expired_fields(db, key, now_ms, limit);
        }
        Some(removed)
    }

    /// The earliest deadline of any key, in milliseconds since the epoch; `None` while nothing expires.
    pub fn next_deadline(&self) -> Option<u64> {
        self.next_due(|_, database| database.next_due()).map(|(deadline_ms, ..)| deadline_ms)
    }

    /// The same outside of locked slots: when [`expire_due`](Self::expire_due) has something to do.
    pub fn next_unlocked_deadline(&self) -> Option<u64> {
        self.next_unlocked_due().map(|(deadline_ms, ..)| deadline_ms)
    }

    fn next_unlocked_due(&self) -> Option<(u64, u16, Locator)> {
        self.next_due(|db, database| match self.locked {
            None => database.next_due(),
            #[cfg(feature = "bugs")]
            Some(_) if kvorum_bugs::has(kvorum_bugs::Bug::LockedKeysExpire) => database.next_due(),
            Some(_) => database.first_deadlines().find(|(_, at)| !self.is_locked(db, at.slot)),
        })
    }

    fn next_due(
        &self,
        first: impl Fn(u16, &Database) -> Option<(u64, Locator)>,
    ) -> Option<(u64, u16, Locator)> {
        let import = self.rules.limits.import.as_ref();
        let due = (0..)
            .zip(self.touched())
            .filter(|(db, _)| !import.is_some_and(|scope| scope.contains_database(*db)));
        due.filter_map(|(db, database)| first(db, database).map(|(deadline_ms, at)| (deadline_ms, db, at)))
            .min()
    }

    /// Takes over the keys, loaded scripts and functions of a keyspace with the same hash seed. No slot has keys in both, and this keyspace
    /// has every database in which the other one has keys.
    ///
    /// # Errors
    /// When the two have different libraries or functions of one name.
    pub fn absorb(&mut self, other: Keyspace) -> Result<(), Error> {
        self.scripts.absorb(&other.scripts)?;
        self.sequence = self.sequence.max(other.sequence);
        for (db, database) in (0..).zip(other.databases).filter(|(_, database)| database.tables().len() > 0) {
            self.touch(db);
            self.databases[usize::from(db)].absorb(database);
        }
        Ok(())
    }

    /// Continues with a higher change sequence. For WATCH, every key has changed.
    pub fn skip_to_sequence(&mut self, sequence: u64) {
        self.sequence = self.sequence.max(sequence);
        self.touch(self.databases() - 1);
        for database in &mut self.databases {
            database.swapped(self.sequence);
        }
    }

    /// Removes all function libraries, outside of any log.
    pub fn remove_libraries(&mut self) {
        self.scripts.flush_libraries();
    }

    fn touched(&self) -> &[Database] {
        &self.databases[..self.touched]
    }

    /// A command may write to this database.
    pub(crate) fn touch(&mut self, db: u16) {
        self.touched = self.touched.max(usize::from(db) + 1);
    }

    fn database(&self, db: u16) -> &Database {
        &self.databases[usize::from(db)]
    }

    pub(crate) fn tables(&self, db: u16) -> &Tables {
        self.database(db).tables()
    }

    /// Fails while the cluster is demoted.
    #[inline]
    pub fn check_writable(&self) -> Result<(), Error> {
        const DEMOTED: Error = Error::new("READONLY The cluster is demoted, and accepts no writes");
        if self.rules.limits.is_demoted { Err(DEMOTED) } else { Ok(()) }
    }

    /// Number of databases.
    pub fn databases(&self) -> u16 {
        u16::try_from(self.databases.len()).expect("made from a u16")
    }

    /// Number of keys in a database, including expired keys that are not removed yet.
    pub fn len(&self, db: u16) -> usize {
        self.tables(db).len()
    }

    /// Whether no database holds a key.
    pub fn is_empty(&self) -> bool {
        self.databases.iter().all(|database| database.tables().len() == 0)
    }

    /// Number of keys with a deadline in a database.
    pub fn expiring(&self, db: u16) -> usize {
        self.tables(db).expiring()
    }

    /// Number of hashes in a database that have fields with a deadline.
    pub fn with_expiring_fields(&self, db: u16) -> usize {
        self.database(db).with_expiring_parts()
    }

    /// The numbers of scripts, libraries and functions.
    pub fn script_counts(&self) -> [usize; 3] {
        self.scripts.counts()
    }

    /// The mean of the deadlines in a database, in milliseconds since the epoch; 0 without any.
    pub fn mean_deadline(&self, db: u16) -> u64 {
        self.database(db).mean_deadline()
    }

    /// Number of keys in one slot of a database.
    pub fn count_in_slot(&self, db: u16, slot: Slot) -> usize {
        self.tables(db).count_in_slot(slot)
    }

    /// At most `limit` keys of one slot, in hash order.
    pub fn keys_in_slot(&self, db: u16, slot: Slot, limit: usize) -> Vec<Vec<u8>> {
        let mut keys = Vec::new();
        self.tables(db).visit_slot(slot, 0, &mut |_, key, _| {
            if keys.len() < limit {
                keys.push(key.to_vec());
            }
            keys.len() < limit
        });
        keys
    }

    /// The shard's change sequence: the number of commands so far that changed something.
    pub fn sequence(&self) -> u64 {
        self.sequence
    }

    /// Accounted memory in bytes: scripts, keys and values. It follows from their content, so it is equal on all replicas.
    pub fn used_memory(&self) -> u64 {
        self.used_memory_at(self.rules.level)
    }

    /// The accounted memory that the data would have at a feature level. It visits no key, and is as cheap as
    /// [`used_memory`](Self::used_memory).
    pub fn used_memory_at(&self, level: u16) -> u64 {
        let data: u64 = self.touched().iter().map(|database| database.tables().tally().bytes_at(level)).sum();
        data + self.scripts.used_memory()
            + if level.supports(Feature::AllocatedSizes) { self.scripts.overhead() } else { 0 }
    }

    /// Allocated bytes, whatever the level.
    pub(crate) fn allocated_memory(&self) -> u64 {
        self.used_memory_at(Feature::AllocatedSizes.level())
    }

    /// Counters.
    pub fn stats(&self) -> Stats {
        Stats {
            expired_keys: self.expired_keys,
            actively_expired_keys: self.reads.actively_expired_keys.load(Ordering::Relaxed),
            keyspace_hits: self.reads.sum(|counters| &counters.hits),
            keyspace_misses: self.reads.sum(|counters| &counters.misses),
            expired_fields: self.reads.expired_fields.load(Ordering::Relaxed),
            evicted_scripts: self.reads.evicted_scripts.load(Ordering::Relaxed),
            evicted_keys: self.reads.sum(|counters| &counters.evicted_keys),
        }
    }

    /// The histograms that have keys. Frozen copies and forks do not keep them.
    pub fn key_sizes(&self) -> Vec<key_sizes::KeySizeHistogram> {
        (0..).zip(&self.databases).flat_map(|(db, database)| database.key_sizes().histograms(db)).collect()
    }

    /// The largest keys, the largest first. A key is known from 16 KiB on, once it has been stored, has doubled, or was loaded.
    pub fn big_keys(&self, count: usize) -> Vec<BigKey> {
        let mut found: Vec<BigKey> = Vec::new();
        for (db, database) in (0..).zip(&self.databases) {
            for (_, key) in database.largest() {
                let record = database.tables().get(key, self.locate(key));
                let kind = record.map_or("none", |record| record.value.type_name());
                let bytes = record.map_or(0, |record| record.used_memory(key, self.rules.level));
                found.push(BigKey { db, key: key.to_vec(), kind, bytes });
            }
        }
        found.sort_by_key(|big| Reverse(big.bytes));
        found.truncate(count);
        found
    }

    /// The keys that this replica uses most, for clients' reads and for all writes; the most used first.
    pub fn hot_keys(&self, now_ms: u64) -> Vec<HotKey> {
        self.hot_keys.hottest(now_ms)
    }

    /// The whole state in canonical bytes: two keyspaces are equal exactly when their dumps are. Tests use it; it is the content of
    /// [`snapshot`](Self::snapshot).
    pub fn dump(&self) -> Vec<u8> {
        self.snapshot().dump()
    }

    /// Hash over all changes since the keyspace was created, and over the counts of its keys. Replicas that applied the same log have
    /// the same checksum. Persisted and frozen: `crates/keyspace/FORMATS.md`, "Checksum".
    pub fn checksum(&self) -> u64 {
        let mut counts = vec![self.sequence, self.expired_keys];
        for database in &self.databases {
            let tables = database.tables();
            counts.extend([tables.len() as u64, tables.expiring() as u64, tables.flushed()]);
        }
        self.checksum.with(&counts)
    }

    /// Takes removed data that take long to free, if there are any: large values, and what FLUSHALL removed. Call this regularly, and drop them
    /// in a thread that no client waits for.
    pub fn take_garbage(&mut self) -> Option<Garbage> {
        (self.garbage() > 0).then(|| Garbage {
            remains: self.databases.iter_mut().flat_map(Database::take_garbage).collect(),
        })
    }

    /// Number of pieces that [`take_garbage`](Self::take_garbage) would take.
    pub fn garbage(&self) -> usize {
        self.touched().iter().map(Database::garbage).sum()
    }

    /// Their allocated bytes.
    pub fn garbage_bytes(&self) -> u64 {
        self.touched().iter().map(Database::garbage_bytes).sum()
    }

    /// Whether there is a record of a key. The key may have expired.
    pub fn has_record(&self, db: u16, key: &[u8]) -> bool {
        let database = self.databases.get(usize::from(db));
        database.is_some_and(|database| database.tables().get(key, self.locate(key)).is_some())
    }

    /// Nominal size of a value; 0 for an absent key.
    pub fn size_of(&self, db: u16, key: &[u8]) -> usize {
        let record =
            self.databases.get(usize::from(db)).and_then(|db| db.tables().get(key, self.locate(key)));
        record.map_or(0, |record| record.content.size())
    }

    /// A random number for a read: the hash, under the secret seed, of the number of earlier draws. This crate has no source of
    /// entropy, and a random reply needs none. A client cannot predict the next number.
    pub(crate) fn draw(&self) -> u64 {
        let draws = self.reads.draws.fetch_add(1, Ordering::Relaxed);
        self.hash.of(&draws.to_le_bytes())
    }

    /// Hashes a key, unless the context has it.
    pub(crate) fn key<'a>(&self, context: &Context<'_>, bytes: &'a [u8]) -> Key<'a> {
        match context.key {
            // The same bytes in the same place.
            Some(known) if std::ptr::eq(known.bytes, bytes) => Key { bytes, at: known.at },
            _ => Key { bytes, at: self.locate(bytes) },
        }
    }

    /// Prefetches the data of these keys, each with the number of its database, for the commands that follow. Fetching them together
    /// takes little longer than fetching one of them. Changes nothing; about 16 keys at a time are best. The caller may take the first
    /// argument of a command for its key, because that is right for nearly all commands, and a wrong key does no harm.
    ///
    /// `argument` returns an argument of the n-th command by its index, or the last one if there are fewer. The element that a command probably
    /// names is prefetched too when the value is so large that it will not be in the processor's cache.
    ///
    /// Returns the keys for [`Context::key`], in the same order.
    pub fn fetch<'a>(
        &self,
        keys: impl Iterator<Item = Option<(u16, &'a [u8])>>,
        are_writes: bool,
        argument: impl Fn(usize, usize) -> &'a [u8],
    ) -> Keys<'a> {
        let (mut all, mut large) = (Keys::new(), SmallVec::<_, 16>::new());
        let mut last = None;
        let located = keys.enumerate().filter_map(|(n, key)| {
            // Often many commands in a row use the same key, as with a queue.
            if let (Some((db, bytes)), Some((last_db, Key { bytes: last_bytes, at }))) = (key, last)
                && (db, bytes) == (last_db, last_bytes)
            {
                all.push(Some(Key { bytes, at }));
                return None;
            }
            last = key.map(|(db, bytes)| (db, Key { bytes, at: self.locate(bytes) }));
            all.push(last.map(|(_, key)| key));
            let (db, key) = last?;
            let (table, hash) = self.databases.get(usize::from(db))?.tables().table(key.at)?;
            Some((n, table, hash))
        });
        Table::fetch(located, if are_writes { Intent::Write } else { Intent::Read }, |n, big| {
            if let Content::Large(value) = big.content()
                && let Some((names, is_last)) = value.names()
                && names.bytes() > CACHED_BYTES
            {
                large.push((n, names, is_last));
            }
        });
        // The writes of a group nearly always use one database.
        if are_writes && let Some(database) = last.and_then(|(db, _)| self.databases.get(usize::from(db))) {
            database.prefetch_deadlines(all.iter().flatten().map(|key| key.at.slot));
        }
        let mut elements = Prefetch::default();
        for (n, map, is_last) in large {
            let place = |key: &Option<Key<'_>>| key.map(|key| key.at);
            let mut last = None;
            for n in (n..all.len()).take_while(|next| place(&all[*next]) == place(&all[n])) {
                let name = argument(n, if is_last { usize::MAX } else { 2 });
                if last.replace(name).is_none_or(|last| !is_same(last, name)) {
                    map.fetch(name, &mut elements);
                }
            }
        }
        elements.finish(are_writes);
        all
    }

    /// Counts a use of a key, if `number`, that of the use, belongs to the sample.
    #[inline]
    pub(crate) fn count_use(&self, number: u64, db: u16, key: &[u8], now_ms: u64) {
        if HotKeys::counts(number) {
            self.count_sampled_use(db, key, now_ms);
        }
    }

    #[cold]
    fn count_sampled_use(&self, db: u16, key: &[u8], now_ms: u64) {
        self.hot_keys.used(db, (key, self.locate(key).hash), now_ms);
    }

    /// The position of a key.
    pub(crate) fn locate(&self, key: &[u8]) -> Locator {
        Locator { slot: slot_of(key), hash: self.hash.of(key) }
    }
}

/// Removed data. The time to drop them grows with the number of keys and elements.
#[derive(Debug)]
pub struct Garbage {
    remains: Vec<Remains>,
}

impl Garbage {
    /// Whether it has slots that have moved to another shard.
    pub fn has_moved_slots(&self) -> bool {
        self.remains.iter().any(|remains| matches!(remains, Remains::Slot(..)))
    }
}

impl Defragment for Keyspace {
    fn defragment(&mut self, step: &mut DefragStep<'_>) -> ControlFlow<()> {
        if self.journal.is_some() {
            return step.skip_shared();
        }
        step.has_copies = self.captures.has_any();
        self.databases[..].defragment(step)
    }
}
