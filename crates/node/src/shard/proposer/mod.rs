//! Turns waiting batches into Raft entries. Each replica has one proposer task. It joins all waiting batches into one
//! entry and keeps a few entries in flight. It also proposes ticks, when keys are due or the log's clock is old, and
//! the configuration of a new shard. [`Linger`](crate::shard::proposer::linger::Linger) decides when it waits for more batches.
//!
//! Order: batches are proposed in the order of their submission. Only a batch with a large write is overtaken while
//! that write is [uploaded](crate::shard::proposer::upload). Reads between writes run at their place when the entry is applied. Batches
//! of reads alone join the next entry; when no entry is in flight, they are served at once. Batches with scripts wait until no entry is
//! in flight, and go through a [`trial`].

mod admission;
pub(crate) mod cancellation;
pub(crate) mod concurrency;
mod eviction;
mod linger;
pub(crate) mod steps;
pub(crate) mod submission;
mod trial;
mod upload;

use crate::config::ReadMode;
use crate::health::capacity::Capacity;
use crate::local::views::Views;
use crate::shard::proposer::linger::{Linger, TIMEOUT};
use crate::shard::proposer::steps::{Control, Controls};
use crate::shard::proposer::submission::{Submission, Upload};
use crate::shard::proposer::upload::{UploadError, Uploader};
use crate::shard::scripts::ReadSite;
use crate::shard::state::{Pending, ShardState, local};
use bytes::Bytes;
use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use kvorum_cluster::{Configure, EntryBuilder, Feature, FeatureLevel, Header};
use kvorum_keyspace::{Evictor, argv, command::blocking};
use kvorum_raft::wal::{Purpose, Wal};
use kvorum_raft::{Environment, Group, NotLeased, ProposeError};
use std::collections::VecDeque;
use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::task::Poll;
use std::time::Duration;
use tokio::sync::mpsc;
use tracing::{debug, info};

/// Capacity of the proposer's queue. When it is full, submitters get their batch back and can submit it again.
const QUEUE_BATCHES: usize = 4096;

/// Entries in flight per shard. More would only lengthen queues, because waiting batches are joined into larger entries anyway.
const ENTRIES_IN_FLIGHT: usize = 4;

/// The same while the waiting batches fill at least half an entry. Joining gains little then, and the round trip would limit throughput.
const BULK_ENTRIES_IN_FLIGHT: usize = 16;

/// Memory that the data of these entries may take. Small keys take several times the size of their commands.
const BULK_GROWTH_BYTES: u64 = (4 * BULK_ENTRIES_IN_FLIGHT * ENTRY_BYTES) as u64;

/// An entry accepts batches up to this size.
const ENTRY_BYTES: usize = 256 << 10;

/// After this many entries with one batch each, clients are taken to write one after the other.
const UNSHARED: u32 = 16;

/// Capacity for the parts of an entry other than its commands.
const OVERHEAD_BYTES: usize = 96;

/// Bytes that a command takes in an entry besides its packed form: one for its kind, and one for a database number below 128.
const PART_BYTES: usize = 2;

/// Size limit for the commands of an entry, with some bytes to spare.
pub(crate) const COMMAND_BYTES: usize = kvorum_raft::ENTRY_BYTES - (64 << 10);

/// A tick removes at most this many keys, so that it delays other commands by a few milliseconds at most.
const TICK_LIMIT: u64 = 1_000;

/// Keys that an entry with writes may remove for each write, if that is more than [`TICK_LIMIT`]. So expiry keeps up
/// with any rate of writes.
const TICK_PER_WRITE: u64 = 2;

/// How often a leader checks whether keys are due. When a tick left some, the next tick follows at once.
const TICK_INTERVAL: Duration = Duration::from_millis(100);

/// The same while no client writes and no key is due soon.
const QUIET_INTERVAL: Duration = Duration::from_millis(500);

/// A leader writes its clock into the log once in each period of this length, in milliseconds, unless the period has another entry.
/// After a restart, the shard's clock continues from there, even if all wall clocks were reset. The periods of all shards begin at the
/// same time, so that an idle server syncs its log once for all of them.
const CLOCK_INTERVAL_MS: u64 = 5_000;

/// How often scripts look whether entries that are not the proposer's own have been applied.
const DRAIN_INTERVAL: Duration = Duration::from_millis(1);

/// Shortest interval at which a leader has the replicas compared.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Everything that the proposer of one replica works with.
pub(crate) struct Proposer {
    pub(crate) group: Group,
    pub(crate) replica: Arc<ShardState>,
    pub(crate) wal: Wal,
    /// Source of the clock and of the seeds of entries.
    pub(crate) environment: Environment,
    /// The first configuration of the shard.
    pub(crate) configuration: Configure,
    /// The topology, for the settings of the whole cluster.
    pub(crate) views: Arc<Views>,
    /// Version of the last topology whose settings the shard has.
    pub(crate) settled: AtomicU64,
    /// The servers that have room on their disks.
    pub(crate) capacity: Arc<Capacity>,
    /// Writes larger than this are uploaded in chunks of this many bytes.
    pub(crate) chunk_bytes: usize,
    pub(crate) read_mode: ReadMode,
    /// Time-out of a chunk.
    pub(crate) timeout: Duration,
    /// Number of entries since the last one with batches of several clients.
    pub(crate) unshared: AtomicU32,
    pub(crate) evictor: parking_lot::Mutex<Evictor>,
}

/// Submissions with large writes, and the one upload that runs.
#[derive(Default)]
struct Uploads {
    waiting: VecDeque<Submission>,
    running: Option<BoxFuture<'static, (Submission, Result<(), UploadError>)>>,
    /// The chunks of a trial have displaced those of the running upload.
    is_displaced: bool,
    /// No new batch is taken until the uploads are over, so that large trials cannot displace them for ever.
    goes_first: bool,
}

impl Uploads {
    /// Waits until the running upload ends.
    async fn next(&mut self) -> (Submission, Result<(), UploadError>) {
        poll_fn(|cx| {
            let Some(running) = &mut self.running else { return Poll::Pending };
            let ended = running.as_mut().poll(cx);
            if ended.is_ready() {
                self.running = None;
            }
            ended
        })
        .await
    }
}

/// The header of an entry that this leader proposes now.
pub(crate) fn header(replica: &ShardState, environment: &Environment) -> Header {
    Header {
        feature_level: replica.active_level(),
        clock_ms: replica.clock.now_ms(),
        seed: environment.draw(),
        out_of_memory: false,
        budget: replica.budget(),
    }
}

type InFlight = BoxFuture<'static, (Option<Arc<Pending>>, Result<(), ProposeError>)>;

impl Proposer {
    /// Starts the task on the current runtime; it ends when the last sender is gone.
    pub(crate) fn spawn(
        self: Arc<Self>,
        controls: mpsc::UnboundedReceiver<Control>,
    ) -> mpsc::Sender<Submission> {
        let (submit, submissions) = mpsc::channel(QUEUE_BATCHES);
        let environment = self.environment.clone();
        environment.spawn(self.run(submissions, Controls::new(controls)));
        submit
    }

    async fn run(self: Arc<Self>, mut submissions: mpsc::Receiver<Submission>, mut controls: Controls) {
        let mut in_flight: FuturesUnordered<InFlight> = FuturesUnordered::new();
        let mut waiting: Vec<Submission> = Vec::new();
        let mut uploads = Uploads::default();
        let mut due = tokio::time::interval(TICK_INTERVAL);
        due.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let mut tick_in_flight = false;
        let (mut is_quiet, mut evicts_more) = (false, false);
        // Whether scripts wait until all entries are applied, and whether the entry of a trial is in flight.
        let (mut is_draining, mut trial_in_flight) = (false, false);
        let mut checked = self.environment.now();
        let mut pace = eviction::EvictionPace::default();
        let mut linger = Linger::default();
        let mut timeout = pin!(tokio::time::sleep(Duration::ZERO));
        loop {
            let leads = self.leads();
            let may_tick =
                leads && in_flight.len() < ENTRIES_IN_FLIGHT && !tick_in_flight && !controls.is_paused();
            tokio::select! {
                biased;
                Some((pending, outcome)) = in_flight.next() => {
                    if pending.is_none() {
                        tick_in_flight = false;
                        if outcome.is_ok() && (std::mem::take(&mut evicts_more) || self.replica.is_overdue()) {
                            due.reset_immediately();
                        }
                    }
                    trial_in_flight &= pending.is_none();
                    waiting.splice(..0, settle(pending, outcome));
                    if std::mem::take(&mut is_quiet) {
                        due.reset_at(self.environment.next_turn(TICK_INTERVAL));
                    }
                    if in_flight.is_empty() && linger.settled(waiting.len(), self.environment.now()) {
                        timeout.set(tokio::time::sleep(TIMEOUT));
                    }
                }
                () = timeout.as_mut(), if linger.is_on() => linger.give_up(),
                steps = controls.next(is_draining) => {
                    if let Some(steps) = steps {
                        controls.in_flight.extend(self.propose_steps(steps).await);
                    }
                }
                received = submissions.recv_many(&mut waiting, QUEUE_BATCHES), if waiting.len() < QUEUE_BATCHES && !uploads.goes_first => {
                    if received == 0 {
                        break;
                    }
                }
                (mut submission, outcome) = uploads.next(), if !is_draining => {
                    if std::mem::take(&mut uploads.is_displaced) {
                        submission.upload_again();
                    }
                    self.end_upload(submission, outcome, &mut waiting);
                }
                () = async { tokio::time::sleep(DRAIN_INTERVAL).await }, if is_draining && in_flight.is_empty() => {}
                () = self.replica.leads.notified(), if !leads => {}
                () = self.replica.tick_wanted.notified(), if may_tick => {
                    tick_in_flight = true;
                    let limit = self.tick_limit();
                    let configure = self.missing_configuration();
                    let fill = |builder: &mut EntryBuilder| {
                        configure.iter().for_each(|configure| _ = builder.configure(configure));
                        builder.tick(limit);
                    };
                    self.propose_own(&mut in_flight, fill).await;
                }
                _ = due.tick(), if may_tick => {
                    is_quiet = self.is_quiet();
                    due.reset_at(self.environment.next_turn(if is_quiet { QUIET_INTERVAL } else { TICK_INTERVAL }));
                    if let Some(configure) = self.missing_configuration() {
                        tick_in_flight = true;
                        info!(shard = configure.shard.0, version = configure.version, "configuring the shard");
                        self.propose_own(&mut in_flight, |builder| _ = builder.configure(&configure)).await;
                    } else {
                        let now = self.environment.now();
                        let mut check = now.saturating_sub(checked) >= CHECK_INTERVAL;
                        let eviction = self.eviction(in_flight.is_empty(), check);
                        evicts_more = eviction.is_behind();
                        if check {
                            checked = now;
                            check = self.is_check_due();
                        }
                        let abandoned = self.abandoned();
                        let is_old = self.is_clock_old() || self.replica.level() < self.replica.active_level();
                        if check || self.is_due() || is_old || !abandoned.is_empty() || eviction.len_bytes() > 0 {
                            tick_in_flight = true;
                            let limit = self.tick_limit();
                            let fill = |builder: &mut EntryBuilder| {
                                builder.tick(limit);
                                eviction.add_to(builder);
                                abandoned.iter().for_each(|packed| _ = builder.command(0, packed));
                                if check {
                                    builder.check();
                                }
                            };
                            self.propose_own(&mut in_flight, fill).await;
                        }
                    }
                }
            }
            // Clients that were answered together send their next requests together. Their connections are ready to run, and
            // submit before this task runs again.
            let has_concurrent_writers = !uploads.goes_first && waiting.iter().any(|submission| submission.has_concurrent_writers);
            let mut before = 0;
            while in_flight.is_empty() && has_concurrent_writers && waiting.len() > before {
                before = waiting.len();
                tokio::task::yield_now().await;
                while let Ok(submission) = submissions.try_recv() {
                    waiting.push(submission);
                }
            }
            // Drop batches that were answered meanwhile, because their time-out has passed.
            waiting.retain(|submission| !submission.is_unwanted());
            if !waiting.is_empty() {
                let full = !self.may_grow();
                waiting.iter_mut().for_each(|submission| submission.refuse_growth(full));
            }
            self.begin_uploads(&mut uploads, &mut waiting);
            let must_wait = in_flight.len() >= ENTRIES_IN_FLIGHT
                || trial_in_flight
                || !linger.is_over(waiting.len(), in_flight.len());
            if (is_draining || !in_flight.is_empty() && must_wait) && self.lost_majority() {
                // Entries in flight may still be committed. The batches behind them were never proposed, so they get a definite error.
                waiting.drain(..).for_each(Submission::not_leader);
            }
            is_draining = false;
            if controls.is_paused() {
                if in_flight.is_empty() {
                    controls.drained();
                }
                continue;
            }
            while !waiting.is_empty() && self.has_place(in_flight.len(), &waiting) && !trial_in_flight {
                let level = self.replica.active_level();
                if !waiting
                    .iter()
                    .any(|submission| submission.batch.is_logged() || submission.needs_trial(level))
                {
                    if !in_flight.is_empty() {
                        break;
                    }
                    self.serve_reads(&mut waiting);
                    if waiting.is_empty() {
                        break;
                    }
                }
                if self.is_throttled(&controls, in_flight.len()) {
                    break;
                }
                let is_idle = in_flight.is_empty() && controls.in_flight.is_empty();
                let (length, needs_trial) = trial::next_entry(&waiting, level);
                is_draining = needs_trial && (!is_idle || self.leads() && !self.is_drained());
                if is_draining || !linger.is_over(waiting.len(), in_flight.len()) {
                    break;
                }
                match self.pace_writes(&mut pace, in_flight.is_empty()) {
                    eviction::Turn::Write => {}
                    eviction::Turn::Wait => break,
                    eviction::Turn::Evict(eviction) => {
                        tick_in_flight = true;
                        self.propose_own(&mut in_flight, |builder| eviction.add_to(builder)).await;
                        break;
                    }
                }
                if needs_trial {
                    if let Some((batches, proposal)) =
                        self.try_scripts(&mut waiting, length, &mut uploads).await
                    {
                        linger.proposed(batches, self.environment.now());
                        self.record_clients(batches);
                        in_flight.push(proposal);
                        trial_in_flight = true;
                    } else {
                        linger.give_up();
                        self.begin_uploads(&mut uploads, &mut waiting);
                        tokio::task::yield_now().await;
                    }
                    continue;
                }
                let rest = waiting.split_off(length);
                let submissions = std::mem::replace(&mut waiting, rest);
                linger.proposed(submissions.len(), self.environment.now());
                self.record_clients(submissions.len());
                self.propose(&mut in_flight, submissions).await;
            }
        }
        debug!("proposer ends");
        uploads.waiting.into_iter().for_each(Submission::not_leader);
        while let Some((pending, outcome)) = in_flight.next().await {
            settle(pending, outcome).into_iter().for_each(Submission::not_leader);
        }
    }

    /// Whether an entry of the waiting batches may join those in flight.
    fn has_place(&self, in_flight: usize, waiting: &[Submission]) -> bool {
        in_flight < ENTRIES_IN_FLIGHT
            || in_flight < BULK_ENTRIES_IN_FLIGHT
                && is_bulk(waiting)
                && self.replica.memory.tolerates_eviction_lag(BULK_GROWTH_BYTES)
    }

    /// Moves submissions with a large write to the queue of uploads. Starts the next upload if none is in its way.
    fn begin_uploads(&self, uploads: &mut Uploads, waiting: &mut Vec<Submission>) {
        uploads.waiting.extend(waiting.extract_if(.., |submission| submission.wants_upload()));
        uploads.waiting.retain(|submission| !submission.is_unwanted());
        // The chunks of another upload would displace those of an uploaded write that is not proposed yet.
        if uploads.running.is_none()
            && !uploads.waiting.is_empty()
            && !waiting.iter().any(Submission::is_uploaded)
            && let Some(submission) = uploads.waiting.pop_front()
        {
            uploads.running = Some(Box::pin(self.uploader().run(submission)));
        }
        uploads.goes_first &= uploads.running.is_some();
    }

    fn uploader(&self) -> Uploader {
        Uploader {
            group: self.group.clone(),
            replica: Arc::clone(&self.replica),
            wal: self.wal.clone(),
            environment: self.environment.clone(),
            chunk_bytes: self.chunk_bytes,
            timeout: self.timeout,
            header: None,
        }
    }

    /// Queues a completed upload for proposal; answers a failed one.
    fn end_upload(
        &self,
        mut submission: Submission,
        outcome: Result<(), UploadError>,
        waiting: &mut Vec<Submission>,
    ) {
        match outcome {
            Ok(()) => waiting.push(submission),
            Err(UploadError::NotLeader) => submission.not_leader(),
            Err(UploadError::TooLarge) => submission.too_large(),
            Err(UploadError::NoSpace) if submission.batch.ends_in_growth() => {
                // The other commands of the batch have outcomes of their own.
                submission.upload = Upload::Refused;
                submission.refuse_growth(true);
                waiting.push(submission);
            }
            Err(UploadError::NoSpace) => submission.no_space(),
            Err(UploadError::OutOfMemory) => submission.out_of_memory(),
            Err(UploadError::Unwanted) => {}
        }
    }

    fn header(&self) -> Header {
        header(&self.replica, &self.environment)
    }

    async fn propose(&self, in_flight: &mut FuturesUnordered<InFlight>, submissions: Vec<Submission>) {
        let Some((entry, pending)) = self.entry(submissions, in_flight.is_empty()) else { return };
        let proposal = self.send(entry, pending).await;
        in_flight.push(proposal);
    }

    async fn send(&self, entry: Bytes, pending: Arc<Pending>) -> InFlight {
        let proposal = self.group.propose(entry, Some(local(&pending))).await;
        Box::pin(async move { (Some(pending), async { proposal?.await.map(|_| ()) }.await) })
    }

    /// Whether clients write at the same time, so that their batches share entries.
    pub(crate) fn joins_clients(&self) -> bool {
        self.unshared.load(Ordering::Relaxed) < UNSHARED
    }

    fn record_clients(&self, batches: usize) {
        let unshared = if batches > 1 { 0 } else { self.unshared.load(Ordering::Relaxed).saturating_add(1) };
        self.unshared.store(unshared, Ordering::Relaxed);
    }

    /// Answers the batches that cannot go into the log, and returns the others.
    fn admit(&self, mut submissions: Vec<Submission>) -> Vec<Submission> {
        // Until this term's first entry is applied, the log may hold clock readings that this replica has not seen yet.
        if !self.replica.is_configured() || !self.leads() {
            submissions.drain(..).for_each(Submission::not_leader);
        }
        let level = self.replica.active_level();
        submissions
            .extract_if(.., |submission| submission.batch.level() > level)
            .for_each(Submission::needs_upgrade);
        submissions
    }

    /// The header of an entry with these batches. Refuses their commands that may grow the data if a disk is full.
    fn header_for(&self, submissions: &mut [Submission]) -> Header {
        let full = !self.may_grow();
        submissions.iter_mut().for_each(|submission| submission.refuse_growth(full));
        // The commands that scripts call must not grow the data either, unless a large write is in the log already.
        let full = full && !submissions.iter().any(Submission::is_uploaded);
        let header = self.header();
        Header { out_of_memory: full || self.is_out_of_memory(&header), ..header }
    }

    /// Makes an entry of these batches. Answers those that cannot go into the log.
    fn entry(&self, submissions: Vec<Submission>, is_alone: bool) -> Option<(Bytes, Arc<Pending>)> {
        let mut submissions = self.admit(submissions);
        submissions.retain(|submission| submission.cancellation.start());
        if submissions.is_empty() {
            return None;
        }
        #[cfg(feature = "bugs")]
        if kvorum_bugs::has(kvorum_bugs::Bug::ChangesToldEarly) {
            self.replica.notify_early(&submissions);
        }
        let eviction = self.eviction(is_alone, true);
        let header = self.header_for(&mut submissions);
        // Allocate the exact size: the log keeps the last entries in memory with their whole capacity.
        let items = submissions.iter().flat_map(Submission::writes);
        let bytes: usize = items.map(|item| item.packed.len() + PART_BYTES).sum();
        let mut builder = EntryBuilder::with_capacity(header, OVERHEAD_BYTES + bytes + eviction.len_bytes());
        if self.replica.is_due(header.clock_ms) {
            let writes: usize = submissions.iter().map(|submission| submission.batch.writes()).sum();
            builder.tick(TICK_LIMIT.max(TICK_PER_WRITE * writes as u64));
        }
        for submission in &submissions {
            for item in submission.writes() {
                builder.command(item.db, item.packed);
            }
            if submission.is_uploaded() {
                let item = submission.batch.item(submission.batch.len() - 1);
                builder.assembled(item.db, item.packed.len() as u64);
            }
        }
        eviction.add_to(&mut builder);
        // Writes that may grow the data were refused one by one before.
        if self.wal.admit(Purpose::Upkeep, builder.len_bytes() as u64).is_err() {
            submissions.into_iter().for_each(Submission::no_space);
            return None;
        }
        Some((builder.finish().into(), Pending::new(submissions)))
    }

    /// Proposes an entry without commands of clients.
    async fn propose_own(
        &self,
        in_flight: &mut FuturesUnordered<InFlight>,
        fill: impl FnOnce(&mut EntryBuilder),
    ) {
        let mut builder = EntryBuilder::new(self.header());
        fill(&mut builder);
        match self.group.propose(builder.finish().into(), None).await {
            Ok(proposal) => in_flight.push(Box::pin(async move { (None, proposal.await.map(|_| ())) })),
            // Another replica leads by now and will propose the same.
            Err(error) => in_flight.push(Box::pin(async move { (None, Err(error)) })),
        }
    }

    /// Serves batches of reads while no entry is in flight. A batch that has to wait or takes long stays in the
    /// queue, and so do all batches behind it.
    fn serve_reads(&self, waiting: &mut Vec<Submission>) {
        if !self.holds_lease() {
            return;
        }
        let mut rest = Vec::new();
        for mut submission in waiting.drain(..) {
            if !rest.is_empty() {
                rest.push(submission);
                continue;
            }
            let start = submission.out.mark();
            match self.replica.read_at_once(
                &submission.batch,
                (0, ReadSite::Current),
                |_| self.replica.clock.now_ms(),
                &mut *submission.out,
            ) {
                Ok(()) => submission.answered(),
                Err(_) => {
                    submission.out.rewind(start);
                    rest.push(submission);
                }
            }
        }
        *waiting = rest;
    }

    /// Whether this replica may answer reads without asking a majority.
    fn holds_lease(&self) -> bool {
        self.read_mode == ReadMode::Lease && self.group.read_lease().is_ok() && self.replica.clock.is_set()
    }

    /// Waits a moment for the proof that this replica has led all the time since it led in `term`.
    async fn renews_lease(&self, term: u64) -> bool {
        self.read_mode == ReadMode::Lease && self.group.renewal(term).await
    }

    /// Whether this replica does not lead, or no majority answered in time for its lease. Another replica may lead by now.
    fn lost_majority(&self) -> bool {
        matches!(self.group.lease(), Err(NotLeased::NotLeader | NotLeased::Expired))
    }

    /// Whether the data may grow: this server and enough others have room on their disks.
    fn may_grow(&self) -> bool {
        self.wal.admit(Purpose::Growth, 0).is_ok()
            && self.capacity.may_grow(&self.group.status().borrow(), self.environment.now())
    }

    /// Whether all commands of an entry that may grow the data are refused. From level 2 on, the replicas apply the budget to each command.
    fn is_out_of_memory(&self, header: &Header) -> bool {
        let most = header.budget.max_memory.min(header.budget.ceiling);
        !header.feature_level.supports(Feature::MemoryBudget) && self.replica.used_bytes() > most
            || self.capacity.is_memory_short(|| self.group.status().borrow().clone())
                && !self.replica.memory.evicts_when_short()
    }

    fn leads(&self) -> bool {
        self.group.status().borrow().ready && self.replica.clock.is_set()
    }

    fn is_due(&self) -> bool {
        self.leads() && self.replica.is_due(self.replica.clock.now_ms())
    }

    /// The commands that end the waits of clients that have gone, packed. Usually the connection has ended such a wait, but it may have failed to.
    fn abandoned(&self) -> Vec<Vec<u8>> {
        let mut abandoned = self.replica.blocked_clients.abandoned();
        if !abandoned.is_empty() {
            abandoned.retain(|waiter| {
                let waits = self.replica.with(|machine| machine.keyspace().is_waiting(*waiter));
                waits || !self.replica.blocked_clients.close(*waiter)
            });
        }
        let packed = abandoned.iter().map(|waiter| {
            let (_, args) = blocking::stop(*waiter);
            let mut packed = Vec::new();
            argv::pack(&mut packed, args.iter().map(Vec::as_slice));
            packed
        });
        packed.collect()
    }

    /// Whether no key is due before the turn after the next, as far as is known now.
    fn is_quiet(&self) -> bool {
        let soon = self.replica.clock.now_ms() + 2 * QUIET_INTERVAL.as_millis() as u64;
        self.replica.is_configured() && !self.replica.is_due(soon)
    }

    /// How many keys a tick may remove: 0 while active expiry is turned off, because a tick then only moves the log's clock.
    fn tick_limit(&self) -> u64 {
        if self.replica.expires_actively() { TICK_LIMIT } else { 0 }
    }

    /// Whether the log lacks the time of the last few seconds.
    fn is_clock_old(&self) -> bool {
        let (last, now) = (self.replica.applied_clock_ms(), self.replica.clock.now_ms());
        self.replica.is_configured() && self.leads() && last / CLOCK_INTERVAL_MS < now / CLOCK_INTERVAL_MS
    }

    /// Whether the data changed since the last comparison, and there are other replicas.
    fn is_check_due(&self) -> bool {
        let changed = || {
            self.replica
                .with(|machine| machine.noted().is_none_or(|note| note.checksum != machine.checksum()))
        };
        self.replica.is_configured()
            && self.leads()
            && self.group.status().borrow().voters.len() > 1
            && changed()
    }

    /// The configuration that the log of the shard lacks: the first one, or one with other settings.
    fn missing_configuration(&self) -> Option<Configure> {
        if self.replica.wrong().is_some() || !self.leads() {
            return None;
        }
        if !self.replica.is_configured() {
            return Some(self.configuration.clone());
        }
        let view = self.views.current()?;
        let topology = &view.topology;
        if topology.version <= self.settled.load(Ordering::Relaxed) {
            return None;
        }
        let last = self.replica.with(|machine| machine.configured().cloned())?;
        let (version, settings) = (topology.version, topology.settings_in_shards());
        if last.settings == settings {
            self.settled.store(version, Ordering::Relaxed);
            return None;
        }
        (version > last.version).then_some(Configure { version, settings, ..last })
    }
}

/// Whether the waiting batches fill at least half an entry.
fn is_bulk(waiting: &[Submission]) -> bool {
    let mut bytes = 0;
    waiting.iter().any(|submission| {
        bytes += submission.entry_bytes();
        bytes >= ENTRY_BYTES / 2
    })
}

/// Number of waiting batches that fit into one entry; at least one.
fn entry_length(waiting: &[Submission]) -> usize {
    let mut bytes = 0;
    let fitting = waiting.iter().take_while(|submission| {
        bytes += submission.entry_bytes();
        bytes <= ENTRY_BYTES
    });
    fitting.count().max(1)
}

/// Handles the outcome of an entry. If the entry was applied, its batches already have their replies. Returns those of a skipped trial.
fn settle(pending: Option<Arc<Pending>>, outcome: Result<(), ProposeError>) -> Vec<Submission> {
    let Some(pending) = pending else { return Vec::new() };
    let mut submissions = pending.take().unwrap_or_default();
    if pending.is_skipped() {
        submissions.iter_mut().for_each(Submission::forget_trial);
        return submissions;
    }
    for submission in submissions {
        match outcome {
            Err(ProposeError::NotLeader { .. }) => submission.not_leader(),
            Err(ProposeError::TooLarge { .. }) => submission.too_large(),
            Ok(()) | Err(ProposeError::Lost) => submission.unknown(),
        }
    }
    Vec::new()
}
