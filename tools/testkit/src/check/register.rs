//! Linearizability of registers.
//!
//! Registers are independent, so each key is checked by itself (linearizability is local: Herlihy and Wing), by a [`search`].

use std::collections::BTreeMap;

use crate::check::history::{Action, Ending, Operation};
use crate::check::search::{Answer, Finds, Step, search};

/// Steps that the search may take for one key.
pub const BUDGET_PER_KEY: u64 = 5_000_000;

/// The result of the check.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Verdict {
    /// Every key has an order that explains all its operations.
    Linearizable,
    /// This key has no such order.
    Violated {
        /// The key.
        key: u64,
        /// The first operation that no order could include, and the register's value after the longest order found.
        why: String,
    },
    /// The search for these keys ran out of steps. This counts as a failure.
    Undecided {
        /// The keys.
        keys: Vec<u64>,
    },
}

/// Checks a history. All registers start without a value.
///
/// # Panics
/// When two writes to one key have the same value, because the check would be too weak.
pub fn check(history: &[Operation]) -> Verdict {
    check_within(history, BUDGET_PER_KEY)
}

/// Like [`check`], with another budget per key.
///
/// # Panics
/// Like [`check`].
pub fn check_within(history: &[Operation], budget: u64) -> Verdict {
    let mut keys: BTreeMap<u64, Vec<&Operation>> = BTreeMap::new();
    for operation in history {
        keys.entry(operation.key).or_default().push(operation);
    }
    let mut undecided = Vec::new();
    for (key, operations) in keys {
        let (operations, steps): (Vec<&Operation>, Vec<Step>) =
            operations.into_iter().filter_map(|operation| Some((operation, step(operation)?))).unzip();
        match search(&steps, budget) {
            Answer::Order => {}
            Answer::NoOrder { stuck, state } => {
                let stuck = operations[stuck];
                let why =
                    format!("{stuck:?} fits no order; the longest order leaves the register at {state:?}");
                return Verdict::Violated { key, why };
            }
            Answer::Undecided => undecided.push(key),
        }
    }
    if undecided.is_empty() { Verdict::Linearizable } else { Verdict::Undecided { keys: undecided } }
}

/// What the search needs to know of an operation. `None` when it says nothing about the register: it certainly did not run, or it is a read
/// with an indefinite error.
fn step(operation: &Operation) -> Option<Step> {
    let Operation { action, start_ns, end_ns, ending, .. } = *operation;
    let (finds, writes) = match (action, ending) {
        (_, Ending::Fail) | (Action::Read, Ending::Info) => return None,
        (Action::Read, Ending::Ok(value)) => (Finds::Exactly(value), None),
        (Action::Write(value), _) => (Finds::Anything, Some(value)),
    };
    Some(Step { start_ns, end_ns: (ending != Ending::Info).then_some(end_ns), finds, writes })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::check::search::allowed;
    use crate::random::Random;

    /// The same history with one stale read: it returns a value that was certainly overwritten before the read started. `None` when no read of
    /// the history can be made stale.
    fn with_a_stale_read(history: &[Operation], random: &mut Random) -> Option<(Vec<Operation>, usize)> {
        let candidates: Vec<(usize, u64)> = history
            .iter()
            .enumerate()
            .filter(|(_, read)| read.action == Action::Read && matches!(read.ending, Ending::Ok(Some(_))))
            .filter_map(|(at, read)| Some((at, certainly_overwritten(history, read)?)))
            .collect();
        if candidates.is_empty() {
            return None;
        }
        let (at, stale) = candidates[random.below(candidates.len() as u64) as usize];
        let mut changed = history.to_vec();
        changed[at].ending = Ending::Ok(Some(stale));
        Some((changed, at))
    }

    /// A value that one write set and a later write replaced. The writes did not overlap, and both ended before `read` started.
    fn certainly_overwritten(history: &[Operation], read: &Operation) -> Option<u64> {
        let mut writes: Vec<&Operation> = history
            .iter()
            .filter(|w| w.key == read.key && w.end_ns < read.start_ns && matches!(w.ending, Ending::Ok(_)))
            .filter(|w| matches!(w.action, Action::Write(_)))
            .collect();
        writes.sort_by_key(|w| w.start_ns);
        let last = writes.last()?;
        let old = writes.iter().rev().find(|w| w.end_ns < last.start_ns)?;
        match old.action {
            Action::Write(value) => Some(value),
            Action::Read => None,
        }
    }

    fn op(client: u32, action: Action, start_ns: u64, end_ns: u64, ending: Ending) -> Operation {
        Operation { client, key: 1, action, start_ns, end_ns, ending }
    }

    fn write(value: u64, start: u64, end: u64) -> Operation {
        op(0, Action::Write(value), start, end, Ending::Ok(None))
    }

    fn maybe(value: u64, start: u64, end: u64) -> Operation {
        op(0, Action::Write(value), start, end, Ending::Info)
    }

    fn read(seen: Option<u64>, start: u64, end: u64) -> Operation {
        op(1, Action::Read, start, end, Ending::Ok(seen))
    }

    fn fine(history: &[Operation]) -> bool {
        match check(history) {
            Verdict::Linearizable => true,
            Verdict::Violated { .. } => false,
            Verdict::Undecided { .. } => panic!("undecided"),
        }
    }

    /// A correct concurrent history: each operation takes effect at a random moment between its start and its end.
    fn correct(count: usize, clients: usize, keys: u64, unknown_percent: u64, seed: u64) -> Vec<Operation> {
        let mut random = Random::new(seed);
        let mut free = vec![0; clients];
        let mut planned = Vec::new();
        for value in 0..count as u64 {
            let client = (0..clients).min_by_key(|&c| free[c]).unwrap();
            let start = free[client] + 1 + random.below(20);
            let effect = start + 1 + random.below(50);
            let end = effect + 1 + random.below(50);
            free[client] = end;
            let action = if random.chance(60) { Action::Read } else { Action::Write(value) };
            planned.push((effect, client, random.below(keys), action, start, end));
        }
        planned.sort_unstable_by_key(|p| p.0);
        let mut registers = BTreeMap::new();
        let mut history = Vec::new();
        for (_, client, key, action, start_ns, end_ns) in planned {
            let unknown = random.chance(unknown_percent);
            let ending = match action {
                Action::Read => Ending::Ok(registers.get(&key).copied()),
                Action::Write(value) => {
                    if !unknown || random.chance(50) {
                        registers.insert(key, value);
                    }
                    Ending::Ok(None)
                }
            };
            let ending = if unknown { Ending::Info } else { ending };
            history.push(Operation { client: client as u32, key, action, start_ns, end_ns, ending });
        }
        history
    }

    #[test]
    fn reads_may_return_either_value_of_an_overlapping_write() {
        assert!(fine(&[write(1, 0, 10), read(None, 5, 6)]));
        assert!(fine(&[write(1, 0, 10), read(Some(1), 5, 6)]));
        assert!(fine(&[write(1, 0, 10), read(None, 5, 6), read(Some(1), 7, 8)]));
    }

    #[test]
    fn a_stale_read_is_caught() {
        assert!(!fine(&[write(1, 0, 1), write(2, 2, 3), read(Some(1), 4, 5)]));
        assert!(!fine(&[write(1, 0, 1), read(None, 2, 3)]));
    }

    #[test]
    fn a_read_that_goes_back_is_caught_even_while_the_write_is_open() {
        assert!(!fine(&[write(1, 0, 10), read(Some(1), 2, 3), read(None, 4, 5)]));
    }

    #[test]
    fn a_value_from_nowhere_is_caught() {
        assert!(!fine(&[write(1, 0, 1), read(Some(9), 2, 3)]));
    }

    #[test]
    fn a_refused_write_that_is_seen_is_caught() {
        assert!(!fine(&[op(0, Action::Write(1), 0, 1, Ending::Fail), read(Some(1), 2, 3)]));
    }

    #[test]
    fn an_unknown_write_may_happen_late_or_never_but_only_once() {
        assert!(fine(&[maybe(1, 0, 1), read(None, 2, 3)]));
        assert!(fine(&[maybe(1, 0, 1), read(None, 2, 3), read(Some(1), 4, 5), read(Some(1), 6, 7)]));
        assert!(!fine(&[maybe(1, 0, 1), read(Some(1), 2, 3), read(None, 4, 5)]));
        assert!(!fine(&[maybe(1, 0, 1), read(Some(1), 2, 3), write(2, 4, 5), read(Some(1), 6, 7)]));
    }

    #[test]
    fn a_lost_acknowledged_write_is_caught() {
        assert!(!fine(&[write(1, 0, 1), write(2, 2, 3), read(Some(2), 4, 5), read(Some(1), 6, 7)]));
    }

    #[test]
    fn split_brain_is_caught() {
        // Two leaders at once: each client sees only its own writes.
        let history =
            [write(1, 0, 1), write(2, 0, 1), read(Some(1), 2, 3), read(Some(2), 2, 3), read(Some(1), 4, 5)];
        assert!(!fine(&history));
    }

    #[test]
    fn a_search_without_budget_is_undecided() {
        let history = correct(200, 10, 1, 0, 1);
        assert_eq!(check_within(&history, 10), Verdict::Undecided { keys: vec![0] });
    }

    #[test]
    fn correct_histories_pass_and_injected_stale_reads_do_not() {
        for seed in 0..10 {
            let history = correct(5000, 12, 100, 1, seed);
            assert_eq!(check(&history), Verdict::Linearizable, "seed {seed}");
            let (stale, at) = with_a_stale_read(&history, &mut Random::new(seed)).unwrap();
            assert!(matches!(check(&stale), Verdict::Violated { .. }), "seed {seed}: {:?}", stale[at]);
        }
    }

    /// Compares the search with an enumeration of all orders, on small histories.
    #[test]
    fn the_search_agrees_with_trying_every_order() {
        fn explained(state: Option<u64>, rest: &[Operation]) -> bool {
            if rest.iter().all(|o| o.ending == Ending::Info) {
                return true;
            }
            let first_end =
                rest.iter().filter(|o| o.ending != Ending::Info).map(|o| o.end_ns).min().unwrap_or(u64::MAX);
            (0..rest.len()).filter(|&i| rest[i].start_ns <= first_end).any(|i| {
                step(&rest[i]).and_then(|step| allowed(state, &step)).is_some_and(|state| {
                    let mut rest = rest.to_vec();
                    rest.remove(i);
                    explained(state, &rest)
                })
            })
        }
        let (mut good, mut bad) = (0, 0);
        for seed in 0..3000 {
            let mut random = Random::new(seed);
            let mut history = correct(7, 3, 1, 10, seed);
            for operation in &mut history {
                operation.key = 1;
                if operation.action == Action::Read
                    && matches!(operation.ending, Ending::Ok(_))
                    && random.chance(30)
                {
                    operation.ending = Ending::Ok(random.chance(80).then(|| random.below(7)));
                }
            }
            let kept: Vec<Operation> = history
                .iter()
                .filter(|o| !(o.action == Action::Read && o.ending == Ending::Info))
                .cloned()
                .collect();
            let expected = explained(None, &kept);
            assert_eq!(fine(&history), expected, "seed {seed}: {history:#?}");
            if expected { good += 1 } else { bad += 1 }
        }
        assert!(good > 200 && bad > 200, "{good} good, {bad} bad");
    }
}
