//! Chooses how one command on data becomes calls, by its [row](Across).

mod all_keys;
mod by_key;
mod elements;
mod values;

use super::call::{Call, Fault, Options, Reply};
use super::caller::{Caller, ROUND_BYTES, Unread};
use super::copies::Copies;
use super::key_args::KeyArgs;
use super::recording::{self, Item};
use super::{needs_coordinator, refusals};
use crate::command::remote::ReplyUse;
use crate::command::{Across, KeySlots, Merge};
use crate::{Args, Command, Context, Flags, KeyMisses, Sink, Slot};
use by_key::Merger;

/// How the replies of a command's calls become its own.
#[derive(Clone, Copy, Debug)]
pub(super) enum Plan {
    OneCall,
    Merged(Merge, usize),
}

impl Plan {
    /// Reads the answers to the command's calls, and writes its reply.
    pub(super) fn reply(
        self,
        unread: &mut Unread,
        misses: &KeyMisses,
        out: &mut dyn Sink,
    ) -> Result<(), Fault> {
        let Plan::Merged(merge, calls) = self else { return unread.next(misses)?.replay(out) };
        let mut merger = Merger::new(merge);
        for _ in 0..calls {
            merger.add(unread.next(misses)?)?;
        }
        merger.reply(out)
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
    if command.flags.has(Flags::RUNS_SCRIPT) || needs_coordinator(command, args) {
        return None;
    }
    let slot = match (KeySlots::of(command, args), command.across) {
        (KeySlots::None, _) => Slot::FIRST,
        (KeySlots::One(slot), _) => slot,
        (KeySlots::Several, Across::EachKey(merge)) => {
            let keys = KeyArgs::of(command, args).filter(|keys| keys.call_bytes() < ROUND_BYTES)?;
            calls.extend((0..keys.len()).map(|index| keys.call(caller, options, &[keys.position(index)])));
            return Some(Plan::Merged(merge, keys.len()));
        }
        (KeySlots::Several, _) => return None,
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
    reply_use: ReplyUse,
    out: &mut dyn Sink,
) -> Result<(), Fault> {
    let options = options | Options::of_sink(out);
    let mut calls = Vec::new();
    let Some(plan) = plan(caller, command, args, options, &mut calls) else {
        return run_alone(caller, command, args, options, out);
    };
    if reply_use != ReplyUse::Value && caller.may_predict(calls.len()) {
        out.null();
        return calls.into_iter().try_for_each(|call| caller.defer(call, reply_use));
    }
    let mut unread = caller.send(calls)?;
    if matches!(plan, Plan::Merged(..)) {
        return plan.reply(&mut unread, &caller.misses, out);
    }
    let reply = unread.next(&caller.misses)?;
    expect_names_in(caller, &reply);
    reply.replay(out)
}

fn run_alone(
    caller: &mut Caller<'_>,
    command: &Command,
    args: Args<'_>,
    options: Options,
    out: &mut dyn Sink,
) -> Result<(), Fault> {
    if command.flags.has(Flags::ALL_KEYS) {
        return all_keys::run(caller, command, args, out);
    }
    if command.flags.has(Flags::SORTS) {
        return values::run(caller, command, args, options, out);
    }
    let keys = |caller: &Caller<'_>| by_key::split(caller, command, args);
    match command.across {
        Across::EachKey(merge) => by_key::each_key(&keys(caller)?, caller, options, merge)?.reply(out),
        Across::AllOrNone => by_key::all_or_none(&keys(caller)?, caller, options, out),
        Across::AllStreams => by_key::all_streams(&keys(caller)?, caller, options, out),
        Across::FirstKey => elements::pop(caller, command, args, options, out),
        Across::ListMove => elements::move_element(caller, command, args, options, out),
        Across::SetMove => elements::move_member(caller, args, options, out),
        Across::Values | Across::Intersection | Across::Difference => {
            values::run(caller, command, args, options, out)
        }
        Across::OneKey | Across::Never => Err(Fault::Command(refusals::unsupported(command))),
    }
}

/// Scripts often use the members of a collection as keys.
fn expect_names_in(caller: &mut Caller<'_>, reply: &Reply) {
    const FEW_NAMES: usize = 16;
    if let Some(mirror) = &mut caller.mirror
        && let Ok((Item::Array(len) | Item::Set(len), names)) = reply.split_first()
        && len > FEW_NAMES
    {
        mirror.expect(|out| {
            let mut names = recording::Items(names);
            std::iter::from_fn(|| names.next_text()).for_each(|name| out.bulk(name));
        });
    }
}

/// Runs a command as if none of its keys existed. That checks its arguments.
fn run_without_keys(
    caller: &Caller<'_>,
    command: &Command,
    args: Args<'_>,
    out: &mut dyn Sink,
) -> Result<(), Fault> {
    Copies::new(caller.home, command, args, &caller.terms.memory).run(
        caller.terms.now_ms,
        Context::default(),
        out,
    )
}
