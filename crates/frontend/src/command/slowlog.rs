//! SLOWLOG: the last slow commands of this port.

use super::{Answer, Call, DONE, help, in_order, integer, serve};
use kvorum_keyspace::{Command, Error, Run, Sink};

pub(super) static COMMANDS: &[Command] = &[Command::new("slowlog", -2, Run::Container)
    .about("server", "2.2.12", "Inspects the slow log")
    .subcommands(&[
        serve("slowlog|get", -2, &in_order(get))
            .flags("admin loading stale inspects")
            .tips("request_policy:all_nodes nondeterministic_output")
            .usage("[count]")
            .about("server", "2.2.12", "Lists recent slow commands"),
        serve("slowlog|len", 2, &in_order(len))
            .flags("admin loading stale inspects")
            .tips("request_policy:all_nodes response_policy:agg_sum nondeterministic_output")
            .about("server", "2.2.12", "Counts slow log entries"),
        serve("slowlog|reset", 2, &in_order(reset))
            .flags("admin loading stale")
            .tips("request_policy:all_nodes response_policy:all_succeeded")
            .about("server", "2.2.12", "Clears the slow log"),
        serve("slowlog|help", 2, &in_order(help)).flags("loading stale").about(
            "server",
            "6.2.0",
            "Describes the subcommands",
        ),
    ])];

/// Entries that SLOWLOG GET shows without a count.
const SHOWN: usize = 10;

fn len(Call { context, out, .. }: Call<'_>) -> Answer {
    out.count(context.port.slowlog.len());
    DONE
}

fn reset(Call { context, out, .. }: Call<'_>) -> Answer {
    context.port.slowlog.reset();
    out.ok();
    DONE
}

fn get(Call { args, context, out, .. }: Call<'_>) -> Answer {
    if args.len() > 3 {
        return Err(Error::unknown_subcommand_or_arity("slowlog", args[1]));
    }
    const RANGE: Error = Error::new("ERR count should be greater than or equal to -1");
    let count = match args.get(2).map(|count| integer(count)) {
        None => SHOWN,
        Some(Ok(-1)) => usize::MAX,
        Some(count) => usize::try_from(count.map_err(|_| RANGE)?).map_err(|_| RANGE)?,
    };
    let entries = context.port.slowlog.newest(count);
    out.array(entries.len());
    for entry in entries {
        out.array(6);
        out.int(entry.id.cast_signed());
        out.int(entry.at_s.cast_signed());
        out.int(i64::try_from(entry.took.as_micros()).unwrap_or(i64::MAX));
        out.array(entry.args.len());
        entry.args.iter().for_each(|arg| out.bulk(arg));
        out.bulk(entry.peer.to_string().as_bytes());
        out.bulk(&entry.name);
    }
    DONE
}
