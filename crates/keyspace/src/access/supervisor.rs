//! Oversees a command that runs Lua on one server only: on the leader in a trial, or on any replica as a read.
//!
//! Contract: such a script may end for reasons that differ between servers, such as time. It then has changed nothing.

use crate::Keyspace;
use crate::command::sources::{ReplySource, ReplySources};
use kvorum_script::{DebugConsole, Demand, Watchdog};
use std::cell::{Cell, RefCell};
use std::{fmt, rc::Rc};

/// Why a script was ended from outside.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Halt {
    /// It must not hold the shard's lock any longer, and has to run again on a copy of the state.
    Long,
    /// It ran as a read, and wants to write.
    Writes,
    /// It may write, and must not decide that on a follower's stale data. It has not started.
    Stale,
    /// Its replica has lost the leadership, or has dropped its data.
    Deposed,
    /// It needs a slot that a cross-slot request has locked.
    SlotLocked,
    /// It needs another shard, and its client [may use several](crate::Sink::crosses_slots).
    CrossSlot,
    /// The same, but it cannot run again: see [`ScriptSlots::DeclaredOrFail`](crate::ScriptSlots::DeclaredOrFail).
    Strayed,
    /// SCRIPT KILL or FUNCTION KILL.
    Killed,
    /// It has used up its processor time.
    Time,
    /// It has used up its memory.
    Memory,
    /// Its writes are too large for the log.
    Effects,
    /// Its copy of the data retains too much memory.
    Copies,
    /// It has written, and now wants to grow a database that is above its quota.
    Quota,
}

impl Halt {
    /// Whether the command has no reply, because the caller has to run it in another way.
    pub fn runs_again(self) -> bool {
        matches!(
            self,
            Halt::Long | Halt::Writes | Halt::Stale | Halt::Deposed | Halt::SlotLocked | Halt::CrossSlot
        )
    }
}

/// The server that runs a script.
pub trait Surroundings {
    /// Whether the script continues, after about `work` more units. Called after each of its commands, so it must be cheap.
    fn check(&self, work: u64) -> Result<(), Halt>;

    /// The time in microseconds since the epoch. Each result is higher than the one before.
    fn now_us(&self) -> u64;

    /// How far the shard's clock is ahead of the servers' clocks, if that is so far that absolute TTLs are rejected.
    fn clock_ahead_ms(&self) -> Option<u64> {
        None
    }

    /// Whether the script holds the shard's lock.
    fn holds_lock(&self) -> bool;

    /// Why a script ends that holds the lock and calls a command which needs it.
    fn lock_conflict(&self) -> Halt {
        Halt::Long
    }

    /// Whether this replica can put the source of a new script into the log.
    fn leads(&self) -> bool;

    /// Whether the data may lack acknowledged writes.
    fn is_stale(&self) -> bool;

    /// The user who debugs the script. Its writes will be discarded.
    fn console(&self) -> Option<&dyn DebugConsole> {
        None
    }

    /// A function starts with this command, or has ended.
    fn runs_function(&self, _command: Option<&[&[u8]]>) {}

    /// Whether the script may hold this many bytes in all, beside the other scripts of the server.
    fn reserve(&self, _bytes: u64) -> bool {
        true
    }
}

/// What a script holds memory for.
#[derive(Clone, Copy, Debug)]
pub(crate) enum ScriptMemory {
    /// Its Lua values.
    Heap,
    /// The reply of the command that it calls.
    Reply,
    /// Its writes, and the steps that undo them.
    Journal,
}

/// The supervisor of one command. The scripts of a transaction share it.
pub struct Supervisor {
    pub(crate) surroundings: Box<dyn Surroundings>,
    halt: Cell<Option<Halt>>,
    /// Whether a script runs now. The other commands of a transaction are never interrupted.
    in_script: Cell<bool>,
    has_written: Cell<bool>,
    has_stopped: Cell<bool>,
    /// Bytes by [`ScriptMemory`].
    held: [Cell<u64>; 3],
    lacks_memory: Cell<bool>,
    pub(crate) sources: RefCell<ReplySources>,
}

impl Supervisor {
    /// The supervisor of a command that is about to run.
    pub fn new(surroundings: impl Surroundings + 'static) -> Rc<Supervisor> {
        Rc::new(Supervisor {
            surroundings: Box::new(surroundings),
            halt: Cell::new(None),
            in_script: Cell::new(false),
            has_written: Cell::new(false),
            has_stopped: Cell::new(false),
            held: Default::default(),
            lacks_memory: Cell::new(false),
            sources: RefCell::default(),
        })
    }

    /// Keeps up to this many bytes of what the scripts read, for [`take_sources`](Self::take_sources).
    pub fn keep_sources(&self, bytes: usize) {
        self.sources.replace(ReplySources::with_room(bytes));
    }

    /// After the command: the calls from which its scripts may have taken their replies, in order.
    pub fn take_sources(&self) -> Vec<ReplySource> {
        self.sources.take().into_list()
    }

    /// After the command: why it has to [run again](Halt::runs_again). Then its sink holds no valid reply.
    pub fn halted(&self) -> Option<Halt> {
        self.halt.get()
    }

    /// Whether a script has called a write command.
    pub fn has_written(&self) -> bool {
        self.has_written.get()
    }

    /// Whether a script was killed or has reached a limit.
    pub fn has_stopped(&self) -> bool {
        self.has_stopped.get()
    }

    pub(crate) fn record_write(&self) {
        self.has_written.set(true);
    }

    /// Whether the server has this many bytes for a part of the script.
    pub(crate) fn hold(&self, part: ScriptMemory, bytes: u64) -> bool {
        self.held[part as usize].set(bytes);
        let is_granted =
            self.surroundings.reserve(self.held.iter().map(Cell::get).fold(0, u64::saturating_add));
        self.lacks_memory.set(!is_granted || self.lacks_memory() && self.halted().is_some());
        is_granted
    }

    /// Whether the server has the memory for the journal of a trial, and for the data that it has added.
    pub(crate) fn hold_trial(&self, keyspace: &Keyspace) -> bool {
        let journal =
            keyspace.journal.as_deref().map_or(0, |journal| journal.saved_bytes() + journal.recorded_bytes());
        // The server adds half for overhead, which the size of the data already includes.
        self.hold(ScriptMemory::Journal, journal + keyspace.trial_growth() / 3 * 2)
    }

    /// Ends the script, because the server has rejected the memory for one of its writes.
    pub(crate) fn run_out_of_memory(&self) {
        self.lacks_memory.set(true);
        self.halt(Halt::Memory);
    }

    /// The script no longer holds this part.
    pub(crate) fn release(&self, part: ScriptMemory) {
        self.held[part as usize].set(0);
    }

    /// Whether the server denied the last request for memory.
    pub(crate) fn lacks_memory(&self) -> bool {
        self.lacks_memory.get()
    }

    /// Ends the script. The first reason counts.
    pub(crate) fn halt(&self, halt: Halt) {
        self.halt.set(self.halt.get().or(Some(halt)));
    }

    /// Whether the work goes on after about `work` more units.
    pub(crate) fn allows(&self, work: u64) -> bool {
        if self.in_script.get() && self.halt.get().is_none() {
            self.halt.set(self.surroundings.check(work).err());
        }
        self.halt.get().is_none()
    }

    /// Runs one script, and returns why it was ended, if it was.
    pub(crate) fn oversee<T>(&self, script: impl FnOnce() -> T) -> (T, Option<Halt>) {
        self.in_script.set(true);
        let result = script();
        self.in_script.set(false);
        self.release(ScriptMemory::Heap);
        let halt = self.halt.get();
        self.halt.set(halt.filter(|halt| halt.runs_again()));
        self.has_stopped.set(self.has_stopped.get() || halt.is_some_and(|halt| !halt.runs_again()));
        (result, halt)
    }
}

impl Watchdog for Supervisor {
    fn grants_memory(&self, bytes: u64) -> bool {
        self.hold(ScriptMemory::Heap, bytes)
    }

    fn demand(&self, work: u64) -> Demand {
        match self.allows(work) {
            true => Demand::Continue,
            false if self.halted() == Some(Halt::Killed) => Demand::Die,
            false => Demand::Stop,
        }
    }
}

impl fmt::Debug for Supervisor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Supervisor").field("halt", &self.halt).finish_non_exhaustive()
    }
}
