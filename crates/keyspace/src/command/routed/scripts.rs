//! Copies a cached script from one shard to the leader of another, on behalf of an EVALSHA.
//!
//! A copy is volatile, and is never copied again. So SCRIPT FLUSH takes two steps: once no shard has an
//! original, dropping the copies is final.
//!
//! The source travels through the endpoint, which may be a proxy that runs as an ordinary user. It is sealed
//! with the cluster's hash seed, so the permission for EVALSHA allows neither reading nor adding scripts.

use super::{checked_inner, seal};
use crate::command::transaction;
use crate::keyspace::scripts::{Sha, parse_sha, sha_of};
use crate::{Args, Command, Error, Flags, Keyspace, Outcome, Reader, Sink, Writer};

/// The commands that name a script by its SHA-1.
pub(super) const CALLS: &[&str] = &["evalsha", "evalsha_ro"];

const BAD_SEAL: Error = Error::new("ERR the script was not exported by this cluster");

/// Calls `f` with the command name and the SHA-1 of each EVALSHA or EVALSHA_RO, also inside a transaction.
pub fn for_each_sha(command: &Command, args: Args<'_>, f: &mut dyn FnMut(&'static str, &[u8])) {
    if command.transaction {
        transaction::for_each_command(args, &mut |command, args| for_each_sha(command, args, f));
    } else if command.flags.has(Flags::NAMES_SCRIPT) {
        f(command.name, args[1]);
    }
}

/// The SHA-1 of the script that EVAL or EVALSHA calls, in lower-case hexadecimal digits.
pub fn script_sha(command: &Command, args: Args<'_>) -> Option<String> {
    let script = args.get(1)?;
    let sha = if command.flags.has(Flags::NAMES_SCRIPT) { parse_sha(script)? } else { sha_of(script) };
    Some(hex::encode(sha))
}

/// Whether a command names a script that this replica does not have. `args` must fit its arity.
pub fn lacks_script(keyspace: &Keyspace, command: &Command, args: Args<'_>) -> bool {
    let mut lacks = false;
    for_each_sha(command, args, &mut |_, sha| {
        lacks |= parse_sha(sha).is_some_and(|sha| !keyspace.scripts.contains(&sha));
    });
    lacks
}

/// Calls `f` with the source of each script that a command names, and that other replicas may lack.
pub fn for_each_local_script(
    keyspace: &Keyspace,
    command: &Command,
    args: Args<'_>,
    f: &mut dyn FnMut(&[u8]),
) {
    for_each_sha(command, args, &mut |_, sha| {
        if let Some(source) = parse_sha(sha).and_then(|sha| keyspace.scripts.local_source(&sha)) {
            f(&source);
        }
    });
}

/// Caches a script of [`for_each_local_script`] on another replica. If that fails, its EVALSHA gets `NOSCRIPT`.
pub fn cache_local_script(keyspace: &Keyspace, source: &[u8]) {
    let _ = keyspace.scripts.add_copy(&sha_of(source), source, u64::MAX);
}

fn named_sha(args: Args<'_>) -> Result<Sha, Error> {
    parse_sha(checked_inner(args)?[1]).ok_or(Error::SYNTAX)
}

pub(super) fn export(reader: &Reader<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    /// Sealing a longer source lets other tasks run meanwhile.
    const LONG_BYTES: usize = 64 << 10;
    let sha = named_sha(args)?;
    let keyspace = reader.keyspace();
    match keyspace.scripts.source(&sha) {
        Some(source) => {
            let is_long = source.len() > LONG_BYTES;
            out.bulk(&reader.context().run(is_long, || seal::seal(&keyspace.rules.seed, &source)));
        }
        None if keyspace.scripts.contains(&sha) => out.ok(),
        None => out.int(keyspace.sequence().cast_signed()),
    }
    Ok(())
}

pub(super) fn import(reader: &Reader<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let sha = named_sha(args)?;
    let (missed_at, sealed) = args[1].split_first_chunk().ok_or(BAD_SEAL)?;
    let source = seal::open(&reader.keyspace().rules.seed, sealed);
    let source = source.filter(|source| sha_of(source) == sha).ok_or(BAD_SEAL)?;
    reader.keyspace().scripts.add_copy(&sha, &source, u64::from_be_bytes(*missed_at))?;
    out.ok();
    Ok(())
}

pub(super) fn drop_copies(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    checked_inner(args)?;
    writer.change_scripts("scriptcopies", &[], |_| ());
    // A trial is rolled back, and the command then runs again.
    if writer.keyspace().journal.is_none() {
        writer.scripts().drop_copies(writer.keyspace().sequence());
    }
    out.ok();
    Ok(())
}
