//! The batches that wait for an epoch.
//!
//! A batch waits while a shard that its next request needs is not ready, and others pass it. Long requests run alone
//! and oldest first. Between two of them, every waiting request gets its attempt in a short epoch.

use super::{Action, Home, Step, Term};
use crate::shard::epochs::{BATCH_WAIT, QueuedBatch};
use crate::shard::proposer::submission::SubmitError;
use kvorum_cluster::Topology;
use kvorum_keyspace::Slot;
use tokio::time::Instant;

/// The most requests of an epoch, and the most batches beside those in the inbox.
const EPOCH_REQUESTS: usize = 1024;
/// No further request joins an epoch whose requests or effects have this size.
pub(super) const EPOCH_BYTES: usize = 256 << 10;
/// A long request is returned after so many epochs that a shard has interrupted.
const ATTEMPTS: u32 = 3;

/// A batch, and what is known of its first request.
pub(super) struct Job {
    pub(super) queued: QueuedBatch,
    /// The number of batches that have arrived before it.
    arrival: u64,
    /// The number of its commands that take part in the current epoch.
    pub(super) count: usize,
    pub(super) is_long: bool,
    /// A slot that it does not declare, and that was not ready.
    pub(super) awaits: Option<Slot>,
    /// See [`Request::predictable_calls`](kvorum_keyspace::cross_slot::Request::predictable_calls).
    pub(super) predictable_calls: usize,
    pub(super) attempts: u32,
    /// Whether it has ever waited for a long request.
    has_waited: bool,
    /// It has waited for the last one, so it precedes the next one.
    is_owed: bool,
    /// Whether it has lacked a shard at the last look.
    is_blocked: bool,
    /// When it is returned to its endpoint, unless it only waits for other long requests.
    due: Instant,
}

impl Job {
    pub(super) fn fail(self, error: SubmitError, step: &mut Step<'_>) {
        step.actions.push(Action::Fail(self.queued, error));
    }

    /// Its first request has to start again as a long one.
    pub(super) fn make_long(&mut self, now: Instant) {
        self.is_long = true;
        self.is_owed = false;
        self.due = now + BATCH_WAIT;
    }

    /// Whether it must not commit although it has begun. Its client has probably timed out because of the wait, and
    /// sends it again. A request that alone outlasts its client goes on, or it would never succeed.
    pub(super) fn is_withdrawn(&self) -> bool {
        self.has_waited && self.queued.out.is_abandoned()
    }

    /// Why it must not run any more.
    fn obstacle(&self) -> Option<SubmitError> {
        if self.queued.batch.is_fenced() {
            return Some(SubmitError::SessionClosed);
        }
        let is_unwanted = self.queued.reply.is_closed() || self.queued.out.is_abandoned();
        (is_unwanted || self.is_long && self.attempts >= ATTEMPTS).then_some(SubmitError::TimedOut)
    }

    /// The number of its first commands whose shards are ready.
    fn ready_commands(&self, home: Home, term: &Term, topology: &Topology) -> usize {
        let is_ready = |slot: &Slot| term.is_ready(topology, *slot);
        if term.unsettled.contains(&home.shard) || !self.awaits.iter().all(is_ready) {
            return 0;
        }
        self.queued.slots.iter().take_while(|slots| slots.iter().all(is_ready)).count()
    }

    fn command_bytes(&self, index: usize) -> usize {
        self.queued.batch.item(index).packed.len()
    }
}

#[derive(Default)]
pub(super) struct Queue {
    /// In the order of their arrival.
    jobs: Vec<Job>,
    arrivals: u64,
    /// Not later than the first job is due.
    deadline: Option<Instant>,
}

impl Queue {
    pub(super) fn is_empty(&self) -> bool {
        self.jobs.is_empty()
    }

    pub(super) fn room(&self) -> usize {
        EPOCH_REQUESTS.saturating_sub(self.jobs.len())
    }

    pub(super) fn deadline(&self) -> Option<Instant> {
        self.deadline
    }

    pub(super) fn add(&mut self, batches: Vec<QueuedBatch>, home: Home, now: Instant) {
        let due = now + BATCH_WAIT;
        self.deadline.get_or_insert(due);
        let first = self.arrivals;
        self.arrivals += batches.len() as u64;
        self.jobs.extend(batches.into_iter().zip(first..).map(|(queued, arrival)| Job {
            is_long: queued.batch.item(0).packed.len() > home.piece_bytes,
            queued,
            arrival,
            count: 0,
            awaits: None,
            predictable_calls: usize::MAX,
            attempts: 0,
            has_waited: false,
            is_owed: false,
            is_blocked: false,
            due,
        }));
    }

    /// Takes back jobs of an epoch. They keep their places, also those that have become long.
    pub(super) fn put_back(&mut self, jobs: Vec<Job>, now: Instant) {
        let Some(due) = jobs.iter().map(|job| job.due).min() else { return };
        self.deadline = Some(self.deadline.unwrap_or(due).min(due).max(now));
        self.jobs.extend(jobs);
        self.jobs.sort_by_key(|job| job.arrival);
    }

    /// A long request has ended.
    pub(super) fn owe_attempts(&mut self) {
        for job in &mut self.jobs {
            job.has_waited = true;
            job.is_owed = !job.is_long;
        }
    }

    pub(super) fn return_all(&mut self, step: &mut Step<'_>) {
        for job in self.jobs.drain(..) {
            job.fail(SubmitError::TimedOut, step);
        }
    }

    /// Returns the batches that have waited too long. Their endpoints decide whether their clients wait longer.
    pub(super) fn return_overdue(&mut self, step: &mut Step<'_>) {
        if self.deadline.is_none_or(|deadline| deadline > step.now) {
            return;
        }
        for mut job in std::mem::take(&mut self.jobs) {
            if job.due > step.now {
                self.jobs.push(job);
            } else if let Some(error) = job.obstacle() {
                job.fail(error, step);
            } else if job.is_long && !job.is_blocked {
                job.due = step.now + BATCH_WAIT;
                self.jobs.push(job);
            } else {
                job.fail(SubmitError::TimedOut, step);
            }
        }
        self.deadline = self.jobs.iter().map(|job| job.due).min();
    }

    /// Whether [`choose`](Self::choose) would take a job.
    pub(super) fn has_ready(&mut self, home: Home, term: &Term, topology: &Topology, now: Instant) -> bool {
        let owes_attempt = self.jobs.iter().any(|job| job.is_owed);
        let mut has_ready = false;
        for job in self.jobs.iter_mut() {
            if job.is_long {
                let was_blocked = job.is_blocked;
                job.is_blocked = job.ready_commands(home, term, topology) == 0;
                if job.is_blocked && !was_blocked {
                    job.due = now + BATCH_WAIT;
                }
                has_ready |= !job.is_blocked && !owes_attempt;
            } else {
                has_ready = has_ready || job.ready_commands(home, term, topology) > 0;
            }
        }
        has_ready
    }

    /// Takes the jobs of the next epoch.
    pub(super) fn choose(
        &mut self,
        home: Home,
        term: &Term,
        topology: &Topology,
        step: &mut Step<'_>,
    ) -> Vec<Job> {
        let mut may_be_long = !self.jobs.iter().any(|job| job.is_owed);
        let is_ready_long = |job: &Job| job.is_long && job.ready_commands(home, term, topology) > 0;
        let is_long = may_be_long && self.jobs.iter().any(is_ready_long);
        let mut requests = if is_long { 0 } else { EPOCH_REQUESTS };
        let mut bytes = EPOCH_BYTES;
        let mut chosen = Vec::new();
        for mut job in std::mem::take(&mut self.jobs) {
            job.count = 0;
            if job.is_long {
                job.count = usize::from(may_be_long && is_ready_long(&job));
                may_be_long &= job.count == 0;
            } else if requests > 0 && bytes > 0 {
                let ready = job.ready_commands(home, term, topology);
                while job.count < ready
                    && requests > 0
                    && bytes > 0
                    && job.command_bytes(job.count) <= home.piece_bytes
                {
                    requests -= 1;
                    bytes = bytes.saturating_sub(job.command_bytes(job.count));
                    job.count += 1;
                }
            }
            if job.count == 0 {
                self.jobs.push(job);
            } else if let Some(error) = job.obstacle() {
                job.fail(error, step);
            } else {
                chosen.push(job);
            }
        }
        chosen
    }
}
