//! Puts many names into the order of a map at once.

use super::{Element, Map, content_bytes, hash, head, parts, put_head};
use crate::value::tree::{CACHE_LINE, Loader};
use prefetch_index::prefetch_index;

/// Builds a map from names in any order; of equal names, the first one counts.
///
/// This is a bucket sort: the elements are first copied into buckets by the highest bits of their hashes, and then sorted within each bucket.
/// A bucket fits into the processor's cache, so the time does not go into waiting for memory.
pub(in crate::value) struct Builder {
    seed: [u8; 16],
    buckets: Vec<Bucket>,
}

#[derive(Clone, Default)]
struct Bucket {
    /// The hash of each element, and where it ends.
    ends: Vec<(u32, usize)>,
    elements: Element,
}

impl Builder {
    /// Number of elements in a bucket, as long as there are no more than `MOST_BUCKETS`.
    const BUCKET: usize = 4096;
    const MOST_BUCKETS: usize = 1024;

    /// `expected` is the probable number of names. A wrong one only costs time.
    pub(in crate::value) fn new(seed: [u8; 16], expected: usize) -> Builder {
        let buckets = (expected / Self::BUCKET).clamp(1, Self::MOST_BUCKETS);
        Builder { seed, buckets: vec![Bucket::default(); buckets] }
    }

    /// Adds a name. `value` appends its value.
    #[inline]
    pub(in crate::value) fn push(&mut self, name: &[u8], value: impl FnOnce(&mut Element)) {
        let hash = hash(&self.seed, name);
        let bucket = (u64::from(hash) * self.buckets.len() as u64) >> u32::BITS;
        let Bucket { ends, elements } = &mut self.buckets[bucket as usize];
        put_head(name, elements);
        value(elements);
        ends.push((hash, elements.len()));
        // The processor does not foresee the writes to so many buckets.
        prefetch_index(&elements[..], elements.len() + CACHE_LINE);
        prefetch_index(&ends[..], ends.len() + 4);
    }

    pub(in crate::value) fn finish(self) -> Map {
        let (mut loader, mut bytes, mut order) = (Loader::default(), 0, Vec::new());
        for Bucket { ends, elements } in self.buckets {
            let start = |index: usize| index.checked_sub(1).map_or(0, |before| ends[before].1);
            let element = |index: usize| &elements[start(index)..ends[index].1];
            order.extend(ends.iter().enumerate().map(|(index, (hash, _))| Ticket::new(*hash, index)));
            (0..elements.len()).step_by(CACHE_LINE).for_each(|at| prefetch_index(&elements[..], at));
            order.sort_unstable();
            settle_collisions(&mut order, |index| parts(element(index)).0);
            for ticket in order.drain(..) {
                let element = element(ticket.index());
                bytes += content_bytes(element);
                loader.push(ticket.hash(), element);
            }
        }
        Map { tree: loader.finish(), seed: self.seed, bytes }
    }
}

/// The indexes of these items, in the order that a map has for their names. Of equal names only the first one is left.
pub(in crate::value) fn in_order<T>(seed: &[u8; 16], items: &[T], name: impl Fn(&T) -> &[u8]) -> Vec<usize> {
    let mut order: Vec<Ticket> =
        items.iter().enumerate().map(|(index, item)| Ticket::new(hash(seed, name(item)), index)).collect();
    // A stable sort only merges names that come from maps, because they are in order already.
    order.sort();
    settle_collisions(&mut order, |index| name(&items[index]));
    order.into_iter().map(Ticket::index).collect()
}

/// The hash of a name and its index among others, in one number, which is sorted faster than a pair.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Ticket(u64);

impl Ticket {
    fn new(hash: u32, index: usize) -> Ticket {
        Ticket(u64::from(hash) << 32 | u64::from(u32::try_from(index).expect("more names need terabytes")))
    }

    fn hash(self) -> u64 {
        self.0 >> 32
    }

    fn index(self) -> usize {
        self.0 as u32 as usize
    }
}

/// Orders the names with equal hashes among sorted tickets. Of equal names only the first one is left.
fn settle_collisions<'a>(order: &mut Vec<Ticket>, name: impl Fn(usize) -> &'a [u8]) {
    let is_same = |a: &mut Ticket, b: &mut Ticket| a.hash() == b.hash() && name(a.index()) == name(b.index());
    order.dedup_by(is_same);
    for collision in order.chunk_by_mut(|a, b| a.hash() == b.hash()) {
        collision.sort_by_key(|ticket| head(name(ticket.index())));
    }
    order.dedup_by(is_same);
}
