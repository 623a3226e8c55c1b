//! One replica's part in cross-slot requests. `docs/internals/cross-slot.md` has the protocol, and
//! [`kvorum_cluster::Epochs`] the replicated state.
//!
//! Everything here is local to one replica. Losing it makes an epoch run again, but never tears one.

mod inbox;
mod participant;
mod pause;
mod quiet;
mod stats;

pub(crate) use inbox::{Inboxes, QueuedBatch, QueuedRound};
pub(crate) use participant::{Trial, TryError};
pub use pause::EpochPause;
pub(crate) use stats::EpochSummary;
pub use stats::{CrossSlotStats, HeldLock, LockWaits};

use super::Shard;
use super::proposer::steps::{Control, LockedSlots, StepError, Steps};
use bytes::Bytes;
use kvorum_cluster::{EpochId, Epochs, Phase, ShardId, ShardMachine, SlotSet, Staged};
use kvorum_memory::{MemoryPool, MemoryUse, Reservation};
use kvorum_raft::Environment;
use kvorum_replica::Batch;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;
use tokio::sync::{RwLock, oneshot, watch};
use tracing::error;

/// A batch of a session is returned after waiting this long for a lock or for the coordinator. Its endpoint sends it
/// again, until its hold time or its client's deadline is over.
pub(crate) const BATCH_WAIT: Duration = Duration::from_millis(500);

/// The unreplicated state of a replica's epochs.
pub(crate) struct LocalEpochs {
    environment: Environment,
    applied: watch::Sender<AppliedEpochs>,
    /// Whether that has a lock, and whether it has anything.
    has_lock: AtomicBool,
    is_active: AtomicBool,
    pub(crate) is_sending_slots: AtomicBool,
    proposed: Arc<LocksInFlight>,
    /// Whether a batch waits for the end of a lock, or a long script runs.
    is_contended: AtomicBool,
    /// Whether the coordinator of the current lock does not answer.
    pub(crate) is_stranded: AtomicBool,
    overlay: Mutex<Option<participant::EpochOverlay>>,
    /// Read while a new lock or a part of a round is proposed, and written during a pause.
    pub(super) locking: Arc<RwLock<()>>,
    /// The same for each epoch that this replica coordinates, and for its decisions on rounds.
    pub(crate) coordinating: Arc<RwLock<()>>,
    /// The epoch of this coordinator that may still commit.
    pub(crate) undecided: Mutex<Option<EpochId>>,
    /// The last epoch whose effects each shard is known to have.
    pub(crate) delivered: Mutex<BTreeMap<ShardId, EpochId>>,
    inbox: inbox::Inbox,
    changes: quiet::JointChanges,
    stats: Mutex<CrossSlotStats>,
    outbox_memory: Mutex<Reservation>,
    staged_memory: Mutex<Reservation>,
}

/// What the replica's state has now.
#[derive(Clone, Default, Debug)]
pub(crate) struct AppliedEpochs {
    pub(crate) lock: Option<AppliedLock>,
    pub(crate) has_outbox: bool,
}

/// The lock in that state.
#[derive(Clone, Debug)]
pub(crate) struct AppliedLock {
    pub(crate) epoch: EpochId,
    pub(crate) id: u64,
    pub(crate) slots: SlotSet,
    is_open: bool,
    grants: usize,
    since: Duration,
}

impl AppliedEpochs {
    pub(crate) fn lock_id(&self) -> Option<u64> {
        self.lock.as_ref().map(|lock| lock.id)
    }
}

/// The slots of the `Lock` entries in flight.
#[derive(Default)]
struct LocksInFlight {
    slots: Mutex<Vec<Arc<SlotSet>>>,
    /// Their number, which the proposer reads for every entry.
    count: AtomicUsize,
    /// The same without claims.
    logged: AtomicUsize,
}

/// Makes the proposer hold batches back from the slots of a `Lock` in flight.
pub(crate) struct ProposedLock {
    all: Arc<LocksInFlight>,
    slots: Arc<SlotSet>,
    is_logged: bool,
}

impl Drop for ProposedLock {
    fn drop(&mut self) {
        self.all.slots.lock().retain(|slots| !Arc::ptr_eq(slots, &self.slots));
        self.all.count.fetch_sub(1, Ordering::SeqCst);
        self.all.logged.fetch_sub(self.is_logged.into(), Ordering::SeqCst);
    }
}

/// Acts on the coordinator's proposer like a lock without slots, but needs no entry.
pub(crate) struct ProposerClaim {
    lock: Option<ProposedLock>,
    shard: Shard,
}

impl Drop for ProposerClaim {
    fn drop(&mut self) {
        self.lock = None;
        let _ = self.shard.0.controls.send(Control::Wake);
    }
}

impl LocalEpochs {
    pub(crate) fn new(environment: Environment, pool: &MemoryPool) -> LocalEpochs {
        LocalEpochs {
            changes: quiet::JointChanges::new(environment.now()),
            environment,
            applied: watch::Sender::default(),
            has_lock: AtomicBool::new(false),
            is_active: AtomicBool::new(false),
            is_sending_slots: AtomicBool::new(false),
            proposed: Arc::default(),
            is_contended: AtomicBool::new(false),
            is_stranded: AtomicBool::new(false),
            overlay: Mutex::default(),
            locking: Arc::default(),
            coordinating: Arc::default(),
            undecided: Mutex::default(),
            delivered: Mutex::default(),
            inbox: inbox::Inbox::default(),
            stats: Mutex::default(),
            outbox_memory: Mutex::new(pool.reservation(MemoryUse::Sessions)),
            staged_memory: Mutex::new(pool.reservation(MemoryUse::Scripts)),
        }
    }

    /// Follows an applied entry or an installed snapshot, before any read sees it.
    #[inline]
    pub(crate) fn update(&self, machine: &ShardMachine) {
        let is_sending = machine.last_move().is_some_and(|last| last.phase == Phase::Sending);
        // A store for each entry would take the cache line away from the threads that read these flags.
        if is_sending != self.is_sending_slots.load(Ordering::Relaxed) {
            self.is_sending_slots.store(is_sending, Ordering::Relaxed);
        }
        if !machine.jointly_changed().is_empty() {
            self.changes.record(machine.jointly_changed(), self.environment.now());
        }
        let is_active = !machine.epochs().is_empty() || machine.has_outbox();
        if is_active || self.is_active.load(Ordering::Relaxed) {
            self.is_active.store(is_active, Ordering::Relaxed);
            self.follow(machine.epochs(), machine.has_outbox());
        }
    }

    fn follow(&self, epochs: &Epochs, has_outbox: bool) {
        self.has_lock.store(epochs.lock().is_some(), Ordering::SeqCst);
        self.outbox_memory.lock().set(epochs.memory_bytes());
        self.staged_memory.lock().set(epochs.staged().map_or(0, Staged::total_bytes));
        if epochs.lock().is_none_or(|lock| lock.staged.is_some()) {
            self.drop_overlay();
        }
        if let Some(epoch) = epochs.lost_effects() {
            error!(
                ?epoch,
                "a cross-slot request is missing on this shard, because the shard was recovered from an older copy"
            );
        }
        self.applied.send_if_modified(|applied| {
            let is_changed = std::mem::replace(&mut applied.has_outbox, has_outbox) != has_outbox;
            let known = applied.lock.as_ref().map(|lock| (lock.id, lock.grants, lock.is_open));
            if known == epochs.lock().map(|lock| (lock.id, lock.grants.len(), lock.is_open())) {
                return is_changed;
            }
            applied.lock = epochs.lock().map(|lock| {
                let same = applied.lock.as_ref().filter(|known| known.id == lock.id);
                let since = same.map_or_else(|| self.environment.now(), |known| known.since);
                AppliedLock {
                    epoch: lock.epoch,
                    id: lock.id,
                    slots: lock.slots(),
                    is_open: lock.is_open(),
                    grants: lock.grants.len(),
                    since,
                }
            });
            true
        });
    }

    pub(crate) fn subscribe(&self) -> watch::Receiver<AppliedEpochs> {
        self.applied.subscribe()
    }

    /// Whether the applied state has a lock.
    pub(crate) fn has_lock(&self) -> bool {
        self.has_lock.load(Ordering::SeqCst)
    }

    pub(crate) fn has_outbox(&self) -> bool {
        self.applied.borrow().has_outbox
    }

    /// Whether there is a lock at the end of this leader's log. A [`ProposerClaim`] is none.
    pub(crate) fn ends_in_lock(&self) -> bool {
        self.proposed.logged.load(Ordering::SeqCst) > 0 || self.has_lock()
    }

    /// The slots that are locked at the end of this leader's log; `None` without a lock.
    #[inline]
    pub(crate) fn locked_slots(&self) -> Option<SlotSet> {
        // In this order, because a proposal ends after it is applied.
        let has_any = self.proposed.count.load(Ordering::SeqCst) > 0 || self.has_lock();
        if has_any { self.merge_locks() } else { None }
    }

    fn merge_locks(&self) -> Option<SlotSet> {
        let proposed = self
            .proposed
            .slots
            .lock()
            .iter()
            .map(|slots| (**slots).clone())
            .reduce(|all, next| all.with(&next));
        let applied =
            self.has_lock().then(|| Some(self.applied.borrow().lock.as_ref()?.slots.clone())).flatten();
        proposed.into_iter().chain(applied).reduce(|all, next| all.with(&next))
    }

    /// Whether the proposer may begin a long script. Either this sees a [`ProposerClaim`], or the claim fails.
    pub(crate) fn may_stall(&self) -> bool {
        self.set_contended(true);
        // The pinned databases would otherwise stall for as long as a long request runs.
        let is_open = || self.applied.borrow().lock.as_ref().is_some_and(|lock| lock.is_open);
        self.locked_slots().is_none() || self.is_stranded.load(Ordering::Relaxed) || is_open()
    }

    #[inline]
    pub(crate) fn set_contended(&self, is_contended: bool) {
        if self.is_contended.load(Ordering::Relaxed) != is_contended {
            self.is_contended.store(is_contended, Ordering::SeqCst);
        }
    }

    pub(crate) fn expect_lock(&self, slots: SlotSet) -> ProposedLock {
        self.add_proposed(slots, true)
    }

    fn add_proposed(&self, slots: SlotSet, is_logged: bool) -> ProposedLock {
        self.proposed.logged.fetch_add(is_logged.into(), Ordering::SeqCst);
        let slots = Arc::new(slots);
        self.proposed.slots.lock().push(Arc::clone(&slots));
        self.proposed.count.fetch_add(1, Ordering::SeqCst);
        ProposedLock { all: Arc::clone(&self.proposed), slots, is_logged }
    }
}

/// How long a batch waits for a lock before it gets a definite error. That precedes the write timeout.
pub(super) fn lock_wait_limit(batch: &Batch, write_timeout: Duration) -> Duration {
    let limit = write_timeout * 4 / 5;
    if batch.tag().is_some() { limit.min(BATCH_WAIT) } else { limit }
}

impl Shard {
    pub(crate) fn epochs(&self) -> &LocalEpochs {
        &self.0.replica.epochs
    }

    /// Whether a slot migration from this shard is running. Multi-slot writes then go to the coordinator.
    pub fn is_sending_slots(&self) -> bool {
        self.epochs().is_sending_slots.load(Ordering::Relaxed)
    }

    /// Keeps long scripts from delaying an epoch's commit. `None` if the epoch must queue for a real lock instead.
    pub(crate) fn claim_proposer(&self) -> Option<ProposerClaim> {
        let claim = ProposerClaim {
            lock: Some(self.epochs().add_proposed(SlotSet::EMPTY, false)),
            shard: self.clone(),
        };
        (!self.epochs().is_contended.load(Ordering::SeqCst)).then_some(claim)
    }

    /// Takes encoded epoch parts through the log, in one entry. Returns its index.
    pub(crate) async fn log_epoch_parts(&self, parts: Bytes) -> Result<u64, StepError> {
        self.log_locking(parts, None).await
    }

    async fn log_locking(&self, epoch_parts: Bytes, locks: Option<LockedSlots>) -> Result<u64, StepError> {
        let (applied, outcome) = oneshot::channel();
        let _ = self.0.controls.send(Steps { epoch_parts, locks, ..Steps::new(applied) }.into());
        let outcome = tokio::time::timeout(self.0.write_timeout, outcome).await;
        outcome.ok().and_then(Result::ok).unwrap_or(Err(StepError::NotLeader))
    }

    /// Waits for the end of the lock that a read has met. Returns false if that takes too long.
    pub(super) async fn await_unlock(&self, batch: &Batch, command: usize) -> bool {
        let mut applied = self.epochs().subscribe();
        let met = applied.borrow().lock_id();
        let began = self.0.environment.now();
        let unlocked = applied.wait_for(|now| met.is_none() || now.lock_id() != met);
        let is_unlocked =
            tokio::time::timeout(lock_wait_limit(batch, self.0.write_timeout), unlocked).await.is_ok();
        self.epochs().record_lock_wait(batch.command(command), began);
        is_unlocked
    }
}
