//! Pops from one of several keys, and moves between two. They take one round if they find nothing, and otherwise two.

use super::by_key::split;
use super::run_without_keys;
use crate::cross_slot::call::{Fault, Options};
use crate::cross_slot::caller::Caller;
use crate::cross_slot::overlay::queries::PROBE;
use crate::cross_slot::recording::Item;
use crate::{Args, Command, NullSink, Sink};

/// Runs the command for the first key that exists.
pub(super) fn pop(
    caller: &mut Caller<'_>,
    command: &Command,
    args: Args<'_>,
    options: Options,
    out: &mut dyn Sink,
) -> Result<(), Fault> {
    let keys = split(caller, command, args)?;
    let probe = |caller: &mut Caller<'_>, index: usize| {
        caller.call_on_key(Options::UNCOUNTED, &[PROBE, keys.key(index)])
    };
    for (index, found) in caller.exchange(keys.len(), probe)?.iter().enumerate() {
        if found.first()? != Item::Int(0) {
            let call = keys.call(caller, options, &[keys.position(index)]);
            let [reply] = caller.exchange_all([call])?;
            return reply.replay(out);
        }
    }
    run_without_keys(caller, command, args, out)
}

/// LMOVE, RPOPLPUSH and their blocking forms.
pub(super) fn move_element(
    caller: &mut Caller<'_>,
    command: &Command,
    args: Args<'_>,
    options: Options,
    out: &mut dyn Sink,
) -> Result<(), Fault> {
    run_without_keys(caller, command, args, &mut NullSink)?;
    let is_left = |end: &[u8]| end.eq_ignore_ascii_case(b"left");
    let (from_left, to_left) = match args {
        [_, _, _, from, to, ..] => (is_left(from), is_left(to)),
        _ => (false, true),
    };
    let index: &[u8] = if from_left { b"0" } else { b"-1" };
    let reads = [
        caller.call_on_key(Options::UNCOUNTED, &[b"lindex", args[1], index]),
        caller.call_on_key(Options::UNCOUNTED, &[b"llen", args[2]]),
    ];
    let [source, destination] = caller.exchange_all(reads)?;
    let Item::Bulk(element) = source.first()? else { return source.replay(out) };
    destination.recording()?;
    let writes = [
        caller.call_on_key(options, &[if to_left { b"lpush" } else { b"rpush" }, args[2], element]),
        caller.call_on_key(options, &[if from_left { b"lpop" } else { b"rpop" }, args[1]]),
    ];
    drop(source);
    let [pushed, popped] = caller.exchange_all(writes)?;
    pushed.recording().and_then(|_| popped.replay(out)).map_err(Fault::escalate)
}

/// SMOVE.
pub(super) fn move_member(
    caller: &mut Caller<'_>,
    args: Args<'_>,
    options: Options,
    out: &mut dyn Sink,
) -> Result<(), Fault> {
    let reads = [
        caller.call_on_key(Options::UNCOUNTED, &[b"scard", args[1]]),
        caller.call_on_key(Options::UNCOUNTED, &[b"sismember", args[1], args[3]]),
        caller.call_on_key(Options::UNCOUNTED, &[b"scard", args[2]]),
    ];
    let [source, is_member, destination] = caller.exchange_all(reads)?;
    if source.first()? != Item::Int(0) {
        destination.recording()?;
    }
    if is_member.first()? == Item::Int(1) {
        let writes = [
            caller.call_on_key(options, &[b"srem", args[1], args[3]]),
            caller.call_on_key(options, &[b"sadd", args[2], args[3]]),
        ];
        for reply in caller.exchange_all(writes)? {
            reply.recording().map_err(Fault::escalate)?;
        }
    }
    is_member.replay(out)
}
