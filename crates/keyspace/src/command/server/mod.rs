//! Commands on whole databases, and those subcommands of MEMORY and DEBUG that are about data.

pub mod debug;
pub mod memory;

use super::{Command, Run, Work, generic::swapdb, key, number, read, write};
use crate::{Args, Error, Outcome, Reader, Sink, Writer};

pub(super) static COMMANDS: &[Command] = &[
    read("dbsize", 1, dbsize)
        .flags("fast all_keys")
        .categories("keyspace")
        .tips("request_policy:all_shards response_policy:agg_sum")
        .about("server", "1.0.0", "Counts the database's keys"),
    write("flushall", -1, flushall)
        .flags("audited all_keys")
        .categories("dangerous keyspace")
        .tips("request_policy:all_shards response_policy:all_succeeded")
        .usage("[ASYNC | SYNC]")
        .using_databases(crate::DatabaseUse::All)
        .about("server", "1.0.0", "Empties all databases"),
    write("flushdb", -1, flushdb)
        .flags("audited all_keys flushes_database")
        .categories("dangerous keyspace")
        .tips("request_policy:all_shards response_policy:all_succeeded")
        .usage("[ASYNC | SYNC]")
        .about("server", "1.0.0", "Empties the selected database"),
    write("swapdb", 3, swapdb)
        .flags("fast audited")
        .categories("dangerous keyspace")
        .refused_in_cluster(|_| Some(Error::new("ERR SWAPDB is not allowed in cluster mode")))
        .leaves_database(|_, _| Some("SWAPDB"))
        .database_arguments(|_| 1..3)
        .using_databases(crate::DatabaseUse::None)
        .usage("index1 index2")
        .about("server", "4.0.0", "Exchanges the contents of two databases"),
    Command::new("memory", -2, Run::Container).subcommands(&[memory::USAGE]),
    Command::new("debug", -2, Run::Container).flags("protected").opaque().subcommands(&[
        debug::DIGEST,
        debug::DIGEST_VALUE,
        debug::OBJECT,
        debug::POPULATE,
    ]),
];

fn dbsize(reader: &Reader<'_>, _: Args<'_>, out: &mut dyn Sink) -> Outcome {
    out.count(reader.len());
    Ok(())
}

fn flushall(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    check_flush_mode(args)?;
    writer.flush_all();
    out.ok();
    Ok(())
}

fn flushdb(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    check_flush_mode(args)?;
    writer.flush();
    out.ok();
    Ok(())
}

/// ASYNC and SYNC are accepted and do the same: removing all keys is cheap in both modes, because their memory is freed
/// later.
pub(super) fn check_flush_mode(args: Args<'_>) -> Outcome {
    match args {
        [_] => Ok(()),
        [_, mode] if mode.eq_ignore_ascii_case(b"sync") || mode.eq_ignore_ascii_case(b"async") => Ok(()),
        _ => Err(Error::SYNTAX),
    }
}
