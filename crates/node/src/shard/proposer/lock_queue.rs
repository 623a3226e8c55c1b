//! Holds back the batches that need a slot which a cross-slot request has locked, or which has a
//! [mark](crate::shard::rounds::marks).
//!
//! Later batches of the same connection wait behind them. Those that wait for a lock all precede the next one, so none
//! starves. Those that wait for a mark do not, because its round may be decided only after that lock.

use super::Proposer;
use super::submission::Submission;
use crate::shard::epochs::lock_wait_limit;
use crate::shard::rounds::marks::{Holder, Marks};
use kvorum_cluster::SlotSet;
use kvorum_replica::Batch;
use std::collections::BTreeSet;
use std::num::NonZero;
use std::sync::Arc;

#[derive(Default)]
pub(super) struct LockQueue {
    /// In the order of their arrival.
    held: Vec<Submission>,
    arrivals: u64,
    /// Whether one of them waits for a lock.
    awaits_lock: bool,
    /// Whether released batches may still wait for their entry.
    has_released: bool,
}

/// Batches that must keep their order.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Sequence {
    Connection(u64),
    Runs,
}

impl Sequence {
    fn of(submission: &Submission) -> Option<Sequence> {
        if submission.batch.run().is_some() {
            return Some(Sequence::Runs);
        }
        // The log keeps the batches of a session in order.
        let author = submission.out.author();
        (author != 0 && submission.batch.tag().is_none()).then_some(Sequence::Connection(author))
    }
}

impl LockQueue {
    pub(super) fn held(&mut self) -> &mut [Submission] {
        &mut self.held
    }

    /// Whether a batch that has waited for a lock is not proposed yet.
    pub(super) fn precedes_next_lock(&mut self, waiting: &[Submission]) -> bool {
        self.has_released = self.has_released && waiting.iter().any(|it| it.lock_wait.has_met_lock);
        self.has_released || self.awaits_lock
    }

    /// Leaves exactly those batches in `waiting` that may be proposed now.
    #[inline]
    pub(super) fn sort(&mut self, proposer: &Proposer, waiting: &mut Vec<Submission>) {
        let locked = proposer.replica.epochs.locked_slots().filter(|_| proposer.leads());
        if locked.is_some() || !self.held.is_empty() || proposer.replica.rounds.marks.are_active() {
            self.sort_all(proposer, locked.as_ref(), waiting);
        }
    }

    fn sort_all(&mut self, proposer: &Proposer, locked: Option<&SlotSet>, waiting: &mut Vec<Submission>) {
        let now = proposer.environment.now();
        let marks = proposer.leads().then_some(&proposer.replica.rounds.marks);
        let mut held_sequences = BTreeSet::new();
        self.awaits_lock = false;
        for mut submission in self.take_in_order(waiting) {
            let sequence = Sequence::of(&submission);
            let meets_lock = meets_lock(proposer, &mut submission, locked);
            let meets_mark = marks.is_some_and(|marks| meets_mark(marks, &mut submission));
            let must_wait =
                meets_lock || meets_mark || sequence.as_ref().is_some_and(|it| held_sequences.contains(it));
            let wait = &mut submission.lock_wait;
            if let Some(mark) = &wait.mark {
                mark.set_waiting(must_wait);
            }
            if must_wait {
                wait.since.get_or_insert(now);
            }
            let is_overdue = wait
                .since
                .is_some_and(|since| now > since + lock_wait_limit(&submission.batch, proposer.timeout));
            // A client that has left may have sent it again on another connection.
            let gives_up =
                if must_wait { is_overdue } else { wait.since.is_some() && submission.out.is_abandoned() };
            if gives_up && sequence != Some(Sequence::Runs) {
                end_lock_wait(proposer, &mut submission);
                submission.timed_out();
            } else if must_wait {
                self.awaits_lock |= meets_lock;
                held_sequences.extend(sequence);
                self.held.push(submission);
            } else {
                self.has_released |= wait.has_met_lock;
                // A large write returns to the queue when its chunks are logged.
                if submission.wants_upload() {
                    submission.lock_wait.arrival = None;
                }
                waiting.push(submission);
            }
        }
    }

    /// Takes all batches. A held one stays behind those that have arrived before it.
    fn take_in_order(&mut self, waiting: &mut Vec<Submission>) -> impl Iterator<Item = Submission> + use<> {
        for submission in waiting.iter_mut().filter(|it| it.lock_wait.arrival.is_none()) {
            self.arrivals += 1;
            submission.lock_wait.arrival = NonZero::new(self.arrivals);
        }
        let mut reversed = Vec::with_capacity(self.held.len() + waiting.len());
        while let Some(held) = self.held.pop() {
            while let Some(later) = waiting.pop_if(|it| it.lock_wait.arrival > held.lock_wait.arrival) {
                reversed.push(later);
            }
            reversed.push(held);
        }
        reversed.extend(waiting.drain(..).rev());
        reversed.into_iter().rev()
    }
}

/// Whether a batch waits for the current lock. It then does so until the shard has none.
fn meets_lock(proposer: &Proposer, submission: &mut Submission, locked: Option<&SlotSet>) -> bool {
    let script = submission.lock_wait.script.take();
    let Some(locked) = locked else {
        end_lock_wait(proposer, submission);
        return false;
    };
    let Submission { batch, lock_wait, .. } = submission;
    if lock_wait.command.is_none() {
        // The level rises when the lock has ended.
        let awaits_level = (batch.level() > proposer.replica.proposed_level()).then_some(0);
        lock_wait.command = script
            .or_else(|| first_locked(proposer, batch, locked))
            .or(awaits_level)
            .map(|n| batch.command(n));
    }
    lock_wait.has_met_lock |= lock_wait.command.is_some();
    lock_wait.command.is_some()
}

fn end_lock_wait(proposer: &Proposer, submission: &mut Submission) {
    if let Some(command) = submission.lock_wait.command.take() {
        proposer.replica.epochs.record_lock_wait(command, submission.lock_wait.since.unwrap_or_default());
    }
}

fn first_locked(proposer: &Proposer, batch: &Batch, locked: &SlotSet) -> Option<usize> {
    #[cfg(feature = "bugs")]
    if kvorum_bugs::has(kvorum_bugs::Bug::WritesIgnoreLocks) {
        return None;
    }
    // Decisions claim the proposer without a gap, so a flush that waited for them would starve.
    if locked.is_empty() && !proposer.replica.epochs.ends_in_lock() {
        return None;
    }
    batch
        .commands()
        .position(|(command, db, args)| command.meets_lock(db, &args, &|slot| locked.contains(slot)))
}

/// Whether a batch waits for a mark. One that may pass a later mark gets its own.
fn meets_mark(marks: &Arc<Marks>, submission: &mut Submission) -> bool {
    // Other batches overtake a large write until its chunks are logged.
    if !marks.are_active() || submission.batch.run().is_some() || submission.wants_upload() {
        return false;
    }
    let Submission { batch, out, lock_wait, .. } = submission;
    let footprint = lock_wait.footprint.get_or_insert_with(|| Arc::new(batch.footprint(&**out)));
    if lock_wait.mark.is_none() && marks.meets_write(footprint) {
        lock_wait.mark = Some(marks.add(Arc::clone(footprint), Holder::Waiter));
    }
    lock_wait.mark.as_ref().is_some_and(|mark| marks.holds_write(footprint, mark.ticket()))
}
