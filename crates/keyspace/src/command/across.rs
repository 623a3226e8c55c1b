//! How a command runs when its keys are in several slots, and which commands cannot.

use super::{Command, Flags, routed, transaction};
use crate::cross_slot::refusals::unsupported;
use crate::{Args, DATABASES, Error, Outcome, Slot, slot_of};

/// How a command with keys in several slots becomes commands with one key each.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Across {
    /// It has at most one key, or it runs other commands.
    OneKey,
    /// It runs once for each key, and the replies are merged.
    EachKey(Merge),
    /// It runs for all keys, unless it would fail or reply with 0 for one of them.
    AllOrNone,
    /// It runs once for each stream, unless it would fail for one of them.
    AllStreams,
    /// It runs for the first key that exists.
    FirstKey,
    /// It moves an element between lists.
    ListMove,
    /// It moves a member between sets.
    SetMove,
    /// It runs on copies of the values, and the changed ones are stored.
    Values,
    /// The same, and only the members of its smallest input can be in its result.
    Intersection,
    /// The same for the members of its first input.
    Difference,
    /// Its keys must have one slot.
    Never,
}

/// How the replies for single keys become the reply for all.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Merge {
    /// All are the same.
    Same,
    /// Integers are added.
    Sum,
    /// Arrays of one element are concatenated.
    Array,
    /// The streams that have entries are listed.
    Streams,
}

/// The slots of some keys.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum KeySlots {
    /// There are no keys.
    None,
    /// All keys have this slot.
    One(Slot),
    /// The keys have different slots.
    Several,
}

impl KeySlots {
    /// The slots of a command's keys.
    #[inline]
    pub fn of(command: &Command, args: Args<'_>) -> KeySlots {
        let mut slots = KeySlots::None;
        command.for_each_key(args, &mut |key| slots = slots.with(key));
        slots
    }

    /// The slots of these keys and one more.
    #[inline]
    #[must_use]
    pub fn with(self, key: &[u8]) -> KeySlots {
        match self {
            KeySlots::None => KeySlots::One(slot_of(key)),
            KeySlots::One(slot) if slot == slot_of(key) => self,
            _ => KeySlots::Several,
        }
    }
}

/// The error for a command that cluster mode rejects with `error`. If the reason is the command's slots, a client
/// that may cross slots gets one that names the remedy.
pub fn rejection(command: &Command, error: Error, crosses_slots: bool) -> Error {
    if crosses_slots && error == routed::SPANS_SHARDS { unsupported(command) } else { error }
}

/// Whether a command finds keys that it does not name, and only the coordinator can run it on all their shards.
pub fn needs_coordinator(command: &Command, args: Args<'_>) -> bool {
    if command.flags.has(Flags::SORTS) {
        let is_spread =
            || super::generic::reads_patterns(args) && KeySlots::of(command, args) == KeySlots::Several;
        return command.refusal_in_cluster(args, 0, DATABASES).is_some() || is_spread();
    }
    command.flags.has(Flags::ALL_KEYS) && !command.flushes_all_databases()
}

/// Checks that a command, or each command of a transaction, can be part of a cross-slot request. `args` must fit its arity.
///
/// # Errors
/// The reason, without the `EXECABORT` of a transaction.
pub fn check(command: &Command, args: Args<'_>) -> Outcome {
    if command.transaction {
        let mut outcome = Ok(());
        transaction::for_each_command(args, &mut |command, args| {
            if outcome.is_ok() {
                outcome = check(command, args);
            }
        });
        return outcome;
    }
    if needs_coordinator(command, args) {
        return Ok(());
    }
    command.refusal_in_cluster(args, 0, DATABASES).map_or(Ok(()), Err)?;
    let changes_scripts =
        command.is_scripting() && command.is_write() && !command.flags.has(Flags::RUNS_SCRIPT);
    // DEBUG OBJECT and its relatives read keys that they do not declare.
    let hides_keys = command.flags.has(Flags::ADMIN) && command.keys.is_empty();
    let is_unsupported = routed::covers_all_keys(command)
        || command.routes_without_keys()
        || changes_scripts
        || hides_keys
        || command.across == Across::Never && KeySlots::of(command, args) == KeySlots::Several;
    if is_unsupported { Err(unsupported(command)) } else { Ok(()) }
}
