//! The judge of jobs: clients add them, take them and finish them. For the workloads `queue` and `groups`.

use std::collections::BTreeMap;

use super::{Anomaly, Ending, Op, Operation};

/// The life of a job. Operations are indexes into the history.
#[derive(Default, Debug)]
pub(super) struct Job {
    /// The operation that added it. There is one at most.
    pub(super) added: Option<usize>,
    /// The operations that returned it as a new job.
    pub(super) taken: Vec<usize>,
    /// The operations that returned it as a job of another client.
    pub(super) claimed: Vec<usize>,
    /// The operations that may have finished it. `Some(false)`: there was no such job to finish; `None`: the outcome is unknown.
    pub(super) finished: Vec<(usize, Option<bool>)>,
    /// The last read of its queue, and how often the job was there.
    pub(super) left: Option<(usize, usize)>,
}

/// Judges the jobs of one queue. Returns at most one anomaly for each job, and one for their order.
pub(super) fn evaluate<O: Op>(history: &[Operation<O>], jobs: &BTreeMap<u64, Job>) -> Vec<Anomaly> {
    let anomalies = jobs.iter().filter_map(|(number, job)| check_job(history, *number, job));
    anomalies.chain(check_order(history, jobs)).collect()
}

fn check_job<O: Op>(history: &[Operation<O>], number: u64, job: &Job) -> Option<Anomaly> {
    let left = job.left.filter(|(_, count)| *count > 0).map(|(read, _)| read);
    let seen: Vec<usize> = job.taken.iter().chain(&job.claimed).copied().chain(left).collect();
    let anomaly = |name, why: &str, mut operations: Vec<usize>| {
        operations.extend(job.added);
        operations.sort_unstable();
        operations.dedup();
        Some(Anomaly { name, why: format!("job {number} {why}"), operations })
    };
    match (job.added, seen.first()) {
        (None, Some(&seen)) => return anomaly("unwritten value", "was never added", vec![seen]),
        (Some(added), Some(&seen)) if !history[added].may_have_run() => {
            return anomaly("read of a refused write", "is there, but its addition was refused", vec![seen]);
        }
        _ => {}
    }
    if let [first, second, ..] = job.taken[..] {
        return anomaly("delivered twice", "was given to two clients as a new one", vec![first, second]);
    }
    let done: Vec<usize> =
        job.finished.iter().filter(|(_, done)| *done == Some(true)).map(|(at, _)| *at).collect();
    if let [first, second, ..] = done[..] {
        return anomaly("finished twice", "was finished twice", vec![first, second]);
    }
    if let Some(&done) = done.first()
        && let Some(&back) = seen.iter().find(|&&seen| history[seen].start_ns > history[done].end_ns)
    {
        return anomaly("came back", "was finished, and came back", vec![done, back]);
    }
    // Some other operation may have finished the job before this moment.
    let may_be_done = |at: usize| {
        let others = job.finished.iter().filter(|(other, done)| *other != at && *done != Some(false));
        others.into_iter().any(|(other, _)| history[*other].start_ns < history[at].end_ns)
    };
    let missed = job.finished.iter().filter(|(_, done)| *done == Some(false)).map(|(at, _)| *at);
    if let Some(missed) = missed.into_iter().find(|&at| !may_be_done(at)) {
        let taken = job.taken.iter().chain(&job.claimed).copied();
        return anomaly("lost job", "was taken, and is gone before it was finished", {
            taken.take(1).chain([missed]).collect()
        });
    }
    match job.left {
        Some((read, count)) if count > 1 => anomaly("doubled job", "is there twice", vec![read]),
        Some((read, 0)) => {
            let is_certain =
                !seen.is_empty() || job.added.is_some_and(|added| history[added].done().is_some());
            let is_lost = is_certain && !may_be_done(read);
            is_lost.then(|| anomaly("lost job", "is gone, and was not finished", vec![read]))?
        }
        _ => None,
    }
}

/// Jobs are taken in the order in which they were added.
fn check_order<O: Op>(history: &[Operation<O>], jobs: &BTreeMap<u64, Job>) -> Option<Anomaly> {
    let certain = |job: &Job| match (job.added, &job.taken[..]) {
        (Some(added), &[taken]) if matches!(history[added].ending, Ending::Ok(_)) => Some((added, taken)),
        _ => None,
    };
    let lives: Vec<(u64, (usize, usize))> =
        jobs.iter().filter_map(|(number, job)| Some((*number, certain(job)?))).collect();
    let precedes = |first: usize, second: usize| history[first].end_ns < history[second].start_ns;
    for (early, (added, taken)) in &lives {
        let passes = |(_, (other_added, other_taken)): &&(u64, (usize, usize))| {
            precedes(*added, *other_added) && precedes(*other_taken, *taken)
        };
        if let Some((late, (other_added, other_taken))) = lives.iter().find(passes) {
            let why = format!("job {late} was added after job {early}, and taken before it");
            let mut operations = vec![*added, *taken, *other_added, *other_taken];
            operations.sort_unstable();
            return Some(Anomaly { name: "wrong order", why, operations });
        }
    }
    None
}
