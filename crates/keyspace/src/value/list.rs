//! Lists: elements in the order in which clients put them.
//!
//! A list whose elements take at most [`SMALL_BYTES`] is one run of them, a larger one is a [`Tree`]. Its [encoding](super::list_encoding) is independent of that.
//!
//! Both hold the elements [encoded](encode): an integer takes a marker and up to eight bytes. Each element has one encoding, so elements are
//! compared without decoding them.

use super::{
    Content, Data, Large, Member,
    flat::{self, place},
    integer,
    tree::{At, Edit, Loader, Tree},
};
use crate::rdb::listpack;
use kvorum_value::defragment_fields;
use smallvec::SmallVec;
use std::ops::Range;

/// Most bytes of a small list. A change moves up to this many.
const SMALL_BYTES: usize = 2048;

/// Most listpack bytes that a [`Row`] keeps track of: more than any list has that [`fits_listpack`] must measure.
const MAX_CACHED_BYTES: usize = 256 << 10;

/// The first byte of an encoded integer. The number follows, little-endian, in as few bytes as it needs.
const INTEGER: u8 = 0xff;
/// Stands before a text that begins with this byte or with [`INTEGER`]. No text in UTF-8 does.
const ESCAPE: u8 = 0xfe;
/// Integers that are shorter as text than with a marker, or as short.
const SHORT_INTEGERS: Range<i64> = -9..100;

/// A large list.
#[derive(Clone, Debug, Default)]
pub(crate) struct Row {
    tree: Tree<0>,
    /// Bytes of the encoded elements.
    bytes: usize,
    /// A cache of the bytes that the elements would take in a listpack. Only short lists have it.
    listpack_bytes: Option<usize>,
}

/// The elements of a list.
#[derive(Clone, Copy, Debug)]
pub struct Elements<'a>(Kind<'a>);

#[derive(Clone, Copy, Debug)]
enum Kind<'a> {
    Small(&'a [u8]),
    Large(&'a Row),
}

impl Default for Elements<'_> {
    fn default() -> Self {
        Elements(Kind::Small(&[]))
    }
}

impl<'a> Elements<'a> {
    pub(crate) fn of(content: Content<'a>) -> Elements<'a> {
        Elements(match content {
            Content::Large(Large::List(row)) => Kind::Large(row),
            other => Kind::Small(other.flat()),
        })
    }

    /// Number of elements.
    pub fn len(self) -> usize {
        match self.0 {
            Kind::Small(run) => flat::texts(run).count(),
            Kind::Large(row) => row.tree.len(),
        }
    }

    /// Whether there is no element. No stored list is empty.
    pub fn is_empty(self) -> bool {
        self.len() == 0
    }

    /// The element at an index.
    pub fn at(self, index: usize) -> Option<Member<'a>> {
        match self.0 {
            Kind::Small(run) => flat::texts(run).nth(index),
            Kind::Large(row) => row.tree.get(At::Index(index)).map(|(_, element)| element),
        }
        .map(decode)
    }

    /// The elements from an index on.
    pub fn iter(self, from: usize) -> impl Iterator<Item = Member<'a>> {
        self.encoded(from).map(decode)
    }

    /// The elements before an index, backwards.
    pub(crate) fn iter_back(self, before: usize) -> impl Iterator<Item = Member<'a>> {
        self.encoded_back(before).map(decode)
    }

    /// The indexes of the elements that equal this one, among the first `most` from the head or from the tail.
    pub(crate) fn find(self, element: &[u8], from_tail: bool, most: usize) -> impl Iterator<Item = usize> {
        let wanted = encode(element, |bytes| SmallVec::<u8, 64>::from(bytes));
        let len = if from_tail { self.len() } else { 0 };
        let all = if from_tail { self.encoded_back(len) } else { self.encoded(0) };
        let found = all.take(most).enumerate().filter(move |(_, other)| flat::is_same(other, &wanted));
        found.map(move |(n, _)| if from_tail { len - 1 - n } else { n })
    }

    fn encoded(self, from: usize) -> Box<dyn Iterator<Item = &'a [u8]> + 'a> {
        match self.0 {
            Kind::Small(run) => Box::new(flat::texts(run).skip(from)),
            Kind::Large(row) => Box::new(row.tree.iter(from).map(|(_, element)| element)),
        }
    }

    fn encoded_back(self, before: usize) -> Box<dyn Iterator<Item = &'a [u8]> + 'a> {
        match self.0 {
            Kind::Small(run) => Box::new(flat::texts(run).take(before).collect::<Vec<_>>().into_iter().rev()),
            Kind::Large(row) => Box::new(row.tree.iter_back(before).map(|(_, element)| element)),
        }
    }
}

/// Calls `f` with an element as a list holds it.
#[inline]
fn encode<T>(element: &[u8], f: impl FnOnce(&[u8]) -> T) -> T {
    match integer(element) {
        Some(number) => encode_integer(number, f),
        None if matches!(element, [ESCAPE | INTEGER, ..]) => f(&[&[ESCAPE], element].concat()),
        None => f(element),
    }
}

#[inline]
fn encode_integer<T>(number: i64, f: impl FnOnce(&[u8]) -> T) -> T {
    if SHORT_INTEGERS.contains(&number) {
        return f(&Member::of(number));
    }
    let bytes = (i128::from(number) << 8 | i128::from(INTEGER)).to_le_bytes();
    // All leading bits but one only repeat the sign.
    let spare_bits = (number ^ number >> 63).leading_zeros() - 1;
    f(&bytes[..9 - spare_bits as usize / 8])
}

#[inline]
fn decode(encoded: &[u8]) -> Member<'_> {
    match encoded {
        [INTEGER, low @ .., high] => Member::of(
            low.iter().rfold(i64::from(high.cast_signed()), |number, byte| number << 8 | i64::from(*byte)),
        ),
        [ESCAPE, text @ ..] | text => Member::Text(text),
    }
}

impl Row {
    /// Bytes of the elements, and one for the length of each.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes + self.len()
    }

    pub(super) fn allocated(&self) -> usize {
        Tree::<0>::allocated(self.len(), self.bytes)
    }

    /// Whether the elements fit into a small list.
    #[inline]
    fn is_small(&self) -> bool {
        let exact = || self.tree.iter(0).map(|(_, text)| flat::size(text)).sum::<usize>();
        self.bytes() <= SMALL_BYTES && exact() <= SMALL_BYTES
    }

    pub(crate) fn len(&self) -> usize {
        self.tree.len()
    }

    fn insert(&mut self, index: usize, element: &[u8]) {
        self.bytes += element.len();
        self.edit(index, Edit::Insert(element), |_| ());
    }

    /// Makes a change. `see` gets the element that was there, if any.
    #[inline(always)]
    fn edit(&mut self, index: usize, edit: Edit<'_>, see: impl FnOnce(&[u8])) {
        if let Some(cached) = &mut self.listpack_bytes {
            if let Edit::Insert(new) | Edit::Put(new) = edit {
                *cached += listpack_size(new);
            }
            self.listpack_bytes.take_if(|cached| *cached > MAX_CACHED_BYTES);
        }
        let Row { bytes, listpack_bytes, .. } = self;
        self.tree.edit(At::Index(index), edit, |old| {
            if let Some(old) = old {
                *bytes -= old.len();
                if let Some(cached) = listpack_bytes {
                    *cached -= listpack_size(old);
                }
                see(old);
            }
        });
    }
}

fn listpack_size(encoded: &[u8]) -> usize {
    listpack::element_bytes(&decode(encoded))
}

/// Whether a listpack of the elements has at most this many bytes.
#[inline]
pub(super) fn fits_listpack(data: &mut Data, most_bytes: usize) -> bool {
    let Some(room) = most_bytes.checked_sub(listpack::EMPTY_BYTES) else { return false };
    // In a listpack, an element takes between half and twice its bytes here.
    let stored = data.content().size();
    match data {
        _ if 2 * stored <= room => true,
        _ if stored > 2 * room => false,
        Data::Large(Large::List(row)) => {
            let measure = || row.tree.iter(0).map(|(_, element)| listpack_size(element)).sum();
            *row.listpack_bytes.get_or_insert_with(measure) <= room
        }
        _ => flat::texts(data.flat()).map(listpack_size).sum::<usize>() <= room,
    }
}

/// Chooses the structure that fits the size: the same one on every replica.
fn settle(data: &mut Data) {
    match data {
        Data::Flat(run) if run.len() > SMALL_BYTES => *data = large(run),
        Data::Large(Large::List(row)) if row.is_small() => {
            let mut run = Vec::with_capacity(row.bytes());
            row.tree.iter(0).for_each(|(_, text)| flat::push(&mut run, text));
            *data = Data::Flat(run.into());
        }
        _ => {}
    }
}

/// Makes a small list large before it gets a long element, which would otherwise be copied three times.
#[inline]
fn prepare_for(data: &mut Data, element: &[u8]) {
    if element.len() > SMALL_BYTES
        && let Data::Flat(run) = data
    {
        *data = large(run);
    }
}

/// The large form of a small list.
fn large(run: &[u8]) -> Data {
    let mut builder = Builder::default();
    flat::texts(run).for_each(|element| builder.push_encoded(element));
    builder.into_large()
}

/// Inserts elements before an index, each one before the earlier ones if `reversed`.
pub(crate) fn insert(data: &mut Data, index: usize, elements: &[&[u8]], reversed: bool) {
    for (n, element) in elements.iter().enumerate() {
        let index = if reversed { index } else { index + n };
        prepare_for(data, element);
        encode(element, |element| match data {
            Data::Large(Large::List(row)) => row.insert(index, element),
            Data::Flat(run) => {
                let at = if index == 0 { 0 } else { place(run, index).start };
                flat::splice(run.growing_by(1), at, at, &[element]);
            }
            Data::Large(_) => unreachable!("the caller has checked the type"),
        });
        settle(data);
    }
}

/// Appends elements.
pub(crate) fn append(data: &mut Data, elements: &[&[u8]]) {
    for element in elements {
        prepare_for(data, element);
        encode(element, |element| match data {
            Data::Large(Large::List(row)) => row.insert(row.len(), element),
            Data::Flat(run) => flat::push(run.growing_by(1), element),
            Data::Large(_) => unreachable!("the caller has checked the type"),
        });
        settle(data);
    }
}

/// Replaces an existing element.
pub(crate) fn replace(data: &mut Data, index: usize, element: &[u8]) {
    encode(element, |element| match data {
        Data::Large(Large::List(row)) => {
            row.bytes += element.len();
            row.edit(index, Edit::Put(element), |_| ());
        }
        Data::Flat(run) => {
            let place = place(run, index);
            flat::splice(run.growing_by(0), place.start, place.end, &[element]);
        }
        Data::Large(_) => unreachable!("the caller has checked the type"),
    });
    settle(data);
}

/// Removes an existing element. `see` gets it.
pub(crate) fn take(data: &mut Data, index: usize, see: impl FnOnce(&[u8])) {
    let see = |encoded: &[u8]| see(&decode(encoded));
    match data {
        Data::Large(Large::List(row)) => row.edit(index, Edit::Remove, see),
        Data::Flat(run) => {
            let place = place(run, index);
            see(flat::take(&mut &run[place.clone()]).unwrap_or_default());
            run.growing_by(-1).drain(place);
        }
        Data::Large(_) => unreachable!("the caller has checked the type"),
    }
    settle(data);
}

/// Removes existing elements. Their indexes ascend.
pub(crate) fn remove(data: &mut Data, indexes: &[usize]) {
    match data {
        Data::Large(Large::List(row)) => row.tree.remove_ranks(indexes, |element| {
            row.bytes -= element.len();
            row.listpack_bytes = row.listpack_bytes.map(|cached| cached - listpack_size(element));
        }),
        _ => flat::remove(data.flat_mut(), indexes),
    }
    settle(data);
}

/// Successive occurrences of one element in a list.
pub(crate) struct Matches {
    pub(crate) len: usize,
    /// Ascending. Of many, those in the middle are left out, because an index takes more memory than a short element.
    indexes: Vec<usize>,
}

impl Matches {
    /// More than a flat list has elements.
    const MAX_INDEXES: usize = 1 << 17;

    /// Takes the result of [`Elements::find`].
    pub(crate) fn of(found: impl Iterator<Item = usize>) -> Matches {
        let mut matches = Matches { len: 0, indexes: Vec::new() };
        for index in found {
            matches.len += 1;
            matches.indexes.truncate(Self::MAX_INDEXES - 1);
            matches.indexes.push(index);
        }
        matches.indexes.sort_unstable();
        matches
    }

    /// Removes them from the list in which `element` was found.
    pub(crate) fn remove(&self, data: &mut Data, element: &[u8]) {
        match (&mut *data, self.indexes.as_slice()) {
            (Data::Large(Large::List(row)), &[first, .., last]) if self.indexes.len() < self.len => {
                let wanted = encode(element, <[u8]>::to_vec);
                let mut in_range = (0..).map(|index| (first..=last).contains(&index));
                row.tree.retain(|other| in_range.next() == Some(false) || other != wanted);
                row.bytes -= self.len * wanted.len();
                row.listpack_bytes = None;
                settle(data);
            }
            _ => remove(data, &self.indexes),
        }
    }
}

/// Keeps these elements, and removes all others.
pub(crate) fn keep(data: &mut Data, kept: Range<usize>) {
    match data {
        Data::Large(Large::List(row)) => {
            if let Some(cached) = &mut row.listpack_bytes {
                let removed = row.tree.iter(0).take(kept.start).chain(row.tree.iter(kept.end));
                *cached -= removed.map(|(_, element)| listpack_size(element)).sum::<usize>();
            }
            row.bytes -= row.tree.remove_range(kept.end..row.len()) + row.tree.remove_range(0..kept.start);
        }
        _ => {
            let run = data.flat_mut();
            run.drain(..place(run, kept.start).start);
            run.truncate(place(run, kept.len()).start);
        }
    }
    settle(data);
}

/// A list of these elements.
pub(crate) fn build(elements: impl IntoIterator<Item = impl AsRef<[u8]>>) -> Data {
    let mut builder = Builder::default();
    elements.into_iter().for_each(|element| builder.push(element.as_ref()));
    builder.finish()
}

/// Builds a list from its elements.
#[derive(Default)]
pub(crate) struct Builder {
    loader: Loader<0>,
    bytes: usize,
}

impl Builder {
    #[inline]
    pub(crate) fn push(&mut self, element: &[u8]) {
        encode(element, |element| self.push_encoded(element));
    }

    #[inline]
    pub(crate) fn push_integer(&mut self, number: i64) {
        encode_integer(number, |element| self.push_encoded(element));
    }

    #[inline]
    fn push_encoded(&mut self, element: &[u8]) {
        self.bytes += element.len();
        self.loader.push(0, element);
    }

    fn into_large(self) -> Data {
        Data::Large(Large::List(Row { tree: self.loader.finish(), bytes: self.bytes, listpack_bytes: None }))
    }

    pub(crate) fn finish(self) -> Data {
        let mut data = self.into_large();
        settle(&mut data);
        data
    }
}

defragment_fields!(Row: tree);

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::{collection::vec, prelude::*};

    #[derive(Clone, Debug)]
    enum Step {
        Insert(usize, usize, bool),
        Append(usize),
        Replace(usize, usize),
        Remove(usize, usize),
        Keep(usize, usize),
    }

    fn step() -> impl Strategy<Value = Step> {
        let len = prop_oneof![6 => 0..60usize, 1 => 120..5_000usize];
        prop_oneof![
            6 => (any::<usize>(), len.clone(), any::<bool>()).prop_map(|(at, len, reversed)| Step::Insert(at, len, reversed)),
            6 => len.clone().prop_map(Step::Append),
            3 => (any::<usize>(), len).prop_map(|(at, len)| Step::Replace(at, len)),
            3 => (any::<usize>(), 1..9usize).prop_map(|(at, step)| Step::Remove(at, step)),
            1 => (any::<usize>(), any::<usize>()).prop_map(|(from, to)| Step::Keep(from, to)),
        ]
    }

    fn texts<'a>(elements: impl Iterator<Item = Member<'a>>) -> Vec<Vec<u8>> {
        elements.map(|element| element.to_vec()).collect()
    }

    #[test]
    fn integers_take_few_bytes_and_all_elements_come_back() {
        for (element, bytes) in [
            (&b"7"[..], 1),
            (b"-9", 2),
            (b"127", 2),
            (b"128", 3),
            (b"-128", 2),
            (b"-129", 3),
            (b"1000000", 4),
            (b"9223372036854775807", 9),
            (b"-9223372036854775808", 9),
            (b"9223372036854775808", 19),
            (b"0100", 4),
            (b"", 0),
            (b"\xff\x7f", 3),
            (b"\xfe", 2),
        ] {
            let encoded = encode(element, <[u8]>::to_vec);
            assert_eq!((&*decode(&encoded), encoded.len()), (element, bytes));
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(kvorum_testkit::by_stage(64, 256)))]

        #[test]
        fn a_list_equals_a_vector(steps in vec(step(), 1..200)) {
            let (mut data, mut model) = (Data::default(), Vec::<Vec<u8>>::new());
            for (n, step) in steps.into_iter().enumerate() {
                let text = |len: usize| match len {
                    40..60 => ((i64::from(n as u8) - 50) << (2 * (len - 40))).to_string().into_bytes(),
                    _ => vec![!n as u8; len],
                };
                let len = model.len();
                match step {
                    Step::Insert(at, size, reversed) => {
                        let (at, a, b) = (at % (len + 1), text(size), text(3));
                        insert(&mut data, at, &[&a, &b], reversed);
                        model.splice(at..at, if reversed { [b, a] } else { [a, b] });
                    }
                    Step::Append(size) => {
                        append(&mut data, &[&text(size)]);
                        model.push(text(size));
                    }
                    Step::Replace(at, size) if len > 0 => {
                        replace(&mut data, at % len, &text(size));
                        model[at % len] = text(size);
                    }
                    Step::Remove(from, step) if len > 0 => {
                        let indexes: Vec<usize> = (from % len..len).step_by(step).take(3).collect();
                        remove(&mut data, &indexes);
                        indexes.iter().rev().for_each(|index| _ = model.remove(*index));
                    }
                    Step::Keep(a, b) => {
                        let (a, b) = (a % (len + 1), b % (len + 1));
                        let kept = a.min(b)..a.max(b);
                        keep(&mut data, kept.clone());
                        model = model[kept].to_vec();
                    }
                    _ => {}
                }
                let bytes: usize = model.iter().map(|text| encode(text, flat::size)).sum();
                prop_assert_eq!(matches!(data, Data::Large(_)), bytes > SMALL_BYTES);
                prop_assert_eq!(data.content().size(), build(model.iter().map(Vec::as_slice)).content().size());
                let elements = Elements::of(data.content());
                prop_assert_eq!(elements.len(), model.len());
                prop_assert_eq!(&texts(elements.iter(0)), &model);
                let half = model.len() / 2;
                prop_assert!(texts(elements.iter_back(half)).iter().eq(model[..half].iter().rev()));
                prop_assert_eq!(elements.at(half).map(|element| element.to_vec()), model.get(half).cloned());
                if let Some(wanted) = model.get(half) {
                    let equal = (0..model.len()).filter(|index| model[*index] == *wanted);
                    prop_assert!(elements.find(wanted, false, usize::MAX).eq(equal.clone()));
                    prop_assert!(elements.find(wanted, true, model.len() - half).eq(equal.filter(|index| *index >= half).rev()));
                }
            }
        }
    }
}
