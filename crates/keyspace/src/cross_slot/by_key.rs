//! Commands that do the same for each of their keys.

use super::call::{DATA_TOO_LARGE, Fault, MALFORMED, MAX_DATA_BYTES, Options, Reply, replay};
use super::caller::Caller;
use super::key_args::KeyArgs;
use super::recording::Item;
use super::values::run_without_keys;
use crate::command::Merge;
use crate::{Args, Command, Error, NullSink, Sink};

/// The keys of a command, or its error if they are malformed.
pub(super) fn split<'a>(
    caller: &Caller<'_>,
    command: &Command,
    args: Args<'a>,
) -> Result<KeyArgs<'a>, Fault> {
    let Some(keys) = KeyArgs::of(command, args) else {
        run_without_keys(caller, command, args, &mut NullSink)?;
        return Err(Fault::Command(Error::SYNTAX));
    };
    if keys.call_bytes() > MAX_DATA_BYTES { Err(Fault::Request(DATA_TOO_LARGE)) } else { Ok(keys) }
}

/// Writes the reply for all keys, or returns the first error.
pub(super) fn merge(merge: Merge, replies: &[Reply], out: &mut dyn Sink) -> Result<(), Fault> {
    let mut sum = 0i64;
    let mut elements = Vec::new();
    for reply in replies {
        match (merge, reply.split_first()?) {
            (Merge::Same, _) | (Merge::Streams, (Item::NullArray, _)) => {}
            (Merge::Sum, (Item::Int(count), _)) => sum = sum.saturating_add(count),
            (Merge::Array, (Item::Array(1), element)) | (Merge::Streams, (Item::Entries(1), element)) => {
                elements.push(element);
            }
            _ => return Err(Fault::Request(MALFORMED)),
        }
    }
    match merge {
        Merge::Same => replies[0].replay(out)?,
        Merge::Sum => out.int(sum),
        Merge::Array => out.array(elements.len()),
        Merge::Streams if elements.is_empty() => out.null_array(),
        Merge::Streams => out.entries(elements.len()),
    }
    elements.into_iter().try_for_each(|element| replay(element, out))
}

/// MSETNX, MSETEX and JSON.MSET. Their conditions concern the keys as they were before the command.
pub(super) fn all_or_none(
    keys: &KeyArgs<'_>,
    caller: &mut Caller<'_>,
    options: Options,
    out: &mut dyn Sink,
) -> Result<(), Fault> {
    let calls = keys.each(caller, options | Options::DRY_RUN).collect();
    for reply in caller.exchange(calls)? {
        if reply.first()? == Item::Int(0) {
            return reply.replay(out);
        }
    }
    // A key that is named twice must be in one call.
    let mut indexes: Vec<usize> = (0..keys.len()).collect();
    indexes.sort_by_cached_key(|index| keys.slot(*index));
    let slots = indexes.chunk_by(|a, b| keys.slot(*a) == keys.slot(*b));
    let calls = slots.map(|indexes| keys.call(caller, options, indexes)).collect();
    let replies = caller.exchange(calls)?;
    let mut result = &replies[0];
    for reply in &replies {
        match reply.first().map_err(Fault::escalate)? {
            // JSON.MSET has skipped a path.
            Item::Null => result = reply,
            Item::Int(0) => return Err(Fault::Request(MALFORMED)),
            _ => {}
        }
    }
    result.replay(out)
}

/// XREADGROUP, which delivers nothing if one of its streams lacks the group.
pub(super) fn all_streams(
    keys: &KeyArgs<'_>,
    caller: &mut Caller<'_>,
    options: Options,
    out: &mut dyn Sink,
) -> Result<(), Fault> {
    let calls = keys.each(caller, options | Options::DRY_RUN).collect();
    for reply in caller.exchange(calls)? {
        reply.recording()?;
    }
    let calls = keys.each(caller, options).collect();
    merge(Merge::Streams, &caller.exchange(calls)?, out).map_err(Fault::escalate)
}
