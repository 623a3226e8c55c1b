//! Strings.

mod compare;
mod substring;

use super::expiry::Origin;
use super::{
    Command, KeySpec, Work,
    expiry::Expiry,
    key,
    key_spec::{Begin, Find},
    keys, number, read, write,
};
use crate::command::{Across, Merge};
use crate::{
    Args, Error, Outcome, Reader, Record, Sink, Writer,
    value::{Data, Encoding, LongDouble, MAX_STRING_BYTES, Rules, reserve},
};
use compare::Comparison;

pub(super) static COMMANDS: &[Command] = &[
    read("get", 2, get).flags("fast").keys(&[key(1, "RO access")]).usage("key").about(
        "string",
        "1.0.0",
        "Returns a key's string value",
    ),
    write("set", -3, set)
        .flags("denyoom")
        .keys(&[key(1, "RW access update variable_flags")])
        .access_with(set_access).work(Work::Constant)
        .usage(
            "key value [NX | XX | IFEQ comparison | IFNE comparison | IFDEQ digest | IFDNE digest] [GET] \
                [EX seconds | PX milliseconds | EXAT unix-time-seconds | PXAT unix-time-milliseconds | \
                KEEPTTL]",
        )
        .about("string", "1.0.0", "Stores a string, with an optional condition and TTL"),
    write("setnx", 3, setnx)
        .deprecated("2.6.12", "SET with NX")
        .flags("denyoom fast").keys(&[key(1, "OW insert")]).usage("key value").about(
        "string",
        "1.0.0",
        "Stores a string if the key does not exist",
    ),
    write("setex", 4, setex)
        .deprecated("2.6.12", "SET with EX")
        .flags("denyoom").keys(&[key(1, "OW update")]).work(Work::Constant).usage("key seconds value").about(
        "string",
        "2.0.0",
        "Stores a string with a TTL in seconds",
    ),
    write("psetex", 4, psetex)
        .deprecated("2.6.12", "SET with PX")
        .flags("denyoom")
        .keys(&[key(1, "OW update")]).work(Work::Constant)
        .usage("key milliseconds value")
        .about("string", "2.6.0", "Stores a string with a TTL in milliseconds"),
    write("getset", 3, getset)
        .flags("denyoom fast")
        .keys(&[key(1, "RW access update")])
        .deprecated("6.2.0", "SET ... GET")
        .usage("key value")
        .about("string", "1.0.0", "Stores a string and returns the old one"),
    write("getdel", 2, getdel).flags("fast").keys(&[key(1, "RW access delete")]).usage("key").about(
        "string",
        "6.2.0",
        "Returns a string and deletes its key",
    ),
    write("getex", -2, getex)
        .flags("fast")
        .keys(&[key(1, "RW access update")])
        .usage(
            "key [EX seconds | PX milliseconds | EXAT unix-time-seconds | PXAT unix-time-milliseconds | \
                PERSIST]",
        )
        .about("string", "6.2.0", "Returns a string and changes its TTL"),
    write("append", 3, append).flags("denyoom fast").keys(&[key(1, "RW insert")]).usage("key value").about(
        "string",
        "2.0.0",
        "Appends bytes to a string",
    ),
    read("strlen", 2, strlen).flags("fast").keys(&[key(1, "RO")]).usage("key").about(
        "string",
        "2.2.0",
        "Returns a string's length",
    ),
    write("setrange", 4, substring::setrange)
        .flags("denyoom byte_offset")
        .keys(&[key(1, "RW update")])
        .work(Work::Other(|reader, args| super::work::of_extension(reader, args[1], super::work::magnitude(args[2]))))
        .usage("key offset value")
        .about("string", "2.2.0", "Overwrites a string at an offset"),
    read("getrange", 4, substring::getrange).keys(&[key(1, "RO access")]).work(Work::Constant).usage("key start end").about(
        "string",
        "2.4.0",
        "Returns a byte range of a string",
    ),
    read("substr", 4, substring::getrange)
        .keys(&[key(1, "RO access")])
        .deprecated("2.0.0", "GETRANGE").work(Work::Constant)
        .usage("key start end")
        .about("string", "1.0.0", "Returns a byte range of a string"),
    read("lcs", -3, substring::lcs)
        .across(Across::Values)
        .keys(&[keys(1, 1, 1, "RO access")]).work(Work::Other(substring::lcs_work))
        .usage("key1 key2 [LEN] [IDX] [MINMATCHLEN len] [WITHMATCHLEN]")
        .about("string", "7.0.0", "Finds the longest common subsequence of two strings"),
    write("incr", 2, incr).flags("denyoom fast").keys(&[key(1, "RW access update")]).usage("key").about(
        "string",
        "1.0.0",
        "Increments an integer by one",
    ),
    write("incrby", 3, incrby)
        .flags("denyoom fast")
        .keys(&[key(1, "RW access update")])
        .usage("key increment")
        .about("string", "1.0.0", "Increments an integer by an amount"),
    write("decr", 2, decr).flags("denyoom fast").keys(&[key(1, "RW access update")]).usage("key").about(
        "string",
        "1.0.0",
        "Decrements an integer by one",
    ),
    write("decrby", 3, decrby)
        .flags("denyoom fast")
        .keys(&[key(1, "RW access update")])
        .usage("key decrement")
        .about("string", "1.0.0", "Decrements an integer by an amount"),
    write("incrbyfloat", 3, incrbyfloat)
        .flags("denyoom fast")
        .keys(&[key(1, "RW access update")])
        .usage("key increment:double")
        .about("string", "2.6.0", "Increments a number by a float"),
    read("mget", -2, mget)
        .flags("fast")
        .across(Across::EachKey(Merge::Array))
        .keys(&[keys(1, -1, 1, "RO access")])
        .tips("request_policy:multi_shard")
        .usage("key [key ...]")
        .about("string", "1.0.0", "Returns the values of several keys"),
    write("mset", -3, mset)
        .flags("denyoom split_write")
        .across(Across::EachKey(Merge::Same))
        .keys(&[keys(1, -1, 2, "OW update")])
        .tips("request_policy:multi_shard response_policy:all_succeeded").work(Work::Constant)
        .usage("key value [key value ...]")
        .about("string", "1.0.1", "Stores several strings"),
    write("msetnx", -3, msetnx)
        .flags("denyoom")
        .across(Across::AllOrNone)
        .keys(&[keys(1, -1, 2, "OW insert")])
        .work(Work::Constant)
        .usage("key value [key value ...]")
        .about("string", "1.0.1", "Stores several strings if none of the keys exists"),
    read("digest", 2, compare::digest).flags("fast").keys(&[key(1, "RO access")]).usage("key").about(
        "string",
        "8.4.0",
        "Returns a string's 64-bit hash",
    ),
    write("delex", -2, compare::delex)
        .flags("fast")
        .keys(&[key(1, "RW delete variable_flags")])
        .access_with(compare::delex_access)
        .usage("key [IFEQ value | IFNE value | IFDEQ digest | IFDNE digest]")
        .about("string", "8.4.0", "Deletes a key if its value meets a condition"),
    write("delifeq", 3, compare::delifeq)
        .flags("fast")
        .keys(&[key(1, "RW access delete")])
        .usage("key value")
        .about("string", "9.0.0", "Deletes a key if it has the given value"),
    write("msetex", -4, msetex)
        .flags("denyoom movablekeys")
        .across(Across::AllOrNone)
        .keys(&[KeySpec {
            begin: Begin::Index(1),
            find: Find::Count { number: 0, first: 1, step: 2 },
            access: "OW update",
        }])
        .tips("request_policy:multi_shard response_policy:all_succeeded").work(Work::Constant)
        .usage("numkeys key value [key value ...] [NX | XX] [EX seconds | PX milliseconds | EXAT unix-time-seconds | PXAT unix-time-milliseconds | KEEPTTL]")
        .about("string", "8.4.0", "Stores several strings with one TTL"),
];

fn get(reader: &Reader<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    match reader.get(args[1]) {
        Some(record) => out.bulk(record.value.string()?),
        None => out.null(),
    }
    Ok(())
}

fn set(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let options = SetOptions::parse(&args[3..], Extended::Set, writer.rules())?;
    let deadline = options.deadline(Origin::of(writer), "set")?;
    let key = writer.key(args[1]);
    let (store, kept) =
        if options.get || options.condition.is_some() || options.comparison.is_some() || options.keep_ttl {
            let record = if options.get { writer.read(key) } else { writer.get(key) };
            let is_allowed = match options.condition {
                None => true,
                Some(Condition::Absent) => record.is_none(),
                Some(Condition::Present) => record.is_some(),
            };
            let store = is_allowed
                && options.comparison.map_or(Ok(true), |comparison| comparison.holds(record.as_ref()))?;
            if options.get {
                reply_string(record, out)?;
            }
            (store, record.and_then(|record| record.deadline_ms))
        } else {
            (true, None)
        };
    if store {
        if options.keep_ttl {
            writer.named("set").put(key, args[2], kept);
        } else if let Some(deadline) = deadline.filter(|_| writer.rules().follows_8_6()) {
            writer.put_expiring(key, args[2], deadline, ["set", "expire"]);
        } else {
            writer.put(key, args[2], deadline);
        }
    }
    match (options.get, store) {
        (true, _) => {}
        (false, true) => out.ok(),
        (false, false) => out.null(),
    }
    Ok(())
}

/// SET reads its key only with the option GET, or to compare its value.
fn set_access(args: Args<'_>) -> &'static str {
    let options = || args.iter().skip(3);
    if options().any(|option| option.eq_ignore_ascii_case(b"get")) {
        "RW access update"
    } else if options().any(|option| Comparison::is_option(option)) {
        "RW update"
    } else {
        "OW update"
    }
}

/// The commands that share the options for an expiry.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Extended {
    Set,
    GetEx,
    MSetEx,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Condition {
    Absent,
    Present,
}

#[derive(Default)]
struct SetOptions<'a> {
    condition: Option<Condition>,
    comparison: Option<Comparison<'a>>,
    get: bool,
    keep_ttl: bool,
    persist: bool,
    expiry: Option<(Expiry, &'a [u8])>,
}

impl<'a> SetOptions<'a> {
    /// Reads the options after the key (GETEX) or the values. The time itself is checked later, as in Redis.
    fn parse(mut options: Args<'a>, of: Extended, rules: &Rules) -> Result<SetOptions<'a>, Error> {
        let mut parsed = SetOptions::default();
        while let [option, rest @ ..] = options {
            options = rest;
            let is = |name: &str| option.eq_ignore_ascii_case(name.as_bytes());
            let set = of != Extended::GetEx;
            let only_set = of == Extended::Set;
            // Redis accepts NX or XX after a comparison, but not before it.
            let may_add_condition = set && (parsed.comparison.is_none() || rules.follows_8_6());
            if may_add_condition && is("nx") && matches!(parsed.condition, None | Some(Condition::Absent)) {
                parsed.condition = Some(Condition::Absent);
            } else if may_add_condition
                && is("xx")
                && matches!(parsed.condition, None | Some(Condition::Present))
            {
                parsed.condition = Some(Condition::Present);
            } else if only_set && Comparison::is_option(option) && parsed.condition.is_none() {
                let [with, rest @ ..] = options else { return Err(Error::SYNTAX) };
                let comparison = Comparison::of_option(option, with).ok_or(Error::SYNTAX)?;
                let earlier = parsed.comparison.replace(comparison);
                if earlier.is_some_and(|earlier| !rules.follows_8_6() || !earlier.has_kind_of(&comparison)) {
                    return Err(Error::SYNTAX);
                }
                options = rest;
            } else if only_set && is("get") {
                parsed.get = true;
            } else if set && is("keepttl") && parsed.expiry.is_none() {
                parsed.keep_ttl = true;
            } else if !set && is("persist") && parsed.expiry.is_none() {
                parsed.persist = true;
            } else {
                let expiry = Expiry::of_option(option).ok_or(Error::SYNTAX)?;
                let clash =
                    parsed.keep_ttl || parsed.persist || parsed.expiry.is_some_and(|(set, _)| set != expiry);
                let [time, rest @ ..] = options else { return Err(Error::SYNTAX) };
                if clash {
                    return Err(Error::SYNTAX);
                }
                parsed.expiry = Some((expiry, time));
                options = rest;
            }
        }
        Ok(parsed)
    }

    fn deadline(&self, origin: Origin, command: &str) -> Result<Option<u64>, Error> {
        self.expiry.map(|(expiry, time)| expiry.positive_deadline(time, origin, command)).transpose()
    }
}

fn setnx(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let key = writer.key(args[1]);
    let store = !writer.contains(key);
    if store {
        writer.put(key, args[2], None);
    }
    out.int(i64::from(store));
    Ok(())
}

fn setex(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    set_expiring(writer, args, Expiry::SECONDS, "setex", out)
}

fn psetex(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    set_expiring(writer, args, Expiry::MILLISECONDS, "psetex", out)
}

fn set_expiring(
    writer: &mut Writer<'_>,
    args: Args<'_>,
    expiry: Expiry,
    command: &str,
    out: &mut dyn Sink,
) -> Outcome {
    let deadline = expiry.positive_deadline(args[2], Origin::of(writer), command)?;
    let key = writer.key(args[1]);
    writer.put(key, args[3], Some(deadline));
    out.ok();
    Ok(())
}

fn getset(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let key = writer.key(args[1]);
    reply_string(writer.read(key), out)?;
    writer.put(key, args[2], None);
    Ok(())
}

fn getdel(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let key = writer.key(args[1]);
    reply_string(writer.read(key), out)?;
    writer.remove(key);
    Ok(())
}

fn reply_string(record: Option<Record<'_>>, out: &mut dyn Sink) -> Outcome {
    match record {
        Some(record) => out.bulk(record.value.string()?),
        None => out.null(),
    }
    Ok(())
}

fn getex(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let options = SetOptions::parse(&args[2..], Extended::GetEx, writer.rules())?;
    let origin = Origin::of(writer);
    let key = writer.key(args[1]);
    let Some(record) = writer.read(key) else {
        out.null();
        return Ok(());
    };
    let value = record.value.string()?;
    let deadline = options.deadline(origin, "getex")?;
    out.bulk(value);
    if deadline.is_some() || options.persist && record.deadline_ms.is_some() {
        writer.set_deadline(key, deadline);
    }
    Ok(())
}

fn append(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let key = writer.key(args[1]);
    let (len, exists) = match writer.get(key) {
        Some(record) => (record.value.string()?.len(), true),
        None => (0, false),
    };
    let len = len + args[2].len();
    if exists && len > MAX_STRING_BYTES {
        return Err(STRING_TOO_LONG);
    }
    writer.keyspace().admit_extension(len - args[2].len(), len)?;
    // Redis keeps a string `raw` once it was changed in place.
    let form = if exists { Encoding::Edited } else { Encoding::Whole };
    writer.will_patch(key, std::iter::once(len - args[2].len()..len));
    writer.change(key, "append", &[args[2]], |value, _| {
        reserve(value.flat_mut(), len);
        value.flat_mut().extend_from_slice(args[2]);
        form
    });
    out.count(len);
    Ok(())
}

pub(super) const STRING_TOO_LONG: Error =
    Error::new("ERR string exceeds maximum allowed size (proto-max-bulk-len)");

fn strlen(reader: &Reader<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let len = match reader.get(args[1]) {
        Some(record) => record.value.string()?.len(),
        None => 0,
    };
    out.count(len);
    Ok(())
}

fn incr(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    add(writer, args[1], 1, out)
}

fn incrby(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let by = number::integer(args[2])?;
    add(writer, args[1], by, out)
}

fn decr(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    add(writer, args[1], -1, out)
}

fn decrby(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let by = number::integer(args[2])?.checked_neg().ok_or(Error::new("ERR decrement would overflow"))?;
    add(writer, args[1], by, out)
}

fn add(writer: &mut Writer<'_>, key: &[u8], by: i64, out: &mut dyn Sink) -> Outcome {
    let key = writer.key(key);
    let (old, deadline) = match writer.get(key) {
        Some(record) => (number::integer(record.value.string()?)?, record.deadline_ms),
        None => (0, None),
    };
    let new = old.checked_add(by).ok_or(Error::OVERFLOW)?;
    number::with_decimal(new, |text| writer.named("incrby").put(key, text, deadline));
    out.int(new);
    Ok(())
}

fn incrbyfloat(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let float = |text: &[u8]| LongDouble::parse(text).ok_or(Error::NOT_A_FLOAT);
    let key = writer.key(args[1]);
    let (old, deadline) = match writer.get(key) {
        Some(record) => (float(record.value.string()?)?, record.deadline_ms),
        None => (LongDouble::ZERO, None),
    };
    let new = old.add(float(args[2])?);
    let text = new.decimal().ok_or(Error::new("ERR increment would produce NaN or Infinity"))?;
    writer.named("incrbyfloat").put_as(
        key,
        Encoding::Text,
        Data::Flat(text.as_bytes().to_vec().into()),
        deadline,
    );
    out.bulk(text.as_bytes());
    Ok(())
}

fn mget(reader: &Reader<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    out.array(args.len() - 1);
    for key in &args[1..] {
        out.bulk_or_null(reader.get(key).and_then(|record| record.value.string().ok()));
    }
    Ok(())
}

fn mset(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    if args.len().is_multiple_of(2) {
        return Err(Error::wrong_arity("mset"));
    }
    for pair in args[1..].as_chunks::<2>().0 {
        let key = writer.key(pair[0]);
        writer.put(key, pair[1], None);
    }
    out.ok();
    Ok(())
}

/// The keys and values of MSETEX, and its options.
fn split_pairs<'a>(args: Args<'a>, rules: &Rules) -> Result<(Args<'a>, Args<'a>), Error> {
    if !rules.follows_8_6() {
        let count = number::least(args[1], 1, "ERR invalid numkeys value or out of range")?;
        return args[2..].split_at_checked(count.saturating_mul(2)).ok_or(Error::SYNTAX);
    }
    let count = number::positive_int(args[1]).ok_or(Error::new("ERR invalid numkeys value"))?;
    args[2..].split_at_checked(2 * count).ok_or(Error::new("ERR wrong number of key-value pairs"))
}

fn msetex(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let (pairs, options) = split_pairs(args, writer.rules())?;
    let options = SetOptions::parse(options, Extended::MSetEx, writer.rules())?;
    let deadline = options.deadline(Origin::of(writer), "msetex")?;
    let is_stored = match options.condition {
        None => true,
        Some(condition) => {
            let present =
                pairs.as_chunks::<2>().0.iter().filter(|pair| writer.contains(writer.key(pair[0]))).count();
            if condition == Condition::Present { 2 * present == pairs.len() } else { present == 0 }
        }
    };
    if is_stored {
        for pair in pairs.as_chunks::<2>().0 {
            let key = writer.key(pair[0]);
            if options.keep_ttl {
                let kept = writer.get(key).and_then(|record| record.deadline_ms);
                writer.named("set").put(key, pair[1], kept);
            } else if let Some(deadline) = deadline.filter(|_| writer.rules().follows_8_6()) {
                // The two notifications have the opposite order of SET's.
                writer.put_expiring(key, pair[1], deadline, ["expire", "set"]);
            } else {
                writer.put(key, pair[1], deadline);
            }
        }
    }
    out.int(i64::from(is_stored));
    Ok(())
}

fn msetnx(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    if args.len().is_multiple_of(2) {
        return Err(Error::wrong_arity("msetnx"));
    }
    let mut found = false;
    for pair in args[1..].as_chunks::<2>().0 {
        let key = writer.key(pair[0]);
        found |= writer.contains(key);
    }
    if !found {
        for pair in args[1..].as_chunks::<2>().0 {
            let key = writer.key(pair[0]);
            writer.put(key, pair[1], None);
        }
    }
    out.int(i64::from(!found));
    Ok(())
}
