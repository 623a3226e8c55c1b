//! Deadlines of fields. Syntax, replies and errors are those of Valkey 9.1.

use super::{of_record, read_hash, remove, set};
use crate::{
    Args, Error, Outcome, Reader, Sink, Writer,
    command::{
        expiry::{Conditions, Expiry},
        number,
    },
    keyspace::database::Key,
    value::{
        Fields,
        hash::{self, Life},
    },
};
use std::collections::BTreeSet;

const NUMBER_OF_FIELDS: Error =
    Error::new("ERR numfields should be greater than 0 and match the provided number of fields");

/// Replies about one field.
const NO_FIELD: i64 = -2;
const NO_DEADLINE: i64 = -1;
const REFUSED: i64 = 0;
const DONE: i64 = 1;
const REMOVED: i64 = 2;

/// The fields after `FIELDS numfields`; each takes `words` arguments. `error` stands for a wrong number.
fn fields<'a>(args: Args<'a>, words: usize, error: Error) -> Result<Args<'a>, Error> {
    let [name, count, fields @ ..] = args else { return Err(Error::SYNTAX) };
    if !name.eq_ignore_ascii_case(b"fields") {
        return Err(Error::SYNTAX);
    }
    let count = usize::try_from(number::integer(count)?).unwrap_or(0);
    let fits = count > 0 && count.checked_mul(words) == Some(fields.len());
    if fits { Ok(fields) } else { Err(error) }
}

/// The arguments before the word FIELDS, and the rest.
fn split_options(args: Args<'_>) -> (Args<'_>, Args<'_>) {
    let at = args.iter().position(|word| word.eq_ignore_ascii_case(b"fields"));
    args.split_at(at.unwrap_or(args.len()))
}

/// Gives fields that are there another deadline. One that has passed removes them.
fn retime(
    writer: &mut Writer<'_>,
    key: Key<'_>,
    fields: &BTreeSet<&[u8]>,
    deadline_ms: Option<u64>,
) -> Outcome {
    let fields: Vec<&[u8]> = fields.iter().copied().collect();
    if fields.is_empty() {
        return Ok(());
    }
    if deadline_ms.is_some_and(|deadline| deadline <= writer.expiry_ms()) {
        return remove(writer, key, &fields).map(|_| ());
    }
    let number = deadline_ms.unwrap_or(0).to_le_bytes();
    let detail: Vec<&[u8]> = [&number[..]].into_iter().chain(fields.iter().copied()).collect();
    writer.named(if deadline_ms.is_some() { "hexpire" } else { "hpersist" }).change(
        key,
        "hexpire",
        &detail,
        |data, rules| hash::set_deadline(data, &fields, deadline_ms, rules),
    );
    Ok(())
}

fn expire(
    writer: &mut Writer<'_>,
    args: Args<'_>,
    (expiry, command): (Expiry, &str),
    out: &mut dyn Sink,
) -> Outcome {
    let (options, rest) = split_options(&args[3..]);
    let conditions = Conditions::parse(options)?;
    let deadline_ms = expiry.natural_deadline(args[2], writer.now_ms(), command)?;
    let names = fields(rest, 1, NUMBER_OF_FIELDS)?;
    let (key, expiry_ms) = (writer.key(args[1]), writer.expiry_ms());
    let hash = of_record(writer.get(key))?;
    let done = if deadline_ms <= expiry_ms { REMOVED } else { DONE };
    // A field may stand twice. The second time it has the new deadline, or is gone.
    let mut changed: BTreeSet<&[u8]> = BTreeSet::new();
    let replies: Vec<i64> = names
        .iter()
        .map(|name| match hash.deadline_of(name) {
            Some(_) if changed.contains(name) && done == REMOVED => NO_FIELD,
            None => NO_FIELD,
            Some(old) => {
                let old = if changed.contains(name) { Some(deadline_ms) } else { old };
                if !conditions.allow(old, deadline_ms.cast_signed()) {
                    return REFUSED;
                }
                changed.insert(name);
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
    let names = fields(&args[2..], 1, Error::SYNTAX)?;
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

pub(super) fn httl(reader: &Reader<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    show(reader, args, |deadline| (deadline.saturating_sub(reader.now_ms()) + 500) / 1000, out)
}

pub(super) fn hpttl(reader: &Reader<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    show(reader, args, |deadline| deadline.saturating_sub(reader.now_ms()), out)
}

pub(super) fn hexpiretime(reader: &Reader<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    show(reader, args, |deadline| deadline.saturating_add(500) / 1000, out)
}

pub(super) fn hpexpiretime(reader: &Reader<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    show(reader, args, |deadline| deadline, out)
}

pub(super) fn hpersist(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let names = fields(&args[2..], 1, NUMBER_OF_FIELDS)?;
    let key = writer.key(args[1]);
    let hash = of_record(writer.get(key))?;
    let mut changed: BTreeSet<&[u8]> = BTreeSet::new();
    out.array(names.len());
    for name in names {
        out.int(match hash.deadline_of(name) {
            None => NO_FIELD,
            Some(Some(_)) if !changed.contains(name) => {
                changed.insert(name);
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
    let names = fields(&args[2..], 1, NUMBER_OF_FIELDS)?;
    let key = writer.key(args[1]);
    let hash = of_record(writer.get(key))?;
    reply_values(hash, names, true, out);
    remove(writer, key, names)?;
    Ok(())
}

/// The options of HGETEX and HSETEX.
#[derive(Default)]
struct Options<'a> {
    /// Whether the key must exist, or must not.
    key_exists: Option<bool>,
    /// Whether all fields must exist, or none.
    fields_exist: Option<bool>,
    /// PERSIST or KEEPTTL.
    is_fixed: bool,
    time: Option<(Expiry, &'a [u8])>,
}

impl<'a> Options<'a> {
    /// Parses the options; `sets` for HSETEX. The time itself is checked later, as in Valkey.
    fn parse(mut options: Args<'a>, sets: bool) -> Result<Options<'a>, Error> {
        let mut parsed = Options::default();
        let keeps: &[u8] = if sets { b"keepttl" } else { b"persist" };
        while let [option, rest @ ..] = options {
            options = rest;
            let has_life = parsed.is_fixed || parsed.time.is_some();
            match option.to_ascii_lowercase().as_slice() {
                b"nx" if sets && parsed.key_exists.is_none() => parsed.key_exists = Some(false),
                b"xx" if sets && parsed.key_exists.is_none() => parsed.key_exists = Some(true),
                b"fnx" if sets && parsed.fields_exist.is_none() => parsed.fields_exist = Some(false),
                b"fxx" if sets && parsed.fields_exist.is_none() => parsed.fields_exist = Some(true),
                word if word == keeps && !has_life => parsed.is_fixed = true,
                word => {
                    let expiry = Expiry::of_option(word).filter(|_| !has_life).ok_or(Error::SYNTAX)?;
                    let [time, rest @ ..] = rest else { return Err(Error::SYNTAX) };
                    parsed.time = Some((expiry, time));
                    options = rest;
                }
            }
        }
        Ok(parsed)
    }

    fn deadline(&self, now_ms: u64, command: &str) -> Result<Option<u64>, Error> {
        self.time.map(|(expiry, time)| expiry.natural_deadline(time, now_ms, command)).transpose()
    }
}

pub(super) fn hgetex(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let (options, rest) = split_options(&args[2..]);
    let options = Options::parse(options, false)?;
    let names = fields(rest, 1, NUMBER_OF_FIELDS)?;
    let (key, now_ms, expiry_ms) = (writer.key(args[1]), writer.now_ms(), writer.expiry_ms());
    let hash = of_record(writer.get(key))?;
    let deadline_ms = options.deadline(now_ms, "hgetex")?;
    let removes = deadline_ms.is_some_and(|deadline| deadline <= expiry_ms);
    reply_values(hash, names, removes, out);
    // A field without a deadline needs no change to live without one.
    let is_changed = |name: &&&[u8]| match (hash.deadline_of(name), options.is_fixed) {
        (Some(old), true) => old.is_some(),
        (old, false) => old.is_some() && deadline_ms.is_some(),
        (None, true) => false,
    };
    let changed: BTreeSet<&[u8]> = names.iter().filter(is_changed).copied().collect();
    retime(writer, key, &changed, deadline_ms)
}

pub(super) fn hsetex(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let (options, rest) = split_options(&args[2..]);
    let options = Options::parse(options, true)?;
    let pairs = fields(rest, 2, NUMBER_OF_FIELDS)?;
    let names: Vec<&[u8]> = pairs.chunks_exact(2).map(|pair| pair[0]).collect();
    let (key, now_ms, expiry_ms) = (writer.key(args[1]), writer.now_ms(), writer.expiry_ms());
    let hash = of_record(writer.get(key))?;
    let deadline_ms = options.deadline(now_ms, "hsetex")?;
    let fits_key = options.key_exists.is_none_or(|exists| exists != hash.is_empty());
    let fits_fields =
        options.fields_exist.is_none_or(|exists| names.iter().all(|name| hash.get(name).is_some() == exists));
    let is_set = fits_key && fits_fields;
    match deadline_ms {
        _ if !is_set => {}
        Some(deadline) if deadline <= expiry_ms => _ = remove(writer, key, &names)?,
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
