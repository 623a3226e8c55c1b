//! The state that a keyspace shares with one of its copies: preimages, the position of a stream, and what they cost.

use super::{CopyHost, Mutation, SlotHead, host::Charge, lock, preimage::Preimage};
use crate::{
    FEATURE_LEVEL, Key, Keyspace, Record, Slot,
    keyspace::{
        database::{Database, Locator, Tables},
        journal::is_long_string,
        table::Part,
    },
    value::{Big, Content, tree::seek},
};
use smallvec::SmallVec;
use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    io, mem,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
    },
};

/// A batch ends after about this many bytes, or this many segments.
const BATCH_BYTES: u64 = 256 << 10;
const BATCH_PARTS: usize = 64;

/// The first edit of a collection up to this size counts as a copy of all of it.
const SMALL_COLLECTION_BYTES: u64 = 16 << 10;

/// How a copy holds its data.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Kind {
    /// It reads the live tables in order.
    Stream,
    /// It shares all tables until it ends.
    Frozen,
    /// It is the state before a trial. A fork shares all tables with it, and a journal only the values.
    Trial { is_fork: bool },
}

/// The place of a key in a stream. Databases have the numbers that they had at its start.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct Position {
    pub(super) db: u16,
    pub(super) slot: u16,
    pub(super) hash: u64,
}

impl Position {
    pub(super) fn new(db: u16, slot: Slot, hash: u64) -> Position {
        Position { db, slot: slot.number(), hash }
    }

    fn next(self) -> Position {
        match self.hash.checked_add(1) {
            Some(hash) => Position { hash, ..self },
            None => Position { slot: self.slot + 1, hash: 0, ..self },
        }
    }

    fn slot_start(self) -> Position {
        Position { hash: 0, ..self }
    }
}

/// One copy, as its keyspace sees it.
#[derive(Debug)]
pub(super) struct Capture {
    kind: Kind,
    /// Records with a higher change sequence are not in the copy.
    pub(super) sequence: u64,
    /// The slots of a stream, in order.
    pub(super) slots: Vec<SlotHead>,
    pub(super) host: Arc<dyn CopyHost>,
    /// `None` when the copy has ended.
    state: Mutex<Option<State>>,
    /// Set after the end, once its values are freed and no longer metered.
    is_freed: AtomicBool,
}

#[derive(Debug, Default)]
struct State {
    /// The [identity](Database::identity) of each database of the copy.
    identities: Vec<u16>,
    held: BTreeMap<Position, SmallVec<Held, 1>>,
    /// Slots that the keyspace has removed as a whole, by their first position.
    detached: BTreeMap<Position, Detached>,
    /// The stream has dropped everything before this.
    done: Position,
    /// Accounted bytes before `done` in its slot.
    done_slot_bytes: u64,
    /// The segments before this were handed to the stream.
    fed: Position,
    /// The last of them, until the stream takes them.
    ready: VecDeque<Part>,
    /// The shared tables, if the copy has any.
    tables: Vec<Tables>,
    /// The last positions of their segments that were duplicated, and the bytes of those.
    duplicated: BTreeSet<Position>,
    duplicated_bytes: u64,
}

/// A key that has changed.
#[derive(Debug)]
struct Held {
    preimage: Arc<Preimage>,
    /// Bytes that the live value still shares with the copy.
    shared_bytes: u64,
    /// Whether that number covers the value in a segment that the stream holds, which may be newer than the preimage.
    covers_fed: bool,
    charge: Charge,
    /// Bulk bytes for an edit that is about to run.
    reserved_bytes: u64,
}

#[derive(Debug)]
struct Detached {
    /// Its segments from `fed` on.
    parts: VecDeque<Part>,
    bytes: u64,
}

/// The next segments of a stream, and the preimages that belong among their keys.
#[derive(Debug, Default)]
pub(super) struct Batch {
    pub(super) parts: VecDeque<Part>,
    pub(super) preimages: VecDeque<(Position, Arc<Preimage>)>,
    pub(super) end: Position,
}

/// Ends a copy when it is dropped, and frees what the copy has retained. Drop it on a thread that no client waits for.
#[derive(Debug)]
#[must_use]
pub struct CaptureGuard(pub(super) Arc<Capture>);

impl Drop for CaptureGuard {
    fn drop(&mut self) {
        self.0.close();
    }
}

/// The memory of a value that lies outside its record; otherwise 0.
pub(super) fn value_bytes(record: &Record<'_>) -> u64 {
    record.big.map_or(0, |big| big.content().allocated() as u64)
}

/// Whether an edit duplicates only a small part of the value.
pub(super) fn is_shared_by_node(record: &Record<'_>) -> bool {
    matches!(record.content, Content::Large(_)) && value_bytes(record) > SMALL_COLLECTION_BYTES
}

impl Capture {
    pub(super) fn start(
        keyspace: &Keyspace,
        kind: Kind,
        slots: Vec<SlotHead>,
        host: Arc<dyn CopyHost>,
    ) -> CaptureGuard {
        let mut state = State { identities: identities(keyspace), ..State::default() };
        if matches!(kind, Kind::Frozen | Kind::Trial { is_fork: true }) {
            state.tables = keyspace.databases.iter().map(|database| database.tables().clone()).collect();
        }
        let state = Mutex::new(Some(state));
        let is_freed = AtomicBool::new(false);
        let capture = Arc::new(Capture { kind, sequence: keyspace.sequence, slots, host, state, is_freed });
        keyspace.captures.add(&capture);
        CaptureGuard(capture)
    }

    pub(super) fn is_trial(&self) -> bool {
        matches!(self.kind, Kind::Trial { .. })
    }

    pub(super) fn is_freed(&self) -> bool {
        self.is_freed.load(Ordering::Acquire)
    }

    /// The tables of the copy are now in this keyspace.
    pub(super) fn move_to(&self, keyspace: &Keyspace) {
        if let Some(state) = &mut *lock(&self.state) {
            state.identities = identities(keyspace);
        }
    }

    /// The keyspace has grown.
    pub(super) fn add_databases(&self, keyspace: &Keyspace) {
        if let Some(state) = &mut *lock(&self.state) {
            let known = state.identities.len();
            state.identities.extend(keyspace.databases[known..].iter().map(Database::identity));
        }
    }

    /// The index of the first slot at or after a position.
    fn slot_index(&self, position: Position) -> usize {
        let start = position.slot_start();
        // Each write asks. In a large shard nearly all slots have keys, so the search begins where that would put the slot.
        let first = self.slots.first().map_or(0, |head| head.slot.number());
        let guess = usize::from(position.slot.saturating_sub(first));
        seek(self.slots.len(), guess, |index| self.slots[index].start() < start)
    }

    /// Whether the copy depends on the live table at this position.
    fn needs(&self, state: &State, position: Position) -> bool {
        let has_keys = || {
            let head = self.slots.get(self.slot_index(position));
            head.is_some_and(|head| head.start() == position.slot_start() && head.keys > 0)
        };
        position >= state.done
            && !state.detached.contains_key(&position.slot_start())
            && (self.kind != Kind::Stream || has_keys())
    }

    /// Whether a record is newer than the copy, and is known to share no memory with its preimage.
    fn is_independent(&self, record: &Record<'_>) -> bool {
        record.sequence > self.sequence
            && match record.big {
                None => true,
                Some(Big::Flat(bytes, _)) => !record.form.is_collection() && bytes.is_unique(),
                Some(_) => false,
            }
    }

    /// A key is about to change.
    pub(super) fn preserve(&self, database: &Database, key: Key<'_>, mutation: Mutation) {
        let Some(state) = &mut *lock(&self.state) else { return };
        let position = state.position(database, key.at);
        if position < state.done {
            return;
        }
        let record = database.tables().get(key.bytes, key.at);
        // Most writes end here, without the cache misses of searching the slots and the preimages.
        if self.kind == Kind::Stream
            && position >= state.fed
            && record.is_none_or(|record| self.is_independent(&record))
        {
            return;
        }
        if !self.needs(state, position) {
            return;
        }
        let meter = self.host.meter();
        if let Some(tables) = state.tables.get(usize::from(position.db)) {
            let part = tables.part(key.at);
            if state.duplicated.insert(Position { hash: part.last, ..position }) {
                let bytes = part.segment_bytes();
                state.duplicated_bytes += bytes;
                meter.add(Charge::small(bytes));
            }
        }
        let Some(record) = record else { return };
        let is_old = record.sequence <= self.sequence;
        let is_fed = position < state.fed;
        let is_in_place =
            mutation == Mutation::Patch || mutation == Mutation::Retime && is_long_string(&record);
        let matters = match record.big {
            Some(_) => !is_in_place || self.kind != Kind::Trial { is_fork: false },
            None => is_old && self.kind == Kind::Stream,
        };
        if !matters {
            return;
        }
        let bytes = value_bytes(&record);
        let held = if is_old || is_fed {
            let neighbours = state.held.entry(position).or_default();
            let place = neighbours.binary_search_by(|held| held.preimage.key().cmp(key.bytes));
            let place = place.unwrap_or_else(|place| {
                let preimage = Arc::new(Preimage::of(key.bytes, &record));
                let charge = Charge::small(preimage.own_bytes());
                meter.add(charge);
                let held =
                    Held { preimage, shared_bytes: bytes, covers_fed: is_fed, charge, reserved_bytes: 0 };
                neighbours.insert(place, held);
                place
            });
            &mut neighbours[place]
        } else {
            let Some(held) = state.held_mut(database, key) else { return };
            held
        };
        if is_fed && !mem::replace(&mut held.covers_fed, true) {
            held.shared_bytes = bytes;
        }
        match mutation {
            Mutation::Retime => {}
            Mutation::Edit if is_shared_by_node(&record) => {}
            // The old value is still part of the shard's data, and the new one counts against the limits of the script.
            Mutation::Replace if self.is_trial() => held.shared_bytes = 0,
            Mutation::Edit | Mutation::Patch | Mutation::Replace => meter.add(held.unshare(u64::MAX)),
        }
    }

    /// An edit may duplicate up to `bytes` of a large collection.
    pub(super) fn reserve_nodes(&self, database: &Database, key: Key<'_>, bytes: u64) {
        if let Some(held) = lock(&self.state).as_mut().and_then(|state| state.held_mut(database, key)) {
            let bytes = bytes.min(held.shared_bytes);
            held.reserved_bytes += bytes;
            self.host.meter().add(Charge::bulk(bytes));
        }
    }

    /// An edit has duplicated or removed `bytes` of a large collection.
    pub(super) fn charge_nodes(&self, database: &Database, key: Key<'_>, bytes: u64) {
        if let Some(held) = lock(&self.state).as_mut().and_then(|state| state.held_mut(database, key)) {
            self.host.meter().subtract(Charge::bulk(mem::take(&mut held.reserved_bytes)));
            self.host.meter().add(held.unshare(bytes));
        }
    }

    /// These slots are about to be cleared. A stream keeps their segments, and frees each one when it has passed it.
    pub(super) fn detach(&self, database: &Database, slots: impl Iterator<Item = Slot>) {
        let mut state = lock(&self.state);
        let Some(state) = state.as_mut().filter(|_| !self.is_trial()) else { return };
        for slot in slots {
            let last = state.position(database, Locator { slot, hash: u64::MAX });
            if !self.needs(state, last) {
                continue;
            }
            let mut parts = VecDeque::with_capacity(usize::from(self.kind == Kind::Stream));
            let mut next = state.fed.max(last.slot_start());
            while self.kind == Kind::Stream && next <= last {
                let part = database.tables().part(Locator { slot, hash: next.hash });
                next = Position { hash: part.last, ..next }.next();
                parts.push_back(part);
            }
            let mut bytes = database.tables().totals_of(slot).bytes_at(FEATURE_LEVEL);
            if state.done > last.slot_start() {
                bytes =
                    bytes.max(self.slots[self.slot_index(last)].bytes).saturating_sub(state.done_slot_bytes);
            }
            self.host.meter().add(Charge::bulk(bytes));
            state.detached.insert(last.slot_start(), Detached { parts, bytes });
        }
    }

    /// Prepares the next batch of a stream, unless one is ready.
    pub(super) fn feed(&self, keyspace: &Keyspace) {
        let mut state = lock(&self.state);
        let Some(state) = state.as_mut().filter(|state| state.ready.is_empty()) else { return };
        let mut bytes = 0;
        for head in self.slots[self.slot_index(state.fed)..].iter().filter(|head| head.keys > 0) {
            let identity = state.identities[usize::from(head.db)];
            let database = keyspace.databases.iter().find(|database| database.identity() == identity);
            let tables = database.expect("databases only change places").tables();
            state.fed = state.fed.max(head.start());
            while state.fed.slot_start() == head.start() {
                let part = match state.detached.get_mut(&head.start()) {
                    Some(detached) => detached.parts.pop_front().expect("they reach the end of the slot"),
                    None => tables.part(Locator { slot: head.slot, hash: state.fed.hash }),
                };
                bytes += ((u128::from(head.bytes) * u128::from(part.last - part.first)) >> u64::BITS) as u64;
                state.fed = Position { hash: part.last, ..state.fed }.next();
                state.ready.push_back(part);
                if bytes >= BATCH_BYTES || state.ready.len() >= BATCH_PARTS {
                    return;
                }
            }
        }
    }

    /// Waits for the next batch of a stream that has not reached its end.
    pub(super) fn next_batch(&self) -> io::Result<Batch> {
        loop {
            match &mut *lock(&self.state) {
                None => return Err(io::Error::other("the replica's data was replaced during the copy")),
                Some(state) if state.ready.is_empty() => {}
                Some(state) => {
                    let preimages = state.held.range(..state.fed).flat_map(|(position, neighbours)| {
                        neighbours.iter().map(|held| (*position, Arc::clone(&held.preimage)))
                    });
                    let preimages = preimages.collect();
                    return Ok(Batch { parts: mem::take(&mut state.ready), preimages, end: state.fed });
                }
            }
            self.host.request_keys();
        }
    }

    /// Frees everything before `end`. `slot_bytes` are the accounted bytes before it in its slot.
    pub(super) fn release(&self, end: Position, slot_bytes: u64) {
        let mut passed = State::default();
        let mut freed_bytes = 0;
        if let Some(state) = &mut *lock(&self.state) {
            passed.held = split_before(&mut state.held, end);
            passed.detached = split_before(&mut state.detached, end.slot_start());
            if state.done < end.slot_start() {
                state.done_slot_bytes = 0;
            }
            if let Some(detached) = state.detached.get_mut(&end.slot_start()) {
                freed_bytes = detached.bytes.min(slot_bytes - state.done_slot_bytes);
                detached.bytes -= freed_bytes;
            }
            state.done = end;
            state.done_slot_bytes = slot_bytes;
        }
        self.host.meter().subtract(passed.free().plus(Charge::bulk(freed_bytes)));
    }

    /// Ends the copy.
    pub(super) fn close(&self) {
        let state = lock(&self.state).take();
        if let Some(state) = state {
            self.host.meter().subtract(state.free());
            self.is_freed.store(true, Ordering::Release);
        }
    }
}

impl State {
    fn position(&self, database: &Database, at: Locator) -> Position {
        let db = self.identities.iter().position(|identity| *identity == database.identity());
        Position::new(db.expect("databases only change places") as u16, at.slot, at.hash)
    }

    fn held_mut(&mut self, database: &Database, key: Key<'_>) -> Option<&mut Held> {
        let position = self.position(database, key.at);
        self.held.get_mut(&position)?.iter_mut().find(|held| held.preimage.key() == key.bytes)
    }

    /// Drops it, and returns what it was charged for.
    fn free(self) -> Charge {
        let held =
            self.held.values().flatten().map(|held| held.charge.plus(Charge::bulk(held.reserved_bytes)));
        let detached = self.detached.values().map(|detached| Charge::bulk(detached.bytes));
        held.chain(detached).fold(Charge::small(self.duplicated_bytes), Charge::plus)
    }
}

impl Held {
    /// Up to `bytes` of the value now belong to the copy alone. Returns the additional charge.
    fn unshare(&mut self, bytes: u64) -> Charge {
        let charge = Charge::of_value(bytes.min(self.shared_bytes), self.shared_bytes);
        self.shared_bytes = self.shared_bytes.saturating_sub(bytes);
        self.charge = self.charge.plus(charge);
        charge
    }
}

fn identities(keyspace: &Keyspace) -> Vec<u16> {
    keyspace.databases.iter().map(Database::identity).collect()
}

fn split_before<T>(map: &mut BTreeMap<Position, T>, end: Position) -> BTreeMap<Position, T> {
    let rest = map.split_off(&end);
    mem::replace(map, rest)
}
