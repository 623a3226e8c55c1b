//! Streams.

mod consume;
mod delete;
mod group;
mod idempotency;
mod idle;
mod info;
mod options;
pub(super) mod read;

use super::{
    Command, KeySpec, Run, Work, key,
    key_spec::{Begin, Find},
    listing::reply_items,
    number, read as reading, write,
};
use crate::command::options::{Keyword, apply_all, assign, keyword, require};
use crate::command::{Across, Merge};
use crate::{
    Args, Error, Feature, FeatureLevel, Outcome, Reader, Record, Sink, Writer,
    argv::ArgVec,
    keyspace::checksum::UNANNOUNCED,
    reply::error::until_zero,
    value::{
        Encoding,
        stream::{self, Entry, Id, Kept, Stream},
    },
};
use options::{Addition, NewId, Trim};
pub(crate) use read::for_each_condition;
pub(super) use read::resolve_ids;

pub(super) static COMMANDS: &[Command] = &[
    write("xadd", -5, xadd)
        .flags("denyoom fast")
        .keys(&[key(1, "RW update")])
        .tips("nondeterministic_output")
        .usage(
            "key [NOMKSTREAM] [KEEPREF | DELREF | ACKED] [IDMPAUTO pid | IDMP pid iid] \
                [<MAXLEN | MINID> [= | ~] threshold [LIMIT count]] <* | id> field value [field value ...]",
        )
        .about("stream", "5.0.0", "Appends a stream entry"),
    write("xtrim", -4, xtrim)
        .keys(&[key(1, "RW delete")])
        .tips("nondeterministic_output")
        .usage("key <MAXLEN | MINID> [= | ~] threshold [LIMIT count] [KEEPREF | DELREF | ACKED]")
        .about("stream", "5.0.0", "Deletes a stream's oldest entries"),
    write("xdel", -3, xdel).flags("fast").keys(&[key(1, "RW delete")]).usage("key id [id ...]").about(
        "stream",
        "5.0.0",
        "Deletes stream entries",
    ),
    write("xdelex", -5, delete::xdelex)
        .flags("fast")
        .keys(&[key(1, "RW delete")])
        .usage("key [KEEPREF | DELREF | ACKED] IDS numids:integer id [id ...]")
        .about("stream", "8.2.0", "Deletes stream entries, with a policy for group references"),
    write("xackdel", -6, delete::xackdel)
        .flags("fast")
        .keys(&[key(1, "RW update delete")])
        .usage("key group [KEEPREF | DELREF | ACKED] IDS numids:integer id [id ...]")
        .about("stream", "8.2.0", "Acknowledges and deletes stream entries"),
    write("xcfgset", -2, idempotency::xcfgset)
        .flags("fast")
        .keys(&[key(1, "RW update")])
        .usage("key [IDMP-DURATION duration:integer] [IDMP-MAXSIZE maxsize:integer]")
        .about("stream", "8.6.0", "Sets a stream's deduplication limits")
        .requires(Feature::Redis86),
    write("xidmprecord", 5, idempotency::xidmprecord)
        .flags("denyoom fast")
        .keys(&[key(1, "RW update")])
        .usage("key pid iid stream-id")
        .about("stream", "8.6.2", "Attaches an idempotent ID to a stream entry")
        .requires(Feature::Redis86),
    reading("xlen", 2, xlen).flags("fast").keys(&[key(1, "RO")]).usage("key").about(
        "stream",
        "5.0.0",
        "Counts a stream's entries",
    ),
    reading("xrange", -4, xrange)
        .keys(&[key(1, "RO access")])
        .work(Work::COUNT_OR_ALL)
        .usage("key start:string end:string [COUNT count]")
        .about("stream", "5.0.0", "Lists stream entries by ID range"),
    reading("xrevrange", -4, xrevrange)
        .keys(&[key(1, "RO access")])
        .work(Work::COUNT_OR_ALL)
        .usage("key end:string start:string [COUNT count]")
        .about("stream", "5.0.0", "Lists stream entries by ID range, newest first"),
    XREAD.flags("blocking").reads_as(|args| (!read::may_wait(args)).then_some(&XREAD_NOW)),
    XREADGROUP.flags("blocking").reads_as(|args| (!read::may_wait(args)).then_some(&XREADGROUP_NOW)),
    write("xsetid", -3, xsetid)
        .flags("denyoom fast")
        .keys(&[key(1, "RW update")])
        .usage("key last-id [ENTRIESADDED entries_added] [MAXDELETEDID max_deleted_entry_id]")
        .about("stream", "5.0.0", "Sets a stream's last ID"),
    write("xack", -4, consume::xack)
        .flags("fast")
        .keys(&[key(1, "RW update")])
        .usage("key group id [id ...]")
        .about("stream", "5.0.0", "Acknowledges pending stream entries"),
    write("xclaim", -6, consume::xclaim)
        .flags("fast")
        .keys(&[key(1, "RW update")])
        .tips("nondeterministic_output")
        .usage(
            "key group consumer min-idle-time:string id [id ...] [IDLE ms] [TIME unix-time-milliseconds] \
                [RETRYCOUNT count] [FORCE] [JUSTID] [LASTID id]",
        )
        .about("stream", "5.0.0", "Claims pending stream entries by ID"),
    write("xautoclaim", -6, consume::xautoclaim)
        .flags("fast")
        .keys(&[key(1, "RW delete")])
        .tips("nondeterministic_output")
        .usage("key group consumer min-idle-time:string start:string [COUNT count] [JUSTID]")
        .about("stream", "6.2.0", "Claims idle stream entries for a consumer"),
    reading("xpending", -3, consume::xpending)
        .flags("shows_groups")
        .keys(&[key(1, "RO access")])
        .tips("nondeterministic_output")
        .work(Work::Constant)
        .usage("key group [[IDLE min-idle-time] start:string end:string count [consumer]]")
        .about("stream", "5.0.0", "Lists unacknowledged stream entries"),
    group::XGROUP,
    info::XINFO,
];

/// The keys after the word STREAMS: the first half of the arguments there.
/// With BLOCK. It is in the log, because the shard keeps the commands that wait.
const XREAD: Command = Command { run: Run::Write(read::xread_or_wait), ..XREAD_NOW };
/// Without BLOCK.
const XREAD_NOW: Command = reading("xread", -4, read::xread)
    .flags("movablekeys timeout_option")
    .across(Across::EachKey(Merge::Streams))
    .keys(&[streams(1)])
    .work(Work::COUNT_OR_ALL)
    .usage("[COUNT count] [BLOCK milliseconds] STREAMS key [key ...] id [id ...]")
    .about("stream", "5.0.0", "Reads stream entries after given IDs, or blocks");
const XREADGROUP: Command = XREADGROUP_NOW;
const XREADGROUP_NOW: Command = write("xreadgroup", -7, read::xreadgroup)
    .flags("movablekeys reads_group timeout_option")
    .across(Across::AllStreams)
    .keys(&[streams(4)])
    .work(Work::COUNT_OR_ALL)
    .usage(
        "GROUP group consumer [COUNT count] [BLOCK milliseconds] [CLAIM min-idle-time] [NOACK] \
            STREAMS key [key ...] id [id ...]",
    )
    .about("stream", "5.0.0", "Reads stream entries for a consumer group");

const fn streams(from: i8) -> KeySpec {
    KeySpec {
        begin: Begin::Keyword { word: "STREAMS", from },
        find: Find::Range { last: -1, step: 1, limit: 2 },
        access: "RO access",
    }
}

fn of_record(record: Option<Record<'_>>) -> Result<Option<&Stream>, Error> {
    record.map(|record| record.value.stream()).transpose()
}

/// Changes a stream; an absent key begins as an empty one.
fn change<T>(
    writer: &mut Writer<'_>,
    name: &[u8],
    event: &'static str,
    detail: &[&[u8]],
    edit: impl FnOnce(&mut Stream) -> T,
) -> T {
    change_if(writer, name, event, detail, |stream| (edit(stream), true))
}

/// Like [`change`]; `edit` also returns whether it has changed anything. Below level 3, it always counts as a change.
fn change_if<T>(
    writer: &mut Writer<'_>,
    name: &[u8],
    event: &'static str,
    detail: &[&[u8]],
    edit: impl FnOnce(&mut Stream) -> (T, bool),
) -> T {
    let mut result = None;
    let outcome = writer.try_change(writer.key(name), event, detail, |before, data, rules| {
        let stream = stream::edit(data);
        if before.is_none() {
            stream.edit_idempotency(|state| state.reset(rules.limits.stream_idempotency));
        }
        let (value, has_changed) = edit(stream);
        result = Some(value);
        Ok((has_changed || !rules.level.supports(Feature::Redis86)).then_some(Encoding::Stream))
    });
    debug_assert!(outcome.is_ok());
    result.expect("a change calls its function")
}

/// Notes that a consumer of an existing group asks for entries, and creates it if it is new. Level 1 does that only for one that gets entries.
fn see_consumer(writer: &mut Writer<'_>, name: &[u8], group: &[u8], consumer: &[u8]) {
    let (key, now_ms) = (writer.key(name), writer.now_ms().cast_signed());
    if !writer.rules().level.supports(Feature::ConsumerActivity) {
        return;
    }
    let found = of_record(writer.get(key)).ok().flatten().and_then(|stream| stream.group(group));
    let seen_ms = found.and_then(|group| Some(group.seen_ms(group.consumer(consumer)?)));
    let see = |stream: &mut Stream| _ = stream.edit_group(group, |group, _| group.see_idle(consumer, now_ms));
    match seen_ms {
        None => change(writer, name, "xgroup-createconsumer", &[group, consumer], see),
        Some(seen_ms) if seen_ms == now_ms => {}
        Some(_) => writer.change_unnoticed(key, "xseen", &[group, consumer], |data| see(stream::edit(data))),
    }
}

const INVALID_ID: Error = Error::new("ERR Invalid stream ID specified as stream command argument");

/// An id in an argument that does not accept `-` and `+`.
fn exact_id(text: &[u8], missing_seq: u64) -> Result<Id, Error> {
    Id::parse(until_zero(text), missing_seq).ok_or(INVALID_ID)
}

fn id_or_end(text: &[u8], missing_seq: u64) -> Result<Id, Error> {
    match text {
        b"-" => Ok(Id::MIN),
        b"+" => Ok(Id::MAX),
        _ => exact_id(text, missing_seq),
    }
}

/// The first id of a range. A `(` in front excludes the id.
fn start_id(text: &[u8]) -> Result<Id, Error> {
    match text {
        [b'(', id @ ..] if !id.is_empty() => {
            exact_id(id, 0)?.next().ok_or(Error::new("ERR invalid start ID for the interval"))
        }
        _ => id_or_end(text, 0),
    }
}

/// The last id of a range.
fn end_id(text: &[u8]) -> Result<Id, Error> {
    match text {
        [b'(', id @ ..] if !id.is_empty() => {
            exact_id(id, u64::MAX)?.previous().ok_or(Error::new("ERR invalid end ID for the interval"))
        }
        _ => id_or_end(text, u64::MAX),
    }
}

fn reply_id(id: Id, out: &mut dyn Sink) {
    const MAX_DIGITS: usize = 20;
    let mut text = [b'-'; 2 * MAX_DIGITS + 1];
    let mut len = 0;
    for number in [id.ms, id.seq] {
        let mut digits = itoa::Buffer::new();
        let digits = digits.format(number).as_bytes();
        text[len..][..digits.len()].copy_from_slice(digits);
        len += digits.len() + 1;
    }
    out.bulk(&text[..len - 1]);
}

fn reply_entry(entry: Entry<'_>, out: &mut dyn Sink) {
    out.array(2);
    reply_entry_parts(entry, out);
}

/// Two replies: the ID and the fields.
fn reply_entry_parts(entry: Entry<'_>, out: &mut dyn Sink) {
    reply_id(entry.id, out);
    out.array(2 * entry.len());
    for (name, value) in entry.fields() {
        out.bulk(&name);
        out.bulk(&value);
    }
}

/// Replies with up to `count` entries; 0 stands for all.
fn reply_entries<'a, I: Iterator<Item = Entry<'a>>>(
    entries: impl Fn() -> I,
    count: usize,
    out: &mut dyn Sink,
) {
    reply_items(|| entries().take(if count == 0 { usize::MAX } else { count }), reply_entry, out);
}

fn xadd(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    /// Most bytes of the fields and values of an entry.
    const MOST_BYTES: usize = 1 << 30;
    let options = Addition::parse(&args[2..], writer.rules())?;
    let fields = options.fields;
    if fields.is_empty() || !fields.len().is_multiple_of(2) {
        return Err(Error::wrong_arity("xadd"));
    }
    if matches!(options.id, NewId::Exact(Id::MIN)) {
        return Err(Error::new("ERR The ID specified in XADD must be greater than 0-0"));
    }
    let key = writer.key(args[1]);
    let existing = of_record(writer.get(key))?;
    let message = options.idempotency.map(|option| option.identify(fields));
    // With an explicit ID, the source of an import has already decided that the message is new.
    if let (Some(stream), Some(message), NewId::Auto) = (existing, &message, options.id)
        && let Some(original) = message.find(stream)
    {
        idempotency::count_duplicate(writer, args[1]);
        reply_id(original, out);
        return Ok(());
    }
    let last = match existing {
        Some(stream) => stream.entries.last,
        None if options.only_existing => {
            out.null();
            return Ok(());
        }
        None => Id::MIN,
    };
    if last == Id::MAX {
        let text = "ERR The stream has exhausted the last possible ID, unable to add more items";
        return Err(Error::new(text));
    }
    let id = options.id.after(last, writer.wall_ms()).ok_or(Error::new(
        "ERR The ID specified in XADD is equal or smaller than the target stream top item",
    ))?;
    if fields.iter().map(|text| text.len()).sum::<usize>() > MOST_BYTES {
        return Err(Error::new("ERR Elements are too large to be stored"));
    }
    let id_bytes = id.bytes();
    let mut detail = ArgVec::from(&args[2..]);
    detail.push(&id_bytes);
    let limits = writer.rules().limits.clone();
    let level = writer.rules().level;
    let removed = change(writer, args[1], "xadd", &detail, |stream| {
        stream.entries.add(id, fields, &limits);
        if let Some(message) = message {
            stream.edit_idempotency(|state| message.record(state, id));
        }
        options.trim.map_or(0, |trim| trim.run(stream, level))
    });
    if removed > 0 {
        writer.notify("xtrim", args[1]);
    }
    reply_id(id, out);
    Ok(())
}

fn xtrim(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let options = Trim::parse(&args[2..], writer.rules())?;
    let key = writer.key(args[1]);
    let level = writer.rules().level;
    let excess = of_record(writer.get(key))?.filter(|stream| match options.kept {
        Kept::Newest(count) => stream.entries.len() > count,
        // There may be an empty block to remove.
        Kept::From(_) if level.supports(Feature::Redis86) => true,
        Kept::From(id) => stream.entries.len() > 0 && stream.entries.first() < id,
    });
    let trim = |stream: &mut Stream| {
        let blocks = stream.entries.blocks();
        let removed = options.run(stream, level);
        (removed, removed > 0 || stream.entries.blocks() < blocks)
    };
    let removed = match excess {
        Some(_) => change_if(writer.named(UNANNOUNCED), args[1], "xtrim", &args[2..], trim),
        None => 0,
    };
    if removed > 0 {
        writer.notify("xtrim", args[1]);
    }
    out.count(removed);
    Ok(())
}

fn xdel(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let key = writer.key(args[1]);
    let Some(stream) = of_record(writer.get(key))? else {
        out.int(0);
        return Ok(());
    };
    let ids = args[2..].iter().map(|id| exact_id(id, 0)).collect::<Result<Vec<_>, _>>()?;
    let mut removed = 0;
    if ids.iter().any(|id| stream.entries.get(*id).is_some()) {
        removed = change(writer, args[1], "xdel", &args[2..], |stream| {
            ids.iter().filter(|id| stream.entries.remove(**id)).count()
        });
    }
    out.count(removed);
    Ok(())
}

fn xlen(reader: &Reader<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    out.count(of_record(reader.get(args[1]))?.map_or(0, |stream| stream.entries.len()));
    Ok(())
}

fn xrange(reader: &Reader<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let (start, end) = (start_id(args[2])?, end_id(args[3])?);
    range(reader, args, (start, end), false, out)
}

fn xrevrange(reader: &Reader<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let (start, end) = (start_id(args[3])?, end_id(args[2])?);
    range(reader, args, (start, end), true, out)
}

fn range(
    reader: &Reader<'_>,
    args: Args<'_>,
    (start, end): (Id, Id),
    is_reversed: bool,
    out: &mut dyn Sink,
) -> Outcome {
    let (mut count, mut options) = (None, &args[4..]);
    while let [option, value, rest @ ..] = options {
        if !option.eq_ignore_ascii_case(b"count") {
            return Err(Error::SYNTAX);
        }
        // A negative count is 0.
        count = Some(usize::try_from(number::integer(value)?).unwrap_or(0));
        options = rest;
    }
    if !options.is_empty() {
        return Err(Error::SYNTAX);
    }
    let Some(stream) = of_record(reader.get(args[1]))? else {
        out.array(0);
        return Ok(());
    };
    match count {
        Some(0) => out.null_array(),
        _ if is_reversed => reply_entries(|| stream.entries.range_back(start, end), count.unwrap_or(0), out),
        _ => reply_entries(|| stream.entries.range(start, end), count.unwrap_or(0), out),
    }
    Ok(())
}

/// The values that XSETID gives to a stream.
struct NewEnd {
    last: Id,
    added: Option<usize>,
    deleted: Option<Id>,
}

impl<'a> NewEnd {
    const KEYWORDS: &'a [Keyword<'a, Self>] = &[
        keyword("entriesadded", 1, |it, count| {
            assign(&mut it.added, number::natural(count[0], "ERR entries_added must be positive")?)
        }),
        keyword("maxdeletedid", 1, |it, id| {
            it.deleted = Some(exact_id(id[0], 0)?).filter(|&id| id > Id::MIN);
            it.require_at_least(it.deleted, "the provided max_deleted_entry_id")
        }),
    ];

    fn require_at_least(&self, floor: Option<Id>, name: &str) -> Outcome {
        match floor {
            Some(floor) if self.last < floor => {
                Err(Error::owned(format!("ERR The ID specified in XSETID is smaller than {name}")))
            }
            _ => Ok(()),
        }
    }

    fn check(&self, entries: &stream::Entries, level: u16) -> Outcome {
        const DELETED: &str = "current max_deleted_entry_id";
        let is_redis_86 = level.supports(Feature::Redis86);
        self.require_at_least(is_redis_86.then_some(entries.deleted), DELETED)?;
        self.require_at_least(entries.newest(), "the target stream top item")?;
        require(
            self.added.is_none_or(|added| added >= entries.len()),
            "ERR The entries_added specified in XSETID is smaller than the target stream length",
        )?;
        // A later entry would stand behind a deleted one with a higher id.
        let is_strict = level.supports(Feature::StrictSetId) && !is_redis_86;
        self.require_at_least(is_strict.then(|| entries.last_stored()).flatten(), DELETED)
    }
}

fn xsetid(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let level = writer.rules().level;
    let end = NewEnd { last: exact_id(args[2], 0)?, added: None, deleted: None };
    let end = apply_all(NewEnd::KEYWORDS, end, &args[3..])?;
    let key = writer.key(args[1]);
    end.check(&of_record(writer.get(key))?.ok_or(Error::NO_SUCH_KEY)?.entries, level)?;
    change(writer, args[1], "xsetid", &args[2..], |stream| {
        if level.supports(Feature::Redis86) {
            stream.release_ids_above(end.last);
        }
        stream.entries.last = end.last;
        stream.entries.added = end.added.map_or(stream.entries.added, |added| added as u64);
        stream.entries.deleted = end.deleted.unwrap_or(stream.entries.deleted);
    });
    out.ok();
    Ok(())
}

/// The error for a missing stream or group.
fn no_group(key: &[u8], group: &[u8], after: &str) -> Error {
    let parts: [&[u8]; 5] = [
        b"NOGROUP No such key '",
        until_zero(key),
        b"' or consumer group '",
        until_zero(group),
        after.as_bytes(),
    ];
    Error::one_line(parts.concat())
}

/// Like [`no_group`], where the key exists.
fn no_group_of_key(key: &[u8], group: &[u8]) -> Error {
    let parts: [&[u8]; 5] =
        [b"NOGROUP No such consumer group '", until_zero(group), b"' for key name '", until_zero(key), b"'"];
    Error::one_line(parts.concat())
}
