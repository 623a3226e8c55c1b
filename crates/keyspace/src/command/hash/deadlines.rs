//! Hash field TTLs.

use super::{
    arguments::{Arguments, Syntax},
    of_record, read_hash, remove, set,
};
use crate::command::expiry::Origin;
use crate::{
    Args, Error, Outcome, Reader, Sink, Writer,
    command::expiry::Expiry,
    keyspace::database::Key,
    value::{
        Encoding, Fields,
        hash::{self, Life},
    },
};
use std::collections::{BTreeMap, BTreeSet};

/// Replies about one field.
const NO_FIELD: i64 = -2;
const NO_DEADLINE: i64 = -1;
const REFUSED: i64 = 0;
const DONE: i64 = 1;
const REMOVED: i64 = 2;

/// Fields whose TTL changes, each with the position of the last argument that changes it.
type Changed<'a> = BTreeMap<&'a [u8], usize>;

/// The arguments of a write. Redis reports a wrong type before their errors, except in HSETEX.
fn parse<'a>(writer: &Writer<'_>, args: Args<'a>, syntax: Syntax) -> Result<Arguments<'a>, Error> {
    let parsed = Arguments::parse(&args[2..], syntax, Origin::of(writer), writer.rules());
    if parsed.is_err() && syntax != Syntax::SetEx && writer.rules().follows_8_6() {
        of_record(writer.reader().peek(args[1]))?;
    }
    parsed
}

/// Converts a small hash before a command sets TTLs. As in Redis, that happens even if no field gets one.
fn allow_ttls(writer: &mut Writer<'_>, key: Key<'_>) {
    if writer.rules().follows_8_6()
        && writer.get(key).is_some_and(|record| record.form == Encoding::SmallHash)
    {
        writer.reencode(key, hash::make_expiring);
    }
}

/// Gives fields that are there another deadline. One that has passed removes them.
fn retime(writer: &mut Writer<'_>, key: Key<'_>, changed: &Changed<'_>, deadline_ms: Option<u64>) -> Outcome {
    let mut fields: Vec<&[u8]> = changed.keys().copied().collect();
    if fields.is_empty() {
        return Ok(());
    }
    if deadline_ms.is_some_and(|deadline| deadline <= writer.expiry_ms(key)) {
        return remove(writer, key, &fields).map(|_| ());
    }
    if writer.rules().follows_8_6() {
        // The order of the changes decides that of a small hash.
        fields.sort_by_cached_key(|name| changed[name]);
    }
    let number = deadline_ms.unwrap_or(0).to_le_bytes();
    let detail: Vec<&[u8]> = [&number[..]].into_iter().chain(fields.iter().copied()).collect();
    let event = if deadline_ms.is_some() { "hexpire" } else { "hpersist" };
    writer.named(event).try_change(key, "hexpire", &detail, |_, data, rules| {
        hash::set_deadline(data, &fields, deadline_ms, rules);
        Ok(Some(hash::form(data)))
    })?;
    Ok(())
}

fn expire(
    writer: &mut Writer<'_>,
    args: Args<'_>,
    (expiry, command): (Expiry, &'static str),
    out: &mut dyn Sink,
) -> Outcome {
    let Arguments { fields: names, conditions, deadline, .. } =
        parse(writer, args, Syntax::Expire(expiry, command))?;
    let deadline_ms = deadline.expect("this syntax has a time")?;
    let key = writer.key(args[1]);
    let expiry_ms = writer.expiry_ms(key);
    allow_ttls(writer, key);
    let hash = of_record(writer.get(key))?;
    let done = if deadline_ms <= expiry_ms { REMOVED } else { DONE };
    // A field may stand twice. The second time it has the new deadline, or is gone.
    let mut changed = Changed::new();
    let replies: Vec<i64> = names
        .iter()
        .enumerate()
        .map(|(position, name)| match hash.deadline_of(name) {
            Some(_) if changed.contains_key(name) && done == REMOVED => NO_FIELD,
            None => NO_FIELD,
            Some(old) => {
                let old = if changed.contains_key(name) { Some(deadline_ms) } else { old };
                if !conditions.allow(old, deadline_ms.cast_signed()) {
                    return REFUSED;
                }
                changed.insert(name, position);
                done
            }
        })
        .collect();
    retime(writer, key, &changed, Some(deadline_ms))?;
    out.array(replies.len());
    replies.into_iter().for_each(|reply| out.int(reply));
    Ok(())
}

pub(super) fn hexpire(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    expire(writer, args, (Expiry::SECONDS, "hexpire"), out)
}

pub(super) fn hpexpire(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    expire(writer, args, (Expiry::MILLISECONDS, "hpexpire"), out)
}

pub(super) fn hexpireat(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    expire(writer, args, (Expiry::AT_SECONDS, "hexpireat"), out)
}

pub(super) fn hpexpireat(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    expire(writer, args, (Expiry::AT_MILLISECONDS, "hpexpireat"), out)
}

/// Replies with a number for the deadline of each field.
fn show(reader: &Reader<'_>, args: Args<'_>, number: impl Fn(u64) -> u64, out: &mut dyn Sink) -> Outcome {
    let rules = &reader.keyspace().rules;
    let parsed = Arguments::parse(&args[2..], Syntax::Show, Origin::default(), rules);
    if parsed.is_err() && rules.follows_8_6() {
        read_hash(reader, args[1])?;
    }
    let names = parsed?.fields;
    let hash = read_hash(reader, args[1])?;
    out.array(names.len());
    for name in names {
        out.int(match hash.deadline_of(name) {
            None => NO_FIELD,
            Some(None) => NO_DEADLINE,
            Some(Some(deadline)) => i64::try_from(number(deadline)).unwrap_or(i64::MAX),
        });
    }
    Ok(())
}

/// Redis rounds a field's time up; release 0.2 rounded to the nearest second.
fn seconds(reader: &Reader<'_>, ms: u64) -> u64 {
    if reader.keyspace().rules.follows_8_6() { ms.div_ceil(1000) } else { ms.saturating_add(500) / 1000 }
}

pub(super) fn httl(reader: &Reader<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    show(reader, args, |deadline| seconds(reader, deadline.saturating_sub(reader.now_ms())), out)
}

pub(super) fn hpttl(reader: &Reader<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    show(reader, args, |deadline| deadline.saturating_sub(reader.now_ms()), out)
}

pub(super) fn hexpiretime(reader: &Reader<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    show(reader, args, |deadline| seconds(reader, reader.keyspace().clock_offset().to_wall(deadline)), out)
}

pub(super) fn hpexpiretime(reader: &Reader<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    show(reader, args, |deadline| reader.keyspace().clock_offset().to_wall(deadline), out)
}

pub(super) fn hpersist(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let names = parse(writer, args, Syntax::Change)?.fields;
    let key = writer.key(args[1]);
    let hash = of_record(writer.get(key))?;
    let mut changed = Changed::new();
    out.array(names.len());
    for (position, name) in names.iter().enumerate() {
        out.int(match hash.deadline_of(name) {
            None => NO_FIELD,
            Some(Some(_)) if !changed.contains_key(name) => {
                changed.insert(name, position);
                DONE
            }
            Some(_) => NO_DEADLINE,
        });
    }
    retime(writer, key, &changed, None)
}

/// Replies with the values of fields. If the command removes them, a field that stands twice is gone the second time.
fn reply_values(hash: Fields<'_>, names: &[&[u8]], removes: bool, out: &mut dyn Sink) {
    out.array(names.len());
    let mut seen = BTreeSet::new();
    for name in names {
        out.bulk_or_null(hash.get(name).filter(|_| !removes || seen.insert(name)));
    }
}

pub(super) fn hgetdel(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let names = parse(writer, args, Syntax::Change)?.fields;
    let key = writer.key(args[1]);
    let hash = of_record(writer.get(key))?;
    reply_values(hash, names, true, out);
    remove(writer, key, names)?;
    Ok(())
}

pub(super) fn hgetex(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let options = parse(writer, args, Syntax::GetEx)?;
    let names = options.fields;
    let key = writer.key(args[1]);
    let expiry_ms = writer.expiry_ms(key);
    if options.is_fixed || options.deadline.is_some() {
        allow_ttls(writer, key);
    }
    let hash = of_record(writer.get(key))?;
    let deadline_ms = options.deadline.transpose()?;
    let removes = deadline_ms.is_some_and(|deadline| deadline <= expiry_ms);
    reply_values(hash, names, removes, out);
    // A field without a deadline needs no change to live without one.
    let is_changed = |name: &&&[u8]| match (hash.deadline_of(name), options.is_fixed) {
        (Some(old), true) => old.is_some(),
        (old, false) => old.is_some() && deadline_ms.is_some(),
        (None, true) => false,
    };
    let mut changed = Changed::new();
    for (position, name) in names.iter().filter(is_changed).enumerate() {
        if !(options.is_fixed && changed.contains_key(name)) {
            changed.insert(name, position);
        }
    }
    retime(writer, key, &changed, deadline_ms)
}

pub(super) fn hsetex(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let options = parse(writer, args, Syntax::SetEx)?;
    let pairs = options.fields;
    let names: Vec<&[u8]> = pairs.as_chunks::<2>().0.iter().map(|pair| pair[0]).collect();
    let key = writer.key(args[1]);
    let expiry_ms = writer.expiry_ms(key);
    let hash = of_record(writer.get(key))?;
    let deadline_ms = options.deadline.transpose()?;
    let fits_key = options.key_exists.is_none_or(|exists| exists != hash.is_empty());
    let fits_fields =
        options.fields_exist.is_none_or(|exists| names.iter().all(|name| hash.get(name).is_some() == exists));
    let is_set = fits_key && fits_fields;
    match deadline_ms {
        _ if !is_set => {}
        Some(deadline) if deadline <= expiry_ms => {
            if writer.rules().follows_8_6() {
                set(writer, key, ("hset", Life::Endless), pairs)?;
                allow_ttls(writer, key);
            }
            remove(writer, key, &names)?;
        }
        deadline => {
            let life = match deadline {
                Some(deadline) => Life::Until(deadline),
                None if options.is_fixed => Life::Same,
                None => Life::Endless,
            };
            set(writer, key, ("hset", life), pairs)?;
            if deadline.is_some() {
                writer.notify("hexpire", args[1]);
            }
        }
    }
    out.int(i64::from(is_set));
    Ok(())
}
