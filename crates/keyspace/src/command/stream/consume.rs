//! Pending entries: XACK, XCLAIM, XAUTOCLAIM and XPENDING.

use super::{
    change, end_id, exact_id, no_group, of_record, reply_entry, reply_id, reply_items, see_consumer, start_id,
};
use crate::command::options::{Keyword, apply_all, apply_leading, assign, keyword, require};
use crate::{
    Args, Error, Outcome, Reader, Sink, Writer,
    command::number,
    value::stream::{Entries, Group, Id, Pending, Stream},
};

pub(super) fn xack(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let key = writer.key(args[1]);
    let Some(group) = of_record(writer.get_or_notify(key))?.and_then(|stream| stream.group(args[2])) else {
        out.int(0);
        return Ok(());
    };
    let ids = args[3..].iter().map(|id| exact_id(id, 0)).collect::<Result<Vec<_>, _>>()?;
    let mut acknowledged = 0;
    if ids.iter().any(|id| group.get(*id).is_some()) {
        acknowledged =
            change(writer, args[1], "xack", &args[2..], |stream| stream.acknowledge(args[2], &ids));
    }
    out.count(acknowledged);
    Ok(())
}

/// The way in which XCLAIM and XAUTOCLAIM take over entries.
#[derive(Clone, Copy)]
struct Claim<'a> {
    consumer: &'a [u8],
    now_ms: i64,
    /// Entries that were delivered later than so long ago are left alone.
    min_idle_ms: i64,
    /// The new time of delivery.
    delivered_ms: i64,
    /// The new number of deliveries.
    deliveries: Option<u64>,
    /// Whether the client gets only ids, which does not count as a delivery.
    only_ids: bool,
    level: u16,
}

impl Claim<'_> {
    /// Takes over an entry. Returns false when it was delivered too recently.
    fn take(&self, group: &mut Group, old: Pending) -> bool {
        if self.min_idle_ms > 0 && self.now_ms.wrapping_sub(old.delivered_ms) < self.min_idle_ms {
            return false;
        }
        self.put(group, old);
        true
    }

    fn put(&self, group: &mut Group, old: Pending) {
        let consumer = group.see(self.consumer, self.now_ms);
        let next = old.deliveries.wrapping_add(u64::from(!self.only_ids));
        let deliveries = self.deliveries.unwrap_or(next);
        group.deliver(Pending { consumer, delivered_ms: self.delivered_ms, deliveries, ..old }, self.level);
    }

    fn reply(&self, stream: Option<&Stream>, ids: &[Id], out: &mut dyn Sink) {
        out.array(ids.len());
        for id in ids {
            match stream.and_then(|stream| stream.entries.get(*id)) {
                Some(entry) if !self.only_ids => reply_entry(entry, out),
                _ => reply_id(*id, out),
            }
        }
    }
}

/// Milliseconds; a negative number is 0.
fn min_idle(text: &[u8], error: &'static str) -> Result<i64, Error> {
    number::parse(text).map(|idle| idle.max(0)).ok_or(Error::new(error))
}

/// The options of XCLAIM.
#[derive(Default)]
struct ClaimOptions {
    delivery: Option<Delivery>,
    deliveries: Option<i64>,
    last: Id,
    is_forced: bool,
    only_ids: bool,
}

/// When a claimed entry counts as delivered, in milliseconds.
#[derive(Clone, Copy)]
enum Delivery {
    Ago(i64),
    At(i64),
}

impl<'a> ClaimOptions {
    const KEYWORDS: &'a [Keyword<'a, Self>] = &[
        keyword("force", 0, |it, _| assign(&mut it.is_forced, true)),
        keyword("idle", 1, |it, ms| assign(&mut it.delivery, Delivery::Ago(Self::integer("IDLE", ms)?))),
        keyword("justid", 0, |it, _| assign(&mut it.only_ids, true)),
        keyword("lastid", 1, |it, id| assign(&mut it.last, exact_id(id[0], 0)?)),
        keyword("retrycount", 1, |it, count| assign(&mut it.deliveries, Self::integer("RETRYCOUNT", count)?)),
        keyword("time", 1, |it, ms| assign(&mut it.delivery, Delivery::At(Self::integer("TIME", ms)?))),
    ];

    fn parse(args: Args<'a>) -> Result<ClaimOptions, Error> {
        let mut options = ClaimOptions::default();
        match apply_leading(Self::KEYWORDS, &mut options, args)? {
            [] => Ok(options),
            [unknown, ..] => Err(Error::quoting("ERR Unrecognized XCLAIM option '", unknown, "'")),
        }
    }

    fn integer(option: &str, values: Args<'a>) -> Result<i64, Error> {
        number::parse(values[0])
            .ok_or_else(|| Error::owned(format!("ERR Invalid {option} option argument for XCLAIM")))
    }

    /// A negative count and a time that is negative or in the future have no effect.
    fn claim(&self, writer: &Writer<'_>, consumer: &'a [u8], min_idle_ms: i64) -> Claim<'a> {
        let now_ms = writer.now_ms().cast_signed();
        let delivered = self.delivery.map(|delivery| match delivery {
            Delivery::Ago(ms) => now_ms.wrapping_sub(ms),
            Delivery::At(wall_ms) => writer.keyspace().clock_offset().to_shard_signed(wall_ms),
        });
        Claim {
            consumer,
            now_ms,
            min_idle_ms,
            delivered_ms: delivered.filter(|at| (0..=now_ms).contains(at)).unwrap_or(now_ms),
            deliveries: self.deliveries.and_then(|count| count.try_into().ok()),
            only_ids: self.only_ids,
            level: writer.rules().level,
        }
    }
}

pub(super) fn xclaim(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let key = writer.key(args[1]);
    let group = of_record(writer.get_or_notify(key))?.and_then(|stream| stream.group(args[2]));
    let old_last = group.map(|group| group.last).ok_or_else(|| no_group(args[1], args[2], "'"))?;
    let min_idle_ms = min_idle(args[4], "ERR Invalid min-idle-time argument for XCLAIM")?;
    let ids: Vec<Id> = args[5..].iter().map_while(|id| exact_id(id, 0).ok()).collect();
    let options @ ClaimOptions { last, is_forced, .. } = ClaimOptions::parse(&args[5 + ids.len()..])?;
    let claim = options.claim(writer, args[3], min_idle_ms);
    see_consumer(writer, args[1], args[2], args[3]);
    let mut claimed = Vec::new();
    let group = of_record(writer.get(key))?.and_then(|stream| stream.group(args[2]));
    let is_known = |id: &Id| group.is_some_and(|group| group.get(*id).is_some());
    if is_forced || last > old_last || ids.iter().any(is_known) {
        change(writer, args[1], "xclaim", &args[2..], |stream| {
            stream.edit_group(args[2], |group, entries| {
                group.last = group.last.max(last);
                claimed =
                    ids.into_iter().filter(|id| claim_one(group, entries, &claim, *id, is_forced)).collect();
            })
        });
    }
    claim.reply(of_record(writer.get(key))?, &claimed, out);
    Ok(())
}

/// Takes over an entry, if it is pending or must become so. An entry that is not in the stream any more is no longer pending.
fn claim_one(group: &mut Group, entries: &Entries, claim: &Claim<'_>, id: Id, is_forced: bool) -> bool {
    if entries.get(id).is_none() {
        group.forget_deleted(entries, id);
        return false;
    }
    match group.get(id) {
        Some(pending) => claim.take(group, pending),
        None if is_forced => {
            claim.put(group, Pending { id, deliveries: 1, ..Pending::default() });
            true
        }
        None => false,
    }
}

/// The options of XAUTOCLAIM.
struct AutoclaimOptions {
    count: usize,
    only_ids: bool,
}

impl<'a> AutoclaimOptions {
    const KEYWORDS: &'a [Keyword<'a, Self>] =
        &[keyword("count", 1, Self::set_count), keyword("justid", 0, |it, _| assign(&mut it.only_ids, true))];

    fn parse(args: Args<'a>) -> Result<AutoclaimOptions, Error> {
        apply_all(Self::KEYWORDS, AutoclaimOptions { count: 100, only_ids: false }, args)
    }

    fn set_count(&mut self, values: Args<'a>) -> Outcome {
        /// Redis's limit.
        const MAX_COUNT: usize = i64::MAX as usize / 16;
        const INVALID: &str = "ERR COUNT must be > 0";
        self.count = number::least(values[0], 1, INVALID)?;
        require(self.count <= MAX_COUNT, INVALID)
    }
}

pub(super) fn xautoclaim(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    /// Entries that are looked at for each one that may be claimed.
    const ATTEMPTS: usize = 10;
    let min_idle_ms = min_idle(args[4], "ERR Invalid min-idle-time argument for XAUTOCLAIM")?;
    let start = start_id(args[5])?;
    let AutoclaimOptions { count, only_ids } = AutoclaimOptions::parse(&args[6..])?;
    let key = writer.key(args[1]);
    let group = of_record(writer.get_or_notify(key))?.and_then(|stream| stream.group(args[2]));
    let group = group.ok_or_else(|| no_group(args[1], args[2], "'"))?;
    let has_any = group.pending(start).next().is_some();
    see_consumer(writer, args[1], args[2], args[3]);
    let claim = ClaimOptions { only_ids, ..ClaimOptions::default() }.claim(writer, args[3], min_idle_ms);
    let (mut next, mut claimed, mut gone) = (Id::MIN, Vec::new(), Vec::new());
    if has_any {
        change(writer, args[1], "xautoclaim", &args[2..], |stream| {
            stream.edit_group(args[2], |group, entries| {
                let (mut from, mut attempts) = (Some(start), ATTEMPTS * count);
                let following = |group: &Group, from: Option<Id>| group.pending(from?).next();
                while attempts > 0
                    && claimed.len() + gone.len() < count
                    && let Some(pending) = following(group, from)
                {
                    from = pending.id.next();
                    attempts -= 1;
                    if entries.get(pending.id).is_none() {
                        group.forget_deleted(entries, pending.id);
                        gone.push(pending.id);
                    } else if claim.take(group, pending) {
                        claimed.push(pending.id);
                    }
                }
                next = following(group, from).map_or(Id::MIN, |pending| pending.id);
            })
        });
    }
    out.array(3);
    reply_id(next, out);
    claim.reply(of_record(writer.get(key))?, &claimed, out);
    out.array(gone.len());
    gone.into_iter().for_each(|id| reply_id(id, out));
    Ok(())
}

/// The part of the pending entries that a client asks XPENDING for.
struct Wanted<'a> {
    min_idle_ms: i64,
    start: Id,
    end: Id,
    count: usize,
    consumer: Option<&'a [u8]>,
}

impl<'a> Wanted<'a> {
    fn parse(options: Args<'a>) -> Result<Wanted<'a>, Error> {
        let (min_idle_ms, range) = match options {
            [option, idle, range @ ..] if option.eq_ignore_ascii_case(b"idle") => {
                (number::integer(idle)?, range)
            }
            range => (0, range),
        };
        let [start, end, count, consumer @ ..] = range else { return Err(Error::SYNTAX) };
        // A negative count is 0.
        let count = usize::try_from(number::integer(count)?).unwrap_or(0);
        let (start, end) = (start_id(start)?, end_id(end)?);
        Ok(Wanted { min_idle_ms, start, end, count, consumer: consumer.first().copied() })
    }
}

pub(super) fn xpending(reader: &Reader<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let wanted = match args.len() {
        3 => None,
        6..=9 => Some(Wanted::parse(&args[3..])?),
        _ => return Err(Error::SYNTAX),
    };
    let group = of_record(reader.get(args[1]))?.and_then(|stream| stream.group(args[2]));
    let group = group.ok_or_else(|| no_group(args[1], args[2], "'"))?;
    let Some(wanted) = wanted else {
        summarize(group, out);
        return Ok(());
    };
    let now_ms = reader.now_ms().cast_signed();
    let is_wanted = |pending: &Pending| {
        wanted.min_idle_ms == 0 || now_ms.wrapping_sub(pending.delivered_ms) >= wanted.min_idle_ms
    };
    let reply = |pending: Pending, out: &mut dyn Sink| {
        out.array(4);
        reply_id(pending.id, out);
        out.bulk(group.name(pending.consumer));
        out.int(now_ms.wrapping_sub(pending.delivered_ms).max(0));
        out.int(pending.deliveries.cast_signed());
    };
    match wanted.consumer.map(|name| group.consumer(name)) {
        Some(None) => out.array(0),
        Some(Some(consumer)) => {
            let ids = || group.owned(consumer, wanted.start).take_while(|id| *id <= wanted.end);
            let owned = || ids().filter_map(|id| group.get(id));
            reply_items(|| owned().filter(is_wanted).take(wanted.count), reply, out);
        }
        None => {
            let all = || group.pending(wanted.start).take_while(|pending| pending.id <= wanted.end);
            reply_items(|| all().filter(is_wanted).take(wanted.count), reply, out);
        }
    }
    Ok(())
}

/// The number of pending entries, the first and the last id, and the number for each consumer that has any.
fn summarize(group: &Group, out: &mut dyn Sink) {
    out.array(4);
    out.count(group.len());
    let Some((first, last)) = group.pending(Id::MIN).next().zip(group.last_pending()) else {
        out.null();
        out.null();
        out.null_array();
        return;
    };
    reply_id(first.id, out);
    reply_id(last.id, out);
    let busy = group.consumers().map(|(name, consumer)| (name, group.len_of(consumer)));
    let busy: Vec<(&[u8], usize)> = busy.filter(|(_, len)| *len > 0).collect();
    out.array(busy.len());
    for (name, len) in busy {
        out.array(2);
        out.bulk(name);
        out.bulk(len.to_string().as_bytes());
    }
}
