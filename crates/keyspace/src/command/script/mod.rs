//! EVAL and its relatives, and SCRIPT.
//!
//! A script runs on one server ([`supervised`]), and the log holds its writes. Only in a log of level 1 does every replica run it ([`replay::script`]).
//! A script that is killed or reaches a limit has changed nothing. One that fails with an error keeps its changes, as in Redis.
//!
//! Left out: the language itself, which is the crate `script`.

mod caught;
mod function;
pub(super) mod host;
pub(super) mod records;
pub(crate) mod remote;
pub(super) mod reply;
pub mod sources;
mod supervised;

pub use function::{RunningFunction, function_stats};

use super::{Command, Flags, Run, counted, number};
use crate::access::context::ScriptReplication;
use crate::command::{help, replay};
use crate::{
    Args, Error, Halt, Keyspace, Outcome, Reader, Sink, Surroundings, Writer,
    keyspace::scripts::{Sha, compile, parse_sha, sha_of},
};
use host::Data;
use kvorum_script::{Budget, End, Flags as Permissions, Host, Script};
use std::sync::Arc;

/// The flags of all commands that run a script.
const FLAGS: &str = "noscript stale skip_monitor no_mandatory_keys movablekeys runs_script";
const ALL_NODES: &str = "request_policy:all_nodes response_policy:all_succeeded";

pub(super) static COMMANDS: &[Command] = &[
    Command::new("eval", -3, Run::Write(|writer, args, out| eval(Data::Writes(writer), args, out)))
        .attempt(|reader, args, out| eval(Data::Attempts(reader), args, out))
        .flags(FLAGS)
        .keys(&[counted(2, "RW access update")])
        .usage("script numkeys [key [key ...]] [arg [arg ...]]")
        .about("scripting", "2.6.0", "Runs a Lua script"),
    Command::new("eval_ro", -3, Run::Read(|reader, args, out| eval(Data::Reads(reader), args, out)))
        .flags("readonly")
        .flags(FLAGS)
        .keys(&[counted(2, "RO access")])
        .usage("script numkeys [key [key ...]] [arg [arg ...]]")
        .about("scripting", "7.0.0", "Runs a read-only Lua script"),
    Command::new("evalsha", -3, Run::Write(|writer, args, out| evalsha(Data::Writes(writer), args, out)))
        .flags("names_script")
        .attempt(|reader, args, out| evalsha(Data::Attempts(reader), args, out))
        .flags(FLAGS)
        .keys(&[counted(2, "RW access update")])
        .usage("sha1 numkeys [key [key ...]] [arg [arg ...]]")
        .about("scripting", "2.6.0", "Runs a cached Lua script"),
    Command::new("evalsha_ro", -3, Run::Read(|reader, args, out| evalsha(Data::Reads(reader), args, out)))
        .flags("readonly names_script")
        .flags(FLAGS)
        .keys(&[counted(2, "RO access")])
        .usage("sha1 numkeys [key [key ...]] [arg [arg ...]]")
        .about("scripting", "7.0.0", "Runs a cached, read-only Lua script"),
    Command::new("script", -2, Run::Container)
        .about("scripting", "2.6.0", "Manages the script cache")
        .subcommands(&[
            subcommand("script|flush", -2, Run::Write(flush))
                .flags("audited")
                .tips(ALL_NODES)
                .usage("[ASYNC | SYNC]")
                .about("scripting", "2.6.0", "Clears the script cache"),
            subcommand("script|exists", -3, Run::Read(exists))
                .tips("request_policy:all_shards response_policy:agg_logical_and")
                .usage("sha1 [sha1 ...]")
                .about("scripting", "2.6.0", "Checks which scripts are cached"),
            Command::new("script|help", 2, Run::Read(help)).flags("loading stale").about(
                "scripting",
                "5.0.0",
                "Describes the subcommands",
            ),
            subcommand("script|load", 3, Run::Write(load))
                .flags("stale compiles")
                .tips(ALL_NODES)
                .usage("script")
                .about("scripting", "2.6.0", "Caches a script"),
            subcommand("script|debug", 3, Run::Read(debug))
                .flags("debugs_scripts")
                .usage("<YES | SYNC | NO>")
                .about("scripting", "3.2.0", "Debugs the next EVAL on a copy of the data; SYNC is rejected"),
            subcommand("script|kill", 2, Run::Read(kill))
                .flags("allow_busy kills_script audited")
                .tips("request_policy:all_shards response_policy:one_succeeded")
                .about("scripting", "2.6.0", "Aborts running scripts"),
        ]),
    function::FCALL,
    function::FCALL_RO,
    function::FUNCTION,
];

const fn subcommand(name: &'static str, arity: i8, run: Run) -> Command {
    Command::new(name, arity, run).flags("noscript")
}

const NO_SCRIPT: Error = Error::new("NOSCRIPT No matching script. Please use EVAL.");
const NOT_BUSY: Error = Error::new("NOTBUSY No scripts in execution right now.");

/// Splits the arguments of a script into keys and others.
fn split<'a>(args: Args<'a>, not_a_number: Error) -> Result<(Args<'a>, Args<'a>), Error> {
    let count = number::integer(args[2]).map_err(|_| not_a_number)?;
    let rest = &args[3..];
    let count = usize::try_from(count).map_err(|_| Error::new("ERR Number of keys can't be negative"))?;
    rest.split_at_checked(count).ok_or(Error::new("ERR Number of keys can't be greater than number of args"))
}

/// The compiled form of a source. A long one lets other tasks run meanwhile.
fn compiled(data: &Data<'_, '_>, sha: &Sha, source: &[u8]) -> Result<Arc<Script>, Error> {
    const LONG_BYTES: usize = 256 << 10;
    data.context().run(source.len() > LONG_BYTES, || data.keyspace().scripts.compiled(sha, source))
}

fn eval(mut data: Data<'_, '_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let (keys, others) = split(args, Error::NOT_AN_INTEGER)?;
    if let Some(console) = data.context().supervisor.and_then(|supervisor| supervisor.surroundings.console())
    {
        // The copy of the data shares the cache, which a debugged script must not enter.
        let script = compile(data.keyspace().scripts.version(), args[1])?;
        if let Data::Writes(writer) = &mut data {
            writer.savepoint();
        }
        let debug =
            |budget, host: &mut dyn Host| script.debug((args[1], console), keys, others, budget, host);
        return run(data, Call { permissions: script.flags(), keys, script: &debug }, out);
    }
    let sha = sha_of(args[1]);
    let script = compiled(&data, &sha, args[1])?;
    let is_new = data.keyspace().scripts.is_new(&sha, false);
    let replication = data.context().script_replication();
    match (&mut data, replication) {
        (Data::Writes(writer), ScriptReplication::Effects(_)) => {
            writer.savepoint();
            // On a full server, the script runs from this server's cache, and a failover loses it.
            if is_new && writer.keyspace().admit_growth(args[1].len()).is_ok() {
                records::add_script(writer, args[1], false)?;
            }
        }
        (Data::Remote(home, remote), _)
            if is_new && remote.may_write() && home.keyspace().admit_growth(args[1].len()).is_ok() =>
        {
            let forgotten = home.keyspace().scripts.least_used();
            remote.add_script(&sha, &records::script_record(args[1], false, forgotten.as_ref()))?;
        }
        (Data::Writes(writer), ScriptReplication::Verbatim) if is_new => {
            writer.change_scripts("script", &[&sha], |scripts| scripts.add(&sha, args[1], false));
        }
        (Data::Writes(writer), ScriptReplication::Verbatim) => writer.use_script(&sha),
        // EVALSHA has to find it after a failover.
        (Data::Attempts(_), ScriptReplication::Effects(supervisor))
            if is_new && supervisor.surroundings.leads() =>
        {
            supervisor.halt(Halt::Writes);
            return Ok(());
        }
        _ => {}
    }
    let run_script = |budget, host: &mut dyn Host| script.run(keys, others, budget, host);
    run(data, Call { permissions: script.flags(), keys, script: &run_script }, out)
}

fn evalsha(mut data: Data<'_, '_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    // Redis checks the number of keys after the length of the name, and before the lookup.
    if data.is_redis_8_6() && args[1].len() == 2 * size_of::<Sha>() {
        split(args, Error::NOT_AN_INTEGER)?;
    }
    let sha = parse_sha(args[1]).ok_or(NO_SCRIPT)?;
    let is_in_log = matches!(data, Data::Writes(_)) && !data.context().logs_effects();
    let scripts = &data.keyspace().scripts;
    let script = if is_in_log { scripts.find(&sha) } else { scripts.find_here(&sha) }.ok_or(NO_SCRIPT)?;
    let (keys, others) = split(args, Error::NOT_AN_INTEGER)?;
    let script = script?;
    match &mut data {
        Data::Writes(writer) if is_in_log => writer.use_script(&sha),
        Data::Writes(writer) => writer.savepoint(),
        _ => {}
    }
    let run_script = |budget, host: &mut dyn Host| script.run(keys, others, budget, host);
    run(data, Call { permissions: script.flags(), keys, script: &run_script }, out)
}

/// Whether the script or function that a command runs has the flag `no-writes`. `None` if this replica does not know it.
pub fn declares_no_writes(keyspace: &Keyspace, command: &Command, args: Args<'_>) -> Option<bool> {
    let scripts = &keyspace.scripts;
    let script = args.get(1)?;
    let flags = if command.flags.has(Flags::CALLS_FUNCTION) {
        Some(scripts.function(script)?.1.flags)
    } else if command.flags.has(Flags::NAMES_SCRIPT) {
        Script::declared_flags(scripts.version(), &scripts.source(&parse_sha(script)?)?)
    } else {
        Script::declared_flags(scripts.version(), script)
    };
    Some(flags.is_some_and(|flags| flags.no_writes))
}

/// A script or a function that is about to run.
#[derive(Clone, Copy)]
pub(super) struct Call<'a> {
    /// Its flags, if it has any.
    pub(super) permissions: Option<Permissions>,
    pub(super) keys: Args<'a>,
    pub(super) script: &'a dyn Fn(Budget, &mut dyn Host) -> kvorum_script::Outcome,
}

/// Runs a script or a function with its commands, and sends its reply.
fn run(data: Data<'_, '_>, call: Call<'_>, out: &mut dyn Sink) -> Outcome {
    let context = data.context();
    if let Some(flags) = call.permissions {
        // A script that every replica runs must not depend on the sink.
        let may_cross_slots = context.logs_effects() && out.crosses_slots();
        if flags.no_cluster && context.owns.is_some() && !may_cross_slots {
            return Err(Error::new("ERR Can not run script on cluster, 'no-cluster' flag is set."));
        }
        if !flags.no_writes && data.is_read_only() {
            return Err(Error::new("ERR Can not execute a script with write flag using *_ro command."));
        }
        if context.out_of_memory && !flags.allow_oom && !flags.no_writes {
            if data.is_redis_8_6() {
                return Err(Error::OVER_MAX_MEMORY);
            }
            return Err(Error::new(
                "OOM allow-oom flag is not set on the script, can not run it when used memory > 'maxmemory'",
            ));
        }
        if let Data::Writes(writer) = &data
            && !flags.allow_oom
            && !flags.no_writes
        {
            context.full_databases.check(writer.db())?;
        }
    }
    match context.script_replication() {
        ScriptReplication::Effects(supervisor) => {
            if matches!(data, Data::Attempts(_))
                && let Some(halt) = halt_on_follower(&*supervisor.surroundings, call.permissions)
            {
                supervisor.halt(halt);
                return Ok(());
            }
            supervised::run(data, supervisor, call, out)
        }
        ScriptReplication::Verbatim => replay::script::run(data, call, out),
    }
}

/// Why a script of EVAL, EVALSHA or FCALL must not start here. A script that checks before it writes would
/// report success if stale data made it skip the write.
fn halt_on_follower(surroundings: &dyn Surroundings, flags: Option<Permissions>) -> Option<Halt> {
    match flags {
        _ if surroundings.leads() => None,
        Some(flags) => (!flags.no_writes).then_some(Halt::Writes),
        None => surroundings.is_stale().then_some(Halt::Stale),
    }
}

/// The reply of a script that has ended in this way.
pub(super) fn answer(end: End, level: u16, out: &mut dyn Sink) -> Outcome {
    match end {
        End::Reply(reply) => {
            reply::send(&reply, level, out);
            Ok(())
        }
        End::Error(text) => Err(Error::owned(text)),
        End::OutOfWork | End::Stopped => Err(Error::new(
            "ERR The script was stopped and has changed nothing: it worked longer than script-work-limit allows",
        )),
        End::OutOfMemory => Err(Error::new(
            "ERR The script was stopped and has changed nothing: it needs more memory than script-memory-limit allows",
        )),
    }
}

fn load(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let sha = sha_of(args[2]);
    let script = compiled(&Data::Writes(writer), &sha, args[2])?;
    if writer.scripts().is_new(&sha, true) {
        writer.keyspace().admit_growth(args[2].len())?;
        if writer.context().logs_effects() {
            records::add_script(writer, args[2], true)?;
        } else {
            writer.change_scripts("scriptload", &[&sha], |scripts| scripts.add(&sha, args[2], true));
        }
    }
    out.bulk(script.sha().as_bytes());
    Ok(())
}

fn exists(reader: &Reader<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    out.array(args.len() - 2);
    for sha in &args[2..] {
        // A copy of another shard's script does not count, because no further shard can fetch it.
        let exists = parse_sha(sha).is_some_and(|sha| reader.keyspace().scripts.source(&sha).is_some());
        out.int(exists.into());
    }
    Ok(())
}

fn flush(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    check_mode(args, "ERR SCRIPT FLUSH only support SYNC|ASYNC option")?;
    writer.change_scripts("scriptflush", &[], crate::keyspace::scripts::Scripts::flush);
    out.ok();
    Ok(())
}

/// Checks the option of a flush. Both modes do the same.
fn check_mode(args: Args<'_>, error: &'static str) -> Outcome {
    match args {
        [_, _] => Ok(()),
        [_, _, mode] if mode.eq_ignore_ascii_case(b"sync") || mode.eq_ignore_ascii_case(b"async") => Ok(()),
        _ => Err(Error::new(error)),
    }
}

/// SCRIPT DEBUG in a transaction.
fn debug(reader: &Reader<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    if args[2].eq_ignore_ascii_case(b"no") {
        out.ok();
        return Ok(());
    }
    Err(Error::new(match args[2].to_ascii_lowercase().as_slice() {
        b"yes" | b"sync" if Data::Reads(reader).is_redis_8_6() => {
            "ERR SCRIPT DEBUG must be called outside a pipeline"
        }
        b"yes" | b"sync" => "ERR There is no debugger for scripts",
        _ => "ERR Use SCRIPT DEBUG YES/SYNC/NO",
    }))
}

fn kill(_: &Reader<'_>, _: Args<'_>, _: &mut dyn Sink) -> Outcome {
    Err(NOT_BUSY)
}

fn help(reader: &Reader<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    help::of_data(reader, args, out);
    Ok(())
}
