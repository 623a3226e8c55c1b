//! FUNCTION and FCALL: libraries of functions that belong to the shard.

use super::{Data, FLAGS, NOT_BUSY, check_mode, run, split, subcommand};
use crate::command::help;
use crate::{
    Args, Error, Outcome, Reader, Sink, Writer,
    command::{Command, Run, counted},
    glob,
    keyspace::scripts::{Scripts, StoredLibrary},
    rdb::{self, DumpError},
};
use kvorum_script::Library;
use std::sync::Arc;

pub(super) const FCALL: Command = Command::new("fcall", -3, Run::Write(fcall))
    .flags("calls_function")
    .flags(FLAGS)
    .keys(&[counted(2, "RW access update")])
    .usage("function numkeys [key [key ...]] [arg [arg ...]]")
    .about("scripting", "7.0.0", "Calls a function");
pub(super) const FCALL_RO: Command = Command::new("fcall_ro", -3, Run::Read(fcall_ro))
    .flags("readonly calls_function")
    .flags(FLAGS)
    .keys(&[counted(2, "RO access")])
    .usage("function numkeys [key [key ...]] [arg [arg ...]]")
    .about("scripting", "7.0.0", "Calls a function that only reads");

const ALL_SHARDS: &str = "request_policy:all_shards response_policy:all_succeeded";

pub(super) const FUNCTION: Command = Command::new("function", -2, Run::Container)
    .about("scripting", "7.0.0", "Commands about functions")
    .subcommands(&[
        subcommand("function|dump", 2, Run::Read(dump)).about("scripting", "7.0.0", "All libraries as bytes"),
        subcommand("function|flush", -2, Run::Write(flush))
            .flags("write")
            .tips(ALL_SHARDS)
            .usage("[ASYNC | SYNC]")
            .about("scripting", "7.0.0", "Removes all libraries"),
        subcommand("function|delete", 3, Run::Write(delete))
            .flags("write")
            .tips(ALL_SHARDS)
            .usage("library-name")
            .about("scripting", "7.0.0", "Removes a library"),
        subcommand("function|restore", -3, Run::Write(restore))
            .flags("write denyoom")
            .tips(ALL_SHARDS)
            .usage("serialized-value [FLUSH | APPEND | REPLACE]")
            .about("scripting", "7.0.0", "Adds the libraries of a FUNCTION DUMP"),
        subcommand("function|load", -3, Run::Write(load))
            .flags("write denyoom")
            .tips(ALL_SHARDS)
            .usage("[REPLACE] function-code")
            .about("scripting", "7.0.0", "Adds a library"),
        subcommand("function|kill", 2, Run::Read(kill))
            .flags("allow_busy kills_function")
            .tips("request_policy:all_shards response_policy:one_succeeded")
            .about("scripting", "7.0.0", "Ends long functions that only read"),
        Command::new("function|help", 2, Run::Read(help)).flags("loading stale").about(
            "scripting",
            "7.0.0",
            "The subcommands",
        ),
        subcommand("function|list", -2, Run::Read(list))
            .tips("nondeterministic_output_order")
            .usage("[LIBRARYNAME library-name-pattern] [WITHCODE]")
            .about("scripting", "7.0.0", "The libraries and their functions"),
        subcommand("function|stats", 2, Run::Read(stats))
            .flags("allow_busy")
            .tips("nondeterministic_output request_policy:all_shards response_policy:special")
            .about("scripting", "7.0.0", "Numbers of libraries and functions"),
    ]);

const NOT_FOUND: Error = Error::new("ERR Function not found");
const BAD_NUMBER: Error = Error::new("ERR Bad number of keys provided");

fn fcall(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let library = writer.scripts().library_of(args[1]).cloned();
    call(Data::Writes(writer), library, args, out)
}

fn fcall_ro(reader: &Reader<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let library = reader.keyspace().scripts.library_of(args[1]).cloned();
    call(Data::Reads(reader), library, args, out)
}

fn call(data: Data<'_, '_>, library: Option<Arc<Library>>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let library = library.ok_or(NOT_FOUND)?;
    let function = library.functions().iter().find(|function| function.name.as_bytes() == args[1]);
    let function = function.ok_or(NOT_FOUND)?;
    let (keys, others) = split(args, BAD_NUMBER)?;
    run(data, Some(function.flags), keys, out, |budget, host| {
        let outcome = library.call(&function.name, keys, others, budget, host);
        outcome.expect("the library has this function")
    })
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
    let stored = writer.scripts().prepare(source, replaces)?;
    let name = stored.library.name().to_owned();
    add(writer, stored);
    out.bulk(name.as_bytes());
    Ok(())
}

fn add(writer: &mut Writer<'_>, stored: StoredLibrary) {
    let source = Arc::clone(&stored.source);
    writer.change_scripts("funcload", &[&source], |scripts| scripts.add_library(stored));
}

fn delete(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let name = std::str::from_utf8(args[2]).unwrap_or_default();
    if !writer.scripts().libraries().contains_key(name) {
        return Err(Error::new("ERR Library not found"));
    }
    writer.change_scripts("funcdelete", &[args[2]], |scripts| scripts.remove_library(name));
    out.ok();
    Ok(())
}

fn flush(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    check_mode(args, "ERR FUNCTION FLUSH only supports SYNC|ASYNC option")?;
    writer.change_scripts("funcflush", &[], Scripts::flush_libraries);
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
    let shown: Vec<_> = libraries.values().filter(|stored| matches(stored.library.name())).collect();
    out.array(shown.len());
    for StoredLibrary { source, library } in shown {
        out.map(if with_code { 4 } else { 3 });
        out.bulk(b"library_name");
        out.bulk(library.name().as_bytes());
        out.bulk(b"engine");
        out.bulk(b"LUA");
        out.bulk(b"functions");
        out.array(library.functions().len());
        for function in library.functions() {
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
            out.bulk(source);
        }
    }
    Ok(())
}

fn stats(reader: &Reader<'_>, _: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let libraries = reader.keyspace().scripts.libraries();
    out.map(2);
    out.bulk(b"running_script");
    out.null();
    out.bulk(b"engines");
    out.map(1);
    out.bulk(b"LUA");
    out.map(2);
    out.bulk(b"libraries_count");
    out.count(libraries.len());
    out.bulk(b"functions_count");
    out.count(libraries.values().map(|stored| stored.library.functions().len()).sum());
    Ok(())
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
    for source in &sources {
        after.add_library(after.prepare(source, policy == b"replace")?);
    }
    writer.change_scripts("funcrestore", &[args[2], &policy], |scripts| *scripts = after);
    out.ok();
    Ok(())
}

fn kill(_: &Reader<'_>, _: Args<'_>, _: &mut dyn Sink) -> Outcome {
    Err(NOT_BUSY)
}

fn help(reader: &Reader<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    help::of_data(reader, args, help::level_1::FUNCTION, out);
    Ok(())
}
