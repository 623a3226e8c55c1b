//! The copy of a shard's locked slots, on which a participant runs calls.

use super::call::{
    Answer, Call, DATA_TOO_LARGE, Fault, MALFORMED, MAX_DATA_BYTES, MAX_EPOCH_REPLY_BYTES, Options, Reply,
};
use super::queries::Query;
use super::recording::{Recorder, is_memory_error};
use crate::command::{WriteFn, work};
use crate::keyspace::{ReadCounters, hot_keys::HotKeys, tombstones::Tombstones};
use crate::value::Content;
use crate::{
    Args, Budget, Command, Context, Error, Flags, KeyMisses, Keyspace, Outcome, Reader, Run, Slot,
    SplitMix64, argv, lookup, scratch,
};
use std::mem;
use triomphe::Arc;

/// A copy of a shard's locked slots, with the changes of one epoch.
///
/// Drop it before the shard repeats the changes. Otherwise the shard copies what both still share.
#[derive(Debug)]
pub struct Overlay {
    pub(super) keyspace: Keyspace,
    /// The shard's tombstones. If they were shared, its next deletion in any slot would copy them.
    tombstones: Tombstones,
    /// The accounted memory of what was shared, and of the rest of the shard.
    shared_bytes: u64,
    other_bytes: u64,
    is_full: Option<Error>,
    /// The last request that has found room here. It may go on when it has filled the shard.
    admitted: Option<u32>,
    /// By how much the shard's clock is ahead of the servers' clocks, if it is.
    pub clock_ahead_ms: Option<u64>,
    reply_bytes: usize,
    /// These replace the shard's counters during a write, which is counted when the shard repeats it.
    spare_counters: (Arc<ReadCounters>, Arc<HotKeys>),
}

impl Overlay {
    /// An overlay without slots. It has the level, the settings and the scripts of `source`.
    pub fn new(source: &Keyspace) -> Overlay {
        let mut keyspace = source.empty_like();
        keyspace.databases[0].assume_deadlines();
        keyspace.scripts = source.scripts.clone();
        keyspace.budget = source.budget;
        let reads = mem::replace(&mut keyspace.reads, source.reads.clone());
        let hot_keys = mem::replace(&mut keyspace.hot_keys, source.hot_keys.clone());
        let mut overlay = Overlay {
            shared_bytes: keyspace.used_memory(),
            keyspace,
            tombstones: Tombstones::default(),
            other_bytes: 0,
            is_full: None,
            admitted: None,
            clock_ahead_ms: None,
            reply_bytes: 0,
            spare_counters: (reads, hot_keys),
        };
        overlay.charge_rest_of(source);
        overlay
    }

    /// Shares these slots of `source`, which it does not have yet.
    pub fn add_slots(&mut self, source: &Keyspace, slots: impl Iterator<Item = Slot>) {
        let tables = source.tables(0);
        let before = self.keyspace.used_memory();
        let mut has_deletions = false;
        for slot in slots {
            self.keyspace.databases[0].share_slot(tables, slot);
            has_deletions |= tables.slot_deleted(slot) > 0;
        }
        if let Some(tombstones) = tables.tombstones().filter(|_| has_deletions) {
            self.tombstones = tombstones.clone();
        }
        // A change here must be newer than every WATCH of these slots.
        self.keyspace.sequence = self.keyspace.sequence.max(source.sequence);
        self.shared_bytes += self.keyspace.used_memory() - before;
        self.charge_rest_of(source);
    }

    /// Sets the memory limits. `budget` is that of the whole shard `source`. With `is_full`, nothing may grow.
    pub fn limit(&mut self, source: &Keyspace, budget: Budget, is_full: Option<Error>) {
        self.charge_rest_of(source);
        self.keyspace.budget = budget;
        self.is_full = is_full.or_else(|| self.keyspace.out_of_memory());
    }

    /// Makes the used memory that of the shard, plus the growth here.
    fn charge_rest_of(&mut self, source: &Keyspace) {
        let other_bytes = source.used_memory().saturating_sub(self.shared_bytes);
        self.keyspace.databases[0].recharge(self.other_bytes, other_bytes);
        self.other_bytes = other_bytes;
    }

    /// Runs a call at the clock of its slot. `runner` is that of a [`Context`].
    pub fn run(&mut self, call: &Call, clock_ms: u64, runner: fn(&mut dyn FnMut())) -> Answer {
        if self.reply_bytes > MAX_EPOCH_REPLY_BYTES {
            return Answer { has_changed: false, reply: Reply::encode(Err(Fault::EpochFull), &[]) };
        }
        let options = Options(call.options);
        let mut out = Recorder {
            max_bytes: MAX_DATA_BYTES,
            is_resp3: options.has(Options::RESP3),
            is_script: options.has(Options::SCRIPT),
            ..Recorder::default()
        };
        let wants_misses = options.has(Options::MISSES) && !options.has(Options::UNCOUNTED);
        let misses = KeyMisses::default();
        let context = Context { runner, misses: wants_misses.then_some(&misses), ..Context::default() };
        let before = self.keyspace.sequence;
        let outcome = if options.has(Options::DRY_RUN) {
            self.copy_of(call.slot).dispatch(call, clock_ms, context, &mut out)
        } else {
            self.dispatch(call, clock_ms, context, &mut out)
        };
        scratch::release();
        misses.report(&mut out);
        let result = match out.memory_error {
            Some(error) => Err(Fault::Request(error)),
            None if out.is_cut => Err(Fault::Request(DATA_TOO_LARGE)),
            None => outcome.map(|()| out.bytes),
        };
        let reply = Reply::encode(result, &out.misses);
        self.reply_bytes += reply.len();
        Answer { has_changed: self.keyspace.sequence != before, reply }
    }

    fn copy_of(&self, slot: Slot) -> Overlay {
        let mut copy = Overlay::new(&self.keyspace);
        copy.add_slots(&self.keyspace, std::iter::once(slot));
        copy.is_full.clone_from(&self.is_full);
        copy.admitted = self.admitted;
        copy
    }

    fn dispatch(
        &mut self,
        call: &Call,
        clock_ms: u64,
        context: Context<'_>,
        out: &mut Recorder,
    ) -> Result<(), Fault> {
        let args = argv::unpack(&mut call.packed.as_slice()).map_err(|_| Fault::Request(MALFORMED))?;
        let Some(command) = lookup(args[0]) else {
            let query = Query::parse(&args).ok_or(Fault::Request(MALFORMED))?;
            return query.answer(&self.reader(call, clock_ms, context), &self.tombstones, out);
        };
        let command = command.resolve(&args)?;
        command.check_arity(&args)?;
        if command.transaction || command.runs_lua(&args) {
            return Err(Fault::Request(MALFORMED));
        }
        let is_long = command.estimate(&args, || self.keyspace.reader(0, clock_ms, clock_ms)) > work::SHORT;
        match command.run {
            Run::Read(run) => {
                let reader = self.reader(call, clock_ms, context);
                Ok(context.run(is_long, || run(&reader, &args, out))?)
            }
            Run::Write(run) => {
                self.keyspace.check_writable().map_err(Fault::Request)?;
                self.admit(command, &args, call)?;
                self.swap_counters();
                let write = || self.write((command, run), &args, (clock_ms, call.seed), context, out);
                let outcome = context.run(is_long, write);
                self.swap_counters();
                Ok(outcome?)
            }
            Run::Server(_) | Run::Container => Err(Fault::Request(MALFORMED)),
        }
    }

    fn reader<'a>(&'a self, call: &Call, clock_ms: u64, context: Context<'a>) -> Reader<'a> {
        let reader =
            self.keyspace.reader(0, clock_ms, clock_ms).within(context).in_entry(SplitMix64::new(call.seed));
        match Options(call.options) {
            options if options.has(Options::UNCOUNTED) => reader.uncounted(),
            options if options.has(Options::NO_TOUCH) => reader.untouching(),
            _ => reader,
        }
    }

    fn admit(&mut self, command: &Command, args: Args<'_>, call: &Call) -> Result<(), Fault> {
        if !command.flags.has(Flags::DENYOOM) {
            return Ok(());
        }
        let may_grow = Options(call.options).has(Options::MAY_GROW) || self.admitted == Some(call.request);
        match &self.is_full {
            None => self.admitted = Some(call.request),
            Some(error) if may_grow && is_memory_error(error.text()) => {}
            Some(error) => return Err(Fault::Request(error.clone())),
        }
        // The first change of a long string copies all of it.
        let edited = command.accesses(args).find(|(_, access)| access.starts_with("RW"));
        let key = edited.map(|(index, _)| args[index]);
        let record = key.and_then(|key| self.keyspace.tables(0).get(key, self.keyspace.locate(key)));
        if let Some(Content::Flat(bytes)) = record.map(|record| record.content) {
            self.keyspace.hold(bytes.len())?;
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
    ) -> Outcome {
        let mut writer = self.keyspace.writer(0, clock_ms, seed).within(context);
        if let Some(ahead_ms) = self.clock_ahead_ms {
            writer.admit_expiry_ahead(ahead_ms, command, args)?;
        }
        writer.admit_part(command, args)?;
        let outcome = writer.run((command, run), args, out);
        // The log has no budget, so it would do more.
        let outcome = if writer.has_done_less() { Err(Error::OVER_SERVER_MEMORY) } else { outcome };
        drop(self.keyspace.take_garbage());
        outcome
    }

    fn swap_counters(&mut self) {
        mem::swap(&mut self.keyspace.reads, &mut self.spare_counters.0);
        mem::swap(&mut self.keyspace.hot_keys, &mut self.spare_counters.1);
    }
}
