//! Finds series by a label. The index follows from the keys and is not stored.
//!
//! Each page of 256 slots has one tree. So a query makes at most 64 lookups per label, however many series exist, and a slot migration
//! moves whole trees, except for the pages that it divides.

use super::database::Locator;
use super::table::Hash;
use crate::Slot;
use crate::value::series::{Labels, Series};
use crate::value::tree::{At, Edit, Loader, Tree};
use crate::value::{Content, Data, big_endian};
use kvorum_value::defragment_fields;
use std::mem;
use std::ops::Range;

/// A label name, with one of its values or with any. Both are 64-bit hashes under the cluster's secret seed, so clients cannot cause
/// collisions.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Term {
    name: u64,
    value: Option<u64>,
}

impl Term {
    pub(crate) fn new(hash: &Hash, name: &[u8], value: Option<&[u8]>) -> Term {
        Term { name: hash.of(name), value: value.map(|value| hash.of(value)) }
    }
}

/// One element for each label of each series. Its key is the hash of the name. Its bytes are the hash of the value, the slot, the hash of
/// the series' key, and a reference count, because two keys may have the same hash.
#[derive(Clone, Default, Debug)]
pub(crate) struct LabelIndex(Tree<8>);

const VALUE: Range<usize> = 0..8;
const SLOT: Range<usize> = 8..10;
const KEY: Range<usize> = 10..18;
const REFERENCES: usize = 18;

type Element = [u8; REFERENCES + 1];

/// The labels of a value, if it has any.
#[inline]
pub(super) fn labels_of(content: Content<'_>) -> Option<Labels> {
    Series::of(content).filter(|series| !series.labels().is_empty()).map(|series| series.labels().clone())
}

/// The labels of a value before and after an edit, if that has changed them.
#[inline]
pub(super) fn take_change(data: &mut Data) -> Option<[Option<Labels>; 2]> {
    let series = Series::of_mut(data)?;
    Some(
        [series.former_labels.take()?, series.labels().clone()]
            .map(|labels| Some(labels).filter(|it| !it.is_empty())),
    )
}

impl LabelIndex {
    /// Records that the key at this position has other labels.
    pub(super) fn change(&mut self, hash: &Hash, key: Locator, old: Option<Labels>, new: Option<Labels>) {
        let mut element = Element::default();
        element[SLOT].copy_from_slice(&key.slot.number().to_be_bytes());
        element[KEY].copy_from_slice(&key.hash.to_be_bytes());
        for (labels, step) in old.zip(Some(-1)).into_iter().chain(new.zip(Some(1))) {
            for [name, value] in labels.iter() {
                element[VALUE].copy_from_slice(&hash.of(value).to_be_bytes());
                self.add_references(hash.of(name), element, step);
            }
        }
    }

    fn add_references(&mut self, name: u64, element: Element, step: i8) {
        let identity = &element[..REFERENCES];
        let at = At::Key(name, identity);
        let known = self.0.get(at).filter(|(key, bytes)| *key == name && bytes.starts_with(identity));
        let mut changed = element;
        changed[REFERENCES] = known.map_or(0, |(_, bytes)| bytes[REFERENCES]).wrapping_add_signed(step);
        let edit = if changed[REFERENCES] == 0 { Edit::Remove } else { Edit::Put(&changed) };
        self.0.edit(at, edit, |_| ());
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.len() == 0
    }

    /// Moves the series of some slots into an index of their own.
    pub(super) fn split_off(&mut self, leaves: impl Fn(Slot) -> bool) -> LabelIndex {
        let taken = self.0.iter(0).filter(|(_, element)| leaves(locator(element).slot)).collect();
        self.0.retain(|element| !leaves(locator(element).slot));
        LabelIndex(taken)
    }

    /// Adds an index of other slots. The time is proportional to the smaller of the two.
    pub(super) fn merge(&mut self, mut other: LabelIndex) {
        if other.0.len() > self.0.len() {
            mem::swap(self, &mut other);
        }
        if !self.0.is_many(other.0.len()) {
            for (name, element) in other.0.iter(0) {
                self.0.edit(At::Key(name, &element[..REFERENCES]), Edit::Put(element), |_| ());
            }
            return;
        }
        let mut merged = Loader::default();
        let mut others = other.0.iter(0).peekable();
        for own in self.0.iter(0) {
            while let Some((name, element)) = others.next_if(|other| *other < own) {
                merged.push(name, element);
            }
            merged.push(own.0, own.1);
        }
        for (name, element) in others {
            merged.push(name, element);
        }
        self.0 = merged.finish();
    }

    /// The ranks of the elements with this term.
    pub(crate) fn find(&self, term: Term) -> Range<usize> {
        let value = term.value.map(u64::to_be_bytes);
        let prefix = value.as_ref().map_or(&[][..], |value| value);
        let start = self.0.rank(term.name, prefix);
        match self.0.get(At::Index(start)) {
            Some((name, element)) if name == term.name && element.starts_with(prefix) => {
                start..self.end_of(name, prefix)
            }
            _ => 0..0,
        }
    }

    /// The rank after the last element with this name whose bytes begin with `prefix`.
    fn end_of(&self, name: u64, prefix: &[u8]) -> usize {
        // No slot has such a number.
        let mut bound = [u8::MAX; SLOT.end];
        bound[..prefix.len()].copy_from_slice(prefix);
        self.0.rank(name, &bound)
    }

    /// The ranks of the elements of each value of a label, or of each name for `None`.
    pub(crate) fn groups(&self, label: Option<Term>) -> impl Iterator<Item = Range<usize>> {
        let mut rest = label.map_or(0..self.0.len(), |label| self.find(label));
        std::iter::from_fn(move || {
            let (name, element) = self.0.get(At::Index(rest.start)).filter(|_| !rest.is_empty())?;
            let end = self.end_of(name, if label.is_some() { &element[VALUE] } else { &[] });
            Some(mem::replace(&mut rest.start, end)..end)
        })
    }

    /// The positions of the series with these ranks.
    pub(crate) fn keys(&self, ranks: Range<usize>) -> impl Iterator<Item = Locator> {
        self.0.iter(ranks.start).take(ranks.len()).map(|(_, element)| locator(element))
    }
}

fn locator(element: &[u8]) -> Locator {
    let slot = u16::from_be_bytes([element[SLOT.start], element[SLOT.start + 1]]);
    Locator { slot: Slot::new(slot).expect("the index holds valid slots"), hash: big_endian(&element[KEY]) }
}

defragment_fields!(LabelIndex: 0);
