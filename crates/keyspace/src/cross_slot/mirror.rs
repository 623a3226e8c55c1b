//! The coordinator's own copies of some keys, on which it predicts the answers to a long request's calls.
//!
//! Nothing here affects a result, because the owners' answers are compared with the predictions. A mirror that lacks
//! memory forgets its keys.

use super::call::{Answer, Call, Fault, Reply};
use super::copies::{SMALL_VALUE_BYTES, import_bytes};
use super::memory::{Account, Held};
use super::overlay::queries::Copied;
use super::overlay::workspace::{Parsed, Workspace};
use super::recording::{Items, Recorder};
use crate::value::portable;
use crate::{Budget, ClockOffset, Keyspace, Sink};
use std::collections::{BTreeMap, VecDeque};

/// So many expected keys are copied in one round, if the server has room for them.
pub(super) const KEYS_PER_ROUND: usize = 1000;
/// The mirror starts again when it has more keys, or has counted the round trips of more.
const MAX_KEYS: usize = 8 * KEYS_PER_ROUND;
/// Copying this many bytes takes about as long as a round trip between two zones.
const BYTES_PER_TRIP: usize = 64 << 10;
/// A copied value exists as an answer on two servers, and then as data.
const COPIES_OF_VALUE: usize = 8;
/// The memory of a known key beside its name and its record.
const KEY_BYTES: usize = 96;
/// The number of lists of expected keys. A script may loop over one list, and read others meanwhile.
const LISTS: usize = 4;
/// How far into each of them a key is looked for.
const SEARCHED_KEYS: usize = 128;

pub(super) struct Mirror {
    workspace: Workspace,
    memory: Account,
    /// The keys whose state it has, even if they are absent, each with the wall time of its slot.
    known: BTreeMap<Vec<u8>, u64>,
    known_bytes: usize,
    held: Held,
    /// The round trips that other keys have cost, by their hashes.
    trips: BTreeMap<u64, usize>,
    /// The most recently used one first.
    lists: VecDeque<ExpectedKeys>,
    /// The largest of the small values for which a round has lacked the memory.
    missed_bytes: usize,
}

/// Names that the request will probably use as keys, in this order.
struct ExpectedKeys {
    names: Recorder,
    /// The bytes of the names that have been passed.
    position: usize,
}

/// Why calls cannot be predicted.
pub(super) struct Unpredictable {
    /// A key whose copy would help.
    pub(super) key: Option<Vec<u8>>,
}

/// Keys that are worth a copy, if their values have at most `max_bytes`.
#[derive(Default)]
pub(super) struct WantedKeys {
    pub(super) keys: Vec<Vec<u8>>,
    pub(super) max_bytes: usize,
}

impl Mirror {
    pub(super) fn new(home: &Keyspace, memory: &Account) -> Mirror {
        Mirror {
            workspace: empty_workspace(home, memory),
            memory: memory.clone(),
            known: BTreeMap::new(),
            known_bytes: 0,
            held: memory.empty(),
            trips: BTreeMap::new(),
            lists: VecDeque::new(),
            missed_bytes: 0,
        }
    }

    pub(super) fn knows(&self, key: &[u8]) -> bool {
        self.known.contains_key(key)
    }

    /// Notes the bulk strings that `write` produces as the next keys of the request.
    pub(super) fn expect(&mut self, write: impl FnOnce(&mut dyn Sink)) {
        let mut names = Recorder::new(&self.memory);
        write(&mut names);
        self.lists.retain(|list| list.position < list.names.bytes.len());
        self.lists.truncate(LISTS - 1);
        self.lists.insert(self.lists.len().min(1), ExpectedKeys { names, position: 0 });
    }

    /// Runs calls on the copies. After an error, the caller must [forget](Self::forget_keys_of) their keys.
    pub(super) fn predict(&mut self, calls: &[Call]) -> Result<Vec<Answer>, Unpredictable> {
        let mut runs = Vec::with_capacity(calls.len());
        for call in calls {
            let parsed = Parsed::of(call).ok().filter(Parsed::is_predictable);
            let parsed = parsed.ok_or(Unpredictable { key: None })?;
            let mut clock_ms = Err(Unpredictable { key: None });
            let mut is_complete = true;
            parsed.for_each_key(&mut |key| {
                if is_complete {
                    clock_ms =
                        self.known.get(key).copied().ok_or_else(|| Unpredictable { key: Some(key.to_vec()) });
                    is_complete = clock_ms.is_ok();
                }
            });
            runs.push((parsed, clock_ms?));
        }
        let mut answers = Vec::with_capacity(calls.len());
        for (call, (parsed, clock_ms)) in calls.iter().zip(runs) {
            let has_room = self.reserve(call.packed.len());
            let answer = has_room.then(|| self.workspace.run(call, &parsed, clock_ms, |work| work()));
            answers.push(answer.filter(|it| !it.ends_request()).ok_or(Unpredictable { key: None })?);
        }
        Ok(answers)
    }

    /// Drops the copies that a call may change without the mirror.
    pub(super) fn forget_keys_of(&mut self, call: &Call) {
        if self.known.is_empty() {
            return;
        }
        if call.is_flush() {
            return self.clear();
        }
        if let Some(parsed) = Parsed::of(call).ok().filter(Parsed::is_write) {
            parsed.for_each_key(&mut |key| _ = self.known.remove(key));
        }
    }

    /// Chooses the keys to copy in the round that `missing` has made necessary.
    pub(super) fn keys_to_copy(&mut self, missing: Vec<u8>) -> WantedKeys {
        if self.known.len() > MAX_KEYS || self.trips.len() > MAX_KEYS {
            self.clear();
        }
        let mut wanted = WantedKeys { keys: self.take_expected(&missing), max_bytes: SMALL_VALUE_BYTES };
        if wanted.keys.is_empty() {
            let trips = self.trips.entry(self.workspace.keyspace.locate(&missing).hash).or_default();
            *trips += 1;
            if *trips == 1 || !trips.is_power_of_two() {
                return WantedKeys::default();
            }
            wanted = WantedKeys { keys: vec![missing], max_bytes: *trips * BYTES_PER_TRIP };
        }
        while !self.has_room(wanted.keys.len() * wanted.max_bytes) {
            wanted.max_bytes /= 2;
        }
        wanted
    }

    /// Whether values of this size in all can be copied.
    fn has_room(&self, bytes: usize) -> bool {
        self.memory.hold(COPIES_OF_VALUE * bytes).is_ok()
    }

    /// The number of expected keys for the next round. If memory is short, the earlier copies go, because the request
    /// has probably passed them and may need their room.
    fn make_room_for_round(&mut self) -> usize {
        let mut keys = KEYS_PER_ROUND;
        if !self.has_room(keys * SMALL_VALUE_BYTES) {
            self.clear();
        }
        while keys > 1 && !self.has_room(2 * keys * self.missed_bytes) {
            keys /= 2;
        }
        keys
    }

    /// The unknown keys among the next expected ones, if those begin with `first`.
    fn take_expected(&mut self, first: &[u8]) -> Vec<Vec<u8>> {
        let find = |(index, list): (usize, &ExpectedKeys)| {
            let mut rest = Items(&list.names.bytes[list.position..]);
            let is_next =
                std::iter::from_fn(|| rest.next_text()).take(SEARCHED_KEYS).any(|name| name == first);
            is_next.then(|| (index, list.names.bytes.len() - rest.0.len()))
        };
        let Some((index, position)) = self.lists.iter().enumerate().find_map(find) else { return Vec::new() };
        let count = self.make_room_for_round();
        self.lists.swap(0, index);
        let list = &mut self.lists[0];
        let mut rest = Items(&list.names.bytes[position..]);
        let later = std::iter::from_fn(|| rest.next_text()).take(count - 1);
        let unknown =
            later.filter(|name| name.len() <= SMALL_VALUE_BYTES / 16 && !self.known.contains_key(*name));
        let keys = std::iter::once(first).chain(unknown).map(<[u8]>::to_vec).collect();
        list.position = list.names.bytes.len() - rest.0.len();
        keys
    }

    /// Takes the reply to a [copy](super::overlay::queries::COPY).
    pub(super) fn learn(&mut self, key: Vec<u8>, reply: &Reply) -> Result<(), Fault> {
        let copied = Copied::of(reply)?;
        let is_too_large = copied.bytes > 0 && copied.value.is_none();
        if is_too_large && copied.bytes <= SMALL_VALUE_BYTES {
            self.missed_bytes = self.missed_bytes.max(copied.bytes);
        }
        if is_too_large || !self.reserve(copied.value.map_or(0, import_bytes)) {
            return Ok(());
        }
        let mut writer = self.workspace.keyspace.writer(0, copied.wall_ms, 0);
        let place = writer.key(&key);
        match copied.value.map(|value| portable::import(value, writer.rules())) {
            Some(Some(value)) => writer.put_as(place, value.form, value.data, value.deadline_ms),
            Some(None) => return Err(Fault::malformed()),
            None => _ = writer.remove(place),
        }
        self.known_bytes += KEY_BYTES + key.len();
        self.known.insert(key, copied.wall_ms);
        Ok(())
    }

    /// Reserves the copies and so many further bytes. Otherwise it forgets all copies.
    fn reserve(&mut self, more_bytes: usize) -> bool {
        let data_bytes = self.workspace.keyspace.used_memory() as usize;
        let fits = self.held.resize(data_bytes + self.known_bytes + more_bytes).is_ok();
        if !fits {
            self.clear();
        }
        fits
    }

    fn clear(&mut self) {
        self.workspace = empty_workspace(&self.workspace.keyspace, &self.memory);
        self.known.clear();
        self.known_bytes = 0;
        self.trips.clear();
        self.held.shrink_to(0);
    }
}

/// The copies have wall times, and only their owners have a memory budget.
fn empty_workspace(like: &Keyspace, memory: &Account) -> Workspace {
    let mut keyspace = like.empty_like();
    keyspace.rules.limits.clock_offset = ClockOffset(0);
    keyspace.budget = Budget::NONE;
    Workspace::new(keyspace, memory)
}
