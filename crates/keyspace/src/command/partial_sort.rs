//! Sorts the first items of a slice, with equal ones in the order that Redis returns.
//!
//! That order follows from the algorithm: the quicksort of Bentley and McIlroy ("Engineering a Sort Function", 1993). Results are
//! stored, so every step is frozen. Input that would take quadratic time falls back to a stable sort.

use std::cmp::Ordering;

/// Shorter slices are not partitioned.
const SHORT: usize = 7;
/// Longer ones choose their pivot from nine items.
const MEDIUM: usize = 40;

/// Moves the lowest `count` items to the front, in ascending order.
pub(super) fn sort_first<T>(items: &mut [T], count: usize, compare: impl Fn(&T, &T) -> Ordering) {
    let depth = 4 * items.len().max(1).ilog2();
    sort_within(depth, items, count, &compare);
}

fn sort_within<T>(depth: u32, items: &mut [T], count: usize, compare: &impl Fn(&T, &T) -> Ordering) {
    if items.len() < SHORT || depth == 0 {
        return items.sort_by(compare);
    }
    items.swap(0, pivot(items, compare));
    let (lower_end, higher_start) = partition(items, compare);
    sort_within(depth - 1, &mut items[..lower_end], count, compare);
    if higher_start < count {
        sort_within(depth - 1, &mut items[higher_start..], count - higher_start, compare);
    }
}

fn pivot<T>(items: &[T], compare: &impl Fn(&T, &T) -> Ordering) -> usize {
    let order = |a: usize, b: usize| compare(&items[a], &items[b]);
    let median = |[a, b, c]: [usize; 3]| match (order(a, b).is_lt(), order(b, c)) {
        (true, Ordering::Less) | (false, Ordering::Greater) => b,
        (rises, _) if rises == order(a, c).is_lt() => c,
        _ => a,
    };
    let middle = items.len() / 2;
    let last = items.len() - 1;
    let step = items.len() / 8;
    match items.len() {
        SHORT => middle,
        len if len <= MEDIUM => median([0, middle, last]),
        _ => median([step, middle, last - step].map(|at| median([at - step, at, at + step]))),
    }
}

/// Partitions around the first item. Returns where the lower items end, and where the higher ones start.
fn partition<T>(items: &mut [T], compare: &impl Fn(&T, &T) -> Ordering) -> (usize, usize) {
    let len = items.len();
    // Items that equal the pivot gather outside of `unequal`.
    let mut unequal = 1..len;
    let mut unseen = 1..len;
    while !unseen.is_empty() {
        let front = compare(&items[unseen.start], &items[0]);
        if front.is_eq() {
            items.swap(unequal.start, unseen.start);
            unequal.start += 1;
        }
        if front.is_le() {
            unseen.start += 1;
            continue;
        }
        unseen.end -= 1;
        match compare(&items[unseen.end], &items[0]) {
            Ordering::Less => items.swap(unseen.start, unseen.end),
            Ordering::Equal => {
                unequal.end -= 1;
                items.swap(unseen.end, unequal.end);
            }
            Ordering::Greater => {}
        }
    }
    let lower = unseen.start - unequal.start;
    let higher = unequal.end - unseen.start;
    let (front, back) = items.split_at_mut(unseen.start);
    swap_ends(front, lower.min(unequal.start));
    swap_ends(back, higher.min(len - unequal.end));
    (lower, len - higher)
}

fn swap_ends<T>(items: &mut [T], count: usize) {
    let (front, back) = items.split_at_mut(items.len() - count);
    front[..count].swap_with_slice(back);
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::cell::Cell;

    /// Items get their values only when they are compared, so that every pivot is among the lowest.
    #[test]
    fn the_worst_input_is_not_quadratic() {
        const UNDECIDED: usize = usize::MAX;
        const LEN: usize = 10_000;
        let mut items = vec![Cell::new(UNDECIDED); LEN];
        let comparisons = Cell::new(0);
        sort_first(&mut items, LEN, |a, b| {
            comparisons.set(comparisons.get() + 1);
            if a.get() == UNDECIDED && b.get() == UNDECIDED {
                b.set(comparisons.get());
            }
            a.cmp(b)
        });
        assert!(items.is_sorted());
        assert!(comparisons.get() < 150 * LEN, "{comparisons:?}");
    }
}
