//! Internal commands that let an endpoint present several shards as one keyspace.
//!
//! Each has the form `name parameter command…`, where `command…` is the client's command that it serves. A
//! leader authorizes that [inner] command. Clients cannot name these rows. The writes among them are logged,
//! so their names and parameters are persisted and frozen.

mod scripts;
mod seal;
mod slots;
mod waits;

use super::{Command, Flags, Run, Work, key, read, series, stream, write};
use crate::{ArgVec, Args, Error, Feature, Outcome, Reader, Sink, Writer};
pub use scripts::{cache_local_script, for_each_local_script, for_each_sha, lacks_script, script_sha};
pub(super) use slots::SlotFilter;
pub use waits::single_key_forms;
pub use {super::generic::cursor_slot, slots::covers_all_keys};

/// The error for a command that would silently see or change only one of several shards.
pub const SPANS_SHARDS: Error = Error::new(
    "ERR This command covers all shards, so it is not allowed in a script or transaction on the endpoint",
);

/// An internal command.
#[derive(Debug)]
pub struct RoutedCommand {
    name: &'static str,
    /// The full names of the commands that it may serve.
    serves: &'static [&'static str],
    /// Its row. If it does the work of the inner command, it has that name in statistics.
    pub row: Command,
}

/// DBSIZE for the slots of the parameter, such as `0-5460 9000`.
pub static DBSIZE: RoutedCommand =
    routed("dbsize-slots", &["dbsize"], read("dbsize", 3, slots::dbsize).work(Work::Constant));
/// KEYS for the slots of the parameter.
pub static KEYS: RoutedCommand =
    routed("keys-slots", &["keys"], read("keys", 4, slots::keys).work(Work::LONG));
/// SCAN up to the first slot that the parameter lacks. The next cursor then points to that slot.
pub static SCAN: RoutedCommand =
    routed("scan-slots", &["scan"], read("scan", -4, slots::scan).work(Work::SCANNED_KEYS));
/// Replies with a random key, the number of keys, and a random number for choosing among the shards.
pub static RANDOMKEY: RoutedCommand = routed(
    "randomkey-weighted",
    &["randomkey"],
    read("randomkey", 3, slots::randomkey).work(Work::EXPIRED_KEYS),
);
/// FLUSHDB for the slots of the parameter.
pub static FLUSHDB: RoutedCommand =
    routed("flushdb-slots", &["flushdb"], write("flushdb", -3, slots::flushdb).flags("audited"));
/// FLUSHALL for the slots of the parameter.
pub static FLUSHALL: RoutedCommand =
    routed("flushall-slots", &["flushall"], write("flushall", -3, slots::flushall).flags("audited"));
/// Is logged like its inner command and meets the same obstacles, but changes nothing.
pub static CHECK_WRITE: RoutedCommand = RoutedCommand {
    name: "check-write",
    serves: &[
        "flushdb",
        "flushall",
        "function|load",
        "function|restore",
        "function|delete",
        "function|flush",
    ],
    row: Command::new("check-write", -3, Run::Write(check_write))
        .flags("routed write")
        .work(Work::Constant)
        .requires(Feature::PreparedRounds)
        .internal(),
};
/// Replies with the arguments of a blocking read, with positions such as `$` replaced by their current values.
pub static RESOLVE_IDS: RoutedCommand =
    routed("resolve-ids", &["xread", "ts.read"], read("resolve-ids", -5, resolve_ids).internal());
/// Replies with the sealed source of a script, or with OK if the shard has only a copy. Otherwise it replies
/// with the number that [`IMPORT_SCRIPT`] needs.
pub static EXPORT_SCRIPT: RoutedCommand =
    routed("script-export", scripts::CALLS, read("script-export", 5, scripts::export).internal());
/// Caches a copy of another shard's script on this replica. The parameter is the number from
/// [`EXPORT_SCRIPT`] in eight big-endian bytes, followed by the sealed source.
pub static IMPORT_SCRIPT: RoutedCommand = routed(
    "script-import",
    scripts::CALLS,
    read("script-import", 5, scripts::import).work(Work::LONG).internal(),
);
/// Drops the copies of other shards' scripts, and rejects those that are still on their way.
pub static DROP_SCRIPT_COPIES: RoutedCommand = routed(
    "script-drop-copies",
    &["script|flush"],
    Command::new("script-drop-copies", -4, Run::Write(scripts::drop_copies))
        .about("scripting", "", "")
        .internal(),
);
/// Blocks like its inner command, which waits for only the key in the parameter, but consumes nothing. Replies
/// 1 when that command would reply, even with an error.
pub static AWAIT_KEY: RoutedCommand = RoutedCommand {
    name: "await-key",
    serves: &[
        "blpop",
        "brpop",
        "blmpop",
        "blmove",
        "brpoplpush",
        "bzpopmin",
        "bzpopmax",
        "bzmpop",
        "xread",
        "xreadgroup",
    ],
    row: Command::new("await-key", -5, Run::Write(waits::await_key))
        .flags("routed blocking")
        .keys(&[key(1, "RO")])
        .work(Work::Constant)
        .requires(Feature::CrossSlot)
        .internal(),
};

static ALL: [&RoutedCommand; 12] = [
    &DBSIZE,
    &KEYS,
    &SCAN,
    &RANDOMKEY,
    &FLUSHDB,
    &FLUSHALL,
    &CHECK_WRITE,
    &RESOLVE_IDS,
    &EXPORT_SCRIPT,
    &IMPORT_SCRIPT,
    &DROP_SCRIPT_COPIES,
    &AWAIT_KEY,
];

const fn routed(name: &'static str, serves: &'static [&'static str], row: Command) -> RoutedCommand {
    RoutedCommand { name, serves, row: row.flags("routed").requires(Feature::RoutedCommands) }
}

impl RoutedCommand {
    /// The name in the log.
    pub(crate) fn name(&self) -> &'static [u8] {
        self.name.as_bytes()
    }

    /// Whether it may stand for this command of a client.
    pub(crate) fn serves(&self, row: &Command) -> bool {
        self.serves.contains(&row.name)
    }

    /// The arguments of a call.
    pub fn args<'a>(&self, parameter: &'a [u8], inner: &[&'a [u8]]) -> ArgVec<'a> {
        [self.name.as_bytes(), parameter].into_iter().chain(inner.iter().copied()).collect()
    }
}

/// The row with this name.
pub(super) fn row(name: &[u8]) -> Option<&'static Command> {
    find(name).map(|routed| &routed.row)
}

fn find(name: &[u8]) -> Option<&'static RoutedCommand> {
    ALL.into_iter().find(|routed| routed.name.as_bytes() == name)
}

/// The client's command inside an internal one. `None` for an ordinary command, and for an internal one that
/// is malformed or does not serve its inner command.
#[inline]
pub fn inner<'a>(command: &Command, args: Args<'a>) -> Option<Args<'a>> {
    if !command.flags.has(Flags::ROUTED) {
        return None;
    }
    command.check_arity(args).ok()?;
    let inner = &args[2..];
    let row = super::DATA.lookup(inner[0])?.resolve(inner).ok()?;
    (find(args[0])?.serves(row) && row.check_arity(inner).is_ok()).then_some(inner)
}

/// The row and the arguments of the client's command: the [inner] one of an internal command, or else this one.
pub fn unwrapped<'a>(command: &'static Command, args: Args<'a>) -> (&'static Command, Args<'a>) {
    let inner = inner(command, args).and_then(|inner| Some((super::DATA.lookup(inner[0])?, inner)));
    inner.map_or((command, args), |(row, inner)| (row.resolve(inner).unwrap_or(row), inner))
}

/// What MONITOR shows of a command; `None` for an auxiliary step.
pub fn shown<'a>(command: &Command, args: Args<'a>) -> Option<Args<'a>> {
    match inner(command, args) {
        Some(inner) => (!command.internal).then_some(inner),
        None => Some(args),
    }
}

/// The inner command, which was authorized in place of the internal one and therefore has to match it.
fn checked_inner(args: Args<'_>) -> Result<Args<'_>, Error> {
    row(args[0]).and_then(|row| inner(row, args)).ok_or(Error::SYNTAX)
}

fn check_write(_: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    checked_inner(args)?;
    out.ok();
    Ok(())
}

fn resolve_ids(reader: &Reader<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let args = checked_inner(args)?;
    let mut resolved: Vec<Vec<u8>> = args.iter().map(|arg| arg.to_vec()).collect();
    if args[0].eq_ignore_ascii_case(b"xread") {
        stream::resolve_ids(reader, args, &mut resolved)?;
    } else {
        series::resolve_start(reader, args, &mut resolved)?;
    }
    out.array(resolved.len());
    for arg in &resolved {
        out.bulk(arg);
    }
    Ok(())
}
