//! Prefetches the memory that several look-ups will read (group prefetching).
//!
//! Each step of a look-up waits for memory that the step before has named. Here a step is taken for all keys before the next one, and only asks
//! for that memory, so the waits overlap.

use super::{Node, Table, segment::Segment};
use crate::value::{Big, Content, Large, prefetch, series::Series};
use prefetch_index::prefetch_index;
use smallvec::SmallVec;

/// The processor itself prefetches the rest of a longer value.
const VALUE_BYTES: usize = 256;

/// Among more records, the hash byte of a new key often matches that of another one.
const AMBIGUOUS_RECORDS: usize = 64;

type Group<T> = SmallVec<T, 16>;

/// What follows a look-up.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Intent {
    Read,
    /// A missing key may be stored.
    Write,
    /// The key is removed, and the last record takes its place.
    Remove,
}

impl Table {
    /// Prefetches the records of these hashes. Each look-up has a number. `see` gets the values that do not lie in the tables.
    pub(crate) fn fetch<'a>(
        tables: impl Iterator<Item = (usize, &'a Table, u64)>,
        intent: Intent,
        mut see: impl FnMut(usize, &'a Big),
    ) {
        let tables: Group<_> = tables.inspect(|(_, table, _)| prefetch(*table)).collect();
        for (_, table, _) in &tables {
            if let Node::Branch(branch) = &table.root {
                prefetch(&**branch);
            }
        }
        for (_, table, _) in &tables {
            if let Node::Branch(branch) = &table.root {
                prefetch_index(&branch.directory, 0);
                prefetch_index(&branch.children, 0);
                prefetch_index(&branch.children, branch.children.len() - 1);
            }
        }
        let mut segments: Group<(usize, &Segment, u64)> = Group::new();
        for &(n, table, hash) in &tables {
            if let Some(segment) = table.segment(hash) {
                segment.prefetch_head();
                segments.push((n, segment, hash));
            }
        }
        segments.iter().for_each(|(_, segment, _)| segment.prefetch_tags());
        let mut cells: Group<(usize, &Segment, usize)> = Group::new();
        let mut growing: Group<&Segment> = Group::new();
        for &(n, segment, hash) in &segments {
            // Probably the right one: the first cell whose hash byte matches.
            let cell = segment.candidates(hash).next();
            if let Some(cell) = cell {
                prefetch(segment.used(cell));
                cells.push((n, segment, cell));
            }
            let may_insert = intent == Intent::Write && (cell.is_none() || segment.len() > AMBIGUOUS_RECORDS);
            if may_insert || intent == Intent::Remove {
                segment.prefetch_end();
                growing.push(segment);
            }
        }
        cells.iter().for_each(|(_, segment, cell)| segment.prefetch_record(*cell));
        growing.iter().for_each(|segment| segment.prefetch_last_chunk());
        cells.retain(|(_, segment, cell)| segment.prefetch_outside(*cell));
        if cells.is_empty() {
            return;
        }
        let values: Group<_> =
            cells.iter().filter_map(|(n, segment, cell)| Some((*n, segment.big_value(*cell)?))).collect();
        for (_, big) in &values {
            match big {
                Big::Flat(bytes, _) => prefetch(&**bytes),
                Big::LeafHash(leaf) => leaf.prefetch(),
                Big::Large(data) => prefetch(&**data),
            }
        }
        let mut modules = Group::new();
        for &(n, big) in &values {
            match big.content() {
                Content::Flat(bytes) => {
                    (0..bytes.len().min(VALUE_BYTES)).step_by(64).for_each(|at| prefetch_index(bytes, at))
                }
                Content::Large(Large::Module(value)) => modules.push(value),
                large => Series::of(large).into_iter().for_each(Series::prefetch),
            }
            see(n, big);
        }
        for hops in 0..=3 {
            for value in &modules {
                value.prefetch(hops);
            }
        }
        values
            .iter()
            .filter_map(|(_, big)| Series::of(big.content()))
            .for_each(|series| series.samples.prefetch_open());
    }
}
