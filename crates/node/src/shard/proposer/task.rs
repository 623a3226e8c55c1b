//! The proposer's task. It owns the queues and timers, and performs the actions of the [`Scheduler`].

use super::entry::{self, ClientEntry, Completion, InFlight};
use super::eviction::{DISPLACEMENT_POLL, Displacement, STEP_VICTIMS};
use super::lock_queue::LockQueue;
use super::overlap::Overlap;
use super::revocations::Revocations;
use super::scheduler::{Action, EntryPlan, Event, Scheduler, ShardView, TICK_INTERVAL, TimerChanges};
use super::steps::{Controls, MigrationInput, Steps};
use super::submission::Submission;
use super::upload::Uploads;
use super::{Proposer, QUEUE_BATCHES, linger, trial};
use kvorum_cluster::EntryBuilder;
use kvorum_keyspace::WAKE_INTERVAL;
use kvorum_raft::{FutureSet, NotLeased};
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::{Interval, MissedTickBehavior, Sleep, sleep};
use tracing::debug;

/// How often waiting scripts poll for entries whose completion does not wake this task.
const DRAIN_INTERVAL: Duration = Duration::from_millis(1);

/// How often batches that wait for a lock or a mark are checked. The ticks of an idle shard would return them too late.
const OVERDUE_INTERVAL: Duration = Duration::from_millis(50);

/// The client of a batch with this many commands cares about throughput more than about a short wait.
const PIPELINE_COMMANDS: usize = 8;

/// Minimum interval between checksum comparisons.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

pub(super) struct ProposerTask {
    scheduler: Scheduler,
    linger_timer: Pin<Box<Sleep>>,
    tick_timer: Interval,
    /// When a checksum comparison was last considered.
    last_check: Duration,
    uploads: Uploads,
    revocations: Revocations,
    /// Batches that have been received but not proposed, in order.
    waiting: Vec<Submission>,
    lock_queue: LockQueue,
    in_flight: FutureSet<InFlight>,
    overlap: Overlap,
    controls: Controls,
    submissions: mpsc::Receiver<Submission>,
    proposer: Arc<Proposer>,
}

impl ProposerTask {
    pub(super) fn new(
        proposer: Arc<Proposer>,
        submissions: mpsc::Receiver<Submission>,
        controls: Controls,
    ) -> ProposerTask {
        let mut tick_timer = tokio::time::interval(TICK_INTERVAL);
        tick_timer.set_missed_tick_behavior(MissedTickBehavior::Delay);
        ProposerTask {
            scheduler: Scheduler::default(),
            linger_timer: Box::pin(sleep(Duration::ZERO)),
            tick_timer,
            last_check: proposer.environment.now(),
            uploads: Uploads::default(),
            revocations: Revocations::default(),
            waiting: Vec::new(),
            lock_queue: LockQueue::default(),
            in_flight: FutureSet::default(),
            overlap: Overlap::default(),
            controls,
            submissions,
            proposer,
        }
    }

    /// Runs until the submission channel closes and all entries in flight have completed.
    pub(super) async fn run(mut self) {
        let mut action = Action::Wait;
        while let Some(event) = self.perform(action).await {
            let shard = LiveShard {
                proposer: &self.proposer,
                waiting: &self.waiting,
                overlap: &self.overlap,
                uploads: &self.uploads,
            };
            action = self.scheduler.on_event(event, &shard);
            debug_assert_eq!(self.scheduler.entries_in_flight(), self.in_flight.len());
        }
        debug!("stopping the proposer");
        self.uploads.reject_queued();
        while let Some(completion) = self.in_flight.next().await {
            if let Completion::Client(pending, outcome) = completion {
                for submission in self.overlap.complete(&pending, outcome) {
                    submission.not_leader();
                }
            }
        }
    }

    /// Returns the result of the action, or `None` if the submission channel has closed. Rare actions are boxed
    /// to keep this future small.
    async fn perform(&mut self, action: Action) -> Option<Event> {
        Some(match action {
            Action::Wait => self.wait().await?,
            Action::ConfirmPause => {
                self.controls.confirm_pause();
                self.wait().await?
            }
            Action::SetTimers(changes) => self.set_timers(changes),
            Action::ProposeTick => {
                self.propose_maintenance(self.proposer.requested_tick()).await;
                Event::MaintenanceProposed
            }
            Action::RunMaintenance(interval) => Box::pin(self.run_maintenance(interval)).await,
            Action::RefreshQueue => self.refresh_queue().await,
            Action::RejectWaiting => {
                for submission in self.waiting.drain(..) {
                    submission.not_leader();
                }
                Event::BatchesRejected
            }
            Action::ServeReads => {
                self.proposer.serve_reads(&mut self.waiting);
                Event::ReadsServed
            }
            Action::Evict(plan) => match self.proposer.eviction_entry() {
                Some(entry) => {
                    self.propose_maintenance(entry).await;
                    Event::EvictionProposed
                }
                None => Event::NothingToEvict(plan),
            },
            Action::Propose(EntryPlan::Commands(batches)) => self.propose_commands(batches).await,
            Action::Propose(EntryPlan::Scripts(batches)) => Box::pin(self.propose_scripts(batches)).await,
        })
    }

    async fn wait(&mut self) -> Option<Event> {
        let is_leader = self.proposer.leads();
        let may_tick = is_leader && self.scheduler.accepts_ticks();
        let may_receive = self.waiting.len() < QUEUE_BATCHES && !self.uploads.has_priority();
        let is_draining = self.scheduler.is_draining();
        let holds_locks = self.lock_queue.precedes_next_lock(&self.waiting);
        let holds_batches = holds_locks || !self.lock_queue.held().is_empty();
        self.proposer.replica.epochs.set_contended(holds_locks);
        let polls_log = is_draining && self.in_flight.is_empty();
        let awaits_room = !self.waiting.is_empty() && self.proposer.replica.memory.awaits_other_shards();
        Some(tokio::select! {
            biased;
            Some(completion) = self.in_flight.next() => self.complete(completion),
            () = self.linger_timer.as_mut(), if self.scheduler.is_lingering() => Event::LingerExpired,
            input = self.controls.next(is_draining, holds_locks) => match input {
                MigrationInput::Steps(steps) => Box::pin(self.propose_steps(*steps)).await,
                MigrationInput::Event(event) => event,
            },
            received = self.submissions.recv_many(&mut self.waiting, QUEUE_BATCHES), if may_receive => {
                if received == 0 {
                    return None;
                }
                Event::Woken
            }
            (submission, outcome) = self.uploads.next(), if !is_draining => {
                self.uploads.finish(submission, outcome, &mut self.waiting);
                Event::Woken
            }
            // The async block avoids creating a timer while this branch is disabled.
            () = async { sleep(DRAIN_INTERVAL).await }, if polls_log => Event::Woken,
            () = async { sleep(OVERDUE_INTERVAL).await }, if holds_batches => Event::Woken,
            () = async { sleep(DISPLACEMENT_POLL).await }, if awaits_room => Event::Woken,
            () = self.proposer.replica.leads.notified(), if !is_leader => Event::Woken,
            () = self.proposer.replica.tick_wanted.notified(), if may_tick => Event::TickRequested,
            () = async { sleep(WAKE_INTERVAL).await }, if may_tick && self.proposer.replica.has_wakeups() => Event::TickRequested,
            _ = self.tick_timer.tick(), if may_tick => Event::TickTimerFired,
        })
    }

    fn complete(&mut self, completion: Completion) -> Event {
        match completion {
            Completion::Client(pending, outcome) => {
                self.waiting.splice(..0, self.overlap.complete(&pending, outcome));
                Event::ClientEntryCompleted
            }
            Completion::Maintenance { is_applied } => Event::MaintenanceEntryCompleted { is_applied },
        }
    }

    fn set_timers(&mut self, changes: TimerChanges) -> Event {
        if changes.tick_now {
            self.tick_timer.reset_immediately();
        }
        if changes.end_quiet_period {
            self.tick_timer.reset_at(self.proposer.environment.next_turn(TICK_INTERVAL));
        }
        if changes.start_linger {
            self.linger_timer.set(sleep(linger::TIMEOUT));
        }
        Event::TimersSet
    }

    async fn refresh_queue(&mut self) -> Event {
        // Clients that were answered together send their next requests together. Yielding lets their
        // connections submit in time for the same entry.
        let expects_more = self.in_flight.is_empty()
            && !self.uploads.has_priority()
            && self.waiting.iter().any(|submission| submission.has_concurrent_writers);
        let mut collected = 0;
        while expects_more && self.waiting.len() > collected {
            collected = self.waiting.len();
            tokio::task::yield_now().await;
            // Requests that have just been read need another turn to pass through their link.
            let has_link = self.waiting.iter().any(|submission| submission.batch.tag().is_some());
            if self.submissions.is_empty() && has_link {
                tokio::task::yield_now().await;
            }
            while let Ok(submission) = self.submissions.try_recv() {
                self.waiting.push(submission);
            }
        }
        self.revocations.prepend(&self.proposer.replica.blocked_clients.take_revoked(), &mut self.waiting);
        self.waiting.retain(|submission| !submission.is_unwanted());
        self.lock_queue.sort(&self.proposer, &mut self.waiting);
        if !self.waiting.is_empty() {
            let is_full = !self.proposer.may_grow();
            for submission in &mut self.waiting {
                submission.refuse_growth(is_full);
            }
        }
        self.start_upload();
        Event::QueueRefreshed
    }

    fn start_upload(&mut self) {
        self.uploads.start_next(&self.proposer, &mut self.waiting, self.lock_queue.held());
    }

    async fn propose_commands(&mut self, batches: usize) -> Event {
        let rest = self.waiting.split_off(batches);
        let submissions = std::mem::replace(&mut self.waiting, rest);
        self.proposer.record_clients(batches);
        let Some(entry) = self.proposer.client_entry(submissions, self.in_flight.is_empty(), &self.overlap)
        else {
            return Event::BatchesRejected;
        };
        self.propose_client_entry(entry).await;
        Event::CommandsProposed
    }

    async fn propose_client_entry(&mut self, entry: ClientEntry) {
        self.overlap.add(&entry);
        let proposal = self.proposer.propose_client_entry(entry).await;
        self.in_flight.push(proposal);
    }

    async fn propose_scripts(&mut self, batches: usize) -> Event {
        let unproposed = (&mut self.waiting, self.lock_queue.held());
        let proposed =
            self.proposer.try_scripts(unproposed, batches, &mut self.uploads, &mut self.overlap).await;
        let Some((batches, entry)) = proposed else {
            self.lock_queue.sort(&self.proposer, &mut self.waiting);
            self.start_upload();
            tokio::task::yield_now().await;
            return Event::ScriptsAnswered;
        };
        self.proposer.record_clients(batches);
        self.propose_client_entry(entry).await;
        self.lock_queue.sort(&self.proposer, &mut self.waiting);
        Event::ScriptsProposed { batches }
    }

    async fn propose_steps(&mut self, steps: Steps) -> Event {
        if self.controls.propose(&self.proposer, steps).await {
            Event::MigrationEntryProposed
        } else {
            Event::Woken
        }
    }

    async fn run_maintenance(&mut self, interval: Duration) -> Event {
        self.tick_timer.reset_at(self.proposer.environment.next_turn(interval));
        if let Some(entry) = self.proposer.configuration_entry() {
            self.propose_maintenance(entry).await;
            return Event::MaintenanceProposed;
        }
        let now = self.proposer.environment.now();
        let may_check = now.saturating_sub(self.last_check) >= CHECK_INTERVAL;
        if may_check {
            self.last_check = now;
        }
        let eviction = self.proposer.eviction(STEP_VICTIMS, self.in_flight.is_empty(), may_check);
        let entry = self.proposer.periodic_tick(&eviction, may_check);
        let is_proposed = entry.is_some();
        if let Some(entry) = entry {
            self.propose_maintenance(entry).await;
        }
        Event::PeriodicTickFinished { is_proposed, has_eviction_backlog: eviction.is_behind() }
    }

    async fn propose_maintenance(&mut self, entry: EntryBuilder) {
        let proposal = Box::pin(self.proposer.propose_maintenance(entry)).await;
        self.in_flight.push(proposal);
    }
}

/// Answers the scheduler's queries from the running replica.
struct LiveShard<'a> {
    proposer: &'a Proposer,
    waiting: &'a [Submission],
    overlap: &'a Overlap,
    uploads: &'a Uploads,
}

impl ShardView for LiveShard<'_> {
    fn now(&self) -> Duration {
        self.proposer.environment.now()
    }

    fn waiting_batches(&self) -> usize {
        self.waiting.len()
    }

    fn has_only_reads(&self) -> bool {
        !self.waiting.iter().any(|submission| submission.batch.is_logged() || submission.needs_trial())
    }

    fn is_bulk(&self) -> bool {
        entry::is_bulk(self.waiting)
    }

    fn is_pipelined(&self) -> bool {
        self.waiting.iter().any(|submission| submission.batch.len() >= PIPELINE_COMMANDS)
    }

    fn next_entry(&self) -> EntryPlan {
        trial::next_entry(self.waiting)
    }

    fn is_leader(&self) -> bool {
        self.proposer.leads()
    }

    fn has_lost_majority(&self) -> bool {
        matches!(self.proposer.group.lease(), Err(NotLeased::NotLeader | NotLeased::Expired))
    }

    fn is_log_drained(&self) -> bool {
        self.proposer.is_drained()
    }

    fn may_overlap(&self, plan: EntryPlan) -> bool {
        match plan {
            EntryPlan::Commands(_) if !self.overlap.has_trial() => true,
            EntryPlan::Commands(batches) => {
                self.proposer.is_uncoordinated() && self.overlap.admits_commands(&self.waiting[..batches])
            }
            EntryPlan::Scripts(_) => {
                self.overlap.admits_trial() && !self.uploads.is_running() && self.proposer.can_predict()
            }
        }
    }

    fn is_quiet_for(&self, period: Duration) -> bool {
        self.proposer.is_quiet_for(period)
    }

    fn has_expiration_backlog(&self) -> bool {
        self.proposer.replica.is_overdue()
    }

    fn data_bytes(&self) -> u64 {
        self.proposer.replica.memory.bytes()
    }

    fn is_eviction_behind(&self) -> bool {
        self.proposer.replica.memory.is_eviction_behind()
    }

    fn awaits_other_shards(&self) -> bool {
        self.proposer.displacement() == Displacement::Pending
    }

    fn tolerates_eviction_lag(&self, bytes: u64) -> bool {
        self.proposer.replica.memory.tolerates_eviction_lag(bytes)
    }

    fn redo_offset(&self) -> u64 {
        self.proposer.replica.with(|machine| machine.keyspace().redo_offset())
    }
}
