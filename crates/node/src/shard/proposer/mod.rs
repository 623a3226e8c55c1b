//! Turns client batches into Raft entries. Each replica has one proposer, which combines the waiting batches
//! into one entry and keeps a few entries in flight. The [`scheduler`] decides what to propose and when; the
//! [`task`] carries out its decisions.
//!
//! Batches are proposed in submission order, except that a batch with a large write can be overtaken during
//! its [`upload`]. Reads between writes run in their position when the entry is applied. Read-only batches
//! join the next entry, or are served directly if no entry is in flight. Batches with scripts are
//! executed speculatively ([`trial`]), on top of the entries in flight if [`overlap`] allows that.

mod admission;
pub(crate) mod concurrency;
mod entry;
mod eviction;
mod linger;
mod lock_queue;
mod maintenance;
mod overlap;
mod revocations;
mod scheduler;
pub(crate) mod steps;
pub(crate) mod submission;
mod task;
mod trial;
mod upload;

use self::steps::{Control, Controls};
use self::submission::Submission;
use self::task::ProposerTask;
use crate::local::capacity::Capacity;
use crate::local::config::ReadMode;
use crate::local::views::Views;
use crate::shard::scripts::ReadSite;
use crate::shard::state::{NO_ROOM, ShardState};
use kvorum_cluster::{Configure, Header};
use kvorum_keyspace::{Budget, Error, Evictor};
use kvorum_raft::wal::{Purpose, Wal};
use kvorum_raft::{Environment, Group};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::mpsc;

/// Capacity of the submission queue. When it is full, the submitter gets its batch back and can retry.
const QUEUE_BATCHES: usize = 4096;

/// An entry accepts batches up to this size.
const ENTRY_BYTES: usize = 256 << 10;

/// After this many single-batch entries in a row, clients are assumed not to write concurrently.
const UNSHARED: u32 = 16;

/// Capacity for the parts of an entry other than its commands.
const OVERHEAD_BYTES: usize = 96;

/// Size limit for the commands of an entry, with some bytes to spare.
pub(crate) const COMMAND_BYTES: usize = kvorum_raft::ENTRY_BYTES - (64 << 10);

/// A tick removes at most this many keys, so that it delays other commands by a few milliseconds at most.
const TICK_LIMIT: u64 = 1_000;

/// Expired keys that an entry may remove per write, if that exceeds [`TICK_LIMIT`]. This lets expiration keep
/// up with any write rate.
const TICK_PER_WRITE: u64 = 2;

/// Scripts cannot run on top of an entry with a tick. So while they may have to, an entry has one only if a key has been
/// expired for this long.
const TICK_DELAY_MS: u64 = 100;

/// The components and settings of one replica's proposer.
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
    /// The servers that have free disk space.
    pub(crate) capacity: Arc<Capacity>,
    /// Writes larger than this are uploaded in chunks of this many bytes.
    pub(crate) chunk_bytes: usize,
    pub(crate) read_mode: ReadMode,
    /// Timeout for each chunk.
    pub(crate) timeout: Duration,
    /// Number of entries since the last one with batches of several clients.
    pub(crate) unshared: AtomicU32,
    pub(crate) evictor: parking_lot::Mutex<Evictor>,
    /// Since when the protected data wait for other shards to evict.
    pub(crate) displacing_since: parking_lot::Mutex<Option<Duration>>,
}

/// The header of an entry that this leader proposes now.
pub(crate) fn header(replica: &ShardState, environment: &Environment) -> Header {
    Header {
        feature_level: replica.proposed_level(),
        clock_ms: replica.clock.now_ms(),
        seed: environment.draw(),
        out_of_memory: false,
        budget: replica.budget(),
    }
}

impl Proposer {
    /// Starts the task on the current runtime; it ends when the last sender is gone.
    pub(crate) fn spawn(
        self: Arc<Self>,
        controls: mpsc::UnboundedReceiver<Control>,
    ) -> mpsc::Sender<Submission> {
        let (submit, submissions) = mpsc::channel(QUEUE_BATCHES);
        let environment = self.environment.clone();
        environment
            .spawn(async move { ProposerTask::new(self, submissions, Controls::new(controls)).run().await });
        submit
    }

    fn header(&self) -> Header {
        header(&self.replica, &self.environment)
    }

    /// Whether clients write at the same time, so that their batches share entries.
    pub(crate) fn joins_clients(&self) -> bool {
        self.unshared.load(Ordering::Relaxed) < UNSHARED
    }

    fn record_clients(&self, batches: usize) {
        let unshared = if batches > 1 { 0 } else { self.unshared.load(Ordering::Relaxed).saturating_add(1) };
        self.unshared.store(unshared, Ordering::Relaxed);
    }

    /// Serves read-only batches while no entry is in flight. A batch that must wait or is slow stays in the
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

    /// Waits briefly for confirmation that this replica has led without interruption since `term`.
    async fn renews_lease(&self, term: u64) -> bool {
        self.read_mode == ReadMode::Lease && self.group.renewal(term).await
    }

    /// Whether the data may grow: this server and enough others have free disk space.
    fn may_grow(&self) -> bool {
        self.wal.admit(Purpose::Growth, 0).is_ok()
            && self.capacity.may_grow(&self.group.borrow_status(), self.environment.now())
    }

    /// Whether an entry must reject all commands that may grow the data, whatever its budget allows.
    fn is_out_of_memory(&self) -> bool {
        let is_short = self.capacity.is_memory_short(|| self.group.borrow_status().clone());
        is_short && !self.replica.memory.evicts_when_short()
            || self.displacement() == eviction::Displacement::Overdue
    }

    /// The budget of the next entry, and the error of all its commands that may grow the data.
    pub(crate) fn limits(&self) -> (Budget, Option<Error>) {
        let header = self.header();
        let no_room = (!self.may_grow()).then(|| Error::owned(NO_ROOM.to_vec()));
        (header.budget, no_room.or_else(|| self.is_out_of_memory().then_some(Error::OVER_SERVER_MEMORY)))
    }

    fn leads(&self) -> bool {
        self.group.borrow_status().ready && self.replica.clock.is_set()
    }
}
