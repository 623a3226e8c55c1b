//! XGROUP: consumer groups and their consumers.

use super::{
    Command, Run, change, exact_id, id_or_end, key, no_group_of_key, of_record, see_consumer, write,
};
use crate::command::help;
use crate::{
    Args, Error, Feature, FeatureLevel, Outcome, Reader, Sink, Writer,
    command::number,
    value::stream::{Entries, Group, Id},
};

pub(super) const XGROUP: Command = Command::new("xgroup", -2, Run::Container)
    .about("stream", "5.0.0", "Manages consumer groups")
    .subcommands(&[
        write("xgroup|create", -5, create)
            .flags("denyoom")
            .keys(&[key(2, "RW insert")])
            .usage("key groupname <id | $> [MKSTREAM] [ENTRIESREAD entries_read]")
            .about("stream", "5.0.0", "Adds a consumer group to a stream"),
        write("xgroup|setid", -5, setid)
            .keys(&[key(2, "RW update")])
            .usage("key groupname <id | $> [ENTRIESREAD entries_read]")
            .about("stream", "5.0.0", "Sets a consumer group's read position"),
        write("xgroup|destroy", 4, destroy).keys(&[key(2, "RW delete")]).usage("key groupname").about(
            "stream",
            "5.0.0",
            "Deletes a consumer group",
        ),
        write("xgroup|createconsumer", 5, createconsumer)
            .flags("denyoom")
            .keys(&[key(2, "RW insert")])
            .usage("key groupname consumername")
            .about("stream", "6.2.0", "Adds a consumer to a group"),
        write("xgroup|delconsumer", 5, delconsumer)
            .keys(&[key(2, "RW delete")])
            .usage("key groupname consumername")
            .about("stream", "5.0.0", "Removes a consumer with its pending entries"),
        Command::new("xgroup|help", 2, Run::Read(help)).flags("loading stale").about(
            "stream",
            "5.0.0",
            "Describes the subcommands",
        ),
    ]);

fn help(reader: &Reader<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    help::of_data(reader, args, out);
    Ok(())
}

const NO_KEY: Error = Error::new(
    "ERR The XGROUP subcommand requires the key to exist. Note that for CREATE you may want to use the MKSTREAM \
     option to create an empty stream automatically.",
);

/// The options of CREATE and SETID: whether to create the stream, and the group's counter.
fn options(args: Args<'_>, may_create: bool) -> Result<(bool, Option<u64>), Error> {
    let (mut creates, mut read, mut options) = (false, None, &args[5..]);
    while let [option, rest @ ..] = options {
        options = match (option.to_ascii_lowercase().as_slice(), rest) {
            (b"mkstream", rest) if may_create => {
                creates = true;
                rest
            }
            (b"entriesread", [count, rest @ ..]) => {
                read = match number::integer(count)? {
                    -1 => None,
                    count => Some(
                        u64::try_from(count)
                            .map_err(|_| Error::new("ERR value for ENTRIESREAD must be positive or -1"))?,
                    ),
                };
                rest
            }
            _ => return Err(Error::unknown_subcommand_or_arity("xgroup", args[1])),
        };
    }
    Ok((creates, read))
}

/// A group cannot have read more entries than were added.
fn clamp(read: Option<u64>, entries: &Entries, level: u16) -> Option<u64> {
    read.map(|read| if level.supports(Feature::Redis86) { read.min(entries.added) } else { read })
}

fn create(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    const MOST_ARGUMENTS: usize = 8;
    let (creates, read) = options(args, true)?;
    let key = writer.key(args[2]);
    let stream = of_record(writer.get(key))?;
    if stream.is_none() && !creates {
        return Err(NO_KEY);
    }
    if args.len() > MOST_ARGUMENTS {
        return Err(Error::unknown_subcommand_or_arity("xgroup", args[1]));
    }
    let last = match args[4] {
        b"$" => stream.map_or(Id::MIN, |stream| stream.entries.last),
        id => exact_id(id, 0)?,
    };
    if stream.is_some_and(|stream| stream.group(args[3]).is_some()) {
        return Err(Error::new("BUSYGROUP Consumer Group name already exists"));
    }
    let level = writer.rules().level;
    change(writer, args[2], "xgroup-create", &args[3..], |stream| {
        stream.add_group(args[3], Group::new(last, clamp(read, &stream.entries, level), level))
    });
    out.ok();
    Ok(())
}

/// Checks that a key and a group exist, as SETID and the commands on consumers need them.
fn check(writer: &mut Writer<'_>, args: Args<'_>) -> Outcome {
    let key = writer.key(args[2]);
    let stream = of_record(writer.get(key))?.ok_or(NO_KEY)?;
    stream.group(args[3]).map(|_| ()).ok_or_else(|| no_group_of_key(args[2], args[3]))
}

fn setid(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let (_, read) = options(args, false)?;
    check(writer, args)?;
    if args.len() != 5 && args.len() != 7 {
        return Err(Error::unknown_subcommand_or_arity("xgroup", args[1]));
    }
    let id = if args[4] == b"$" { None } else { Some(id_or_end(args[4], 0)?) };
    let level = writer.rules().level;
    change(writer, args[2], "xgroup-setid", &args[3..], |stream| {
        stream.edit_group(args[3], |group, entries| {
            group.seek(id.unwrap_or(entries.last), clamp(read, entries, level), level);
        })
    });
    out.ok();
    Ok(())
}

fn destroy(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let key = writer.key(args[2]);
    let stream = of_record(writer.get(key))?.ok_or(NO_KEY)?;
    let exists = stream.group(args[3]).is_some();
    if exists {
        change(writer, args[2], "xgroup-destroy", &args[3..], |stream| stream.remove_group(args[3]));
    }
    out.int(i64::from(exists));
    Ok(())
}

fn createconsumer(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    check(writer, args)?;
    let (key, now_ms) = (writer.key(args[2]), writer.now_ms().cast_signed());
    let group = of_record(writer.get(key))?.and_then(|stream| stream.group(args[3]));
    let is_new = group.is_some_and(|group| group.consumer(args[4]).is_none());
    if is_new && writer.rules().level.supports(Feature::ConsumerActivity) {
        see_consumer(writer, args[2], args[3], args[4]);
    } else if is_new {
        change(writer, args[2], "xgroup-createconsumer", &args[3..], |stream| {
            stream.edit_group(args[3], |group, _| group.see(args[4], now_ms))
        });
    }
    out.int(i64::from(is_new));
    Ok(())
}

fn delconsumer(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    check(writer, args)?;
    let key = writer.key(args[2]);
    let group = of_record(writer.get(key))?.and_then(|stream| stream.group(args[3]));
    let mut pending = None;
    if group.is_some_and(|group| group.consumer(args[4]).is_some()) {
        pending = change(writer, args[2], "xgroup-delconsumer", &args[3..], |stream| {
            stream.remove_consumer(args[3], args[4])
        });
    }
    out.count(pending.unwrap_or(0));
    Ok(())
}
