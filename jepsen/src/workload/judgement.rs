//! The result of a judge, and the judge of all workloads on single registers.

use std::collections::BTreeMap;
use std::time::Duration;

use kvorum_testkit::check::search::{Answer, Finds, Step, search, second_opinion, smallest_part};

use super::{Op, Operation};

/// Steps that the search may take for one register.
const BUDGET: u64 = 5_000_000;
/// Steps that each search may take while the smallest part of a history is looked for.
const PART_BUDGET: u64 = 200_000;
/// Time for the second judge to answer for one register.
const SECOND_LIMIT: Duration = Duration::from_secs(60);

/// The result of a judge.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub(crate) struct CheckResult {
    /// What was checked, with numbers.
    pub(crate) checked: String,
    /// The contradictions to the promises.
    pub(crate) anomalies: Vec<Anomaly>,
    /// The questions that the judge could not answer. A test with one has no verdict, unless there are anomalies.
    pub(crate) undecided: Vec<String>,
}

/// One contradiction to the promises.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Anomaly {
    /// Its name in the literature, or in plain words.
    pub(crate) name: &'static str,
    /// The contradiction in a sentence.
    pub(crate) why: String,
    /// The indexes of the operations that show it, and no others.
    pub(crate) operations: Vec<usize>,
}

/// Judges the registers of a history, each by itself. Two judges of different origin are asked.
///
/// `access` tells the register of an operation, what the operation finds there and what it writes; `None` for an operation that says nothing.
pub(super) fn linearizable<O: Op>(
    history: &[Operation<O>],
    access: impl Fn(&Operation<O>) -> Option<(u64, Finds, Option<u64>)>,
) -> CheckResult {
    let mut registers: BTreeMap<u64, Vec<(usize, Step)>> = BTreeMap::new();
    for (at, operation) in history.iter().enumerate() {
        if let Some((key, finds, writes)) = access(operation) {
            registers.entry(key).or_default().push((at, operation.step(finds, writes)));
        }
    }
    let mut judgement = CheckResult::default();
    let (mut operations, count) = (0, registers.len());
    for (key, steps) in registers {
        let (indexes, steps): (Vec<usize>, Vec<Step>) = steps.into_iter().unzip();
        operations += steps.len();
        let answer = search(&steps, BUDGET);
        let second = match answer {
            Answer::Undecided => None,
            _ => second_opinion(&steps, SECOND_LIMIT),
        };
        match (answer, second) {
            (Answer::Order, Some(true)) => {}
            (Answer::NoOrder { .. }, Some(false)) => {
                let part = smallest_part(&steps, PART_BUDGET).unwrap_or_else(|| (0..steps.len()).collect());
                judgement.anomalies.push(Anomaly {
                    name: name(&steps, &part),
                    why: format!("no order of these operations on register {key} explains their results"),
                    operations: part.iter().map(|&at| indexes[at]).collect(),
                });
            }
            (Answer::Undecided, _) => {
                judgement.undecided.push(format!("the search for an order of register {key} takes too long"))
            }
            (_, None) => {
                judgement.undecided.push(format!("the second judge has no answer for register {key}"))
            }
            (answer, Some(second)) => judgement.undecided.push(format!(
                "the judges disagree on register {key}: {answer:?}, and linearizable = {second} by todc-utils"
            )),
        }
    }
    judgement.checked =
        format!("{operations} operations on {count} registers, by two judges: linearizability");
    judgement
}

/// A number that an operation returned.
#[derive(Clone, Copy, Debug)]
pub(super) struct Reading {
    /// The index of the operation.
    pub(super) at: usize,
    pub(super) start_ns: u64,
    pub(super) end_ns: u64,
    pub(super) value: u64,
    /// Whether the operation made the number: no other one may make it, too.
    pub(super) is_new: bool,
}

/// Judges numbers that only grow. An operation that started after another one had ended returns a greater number, or the same when it only
/// reads. Returns at most one anomaly of each kind.
pub(super) fn growing(what: &str, readings: &[Reading]) -> Vec<Anomaly> {
    let mut anomalies = Vec::new();
    let mut made: BTreeMap<u64, &Reading> = BTreeMap::new();
    let twice = readings
        .iter()
        .filter(|reading| reading.is_new)
        .find_map(|reading| made.insert(reading.value, reading).map(|earlier| (earlier, reading)));
    if let Some((first, second)) = twice {
        let why = format!("{what} gave {} to two operations", first.value);
        anomalies.push(Anomaly { name: "same number twice", why, operations: vec![first.at, second.at] });
    }
    let (mut by_start, mut by_end): (Vec<&Reading>, Vec<&Reading>) =
        (readings.iter().collect(), readings.iter().collect());
    by_start.sort_by_key(|reading| reading.start_ns);
    by_end.sort_by_key(|reading| reading.end_ns);
    let mut ended = by_end.into_iter().peekable();
    let mut greatest: Option<&Reading> = None;
    for reading in by_start {
        while let Some(before) = ended.next_if(|before| before.end_ns < reading.start_ns) {
            greatest = greatest.filter(|greatest| greatest.value >= before.value).or(Some(before));
        }
        if let Some(before) = greatest.filter(|before| before.value > reading.value) {
            let why = format!("{what} was {}, and later {}", before.value, reading.value);
            anomalies.push(Anomaly { name: "went back", why, operations: vec![before.at, reading.at] });
            break;
        }
    }
    anomalies
}

/// The kind of an anomaly of a register, when its smallest part shows it.
fn name(steps: &[Step], part: &[usize]) -> &'static str {
    let replaced = part.iter().filter(|&&at| steps[at].writes.is_some()).map(|&at| steps[at].finds);
    let replaced: Vec<Finds> = replaced.filter(|finds| matches!(finds, Finds::Exactly(_))).collect();
    if (1..replaced.len()).any(|at| replaced[..at].contains(&replaced[at])) {
        return "lost update";
    }
    let value_read = |step: &Step| match (step.finds, step.writes) {
        (Finds::Exactly(value), None) => Some(value),
        _ => None,
    };
    // The read that returned an old value, and the write that it should have seen.
    let stale = part.iter().map(|&at| &steps[at]).filter(|step| value_read(step).is_some());
    let Some(stale) = stale.max_by_key(|step| step.start_ns) else { return "not linearizable" };
    let newer = part.iter().map(|&at| &steps[at]).filter(|step| {
        step.end_ns.is_some_and(|end| end < stale.start_ns) && Some(step.writes) != value_read(stale)
    });
    let Some(newer) = newer.filter(|step| step.writes.is_some()).max_by_key(|step| step.start_ns) else {
        return "not linearizable";
    };
    let later = || steps.iter().filter(|step| step.start_ns > newer.start_ns);
    if later().any(|step| step.start_ns > stale.start_ns && step.finds == Finds::Exactly(newer.writes)) {
        "stale read"
    } else if later().all(|step| step.writes.is_none()) {
        "lost write"
    } else {
        "stale read or lost write"
    }
}
