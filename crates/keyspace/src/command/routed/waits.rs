//! Waits that consume nothing. With one of them for each key, an endpoint blocks a command whose keys are in
//! several slots.

use super::checked_inner;
use crate::command::{Command, Flags, Run, lookup, stream};
use crate::keyspace::waiters::BlockingCall;
use crate::{ArgVec, Args, Error, NullSink, Outcome, Sink, Writer};

/// Each key that a blocking command waits for, with the same command for that key alone. Empty if the command
/// never waits, because it has no timeout or its options are invalid.
pub fn single_key_forms<'a>(
    command: &Command,
    args: Args<'a>,
) -> impl Iterator<Item = (&'a [u8], ArgVec<'a>)> + use<'a> {
    let is_stream = command.flags.has(Flags::TIMEOUT_OPTION);
    let has_key_count = command.flags.has(Flags::TIMEOUT_FIRST);
    let keys = if is_stream {
        stream::read::awaited_keys(args, command.flags.has(Flags::READS_GROUP))
    } else {
        // The destination of a move has a specification of its own.
        let mut indexes = command.keys.iter().take(1).flat_map(|spec| spec.find(args));
        indexes.next().map_or(0..0, |first| first..first + 1 + indexes.count())
    };
    keys.clone().map(move |index| {
        let mut form = ArgVec::from(&args[..keys.start]);
        if has_key_count {
            form[keys.start - 1] = b"1";
        }
        form.push(args[index]);
        if is_stream {
            form.push(args[index + keys.len()]);
        } else {
            form.extend(&args[keys.end..]);
        }
        (args[index], form)
    })
}

pub(super) fn await_key(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let key = args[1];
    let inner = checked_inner(args)?;
    let command = lookup(inner[0]).ok_or(Error::SYNTAX)?;
    let Run::Write(run) = command.run else { return Err(Error::SYNTAX) };
    let mut conditions = Vec::new();
    let call = BlockingCall { command, args: inner };
    call.for_each_condition(&mut |name, condition| conditions.push((name == key, condition)));
    // With any other key, the inner command could take an element below.
    let [(true, condition)] = &conditions[..] else { return Err(Error::SYNTAX) };
    let has_data = condition.is_met(writer.reader().peek(key).map(|record| record.value), writer.now_ms())
        || command.flags.has(Flags::READS_GROUP) && stream::read::reads_history(inner);
    // Without data, the inner command only checks its arguments and the key's type, and registers its consumer.
    if !has_data && run(writer, inner, &mut NullSink).is_ok() && writer.take_wait().is_some() {
        return writer.wait(args, None, out);
    }
    out.int(1);
    Ok(())
}
