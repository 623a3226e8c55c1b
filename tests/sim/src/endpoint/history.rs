//! Checks what clients saw against the final data.
//!
//! Every write leaves its ID in the data, so the data tell which writes ran, how often and in which order.
//! An operation's ID is its index in the history.

use std::collections::BTreeMap;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Action {
    /// Appends its ID to a log, and returns the new length.
    Append { log: usize },
    /// Returns the length of a log. Its client may have been woken by a push that followed an append.
    Read { log: usize, after: Option<usize> },
    /// Pushes its ID to the queue. It follows an append in its pipeline.
    Push,
    /// Blocks, moves an ID from the queue to a list of its own, and returns it.
    Pop,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Ending {
    Pending,
    Returned(usize),
    /// A definite error, or the timeout of a blocked command.
    NoEffect,
    Unknown,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Operation {
    pub(super) machine: u64,
    pub(super) connection: u64,
    pub(super) action: Action,
    pub(super) ending: Ending,
    /// The operations from this ID on were sent after its reply arrived.
    pub(super) precedes: usize,
}

/// The IDs in the data.
#[derive(Clone, Default, Debug)]
pub(super) struct FinalState {
    pub(super) logs: Vec<Vec<usize>>,
    pub(super) queue: Vec<usize>,
    /// By the ID of the pop.
    pub(super) popped: BTreeMap<usize, Vec<usize>>,
}

pub(super) fn check(history: &[Operation], state: &FinalState) -> Result<(), String> {
    // For each write, the true reply of every execution.
    let mut runs = vec![Vec::new(); history.len()];
    let appends = state.logs.iter().flat_map(|log| log.iter().copied().zip(1..));
    let pushes = state.popped.values().flatten().chain(&state.queue).map(|id| (*id, 0));
    let pops = state.popped.iter().flat_map(|(id, elements)| elements.iter().map(|element| (*id, *element)));
    for (id, reply) in appends.chain(pushes).chain(pops) {
        runs.get_mut(id).ok_or_else(|| format!("replies are true: no client wrote {id}"))?.push(reply);
    }
    invariant_writes_run_once_with_true_replies(history, &runs)?;
    (0..state.logs.len()).try_for_each(|log| invariant_order_holds(history, &runs, log))
}

fn invariant_writes_run_once_with_true_replies(
    history: &[Operation],
    runs: &[Vec<usize>],
) -> Result<(), String> {
    for (id, (operation, runs)) in history.iter().zip(runs).enumerate() {
        let violated = match (operation.action, operation.ending, &runs[..]) {
            (_, Ending::Pending, _) => "every command is answered",
            (_, _, [_, _, ..]) => "no write runs twice",
            (Action::Read { .. }, ..) | (_, Ending::Unknown, _) | (_, Ending::NoEffect, []) => continue,
            (Action::Push, Ending::Returned(_), [_]) => continue,
            (_, Ending::Returned(reply), [truth]) if reply == *truth => continue,
            _ => "replies are true",
        };
        return Err(format!("{violated}: operation {id}, {operation:?}, ran as {runs:?}"));
    }
    Ok(())
}

/// An operation on a log follows those of its connection, those that were answered before it was sent, and
/// the append whose signal its client has received.
fn invariant_order_holds(history: &[Operation], runs: &[Vec<usize>], of_log: usize) -> Result<(), String> {
    // A read of length n lies between the appends n and n + 1.
    let position = |id: usize| match (history[id].action, history[id].ending) {
        (Action::Append { log }, _) if log == of_log => runs[id].first().map(|len| 2 * len),
        (Action::Read { log, .. }, Ending::Returned(len)) if log == of_log => Some(2 * len + 1),
        _ => None,
    };
    let placed: Vec<_> = (0..history.len()).filter_map(|id| Some((id, position(id)?))).collect();
    for (n, &(id, at)) in placed.iter().enumerate() {
        let later = history[id];
        for &(earlier_id, _) in placed[..n].iter().filter(|(_, earlier_at)| *earlier_at > at) {
            let earlier = history[earlier_id];
            let is_signalled = later.action == Action::Read { log: of_log, after: Some(earlier_id) };
            let is_before = earlier.ending != Ending::Unknown && (earlier.precedes <= id || is_signalled);
            if is_before || earlier.connection == later.connection {
                return Err(format!(
                    "order holds: operation {id}, {later:?}, overtook {earlier_id}, {earlier:?}"
                ));
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_invariant_can_fail() {
        let operation = |connection, action, reply| Operation {
            machine: 1,
            connection,
            action,
            ending: Ending::Returned(reply),
            precedes: 5,
        };
        let history = [
            operation(1, Action::Read { log: 0, after: None }, 0),
            operation(1, Action::Append { log: 0 }, 1),
            operation(1, Action::Push, 1),
            operation(2, Action::Pop, 2),
            operation(2, Action::Read { log: 0, after: Some(1) }, 1),
            operation(3, Action::Read { log: 0, after: None }, 1),
        ];
        let mut state = FinalState { logs: vec![vec![1]], queue: Vec::new(), popped: [(3, vec![2])].into() };
        assert_eq!(check(&history, &state), Ok(()));
        for (id, ending, violated) in [
            (0, Ending::Returned(1), "order holds"),
            (4, Ending::Returned(0), "order holds"),
            (5, Ending::Returned(0), "order holds"),
            (1, Ending::Returned(2), "replies are true"),
            (3, Ending::NoEffect, "replies are true"),
            (2, Ending::Pending, "every command is answered"),
        ] {
            let mut changed = history;
            changed[id].ending = ending;
            assert!(check(&changed, &state).unwrap_err().starts_with(violated), "{id}");
        }
        state.queue.push(2);
        assert!(check(&history, &state).unwrap_err().starts_with("no write runs twice"));
    }
}
