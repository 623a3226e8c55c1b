//! XINFO: facts about streams, groups and consumers.

use super::{
    Command, Run, Work, key, no_group_of_key, of_record, reading, reply_entries, reply_entry, reply_id,
};
use crate::command::help;
use crate::value::Rules;
use crate::{
    Args, Error, Feature, FeatureLevel, Outcome, Reader, Sink,
    command::number,
    value::stream::{Entries, Entry, Group, Id, NEVER, Stream},
};

pub(super) const XINFO: Command = Command::new("xinfo", -2, Run::Container)
    .about("stream", "5.0.0", "Inspects streams and consumer groups")
    .subcommands(&[
        reading("xinfo|stream", -3, stream)
            .flags("shows_groups")
            .keys(&[key(2, "RO access")])
            .work(Work::COUNT_OR_FEW)
            .usage("key [FULL [COUNT count]]")
            .about("stream", "5.0.0", "Describes a stream"),
        reading("xinfo|groups", 3, groups)
            .flags("shows_groups")
            .keys(&[key(2, "RO access")])
            .work(Work::Constant)
            .usage("key")
            .about("stream", "5.0.0", "Lists the groups of a stream"),
        reading("xinfo|consumers", 4, consumers)
            .flags("shows_groups")
            .keys(&[key(2, "RO access")])
            .tips("nondeterministic_output")
            .work(Work::Constant)
            .usage("key groupname")
            .about("stream", "5.0.0", "Lists the consumers of a group"),
        Command::new("xinfo|help", 2, Run::Read(help)).flags("loading stale").about(
            "stream",
            "5.0.0",
            "Describes the subcommands",
        ),
    ]);

fn help(reader: &Reader<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    help::of_data(reader, args, out);
    Ok(())
}

fn read_stream<'a>(reader: &'a Reader<'_>, args: Args<'_>) -> Result<&'a Stream, Error> {
    of_record(reader.get(args[2]))?.ok_or(Error::NO_SUCH_KEY)
}

/// Whether consumers have the second time, which came with Redis 7.2.
fn shows_activity(reader: &Reader<'_>) -> bool {
    reader.keyspace().rules.level.supports(Feature::ConsumerActivity)
}

fn number_field(name: &str, number: u64, out: &mut dyn Sink) {
    out.bulk(name.as_bytes());
    out.int(number.cast_signed());
}

fn id_field(name: &str, id: Id, out: &mut dyn Sink) {
    out.bulk(name.as_bytes());
    reply_id(id, out);
}

fn int_or_null(number: Option<i64>, out: &mut dyn Sink) {
    match number {
        Some(number) => out.int(number),
        None => out.null(),
    }
}

fn stream(reader: &Reader<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    const DEFAULT_COUNT: usize = 10;
    let stream = read_stream(reader, args)?;
    let unknown = || Error::unknown_subcommand_or_arity("xinfo", args[1]);
    let count = match &args[3..] {
        [] => None,
        [full, rest @ ..] if full.eq_ignore_ascii_case(b"full") => match rest {
            [] => Some(DEFAULT_COUNT),
            [option, count] if option.eq_ignore_ascii_case(b"count") => {
                Some(usize::try_from(number::integer(count)?).unwrap_or(DEFAULT_COUNT))
            }
            _ => return Err(unknown()),
        },
        _ => return Err(unknown()),
    };
    let entries = &stream.entries;
    let level = reader.keyspace().rules.level;
    let idempotency = idempotency_fields(stream);
    let idempotency = if level.supports(Feature::Redis86) { &idempotency[..] } else { &[] };
    out.map(idempotency.len() + if count.is_some() { 9 } else { 10 });
    number_field("length", entries.len() as u64, out);
    number_field("radix-tree-keys", entries.blocks() as u64, out);
    number_field("radix-tree-nodes", entries.radix_nodes() as u64, out);
    id_field("last-generated-id", entries.last, out);
    id_field("max-deleted-entry-id", entries.deleted, out);
    number_field("entries-added", entries.added, out);
    id_field("recorded-first-entry-id", entries.first(), out);
    for (name, number) in idempotency {
        number_field(name, *number, out);
    }
    match count {
        None => {
            number_field("groups", stream.groups().len() as u64, out);
            entry_field("first-entry", entries.iter().next(), out);
            entry_field("last-entry", entries.range_back(Id::MIN, Id::MAX).next(), out);
        }
        Some(count) => {
            out.bulk(b"entries");
            reply_entries(|| entries.iter(), count, out);
            out.bulk(b"groups");
            out.array(stream.groups().len());
            stream.groups().for_each(|(name, group)| {
                whole_group((name, group), entries, count, &reader.keyspace().rules, out)
            });
        }
    }
    Ok(())
}

fn idempotency_fields(stream: &Stream) -> [(&'static str, u64); 6] {
    let state = stream.idempotency();
    [
        ("idmp-duration", state.window().duration_s.into()),
        ("idmp-maxsize", state.window().size.into()),
        ("pids-tracked", state.producers().len() as u64),
        ("iids-tracked", state.len() as u64),
        ("iids-added", state.added),
        ("iids-duplicates", state.duplicates),
    ]
}

fn entry_field(name: &str, entry: Option<Entry<'_>>, out: &mut dyn Sink) {
    out.bulk(name.as_bytes());
    match entry {
        Some(entry) => reply_entry(entry, out),
        None => out.null(),
    }
}

/// A group with up to `count` pending entries of its own and of each consumer; 0 stands for all.
fn whole_group(
    (name, group): (&[u8], &Group),
    entries: &Entries,
    count: usize,
    rules: &Rules,
    out: &mut dyn Sink,
) {
    let level = rules.level;
    let wall = |shard_ms| rules.limits.clock_offset.to_wall_signed(shard_ms);
    let most = if count == 0 { usize::MAX } else { count };
    let shows_activity = level.supports(Feature::ConsumerActivity);
    out.map(7);
    out.bulk(b"name");
    out.bulk(name);
    id_field("last-delivered-id", group.last, out);
    counters(group, entries, level, out);
    number_field("pel-count", group.len() as u64, out);
    out.bulk(b"pending");
    out.array(group.len().min(most));
    for pending in group.pending(Id::MIN).take(most) {
        out.array(4);
        reply_id(pending.id, out);
        out.bulk(group.name(pending.consumer));
        out.int(wall(pending.delivered_ms));
        out.int(pending.deliveries.cast_signed());
    }
    out.bulk(b"consumers");
    out.array(group.consumers().len());
    for (name, consumer) in group.consumers() {
        out.map(4 + usize::from(shows_activity));
        out.bulk(b"name");
        out.bulk(name);
        out.bulk(b"seen-time");
        out.int(wall(group.seen_ms(consumer)));
        if shows_activity {
            out.bulk(b"active-time");
            out.int(wall(group.active_ms(consumer)));
        }
        let len = group.len_of(consumer);
        number_field("pel-count", len as u64, out);
        out.bulk(b"pending");
        out.array(len.min(most));
        for pending in group.owned(consumer, Id::MIN).take(most).filter_map(|id| group.get(id)) {
            out.array(3);
            reply_id(pending.id, out);
            out.int(wall(pending.delivered_ms));
            out.int(pending.deliveries.cast_signed());
        }
    }
}

fn counters(group: &Group, entries: &Entries, level: u16, out: &mut dyn Sink) {
    out.bulk(b"entries-read");
    int_or_null(group.entries_read(entries, level).map(u64::cast_signed), out);
    out.bulk(b"lag");
    int_or_null(group.lag(entries, level), out);
}

fn groups(reader: &Reader<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let stream = read_stream(reader, args)?;
    out.array(stream.groups().len());
    for (name, group) in stream.groups() {
        out.map(6);
        out.bulk(b"name");
        out.bulk(name);
        number_field("consumers", group.consumers().len() as u64, out);
        number_field("pending", group.len() as u64, out);
        id_field("last-delivered-id", group.last, out);
        counters(group, &stream.entries, reader.keyspace().rules.level, out);
    }
    Ok(())
}

fn consumers(reader: &Reader<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let stream = read_stream(reader, args)?;
    let group = stream.group(args[3]).ok_or_else(|| no_group_of_key(args[2], args[3]))?;
    let now_ms = reader.now_ms().cast_signed();
    out.array(group.consumers().len());
    for (name, consumer) in group.consumers() {
        out.map(3 + usize::from(shows_activity(reader)));
        out.bulk(b"name");
        out.bulk(name);
        number_field("pending", group.len_of(consumer) as u64, out);
        out.bulk(b"idle");
        out.int(now_ms.wrapping_sub(group.seen_ms(consumer)).max(0));
        if shows_activity(reader) {
            out.bulk(b"inactive");
            out.int(match group.active_ms(consumer) {
                NEVER => NEVER,
                active_ms => now_ms.wrapping_sub(active_ms).max(0),
            });
        }
    }
    Ok(())
}
