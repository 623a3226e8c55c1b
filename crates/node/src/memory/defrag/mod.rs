//! Reclaims free blocks: moves data out of sparse allocator pages, and returns the emptied pages to the system.
//!
//! A pass visits the replicas one after another, in short steps under their locks. It normally runs in the
//! background, on each replica's own thread. When memory is about to run out, the task that applies entries runs it
//! first, so writes cannot outrun it. No pass changes replicated state.

mod policy;
mod replay;

pub use replay::ReplayDefragmenter;

use crate::memory::copies::CopyLedger;
use kvorum_keyspace::{DefragCounts, DefragCursor, DefragStep};
use kvorum_raft::block_in_place;
use parking_lot::Mutex;
use policy::{Effort, PassOutcome, Policy};
use std::fmt::Debug;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};
use tokio::runtime::Handle;
use tokio::sync::{Notify, watch};
use tracing::debug;

/// The heap is measured this often, and also by the volume of writes.
const MEASURE_INTERVAL: Duration = Duration::from_secs(1);

/// With fewer bytes of writes in that time, the server counts as idle.
const IDLE_BYTES: i64 = 16 << 10;

/// The work of a step at low effort, and under memory pressure. A unit is about one cache miss.
const STEP_WORK: usize = 2_000;
const URGENT_STEP_WORK: usize = 8_000;

/// The pause between steps at low effort.
const STEP_PAUSE: Duration = Duration::from_millis(1);

/// The pause between the steps of a blocking pass, in which readers get the lock.
const READER_PAUSE: Duration = Duration::from_micros(50);

/// A blocking pass checks after this many steps whether writes may continue.
const BLOCKING_STEPS: usize = 32;

/// Writes wait at most this long for copies that pin sparse pages.
const COPY_TIMEOUT: Duration = Duration::from_secs(3);

/// The heap of the process.
pub trait Heap: Debug + Send + Sync {
    /// Measures it. May read a few kernel files.
    fn usage(&self) -> HeapUsage;

    /// Whether the block that holds this value lies in a page that is worth emptying.
    fn is_sparse(&self, value: &dyn Sync) -> bool;

    /// Returns empty pages to the system, including those of the calling thread.
    fn release(&self);
}

/// A measurement of the [`Heap`].
#[derive(Clone, Copy, Debug)]
pub struct HeapUsage {
    /// Allocated blocks.
    pub live_bytes: u64,
    /// Resident memory that holds neither an allocated block nor a file.
    pub free_bytes: u64,
    /// What the process can still take before the kernel's limit.
    pub spare_bytes: u64,
}

/// What defragmentation has done since the server started.
#[derive(Clone, Copy, Debug, Default)]
pub struct DefragStats {
    /// Blocks and keys.
    pub counts: DefragCounts,
    /// The time of all steps.
    pub time: Duration,
    /// When the current background pass began.
    pub running_since: Option<Instant>,
}

/// The data of one replica, as a pass sees it.
pub(crate) trait DefragTarget: Send + Sync {
    /// Runs one step; `None` while another task holds the replica's lock. Waiting for a long write would stall all
    /// other replicas of the thread.
    fn defragment(&self, step: DefragStep<'_>) -> Option<DefragCounts>;

    /// The accounted bytes of the data.
    fn data_bytes(&self) -> u64;
}

/// The defragmentation of one server.
pub(crate) struct Defragmenter {
    heap: Arc<dyn Heap>,
    copies: Arc<CopyLedger>,
    started: Instant,
    replicas: Mutex<Vec<Walk>>,
    policy: Mutex<Policy>,
    stats: Mutex<DefragStats>,
    /// Bytes that may still be applied before the next measurement.
    unmeasured_bytes: AtomicI64,
    /// The rest of a blocking pass that could stop early. Locked while one runs.
    blocking_pass: Mutex<Vec<Walk>>,
    /// Raises the effort of the current background pass.
    is_urgent: AtomicBool,
    wake: Notify,
    /// Has a receiver for each MEMORY PURGE that waits for the next pass. That pass drops it.
    purges: Mutex<watch::Sender<()>>,
}

/// The part of a pass that visits one replica.
#[derive(Clone)]
struct Walk {
    replica: Weak<dyn DefragTarget>,
    runtime: Handle,
    cursor: DefragCursor,
}

#[derive(PartialEq, Eq)]
enum Progress {
    /// Another task holds the replica's lock.
    Locked,
    Unfinished,
    Finished,
}

impl Defragmenter {
    pub(crate) fn new(heap: Arc<dyn Heap>, copies: Arc<CopyLedger>) -> Arc<Defragmenter> {
        Arc::new(Defragmenter {
            heap,
            copies,
            started: Instant::now(),
            replicas: Mutex::default(),
            policy: Mutex::default(),
            stats: Mutex::default(),
            unmeasured_bytes: AtomicI64::new(0),
            blocking_pass: Mutex::default(),
            is_urgent: AtomicBool::new(false),
            wake: Notify::new(),
            purges: Mutex::default(),
        })
    }

    /// Includes a replica in all later passes. A strong reference would keep the data of a closed replica alive.
    pub(crate) fn register(&self, replica: Weak<dyn DefragTarget>, runtime: Handle) {
        let mut replicas = self.replicas.lock();
        replicas.retain(|walk| walk.replica.strong_count() > 0);
        replicas.push(Walk { replica, runtime, cursor: DefragCursor::default() });
    }

    pub(crate) fn stats(&self) -> DefragStats {
        *self.stats.lock()
    }

    /// Requests a whole pass. The future waits for its end.
    pub(crate) fn purge(&self) -> impl Future<Output = ()> + use<> {
        let mut finished = self.purges.lock().subscribe();
        self.hurry();
        async move { _ = finished.changed().await }
    }

    fn hurry(&self) {
        self.is_urgent.store(true, Ordering::Relaxed);
        self.wake.notify_one();
    }

    /// Runs the background passes.
    pub(crate) async fn run(self: Arc<Self>) {
        loop {
            let unmeasured = self.unmeasured_bytes.load(Ordering::Relaxed);
            let woken = tokio::time::timeout(MEASURE_INTERVAL, self.wake.notified()).await;
            let written = unmeasured - self.unmeasured_bytes.load(Ordering::Relaxed);
            if woken.is_err() && (0..IDLE_BYTES).contains(&written) {
                self.policy.lock().end_rest();
            }
            let purges = std::mem::take(&mut *self.purges.lock());
            let requested = (!purges.is_closed()).then_some(Effort::High);
            if requested.or_else(|| self.effort(self.heap.usage())).is_none() {
                continue;
            }
            // Empty pages may explain all of it.
            self.release().await;
            let usage = self.heap.usage();
            if let Some(effort) = requested.or_else(|| self.effort(usage)) {
                self.is_urgent.store(effort == Effort::High, Ordering::Relaxed);
                self.background_pass(usage).await;
            }
        }
    }

    fn effort(&self, usage: HeapUsage) -> Option<Effort> {
        self.policy.lock().effort(usage, self.started.elapsed())
    }

    async fn background_pass(self: &Arc<Self>, before: HeapUsage) {
        let earlier = self.stats();
        let had_copies = self.copies.has_copies();
        let data_bytes = self.data_bytes();
        self.stats.lock().running_since = Some(Instant::now());
        for walk in self.walks() {
            // This fails only when the server stops.
            let _ = walk.runtime.clone().spawn(Arc::clone(self).background_walk(walk)).await;
        }
        self.stats.lock().running_since = None;
        let stats = self.stats();
        let after = self.heap.usage();
        let cpu_time = stats.time - earlier.time;
        let was_disturbed = had_copies || self.copies.has_copies() || self.data_bytes() != data_bytes;
        debug!(?before, ?after, ?cpu_time, was_disturbed, "defragmented in the background");
        let outcome = PassOutcome { before, after, cpu_time, was_disturbed };
        self.policy.lock().record_pass(&outcome, self.started.elapsed());
    }

    async fn background_walk(self: Arc<Self>, mut walk: Walk) {
        loop {
            let is_urgent = self.is_urgent.load(Ordering::Relaxed);
            match self.step(&mut walk, if is_urgent { URGENT_STEP_WORK } else { STEP_WORK }) {
                Progress::Finished => break,
                Progress::Unfinished if is_urgent => tokio::task::yield_now().await,
                Progress::Unfinished | Progress::Locked => tokio::time::sleep(STEP_PAUSE).await,
            }
        }
        self.release().await;
        // Only this thread's own pages are left, so this is quick.
        self.heap.release();
    }

    /// Releases empty pages on a thread for which no client waits.
    async fn release(&self) {
        let heap = Arc::clone(&self.heap);
        let _ = tokio::task::spawn_blocking(move || heap.release()).await;
    }

    fn walks(&self) -> Vec<Walk> {
        self.replicas.lock().clone()
    }

    fn data_bytes(&self) -> u64 {
        self.walks()
            .iter()
            .filter_map(|walk| walk.replica.upgrade())
            .map(|replica| replica.data_bytes())
            .sum()
    }

    fn step(&self, walk: &mut Walk, work: usize) -> Progress {
        let Some(replica) = walk.replica.upgrade() else { return Progress::Finished };
        let began = Instant::now();
        let is_sparse = |value: &dyn Sync| self.heap.is_sparse(value);
        let Some(counts) = replica.defragment(DefragStep::new(&mut walk.cursor, work, &is_sparse)) else {
            return Progress::Locked;
        };
        let mut stats = self.stats.lock();
        stats.counts += counts;
        stats.time += began.elapsed();
        if walk.cursor.is_at_start() { Progress::Finished } else { Progress::Unfinished }
    }

    /// Brings the next measurement closer, because the data has grown or shrunk by this much.
    pub(crate) fn record_change(&self, bytes: u64) {
        self.unmeasured_bytes.fetch_sub(bytes.cast_signed(), Ordering::Relaxed);
    }

    /// Blocks while `bytes` of new data would fit only after defragmentation. The caller must hold no replica's lock.
    pub(crate) fn make_room(&self, bytes: u64) {
        if self.unmeasured_bytes.fetch_sub(bytes.cast_signed(), Ordering::Relaxed) > bytes.cast_signed() {
            return;
        }
        let usage = self.usage_with(bytes);
        if self.policy.lock().must_block(usage) {
            block_in_place(|| self.reclaim(bytes));
            debug!(before = ?usage, after = ?self.heap.usage(), "defragmented with writes paused");
        } else if self.effort(usage) == Some(Effort::High) {
            self.copies.hurry();
            self.hurry();
        }
        self.unmeasured_bytes.store(policy::unmeasured_bytes(usage).cast_signed(), Ordering::Relaxed);
    }

    fn usage_with(&self, new_bytes: u64) -> HeapUsage {
        let usage = self.heap.usage();
        HeapUsage { spare_bytes: usage.spare_bytes.saturating_sub(new_bytes), ..usage }
    }

    /// Returns when there is room, or when nothing more can be reclaimed.
    fn reclaim(&self, new_bytes: u64) {
        let mut walks = self.blocking_pass.lock();
        let had_copies = self.copies.has_copies();
        self.copies.hurry();
        let mut has_room = self.run_blocking_pass(&mut walks, new_bytes);
        if !has_room && had_copies {
            // The few blocks that a copy retains cannot move, and may pin most pages.
            self.copies.await_hurried(COPY_TIMEOUT);
            has_room = self.run_blocking_pass(&mut walks, new_bytes);
        }
        if !has_room {
            let usage = self.heap.usage();
            self.policy.lock().record_blocking_pass(usage);
        }
    }

    /// Returns true as soon as there is room, and false after a whole pass.
    fn run_blocking_pass(&self, walks: &mut Vec<Walk>, new_bytes: u64) -> bool {
        let mut is_whole_pass = false;
        loop {
            self.heap.release();
            let usage = self.usage_with(new_bytes);
            if !self.policy.lock().must_block(usage) {
                return true;
            }
            if walks.is_empty() {
                if is_whole_pass {
                    return false;
                }
                *walks = self.walks();
                is_whole_pass = true;
            }
            for _ in 0..BLOCKING_STEPS {
                let Some(walk) = walks.last_mut() else { break };
                if self.step(walk, URGENT_STEP_WORK) == Progress::Finished {
                    walks.pop();
                }
                std::thread::sleep(READER_PAUSE);
            }
        }
    }
}
