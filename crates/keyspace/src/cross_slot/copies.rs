//! Runs a command on copies of its values, in a keyspace of its own. The coordinator does this for small values, and
//! the owner of the largest value otherwise.

use super::call::{Fault, Options};
use super::memory::{Account, Held};
use super::recording::{Items, Recorder};
use super::refusals::unsupported;
use crate::command::value_transfer;
use crate::value::wall_time::has_times;
use crate::value::{NewValue, ValueRef, portable};
use crate::{
    Args, Budget, ClockOffset, Command, Context, Encoding, Flags, KeyMisses, Keyspace, Reader, Record, Run,
    Sink, scratch,
};
use std::collections::BTreeSet;

/// A value up to this size is copied, instead of sending a command to it.
pub(super) const SMALL_VALUE_BYTES: usize = 16 << 10;

/// The shards have decided which keys have expired, so the copies see a clock before all TTLs.
const CLOCK_MS: u64 = 0;

/// In place of the [portable] value of a key that exists, but whose content the command does not read.
pub(super) const PLACEHOLDER: &[u8] = b"";

/// The values of one command.
pub(super) struct Copies<'a> {
    command: &'a Command,
    args: Args<'a>,
    keyspace: Keyspace,
    memory: &'a Account,
    held: Held,
    /// The accounted size of the value that is shared with its shard, and so needs no memory.
    shared_bytes: u64,
}

/// What [`Copies::evaluate`] has recorded.
pub(super) struct Evaluation<'a> {
    /// The recording of the command's reply.
    pub(super) reply: &'a [u8],
    /// The keys that the command has not found.
    pub(super) missed: Vec<&'a [u8]>,
    pub(super) changes: Vec<Change<'a>>,
}

/// A key that the command has changed.
pub(super) struct Change<'a> {
    pub(super) key: &'a [u8],
    pub(super) events: &'a [u8],
    /// `None` if the key was removed.
    pub(super) value: Option<&'a [u8]>,
}

impl<'a> Evaluation<'a> {
    pub(super) fn parse(recording: &'a [u8]) -> Result<Evaluation<'a>, Fault> {
        let mut items = Items(recording);
        let reply = items.text()?;
        let missed = (0..items.count()?).map(|_| items.text()).collect::<Result<_, _>>()?;
        let mut changes = Vec::new();
        while !items.0.is_empty() {
            changes.push(Change { key: items.text()?, events: items.text()?, value: items.text_or_null()? });
        }
        Ok(Evaluation { reply, missed, changes })
    }
}

impl<'a> Copies<'a> {
    /// No keys yet, with the settings of `like`.
    pub(super) fn new(
        like: &Keyspace,
        command: &'a Command,
        args: Args<'a>,
        memory: &'a Account,
    ) -> Copies<'a> {
        let mut keyspace = like.empty_like();
        keyspace.rules.limits.clock_offset = ClockOffset(0);
        keyspace.budget = Budget::NONE;
        Copies { command, args, keyspace, memory, held: memory.empty(), shared_bytes: 0 }
    }

    /// Adds a key with a [portable] value, or with the [`PLACEHOLDER`].
    pub(super) fn import(&mut self, key: &[u8], value: &[u8]) -> Result<(), Fault> {
        self.reserve(key.len() + import_bytes(value))?;
        let mut writer = self.keyspace.writer(0, CLOCK_MS, 0);
        let key = writer.key(key);
        if value == PLACEHOLDER {
            writer.put(key, b"", None);
            return Ok(());
        }
        let value = portable::import(value, writer.rules()).ok_or_else(Fault::malformed)?;
        check_rules(self.command, self.args, ValueRef::of(value.form, value.data.content()))?;
        writer.put_as(key, value.form, value.data, value.deadline_ms);
        Ok(())
    }

    /// Adds a key of this server without copying its value, unless that has times of its shard's clock.
    pub(super) fn share(&mut self, reader: &Reader<'_>, key: &[u8]) -> Result<(), Fault> {
        let Some(record) = stored(reader, key) else { return Ok(()) };
        let offset = reader.keyspace().clock_offset();
        let needs_conversion =
            has_times(record.value) && (offset.0 > 0 || matches!(record.value, ValueRef::Hash(_)));
        let Some(big) = record.big.filter(|_| !needs_conversion) else {
            let (value, _held) = export(reader, key, &record, self.memory)?;
            return self.import(key, &value);
        };
        check_rules(self.command, self.args, record.value)?;
        let before = self.keyspace.used_memory();
        let deadline_ms = record.deadline_ms.map(|deadline| offset.to_wall(deadline));
        let mut writer = self.keyspace.writer(0, CLOCK_MS, 0);
        writer.store_noted(writer.key(key), NewValue::Big(big.clone()), record.form, deadline_ms);
        let is_edited = |(index, access): (usize, &str)| self.args[index] == key && access.contains("insert");
        if !self.command.accesses(self.args).any(is_edited) {
            self.shared_bytes = self.keyspace.used_memory() - before;
        }
        self.reserve(0)
    }

    fn reserve(&mut self, more_bytes: usize) -> Result<(), Fault> {
        let own_bytes = self.keyspace.used_memory().saturating_sub(self.shared_bytes) as usize;
        Ok(self.held.resize(own_bytes.saturating_add(more_bytes))?)
    }

    /// Runs the command, and passes its reply to `out`.
    pub(super) fn run(&mut self, now_ms: u64, context: Context<'_>, out: &mut dyn Sink) -> Result<(), Fault> {
        let outcome = match self.command.run {
            Run::Read(run) => run(&self.keyspace.reader(0, now_ms, now_ms).within(context), self.args, out),
            Run::Write(run) => run(&mut self.keyspace.writer(0, now_ms, 0).within(context), self.args, out),
            Run::Server(_) | Run::Container => Err(unsupported(self.command)),
        };
        // The command's own reservation has covered its result so far.
        scratch::release();
        self.reserve(0)?;
        Ok(outcome?)
    }

    /// Runs the command, and records an [`Evaluation`].
    pub(super) fn evaluate(mut self, out: &mut Recorder) -> Result<(), Fault> {
        /// The most memory of the missed keys for each byte of the list whose elements name them.
        const MISS_EXPANSION: usize = 16;
        let list_bytes =
            if self.command.flags.has(Flags::SORTS) { self.keyspace.used_memory() as usize } else { 0 };
        let _misses = self.memory.hold(KeyMisses::MAX_BYTES.min(MISS_EXPANSION * list_bytes))?;
        let misses = KeyMisses::default();
        let mut reply = Recorder::for_options(Options::of_sink(out), self.memory);
        self.keyspace.keep_effects(true);
        let outcome = self.run(CLOCK_MS, Context { misses: Some(&misses), ..Context::default() }, &mut reply);
        reply.check()?;
        outcome?;
        out.bulk(&reply.bytes);
        misses.report(&mut reply);
        out.count(reply.misses.len());
        reply.misses.iter().for_each(|miss| out.bulk(&miss.key));
        drop(reply);
        self.record_changes(out)?;
        out.check()
    }

    fn record_changes(&mut self, out: &mut Recorder) -> Result<(), Fault> {
        let effects = self.keyspace.take_effects();
        // The order is that of the keys' last events: `rename_from` comes before `rename_to`.
        let mut seen = BTreeSet::new();
        let last_first = effects.iter().rev().map(|effect| effect.key.as_slice());
        let changed: Vec<&[u8]> = last_first.filter(|key| seen.insert(*key)).collect();
        let reader = self.keyspace.reader(0, CLOCK_MS, CLOCK_MS);
        for key in changed.into_iter().rev() {
            let events = effects.iter().filter(|effect| effect.key == key).map(|effect| effect.event);
            out.bulk(key);
            out.bulk(&value_transfer::join_events(events));
            match self.keyspace.tables(0).get(key, self.keyspace.locate(key)) {
                Some(record) => out.bulk(&export(&reader, key, &record, self.memory)?.0),
                None => out.null(),
            }
        }
        Ok(())
    }
}

/// A compaction rule names a key that the copies lack.
fn check_rules(command: &Command, args: Args<'_>, value: ValueRef<'_>) -> Result<(), Fault> {
    let ValueRef::Series(series) = value else { return Ok(()) };
    // Only LATEST makes a read follow a rule.
    let follows_rules = command.is_write() || args.iter().any(|arg| arg.eq_ignore_ascii_case(b"latest"));
    if follows_rules && (series.source.is_some() || !series.rules.is_empty()) {
        return Err(Fault::Command(unsupported(command)));
    }
    Ok(())
}

/// The record of a key that has not expired, with all its hash fields.
pub(super) fn stored<'r>(reader: &'r Reader<'_>, key: &[u8]) -> Option<Record<'r>> {
    let keyspace = reader.keyspace();
    reader.get(key).and_then(|_| keyspace.tables(0).get(key, keyspace.locate(key)))
}

/// The [portable] form of a [stored] record, and its memory.
pub(super) fn export(
    reader: &Reader<'_>,
    key: &[u8],
    record: &Record<'_>,
    memory: &Account,
) -> Result<(Vec<u8>, Held), Fault> {
    // The buffer of a collection doubles as it grows. A value with times may also be rebuilt and encoded again.
    let copies = if has_times(record.value) { 5 } else { 1 + usize::from(record.form.is_collection()) };
    let mut held = memory.hold(copies * record.content.size())?;
    let rules = &reader.keyspace().rules;
    let value = portable::export(record, rules, rules.expiry_ms(0, key, reader.now_ms()));
    let value = value.ok_or_else(Fault::malformed)?;
    held.shrink_to(value.capacity());
    Ok((value, held))
}

/// The most memory of the value that has this [portable] form.
pub(super) fn import_bytes(value: &[u8]) -> usize {
    let is_string = value.first().and_then(|form| Encoding::at_level(*form, crate::FEATURE_LEVEL));
    let is_string = is_string.is_some_and(|form| !form.is_collection());
    if is_string { value.len() } else { value_transfer::EXPANSION * value.len() }
}
