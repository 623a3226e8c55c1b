//! The index of a database's deadlines. It is kept for each slot, so that a slot leaves or arrives without work for each of its keys.

use crate::{
    SLOTS, Slot,
    keyspace::database::Locator,
    value::{
        prefetch,
        tree::{At, Edit, Pack, Tree},
    },
};
use kvorum_value::{DefragStep, Defragment, defragment_fields};
use smallvec::SmallVec;
use std::ops::ControlFlow;
use std::{
    cmp::Reverse,
    collections::{BTreeSet, BinaryHeap},
    sync::atomic::{AtomicBool, Ordering},
};

const PAGE_SLOTS: usize = 256;

/// One (deadline, slot, hash) for each key that expires, or a part of whose value does, in the order of expiry.
#[derive(Default, Debug)]
pub(crate) struct Deadlines {
    /// The earliest one of each slot.
    firsts: BTreeSet<(u64, Locator)>,
    /// Created when one of their slots gets a deadline.
    pages: Vec<Option<Box<[SlotDeadlines]>>>,
    counts: Counts,
    /// The deadlines that have passed for keys of an import. In the slots, they would hide the later ones.
    suspended: BTreeSet<(u64, Locator)>,
    /// Whether a TTL was set since the last [`Deadlines::prefetch`]. Only a hint.
    is_changing: AtomicBool,
}

/// The part of one slot.
#[derive(Default, Debug)]
pub(crate) struct SlotDeadlines {
    /// The hashes under their deadlines, the highest byte first.
    due: Tree<8>,
    counts: Counts,
}

/// Sums over a slot or a database.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
#[repr(Rust, packed(8))]
pub(crate) struct Counts {
    /// Of the deadlines of the keys.
    pub(crate) sum_ms: u128,
    /// Number of keys a part of whose value expires.
    pub(crate) with_parts: usize,
}

impl Counts {
    /// The share of one key.
    #[inline]
    pub(crate) fn of(deadline_ms: Option<u64>, has_part: bool) -> Counts {
        Counts { sum_ms: deadline_ms.unwrap_or(0).into(), with_parts: has_part.into() }
    }

    fn change(&mut self, old: Counts, new: Counts) {
        self.sum_ms = self.sum_ms + new.sum_ms - old.sum_ms;
        self.with_parts = self.with_parts + new.with_parts - old.with_parts;
    }
}

impl SlotDeadlines {
    fn first(&self, slot: Slot) -> Option<(u64, Locator)> {
        self.at(slot, 0)
    }

    fn at(&self, slot: Slot, rank: usize) -> Option<(u64, Locator)> {
        let (deadline_ms, hash) = self.due.get(At::Index(rank))?;
        Some((deadline_ms, Locator { slot, hash: u64::from_be_bytes(*hash.first_chunk()?) }))
    }
}

impl Deadlines {
    /// An index that knows only this earliest deadline, and the sums of this one. Its slots count from zero, and may wrap below it.
    pub(crate) fn only(&self, first: Option<(u64, Locator)>) -> Deadlines {
        Deadlines { firsts: first.into_iter().collect(), counts: self.counts, ..Deadlines::default() }
    }

    /// An index for keys whose deadlines it does not know. One is always due, so that each command looks at its key.
    pub(crate) fn unknown() -> Deadlines {
        let always = (0, Locator { slot: Slot::FIRST, hash: 0 });
        let counts = Counts { sum_ms: u128::MAX / 2, with_parts: usize::MAX / 2 };
        Deadlines { firsts: [always].into(), counts, ..Deadlines::default() }
    }

    #[inline]
    pub(crate) fn first(&self) -> Option<(u64, Locator)> {
        self.firsts.first().copied()
    }

    pub(crate) fn firsts(&self) -> impl Iterator<Item = (u64, Locator)> {
        self.firsts.iter().copied()
    }

    pub(crate) fn counts(&self) -> Counts {
        self.counts
    }

    /// All of them, the earliest first.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (u64, Locator)> {
        let mut firsts = self.firsts.iter().copied().peekable();
        // The next one of each slot whose first has been returned, and its rank there.
        let mut later = BinaryHeap::new();
        std::iter::from_fn(move || {
            let is_first =
                |first: &(u64, Locator)| later.peek().is_none_or(|Reverse((other, _))| first < other);
            let first = firsts.next_if(is_first).map(|first| (first, 0));
            let ((deadline_ms, at), rank) = first.or_else(|| later.pop().map(|Reverse(next)| next))?;
            let next = self.slot(at.slot).and_then(|slot| slot.at(at.slot, rank + 1));
            later.extend(next.map(|next| Reverse((next, rank + 1))));
            Some((deadline_ms, at))
        })
    }

    /// Every `step`-th one from rank `first` on, slot by slot. The others are not visited.
    pub(crate) fn sample(&self, first: usize, step: usize) -> Vec<(u64, Locator)> {
        let mut sample = Vec::new();
        let mut rank = first;
        for (_, Locator { slot, .. }) in &self.firsts {
            let Some(own) = self.slot(*slot) else { continue };
            while rank < own.due.len() {
                sample.extend(own.at(*slot, rank));
                rank += step;
            }
            rank -= own.due.len();
        }
        sample
    }

    /// Prefetches the index of these slots for a group of writes, if the group before it has set a TTL.
    pub(crate) fn prefetch(&self, slots: impl Iterator<Item = Slot>) {
        if !self.is_changing.load(Ordering::Relaxed) {
            return;
        }
        self.is_changing.store(false, Ordering::Relaxed);
        let slots: SmallVec<_, 16> =
            slots.filter_map(|slot| self.slot(slot)).inspect(|slot| prefetch(*slot)).collect();
        for slot in &slots {
            slot.due.prefetch_root();
        }
        // New deadlines are usually the latest.
        for step in 0..2 {
            for slot in &slots {
                slot.due.prefetch_end(step);
            }
        }
    }

    pub(crate) fn insert(&mut self, deadline_ms: u64, at: Locator) {
        *self.is_changing.get_mut() = true;
        let slot = self.slot_mut(at.slot);
        let hash = at.hash.to_be_bytes();
        // The first leaf of a large slot is not in the cache.
        if slot.due.surely_has_key_below(deadline_ms) {
            return slot.due.edit(At::Key(deadline_ms, &hash), Edit::Put(&hash), |_| ());
        }
        let first = slot.first(at.slot);
        // With few TTLs, slots alternate between none and one. A tree would allocate several times for that.
        match first {
            None => slot.due = Pack::of(&[(deadline_ms, &hash)]).into(),
            Some(_) => slot.due.edit(At::Key(deadline_ms, &hash), Edit::Put(&hash), |_| ()),
        }
        if first.is_none_or(|first| (deadline_ms, at) < first) {
            first.inspect(|first| _ = self.firsts.remove(first));
            self.firsts.insert((deadline_ms, at));
        }
    }

    /// Sets a deadline aside until [`resume`](Self::resume).
    pub(crate) fn suspend(&mut self, deadline_ms: u64, at: Locator) {
        self.remove(deadline_ms, at);
        self.suspended.insert((deadline_ms, at));
    }

    /// Puts back the deadlines that were set aside.
    pub(crate) fn resume(&mut self) {
        for (deadline_ms, at) in std::mem::take(&mut self.suspended) {
            self.insert(deadline_ms, at);
        }
    }

    pub(crate) fn remove(&mut self, deadline_ms: u64, at: Locator) {
        if self.suspended.remove(&(deadline_ms, at)) {
            return;
        }
        let slot = self.slot_mut(at.slot);
        let is_first = slot.first(at.slot) == Some((deadline_ms, at));
        if is_first && slot.due.len() == 1 {
            slot.due = Tree::EMPTY;
        } else {
            slot.due.edit(At::Key(deadline_ms, &at.hash.to_be_bytes()), Edit::Remove, |_| ());
        }
        if !is_first {
            return;
        }
        let next = slot.first(at.slot);
        self.firsts.remove(&(deadline_ms, at));
        self.firsts.extend(next);
    }

    /// Like [`remove`](Self::remove) and [`insert`](Self::insert). The only deadline of a slot changes in place.
    pub(crate) fn replace(&mut self, old_ms: u64, new_ms: u64, at: Locator) {
        if self.slot_mut(at.slot).due.rekey_only((old_ms, &at.hash.to_be_bytes()), new_ms) {
            *self.is_changing.get_mut() = true;
            self.firsts.remove(&(old_ms, at));
            self.firsts.insert((new_ms, at));
        } else {
            self.remove(old_ms, at);
            self.insert(new_ms, at);
        }
    }

    /// Replaces the share of a key in the sums.
    #[inline]
    pub(crate) fn count(&mut self, slot: Slot, old: Counts, new: Counts) {
        if old != new {
            self.counts.change(old, new);
            let own = &mut self.slot_mut(slot).counts;
            own.sum_ms = own.sum_ms.wrapping_add(new.sum_ms).wrapping_sub(old.sum_ms);
            own.with_parts = own.with_parts.wrapping_add(new.with_parts).wrapping_sub(old.with_parts);
        }
    }

    /// Takes a slot out.
    pub(crate) fn take(&mut self, slot: Slot) -> Option<SlotDeadlines> {
        self.resume();
        let first = self.slot(slot)?.first(slot)?;
        let taken = std::mem::take(self.slot_mut(slot));
        self.firsts.remove(&first);
        self.counts.change(taken.counts, Counts::default());
        Some(taken)
    }

    /// Puts in a slot that has no deadlines here.
    pub(crate) fn put(&mut self, slot: Slot, deadlines: SlotDeadlines) {
        self.firsts.extend(deadlines.first(slot));
        self.counts.change(Counts::default(), deadlines.counts);
        *self.slot_mut(slot) = deadlines;
    }

    /// Gives a slot without deadlines this index of them.
    pub(crate) fn load(&mut self, slot: Slot, due: Tree<8>) {
        if due.len() == 0 {
            return;
        }
        let own = self.slot_mut(slot);
        own.due = due;
        let first = own.first(slot);
        self.firsts.extend(first);
    }

    fn slot(&self, slot: Slot) -> Option<&SlotDeadlines> {
        Some(&self.pages.get(slot.index() / PAGE_SLOTS)?.as_ref()?[slot.index() % PAGE_SLOTS])
    }

    fn slot_mut(&mut self, slot: Slot) -> &mut SlotDeadlines {
        if self.pages.is_empty() {
            self.pages.resize_with(usize::from(SLOTS) / PAGE_SLOTS, || None);
        }
        let page = &mut self.pages[slot.index() / PAGE_SLOTS];
        let page = page.get_or_insert_with(|| (0..PAGE_SLOTS).map(|_| SlotDeadlines::default()).collect());
        &mut page[slot.index() % PAGE_SLOTS]
    }
}

defragment_fields!(SlotDeadlines: due);

impl Defragment for Deadlines {
    fn defragment(&mut self, step: &mut DefragStep<'_>) -> ControlFlow<()> {
        // The set has at most one entry for each slot, and hides its nodes. So it moves as a whole.
        if !step.is_resuming()
            && self
                .firsts
                .iter()
                .step_by(8)
                .any(|first| step.should_move(first, self.firsts.len() * size_of_val(first)))
        {
            self.firsts = self.firsts.clone();
        }
        self.pages.defragment(step)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::SplitMix64;

    #[test]
    fn the_order_is_that_of_one_set_whatever_comes_and_goes() {
        let (mut random, mut index, mut model) = (SplitMix64::new(7), Deadlines::default(), BTreeSet::new());
        for _ in 0..3000 {
            let slot = Slot::new((random.draw() % 6 * 200) as u16).unwrap();
            let (deadline_ms, at) = (random.draw() % 9, Locator { slot, hash: random.draw() % 4 });
            match random.draw() % 20 {
                0 => {
                    let taken = index.take(slot);
                    assert!(index.iter().all(|(_, at)| at.slot != slot));
                    taken.into_iter().for_each(|taken| index.put(slot, taken));
                }
                1..10 => {
                    index.insert(deadline_ms, at);
                    model.insert((deadline_ms, at));
                }
                _ => {
                    index.remove(deadline_ms, at);
                    model.remove(&(deadline_ms, at));
                }
            }
            assert_eq!(index.first(), model.first().copied());
            assert!(index.iter().eq(model.iter().copied()));
        }
        let mut sampled: Vec<_> = (0..7).flat_map(|first| index.sample(first, 7)).collect();
        sampled.sort_unstable();
        assert!(sampled.iter().eq(&model), "each is in exactly one sample");
    }

    #[test]
    fn a_replaced_deadline_takes_its_place_in_the_order() {
        let (mut random, mut index) = (SplitMix64::new(7), Deadlines::default());
        // Slots 0 and 1 have two keys, and slot 2 has one.
        let key = |n: usize| Locator { slot: Slot::new(n as u16 / 2).unwrap(), hash: n as u64 };
        let mut deadlines = [0; 5];
        (0..5).for_each(|n| index.insert(0, key(n)));
        for _ in 0..500 {
            let (n, new_ms) = ((random.draw() % 5) as usize, random.draw() >> (random.draw() % 64));
            index.replace(std::mem::replace(&mut deadlines[n], new_ms), new_ms, key(n));
            assert!(index.iter().eq(BTreeSet::from_iter((0..5).map(|n| (deadlines[n], key(n))))));
            assert_eq!(index.slot(key(4).slot).unwrap().first(key(4).slot), Some((deadlines[4], key(4))));
        }
    }
}
