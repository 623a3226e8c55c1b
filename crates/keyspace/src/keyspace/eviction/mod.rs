//! Eviction: the leader [chooses](Evictor) victims by its own knowledge of their use, and every replica removes those that the log names.
//!
//! Contract: the log names a key by its position and its change sequence, so a key that has changed since it was chosen stays, and so
//! does one that the policy of its database protects by then. The log also carries counters that reads have raised, so that the next leader knows
//! what is hot. Those are not part of the replicated state.

mod chosen;
mod databases;
mod evictor;
mod policy;
mod pool;

pub use databases::{DatabaseUsage, FullDatabases, Quota};
pub use evictor::{Choice, Evictor};
pub use policy::{Order, POLICIES, Policy};

use crate::{
    Feature, FeatureLevel, Key, Keyspace, Slot,
    access::random::SplitMix64,
    argv,
    keyspace::{
        checksum::Change,
        database::Locator,
        table::{Intent, Record, Table},
    },
};
use std::sync::atomic::Ordering;

/// Raised counters beyond this many bytes are dropped until an entry has taken the others.
const HINT_BYTES: usize = 256 << 10;
/// Number of keys whose data are prefetched together.
const FETCHED: usize = 16;

/// A key in the log, with a number: its change sequence, or its counter.
#[derive(Clone, Copy, Debug)]
struct Mark {
    db: u16,
    at: Locator,
    number: u64,
}

/// Bytes that are no list of keys.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct NoMarks;

impl Mark {
    fn write(self, out: &mut Vec<u8>) {
        argv::put_varint(out, self.db.into());
        out.extend_from_slice(&self.at.slot.number().to_le_bytes());
        out.extend_from_slice(&self.at.hash.to_le_bytes());
        argv::put_varint(out, self.number);
    }

    fn take(rest: &mut &[u8]) -> Option<Mark> {
        let db = u16::try_from(argv::take_varint(rest).ok()?).ok()?;
        let (slot, after) = rest.split_first_chunk()?;
        let (hash, after) = after.split_first_chunk()?;
        *rest = after;
        let at = Locator { slot: Slot::new(u16::from_le_bytes(*slot))?, hash: u64::from_le_bytes(*hash) };
        Some(Mark { db, at, number: argv::take_varint(rest).ok()? })
    }
}

impl Keyspace {
    fn marks(&self, mut bytes: &[u8]) -> Result<Vec<Mark>, NoMarks> {
        let next =
            || (!bytes.is_empty()).then(|| Mark::take(&mut bytes).filter(|mark| mark.db < self.databases()));
        std::iter::from_fn(next).collect::<Option<_>>().ok_or(NoMarks)
    }

    fn fetch_marks(&self, marks: &[Mark], intent: Intent) {
        let tables = marks.iter().filter_map(|mark| self.tables(mark.db).table(mark.at));
        Table::fetch(tables.map(|(table, hash)| (0, table, hash)), intent, |_, _| {});
    }

    /// Removes the [victims](Choice::victims) that have not changed. All of them have the same change sequence.
    ///
    /// # Errors
    /// When the bytes are no victims. Then nothing has changed.
    pub fn evict(&mut self, victims: &[u8]) -> Result<(), NoMarks> {
        let (sequence, mut key, mut evicted) = (self.sequence + 1, Vec::new(), 0);
        for marks in self.marks(victims)?.chunks(FETCHED) {
            self.fetch_marks(marks, Intent::Remove);
            for &Mark { db, at, number } in marks {
                if self.is_locked(db, at.slot) || self.protects(db, at) {
                    continue;
                }
                self.before_eviction(db, at, number);
                if !self.databases[usize::from(db)].remove_unchanged(at, number, sequence, &mut key) {
                    continue;
                }
                self.reads.of(db).evicted_keys.fetch_add(1, Ordering::Relaxed);
                self.waiters.changed(db, &key, None);
                self.note(db, sequence, &Change::of("evicted", &key));
                self.record_removal(db, Key { bytes: &key, at });
                evicted += 1;
            }
        }
        #[cfg(feature = "bugs")]
        let sequence = sequence - u64::from(kvorum_bugs::has(kvorum_bugs::Bug::EvictionChanged));
        if evicted > 0 {
            self.sequence = sequence;
        }
        self.reads.evictions.fetch_add(1, Ordering::Relaxed);
        Ok(())
    }

    /// Whether a policy that has changed since the leader's choice keeps the key at this position.
    #[inline]
    fn protects(&self, db: u16, at: Locator) -> bool {
        let policy = self.limits().policy(db);
        let has_no_ttl = || self.tables(db).at(at).any(|(_, record)| record.deadline_ms.is_none());
        self.rules.level.supports(Feature::DatabaseLimits)
            && (policy.order.is_none() || policy.is_volatile && has_no_ttl())
    }

    /// Counts a use of a key under an LFU policy. Returns its counter if that has risen.
    pub(crate) fn count_frequency(
        &self,
        record: &Record<'_>,
        db: u16,
        at: Locator,
        now_ms: u64,
    ) -> Option<u8> {
        let hits = self.reads.of(db).hits.load(Ordering::Relaxed);
        let random = SplitMix64::new(at.hash ^ hits ^ self.sequence << 32).draw();
        record.used.count(self.limits().policy(db), now_ms, random)
    }

    /// Like [`count_frequency`](Self::count_frequency) for a read, of which the other replicas know nothing.
    pub(crate) fn count_read(&self, record: &Record<'_>, db: u16, at: Locator, now_ms: u64) {
        if let Some(counter) = self.count_frequency(record, db, at, now_ms)
            && let Ok(mut hints) = self.reads.hints.try_lock()
            && hints.len() < HINT_BYTES
        {
            Mark { db, at, number: counter.into() }.write(&mut hints);
        }
    }

    /// Takes the counters that reads have raised since the last call, for [`learn_uses`](Self::learn_uses) on all replicas.
    pub fn take_hints(&self) -> Vec<u8> {
        self.reads.hints.lock().map(|mut hints| std::mem::take(&mut *hints)).unwrap_or_default()
    }

    /// Raises the counters of keys to those that the leader has.
    ///
    /// # Errors
    /// When the bytes are no hints.
    pub fn learn_uses(&self, hints: &[u8], now_ms: u64) -> Result<(), NoMarks> {
        for marks in self.marks(hints)?.chunks(FETCHED) {
            self.fetch_marks(marks, Intent::Read);
            for mark in marks {
                for (_, record) in self.tables(mark.db).at(mark.at) {
                    let own = record.used.frequency(self.limits().policy(mark.db), now_ms);
                    record.used.set_frequency(own.max(u8::try_from(mark.number).unwrap_or(u8::MAX)), now_ms);
                }
            }
        }
        Ok(())
    }
}
