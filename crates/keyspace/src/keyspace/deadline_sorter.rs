//! Builds the index of one slot's deadlines from any order, in little more memory than the result takes.
//!
//! This is a merge sort. Sorted runs are kept as trees, and the merge frees their leaves as it fills new ones.

use crate::value::tree::{Loader, Tree};
use std::cmp::Reverse;
use std::collections::BinaryHeap;

/// The number of deadlines that are sorted together.
const RUN: usize = 1 << 16;

/// A deadline, and the hash of its key.
type Due = (u64, u64);

/// Collects deadlines.
#[derive(Default, Debug)]
pub(super) struct DeadlineSorter {
    unsorted: Vec<Due>,
    runs: Vec<Tree<8>>,
}

impl DeadlineSorter {
    pub(super) fn push(&mut self, deadline_ms: u64, hash: u64) {
        if self.unsorted.len() == RUN {
            let run = self.sort_run();
            self.runs.push(run);
        }
        self.unsorted.push((deadline_ms, hash));
    }

    /// Takes the deadlines that were pushed since the last call.
    pub(super) fn finish(&mut self) -> Tree<8> {
        let last = self.sort_run();
        if self.runs.is_empty() {
            return last;
        }
        let mut runs: Vec<_> = self.runs.drain(..).chain([last]).map(drain).collect();
        let mut heads = BinaryHeap::new();
        for (index, run) in runs.iter_mut().enumerate() {
            heads.extend(run.next().map(|due| Reverse((due, index))));
        }
        tree_of(std::iter::from_fn(|| {
            let Reverse((due, index)) = heads.pop()?;
            heads.extend(runs[index].next().map(|next| Reverse((next, index))));
            Some(due)
        }))
    }

    fn sort_run(&mut self) -> Tree<8> {
        self.unsorted.sort_unstable();
        tree_of(self.unsorted.drain(..))
    }
}

/// Two keys with the same hash and deadline share one element.
fn tree_of(sorted: impl Iterator<Item = Due>) -> Tree<8> {
    let mut loader = Loader::default();
    let mut last = None;
    for (deadline_ms, hash) in sorted {
        if last.replace((deadline_ms, hash)) != Some((deadline_ms, hash)) {
            loader.push(deadline_ms, &hash.to_be_bytes());
        }
    }
    loader.finish()
}

fn drain(run: Tree<8>) -> impl Iterator<Item = Due> {
    run.into_leaves().flat_map(|leaf| {
        (0..leaf.len()).filter_map(move |index| {
            let (deadline_ms, hash) = leaf.get(index)?;
            Some((deadline_ms, u64::from_be_bytes(*hash.first_chunk()?)))
        })
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::SplitMix64;
    use std::collections::BTreeSet;

    #[test]
    fn runs_merge_into_one_order_without_duplicates() {
        let mut random = SplitMix64::new(7);
        let mut sorter = DeadlineSorter::default();
        for len in [2 * RUN + 9, 0, RUN, 5] {
            let all: Vec<Due> = (0..len).map(|_| (random.draw() % 500, random.draw() % 500)).collect();
            for &(deadline_ms, hash) in &all {
                sorter.push(deadline_ms, hash);
            }
            assert!(drain(sorter.finish()).eq(BTreeSet::from_iter(all)), "{len}");
        }
    }
}
