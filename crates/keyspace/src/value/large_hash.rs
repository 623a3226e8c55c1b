//! Large hashes. Each field may have a deadline, so the first deadline does not change the other fields.
//!
//! The value of a field stands behind its deadline: `[bytes of the deadline: 0 for none, else as many as needed][deadline, little-endian][value]`.
//! An index has the fields by deadline. A field whose deadline has passed stays until it is overwritten or
//! [removed](LargeHash::remove_due); readers skip it.
//!
//! A `listpackex` hash also has a [`FieldOrder`]. Any other one iterates in the order of its map.

use super::{
    ScanStep,
    field_order::FieldOrder,
    map::{Builder, Element, LeafMap, Map},
    tree::{At, Edit, Tree},
};
use kvorum_value::defragment_fields;
use std::borrow::Cow;
use std::cell::Cell;

/// Finding the rank of a field takes as long as passing this many fields.
const LOOKUP_COST: usize = 32;

/// The time at which somebody looks at fields with deadlines.
#[derive(Clone, Copy, Default, Debug)]
pub(crate) struct Moment<'a> {
    now_ms: u64,
    /// The log's clock, and where a reader notes the time that this clock has to reach for the reply; see
    /// [`Reader::waits_for`](crate::Reader::waits_for).
    log: Option<(u64, &'a Cell<Option<u64>>)>,
}

impl<'a> Moment<'a> {
    /// The time of an entry, milliseconds since the epoch.
    pub(crate) fn of_entry(now_ms: u64) -> Moment<'a> {
        Moment { now_ms, log: None }
    }

    /// The time of a reader whose clock is ahead of the log's.
    pub(crate) fn of_reader(now_ms: u64, log_clock_ms: u64, waits_for: &'a Cell<Option<u64>>) -> Moment<'a> {
        Moment { now_ms, log: Some((log_clock_ms, waits_for)) }
    }

    /// Whether a deadline has passed. Notes it when the log's clock has not reached it yet.
    fn is_after(self, deadline_ms: u64) -> bool {
        let has_passed = deadline_ms <= self.now_ms;
        if let Some((_, waits_for)) = self.log.filter(|(clock_ms, _)| has_passed && deadline_ms > *clock_ms) {
            waits_for.set(waits_for.get().max(Some(deadline_ms)));
        }
        has_passed
    }
}

#[derive(Clone, Debug)]
pub(crate) struct LargeHash {
    fields: Map,
    /// `None` while no field has a deadline.
    index: Option<Box<Index>>,
    order: Option<Box<FieldOrder>>,
}

#[derive(Clone, Default, Debug)]
struct Index {
    /// The fields that have a deadline, under it.
    due: Tree<8>,
    /// Bytes of their names.
    bytes: usize,
}

/// The value of a field and its deadline, in milliseconds since the epoch.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Field<'a> {
    pub(crate) value: &'a [u8],
    pub(crate) deadline_ms: Option<u64>,
}

impl<'a> Field<'a> {
    /// Whether the field is there at this time.
    pub(crate) fn lives(&self, at: Moment<'_>) -> bool {
        self.deadline_ms.is_none_or(|deadline| !at.is_after(deadline))
    }

    #[inline]
    fn pack(self, to: &mut Element) {
        let deadline = self.deadline_ms.unwrap_or(0);
        let len = (u64::BITS - deadline.leading_zeros()).div_ceil(8) as usize;
        to.push(len as u8);
        deadline.to_le_bytes()[..len].iter().for_each(|byte| to.push(*byte));
        to.extend_from_slice(self.value);
    }

    #[inline]
    pub(super) fn unpack(packed: &'a [u8]) -> Field<'a> {
        let (len, rest) = packed.split_first().unwrap_or((&0, &[]));
        let (deadline, value) = rest.split_at_checked(usize::from(*len).min(8)).unwrap_or((&[], rest));
        let number = || deadline.iter().rev().fold(0, |number, byte| number << 8 | u64::from(*byte));
        Field { value, deadline_ms: (*len > 0).then(number) }
    }
}

/// Whether a field that is stored like this is there at this time, and its deadline.
fn state_of(packed: Option<&[u8]>, at: Moment<'_>) -> (bool, Option<u64>) {
    packed.map(Field::unpack).map_or((false, None), |field| (field.lives(at), field.deadline_ms))
}

impl LargeHash {
    pub(crate) fn new(seed: [u8; 16]) -> LargeHash {
        LargeHash { fields: Map::new(seed), index: None, order: None }
    }

    /// A hash of about `len` fields: names, values and deadlines. Of those with equal names, the first one counts.
    pub(crate) fn of<T: AsRef<[u8]>>(
        seed: [u8; 16],
        len: usize,
        fields: impl Iterator<Item = (T, T, Option<u64>)>,
    ) -> LargeHash {
        let (mut builder, mut has_deadlines) = (Builder::new(seed, len), false);
        for (name, value, deadline_ms) in fields {
            has_deadlines |= deadline_ms.is_some();
            builder.push(name.as_ref(), |to| Field { value: value.as_ref(), deadline_ms }.pack(to));
        }
        let (fields, mut due) = (builder.finish(), Vec::new());
        if has_deadlines {
            due.extend(
                fields.iter().filter_map(|(name, packed)| Some((Field::unpack(packed).deadline_ms?, name))),
            );
            due.sort_unstable();
        }
        let bytes = due.iter().map(|(_, name)| name.len()).sum();
        let index = (!due.is_empty()).then(|| Box::new(Index { due: due.into_iter().collect(), bytes }));
        LargeHash { fields, index, order: None }
    }

    /// An empty `listpackex` hash.
    pub(super) fn ordered(seed: [u8; 16]) -> LargeHash {
        LargeHash { order: Some(Box::default()), ..LargeHash::new(seed) }
    }

    pub(super) fn is_ordered(&self) -> bool {
        self.order.is_some()
    }

    /// Converts a `listpackex` hash to a `hashtable`.
    pub(super) fn forget_order(&mut self) {
        self.order = None;
    }

    /// Whether the hash has neither TTLs nor an order.
    #[inline]
    pub(super) fn is_plain(&self) -> bool {
        self.index.is_none() && self.order.is_none()
    }

    /// Frees spare capacity.
    #[inline]
    pub(super) fn fit(&mut self) {
        if let Some(order) = &mut self.order {
            order.fit();
        }
    }

    /// Takes the fields out, if they can be stored as one leaf.
    #[inline]
    pub(super) fn take_leaf(&mut self) -> Option<LeafMap> {
        if self.is_plain() { LeafMap::take(&mut self.fields) } else { None }
    }

    pub(super) fn of_leaf(leaf: LeafMap, seed: [u8; 16]) -> LargeHash {
        LargeHash { fields: leaf.into_map(seed), index: None, order: None }
    }

    fn due(&self) -> &Tree<8> {
        static NONE: Tree<8> = Tree::EMPTY;
        self.index.as_ref().map_or(&NONE, |index| &index.due)
    }

    pub(super) fn allocated(&self) -> usize {
        const INDEX_BYTES: usize = 48;
        const DEADLINE_BYTES: usize = 4;
        let len = self.expiring();
        let of_index =
            |index: &Index| INDEX_BYTES + Tree::<8>::allocated(len, index.bytes + len * DEADLINE_BYTES);
        self.fields.allocated()
            + self.index.as_deref().map_or(0, of_index)
            + self.order.as_deref().map_or(0, FieldOrder::allocated)
    }

    pub(crate) fn names(&self) -> &Map {
        &self.fields
    }

    /// Number of fields, with those whose deadline has passed.
    pub(crate) fn len(&self) -> usize {
        self.fields.len()
    }

    /// Number of fields whose deadline has passed.
    pub(crate) fn passed(&self, at: Moment<'_>) -> usize {
        let passed = self.due().rank(at.now_ms.saturating_add(1), &[]);
        let latest = passed.checked_sub(1).and_then(|last| self.due().get(At::Index(last)));
        latest.inspect(|(deadline, _)| _ = at.is_after(*deadline));
        passed
    }

    /// Whether the deadlines of all fields have passed.
    pub(crate) fn is_gone(&self, at: Moment<'_>) -> bool {
        self.due().len() == self.len()
            && self.passed(Moment { log: None, ..at }) == self.len()
            && self.passed(at) > 0
    }

    /// Number of fields that have a deadline.
    pub(crate) fn expiring(&self) -> usize {
        self.due().len()
    }

    /// Bytes of all names and values, with the deadlines.
    pub(crate) fn bytes(&self) -> usize {
        self.fields.bytes()
    }

    /// The earliest deadline of a field.
    pub(crate) fn next_deadline(&self) -> Option<u64> {
        self.due().get(At::Index(0)).map(|(deadline, _)| deadline)
    }

    pub(crate) fn get(&self, name: &[u8]) -> Option<Field<'_>> {
        self.fields.get(name).map(Field::unpack)
    }

    /// The value of a field that is there at this time, to be changed in place.
    pub(crate) fn value_mut(&mut self, name: &[u8], at: Moment<'_>) -> Option<&mut [u8]> {
        let packed = self.fields.get_mut(name)?;
        let field = Field::unpack(packed);
        let start = field.lives(at).then_some(packed.len() - field.value.len())?;
        Some(&mut packed[start..])
    }

    /// All fields.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (&[u8], Field<'_>)> {
        self.packed().map(|(name, packed)| (name, Field::unpack(packed)))
    }

    /// All fields as they are stored.
    fn packed(&self) -> impl Iterator<Item = (&[u8], &[u8])> {
        let mut ordered = self.order.as_deref().map(FieldOrder::iter);
        let mut unordered = self.fields.iter();
        std::iter::from_fn(move || match &mut ordered {
            Some(names) => names.next().and_then(|name| Some((name, self.fields.get(name)?))),
            None => unordered.next(),
        })
    }

    /// Finds fields by their rank among those whose deadline has not passed.
    pub(crate) fn by_rank<'a>(
        &'a self,
        at: Moment<'_>,
    ) -> impl Fn(usize) -> Option<(&'a [u8], Field<'a>)> + use<'a> {
        // For each field whose deadline has passed: the number of other fields before it.
        let passed = self.passed(at);
        let mut gaps: Vec<usize> = Vec::with_capacity(passed);
        if passed * LOOKUP_COST > self.len() {
            let ranked = self.fields.iter().enumerate();
            gaps.extend(
                ranked.filter(|(_, (_, packed))| !Field::unpack(packed).lives(at)).map(|(rank, _)| rank),
            );
        } else {
            gaps.extend(self.due().iter(0).take(passed).map(|(_, name)| self.fields.rank(name)));
            gaps.sort_unstable();
        }
        gaps.iter_mut().enumerate().for_each(|(earlier, rank)| *rank -= earlier);
        move |rank| {
            if let Some(order) = &self.order {
                // Expired fields are the first ones.
                let name = order.iter().nth(gaps.len() + rank)?;
                return Some((name, self.get(name)?));
            }
            let (name, packed) = self.fields.at(rank + gaps.partition_point(|before| *before <= rank))?;
            Some((name, Field::unpack(packed)))
        }
    }

    /// Like [`Map::scan`].
    pub(crate) fn scan<'a>(&'a self, step: ScanStep, mut visit: impl FnMut(&'a [u8], Field<'a>)) -> u64 {
        self.fields.scan(step, |name, packed| visit(name, Field::unpack(packed)))
    }

    /// Sets a field. Returns whether it was there at this time.
    pub(crate) fn put(&mut self, name: &[u8], field: Field<'_>, at: Moment<'_>) -> bool {
        let (was_there, deadline_ms) =
            self.fields.replace(name, |to| field.pack(to), |old| state_of(old, at));
        if deadline_ms != field.deadline_ms {
            self.forget_deadline(name, deadline_ms);
            self.record_deadline(name, field);
        }
        if let Some(order) = &mut self.order
            && (!was_there || deadline_ms.is_some() || field.deadline_ms.is_some())
        {
            let rank = field
                .deadline_ms
                .zip(self.index.as_ref())
                .map(|(deadline, index)| index.due.rank(deadline, &[]));
            order.remove(name);
            order.insert(name, rank);
        }
        was_there
    }

    /// Like [`put`](Self::put), but an existing field keeps its TTL and its position.
    pub(super) fn put_value(&mut self, name: &[u8], value: &[u8], at: Moment<'_>) -> bool {
        let old = self.index.as_ref().and_then(|_| self.get(name)).filter(|field| field.lives(at));
        match old.map(|field| field.deadline_ms) {
            Some(deadline_ms) => {
                self.fields.replace(name, |to| Field { value, deadline_ms }.pack(to), |_| true)
            }
            None => self.put(name, Field { value, deadline_ms: None }, at),
        }
    }

    /// Removes a field. Returns whether it was there at this time.
    pub(crate) fn remove(&mut self, name: &[u8], at: Moment<'_>) -> bool {
        let (was_there, deadline_ms) = self.fields.take(name, |old| state_of(old, at));
        self.forget_deadline(name, deadline_ms);
        if let Some(order) = self.order.as_mut().filter(|_| was_there || deadline_ms.is_some()) {
            order.remove(name);
        }
        was_there
    }

    /// Converts all deadlines, one field at a time, so that no copy of the hash is needed.
    pub(super) fn convert_deadlines(&mut self, convert: &dyn Fn(u64) -> u64) {
        for rank in 0..self.len() {
            let Some((name, packed)) = self.fields.at(rank) else { break };
            let Field { value, deadline_ms: Some(deadline_ms) } = Field::unpack(packed) else { continue };
            crate::scratch::require(3 * value.len());
            let name = name.to_vec();
            let value = value.to_vec();
            self.put(
                &name,
                Field { value: &value, deadline_ms: Some(convert(deadline_ms)) },
                Moment::default(),
            );
        }
    }

    fn record_deadline(&mut self, name: &[u8], field: Field<'_>) {
        if let Some(deadline) = field.deadline_ms {
            let index = self.index.get_or_insert_default();
            index.bytes += name.len();
            index.due.edit(At::Key(deadline, name), Edit::Insert(name), |_| ());
        }
    }

    fn forget_deadline(&mut self, name: &[u8], deadline_ms: Option<u64>) {
        if let Some(deadline) = deadline_ms
            && let Some(index) = &mut self.index
        {
            index.bytes -=
                index.due.edit(At::Key(deadline, name), Edit::Remove, |old| old.map_or(0, <[u8]>::len));
            self.index.take_if(|index| index.due.len() == 0);
        }
    }

    /// Removes fields whose deadline has passed, the earliest first, at most `limit` of them. Returns their names.
    pub(crate) fn remove_due(&mut self, now_ms: u64, limit: usize) -> Vec<Vec<u8>> {
        let due = self.due().iter(0).take(self.passed(Moment::of_entry(now_ms)).min(limit));
        let names: Vec<Vec<u8>> = due.map(|(_, name)| name.to_vec()).collect();
        names.iter().for_each(|name| _ = self.remove(name, Moment::default()));
        names
    }

    /// Calls `visit` with each name, and with its value and deadline as they are stored.
    pub(crate) fn visit(&self, visit: &mut dyn FnMut(&[u8])) {
        self.packed().for_each(|(name, packed)| {
            visit(name);
            visit(packed);
        });
    }

    /// Appends what [`visit`](Self::visit) has shown. Returns false when it does not belong there.
    /// A long value is freed after its first copy, so that it never exists three times.
    pub(crate) fn push(&mut self, name: &[u8], packed: Cow<'_, [u8]>) -> bool {
        let field = Field::unpack(&packed);
        let deadline = Field { value: &[], deadline_ms: field.deadline_ms };
        let mut head = Element::new();
        deadline.pack(&mut head);
        if packed.strip_prefix(&head[..]).is_none_or(|value| value.len() != field.value.len()) {
            return false;
        }
        if self.is_ordered() {
            return self.append(name, field);
        }
        let is_last = self.fields.rank(name) == self.fields.len();
        if is_last {
            self.fields.replace(name, move |to| to.extend_from_slice(&packed), |_| ());
            self.record_deadline(name, deadline);
        }
        is_last
    }

    /// Adds the last field of a `listpackex` hash. Returns false if it exists, or expires before another one.
    pub(super) fn append(&mut self, name: &[u8], field: Field<'_>) -> bool {
        let is_last = |deadline: u64| self.due().rank(deadline.saturating_add(1), &[]) == self.len();
        let fits = field.deadline_ms.is_none_or(is_last) && self.get(name).is_none();
        let Some(order) = self.order.as_mut().filter(|_| fits) else { return false };
        order.insert(name, None);
        self.fields.replace(name, |to| field.pack(to), |_| ());
        self.record_deadline(name, field);
        true
    }
}

defragment_fields!(LargeHash: fields, index, order);
defragment_fields!(Index: due);

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::{collection::vec, prelude::*};
    use std::collections::BTreeMap;

    #[test]
    fn an_ordered_hash_rejects_repeated_and_misplaced_fields() {
        let mut hash = LargeHash::ordered([1; 16]);
        let fields =
            [(b"a", Some(5)), (b"b", Some(4)), (b"b", Some(5)), (b"a", None), (b"c", None), (b"d", Some(9))];
        let added = fields.map(|(name, deadline_ms)| hash.append(name, Field { value: b"", deadline_ms }));
        assert_eq!(added, [true, false, true, false, true, false]);
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(kvorum_testkit::by_stage(64, 256)))]

        #[test]
        fn fields_expire_in_their_order(
            steps in vec((0..30u8, prop::option::of(1..60u64), 0..6u8), 1..300),
            is_ordered: bool,
        ) {
            let empty = if is_ordered { LargeHash::ordered } else { LargeHash::new };
            let (mut hash, mut model) = (empty([1; 16]), BTreeMap::new());
            let mut now_ms = 0;
            for (name, deadline_ms, step) in steps {
                match step {
                    0 => {
                        prop_assert_eq!(hash.remove(&[name], Moment::default()), model.remove(&vec![name]).is_some());
                    }
                    1 => {
                        now_ms += 1;
                        let removed = hash.remove_due(now_ms, usize::from(name));
                        for name in removed {
                            let due = model.remove(&name).flatten();
                            prop_assert!(due.is_some_and(|due| due <= now_ms));
                        }
                    }
                    _ => {
                        hash.put(&[name], Field { value: &[name; 3], deadline_ms }, Moment::default());
                        model.insert(vec![name], deadline_ms);
                    }
                }
                prop_assert_eq!(hash.len(), model.len());
                prop_assert_eq!(hash.iter().count(), model.len());
                let at = Moment::of_entry(now_ms);
                prop_assert!((0..).map_while(hash.by_rank(at)).eq(hash.iter().filter(|(_, field)| field.lives(at))));
                prop_assert_eq!(hash.next_deadline(), model.values().copied().flatten().min());
                prop_assert_eq!(hash.passed(Moment::of_entry(now_ms)), model.values().flatten().filter(|due| **due <= now_ms).count());
                prop_assert!(model.iter().all(|(name, due)| hash.get(name).is_some_and(|field| field.deadline_ms == *due)));
            }
            let mut copy = empty([1; 16]);
            let mut texts = Vec::new();
            hash.visit(&mut |text| texts.push(text.to_vec()));
            prop_assert!(texts.chunks(2).all(|pair| copy.push(&pair[0], Cow::from(&pair[1]))));
            prop_assert!(copy.iter().eq(hash.iter()));
            prop_assert_eq!(copy.next_deadline(), hash.next_deadline());
        }
    }
}
