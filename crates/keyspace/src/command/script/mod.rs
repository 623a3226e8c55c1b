//! EVAL and its relatives, and SCRIPT: Lua scripts that run at one place of the log, on every replica.
//!
//! A script that uses more work or memory than the cluster allows ends at the same instruction everywhere, and its changes are taken back. One
//! that fails with an error keeps its changes, as in Redis.
//!
//! Left out: the language itself, which is the crate `script`.

mod function;
mod host;
mod reply;

use super::{Command, Run, counted, number};
use crate::command::help;
use crate::{
    Args, Error, Outcome, Reader, Sink, Writer,
    keyspace::scripts::{parse_sha, sha_of},
};
use host::{Commands, Data};
use kvorum_script::{Budget, End, Flags as Permissions, Host, Script};
use std::panic::{AssertUnwindSafe, catch_unwind};

/// The flags of all commands that run a script.
const FLAGS: &str = "noscript stale skip_monitor no_mandatory_keys movablekeys";
const ALL_NODES: &str = "request_policy:all_nodes response_policy:all_succeeded";

pub(super) static COMMANDS: &[Command] = &[
    Command::new("eval", -3, Run::Write(eval))
        .flags(FLAGS)
        .keys(&[counted(2, "RW access update")])
        .usage("script numkeys [key [key ...]] [arg [arg ...]]")
        .about("scripting", "2.6.0", "Runs a Lua script"),
    Command::new("eval_ro", -3, Run::Read(eval_ro))
        .flags("readonly")
        .flags(FLAGS)
        .keys(&[counted(2, "RO access")])
        .usage("script numkeys [key [key ...]] [arg [arg ...]]")
        .about("scripting", "7.0.0", "Runs a Lua script that only reads"),
    Command::new("evalsha", -3, Run::Write(evalsha))
        .flags(FLAGS)
        .keys(&[counted(2, "RW access update")])
        .usage("sha1 numkeys [key [key ...]] [arg [arg ...]]")
        .about("scripting", "2.6.0", "Runs a known Lua script by its SHA-1"),
    Command::new("evalsha_ro", -3, Run::Read(evalsha_ro))
        .flags("readonly")
        .flags(FLAGS)
        .keys(&[counted(2, "RO access")])
        .usage("sha1 numkeys [key [key ...]] [arg [arg ...]]")
        .about("scripting", "7.0.0", "Runs a known Lua script that only reads by its SHA-1"),
    Command::new("script", -2, Run::Container)
        .about("scripting", "2.6.0", "Commands about scripts")
        .subcommands(&[
            subcommand("script|flush", -2, Run::Write(flush)).tips(ALL_NODES).usage("[ASYNC | SYNC]").about(
                "scripting",
                "2.6.0",
                "Forgets all scripts",
            ),
            subcommand("script|exists", -3, Run::Read(exists))
                .tips("request_policy:all_shards response_policy:agg_logical_and")
                .usage("sha1 [sha1 ...]")
                .about("scripting", "2.6.0", "Which scripts are known"),
            Command::new("script|help", 2, Run::Read(help)).flags("loading stale").about(
                "scripting",
                "5.0.0",
                "The subcommands",
            ),
            subcommand("script|load", 3, Run::Write(load))
                .flags("stale")
                .tips(ALL_NODES)
                .usage("script")
                .about("scripting", "2.6.0", "Makes a script known"),
            subcommand("script|debug", 3, Run::Read(debug)).usage("<YES | SYNC | NO>").about(
                "scripting",
                "3.2.0",
                "There is no debugger: only NO is accepted",
            ),
            subcommand("script|kill", 2, Run::Read(kill))
                .flags("allow_busy kills_script")
                .tips("request_policy:all_shards response_policy:one_succeeded")
                .about("scripting", "2.6.0", "Ends long scripts that only read"),
        ]),
    function::FCALL,
    function::FCALL_RO,
    function::FUNCTION,
];

const fn subcommand(name: &'static str, arity: i8, run: Run) -> Command {
    Command::new(name, arity, run).flags("noscript")
}

const NO_SCRIPT: Error = Error::new("NOSCRIPT No matching script. Please use EVAL.");
/// No client sees this, because the caller runs a stopped script again.
const STOPPED: Error = Error::new("ERR The script was stopped");
const NOT_BUSY: Error = Error::new("NOTBUSY No scripts in execution right now.");

/// Splits the arguments of a script into keys and others.
fn split<'a>(args: Args<'a>, not_a_number: Error) -> Result<(Args<'a>, Args<'a>), Error> {
    let count = number::integer(args[2]).map_err(|_| not_a_number)?;
    let rest = &args[3..];
    let count = usize::try_from(count).map_err(|_| Error::new("ERR Number of keys can't be negative"))?;
    rest.split_at_checked(count).ok_or(Error::new("ERR Number of keys can't be greater than number of args"))
}

fn eval(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let (keys, others) = split(args, Error::NOT_AN_INTEGER)?;
    let sha = sha_of(args[1]);
    let script = writer.scripts().compiled(&sha, args[1])?;
    if writer.scripts().is_new(&sha, false) {
        writer.change_scripts("script", &[&sha], |scripts| scripts.add(&sha, args[1], false));
    } else {
        writer.use_script(&sha);
    }
    run(Data::Writes(writer), script.flags(), keys, out, |budget, host| {
        script.run(keys, others, budget, host)
    })
}

fn evalsha(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let sha = parse_sha(args[1]);
    let found = sha.and_then(|sha| Some((sha, writer.scripts().find(&sha)?)));
    let (sha, script) = found.ok_or(NO_SCRIPT)?;
    let (keys, others) = split(args, Error::NOT_AN_INTEGER)?;
    let script = script?;
    writer.use_script(&sha);
    run(Data::Writes(writer), script.flags(), keys, out, |budget, host| {
        script.run(keys, others, budget, host)
    })
}

fn eval_ro(reader: &Reader<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let (keys, others) = split(args, Error::NOT_AN_INTEGER)?;
    let script = reader.keyspace().scripts.compiled(&sha_of(args[1]), args[1])?;
    run_read(reader, &script, keys, others, out)
}

fn evalsha_ro(reader: &Reader<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let script = parse_sha(args[1]).and_then(|sha| reader.keyspace().scripts.find_for_read(&sha));
    let script = script.ok_or(NO_SCRIPT)?;
    let (keys, others) = split(args, Error::NOT_AN_INTEGER)?;
    run_read(reader, &*script?, keys, others, out)
}

fn run_read(
    reader: &Reader<'_>,
    script: &Script,
    keys: Args<'_>,
    others: Args<'_>,
    out: &mut dyn Sink,
) -> Outcome {
    run(Data::Reads(reader), script.flags(), keys, out, |budget, host| script.run(keys, others, budget, host))
}

/// Runs a script or a function with its commands, and sends its reply. `permissions` are its flags, if it has any.
fn run(
    data: Data<'_, '_>,
    permissions: Option<Permissions>,
    keys: Args<'_>,
    out: &mut dyn Sink,
    script: impl FnOnce(Budget, &mut dyn Host) -> kvorum_script::Outcome,
) -> Outcome {
    let (context, limits) = match &data {
        Data::Reads(reader) => (reader.context(), reader.keyspace().rules.limits),
        Data::Writes(writer) => (writer.context(), writer.rules().limits),
    };
    if let Some(flags) = permissions {
        if flags.no_cluster && context.owns.is_some() {
            return Err(Error::new("ERR Can not run script on cluster, 'no-cluster' flag is set."));
        }
        if !flags.no_writes && matches!(data, Data::Reads(_)) {
            return Err(Error::new("ERR Can not execute a script with write flag using *_ro command."));
        }
        if context.out_of_memory && !flags.allow_oom && !flags.no_writes {
            return Err(Error::new(
                "OOM allow-oom flag is not set on the script, can not run it when used memory > 'maxmemory'",
            ));
        }
    }
    let budget = Budget { work: limits.script_work, memory: limits.script_memory };
    let mut end = End::OutOfWork;
    // A fault of the interpreter would stop every replica, again after each restart. So the script ends like one that works for too long.
    let call = |data: Data<'_, '_>, out: &mut dyn Sink| {
        let mut commands = Commands::new(data, permissions, keys);
        let script = || script(budget, &mut commands);
        end = catch_unwind(AssertUnwindSafe(script)).map_or(End::OutOfWork, |outcome| outcome.end);
        let is_done = matches!(end, End::Reply(_) | End::Error(_));
        if end != End::Stopped {
            commands.finish(is_done, out);
        }
        is_done
    };
    match data {
        Data::Reads(_) => _ = call(data, out),
        Data::Writes(writer) => writer.attempt(|writer| call(Data::Writes(writer), out)),
    }
    match end {
        End::Reply(reply) => {
            reply::send(&reply, out);
            Ok(())
        }
        End::Error(text) => Err(Error::owned(text)),
        End::Stopped => Err(STOPPED),
        End::OutOfWork => Err(Error::new(
            "ERR The script was stopped and has changed nothing: it worked longer than script-work-limit allows",
        )),
        End::OutOfMemory => Err(Error::new(
            "ERR The script was stopped and has changed nothing: it needs more memory than script-memory-limit allows",
        )),
    }
}

fn load(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let sha = sha_of(args[2]);
    let script = writer.scripts().compiled(&sha, args[2])?;
    if writer.scripts().is_new(&sha, true) {
        writer.keyspace().admit_growth(args[2].len())?;
        writer.change_scripts("scriptload", &[&sha], |scripts| scripts.add(&sha, args[2], true));
    }
    out.bulk(script.sha().as_bytes());
    Ok(())
}

fn exists(reader: &Reader<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    out.array(args.len() - 2);
    for sha in &args[2..] {
        let exists = parse_sha(sha).is_some_and(|sha| reader.keyspace().scripts.contains(&sha));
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

fn debug(_: &Reader<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    if args[2].eq_ignore_ascii_case(b"no") {
        out.ok();
        return Ok(());
    }
    Err(Error::new(match args[2].to_ascii_lowercase().as_slice() {
        b"yes" | b"sync" => "ERR There is no debugger for scripts",
        _ => "ERR Use SCRIPT DEBUG YES/SYNC/NO",
    }))
}

fn kill(_: &Reader<'_>, _: Args<'_>, _: &mut dyn Sink) -> Outcome {
    Err(NOT_BUSY)
}

fn help(reader: &Reader<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    help::of_data(reader, args, help::level_1::SCRIPT, out);
    Ok(())
}
