//! The handle of a shard's replica on this server. Connections read from it and submit writes to it.

pub(crate) mod blocked;
pub(crate) mod clock;
pub(crate) mod copy;
pub(crate) mod databases;
pub(crate) mod debug;
pub(crate) mod epochs;
pub(crate) mod follower_reads;
pub(crate) mod load;
pub(crate) mod load_progress;
pub(crate) mod memory;
mod moves;
pub(crate) mod proposer;
pub(crate) mod publication;
mod read_index;
pub(crate) mod registry;
pub(crate) mod rounds;
pub(crate) mod scripts;
pub(crate) mod sessions;
pub(crate) mod state;
mod stopwatch;
#[cfg(test)]
pub(crate) mod testing;
mod witness;

use crate::control::cancellation::Cancellation;
use crate::local::config::{DOWN_AFTER, FollowerReads, NodeConfig, ReadMode};
use crate::local::displacement::Displacement;
use crate::memory::budget::ShardLimits;
use crate::shard::memory::Occupancy;
use crate::shard::proposer::concurrency::Concurrency;
use crate::shard::proposer::{
    COMMAND_BYTES, Proposer,
    steps::Control,
    submission::{Submission, SubmitError, Upload},
};
use crate::shard::read_index::ReadIndexRounds;
use crate::shard::rounds::ReadPass;
use crate::shard::scripts::ReadSite;
use crate::shard::state::{Awaited, ChangeListener, ShardState, Waiting};
use kvorum_cluster::{FeatureLevel, Note, ReplicaId, ServerId, ShardId, ShardMachine, Topology};
use kvorum_keyspace::{NullSink, Slot, command::blocking};
use kvorum_memory::MemoryPool;
use kvorum_raft::{Environment, Group, NotLeased, SnapshotError, SnapshotStats, Status, TransferError};
use kvorum_replica::{Batch, ReadError, ReplySink, Stage};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::sync::mpsc::error::TrySendError;
use tokio::sync::{Semaphore, mpsc, oneshot, watch};

/// A replica on this server. Clones are cheap and refer to the same replica.
#[derive(Clone)]
pub struct Shard(Arc<Inner>);

struct Inner {
    id: ShardId,
    replica_id: ReplicaId,
    group: Group,
    replica: Arc<ShardState>,
    proposer: mpsc::Sender<Submission>,
    /// Each sender waits for the outcome of its request.
    controls: mpsc::UnboundedSender<Control>,
    concurrency: Concurrency,
    /// For the limits of the next entry.
    admission: Arc<Proposer>,
    environment: Environment,
    read_mode: ReadMode,
    write_timeout: Duration,
    chunk_bytes: usize,
    follower_reads: FollowerReads,
    rounds: Arc<ReadIndexRounds>,
    fallback_reads: AtomicU64,
    stale_bound: Duration,
    displacement: Arc<Displacement>,
    freshness: Mutex<Freshness>,
    /// Whether this replica held its lease when [`Shard::record_lease`] last looked, or has answered a read since.
    led: AtomicBool,
    /// A permit for each [copy] of the data.
    copies: Arc<Semaphore>,
    runtime: Handle,
}

/// Tracks how old a follower's state can be at most. The follower asks its leader which entry it has applied. Once the
/// follower has applied that entry, too, it has everything that the leader had when the question was sent. Times are of
/// the environment's clock.
#[derive(Default)]
struct Freshness {
    /// This replica has everything that the leader had at this time.
    had: Option<Duration>,
    /// A later question: when it was sent, and the index that the leader had applied. This replica has not applied that entry yet.
    awaited: Option<(Duration, u64)>,
}

impl Freshness {
    fn learn(&mut self, asked: Duration, index: u64, applied: u64) {
        self.settle(applied);
        if applied >= index {
            self.had = self.had.max(Some(asked));
        } else if self.awaited.is_none() {
            self.awaited = Some((asked, index));
        }
    }

    fn settle(&mut self, applied: u64) {
        if let Some((asked, _)) = self.awaited.take_if(|&mut (_, index)| applied >= index) {
            self.had = self.had.max(Some(asked));
        }
    }

    fn age(&mut self, applied: u64, now: Duration) -> Option<Duration> {
        self.settle(applied);
        self.had.map(|had| now.saturating_sub(had))
    }
}

/// A read that waits for the log's clock checks this often whether the replica still leads.
const CLOCK_TIMEOUT: Duration = Duration::from_millis(100);

/// Time-out of a round to the majority.
const ROUND_TIMEOUT: Duration = Duration::from_secs(1);

/// A replica that has not heard from its leader since it was opened holds stale reads for at most this long.
const FIRST_ANSWER_TIMEOUT: Duration = Duration::from_secs(1);

/// Interval at which such a read checks again.
const FIRST_ANSWER_PAUSE: Duration = Duration::from_millis(10);

/// A write that waits behind a script looks at most this often whether it gets BUSY.
const BUSY_INTERVAL: Duration = Duration::from_millis(10);

/// A write waits for at most this many write time-outs while a long command is applied.
const MAX_TIMEOUTS: u32 = 12;

/// Interval at which WAIT checks what the followers have.
const WAIT_INTERVAL: Duration = Duration::from_millis(2);

impl Shard {
    /// Must be called on the runtime on which the replica lives.
    pub(crate) fn new(
        (id, replica_id): (ShardId, ReplicaId),
        group: Group,
        replica: Arc<ShardState>,
        proposer: Arc<Proposer>,
        environment: Environment,
        config: &NodeConfig,
        displacement: Arc<Displacement>,
    ) -> Shard {
        let (controls, requests) = mpsc::unbounded_channel();
        let rounds = Arc::new(ReadIndexRounds::new(&config.timing));
        environment.spawn(Arc::clone(&rounds).run(group.clone()));
        let inner = Arc::new(Inner {
            id,
            replica_id,
            group,
            replica,
            proposer: proposer.clone().spawn(requests),
            controls,
            concurrency: Concurrency::new(Arc::clone(&proposer)),
            admission: proposer,
            environment,
            read_mode: config.read_mode,
            write_timeout: config.write_timeout,
            chunk_bytes: config.chunk_bytes,
            follower_reads: config.follower_reads,
            rounds,
            fallback_reads: AtomicU64::new(0),
            stale_bound: config.stale_bound,
            displacement,
            freshness: Mutex::default(),
            led: AtomicBool::new(false),
            copies: Arc::new(Semaphore::new(copy::COPIES)),
            runtime: Handle::current(),
        });
        inner.group.set_leader_check(follower_reads::leader_check(Arc::downgrade(&inner)));
        Shard(inner)
    }

    /// The runtime on which this replica lives. Its clients' connections should run on it, too: then a command waits for no other
    /// thread except the log's writer.
    pub fn runtime(&self) -> &Handle {
        &self.0.runtime
    }

    /// The shard's number.
    pub fn id(&self) -> ShardId {
        self.0.id
    }

    /// The id of this replica.
    pub fn replica(&self) -> ReplicaId {
        self.0.replica_id
    }

    /// Raft's view of this replica.
    pub fn status(&self) -> Arc<Status> {
        self.0.group.borrow_status().clone()
    }

    /// The same, as a channel that reports changes.
    pub fn statuses(&self) -> watch::Receiver<Arc<Status>> {
        self.0.group.status()
    }

    /// Whether this replica leads, but no majority has followed it for longer than an election takes.
    pub(crate) fn lost_majority(&self) -> bool {
        self.group().quorum_age().is_some_and(|age| age > DOWN_AFTER)
    }

    /// Whether this replica leads, and has heard a majority lately.
    pub fn holds_lease(&self) -> bool {
        self.0.group.lease().is_ok()
    }

    /// With a lease: for how long another replica may have led without this one knowing. Zero while it answers reads at once.
    pub fn unconfirmed_for(&self) -> Option<Duration> {
        self.0.group.unconfirmed_for()
    }

    /// A leader answered that it leads and had applied `index`. The question was sent at `asked`.
    pub(crate) fn leader_had(&self, asked: Duration, index: u64) {
        let applied = self.0.group.borrow_status().applied;
        self.0.freshness.lock().learn(asked, index, applied);
    }

    /// Records whether this replica still leads, so that its data do not seem old as soon as it follows another leader. From the end of its lease
    /// on, it may miss changes that another leader makes, and its clients are told so.
    pub(crate) fn record_lease(&self) {
        let leads = self.serves_for_sure();
        if let (true, now, Some(unconfirmed)) = (leads, self.0.environment.now(), self.unconfirmed_for()) {
            self.leader_had(now.saturating_sub(unconfirmed), 0);
        }
        if self.0.led.swap(leads, Ordering::Relaxed) && !leads {
            self.0.replica.notify_of_loss();
        }
    }

    pub(crate) fn group(&self) -> &Group {
        &self.0.group
    }

    /// On a leader: how long ago it sent the last request that each other replica has answered in this term.
    pub fn member_ages(&self) -> BTreeMap<u64, Duration> {
        self.0.group.member_ages()
    }

    /// Whether this replica serves and a majority has confirmed lately that it leads. Only then is it announced as the leader that serves.
    pub fn serves_for_sure(&self) -> bool {
        self.serves() && self.holds_lease()
    }

    /// Whether this replica leads, has applied its term's first entry and knows the shard's configuration.
    pub fn serves(&self) -> bool {
        let replica = &self.0.replica;
        replica.is_configured() && self.0.group.borrow_status().ready && replica.clock.is_set()
    }

    /// Waits until this replica has applied the settings of the whole cluster that this topology has.
    pub(crate) async fn takes_settings_of(&self, topology: &Topology) {
        let replica = &self.0.replica;
        while !replica.has_settings_of(topology) {
            replica.tick_wanted.notify_one();
            tokio::time::sleep(WAIT_INTERVAL).await;
        }
    }

    /// The feature level of the replica's data.
    pub fn level(&self) -> u16 {
        self.0.replica.level()
    }

    /// The feature level of its next entry.
    pub(crate) fn active_level(&self) -> u16 {
        self.0.replica.active_level()
    }

    /// Accounted bytes of the replica's data.
    pub fn used_bytes(&self) -> u64 {
        self.0.replica.used_bytes()
    }

    /// Whether the data are above `maxmemory`, so that commands which may grow them are refused.
    pub fn is_full(&self) -> bool {
        self.used_bytes() > self.0.replica.budget().max_memory
    }

    /// Sets what `server-memory` allows the shard.
    pub(crate) fn limit_memory(&self, allowed: ShardLimits) {
        self.0.replica.memory.allow(allowed);
    }

    /// The memory of this server beside its data.
    pub fn memory_pool(&self) -> &MemoryPool {
        &self.0.replica.pool
    }

    /// The data beside their limit.
    pub fn occupancy(&self) -> Occupancy {
        self.0.replica.occupancy()
    }

    /// Whether this replica has applied an entry of this term.
    pub(crate) fn has_entered(&self, term: u64) -> bool {
        self.0.replica.term() >= term
    }

    /// Tells the replica's clients that it has won an election, or begins to serve.
    pub(crate) fn notify_of_promotion(&self, term: u64) {
        self.0.replica.led_term.store(term, Ordering::Release);
        self.0
            .replica
            .change_listener
            .get()
            .into_iter()
            .for_each(|change_listener| change_listener.promoted());
    }

    /// Whether the replica has applied entries that its group does not have.
    pub(crate) fn has_diverged(&self) -> bool {
        self.0.replica.has_diverged()
    }

    /// Makes the proposer check whether this replica leads.
    pub(crate) fn wake_proposer(&self) {
        self.0.replica.leads.notify_one();
    }

    /// Tells the log's clock which servers' wall clocks count: those of the voters.
    pub(crate) fn follow_clocks(&self, status: &Status) {
        let members = status.voters.iter().filter_map(|voter| status.members.get(voter));
        self.0.replica.clock.follow(members.map(|member| ServerId(member.server)));
    }

    /// The time of the log's clock in milliseconds since the Unix epoch. Only a leader's is current.
    pub fn clock_ms(&self) -> u64 {
        self.clock().now_ms()
    }

    /// The log's clock.
    pub(crate) fn clock(&self) -> &clock::LogClock {
        &self.0.replica.clock
    }

    /// Writes the current time of the log's clock into the log, if this replica leads and a majority answers soon. The
    /// next leader continues from there, whatever the wall clocks show.
    pub(crate) async fn write_clock(&self) {
        if self.serves_for_sure() {
            let replica = &self.0.replica;
            let written = replica.clock_reaches(replica.clock.now_ms());
            let _ = tokio::time::timeout(CLOCK_TIMEOUT, written).await;
        }
    }

    /// Transfers the leadership to another replica. The log's clock is written first, so that the new leader continues from it.
    pub(crate) async fn transfer_leader(&self, to: u64) -> Result<(), TransferError> {
        self.write_clock().await;
        self.0.group.transfer_leader(to).await
    }

    /// Runs a batch of reads, linearizably, on the leader.
    ///
    /// # Errors
    /// [`ReadError::NotLeader`] when the lease has run out and a majority does not confirm the leadership.
    ///
    /// # Panics
    /// When the batch holds a write.
    pub async fn read(&self, batch: &Batch, out: &mut dyn ReplySink) -> Result<(), ReadError> {
        assert_eq!(batch.writes(), 0, "reads only");
        if self.rejects_as_displaced(batch, out) {
            return Ok(());
        }
        let start = out.mark();
        let replica = &self.0.replica;
        if !replica.is_configured() || !replica.clock.is_set() {
            return Err(ReadError::NotLeader);
        }
        let group = &self.0.group;
        if group.trails_followers() && !batch.kills_scripts() && !Box::pin(group.wait_announced()).await {
            return Err(ReadError::NotLeader);
        }
        let mut from = 0;
        // A read that waits for the clock runs again at the time of its first wait. At a later time it could meet other keys that have just expired.
        let mut fixed_ms: Option<u64> = None;
        let mut pass: Option<ReadPass> = None;
        let mut must_wait = false;
        loop {
            if !self.is_confirmed_for(batch)
                && let Err(error) = self.confirm_leadership().await
            {
                out.rewind(start);
                return Err(error);
            }
            // After the confirmation, so that the reads of one connection share their wait for the majority.
            if let Some(turn) = batch.turn().filter(|_| !batch.is_due())
                && Box::pin(turn.await_previous(Stage::Read)).await == Stage::Failed
            {
                out.rewind(start);
                return Err(ReadError::SessionClosed);
            }
            if pass.is_none() && !must_wait {
                pass = self.pass_at_once(batch, out);
            }
            if pass.is_none() {
                let footprint = batch.footprint(out);
                pass = Some(Box::pin(self.await_pass(batch, footprint)).await?);
            }
            if let Some(clock_ms) = &mut fixed_ms {
                // The clock of a new term may be behind.
                *clock_ms = replica.clock.now_ms().min(*clock_ms);
                // The replica may lose the leadership meanwhile, and then it cannot advance the clock: check again.
                if tokio::time::timeout(CLOCK_TIMEOUT, replica.clock_reaches(*clock_ms)).await.is_err() {
                    continue;
                }
            }
            let now_ms = |machine: &ShardMachine| {
                fixed_ms.map_or_else(|| replica.clock.now_ms(), |fixed_ms| fixed_ms.max(machine.clock_ms()))
            };
            match replica.read(batch, (from, ReadSite::Current), now_ms, out).await {
                _ if batch.is_fenced() => {
                    out.rewind(start);
                    return Err(ReadError::SessionClosed);
                }
                Ok(()) if pass.as_ref().is_some_and(|pass| self.honours(pass, batch, out)) => return Ok(()),
                Ok(()) => {
                    out.rewind(start);
                    from = 0;
                    pass = None;
                    must_wait = true;
                }
                Err(Waiting { command, awaited: Awaited::Coordinator }) => {
                    out.rewind(start);
                    return Err(ReadError::CrossSlot(command));
                }
                Err(Waiting { command, awaited: Awaited::Unlock }) => {
                    from = command;
                    if !Box::pin(self.await_unlock(batch, command)).await {
                        out.rewind(start);
                        return Err(ReadError::SlotLocked);
                    }
                }
                Err(Waiting { command, awaited: Awaited::Clock(_) }) => {
                    from = command;
                    fixed_ms = fixed_ms.or_else(|| Some(replica.clock.now_ms()));
                }
            }
        }
    }

    /// Like [`read`](Self::read), without waiting. Returns false, with `out` unchanged, if that is impossible.
    pub fn try_read(&self, batch: &Batch, out: &mut dyn ReplySink) -> bool {
        let Inner { replica, group, .. } = &*self.0;
        let may_read = batch.writes() == 0
            && !batch.runs_lua()
            && batch.is_due()
            && self.0.displacement.reason().is_none()
            && replica.is_configured()
            && replica.clock.is_set()
            && !group.trails_followers()
            && self.is_confirmed_for(batch);
        if !may_read {
            return false;
        }
        let Some(pass) = self.pass_at_once(batch, out) else { return false };
        let start = out.mark();
        let outcome = replica.read_at_once(batch, (0, ReadSite::Current), |_| replica.clock.now_ms(), out);
        let is_answered = outcome.is_ok() && !batch.is_fenced() && self.honours(&pass, batch, out);
        if !is_answered {
            out.rewind(start);
        }
        is_answered
    }

    /// Answers each command with an error if this server is [displaced](Displacement). Returns whether it is.
    #[inline]
    fn rejects_as_displaced(&self, batch: &Batch, out: &mut dyn ReplySink) -> bool {
        let Some(reason) = self.0.displacement.reason() else { return false };
        let error = format!("CLUSTERDOWN {reason}");
        for _ in 0..batch.len() {
            out.error(error.as_bytes());
        }
        true
    }

    /// The current Raft term.
    pub fn term(&self) -> u64 {
        self.0.group.borrow_status().term
    }

    pub(crate) async fn confirm_leadership(&self) -> Result<(), ReadError> {
        if self.0.read_mode == ReadMode::Lease {
            match self.0.group.read_lease() {
                Ok(()) => return Ok(()),
                Err(NotLeased::Lapsed) if self.0.group.renewal(self.term()).await => return Ok(()),
                Err(NotLeased::NotLeader) => return Err(ReadError::NotLeader),
                // The lease has run out, or was given up for this term: ask a majority.
                Err(_) => {}
            }
        }
        match tokio::time::timeout(ROUND_TIMEOUT, self.0.group.read_index()).await {
            Ok(Ok(())) => {
                // Clients may keep what they read now, and without a lease this replica may miss its next change.
                self.0.led.store(true, Ordering::Relaxed);
                Ok(())
            }
            Ok(Err(_)) | Err(_) => Err(ReadError::NotLeader),
        }
    }

    /// How old the data here can be: this replica has everything that the leader had this long ago. `None` while that
    /// is not known. Zero on a leader with a lease. On a leader without a lease: the time since a majority answered it.
    pub fn data_age(&self) -> Option<Duration> {
        #[cfg(feature = "bugs")]
        if kvorum_bugs::has(kvorum_bugs::Bug::AgeUnchecked) {
            return Some(Duration::ZERO);
        }
        if self.holds_lease() {
            return Some(Duration::ZERO);
        }
        let status = self.status();
        // A leader that is not ready may lack entries that its predecessor has acknowledged.
        if let Some(age) = self.0.group.quorum_age().filter(|_| status.ready) {
            return Some(age);
        }
        self.0.freshness.lock().age(status.applied, self.0.environment.now())
    }

    /// Whether a stale read would be refused.
    pub(crate) fn is_stale(&self) -> bool {
        self.data_age().is_none_or(|age| age > self.0.stale_bound)
    }

    /// Whether this replica has applied the shard's configuration and may serve.
    pub(crate) fn is_configured(&self) -> bool {
        self.0.replica.is_configured()
    }

    /// Whether the replica has dropped its data, and is loading a snapshot.
    pub fn is_loading(&self) -> bool {
        self.0.replica.is_unloaded() && self.status().failed.is_none()
    }

    /// How much of that snapshot it has loaded.
    pub(crate) fn loaded_percent(&self) -> u8 {
        self.0.replica.load_progress.percent()
    }

    /// Reads the state under its lock; `None` while a snapshot is loaded. `look` must be short.
    pub(crate) fn with_loaded<R>(&self, look: impl FnOnce(&kvorum_cluster::ShardMachine) -> R) -> Option<R> {
        self.0.replica.with_loaded(look)
    }

    /// Frees the data of a replica that has stopped.
    pub(crate) async fn unload(&self) {
        let replica = Arc::clone(&self.0.replica);
        kvorum_raft::blocking(&self.0.environment, move || replica.unload()).await;
    }

    /// Waits a moment for a replica that has just started: it has not heard from its leader yet.
    async fn confirm_freshness(&self) -> Result<(), ReadError> {
        let deadline = self.0.environment.now() + FIRST_ANSWER_TIMEOUT;
        loop {
            let age = self.data_age();
            if age.is_some_and(|age| age <= self.0.stale_bound) && self.0.replica.is_configured() {
                return Ok(());
            }
            if age.is_some() || self.0.environment.now() >= deadline {
                return Err(ReadError::TooStale);
            }
            tokio::time::sleep(FIRST_ANSWER_PAUSE).await;
        }
    }

    /// Whether [`submit`](Self::submit) would first run the scripts of this batch as reads, in the caller's task.
    pub fn attempts_scripts(&self, batch: &Batch) -> bool {
        let replica = &self.0.replica;
        batch.may_only_read() && !replica.scripts.probably_writes(batch)
    }

    /// Takes a batch through the log. The writes are acknowledged by their replies once a majority has them; the reads
    /// run between them. The batch takes its place in the shard's order when the future is polled for the first time.
    ///
    /// A batch whose last write is so large that it goes through the log in chunks can be overtaken by batches that are
    /// submitted later. A caller that needs the order waits for the outcome of such a batch.
    ///
    /// # Errors
    /// See [`SubmitError`]. Only [`SubmitError::Unknown`] is indefinite.
    #[expect(clippy::result_large_err, reason = "the error returns the batch")]
    pub async fn submit(
        &self,
        mut batch: Batch,
        mut out: Box<dyn ReplySink>,
    ) -> Result<Box<dyn ReplySink>, SubmitError> {
        if self.rejects_as_displaced(&batch, &mut *out) {
            return Ok(out);
        }
        let (replica, asker) = (&self.0.replica, (out.author(), out.busy_after()));
        if !replica.active_level().is_served() {
            return Err(SubmitError::NotLeader(batch, out));
        }
        if let Some(busy) = replica.scripts.busy(|| asker) {
            return Err(SubmitError::Busy(busy));
        }
        replica.take_precautions(&mut batch);
        let is_tried = batch.runs_lua();
        let only_reads = self.attempts_scripts(&batch);
        // On a data port, the connection's next write could succeed while a majority fails to confirm this batch.
        let may_wait = batch.tag().is_some();
        let may_bypass = self.0.read_mode == ReadMode::Lease || may_wait;
        // A client that polls an empty queue, or removes a key that is not there, costs no more than a read.
        if (batch.may_be_idle() || only_reads)
            && may_bypass
            && batch.is_due()
            && self.serves()
            && let Some(pass) = self.pass_at_once(&batch, &*out)
        {
            let (term, lease) = (self.term(), self.0.group.read_lease());
            let mark = out.mark();
            // The batch runs before any wait, so that later ones cannot overtake it.
            let is_answered = (lease.is_ok() || may_wait && matches!(lease, Err(NotLeased::Lapsed)))
                && !self.0.group.trails_followers()
                && (batch.may_be_idle() && replica.answer_idle(&batch, &mut *out)
                    || only_reads && replica.attempt(&batch, &mut *out));
            if batch.is_fenced() {
                return Err(SubmitError::SessionClosed);
            }
            if is_answered && !self.honours(&pass, &batch, &*out) {
                out.rewind(mark);
            } else if is_answered {
                batch.record(Stage::Read);
                let is_leased = lease.is_ok() && self.0.read_mode == ReadMode::Lease;
                let has_led =
                    is_leased || Box::pin(self.confirm_leadership()).await.is_ok() && self.term() == term;
                if has_led {
                    return Ok(out);
                }
                // Nothing was written, so the next leader can run the batch.
                out.rewind(mark);
                return Err(SubmitError::NotLeader(batch, out));
            }
        }
        // The predecessor runs again after a failover, so no write may follow it.
        if batch.turn().is_some_and(|turn| turn.previous_stage() == Stage::Read) {
            return Err(SubmitError::TimedOut);
        }
        // A trial sends its own chunks.
        let large = batch.large(self.0.chunk_bytes).filter(|_| !is_tried).map_or(0, |item| item.packed.len());
        if !is_tried && batch.size_bytes() - large > COMMAND_BYTES {
            return Err(SubmitError::TooLarge);
        }
        let (reply, replied) = oneshot::channel();
        let (upload, uploaded) = if large > 0 {
            let (heard, uploaded) = oneshot::channel();
            (Upload::Wanted(heard), Some(uploaded))
        } else {
            (Upload::NotNeeded, None)
        };
        let has_concurrent_writers = self.0.concurrency.is_likely(batch.tag().map(|tag| tag.lane));
        let progress = batch.turn().map(|turn| Arc::clone(&turn.own));
        let submission = Submission { upload, has_concurrent_writers, ..Submission::new(batch, out, reply) };
        let cancellation = submission.cancellation.clone();
        // Do not wait for room in the queue: this keeps batches in the order in which they are submitted. When the
        // queue is full, the caller gets the batch back and can submit it again.
        match self.0.proposer.try_send(submission) {
            Ok(()) => {}
            // The batch was not queued: the proposer has ended, or its queue is full.
            Err(TrySendError::Closed(submission) | TrySendError::Full(submission)) => {
                return Err(SubmitError::NotLeader(submission.batch, submission.out));
            }
        }
        if let Some(progress) = progress {
            progress.set(Stage::Queued);
        }
        if let Some(uploaded) = uploaded {
            // Until the upload ends, the proposer applies its own time-outs, and nothing can be indefinite. An error
            // here means that the batch already has an outcome.
            let _ = uploaded.await;
        }
        self.outcome(replied, &cancellation, asker).await
    }

    /// Waits for the outcome of a batch until the write time-out, or until it gets BUSY. The time of long trials does not count, and neither does
    /// as much again for applying their writes. A long command in the log extends the time-out.
    #[expect(clippy::result_large_err, reason = "the error returns the batch")]
    async fn outcome<T>(
        &self,
        mut replied: oneshot::Receiver<Result<T, SubmitError>>,
        cancellation: &Cancellation,
        (client, busy_after): (u64, Duration),
    ) -> Result<T, SubmitError> {
        let scripts = &self.0.replica.scripts;
        let (began, stalled_before) = (tokio::time::Instant::now(), scripts.stalled_in_all());
        let mut left = self.0.write_timeout;
        let mut timeouts = 1;
        while !left.is_zero() {
            let until_busy =
                busy_after.saturating_sub(scripts.stalled(client).map_or(Duration::ZERO, |(time, _)| time));
            match tokio::time::timeout(left.min(until_busy.max(BUSY_INTERVAL)), &mut replied).await {
                Ok(Ok(outcome)) => return outcome,
                Ok(Err(_)) => break,
                Err(_) => {}
            }
            if let Some(busy) = scripts.busy(|| (client, busy_after)).filter(|_| cancellation.cancel()) {
                return Err(SubmitError::Busy(busy));
            }
            let stalled = scripts.stalled_in_all().saturating_sub(stalled_before);
            left = (timeouts * self.0.write_timeout + 2 * stalled).saturating_sub(began.elapsed());
            if left.is_zero() && timeouts < MAX_TIMEOUTS && self.0.replica.is_applying() && self.holds_lease()
            {
                timeouts += 1;
                left = self.0.write_timeout;
            }
        }
        Err(if cancellation.cancel() { SubmitError::TimedOut } else { SubmitError::Unknown })
    }

    /// The error for a client, if another's script has kept the shard's writes waiting for at least this long.
    pub fn busy(&self, client: u64, threshold: Duration) -> Option<&'static str> {
        self.0.replica.scripts.busy(|| (client, threshold))
    }

    /// Kills the long scripts and functions that run now.
    pub fn kill_scripts(&self) {
        self.0.replica.scripts.kill_all();
    }

    /// Sets those who want to know of changes of data. Only the first call has an effect.
    pub fn set_change_listener(&self, change_listener: Arc<dyn ChangeListener>) {
        let _ = self.0.replica.change_listener.set(change_listener);
    }

    /// Number of commands that waited for a key and were served here so far.
    pub fn served_waiters(&self) -> u64 {
        self.0.replica.blocked_clients.served()
    }

    /// Ends the wait of a command for a key. Returns whether it was still waiting, and now certainly gets nothing. Otherwise
    /// `Waiter::served` has the outcome.
    pub async fn stop_waiting(&self, waiter: u64) -> bool {
        let (command, args) = blocking::stop(waiter);
        let mut batch = Batch::new();
        batch.push(command, 0, &args.each_ref().map(Vec::as_slice));
        self.submit(batch, Box::new(NullSink)).await.is_ok() && self.0.replica.blocked_clients.close(waiter)
    }

    /// Why this replica stopped serving although its server works: its state was found to be wrong.
    pub fn wrong(&self) -> Option<String> {
        self.0.replica.wrong().map(str::to_owned)
    }

    /// Whether the replica stopped at an entry or a snapshot that this version does not accept.
    pub(crate) fn has_refused(&self) -> bool {
        self.0.replica.has_refused()
    }

    #[cfg(test)]
    pub(crate) fn replica_state(&self) -> &Arc<ShardState> {
        &self.0.replica
    }

    /// Stops serving for good, for this reason.
    pub(crate) fn condemn(&self, reason: String) {
        self.0.replica.condemn(reason);
    }

    /// The checksum notes of the replica, ascending by index.
    pub(crate) fn notes(&self) -> Vec<Note> {
        self.0.replica.with(|machine| machine.notes().collect())
    }

    /// Waits until `n` followers have applied everything that is committed by now, or until the time-out `timeout`
    /// (`None`: no time-out). Returns the number of followers that have it.
    pub async fn wait_replicas(&self, n: usize, timeout: Option<Duration>) -> usize {
        let deadline = timeout.map(|timeout| self.0.environment.now() + timeout);
        let wanted = self.status().committed;
        loop {
            let status = self.status();
            let have = self.0.group.followers_at(wanted);
            let late = deadline.is_some_and(|deadline| self.0.environment.now() >= deadline);
            if have >= n || late || !status.ready {
                return have;
            }
            let _ = tokio::time::timeout(WAIT_INTERVAL, self.0.group.followers_advance()).await;
        }
    }

    /// Waits until everything that is committed by now is applied and on the disks of `n` followers and, if `local`, on
    /// its own disk, or until the time-out `timeout` (`None`: no time-out). Returns whether it is on the own disk, and
    /// on how many others.
    ///
    /// With `quorum-memory`, this server cannot know what is on the other disks, and their number is 0.
    pub async fn wait_on_disk(&self, (local, n): (bool, usize), timeout: Option<Duration>) -> (bool, usize) {
        let synced = self.0.replica.syncs_before_acknowledging();
        let me = self.0.replica_id.0;
        let deadline = timeout.map(|timeout| self.0.environment.now() + timeout);
        let wanted = self.status().committed;
        // The last frame of the log that was written when everything wanted had been written. It has to be on disk.
        let mut frame = None;
        loop {
            let status = self.status();
            let has = |replica: &u64| status.matched.get(replica).is_some_and(|&index| index >= wanted);
            let (written, on_disk) = self.0.group.frames();
            if has(&me) {
                frame.get_or_insert(written);
            }
            let own = frame.is_some_and(|frame| synced || on_disk >= frame);
            let others = if synced { self.0.group.followers_at(wanted) } else { 0 };
            let late = deadline.is_some_and(|deadline| self.0.environment.now() >= deadline);
            if (own || !local) && others >= n || late || !status.ready {
                return (own, others);
            }
            let _ = tokio::time::timeout(WAIT_INTERVAL, self.0.group.followers_advance()).await;
        }
    }

    /// Writes a snapshot of everything applied here, unless there is one already, and purges the log before it except a short tail.
    ///
    /// # Errors
    /// Why no snapshot was written.
    pub async fn snapshot(&self) -> Result<(), SnapshotError> {
        match self.0.group.snapshot().await {
            Ok(_) | Err(SnapshotError::Empty) => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Statistics of the snapshots of this replica.
    pub fn snapshot_stats(&self) -> SnapshotStats {
        self.0.group.snapshot_stats()
    }

    /// Sets whether this replica, as leader, removes expired keys that no client reads (Redis's active expiry). Only
    /// test suites turn it off. Readers never see an expired key in any case.
    pub fn set_active_expire(&self, on: bool) {
        self.0.replica.set_active_expire(on);
    }

    /// Number of keys in a slot; `None` while the data is not loaded.
    pub fn count_in_slot(&self, db: u16, slot: Slot) -> Option<usize> {
        self.0.replica.with_loaded(|machine| machine.keyspace().count_in_slot(db, slot))
    }

    /// Up to `limit` keys of a slot; `None` while the data is not loaded.
    pub fn keys_in_slot(&self, db: u16, slot: Slot, limit: usize) -> Option<Vec<Vec<u8>>> {
        self.0.replica.with_loaded(|machine| machine.keyspace().keys_in_slot(db, slot, limit))
    }

    /// Reads the keyspace under its lock, for INFO and similar commands. `look` must be short.
    pub fn with_keyspace<R>(&self, look: impl FnOnce(&kvorum_keyspace::Keyspace) -> R) -> R {
        self.0.replica.with(|machine| look(machine.keyspace()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_follower_is_as_fresh_as_the_question_whose_answer_it_has() {
        let mut freshness = Freshness::default();
        let start = Duration::from_secs(1);
        let at = |ms| start + Duration::from_millis(ms);
        assert_eq!(freshness.age(0, Duration::ZERO), None, "nothing was asked yet");
        freshness.learn(at(1), 10, 10);
        assert_eq!(freshness.had, Some(at(1)));
        freshness.learn(at(2), 20, 15);
        assert_eq!(freshness.had, Some(at(1)), "it does not have entry 20");
        freshness.learn(at(3), 30, 25);
        assert_eq!(freshness.had, Some(at(2)), "it has entry 20 by now");
        assert_eq!(freshness.age(30, at(9)), Some(Duration::from_millis(6)));
        assert_eq!(freshness.had, Some(at(3)), "it was told of entry 30 and has it by now");
        freshness.learn(at(4), 40, 30);
        freshness.learn(at(5), 50, 30);
        assert!(freshness.age(50, at(9)).is_some());
        assert_eq!(freshness.had, Some(at(4)), "one question is remembered, the oldest");
    }
}
