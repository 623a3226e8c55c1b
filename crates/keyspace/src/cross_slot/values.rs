//! Runs a command on copies of its values, in a keyspace of its own, and stores the keys that it has changed.

use super::UNSUPPORTED;
use super::call::{DATA_TOO_LARGE, Fault, MALFORMED, MAX_DATA_BYTES, Options};
use super::caller::Caller;
use super::queries::{FETCH, PROBE};
use super::recording::Item;
use crate::command::value_transfer::{self, REMOVE, STORE};
use crate::value::{ValueRef, portable};
use crate::{Args, Budget, ClockOffset, Command, Context, Keyspace, Run, Sink};
use std::collections::{BTreeMap, BTreeSet};

/// Bounds the memory of a command whose result is much larger than its values.
const BUDGET: Budget = Budget { max_memory: u64::MAX, ceiling: 256 << 20, room: 256 << 20 };

/// The shards have decided which keys have expired, so the copies see a clock before all TTLs.
const CLOCK_MS: u64 = 0;

pub(super) fn run(
    caller: &mut Caller<'_>,
    command: &Command,
    args: Args<'_>,
    options: Options,
    out: &mut dyn Sink,
) -> Result<(), Fault> {
    let mut copies = fetch(caller, command, args)?;
    copies.keep_effects(true);
    let misses = caller.wants_misses().then_some(&caller.misses);
    run_on(&mut copies, CLOCK_MS, Context { misses, ..Context::default() }, (command, args), out)?;
    let effects = copies.take_effects();
    // The order is that of the keys' last events: `rename_from` comes before `rename_to`.
    let mut seen = BTreeSet::new();
    let last_first = effects.iter().rev().map(|effect| effect.key.as_slice());
    let changed: Vec<&[u8]> = last_first.filter(|key| seen.insert(*key)).collect();
    let mut calls = Vec::new();
    for key in changed.into_iter().rev() {
        let events = effects.iter().filter(|effect| effect.key == key).map(|effect| effect.event);
        let events = value_transfer::join_events(events);
        calls.push(match copies.tables(0).get(key, copies.locate(key)) {
            Some(record) => {
                let value = portable::export(&record, &copies.rules, CLOCK_MS);
                caller.call_on_key(options, &[STORE, key, &events, &value.ok_or(Fault::Request(MALFORMED))?])
            }
            None => caller.call_on_key(options, &[REMOVE, key, &events]),
        });
    }
    for reply in caller.exchange(calls)? {
        reply.recording().map_err(Fault::escalate)?;
    }
    Ok(())
}

/// A keyspace with the command's keys. One that is only overwritten holds an empty string in place of its value.
fn fetch(caller: &mut Caller<'_>, command: &Command, args: Args<'_>) -> Result<Keyspace, Fault> {
    let mut is_read = BTreeMap::new();
    for (index, access) in command.accesses(args) {
        *is_read.entry(args[index]).or_insert(false) |= !access.starts_with("OW");
    }
    let calls = is_read.iter().map(|(key, is_read)| match is_read {
        true => caller.call_on_key(Options::NONE, &[FETCH, key]),
        false => caller.call_on_key(Options::UNCOUNTED, &[PROBE, key]),
    });
    let calls = calls.collect();
    // The command reports its own misses.
    let misses = std::mem::take(&mut caller.misses);
    let replies = caller.exchange(calls);
    caller.misses = misses;
    // Only LATEST makes a read follow a compaction rule to another key.
    let follows_rules = command.is_write() || args.iter().any(|arg| arg.eq_ignore_ascii_case(b"latest"));
    let mut copies = empty(caller);
    let mut bytes = 0;
    for (key, reply) in is_read.into_keys().zip(replies?) {
        let mut writer = copies.writer(0, CLOCK_MS, 0);
        let key = writer.key(key);
        match reply.first()? {
            Item::Null | Item::Int(0) => {}
            Item::Int(_) => writer.put(key, b"", None),
            Item::Bulk(value) => {
                bytes += value.len();
                if bytes > MAX_DATA_BYTES {
                    return Err(Fault::Request(DATA_TOO_LARGE));
                }
                let value = portable::import(value, writer.rules()).ok_or(Fault::Request(MALFORMED))?;
                if let ValueRef::Series(series) = ValueRef::of(value.form, value.data.content())
                    && follows_rules
                    && (series.source.is_some() || !series.rules.is_empty())
                {
                    return Err(Fault::Command(UNSUPPORTED));
                }
                writer.put_as(key, value.form, value.data, value.deadline_ms);
            }
            _ => return Err(Fault::Request(MALFORMED)),
        }
    }
    Ok(copies)
}

/// Runs a command as if none of its keys existed. That checks its arguments.
pub(super) fn run_without_keys(
    caller: &Caller<'_>,
    command: &Command,
    args: Args<'_>,
    out: &mut dyn Sink,
) -> Result<(), Fault> {
    run_on(&mut empty(caller), caller.now_ms, Context::default(), (command, args), out)
}

fn empty(caller: &Caller<'_>) -> Keyspace {
    let mut keyspace = caller.home.empty_like();
    keyspace.rules.limits.clock_offset = ClockOffset(0);
    keyspace.budget = BUDGET;
    keyspace
}

fn run_on(
    keyspace: &mut Keyspace,
    now_ms: u64,
    context: Context<'_>,
    (command, args): (&Command, Args<'_>),
    out: &mut dyn Sink,
) -> Result<(), Fault> {
    let outcome = match command.run {
        Run::Read(run) => run(&keyspace.reader(0, now_ms, now_ms).within(context), args, out),
        Run::Write(run) => run(&mut keyspace.writer(0, now_ms, 0).within(context), args, out),
        Run::Server(_) | Run::Container => Err(UNSUPPORTED),
    };
    crate::scratch::release();
    Ok(outcome?)
}
