//! Copies of a keyspace that keeps changing, and the memory that they retain.
//!
//! A *stream* (snapshot, RDB file, slot export) reads the live tables in order, a few segments at a time. Before a write changes a key
//! that the stream has not passed, it saves the key's [preimage]. The stream skips records with a newer change sequence, and merges
//! the preimages in. So a write retains one record, and only until the stream reaches it.
//!
//! Long reads and trials need random access, and share whole tables instead. For them, the same hooks only count memory.
//!
//! Contract: every change of a table is announced here first, except one that takes back an announced change. No copy affects the
//! replicated state. Sizes are those of the newest feature level, because they are closest to the allocated ones.

mod capture;
mod host;
mod preimage;
mod source;

pub use capture::CaptureGuard;
pub use host::{CopyHost, CopyMeter};
pub(crate) use source::{KeySource, SlotHead, Walk};

use crate::{
    FEATURE_LEVEL, Key, Keyspace, Slot,
    keyspace::database::Locator,
    value::{Data, Encoding, Rules},
};
use capture::{Capture, Kind};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};

/// A write asks the host for room each time that data and copies have grown by this much.
const CHECK_BYTES: u64 = 64 << 10;

/// A change of one element copies at most about this much of a large collection: a leaf in each of two trees.
pub(crate) const ELEMENT_BYTES: u64 = 8 << 10;

/// What happens to a key.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Mutation {
    /// Only its TTL changes.
    Retime,
    /// Its value is changed in place.
    Edit,
    /// The same for a part of a string that a trial has saved.
    Patch,
    /// Its value is replaced or removed.
    Replace,
}

/// The copies of one keyspace.
#[derive(Debug, Default)]
pub(crate) struct Captures {
    /// Locked, because a reader can start a copy.
    list: Mutex<Vec<Weak<Capture>>>,
    /// The lowest bytes of data and copies since the host was last asked.
    checked_bytes: u64,
    /// The number of elements that the running command may change.
    pub(crate) command_work: usize,
    /// Set for staged keys. Their snapshot reads the shard's own keys first, which a write here cannot feed to it.
    pub(crate) never_waits: bool,
}

impl Captures {
    #[inline]
    pub(crate) fn is_active(&mut self) -> bool {
        !self.list_mut().is_empty()
    }

    #[inline]
    fn list_mut(&mut self) -> &mut Vec<Weak<Capture>> {
        self.list.get_mut().unwrap_or_else(PoisonError::into_inner)
    }

    fn add(&self, capture: &Arc<Capture>) {
        let mut list = lock(&self.list);
        list.retain(|capture| capture.strong_count() > 0);
        list.push(Arc::downgrade(capture));
    }

    /// Unlike [`is_active`](Self::is_active), this is false as soon as the last copy has ended.
    pub(crate) fn has_any(&self) -> bool {
        !self.current().is_empty()
    }

    fn current(&self) -> smallvec::SmallVec<Arc<Capture>, 4> {
        let mut list = lock(&self.list);
        list.retain(|capture| capture.strong_count() > 0);
        list.iter().filter_map(Weak::upgrade).collect()
    }
}

impl Drop for Captures {
    /// A stream cannot go on without its keyspace.
    fn drop(&mut self) {
        for capture in self.current() {
            capture.close();
        }
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Keyspace {
    /// Counts what a [frozen](Self::frozen) copy of this moment retains, until the result is dropped.
    pub fn meter_frozen(&self, host: Arc<dyn CopyHost>) -> CaptureGuard {
        Capture::start(self, Kind::Frozen, Vec::new(), host)
    }

    /// Counts what a trial on this keyspace duplicates, until the result is dropped. `is_fork` is true for a [fork](Self::fork).
    pub fn meter_trial(&self, is_fork: bool, host: Arc<dyn CopyHost>) -> CaptureGuard {
        Capture::start(self, Kind::Trial { is_fork }, Vec::new(), host)
    }

    /// Hands the next segments to every stream that has taken its last ones. Takes microseconds.
    pub fn feed_copies(&self) {
        for capture in self.captures.current() {
            capture.feed(self);
        }
    }

    /// Announces the change of a key, which may be absent. May block until the copies have room.
    #[inline]
    pub(crate) fn before_change(&mut self, db: u16, key: Key<'_>, mutation: Mutation) {
        if self.captures.is_active() {
            self.preserve(db, key, mutation);
        }
    }

    #[cold]
    fn preserve(&mut self, db: u16, key: Key<'_>, mutation: Mutation) {
        let captures = self.captures.current();
        // An edit duplicates the value, so that must fit first. A removal needs no memory, and may free some.
        let duplicates = matches!(mutation, Mutation::Edit | Mutation::Patch);
        if !duplicates {
            self.wait_for_room(&captures);
        }
        for capture in &captures {
            capture.preserve(&self.databases[usize::from(db)], key, mutation);
        }
        if duplicates {
            self.wait_for_room(&captures);
        }
    }

    /// Announces the eviction of the key at this position that has this change sequence.
    #[inline]
    pub(crate) fn before_eviction(&mut self, db: u16, at: Locator, sequence: u64) {
        if !self.captures.is_active() {
            return;
        }
        let database = &self.databases[usize::from(db)];
        for capture in self.captures.current() {
            for (bytes, _) in database.tables().at(at).filter(|(_, record)| record.sequence == sequence) {
                capture.preserve(database, Key { bytes, at }, Mutation::Replace);
            }
        }
    }

    /// Announces new databases, of which the copies have nothing.
    pub(crate) fn announce_growth(&self) {
        self.captures.current().iter().for_each(|capture| capture.add_databases(self));
    }

    /// Announces that all keys of these slots are removed; `None` for all slots.
    pub(crate) fn before_clear(&self, db: u16, slots: Option<&[Slot]>) {
        let database = &self.databases[usize::from(db)];
        for capture in self.captures.current() {
            match slots {
                Some(slots) => capture.detach(database, slots.iter().copied()),
                None => capture.detach(database, database.tables().slots()),
            }
        }
    }

    /// [`Database::edit`](crate::keyspace::database::Database::edit) for a key whose change was announced. Counts the nodes of a
    /// large collection that are left to the copies.
    #[inline]
    pub(crate) fn edit(
        &mut self,
        db: u16,
        key: Key<'_>,
        times: (u64, u64),
        edit: impl FnOnce(Option<Encoding>, &mut Data, &Rules) -> Option<Encoding>,
    ) -> Option<(Encoding, usize)> {
        let start =
            if self.captures.is_active() || self.journal.is_some() { self.begin_edit(db, key) } else { None };
        let Keyspace { databases, rules, .. } = self;
        let after =
            databases[usize::from(db)].edit(key.bytes, key.at, times, |form, data| edit(form, data, rules));
        if let Some(start) = start {
            self.end_edit(db, key, start);
        }
        after
    }

    /// Waits until the worst case of an edit fits, because it cannot wait later. `None` unless the value is shared node by node.
    #[cold]
    fn begin_edit(&mut self, db: u16, key: Key<'_>) -> Option<EditStart> {
        let Some(record) = self.tables(db).get(key.bytes, key.at).filter(capture::is_shared_by_node) else {
            self.journal.as_mut()?.unshare(db, key, u64::MAX);
            return None;
        };
        let value_bytes = capture::value_bytes(&record);
        if self.journal.is_none() {
            let captures = self.captures.current();
            let most = ELEMENT_BYTES.saturating_mul(std::mem::take(&mut self.captures.command_work) as u64);
            for capture in &captures {
                capture.reserve_nodes(&self.databases[usize::from(db)], key, most);
            }
            self.wait_for_room(&captures);
        }
        Some(EditStart { value_bytes, unshared_bytes: kvorum_value::sharing::unshared_bytes() })
    }

    #[cold]
    fn end_edit(&mut self, db: u16, key: Key<'_>, start: EditStart) {
        let database = &self.databases[usize::from(db)];
        let value_bytes = database.tables().get(key.bytes, key.at).as_ref().map_or(0, capture::value_bytes);
        // The leaves below a removed branch are not dropped one by one.
        let removed = start.value_bytes.saturating_sub(value_bytes).saturating_sub(ELEMENT_BYTES);
        let unshared = kvorum_value::sharing::unshared_bytes().wrapping_sub(start.unshared_bytes);
        if let Some(journal) = &mut self.journal {
            // The two overlap, and their sum would keep a script from trimming a collection on a full server.
            journal.unshare(db, key, unshared.max(removed));
        }
        let bytes = unshared + removed;
        for capture in self.captures.current() {
            // The end of a trial restores the shared nodes.
            if self.journal.is_none() || capture.is_trial() {
                capture.charge_nodes(database, key, bytes);
            }
        }
    }

    fn wait_for_room(&mut self, captures: &[Arc<Capture>]) {
        let data_bytes = self.used_memory_at(FEATURE_LEVEL);
        let bytes = || data_bytes + captures.iter().map(|capture| capture.host.meter().bytes()).sum::<u64>();
        if bytes() <= self.captures.checked_bytes + CHECK_BYTES {
            self.captures.checked_bytes = self.captures.checked_bytes.min(bytes());
            return;
        }
        if let Some(first) = captures.first().filter(|_| !self.captures.never_waits) {
            first.host.wait_for_room(data_bytes, &|| {
                self.feed_copies();
                captures.iter().any(|capture| !capture.is_trial() && !capture.is_freed())
            });
        }
        self.captures.checked_bytes = bytes();
    }

    /// Takes over the streams of staged keys, whose tables are now in the databases with the same numbers here, or detached.
    pub(crate) fn adopt_captures(&mut self, staged: &mut Captures) {
        for capture in staged.list_mut().drain(..).filter_map(|capture| capture.upgrade()) {
            capture.move_to(self);
            self.captures.add(&capture);
        }
    }
}

/// Measurements before the edit of a large collection.
#[derive(Clone, Copy)]
struct EditStart {
    value_bytes: u64,
    unshared_bytes: u64,
}
