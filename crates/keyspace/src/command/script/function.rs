//! FUNCTION and FCALL: libraries of functions that belong to the shard.

use super::{Call, Data, FLAGS, NOT_BUSY, check_mode, records, run, split, subcommand};
use crate::command::help;
use crate::{
    Args, Error, Feature, FeatureLevel, Keyspace, NullSink, Outcome, Reader, Sink, Writer,
    command::{Command, Run, counted},
    glob,
    keyspace::{libraries::StoredLibrary, scripts::Scripts},
    rdb::{self, DumpError},
};
use kvorum_script::Host;
use std::sync::Arc;
use std::time::Duration;

pub(super) const FCALL: Command =
    Command::new("fcall", -3, Run::Write(|writer, args, out| fcall(Data::Writes(writer), args, out)))
        .attempt(|reader, args, out| fcall(Data::Attempts(reader), args, out))
        .flags("calls_function")
        .flags(FLAGS)
        .keys(&[counted(2, "RW access update")])
        .usage("function numkeys [key [key ...]] [arg [arg ...]]")
        .about("scripting", "7.0.0", "Calls a function");
pub(super) const FCALL_RO: Command =
    Command::new("fcall_ro", -3, Run::Read(|reader, args, out| fcall(Data::Reads(reader), args, out)))
        .flags("readonly calls_function")
        .flags(FLAGS)
        .keys(&[counted(2, "RO access")])
        .usage("function numkeys [key [key ...]] [arg [arg ...]]")
        .about("scripting", "7.0.0", "Calls a read-only function");

const ALL_SHARDS: &str = "request_policy:all_shards response_policy:all_succeeded";

pub(super) const FUNCTION: Command = Command::new("function", -2, Run::Container)
    .about("scripting", "7.0.0", "Manages function libraries")
    .subcommands(&[
        subcommand("function|dump", 2, Run::Read(dump)).about(
            "scripting",
            "7.0.0",
            "Serializes all function libraries",
        ),
        subcommand("function|flush", -2, Run::Write(flush))
            .flags("write audited")
            .tips(ALL_SHARDS)
            .usage("[ASYNC | SYNC]")
            .about("scripting", "7.0.0", "Removes all libraries"),
        subcommand("function|delete", 3, Run::Write(delete))
            .flags("write audited")
            .tips(ALL_SHARDS)
            .usage("library-name")
            .about("scripting", "7.0.0", "Removes a library"),
        subcommand("function|restore", -3, Run::Write(restore))
            .flags("write denyoom compiles audited")
            .tips(ALL_SHARDS)
            .usage("serialized-value [FLUSH | APPEND | REPLACE]")
            .about("scripting", "7.0.0", "Adds the libraries of a FUNCTION DUMP"),
        subcommand("function|load", -3, Run::Write(load))
            .flags("write denyoom compiles")
            .tips(ALL_SHARDS)
            .usage("[REPLACE] function-code")
            .about("scripting", "7.0.0", "Adds a library"),
        subcommand("function|kill", 2, Run::Read(kill))
            .flags("allow_busy kills_function audited")
            .tips("request_policy:all_shards response_policy:one_succeeded")
            .about("scripting", "7.0.0", "Aborts running functions"),
        Command::new("function|help", 2, Run::Read(help)).flags("loading stale").about(
            "scripting",
            "7.0.0",
            "Describes the subcommands",
        ),
        subcommand("function|list", -2, Run::Read(list))
            .tips("nondeterministic_output_order")
            .usage("[LIBRARYNAME library-name-pattern] [WITHCODE]")
            .about("scripting", "7.0.0", "Lists libraries and their functions"),
        subcommand("function|stats", 2, Run::Read(stats))
            .flags("allow_busy")
            .tips("nondeterministic_output request_policy:all_shards response_policy:special")
            .about("scripting", "7.0.0", "Counts libraries and functions"),
    ]);

const NOT_FOUND: Error = Error::new("ERR Function not found");
const BAD_NUMBER: Error = Error::new("ERR Bad number of keys provided");

pub(super) fn fcall(mut data: Data<'_, '_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let (stored, function) = data.keyspace().scripts.function(args[1]).ok_or(NOT_FOUND)?;
    let (stored, name, permissions) = (Arc::clone(stored), function.name.clone(), Some(function.flags));
    let (keys, others) = split(args, BAD_NUMBER)?;
    let library = data.keyspace().scripts.compiled_library(&stored, data.context())?;
    // A library that was loaded at level 1 may register other functions when it sees another version.
    if !library.has(&name) {
        return Err(NOT_FOUND);
    }
    if let Data::Writes(writer) = &mut data {
        writer.savepoint();
    }
    let script = |budget, host: &mut dyn Host| {
        library.call(&name, keys, others, budget, host).expect("the library has this function")
    };
    let supervisor = data.context().supervisor;
    let report = |call| supervisor.inspect(|supervisor| supervisor.surroundings.runs_function(call));
    report(Some(args));
    let outcome = run(data, Call { permissions, keys, script: &script }, out);
    report(None);
    outcome
}

/// Compiles a library. Its source may run for a second.
fn compile(writer: &Writer<'_>, source: &[u8]) -> Result<Arc<StoredLibrary>, Error> {
    let version = writer.scripts().version();
    writer.context().run(true, || StoredLibrary::load(version, source)).map(Arc::new)
}

/// Checks that a library can be added to `scripts`.
fn admit(writer: &Writer<'_>, scripts: &Scripts, library: &StoredLibrary, replaces: bool) -> Outcome {
    scripts.admit_library(library, replaces)?;
    if writer.context().logs_effects() {
        scripts.admit_names(library)?;
    }
    Ok(())
}

fn load(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let (source, options) = args.split_last().ok_or(Error::SYNTAX)?;
    let mut replaces = false;
    for option in &options[2..] {
        if !option.eq_ignore_ascii_case(b"replace") {
            return Err(Error::quoting("ERR Unknown option given: ", option, ""));
        }
        replaces = true;
    }
    let library = compile(writer, source)?;
    admit(writer, writer.scripts(), &library, replaces)?;
    if writer.context().logs_effects() {
        records::add_library(writer, &library)?;
    } else {
        writer.change_scripts("funcload", &[source], |scripts| scripts.add_library(Arc::clone(&library)));
    }
    out.bulk(library.name.as_bytes());
    Ok(())
}

fn delete(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let name = std::str::from_utf8(args[2]).unwrap_or_default();
    if !writer.scripts().libraries().contains_key(name) {
        return Err(Error::new("ERR Library not found"));
    }
    writer.change_scripts("funcdelete", &[args[2]], |scripts| scripts.remove_library(name));
    writer.supersede_incoming(Some(name));
    out.ok();
    Ok(())
}

fn flush(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    if args.len() > 3 && writer.scripts().level.supports(Feature::Redis86) {
        return Err(Error::unknown_subcommand_or_arity("function", args[1]));
    }
    check_mode(args, "ERR FUNCTION FLUSH only supports SYNC|ASYNC option")?;
    writer.change_scripts("funcflush", &[], Scripts::flush_libraries);
    writer.supersede_incoming(None);
    out.ok();
    Ok(())
}

fn list(reader: &Reader<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let (mut pattern, mut with_code) = (None, false);
    let mut options = &args[2..];
    while let [option, rest @ ..] = options {
        options = rest;
        if !with_code && option.eq_ignore_ascii_case(b"withcode") {
            with_code = true;
        } else if pattern.is_none() && option.eq_ignore_ascii_case(b"libraryname") {
            let (name, rest) =
                rest.split_first().ok_or(Error::new("ERR library name argument was not given"))?;
            (pattern, options) = (Some(*name), rest);
        } else {
            return Err(Error::quoting("ERR Unknown argument ", option, ""));
        }
    }
    let matches = |name: &str| pattern.is_none_or(|pattern| glob::matches(pattern, name.as_bytes(), true));
    let libraries = reader.keyspace().scripts.libraries();
    let shown: Vec<_> = libraries.values().filter(|stored| matches(&stored.name)).collect();
    out.array(shown.len());
    for library in shown {
        out.map(if with_code { 4 } else { 3 });
        out.bulk(b"library_name");
        out.bulk(library.name.as_bytes());
        out.bulk(b"engine");
        out.bulk(b"LUA");
        out.bulk(b"functions");
        out.array(library.functions.len());
        for function in &library.functions {
            out.map(3);
            out.bulk(b"name");
            out.bulk(function.name.as_bytes());
            out.bulk(b"description");
            out.bulk_or_null(function.description.as_deref());
            out.bulk(b"flags");
            out.set(function.flags.names().count());
            function.flags.names().for_each(|flag| out.simple(flag));
        }
        if with_code {
            out.bulk(b"library_code");
            out.bulk(&library.source);
        }
    }
    Ok(())
}

/// A call of a function that has not returned yet.
#[derive(Clone, Debug)]
pub struct RunningFunction {
    /// The FCALL or FCALL_RO command.
    pub command: Vec<Vec<u8>>,
    /// The time since it started.
    pub duration: Duration,
}

fn stats(reader: &Reader<'_>, _: Args<'_>, out: &mut dyn Sink) -> Outcome {
    function_stats(reader.keyspace(), None, out);
    Ok(())
}

/// Writes the reply to FUNCTION STATS.
pub fn function_stats(keyspace: &Keyspace, running: Option<&RunningFunction>, out: &mut dyn Sink) {
    let libraries = keyspace.scripts.libraries();
    out.map(2);
    out.bulk(b"running_script");
    if let Some(RunningFunction { command, duration }) = running {
        out.map(3);
        out.bulk(b"name");
        out.bulk_or_null(command.get(1).map(Vec::as_slice));
        out.bulk(b"command");
        out.array(command.len());
        for argument in command {
            out.bulk(argument);
        }
        out.bulk(b"duration_ms");
        out.int(duration.as_millis().try_into().unwrap_or(i64::MAX));
    } else {
        out.null();
    }
    out.bulk(b"engines");
    out.map(1);
    out.bulk(b"LUA");
    out.map(2);
    out.bulk(b"libraries_count");
    out.count(libraries.len());
    out.bulk(b"functions_count");
    out.count(libraries.values().map(|stored| stored.functions.len()).sum());
}

fn dump(reader: &Reader<'_>, _: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let libraries = reader.keyspace().scripts.libraries();
    out.bulk(&rdb::dump_libraries(libraries.values().map(|stored| &*stored.source)));
    Ok(())
}

fn restore(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    const POLICY: Error =
        Error::new("ERR Wrong restore policy given, value should be either FLUSH, APPEND or REPLACE.");
    let policy = match &args[3..] {
        [] => b"append".to_vec(),
        [policy] => policy.to_ascii_lowercase(),
        _ if writer.scripts().level.supports(Feature::Redis86) => {
            return Err(Error::unknown_subcommand_or_arity("function", args[1]));
        }
        _ => return Err(Error::wrong_arity("function|restore")),
    };
    if !matches!(policy.as_slice(), b"append" | b"flush" | b"replace") {
        return Err(POLICY);
    }
    let sources =
        rdb::restore_libraries(args[2], writer.keyspace().scratch_bytes()).map_err(|error| match error {
            DumpError::Footer => Error::new("ERR DUMP payload version or checksum are wrong"),
            DumpError::Value => Error::new("ERR given type is not a function"),
            DumpError::TooLarge => Error::OVER_SERVER_MEMORY,
        })?;
    // All of them must fit, otherwise nothing changes.
    let mut after = writer.scripts().clone();
    if policy == b"flush" {
        after.flush_libraries();
    }
    let mut libraries = Vec::new();
    for source in &sources {
        let library = compile(writer, source)?;
        let replaces = policy == b"replace";
        let is_taken = !replaces && after.libraries().contains_key(&library.name);
        if is_taken && after.level.supports(Feature::UnquotedLibrary) {
            return Err(Error::owned(format!("ERR Library {} already exists", library.name)));
        }
        admit(writer, &after, &library, replaces)?;
        after.add_library(Arc::clone(&library));
        libraries.push(library);
    }
    if !writer.context().logs_effects() {
        writer.change_scripts("funcrestore", &[args[2], &policy], |scripts| *scripts = after);
    } else {
        if policy == b"flush" {
            writer.run_recorded(flush, &[b"function", b"flush"], &mut NullSink)?;
        }
        libraries.iter().try_for_each(|library| records::add_library(writer, library))?;
    }
    out.ok();
    Ok(())
}

fn kill(_: &Reader<'_>, _: Args<'_>, _: &mut dyn Sink) -> Outcome {
    Err(NOT_BUSY)
}

fn help(reader: &Reader<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    help::of_data(reader, args, out);
    Ok(())
}
