//! Whether the operations on one register have an order that explains them all.
//!
//! This is the search of Wing and Gong, with Lowe's cache of (finished operations, state) pairs: take any operation that started before the
//! first unfinished one ended, check whether the register allows it, continue, and go back when no operation fits. The search is fast for
//! registers with few operations each. A register with many indefinite errors can take exponential time; the answer is then
//! [`Answer::Undecided`].
//!
//! An operation with an indefinite error may take effect at any time after its start, or never. When no other operation saw its value it is
//! ignored, because "never" fits any history. That is only right when all values written to a register differ.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::sync::mpsc;
use std::time::Duration;

use todc_utils::linearizability::WGLChecker;
use todc_utils::linearizability::history::{Action, History};
use todc_utils::specifications::Specification;

/// An operation, reduced to what it shows about the register and does to it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Step {
    /// When it was sent.
    pub start_ns: u64,
    /// When its outcome was known; `None` after an indefinite error.
    pub end_ns: Option<u64>,
    /// The values that the register can have had just before.
    pub finds: Finds,
    /// The value that it writes.
    pub writes: Option<u64>,
}

/// The values that a register can have had just before an operation.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Finds {
    /// Every value, and none.
    Anything,
    /// Every value, but not none.
    Something,
    /// Exactly this value, or none.
    Exactly(Option<u64>),
}

/// The result of a search.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Answer {
    /// There is an order that explains all operations.
    Order,
    /// There is none.
    NoOrder {
        /// The index of the first operation that no order could include.
        stuck: usize,
        /// The value of the register after the longest order.
        state: Option<u64>,
    },
    /// The search ran out of steps.
    Undecided,
}

/// Searches for an order of operations on a register that has no value at first.
///
/// # Panics
/// When two operations write the same value, because the check would be too weak.
pub fn search(steps: &[Step], budget: u64) -> Answer {
    let kept = relevant(steps);
    let operations: Vec<Step> = kept.iter().map(|&at| steps[at]).collect();
    match Search::new(&operations).run(budget) {
        Answer::NoOrder { stuck, state } => Answer::NoOrder { stuck: kept[stuck], state },
        answer => answer,
    }
}

/// A part of a history without an order that has no order itself, and of which nothing more can be left out: the indexes of its operations.
/// `None` when the history has an order, or the search cannot tell.
///
/// A read can be left out of any history that has an order, and the rest still has one. A write can be left out together with everything that
/// saw its value. So if the rest has no order, neither has the whole.
pub fn smallest_part(steps: &[Step], budget: u64) -> Option<Vec<usize>> {
    // Whether something was there may depend on any write, so that condition is dropped.
    let steps: Vec<Step> = steps
        .iter()
        .map(|step| match step.finds {
            Finds::Something => Step { finds: Finds::Anything, ..*step },
            _ => *step,
        })
        .collect();
    let has_none = |part: &[usize]| {
        let part: Vec<Step> = part.iter().map(|&at| steps[at]).collect();
        matches!(search(&part, budget), Answer::NoOrder { .. })
    };
    let mut part: Vec<usize> = (0..steps.len()).collect();
    if !has_none(&part) {
        return None;
    }
    loop {
        let before = part.len();
        // Late operations first: most of them came after the anomaly.
        for at in part.clone().into_iter().rev() {
            if !part.contains(&at) {
                continue;
            }
            let left_out = with_dependents(&steps, &part, at);
            let rest: Vec<usize> = part.iter().copied().filter(|at| !left_out.contains(at)).collect();
            if has_none(&rest) {
                part = rest;
            }
        }
        if part.len() == before {
            return Some(part);
        }
    }
}

/// An operation and, when it writes, all operations that saw its value, and those that saw theirs.
fn with_dependents(steps: &[Step], part: &[usize], at: usize) -> BTreeSet<usize> {
    let mut found = BTreeSet::from([at]);
    let mut open = vec![at];
    while let Some(at) = open.pop() {
        let Some(value) = steps[at].writes else { continue };
        for &other in part {
            if steps[other].finds == Finds::Exactly(Some(value)) && found.insert(other) {
                open.push(other);
            }
        }
    }
    found
}

/// Asks a checker of another origin, that of the crate todc-utils, whether the operations have an order. `None` when it has no answer within
/// `limit`; its thread then runs on.
///
/// It does not know operations that may never have happened. But an operation with an indefinite error whose value was seen did happen.
pub fn second_opinion(steps: &[Step], limit: Duration) -> Option<bool> {
    let operations: Vec<Step> = relevant(steps).into_iter().map(|at| steps[at]).collect();
    if operations.is_empty() {
        return Some(true);
    }
    let (answers, answer) = mpsc::channel();
    std::thread::spawn(move || answers.send(WGLChecker::<Register>::is_linearizable(actions(&operations))));
    answer.recv_timeout(limit).ok()
}

/// A register, as todc-utils wants it described.
struct Register;

impl Specification for Register {
    type State = Option<u64>;
    type Operation = Step;

    fn init() -> Option<u64> {
        None
    }

    fn apply(step: &Step, state: &Option<u64>) -> (bool, Option<u64>) {
        match allowed(*state, step) {
            Some(state) => (true, state),
            None => (false, *state),
        }
    }
}

fn actions(steps: &[Step]) -> History<Step> {
    let mut events: Vec<(u64, bool, usize)> = Vec::with_capacity(2 * steps.len());
    for (at, step) in steps.iter().enumerate() {
        events.push((step.start_ns, false, at));
        events.push((step.end_ns.unwrap_or(u64::MAX), true, at));
    }
    events.sort_unstable();
    let action = |(_, ends, at): (u64, bool, usize)| {
        (at, if ends { Action::Response(steps[at]) } else { Action::Call(steps[at]) })
    };
    History::from_actions(events.into_iter().map(action).collect())
}

/// The indexes of the operations that matter, by start.
fn relevant(steps: &[Step]) -> Vec<usize> {
    let mut writers = BTreeMap::new();
    for (at, step) in steps.iter().enumerate() {
        if let Some(value) = step.writes {
            assert!(writers.insert(value, at).is_none(), "{value} was written twice");
        }
    }
    let mut kept: BTreeSet<usize> = (0..steps.len()).filter(|&at| steps[at].end_ns.is_some()).collect();
    let mut open: Vec<usize> = kept.iter().copied().collect();
    while let Some(at) = open.pop() {
        let Finds::Exactly(Some(value)) = steps[at].finds else { continue };
        open.extend(writers.get(&value).copied().filter(|&writer| kept.insert(writer)));
    }
    let mut kept: Vec<usize> = kept.into_iter().collect();
    kept.sort_by_key(|&at| steps[at].start_ns);
    kept
}

/// The value of the register after the operation, or `None` when the register does not allow it now.
pub(crate) fn allowed(state: Option<u64>, step: &Step) -> Option<Option<u64>> {
    let fits = match step.finds {
        Finds::Anything => true,
        Finds::Something => state.is_some(),
        Finds::Exactly(value) => value == state,
    };
    fits.then(|| step.writes.or(state))
}

/// An event of the list that the search walks: an operation starts or ends.
struct Event {
    operation: usize,
    ends: bool,
    /// Index of the event that ends the operation; only for starts.
    end_at: usize,
}

/// The events are in a doubly linked list. Both events of an operation are taken out while the operation counts as done.
struct Search<'a> {
    steps: &'a [Step],
    events: Vec<Event>,
    /// The list; index `events.len()` is its head.
    next: Vec<usize>,
    previous: Vec<usize>,
    done: Vec<u64>,
    /// Number of operations that must be in the order and are not yet.
    missing: usize,
    state: Option<u64>,
}

impl<'a> Search<'a> {
    fn new(steps: &'a [Step]) -> Search<'a> {
        let mut order: Vec<(u64, bool, usize)> = Vec::new();
        for (at, step) in steps.iter().enumerate() {
            order.push((step.start_ns, false, at));
            order.push((step.end_ns.unwrap_or(u64::MAX), true, at));
        }
        // At equal times starts come first: operations that touch may be concurrent.
        order.sort_unstable();
        let mut ends = vec![0; steps.len()];
        for (place, (_, is_end, at)) in order.iter().enumerate() {
            if *is_end {
                ends[*at] = place;
            }
        }
        let events: Vec<Event> = order
            .iter()
            .map(|&(_, is_end, at)| Event { operation: at, ends: is_end, end_at: ends[at] })
            .collect();
        let head = events.len();
        let mut next: Vec<usize> = (1..=head).collect();
        next.push(0);
        let mut previous = vec![head];
        previous.extend(0..head);
        Search {
            steps,
            next,
            previous,
            done: vec![0; steps.len().div_ceil(64)],
            missing: steps.iter().filter(|step| step.end_ns.is_some()).count(),
            state: None,
            events,
        }
    }

    fn run(mut self, budget: u64) -> Answer {
        let head = self.events.len();
        let mut been = HashSet::new();
        let mut taken: Vec<(usize, Option<u64>)> = Vec::new();
        let mut furthest = (0, 0, None);
        let mut at = self.next[head];
        for _ in 0..budget {
            if self.missing == 0 {
                return Answer::Order;
            }
            if at != head && !self.events[at].ends {
                let operation = self.events[at].operation;
                if let Some(state) = allowed(self.state, &self.steps[operation]) {
                    self.mark(operation);
                    if been.insert((self.done.clone(), state)) {
                        taken.push((at, self.state));
                        self.state = state;
                        self.lift(at);
                        at = self.next[head];
                        continue;
                    }
                    self.unmark(operation);
                }
                at = self.next[at];
                continue;
            }
            // No order puts the operation that ends here before its end.
            if at != head && taken.len() >= furthest.0 {
                furthest = (taken.len(), self.events[at].operation, self.state);
            }
            let Some((back, state)) = taken.pop() else {
                return Answer::NoOrder { stuck: furthest.1, state: furthest.2 };
            };
            self.state = state;
            self.unmark(self.events[back].operation);
            self.put_back(back);
            at = self.next[back];
        }
        Answer::Undecided
    }

    fn mark(&mut self, operation: usize) {
        self.done[operation / 64] |= 1 << (operation % 64);
        self.missing -= usize::from(self.steps[operation].end_ns.is_some());
    }

    fn unmark(&mut self, operation: usize) {
        self.done[operation / 64] &= !(1 << (operation % 64));
        self.missing += usize::from(self.steps[operation].end_ns.is_some());
    }

    fn lift(&mut self, start: usize) {
        for event in [start, self.events[start].end_at] {
            let (before, after) = (self.previous[event], self.next[event]);
            self.next[before] = after;
            self.previous[after] = before;
        }
    }

    fn put_back(&mut self, start: usize) {
        for event in [self.events[start].end_at, start] {
            let (before, after) = (self.previous[event], self.next[event]);
            self.next[before] = event;
            self.previous[after] = event;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BUDGET: u64 = 1_000_000;

    fn step(start_ns: u64, end_ns: u64, finds: Finds, writes: Option<u64>) -> Step {
        Step { start_ns, end_ns: Some(end_ns), finds, writes }
    }

    fn write(value: u64, start_ns: u64, end_ns: u64) -> Step {
        step(start_ns, end_ns, Finds::Anything, Some(value))
    }

    fn read(value: Option<u64>, start_ns: u64, end_ns: u64) -> Step {
        step(start_ns, end_ns, Finds::Exactly(value), None)
    }

    /// Replaces one value by another, seen one.
    fn swap(old: u64, new: u64, start_ns: u64, end_ns: u64) -> Step {
        step(start_ns, end_ns, Finds::Exactly(Some(old)), Some(new))
    }

    fn has_order(steps: &[Step]) -> bool {
        let found = match search(steps, BUDGET) {
            Answer::Order => true,
            Answer::NoOrder { .. } => false,
            Answer::Undecided => panic!("undecided"),
        };
        assert_eq!(second_opinion(steps, Duration::from_secs(60)), Some(found), "{steps:?}");
        assert_eq!(smallest_part(steps, BUDGET).is_some(), !found, "{steps:?}");
        found
    }

    #[test]
    fn two_clients_cannot_replace_the_same_value() {
        assert!(has_order(&[write(1, 0, 1), swap(1, 2, 2, 9), swap(2, 3, 2, 9)]));
        assert!(!has_order(&[write(1, 0, 1), swap(1, 2, 2, 9), swap(1, 3, 2, 9)]));
    }

    #[test]
    fn a_replacement_that_may_have_happened_needs_its_old_value() {
        let maybe = |finds| Step { start_ns: 2, end_ns: None, finds, writes: Some(3) };
        for finds in [Finds::Exactly(Some(1)), Finds::Something, Finds::Anything] {
            assert!(has_order(&[write(1, 0, 1), maybe(finds), read(Some(3), 4, 5)]), "{finds:?}");
        }
        let too_late = [write(1, 0, 1), read(Some(2), 4, 5), write(2, 1, 3), maybe(Finds::Exactly(Some(1)))];
        assert!(has_order(&too_late));
        assert!(!has_order(&[&too_late[..], &[read(Some(3), 6, 7)]].concat()), "the old value was gone");
        let nothing = [maybe(Finds::Something), read(Some(3), 4, 5)];
        assert!(matches!(search(&nothing, BUDGET), Answer::NoOrder { .. }), "there was no value to replace");
    }

    #[test]
    fn a_value_that_only_an_unseen_replacement_needs_was_perhaps_never_written() {
        let maybe = |finds, value| Step { start_ns: 2, end_ns: None, finds, writes: Some(value) };
        let first = maybe(Finds::Anything, 2);
        assert!(has_order(&[write(1, 0, 1), first, maybe(Finds::Exactly(Some(2)), 3), read(Some(1), 8, 9)]));
    }

    #[test]
    fn the_smallest_part_shows_the_anomaly_alone() {
        let mut history =
            vec![write(1, 0, 10), read(Some(1), 11, 12), write(2, 13, 14), read(Some(2), 15, 16)];
        history.extend([write(3, 17, 18), read(Some(2), 20, 21), read(Some(3), 22, 23), write(4, 24, 25)]);
        history.extend([read(Some(4), 26, 27), read(None, 5, 6)]);
        assert_eq!(
            smallest_part(&history, BUDGET),
            Some(vec![2, 4, 5]),
            "2 is written, then 3, then 2 is read"
        );
    }

    #[test]
    fn the_part_keeps_the_writes_of_all_values_that_it_shows() {
        let history =
            [write(1, 0, 1), swap(1, 2, 2, 3), swap(2, 3, 4, 5), read(Some(3), 6, 7), read(Some(2), 8, 9)];
        let part = smallest_part(&history, BUDGET).unwrap();
        for value in part.iter().filter_map(|&at| match history[at].finds {
            Finds::Exactly(value) => value,
            _ => None,
        }) {
            assert!(part.iter().any(|&at| history[at].writes == Some(value)), "{part:?}");
        }
    }
}
