//! Runs one epoch: locks and tries round by round, commits the requests that are complete, and ends the locks.

use super::coordinator::{Job, TermState};
use super::executor::{Executor, Task, Turn};
use super::ledger::{Ledger, Site, Step, Stop};
use super::protocol;
use crate::shard::Shard;
use crate::shard::epochs::ProposerClaim;
use crate::shard::proposer::submission::SubmitError;
use futures::future::join_all;
use kvorum_cluster::{
    CROSS_SLOT_SCRIPT_LIMIT, CommittedBatch, Delivery, EpochId, EpochPart, ShardId, SlotSet, Topology,
};
use kvorum_keyspace::Slot;
use kvorum_keyspace::command::transaction::refused;
use kvorum_keyspace::cross_slot::{Answer, Call, Interrupted, Progress};
use kvorum_proto::admin as rpc;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};
use tracing::error;

/// No further request joins an epoch whose requests or effects have this size.
pub(super) const EPOCH_BYTES: usize = 256 << 10;
/// Nor one that has run for this long, beside eight usual rounds.
const EPOCH_TIME: Duration = Duration::from_millis(20);
/// The size limit of the effects and replies in the entry of a commit.
const COMMIT_BYTES: usize = kvorum_raft::ENTRY_BYTES - (256 << 10);
/// The pause before a commit is proposed again.
const COMMIT_RETRY: Duration = Duration::from_millis(20);
/// How long a slot is left alone after its owner in the topology has denied it.
const UNOWNED_TIME: Duration = Duration::from_millis(20);

const REPLIES_TOO_LARGE: &[u8] =
    b"ERR A cross-slot request may read at most 16 MiB from one shard at a time, so \
    it has changed nothing; use a hash tag or a pinned database";
const PANICKED: &[u8] = b"ERR The request has changed nothing: internal error, see the server's log";

pub(super) struct Epoch<'t> {
    id: EpochId,
    state: &'t mut TermState,
    shard: Shard,
    claim: Option<ProposerClaim>,
    topology: Arc<Topology>,
    ledger: Ledger,
    /// Each with the number of its commands that take part. Together, these are the epoch's requests.
    jobs: Vec<(Job, usize)>,
    /// How long a shard may take for a round.
    timeout: Duration,
    stop: Option<Stop>,
}

/// Whether the replies of an epoch count.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Decision {
    Committed,
    /// They are true, and nothing had to be logged.
    Confirmed,
    Aborted,
    /// Another leader knows.
    Unknown,
}

/// A job's share in the answered requests.
#[derive(Clone, Copy, Default)]
struct Share {
    answered: usize,
    has_effects: bool,
}

impl<'t> Epoch<'t> {
    pub(super) fn new(
        id: EpochId,
        state: &'t mut TermState,
        topology: Arc<Topology>,
        jobs: Vec<(Job, usize)>,
    ) -> Epoch<'t> {
        let declared = jobs.iter().flat_map(|(job, count)| job.queued.slots[..*count].iter().flatten());
        let shard = state.deliveries.coordinator.clone();
        let claim = shard.claim_proposer();
        let ledger = Ledger::new(id, Arc::clone(&topology), declared.copied().collect(), claim.is_none());
        let attempts = jobs.iter().map(|(job, _)| job.attempts).max().unwrap_or(0);
        let timeout = state.round_timeout() * (1 << attempts);
        Epoch { id, state, shard, claim, topology, ledger, jobs, timeout, stop: None }
    }

    /// Returns the jobs that have to run again.
    pub(super) async fn run(mut self) -> Vec<Job> {
        let began = self.state.deliveries.service.local.environment().now();
        *self.shard.epochs().undecided.lock() = Some(self.id);
        let (tasks, progress) = self.execute().await;
        let (shares, completed) = self.collect_replies(tasks, progress);
        let decision = self.decide(&shares, completed).await;
        self.claim = None;
        let mut finishing = Vec::new();
        if decision != Decision::Unknown {
            *self.shard.epochs().undecided.lock() = None;
            finishing = self.finish(decision, completed);
        }
        if self.jobs.iter().any(|(job, _)| job.queued.is_tracking) {
            // Invalidations should accompany the reply.
            self.await_shards(std::mem::take(&mut finishing)).await;
        }
        let unanswered = self.answer(&shares, decision);
        self.await_shards(finishing).await;
        let is_aborted = self.stop.is_some() || matches!(decision, Decision::Aborted | Decision::Unknown);
        self.shard.epochs().record_epoch(began, is_aborted);
        unanswered
    }

    async fn execute(&mut self) -> (Vec<Task>, Progress) {
        let began = Instant::now();
        let tasks =
            self.jobs.iter().flat_map(|(job, count)| (0..*count).map(|n| task_of(job, n, &self.topology)));
        let script_limit =
            Duration::from_millis(self.topology.setting(CROSS_SLOT_SCRIPT_LIMIT).cast_unsigned());
        let environment = self.state.deliveries.service.local.environment();
        let mut executor =
            Executor::start(environment, (&self.shard, self.id.term), script_limit, tasks.collect());
        loop {
            match executor.next().await {
                Turn::Calls(calls) => {
                    let answers = match self.stop {
                        Some(stop) => Err(stop),
                        None => self.round(calls).await,
                    };
                    self.stop = answers.as_ref().err().copied();
                    let is_old = began.elapsed() > EPOCH_TIME + 8 * self.state.usual_round;
                    executor.resume(
                        answers.map_err(|_| Interrupted),
                        is_old || self.ledger.effect_bytes() > EPOCH_BYTES,
                    );
                }
                Turn::Done(tasks, progress) => return (tasks, progress),
                Turn::Panicked => {
                    error!("a cross-slot request has panicked; please report this bug");
                    self.stop = Some(Stop::Panicked);
                    return (Vec::new(), Progress { completed: 0, failure: None });
                }
            }
        }
    }

    async fn round(&mut self, calls: Vec<Call>) -> Result<Vec<Answer>, Stop> {
        let service = Arc::clone(&self.state.deliveries.service);
        let is_ready = |slot| self.state.is_ready(&self.topology, slot);
        let has_locked = |shard, lock, slots: &SlotSet| {
            service.shards.get(shard).is_some_and(|replica| replica.has_locked((self.id, lock), slots))
        };
        let steps = self.ledger.plan(calls, is_ready, has_locked)?;
        let began = Instant::now();
        let send = |step: &Step| {
            let (request, shard) = (self.ledger.request(step), step.shard);
            let slow = self.state.deliveries.slow_shards.lock().get(&shard).copied();
            let timeout = self.timeout.max(slow.unwrap_or_default());
            let replica = (step.site == Site::ThisServer).then(|| service.shards.get(shard));
            let service = &service;
            async move {
                match replica {
                    Some(replica) => protocol::answer_on(&replica?, request).await.ok(),
                    None => service.call_leader(shard, request, timeout).await.ok(),
                }
            }
        };
        let sent: Vec<_> = steps.iter().map(send).collect();
        let replies = join_all(sent).await;
        let locks = steps.iter().any(Step::locks);
        let (mut answers, mut stop) = (Vec::new(), None);
        for (step, reply) in steps.into_iter().zip(replies) {
            let reply = reply.unwrap_or_default();
            self.note_unowned(&reply);
            stop = self.ledger.record(step, reply, &mut answers).err().or(stop);
        }
        stop.map_or(Ok(()), Err)?;
        if locks {
            self.state.usual_round = (7 * self.state.usual_round + began.elapsed()) / 8;
        }
        answers.sort_unstable_by_key(|(position, _)| *position);
        Ok(answers.into_iter().map(|(_, answer)| answer).collect())
    }

    fn note_unowned(&mut self, reply: &rpc::EpochReply) {
        if let Some(slots) = reply.foreign_slots.parse::<SlotSet>().ok().filter(|slots| !slots.is_empty()) {
            self.state.unowned = Some((slots, Instant::now() + UNOWNED_TIME));
        }
    }

    /// Appends the replies that count to their batches' sinks. Returns the number of requests whose effects count.
    fn collect_replies(
        &mut self,
        tasks: Vec<Task>,
        Progress { completed, failure }: Progress,
    ) -> (Vec<Share>, usize) {
        if self.stop == Some(Stop::Panicked) {
            return (self.reject_panicked(), 0);
        }
        let mut failure = failure.map(|error| error.text().to_vec());
        if let Some(Stop::TooLarge(request)) = self.stop {
            match (request as usize).saturating_sub(completed) {
                0 => failure = tasks.get(completed).map(|task| refused(task.command, REPLIES_TOO_LARGE)),
                fitting => self.state.next_requests = Some(fitting),
            }
        }
        let effect_bytes = self.ledger.effect_bytes_by_request(completed);
        let owners: Vec<usize> = (0..self.jobs.len()).flat_map(|job| vec![job; self.jobs[job].1]).collect();
        let mut shares = vec![Share::default(); self.jobs.len()];
        let mut bytes = 0;
        for (request, (task, job)) in tasks.into_iter().zip(&owners).enumerate() {
            let queued = &mut self.jobs[*job].0.queued;
            if request == completed {
                if let Some(error) = failure {
                    queued.out.error(&error);
                    shares[*job].answered += 1;
                }
                break;
            }
            let reply = task.draft.contents().filter(|_| queued.batch.writes() > 0);
            bytes += effect_bytes[request] + reply.map_or(0, |reply| reply.packed_bytes());
            if request > 0 && bytes > COMMIT_BYTES {
                return (shares, request);
            }
            queued.out.append_draft(task.draft);
            shares[*job].answered += 1;
            shares[*job].has_effects |= effect_bytes[request] > 0;
        }
        if let Some(Stop::Unready(Some((request, slot)))) = self.stop {
            self.jobs[owners[request as usize]].0.awaits = Some(slot);
        }
        (shares, completed)
    }

    /// Which request has panicked is unknown, so the first one of each batch fails.
    fn reject_panicked(&mut self) -> Vec<Share> {
        for (Job { queued, .. }, _) in &mut self.jobs {
            queued.out.error(&refused(queued.batch.command(0), PANICKED));
        }
        vec![Share { answered: 1, has_effects: false }; self.jobs.len()]
    }

    async fn decide(&mut self, shares: &[Share], completed: usize) -> Decision {
        let shard = self.shard.clone();
        let Some(commit) = self.commit_part(shares, completed) else {
            #[cfg(feature = "bugs")]
            if kvorum_bugs::has(kvorum_bugs::Bug::ReadOnlyEpochUnconfirmed) {
                return Decision::Confirmed;
            }
            // Only a later leader could have aborted a lock, and let the epoch see half of another write.
            let has_led = shard.confirm_leadership().await.is_ok() && shard.leads_in(self.id.term);
            return if has_led { Decision::Confirmed } else { Decision::Aborted };
        };
        shard.epochs().drop_overlay();
        while shard.log_epoch_parts(commit.clone()).await.is_err() {
            if shard.status().term != self.id.term {
                return Decision::Unknown;
            }
            sleep(COMMIT_RETRY).await;
        }
        let decision = shard.with_loaded(|machine| match machine.epochs().has_committed(self.id) {
            true => Decision::Committed,
            false if machine.term() == self.id.term => Decision::Aborted,
            false => Decision::Unknown,
        });
        decision.unwrap_or(Decision::Unknown)
    }

    /// `None` if no request has changed anything.
    fn commit_part(&self, shares: &[Share], completed: usize) -> Option<bytes::Bytes> {
        let mut deliveries = self.ledger.deliveries(completed);
        deliveries.retain(|delivery| !delivery.effects.is_empty() || delivery.shard == self.id.shard);
        let mut room = COMMIT_BYTES.saturating_sub(deliveries.iter().map(|it| it.effects.len()).sum());
        let mut records = Vec::new();
        for ((job, _), _) in self.jobs.iter().zip(shares).filter(|(_, share)| share.has_effects) {
            let mut record = Vec::new();
            if let Some(contents) = job.queued.out.contents().filter(|it| it.packed_bytes() <= room) {
                contents.pack(&mut record);
                room -= record.len();
            }
            records.push((
                job.queued.batch.tag().expect("the inbox takes only sessions"),
                job.queued.batch.user(),
                record,
            ));
        }
        let batches =
            records.iter().map(|(tag, user, record)| CommittedBatch { tag: *tag, user: *user, record });
        let commit = EpochPart::Commit { epoch: self.id, batches: batches.collect(), deliveries };
        (!records.is_empty()).then(|| protocol::encode(&commit))
    }

    /// Starts to end the locks, and returns their shards.
    fn finish(&mut self, decision: Decision, completed: usize) -> Vec<ShardId> {
        let is_committed = decision == Decision::Committed;
        let mut deliveries: Vec<Delivery<'_>> =
            self.ledger.deliveries(if is_committed { completed } else { 0 });
        deliveries.retain(|delivery| !is_committed || delivery.shard != self.id.shard);
        let shards: Vec<_> = deliveries.iter().map(|delivery| delivery.shard).collect();
        for delivery in deliveries {
            self.state.deliveries.start(delivery, 4 * self.state.round_timeout());
        }
        shards
    }

    /// Waits a moment for these shards, so that the next epoch can use them.
    async fn await_shards(&mut self, shards: Vec<ShardId>) {
        if self.stop.is_none() {
            let mut unsettled = self.state.deliveries.unsettled.subscribe();
            let settled =
                unsettled.wait_for(|unsettled| shards.iter().all(|shard| !unsettled.contains(shard)));
            let _ = timeout(self.state.round_timeout(), settled).await;
        }
    }

    fn answer(&mut self, shares: &[Share], decision: Decision) -> Vec<Job> {
        let mut unanswered = Vec::new();
        let mut is_first = true;
        for ((mut job, _), share) in self.jobs.drain(..).zip(shares) {
            let counts = matches!(decision, Decision::Committed | Decision::Confirmed);
            if decision == Decision::Unknown && share.has_effects {
                job.fail(SubmitError::Unknown);
            } else if !counts || share.answered == 0 {
                // A job that only did not fit into the epoch has had no attempt.
                let has_failed = !counts || matches!(self.stop, Some(Stop::Unready(_)));
                job.attempts += u32::from(has_failed && (std::mem::take(&mut is_first) || !counts));
                job.queued.out.rewind(0);
                unanswered.push(job);
            } else if !share.has_effects && job.queued.batch.is_fenced() {
                job.fail(SubmitError::SessionClosed);
            } else {
                let mut queued = job.queued;
                self.shard.epochs().record_requests((0..share.answered).map(|n| queued.batch.command(n)));
                queued.out.send_messages(&mut |_| ());
                let _ = queued.reply.send(Ok(queued.out));
            }
        }
        unanswered
    }
}

fn task_of(job: &Job, n: usize, topology: &Topology) -> Task {
    let item = job.queued.batch.item(n);
    let mut has_void_watch = false;
    let owner = |slot: Slot| topology.shard_of_slot(slot).map(|shard| shard.id);
    for (moved, _) in job.queued.watched_on.iter().filter(|(slot, shard)| owner(*slot) != Some(*shard)) {
        item.command.for_each_watched_slot(&item.argv().unwrap_or_default(), &mut |slot| {
            has_void_watch |= slot == *moved
        });
    }
    Task {
        command: item.command,
        packed: item.packed.to_vec(),
        has_void_watch,
        touches: job.queued.batch.touches(),
        draft: job.queued.out.draft(),
    }
}
