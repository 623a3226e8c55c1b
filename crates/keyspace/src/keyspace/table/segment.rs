//! A segment: up to about 256 records, packed.
//!
//! A record consists of `head` (form of the value and flags, 1 byte), the change sequence (6), the length of the key (1) and of
//! the value (1), the key, the value, the deadline (8, only when set) and the number of its outside part (2, only when it has
//! one). A key or value of more than 255 bytes lies outside, behind a reference count, so copying a segment never copies a big
//! value. Records lie in [chunks](super::chunks). For each record the segment also has one byte of its hash, its place (3) and
//! the time of its last use (3). A look-up scans the hash bytes and compares the keys that match, one or two.
//!
//! Memory: 9 + 7 bytes per record beside key and value, and 160 bytes per segment.
//! There is no allocation per key. Records have no particular order; a caller that needs hash order sorts them.

use super::{
    Hash,
    access::AccessClock,
    chunks::{self, Chunks, Place},
};
use crate::value::{Big, Content, Encoding, MAX_PACKED as MAX_INLINE, NewValue, ValueRef, prefetch};
use crate::{Feature, FeatureLevel, interruption};
use kvorum_value::allocation::{block, fit, reserve};
use kvorum_value::{DefragStep, Defragment};
use prefetch_index::prefetch_index;
use std::ops::ControlFlow;
use triomphe::Arc;

/// Number of records at which a segment is full and is split.
pub(super) const MAX_RECORDS: usize = 256;

const KEY_LEN_AT: usize = 7;
const VALUE_LEN_AT: usize = 8;
const KEY_AT: usize = 9;
const DEADLINE_BYTES: usize = 8;
const OUTSIDE_BYTES: usize = 2;

const FORM: u8 = 0x1f;
const HAS_DEADLINE: u8 = 0x20;
const KEY_OUTSIDE: u8 = 0x40;
const VALUE_OUTSIDE: u8 = 0x80;
const OUTSIDE: u8 = KEY_OUTSIDE | VALUE_OUTSIDE;

/// The record of a key.
#[derive(Clone, Copy, Debug)]
pub struct Record<'a> {
    /// The value.
    pub value: ValueRef<'a>,
    /// The same as it is stored.
    pub(crate) content: Content<'a>,
    /// The same, when it lies outside the record.
    pub(crate) big: Option<&'a Big>,
    /// The form of the value, which OBJECT ENCODING depends on.
    pub form: Encoding,
    /// Change sequence of the last change.
    pub sequence: u64,
    /// When the key expires, in milliseconds since the epoch; `None` when never.
    pub deadline_ms: Option<u64>,
    /// When the key was last used.
    pub(crate) used: &'a AccessClock,
}

/// A value that is about to change.
pub(crate) enum ValueMut<'a> {
    /// It lies in its record, which has to be replaced.
    Packed(&'a [u8]),
    Big(&'a mut Big),
}

/// A record to be stored.
#[derive(Debug)]
pub(crate) struct NewRecord<'a> {
    pub(crate) value: NewValue<'a>,
    pub(crate) form: Encoding,
    pub(crate) sequence: u64,
    pub(crate) deadline_ms: Option<u64>,
    /// The time at which the key is used, milliseconds since the epoch.
    pub(crate) now_ms: u64,
}

impl Record<'_> {
    /// The name of the value's encoding, whatever its key and the level.
    pub fn encoding(&self) -> &'static str {
        self.value.encoding(self.form)
    }

    /// The reply of OBJECT ENCODING at a feature level.
    pub fn shown_encoding(&self, key: &[u8], level: u16) -> &'static str {
        /// Redis embeds a string if it fits into a cache line together with its key.
        const EMBEDDED_BYTES: usize = 41;
        match self.encoding() {
            name if !level.supports(Feature::Redis86) => name,
            "embstr" if key.len() + self.content.size() > EMBEDDED_BYTES => "raw",
            _ if self.form == Encoding::SmallSet => "listpack",
            name => name,
        }
    }

    /// Seconds since the key was last used on this replica.
    pub fn idle_seconds(&self, now_ms: u64) -> u32 {
        self.used.idle_seconds(now_ms)
    }

    /// The time of the key's last use as Redis shows it: seconds since the epoch, modulo 2^24.
    pub fn access_clock(&self) -> u32 {
        self.used.value()
    }

    /// The reference count that Redis would show. Redis 7 shares small integers.
    pub fn refcount(&self, level: u16) -> i64 {
        let is_shared =
            !level.supports(Feature::Redis86) && self.form == Encoding::Whole && self.value.is_shared();
        if is_shared { i64::from(i32::MAX) } else { 1 }
    }
}

#[derive(Clone, Default, Debug)]
pub(super) struct Segment {
    /// The low byte of each record's hash.
    tags: Vec<u8>,
    cells: Vec<Cell>,
    chunks: Chunks,
    outside: Vec<Option<Outside>>,
}

/// The data about a record beside its bytes.
#[derive(Clone, Debug)]
pub(super) struct Cell {
    /// The first bytes of its place. The rest is in the spare bits of the clock.
    place: [u8; 2],
    used: AccessClock,
}

impl Cell {
    fn new(place: Place, used: AccessClock) -> Cell {
        let mut cell = Cell { place: [0; 2], used };
        cell.set_place(place);
        cell
    }

    #[inline]
    pub(super) fn place(&self) -> Place {
        Place(u32::from_le_bytes([self.place[0], self.place[1], self.used.spare(), 0]))
    }

    pub(super) fn set_place(&mut self, place: Place) {
        let [a, b, c, _] = place.0.to_le_bytes();
        self.place = [a, b];
        self.used.set_spare(c);
    }
}

/// The sequence and the deadline of a record.
#[derive(Clone, Copy, Debug)]
pub(crate) struct KeyTimes {
    pub(crate) sequence: u64,
    pub(crate) deadline_ms: Option<u64>,
}

/// The parts of a record that are too long for a chunk.
#[derive(Clone, Debug)]
enum Outside {
    Value(Option<Big>),
    /// Long keys are rare, so they pay for the indirection.
    Keyed(Box<(Arc<Vec<u8>>, Option<Big>)>),
}

impl Outside {
    fn key(&self) -> Option<&Vec<u8>> {
        if let Outside::Keyed(parts) = self { Some(&parts.0) } else { None }
    }

    #[inline]
    fn value(&self) -> Option<&Big> {
        match self {
            Outside::Value(value) => value.as_ref(),
            Outside::Keyed(parts) => parts.1.as_ref(),
        }
    }

    #[inline]
    fn value_mut(&mut self) -> &mut Option<Big> {
        match self {
            Outside::Value(value) => value,
            Outside::Keyed(parts) => &mut parts.1,
        }
    }
}

/// Allocated bytes of a key and its value in a table.
#[inline]
pub(crate) fn allocated(key_len: usize, content: Content<'_>, has_deadline: bool) -> usize {
    /// The hash byte and the cell, with their spare capacity.
    const CELL: usize = 8;
    const OUTSIDE_PART: usize = 26;
    const LONG_KEY: usize = 64;
    let (key, long_key) = if key_len <= MAX_INLINE { (key_len, 0) } else { (0, LONG_KEY + block(key_len)) };
    let (value, big) = content.packed().map_or_else(|| (0, content.allocated()), |bytes| (bytes.len(), 0));
    let outside = if long_key + big > 0 { OUTSIDE_PART + long_key + big } else { 0 };
    CELL + chunks::allocated(size(key, value, has_deadline, outside > 0)) + outside
}

/// The parts of a record that lie in a chunk.
#[derive(Clone, Copy)]
struct Parts<'a> {
    /// `None` when the key lies outside.
    key: Option<&'a [u8]>,
    /// `None` when the value lies outside.
    value: Option<&'a [u8]>,
    form: Encoding,
    timing: KeyTimes,
    /// Number of the outside part.
    outside: Option<usize>,
}

impl Parts<'_> {
    fn size(&self) -> usize {
        let [key, value] = [self.key, self.value].map(|part| part.map_or(0, <[u8]>::len));
        size(key, value, self.timing.deadline_ms.is_some(), self.outside.is_some())
    }
}

impl Segment {
    pub(super) fn len(&self) -> usize {
        self.tags.len()
    }

    pub(super) fn is_full(&self) -> bool {
        self.len() >= MAX_RECORDS
    }

    /// About the memory of a clone, which shares the outside parts.
    pub(super) fn duplicate_bytes(&self) -> usize {
        let lists = self.tags.capacity() * (1 + size_of::<Cell>())
            + self.outside.capacity() * size_of::<Option<Outside>>();
        let chunks = self.chunks.bytes();
        size_of::<Segment>() + lists + chunks + chunks / 16
    }

    /// The cell of a key.
    pub(super) fn find(&self, key: &[u8], hash: u64) -> Option<usize> {
        self.candidates(hash).find(|&cell| self.key(cell) == key)
    }

    /// The cells whose hash byte matches.
    pub(super) fn candidates(&self, hash: u64) -> impl Iterator<Item = usize> {
        memchr::memchr_iter(tag_of(hash), &self.tags)
    }

    #[inline]
    pub(super) fn key(&self, cell: usize) -> &[u8] {
        let bytes = self.bytes(cell);
        if bytes[0] & KEY_OUTSIDE != 0 {
            return self.outside_of(cell).and_then(Outside::key).expect("flagged outside");
        }
        &bytes[KEY_AT..KEY_AT + usize::from(bytes[KEY_LEN_AT])]
    }

    pub(super) fn record(&self, cell: usize) -> Record<'_> {
        let bytes = self.bytes(cell);
        let mut sequence = [0; 8];
        sequence[..6].copy_from_slice(&bytes[1..KEY_LEN_AT]);
        let (form, deadline_ms, value, outside) = read(bytes);
        let big = outside
            .map(|number| self.outside[number].as_ref().and_then(Outside::value).expect("flagged outside"));
        let content = big.map_or(Content::Flat(value), Big::content);
        Record {
            value: ValueRef::of(form, content),
            big,
            content,
            form,
            sequence: u64::from_le_bytes(sequence),
            deadline_ms,
            used: &self.cells[cell].used,
        }
    }

    pub(super) fn used(&self, cell: usize) -> &AccessClock {
        &self.cells[cell].used
    }

    /// Adds a key that does not exist yet.
    pub(super) fn insert(&mut self, key: &[u8], hash: u64, record: NewRecord<'_>) {
        let (value, value_outside) = place(record.value);
        let inline = key.len() <= MAX_INLINE;
        let outside = match inline {
            true => value_outside.map(|big| Outside::Value(Some(big))),
            false => Some(Outside::Keyed(Box::new((Arc::new(key.to_vec()), value_outside)))),
        };
        let outside = outside.map(|outside| self.add_outside(outside));
        let timing = KeyTimes { sequence: record.sequence, deadline_ms: record.deadline_ms };
        let parts = Parts { key: inline.then_some(key), value, form: record.form, timing, outside };
        let place = self.chunks.allocate(parts.size());
        self.write_record(place, &parts);
        self.add_cell(tag_of(hash), Cell::new(place, AccessClock::at(record.now_ms)));
    }

    fn add_cell(&mut self, tag: u8, cell: Cell) {
        grow(&mut self.tags);
        self.tags.push(tag);
        grow(&mut self.cells);
        self.cells.push(cell);
    }

    /// Gives an existing key another value, sequence and deadline.
    pub(super) fn replace(&mut self, cell: usize, record: NewRecord<'_>) {
        let (value, value_outside) = match record.value {
            NewValue::Bytes(bytes) if let Some(big) = self.overwritten(cell, bytes) => (None, Some(big)),
            value => place(value),
        };
        let timing = KeyTimes { sequence: record.sequence, deadline_ms: record.deadline_ms };
        let place = self.cells[cell].place();
        self.cells[cell].used.touch(record.now_ms);
        let bytes = self.chunks.at(place);
        let key_outside = bytes[0] & KEY_OUTSIDE != 0;
        let key_len = usize::from(bytes[KEY_LEN_AT]);
        let old_size = size_of_record(bytes);
        let old_number = number_in(bytes);
        let outside = if key_outside || value_outside.is_some() {
            let number = old_number.unwrap_or_else(|| self.add_outside(Outside::Value(None)));
            *self.outside[number].as_mut().expect("in use").value_mut() = value_outside;
            Some(number)
        } else {
            None
        };
        let new_size =
            size(key_len, value.map_or(0, <[u8]>::len), record.deadline_ms.is_some(), outside.is_some());
        let bytes = self.chunks.at_mut(place);
        let unused = old_number.filter(|_| outside.is_none());
        if new_size == old_size && unused.is_none() {
            write_head(bytes, key_outside, value.map(<[u8]>::len), record.form, timing);
            let value = value.unwrap_or(&[]);
            let (value_to, tail) = bytes[KEY_AT + key_len..].split_at_mut(value.len());
            value_to.copy_from_slice(value);
            write_tail(tail, timing.deadline_ms, outside);
            return;
        }
        let mut key = [0; MAX_INLINE];
        let key = &mut key[..key_len];
        key.copy_from_slice(&bytes[KEY_AT..KEY_AT + key_len]);
        let key = (!key_outside).then_some(&*key);
        let parts = Parts { key, value, form: record.form, timing, outside };
        self.rewrite(cell, old_size, &parts);
        if let Some(number) = unused {
            self.remove_outside(number);
        }
    }

    /// Overwrites a plain string in place if the new record has the same length and TTL. Returns whether it did.
    #[inline]
    pub(super) fn overwrite(&mut self, cell: usize, record: &NewRecord<'_>) -> bool {
        let (NewValue::Bytes(text), Encoding::Whole) = (&record.value, record.form) else { return false };
        let bytes = self.chunks.at_mut(self.cells[cell].place());
        let (Encoding::Whole, deadline_ms, old, None) = read(bytes) else { return false };
        if old.len() != text.len() || deadline_ms != record.deadline_ms {
            return false;
        }
        let value_at = KEY_AT + usize::from(bytes[KEY_LEN_AT]);
        bytes[value_at..][..text.len()].copy_from_slice(text);
        write_sequence(bytes, record.sequence);
        self.cells[cell].used.touch(record.now_ms);
        true
    }

    /// Takes the outside value of a key and writes these bytes over it, if they fill its memory and no copy of the data shares that.
    #[inline]
    fn overwritten(&mut self, cell: usize, bytes: &[u8]) -> Option<Big> {
        let number = (bytes.len() > MAX_INLINE).then(|| self.outside_number(cell))??;
        let value = self.outside[number].as_mut()?.value_mut();
        let Big::Flat(old, count) = value.as_mut()? else { return None };
        let old =
            Arc::get_mut(old).filter(|old| (bytes.len()..=block(bytes.len())).contains(&old.capacity()))?;
        bytes.clone_into(old);
        *count = None;
        value.take()
    }

    /// Gives a key another sequence, deadline and form; its value stays unchanged in its place.
    pub(super) fn retime(&mut self, cell: usize, form: Encoding, timing: KeyTimes) {
        let place = self.cells[cell].place();
        let bytes = self.chunks.at_mut(place);
        let head = bytes[0];
        let key_len = usize::from(bytes[KEY_LEN_AT]);
        let value_len = usize::from(bytes[VALUE_LEN_AT]);
        if timing.deadline_ms.is_some() == (head & HAS_DEADLINE != 0) {
            bytes[0] = head & !FORM | form as u8;
            write_sequence(bytes, timing.sequence);
            if let Some(deadline) = timing.deadline_ms {
                bytes[KEY_AT + key_len + value_len..][..DEADLINE_BYTES]
                    .copy_from_slice(&deadline.to_le_bytes());
            }
            return;
        }
        let (key_outside, value_outside) = (head & KEY_OUTSIDE != 0, head & VALUE_OUTSIDE != 0);
        let outside = number_in(bytes);
        // The size of the record changes, so the record moves.
        let old_size = size_of_record(bytes);
        let mut copy = [0; 2 * MAX_INLINE];
        let copy = &mut copy[..key_len + value_len];
        copy.copy_from_slice(&bytes[KEY_AT..KEY_AT + key_len + value_len]);
        let (key, value) = copy.split_at(key_len);
        let parts = Parts {
            key: (!key_outside).then_some(key),
            value: (!value_outside).then_some(value),
            form,
            timing,
            outside,
        };
        self.rewrite(cell, old_size, &parts);
    }

    /// Calls `visit` with the wanted keys from hash `from` on, in hash order, until it returns false. Returns false when `visit` did.
    pub(super) fn visit(
        &self,
        keys: &Hash,
        from: u64,
        is_wanted: &impl Fn(&[u8]) -> bool,
        visit: &mut dyn FnMut(u64, &[u8], Record<'_>) -> bool,
    ) -> bool {
        interruption::check();
        self.fetch();
        let mut order: Vec<(u64, usize)> = (0..self.len())
            .filter(|cell| is_wanted(self.key(*cell)))
            .map(|cell| (keys.of(self.key(cell)), cell))
            .filter(|(hash, _)| *hash >= from)
            .collect();
        order.sort_unstable_by(|a, b| a.0.cmp(&b.0).then_with(|| self.key(a.1).cmp(self.key(b.1))));
        order.iter().all(|&(hash, cell)| visit(hash, self.key(cell), self.record(cell)))
    }

    /// Prefetches all records.
    pub(super) fn fetch(&self) {
        self.chunks.fetch();
    }

    #[inline]
    pub(super) fn prefetch_head(&self) {
        prefetch(&self.tags);
        prefetch(&self.chunks);
        prefetch(self);
    }

    #[inline]
    pub(super) fn prefetch_tags(&self) {
        (0..self.len()).step_by(64).for_each(|cell| prefetch_index(&self.tags, cell));
        // In a small segment, this saves the next step its wait.
        prefetch_index(&self.cells, self.len() / 2);
    }

    /// Prefetches the lists that an insertion changes.
    pub(super) fn prefetch_end(&self) {
        prefetch_index(&self.cells, 0);
        prefetch_index(&self.cells, self.len());
        self.chunks.prefetch_list();
    }

    /// The step after [`prefetch_end`](Self::prefetch_end).
    pub(super) fn prefetch_last_chunk(&self) {
        self.chunks.prefetch_last();
    }

    /// Prefetches the beginning of a record, with a short key.
    #[inline]
    pub(super) fn prefetch_record(&self, cell: usize) {
        let bytes = self.bytes(cell);
        prefetch_index(bytes, 0);
        prefetch_index(bytes, 32);
    }

    /// Returns whether the record has an outside part.
    #[inline]
    pub(super) fn prefetch_outside(&self, cell: usize) -> bool {
        !self.outside.is_empty()
            && self.outside_number(cell).inspect(|number| prefetch_index(&self.outside, *number)).is_some()
    }

    /// The value of a key when it lies outside.
    pub(super) fn big_value(&self, cell: usize) -> Option<&Big> {
        self.outside_of(cell)?.value()
    }

    /// The form, the deadline and the value of a key that is about to change. Counts as a use of the key.
    #[inline]
    pub(super) fn open(&mut self, cell: usize, now_ms: u64) -> (Encoding, Option<u64>, ValueMut<'_>) {
        let place = self.cells[cell].place();
        self.cells[cell].used.touch(now_ms);
        let (form, deadline_ms, packed, outside) = read(self.chunks.at(place));
        let big = outside.and_then(|number| self.outside[number].as_mut()?.value_mut().as_mut());
        (form, deadline_ms, big.map_or(ValueMut::Packed(packed), ValueMut::Big))
    }

    /// Gives a key another form and sequence.
    #[inline]
    pub(super) fn stamp(&mut self, cell: usize, form: Encoding, sequence: u64) {
        let bytes = self.chunks.at_mut(self.cells[cell].place());
        bytes[0] = bytes[0] & !FORM | form as u8;
        write_sequence(bytes, sequence);
    }

    pub(super) fn remove(&mut self, cell: usize) {
        let outside = self.outside_number(cell);
        let size = size_of_record(self.bytes(cell));
        self.tags.swap_remove(cell);
        let place = self.cells.swap_remove(cell).place();
        self.chunks.release(place, size, &mut self.cells);
        if self.cells.capacity() > self.len() + self.len() / 4 + 2 {
            fit(&mut self.tags);
            fit(&mut self.cells);
        }
        if let Some(number) = outside {
            self.remove_outside(number);
        }
    }

    /// Splits the records into two segments by one bit of the hash; bit 0 is the most significant.
    pub(super) fn split(&self, hash: &Hash, bit: u32) -> (Segment, Segment) {
        let (ones, zeros): (Vec<usize>, Vec<usize>) =
            (0..self.len()).partition(|&cell| hash.of(self.key(cell)) >> (u64::BITS - 1 - bit) & 1 == 1);
        let part = |cells: &[usize]| {
            let mut part = Segment::default();
            part.copy(self, cells);
            part
        };
        (part(&zeros), part(&ones))
    }

    /// Copies all records of another segment into this one.
    pub(super) fn absorb(&mut self, other: &Segment) {
        self.copy(other, &(0..other.len()).collect::<Vec<_>>());
    }

    /// Copies some records of another segment into this one.
    fn copy(&mut self, from: &Segment, cells: &[usize]) {
        self.tags.reserve_exact(cells.len());
        self.cells.reserve_exact(cells.len());
        for &cell in cells {
            let bytes = from.bytes(cell);
            let size = size_of_record(bytes);
            let place = self.chunks.allocate(size);
            let outside = from.outside_of(cell).map(|outside| self.add_outside(outside.clone()));
            let to = self.chunks.at_mut(place);
            to[..size].copy_from_slice(&bytes[..size]);
            write_outside(&mut to[..size], outside);
            self.add_cell(from.tags[cell], Cell::new(place, from.cells[cell].used.clone()));
        }
    }

    /// Replaces a record by one of another size.
    fn rewrite(&mut self, cell: usize, old_size: usize, parts: &Parts<'_>) {
        self.chunks.resize(cell, old_size, parts.size(), &mut self.cells);
        self.write_record(self.cells[cell].place(), parts);
    }

    fn write_record(&mut self, place: Place, parts: &Parts<'_>) {
        let deadline_ms = parts.timing.deadline_ms;
        let (key, value) = (parts.key.unwrap_or(&[]), parts.value.unwrap_or(&[]));
        let bytes = self.chunks.at_mut(place);
        bytes[KEY_LEN_AT] = key.len() as u8;
        write_head(bytes, parts.key.is_none(), parts.value.map(<[u8]>::len), parts.form, parts.timing);
        let (key_to, rest) = bytes[KEY_AT..].split_at_mut(key.len());
        key_to.copy_from_slice(key);
        let (value_to, rest) = rest.split_at_mut(value.len());
        value_to.copy_from_slice(value);
        write_tail(rest, deadline_ms, parts.outside);
    }

    fn bytes(&self, cell: usize) -> &[u8] {
        self.chunks.at(self.cells[cell].place())
    }

    fn outside_number(&self, cell: usize) -> Option<usize> {
        number_in(self.bytes(cell))
    }

    fn outside_of(&self, cell: usize) -> Option<&Outside> {
        self.outside[self.outside_number(cell)?].as_ref()
    }

    fn add_outside(&mut self, outside: Outside) -> usize {
        match self.outside.iter().position(Option::is_none) {
            Some(free) => {
                self.outside[free] = Some(outside);
                free
            }
            None => {
                grow(&mut self.outside);
                self.outside.push(Some(outside));
                self.outside.len() - 1
            }
        }
    }

    /// Drops an outside part that no record names any more. Closing the gaps reads all records, so a large segment collects some.
    fn remove_outside(&mut self, number: usize) {
        self.outside[number] = None;
        let used = self.outside.iter().flatten().count();
        if (self.outside.len() - used) * 16 < self.len() {
            return;
        }
        for cell in 0..self.len() {
            if let Some(number) = self.outside_number(cell).filter(|number| *number >= used) {
                let number = self.outside[number].take().map(|outside| self.add_outside(outside));
                let bytes = self.chunks.at_mut(self.cells[cell].place());
                let size = size_of_record(bytes);
                write_outside(&mut bytes[..size], number);
            }
        }
        self.outside.truncate(used);
        fit(&mut self.outside);
    }
}

/// Of the record that begins here: the form, the deadline, the value, and the number of the outside part if the value lies there.
#[inline(always)]
fn read(bytes: &[u8]) -> (Encoding, Option<u64>, &[u8], Option<usize>) {
    let (head, value_at) = (bytes[0], KEY_AT + usize::from(bytes[KEY_LEN_AT]));
    let (value, mut tail) = bytes[value_at..].split_at(usize::from(bytes[VALUE_LEN_AT]));
    let deadline_ms = (head & HAS_DEADLINE != 0).then(|| {
        let (deadline, rest) = tail.split_at(DEADLINE_BYTES);
        tail = rest;
        u64::from_le_bytes(array(deadline))
    });
    let outside =
        (head & VALUE_OUTSIDE != 0).then(|| u16::from_le_bytes(array(&tail[..OUTSIDE_BYTES])) as usize);
    (Encoding::from_number(head & FORM).expect("written by this code"), deadline_ms, value, outside)
}

fn tag_of(hash: u64) -> u8 {
    hash as u8
}

/// Decides where a value is stored: in a chunk, or outside.
fn place(value: NewValue<'_>) -> (Option<&[u8]>, Option<Big>) {
    match value {
        NewValue::Bytes(bytes) if bytes.len() <= MAX_INLINE => (Some(bytes), None),
        NewValue::Bytes(bytes) => (None, Some(Big::Flat(Arc::new(bytes.to_vec()), None))),
        NewValue::Big(value) => (None, Some(value)),
    }
}

/// Writes the part before the key, except the key's length.
fn write_head(
    bytes: &mut [u8],
    key_outside: bool,
    value_len: Option<usize>,
    form: Encoding,
    KeyTimes { sequence, deadline_ms }: KeyTimes,
) {
    let mut head = form as u8;
    if deadline_ms.is_some() {
        head |= HAS_DEADLINE;
    }
    if key_outside {
        head |= KEY_OUTSIDE;
    }
    if value_len.is_none() {
        head |= VALUE_OUTSIDE;
    }
    bytes[0] = head;
    write_sequence(bytes, sequence);
    bytes[VALUE_LEN_AT] = value_len.unwrap_or(0) as u8;
}

fn write_sequence(bytes: &mut [u8], sequence: u64) {
    assert!(sequence < 1 << 48, "48 bits of sequence last for years of any load");
    bytes[1..KEY_LEN_AT].copy_from_slice(&sequence.to_le_bytes()[..6]);
}

/// Writes the part after the value.
fn write_tail(bytes: &mut [u8], deadline_ms: Option<u64>, outside: Option<usize>) {
    let mut at = 0;
    if let Some(deadline) = deadline_ms {
        bytes[..DEADLINE_BYTES].copy_from_slice(&deadline.to_le_bytes());
        at = DEADLINE_BYTES;
    }
    if outside.is_some() {
        write_outside(&mut bytes[..at + OUTSIDE_BYTES], outside);
    }
}

/// Writes the number of the outside part, if there is one, at the end.
fn write_outside(bytes: &mut [u8], outside: Option<usize>) {
    if let Some(number) = outside {
        let number = u16::try_from(number).expect("a segment has few records");
        let at = bytes.len() - OUTSIDE_BYTES;
        bytes[at..].copy_from_slice(&number.to_le_bytes());
    }
}

/// Number of the outside part of the record that begins here.
fn number_in(bytes: &[u8]) -> Option<usize> {
    if bytes[0] & OUTSIDE == 0 {
        return None;
    }
    let end = size_of_record(bytes);
    Some(u16::from_le_bytes(array(&bytes[end - OUTSIDE_BYTES..end])) as usize)
}

/// Size of the record that begins here.
fn size_of_record(bytes: &[u8]) -> usize {
    let head = bytes[0];
    size(
        usize::from(bytes[KEY_LEN_AT]),
        usize::from(bytes[VALUE_LEN_AT]),
        head & HAS_DEADLINE != 0,
        head & OUTSIDE != 0,
    )
}

const fn size(key: usize, value: usize, deadline: bool, outside: bool) -> usize {
    KEY_AT + key + value + if deadline { DEADLINE_BYTES } else { 0 } + if outside { OUTSIDE_BYTES } else { 0 }
}

/// Makes room for one more element.
fn grow<T>(vec: &mut Vec<T>) {
    reserve(vec, vec.len() + 1);
}

fn array<const N: usize>(bytes: &[u8]) -> [u8; N] {
    bytes.try_into().expect("cut to this length")
}

impl Defragment for Segment {
    fn defragment(&mut self, step: &mut DefragStep<'_>) -> ControlFlow<()> {
        step.buffer(&mut self.tags);
        step.buffer(&mut self.cells);
        step.fields(&mut [&mut self.chunks, &mut self.outside])
    }
}

impl Defragment for Outside {
    fn defragment(&mut self, step: &mut DefragStep<'_>) -> ControlFlow<()> {
        match self {
            Outside::Value(value) => step.key(value),
            Outside::Keyed(both) => step.key(both),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::{collection::vec, prelude::*};
    use std::collections::BTreeMap;

    #[derive(Clone, Debug)]
    enum Step {
        Put {
            key: u8,
            len: usize,
            deadline_ms: Option<u64>,
        },
        Retime {
            key: u8,
            deadline_ms: Option<u64>,
        },
        Remove {
            key: u8,
        },
        /// Keeps a snapshot, whose content must not change.
        Freeze,
        SplitAndJoin {
            bit: u32,
        },
    }

    fn step() -> impl Strategy<Value = Step> {
        let len = prop_oneof![6 => 0..60usize, 2 => 100..257usize, 1 => 255..700usize];
        let deadline_ms = prop::option::of(any::<u64>());
        prop_oneof![
            12 => (any::<u8>(), len, deadline_ms.clone()).prop_map(|(key, len, deadline_ms)| Step::Put { key, len, deadline_ms }),
            3 => (any::<u8>(), deadline_ms).prop_map(|(key, deadline_ms)| Step::Retime { key, deadline_ms }),
            4 => any::<u8>().prop_map(|key| Step::Remove { key }),
            1 => Just(Step::Freeze),
            1 => (0..8u32).prop_map(|bit| Step::SplitAndJoin { bit }),
        ]
    }

    /// Key, then value, sequence and deadline.
    type Model = BTreeMap<Vec<u8>, (Vec<u8>, u64, Option<u64>)>;

    /// Some names are too long to be packed.
    fn name(key: u8) -> Vec<u8> {
        let len = [3, 16, 16, 16, 100, 254, 255, 256, 300][usize::from(key) % 9];
        let mut name = vec![b'k'; len];
        name[..3].copy_from_slice(format!("{key:03}").as_bytes());
        name
    }

    fn content(segment: &Segment) -> Model {
        let record = |cell| {
            let Record { value, sequence, deadline_ms, .. } = segment.record(cell);
            (segment.key(cell).to_vec(), (value.string().unwrap().to_vec(), sequence, deadline_ms))
        };
        (0..segment.len()).map(record).collect()
    }

    /// No byte belongs to two records, and none is lost.
    fn invariant_every_byte_is_used_once(segment: &Segment) {
        let sizes =
            segment.cells.iter().map(|cell| (cell.place(), size_of_record(segment.chunks.at(cell.place()))));
        segment.chunks.invariant_every_byte_is_used_once(sizes);
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(kvorum_testkit::by_stage(16, 64)))]

        #[test]
        fn a_segment_equals_an_ordered_map(steps in vec(step(), 1..600)) {
            let hash = Hash::new(&[5; 16]);
            let mut segment = Segment::default();
            let mut model = Model::new();
            let mut frozen = Vec::new();
            for (sequence, step) in (1..).zip(&steps) {
                match *step {
                    Step::Put { key, len, deadline_ms } => {
                        let name = name(key);
                        let value = vec![sequence as u8; len];
                        let record = NewRecord {
                            value: NewValue::Bytes(&value),
                            form: Encoding::Whole,
                            sequence,
                            deadline_ms,
                            now_ms: 0,
                        };
                        match segment.find(&name, hash.of(&name)) {
                            Some(cell) => segment.replace(cell, record),
                            None => segment.insert(&name, hash.of(&name), record),
                        }
                        model.insert(name, (value, sequence, deadline_ms));
                    }
                    Step::Retime { key, deadline_ms } => {
                        let name = name(key);
                        let cell = segment.find(&name, hash.of(&name));
                        prop_assert_eq!(cell.is_some(), model.contains_key(&name));
                        if let Some(cell) = cell {
                            segment.retime(cell, Encoding::Whole, KeyTimes { sequence, deadline_ms });
                            let record = model.get_mut(&name).unwrap();
                            (record.1, record.2) = (sequence, deadline_ms);
                        }
                    }
                    Step::Remove { key } => {
                        let name = name(key);
                        let cell = segment.find(&name, hash.of(&name));
                        prop_assert_eq!(cell.is_some(), model.remove(&name).is_some());
                        if let Some(cell) = cell {
                            segment.remove(cell);
                        }
                    }
                    Step::Freeze => frozen.push((segment.clone(), model.clone())),
                    Step::SplitAndJoin { bit } => {
                        let (mut zeros, ones) = segment.split(&hash, bit);
                        let bit_of = |key: &[u8]| hash.of(key) >> (63 - bit) & 1;
                        prop_assert!(content(&zeros).keys().all(|key| bit_of(key) == 0));
                        prop_assert!(content(&ones).keys().all(|key| bit_of(key) == 1));
                        zeros.absorb(&ones);
                        segment = zeros;
                    }
                }
                invariant_every_byte_is_used_once(&segment);
            }
            prop_assert_eq!(content(&segment), model);
            for (segment, model) in frozen {
                prop_assert_eq!(content(&segment), model);
            }
        }
    }

    #[test]
    fn a_segment_takes_the_allocators_block() {
        // 160 bytes with the reference count: the allocator's next sizes are 128 and 192.
        assert!(size_of::<Segment>() + size_of::<usize>() <= 160, "{}", size_of::<Segment>());
        assert_eq!(size_of::<Cell>(), 6);
    }
}
