//! Tables: an array part and a hash part, as in Lua 5.1, but the hash part keeps the order of insertion.
//!
//! The sizes of both parts follow Lua's rules, because `#` of a table with holes depends on them. The order of `next` depends only on the
//! operations on the table, never on hashes or addresses.

use std::iter::successors;
use std::ops::Range;

use crate::machine::meter::Meter;
use crate::value::text::{Texts, mix};
use crate::value::{TableId, Value, sizes};

/// Hash parts up to this size are searched from the front, without buckets.
const SMALL: usize = 8;
/// The end of a chain.
const NONE: u32 = u32::MAX;
/// The largest array part, as in Lua.
const MAX_ARRAY: usize = 1 << 26;

#[derive(Clone, Copy, Debug)]
struct Entry {
    key: Value,
    /// Nil when the key was removed. The entry stays until the next growth, so that `next` can go on from it.
    value: Value,
    hash: u32,
    /// The next entry in the same bucket.
    next: u32,
}

#[derive(Debug, Default)]
pub(crate) struct Table {
    array: Vec<Value>,
    entries: Vec<Entry>,
    buckets: Vec<u32>,
    /// How many entries fit before the parts are sized again: zero or a power of two.
    capacity: usize,
    pub(crate) meta: Option<TableId>,
}

/// Where a key is stored.
#[derive(Clone, Copy, Debug)]
enum Place {
    Array(usize),
    Entry(usize),
}

/// A key that `next` was given and that the table never had.
#[derive(Debug)]
pub(crate) struct UnknownKey;

impl Table {
    pub(crate) fn new(array: usize, hash: usize, meter: &Meter) -> Table {
        let mut table = Table::default();
        meter.take(sizes::TABLE);
        if array > 0 {
            table.array = vec![Value::Nil; array];
            meter.take(array * sizes::VALUE);
        }
        if hash > 0 {
            table.allocate_hash(hash, meter);
        }
        table
    }

    /// Memory that it occupies.
    pub(crate) fn bytes(&self) -> usize {
        sizes::TABLE + self.array.len() * sizes::VALUE + hash_bytes(self.capacity)
    }

    fn allocate_hash(&mut self, size: usize, meter: &Meter) {
        self.capacity = if size == 0 { 0 } else { size.next_power_of_two() };
        meter.take(hash_bytes(self.capacity));
        self.entries = Vec::with_capacity(self.capacity);
        self.buckets = if self.capacity > SMALL { vec![NONE; self.capacity] } else { Vec::new() };
    }

    #[inline]
    pub(crate) fn get(&self, key: Value, texts: &Texts, meter: &Meter) -> Value {
        match key {
            Value::Number(number) => self.get_number(number, texts, meter),
            Value::Nil => Value::Nil,
            _ => match self.find(key, hash_of(key, texts), texts, meter) {
                Some(entry) => self.entries[entry].value,
                None => Value::Nil,
            },
        }
    }

    #[inline]
    pub(crate) fn get_number(&self, number: f64, texts: &Texts, meter: &Meter) -> Value {
        if let Some(index) = array_index(number)
            && let Some(&value) = self.array.get(index)
        {
            return value;
        }
        if self.entries.is_empty() {
            return Value::Nil;
        }
        let key = Value::Number(number);
        match self.find(key, hash_of(key, texts), texts, meter) {
            Some(entry) => self.entries[entry].value,
            None => Value::Nil,
        }
    }

    fn find(&self, key: Value, hash: u32, texts: &Texts, meter: &Meter) -> Option<usize> {
        if self.buckets.is_empty() {
            return self
                .entries
                .iter()
                .position(|entry| entry.hash == hash && same_key(entry.key, key, texts, meter));
        }
        let mut at = self.buckets[hash as usize & (self.buckets.len() - 1)];
        while at != NONE {
            let entry = &self.entries[at as usize];
            if entry.hash == hash && same_key(entry.key, key, texts, meter) {
                return Some(at as usize);
            }
            meter.spend(1);
            at = entry.next;
        }
        None
    }

    fn place(&self, key: Value, texts: &Texts, meter: &Meter) -> Option<Place> {
        if let Value::Number(number) = key
            && let Some(index) = array_index(number)
            && index < self.array.len()
        {
            return Some(Place::Array(index));
        }
        self.find(key, hash_of(key, texts), texts, meter).map(Place::Entry)
    }

    /// Stores a value. The key is neither nil nor NaN.
    #[inline]
    pub(crate) fn set(&mut self, key: Value, value: Value, texts: &Texts, meter: &Meter) {
        if let Value::Number(number) = key
            && let Some(index) = array_index(number)
            && let Some(slot) = self.array.get_mut(index)
        {
            *slot = value;
            return;
        }
        let hash = hash_of(key, texts);
        if let Some(entry) = self.find(key, hash, texts, meter) {
            self.entries[entry].value = value;
        } else if !value.is_nil() {
            self.insert(key, hash, value, texts, meter);
        }
    }

    fn insert(&mut self, key: Value, hash: u32, value: Value, texts: &Texts, meter: &Meter) {
        if self.entries.len() == self.capacity {
            self.grow(key, texts, meter);
            // The key may belong into the array part now.
            return self.set(key, value, texts, meter);
        }
        let at = self.entries.len() as u32;
        let mut next = NONE;
        if !self.buckets.is_empty() {
            let bucket = hash as usize & (self.buckets.len() - 1);
            next = std::mem::replace(&mut self.buckets[bucket], at);
        }
        self.entries.push(Entry { key, value, hash, next });
    }

    /// Sizes both parts for the present keys and one more: the array part is the largest power of two of which more than half is used.
    fn grow(&mut self, extra: Value, texts: &Texts, meter: &Meter) {
        meter.spend(self.array.len() / 4 + self.entries.len());
        let occupied = |values: &[Value]| values.iter().filter(|value| !value.is_nil()).count();
        let index_of = |key: Value| if let Value::Number(number) = key { array_index(number) } else { None };
        let hashed = self.entries.iter().filter(|entry| !entry.value.is_nil());
        let mut hashed_indexes: Vec<usize> = hashed.clone().filter_map(|entry| index_of(entry.key)).collect();
        let mut array = &self.array[..];
        let mut in_array = occupied(array);
        let keys = in_array + hashed.count() + 1;
        // The keys that fit into a size justify the next power of two at most, so the size shrinks until it is justified.
        let mut size = MAX_ARRAY;
        loop {
            in_array -= array.split_off(size..).map_or(0, occupied);
            hashed_indexes.retain(|&index| index < size);
            let fitting = in_array
                + hashed_indexes.len()
                + usize::from(index_of(extra).is_some_and(|index| index < size));
            match fitting {
                0 => return self.resize(0, keys, texts, meter),
                _ if fitting > size / 2 => return self.resize(size, keys - fitting, texts, meter),
                _ => size = fitting.next_power_of_two(),
            }
        }
    }

    pub(crate) fn resize(&mut self, array: usize, hash: usize, texts: &Texts, meter: &Meter) {
        let old_array = self.array.len();
        let moved = if array < old_array { self.array.split_off(array) } else { Vec::new() };
        if array > old_array {
            if self.array.capacity() < array {
                self.array.reserve_exact(array - old_array);
            }
            self.array.resize(array, Value::Nil);
            meter.take((array - old_array) * sizes::VALUE);
        } else {
            self.array.shrink_to_fit();
            meter.release((old_array - array) * sizes::VALUE);
        }
        let entries = std::mem::take(&mut self.entries);
        meter.release(hash_bytes(self.capacity));
        self.allocate_hash(hash, meter);
        for (index, value) in moved.into_iter().enumerate() {
            if !value.is_nil() {
                self.set(Value::Number((array + index + 1) as f64), value, texts, meter);
            }
        }
        for entry in entries {
            if !entry.value.is_nil() {
                self.set(entry.key, entry.value, texts, meter);
            }
        }
    }

    /// Stores the items of a constructor after the first `offset` ones.
    pub(crate) fn set_list(&mut self, offset: usize, items: &[Value], texts: &Texts, meter: &Meter) {
        let last = offset + items.len();
        if last > self.array.len() {
            self.resize(last, self.capacity, texts, meter);
        }
        self.array[offset..last].copy_from_slice(items);
    }

    /// `#`: an index that has a value or is zero, and is followed by nil.
    ///
    /// A table with holes has several. Which one is found depends on the indexes that are probed, so these are the same as in Lua 5.1
    /// (see `LICENSE-LUA`).
    #[inline]
    pub(crate) fn length(&self, texts: &Texts, meter: &Meter) -> usize {
        match (&self.array[..], self.capacity) {
            (array @ [.., Value::Nil], _) => border(0..array.len(), |index| !array[index - 1].is_nil()),
            (array, 0) => array.len(),
            (array, _) => {
                border_after(array.len(), |index| !self.get_number(index as f64, texts, meter).is_nil())
            }
        }
    }

    /// The key and value after `key`, in the order of the array part and then of insertion; `None` at the end.
    pub(crate) fn next(
        &self,
        key: Value,
        texts: &Texts,
        meter: &Meter,
    ) -> Result<Option<(Value, Value)>, UnknownKey> {
        let start = match key {
            Value::Nil => 0,
            // The usual case in a list.
            Value::Number(number)
                if let Some(index) = array_index(number)
                    && let Some(&value) = self.array.get(index + 1)
                    && !value.is_nil() =>
            {
                return Ok(Some((Value::Number(number + 1.0), value)));
            }
            _ => match self.place(key, texts, meter).ok_or(UnknownKey)? {
                Place::Array(index) => index + 1,
                Place::Entry(entry) => self.array.len() + entry + 1,
            },
        };
        Ok(self.from(start, meter).map(|(_, key, value)| (key, value)))
    }

    /// The first pair at or after a place of the order, with the place after it.
    pub(crate) fn from(&self, start: usize, meter: &Meter) -> Option<(usize, Value, Value)> {
        for (index, &value) in self.array.iter().enumerate().skip(start) {
            if !value.is_nil() {
                meter.spend((index - start) / 4);
                return Some((index + 1, Value::Number((index + 1) as f64), value));
            }
        }
        meter.spend(self.array.len().saturating_sub(start) / 4);
        let first = start.saturating_sub(self.array.len());
        for entry in first..self.entries.len() {
            let Entry { key, value, .. } = self.entries[entry];
            if !value.is_nil() {
                meter.spend((entry - first) / 4);
                return Some((self.array.len() + entry + 1, key, value));
            }
        }
        meter.spend(self.entries.len().saturating_sub(first) / 4);
        None
    }

    /// The array part, to fill a new list.
    #[inline]
    pub(crate) fn array_mut(&mut self) -> &mut [Value] {
        &mut self.array
    }

    /// All keys and values, in the order of `next`.
    pub(crate) fn pairs(&self) -> impl Iterator<Item = (Value, Value)> {
        let array = self.array.iter().enumerate().map(|(at, &value)| (Value::Number((at + 1) as f64), value));
        let entries = self.entries.iter().map(|entry| (entry.key, entry.value));
        array.chain(entries).filter(|(_, value)| !value.is_nil())
    }

    /// All values that the table refers to.
    pub(crate) fn contents(&self) -> impl Iterator<Item = Value> {
        let entries = self.entries.iter().filter(|entry| !entry.value.is_nil());
        self.array.iter().copied().chain(entries.flat_map(|entry| [entry.key, entry.value]))
    }

    /// Removes the pairs of a weak table whose key or value the collector is about to free.
    pub(crate) fn remove_dead(&mut self, is_dead: impl Fn(Value) -> bool) {
        for value in &mut self.array {
            if is_dead(*value) {
                *value = Value::Nil;
            }
        }
        for entry in &mut self.entries {
            if is_dead(entry.key) || is_dead(entry.value) {
                entry.value = Value::Nil;
            }
        }
    }

    /// Forgets the keys of removed entries that the collector is about to free. The places stay, for a traversal that goes on.
    pub(crate) fn forget_removed(&mut self, is_dead: impl Fn(Value) -> bool) {
        for entry in &mut self.entries {
            if entry.value.is_nil() && is_dead(entry.key) {
                entry.key = Value::Nil;
            }
        }
    }
}

fn hash_bytes(capacity: usize) -> usize {
    capacity * sizes::TABLE_ENTRY + if capacity > SMALL { capacity * 4 } else { 0 }
}

/// The place in an array part for a key, if it is a positive integer.
#[inline]
fn array_index(number: f64) -> Option<usize> {
    let integer = number as u32;
    if f64::from(integer) == number && integer > 0 { Some(integer as usize - 1) } else { None }
}

/// Bisects a range whose start has a value or is zero, and whose end has none.
#[inline]
fn border(mut range: Range<usize>, has_value: impl Fn(usize) -> bool) -> usize {
    while range.end - range.start > 1 {
        let probe = range.start + (range.end - range.start) / 2;
        range = if has_value(probe) { probe..range.end } else { range.start..probe };
    }
    range.start
}

/// A border at or after an index that has a value or is zero.
#[inline(never)]
fn border_after(start: usize, has_value: impl Fn(usize) -> bool) -> usize {
    let ranges = successors(Some(start..start + 1), |range| Some(range.end..2 * range.end));
    match ranges.take_while(|range| range.end < 1 << 31).find(|range| !has_value(range.end)) {
        Some(range) => border(range, has_value),
        None => (1..).take_while(|&index| has_value(index)).count(),
    }
}

#[inline]
fn hash_of(key: Value, texts: &Texts) -> u32 {
    let (kind, word) = match key {
        Value::String(id) => return texts.text(id).hash(),
        // Zero and minus zero are the same key.
        Value::Number(number) => (1, (number + 0.0).to_bits()),
        Value::Nil => (2, 0),
        Value::Bool(value) => (3, u64::from(value)),
        Value::Table(id) => (4, u64::from(id.0)),
        Value::Function(id) => (5, u64::from(id.0)),
        Value::Native(id) => (6, u64::from(id.0)),
        Value::Thread(id) => (7, u64::from(id.0)),
        Value::Null => (8, 0),
    };
    let mixed = mix(word ^ kind << 56 ^ 0x9e37_79b9_7f4a_7c15);
    (mixed >> 32) as u32 ^ mixed as u32
}

#[inline]
fn same_key(a: Value, b: Value, texts: &Texts, meter: &Meter) -> bool {
    match (a, b) {
        (Value::String(a), Value::String(b)) => {
            a == b || {
                let bytes = texts.bytes(a);
                meter.spend(bytes.len() / 16);
                bytes == texts.bytes(b)
            }
        }
        _ => identical(a, b),
    }
}

/// Equality of everything but the contents of strings.
#[inline]
pub(crate) fn identical(a: Value, b: Value) -> bool {
    match (a, b) {
        (Value::Number(a), Value::Number(b)) => a == b,
        (Value::Nil, Value::Nil) | (Value::Null, Value::Null) => true,
        (Value::Bool(a), Value::Bool(b)) => a == b,
        (Value::String(a), Value::String(b)) => a == b,
        (Value::Table(a), Value::Table(b)) => a == b,
        (Value::Function(a), Value::Function(b)) => a == b,
        (Value::Native(a), Value::Native(b)) => a == b,
        (Value::Thread(a), Value::Thread(b)) => a == b,
        _ => false,
    }
}
