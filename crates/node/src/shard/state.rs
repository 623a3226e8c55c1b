//! The state of one shard's replica on this server: a deterministic state machine under a lock. Raft's state-machine
//! worker applies entries to it, and connections read from it. On a leader, applying an entry also answers the batches
//! that the entry was made of.

use crate::data_dir::applying::{Applying, Trail};
use crate::platform::Observer;
use crate::shard::batch::{Batch, BatchItem, ReplySink};
use crate::shard::blocked::{BlockedClients, Waiter as Waits, Wakeups};
use crate::shard::clock::LogClock;
use crate::shard::lock::StateLock;
use crate::shard::long_scripts::{Found, LongScripts, kills};
use crate::shard::proposer::submission::Submission;
use crate::shard::stopwatch::Stopwatch;
use crate::views::Views;
use bytes::Bytes;
use kvorum_cluster::{
    ApplyObserver, BASE_LEVEL, Loading, ReadTerms, Refusal, ReplicaId, ShardId, ShardMachine, ShardSnapshot,
    Topology,
};
use kvorum_keyspace::command::{blocking, transaction::refused};
use kvorum_keyspace::{
    Args, Budget, Clients, Command, Decoded, Demand, Effect, Garbage, Keys, NullSink, Purpose, Sink, argv,
    slot_of,
};
use kvorum_raft::{Committed, Fatal, Image, Local, Machine, block_in_place};
use parking_lot::{Mutex, RwLockReadGuard};
use std::io;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, AtomicU16, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::sync::Notify;

/// Longer than any read holds the lock, and most commands in the log.
const LONG_WAIT: Duration = Duration::from_millis(100);

/// Data that take longer to free are so large that their memory is returned to the system at once. Otherwise the thread of a shard would do
/// that later, while its clients wait.
const LONG_FREEING: Duration = Duration::from_millis(5);

/// Data of this size are dropped before a snapshot is loaded in their place, because both may not fit.
const DROPPED_FIRST_BYTES: u64 = 16 << 20;

/// Number of commands whose data are fetched from memory together.
const FETCHED: usize = 16;

/// Number of commands that are read under one hold of the lock. Apply waits for at most this many reads.
const READ_SLICE: usize = 64;

/// The batches that became one entry. They travel with the entry, in memory only, and are answered exactly once: by
/// apply with their replies, or by the proposer with an error.
pub(crate) struct Pending(Mutex<Option<Vec<Submission>>>);

impl Pending {
    pub(crate) fn new(submissions: Vec<Submission>) -> Arc<Pending> {
        Arc::new(Pending(Mutex::new(Some(submissions))))
    }

    /// Takes the batches. The caller has to answer them.
    pub(crate) fn take(&self) -> Option<Vec<Submission>> {
        self.0.lock().take()
    }
}

/// Those who want to know of changes of data.
pub trait ChangeListener: Send + Sync {
    /// Whether anybody wants to know.
    fn is_there(&self) -> bool;

    /// These changes are visible now.
    fn notify(&self, effects: Vec<Effect>);

    /// This leader has lost its lease, another leader begins, or the data come from another server. Changes may have been missed.
    fn lost(&self);

    /// This replica has won an election. Called before other servers name it as the leader, and again when it begins to serve.
    fn promoted(&self) {}
}

/// State and clock of one replica.
pub(crate) struct ShardState {
    machine: StateLock<ShardMachine>,
    /// Held during a long read. Each takes a thread and much memory, so a shard runs one at a time.
    long_read: tokio::sync::Mutex<()>,
    pub(crate) clock: LogClock,
    /// Copy of the machine's clock for tasks that wait for it.
    applied_clock_ms: AtomicU64,
    /// Copy of the machine's earliest deadline; `u64::MAX` when no key has one.
    next_deadline_ms: AtomicU64,
    /// Copy of the machine's feature level.
    level: AtomicU16,
    /// Copy of the memory that the data take.
    used_bytes: AtomicU64,
    /// The [ceiling](Budget::ceiling) and the [room](Budget::room) for the entries that this replica proposes.
    memory: (AtomicU64, AtomicU64),
    /// Copy of the machine's term.
    term: AtomicU64,
    /// Bytes of a large write of which some chunks have arrived.
    assembling_bytes: AtomicU64,
    clock_waiters: AtomicU64,
    clock_moved: Notify,
    /// Signalled when a reader meets a key that has expired by the leader's clock but not by the log's.
    pub(crate) tick_wanted: Notify,
    /// Signalled when this replica begins to lead and its clock is set.
    pub(crate) leads: Notify,
    configured: AtomicBool,
    /// The commands that wait for a key.
    pub(crate) blocked_clients: BlockedClients,
    long_scripts: LongScripts,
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
        observer: Option<Arc<dyn Observer>>,
    ) -> Arc<ShardState> {
        Arc::new(ShardState {
            id,
            views,
            observer,
            machine: StateLock::default(),
            long_read: tokio::sync::Mutex::default(),
            clock,
            applied_clock_ms: AtomicU64::new(0),
            next_deadline_ms: AtomicU64::new(u64::MAX),
            level: AtomicU16::new(BASE_LEVEL),
            used_bytes: AtomicU64::new(0),
            memory: (AtomicU64::new(u64::MAX), AtomicU64::new(u64::MAX)),
            term: AtomicU64::new(0),
            assembling_bytes: AtomicU64::new(0),
            clock_waiters: AtomicU64::new(0),
            clock_moved: Notify::new(),
            tick_wanted: Notify::new(),
            leads: Notify::new(),
            configured: AtomicBool::new(false),
            blocked_clients: BlockedClients::default(),
            long_scripts: LongScripts::default(),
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
        change_listener.notify(effects);
    }

    /// Reads the state under its lock. `look` must be short. While a long write has the lock, other tasks run.
    pub(crate) fn with<R>(&self, look: impl FnOnce(&ShardMachine) -> R) -> R {
        look(&self.machine.read())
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

    /// Whether a tick at `now_ms` would remove a key.
    pub(crate) fn is_due(&self, now_ms: u64) -> bool {
        self.expires_actively() && self.next_deadline_ms.load(Ordering::Relaxed) <= now_ms
    }

    /// The feature level of the entries that this replica has applied.
    pub(crate) fn level(&self) -> u16 {
        self.level.load(Ordering::Relaxed)
    }

    /// The feature level of the next entry: the cluster's, which the shard may know before this server does.
    pub(crate) fn active_level(&self) -> u16 {
        self.level().max(self.views.level())
    }

    /// Bytes that the data take.
    pub(crate) fn used_bytes(&self) -> u64 {
        self.used_bytes.load(Ordering::Relaxed)
    }

    /// Sets what `server-memory` allows the shard.
    pub(crate) fn limit_memory(&self, ceiling: u64, room: u64) {
        self.memory.0.store(ceiling, Ordering::Relaxed);
        self.memory.1.store(room, Ordering::Relaxed);
    }

    /// The budget of the next entry.
    pub(crate) fn budget(&self) -> Budget {
        let (ceiling, room) = (self.memory.0.load(Ordering::Relaxed), self.memory.1.load(Ordering::Relaxed));
        Budget { max_memory: self.views.max_memory(), ceiling, room }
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

    fn refuse(&self, reason: impl ToString) -> Fatal {
        self.refused.store(true, Ordering::Relaxed);
        Fatal(reason.to_string())
    }

    /// Runs the reads of `batch` from command `from` on. `Err` names the command that has to wait, and the time that
    /// the log's clock has to reach for it. The reply of that command is not in `out`.
    pub(crate) async fn read(
        &self,
        batch: &Batch,
        mut from: usize,
        now_ms: impl Fn(&ShardMachine) -> u64,
        out: &mut dyn ReplySink,
    ) -> Result<(), Waiting> {
        loop {
            match self.read_at_once(batch, from, &now_ms, out) {
                Ok(()) => return Ok(()),
                Err(Pause::Clock(waiting)) => return Err(waiting),
                Err(Pause::Locked(n)) => {
                    self.machine.unlocked().await;
                    from = n;
                }
                Err(Pause::Long(n)) => {
                    let _turn = self.long_read.lock().await;
                    self.read_frozen(batch, n, &now_ms, out)?;
                    if out.is_full() {
                        return Ok(());
                    }
                    from = n + 1;
                }
            }
        }
    }

    /// Like [`read`](Self::read), up to the first command that cannot run at once.
    pub(crate) fn read_at_once(
        &self,
        batch: &Batch,
        from: usize,
        now_ms: impl Fn(&ShardMachine) -> u64,
        out: &mut dyn ReplySink,
    ) -> Result<(), Pause> {
        let (mut next, mut work) = (from, 0);
        while next < batch.len() {
            // A script may run for a second, so other commands do not share its hold of the lock.
            let end = batch.len().min(next + READ_SLICE);
            let end = (next..end).find(|&n| runs_script(batch.command(n))).unwrap_or(end);
            let lock = || self.machine.try_read().ok_or(Pause::Locked(next));
            if end > next {
                let machine = lock()?;
                read_slice(&machine, batch, next..end, (now_ms(&machine), &mut work), out)?;
            } else if let Some(functions) = kills(batch.command(next)) {
                self.kill_scripts(functions, batch, next, &now_ms, out)?;
            } else {
                self.read_script(lock()?, batch, next, &now_ms, out)?;
            }
            if out.is_full() {
                break;
            }
            next = end.max(next + 1);
        }
        Ok(())
    }

    /// Answers a batch of writes that have nothing to change. Returns false, with `out` as it was, when there is something to change, or an
    /// entry is being applied.
    pub(crate) fn answer_idle(&self, batch: &Batch, out: &mut dyn ReplySink) -> bool {
        let start = out.mark();
        let writes = batch
            .iter()
            .map(|item| (item.db, item.command, item.argv().expect("a batch holds what it packed itself")));
        let is_idle = self.machine.try_read().is_some_and(|machine| machine.answer_idle(writes, out));
        if !is_idle {
            out.rewind(start);
        }
        is_idle
    }

    /// Runs a read that may take seconds on a copy of the state, so that no write and no other client waits for it.
    fn read_frozen(
        &self,
        batch: &Batch,
        n: usize,
        now_ms: impl Fn(&ShardMachine) -> u64,
        out: &mut dyn ReplySink,
    ) -> Result<(), Waiting> {
        let machine = self.with(ShardMachine::frozen);
        let terms = machine.terms(now_ms(&machine));
        let command = batch.command(n);
        let script = runs_script(command).then(|| self.long_scripts.add(command));
        let demand = || script.as_ref().map_or(Demand::Continue, |script| script.demand());
        let mut watch = Stopwatch::start(out.slow_after());
        let outcome = block_in_place(|| {
            let outcome = read_one(&machine, batch, n, ReadTerms { demand: Some(&demand), ..terms }, out);
            drop(machine);
            outcome
        });
        answered(outcome, n, out)?;
        watch.ran(batch, n, true, out);
        Ok(())
    }

    /// Runs a script that only reads. After some milliseconds it begins again on a copy of the state: then no write and no other client waits
    /// for it, and a client can kill it.
    fn read_script(
        &self,
        machine: RwLockReadGuard<'_, ShardMachine>,
        batch: &Batch,
        n: usize,
        now_ms: impl Fn(&ShardMachine) -> u64,
        out: &mut dyn ReplySink,
    ) -> Result<(), Waiting> {
        let mut watch = Stopwatch::start(out.slow_after());
        let terms = ReadTerms { demand: Some(&|| Demand::Stop), ..machine.terms(now_ms(&machine)) };
        let outcome = block_in_place(|| read_one(&machine, batch, n, terms, out));
        drop(machine);
        if outcome == Err(Refusal::Stopped) {
            return self.read_frozen(batch, n, now_ms, out);
        }
        answered(outcome, n, out)?;
        watch.ran(batch, n, true, out);
        Ok(())
    }

    /// Answers SCRIPT KILL, or FUNCTION KILL if `functions` is set.
    fn kill_scripts(
        &self,
        functions: bool,
        batch: &Batch,
        n: usize,
        now_ms: impl Fn(&ShardMachine) -> u64,
        out: &mut dyn ReplySink,
    ) -> Result<(), Waiting> {
        match self.long_scripts.kill(functions) {
            Found::Killed => out.ok(),
            Found::Functions => out.error(BUSY_FUNCTION),
            Found::Scripts => out.error(BUSY_SCRIPT),
            Found::Nothing => match self.machine.read_within(LONG_WAIT) {
                Some(machine) => {
                    let terms = machine.terms(now_ms(&machine));
                    answered(read_one(&machine, batch, n, terms, out), n, out)?;
                }
                // A command in the log changes the state. One that takes so long is a script, or looks like one to clients.
                None => out.error(UNKILLABLE),
            },
        }
        Ok(())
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

    fn apply_now(&self, entry: Committed<'_>) -> Result<(), Fatal> {
        let pending = entry.local.and_then(|local| Arc::clone(local).downcast::<Pending>().ok());
        let mut submissions = pending.and_then(|pending| pending.take());
        let mut machine = self.machine.write();
        let change_listener = self.change_listener.get().filter(|change_listener| change_listener.is_there());
        #[cfg(feature = "bugs")]
        let change_listener =
            change_listener.filter(|_| !kvorum_bugs::has(kvorum_bugs::Bug::ChangesToldEarly));
        machine.keep_effects(change_listener.is_some());
        let data: &Bytes = entry.data;
        let mut post = Wakeups::new(&self.blocked_clients);
        let trail = self.applying.entry(self.id.0, entry.index);
        match &mut submissions {
            None => machine.apply(entry.index, entry.term, data, &mut Unanswered(NullSink, &mut post, trail)),
            Some(submissions) => {
                let mut replies = Replies::new(submissions, &mut post, trail);
                let outcome = machine.apply(entry.index, entry.term, data, &mut replies);
                replies.record_time();
                if outcome.is_ok() {
                    replies.run_reads(&machine);
                }
                outcome
            }
        }
        .map_err(|error| self.refuse(error))?;
        if let Some(observer) = &self.observer {
            observer.applied(self.id, (entry.index, entry.term), Some(data), &machine);
        }
        let after = After::of(&machine);
        let garbage = machine.take_garbage();
        let effects = machine.take_effects();
        drop(machine);
        self.applied(after);
        if let Some(change_listener) = change_listener
            && !effects.is_empty()
        {
            change_listener.notify(effects);
        }
        for submission in submissions.into_iter().flatten() {
            submission.answered();
        }
        // The task that is woken last runs first, so clients that waited get their replies before the one that served them.
        post.send();
        if let Some(garbage) = garbage {
            free(garbage);
        }
        Ok(())
    }

    fn applied(&self, after: After) {
        self.clock.observe(after.term, after.clock_ms);
        self.next_deadline_ms.store(after.next_deadline_ms, Ordering::Relaxed);
        self.level.store(after.level, Ordering::Relaxed);
        self.term.store(after.term, Ordering::Relaxed);
        self.used_bytes.store(after.used_bytes, Ordering::Relaxed);
        self.applied_clock_ms.store(after.clock_ms, Ordering::SeqCst);
        self.assembling_bytes.store(after.assembling_bytes, Ordering::Relaxed);
        if after.configured && !self.is_configured() {
            self.configured.store(true, Ordering::Release);
        }
        if self.clock_waiters.load(Ordering::SeqCst) > 0 {
            self.clock_moved.notify_waiters();
        }
    }
}

/// Frees removed data on a thread for which no client waits.
fn free(garbage: Garbage) {
    match Handle::try_current() {
        Ok(runtime) if runtime.runtime_flavor() == RuntimeFlavor::MultiThread => {
            runtime.spawn_blocking(|| {
                let began = Instant::now();
                drop(garbage);
                if began.elapsed() > LONG_FREEING {
                    kvorum_allocator::release();
                }
            });
        }
        _ => drop(garbage),
    }
}

/// The values of a machine's state that are copied out of the lock after an entry.
struct After {
    term: u64,
    level: u16,
    clock_ms: u64,
    next_deadline_ms: u64,
    used_bytes: u64,
    configured: bool,
    assembling_bytes: u64,
}

impl After {
    fn of(machine: &ShardMachine) -> After {
        After {
            term: machine.term(),
            level: machine.level(),
            clock_ms: machine.clock_ms(),
            next_deadline_ms: machine.next_deadline().unwrap_or(u64::MAX),
            used_bytes: machine.keyspace().used_memory(),
            configured: machine.configured().is_some(),
            assembling_bytes: machine.assembling_bytes(),
        }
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

/// A read that waits for the log's clock.
pub(crate) struct Waiting {
    /// Index of the command in its batch.
    pub(crate) command: usize,
    /// Milliseconds the log's clock has to reach.
    pub(crate) clock_ms: u64,
}

/// Why a read cannot run at once. The numbers are indexes in its batch.
pub(crate) enum Pause {
    Clock(Waiting),
    /// A change has the lock.
    Locked(usize),
    /// The read would hold up other tasks.
    Long(usize),
}

impl From<Waiting> for Pause {
    fn from(waiting: Waiting) -> Pause {
        Pause::Clock(waiting)
    }
}

impl Machine for ShardState {
    fn apply(&self, entry: Committed<'_>) -> Result<(), Fatal> {
        self.apply_now(entry)
    }

    fn blank(&self, index: u64, term: u64) {
        let mut machine = self.machine.write();
        if term > machine.term() {
            self.blocked_clients.return_all();
            self.notify_of_loss();
        }
        machine.advance(index, term).expect("Raft hands entries over in order");
        if let Some(observer) = &self.observer {
            observer.applied(self.id, (index, term), None, &machine);
        }
        self.assembling_bytes.store(machine.assembling_bytes(), Ordering::Relaxed);
        self.term.store(term, Ordering::Relaxed);
        self.clock.entered(term);
    }

    /// A client that another server redirects here must not be redirected back to the former leader. So this server
    /// forgets the leader of earlier terms as soon as it votes.
    fn voted(&self, term: u64) {
        self.views.learn_vacancy(self.id.0, term);
    }

    fn passing_bytes(&self) -> u64 {
        self.assembling_bytes.load(Ordering::Relaxed)
    }

    fn snapshot_bytes(&self) -> u64 {
        self.used_bytes()
    }

    fn snapshot(&self) -> Box<dyn Image> {
        Box::new(Frozen(self.with(ShardMachine::snapshot)))
    }

    fn restore(&self, content: &mut dyn io::Read) -> Result<(), Fatal> {
        if let Some(reason) = self.wrong() {
            return Err(Fatal(reason.to_owned()));
        }
        let loading = Loading::begin(content).map_err(|error| self.refuse(error))?;
        if self.with(|machine| loading.contradicts(machine)) {
            self.contradicted();
            return Err(Fatal(
                "it has another history: voters have forgotten what they acknowledged".to_owned(),
            ));
        }
        if self.used_bytes() > DROPPED_FIRST_BYTES {
            self.configured.store(false, Ordering::Release);
            let old = std::mem::take(&mut *self.machine.write());
            drop(old);
            kvorum_allocator::release();
        }
        let restored = loading.finish(Purpose::Load).map_err(|error| self.refuse(error))?;
        let after = After::of(&restored);
        let replaced = {
            let mut machine = self.machine.write();
            let replaced = std::mem::replace(&mut *machine, restored);
            if let Some(observer) = &self.observer {
                observer.restored(self.id, &machine);
            }
            replaced
        };
        self.blocked_clients.lose_all();
        self.notify_of_loss();
        self.applied(after);
        // This may free all of the old data, so it happens outside the lock: readers do not wait for it.
        drop(replaced);
        Ok(())
    }

    fn check(&self, content: &mut dyn io::Read) -> Result<(), Fatal> {
        let checked = Loading::begin(content).and_then(|loading| loading.finish(Purpose::Check));
        checked.map(drop).map_err(|error| Fatal(error.to_string()))
    }

    fn contradicted(&self) {
        self.diverged.store(true, Ordering::Relaxed);
    }
}

/// The shard's state at one position of its log.
pub(crate) struct Frozen(pub(crate) ShardSnapshot);

impl Image for Frozen {
    fn write(self: Box<Self>, out: &mut dyn io::Write) -> io::Result<()> {
        self.0.write(out)
    }
}

/// Fetches the data of several reads from memory together, and returns their keys. A single read needs neither.
fn fetch<'a>(machine: &ShardMachine, batch: &'a Batch, reads: Range<usize>) -> Keys<'a> {
    if reads.len() < 2 {
        return Keys::new();
    }
    let item = |n| batch.item(reads.start + n);
    let keys = (0..reads.len()).map(item).map(|item| Some((item.db, argv::argument(item.packed, 1)?)));
    machine
        .keyspace()
        .fetch(keys, false, |n, index| argv::argument(item(n).packed, index).unwrap_or_default())
}

/// Whether a command runs a script or a function, or is about them.
fn runs_script(command: &Command) -> bool {
    command.group == "scripting"
}

/// Runs reads under one hold of the lock, until `out` is full. `work` is that of [`ShardMachine::is_long`].
fn read_slice(
    machine: &ShardMachine,
    batch: &Batch,
    reads: Range<usize>,
    (now_ms, work): (u64, &mut usize),
    out: &mut dyn ReplySink,
) -> Result<(), Pause> {
    let terms = machine.terms(now_ms);
    let mut watch = Stopwatch::start(out.slow_after());
    let mut keys = Keys::new();
    for n in reads.clone() {
        let at = (n - reads.start) % FETCHED;
        if at == 0 {
            keys = fetch(machine, batch, n..reads.end.min(n + FETCHED));
        }
        let (item, key) = (batch.item(n), keys.get(at).copied().flatten());
        let argv = item.argv().expect("a batch holds what it packed itself");
        if machine.is_long(item.command, item.db, (&argv, key), work) {
            return Err(Pause::Long(n));
        }
        answered(read_item(machine, batch, (&item, &argv), ReadTerms { key, ..terms }, out), n, out)?;
        watch.ran(batch, n, n + 1 == reads.end || out.is_full(), out);
        if out.is_full() {
            break;
        }
    }
    Ok(())
}

fn read_one(
    machine: &ShardMachine,
    batch: &Batch,
    n: usize,
    terms: ReadTerms<'_>,
    out: &mut dyn ReplySink,
) -> Result<(), Refusal> {
    let item = batch.item(n);
    read_item(machine, batch, (&item, &item.argv().expect("a batch holds what it packed itself")), terms, out)
}

#[inline]
fn read_item(
    machine: &ShardMachine,
    batch: &Batch,
    (item, args): (&BatchItem<'_>, Args<'_>),
    terms: ReadTerms<'_>,
    out: &mut dyn ReplySink,
) -> Result<(), Refusal> {
    if item.refused {
        out.error(&refused(item.command, NO_ROOM));
        return Ok(());
    }
    machine.read_on(ReadTerms { touches: batch.touches(), ..terms }, item.db, item.command, args, out)
}

/// Answers a read that was refused, unless it has to wait.
fn answered(outcome: Result<(), Refusal>, n: usize, out: &mut dyn ReplySink) -> Result<(), Waiting> {
    match outcome {
        Ok(()) => {}
        Err(Refusal::WaitForClock(clock_ms)) => return Err(Waiting { command: n, clock_ms }),
        Err(refusal) => refuse(out, refusal),
    }
    Ok(())
}

/// The reply to a command that may grow the data while there is no room on the disks.
const NO_ROOM: &[u8] = b"MISCONF The disk is full. Commands that may grow the data set are disabled.";

const BUSY_SCRIPT: &[u8] =
    b"BUSY Redis is busy running a script. You can only call SCRIPT KILL or SHUTDOWN NOSAVE.";
const BUSY_FUNCTION: &[u8] =
    b"BUSY Redis is busy running a script. You can only call FUNCTION KILL or SHUTDOWN NOSAVE.";
const UNKILLABLE: &[u8] = b"UNKILLABLE The busy script was sent by a master instance in the context of replication and cannot be killed.";

/// Writes the reply to a command that the state machine refused.
fn refuse(out: &mut dyn ReplySink, refusal: Refusal) {
    match refusal {
        Refusal::NotOwner(slot) => out.not_served(slot),
        Refusal::NotConfigured => out.error(b"CLUSTERDOWN The cluster is down"),
        // A definite error, after which clients try again by themselves.
        Refusal::Incomplete => out.error(b"TRYAGAIN The leader changed while the command was on its way"),
        Refusal::WaitForClock(_) => unreachable!("a read at the log's own clock waits for nothing"),
        Refusal::Stopped => unreachable!("a stopped script begins again"),
    }
}

/// Passes the entry's replies to the batches that it was made of, and runs the reads of the batches at their places.
struct Replies<'a, 'm> {
    submissions: &'a mut [Submission],
    post: &'a mut Wakeups<'m>,
    trail: Trail<'a>,
    /// The position of the next command: the batch, and the command in it.
    batch: usize,
    command: usize,
    null: NullSink,
    watch: Stopwatch,
    /// The write that is running: the batch, and the command in it.
    running: Option<(usize, usize)>,
    /// That of the reads, for [`ShardMachine::is_long`].
    work: usize,
}

impl<'a, 'm> Replies<'a, 'm> {
    fn new(
        submissions: &'a mut [Submission],
        post: &'a mut Wakeups<'m>,
        trail: Trail<'a>,
    ) -> Replies<'a, 'm> {
        let watch = Stopwatch::start(submissions.iter().find_map(|submission| submission.out.slow_after()));
        Replies {
            submissions,
            post,
            trail,
            batch: 0,
            command: 0,
            null: NullSink,
            watch,
            running: None,
            work: 0,
        }
    }

    /// The write before has ended.
    fn record_time(&mut self) {
        let Some((batch, command)) = self.running.take() else { return };
        if let Some(Submission { batch, out, .. }) = self.submissions.get_mut(batch) {
            self.watch.ran(batch, command, command + 1 == batch.len(), &mut **out);
        }
    }

    /// Runs the reads before the next write that is in the log.
    fn run_reads(&mut self, machine: &ShardMachine) {
        while let Some(submission) = self.submissions.get_mut(self.batch) {
            let Submission { batch, out, .. } = submission;
            while self.command < batch.len() {
                if batch.logs(self.command) {
                    return;
                }
                let terms = machine.terms(machine.clock_ms());
                let item = batch.item(self.command);
                let argv = item.argv().expect("a batch holds what it packed itself");
                let mut read = || read_item(machine, batch, (&item, &argv), terms, &mut **out);
                let is_long = runs_script(item.command)
                    || machine.is_long(item.command, item.db, (&argv, None), &mut self.work);
                if let Err(refusal) = if is_long { block_in_place(read) } else { read() } {
                    refuse(&mut **out, refusal);
                }
                self.watch.ran(batch, self.command, self.command + 1 == batch.len(), &mut **out);
                self.command += 1;
            }
            self.batch += 1;
            self.command = 0;
        }
    }
}

/// Applies an entry whose commands no client on this server has sent. It may still serve clients that wait for a key.
struct Unanswered<'a, 'm>(NullSink, &'a mut Wakeups<'m>, Trail<'a>);

impl Clients for Unanswered<'_, '_> {
    fn reply_to(&mut self, waiter: u64) -> &mut dyn Sink {
        self.1.reply_to(waiter)
    }

    fn served(&mut self, waiter: u64) {
        self.1.served(waiter);
    }
}

impl Clients for Replies<'_, '_> {
    fn reply_to(&mut self, waiter: u64) -> &mut dyn Sink {
        self.post.reply_to(waiter)
    }

    fn served(&mut self, waiter: u64) {
        self.post.served(waiter);
    }
}

impl ApplyObserver for Unanswered<'_, '_> {
    fn begins(&mut self, command: &'static Command, is_long: bool) {
        self.2.begins(command, is_long);
    }

    fn sink(&mut self, _: usize, _: &ShardMachine) -> &mut dyn Sink {
        &mut self.0
    }

    fn refused(&mut self, _: usize, _: Refusal) {}

    fn runner(&self) -> fn(&mut dyn FnMut()) {
        |work| block_in_place(work)
    }
}

impl ApplyObserver for Replies<'_, '_> {
    fn begins(&mut self, command: &'static Command, is_long: bool) {
        self.trail.begins(command, is_long);
    }

    fn sink(&mut self, _: usize, before: &ShardMachine) -> &mut dyn Sink {
        self.record_time();
        self.run_reads(before);
        self.running = Some((self.batch, self.command));
        self.command += 1;
        match self.submissions.get_mut(self.batch) {
            Some(submission) => &mut *submission.out,
            None => &mut self.null,
        }
    }

    fn refused(&mut self, _: usize, refusal: Refusal) {
        if let Some(submission) = self.submissions.get_mut(self.batch) {
            refuse(&mut *submission.out, refusal);
        }
    }

    fn waits(&mut self, _: usize, id: u64) {
        let Some(Submission { batch, out, .. }) = self.submissions.get_mut(self.batch) else { return };
        let item = batch.item(self.command - 1);
        let argv = item.argv().expect("a batch holds what it packed itself");
        let mut slot = None;
        item.command.for_each_key(&argv, &mut |key| _ = slot.get_or_insert(slot_of(key)));
        let timeout = blocking::timeout(item.command, &argv);
        let served = self.post.blocked_clients().open(id, out.another());
        out.waits(Waits { id, timeout, slot: slot.unwrap_or_else(|| slot_of(b"")), served });
    }

    fn decoded(&mut self) -> Option<Decoded> {
        // An entry has at most one uploaded write.
        self.submissions.iter_mut().find_map(Submission::take_decoded)
    }

    fn runner(&self) -> fn(&mut dyn FnMut()) {
        |work| block_in_place(work)
    }
}

/// The handle that travels with an entry, so that apply can answer the entry's batches.
pub(crate) fn local(pending: &Arc<Pending>) -> Local {
    Arc::clone(pending) as Local
}
