//! XREAD and XREADGROUP.

use super::{
    change, exact_id, idle, no_group, of_record, reply_entries, reply_entry, reply_id, see_consumer,
};
use crate::argv::lowercase;
use crate::{
    ArgVec, Args, Error, FEATURE_LEVEL, Feature, FeatureLevel, Outcome, Reader, Sink, Writer,
    command::number,
    keyspace::waiters::Condition,
    reply::error::until_zero,
    value::stream::PENDING_CHARGE,
    value::stream::{Entries, Group, Id, Pending, Stream},
};
use std::ops::Range;

/// The arguments of XREAD and XREADGROUP.
struct Request<'a> {
    /// Most entries from each stream; 0 for all.
    count: usize,
    /// The names of a group and a consumer.
    group: Option<(&'a [u8], &'a [u8])>,
    /// Whether delivered entries do not become pending.
    is_acknowledged: bool,
    /// Whether the command waits for a new entry.
    waits: bool,
    /// CLAIM: pending entries that are idle for this long come before new ones.
    min_idle_ms: Option<u64>,
    keys: Args<'a>,
    ids: Args<'a>,
}

impl<'a> Request<'a> {
    fn parse(args: Args<'a>, has_group: bool, level: u16) -> Result<Request<'a>, Error> {
        let mut min_idle_ms = None;
        let (mut count, mut group, mut is_acknowledged, mut waits) = (0, None, false, false);
        let mut options = &args[1..];
        let (keys, ids) = loop {
            let [option, rest @ ..] = options else { return Err(Error::SYNTAX) };
            options = match (lowercase(option).as_slice(), rest) {
                (b"block", [timeout, rest @ ..]) => {
                    let timeout = number::parse(timeout)
                        .ok_or(Error::new("ERR timeout is not an integer or out of range"))?;
                    if timeout < 0 {
                        return Err(Error::new("ERR timeout is negative"));
                    }
                    waits = true;
                    rest
                }
                (b"count", [most, rest @ ..]) => {
                    // A negative count is 0.
                    count = usize::try_from(number::integer(most)?).unwrap_or(0);
                    rest
                }
                (b"streams", [_, ..]) => {
                    if !rest.len().is_multiple_of(2) {
                        return Err(unbalanced(has_group, level));
                    }
                    break rest.split_at(rest.len() / 2);
                }
                (b"group", [_, _, ..]) if !has_group => {
                    return Err(Error::new(
                        "ERR The GROUP option is only supported by XREADGROUP. You called XREAD instead.",
                    ));
                }
                (b"group", [name, consumer, rest @ ..]) => {
                    group = Some((*name, *consumer));
                    rest
                }
                (b"claim", [time, rest @ ..]) if level.supports(Feature::Redis86) => {
                    min_idle_ms = Some(parse_claim(time, has_group)?);
                    rest
                }
                (b"noack", _) if !has_group => {
                    return Err(Error::new(
                        "ERR The NOACK option is only supported by XREADGROUP. You called XREAD instead.",
                    ));
                }
                (b"noack", rest) => {
                    is_acknowledged = true;
                    rest
                }
                _ => return Err(Error::SYNTAX),
            };
        };
        if has_group && group.is_none() {
            return Err(Error::new("ERR Missing GROUP option for XREADGROUP"));
        }
        Ok(Request { count, group, is_acknowledged, waits, min_idle_ms, keys, ids })
    }

    /// The arguments of this request with another COUNT. The last one counts.
    fn with_count(&self, args: Args<'_>, count: usize) -> Vec<Vec<u8>> {
        let (options, streams) = args.split_at(args.len() - 2 * self.keys.len() - 1);
        let count = count.to_string();
        [options, &[b"COUNT", count.as_bytes()], streams].concat().into_iter().map(<[u8]>::to_vec).collect()
    }
}

fn parse_claim(time: &[u8], has_group: bool) -> Result<u64, Error> {
    if !has_group {
        return Err(Error::new(
            "ERR The CLAIM option is only supported by XREADGROUP. You called XREAD instead.",
        ));
    }
    let time =
        number::parse(time).ok_or(Error::new("ERR min-idle-time is not an integer or out of range"))?;
    u64::try_from(time).map_err(|_| Error::new("ERR min-idle-time must be a positive integer"))
}

fn unbalanced(has_group: bool, level: u16) -> Error {
    let (command, ids) = match has_group {
        _ if !level.supports(Feature::Redis86) => ("XREAD", "ID or '$'"),
        true => ("'xreadgroup'", "ID or '>'"),
        false => ("'xread'", "ID, '+', or '$'"),
    };
    Error::owned(format!(
        "ERR Unbalanced {command} list of streams: for each stream key an {ids} must be specified."
    ))
}

/// Calls `f` with each key of a blocked XREAD or XREADGROUP, and with what it waits for there.
pub(crate) fn for_each_condition(args: Args<'_>, has_group: bool, f: &mut dyn FnMut(&[u8], Condition)) {
    let Ok(request) = Request::parse(args, has_group, FEATURE_LEVEL) else { return };
    let min_idle_ms = request.min_idle_ms;
    let of_group = request.group.map(|(name, _)| Condition::Group { name: name.into(), min_idle_ms });
    for (key, id) in request.keys.iter().zip(request.ids) {
        // Any entry serves `+`.
        f(key, of_group.clone().unwrap_or_else(|| Condition::EntryAfter(exact_id(id, 0).unwrap_or(Id::MIN))));
    }
}

/// The positions of the keys of XREAD or XREADGROUP; empty unless its options are valid and include BLOCK.
pub(in crate::command) fn awaited_keys(args: Args<'_>, has_group: bool) -> Range<usize> {
    let request = Request::parse(args, has_group, FEATURE_LEVEL).ok().filter(|request| request.waits);
    request.map_or(0..0, |request| args.len() - 2 * request.keys.len()..args.len() - request.keys.len())
}

/// Whether XREADGROUP asks for pending entries of a stream, so that it never waits.
pub(in crate::command) fn reads_history(args: Args<'_>) -> bool {
    let is_history = |id: &&[u8]| exact_id(id, 0).is_ok_and(|after| after != NEW);
    Request::parse(args, true, FEATURE_LEVEL).is_ok_and(|request| request.ids.iter().any(is_history))
}

/// Whether the arguments of XREAD or XREADGROUP have the option BLOCK.
pub(super) fn may_wait(args: Args<'_>) -> bool {
    let options = args.iter().take_while(|arg| !arg.eq_ignore_ascii_case(b"streams"));
    options.skip(1).any(|arg| arg.eq_ignore_ascii_case(b"block"))
}

pub(super) fn xread(reader: &Reader<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    if !read(reader, args, |_| true, out)? {
        out.null_array();
    }
    Ok(())
}

pub(super) fn xread_or_wait(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    if read(&writer.reader(), args, |key| writer.serves(key), out)? {
        return Ok(());
    }
    // `$` means the last entry now, not the last one when the command runs again.
    let mut waiting: Vec<Vec<u8>> = args.iter().map(|arg| arg.to_vec()).collect();
    resolve_ids(&writer.reader(), args, &mut waiting)?;
    writer.wait(args, Some(waiting), out)
}

/// Replaces each `$` of XREAD by the last ID. `+` stays, because it asks for only the newest entry.
pub(in crate::command) fn resolve_ids(
    reader: &Reader<'_>,
    args: Args<'_>,
    resolved: &mut [Vec<u8>],
) -> Outcome {
    let request = Request::parse(args, false, reader.keyspace().rules.level)?;
    for (key, id) in request.keys.iter().zip(&mut resolved[args.len() - request.ids.len()..]) {
        if until_zero(id) == b"$" {
            let last = of_record(reader.peek(key))?.map_or(Id::MIN, |stream| stream.entries.last);
            *id = last.to_string().into_bytes();
        }
    }
    Ok(())
}

/// Replies with the new entries of the streams that `wants` accepts; returns false when there are none.
fn read(
    reader: &Reader<'_>,
    args: Args<'_>,
    wants: impl Fn(&[u8]) -> bool,
    out: &mut dyn Sink,
) -> Result<bool, Error> {
    let request = Request::parse(args, false, reader.keyspace().rules.level)?;
    let mut found = Vec::new();
    let mut missing = ArgVec::new();
    for (key, id) in request.keys.iter().zip(request.ids).filter(|(key, _)| wants(key)) {
        let stream = of_record(reader.get(key))?;
        if stream.is_none() && reader.keyspace().rules.follows_8_6() {
            missing.push(key);
        }
        let after = match until_zero(id) {
            b"$" => stream.map_or(Id::MIN, |stream| stream.entries.last),
            b"+" if reader.keyspace().rules.level.supports(Feature::ReadLastEntry) => {
                stream.and_then(|stream| stream.entries.newest()?.previous()).unwrap_or(Id::MIN)
            }
            b">" => {
                return Err(Error::new(
                    "ERR The > ID can be specified only when calling XREADGROUP using the GROUP <group> <consumer> option.",
                ));
            }
            _ => exact_id(id, 0)?,
        };
        if let Some(entries) = stream.map(|stream| &stream.entries)
            && let Some(from) = after.next()
            && entries.newest() > Some(after)
        {
            found.push((key, entries, from));
        }
    }
    // Redis looks the keys up again once the IDs are valid, which repeats each `keymiss`.
    for key in missing {
        reader.look(key);
    }
    if found.is_empty() {
        return Ok(false);
    }
    out.entries(found.len());
    for (key, entries, from) in found {
        out.entry();
        out.bulk(key);
        reply_entries(|| entries.range(from, Id::MAX), request.count, out);
    }
    Ok(true)
}

/// The entries that a consumer gets from one stream.
enum Delivered {
    /// Claimed ones with their state before the claim, then `count` new ones.
    New { claimed: Vec<Pending>, from: Id, to: Id, count: usize },
    /// Pending ones, which may have been removed from the stream.
    Pending(Vec<Id>),
}

/// Stands for `>`, the new entries. As in Redis, a client can also write it as a number.
const NEW: Id = Id::MAX;

pub(super) fn xreadgroup(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let level = writer.rules().level;
    let request = Request::parse(args, true, level)?;
    let Some((group, consumer)) = request.group else { return Err(Error::SYNTAX) };
    let mut wanted = Vec::new();
    for (name, id) in request.keys.iter().zip(request.ids) {
        if !writer.serves(name) {
            continue;
        }
        let key = writer.key(name);
        if of_record(writer.get_or_notify(key))?.and_then(|stream| stream.group(group)).is_none() {
            return Err(no_group(name, group, "' in XREADGROUP with GROUP option"));
        }
        let after = match until_zero(id) {
            b"$" => return Err(meaningless('$')),
            b"+" if writer.rules().level.supports(Feature::ReadLastEntry) => return Err(meaningless('+')),
            b">" => NEW,
            _ => exact_id(id, 0)?,
        };
        wanted.push((name, after));
    }
    let mut limit = if request.count == 0 { usize::MAX } else { request.count };
    if level.supports(Feature::PartialDelivery) {
        let names = wanted.iter().filter(|(_, after)| *after == NEW).map(|(name, _)| **name);
        let count = count_within(&writer.reader(), names, group, limit, writer.keyspace().scratch_bytes());
        if count < limit {
            limit = count;
            writer.redo_as(|| request.with_count(args, limit));
        }
    }
    if !request.is_acknowledged {
        let mut names: ArgVec<'_> =
            wanted.iter().filter(|(_, after)| *after == NEW).map(|(name, _)| **name).collect();
        if level.supports(Feature::Redis86) {
            names.sort_unstable();
            names.dedup();
        }
        if let Err(error) = admit_pending(writer, names.iter().copied(), group, limit) {
            let fitting =
                level.supports(Feature::PartialDelivery).then(|| fitting_count(writer, &names, group));
            limit = fitting.filter(|count| *count > 0).ok_or(error)?.min(limit);
            writer.redo_as(|| request.with_count(args, limit));
        }
    }
    let now_ms = writer.now_ms().cast_signed();
    let mut delivered = Vec::new();
    for (name, after) in wanted {
        let key = writer.key(name);
        let has_new = |stream: &Stream| {
            stream.group(group).is_some_and(|group| stream.entries.newest() > Some(group.last))
        };
        let claimed = match request.min_idle_ms {
            Some(min_idle_ms) if after == NEW => idle::find(writer, name, group, min_idle_ms, limit),
            _ => Vec::new(),
        };
        let finds_nothing =
            after == NEW && claimed.is_empty() && !of_record(writer.get(key))?.is_some_and(has_new);
        // Below level 3, each new entry runs all blocked commands, and would change all their consumers.
        if !(finds_nothing && writer.has_waited()) || level.supports(Feature::Redis86) {
            see_consumer(writer, name, group, consumer);
        }
        if finds_nothing {
            continue;
        }
        let is_active = !level.supports(Feature::ConsumerActivity)
            || !claimed.is_empty()
            || after == NEW && !request.is_acknowledged;
        // Hashing all keys for each key would take quadratic time.
        let numbers =
            [after.ms, after.seq, limit as u64, claimed.len() as u64, request.is_acknowledged.into()];
        let numbers = numbers.map(u64::to_le_bytes);
        let own = [group, consumer, numbers.as_flattened()];
        let detail = if level.supports(Feature::Redis86) { &own } else { &args[1..] };
        let given = change(writer, name, "xreadgroup", detail, |stream| {
            stream.edit_group(group, |group, entries| {
                let consumer =
                    if is_active { group.see(consumer, now_ms) } else { group.see_idle(consumer, now_ms) };
                let delivery = Delivery { consumer, limit, now_ms, level };
                match after {
                    NEW => delivery.new_entries(group, entries, claimed, request.is_acknowledged),
                    after => delivery.history(group, entries, after),
                }
            })
        });
        delivered.extend(given.map(|given| (name, given)));
    }
    if delivered.is_empty() {
        if request.waits {
            writer.wait(args, None, out)?;
        } else {
            out.null_array();
        }
        return Ok(());
    }
    out.entries(delivered.len());
    for (name, given) in delivered {
        out.entry();
        out.bulk(name);
        let key = writer.key(name);
        let Some(stream) = of_record(writer.get(key))? else { continue };
        match given {
            Delivered::New { from, to, .. } if request.min_idle_ms.is_none() => {
                reply_entries(|| stream.entries.range(from, to), 0, out);
            }
            Delivered::New { claimed, from, count, .. } => {
                out.array(claimed.len() + count);
                for before in &claimed {
                    let entry = stream.entries.get(before.id).expect("only existing entries are claimed");
                    idle::reply(entry, Some(before), now_ms, out);
                }
                for entry in stream.entries.range(from, Id::MAX).take(count) {
                    idle::reply(entry, None, now_ms, out);
                }
            }
            Delivered::Pending(ids) => {
                out.array(ids.len());
                for id in ids {
                    match stream.entries.get(id) {
                        Some(entry) => reply_entry(entry, out),
                        None => {
                            out.array(2);
                            reply_id(id, out);
                            out.null_array();
                        }
                    }
                }
            }
        }
    }
    Ok(())
}

/// The error for an id that only XREAD has.
fn meaningless(id: char) -> Error {
    Error::owned(format!(
        "ERR The {id} ID is meaningless in the context of XREADGROUP: you want to read the history of this consumer by \
         specifying a proper ID, or use the > ID to get new messages. The {id} ID would just return an empty result set."
    ))
}

/// Checks that up to `limit` new entries of each of these streams may become pending.
fn admit_pending<'a>(
    writer: &Writer<'_>,
    names: impl Iterator<Item = &'a [u8]> + Clone,
    group: &[u8],
    limit: usize,
) -> Outcome {
    let reader = writer.reader();
    let streams = names.filter_map(|name| reader.peek(name)?.value.stream().ok());
    let admit = |entries: usize| match entries {
        0 => Ok(()),
        _ => writer.keyspace().admit_growth(entries.saturating_mul(PENDING_CHARGE)),
    };
    let new = |stream: &Stream| {
        let from = stream.group(group).and_then(|group| group.last.next());
        from.map_or(0, |from| stream.entries.range(from, Id::MAX).take(limit).count())
    };
    // The new entries are counted only when it matters.
    admit(streams.clone().map(|stream| stream.entries.len().min(limit)).sum())
        .or_else(|_| admit(streams.map(new).sum()))
}

/// Lowers `limit`, to 1 at least, until the new entries take a quarter of this memory. A larger reply might close the
/// connection after they were consumed.
fn count_within<'a>(
    reader: &Reader<'_>,
    names: impl Iterator<Item = &'a [u8]> + Clone,
    group: &[u8],
    limit: usize,
    memory_bytes: u64,
) -> usize {
    let streams = names.filter_map(|name| reader.peek(name)?.value.stream().ok());
    let unread = streams.filter_map(|stream| {
        let last = stream.group(group)?.last;
        (stream.entries.newest() > Some(last)).then_some((stream, last.next()?))
    });
    let share = memory_bytes / 4 / unread.clone().count().max(1) as u64;
    unread.fold(limit, |limit, (stream, from)| {
        if limit == 1 || stream.size() as u64 <= share {
            return limit;
        }
        let mut bytes = 0;
        let excess = stream.entries.range(from, Id::MAX).take(limit).position(|entry| {
            bytes += entry.fields().map(|(name, value)| (name.len() + value.len()) as u64).sum::<u64>();
            bytes > share
        });
        excess.map_or(limit, |count| count.max(1))
    })
}

/// The COUNT that fits into a full shard. A group may always have a few pending entries, because consumers that
/// acknowledge and delete them are what frees the memory.
fn fitting_count(writer: &Writer<'_>, names: Args<'_>, group: &[u8]) -> usize {
    const ALWAYS_PENDING: usize = 1024;
    let reader = writer.reader();
    let pending = |name: &&[u8]| Some(reader.peek(name)?.value.stream().ok()?.group(group)?.len());
    let most_pending = names.iter().filter_map(pending).max().unwrap_or(0);
    let fitting = writer.keyspace().growth_bytes() / PENDING_CHARGE;
    fitting.max(ALWAYS_PENDING.saturating_sub(most_pending)).div_ceil(names.len())
}

/// Delivers at most `limit` entries of one stream to a consumer.
struct Delivery {
    consumer: u32,
    limit: usize,
    now_ms: i64,
    level: u16,
}

impl Delivery {
    /// Delivers claimed entries, then new ones. Those become pending unless they are acknowledged at once.
    fn new_entries(
        &self,
        group: &mut Group,
        entries: &Entries,
        claimed: Vec<Pending>,
        is_acknowledged: bool,
    ) -> Delivered {
        for old in &claimed {
            self.record(group, *old);
        }
        let from = group.last.next().unwrap_or(Id::MAX);
        let room = if group.last == Id::MAX { 0 } else { self.limit - claimed.len() };
        let mut count = 0;
        for entry in entries.range(from, Id::MAX).take(room) {
            count += 1;
            group.advance(entries, entry.id, self.level);
            if !is_acknowledged {
                self.record(group, Pending { id: entry.id, ..Pending::default() });
            }
        }
        Delivered::New { claimed, from, to: group.last, count }
    }

    /// Delivers the consumer's pending entries after an ID once more.
    fn history(&self, group: &mut Group, entries: &Entries, after: Id) -> Delivered {
        let from = after.next().unwrap_or(Id::MAX);
        let ids: Vec<Id> = group.owned(self.consumer, from).take(self.limit).collect();
        for id in ids.iter().filter(|id| entries.get(**id).is_some()) {
            if let Some(old) = group.get(*id) {
                self.record(group, old);
            }
        }
        Delivered::Pending(ids)
    }

    fn record(&self, group: &mut Group, old: Pending) {
        let deliveries = old.deliveries.wrapping_add(1);
        let new = Pending { consumer: self.consumer, delivered_ms: self.now_ms, deliveries, ..old };
        group.deliver(new, self.level);
    }
}
