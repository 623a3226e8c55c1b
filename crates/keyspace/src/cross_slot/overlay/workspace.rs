//! Runs one call on a keyspace that has its keys, and records the answer.

use super::queries::Query;
use crate::command::{WriteFn, work};
use crate::cross_slot::call::{Answer, Call, Fault, Options, Reply};
use crate::cross_slot::memory::Account;
use crate::cross_slot::recording::{Recorder, is_memory_error};
use crate::keyspace::{ReadCounters, hot_keys::HotKeys, tombstones::Tombstones};
use crate::scratch::{self, Demand};
use crate::{
    ArgVec, Args, Budget, Command, Context, Error, Flags, KeyMisses, Keyspace, NullSink, Reader, Run, Slot,
    SplitMix64, argv, lookup, records,
};
use bytes::Bytes;
use std::mem;
use triomphe::Arc;

/// A keyspace that nothing but calls changes.
#[derive(Debug)]
pub(in crate::cross_slot) struct Workspace {
    pub(in crate::cross_slot) keyspace: Keyspace,
    pub(super) memory: Account,
    /// The shard's tombstones. If they were shared, its next deletion in any slot would copy them.
    pub(super) tombstones: Tombstones,
    pub(super) is_full: Option<Error>,
    /// The last request that has found room here. It may go on when it has filled the shard.
    admitted: Option<u32>,
    pub(super) clock_ahead_ms: Option<u64>,
    /// Whether the coordinator can log a [rewritten](Answer::rewritten) command.
    pub(super) may_rewrite: bool,
    /// These replace the keyspace's counters during a write, which is counted when the shard repeats it.
    spare_counters: (Arc<ReadCounters>, Arc<HotKeys>),
}

/// The arguments of a call, and what they ask for.
pub(in crate::cross_slot) struct Parsed<'a> {
    pub(super) args: ArgVec<'a>,
    pub(super) target: Target<'a>,
}

pub(super) enum Target<'a> {
    Command(&'static Command),
    Query(Query<'a>),
}

impl<'a> Parsed<'a> {
    pub(in crate::cross_slot) fn of(call: &'a Call) -> Result<Parsed<'a>, Fault> {
        let args = argv::unpack(&mut &call.packed[..]).map_err(|_| Fault::malformed())?;
        let Some(command) = lookup(args[0]) else {
            let query = Query::parse(&args).ok_or_else(Fault::malformed)?;
            return Ok(Parsed { args, target: Target::Query(query) });
        };
        let command = command.resolve(&args)?;
        command.check_arity(&args)?;
        if command.transaction || command.runs_lua(&args) {
            return Err(Fault::malformed());
        }
        Ok(Parsed { args, target: Target::Command(command) })
    }

    pub(in crate::cross_slot) fn for_each_key(&self, f: &mut dyn FnMut(&[u8])) {
        match &self.target {
            Target::Command(command) => command.for_each_key(&self.args, f),
            Target::Query(query) => query.key().into_iter().for_each(f),
        }
    }

    pub(in crate::cross_slot) fn is_write(&self) -> bool {
        matches!(self.target, Target::Command(command) if command.is_write())
    }

    /// Whether a copy of its keys gives the same answer. OBJECT and MEMORY show what only the owner knows, and
    /// patterns and compaction rules lead to keys that the call does not name.
    pub(in crate::cross_slot) fn is_predictable(&self) -> bool {
        match self.target {
            Target::Command(command) => {
                let is_subcommand = command.name.contains('|');
                !is_subcommand
                    && !command.flags.has(Flags::SORTS)
                    && command.group != crate::command::series::MODULE
            }
            Target::Query(ref query) => {
                matches!(query, Query::Probe(_) | Query::Fetch(_) | Query::Copy { .. })
            }
        }
    }

    /// Like [`Command::estimate`].
    pub(super) fn estimate(&self, keyspace: &Keyspace, clock_ms: u64) -> usize {
        match &self.target {
            Target::Command(command) => {
                command.estimate(&self.args, || keyspace.reader(0, clock_ms, clock_ms))
            }
            Target::Query(query) => query.estimate(&self.args, &keyspace.reader(0, clock_ms, clock_ms)),
        }
    }
}

impl Workspace {
    pub(in crate::cross_slot) fn new(keyspace: Keyspace, memory: &Account) -> Workspace {
        Workspace {
            keyspace,
            memory: memory.clone(),
            tombstones: Tombstones::default(),
            is_full: None,
            admitted: None,
            clock_ahead_ms: None,
            may_rewrite: false,
            spare_counters: (Arc::new(ReadCounters::new(1)), Arc::default()),
        }
    }

    /// A workspace without slots. It has the level, the settings, the size and the scripts of `source`, and counts
    /// reads there.
    pub(super) fn beside(source: &Keyspace, memory: &Account) -> Workspace {
        let mut keyspace = source.empty_like();
        keyspace.databases[0].assume_deadlines();
        keyspace.scripts = source.scripts.clone();
        keyspace.budget = source.budget;
        keyspace.sequence = source.sequence;
        let mut workspace = Workspace::new(keyspace, memory);
        workspace.spare_counters = (source.reads.clone(), source.hot_keys.clone());
        workspace.swap_counters();
        workspace.set_used_memory(source.used_memory());
        workspace
    }

    /// Makes the memory limits see this size, whichever slots the keyspace has.
    pub(super) fn set_used_memory(&mut self, bytes: u64) {
        self.keyspace.databases[0].assume_bytes(0);
        let script_bytes = self.keyspace.used_memory();
        self.keyspace.databases[0].assume_bytes(bytes.saturating_sub(script_bytes));
    }

    /// Runs a call at the clock of its slot. `runner` is that of a [`Context`].
    pub(in crate::cross_slot) fn run(
        &mut self,
        call: &Call,
        parsed: &Parsed<'_>,
        clock_ms: u64,
        runner: fn(&mut dyn FnMut()),
    ) -> Answer {
        let options = Options(call.options);
        let mut out = self.recorder(call);
        let wants_misses = options.has(Options::MISSES) && !options.has(Options::UNCOUNTED);
        let misses = KeyMisses::default();
        let context = Context { runner, misses: wants_misses.then_some(&misses), ..Context::default() };
        let before = self.keyspace.sequence;
        let outcome = if options.has(Options::DRY_RUN) {
            self.copy_of(call.slot).dispatch(call, parsed, clock_ms, context, &mut out).map(|_| None)
        } else {
            self.dispatch(call, parsed, clock_ms, context, &mut out)
        };
        scratch::release();
        misses.report(&mut out);
        let rewritten = outcome.clone().unwrap_or_default();
        let result = out.check().and(outcome).map(|_| mem::take(&mut out.bytes));
        let reply = Reply::encode(result, &out.misses);
        Answer { has_changed: self.keyspace.sequence != before, reply, rewritten }
    }

    pub(super) fn recorder(&self, call: &Call) -> Recorder {
        Recorder::for_options(Options(call.options), &self.memory)
    }

    /// Repeats the [records](records) of calls, as `Finish` will.
    pub(super) fn replay(&mut self, effects: &[u8], clock_ms: u64) {
        let budget = mem::replace(&mut self.keyspace.budget, Budget::NONE);
        self.swap_counters();
        for record in records(effects).flatten() {
            let command = lookup(record.argv[0]).and_then(|command| command.resolve(&record.argv).ok());
            let Some((command, Run::Write(run))) = command.map(|command| (command, command.run)) else {
                continue;
            };
            let mut writer = self.keyspace.writer(0, clock_ms, record.seed);
            // The request has seen the error.
            let _ = scratch::with_demand(Demand::Required, || {
                writer.run((command, run), &record.argv, &mut NullSink)
            });
            scratch::release();
        }
        self.swap_counters();
        self.keyspace.budget = budget;
        drop(self.keyspace.take_garbage());
    }

    fn copy_of(&self, slot: Slot) -> Workspace {
        let mut copy = Workspace::beside(&self.keyspace, &self.memory);
        copy.keyspace.databases[0].share_slot(self.keyspace.tables(0), slot);
        copy.set_used_memory(self.keyspace.used_memory());
        copy.is_full.clone_from(&self.is_full);
        copy.admitted = self.admitted;
        copy.may_rewrite = self.may_rewrite;
        copy
    }

    /// Returns the [rewritten](Answer::rewritten) command.
    fn dispatch(
        &mut self,
        call: &Call,
        parsed: &Parsed<'_>,
        clock_ms: u64,
        context: Context<'_>,
        out: &mut Recorder,
    ) -> Result<Option<Bytes>, Fault> {
        let args = &parsed.args[..];
        let is_long = parsed.estimate(&self.keyspace, clock_ms) > work::SHORT;
        let command = match &parsed.target {
            Target::Command(command) => *command,
            Target::Query(query) => {
                let reader = self.reader(call, clock_ms, context);
                return context.run(is_long, || query.answer(args, &reader, self, out)).map(|()| None);
            }
        };
        match command.run {
            Run::Read(run) => {
                let reader = self.reader(call, clock_ms, context);
                context.run(is_long, || run(&reader, args, out))?;
                Ok(None)
            }
            Run::Write(run) => {
                self.admit(command, call)?;
                self.swap_counters();
                let write = || self.write((command, run), args, (clock_ms, call.seed), context, out);
                let outcome = context.run(is_long, write);
                self.swap_counters();
                outcome
            }
            Run::Server(_) | Run::Container => Err(Fault::malformed()),
        }
    }

    pub(super) fn reader<'a>(&'a self, call: &Call, clock_ms: u64, context: Context<'a>) -> Reader<'a> {
        let reader =
            self.keyspace.reader(0, clock_ms, clock_ms).within(context).in_entry(SplitMix64::new(call.seed));
        match Options(call.options) {
            options if options.has(Options::UNCOUNTED) => reader.uncounted(),
            options if options.has(Options::NO_TOUCH) => reader.untouching(),
            _ => reader,
        }
    }

    pub(super) fn admit(&mut self, command: &Command, call: &Call) -> Result<(), Fault> {
        self.keyspace.check_writable().map_err(Fault::fatal)?;
        if !command.flags.has(Flags::DENYOOM) {
            return Ok(());
        }
        let may_grow = Options(call.options).has(Options::MAY_GROW) || self.admitted == Some(call.request);
        match &self.is_full {
            None => self.admitted = Some(call.request),
            Some(error) if may_grow && is_memory_error(error.text()) => {}
            Some(error) => return Err(Fault::fatal(error.clone())),
        }
        Ok(())
    }

    fn write(
        &mut self,
        (command, run): (&Command, WriteFn),
        args: Args<'_>,
        (clock_ms, seed): (u64, u64),
        context: Context<'_>,
        out: &mut Recorder,
    ) -> Result<Option<Bytes>, Fault> {
        let mut writer = self.keyspace.writer(0, clock_ms, seed).within(context);
        if let Some(ahead_ms) = self.clock_ahead_ms {
            writer.admit_expiry_ahead(ahead_ms, command, args)?;
        }
        writer.admit_part(command, args)?;
        let outcome = writer.run((command, run), args, out);
        let rewritten = writer.take_rewritten();
        drop(self.keyspace.take_garbage());
        outcome?;
        // The log has no budget, so with the original arguments it would do more.
        let Some(rewritten) = rewritten else { return Ok(None) };
        if !self.may_rewrite {
            return Err(Error::OVER_SERVER_MEMORY.into());
        }
        let mut packed = Vec::new();
        argv::pack(&mut packed, rewritten.iter().map(Vec::as_slice));
        Ok(Some(packed.into()))
    }

    fn swap_counters(&mut self) {
        mem::swap(&mut self.keyspace.reads, &mut self.spare_counters.0);
        mem::swap(&mut self.keyspace.hot_keys, &mut self.spare_counters.1);
    }
}
