//! SLOWLOG: the last slow commands of this port. An endpoint merges the logs of all ports and servers.

use crate::command::endpoint::servers::{self, Broadcast, Ports};
use crate::command::handlers::{Handlers, handle};
use bytes::Bytes;
use kvorum_connection::command::{Answer, Call, DONE, integer};
use kvorum_connection::stats::slowlog::SlowLogEntry;
use kvorum_keyspace::{Args, Error, Sink};
use kvorum_resp::RespSink;
use kvorum_resp::client::Reply;

pub(in crate::command) static HANDLERS: &[Handlers] = &[
    handle("slowlog|get", get).in_parts(Ports::All, get_with_times, merged),
    handle("slowlog|len", len).on_servers(Ports::All, total_len),
    handle("slowlog|reset", reset).on_servers(Ports::All, servers::change_all),
];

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

fn parse_count(args: Args<'_>) -> Result<usize, Error> {
    if args.len() > 3 {
        return Err(Error::unknown_subcommand_or_arity("slowlog", args[1]));
    }
    const RANGE: Error = Error::new("ERR count should be greater than or equal to -1");
    Ok(match args.get(2).map(|count| integer(count)) {
        None => SHOWN,
        Some(Ok(-1)) => usize::MAX,
        Some(count) => usize::try_from(count.map_err(|_| RANGE)?).map_err(|_| RANGE)?,
    })
}

fn get(Call { args, context, out, .. }: Call<'_>) -> Answer {
    let entries = context.port.slowlog.newest(parse_count(args)?);
    out.array(entries.len());
    for entry in entries {
        write_entry(entry.id, &entry, out);
    }
    DONE
}

fn write_entry(id: u64, entry: &SlowLogEntry, out: &mut RespSink) {
    out.array(6);
    out.int(id.cast_signed());
    out.int(entry.at_s.cast_signed());
    out.int(i64::try_from(entry.took.as_micros()).unwrap_or(i64::MAX));
    out.array(entry.args.len());
    entry.args.iter().for_each(|arg| out.bulk(arg));
    out.bulk(entry.peer.to_string().as_bytes());
    out.bulk(&entry.name);
}

/// A port's part of [`merged`]: its next ID, and its entries with their exact times in place of IDs.
fn get_with_times(Call { args, context, out, .. }: Call<'_>) -> Answer {
    let entries = context.port.slowlog.newest(parse_count(args)?);
    out.array(2);
    out.int(context.port.slowlog.added().cast_signed());
    out.array(entries.len());
    for entry in entries {
        write_entry(entry.at_us, &entry, out);
    }
    DONE
}

fn decode(replies: Vec<Bytes>) -> impl Iterator<Item = Reply> {
    replies.into_iter().filter_map(|mut reply| Reply::decode_trusted(&mut reply))
}

fn parse_entry(entry: &Reply) -> Option<SlowLogEntry> {
    Some(SlowLogEntry {
        id: 0,
        at_us: entry.element(0).integer()?,
        at_s: entry.element(1).integer()?,
        took: std::time::Duration::from_micros(entry.element(2).integer()?),
        args: entry.element(3).elements().iter().map(|arg| arg.bytes().to_vec()).collect(),
        peer: entry.element(4).text().parse().ok()?,
        proxy: None,
        name: entry.element(5).bytes().to_vec(),
    })
}

/// Numbers the entries as one log would, because collectors find new ones by ID.
fn merged(call: Call<'_>) -> Answer {
    let count = parse_count(call.args)?.min(call.context.port.settings.slowlog_max_len());
    Broadcast::new(&call).read(move |logs, out| {
        let mut id: u64 = 0;
        let mut entries = Vec::new();
        for log in decode(logs) {
            id = id.saturating_add(log.element(0).integer().unwrap_or(0));
            entries.extend(log.element(1).elements().iter().filter_map(parse_entry));
        }
        entries.sort_by_key(|entry| std::cmp::Reverse(entry.at_us));
        entries.truncate(count);
        out.array(entries.len());
        for entry in entries {
            id = id.saturating_sub(1);
            write_entry(id, &entry, out);
        }
    })
}

fn total_len(call: Call<'_>) -> Answer {
    let max_len = call.context.port.settings.slowlog_max_len();
    Broadcast::new(&call).read(move |lens, out| {
        let total: usize = decode(lens).filter_map(|len| len.integer::<usize>()).sum();
        out.count(total.min(max_len));
    })
}
