//! The state of one shard's replica on this server: a deterministic state machine under a lock. Raft's state-machine
//! worker applies entries to it ([`apply`]), connections read from it ([`read`]), and the proposer tries scripts on it ([`trial`]).

mod apply;
mod install;
mod long_read;
mod observers;
mod read;
mod trial;

pub(crate) use apply::{Frozen, Pending, local};
pub(crate) use read::{Awaited, INCOMPLETE, NO_ROOM, Waiting};
pub(crate) use trial::{Draft, ProposedEntry, Tried, longest_string_bytes};

use crate::data_dir::applying::Applying;
use crate::local::LocalServer;
use crate::local::platform::Observer;
use crate::local::views::Views;
use crate::memory::copies::ReplicaCopies;
use crate::memory::defrag::{DefragTarget, Defragmenter};
use crate::memory::large_writes::{LargeWrites, WriteTicket};
use crate::memory::scratch::ReplicaScratch;
use crate::memory::state_lock::StateLock;
use crate::shard::blocked::BlockedClients;
use crate::shard::clock::LogClock;
use crate::shard::epochs::LocalEpochs;
use crate::shard::load_progress::LoadProgress;
use crate::shard::memory::{Memory, Occupancy};
#[cfg(feature = "bugs")]
use crate::shard::proposer::submission::Submission;
use crate::shard::rounds::LocalRounds;
use crate::shard::scripts::Scripts;
use crate::shard::sessions::{LocalSessions, ReplyCaches};
use kvorum_cluster::{BASE_LEVEL, Durability, ReplicaId, ShardId, ShardMachine, Topology};
use kvorum_keyspace::scratch::{Demand, Scope};
use kvorum_keyspace::{Budget, DefragCounts, DefragStep, Effect, Keyspace};
use kvorum_memory::MemoryPool;
use kvorum_replica::Batch;
use parking_lot::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU16, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::sync::Notify;

/// Where changes stand in a shard's log. Only `is_leader` differs between replicas.
#[derive(Clone, Copy, Debug)]
pub struct ChangePlace {
    /// The index of their entry.
    pub index: u64,
    /// The number of earlier changes in that entry.
    pub first: usize,
    /// Whether this replica has proposed the entry.
    pub is_leader: bool,
}

/// Those who want to know of changes of data.
pub trait ChangeListener: Send + Sync {
    /// Whether anybody wants to know.
    fn is_there(&self) -> bool;

    /// These changes are visible now.
    fn notify(&self, effects: &[Effect]);

    /// Follows [`notify`](Self::notify), for those who listen on other servers.
    fn notify_cluster(&self, _effects: &[Effect], _place: ChangePlace) {}

    /// A snapshot has replaced the data, so the changes up to this entry are not told.
    fn skipped_to(&self, _index: u64) {}

    /// This leader has lost its lease, another leader begins, or the data come from another server. Changes may have been missed.
    fn lost(&self);

    /// This replica has won an election. Called before other servers name it as the leader, and again when it begins to serve.
    fn promoted(&self) {}

    /// The reply to PUBLISH in a transaction whose replies this replica caches for an endpoint.
    fn receivers(&self, _channel: &[u8], _sharded: bool) -> usize {
        0
    }
}

/// State and clock of one replica.
pub(crate) struct ShardState {
    machine: Arc<StateLock<ShardMachine>>,
    pub(crate) copies: Arc<ReplicaCopies>,
    /// Held during a long read. Each takes a thread and much memory, so a shard runs one at a time.
    long_read: tokio::sync::Mutex<()>,
    /// The same for long scripts that only read. Several may run, so that a runaway delays no other script.
    long_scripts: tokio::sync::Semaphore,
    pub(crate) clock: Arc<LogClock>,
    /// Copy of the machine's clock for tasks that wait for it.
    applied_clock_ms: AtomicU64,
    /// Copy of the machine's earliest deadline; `u64::MAX` when no key has one.
    next_deadline_ms: AtomicU64,
    /// Copy of the machine's feature level.
    level: AtomicU16,
    pub(crate) memory: Memory,
    /// The memory of the server beside its data.
    pub(crate) pool: MemoryPool,
    pub(crate) scratch: Arc<ReplicaScratch>,
    /// Copy of the machine's term.
    term: AtomicU64,
    /// The last term in which this replica was elected.
    pub(crate) led_term: AtomicU64,
    /// Bytes of a large write of which some chunks have arrived.
    assembling_bytes: AtomicU64,
    /// The turn of that write, on a follower.
    assembly_ticket: Mutex<Option<WriteTicket>>,
    pub(crate) large_writes: LargeWrites,
    /// The last move whose slots have arrived here.
    arrived: AtomicU64,
    clock_waiters: AtomicU64,
    clock_moved: Notify,
    /// Signalled when a reader meets a key that has expired by the leader's clock but not by the log's.
    pub(crate) tick_wanted: Notify,
    /// Signalled when this replica begins to lead and its clock is set.
    pub(crate) leads: Notify,
    configured: AtomicBool,
    is_unloaded: AtomicBool,
    pub(crate) load_progress: Arc<LoadProgress>,
    defragmenter: OnceLock<Arc<Defragmenter>>,
    /// The commands that wait for a key.
    pub(crate) blocked_clients: BlockedClients,
    pub(crate) sessions: LocalSessions,
    pub(crate) epochs: LocalEpochs,
    pub(crate) rounds: LocalRounds,
    has_wakeups: AtomicBool,
    pub(crate) scripts: Arc<Scripts>,
    pub(crate) change_listener: OnceLock<Arc<dyn ChangeListener>>,
    /// Whether ticks remove expired keys.
    active_expire: AtomicBool,
    /// Why the replica stopped serving; set once.
    wrong: OnceLock<String>,
    /// The replica stopped at an entry or a snapshot that this version does not accept.
    refused: AtomicBool,
    /// The replica has applied entries that its group does not have.
    diverged: AtomicBool,
    applying: Applying,
    id: (ShardId, ReplicaId),
    views: Arc<Views>,
    observer: Option<Arc<dyn Observer>>,
}

impl ShardState {
    pub(crate) fn new(
        id: (ShardId, ReplicaId),
        clock: LogClock,
        views: Arc<Views>,
        applying: Applying,
        local: &LocalServer,
        reply_caches: &Arc<ReplyCaches>,
    ) -> Arc<ShardState> {
        let platform = local.platform();
        let pool = local.memory_pool().clone();
        let clock = Arc::new(clock);
        let machine = Arc::default();
        Arc::new(ShardState {
            id,
            views,
            observer: platform.observer.clone(),
            scripts: Scripts::new(platform.environment.clone(), Arc::clone(&clock), pool.clone()),
            copies: ReplicaCopies::new(Arc::clone(local.copy_ledger()), Arc::clone(&machine)),
            machine,
            long_read: tokio::sync::Mutex::default(),
            long_scripts: tokio::sync::Semaphore::new(read::LONG_SCRIPTS),
            clock,
            applied_clock_ms: AtomicU64::new(0),
            next_deadline_ms: AtomicU64::new(u64::MAX),
            level: AtomicU16::new(BASE_LEVEL),
            memory: Memory::new(),
            pool,
            scratch: local.scratch().for_replica(),
            term: AtomicU64::new(0),
            led_term: AtomicU64::new(0),
            assembling_bytes: AtomicU64::new(0),
            assembly_ticket: Mutex::default(),
            large_writes: local.large_writes().clone(),
            arrived: AtomicU64::new(0),
            clock_waiters: AtomicU64::new(0),
            clock_moved: Notify::new(),
            tick_wanted: Notify::new(),
            leads: Notify::new(),
            configured: AtomicBool::new(false),
            is_unloaded: AtomicBool::new(false),
            load_progress: Arc::default(),
            defragmenter: OnceLock::new(),
            blocked_clients: BlockedClients::default(),
            sessions: LocalSessions::new(local.memory_pool(), reply_caches),
            has_wakeups: AtomicBool::new(false),
            epochs: LocalEpochs::new(platform.environment.clone(), local.memory_pool()),
            rounds: LocalRounds::new(platform.environment.clone(), local.memory_pool()),
            change_listener: OnceLock::new(),
            active_expire: AtomicBool::new(true),
            wrong: OnceLock::new(),
            refused: AtomicBool::new(false),
            diverged: AtomicBool::new(false),
            applying,
        })
    }

    /// Tells those who want to know of changes that some may have been missed.
    pub(crate) fn notify_of_loss(&self) {
        #[cfg(feature = "bugs")]
        if kvorum_bugs::has(kvorum_bugs::Bug::MissedChangesUntold) {
            return;
        }
        self.change_listener.get().into_iter().for_each(|change_listener| change_listener.lost());
    }

    /// Tells of changes that are only proposed.
    #[cfg(feature = "bugs")]
    pub(crate) fn notify_early(&self, submissions: &[Submission]) {
        let Some(change_listener) =
            self.change_listener.get().filter(|change_listener| change_listener.is_there())
        else {
            return;
        };
        let mut effects = Vec::new();
        for item in submissions.iter().flat_map(Submission::writes) {
            let argv = item.argv().expect("a batch holds what it packed itself");
            item.command.for_each_key(&argv, &mut |key| {
                effects.push(Effect { db: item.db, event: "set", key: key.to_vec(), author: 0 });
            });
        }
        change_listener.notify(&effects);
    }

    /// Reads the state under its lock. `look` must be short. While a long write has the lock, other tasks run.
    pub(crate) fn with<R>(&self, look: impl FnOnce(&ShardMachine) -> R) -> R {
        look(&self.machine.read())
    }

    /// Like [`with`](Self::with); `None` if a write keeps the lock for longer than `timeout`.
    pub(crate) fn with_within<R>(
        &self,
        timeout: Duration,
        look: impl FnOnce(&ShardMachine) -> R,
    ) -> Option<R> {
        self.machine.try_read().or_else(|| self.machine.read_within(timeout)).map(|machine| look(&machine))
    }

    /// Like [`with`](Self::with), but waits for a write without taking a thread.
    pub(crate) async fn with_when_free<R>(&self, look: impl FnOnce(&ShardMachine) -> R) -> R {
        loop {
            if let Some(machine) = self.machine.try_read() {
                return look(&machine);
            }
            self.machine.unlocked().await;
        }
    }

    /// Commands on this thread reserve their temporary memory until the result is dropped.
    pub(crate) fn scratch_scope(&self, demand: Demand) -> Scope {
        Scope::enter(self.scratch.clone(), demand)
    }

    /// Whether an entry is being applied.
    pub(crate) fn is_applying(&self) -> bool {
        self.machine.try_read().is_none()
    }

    /// Guards the writes that `apply` cannot check, because only the leader knows the servers' clocks.
    pub(crate) fn take_precautions(&self, batch: &mut Batch) {
        if self.clock.ahead_ms().is_some() {
            batch.try_absolute_expiries();
        }
    }

    /// Uses the redo stream between two entries. `work` must be short, and must change no data.
    pub(crate) fn with_outlet<R>(&self, work: impl FnOnce(&mut Keyspace) -> R) -> R {
        work(self.machine.write().outlet())
    }

    /// Includes this replica in all later passes, and makes its writes wait for them when necessary.
    pub(crate) fn enable_defrag(self: &Arc<Self>, defragmenter: &Arc<Defragmenter>, runtime: Handle) {
        let is_first = self.defragmenter.set(Arc::clone(defragmenter)).is_ok();
        assert!(is_first, "a replica is registered once, or each pass would visit it twice");
        defragmenter.register(Arc::<Self>::downgrade(self), runtime);
    }

    /// See [`Defragmenter::make_room`].
    fn make_room(&self, bytes: u64) {
        if let Some(defragmenter) = self.defragmenter.get() {
            defragmenter.make_room(bytes);
        }
    }

    /// Whether the replica has applied the shard's configuration and may serve.
    pub(crate) fn is_configured(&self) -> bool {
        self.configured.load(Ordering::Acquire) && self.wrong.get().is_none()
    }

    /// Whether the replica has applied the settings of the whole cluster that this topology has.
    pub(crate) fn has_settings_of(&self, topology: &Topology) -> bool {
        let settings = topology.settings_in_shards();
        self.with(|machine| machine.configured().is_some_and(|configured| configured.settings == settings))
    }

    /// Sets whether the ticks that this replica proposes remove expired keys.
    pub(crate) fn set_active_expire(&self, on: bool) {
        self.active_expire.store(on, Ordering::Relaxed);
    }

    /// Whether the ticks that this replica proposes remove expired keys.
    pub(crate) fn expires_actively(&self) -> bool {
        self.active_expire.load(Ordering::Relaxed)
    }

    /// Whether a tick at `now_ms` would remove a key, or let a blocked client claim a stream entry.
    pub(crate) fn is_due(&self, now_ms: u64) -> bool {
        self.expires_actively() && self.next_deadline_ms.load(Ordering::Relaxed) <= now_ms
    }

    /// The feature level of the entries that this replica has applied.
    pub(crate) fn level(&self) -> u16 {
        self.level.load(Ordering::Relaxed)
    }

    /// Whether replicas acknowledge only entries that are on their disks. With durability `none`, written entries
    /// count as synced, as with Redis's `appendfsync no`.
    pub(crate) fn syncs_before_acknowledging(&self) -> bool {
        self.views.current().is_some_and(|view| view.topology.durability != Durability::QuorumMemory)
    }

    /// The feature level of the next entry: the cluster's, which the shard may know before this server does.
    pub(crate) fn active_level(&self) -> u16 {
        self.level().max(self.views.level())
    }

    /// The feature level of the next entry. It does not rise under a lock, whose effects were tried at the old level.
    pub(crate) fn proposed_level(&self) -> u16 {
        let active = self.active_level();
        if active > self.level() && self.epochs.ends_in_lock() { self.level() } else { active }
    }

    /// Whether a key has data for a client that is blocked across slots and has not been woken.
    pub(crate) fn has_wakeups(&self) -> bool {
        self.has_wakeups.load(Ordering::Relaxed)
    }

    /// Bytes that the data take.
    pub(crate) fn used_bytes(&self) -> u64 {
        self.memory.bytes()
    }

    /// The budget of the next entry.
    pub(crate) fn budget(&self) -> Budget {
        // A limit that came together with a policy counts only when the shard has that, too.
        let awaits_policy = self.views.evicts() && !self.memory.evicts();
        self.memory.budget(if awaits_policy { u64::MAX } else { self.views.max_memory() })
    }

    pub(crate) fn occupancy(&self) -> Occupancy {
        self.memory.occupancy(self.views.max_memory())
    }

    /// The term of the last entry that this replica has applied.
    pub(crate) fn term(&self) -> u64 {
        self.term.load(Ordering::Relaxed)
    }

    /// Whether the last tick reached its limit of keys and left expired ones.
    pub(crate) fn is_overdue(&self) -> bool {
        self.is_due(self.applied_clock_ms())
    }

    /// The log's clock.
    pub(crate) fn applied_clock_ms(&self) -> u64 {
        self.applied_clock_ms.load(Ordering::Relaxed)
    }

    /// Stops serving for good, because the state is wrong. After this returns, no client reads the state and no entry is applied.
    pub(crate) fn condemn(&self, reason: String) {
        let _ = self.wrong.set(reason);
        self.machine.write().stop();
    }

    /// Changes the state without an entry in the log. `change` gets its persisted form.
    #[cfg(test)]
    pub(crate) fn tamper(&self, change: impl FnOnce(&mut Vec<u8>)) {
        let mut machine = self.machine.write();
        let mut dump = machine.snapshot().dump();
        change(&mut dump);
        *machine = ShardMachine::restore(&mut dump.as_slice()).unwrap();
    }

    /// Why the replica was condemned, if it was.
    pub(crate) fn wrong(&self) -> Option<&str> {
        self.wrong.get().map(String::as_str)
    }

    /// Whether the replica stopped at an entry or a snapshot that this version does not accept. A new replica would stop there, too.
    pub(crate) fn has_refused(&self) -> bool {
        self.refused.load(Ordering::Relaxed)
    }

    /// Whether the replica has applied entries that its group does not have.
    pub(crate) fn has_diverged(&self) -> bool {
        self.diverged.load(Ordering::Relaxed)
    }

    /// Waits until the log's clock has reached `clock_ms`. Makes the proposer propose a tick for it.
    pub(crate) async fn clock_reaches(&self, clock_ms: u64) {
        let _waiter = Waiter::of(&self.clock_waiters);
        loop {
            let moved = self.clock_moved.notified();
            if self.applied_clock_ms.load(Ordering::SeqCst) >= clock_ms {
                break;
            }
            self.tick_wanted.notify_one();
            moved.await;
        }
    }
}

impl DefragTarget for ShardState {
    fn defragment(&self, step: DefragStep<'_>) -> Option<DefragCounts> {
        self.machine.try_write().map(|mut machine| step.run(&mut *machine))
    }

    fn data_bytes(&self) -> u64 {
        self.used_bytes()
    }
}

/// Counts a waiting task for as long as it lives, also when the wait is cancelled.
struct Waiter<'a>(&'a AtomicU64);

impl<'a> Waiter<'a> {
    fn of(waiters: &'a AtomicU64) -> Waiter<'a> {
        waiters.fetch_add(1, Ordering::SeqCst);
        Waiter(waiters)
    }
}

impl Drop for Waiter<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::SeqCst);
    }
}
