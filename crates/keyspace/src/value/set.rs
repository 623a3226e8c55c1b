//! Sets: members without an order of their own.
//!
//! A small set of integers is sorted: `[bytes of each: 2, 4 or 8][integers, little-endian]`. Another small set is a run of texts, in the order in
//! which they were added. Any other set is a [`Map`] without values.

use super::{
    Content, Data, Encoding, Large, Rules, ScanStep, flat, integer,
    map::{self, Map},
};
use smallvec::SmallVec;
use std::ops::Deref;

/// The members of a set.
#[derive(Clone, Copy, Debug)]
pub struct Members<'a>(Kind<'a>);

#[derive(Clone, Copy, Debug)]
enum Kind<'a> {
    Integers(&'a [u8]),
    Small(&'a [u8]),
    Large(&'a Map),
}

/// A member of a set, or an element of a list, as text.
#[derive(Clone, Debug)]
pub enum Member<'a> {
    /// It is stored as a text.
    Text(&'a [u8]),
    /// It is stored as an integer.
    Integer(SmallVec<u8, 24>),
}

impl Deref for Member<'_> {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        match self {
            Member::Text(text) => text,
            Member::Integer(text) => text,
        }
    }
}

impl AsRef<[u8]> for Member<'_> {
    fn as_ref(&self) -> &[u8] {
        self
    }
}

impl Member<'_> {
    pub(crate) fn of(number: i64) -> Self {
        Member::Integer(SmallVec::from(itoa::Buffer::new().format(number).as_bytes()))
    }
}

impl Default for Members<'_> {
    fn default() -> Self {
        Members(Kind::Integers(&[]))
    }
}

impl<'a> Members<'a> {
    pub(crate) fn of(form: Encoding, content: Content<'a>) -> Members<'a> {
        Members(match content {
            Content::Large(Large::Set(map)) => Kind::Large(map),
            other if form == Encoding::SmallSet => Kind::Small(other.flat()),
            other => Kind::Integers(other.flat()),
        })
    }

    /// Number of members.
    pub fn len(self) -> usize {
        match self.0 {
            Kind::Integers(run) => integers::len(run),
            Kind::Small(run) => flat::texts(run).count(),
            Kind::Large(map) => map.len(),
        }
    }

    /// Whether there is no member. No stored set is empty.
    pub fn is_empty(self) -> bool {
        self.len() == 0
    }

    /// Whether this is a member.
    pub fn contains(self, member: &[u8]) -> bool {
        match self.0 {
            Kind::Integers(run) => {
                integer(member).is_some_and(|number| integers::search(run, number).is_ok())
            }
            Kind::Small(run) => flat::texts(run).any(|text| flat::is_same(text, member)),
            Kind::Large(map) => map.get(member).is_some(),
        }
    }

    /// All members: integers in ascending order, others in an order that is the same on every replica.
    pub fn iter(self) -> Box<dyn Iterator<Item = Member<'a>> + 'a> {
        match self.0 {
            Kind::Integers(run) => {
                Box::new((0..integers::len(run)).map(|n| Member::of(integers::get(run, n))))
            }
            Kind::Small(run) => Box::new(flat::texts(run).map(Member::Text)),
            Kind::Large(map) => Box::new(map.iter().map(|(name, _)| Member::Text(name))),
        }
    }

    /// The member with this rank.
    pub(crate) fn at(self, rank: usize) -> Option<Member<'a>> {
        match self.0 {
            Kind::Integers(run) => (rank < integers::len(run)).then(|| Member::of(integers::get(run, rank))),
            Kind::Small(run) => flat::texts(run).nth(rank).map(Member::Text),
            Kind::Large(map) => map.at(rank).map(|(name, _)| Member::Text(name)),
        }
    }

    /// Visits members from a cursor on, and returns the next cursor. A small set is visited in one step.
    pub(crate) fn scan(self, step: ScanStep, mut visit: impl FnMut(Member<'a>)) -> u64 {
        match self.0 {
            Kind::Integers(_) | Kind::Small(_) => {
                self.iter().for_each(visit);
                0
            }
            Kind::Large(map) => map.scan(step, |name, _| visit(Member::Text(name))),
        }
    }
}

/// Adds members. Returns how many are new, and the form that the set has now; it had the form `before`. Without a new member
/// nothing changes, even when the limits have been lowered.
pub(crate) fn add<'a>(
    data: &mut Data,
    members: impl IntoIterator<Item = &'a [u8]>,
    before: Encoding,
    rules: &Rules,
) -> (usize, Encoding) {
    let (mut added, mut form) = (0, before);
    for member in members {
        if let (Encoding::IntegerSet, Data::Flat(run)) = (form, &mut *data) {
            let number = integer(member);
            let is_new = number.is_some_and(|number| integers::insert(run, number));
            added += usize::from(is_new);
            if number.is_some() && (!is_new || integers::len(run) <= rules.limits.set_entries) {
                continue;
            }
            if number.is_some() && rules.follows_8_6() {
                form = make_large(data, form, rules);
                continue;
            }
            let mut texts = Vec::new();
            Members(Kind::Integers(run)).iter().for_each(|member| flat::push(&mut texts, &member));
            (*data, form) = (Data::Flat(texts.into()), Encoding::SmallSet);
        }
        if let (Encoding::SmallSet, Data::Flat(run)) = (form, &mut *data) {
            let (mut len, mut is_there) = (0, false);
            flat::texts(run)
                .for_each(|text| (len, is_there) = (len + 1, is_there || flat::is_same(text, member)));
            let is_short = member.len() <= rules.limits.set_value;
            if is_there && added == 0 || len + usize::from(!is_there) <= rules.limits.set_texts && is_short {
                if !is_there {
                    flat::push(run.growing_by(1), member);
                    added += 1;
                }
                continue;
            }
            let map = Map::of(rules.seed, len, flat::texts(run));
            (*data, form) = (Data::Large(Large::Set(map)), Encoding::Set);
        }
        if let Data::Large(Large::Set(map)) = data {
            added += usize::from(map.put(member, b""));
        }
    }
    (added, form)
}

/// Converts a small set of this form to a large one.
pub(crate) fn make_large(data: &mut Data, form: Encoding, rules: &Rules) -> Encoding {
    let members = Members::of(form, data.content());
    *data = Data::Large(Large::Set(Map::of(rules.seed, members.len(), members.iter())));
    Encoding::Set
}

/// Whether Redis converts a set of this form before it adds `count` members, new or not.
pub(crate) fn is_too_small(form: Encoding, count: usize, rules: &Rules) -> bool {
    match form {
        Encoding::IntegerSet => count > rules.limits.set_entries,
        Encoding::SmallSet => count > rules.limits.set_texts,
        _ => false,
    }
}

/// Prepares a new set for these members, of which there is at least one. Returns its form.
pub(crate) fn create(data: &mut Data, members: &[&[u8]], rules: &Rules) -> Encoding {
    let fits = |form| !is_too_small(form, members.len(), rules);
    if !rules.follows_8_6() || integer(members[0]).is_some() && fits(Encoding::IntegerSet) {
        Encoding::IntegerSet
    } else if fits(Encoding::SmallSet) {
        Encoding::SmallSet
    } else {
        make_large(data, Encoding::SmallSet, rules)
    }
}

/// Removes members of a set that has this form. Returns how many there were.
pub(crate) fn remove<'a>(
    data: &mut Data,
    members: impl IntoIterator<Item = &'a [u8]>,
    form: Encoding,
) -> usize {
    let mut remove = |member: &[u8]| match data {
        Data::Flat(run) if form == Encoding::SmallSet => {
            let mut end = 0;
            let found = flat::texts(run).find(|text| {
                end += flat::size(text);
                flat::is_same(text, member)
            });
            let start = found.map(|text| end - flat::size(text));
            start.map(|start| run.growing_by(-1).drain(start..end)).is_some()
        }
        Data::Flat(run) => integer(member).is_some_and(|number| integers::remove(run, number)),
        Data::Large(Large::Set(map)) => map.remove(member),
        Data::Large(_) => false,
    };
    members.into_iter().filter(|member| remove(member)).count()
}

/// Removes the members with these ranks, which exist and ascend, of a set that has this form.
pub(crate) fn remove_ranks(data: &mut Data, ranks: &[usize], form: Encoding) {
    match data {
        Data::Large(Large::Set(map)) => map.remove_ranks(ranks),
        data if form == Encoding::SmallSet => flat::remove(data.flat_mut(), ranks),
        data => {
            let run = data.flat_mut();
            for rank in ranks.iter().rev() {
                let number = integers::get(run, *rank);
                integers::remove(run, number);
            }
        }
    }
}

/// A set of the smallest form, from `len` members. They should be different.
pub(crate) fn build(
    len: usize,
    members: impl Iterator<Item = impl AsRef<[u8]>>,
    rules: &Rules,
) -> (Encoding, Data) {
    build_from(Encoding::IntegerSet, len, members, rules)
}

/// Like [`build`], for a set that has at least the form `smallest`.
pub(crate) fn build_from(
    smallest: Encoding,
    len: usize,
    members: impl Iterator<Item = impl AsRef<[u8]>>,
    rules: &Rules,
) -> (Encoding, Data) {
    if smallest == Encoding::Set || len > rules.limits.set_entries.max(rules.limits.set_texts) {
        return (Encoding::Set, Data::Large(Large::Set(Map::of(rules.seed, len, members))));
    }
    let (mut data, members) = (Data::default(), members.collect::<Vec<_>>());
    let (_, form) = add(&mut data, members.iter().map(AsRef::as_ref), smallest, rules);
    (form, data)
}

/// The temporary memory of [`deduplicate`] for each member.
pub(crate) const DEDUPLICATED_BYTES: usize = 17;

/// Removes each member that equals an earlier one.
pub(crate) fn deduplicate(members: &mut Vec<Member<'_>>, rules: &Rules) {
    let mut is_first = vec![false; members.len()];
    for index in map::in_order(&rules.seed, members, |member| member) {
        is_first[index] = true;
    }
    let mut is_first = is_first.into_iter();
    members.retain(|_| is_first.next() == Some(true));
}

/// The members of many sets in one map, if it is faster to build and ask that than to ask each of them `questions` times. `lens` has the
/// numbers of their members, and `fits` decides whether there is memory for it.
pub(crate) fn merged<'a, I: Iterator<Item = Member<'a>>>(
    questions: usize,
    lens: impl ExactSizeIterator<Item = usize>,
    members: impl Fn() -> I,
    fits: impl FnOnce(usize) -> bool,
    rules: &Rules,
) -> Option<Map> {
    let saved = questions.saturating_mul(lens.len().saturating_sub(1));
    let len = lens.sum();
    let size = || super::CollectionSize::of(Encoding::Set, members().map(|member| member.len()));
    (saved > 2 * len && fits(size().peak_bytes())).then(|| Map::of(rules.seed, len, members()))
}

/// Sorted integers in one run of bytes, all with the width that the largest one needs.
pub(crate) mod integers {
    pub(crate) fn len(run: &[u8]) -> usize {
        run.split_first().map_or(0, |(width, rest)| rest.len() / usize::from(*width).max(1))
    }

    pub(crate) fn get(run: &[u8], index: usize) -> i64 {
        let width = usize::from(run[0]);
        let bytes = &run[1 + index * width..][..width];
        let mut number = [if bytes[width - 1] & 0x80 == 0 { 0 } else { 0xff }; 8];
        number[..width].copy_from_slice(bytes);
        i64::from_le_bytes(number)
    }

    pub(crate) fn search(run: &[u8], number: i64) -> Result<usize, usize> {
        let (mut low, mut high) = (0, len(run));
        while low < high {
            let middle = low.midpoint(high);
            match get(run, middle).cmp(&number) {
                std::cmp::Ordering::Less => low = middle + 1,
                std::cmp::Ordering::Greater => high = middle,
                std::cmp::Ordering::Equal => return Ok(middle),
            }
        }
        Err(low)
    }

    /// The width that Redis gives an integer, in bytes.
    pub(crate) fn width(number: i64) -> u8 {
        match number {
            -0x8000..=0x7fff => 2,
            -0x8000_0000..=0x7fff_ffff => 4,
            _ => 8,
        }
    }

    /// Gives all integers this width.
    fn resize(run: &mut Vec<u8>, width: u8) {
        let integers = (0..len(run)).flat_map(|n| get(run, n).to_le_bytes().into_iter().take(width.into()));
        *run = std::iter::once(width).chain(integers).collect();
    }

    pub(crate) fn insert(run: &mut Vec<u8>, number: i64) -> bool {
        let Err(index) = search(run, number) else { return false };
        let old = run.first().copied().unwrap_or(0);
        let wide = old.max(width(number));
        if wide != old {
            resize(run, wide);
        }
        let at = 1 + index * usize::from(wide);
        run.splice(at..at, number.to_le_bytes().into_iter().take(wide.into()));
        true
    }

    /// The set as Redis keeps it: the width of an integer and their number, both in four bytes, and the integers.
    pub(crate) fn dump(members: super::Members<'_>) -> Vec<u8> {
        let super::Kind::Integers(run) = members.0 else { return Vec::new() };
        let (width, integers) = run.split_first().map_or((2, &[][..]), |(width, rest)| (*width, rest));
        [&u32::from(width).to_le_bytes()[..], &(len(run) as u32).to_le_bytes(), integers].concat()
    }

    /// The integers of a [`dump`] as texts. They must ascend.
    pub(crate) fn restore(dump: &[u8]) -> Option<Vec<Vec<u8>>> {
        let (width, rest) = dump.split_first_chunk()?;
        let (count, integers) = rest.split_first_chunk()?;
        let width =
            u8::try_from(u32::from_le_bytes(*width)).ok().filter(|width| [2, 4, 8].contains(width))?;
        let run = [&[width], integers].concat();
        let count = u32::from_le_bytes(*count) as usize;
        let ascends = || (1..count).all(|n| get(&run, n - 1) < get(&run, n));
        let is_whole = integers.len() == count * usize::from(width) && ascends();
        is_whole.then(|| (0..count).map(|n| get(&run, n).to_string().into_bytes()).collect())
    }

    pub(crate) fn remove(run: &mut Vec<u8>, number: i64) -> bool {
        let Ok(index) = search(run, number) else { return false };
        let width = usize::from(run[0]);
        run.drain(1 + index * width..1 + (index + 1) * width);
        let Some(last) = len(run).checked_sub(1) else {
            run.clear();
            return true;
        };
        // The bytes of a set depend only on its members, not on its history: a replica that was restored must have the same ones.
        let needed = self::width(get(run, 0)).max(self::width(get(run, last)));
        if usize::from(needed) < width {
            resize(run, needed);
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::value::EncodingLimits;
    use proptest::{collection::vec, prelude::*};
    use std::collections::BTreeSet;

    proptest! {
        #[test]
        fn a_set_equals_an_ordered_set(
            steps in vec((prop_oneof![-9..9i64, any::<i32>().prop_map(i64::from), any::<i64>()], any::<bool>()), 1..80),
            word in prop::option::of(0..80usize),
            set_entries in 1..60usize,
            set_texts in 1..60usize,
        ) {
            let rules = Rules { level: 1, seed: [3; 16], limits: EncodingLimits { set_entries, set_texts, ..EncodingLimits::default() } };
            let (mut data, mut form, mut model) = (Data::default(), Encoding::IntegerSet, BTreeSet::new());
            for (n, (number, removes)) in steps.into_iter().enumerate() {
                let text = if word == Some(n) { b"word".to_vec() } else { number.to_string().into_bytes() };
                if removes {
                    prop_assert_eq!(remove(&mut data, [text.as_slice()], form), usize::from(model.remove(&text)));
                } else {
                    let (added, now) = add(&mut data, [text.as_slice()], form, &rules);
                    prop_assert_eq!(added, usize::from(model.insert(text)));
                    form = now;
                }
                let members = Members::of(form, data.content());
                prop_assert_eq!(members.len(), model.len());
                prop_assert!(model.iter().all(|member| members.contains(member)));
                prop_assert_eq!(members.iter().map(|member| member.to_vec()).collect::<BTreeSet<_>>(), model.clone());
                prop_assert!((0..model.len()).all(|rank| model.contains(&*members.at(rank).unwrap())));
            }
        }
    }
}
