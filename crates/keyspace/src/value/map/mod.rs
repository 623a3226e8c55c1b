//! Names with values, in the order of the names' hashes: large hashes and sets, and the scores of large sorted sets.
//!
//! The hash is SipHash-1-3 under the cluster's secret seed, cut to 32 bits. So the order is the same on every replica, and a scan can go on
//! on another one. An element is `[length of the name: 1, or 255 and 4][name][value]`.

mod bulk;
mod leaf;

use super::tree::{At, Edit, Prefetch, Tree};
pub(super) use bulk::{Builder, in_order};
use kvorum_value::defragment_fields;
pub(crate) use leaf::LeafMap;
use siphasher::sip::SipHasher13;

#[derive(Clone, Debug)]
pub(crate) struct Map {
    tree: Tree<4>,
    seed: [u8; 16],
    /// Bytes of all names and values.
    bytes: usize,
}

/// The length of a longer name follows in four bytes.
const LONG: u8 = 255;

/// The bytes of an element while it is put together.
pub(super) type Element = Vec<u8>;

/// The beginning of an element, by which it is found.
#[inline(always)]
fn head(name: &[u8]) -> Element {
    // With room for a short value. The allocator is faster here than a buffer on the stack that may overflow.
    let mut head = Element::with_capacity(name.len() + 64);
    put_head(name, &mut head);
    head
}

#[inline(always)]
fn put_head(name: &[u8], to: &mut Element) {
    match u8::try_from(name.len()) {
        Ok(len) if len != LONG => to.push(len),
        _ => to.extend([LONG].into_iter().chain((name.len() as u32).to_le_bytes())),
    }
    to.extend_from_slice(name);
}

/// The name and the value in an element.
fn parts(element: &[u8]) -> (&[u8], &[u8]) {
    match *element {
        [LONG, a, b, c, d, ref rest @ ..] => rest.split_at(u32::from_le_bytes([a, b, c, d]) as usize),
        [len, ref rest @ ..] => rest.split_at(usize::from(len)),
        [] => (&[], &[]),
    }
}

/// Bytes of the name and the value in an element.
fn content_bytes(element: &[u8]) -> usize {
    let (name, value) = parts(element);
    name.len() + value.len()
}

pub(super) fn hash(seed: &[u8; 16], name: &[u8]) -> u32 {
    (SipHasher13::new_with_key(seed).hash(name) >> 32) as u32
}

/// One call of a scan.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ScanStep {
    /// The lowest hash.
    pub(crate) from: u64,
    /// About how many names are wanted.
    pub(crate) count: usize,
    /// Number of the last bits of a hash that do not count when hashes are compared.
    pub(crate) ignored_bits: u32,
}

impl Map {
    pub(crate) fn new(seed: [u8; 16]) -> Map {
        Map { tree: Tree::default(), seed, bytes: 0 }
    }

    /// A map of about `len` names without values.
    pub(super) fn of(seed: [u8; 16], len: usize, names: impl Iterator<Item = impl AsRef<[u8]>>) -> Map {
        let mut builder = Builder::new(seed, len);
        names.for_each(|name| builder.push(name.as_ref(), |_| ()));
        builder.finish()
    }

    fn hash(&self, name: &[u8]) -> u64 {
        hash(&self.seed, name).into()
    }

    /// Begins to prefetch the memory that a look-up of this name will read.
    pub(crate) fn fetch<'a>(&'a self, name: &[u8], all: &mut Prefetch<'a, 4>) {
        all.add(&self.tree, self.hash(name));
    }

    /// Number of names.
    pub(crate) fn len(&self) -> usize {
        self.tree.len()
    }

    /// Bytes of all names and values.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn allocated(&self) -> usize {
        Tree::<4>::allocated(self.len(), self.bytes + self.len())
    }

    pub(crate) fn get(&self, name: &[u8]) -> Option<&[u8]> {
        // Nearly always the first element with the hash is the only one.
        let hash = self.hash(name);
        match self.tree.get(At::Key(hash, &[])).map(|(key, element)| (key, parts(element))) {
            Some((key, _)) if key != hash => None,
            Some((_, (found, value))) if found == name => Some(value),
            _ => self.get_among_equal(hash, name),
        }
    }

    #[cold]
    fn get_among_equal(&self, hash: u64, name: &[u8]) -> Option<&[u8]> {
        let head = head(name);
        self.tree.get(At::Key(hash, &head))?.1.strip_prefix(&head[..])
    }

    /// The value of a name, to be changed in place.
    pub(super) fn get_mut(&mut self, name: &[u8]) -> Option<&mut [u8]> {
        let (hash, head) = (self.hash(name), head(name));
        let (found, value) = self.tree.get_mut(At::Key(hash, &head))?.split_at_mut_checked(head.len())?;
        (*found == *head).then_some(value)
    }

    /// Sets the value of a name. Returns whether the name is new.
    pub(crate) fn put(&mut self, name: &[u8], value: &[u8]) -> bool {
        self.replace(name, |element| element.extend_from_slice(value), |old| old.is_none())
    }

    /// Sets the value of a name, which `value` appends. `see` gets the value that it had.
    pub(super) fn replace<T>(
        &mut self,
        name: &[u8],
        value: impl FnOnce(&mut Element),
        see: impl FnOnce(Option<&[u8]>) -> T,
    ) -> T {
        let mut element = head(name);
        let head = element.len();
        value(&mut element);
        self.bytes += name.len() + element.len() - head;
        self.edit(name, &element[..head], Edit::Put(&element), see)
    }

    /// Removes a name. Returns whether it was there.
    pub(crate) fn remove(&mut self, name: &[u8]) -> bool {
        self.take(name, |old| old.is_some())
    }

    /// Removes a name. `see` gets the value that it had.
    pub(super) fn take<T>(&mut self, name: &[u8], see: impl FnOnce(Option<&[u8]>) -> T) -> T {
        self.edit(name, &head(name), Edit::Remove, see)
    }

    /// Removes these names in the order of the map, so that each leaf is read from memory once.
    pub(super) fn remove_all(&mut self, names: &[&[u8]]) {
        for index in in_order(&self.seed, names, |name| name) {
            self.remove(names[index]);
        }
    }

    /// Removes the names with these ranks, which exist and ascend.
    pub(super) fn remove_ranks(&mut self, ranks: &[usize]) {
        self.tree.remove_ranks(ranks, |element| self.bytes -= content_bytes(element));
    }

    /// Builds the map again, from the names and values for which `keep` is true.
    pub(super) fn retain(&mut self, keep: impl Fn(&[u8], &[u8]) -> bool) {
        self.tree.retain(|element| {
            let (name, value) = parts(element);
            let stays = keep(name, value);
            self.bytes -= if stays { 0 } else { content_bytes(element) };
            stays
        });
    }

    /// Number of names before this one.
    pub(super) fn rank(&self, name: &[u8]) -> usize {
        self.tree.rank(self.hash(name), &head(name))
    }

    #[inline(always)]
    fn edit<T>(
        &mut self,
        name: &[u8],
        head: &[u8],
        edit: Edit<'_>,
        see: impl FnOnce(Option<&[u8]>) -> T,
    ) -> T {
        let (hash, bytes) = (self.hash(name), &mut self.bytes);
        self.tree.edit(At::Key(hash, head), edit, |old| {
            let old = old.map(|old| &old[head.len()..]);
            *bytes -= old.map_or(0, |old| name.len() + old.len());
            see(old)
        })
    }

    /// The name with this rank, and its value.
    pub(crate) fn at(&self, rank: usize) -> Option<(&[u8], &[u8])> {
        self.tree.get(At::Index(rank)).map(|(_, element)| parts(element))
    }

    /// All names and their values.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (&[u8], &[u8])> {
        self.tree.iter(0).map(|(_, element)| parts(element))
    }

    /// Appends a name that belongs behind all others. Returns false, and changes nothing, when it does not.
    pub(crate) fn push(&mut self, name: &[u8], value: &[u8]) -> bool {
        self.rank(name) == self.len() && self.put(name, value)
    }

    /// Visits the names of a step, and returns the hash at which the next one begins; 0 begins and ends a scan. Names with the same hash are
    /// visited together. So a scan finds each name that is there all the time, whatever is added or removed meanwhile.
    pub(crate) fn scan<'a>(&'a self, step: ScanStep, visit: impl FnMut(&'a [u8], &'a [u8])) -> u64 {
        let from = self.tree.rank(step.from.min(u64::from(u32::MAX) + 1), &[]);
        scan(self.tree.iter(from), step, visit)
    }
}

defragment_fields!(Map: tree);

/// Runs a step of a scan on the elements from its cursor on.
fn scan<'a>(
    elements: impl Iterator<Item = (u64, &'a [u8])>,
    step: ScanStep,
    mut visit: impl FnMut(&'a [u8], &'a [u8]),
) -> u64 {
    let mut last = 0;
    for (seen, (key, element)) in elements.enumerate() {
        if seen >= step.count && key >> step.ignored_bits != last >> step.ignored_bits {
            return key;
        }
        last = key;
        let (name, value) = parts(element);
        visit(name, value);
    }
    0
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::{collection::vec, prelude::*};
    use std::collections::BTreeMap;

    fn name(n: u16) -> Vec<u8> {
        let len = [1, 5, 20, 254, 255, 256, 9_000][usize::from(n) % 7];
        let mut name = format!("{n:05}").into_bytes();
        name.resize(5 + len, b'n');
        name
    }

    /// Among so many names, some have the same hash.
    #[test]
    fn a_map_that_is_built_at_once_equals_one_that_has_grown() {
        let names: Vec<String> = (0..400_000).map(|n| (n % 200_000).to_string()).collect();
        let mut builder = Builder::new([7; 16], names.len());
        for (n, name) in names.iter().enumerate() {
            builder.push(name.as_bytes(), |value| value.push(if n < 200_000 { 1 } else { 9 }));
        }
        let built = builder.finish();
        let mut grown = Map::new([7; 16]);
        names[..200_000].iter().for_each(|name| _ = grown.put(name.as_bytes(), &[1]));
        assert!(built.tree.iter(0).zip(built.tree.iter(1)).any(|(a, b)| a.0 == b.0));
        assert!(built.iter().eq(grown.iter()));
        assert!(names[..200_000].iter().all(|name| built.get(name.as_bytes()).is_some()));
        assert_eq!(built.bytes(), grown.bytes());

        let mut changed = built.clone();
        names[..200_000].iter().for_each(|name| changed.get_mut(name.as_bytes()).unwrap()[0] += 1);
        assert_eq!(changed.get_mut(b"absent"), None);
        assert!(changed.iter().all(|(_, value)| value == [2]) && built.iter().eq(grown.iter()));
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(kvorum_testkit::by_stage(10, 40)))]

        #[test]
        fn a_map_equals_an_ordered_map(steps in vec((0..800u16, 0..300usize, any::<bool>()), 1..2_000)) {
            let (mut map, mut model) = (Map::new([7; 16]), BTreeMap::new());
            for (n, len, removes) in steps {
                if removes {
                    prop_assert_eq!(map.remove(&name(n)), model.remove(&name(n)).is_some());
                } else {
                    let value = vec![n as u8; len];
                    prop_assert_eq!(map.put(&name(n), &value), model.insert(name(n), value).is_none());
                }
            }
            prop_assert_eq!(map.len(), model.len());
            prop_assert_eq!(map.bytes(), model.iter().map(|(name, value)| name.len() + value.len()).sum::<usize>());
            let mut all: Vec<_> = map.iter().map(|(name, value)| (name.to_vec(), value.to_vec())).collect();
            let mut copy = Map::new([7; 16]);
            prop_assert!(all.iter().all(|(name, value)| copy.push(name, value)), "in its order it can be built again");
            prop_assert!(all.first().is_none_or(|(name, value)| !copy.push(name, value)));
            all.sort();
            prop_assert!(all.into_iter().eq(model));
        }

        /// Names come and go during the scan; those that stay are found.
        #[test]
        fn a_scan_misses_nothing_that_stays(changes in vec((0..2_000u16, any::<bool>()), 0..600), count in 1..50usize) {
            let mut map = Map::new([7; 16]);
            (0..1_000u16).for_each(|n| _ = map.put(&name(2 * n), b""));
            let (mut cursor, mut found, mut steps) = (0, std::collections::BTreeSet::new(), changes.chunks(9));
            loop {
                cursor = map.scan(ScanStep { from: cursor, count, ignored_bits: 0 }, |name, _| _ = found.insert(name.to_vec()));
                if cursor == 0 {
                    break;
                }
                for (n, removes) in steps.next().unwrap_or_default() {
                    if *removes { map.remove(&name(*n)); } else { map.put(&name(*n), b""); }
                }
            }
            let touched: std::collections::BTreeSet<u16> = changes.iter().map(|(n, _)| *n).collect();
            for n in (0..2_000).step_by(2).filter(|n| !touched.contains(n)) {
                prop_assert!(found.contains(&name(n)));
            }
        }
    }
}
