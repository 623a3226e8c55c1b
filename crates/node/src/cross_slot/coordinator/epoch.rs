//! The phases of one epoch: it runs its requests round by round, commits those that are complete, and ends its locks.

use super::ledger::{Ledger, Obstacle, Opening};
use super::queue::{EPOCH_BYTES, Job};
use super::staging::Staging;
use super::{Action, Decision, Home, Step, Summary, Term};
use crate::cross_slot::executor::{Execution, Resumption, Task, Turn};
use crate::cross_slot::protocol;
use crate::shard::proposer::submission::SubmitError;
use crate::shard::sessions::Packable;
use bytes::Bytes;
use kvorum_cluster::{
    CROSS_SLOT_SCRIPT_LIMIT, CommittedBatch, Delivery, Effects, EpochId, EpochPart, ShardId, Topology,
};
use kvorum_keyspace::command::transaction::refused;
use kvorum_keyspace::cross_slot::refusals::{NEEDS_UPGRADE, NO_MEMORY, TOO_SLOW};
use kvorum_keyspace::cross_slot::{Call, Held, Progress, Stop};
use kvorum_keyspace::{Error, Slot};
use kvorum_proto::admin as rpc;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// No further request begins in a short epoch after this time, beside eight usual rounds.
const OPEN_TIME: Duration = Duration::from_millis(20);
/// The running one has to start again after this time, beside eight usual rounds.
const SHORT_TIME: Duration = Duration::from_millis(50);
/// The size limit of the effects and replies in the entry of a commit.
const COMMIT_BYTES: usize = kvorum_raft::ENTRY_BYTES - (256 << 10);
/// The size limit of a request's effects below level 5, where all of them are in that entry.
const UNSTAGED_BYTES: usize = 6 << 20;
/// A logged reply exists as a record, in the `Commit`, and in its entry.
const RECORD_COPIES: usize = 3;

const PANICKED: Error =
    Error::new("ERR The request has changed nothing: internal error, see the server's log");

pub(super) struct Epoch {
    home: Home,
    ledger: Ledger,
    phase: Phase,
    /// The first commands of these are the epoch's requests.
    jobs: Vec<Job>,
    /// For each of them, its share in the answered requests.
    shares: Vec<Share>,
    /// The number of requests whose effects count.
    completed: usize,
    /// Why no further call is sent.
    obstacle: Option<Obstacle>,
    began: Instant,
    /// When the first round ended, which has waited for the locks.
    locked_at: Option<Instant>,
    time_limit: Duration,
    unanswered: Vec<Job>,
    decision: Option<Decision>,
    held_records: Held,
}

enum Phase {
    /// The executor has its turn.
    Executing,
    /// It waits for the answers to a round.
    Calling,
    Staging(Staging),
    Deciding,
    /// The next epoch waits a moment for these shards, so that it can use them.
    Settling {
        shards: Vec<ShardId>,
        until: Instant,
    },
}

#[derive(Clone, Copy, Default)]
struct Share {
    answered: usize,
    has_effects: bool,
}

impl Epoch {
    pub(super) fn begin(
        home: Home,
        term: &Term,
        topology: Arc<Topology>,
        jobs: Vec<Job>,
        has_claim: bool,
        step: &mut Step<'_>,
    ) -> Epoch {
        let is_long = jobs.iter().any(|job| job.is_long);
        assert!(!is_long || jobs.len() == 1 && jobs[0].count == 1, "a long request would not run alone");
        let id = EpochId {
            shard: home.shard,
            group: home.group,
            term: term.number,
            number: term.epochs,
            version: topology.version,
        };
        let time_limit = Duration::from_millis(topology.setting(CROSS_SLOT_SCRIPT_LIMIT).cast_unsigned());
        let memory = step.view.memory();
        let tasks = jobs.iter().flat_map(|job| (0..job.count).map(|index| task_of(job, index, &topology)));
        step.actions.push(Action::Execute(Execution {
            epoch: id,
            tasks: tasks.collect(),
            topology: Arc::clone(&topology),
            is_long,
            script_limit: if is_long {
                time_limit
            } else {
                time_limit.min(SHORT_TIME + 8 * term.usual_round)
            },
            memory: memory.clone(),
        }));
        let declared =
            jobs.iter().flat_map(|job| job.queued.slots[..job.count].iter().flatten()).copied().collect();
        let held_records = memory.empty();
        let opening =
            Opening { epoch: id, topology, is_long, declared, locks_home: is_long || !has_claim, memory };
        Epoch {
            home,
            ledger: Ledger::new(opening, step.now),
            phase: Phase::Executing,
            shares: vec![Share::default(); jobs.len()],
            jobs,
            completed: 0,
            obstacle: None,
            began: step.now,
            locked_at: None,
            time_limit,
            unanswered: Vec::new(),
            decision: None,
            held_records,
        }
    }

    pub(super) fn is_long(&self) -> bool {
        self.ledger.is_long
    }

    /// When [`advance`](Self::advance) has something to do.
    pub(super) fn deadline(&self) -> Option<Instant> {
        match self.phase {
            Phase::Calling | Phase::Staging(_) if self.is_long() => Some(self.began + self.time_limit),
            Phase::Settling { until, .. } => Some(until),
            _ => None,
        }
    }

    /// Returns whether the epoch is over.
    pub(super) fn advance(&mut self, term: &mut Term, step: &mut Step<'_>) -> bool {
        let is_due = self.deadline().is_some_and(|deadline| deadline <= step.now);
        match &self.phase {
            Phase::Calling if is_due => {
                step.actions.push(Action::CancelMessages);
                self.end_round(Err(TOO_SLOW.into()), term, step);
            }
            Phase::Staging(_) if is_due => self.end_staging(Err(TOO_SLOW.into()), term, step),
            _ => {}
        }
        let Phase::Settling { shards, until } = &self.phase else { return false };
        let is_over = *until <= step.now || shards.iter().all(|shard| !term.unsettled.contains(shard));
        if is_over {
            self.answer(step);
        }
        is_over
    }

    /// The jobs that have to run again.
    pub(super) fn take_unanswered(&mut self) -> Vec<Job> {
        std::mem::take(&mut self.unanswered)
    }

    pub(super) fn summary(&self, now: Instant) -> Summary {
        Summary {
            took: now - self.began,
            rounds: self.ledger.exchanges,
            is_long: self.is_long(),
            is_aborted: self.is_interrupted() || !self.replies_count(),
        }
    }

    fn is_interrupted(&self) -> bool {
        matches!(self.obstacle, Some(Obstacle::Unready { .. }))
    }

    fn replies_count(&self) -> bool {
        matches!(self.decision, Some(Decision::Committed | Decision::Confirmed))
    }

    pub(super) fn on_turn(&mut self, turn: Turn, term: &mut Term, step: &mut Step<'_>) {
        assert!(matches!(self.phase, Phase::Executing), "the executor has run out of turn");
        match turn {
            Turn::Calls(calls) => {
                self.phase = Phase::Calling;
                if let Err(obstacle) = self.begin_round(calls, term, step) {
                    self.end_round(Err(obstacle), term, step);
                }
                return;
            }
            Turn::Done(tasks, progress) => self.collect_replies(tasks, progress, step.now),
            // Which request has panicked is unknown, so the first one of each batch fails.
            Turn::Panicked => (0..self.jobs.len()).for_each(|job| self.refuse(job, &PANICKED)),
        }
        if self.is_long() && self.ledger.is_extended() && self.shares[0].has_effects {
            self.phase = Phase::Staging(Staging::begin(&self.ledger, self.home.piece_bytes, step));
        } else {
            self.decide(step);
        }
    }

    fn begin_round(&mut self, calls: Vec<Call>, term: &Term, step: &mut Step<'_>) -> Result<(), Obstacle> {
        self.obstacle.clone().map_or(Ok(()), Err)?;
        if !self.is_long() {
            if self.has_run_for(SHORT_TIME, term, step) || self.ledger.effect_bytes() > self.home.piece_bytes
            {
                return Err(Obstacle::Outgrown);
            }
        } else if step.now >= self.began + self.time_limit {
            return Err(TOO_SLOW.into());
        } else if step.view.leading_term() != Some(term.number) || self.jobs[0].queued.batch.is_fenced() {
            // It could no longer commit.
            return Err(Obstacle::Unready { call: None, has_timed_out: false });
        }
        self.ledger.begin_round(calls, term, step)
    }

    fn has_run_for(&self, time: Duration, term: &Term, step: &Step<'_>) -> bool {
        self.locked_at.is_some_and(|locked_at| step.now - locked_at > time + 8 * term.usual_round)
    }

    pub(super) fn on_reply(
        &mut self,
        shard: ShardId,
        reply: Option<rpc::EpochReply>,
        term: &mut Term,
        step: &mut Step<'_>,
    ) {
        match &mut self.phase {
            Phase::Calling => match self.ledger.on_reply(shard, reply, term, step) {
                Ok(false) => {}
                outcome => self.end_round(outcome.map(drop), term, step),
            },
            Phase::Staging(staging) => {
                let outcome = staging.on_reply(shard, reply, &self.ledger, step);
                if outcome.is_err() || staging.is_complete() {
                    self.end_staging(outcome, term, step);
                }
            }
            _ => unreachable!("only calls and pieces have replies"),
        }
    }

    fn end_round(&mut self, outcome: Result<(), Obstacle>, term: &Term, step: &mut Step<'_>) {
        self.obstacle = outcome.err();
        if self.obstacle.as_ref().is_some_and(|obstacle| *obstacle != Obstacle::Outgrown) {
            self.ledger.discard_answers();
        }
        self.locked_at.get_or_insert(step.now);
        let is_full = self.has_run_for(OPEN_TIME, term, step) || self.ledger.effect_bytes() > EPOCH_BYTES;
        self.phase = Phase::Executing;
        step.actions.push(Action::Resume(Resumption { answers: self.ledger.take_answers(), is_full }));
    }

    fn end_staging(&mut self, outcome: Result<(), Obstacle>, term: &mut Term, step: &mut Step<'_>) {
        step.actions.push(Action::CancelMessages);
        let outcome = match outcome {
            Ok(()) if self.jobs[0].is_withdrawn() => {
                Err(Obstacle::Unready { call: None, has_timed_out: false })
            }
            outcome => outcome,
        };
        let Err(obstacle) = outcome else { return self.decide(step) };
        self.completed = 0;
        self.shares[0] = Share::default();
        let out = &mut self.jobs[0].queued.out;
        *out = out.draft();
        if let Obstacle::Failed(error) = &obstacle {
            self.refuse(0, error);
            return self.decide(step);
        }
        self.obstacle = Some(obstacle);
        self.phase = Phase::Deciding;
        self.on_decision(Decision::Aborted, term, step);
    }

    /// Passes the replies that count to their batches, and decides what becomes of the first request without one.
    fn collect_replies(&mut self, tasks: Vec<Task>, progress: Progress, now: Instant) {
        let owners: Vec<usize> =
            (0..self.jobs.len()).flat_map(|job| vec![job; self.jobs[job].count]).collect();
        let mut stop = progress.stop;
        let mut reply_bytes = 0;
        let mut earlier_bytes = 0;
        for (task, &job) in tasks.into_iter().zip(&owners).take(progress.completed) {
            let effect_bytes = self.ledger.effect_bytes_of(self.completed + 1);
            let has_writes = self.jobs[job].queued.batch.writes() > 0;
            reply_bytes +=
                task.draft.contents().filter(|_| has_writes).map_or(0, |reply| reply.packed_bytes());
            if let Some(reason) = self.misfit(&task, effect_bytes, reply_bytes) {
                stop = Some(reason);
                break;
            }
            let queued = &mut self.jobs[job].queued;
            if self.ledger.is_long {
                // Its reply may be too large for a copy.
                queued.out = task.draft;
            } else {
                queued.out.append_draft(task.draft);
            }
            self.shares[job].answered += 1;
            self.shares[job].has_effects |=
                effect_bytes > std::mem::replace(&mut earlier_bytes, effect_bytes);
            self.completed += 1;
        }
        let (Some(stop), Some(&job)) = (stop, owners.get(self.completed)) else { return };
        let stop = match (stop, &self.obstacle) {
            (Stop::Interrupted, Some(Obstacle::Failed(error))) => Stop::Failed(error.clone()),
            (stop, _) => stop,
        };
        // The other requests of the epoch may have taken its memory.
        let stop = if stop == Stop::Failed(NO_MEMORY) && owners.len() > 1 { Stop::Outgrown } else { stop };
        match (stop, self.obstacle.clone()) {
            (Stop::Failed(error), _) => self.refuse(job, &error),
            // Only a participant of version 0.4 stops a long request.
            (Stop::Outgrown, _) if self.is_long() => self.refuse(job, &NEEDS_UPGRADE),
            (Stop::Outgrown, _) | (Stop::Interrupted, Some(Obstacle::Outgrown)) => {
                // Any other request leads the next epoch, and may fit into that.
                if self.completed == 0 {
                    self.jobs[job].make_long(now);
                }
            }
            (Stop::Mispredicted(call), _) => {
                let calls = &mut self.jobs[job].predictable_calls;
                *calls = if *calls == usize::MAX { call } else { 0 };
            }
            (Stop::Interrupted, Some(Obstacle::Unready { call: Some((request, slot)), has_timed_out })) => {
                let job = &mut self.jobs[owners[request as usize]];
                job.awaits = Some(slot);
                // The shard may only have been busy with the calls.
                if has_timed_out && !job.is_long {
                    job.make_long(now);
                }
            }
            (Stop::Interrupted, _) => {}
        }
    }

    /// Why a complete request cannot commit here. The sizes include those of the earlier requests.
    fn misfit(&self, task: &Task, effect_bytes: usize, reply_bytes: usize) -> Option<Stop> {
        if task.draft.is_cut() {
            return Some(Stop::Failed(NO_MEMORY));
        }
        if self.is_long() {
            return (!self.ledger.is_extended() && effect_bytes > UNSTAGED_BYTES)
                .then_some(Stop::Failed(NEEDS_UPGRADE));
        }
        let crowds_out_replies = self.completed > 0 && effect_bytes + reply_bytes > COMMIT_BYTES;
        (effect_bytes > self.home.piece_bytes || crowds_out_replies).then_some(Stop::Outgrown)
    }

    /// Answers the next request of a job with an error.
    fn refuse(&mut self, job: usize, error: &Error) {
        let is_undecided = !matches!(self.phase, Phase::Deciding | Phase::Settling { .. });
        assert!(is_undecided, "a request would be refused after its commit was proposed");
        let queued = &mut self.jobs[job].queued;
        queued.out.error(&refused(queued.batch.command(self.shares[job].answered), error.text()));
        self.shares[job].answered += 1;
    }

    fn decide(&mut self, step: &mut Step<'_>) {
        let commit = self.commit_part();
        if commit.is_some() && self.is_long() && self.ledger.is_extended() {
            let is_staged = matches!(&self.phase, Phase::Staging(staging) if staging.is_complete());
            assert!(is_staged, "a long request would commit before its effects are staged");
        }
        self.phase = Phase::Deciding;
        let epoch = self.ledger.epoch;
        step.actions.push(commit.map_or(Action::Confirm(epoch), |commit| Action::Commit(epoch, commit)));
    }

    /// What ends each lock that may exist, with the effects of the first `requests`.
    fn deliveries(&self, requests: usize) -> impl Iterator<Item = Delivery<'_>> {
        self.ledger.participants.iter().map(move |(shard, participant)| {
            let abort = Delivery::abort(*shard, self.ledger.epoch, participant.lock);
            let records = participant.effects.records_of(requests);
            if participant.lock == 0 {
                assert!(records.is_empty(), "a call has run without a lock");
                return abort;
            }
            let is_staged = self.is_long() && self.ledger.is_extended() && !records.is_empty();
            let effects =
                if is_staged { Effects::Staged(records.len() as u64) } else { Effects::of_records(records) };
            let flushes = participant.effects.flushes && !records.is_empty();
            Delivery { effects, time_ms: participant.time_ms, flushes, ..abort }
        })
    }

    /// `None` if no request has changed anything.
    fn commit_part(&mut self) -> Option<Bytes> {
        let is_inline = !(self.is_long() && self.ledger.is_extended());
        let effect_bytes = if is_inline { self.ledger.effect_bytes_of(self.completed) } else { 0 };
        let mut room = COMMIT_BYTES.saturating_sub(effect_bytes);
        let mut records = Vec::new();
        for (job, _) in self.jobs.iter().zip(&self.shares).filter(|(_, share)| share.has_effects) {
            let mut record = Vec::new();
            // Without its record, a failover makes the reply unknown.
            if let Some(contents) = job.queued.out.contents().filter(|it| it.packed_bytes() <= room)
                && self.held_records.grow(RECORD_COPIES * contents.packed_bytes()).is_ok()
            {
                contents.pack(&mut record);
                room -= record.len();
            }
            let batch = &job.queued.batch;
            records.push((batch.tag().expect("the inbox takes only sessions"), batch.user(), record));
        }
        if records.is_empty() {
            return None;
        }
        let batches =
            records.iter().map(|(tag, user, record)| CommittedBatch { tag: *tag, user: *user, record });
        let deliveries =
            self.deliveries(self.completed).filter(|it| it.has_effects() || it.shard == self.home.shard);
        let epoch = self.ledger.epoch;
        Some(protocol::encode(&EpochPart::Commit {
            epoch,
            batches: batches.collect(),
            deliveries: deliveries.collect(),
        }))
    }

    pub(super) fn on_decision(&mut self, decision: Decision, term: &mut Term, step: &mut Step<'_>) {
        assert!(matches!(self.phase, Phase::Deciding), "an epoch was decided twice");
        self.decision = Some(decision);
        let mut shards = Vec::new();
        if decision != Decision::Unknown {
            step.actions.push(Action::Resolve);
            let is_committed = decision == Decision::Committed;
            for delivery in self.deliveries(if is_committed { self.completed } else { 0 }) {
                if !is_committed || delivery.shard != self.home.shard {
                    shards.push(delivery.shard);
                    term.deliver(delivery.into_owned(), step);
                }
            }
        }
        self.ledger.participants.clear();
        let until = if self.is_interrupted() { step.now } else { step.now + term.round_timeout() };
        self.phase = Phase::Settling { shards, until };
        // Invalidations should accompany a reply. Reads pass an open lock, so its shard should have the epoch's time.
        if !self.is_long() && !self.jobs.iter().any(|job| job.queued.is_tracking) {
            self.answer(step);
        }
    }

    fn answer(&mut self, step: &mut Step<'_>) {
        let counts = self.replies_count();
        let has_failed = self.is_long() && (self.is_interrupted() || !counts);
        for (mut job, share) in self.jobs.drain(..).zip(&self.shares) {
            if self.decision == Some(Decision::Unknown) && share.has_effects {
                job.fail(SubmitError::Unknown, step);
            } else if !counts || share.answered == 0 {
                job.attempts += u32::from(has_failed);
                job.queued.out.rewind(0);
                self.unanswered.push(job);
            } else if !share.has_effects && job.queued.batch.is_fenced() {
                job.fail(SubmitError::SessionClosed, step);
            } else {
                step.actions.push(Action::Answer(job.queued, share.answered));
            }
        }
    }
}

fn task_of(job: &Job, index: usize, topology: &Topology) -> Task {
    let item = job.queued.batch.item(index);
    let owner = |slot: Slot| topology.shard_of_slot(slot).map(|shard| shard.id);
    let moved = job.queued.watched_on.iter().filter(|(slot, shard)| owner(*slot) != Some(*shard));
    let moved: Vec<Slot> = moved.map(|(slot, _)| *slot).collect();
    let mut has_void_watch = false;
    if !moved.is_empty() {
        let args = item.argv().unwrap_or_default();
        item.command.for_each_watched_slot(&args, &mut |slot| has_void_watch |= moved.contains(&slot));
    }
    Task {
        batch: Arc::clone(&job.queued.batch),
        index,
        has_void_watch,
        predictable_calls: if index == 0 { job.predictable_calls } else { usize::MAX },
        draft: job.queued.out.draft(),
    }
}
