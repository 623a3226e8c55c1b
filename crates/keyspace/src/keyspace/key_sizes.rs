//! Histograms of the lengths of values, for INFO keysizes. They follow from the keys and are not stored.
//!
//! A write updates them only when it moves a key to another class. Keys are also counted per slot, so that a slot leaves or arrives
//! without work for each of its keys.
//!
//! The counters are not charged, and widen on demand: each type and bin that a database has used takes up to
//! 4 KB with one key per slot, 10 KB with 15, and 18 KB with 255. Small collections do not store their
//! length, so a write counts the elements of one of up to 255 bytes; larger ones cache the count.

use crate::Slot;
use crate::value::{Content, Data, Encoding, Members, flat};
use kvorum_value::{DefragStep, Defragment, defragment_fields};
use std::collections::BTreeMap;
use std::ops::ControlFlow;

/// The lengths of the values of one type in one database.
#[derive(Debug)]
pub struct KeySizeHistogram {
    /// The number of the database.
    pub db: u16,
    /// One of [`NAMES`](Self::NAMES).
    pub name: &'static str,
    /// The number of keys by their length, rounded down to a power of two.
    pub keys: BTreeMap<usize, usize>,
}

impl KeySizeHistogram {
    /// The types with their units, in the order of INFO.
    pub const NAMES: [&str; TYPES] =
        ["strings_sizes", "lists_items", "sets_items", "zsets_items", "hashes_items"];
}

const TYPES: usize = 5;
const PAGE_SLOTS: usize = 256;
const WORD_BITS: usize = u32::BITS as usize;

/// The type of a value and the number of bits of its length. Streams, time series and module types have no class.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct SizeClass(usize);

impl SizeClass {
    #[inline]
    pub(super) fn of(form: Encoding, content: Content<'_>) -> Option<SizeClass> {
        let length = match content {
            Content::Flat(bytes) if !form.is_collection() => bytes.len(),
            _ if form.is_module() => return None,
            Content::Flat(bytes) => match texts_per_element(form) {
                Some(texts) => flat::texts(bytes).count() / texts,
                None => Members::of(form, content).len(),
            },
            Content::Large(large) => large.len(),
            Content::LeafHash(leaf) => leaf.len(),
        };
        SizeClass::new(form, length)
    }

    /// Like [`of`](Self::of), but uses the cached length of a small collection.
    #[inline]
    pub(super) fn of_data(form: Encoding, data: &mut Data) -> Option<SizeClass> {
        match (data, texts_per_element(form)) {
            (Data::Flat(run), Some(texts)) => SizeClass::new(form, run.count() / texts),
            (data, _) => SizeClass::of(form, data.content()),
        }
    }

    #[inline]
    fn new(form: Encoding, length: usize) -> Option<SizeClass> {
        let name = match form {
            Encoding::Whole | Encoding::Edited | Encoding::Text | Encoding::Copied => 0,
            Encoding::SmallList | Encoding::List => 1,
            Encoding::IntegerSet | Encoding::SmallSet | Encoding::Set => 2,
            Encoding::SmallSortedSet | Encoding::SortedSet => 3,
            Encoding::SmallHash | Encoding::SmallExpiringHash | Encoding::Hash => 4,
            Encoding::Stream
            | Encoding::Series
            | Encoding::Json
            | Encoding::Bloom
            | Encoding::Cuckoo
            | Encoding::CountMin
            | Encoding::TopK
            | Encoding::TDigest => return None,
        };
        Some(SizeClass((usize::BITS - length.leading_zeros()) as usize * TYPES + name))
    }
}

/// `None` unless a flat value of this form is a run of texts.
#[inline]
fn texts_per_element(form: Encoding) -> Option<usize> {
    match form {
        Encoding::SmallList | Encoding::List | Encoding::SmallSet => Some(1),
        Encoding::SmallHash | Encoding::SmallSortedSet | Encoding::SortedSet => Some(2),
        _ => None,
    }
}

/// The number of a database's keys in each class.
#[derive(Default, Debug)]
pub(super) struct KeySizes(Vec<ClassCounts>);

#[derive(Default, Debug)]
struct ClassCounts {
    total: usize,
    pages: Vec<PackedCounts>,
}

/// The counts of [`PAGE_SLOTS`] slots. Each takes 0, 1, 2, 4, 8, 16 or 32 bits: as few as the highest so far has needed.
#[derive(Default, Debug)]
struct PackedCounts(Vec<u32>);

impl KeySizes {
    /// Moves a key to another class.
    #[inline]
    pub(super) fn change(&mut self, slot: Slot, old: Option<SizeClass>, new: Option<SizeClass>) {
        if old == new {
            return;
        }
        // The copy for a trial starts without counts.
        if let Some(counts) = old.and_then(|class| self.0.get_mut(class.0)) {
            counts.take(slot, 1);
        }
        if let Some(class) = new {
            extended_to(&mut self.0, class.0).add(slot, 1);
        }
    }

    /// Moves the counts of these slots to another database.
    pub(super) fn move_slots(&mut self, slots: &[Slot], to: &mut KeySizes) {
        for (class, counts) in self.0.iter_mut().enumerate().filter(|(_, counts)| counts.total > 0) {
            for &slot in slots {
                let keys = counts.take(slot, u32::MAX);
                if keys > 0 {
                    extended_to(&mut to.0, class).add(slot, keys);
                }
            }
        }
    }

    /// The histograms that have keys.
    pub(super) fn histograms(&self, db: u16) -> impl Iterator<Item = KeySizeHistogram> {
        let mut all =
            KeySizeHistogram::NAMES.map(|name| KeySizeHistogram { db, name, keys: BTreeMap::new() });
        for (class, counts) in self.0.iter().enumerate().filter(|(_, counts)| counts.total > 0) {
            all[class % TYPES].keys.insert((1 << (class / TYPES)) / 2, counts.total);
        }
        all.into_iter().filter(|histogram| !histogram.keys.is_empty())
    }
}

impl ClassCounts {
    fn add(&mut self, slot: Slot, keys: u32) {
        let page = extended_to(&mut self.pages, slot.index() / PAGE_SLOTS);
        let index = slot.index() % PAGE_SLOTS;
        page.set(index, page.get(index).saturating_add(keys));
        self.total += keys as usize;
    }

    /// Removes up to `most` keys of a slot, and returns their number.
    fn take(&mut self, slot: Slot, most: u32) -> u32 {
        let Some(page) = self.pages.get_mut(slot.index() / PAGE_SLOTS) else { return 0 };
        let index = slot.index() % PAGE_SLOTS;
        let count = page.get(index);
        let keys = most.min(count);
        page.set(index, count - keys);
        self.total -= keys as usize;
        keys
    }
}

impl PackedCounts {
    fn bits(&self) -> usize {
        self.0.len() * WORD_BITS / PAGE_SLOTS
    }

    fn mask(&self) -> u32 {
        ((1_u64 << self.bits()) - 1) as u32
    }

    fn get(&self, index: usize) -> u32 {
        let at = index * self.bits();
        self.0.get(at / WORD_BITS).map_or(0, |word| (word >> (at % WORD_BITS)) & self.mask())
    }

    #[inline]
    fn set(&mut self, index: usize, count: u32) {
        if count > self.mask() {
            self.widen_for(count);
        }
        let at = index * self.bits();
        let changed = self.get(index) ^ count;
        if changed != 0 {
            self.0[at / WORD_BITS] ^= changed << (at % WORD_BITS);
        }
    }

    #[cold]
    fn widen_for(&mut self, count: u32) {
        let bits = (count.ilog2() + 1).next_power_of_two() as usize;
        let narrow = std::mem::replace(self, PackedCounts(vec![0; PAGE_SLOTS * bits / WORD_BITS]));
        for index in 0..PAGE_SLOTS {
            self.set(index, narrow.get(index));
        }
    }
}

fn extended_to<T: Default>(items: &mut Vec<T>, index: usize) -> &mut T {
    if index >= items.len() {
        items.reserve_exact((index + 1).next_power_of_two() - items.len());
        items.resize_with(index + 1, T::default);
    }
    &mut items[index]
}

defragment_fields!(KeySizes: 0);
defragment_fields!(ClassCounts: pages);

impl Defragment for PackedCounts {
    fn defragment(&mut self, step: &mut DefragStep<'_>) -> ControlFlow<()> {
        step.buffer(&mut self.0);
        ControlFlow::Continue(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counts_take_only_the_bits_that_they_need() {
        let mut page = PackedCounts::default();
        let mut model = [0; PAGE_SLOTS];
        let steps = [(0, 0), (1, 32), (2, 64), (15, 128), (16, 256), (256, 512), (u32::MAX, 1024), (0, 1024)];
        for (step, (count, bytes)) in steps.into_iter().enumerate() {
            for index in (0..PAGE_SLOTS).step_by(step + 1) {
                page.set(index, count);
                model[index] = count;
            }
            assert_eq!(Vec::from_iter((0..PAGE_SLOTS).map(|index| page.get(index))), model);
            assert_eq!(size_of_val(page.0.as_slice()), bytes);
        }
    }
}
