//! OBJECT: the encoding of a value, and the time of its last use.

use super::{Command, Run, Work, key, read};
use crate::command::help;
use crate::{Args, Outcome, Reader, Record, Sink};

pub(super) const OBJECT: Command = Command::new("object", -2, Run::Container)
    .about("generic", "2.2.3", "Inspects how a value is stored")
    .subcommands(&[
        read("object|encoding", 3, encoding)
            .keys(&[key(2, "RO")])
            .tips("nondeterministic_output")
            .work(Work::Constant)
            .usage("key")
            .about("generic", "2.2.3", "Returns a value's encoding"),
        read("object|freq", 3, freq)
            .flags("per_replica")
            .keys(&[key(2, "RO")])
            .tips("nondeterministic_output")
            .work(Work::Constant)
            .usage("key")
            .about("generic", "4.0.0", "Returns a key's LFU counter"),
        read("object|idletime", 3, idletime)
            .flags("per_replica")
            .keys(&[key(2, "RO")])
            .tips("nondeterministic_output")
            .work(Work::Constant)
            .usage("key")
            .about("generic", "2.2.3", "Returns a key's idle time in seconds"),
        read("object|refcount", 3, refcount)
            .keys(&[key(2, "RO")])
            .tips("nondeterministic_output")
            .work(Work::Constant)
            .usage("key")
            .about("generic", "2.2.3", "Returns a value's reference count"),
        Command::new("object|help", 2, Run::Read(help)).flags("loading stale").about(
            "generic",
            "6.2.0",
            "Describes the subcommands",
        ),
    ]);

fn help(reader: &Reader<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    help::of_data(reader, args, out);
    Ok(())
}

fn encoding(reader: &Reader<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    of_key(reader, args, out, |record, out| {
        out.bulk(record.shown_encoding(args[2], reader.keyspace().rules.level).as_bytes());
        Ok(())
    })
}

fn idletime(reader: &Reader<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    of_key(reader, args, out, |record, out| {
        if reader.keyspace().limits().policy(reader.db()).counts_uses() {
            return Err(crate::Error::new(
                "ERR An LFU maxmemory policy is selected, idle time not tracked. Please note that when switching between policies at runtime LRU and LFU data will take some time to adjust.",
            ));
        }
        out.int(record.idle_seconds(reader.now_ms()).into());
        Ok(())
    })
}

fn refcount(reader: &Reader<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    of_key(reader, args, out, |record, out| {
        out.int(record.refcount(reader.keyspace().rules.level));
        Ok(())
    })
}

/// Without an LFU policy, the hot keys give a number that also grows with the logarithm of the uses.
fn freq(reader: &Reader<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    of_key(reader, args, out, |record, out| {
        let policy = reader.keyspace().limits().policy(reader.db());
        if policy.counts_uses() {
            out.int(record.used.frequency(policy, reader.now_ms()).into());
            return Ok(());
        }
        let hot_keys = reader.keyspace().hot_keys(reader.now_ms());
        let found = hot_keys.iter().find(|hot| hot.db == reader.db() && hot.key == args[2]);
        out.int(found.map_or(0, |hot| 12 * i64::from(hot.per_second.max(1).ilog2())).min(255));
        Ok(())
    })
}

/// Replies with data about the record of a key; null when the key does not exist.
fn of_key(
    reader: &Reader<'_>,
    args: Args<'_>,
    out: &mut dyn Sink,
    reply: impl FnOnce(Record<'_>, &mut dyn Sink) -> Outcome,
) -> Outcome {
    match reader.look_silently(args[2]) {
        Some(record) => reply(record, out),
        None => {
            out.null();
            Ok(())
        }
    }
}
