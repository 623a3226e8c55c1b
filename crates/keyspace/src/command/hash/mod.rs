//! Hashes.

mod arguments;
mod deadlines;
mod level_2;

use super::{
    Command, Work,
    generic::{Scanned, scan_elements},
    key, number, random, read, write,
};
use crate::{
    Args, Error, Outcome, Reader, Record, Sink, Writer,
    keyspace::database::Key,
    value::{
        Data, Encoding, Fields, LongDouble, Moment, ValueRef,
        hash::{self, Life},
    },
};

pub(super) static COMMANDS: &[Command] = &[
    write("hset", -4, hset)
        .flags("denyoom fast")
        .keys(&[key(1, "RW update")])
        .usage("key field value [field value ...]")
        .about("hash", "2.0.0", "Sets hash fields"),
    write("hmset", -4, hmset)
        .flags("denyoom fast")
        .keys(&[key(1, "RW update")])
        .deprecated("4.0.0", "HSET")
        .usage("key field value [field value ...]")
        .about("hash", "2.0.0", "Sets hash fields"),
    write("hsetnx", 4, hsetnx)
        .flags("denyoom fast")
        .keys(&[key(1, "RW insert")])
        .usage("key field value")
        .about("hash", "2.0.0", "Sets a hash field unless it exists"),
    read("hget", 3, hget).flags("fast").keys(&[key(1, "RO access")]).usage("key field").about(
        "hash",
        "2.0.0",
        "Returns a hash field's value",
    ),
    read("hmget", -3, hmget).flags("fast").keys(&[key(1, "RO access")]).usage("key field [field ...]").about(
        "hash",
        "2.0.0",
        "Returns the values of several hash fields",
    ),
    read("hgetall", 2, hgetall)
        .keys(&[key(1, "RO access")])
        .tips("nondeterministic_output_order")
        .usage("key")
        .about("hash", "2.0.0", "Lists a hash's fields and values"),
    read("hkeys", 2, hkeys)
        .keys(&[key(1, "RO access")])
        .tips("nondeterministic_output_order")
        .usage("key")
        .about("hash", "2.0.0", "Lists a hash's field names"),
    read("hvals", 2, hvals)
        .keys(&[key(1, "RO access")])
        .tips("nondeterministic_output_order")
        .usage("key")
        .about("hash", "2.0.0", "Lists a hash's values"),
    read("hlen", 2, hlen).flags("fast").keys(&[key(1, "RO")]).usage("key").about(
        "hash",
        "2.0.0",
        "Counts a hash's fields",
    ),
    read("hexists", 3, hexists).flags("fast").keys(&[key(1, "RO")]).usage("key field").about(
        "hash",
        "2.0.0",
        "Checks whether a hash field exists",
    ),
    read("hstrlen", 3, hstrlen).flags("fast").keys(&[key(1, "RO")]).usage("key field").about(
        "hash",
        "3.2.0",
        "Returns a hash value's length",
    ),
    write("hdel", -3, hdel).flags("fast").keys(&[key(1, "RW delete")]).usage("key field [field ...]").about(
        "hash",
        "2.0.0",
        "Deletes hash fields",
    ),
    write("hincrby", 4, hincrby)
        .flags("denyoom fast")
        .keys(&[key(1, "RW access update")])
        .usage("key field increment")
        .about("hash", "2.0.0", "Increments a hash field by an integer"),
    write("hincrbyfloat", 4, hincrbyfloat)
        .flags("denyoom fast")
        .keys(&[key(1, "RW access update")])
        .usage("key field increment:double")
        .about("hash", "2.6.0", "Increments a hash field by a float"),
    read("hrandfield", -2, hrandfield)
        .keys(&[key(1, "RO access")])
        .tips("nondeterministic_output").work(Work::RANDOM_FIELDS)
        .usage("key [count [WITHVALUES]]")
        .about("hash", "6.2.0", "Returns random hash fields"),
    read("hscan", -3, hscan)
        .keys(&[key(1, "RO access")])
        .tips("nondeterministic_output").work(Work::COUNT_OR_FEW)
        .usage("key cursor [MATCH pattern] [COUNT count] [NOVALUES]")
        .about("hash", "2.8.0", "Scans a hash with a cursor"),
    write("hexpire", -6, deadlines::hexpire).flags("fast").keys(&[key(1, "RW update")]).usage("key seconds [NX | XX | GT | LT] FIELDS numfields:integer field [field ...]").about("hash", "7.4.0", "Sets hash field TTLs in seconds"),
    write("hpexpire", -6, deadlines::hpexpire).flags("fast").keys(&[key(1, "RW update")]).usage("key milliseconds [NX | XX | GT | LT] FIELDS numfields:integer field [field ...]").about("hash", "7.4.0", "Sets hash field TTLs in milliseconds"),
    write("hexpireat", -6, deadlines::hexpireat).flags("fast").keys(&[key(1, "RW update")]).usage("key unix-time-seconds [NX | XX | GT | LT] FIELDS numfields:integer field [field ...]").about("hash", "7.4.0", "Expires hash fields at a Unix time in seconds"),
    write("hpexpireat", -6, deadlines::hpexpireat).flags("fast").keys(&[key(1, "RW update")]).usage("key unix-time-milliseconds [NX | XX | GT | LT] FIELDS numfields:integer field [field ...]").about("hash", "7.4.0", "Expires hash fields at a Unix time in milliseconds"),
    read("httl", -5, deadlines::httl).flags("fast").tips("nondeterministic_output").keys(&[key(1, "RO access")]).usage("key FIELDS numfields:integer field [field ...]").about("hash", "7.4.0", "Returns hash field TTLs in seconds"),
    read("hpttl", -5, deadlines::hpttl).flags("fast").tips("nondeterministic_output").keys(&[key(1, "RO access")]).usage("key FIELDS numfields:integer field [field ...]").about("hash", "7.4.0", "Returns hash field TTLs in milliseconds"),
    read("hexpiretime", -5, deadlines::hexpiretime).flags("fast").keys(&[key(1, "RO access")]).usage("key FIELDS numfields:integer field [field ...]").about("hash", "7.4.0", "Returns when hash fields expire, in Unix seconds"),
    read("hpexpiretime", -5, deadlines::hpexpiretime).flags("fast").keys(&[key(1, "RO access")]).usage("key FIELDS numfields:integer field [field ...]").about("hash", "7.4.0", "Returns when hash fields expire, in Unix milliseconds"),
    write("hpersist", -5, deadlines::hpersist).flags("fast").keys(&[key(1, "RW update")]).usage("key FIELDS numfields:integer field [field ...]").about("hash", "7.4.0", "Removes hash field TTLs"),
    write("hgetex", -5, deadlines::hgetex).flags("fast").keys(&[key(1, "RW access update")]).usage("key [EX seconds | PX milliseconds | EXAT unix-time-seconds | PXAT unix-time-milliseconds | PERSIST] FIELDS numfields:integer field [field ...]").about("hash", "8.0.0", "Returns hash fields and changes their TTLs"),
    write("hsetex", -6, deadlines::hsetex).flags("denyoom fast").keys(&[key(1, "RW update")]).usage("key [FNX | FXX] [EX seconds | PX milliseconds | EXAT unix-time-seconds | PXAT unix-time-milliseconds | KEEPTTL] FIELDS numfields:integer field value [field value ...]").about("hash", "8.0.0", "Sets hash fields and their TTLs"),
    write("hgetdel", -5, deadlines::hgetdel).flags("fast").keys(&[key(1, "RW access delete")]).usage("key FIELDS numfields:integer field [field ...]").about("hash", "8.0.0", "Returns and deletes hash fields"),
];

/// The hash under a key; an empty one when the key is absent.
fn read_hash<'a>(reader: &'a Reader<'_>, key: &[u8]) -> Result<Fields<'a>, Error> {
    of_record(reader.get(key))
}

/// Like [`read_hash`], for a hash that is about to be changed.
fn of_record(record: Option<Record<'_>>) -> Result<Fields<'_>, Error> {
    record.map_or(Ok(Fields::default()), |record| record.value.hash())
}

/// Fails when the value that a command changes is no hash.
fn check_type(form: Option<Encoding>, data: &Data) -> Outcome {
    ValueRef::of_data(form, data).map_or(Ok(()), |value| value.hash().map(drop))
}

/// Sets fields to the values that follow them in `pairs`. Returns the number of new fields.
fn set(
    writer: &mut Writer<'_>,
    key: Key<'_>,
    (event, life): (&'static str, Life),
    pairs: &[&[u8]],
) -> Result<usize, Error> {
    let at = Moment::of_entry(writer.expiry_ms(key));
    let (number, with_number);
    let mut detail = pairs;
    if let Life::Until(deadline) = life {
        number = deadline.to_le_bytes();
        with_number = [&[&number[..]], pairs].concat();
        detail = &with_number;
    }
    let mut added = 0;
    writer.try_change(key, event, detail, |form, data, rules| {
        check_type(form, data)?;
        added = hash::set(data, pairs, (life, at), rules);
        Ok(Some(hash::form(data)))
    })?;
    Ok(added)
}

/// The fields and values of HSET and HMSET.
fn pairs<'a>(args: Args<'a>, command: &str) -> Result<Args<'a>, Error> {
    if args.len().is_multiple_of(2) { Ok(&args[2..]) } else { Err(Error::wrong_arity(command)) }
}

fn hset(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let pairs = pairs(args, "hset")?;
    let key = writer.key(args[1]);
    out.count(set(writer, key, ("hset", Life::Endless), pairs)?);
    Ok(())
}

fn hmset(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let pairs = pairs(args, "hmset")?;
    let key = writer.key(args[1]);
    set(writer, key, ("hset", Life::Endless), pairs)?;
    out.ok();
    Ok(())
}

fn hsetnx(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let key = writer.key(args[1]);
    let is_new = of_record(writer.get(key))?.get(args[2]).is_none();
    if is_new {
        set(writer, key, ("hset", Life::Endless), &args[2..])?;
    }
    out.int(i64::from(is_new));
    Ok(())
}

fn hget(reader: &Reader<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    out.bulk_or_null(read_hash(reader, args[1])?.get(args[2]));
    Ok(())
}

fn hmget(reader: &Reader<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let hash = read_hash(reader, args[1])?;
    out.array(args.len() - 2);
    args[2..].iter().for_each(|field| out.bulk_or_null(hash.get(field)));
    Ok(())
}

fn hgetall(reader: &Reader<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let hash = read_hash(reader, args[1])?;
    out.map(hash.len());
    for (field, value) in hash.iter() {
        out.bulk(field);
        out.bulk(value);
    }
    Ok(())
}

fn hkeys(reader: &Reader<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let hash = read_hash(reader, args[1])?;
    out.array(hash.len());
    hash.iter().for_each(|(field, _)| out.bulk(field));
    Ok(())
}

fn hvals(reader: &Reader<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let hash = read_hash(reader, args[1])?;
    out.array(hash.len());
    hash.iter().for_each(|(_, value)| out.bulk(value));
    Ok(())
}

fn hlen(reader: &Reader<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    out.count(read_hash(reader, args[1])?.len());
    Ok(())
}

fn hexists(reader: &Reader<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    out.int(i64::from(read_hash(reader, args[1])?.get(args[2]).is_some()));
    Ok(())
}

fn hstrlen(reader: &Reader<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    out.count(read_hash(reader, args[1])?.get(args[2]).map_or(0, <[u8]>::len));
    Ok(())
}

/// Removes fields. Returns how many there were.
fn remove(writer: &mut Writer<'_>, key: Key<'_>, fields: &[&[u8]]) -> Result<usize, Error> {
    let at = Moment::of_entry(writer.expiry_ms(key));
    let mut removed = 0;
    writer.try_change(key, "hdel", fields, |form, data, _| {
        check_type(form, data)?;
        removed = hash::remove(data, fields, at);
        Ok(form.filter(|_| removed > 0))
    })?;
    Ok(removed)
}

fn hdel(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let key = writer.key(args[1]);
    out.count(remove(writer, key, &args[2..])?);
    Ok(())
}

fn hincrby(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let by = number::integer(args[3])?;
    let key = writer.key(args[1]);
    let (at, mut new) = (Moment::of_entry(writer.expiry_ms(key)), by);
    writer.try_change(key, "hincrby", &args[2..], |form, data, rules| {
        check_type(form, data)?;
        let value = hash::value_mut(data, args[2], at);
        if let Some(old) = &value {
            let old = number::parse(old).ok_or(Error::new("ERR hash value is not an integer"))?;
            new = old.checked_add(by).ok_or(Error::OVERFLOW)?;
        }
        let mut digits = itoa::Buffer::new();
        let text = digits.format(new).as_bytes();
        match value {
            Some(value) if value.len() == text.len() => value.copy_from_slice(text),
            _ => _ = hash::set(data, &[args[2], text], (Life::Same, at), rules),
        }
        Ok(Some(hash::form(data)))
    })?;
    out.int(new);
    Ok(())
}

fn hincrbyfloat(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let by = LongDouble::parse(args[3]).ok_or(Error::NOT_A_FLOAT)?;
    if by.is_infinite() {
        return Err(Error::new("ERR value is NaN or Infinity"));
    }
    let key = writer.key(args[1]);
    let old = match of_record(writer.get(key))?.get(args[2]) {
        Some(value) => LongDouble::parse(value).ok_or(Error::new("ERR hash value is not a float"))?,
        None => LongDouble::ZERO,
    };
    let text = old.add(by).decimal().ok_or(Error::new("ERR increment would produce NaN or Infinity"))?;
    set(writer, key, ("hincrbyfloat", Life::Same), &[args[2], text.as_bytes()])?;
    out.bulk(text.as_bytes());
    Ok(())
}

fn hrandfield(reader: &Reader<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let hash = || read_hash(reader, args[1]);
    let Some(count) = args.get(2) else {
        let hash = hash()?;
        out.bulk_or_null(random::one(reader, hash.len()).and_then(hash.by_rank()).map(|(field, _)| field));
        return Ok(());
    };
    let (count, with_values) = random::options(count, &args[3..], "withvalues")?;
    let hash = hash()?;
    let chosen = random::elements::<_, 32>(reader, (hash.len(), count), hash.by_rank(), |(field, value)| {
        field.len() + value.len()
    })?;
    if with_values {
        out.pairs(chosen.len())
    } else {
        out.array(chosen.len())
    }
    for (field, value) in chosen {
        if with_values {
            out.pair();
            out.bulk(field);
            out.bulk(value);
        } else {
            out.bulk(field);
        }
    }
    Ok(())
}

fn hscan<'a>(reader: &'a Reader<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let hash = |record: Record<'a>| record.value.hash();
    scan_elements((reader, args, Scanned::Fields), hash, out, |hash, step, options, found| {
        hash.scan(step, |field, value| {
            if options.matches(field) {
                found.push(field);
                if !options.no_values {
                    found.push(value);
                }
            }
        })
    })
}
