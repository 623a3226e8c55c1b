//! Commands that need whole values, such as RENAME and SUNIONSTORE. They run where their largest value is, on
//! [copies](Copies) of the others, and the keys that they have changed are stored on their shards.

use crate::command::Across;
use crate::command::value_transfer::{REMOVE, STORE};
use crate::cross_slot::call::{Fault, Options, Reply, replay};
use crate::cross_slot::caller::Caller;
use crate::cross_slot::copies::{Copies, Evaluation, PLACEHOLDER, SMALL_VALUE_BYTES};
use crate::cross_slot::memory::Held;
use crate::cross_slot::overlay::queries::{Copied, FETCH, NARROW, PROBE, RUN};
use crate::cross_slot::recording::{Item, Recorder};
use crate::{Args, Command, Flags, Sink};
use std::collections::{BTreeMap, BTreeSet};
use std::mem;

/// An input of an intersection is narrowed if it has this many times the members of the smallest one.
const NARROWED_RATIO: usize = 4;
/// The memory of an [`Input`] beside its key and its reply.
const INPUT_BYTES: usize = 192;

/// The keys of a command, and what is known of their values.
struct Inputs {
    by_key: BTreeMap<Vec<u8>, Input>,
    held: Held,
}

struct Input {
    value: Value,
    /// See [`Copied::members`].
    members: usize,
}

enum Value {
    Absent,
    /// The command only overwrites it.
    Unread,
    /// A reply whose first bulk string is the portable value.
    Fetched(Reply),
    /// It has this size, and is still only on its shard.
    Remote(usize),
}

impl Value {
    /// What the copies get; `None` for an absent or a remote value.
    fn portable(&self) -> Option<&[u8]> {
        match self {
            Value::Absent | Value::Remote(_) => None,
            Value::Unread => Some(PLACEHOLDER),
            Value::Fetched(reply) => reply.items().ok()?.next_text(),
        }
    }
}

pub(super) fn run(
    caller: &mut Caller<'_>,
    command: &Command,
    args: Args<'_>,
    options: Options,
    out: &mut dyn Sink,
) -> Result<(), Fault> {
    // The command reports its own misses.
    let misses = mem::take(&mut caller.misses);
    let recording = evaluate_completely(caller, command, args, options);
    caller.misses = misses;
    let recording = recording?;
    let Evaluation { reply, missed, changes } = Evaluation::parse(recording.bytes()?)?;
    if caller.wants_misses() {
        missed.iter().for_each(|key| caller.misses.record(0, key, 0));
    }
    let store = |caller: &mut Caller<'_>, index: usize| {
        let change = &changes[index];
        match change.value {
            Some(value) => caller.call_on_key(options, &[STORE, change.key, change.events, value]),
            None => caller.call_on_key(options, &[REMOVE, change.key, change.events]),
        }
    };
    caller
        .exchange_each(changes.len(), store, |reply| reply.recording().map(drop).map_err(Fault::escalate))?;
    replay(reply, out)
}

/// The recording of an [`Evaluation`].
enum Recording {
    Local(Recorder),
    Remote(Reply),
}

impl Recording {
    fn bytes(&self) -> Result<&[u8], Fault> {
        match self {
            Recording::Local(recorder) => Ok(&recorder.bytes),
            Recording::Remote(reply) => reply.recording(),
        }
    }
}

/// Evaluates the command until it has had all the keys that its patterns name.
fn evaluate_completely(
    caller: &mut Caller<'_>,
    command: &Command,
    args: Args<'_>,
    options: Options,
) -> Result<Recording, Fault> {
    let mut inputs = Inputs { by_key: BTreeMap::new(), held: caller.terms.memory.empty() };
    inputs.held.grow(args.len() * INPUT_BYTES)?;
    let mut is_read = BTreeMap::new();
    for (index, access) in command.accesses(args) {
        // A pattern of SORT may also name its destination.
        let has_patterns =
            || command.flags.has(Flags::SORTS) && crate::command::generic::reads_patterns(args);
        *is_read.entry(args[index]).or_insert(false) |= !access.starts_with("OW") || has_patterns();
    }
    inputs.inspect(caller, &Vec::from_iter(is_read))?;
    inputs.narrow(caller, command, args)?;
    loop {
        let recording = inputs.evaluate(caller, command, args, options)?;
        if !command.flags.has(Flags::SORTS) {
            return Ok(recording);
        }
        let missed = Evaluation::parse(recording.bytes()?)?.missed;
        inputs.held.grow(missed.len() * INPUT_BYTES)?;
        let unknown: BTreeSet<&[u8]> =
            missed.into_iter().filter(|key| !inputs.by_key.contains_key(*key)).collect();
        if unknown.is_empty() {
            return Ok(recording);
        }
        inputs.inspect(caller, &Vec::from_iter(unknown.into_iter().map(|key| (key, true))))?;
    }
}

impl Inputs {
    /// Adds keys, each with whether the command reads it. Only small values are fetched.
    fn inspect(&mut self, caller: &mut Caller<'_>, keys: &[(&[u8], bool)]) -> Result<(), Fault> {
        self.held.grow(keys.iter().map(|(key, _)| key.len()).sum())?;
        let knows_sizes = caller.has_new_queries();
        let replies = caller.exchange(keys.len(), |caller, index| match keys[index] {
            (key, false) => caller.call_on_key(Options::UNCOUNTED, &[PROBE, key]),
            (key, true) if knows_sizes => caller.copy_call(key, SMALL_VALUE_BYTES, Options::NONE),
            (key, true) => caller.call_on_key(Options::NONE, &[FETCH, key]),
        })?;
        for (&(key, is_read), reply) in keys.iter().zip(replies) {
            let mut members = 0;
            let value = if is_read && knows_sizes {
                let copied = Copied::of(&reply)?;
                members = copied.members;
                match copied {
                    Copied { bytes: 0, .. } => Value::Absent,
                    Copied { bytes, value: None, .. } => Value::Remote(bytes),
                    _ => Value::Fetched(reply),
                }
            } else {
                match reply.first()? {
                    Item::Null | Item::Int(0) => Value::Absent,
                    Item::Int(_) => Value::Unread,
                    _ => Value::Fetched(reply),
                }
            };
            self.by_key.insert(key.to_vec(), Input { value, members });
        }
        Ok(())
    }

    /// Fetches the values of remote keys.
    fn fetch(&mut self, caller: &mut Caller<'_>, keys: &[Vec<u8>]) -> Result<(), Fault> {
        let call = |caller: &mut Caller<'_>, index: usize| {
            caller.call_on_key(Options::UNCOUNTED, &[FETCH, &keys[index]])
        };
        let replies = caller.exchange(keys.len(), call)?;
        self.replace(keys, replies)
    }

    fn replace(&mut self, keys: &[Vec<u8>], replies: Vec<Reply>) -> Result<(), Fault> {
        for (key, reply) in keys.iter().zip(replies) {
            reply.items()?.text()?;
            self.by_key.get_mut(key).ok_or_else(Fault::malformed)?.value = Value::Fetched(reply);
        }
        Ok(())
    }

    fn remote(&self) -> impl Iterator<Item = (&Vec<u8>, &Input)> {
        self.by_key.iter().filter(|(_, input)| matches!(input.value, Value::Remote(_)))
    }

    /// Of the large inputs of an intersection or a difference, fetches only the members that can matter: those of
    /// the smallest or the first input.
    fn narrow(&mut self, caller: &mut Caller<'_>, command: &Command, args: Args<'_>) -> Result<(), Fault> {
        let mut sources = command
            .accesses(args)
            .filter(|(_, access)| !access.starts_with("OW"))
            .map(|(index, _)| args[index]);
        let pivot = match command.across {
            Across::Intersection => sources.min_by_key(|key| self.by_key[*key].members),
            Across::Difference => sources.next(),
            _ => None,
        };
        let Some(pivot) = pivot else { return Ok(()) };
        let pivot_members = self.by_key[pivot].members;
        // Of a value with the wrong type, only the type matters.
        let is_narrowed = |input: &Input| {
            matches!(input.value, Value::Remote(_))
                && (input.members == 0 || input.members > NARROWED_RATIO * pivot_members)
        };
        let keys: Vec<Vec<u8>> =
            self.remote().filter(|(_, it)| is_narrowed(it)).map(|(key, _)| key.clone()).collect();
        if keys.is_empty() {
            return Ok(());
        }
        // The narrowed values keep their order by length, among themselves and beside the others.
        let longest_whole =
            self.by_key.values().filter(|it| !is_narrowed(it)).map(|it| it.members).max().unwrap_or(0);
        let lengths: BTreeSet<usize> = keys.iter().map(|key| self.by_key[key].members).collect();
        let lengths = Vec::from_iter(lengths);
        if pivot_members > 0 && matches!(self.by_key[pivot].value, Value::Remote(_)) {
            self.fetch(caller, &[pivot.to_vec()])?;
        }
        let members = self.by_key[pivot].value.portable().filter(|_| pivot_members > 0).unwrap_or_default();
        let replies = caller.exchange(keys.len(), |caller, index| {
            let key = &keys[index];
            let rank = lengths.partition_point(|length| *length < self.by_key[key].members);
            let mut number = itoa::Buffer::new();
            let len = number.format(longest_whole + 1 + rank).as_bytes();
            caller.call_on_key(Options::UNCOUNTED, &[NARROW, key, len, members])
        })?;
        self.replace(&keys, replies)
    }

    /// Runs the command on the shard of the largest remote value, or here if there is none.
    fn evaluate(
        &mut self,
        caller: &mut Caller<'_>,
        command: &Command,
        args: Args<'_>,
        options: Options,
    ) -> Result<Recording, Fault> {
        let size = |input: &Input| if let Value::Remote(bytes) = input.value { bytes } else { 0 };
        let mut remote: Vec<Vec<u8>> = self.remote().map(|(key, _)| key.clone()).collect();
        remote.sort_by_key(|key| size(&self.by_key[key]));
        let largest = remote.pop();
        self.fetch(caller, &remote)?;
        let values =
            self.by_key.iter().filter_map(|(key, input)| Some([key.as_slice(), input.value.portable()?]));
        let Some(largest) = largest else {
            let mut copies = Copies::new(caller.home, command, args, &caller.terms.memory);
            for [key, value] in values {
                copies.import(key, value)?;
            }
            let mut recorder = Recorder::for_options(options, &caller.terms.memory);
            copies.evaluate(&mut recorder)?;
            return Ok(Recording::Local(recorder));
        };
        let mut number = itoa::Buffer::new();
        let mut query = vec![RUN, &largest, number.format(values.clone().count()).as_bytes()];
        query.extend(values.flatten());
        query.extend_from_slice(args);
        let call = caller.call_on_key(options | Options::UNCOUNTED, &query);
        let [reply] = caller.exchange_all([call])?;
        Ok(Recording::Remote(reply))
    }
}
