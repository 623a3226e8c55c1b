//! One replica of a shard: its data, and the shard's configuration from its log.
//!
//! Contract: state and replies depend on the log alone. The ownership of slots is checked here, beside the data, for
//! every command applied and for every read. The caller holds one lock around each call, so the ownership cannot change
//! between the check and the read.
//!
//! Out of scope: which replica leads, when to tick, how replies reach a client.

mod assembly;
pub mod checks;
mod clock;
pub mod entry;
pub(crate) mod epochs;
mod history;
pub(crate) mod moves;
pub(crate) mod position;
mod prediction;
mod prefetch;
mod recovered;
pub(crate) mod rounds;
pub(crate) mod sessions;
pub(crate) mod settle;
mod snapshot;
mod trial;
mod uses;

use crate::settings::{self, limits};
use crate::{
    BASE_LEVEL, Configure, Demotion, Entry, EntryError, Feature, FeatureLevel, Header, Mode, Part,
    SplitMix64, VersionOf,
};
use assembly::Assembly;
use epochs::{CommittedBatch, Epochs};
use history::History;
use kvorum_keyspace::command::{
    WriteFn,
    transaction::{self, refused},
    work,
};
use kvorum_keyspace::{
    ArgVec, Args, Budget, Clients, Command, Context, Decoded, Effect, Error, Flags, Garbage, Halt, Key,
    KeyMisses, Keys, Keyspace, Run, Settings, Sink, Slot, Staging, Supervisor, argv, home_slot, lookup,
    slot_of,
};
use kvorum_keyspace::{DefragStep, Defragment};
use moves::MoveState;
use prefetch::RecordPrefetcher;
use rounds::RoundState;
use sessions::{
    BatchEnd, BatchRejection, BatchTag, LoggedReply, ReplyMeter, RunningBatch, SessionClients, Sessions,
};
pub use snapshot::{Loading, RestoreError, ShardSnapshot};
use std::collections::VecDeque;
use std::ops::ControlFlow;
use std::rc::Rc;
use std::sync::Arc;
pub use trial::Trial;
pub use uses::SlotUses;

/// The state machine of one replica.
#[derive(Debug)]
pub struct ShardMachine {
    applied: Option<u64>,
    term: u64,
    /// The highest feature level of the entries so far.
    level: u16,
    clock_ms: u64,
    configuration: Option<Configure>,
    keyspace: Keyspace,
    /// The last few checksum notes, ascending by index.
    notes: VecDeque<Note>,
    history: History,
    /// A large write of this term that is still incomplete.
    assembly: Option<Assembly>,
    last_move: Option<MoveState>,
    /// The keys that are arriving, while the last move is in that phase.
    staging: Option<Box<Staging>>,
    sessions: Sessions,
    epochs: Epochs,
    rounds: RoundState,
    /// Whether the current batch is the `Run` of a prepared part.
    is_in_run: bool,
    /// Not replicated.
    jointly_changed: Vec<Slot>,
    uses: Arc<SlotUses>,
    stopped: bool,
    /// The replica was restored and has applied nothing since.
    #[cfg(feature = "bugs")]
    restored: bool,
}

/// A checksum note: a replica's checksum at one place of the log. If replicas differ in it, at least one of them is
/// wrong.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Note {
    /// Index of the entry with the [`Part::Check`].
    pub index: u64,
    /// The checksum after all changes before that part.
    pub checksum: u64,
}

/// Number of checksum notes that a replica keeps.
const NOTES: usize = 16;

/// Observes the commands of an entry. The leader needs this for the replies; followers pass [`Unobserved`].
///
/// For each command of an entry, in order, [`sink`](ApplyObserver::sink) is called. Then either the command's one reply goes
/// to that sink, or [`refused`](ApplyObserver::refused) or [`waits`](ApplyObserver::waits) is called and the sink gets nothing.
/// Behind a command come the replies to those that have waited for it ([`Clients`]).
pub trait ApplyObserver: Clients {
    /// The sink for the reply of the entry's `n`-th command, counted from 0. The command has not run yet: `before` is
    /// the shard at this place of the log, for reads that precede the command.
    fn sink(&mut self, n: usize, before: &ShardMachine) -> &mut dyn Sink;

    /// This command is the next one. `is_long` is the result of [`ShardMachine::is_long`].
    fn begins(&mut self, _command: &'static Command, _is_long: bool) {}

    /// The `n`-th command was not run and has no reply.
    fn refused(&mut self, n: usize, refusal: Refusal);

    /// The `n`-th command waits for a key. Its reply comes with this number.
    fn waits(&mut self, _n: usize, _waiter: u64) {}

    /// The command was the [effects](Part::Effects) of a script, and has no reply here. `after` is the shard behind them and the clients that they served.
    fn redone(&mut self, _after: &ShardMachine) {}
    /// Called before each record of a script's effects, and after the last one.
    fn between_records(&mut self, _: &ShardMachine) {}

    /// The sink for the reply of the next record, if the observer needs that.
    fn record_sink(&mut self) -> Option<&mut dyn Sink> {
        None
    }

    /// Whether this server has just run the entry's scripts, so that their keys are in the CPU cache.
    fn has_run_scripts(&self) -> bool {
        false
    }

    /// The [guard](Part::Guard) of the entry has failed: none of its commands runs, and no other method is called.
    fn skipped(&mut self) {}

    /// The following commands belong to this batch of a session. `user` is that of its [options](crate::BatchOptions).
    fn batch_begins(&mut self, _: BatchTag, _user: u32, _before: &ShardMachine) {}

    /// That batch is the `Run` of a prepared part. Its reads must not run again later, so all its replies are needed.
    fn batch_is_run(&mut self) {}

    /// That batch has ended.
    fn batch_ends(&mut self, _: BatchTag, _: BatchEnd) {}

    /// The next batch of a session does not run. No other method is called for it.
    fn batch_skipped(&mut self, _: BatchRejection, _before: &ShardMachine) {}

    /// Like [`sink`](Self::sink), for a read of the batch, if the observer needs its reply. The flag says whether
    /// the read counts as a use of its keys.
    fn read_sink(&mut self, _before: &ShardMachine) -> Option<(&mut dyn Sink, bool)> {
        None
    }

    /// The batch has this reply at this position.
    fn logged_reply(&mut self, _: LoggedReply<'_>, _: &ShardMachine) {}

    /// An epoch has committed this batch of a session.
    fn batch_committed(&mut self, _: CommittedBatch<'_>) {}

    /// Replaces [`Clients::reply_to`] for a blocked command that belongs to a session.
    fn reply_to_batch(&mut self, waiter: u64, _: BatchTag) -> &mut dyn Sink {
        self.reply_to(waiter)
    }

    /// The payload of the entry's [assembled](Part::Assembled) command, if the witness has decoded it before.
    fn decoded(&mut self) -> Option<Decoded> {
        None
    }

    /// The function that runs a [long](ShardMachine::is_long) command. It must call its argument exactly once.
    fn runner(&self) -> fn(&mut dyn FnMut()) {
        |work| work()
    }
}

/// Discards all replies. Followers apply entries with it.
pub use kvorum_keyspace::NullSink as Unobserved;

impl ApplyObserver for Unobserved {
    fn sink(&mut self, _: usize, _: &ShardMachine) -> &mut dyn Sink {
        self
    }

    fn refused(&mut self, _: usize, _: Refusal) {}
}

/// Why a command was not run. This is a definite error: nothing was changed, and no reply was written.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Refusal {
    /// The shard does not own this slot.
    NotOwner(Slot),
    /// The read met a key that has expired by the reader's clock and not yet by the log's clock. The caller reads again
    /// when the log's clock has reached this time, in milliseconds since the epoch.
    WaitForClock(u64),
    /// The shard's log has no configuration yet, or the replica has stopped.
    NotConfigured,
    /// Not all chunks of the command arrived in the term in which it was to run, because the leader changed. Or it was proposed at level 1, and the
    /// shard runs no Lua any more.
    Incomplete,
    /// A cross-slot request has locked one of its slots.
    SlotLocked,
    /// The command has to [run again](Halt::runs_again) in another way.
    Halted(Halt),
}

/// Whether the keys of a command are in several slots of the sharded database.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Span {
    One,
    Slots,
}

/// How a read runs.
#[derive(Clone, Copy)]
pub struct ReadTerms<'a> {
    /// The leader's own clock, or the log's clock on a follower, in milliseconds since the epoch.
    pub now_ms: u64,
    /// Whether some key has expired by this clock, but not by the log's.
    pub in_doubt: bool,
    /// Whether the caller takes back the reply after [`Refusal::WaitForClock`]. The command then needs no first run without a reply.
    pub retracts: bool,
    /// Whether it counts as a use of its keys.
    pub touches: bool,
    /// Whether it counts at all, also as a hit or a miss.
    pub is_counted: bool,
    /// Whether it may return the old values of locked slots, because it is not linearizable anyway.
    pub is_stale: bool,
    /// The seed of its random numbers, if every replica must get the same reply.
    pub seed: Option<u64>,
    /// For a command that runs Lua. With it, the sink may hold a part of a reply after a refusal.
    pub supervisor: Option<&'a Rc<Supervisor>>,
    /// Runs the long parts of a script, like [`ApplyObserver::runner`].
    pub runner: fn(&mut dyn FnMut()),
    /// A key of the command, if it was hashed before.
    pub key: Option<Key<'a>>,
}

/// Number of parts of an entry whose data is prefetched from memory together.
const FETCHED: usize = 16;

impl Defragment for ShardMachine {
    fn defragment(&mut self, step: &mut DefragStep<'_>) -> ControlFlow<()> {
        match self.staging.as_deref_mut() {
            Some(staging) => step.fields(&mut [&mut self.keyspace, staging]),
            None => step.fields(&mut [&mut self.keyspace]),
        }
    }
}

impl Default for ShardMachine {
    fn default() -> ShardMachine {
        ShardMachine::new()
    }
}

impl ShardMachine {
    /// A replica at the beginning of its log: it owns nothing until the log configures it.
    pub fn new() -> ShardMachine {
        ShardMachine {
            applied: None,
            term: 0,
            level: BASE_LEVEL,
            clock_ms: 0,
            configuration: None,
            keyspace: Keyspace::new(Settings { databases: 1, hash_seed: [0; 16] }),
            notes: VecDeque::new(),
            history: History::default(),
            assembly: None,
            last_move: None,
            staging: None,
            sessions: Sessions::default(),
            epochs: Epochs::default(),
            rounds: RoundState::default(),
            is_in_run: false,
            jointly_changed: Vec::new(),
            uses: Arc::default(),
            stopped: false,
            #[cfg(feature = "bugs")]
            restored: false,
        }
    }

    /// Continues with the same data under the log of another Raft group, which begins where this log ends; see
    /// [`Successor`](crate::Successor). `configuration` is the configuration of the shard, with a new version and
    /// group. A replica that was never configured has no data.
    pub fn succeeded_by(mut self, configuration: Configure) -> ShardMachine {
        self.discard_staging();
        // The data may come from a backup that is older than a correction of the clocks.
        let offset = settings::clock_offset(&configuration.settings);
        self.shift_clock(offset.0.saturating_sub(self.keyspace.clock_offset().0));
        let mut keyspace = match &self.configuration {
            Some(old) => {
                assert!(configuration.may_follow(old), "a shard stays what it is");
                self.keyspace.grow(configuration.databases);
                self.keyspace
            }
            None => {
                let Configure { databases, hash_seed, .. } = configuration;
                Keyspace::new(Settings { databases, hash_seed })
            }
        };
        keyspace.set_limits(limits(&configuration.settings));
        let mut successor = ShardMachine {
            applied: self.applied.or(Some(0)),
            term: self.term.max(1),
            clock_ms: self.clock_ms,
            configuration: Some(configuration),
            keyspace,
            epochs: self.epochs,
            rounds: self.rounds,
            // Checksum notes, history, chunks and sessions belong to the old log.
            ..ShardMachine::new()
        };
        successor.raise_level(self.level);
        successor
    }

    /// Takes over the data of a shard of another cluster, before this one has a log: see [`Keyspace::absorb`]. Clock and level become the higher
    /// ones.
    pub fn absorb(&mut self, mut other: ShardMachine) -> Result<(), Error> {
        self.align_clocks(&mut other);
        self.raise_level(other.level);
        self.clock_ms = self.clock_ms.max(other.clock_ms);
        self.keyspace.absorb(other.keyspace)
    }

    /// Removes the function libraries of a shard that is about to be [absorbed](Self::absorb).
    pub fn remove_libraries(&mut self) {
        self.keyspace.remove_libraries();
    }

    /// Takes data that were removed and take long to free: see [`Keyspace::take_garbage`]. The next entry frees what is still there.
    pub fn take_garbage(&mut self) -> Option<Garbage> {
        self.keyspace.take_garbage()
    }

    /// Applies the entry at `index`, which must follow [`applied`](Self::applied) (0 is the first). After an error the
    /// replica has stopped: it may have applied a part of the entry, so it refuses everything from then on.
    pub fn apply(
        &mut self,
        index: u64,
        term: u64,
        entry: &[u8],
        witness: &mut dyn ApplyObserver,
    ) -> Result<(), EntryError> {
        #[cfg(feature = "bugs")]
        if std::mem::take(&mut self.restored) && kvorum_bugs::has(kvorum_bugs::Bug::AppliedTwice) {
            self.apply_parts(index, entry, &mut Unobserved)?;
        }
        // Usually there is nothing, because the caller has taken it.
        drop(self.take_garbage());
        self.jointly_changed.clear();
        self.epochs.lost_effects = None;
        let result = self.enter(index, term).and_then(|()| self.apply_parts(index, entry, witness));
        self.settle(index, term, result)
    }

    /// Sets whether the changes of data are kept for [`take_effects`](Self::take_effects).
    pub fn keep_effects(&mut self, keep: bool) {
        self.keyspace.keep_effects(keep);
    }

    /// Takes the changes of data since the last call, in order.
    pub fn take_effects(&mut self) -> Vec<Effect> {
        self.keyspace.take_effects()
    }

    /// A copy for long [reads](ShardMachine::read), while this replica continues.
    pub fn frozen(&self) -> ShardMachine {
        ShardMachine {
            applied: self.applied,
            term: self.term,
            level: self.level,
            clock_ms: self.clock_ms,
            configuration: self.configuration.clone(),
            keyspace: self.keyspace.frozen(),
            notes: VecDeque::new(),
            history: History::default(),
            assembly: None,
            last_move: None,
            staging: None,
            sessions: Sessions::default(),
            epochs: self.epochs.frozen(),
            rounds: RoundState::default(),
            is_in_run: false,
            jointly_changed: Vec::new(),
            uses: Arc::clone(&self.uses),
            stopped: self.stopped,
            #[cfg(feature = "bugs")]
            restored: false,
        }
    }

    /// Skips an entry of Raft itself: the no-op of a new leader, or a change of members.
    pub fn advance(&mut self, index: u64, term: u64) -> Result<(), EntryError> {
        let result = self.enter(index, term);
        self.settle(index, term, result)
    }

    /// Stops the replica, because its state does not match its log. It refuses everything from then on.
    pub fn stop(&mut self) {
        self.stopped = true;
    }

    /// Takes the whole state out. What remains has empty databases, and rejects reads, entries and snapshots.
    pub fn unload(&mut self) -> ShardMachine {
        let keyspace = Keyspace::new(Settings { databases: self.keyspace.databases(), hash_seed: [0; 16] });
        std::mem::replace(self, ShardMachine { keyspace, stopped: true, ..ShardMachine::new() })
    }

    /// Runs a read on the current state. `now_ms` is the leader's own clock, or the log's clock on a follower. The
    /// reply goes to `out`, even if it is an error of the command. After a refusal `out` is untouched.
    ///
    /// `command` must be a read, and `args` must fit its arity.
    pub fn read(
        &self,
        db: u16,
        now_ms: u64,
        command: &Command,
        args: Args<'_>,
        out: &mut dyn Sink,
    ) -> Result<(), Refusal> {
        self.read_on(self.terms(now_ms), db, command, args, out)
    }

    /// The usual terms of reads at this time. They hold until the state changes.
    pub fn terms(&self, now_ms: u64) -> ReadTerms<'static> {
        let in_doubt =
            now_ms > self.clock_ms && self.next_deadline().is_some_and(|deadline| deadline <= now_ms);
        ReadTerms {
            now_ms,
            in_doubt,
            retracts: false,
            touches: true,
            is_counted: true,
            is_stale: false,
            seed: None,
            supervisor: None,
            runner: |work| work(),
            key: None,
        }
    }

    /// Like [`read`](Self::read), on other terms. Under a supervisor, `command` may also be a write that [may only read](Command::may_only_read).
    pub fn read_on(
        &self,
        terms: ReadTerms<'_>,
        db: u16,
        command: &Command,
        args: Args<'_>,
        out: &mut dyn Sink,
    ) -> Result<(), Refusal> {
        let run = match (command.run, command.attempt) {
            (Run::Read(run), _) | (_, Some(run)) => run,
            _ => panic!("'{}' is not a read command", command.name),
        };
        let now_ms = terms.now_ms;
        self.check_ownership(db, command, args)?;
        let heeds_lock = !terms.is_stale;
        #[cfg(feature = "bugs")]
        let heeds_lock = heeds_lock && !kvorum_bugs::has(kvorum_bugs::Bug::ReadsIgnoreLocks);
        if heeds_lock && let Err(refusal) = self.check_lock(db, command, args) {
            let would_wait = |locked_ms, now_ms| {
                let context = Context { runner: terms.runner, ..Context::default() };
                let reader = self.keyspace.reader(db, locked_ms, now_ms).within(context).uncounted();
                // An error of the command occurs again below.
                let _ = run(&reader, args, &mut Unobserved);
                reader.waits_for().is_some()
            };
            if command.is_write() || command.runs_lua(args) || !self.may_read_past_lock(now_ms, would_wait) {
                return Err(refusal);
            }
        }
        if db >= self.keyspace.databases() {
            out.error(b"ERR DB index is out of range");
            return Ok(());
        }
        if command.level > self.level {
            out.error(needs_upgrade(command.level).as_bytes());
            return Ok(());
        }
        // A reply cannot be taken back from `out`. If some key may have expired by only one of the two clocks, a first
        // run without a reply finds out whether this command meets such a key. This is rare, and only then the command
        // runs twice.
        #[cfg(feature = "bugs")]
        if kvorum_bugs::has(kvorum_bugs::Bug::LocalExpiry) {
            if let Err(error) = run(&self.keyspace.reader(db, now_ms, now_ms), args, out) {
                out.error(error.text());
            }
            return Ok(());
        }
        let owns = owned_slots(self.configuration.as_ref(), db);
        let context = Context {
            owns: owns.as_ref().map(|owns| owns as _),
            is_pinned: self.is_pinned(db),
            supervisor: terms.supervisor,
            runner: terms.runner,
            key: terms.key,
            ..Context::default()
        };
        if terms.in_doubt && terms.supervisor.is_none() && !terms.retracts {
            let reader = self.keyspace.reader(db, self.clock_ms, now_ms).within(context).untouching();
            // An error of the command occurs again below.
            let _ = run(&reader, args, &mut Unobserved);
            if let Some(clock_ms) = reader.waits_for() {
                return Err(Refusal::WaitForClock(clock_ms));
            }
        }
        let misses = KeyMisses::wanted_by(out);
        let context = Context { misses: misses.as_ref(), ..context };
        let reader = self.keyspace.reader(db, self.clock_ms, now_ms).within(context);
        let reader = if terms.touches { reader } else { reader.untouching() };
        let reader = if terms.is_counted { reader } else { reader.uncounted() };
        let reader = match terms.seed {
            Some(seed) => reader.in_entry(SplitMix64::new(seed)),
            None => reader,
        };
        let outcome = run(&reader, args, out);
        if let Some(supervisor) = terms.supervisor {
            // The error of a stopped script tells nothing about keys.
            let waits_for = reader.waits_for().filter(|_| command.transaction || !supervisor.has_stopped());
            let refusal = supervisor.halted().map(Refusal::Halted).or(waits_for.map(Refusal::WaitForClock));
            refusal.map_or(Ok(()), Err)?;
        } else if let Some(clock_ms) = reader.waits_for().filter(|_| terms.retracts) {
            return Err(Refusal::WaitForClock(clock_ms));
        }
        if let Some(misses) = &misses {
            misses.report(out);
        }
        if let Err(error) = outcome {
            out.error(error.text());
        }
        Ok(())
    }

    /// Answers writes that have nothing to change, because none of their keys exists: as an empty keyspace answers them, and without an entry in
    /// the log. Returns false when one of them has to go through the log; `out` may then have replies.
    pub fn answer_idle<'a>(
        &self,
        writes: impl Iterator<Item = (u16, &'static Command, ArgVec<'a>)>,
        out: &mut dyn Sink,
    ) -> bool {
        if out.wants_misses() {
            // Only a command that runs on the real keyspace reports them.
            return false;
        }
        let mut nothing = Keyspace::new(Settings { databases: 1, hash_seed: [0; 16] });
        nothing.set_level(self.level());
        for (db, command, args) in writes {
            let (mut keys, mut records) = (0, 0);
            command.for_each_key(&args, &mut |key| {
                keys += 1;
                records += usize::from(self.keyspace.has_record(db, key));
            });
            let lacks_keys = command.needs_keys() && keys > 0 && records == 0;
            let is_here = db < self.keyspace.databases() && self.check_write(db, command, &args).is_ok();
            let Run::Write(run) = command.run else { return false };
            if !lacks_keys || !is_here {
                return false;
            }
            if let Err(error) = run(&mut nothing.writer(0, self.clock_ms, 0), &args, out) {
                out.error(error.text());
            }
        }
        nothing.sequence() == 0
    }

    /// The log's clock: the largest clock of the entries so far, in milliseconds since the epoch; 0 before the first.
    pub fn clock_ms(&self) -> u64 {
        self.clock_ms
    }

    /// Index of the last entry applied; `None` before the first.
    pub fn applied(&self) -> Option<u64> {
        self.applied
    }

    /// Term of the last entry applied; 0 before the first.
    pub fn term(&self) -> u64 {
        self.term
    }

    /// The term of an entry that was applied, if it is one of the last terms and the shard was above level 1 then.
    pub fn term_at(&self, index: u64) -> Option<u64> {
        self.history.term_at(index).filter(|_| Some(index) <= self.applied)
    }

    /// The shard's feature level: the highest one of the entries so far.
    pub fn level(&self) -> u16 {
        self.level
    }

    /// The configuration of the shard; `None` until its log has one.
    pub fn configured(&self) -> Option<&Configure> {
        self.configuration.as_ref()
    }

    /// The data.
    pub fn keyspace(&self) -> &Keyspace {
        &self.keyspace
    }

    /// Checksum over the sessions, the epochs, the rounds and all changes to the data. Two replicas that have applied the same log have the same checksum, and
    /// replicas whose changes differ have different ones.
    pub fn checksum(&self) -> u64 {
        let protocols = checksum_of(&self.epochs.encode()) ^ checksum_of(&self.rounds.encode());
        self.keyspace.checksum() ^ self.sessions.checksum() ^ protocols
    }

    /// The checksum notes of the last few [`Part::Check`]s, ascending by index.
    pub fn notes(&self) -> impl DoubleEndedIterator<Item = Note> + '_ {
        self.notes.iter().copied()
    }

    /// The last of the [`notes`](Self::notes).
    pub fn noted(&self) -> Option<Note> {
        self.notes.back().copied()
    }

    /// The commands that this replica has run on each slot.
    pub fn uses(&self) -> &SlotUses {
        &self.uses
    }

    /// Whether the shard owns a slot.
    pub fn owns(&self, slot: Slot) -> bool {
        !self.stopped
            && self
                .configuration
                .as_ref()
                .is_some_and(|is| is.mode == Mode::Standalone || is.slots.contains(slot))
    }

    /// Whether a database lives whole on the owner of its home slot.
    fn is_pinned(&self, db: u16) -> bool {
        db != 0 && self.configuration.as_ref().is_some_and(|is| is.mode == Mode::Cluster)
    }

    /// The earliest deadline of any key, in milliseconds since the epoch.
    pub fn next_deadline(&self) -> Option<u64> {
        self.keyspace.next_deadline()
    }

    fn raise_level(&mut self, level: u16) {
        self.level = self.level.max(level);
        self.keyspace.set_level(self.level);
        if let Some(staging) = &mut self.staging {
            staging.set_level(self.level);
        }
    }

    fn enter(&mut self, index: u64, term: u64) -> Result<(), EntryError> {
        self.check_position(index, term)?;
        if term > self.term {
            // The leader that began to send the write no longer leads. It also had the clients that wait.
            self.assembly = None;
            self.close_sessions(None, &mut Unobserved);
            #[cfg(feature = "bugs")]
            if kvorum_bugs::has(kvorum_bugs::Bug::OutboxLostInFailover) {
                self.epochs.outbox.clear();
            }
            #[cfg(feature = "bugs")]
            if kvorum_bugs::has(kvorum_bugs::Bug::OldWaitersServed) {
                return Ok(());
            }
            self.keyspace.forget_waiters();
        }
        Ok(())
    }

    fn check_position(&self, index: u64, term: u64) -> Result<(), EntryError> {
        let expected = self.applied.map_or(0, |applied| applied + 1);
        if self.stopped {
            Err(EntryError::Stopped)
        } else if index != expected {
            Err(EntryError::IndexGap { expected, got: index })
        } else if term < self.term {
            Err(EntryError::TermWentBack { term: self.term, got: term })
        } else {
            Ok(())
        }
    }

    fn settle(&mut self, index: u64, term: u64, result: Result<(), EntryError>) -> Result<(), EntryError> {
        match result {
            Ok(()) => {
                self.applied = Some(index);
                self.term = term;
                if self.level.supports(Feature::TermHistory) {
                    self.history.note(index, term);
                }
            }
            Err(_) => self.stopped = true,
        }
        result
    }

    fn apply_parts(
        &mut self,
        index: u64,
        bytes: &[u8],
        witness: &mut dyn ApplyObserver,
    ) -> Result<(), EntryError> {
        let entry = Entry::decode(bytes)?;
        let header = entry.header;
        // A former leader that was elected again may propose before it has applied the entries in between, so its clock
        // may be behind theirs. Such an entry takes the time of the entry before it.
        self.clock_ms = self.clock_ms.max(header.clock_ms);
        self.raise_level(header.feature_level);
        self.keyspace.set_budget(header.budget);
        self.sessions.expire(self.clock_ms);
        self.apply_each(index, entry, false, witness)
    }

    /// Applies the parts of an entry. `were_chunked` says that they came in chunks.
    fn apply_each(
        &mut self,
        index: u64,
        entry: Entry<'_>,
        were_chunked: bool,
        witness: &mut dyn ApplyObserver,
    ) -> Result<(), EntryError> {
        let header = entry.header;
        let mut seeds = SplitMix64::new(header.seed);
        // Writes get the same seeds with and without the reads between them.
        let mut read_seeds = SplitMix64::new(!header.seed);
        let (mut n, mut work) = (0, 0);
        let mut parts = entry.parts();
        let mut batch = None;
        let mut prefetcher = None;
        let mut group = Vec::with_capacity(FETCHED);
        loop {
            group.extend(parts.by_ref().take(FETCHED));
            if group.is_empty() {
                return if batch.is_none() { Ok(()) } else { Err(EntryError::MalformedBatch) };
            }
            let mut keys = self.fetch(&group);
            // A pinned database has only one counter.
            if matches!(group.last(), Some(Ok(Part::Command { db: 0, .. }))) {
                self.uses.prefetch(&keys);
            }
            for (at, part) in group.drain(..).enumerate() {
                let is_skipped = match (&mut batch, &part) {
                    (Some(batch), Ok(part)) => self.skips_part(batch, part)?,
                    _ => false,
                };
                match part? {
                    _ if is_skipped => {}
                    Part::Session(part) => self.apply_session_part(
                        (index, &mut read_seeds, &mut work),
                        part,
                        &mut batch,
                        witness,
                    )?,
                    Part::Command { db, argv } => {
                        let key = keys.get(at).copied().flatten();
                        self.apply_command(
                            (n, &mut work),
                            db,
                            (&argv, key, None),
                            (header, seeds.draw()),
                            batch.as_mut().and_then(RunningBatch::meter),
                            witness,
                        )?;
                        n += 1;
                    }
                    Part::Epoch(part) => self.apply_epoch_part((index, header.seed), *part, witness)?,
                    Part::Round(part) => self.apply_round_part(index, header.seed, *part),
                    // They would change the effects of the epoch. The leader proposes them again.
                    Part::Configure(_) | Part::Shift { .. } if self.keyspace.has_lock() => {}
                    Part::Configure(configure) => {
                        self.configure(*configure, witness)?;
                        self.keyspace.set_budget(header.budget);
                        // The first configuration brings the secret seed of the hash.
                        keys.clear();
                    }
                    Part::Tick { limit } => {
                        #[cfg(feature = "bugs")]
                        let limit = match kvorum_bugs::has(kvorum_bugs::Bug::ExpiryTooSlow) {
                            true => limit.min(20),
                            false => limit,
                        };
                        self.keyspace.set_author(0);
                        self.keyspace.expire_due(self.clock_ms, usize::try_from(limit).unwrap_or(usize::MAX));
                        self.keyspace.wake_claims(self.clock_ms);
                        self.keyspace.wake_next(self.clock_ms);
                        self.serve_waiters(header.seed, witness);
                    }
                    Part::Evict(victims) => {
                        self.keyspace.set_author(0);
                        self.keyspace.evict(victims).map_err(|_| EntryError::NoKeys)?;
                        self.serve_waiters(header.seed, witness);
                    }
                    Part::Uses(hints) => {
                        self.keyspace.learn_uses(hints, self.clock_ms).map_err(|_| EntryError::NoKeys)?;
                    }
                    Part::Move { step, piece } => self.step(index, *step, piece, witness)?,
                    Part::Check => self.note(index),
                    Part::Shift { offset_ms, by_ms } => {
                        if self.keyspace.clock_offset().0 < offset_ms {
                            witness.runner()(&mut || self.shift_clock(by_ms));
                        }
                    }
                    Part::Chunk { offset, total, bytes } => {
                        let so_far = self.assembly.take();
                        self.assembly = Assembly::follow(so_far, offset, total, bytes);
                    }
                    Part::Assembled { db, total } => {
                        // Copying its megabytes takes long, whatever the command is.
                        let (seed, mut outcome) = (seeds.draw(), Ok(()));
                        witness.runner()(&mut || {
                            outcome = self.apply_assembled(n, (db, total), header, seed, witness);
                        });
                        outcome?;
                        n += 1;
                    }
                    Part::Guard { .. } if were_chunked => return Err(EntryError::NoEffects),
                    Part::Guard { index: wanted, chunked } => {
                        let is_due = wanted == index;
                        #[cfg(feature = "bugs")]
                        let is_due = is_due || kvorum_bugs::has(kvorum_bugs::Bug::GuardIgnored);
                        if chunked > 0 {
                            let aside = Context { runner: witness.runner(), ..Context::default() };
                            return aside
                                .run(true, || self.apply_chunked((index, is_due), chunked, header, witness));
                        }
                        if !is_due {
                            witness.skipped();
                            return Ok(());
                        }
                    }
                    Part::Expect(fingerprint) => {
                        if fingerprint != self.fingerprint() {
                            witness.skipped();
                            return Ok(());
                        }
                    }
                    Part::Effects(records) => {
                        let prefetcher = (!witness.has_run_scripts())
                            .then(|| prefetcher.get_or_insert_with(|| RecordPrefetcher::new(entry)));
                        self.redo((n, &mut work), records, seeds.draw(), prefetcher, witness)?;
                        n += 1;
                    }
                }
                self.after_part(&mut batch, witness);
            }
        }
    }

    /// Applies the parts of a trial whose `total` bytes have come in chunks, if its guard holds.
    fn apply_chunked(
        &mut self,
        (index, is_due): (u64, bool),
        total: u64,
        header: Header,
        witness: &mut dyn ApplyObserver,
    ) -> Result<(), EntryError> {
        let assembly = self.assembly.take_if(|assembly| assembly.total() == total).filter(|_| is_due);
        match assembly.and_then(|assembly| assembly.complete(total)) {
            Some(parts) => self.apply_each(index, Entry::of_parts(header, &parts), true, witness),
            None => {
                witness.skipped();
                Ok(())
            }
        }
    }

    /// Runs the `n`-th command of an entry, whose `total` bytes have come in chunks.
    fn apply_assembled(
        &mut self,
        n: usize,
        (db, total): (u16, u64),
        header: Header,
        seed: u64,
        witness: &mut dyn ApplyObserver,
    ) -> Result<(), EntryError> {
        let decoded = witness.decoded();
        let Some(command) = self.assembly.take().and_then(|assembly| assembly.complete(total)) else {
            witness.sink(n, self);
            witness.refused(n, Refusal::Incomplete);
            return Ok(());
        };
        let mut packed = command.as_slice();
        let argv =
            argv::unpack(&mut packed).ok().filter(|_| packed.is_empty()).ok_or(EntryError::NoCommand)?;
        lookup(argv[0]).inspect(|command| witness.begins(command, true));
        self.apply_command((n, &mut 0), db, (&argv, None, decoded.as_ref()), (header, seed), None, witness)
    }

    /// Prefetches the data that these parts need from memory, and returns their keys. A single part needs neither.
    fn fetch<'a>(&self, parts: &[Result<Part<'a>, EntryError>]) -> Keys<'a> {
        if parts.len() < 2 {
            return Keys::new();
        }
        let command = |n: usize| match &parts[n] {
            Ok(Part::Command { db, argv }) => Some((*db, argv)),
            _ => None,
        };
        let keys = (0..parts.len()).map(|n| command(n).and_then(|(db, argv)| Some((db, *argv.get(1)?))));
        self.keyspace
            .fetch(keys, true, |n, index| command(n).map_or(&[], |(_, argv)| argv[index.min(argv.len() - 1)]))
    }

    fn note(&mut self, index: u64) {
        let note = Note { index, checksum: self.checksum() };
        match self.notes.back_mut() {
            // A second check in the same entry replaces the note of the first.
            Some(last) if last.index == index => *last = note,
            _ => self.notes.push_back(note),
        }
        if self.notes.len() > NOTES {
            self.notes.pop_front();
        }
    }

    /// The row and the function of a write in the log.
    #[inline]
    fn write_of(&self, args: Args<'_>) -> Result<(&'static Command, WriteFn), EntryError> {
        let name = || String::from_utf8_lossy(args[0]).into_owned();
        let command = lookup(args[0])
            .and_then(|command| command.resolve(args).ok())
            .ok_or_else(|| EntryError::UnknownCommand(name()))?;
        let Run::Write(run) = command.run else { return Err(EntryError::NotAWrite(name())) };
        command.check_arity(args).map_err(|_| EntryError::WrongArity(name()))?;
        if level_of(command, args)? > self.level {
            return Err(EntryError::AboveLevel(name()));
        }
        Ok((command, run))
    }

    fn apply_command(
        &mut self,
        (n, work): (usize, &mut usize),
        db: u16,
        (args, key, decoded): (Args<'_>, Option<Key<'_>>, Option<&Decoded>),
        (header, seed): (Header, u64),
        meter: Option<&mut ReplyMeter>,
        witness: &mut dyn ApplyObserver,
    ) -> Result<(), EntryError> {
        let (command, run) = self.write_of(args)?;

        #[cfg(feature = "bugs")]
        let unguarded = (command.transaction && kvorum_bugs::has(kvorum_bugs::Bug::WatchIgnored))
            .then(|| [&args[..1], &[&b""[..]], &args[2..]].concat());
        #[cfg(feature = "bugs")]
        let args = unguarded.as_deref().unwrap_or(args);

        let is_long = self.is_long(command, db, (args, key), work);
        let context = Context { key, decoded, runner: witness.runner(), ..Context::default() };
        witness.begins(command, is_long);
        let sink = witness.sink(n, self);
        let is_outdated = self.level.supports(Feature::ScriptEffects) && command.runs_lua(args);
        let checked = self.check_write(db, command, args);
        if let Some(refusal) = checked.err().or(is_outdated.then_some(Refusal::Incomplete)) {
            witness.refused(n, refusal);
            return Ok(());
        }
        if checked == Ok(Span::Slots) {
            command.for_each_key(args, &mut |key| self.jointly_changed.push(slot_of(key)));
        }
        if db >= self.keyspace.databases() {
            return Err(EntryError::UnknownDatabase(db));
        }
        let mut metered;
        let sink: &mut dyn Sink = match meter {
            Some(meter) => {
                metered = meter.around(sink);
                &mut metered
            }
            None => sink,
        };
        let waiter = if self.is_admitted(command) {
            // Its other parts run on other shards, so a limit here would tear it. The leader has checked them at `Prepare`.
            let budget = self.keyspace.budget();
            self.keyspace.set_budget(Budget::NONE);
            let header = Header { out_of_memory: false, ..header };
            let waiter = self.run_write((command, run, is_long), (db, args), (header, seed), context, sink);
            self.keyspace.set_budget(budget);
            waiter
        } else {
            self.run_write((command, run, is_long), (db, args), (header, seed), context, sink)
        };
        match waiter {
            Some(waiter) => {
                witness.waits(n, waiter);
                // It may have removed an expired key, and snapshots do not hold the keys that are ready.
                if self.level.supports(Feature::Redis86) {
                    self.serve_waiters(seed, witness);
                }
            }
            None => self.serve_waiters(seed, witness),
        }
        Ok(())
    }

    /// Whether a command may be a part of a split write that the coordinator has decided.
    #[inline]
    fn is_admitted(&self, command: &Command) -> bool {
        #[cfg(feature = "bugs")]
        if kvorum_bugs::has(kvorum_bugs::Bug::FullShardTearsSplitWrite) {
            return false;
        }
        self.is_in_run && command.flags.has(Flags::SPLIT_WRITE)
    }

    /// Runs a write that the shard has to run, and passes its reply to the sink. Returns its number instead if it waits for a key.
    #[inline]
    fn run_write(
        &mut self,
        (command, run, is_long): (&'static Command, WriteFn, bool),
        (db, args): (u16, Args<'_>),
        (header, seed): (Header, u64),
        context: Context<'_>,
        sink: &mut dyn Sink,
    ) -> Option<u64> {
        if let Err(error) = self.keyspace.check_writable()
            && !self.is_admitted(command)
        {
            sink.error(&refused(command, error.text()));
            return None;
        }
        // From level 2 on, the leader's verdict is about the servers.
        let verdict = || {
            if self.level.supports(Feature::MemoryBudget) {
                Error::OVER_SERVER_MEMORY
            } else {
                Error::OVER_MAX_MEMORY
            }
        };
        let full = self.keyspace.out_of_memory().or_else(|| header.out_of_memory.then(verdict));
        if let Some(error) = full.as_ref().filter(|_| command.flags.has(Flags::DENYOOM)) {
            sink.error(&refused(command, error.text()));
            return None;
        }
        let full_databases = self.keyspace.full_databases();
        if let Err(error) = full_databases.admit(command, db, args)
            && !self.is_admitted(command)
        {
            sink.error(&refused(command, error.text()));
            return None;
        }
        self.keyspace.set_author(sink.author());
        let misses = KeyMisses::wanted_by(sink);
        let owns = owned_slots(self.configuration.as_ref(), db);
        let context = Context {
            owns: owns.as_ref().map(|owns| owns as _),
            is_pinned: self.is_pinned(db),
            out_of_memory: full.is_some(),
            full_databases,
            may_wait: command.flags.has(Flags::BLOCKING),
            misses: misses.as_ref(),
            ..context
        };
        let mut writer = self.keyspace.writer(db, self.clock_ms, seed).within(context);
        let outcome = context.run(is_long, || writer.run((command, run), args, sink));
        if let Some(misses) = &misses {
            misses.report(sink);
        }
        if let Some(rewritten) = writer.take_wait() {
            let args = rewritten.unwrap_or_else(|| args.iter().map(|arg| arg.to_vec()).collect());
            return Some(self.keyspace.wait(db, command, args));
        }
        if let Err(error) = outcome {
            sink.error(error.text());
        }
        None
    }

    /// Serves the clients that waited for keys that have just changed.
    fn serve_waiters(&mut self, seed: u64, witness: &mut dyn ApplyObserver) {
        if self.keyspace.has_ready() {
            // No blocking command behaves differently in a pinned database.
            let owns = owned_slots(self.configuration.as_ref(), 0);
            let owns = owns.as_ref().map(|owns| owns as _);
            let context = Context { owns, runner: witness.runner(), ..Context::default() };
            let mut clients = SessionClients { sessions: &mut self.sessions, observer: witness };
            self.keyspace.serve(self.clock_ms, seed, context, &mut clients);
        }
    }

    /// Whether other tasks should run beside a command, because it takes long alone or together with those before it. `work` is the
    /// [estimate](Command::estimate) for the commands since the last long one; it begins with 0. `key` is like that of [`ReadTerms`].
    #[inline]
    pub fn is_long(
        &self,
        command: &Command,
        db: u16,
        call: (Args<'_>, Option<Key<'_>>),
        work: &mut usize,
    ) -> bool {
        self.is_long_at(self.clock_ms, command, db, call, work)
    }

    /// Like [`is_long`](Self::is_long), for a reader whose clock is ahead of the log's. It may have more expired keys to skip.
    #[inline]
    pub fn is_long_at(
        &self,
        now_ms: u64,
        command: &Command,
        db: u16,
        (args, key): (Args<'_>, Option<Key<'_>>),
        work: &mut usize,
    ) -> bool {
        if db >= self.keyspace.databases() {
            return false;
        }
        let reader =
            || self.keyspace.reader(db, now_ms, now_ms).within(Context { key, ..Context::default() });
        let all = work.saturating_add(command.estimate(args, reader));
        *work = if all > work::SHORT { 0 } else { all };
        all > work::SHORT
    }

    fn configure(&mut self, mut new: Configure, clients: &mut dyn Clients) -> Result<(), EntryError> {
        settings::check(&new.settings)?;
        let Some(old) = &self.configuration else {
            self.keyspace = Keyspace::new(Settings { databases: new.databases, hash_seed: new.hash_seed });
            self.keyspace.set_level(self.level);
            self.keyspace.set_limits(limits(&new.settings));
            self.configuration = Some(new);
            return Ok(());
        };
        if new.version <= old.version {
            return Ok(());
        }
        let may_grow = self.level.supports(Feature::PinnedDatabases);
        let converts = new.mode != old.mode;
        let is_too_early = new.databases > old.databases && !may_grow
            || converts && !self.level.supports(Feature::Conversion);
        if new.group != old.group || !new.may_follow(old) || is_too_early {
            return Err(EntryError::Reconfigured { version: new.version });
        }
        if new.databases > old.databases {
            self.keyspace.grow(new.databases);
            self.staging.iter_mut().for_each(|staging| staging.grow(new.databases));
        }
        // Its leader may have read the slots while a step of a move was in flight.
        if self.last_move.is_some() {
            new.slots.clone_from(&old.slots);
        }
        // Batches and waiting commands of standalone mode may use any slots together, which a migration cannot follow.
        // After a demotion, a waiting command could still be served when an entry becomes idle.
        if converts || Demotion::of(&new.settings).is_active() && !Demotion::of(&old.settings).is_active() {
            self.close_sessions(None, clients);
            self.keyspace.displace_waiters(&Vec::from_iter(new.slots.iter()), clients);
        }
        self.keyspace.set_limits(limits(&new.settings));
        self.configuration = Some(new);
        Ok(())
    }

    #[inline]
    fn check_write(&self, db: u16, command: &Command, args: Args<'_>) -> Result<Span, Refusal> {
        let span = self.check_ownership(db, command, args)?;
        #[cfg(feature = "bugs")]
        if kvorum_bugs::has(kvorum_bugs::Bug::WritesIgnoreLocks) {
            return Ok(span);
        }
        self.check_lock(db, command, args).map(|()| span)
    }

    #[inline]
    fn check_lock(&self, db: u16, command: &Command, args: Args<'_>) -> Result<(), Refusal> {
        let is_locked = |slot| self.keyspace.is_locked(0, slot);
        let must_wait = self.keyspace.has_lock() && command.meets_lock(db, args, &is_locked);
        if must_wait { Err(Refusal::SlotLocked) } else { Ok(()) }
    }

    #[inline]
    fn check_ownership(&self, db: u16, command: &Command, args: Args<'_>) -> Result<Span, Refusal> {
        if self.stopped || self.configuration.is_none() {
            return Err(Refusal::NotConfigured);
        }
        #[cfg(feature = "bugs")]
        if kvorum_bugs::has(kvorum_bugs::Bug::OwnershipAtRoutingOnly) {
            return Ok(Span::One);
        }
        if let Some(home) = home_slot(db).filter(|_| self.is_pinned(db)) {
            #[cfg(feature = "bugs")]
            if kvorum_bugs::has(kvorum_bugs::Bug::PinnedDatabaseChanged) {
                return self.check_slots(command, args);
            }
            self.uses.count(home);
            // The topology enables the databases before this log does.
            let is_here = db < self.keyspace.databases() && self.owns(home);
            return if is_here { Ok(Span::One) } else { Err(Refusal::NotOwner(home)) };
        }
        if owned_slots(self.configuration.as_ref(), db).is_none() {
            return Ok(Span::One);
        }
        self.check_slots(command, args)
    }

    /// The ownership of a command in the sharded database.
    #[inline(never)]
    fn check_slots(&self, command: &Command, args: Args<'_>) -> Result<Span, Refusal> {
        let (mut foreign, mut last, mut span) = (None, None, Span::One);
        command.for_each_key(args, &mut |key| {
            let slot = slot_of(key);
            if last.replace(slot).is_some_and(|last| last != slot) {
                span = Span::Slots;
            }
            if foreign.is_none() && !self.owns(slot) {
                foreign = Some(slot);
            }
        });
        last.into_iter().for_each(|slot| self.uses.count(slot));
        foreign.map_or(Ok(span), |slot| Err(Refusal::NotOwner(slot)))
    }

    /// Bytes that have arrived of an incomplete large write.
    pub fn assembling_bytes(&self) -> u64 {
        self.assembly.as_ref().map_or(0, Assembly::len)
    }

    /// The whole length of that write.
    pub fn assembling_total(&self) -> u64 {
        self.assembly.as_ref().map_or(0, Assembly::total)
    }
}

/// The feature level that a command needs; for a transaction, the highest one of its commands.
///
/// # Errors
/// When a transaction has a command that this version does not know.
#[inline]
pub fn level_of(command: &Command, args: Args<'_>) -> Result<u16, EntryError> {
    if !command.transaction {
        return Ok(command.level);
    }
    transaction::level(args)
        .map_err(|name| EntryError::UnknownCommand(String::from_utf8_lossy(&name).into_owned()))
}

/// The error for a client that asks for something of a level that is not active yet.
pub fn needs_upgrade(level: u16) -> String {
    format!("ERR this needs {} on all servers, and then `kvorum cluster upgrade --finish`", VersionOf(level))
}

/// 0 for no bytes.
fn checksum_of(bytes: &[u8]) -> u64 {
    bytes.chunks(8).fold(0, |sum, chunk| {
        let word = chunk.iter().fold(0, |word, byte| word << 8 | u64::from(*byte));
        SplitMix64::new(sum ^ word).draw()
    })
}

/// In database 0 of cluster mode: whether a shard with this configuration owns a slot. `None` for a database that one shard has whole.
fn owned_slots(configuration: Option<&Configure>, db: u16) -> Option<impl Fn(Slot) -> bool> {
    let configuration = configuration.filter(|is| is.mode == Mode::Cluster && db == 0)?;
    Some(|slot| configuration.slots.contains(slot))
}
