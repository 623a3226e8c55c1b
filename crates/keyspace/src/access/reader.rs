//! The view that a reading command has of the keyspace.

use crate::{
    Context, Feature, FeatureLevel, Keyspace, Seen, Slot, access::random::SplitMix64,
    keyspace::table::Record, value::Moment,
};
use std::{
    cell::{Cell, RefCell},
    sync::atomic::Ordering,
};

/// A view of one database for the reads of one command. It changes nothing.
///
/// A key has expired when the log's clock has reached its deadline. A key is in doubt when its deadline lies after
/// the log's clock, but not after the reader's own clock: by the client's clock it has expired, but other replicas
/// still have it. Then [`waits_for`](Reader::waits_for) says how long the reply must wait.
#[derive(Debug)]
pub struct Reader<'a> {
    keyspace: &'a Keyspace,
    db: u16,
    log_clock_ms: u64,
    now_ms: u64,
    touches: bool,
    is_counted: bool,
    waits_for: Cell<Option<u64>>,
    context: Context<'a>,
    /// In an entry: the source of random numbers, which are the same on every replica.
    random: Option<RefCell<SplitMix64>>,
}

impl Keyspace {
    /// A view for the reads of one command. `log_clock_ms` is the clock of the last applied entry. `now_ms` is the reader's own clock;
    /// on a follower it is the log's clock, too. Keys whose deadline lies between the two are in doubt, see [`Reader::waits_for`].
    pub fn reader(&self, db: u16, log_clock_ms: u64, now_ms: u64) -> Reader<'_> {
        Reader::new(self, db, log_clock_ms, now_ms)
    }
}

impl<'a> Reader<'a> {
    pub(crate) fn new(keyspace: &'a Keyspace, db: u16, log_clock_ms: u64, now_ms: u64) -> Reader<'a> {
        assert!(db < keyspace.databases(), "database {db} does not exist");
        let now_ms = now_ms.max(log_clock_ms);
        let (waits_for, context) = (Cell::new(None), Context::default());
        Reader {
            keyspace,
            db,
            log_clock_ms,
            now_ms,
            touches: true,
            is_counted: true,
            waits_for,
            context,
            random: None,
        }
    }

    /// Draws random numbers from the seed of an entry, so that every replica gets the same reply.
    #[must_use]
    pub fn in_entry(self, random: SplitMix64) -> Reader<'a> {
        Reader { random: Some(RefCell::new(random)), ..self }
    }

    /// A random number.
    pub(crate) fn draw(&self) -> u64 {
        self.random.as_ref().map_or_else(|| self.keyspace.draw(), |random| random.borrow_mut().draw())
    }

    /// Sets the conditions under which the command runs.
    #[must_use]
    pub fn within(self, context: Context<'a>) -> Reader<'a> {
        Reader { context, ..self }
    }

    /// The conditions under which the command runs.
    pub fn context(&self) -> Context<'a> {
        self.context
    }

    /// A view whose reads do not count as uses of the keys: for CLIENT NO-TOUCH.
    #[must_use]
    pub fn untouching(self) -> Reader<'a> {
        Reader { touches: false, ..self }
    }

    /// A view whose reads count neither as uses, hits nor misses, because no client gets their replies.
    #[must_use]
    pub fn uncounted(self) -> Reader<'a> {
        Reader { touches: false, is_counted: false, ..self }
    }

    /// Set when the command read a key in doubt. The caller must discard the reply, wait until the log's clock has
    /// reached this time, and read again.
    pub fn waits_for(&self) -> Option<u64> {
        self.waits_for.get()
    }

    /// The time by which this reader decides whether a key has expired, milliseconds since the epoch.
    pub fn now_ms(&self) -> u64 {
        self.now_ms
    }

    /// The number of the database.
    pub fn db(&self) -> u16 {
        self.db
    }

    /// The keyspace as a whole.
    pub fn keyspace(&self) -> &'a Keyspace {
        self.keyspace
    }

    /// The record of a key, counted as a hit or a miss. Counts as a use of the key.
    pub fn get(&self, key: &[u8]) -> Option<Record<'_>> {
        let record = self.look(key)?;
        if self.touches {
            self.note_use(key, &record);
        }
        Some(record)
    }

    /// The record of a key, counted as a hit or a miss. Counts as a use of the key, even after CLIENT NO-TOUCH.
    pub(crate) fn touch(&self, key: &[u8]) -> Option<Record<'_>> {
        let record = self.look(key)?;
        self.note_use(key, &record);
        Some(record)
    }

    #[inline]
    fn note_use(&self, key: &[u8], record: &Record<'_>) {
        let policy = self.keyspace.limits().policy(self.db);
        match policy.counts_uses() {
            true => self.keyspace.count_read(
                record,
                self.db,
                self.keyspace.key(&self.context, key).at,
                self.now_ms,
            ),
            false => record.used.touch_under(policy, self.now_ms),
        }
    }

    /// The record of a key, counted as a hit or a miss, but not as a use of the key: OBJECT IDLETIME does not
    /// change.
    pub fn look(&self, key: &[u8]) -> Option<Record<'_>> {
        let record = self.look_silently(key);
        if let (None, Some(misses)) = (&record, self.context.misses) {
            misses.record(self.db, key, self.keyspace.event_place());
        }
        record
    }

    /// Like [`look`](Self::look), without a `keymiss` notification.
    #[inline]
    pub(crate) fn look_silently(&self, key: &[u8]) -> Option<Record<'_>> {
        let record = self.peek(key);
        if self.is_counted {
            let reads = self.keyspace.reads.of(self.db);
            let number =
                if record.is_some() { &reads.hits } else { &reads.misses }.fetch_add(1, Ordering::Relaxed);
            self.keyspace.count_use(number, self.db, key, self.now_ms);
        }
        record
    }

    /// Calls `f` with the same view of another database.
    pub(crate) fn with_db<T>(&self, db: u16, f: impl FnOnce(&Reader<'a>) -> T) -> T {
        let other = Reader::new(self.keyspace, db, self.log_clock_ms, self.now_ms).within(self.context);
        let random = self.random.as_ref().map(|_| RefCell::new(SplitMix64::new(self.draw())));
        let other = Reader { touches: self.touches, is_counted: self.is_counted, random, ..other };
        let result = f(&other);
        self.waits_for.set(self.waits_for.get().max(other.waits_for.get()));
        result
    }

    /// The record of a key; counts neither as a hit, a miss nor a use.
    pub fn peek(&self, key: &[u8]) -> Option<Record<'_>> {
        let at = self.keyspace.key(&self.context, key).at;
        self.see(key, self.keyspace.tables(self.db).get(key, at)?)
    }

    /// The change sequence of a key: that of its last change or, when it is absent, of the last deletion in its
    /// slot.
    pub fn sequence_of(&self, key: &[u8]) -> u64 {
        let tables = self.keyspace.tables(self.db);
        let deleted = || tables.slot_deleted(self.keyspace.locate(key).slot).max(tables.flushed());
        self.sequence_if_present(key).unwrap_or_else(deleted)
    }

    /// What WATCH notes of a key.
    pub(crate) fn watch(&self, key: &[u8]) -> Seen {
        match self.peek(key) {
            Some(_) => Seen::Present(self.keyspace.sequence),
            None if self.keyspace.rules.level.supports(Feature::WatchTombstones) => {
                Seen::Absent(self.keyspace.sequence)
            }
            None => Seen::AbsentAtLevel1,
        }
    }

    /// Whether a key is as WATCH has seen it, and has been so all the time.
    pub(crate) fn is_unchanged(&self, key: &[u8], seen: Seen) -> bool {
        match (seen, self.sequence_if_present(key)) {
            (Seen::Present(then), Some(now)) => now <= then,
            (Seen::Absent(then), None) => {
                !self.keyspace.tables(self.db).may_have_existed(self.keyspace.locate(key), then)
            }
            (Seen::AbsentAtLevel1, None) => true,
            _ => false,
        }
    }

    /// The change sequence of a key, or `None` when it is absent. FLUSHDB and SWAPDB change every key of a database.
    fn sequence_if_present(&self, key: &[u8]) -> Option<u64> {
        self.peek(key).map(|record| record.sequence.max(self.keyspace.tables(self.db).flushed()))
    }

    /// The hash of a key. It is secret; only the order of hashes may be shown.
    pub(crate) fn hash_of(&self, key: &[u8]) -> u64 {
        self.keyspace.locate(key).hash
    }

    /// Number of keys, including expired keys that are not removed yet.
    pub fn len(&self) -> usize {
        self.keyspace.len(self.db)
    }

    /// Whether the database holds no key.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Calls `visit` with the hash, key and record of each key of a slot, in hash order from hash `from` on, until it
    /// returns false. An expired key has no record. A caller that limits its work has to count it nevertheless.
    pub(crate) fn visit_slot(
        &self,
        slot: Slot,
        from: u64,
        visit: &mut impl FnMut(u64, &[u8], Option<Record<'_>>) -> bool,
    ) {
        self.keyspace
            .tables(self.db)
            .visit_slot(slot, from, &mut |hash, key, record| visit(hash, key, self.see(key, record)));
    }

    /// Calls `visit` with each key of a slot that matches a pattern and has not expired, in hash order.
    pub(crate) fn visit_matches(&self, slot: Slot, pattern: &[u8], visit: &mut dyn FnMut(&[u8])) {
        let is_match = |key: &[u8]| self.context.matches(pattern, key);
        self.keyspace.tables(self.db).visit_matches(slot, &is_match, &mut |_, key, record| {
            if self.see(key, record).is_some() {
                visit(key);
            }
            true
        });
    }

    /// The number of keys that wait for their removal, or for that of a field. It counts at most `limit`.
    pub(crate) fn expired_keys(&self, limit: usize) -> usize {
        let deadlines = self.keyspace.databases[usize::from(self.db)].deadlines();
        deadlines.take_while(|(deadline_ms, _)| *deadline_ms <= self.now_ms).take(limit).count()
    }

    /// A random key that has not expired; nearly all keys have the same chance. `None` when there is no such key.
    pub(crate) fn random_key(&self) -> Option<Vec<u8>> {
        // After this many draws that found only expired keys, a walk over the keys finds those that are left.
        const DRAWS: usize = 100;
        let tables = self.keyspace.tables(self.db);
        for _ in 0..DRAWS {
            let (first, second) = (self.draw(), self.draw());
            let found =
                if self.random.is_some() && self.keyspace.rules.level.supports(Feature::OrderedRandomKey) {
                    tables.random_in_order(first, second).filter(|key| self.peek(key).is_some())
                } else {
                    let found =
                        tables.random(first, second).filter(|(key, record)| self.see(key, *record).is_some());
                    found.map(|(key, _)| key.to_vec())
                };
            if found.is_some() {
                return found;
            }
        }
        let mut first = None;
        let mut from = 0;
        while let (None, Some(slot)) = (&first, self.next_slot(from)) {
            self.visit_slot(slot, 0, &mut |_, key, record| {
                first = record.map(|_| key.to_vec());
                first.is_none()
            });
            from = slot.number() + 1;
        }
        first
    }

    /// The first slot with number `from` or higher that holds a key.
    pub(crate) fn next_slot(&self, from: u16) -> Option<Slot> {
        self.keyspace.tables(self.db).next_slot(from)
    }

    /// The record as this reader sees it; `None` when it has expired.
    pub(crate) fn see<'r>(&'r self, key: &[u8], record: Record<'r>) -> Option<Record<'r>> {
        let now_ms = self.keyspace.rules.expiry_ms(self.db, key, self.now_ms);
        let log_clock_ms = self.log_clock_ms.min(now_ms);
        let record = record.as_of(Moment::of_reader(now_ms, log_clock_ms, &self.waits_for));
        match record.deadline_ms {
            _ if record.value.is_gone() => None,
            Some(deadline) if deadline <= log_clock_ms => None,
            Some(deadline) if deadline <= now_ms => {
                self.waits_for.set(self.waits_for.get().max(Some(deadline)));
                None
            }
            _ => Some(record),
        }
    }
}
