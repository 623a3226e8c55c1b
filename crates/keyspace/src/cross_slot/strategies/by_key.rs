//! Commands that do the same for each of their keys.

use super::run_without_keys;
use crate::command::Merge;
use crate::cross_slot::call::{Fault, Options, Reply, replay};
use crate::cross_slot::caller::Caller;
use crate::cross_slot::key_args::KeyArgs;
use crate::cross_slot::recording::Item;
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
    Ok(keys)
}

/// Turns the replies for single keys into the reply for all, or into the first error.
pub(super) struct Merger {
    merge: Merge,
    sum: i64,
    /// The replies that the merged one repeats.
    kept: Vec<Reply>,
    error: Option<Fault>,
}

impl Merger {
    pub(super) fn new(merge: Merge) -> Merger {
        Merger { merge, sum: 0, kept: Vec::new(), error: None }
    }

    pub(super) fn add(&mut self, reply: Reply) -> Result<(), Fault> {
        let is_kept = match (self.merge, reply.first()) {
            (_, Err(error)) => {
                self.error.get_or_insert(error);
                false
            }
            (Merge::Same, _) => self.kept.is_empty(),
            (Merge::Streams, Ok(Item::NullArray)) => false,
            (Merge::Sum, Ok(Item::Int(count))) => {
                self.sum = self.sum.saturating_add(count);
                false
            }
            (Merge::Array, Ok(Item::Array(1))) | (Merge::Streams, Ok(Item::Entries(1))) => true,
            _ => return Err(Fault::malformed()),
        };
        if is_kept {
            self.kept.push(reply);
        }
        Ok(())
    }

    pub(super) fn reply(self, out: &mut dyn Sink) -> Result<(), Fault> {
        self.error.map_or(Ok(()), Err)?;
        match self.merge {
            Merge::Same => return self.kept[0].replay(out),
            Merge::Sum => out.int(self.sum),
            Merge::Array => out.array(self.kept.len()),
            Merge::Streams if self.kept.is_empty() => out.null_array(),
            Merge::Streams => out.entries(self.kept.len()),
        }
        self.kept.into_iter().try_for_each(|reply| replay(reply.split_first()?.1, out))
    }
}

/// Runs the command once for each key.
pub(super) fn each_key(
    keys: &KeyArgs<'_>,
    caller: &mut Caller<'_>,
    options: Options,
    merge: Merge,
) -> Result<Merger, Fault> {
    let mut merger = Merger::new(merge);
    caller.exchange_each(
        keys.len(),
        |caller, index| keys.call(caller, options, &[keys.position(index)]),
        |reply| merger.add(reply),
    )?;
    Ok(merger)
}

/// Runs the command for each key without any effect. Returns the first error, or the first reply that is 0.
fn try_each_key(
    keys: &KeyArgs<'_>,
    caller: &mut Caller<'_>,
    options: Options,
) -> Result<Option<Reply>, Fault> {
    let mut zero = None;
    let call = |caller: &mut Caller<'_>, index: usize| {
        keys.call(caller, options | Options::DRY_RUN, &[keys.position(index)])
    };
    caller.exchange_each(keys.len(), call, |reply| {
        if zero.is_none() && reply.first()? == Item::Int(0) {
            zero = Some(reply);
        }
        Ok(())
    })?;
    Ok(zero)
}

/// MSETNX, MSETEX and JSON.MSET. Their conditions concern the keys as they were before the command.
pub(super) fn all_or_none(
    keys: &KeyArgs<'_>,
    caller: &mut Caller<'_>,
    options: Options,
    out: &mut dyn Sink,
) -> Result<(), Fault> {
    /// The size of a `KeyPosition`.
    const INDEX_BYTES: usize = 16;
    if let Some(zero) = try_each_key(keys, caller, options)? {
        return zero.replay(out);
    }
    // A key that is named twice must be in one call.
    let _held = caller.terms.memory.hold(keys.len() * INDEX_BYTES)?;
    let positions = keys.by_slot();
    let slots: Vec<_> = positions.chunk_by(|a, b| a.slot == b.slot).collect();
    let mut result = None;
    let call = |caller: &mut Caller<'_>, index: usize| keys.call(caller, options, slots[index]);
    caller.exchange_each(slots.len(), call, |reply| {
        match reply.first().map_err(Fault::escalate)? {
            Item::Int(0) => return Err(Fault::malformed()),
            // JSON.MSET has skipped a path.
            Item::Null => result = Some(reply),
            _ => _ = result.get_or_insert(reply),
        }
        Ok(())
    })?;
    result.ok_or_else(Fault::malformed)?.replay(out)
}

/// XREADGROUP, which delivers nothing if one of its streams lacks the group.
pub(super) fn all_streams(
    keys: &KeyArgs<'_>,
    caller: &mut Caller<'_>,
    options: Options,
    out: &mut dyn Sink,
) -> Result<(), Fault> {
    try_each_key(keys, caller, options)?;
    each_key(keys, caller, options, Merge::Streams)?.reply(out).map_err(Fault::escalate)
}
