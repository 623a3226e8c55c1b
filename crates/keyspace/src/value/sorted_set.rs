//! Sorted sets: members with scores, in the order of (score, member).
//!
//! A small sorted set is a run of texts, a member and its score in turn. A large one has its members twice: ordered, and by name.

use super::{
    Content, Data, Encoding, Large, Rules, ScanStep, big_endian, flat,
    map::{self, Map},
    tree::{At, Edit, Tree},
};
use kvorum_value::defragment_fields;
use std::{cmp::Ordering, ops::Range};

/// A large sorted set.
#[derive(Clone, Debug)]
pub(crate) struct Ranking {
    /// The score of each member, as [`pack`] writes it.
    scores: Map,
    /// The members under their [`ordered`] scores. Boxed, because all large values have the size of the largest kind.
    order: Box<Tree<8>>,
    /// Whether a member has or had the score -0, which the order does not tell from 0.
    has_signed_zero: bool,
}

/// The members of a sorted set and their scores.
#[derive(Clone, Copy, Debug)]
pub struct Scored<'a>(Kind<'a>);

#[derive(Clone, Copy, Debug)]
enum Kind<'a> {
    Small(&'a [u8]),
    Large(&'a Ranking),
}

/// A member and its score.
pub(crate) type Entry<'a> = (&'a [u8], f64);

/// A number whose order is that of scores. 0 and -0 are equal.
pub(crate) fn ordered(score: f64) -> u64 {
    let bits = (score + 0.0).to_bits();
    if bits >> 63 == 1 { !bits } else { bits | 1 << 63 }
}

fn is_signed_zero(score: f64) -> bool {
    score == 0.0 && score.is_sign_negative()
}

/// The score of an [`ordered`] number. The sign of a zero is lost.
fn score_of(ordered: u64) -> f64 {
    f64::from_bits(if ordered >> 63 == 1 { ordered ^ 1 << 63 } else { !ordered })
}

/// The bytes of a score, the highest first, without the zeros at the end: small integers take two or three.
struct Packed([u8; 8], usize);

fn pack(score: f64) -> Packed {
    let bits = score.to_bits();
    Packed(bits.to_be_bytes(), 8 - (bits.trailing_zeros() / 8) as usize)
}

impl Packed {
    fn bytes(&self) -> &[u8] {
        &self.0[..self.1]
    }
}

fn unpack(bytes: &[u8]) -> f64 {
    f64::from_bits(big_endian(bytes))
}

/// The order of members: by score, then by name.
#[inline]
pub(crate) fn compare(a: Entry<'_>, b: Entry<'_>) -> Ordering {
    ordered(a.1).cmp(&ordered(b.1)).then_with(|| a.0.cmp(b.0))
}

impl Default for Scored<'_> {
    fn default() -> Self {
        Scored(Kind::Small(&[]))
    }
}

fn small(run: &[u8]) -> impl Iterator<Item = Entry<'_>> {
    let mut texts = flat::texts(run);
    std::iter::from_fn(move || Some((texts.next()?, unpack(texts.next()?))))
}

impl<'a> Scored<'a> {
    pub(crate) fn of(content: Content<'a>) -> Scored<'a> {
        Scored(match content {
            Content::Large(Large::SortedSet(ranking)) => Kind::Large(ranking),
            other => Kind::Small(other.flat()),
        })
    }

    /// Number of members.
    pub fn len(self) -> usize {
        match self.0 {
            Kind::Small(run) => small(run).count(),
            Kind::Large(ranking) => ranking.order.len(),
        }
    }

    /// Whether there is no member. No stored sorted set is empty.
    pub fn is_empty(self) -> bool {
        self.len() == 0
    }

    /// The score of a member.
    pub fn score(self, member: &[u8]) -> Option<f64> {
        match self.0 {
            Kind::Small(run) => flat::find_pair(run, member).map(|(_, score)| unpack(score)),
            Kind::Large(ranking) => ranking.scores.get(member).map(unpack),
        }
    }

    /// The number of members before this one, and its score.
    pub fn rank(self, member: &[u8]) -> Option<(usize, f64)> {
        match self.0 {
            Kind::Small(run) => {
                let mut entries = small(run).enumerate();
                entries.find(|(_, (name, _))| *name == member).map(|(rank, (_, score))| (rank, score))
            }
            Kind::Large(ranking) => {
                let score = unpack(ranking.scores.get(member)?);
                Some((ranking.order.rank(ordered(score), member), score))
            }
        }
    }

    /// The members from a rank on.
    pub fn iter(self, from: usize) -> Box<dyn Iterator<Item = Entry<'a>> + 'a> {
        match self.0 {
            Kind::Small(run) => Box::new(small(run).skip(from)),
            Kind::Large(ranking) => Box::new(ranking.order.iter(from).map(|entry| ranking.entry(entry))),
        }
    }

    /// All members; those of a large sorted set in the order of their hashes.
    pub(crate) fn by_name(self) -> Box<dyn Iterator<Item = Entry<'a>> + 'a> {
        match self.0 {
            Kind::Small(run) => Box::new(small(run)),
            Kind::Large(ranking) => {
                Box::new(ranking.scores.iter().map(|(member, score)| (member, unpack(score))))
            }
        }
    }

    /// The members before a rank, backwards.
    pub(crate) fn iter_back(self, before: usize) -> Box<dyn Iterator<Item = Entry<'a>> + 'a> {
        match self.0 {
            Kind::Small(run) => Box::new(small(run).take(before).collect::<Vec<_>>().into_iter().rev()),
            Kind::Large(ranking) => {
                Box::new(ranking.order.iter_back(before).map(|entry| ranking.entry(entry)))
            }
        }
    }

    /// The member with this rank.
    pub(crate) fn at(self, rank: usize) -> Option<Entry<'a>> {
        match self.0 {
            Kind::Small(run) => small(run).nth(rank),
            Kind::Large(ranking) => ranking.order.get(At::Index(rank)).map(|entry| ranking.entry(entry)),
        }
    }

    /// Number of members with a lower score; `or_equal`: or with this one.
    pub(crate) fn below(self, score: f64, or_equal: bool) -> usize {
        let end = ordered(score) + u64::from(or_equal);
        match self.0 {
            Kind::Small(run) => small(run).take_while(|(_, score)| ordered(*score) < end).count(),
            Kind::Large(ranking) => ranking.order.rank(end, &[]),
        }
    }

    /// The rank of the first member from `from` on for which `is_before` is false. For members with one score, in the order of their names.
    pub(crate) fn partition(self, from: usize, is_before: impl Fn(&[u8]) -> bool) -> usize {
        match self.0 {
            Kind::Small(run) => {
                from + small(run).skip(from).take_while(|(member, _)| is_before(member)).count()
            }
            Kind::Large(ranking) => {
                let (mut low, mut high) = (from, ranking.order.len());
                while low < high {
                    let middle = low.midpoint(high);
                    let member = ranking.order.get(At::Index(middle)).map_or(&[][..], |(_, member)| member);
                    if is_before(member) { low = middle + 1 } else { high = middle }
                }
                low
            }
        }
    }

    /// Visits members from a cursor on, and returns the next cursor. A small sorted set is visited in one step.
    pub(crate) fn scan(self, step: ScanStep, mut visit: impl FnMut(&'a [u8], f64)) -> u64 {
        match self.0 {
            Kind::Small(run) => {
                small(run).for_each(|(member, score)| visit(member, score));
                0
            }
            Kind::Large(ranking) => ranking.scores.scan(step, |member, score| visit(member, unpack(score))),
        }
    }
}

impl Ranking {
    fn new(rules: &Rules) -> Ranking {
        Ranking { scores: Map::new(rules.seed), order: Box::default(), has_signed_zero: false }
    }

    /// Of equal members, the first one counts.
    fn of(entries: Vec<Entry<'_>>, rules: &Rules) -> Ranking {
        let mut scores = map::Builder::new(rules.seed, entries.len());
        for (member, score) in &entries {
            scores.push(member, |to| to.extend_from_slice(pack(*score).bytes()));
        }
        let scores = scores.finish();
        let mut entries = match scores.len() == entries.len() {
            true => entries,
            false => scores.iter().map(|(member, score)| (member, unpack(score))).collect(),
        };
        entries.sort_unstable_by(|a, b| compare(*a, *b));
        let has_signed_zero = entries.iter().any(|(_, score)| is_signed_zero(*score));
        let order = entries.into_iter().map(|(member, score)| (ordered(score), member)).collect();
        Ranking { scores, order: Box::new(order), has_signed_zero }
    }

    pub(crate) fn names(&self) -> &Map {
        &self.scores
    }

    pub(super) fn allocated(&self) -> usize {
        const ORDER_BYTES: usize = 32;
        // A score takes about as many bytes in the order as it does packed.
        ORDER_BYTES + self.scores.allocated() + Tree::<8>::allocated(self.scores.len(), self.scores.bytes())
    }

    /// Bytes of the members and scores.
    pub(crate) fn bytes(&self) -> usize {
        2 * self.scores.bytes()
    }

    pub(crate) fn len(&self) -> usize {
        self.order.len()
    }

    fn entry<'a>(&'a self, (key, member): (u64, &'a [u8])) -> Entry<'a> {
        let score = score_of(key);
        let has_sign = score == 0.0 && self.has_signed_zero;
        (member, if has_sign { self.scores.get(member).map_or(score, unpack) } else { score })
    }

    fn put(&mut self, member: &[u8], score: f64) {
        self.has_signed_zero |= is_signed_zero(score);
        let old = self.scores.replace(
            member,
            |to| to.extend_from_slice(pack(score).bytes()),
            |old| old.map(unpack),
        );
        self.leave(member, old);
        self.order.edit(At::Key(ordered(score), member), Edit::Insert(member), |_| ());
    }

    fn remove(&mut self, member: &[u8]) -> bool {
        let old = self.scores.take(member, |old| old.map(unpack));
        self.leave(member, old);
        old.is_some()
    }

    fn remove_ranks(&mut self, ranks: Range<usize>) {
        let Ranking { scores, order, .. } = self;
        if ranks.len() == 1 {
            order.edit(At::Index(ranks.start), Edit::Remove, |member| {
                member.map(|member| scores.remove(member))
            });
            return;
        }
        if order.is_many(ranks.len()) {
            let removed = order.get(At::Index(ranks.start))..=order.get(At::Index(ranks.end - 1));
            scores.retain(|member, score| !removed.contains(&Some((ordered(unpack(score)), member))));
        } else {
            let members: Vec<&[u8]> =
                order.iter(ranks.start).take(ranks.len()).map(|(_, member)| member).collect();
            scores.remove_all(&members);
        }
        order.remove_range(ranks);
    }

    /// Removes a member with this score from the order.
    fn leave(&mut self, member: &[u8], score: Option<f64>) {
        if let Some(score) = score {
            self.order.edit(At::Key(ordered(score), member), Edit::Remove, |_| ());
        }
    }

    /// Appends a member that belongs behind all others. Returns false when it does not.
    fn push(&mut self, member: &[u8], score: f64) -> bool {
        self.has_signed_zero |= is_signed_zero(score);
        let is_last = self.order.rank(ordered(score), member) == self.len();
        if is_last && self.scores.put(member, pack(score).bytes()) {
            self.order.edit(At::Key(ordered(score), member), Edit::Insert(member), |_| ());
            return true;
        }
        false
    }
}

/// Gives a member a score, whether it is there or not. Returns the form that the sorted set has now; it had the form `before`.
pub(crate) fn put(data: &mut Data, (member, score): Entry<'_>, before: Encoding, rules: &Rules) -> Encoding {
    if let Data::Flat(run) = data {
        let was_there = run.remove_pair(member);
        let (mut at, mut len) = (0, 0);
        for entry in small(run) {
            if compare(entry, (member, score)) == Ordering::Less {
                at += flat::size(entry.0) + flat::size(pack(entry.1).bytes());
            }
            len += 1;
        }
        if was_there || len < rules.limits.sorted_set_entries && member.len() <= rules.limits.sorted_set_value
        {
            // As in Redis, a small sorted set has no sign of zero.
            flat::splice(run.growing_by(2), at, at, &[member, pack(score + 0.0).bytes()]);
            return before;
        }
        make_large(data, rules);
    }
    if let Data::Large(Large::SortedSet(ranking)) = data {
        ranking.put(member, score);
    }
    Encoding::SortedSet
}

/// Converts a small sorted set to a large one.
pub(crate) fn make_large(data: &mut Data, rules: &Rules) -> Encoding {
    *data = Data::Large(Large::SortedSet(Ranking::of(small(data.flat()).collect(), rules)));
    Encoding::SortedSet
}

/// Removes a member. Returns whether it was there.
pub(crate) fn remove(data: &mut Data, member: &[u8]) -> bool {
    match data {
        Data::Flat(run) => run.remove_pair(member),
        Data::Large(Large::SortedSet(ranking)) => ranking.remove(member),
        Data::Large(_) => false,
    }
}

/// Removes the members with these ranks, which must exist.
pub(crate) fn remove_ranks(data: &mut Data, ranks: Range<usize>) {
    match data {
        Data::Flat(run) => {
            let start = flat::place(run, 2 * ranks.start).start;
            let end = start + flat::place(&run[start..], 2 * ranks.len()).start;
            run.drain(start..end);
        }
        Data::Large(Large::SortedSet(ranking)) => ranking.remove_ranks(ranks),
        Data::Large(_) => {}
    }
}

/// A sorted set of the smallest form. Of equal members, only one is left.
pub(crate) fn build<'a>(entries: impl IntoIterator<Item = Entry<'a>>, rules: &Rules) -> (Encoding, Data) {
    let entries: Vec<Entry<'_>> = entries.into_iter().collect();
    let limits = &rules.limits;
    let is_large = entries.len() > limits.sorted_set_entries
        || entries.iter().any(|(member, _)| member.len() > limits.sorted_set_value);
    // A large one begins as such: a small one would lose the signs of zeros.
    put_all(entries, is_large, rules)
}

/// A part of a sorted set with `len` members. As in Redis it begins small if the number allows it, and zeros lose their signs until a long member comes.
pub(crate) fn part<'a>(
    entries: impl IntoIterator<Item = Entry<'a>>,
    len: usize,
    rules: &Rules,
) -> (Encoding, Data) {
    put_all(super::collect_within(len, entries), len > rules.limits.sorted_set_entries, rules)
}

pub(crate) fn put_all<'a>(
    entries: impl IntoIterator<Item = Entry<'a>>,
    is_large: bool,
    rules: &Rules,
) -> (Encoding, Data) {
    if is_large {
        let ranking = Ranking::of(entries.into_iter().collect(), rules);
        return (Encoding::SortedSet, Data::Large(Large::SortedSet(ranking)));
    }
    let (mut data, mut form) = (Data::default(), Encoding::SmallSortedSet);
    for entry in entries {
        form = put(&mut data, entry, form, rules);
    }
    (form, data)
}

/// Appends a member to a sorted set that is read back. Returns false when it does not belong there.
pub(crate) fn push(data: &mut Data, member: &[u8], score: &[u8]) -> bool {
    let value = unpack(score);
    if value.is_nan() || pack(value).bytes() != score {
        return false;
    }
    match data {
        Data::Flat(run) => {
            let is_last =
                small(run).last().is_none_or(|last| compare(last, (member, value)) == Ordering::Less);
            let is_new = small(run).all(|(name, _)| name != member);
            flat::push(run, member);
            flat::push(run, score);
            is_last && is_new
        }
        Data::Large(Large::SortedSet(ranking)) => ranking.push(member, value),
        Data::Large(_) => false,
    }
}

/// An empty large sorted set.
pub(crate) fn large(rules: &Rules) -> Data {
    Data::Large(Large::SortedSet(Ranking::new(rules)))
}

/// The score as texts of a snapshot have it.
pub(crate) fn visit(scored: Scored<'_>, visit: &mut dyn FnMut(&[u8])) {
    for (member, score) in scored.iter(0) {
        visit(member);
        visit(pack(score).bytes());
    }
}

defragment_fields!(Ranking: scores, order);

#[cfg(test)]
mod tests {
    use super::*;
    use crate::value::EncodingLimits;
    use proptest::{collection::vec, prelude::*};

    #[test]
    fn scores_keep_their_order_and_come_back() {
        let scores = [
            f64::NEG_INFINITY,
            -1e300,
            -1.5,
            -f64::MIN_POSITIVE,
            -0.0,
            0.0,
            5e-324,
            1.0,
            3.0,
            1e17,
            f64::INFINITY,
        ];
        for pair in scores.windows(2) {
            assert!(ordered(pair[0]) <= ordered(pair[1]), "{pair:?}");
        }
        for score in scores {
            assert_eq!(score_of(ordered(score)), score);
            assert_eq!(unpack(pack(score).bytes()).to_bits(), score.to_bits());
        }
        assert_eq!(pack(3.0).bytes().len(), 2);
    }

    proptest! {
        #[test]
        fn a_sorted_set_equals_a_sorted_list(
            steps in vec((0..60u8, prop_oneof![-5..5i32, Just(0), any::<i32>()], any::<bool>()), 1..200),
            sorted_set_entries in 0..80usize,
        ) {
            let rules = Rules { level: 1, seed: [3; 16], limits: EncodingLimits { sorted_set_entries, ..EncodingLimits::default() } };
            let (mut data, mut form) = (Data::default(), Encoding::SmallSortedSet);
            let mut model: Vec<(f64, Vec<u8>)> = Vec::new();
            for (n, score, removes) in steps {
                let (member, score) = (vec![n; usize::from(n % 70)], f64::from(score) / 2.0 * if n % 2 == 0 { 1.0 } else { -1.0 });
                let before = model.len();
                model.retain(|(_, name)| *name != member);
                if removes {
                    prop_assert_eq!(remove(&mut data, &member), model.len() < before);
                } else {
                    form = put(&mut data, (&member, score), form, &rules);
                    model.push((score, member.clone()));
                    model.sort_by(|a, b| a.partial_cmp(b).unwrap());
                }
                prop_assert_eq!(form == Encoding::SortedSet, matches!(data, Data::Large(_)));
                let scored = Scored::of(data.content());
                let all: Vec<(f64, Vec<u8>)> = scored.iter(0).map(|(member, score)| (score, member.to_vec())).collect();
                prop_assert_eq!(&all, &model);
                prop_assert_eq!(scored.rank(&member).map(|(rank, _)| rank), model.iter().position(|(_, name)| *name == member));
                prop_assert_eq!(scored.below(score, false), model.iter().filter(|(other, _)| *other < score).count());
                prop_assert_eq!(scored.below(score, true), model.iter().filter(|(other, _)| *other <= score).count());
                prop_assert!(scored.iter_back(model.len() / 2).map(|(member, _)| member).eq(model[..model.len() / 2].iter().rev().map(|(_, member)| member)));
            }
        }
    }
}
