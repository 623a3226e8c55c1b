//! Lists.

use super::{Command, Work, blocking, counted, key, keys, listing::reply_items, number, read, write};
use crate::access::budget::reserve;
use crate::command::Across;
use crate::{
    Args, Error, Outcome, Reader, Record, Sink, Writer,
    keyspace::database::Key,
    value::{Data, Elements, Encoding, ValueRef, list, list_encoding},
};
use std::ops::Range;

pub(super) static COMMANDS: &[Command] = &[
    write("lpush", -3, lpush)
        .flags("denyoom fast")
        .keys(&[key(1, "RW insert")])
        .usage("key element [element ...]")
        .about("list", "1.0.0", "Prepends elements to a list"),
    write("rpush", -3, rpush)
        .flags("denyoom fast")
        .keys(&[key(1, "RW insert")])
        .usage("key element [element ...]")
        .about("list", "1.0.0", "Appends elements to a list"),
    write("lpushx", -3, lpushx)
        .flags("denyoom fast")
        .keys(&[key(1, "RW insert")])
        .usage("key element [element ...]")
        .about("list", "2.2.0", "Prepends elements to an existing list"),
    write("rpushx", -3, rpushx)
        .flags("denyoom fast")
        .keys(&[key(1, "RW insert")])
        .usage("key element [element ...]")
        .about("list", "2.2.0", "Appends elements to an existing list"),
    write("lpop", -2, lpop)
        .flags("fast")
        .keys(&[key(1, "RW access delete")])
        .work(Work::POPPED)
        .usage("key [count]")
        .about("list", "1.0.0", "Pops a list's first elements"),
    write("rpop", -2, rpop)
        .flags("fast")
        .keys(&[key(1, "RW access delete")])
        .work(Work::POPPED)
        .usage("key [count]")
        .about("list", "1.0.0", "Pops a list's last elements"),
    read("llen", 2, llen).flags("fast").keys(&[key(1, "RO")]).usage("key").about(
        "list",
        "1.0.0",
        "Counts a list's elements",
    ),
    read("lindex", 3, lindex).keys(&[key(1, "RO access")]).work(Work::Constant).usage("key index").about(
        "list",
        "1.0.0",
        "Returns the list element at an index",
    ),
    write("lset", 4, lset)
        .flags("denyoom converts_first")
        .keys(&[key(1, "RW update")])
        .work(Work::Constant)
        .usage("key index element")
        .about("list", "1.0.0", "Replaces the list element at an index"),
    read("lrange", 4, lrange)
        .keys(&[key(1, "RO access")])
        .work(Work::Part(in_range))
        .usage("key start stop")
        .about("list", "1.0.0", "Returns list elements by index range"),
    write("ltrim", 4, ltrim)
        .keys(&[key(1, "RW delete")])
        .work(Work::Part(|value, args| Some(value.list().ok()?.len() - in_range(value, args)?)))
        .usage("key start stop")
        .about("list", "1.0.0", "Trims a list to an index range"),
    write("lrem", 4, lrem).keys(&[key(1, "RW delete")]).usage("key count element").about(
        "list",
        "1.0.0",
        "Removes list elements by value",
    ),
    write("linsert", 5, linsert)
        .flags("denyoom")
        .keys(&[key(1, "RW insert")])
        .usage("key <BEFORE | AFTER> pivot element")
        .about("list", "2.2.0", "Inserts a list element next to a pivot"),
    read("lpos", -3, lpos)
        .keys(&[key(1, "RO access")])
        .usage("key element [RANK rank] [COUNT num-matches] [MAXLEN len]")
        .about("list", "6.0.6", "Finds the indexes of a value in a list"),
    write("lmove", 5, lmove)
        .flags("denyoom")
        .across(Across::ListMove)
        .keys(&[key(1, "RW access delete"), key(2, "RW insert")])
        .work(Work::Constant)
        .usage("source destination <LEFT | RIGHT> <LEFT | RIGHT>")
        .about("list", "6.2.0", "Moves an element between lists"),
    write("rpoplpush", 3, rpoplpush)
        .flags("denyoom")
        .across(Across::ListMove)
        .keys(&[key(1, "RW access delete"), key(2, "RW insert")])
        .deprecated("6.2.0", "LMOVE with the RIGHT and LEFT arguments")
        .work(Work::Constant)
        .usage("source destination")
        .about("list", "1.2.0", "Moves a list's last element to the head of another"),
    write("lmpop", -4, lmpop)
        .flags("movablekeys")
        .across(Across::FirstKey)
        .keys(&[counted(1, "RW access delete")])
        .work(Work::COUNT_OR_FEW)
        .usage("numkeys key [key ...] <LEFT | RIGHT> [COUNT count]")
        .about("list", "7.0.0", "Pops from the first non-empty list"),
    write("blpop", -3, blpop)
        .flags("blocking was_noscript")
        .across(Across::FirstKey)
        .keys(&[keys(1, -2, 1, "RW access delete")])
        .work(Work::Constant)
        .usage("key [key ...] timeout:double")
        .about("list", "2.0.0", "Pops a list's first element, or blocks"),
    write("brpop", -3, brpop)
        .flags("blocking was_noscript")
        .across(Across::FirstKey)
        .keys(&[keys(1, -2, 1, "RW access delete")])
        .work(Work::Constant)
        .usage("key [key ...] timeout:double")
        .about("list", "2.0.0", "Pops a list's last element, or blocks"),
    write("blmove", 6, blmove)
        .flags("denyoom blocking was_noscript")
        .across(Across::ListMove)
        .keys(&[key(1, "RW access delete"), key(2, "RW insert")])
        .work(Work::Constant)
        .usage("source destination <LEFT | RIGHT> <LEFT | RIGHT> timeout:double")
        .about("list", "6.2.0", "Moves an element between lists, or blocks"),
    write("brpoplpush", 4, brpoplpush)
        .flags("denyoom blocking was_noscript")
        .across(Across::ListMove)
        .keys(&[key(1, "RW access delete"), key(2, "RW insert")])
        .deprecated("6.2.0", "BLMOVE with the RIGHT and LEFT arguments")
        .work(Work::Constant)
        .usage("source destination timeout:double")
        .about("list", "2.2.0", "Moves a list's last element to the head of another, or blocks"),
    write("blmpop", -5, blmpop)
        .flags("blocking movablekeys timeout_first")
        .across(Across::FirstKey)
        .keys(&[counted(2, "RW access delete")])
        .work(Work::COUNT_OR_FEW)
        .usage("timeout:double numkeys key [key ...] <LEFT | RIGHT> [COUNT count]")
        .about("list", "7.0.0", "Pops from the first non-empty list, or blocks"),
];

/// One of the two ends of a list.
#[derive(Clone, Copy, PartialEq, Eq)]
enum End {
    Head,
    Tail,
}

impl End {
    fn parse(word: &[u8]) -> Result<End, Error> {
        if word.eq_ignore_ascii_case(b"left") {
            Ok(End::Head)
        } else if word.eq_ignore_ascii_case(b"right") {
            Ok(End::Tail)
        } else {
            Err(Error::SYNTAX)
        }
    }

    /// The event when elements are removed here.
    fn pop_event(self) -> &'static str {
        if self == End::Head { "lpop" } else { "rpop" }
    }

    fn push_event(self) -> &'static str {
        if self == End::Head { "lpush" } else { "rpush" }
    }

    /// Adds elements here, one after the other.
    fn add(self, data: &mut Data, elements: &[&[u8]]) {
        match self {
            End::Head => list::insert(data, 0, elements, true),
            End::Tail => list::append(data, elements),
        }
    }

    /// The indexes of the first `count` elements from this end.
    fn first(self, count: usize, len: usize) -> Range<usize> {
        let count = count.min(len);
        if self == End::Head { 0..count } else { len - count..len }
    }
}

fn of_record(record: Option<Record<'_>>) -> Result<Option<Elements<'_>>, Error> {
    record.map(|record| record.value.list()).transpose()
}

/// The list that a command changes; `None` for an absent key.
fn of_data(form: Option<Encoding>, data: &Data) -> Result<Option<Elements<'_>>, Error> {
    ValueRef::of_data(form, data).map(|value| value.list()).transpose()
}

/// Adds elements at an end, one after the other. Returns the new length.
fn push(
    writer: &mut Writer<'_>,
    key: Key<'_>,
    (end, only_existing): (End, bool),
    elements: &[&[u8]],
) -> Result<usize, Error> {
    let mut len = 0;
    writer.try_change(key, end.push_event(), elements, |form, data, rules| {
        if only_existing && form.is_none() {
            return Ok(None);
        }
        len = elements.len() + of_data(form, data)?.map_or(0, Elements::len);
        let form = list_encoding::grown(form, data, elements, rules);
        end.add(data, elements);
        Ok(Some(form))
    })?;
    Ok(len)
}

fn push_command(
    writer: &mut Writer<'_>,
    args: Args<'_>,
    (end, only_existing): (End, bool),
    out: &mut dyn Sink,
) -> Outcome {
    let key = writer.key(args[1]);
    out.count(push(writer, key, (end, only_existing), &args[2..])?);
    Ok(())
}

fn lpush(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    push_command(writer, args, (End::Head, false), out)
}

fn rpush(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    push_command(writer, args, (End::Tail, false), out)
}

fn lpushx(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    push_command(writer, args, (End::Head, true), out)
}

fn rpushx(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    push_command(writer, args, (End::Tail, true), out)
}

/// Removes up to `count` elements from an end of a list, and replies with them, the outermost first. `begin` writes what comes before them, and
/// gets their number. Returns false, and writes nothing, when there is no list.
fn pop(
    writer: &mut Writer<'_>,
    key: Key<'_>,
    (end, count): (End, usize),
    out: &mut dyn Sink,
    begin: impl FnOnce(usize, &mut dyn Sink),
) -> Result<bool, Error> {
    let mut is_there = false;
    writer.try_change(key, end.pop_event(), &[&count.to_le_bytes()], |form, data, rules| {
        let Some(elements) = of_data(form, data)? else { return Ok(None) };
        let len = elements.len();
        let indexes = end.first(count, len);
        is_there = true;
        begin(indexes.len(), out);
        if indexes.len() == 1 {
            list::take(data, indexes.start, |element| out.bulk(element));
            return Ok(Some(list_encoding::shrunk(form, data, rules)));
        }
        match end {
            End::Head => elements.iter(0).take(indexes.len()).for_each(|element| out.bulk(&element)),
            End::Tail => elements.iter_back(len).take(indexes.len()).for_each(|element| out.bulk(&element)),
        }
        if indexes.is_empty() {
            return Ok(None);
        }
        list::keep(data, if end == End::Head { indexes.end..len } else { 0..indexes.start });
        Ok(Some(list_encoding::shrunk(form, data, rules)))
    })?;
    Ok(is_there)
}

fn pop_command(writer: &mut Writer<'_>, args: Args<'_>, end: End, out: &mut dyn Sink) -> Outcome {
    let count = match &args[2..] {
        [] => None,
        [count] => Some(number::count(count)?),
        _ => return Err(Error::wrong_arity(end.pop_event())),
    };
    let key = writer.key(args[1]);
    let begin = |popped, out: &mut dyn Sink| {
        if count.is_some() {
            out.array(popped);
        }
    };
    if !pop(writer, key, (end, count.unwrap_or(1)), out, begin)? {
        if count.is_some() {
            out.null_array();
        } else {
            out.null();
        }
    }
    Ok(())
}

fn lpop(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    pop_command(writer, args, End::Head, out)
}

fn rpop(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    pop_command(writer, args, End::Tail, out)
}

fn llen(reader: &Reader<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    out.count(of_record(reader.get(args[1]))?.map_or(0, Elements::len));
    Ok(())
}

/// The index that a client means; a negative one counts from the end.
fn position(index: i64, len: usize) -> Option<usize> {
    match usize::try_from(index) {
        Ok(index) => Some(index).filter(|index| *index < len),
        Err(_) => len.checked_sub(usize::try_from(index.unsigned_abs()).ok()?),
    }
}

fn lindex(reader: &Reader<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let Some(elements) = of_record(reader.get(args[1]))? else {
        out.null();
        return Ok(());
    };
    let index = number::integer(args[2])?;
    let index = if index < 0 { position(index, elements.len()) } else { usize::try_from(index).ok() };
    out.bulk_or_null(index.and_then(|index| elements.at(index)).as_deref());
    Ok(())
}

fn lset(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let key = writer.key(args[1]);
    let is_set = writer.try_change(key, "lset", &args[2..], |form, data, rules| {
        let len = of_data(form, data)?.ok_or(Error::NO_SUCH_KEY)?.len();
        let Some(index) = position(number::integer(args[2])?, len) else { return Ok(None) };
        let form = Some(list_encoding::grown(form, data, &args[3..], rules));
        list::replace(data, index, args[3]);
        Ok(Some(list_encoding::shrunk(form, data, rules)))
    })?;
    if !is_set {
        make_room(writer, key, args[3]);
        return Err(Error::new("ERR index out of range"));
    }
    out.ok();
    Ok(())
}

/// Converts a listpack that has no room for an element. Redis does so before it finds that the element has no place.
fn make_room(writer: &mut Writer<'_>, key: Key<'_>, element: &[u8]) {
    let form = writer.reader().peek(key.bytes).map(|record| record.form);
    if form == Some(Encoding::SmallList) {
        writer.reencode(key, |data, rules| list_encoding::grown(form, data, &[element], rules));
    }
}

/// Number of elements in the range of LRANGE or LTRIM.
fn in_range(value: ValueRef<'_>, args: Args<'_>) -> Option<usize> {
    Some(number::range((number::parse(args[2])?, number::parse(args[3])?), value.list().ok()?.len()).len())
}

fn lrange(reader: &Reader<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let ends = (number::integer(args[2])?, number::integer(args[3])?);
    let elements = of_record(reader.get(args[1]))?.unwrap_or_default();
    let range = number::range(ends, elements.len());
    out.array(range.len());
    elements.iter(range.start).take(range.len()).for_each(|element| out.bulk(&element));
    Ok(())
}

fn ltrim(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let ends = (number::integer(args[2])?, number::integer(args[3])?);
    let key = writer.key(args[1]);
    writer.try_change(key, "ltrim", &args[2..], |form, data, rules| {
        let Some(elements) = of_data(form, data)? else { return Ok(None) };
        list::keep(data, number::range(ends, elements.len()));
        Ok(Some(list_encoding::shrunk(form, data, rules)))
    })?;
    out.ok();
    Ok(())
}

fn lrem(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let count =
        if writer.rules().follows_8_6() { number::negatable(args[2])? } else { number::integer(args[2])? };
    let most = match usize::try_from(count.unsigned_abs()) {
        Ok(0) | Err(_) => usize::MAX,
        Ok(most) => most,
    };
    let key = writer.key(args[1]);
    let elements = of_record(writer.get(key))?.unwrap_or_default();
    let removed = list::Matches::of(elements.find(args[3], count < 0, usize::MAX).take(most));
    if removed.len > 0 {
        reserve(writer.duplicated_bytes(args[1], removed.len))?;
        writer.try_change(key, "lrem", &[args[2], args[3]], |form, data, rules| {
            removed.remove(data, args[3]);
            Ok(Some(list_encoding::shrunk(form, data, rules)))
        })?;
    }
    out.count(removed.len);
    Ok(())
}

fn linsert(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let behind = if args[2].eq_ignore_ascii_case(b"after") {
        1
    } else if args[2].eq_ignore_ascii_case(b"before") {
        0
    } else {
        return Err(Error::SYNTAX);
    };
    let key = writer.key(args[1]);
    let Some(elements) = of_record(writer.get(key))? else {
        out.int(0);
        return Ok(());
    };
    let len = elements.len();
    let Some(pivot) = elements.find(args[3], false, usize::MAX).next() else {
        make_room(writer, key, args[4]);
        out.int(-1);
        return Ok(());
    };
    let index = pivot + behind;
    writer.try_change(key, "linsert", &[&index.to_le_bytes(), args[4]], |form, data, rules| {
        let form = list_encoding::grown(form, data, &args[4..], rules);
        list::insert(data, index, &args[4..], false);
        Ok(Some(form))
    })?;
    out.count(len + 1);
    Ok(())
}

fn lpos(reader: &Reader<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    const RANK: &str = "ERR RANK can't be zero: use 1 to start from the first match, 2 from the second ... or use \
                        negative to start from the end of the list";
    // Redis 7.0 takes it for a positive number; later versions refuse it.
    const LOWEST: &str =
        "ERR value is out of range, value must between -9223372036854775807 and 9223372036854775807";
    let (mut rank, mut count, mut most) = (1, None, 0);
    let mut options = &args[3..];
    while let [option, rest @ ..] = options {
        let [value, rest @ ..] = rest else { return Err(Error::SYNTAX) };
        match option.to_ascii_lowercase().as_slice() {
            b"rank" => {
                rank = number::integer(value)?;
                match rank {
                    0 => return Err(Error::new(RANK)),
                    i64::MIN => return Err(Error::new(LOWEST)),
                    _ => {}
                }
            }
            b"count" => count = Some(number::least(value, 0, "ERR COUNT can't be negative")?),
            b"maxlen" => most = number::least(value, 0, "ERR MAXLEN can't be negative")?,
            _ => return Err(Error::SYNTAX),
        }
        options = rest;
    }
    let elements = of_record(reader.get(args[1]))?.unwrap_or_default();
    let limit = |number: usize| if number == 0 { usize::MAX } else { number };
    let skipped = usize::try_from(rank.unsigned_abs() - 1).unwrap_or(usize::MAX);
    let (most, wanted) = (limit(most), limit(count.unwrap_or(1)));
    let found = || elements.find(args[2], rank < 0, most).skip(skipped).take(wanted);
    if count.is_some() {
        reply_items(found, |index, out| out.count(index), out);
    } else if let Some(index) = found().next() {
        out.count(index);
    } else {
        out.null();
    }
    Ok(())
}

/// Moves an element; returns false when there is none.
fn move_element(
    writer: &mut Writer<'_>,
    args: Args<'_>,
    (from, to): (End, End),
    out: &mut dyn Sink,
) -> Result<bool, Error> {
    /// The element is copied, encoded, inserted, and converted with its list.
    const COPIES: usize = 4;
    let source = writer.key(args[1]);
    if let Ok(Some(elements)) = of_record(writer.reader().peek(args[1])) {
        let element = elements.at(from.first(1, elements.len()).start);
        writer.keyspace().hold(COPIES * element.map_or(0, |element| element.len()))?;
    }
    if args[1] == args[2] {
        // In one step, because an empty list would lose its deadline.
        let ends = [u8::from(from == End::Head), u8::from(to == End::Head)];
        let is_moved = writer.try_change(source, "lmove", &[&ends], |form, data, rules| {
            let Some(elements) = of_data(form, data)? else { return Ok(None) };
            let index = from.first(1, elements.len()).start;
            let mut element = Vec::new();
            list::take(data, index, |moved| element.extend_from_slice(moved));
            out.bulk(&element);
            let form = Some(list_encoding::grown(form, data, &[&element], rules));
            to.add(data, &[&element]);
            Ok(Some(list_encoding::shrunk(form, data, rules)))
        })?;
        if is_moved {
            writer.notify(to.push_event(), args[1]);
            writer.notify(from.pop_event(), args[1]);
        }
        return Ok(is_moved);
    }
    let Some(elements) = of_record(writer.get(source))? else { return Ok(false) };
    let index = from.first(1, elements.len()).start;
    let element = elements.at(index).as_deref().unwrap_or_default().to_vec();
    let destination = writer.key(args[2]);
    push(writer, destination, (to, false), &[&element])?;
    pop(writer, source, (from, 1), out, |_, _| ())
}

fn lmove(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let ends = (End::parse(args[3])?, End::parse(args[4])?);
    if !move_element(writer, args, ends, out)? {
        out.null();
    }
    Ok(())
}

fn rpoplpush(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    if !move_element(writer, args, (End::Tail, End::Head), out)? {
        out.null();
    }
    Ok(())
}

fn blmove(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let ends = (End::parse(args[3])?, End::parse(args[4])?);
    blocking::check_timeout(args[5], writer)?;
    move_or_wait(writer, args, ends, out)
}

fn brpoplpush(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    blocking::check_timeout(args[3], writer)?;
    move_or_wait(writer, args, (End::Tail, End::Head), out)
}

fn move_or_wait(writer: &mut Writer<'_>, args: Args<'_>, ends: (End, End), out: &mut dyn Sink) -> Outcome {
    if move_element(writer, args, ends, out)? {
        return Ok(());
    }
    if writer.context().may_wait {
        writer.wait(args, None, out)?;
    } else {
        out.null();
    }
    Ok(())
}

fn blpop(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    pop_or_wait(writer, args, End::Head, out)
}

fn brpop(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    pop_or_wait(writer, args, End::Tail, out)
}

fn pop_or_wait(writer: &mut Writer<'_>, args: Args<'_>, end: End, out: &mut dyn Sink) -> Outcome {
    let (timeout, names) = args[1..].split_last().ok_or(Error::SYNTAX)?;
    blocking::check_timeout(timeout, writer)?;
    for name in names {
        let key = writer.key(name);
        if !writer.serves(name) {
            continue;
        }
        let begin = |_, out: &mut dyn Sink| {
            out.array(2);
            out.bulk(name);
        };
        if pop(writer, key, (end, 1), out, begin)? {
            return Ok(());
        }
    }
    writer.wait(args, None, out)
}

fn blmpop(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    blocking::check_timeout(args[1], writer)?;
    if !pop_several(writer, &args[2..], out)? {
        writer.wait(args, None, out)?;
    }
    Ok(())
}

fn lmpop(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    if !pop_several(writer, &args[1..], out)? {
        out.null_array();
    }
    Ok(())
}

/// Removes elements of the first list that has any; returns false when there is none. `args` begin with the number of keys.
fn pop_several(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Result<bool, Error> {
    let (keys, options) = number::keys(args)?;
    let [end, options @ ..] = options else { return Err(Error::SYNTAX) };
    let end = End::parse(end)?;
    let count = number::pop_count(options)?;
    for name in keys {
        let key = writer.key(name);
        if !writer.serves(name) {
            continue;
        }
        let begin = |popped, out: &mut dyn Sink| {
            out.array(2);
            out.bulk(name);
            out.array(popped);
        };
        if pop(writer, key, (end, count), out, begin)? {
            return Ok(true);
        }
    }
    Ok(false)
}
