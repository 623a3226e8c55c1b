//! Hashes: fields with values.
//!
//! A small hash is a run of texts, a field and its value in turn, in the order in which the fields were added. Any other one is a
//! [`LargeHash`], and so is a hash with a field that has a deadline. One with a few fields and no deadlines is stored as a [`LeafMap`]
//! between changes.

use super::{
    Content, Data, Encoding, Large, LargeHash, LeafMap, Rules, ScanStep, flat,
    large_hash::{Field, Moment},
};

/// The fields of a hash and their values.
#[derive(Clone, Copy, Debug)]
pub struct Fields<'a>(Kind<'a>);

#[derive(Clone, Copy, Debug)]
enum Kind<'a> {
    Small(&'a [u8]),
    Leaf(&'a LeafMap),
    /// At this time.
    Large(&'a LargeHash, Moment<'a>),
}

impl Default for Fields<'_> {
    fn default() -> Self {
        Fields(Kind::Small(&[]))
    }
}

impl<'a> Fields<'a> {
    pub(crate) fn of(content: Content<'a>) -> Fields<'a> {
        Fields(match content {
            Content::Large(Large::Hash(hash)) => Kind::Large(hash, Moment::default()),
            Content::LeafHash(leaf) => Kind::Leaf(leaf),
            other => Kind::Small(other.flat()),
        })
    }

    /// Without the fields whose deadline has passed at this time.
    pub(crate) fn as_of<'b>(self, at: Moment<'b>) -> Fields<'b>
    where
        'a: 'b,
    {
        if let Kind::Large(hash, _) = self.0 { Fields(Kind::Large(hash, at)) } else { self }
    }

    /// Whether the deadlines of all fields have passed.
    pub(crate) fn is_gone(self) -> bool {
        matches!(self.0, Kind::Large(hash, at) if hash.is_gone(at))
    }

    /// The deadline of a field; `None` when there is no such field.
    pub(crate) fn deadline_of(self, field: &[u8]) -> Option<Option<u64>> {
        match self.0 {
            Kind::Large(hash, at) => {
                hash.get(field).filter(|field| field.lives(at)).map(|field| field.deadline_ms)
            }
            _ => self.get(field).map(|_| None),
        }
    }

    /// All fields with their deadlines; `None` when none has one.
    pub(crate) fn with_deadlines(self) -> Option<impl Iterator<Item = (&'a [u8], Field<'a>)>> {
        match self.0 {
            Kind::Large(hash, at) if hash.expiring() > hash.passed(at) => {
                Some(hash.iter().filter(move |(_, field)| field.lives(at)))
            }
            _ => None,
        }
    }

    /// Calls `visit` with each field, and with its value as it is stored.
    pub(crate) fn visit(self, visit: &mut dyn FnMut(&[u8])) {
        match self.0 {
            Kind::Leaf(leaf) => leaf.iter().flat_map(|(name, packed)| [name, packed]).for_each(visit),
            Kind::Large(hash, _) => hash.visit(visit),
            _ => self.iter().for_each(|(field, value)| {
                visit(field);
                visit(value);
            }),
        }
    }

    /// Number of fields.
    pub fn len(self) -> usize {
        match self.0 {
            Kind::Small(run) => flat::texts(run).count() / 2,
            Kind::Leaf(leaf) => leaf.len(),
            Kind::Large(hash, at) => hash.len() - hash.passed(at),
        }
    }

    /// Number of fields that have expired, and are not removed yet.
    pub(crate) fn expired(self) -> usize {
        if let Kind::Large(hash, at) = self.0 { hash.passed(at) } else { 0 }
    }

    /// Whether there is no field. No stored hash is empty.
    pub fn is_empty(self) -> bool {
        self.len() == 0
    }

    /// The value of a field.
    pub fn get(self, field: &[u8]) -> Option<&'a [u8]> {
        match self.0 {
            Kind::Small(run) => flat::find_pair(run, field).map(|(_, value)| value),
            Kind::Leaf(leaf) => {
                leaf.iter().find(|(name, _)| *name == field).map(|(_, packed)| Field::unpack(packed).value)
            }
            Kind::Large(hash, at) => hash.get(field).filter(|field| field.lives(at)).map(|field| field.value),
        }
    }

    /// All fields and their values, in their order.
    pub fn iter(self) -> Box<dyn Iterator<Item = (&'a [u8], &'a [u8])> + 'a> {
        match self.0 {
            Kind::Small(run) => {
                let mut texts = flat::texts(run);
                Box::new(std::iter::from_fn(move || Some((texts.next()?, texts.next()?))))
            }
            Kind::Leaf(leaf) => {
                Box::new(leaf.iter().map(|(name, packed)| (name, Field::unpack(packed).value)))
            }
            Kind::Large(hash, at) => {
                let fields = hash.iter().filter(move |(_, field)| field.lives(at));
                Box::new(fields.map(|(name, field)| (name, field.value)))
            }
        }
    }

    /// Finds fields and their values by their rank.
    pub(crate) fn by_rank(self) -> impl Fn(usize) -> Option<(&'a [u8], &'a [u8])> {
        let large = if let Kind::Large(hash, at) = self.0 { Some(hash.by_rank(at)) } else { None };
        move |rank| match &large {
            Some(find) => find(rank).map(|(name, field)| (name, field.value)),
            None => self.iter().nth(rank),
        }
    }

    /// Visits fields from a cursor on, and returns the next cursor. A small hash is visited in one step.
    pub(crate) fn scan(self, step: ScanStep, mut visit: impl FnMut(&'a [u8], &'a [u8])) -> u64 {
        match self.0 {
            Kind::Leaf(leaf) => leaf.scan(step, |name, packed| visit(name, Field::unpack(packed).value)),
            Kind::Large(hash, at) if !hash.is_ordered() => hash.scan(step, |name, field| {
                if field.lives(at) {
                    visit(name, field.value);
                }
            }),
            Kind::Small(_) | Kind::Large(..) => {
                self.iter().for_each(|(field, value)| visit(field, value));
                0
            }
        }
    }
}

/// How long a field lives that gets a value.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Life {
    /// Without a limit.
    Endless,
    /// Up to this deadline, in milliseconds since the epoch.
    Until(u64),
    /// As long as before.
    Same,
}

/// The form of a hash.
#[inline]
pub(crate) fn form(data: &Data) -> Encoding {
    match data {
        Data::Flat(_) => Encoding::SmallHash,
        Data::Large(Large::Hash(hash)) if hash.is_ordered() => Encoding::SmallExpiringHash,
        Data::Large(_) => Encoding::Hash,
    }
}

/// Whether `len` fields with these names and values fit a `listpackex`.
fn fits_expiring<'a>(len: usize, mut texts: impl Iterator<Item = &'a [u8]>, rules: &Rules) -> bool {
    rules.follows_8_6()
        && len <= rules.limits.hash_entries
        && texts.all(|text| text.len() <= rules.limits.hash_value)
}

/// Converts a small hash to one whose fields may have TTLs.
pub(crate) fn make_expiring(data: &mut Data, rules: &Rules) -> Encoding {
    if let Data::Flat(run) = data {
        let mut hash = LargeHash::ordered(rules.seed);
        for (name, value) in Fields(Kind::Small(run)).iter() {
            hash.append(name, Field { value, deadline_ms: None });
        }
        *data = Data::Large(Large::Hash(hash));
    }
    form(data)
}

/// Sets fields to the values that follow them in `pairs`. Returns the number of new fields. As in Redis, a large hash stays large when it
/// shrinks.
pub(crate) fn set(data: &mut Data, pairs: &[&[u8]], (life, at): (Life, Moment<'_>), rules: &Rules) -> usize {
    let (mut added, mut rest) = (0, pairs.as_chunks::<2>().0.iter());
    if let Data::Flat(run) = data
        && !matches!(life, Life::Until(_))
        && (rest.len() <= rules.limits.hash_entries || !rules.follows_8_6())
        && pairs.iter().all(|text| text.len() <= rules.limits.hash_value)
    {
        let len = run.count() / 2;
        while len + added <= rules.limits.hash_entries {
            let Some(pair) = rest.next() else { return added };
            match flat::find_pair(run, pair[0]) {
                Some((place, _)) => flat::splice(run.growing_by(0), place.start, place.end, pair),
                None => {
                    pair.iter().for_each(|text| flat::push(run.growing_by(1), text));
                    added += 1;
                }
            }
        }
    }
    if matches!(life, Life::Until(_)) && rules.follows_8_6() {
        make_expiring(data, rules);
    }
    let hash = large(data, rules);
    if hash.is_ordered() && !fits_expiring(rest.len(), pairs.iter().copied(), rules) {
        hash.forget_order();
    }
    for pair in rest {
        let field = |deadline_ms| Field { value: pair[1], deadline_ms };
        let was_there = match life {
            Life::Until(deadline) => hash.put(pair[0], field(Some(deadline)), at),
            Life::Endless => hash.put(pair[0], field(None), at),
            Life::Same => hash.put_value(pair[0], pair[1], at),
        };
        added += usize::from(!was_there);
    }
    if hash.len() > rules.limits.hash_entries {
        hash.forget_order();
    }
    added
}

/// The value of a field, to be changed in place.
pub(crate) fn value_mut<'a>(data: &'a mut Data, name: &[u8], at: Moment<'_>) -> Option<&'a mut [u8]> {
    match data {
        Data::Large(Large::Hash(hash)) => hash.value_mut(name, at),
        data => {
            let run = data.flat_value().growing_by(0);
            let value = flat::find_pair(run, name).map(|(pair, value)| pair.end - value.len()..pair.end)?;
            Some(&mut run[value])
        }
    }
}

/// The hash in its large form.
fn large<'a>(data: &'a mut Data, rules: &Rules) -> &'a mut LargeHash {
    if let Data::Flat(run) = data {
        *data = of_texts(Fields(Kind::Small(run)).len(), flat::texts(run), rules);
    }
    match data {
        Data::Large(Large::Hash(hash)) => hash,
        _ => unreachable!("the caller has checked the type"),
    }
}

/// A large hash of about `len` fields. The texts are a field and its value in turn.
fn of_texts(len: usize, mut texts: impl Iterator<Item = impl AsRef<[u8]>>, rules: &Rules) -> Data {
    let fields = std::iter::from_fn(|| Some((texts.next()?, texts.next()?, None)));
    Data::Large(Large::Hash(LargeHash::of(rules.seed, len, fields)))
}

/// Gives existing fields another deadline, or none.
pub(crate) fn set_deadline(data: &mut Data, fields: &[&[u8]], deadline_ms: Option<u64>, rules: &Rules) {
    let hash = large(data, rules);
    for name in fields {
        if let Some(field) = hash.get(name) {
            crate::scratch::require(3 * field.value.len());
            let value = field.value.to_vec();
            hash.put(name, Field { value: &value, deadline_ms }, Moment::default());
        }
    }
}

/// Removes fields whose deadline has passed, at most `limit` of them. Returns their names.
pub(crate) fn remove_due(data: &mut Data, now_ms: u64, limit: usize) -> Vec<Vec<u8>> {
    match data {
        Data::Large(Large::Hash(hash)) => hash.remove_due(now_ms, limit),
        _ => Vec::new(),
    }
}

/// Removes fields. Returns how many there were.
pub(crate) fn remove(data: &mut Data, fields: &[&[u8]], at: Moment<'_>) -> usize {
    match data {
        Data::Large(Large::Hash(hash)) => {
            // A field whose deadline has passed stays for its own removal, so nothing has changed when the result is 0.
            let has_passed = |hash: &LargeHash, name| {
                hash.expiring() > 0 && hash.get(name).is_some_and(|field| !field.lives(at))
            };
            fields.iter().filter(|name| !has_passed(hash, name) && hash.remove(name, at)).count()
        }
        data => fields.iter().filter(|name| data.flat_value().remove_pair(name)).count(),
    }
}

/// Builds a hash from its fields with their deadlines. In a small one, fields that expire together keep their order. Fails if there is no
/// field, or if two are equal.
pub(crate) fn build_expiring<T: AsRef<[u8]>>(
    mut fields: Vec<(T, T, Option<u64>)>,
    rules: &Rules,
) -> Option<(Encoding, Data)> {
    let len = fields.len();
    if len == 0 || !rules.follows_8_6() && fields.iter().all(|(.., deadline)| deadline.is_none()) {
        return build(len, fields.into_iter().flat_map(|(name, value, _)| [name, value]), rules);
    }
    let texts = fields.iter().flat_map(|(name, value, _)| [name.as_ref(), value.as_ref()]);
    if fits_expiring(len, texts, rules) {
        fields.sort_by_key(|(.., deadline)| deadline.unwrap_or(u64::MAX));
        let mut hash = LargeHash::ordered(rules.seed);
        let are_distinct = fields.into_iter().all(|(name, value, deadline_ms)| {
            hash.append(name.as_ref(), Field { value: value.as_ref(), deadline_ms })
        });
        return are_distinct.then_some((Encoding::SmallExpiringHash, Data::Large(Large::Hash(hash))));
    }
    let hash = LargeHash::of(rules.seed, len, fields.into_iter());
    (hash.len() == len).then_some((Encoding::Hash, Data::Large(Large::Hash(hash))))
}

/// Builds a hash of the smallest form from fields and values in turn. Fails unless there are `len` different fields, and at least one.
pub(crate) fn build(
    len: usize,
    texts: impl Iterator<Item = impl AsRef<[u8]>>,
    rules: &Rules,
) -> Option<(Encoding, Data)> {
    let mut data = Data::default();
    if len > rules.limits.hash_entries {
        data = of_texts(len, texts, rules);
    } else {
        let texts: Vec<_> = texts.collect();
        let pairs: Vec<&[u8]> = texts.iter().map(AsRef::as_ref).collect();
        set(&mut data, &pairs, (Life::Endless, Moment::default()), rules);
    }
    (len > 0 && Fields::of(data.content()).len() == len).then_some((form(&data), data))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::value::EncodingLimits;
    use proptest::{collection::vec, prelude::*};

    type Model = Vec<(Vec<u8>, Vec<u8>)>;

    fn content(data: &Data) -> Model {
        Fields::of(data.content()).iter().map(|(field, value)| (field.to_vec(), value.to_vec())).collect()
    }

    proptest! {
        #[test]
        fn a_hash_equals_a_list_of_pairs(
            steps in vec((vec((0..20u8, 0..200usize), 1..4), any::<bool>()), 1..40),
            hash_entries in prop_oneof![Just(512usize), 0..10usize],
        ) {
            let rules = Rules { level: 1, seed: [3; 16], limits: EncodingLimits { hash_entries, ..EncodingLimits::default() } };
            let (mut data, mut form, mut model) = (Data::default(), Encoding::SmallHash, Model::new());
            for (pairs, removes) in steps {
                let texts: Vec<(Vec<u8>, Vec<u8>)> = pairs.iter().map(|(field, len)| (vec![*field], vec![*field; *len])).collect();
                if removes {
                    let fields: Vec<&[u8]> = texts.iter().map(|(field, _)| field.as_slice()).collect();
                    let before = model.len();
                    model.retain(|(field, _)| !fields.contains(&field.as_slice()));
                    prop_assert_eq!(remove(&mut data, &fields, Moment::default()), before - model.len());
                } else {
                    let flat: Vec<&[u8]> = texts.iter().flat_map(|(field, value)| [field.as_slice(), value.as_slice()]).collect();
                    let before = model.len();
                    for (field, value) in &texts {
                        match model.iter_mut().find(|(name, _)| name == field) {
                            Some((_, old)) => old.clone_from(value),
                            None => model.push((field.clone(), value.clone())),
                        }
                    }
                    let added = set(&mut data, &flat, (Life::Endless, Moment::default()), &rules);
                    prop_assert_eq!(added, model.len() - before);
                    if model.len() > hash_entries || flat.iter().any(|text| text.len() > rules.limits.hash_value) {
                        form = Encoding::Hash;
                    }
                }
                let (mut found, mut expected) = (content(&data), model.clone());
                if form == Encoding::Hash {
                    found.sort();
                    expected.sort();
                }
                prop_assert_eq!(found, expected);
                prop_assert_eq!(form == Encoding::Hash, matches!(data, Data::Large(_)));
                let fields = Fields::of(data.content());
                prop_assert_eq!(fields.len(), model.len());
                prop_assert!(model.iter().all(|(field, value)| fields.get(field) == Some(value)));
            }
        }
    }
}
