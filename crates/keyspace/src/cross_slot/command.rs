//! Chooses how one command on data becomes calls, by its [row](Across).

use super::call::{Call, Fault, Options, Reply};
use super::caller::{Caller, ROUND_BYTES};
use super::key_args::KeyArgs;
use super::{UNSUPPORTED, by_key, elements, values};
use crate::command::across::Spread;
use crate::command::{Across, Merge};
use crate::{Args, Command, Flags, Sink, Slot};

/// How the replies of a command's calls become its own.
#[derive(Clone, Copy, Debug)]
pub(super) enum Plan {
    OneCall,
    Merged(Merge, usize),
}

impl Plan {
    pub(super) fn calls(self) -> usize {
        match self {
            Plan::OneCall => 1,
            Plan::Merged(_, calls) => calls,
        }
    }

    pub(super) fn reply(self, replies: &[Reply], out: &mut dyn Sink) -> Result<(), Fault> {
        match self {
            Plan::OneCall => replies[0].replay(out),
            Plan::Merged(merge, _) => by_key::merge(merge, replies, out),
        }
    }
}

/// Adds the calls of a command that can share a round with others. `None` if it has to [run] alone.
pub(super) fn plan(
    caller: &mut Caller<'_>,
    command: &Command,
    args: Args<'_>,
    options: Options,
    calls: &mut Vec<Call>,
) -> Option<Plan> {
    if command.flags.has(Flags::RUNS_SCRIPT) {
        return None;
    }
    let slot = match (Spread::of(command, args), command.across) {
        (Spread::NoKeys, _) => Slot::FIRST,
        (Spread::One(slot), _) => slot,
        (Spread::Several, Across::EachKey(merge)) => {
            let keys = KeyArgs::of(command, args).filter(|keys| keys.call_bytes() < ROUND_BYTES)?;
            calls.extend(keys.each(caller, options));
            return Some(Plan::Merged(merge, keys.len()));
        }
        (Spread::Several, _) => return None,
    };
    calls.push(caller.call(slot, options, args));
    Some(Plan::OneCall)
}

/// Runs a [checked](super::check) command that is no script.
pub(super) fn run(
    caller: &mut Caller<'_>,
    command: &Command,
    args: Args<'_>,
    options: Options,
    out: &mut dyn Sink,
) -> Result<(), Fault> {
    let options = options | Options::of_sink(out);
    let mut calls = Vec::new();
    if let Some(plan) = plan(caller, command, args, options, &mut calls) {
        return plan.reply(&caller.exchange(calls)?, out);
    }
    let keys = |caller: &Caller<'_>| by_key::split(caller, command, args);
    match command.across {
        Across::EachKey(merge) => {
            let calls = keys(caller)?.each(caller, options).collect();
            by_key::merge(merge, &caller.exchange(calls)?, out)
        }
        Across::AllOrNone => by_key::all_or_none(&keys(caller)?, caller, options, out),
        Across::AllStreams => by_key::all_streams(&keys(caller)?, caller, options, out),
        Across::FirstKey => elements::pop(caller, command, args, options, out),
        Across::ListMove => elements::move_element(caller, command, args, options, out),
        Across::SetMove => elements::move_member(caller, args, options, out),
        Across::Values => values::run(caller, command, args, options, out),
        Across::OneKey | Across::Never => Err(Fault::Command(UNSUPPORTED)),
    }
}
