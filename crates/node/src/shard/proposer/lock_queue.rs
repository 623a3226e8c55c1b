//! Holds back the batches that need a slot which a cross-slot request has locked.
//!
//! Later batches of the same connection wait behind them. They all precede the next lock, so none starves.

use super::Proposer;
use super::submission::Submission;
use crate::shard::batch::Batch;
use crate::shard::epochs::lock_wait_limit;
use kvorum_cluster::SlotSet;
use kvorum_keyspace::Command;
use std::collections::BTreeSet;

#[derive(Default)]
pub(super) struct LockQueue {
    held: Vec<Submission>,
    /// For each of them, the command that has met the lock.
    commands: Vec<&'static Command>,
    /// Their clients.
    authors: BTreeSet<u64>,
    /// Whether released batches may still wait for their entry.
    has_released: bool,
}

impl LockQueue {
    pub(super) fn held(&mut self) -> &mut [Submission] {
        &mut self.held
    }

    /// Whether a batch that has waited for a lock is not proposed yet.
    pub(super) fn precedes_next_lock(&mut self, waiting: &[Submission]) -> bool {
        self.has_released = self.has_released && waiting.iter().any(|it| it.lock_wait.since.is_some());
        self.has_released || !self.held.is_empty()
    }

    /// Leaves exactly those batches in `waiting` that may be proposed now.
    #[inline]
    pub(super) fn sort(&mut self, proposer: &Proposer, waiting: &mut Vec<Submission>) {
        match proposer.replica.epochs.locked_slots().filter(|_| proposer.leads()) {
            Some(locked) => self.hold(proposer, &locked, waiting),
            None if self.held.is_empty() => {}
            None => self.release(proposer, waiting),
        }
    }

    fn hold(&mut self, proposer: &Proposer, locked: &SlotSet, waiting: &mut Vec<Submission>) {
        let now = proposer.environment.now();
        for mut submission in std::mem::take(waiting) {
            let author = submission.out.author();
            // The link of a session has one batch of a client at a time.
            let is_ordered = author != 0 && submission.batch.tag().is_none();
            let follows_held = (is_ordered && self.authors.contains(&author)).then_some(0);
            let script = submission.lock_wait.script.take();
            // The level rises when the lock has ended.
            let awaits_level = (submission.batch.level() > proposer.replica.proposed_level()).then_some(0);
            let Some(command) =
                script.or_else(|| first_locked(&submission.batch, locked)).or(follows_held).or(awaits_level)
            else {
                waiting.push(submission);
                continue;
            };
            if is_ordered {
                self.authors.insert(author);
            }
            submission.lock_wait.since.get_or_insert(now);
            self.commands.push(submission.batch.command(command));
            self.held.push(submission);
        }
        let is_overdue = |it: &Submission| {
            it.lock_wait.since.is_some_and(|since| now > since + lock_wait_limit(&it.batch, proposer.timeout))
        };
        if self.held.iter().any(is_overdue) {
            for (submission, command) in self.take_all() {
                if is_overdue(&submission) {
                    record_wait(proposer, &submission, command);
                    submission.timed_out();
                } else {
                    self.commands.push(command);
                    self.held.push(submission);
                }
            }
        }
    }

    fn release(&mut self, proposer: &Proposer, waiting: &mut Vec<Submission>) {
        self.authors.clear();
        self.has_released = true;
        let mut released = Vec::new();
        for (submission, command) in self.take_all() {
            record_wait(proposer, &submission, command);
            // Its client may have sent it again on another connection.
            if submission.out.is_abandoned() {
                submission.timed_out();
            } else {
                released.push(submission);
            }
        }
        waiting.splice(..0, released);
    }

    fn take_all(&mut self) -> impl Iterator<Item = (Submission, &'static Command)> + use<> {
        std::mem::take(&mut self.held).into_iter().zip(std::mem::take(&mut self.commands))
    }
}

fn first_locked(batch: &Batch, locked: &SlotSet) -> Option<usize> {
    #[cfg(feature = "bugs")]
    if kvorum_bugs::has(kvorum_bugs::Bug::WritesIgnoreLocks) {
        return None;
    }
    batch
        .commands()
        .position(|(command, db, args)| command.meets_lock(db, &args, &|slot| locked.contains(slot)))
}

fn record_wait(proposer: &Proposer, submission: &Submission, command: &Command) {
    proposer.replica.epochs.record_lock_wait(command, submission.lock_wait.since.unwrap_or_default());
}
