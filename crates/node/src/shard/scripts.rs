//! Watches the scripts that run on one replica: their time, SCRIPT KILL, and when other clients get BUSY.
//!
//! A script begins under the shard's lock. After a few milliseconds it is halted, and begins again as a long script on a copy of the state.
//! Only long scripts can be killed or reach their limit of time.

use crate::memory::copies::{CopyKind, CopyLease};
use crate::shard::clock::LogClock;
use crate::shard::proposer::submission::Submission;
use kvorum_cluster::WORK_PER_US;
use kvorum_keyspace::command::RunningFunction;
use kvorum_keyspace::{Command, DebugConsole, Flags, Halt, Supervisor, Surroundings, argv};
use kvorum_memory::{MemoryPool, MemoryUse, Reservation};
use kvorum_platform::cpu::thread_time;
use kvorum_raft::Environment;
use kvorum_replica::Batch;
use parking_lot::Mutex;
use std::cell::{Cell, RefCell};
use std::hash::{DefaultHasher, Hasher};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

/// How long one command that runs Lua may hold the lock.
const SHORT: Duration = Duration::from_millis(5);

/// How often a long trial looks whether its replica still leads.
const LEADERSHIP_INTERVAL: Duration = Duration::from_millis(5);

/// A script may always hold this much memory.
const UNRESERVED_BYTES: u64 = 512 << 10;

/// Number of scripts of which a replica remembers that they write.
const WRITERS: usize = 256;

const BUSY_SCRIPT: &str =
    "BUSY Redis is busy running a script. You can only call SCRIPT KILL or SHUTDOWN NOSAVE.";
const BUSY_FUNCTION: &str =
    "BUSY Redis is busy running a script. You can only call FUNCTION KILL or SHUTDOWN NOSAVE.";

/// The scripts of one replica.
pub(crate) struct Scripts {
    environment: Environment,
    clock: Arc<LogClock>,
    pool: MemoryPool,
    /// The last reply to TIME.
    time_us: AtomicU64,
    long: Mutex<Vec<Arc<LongScript>>>,
    stall: Mutex<Stalls>,
    /// Whether writes are stalled now.
    is_stalled: AtomicBool,
    /// Hashes of the sources and names that called a write at their last run.
    writers: [AtomicU64; WRITERS],
}

/// The times in which long trials have kept writes waiting.
#[derive(Default)]
struct Stalls {
    /// The sum of those that are over.
    past: Duration,
    current: Option<LongTrial>,
}

#[derive(Clone, Copy)]
struct LongTrial {
    since: Duration,
    is_function: bool,
    /// The number of its client; 0 when unknown.
    author: u64,
}

/// A long script or function that runs.
#[derive(Debug)]
struct LongScript {
    /// `None` for a transaction, which may have both.
    is_function: Option<bool>,
    is_killed: AtomicBool,
    /// The start time and the command of the function that runs now.
    function: Mutex<Option<(Duration, Vec<Vec<u8>>)>>,
}

/// Writes wait for a long trial while this exists.
pub(crate) struct Stall<'a>(&'a Scripts);

/// How a command that runs Lua is watched.
#[derive(Clone)]
pub(crate) struct Terms {
    /// The processor time that it may take.
    pub(crate) limit: Duration,
    pub(crate) site: ReadSite,
    pub(crate) place: Place,
}

/// The data that a command reads.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum ReadSite {
    /// The leader's, and the caller can take the command through the log instead.
    Proposer,
    /// They contain every acknowledged write.
    Current,
    /// A follower's, without a read index.
    Stale,
}

/// Where a script runs.
#[derive(Clone)]
pub(crate) enum Place {
    /// On the state itself, at most until this time.
    Locked(Duration),
    /// With a copy, as long as the function returns true and the copy fits.
    Copy(Rc<dyn Fn() -> bool>, Arc<CopyLease>),
    /// On the coordinator, as long as the function returns true. Its limit counts the time that passes.
    Epoch(Rc<dyn Fn() -> bool>),
}

/// Whether a command ends running functions (`Some(true)`) or scripts (`Some(false)`).
pub(crate) fn kills(command: &Command) -> Option<bool> {
    command.kills_scripts().then(|| command.flags.has(Flags::KILLS_FUNCTION))
}

/// Whether a command is about the scripts that run now: FUNCTION STATS, or one that [`kills`].
pub(crate) fn concerns_running(command: &Command) -> bool {
    command.flags.has(Flags::ALLOW_BUSY) && command.is_scripting()
}

fn busy(is_function: bool) -> &'static str {
    if is_function { BUSY_FUNCTION } else { BUSY_SCRIPT }
}

impl Scripts {
    pub(crate) fn new(environment: Environment, clock: Arc<LogClock>, pool: MemoryPool) -> Arc<Scripts> {
        Arc::new(Scripts {
            environment,
            clock,
            pool,
            time_us: AtomicU64::new(0),
            long: Mutex::default(),
            stall: Mutex::default(),
            is_stalled: AtomicBool::new(false),
            writers: std::array::from_fn(|_| AtomicU64::new(0)),
        })
    }

    /// The supervisor of a command that begins now. A long script can be killed until its supervisor is dropped.
    pub(crate) fn supervise(self: &Arc<Self>, command: &Command, terms: Terms) -> Rc<Supervisor> {
        self.supervise_with(command, terms, None)
    }

    /// Like [`supervise`](Self::supervise). With a console the script is debugged, and SCRIPT KILL does not see it.
    pub(super) fn supervise_with(
        self: &Arc<Self>,
        command: &Command,
        terms: Terms,
        console: Option<Rc<dyn DebugConsole>>,
    ) -> Rc<Supervisor> {
        let long = matches!(terms.place, Place::Copy(..) | Place::Epoch(_)).then(|| {
            let is_function = (!command.transaction).then(|| command.flags.has(Flags::CALLS_FUNCTION));
            let script = Arc::new(LongScript {
                is_function,
                is_killed: AtomicBool::new(false),
                function: Mutex::default(),
            });
            if console.is_none() {
                self.long.lock().push(Arc::clone(&script));
            }
            (script, thread_time())
        });
        let began = self.environment.now();
        Supervisor::new(Watch {
            scripts: Arc::clone(self),
            terms,
            console,
            long,
            began,
            work: Cell::new(0),
            looked: Cell::default(),
            memory: RefCell::default(),
            shown_bytes: Cell::new(0),
        })
    }

    /// Kills all long functions, or all long scripts. Returns whether there were any, or the error if only the other kind runs.
    pub(crate) fn kill(&self, functions: bool) -> Result<bool, &'static str> {
        let running = self.long.lock();
        let mut wanted = running.iter().filter(|script| script.is_function != Some(!functions)).peekable();
        if wanted.peek().is_none() {
            return if running.is_empty() { Ok(false) } else { Err(busy(!functions)) };
        }
        wanted.for_each(|script| script.is_killed.store(true, Ordering::Relaxed));
        Ok(true)
    }

    /// The oldest long function.
    pub(crate) fn running_function(&self) -> Option<RunningFunction> {
        let (since, command) = self.long.lock().iter().find_map(|script| script.function.lock().clone())?;
        Some(RunningFunction { command, duration: self.now().saturating_sub(since) })
    }

    /// Kills all long scripts and functions.
    pub(crate) fn kill_all(&self) {
        self.long.lock().iter().for_each(|script| script.is_killed.store(true, Ordering::Relaxed));
    }

    /// A long trial of this batch begins.
    pub(crate) fn stall(&self, Submission { batch, out, .. }: &Submission) -> Stall<'_> {
        let is_function = batch.iter().any(|item| item.command.flags.has(Flags::CALLS_FUNCTION));
        self.stall.lock().current =
            Some(LongTrial { since: self.environment.now(), is_function, author: out.author() });
        self.is_stalled.store(true, Ordering::Relaxed);
        Stall(self)
    }

    /// How long the current long trial has run, and the error of this client when that is too long. The trial's own client gets none.
    pub(crate) fn stalled(&self, client: u64) -> Option<(Duration, &'static str)> {
        let trial = self.stall.lock().current.filter(|trial| client == 0 || trial.author != client)?;
        Some((self.environment.now().saturating_sub(trial.since), busy(trial.is_function)))
    }

    /// The error for a client, if a long trial has run for at least a threshold. `asker` returns both.
    #[inline]
    pub(crate) fn busy(&self, asker: impl FnOnce() -> (u64, Duration)) -> Option<&'static str> {
        let (client, threshold) = self.is_stalled.load(Ordering::Relaxed).then(asker)?;
        self.stalled(client).filter(|(time, _)| *time >= threshold).map(|(_, error)| error)
    }

    /// The time of all long trials so far.
    pub(crate) fn stalled_in_all(&self) -> Duration {
        let stalls = self.stall.lock();
        stalls.past
            + stalls
                .current
                .map_or(Duration::ZERO, |trial| self.environment.now().saturating_sub(trial.since))
    }

    /// The hash of the source or the name in a packed command, and its place among the writers.
    fn writer(&self, packed: &[u8]) -> (u64, &AtomicU64) {
        let mut hasher = DefaultHasher::new();
        hasher.write(argv::argument(packed, 1).unwrap_or_default());
        let hash = hasher.finish();
        (hash, &self.writers[hash as usize % WRITERS])
    }

    /// Remembers whether the script of a packed command has called a write.
    pub(crate) fn record_run(&self, packed: &[u8], has_written: bool) {
        let (hash, place) = self.writer(packed);
        if has_written {
            place.store(hash, Ordering::Relaxed);
        } else if place.load(Ordering::Relaxed) == hash {
            place.store(0, Ordering::Relaxed);
        }
    }

    /// Whether a script of the batch has called a write at its last run, so that it is not worth running as a read.
    pub(crate) fn probably_writes(&self, batch: &Batch) -> bool {
        batch.iter().filter(|item| item.command.is_write() && !item.command.transaction).any(|item| {
            let (hash, place) = self.writer(item.packed);
            place.load(Ordering::Relaxed) == hash
        })
    }

    /// The environment's time.
    pub(crate) fn now(&self) -> Duration {
        self.environment.now()
    }
}

impl Drop for Stall<'_> {
    fn drop(&mut self) {
        let mut stalls = self.0.stall.lock();
        let since = stalls.current.take().map(|trial| trial.since);
        stalls.past += since.map_or(Duration::ZERO, |since| self.0.environment.now().saturating_sub(since));
        self.0.is_stalled.store(false, Ordering::Relaxed);
    }
}

/// Watches one command.
struct Watch {
    scripts: Arc<Scripts>,
    terms: Terms,
    console: Option<Rc<dyn DebugConsole>>,
    /// For a long script: its place in the list, and the processor time of its thread at its start.
    long: Option<(Arc<LongScript>, Duration)>,
    began: Duration,
    /// The work so far. A simulation takes it for the time, because its clock stands still while a script runs.
    work: Cell<u64>,
    /// The time of the script at the last look at the leadership.
    looked: Cell<Duration>,
    memory: RefCell<Option<Reservation>>,
    /// The size of the copy of the command for FUNCTION STATS.
    shown_bytes: Cell<usize>,
}

impl Watch {
    fn check_leadership(&self, spent: Duration, goes_on: &dyn Fn() -> bool) -> Result<(), Halt> {
        if spent < self.looked.get() + LEADERSHIP_INTERVAL {
            return Ok(());
        }
        self.looked.set(spent);
        if goes_on() { Ok(()) } else { Err(Halt::Deposed) }
    }
}

impl Surroundings for Watch {
    fn check(&self, work: u64) -> Result<(), Halt> {
        let is_simulated = self.scripts.environment.is_simulated();
        self.work.set(self.work.get() + work);
        let spent = match is_simulated {
            true => Duration::from_micros(self.work.get() / WORK_PER_US),
            false => self.scripts.now().saturating_sub(self.began),
        };
        match (&self.terms.place, &self.long) {
            (Place::Locked(until), _)
                if spent > SHORT.min(self.terms.limit) || self.began + spent > *until =>
            {
                Err(Halt::Long)
            }
            (_, Some((script, _))) if script.is_killed.load(Ordering::Relaxed) => Err(Halt::Killed),
            (Place::Copy(_, lease), _) if lease.must_stop() => {
                Err(match lease.kind() {
                    _ if lease.is_replaced() => Halt::Deposed,
                    // A fork duplicates whole segments. The trial needs less memory on the state itself.
                    CopyKind::Fork => Halt::Long,
                    _ => Halt::Copies,
                })
            }
            (Place::Copy(goes_on, _), Some((_, before))) => {
                // Reading the processor time is a system call, and it is never more than the time that has passed.
                let is_over = |time: Duration| time > self.terms.limit;
                if is_over(spent) && (is_simulated || is_over(thread_time().saturating_sub(*before))) {
                    return Err(Halt::Time);
                }
                self.check_leadership(spent, &**goes_on)
            }
            (Place::Epoch(goes_on), _) => {
                // In a simulation, time passes only while the script waits for other shards.
                let spent = spent.max(self.scripts.now().saturating_sub(self.began));
                if spent > self.terms.limit {
                    Err(Halt::Time)
                } else {
                    self.check_leadership(spent, &**goes_on)
                }
            }
            _ => Ok(()),
        }
    }

    fn now_us(&self) -> u64 {
        let now_us = self.scripts.clock.now_us();
        let next = |last: u64| now_us.max(last + 1);
        let (Ok(last) | Err(last)) =
            self.scripts.time_us.try_update(Ordering::Relaxed, Ordering::Relaxed, |last| Some(next(last)));
        next(last)
    }

    fn clock_ahead_ms(&self) -> Option<u64> {
        self.scripts.clock.ahead_ms()
    }

    fn console(&self) -> Option<&dyn DebugConsole> {
        self.console.as_deref()
    }

    fn runs_function(&self, command: Option<&[&[u8]]>) {
        let Some((script, _)) = &self.long else { return };
        let sizes = command.into_iter().flatten().map(|argument| argument.len() + size_of::<Vec<u8>>());
        self.shown_bytes.set(sizes.sum());
        let shown = command.map(|command| command.iter().map(|argument| argument.to_vec()).collect());
        *script.function.lock() = shown.map(|shown| (self.scripts.now(), shown));
    }

    fn reserve(&self, bytes: u64) -> bool {
        let bytes = bytes.saturating_add(self.shown_bytes.get() as u64);
        let mut memory = self.memory.borrow_mut();
        if bytes <= UNRESERVED_BYTES {
            *memory = None;
            return true;
        }
        let memory = memory.get_or_insert_with(|| self.scripts.pool.reservation(MemoryUse::Scripts));
        // The interpreter counts neither size classes nor the old buffer of a growing table.
        memory.try_resize(bytes.saturating_add(bytes / 2)) && memory.excess() == 0
    }

    fn holds_lock(&self) -> bool {
        match &self.terms.place {
            Place::Locked(_) => true,
            Place::Epoch(_) => false,
            Place::Copy(_, lease) => lease.kind() == CopyKind::Journal,
        }
    }

    fn lock_conflict(&self) -> Halt {
        if self.long.is_none() { Halt::Long } else { Halt::Copies }
    }

    fn leads(&self) -> bool {
        self.terms.site == ReadSite::Proposer
    }

    fn is_stale(&self) -> bool {
        self.terms.site == ReadSite::Stale
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        if let Some((own, _)) = &self.long {
            self.scripts.long.lock().retain(|script| !Arc::ptr_eq(script, own));
        }
    }
}
