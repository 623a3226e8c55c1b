//! Checks that what clients saw is strictly serializable, in an order that keeps that of each pipeline.
//!
//! The final journals tell which operations ran and in which order, and with that every true length and balance.
//! An operation's ID is its index in the history.

use super::requests::{Form, ID_BYTES, JOURNAL_TTL_MS, Request, Step};
use kvorum_testkit::Value;
use kvorum_testkit::check::cycles::{Dependencies, Reason};
use std::collections::{BTreeMap, BTreeSet};

#[derive(Clone, PartialEq, Debug)]
pub(super) enum Ending {
    Pending,
    /// The reply of each step.
    Returned(Vec<Value>),
    /// A definite error, or a changed watched key.
    NoEffect,
    Unknown,
}

#[derive(Clone, Debug)]
pub(super) struct Operation {
    pub(super) machine: u64,
    pub(super) connection: u64,
    /// The ID of the first operation that was sent together with it.
    pub(super) pipeline: usize,
    /// Its endpoint has died during its pipeline, of which a prefix must have run.
    pub(super) is_cut_off: bool,
    pub(super) request: Request,
    /// Accounts, each with the length of its journal as it was read under WATCH.
    pub(super) watched: Vec<(usize, usize)>,
    pub(super) ending: Ending,
    /// The operations from this ID on were sent after its reply arrived.
    pub(super) precedes: usize,
}

#[derive(Clone, Default, Debug)]
pub(super) struct FinalState {
    pub(super) journals: Vec<Vec<usize>>,
    pub(super) balances: Vec<i64>,
    /// The elements of all queues.
    pub(super) queued: Vec<usize>,
    /// The reply to each operation's [`Step::evidence`].
    pub(super) evidence: BTreeMap<usize, Value>,
}

pub(super) fn check(history: &[Operation], state: &FinalState) -> Result<(), String> {
    let mut check = Check::new(history, state)?;
    for (id, operation) in history.iter().enumerate() {
        check.operation(id).map_err(|violated| format!("{violated}: operation {id}, {operation:?}"))?;
    }
    check.invariant_elements_exist_once()?;
    check.invariant_an_order_exists()
}

struct Check<'a> {
    history: &'a [Operation],
    state: &'a FinalState,
    /// By ID and account: the length of the journal after that operation.
    positions: BTreeMap<(usize, usize), usize>,
    /// For each account, the balance at each length of its journal.
    balances: Vec<Vec<i64>>,
    dependencies: Dependencies,
    /// The last operation of each connection that ran on each account.
    last_on_slot: BTreeMap<(u64, usize), usize>,
    /// The last operation of each pipeline that ran.
    last_in_pipeline: BTreeMap<usize, usize>,
    /// The pipelines that were cut off at an operation that did not run.
    ended_pipelines: BTreeSet<usize>,
}

impl<'a> Check<'a> {
    fn new(history: &'a [Operation], state: &'a FinalState) -> Result<Check<'a>, String> {
        let times = history.iter().zip(0..).map(|(operation, id)| match operation.ending {
            Ending::Returned(_) => Some((id, Some(operation.precedes as u64 - 1))),
            Ending::NoEffect => None,
            Ending::Pending | Ending::Unknown => Some((id, None)),
        });
        let mut dependencies = Dependencies::in_time(&times.collect::<Vec<_>>());
        let (mut positions, mut balances) = (BTreeMap::new(), Vec::new());
        for (account, journal) in state.journals.iter().enumerate() {
            let mut own = vec![0];
            for (before, &id) in journal.iter().enumerate() {
                let steps = history.get(id).map_or(&[][..], |operation| &operation.request.steps);
                if !steps.contains(&Step::Append(account)) {
                    return Err(format!("replies are true: no client wrote {id} to journal {account}"));
                }
                if positions.insert((id, account), before + 1).is_some() {
                    return Err(format!("no write runs twice: operation {id}, {:?}", history[id]));
                }
                own.push(own[before] + steps.iter().map(|step| change(*step, account)).sum::<i64>());
            }
            if own.last() != state.balances.get(account) {
                return Err(format!("no update is lost: account {account}: {own:?}, {:?}", state.balances));
            }
            balances.push(own);
            for pair in journal.windows(2) {
                dependencies.add(pair[0], pair[1], Reason::Ww, false);
            }
        }
        Ok(Check {
            history,
            state,
            positions,
            balances,
            dependencies,
            last_on_slot: BTreeMap::new(),
            last_in_pipeline: BTreeMap::new(),
            ended_pipelines: BTreeSet::new(),
        })
    }

    fn operation(&mut self, id: usize) -> Result<(), &'static str> {
        let Operation { request, ending, watched, connection, pipeline, is_cut_off, .. } = &self.history[id];
        let has_appended = |step: &Step| match step {
            Step::Append(account) => Some(self.positions.contains_key(&(id, *account))),
            _ => None,
        };
        let appends: Vec<bool> = request.steps.iter().filter_map(has_appended).collect();
        let has_run = match ending {
            Ending::Pending => return Err("every command is answered"),
            Ending::Returned(_) => Some(true),
            Ending::NoEffect => Some(false),
            Ending::Unknown => appends.first().copied(),
        };
        if appends.iter().any(|has_appended| Some(*has_appended) != has_run) {
            return Err("a request runs whole, as its reply says");
        }
        let replies = if let Ending::Returned(replies) = ending { &replies[..] } else { &[] };
        if !request
            .steps
            .iter()
            .enumerate()
            .all(|(n, step)| self.fits_evidence(id, *step, has_run, replies.get(n)))
        {
            return Err("the final data agree with the replies");
        }
        if has_run == Some(false) && *is_cut_off {
            self.ended_pipelines.insert(*pipeline);
        }
        if has_run != Some(true) {
            return Ok(());
        }
        if self.ended_pipelines.contains(pipeline) {
            return Err("a prefix of a pipeline runs");
        }
        if let Some(earlier) = self.last_in_pipeline.insert(*pipeline, id) {
            self.dependencies.add(earlier, id, Reason::Time, true);
        }
        // The length of each journal that the operation has seen so far.
        let mut lengths = BTreeMap::new();
        for &(account, length) in watched {
            if self.observe(id, account, &mut lengths, Some(length)) != Some(length) {
                return Err("WATCH notices every write");
            }
        }
        for (step, reply) in request.steps.iter().zip(replies) {
            if !self.is_true(id, *step, reply, &mut lengths) {
                return Err("replies are true");
            }
        }
        // Even after an unknown outcome, an endpoint keeps the order on the keys that it knows.
        let declared = if let Form::Script(declared) = request.form { declared } else { usize::MAX };
        for account in request.steps.iter().take(declared).filter_map(|step| step.account()) {
            if let Some(earlier) = self.last_on_slot.insert((*connection, account), id) {
                self.dependencies.add(earlier, id, Reason::Time, true);
            }
        }
        Ok(())
    }

    /// Returns the length that a journal must have for an operation now. Unless that follows from the operation's
    /// append or its earlier reads, it is `seen`, which puts the operation between two appends.
    fn observe(
        &mut self,
        id: usize,
        account: usize,
        lengths: &mut BTreeMap<usize, usize>,
        seen: Option<usize>,
    ) -> Option<usize> {
        let before_append = self.positions.get(&(id, account)).map(|position| position - 1);
        if let Some(known) = lengths.get(&account).copied().or(before_append) {
            return Some(known);
        }
        let journal = &self.state.journals[account];
        let length = seen.filter(|length| *length <= journal.len())?;
        if let Some(earlier) = journal[..length].last() {
            self.dependencies.add(*earlier, id, Reason::Wr, false);
        }
        if let Some(later) = journal.get(length) {
            self.dependencies.add(id, *later, Reason::Rw, false);
        }
        lengths.insert(account, length);
        Some(length)
    }

    fn is_true(
        &mut self,
        id: usize,
        step: Step,
        reply: &Value,
        lengths: &mut BTreeMap<usize, usize>,
    ) -> bool {
        match step {
            Step::Append(account) => {
                let position = self.positions[&(id, account)];
                lengths.insert(account, position);
                length_of(reply) == Some(position)
            }
            Step::Length(account) => {
                let seen = length_of(reply);
                seen.is_some() && self.observe(id, account, lengths, seen) == seen
            }
            Step::Add(account, _) | Step::Balance(account) => {
                let length = self.observe(id, account, lengths, None);
                length.is_some_and(|length| number_of(reply) == Some(self.balances[account][length]))
            }
            Step::Balances => {
                reply.items().is_some_and(|all| all.iter().map(number_of).sum::<Option<i64>>() == Some(0))
            }
            Step::Stamps => reply.items().is_some_and(|all| all.iter().all(|stamp| *stamp == all[0])),
            // A higher one was read at an earlier time than that of its write.
            Step::Ttl(_) => reply.integer().is_some_and(|ttl_ms| ttl_ms <= JOURNAL_TTL_MS),
            // The evidence tells whether the token was missing.
            Step::Rename => true,
            _ => reply.error().is_none(),
        }
    }

    fn fits_evidence(&self, id: usize, step: Step, has_run: Option<bool>, reply: Option<&Value>) -> bool {
        let Some(evidence) = step.evidence(id).map(|_| &self.state.evidence[&id]) else { return true };
        let creation = || &self.history[id - 1].ending;
        match (step, reply) {
            (Step::Move { .. }, Some(Value::Null)) => evidence.items() == Some(&[]),
            (Step::Move { .. }, Some(element)) => evidence.items() == Some(std::slice::from_ref(element)),
            (Step::Move { .. }, None) => {
                evidence.items().is_some_and(|moved| moved.len() <= usize::from(has_run != Some(false)))
            }
            (Step::Persist, Some(reply)) => (reply.integer() == Some(1)) == (evidence.integer() == Some(-1)),
            (Step::Persist, None) => has_run != Some(false) || evidence.integer() != Some(-1),
            (_, Some(reply)) if *reply == Value::ok() => evidence.integer() == Some(2),
            (_, Some(_)) => evidence.integer() == Some(0) && !matches!(creation(), Ending::Returned(_)),
            (_, None) => match evidence.integer() {
                Some(0) => !matches!(creation(), Ending::Returned(_)),
                Some(1) => true,
                names => names == Some(2) && has_run.is_none(),
            },
        }
    }

    /// A pushed element is in a queue, in the list of a move, or in the reply of a pop.
    fn invariant_elements_exist_once(&self) -> Result<(), String> {
        let moved = self.state.evidence.values().filter_map(Value::items).flatten();
        let pops = || self.history.iter().filter(|operation| operation.request.steps == [Step::Pop]);
        let popped = pops().filter_map(|operation| match &operation.ending {
            Ending::Returned(replies) => replies[0].items()?.last(),
            _ => None,
        });
        let taken = moved.chain(popped).map(|element| id_of(element).unwrap_or(usize::MAX));
        let mut copies = BTreeMap::<usize, usize>::new();
        for id in taken.chain(self.state.queued.iter().copied()) {
            *copies.entry(id).or_default() += 1;
        }
        let mut unknown_pops = pops().filter(|operation| operation.ending == Ending::Unknown).count();
        for (id, operation) in self.history.iter().enumerate() {
            if !operation.request.steps.iter().any(|step| matches!(step, Step::Push(_))) {
                continue;
            }
            match (&operation.ending, copies.remove(&id).unwrap_or(0)) {
                (Ending::Returned(_), 1) | (Ending::NoEffect, 0) | (Ending::Unknown, 0 | 1) => {}
                (Ending::Returned(_), 0) if unknown_pops > 0 => unknown_pops -= 1,
                (_, count) => return Err(format!("an element exists once: {count} of {id}, {operation:?}")),
            }
        }
        copies.keys().next().map_or(Ok(()), |id| Err(format!("replies are true: no client pushed {id}")))
    }

    fn invariant_an_order_exists(&self) -> Result<(), String> {
        let Some(cycle) = self.dependencies.cycles().into_iter().next() else { return Ok(()) };
        let operations: Vec<_> = cycle.transactions.iter().map(|id| (id, &self.history[*id])).collect();
        Err(format!("the history is strictly serializable: {}: {operations:?}", cycle.name))
    }
}

fn change(step: Step, of_account: usize) -> i64 {
    match step {
        Step::Add(account, by) | Step::Set { account, by, .. } if account == of_account => by,
        _ => 0,
    }
}

/// The number of IDs in a journal of this many bytes.
pub(super) fn length_of(bytes: &Value) -> Option<usize> {
    Some(usize::try_from(bytes.integer()?).ok()? / ID_BYTES)
}

/// A missing key counts as 0.
pub(super) fn number_of(value: &Value) -> Option<i64> {
    if *value == Value::Null { Some(0) } else { value.integer().or_else(|| value.text()?.parse().ok()) }
}

pub(super) fn id_of(element: &Value) -> Option<usize> {
    element.text()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use Step::{Add, Append, Length, Push};

    #[test]
    fn each_invariant_can_fail() {
        let returned =
            |replies: &[i64]| Ending::Returned(replies.iter().copied().map(Value::Integer).collect());
        let operation = |connection, steps: &[Step], replies: &[i64]| Operation {
            machine: 1,
            connection,
            pipeline: connection as usize,
            is_cut_off: false,
            request: Request { form: Form::Transaction, steps: steps.to_vec() },
            watched: Vec::new(),
            ending: returned(replies),
            precedes: 4,
        };
        let history = [
            operation(1, &[Append(0), Add(0, -3), Append(1), Add(1, 3)], &[5, -3, 5, 3]),
            operation(2, &[Length(0), Length(1)], &[0, 0]),
            operation(1, &[Length(1)], &[5]),
            operation(3, &[Push(0)], &[1]),
            Operation { precedes: 5, ..operation(4, &[Length(0)], &[5]) },
        ];
        let state = FinalState {
            journals: vec![vec![0], vec![0]],
            balances: vec![-3, 3],
            queued: vec![3],
            evidence: BTreeMap::new(),
        };
        assert_eq!(check(&history, &state), Ok(()));
        for (id, ending, violated) in [
            (0, returned(&[5, -3, 5, 6]), "replies are true"),
            (0, Ending::NoEffect, "a request runs whole"),
            (1, returned(&[5, 0]), "the history is strictly serializable"),
            (2, returned(&[0]), "the history is strictly serializable"),
            (4, returned(&[0]), "the history is strictly serializable"),
            (3, Ending::NoEffect, "an element exists once"),
            (3, Ending::Pending, "every command is answered"),
        ] {
            let mut changed = history.clone();
            changed[id].ending = ending;
            assert!(check(&changed, &state).unwrap_err().starts_with(violated), "{id}");
        }
        let pipelined = [
            operation(1, &[Append(0)], &[5]),
            operation(1, &[Append(1)], &[5]),
            operation(2, &[Length(1), Length(0)], &[5, 0]),
        ];
        let both =
            FinalState { journals: vec![vec![0], vec![1]], balances: vec![0, 0], ..FinalState::default() };
        assert!(check(&pipelined, &both).unwrap_err().starts_with("the history is strictly serializable"));
        let lost = pipelined.map(|it| Operation { ending: Ending::Unknown, is_cut_off: true, ..it });
        let hole = FinalState { journals: vec![vec![], vec![1]], ..both };
        assert!(check(&lost, &hole).unwrap_err().starts_with("a prefix of a pipeline runs"));
        let twice = FinalState { journals: vec![vec![0, 0], vec![0]], ..state.clone() };
        assert!(check(&history, &twice).unwrap_err().starts_with("no write runs twice"));
        let lost = FinalState { balances: vec![-3, 0], ..state };
        assert!(check(&history, &lost).unwrap_err().starts_with("no update is lost"));
    }
}
