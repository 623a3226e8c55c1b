//! Bitmaps: strings whose bits are used one by one, or as fields of some bits.

use super::{Command, Work, key, keys, number, read, work, write};
use crate::command::Across;
use crate::{
    Args, Error, Outcome, Reader, Sink, Writer,
    reply::error::until_zero,
    value::{
        Data, Encoding, MAX_STRING_BYTES,
        bits::{self, Field, Operation, Overflow},
        extend_to,
    },
};
use std::ops::{Range, RangeInclusive};

const BITFIELD_RO: Command = read("bitfield_ro", -2, bitfield_ro)
    .flags("fast")
    .keys(&[key(1, "RO access")])
    .usage("key [GET encoding offset [GET encoding offset ...]]")
    .about("bitmap", "6.0.0", "Reads bit fields");

pub(super) static COMMANDS: &[Command] = &[
    write("setbit", 4, setbit)
        .flags("denyoom bit_offset")
        .keys(&[key(1, "RW access update")])
        .work(Work::Other(|reader, args| {
            work::of_extension(reader, args[1], work::magnitude(args[2]).map(|bit| bit / 8))
        }))
        .usage("key offset value:integer")
        .about("bitmap", "2.2.0", "Sets or clears a bit, and returns the old one"),
    read("getbit", 3, getbit).flags("fast").keys(&[key(1, "RO access")]).usage("key offset").about(
        "bitmap",
        "2.2.0",
        "Returns one bit of a string",
    ),
    read("bitcount", -2, bitcount).keys(&[key(1, "RO access")]).usage("key [start end [BYTE | BIT]]").about(
        "bitmap",
        "2.6.0",
        "Counts a string's set bits",
    ),
    read("bitpos", -3, bitpos)
        .keys(&[key(1, "RO access")])
        .usage("key bit [start [end [BYTE | BIT]]]")
        .about("bitmap", "2.8.7", "Finds a string's first 1 or 0 bit"),
    write("bitop", -4, bitop)
        .flags("denyoom")
        .across(Across::Values)
        .keys(&[key(2, "OW update"), keys(3, -1, 1, "RO access")])
        .usage("<AND | OR | XOR | NOT | DIFF | DIFF1 | ANDOR | ONE> destkey key [key ...]")
        .about("bitmap", "2.6.0", "Stores the bitwise combination of strings"),
    write("bitfield", -2, bitfield)
        .flags("denyoom")
        .keys(&[key(1, "RW access update variable_flags")])
        .access_with(bitfield_access)
        .work(Work::Other(|reader, args| {
            work::of_extension(reader, args[1], Operations::parse(args).ok().map(|all| all.end_byte()))
        }))
        .reads_as(|args| only_reads(args).then_some(&BITFIELD_RO))
        .usage(
            "key [<GET encoding offset | [OVERFLOW <WRAP | SAT | FAIL>] \
                <SET encoding offset value:integer | INCRBY encoding offset increment>> \
                [<GET encoding offset | [OVERFLOW <WRAP | SAT | FAIL>] \
                <SET encoding offset value:integer | INCRBY encoding offset increment>> ...]]",
        )
        .about("bitmap", "3.2.0", "Reads, sets and increments bit fields"),
    BITFIELD_RO,
];

/// A string as bits; an absent key has none.
fn read_bits<'a>(reader: &'a Reader<'_>, key: &[u8]) -> Result<Option<&'a [u8]>, Error> {
    reader.get(key).map(|record| record.value.string()).transpose()
}

/// The offset of a bit. `#n` stands for `n` times the width of a field.
fn offset(text: &[u8], width: Option<usize>) -> Result<usize, Error> {
    let (text, unit) = match (text, width) {
        ([b'#', count @ ..], Some(width)) => (count, width),
        _ => (text, 1),
    };
    let offset = number::parse(text).and_then(|offset| usize::try_from(offset).ok()?.checked_mul(unit));
    offset
        .filter(|offset| offset / 8 < MAX_STRING_BYTES)
        .ok_or(Error::new("ERR bit offset is not an integer or out of range"))
}

fn setbit(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let at = offset(args[2], None)?;
    let bit = match number::parse(args[3]) {
        Some(bit @ 0..=1) => bit == 1,
        _ => return Err(Error::new("ERR bit is not an integer or out of range")),
    };
    let key = writer.key(args[1]);
    let (len, old, is_kept) = match writer.get(key) {
        Some(record) => {
            let string = record.value.string()?;
            let old = bits::get(string, at);
            (string.len(), old, old == bit && at / 8 < string.len() && record.encoding() == RAW)
        }
        None => (0, false, false),
    };
    let is_same = old == bit && at / 8 < len;
    if !is_kept && is_same && writer.rules().follows_8_6() {
        writer.reencode(key, |_, _| Encoding::Edited);
    } else if !is_kept {
        writer.keyspace().admit_extension(len, at / 8 + 1)?;
        writer.will_patch(key, std::iter::once(at / 8..at / 8 + 1));
        writer.quietly(is_same, |writer| {
            writer.change(key, "setbit", &args[2..], |data, _| {
                let string = data.flat_mut();
                extend_to(string, at / 8 + 1);
                let mask = 0x80 >> (at % 8);
                string[at / 8] = if bit { string[at / 8] | mask } else { string[at / 8] & !mask };
                Encoding::Edited
            })
        });
    }
    out.int(i64::from(old));
    Ok(())
}

/// The encoding that a string has once its bits were changed.
const RAW: &str = "raw";

fn getbit(reader: &Reader<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let at = offset(args[2], None)?;
    let string = read_bits(reader, args[1])?.unwrap_or_default();
    out.int(i64::from(bits::get(string, at)));
    Ok(())
}

/// Whether a range counts bits instead of bytes.
fn in_bits(unit: &[u8]) -> Result<bool, Error> {
    match unit.to_ascii_lowercase().as_slice() {
        b"bit" => Ok(true),
        b"byte" => Ok(false),
        _ => Err(Error::SYNTAX),
    }
}

/// The bits from `start` to `end`, both included, of a string. Negative positions count from the end; positions outside are moved to the nearest
/// one inside.
fn range(string: &[u8], (start, end): (i64, i64), in_bits: bool) -> Range<usize> {
    let unit = if in_bits { 1 } else { 8 };
    let len = 8 * string.len() / unit;
    let place = |position: i64| match usize::try_from(position) {
        Ok(position) => position,
        Err(_) => len.saturating_sub(usize::try_from(position.unsigned_abs()).unwrap_or(usize::MAX)),
    };
    let (start, end) = (place(start).min(len), place(end).saturating_add(1).min(len));
    unit * start.min(end)..unit * end
}

/// Before level 3, a missing key or a wrong type hides an error in the range.
fn check_before_lookup<T>(reader: &Reader<'_>, parsed: &Result<T, Error>) -> Outcome {
    match parsed {
        Err(error) if reader.keyspace().rules.follows_8_6() => Err(error.clone()),
        _ => Ok(()),
    }
}

/// The ends of a range, and whether they count bits.
type CountedRange = ((i64, i64), bool);

/// The range of BITCOUNT; `None` for negative ends in the wrong order.
fn counted_range(reader: &Reader<'_>, args: Args<'_>) -> Result<Option<CountedRange>, Error> {
    match args {
        [] => Ok(Some(((0, -1), false))),
        [start, end, unit @ ..] if unit.len() < 2 => {
            let (start, end) = (number::integer(start)?, number::integer(end)?);
            let in_bits = unit.first().map_or(Ok(false), |unit| in_bits(unit));
            check_before_lookup(reader, &in_bits)?;
            Ok(if start < 0 && end < 0 && start > end { None } else { Some(((start, end), in_bits?)) })
        }
        _ => Err(Error::SYNTAX),
    }
}

fn bitcount(reader: &Reader<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let parsed = counted_range(reader, &args[2..]);
    check_before_lookup(reader, &parsed)?;
    let Some(string) = read_bits(reader, args[1])? else {
        out.int(0);
        return Ok(());
    };
    out.count(parsed?.map_or(0, |(ends, in_bits)| bits::count(string, range(string, ends, in_bits))));
    Ok(())
}

/// The ends of the range of BITPOS, and whether they count bits.
fn searched_range(args: Args<'_>) -> Result<((i64, i64), bool), Error> {
    match args {
        [] => Ok(((0, -1), false)),
        [start] => Ok(((number::integer(start)?, -1), false)),
        [start, end, unit @ ..] if unit.len() < 2 => {
            let start = number::integer(start)?;
            let in_bits = unit.first().map_or(Ok(false), |unit| in_bits(unit))?;
            Ok(((start, number::integer(end)?), in_bits))
        }
        _ => Err(Error::SYNTAX),
    }
}

fn bitpos(reader: &Reader<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let bit = match number::integer(args[2])? {
        bit @ 0..=1 => bit == 1,
        _ => return Err(Error::new("ERR The bit argument must be 1 or 0.")),
    };
    let parsed = searched_range(&args[3..]);
    check_before_lookup(reader, &parsed)?;
    let Some(string) = read_bits(reader, args[1])? else {
        out.int(if bit { -1 } else { 0 });
        return Ok(());
    };
    let (ends, in_bits) = parsed?;
    let bits = range(string, ends, in_bits);
    let has_end = args.len() > 4;
    let found = bits::find(string, bit, bits.clone());
    // Without an end, the zeros behind the string count.
    let behind = (!bit && !has_end && !bits.is_empty()).then_some(bits.end);
    match found.or(behind) {
        Some(at) => out.count(at),
        None => out.int(-1),
    }
    Ok(())
}

/// How many source keys an operation of BITOP takes, and how its error says that.
type SourceRule = (RangeInclusive<usize>, &'static str);

/// The name of an operation, and whether it needs the level of Redis 8.6.
const OPERATIONS: &[(&str, bool, Operation, Option<SourceRule>)] = {
    const SINGLE: Option<SourceRule> = Some((1..=1, "a single source key"));
    const SEVERAL: Option<SourceRule> = Some((2..=usize::MAX, "at least two source keys"));
    &[
        ("AND", false, Operation::And, None),
        ("ANDOR", true, Operation::AndOr, SEVERAL),
        ("DIFF", true, Operation::Diff, SEVERAL),
        ("DIFF1", true, Operation::Diff1, SEVERAL),
        ("NOT", false, Operation::Not, SINGLE),
        ("ONE", true, Operation::One, None),
        ("OR", false, Operation::Or, None),
        ("XOR", false, Operation::Xor, None),
    ]
};

fn bitop(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let mut available = OPERATIONS.iter().filter(|(_, is_new, ..)| !is_new || writer.rules().follows_8_6());
    let operation = match available.find(|(name, ..)| args[1].eq_ignore_ascii_case(name.as_bytes())) {
        Some((name, _, _, Some((sources, rule)))) if !sources.contains(&args[3..].len()) => {
            return Err(Error::owned(format!("ERR BITOP {name} must be called with {rule}.")));
        }
        Some((_, _, operation, _)) => *operation,
        None => return Err(Error::SYNTAX),
    };
    let result = {
        let reader = writer.reader();
        let operands = args[3..].iter().map(|key| Ok(read_bits(&reader, key)?.unwrap_or_default()));
        let operands = operands.collect::<Result<Vec<_>, Error>>()?;
        writer.admit_result(args[2], operands.iter().map(|operand| operand.len()).max().unwrap_or(0))?;
        bits::combine(operation, &operands)
    };
    let len = result.len();
    let key = writer.key(args[2]);
    writer.put_result(key, Encoding::Edited, Data::Flat(result.into()));
    out.count(len);
    Ok(())
}

/// One operation of BITFIELD.
struct OnField {
    field: Field,
    action: Action,
    overflow: Overflow,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Action {
    Get,
    Set(i64),
    Add(i64),
}

impl OnField {
    /// The number in the reply, and the one to be stored; `None` instead of each when there is none.
    fn run(&self, string: &[u8]) -> (Option<i64>, Option<i64>) {
        let old = self.field.get(string);
        match self.action {
            Action::Get => (Some(old), None),
            Action::Set(new) => {
                // An unsigned field takes a negative number for a very large one. In Redis a narrow signed field does so, too, when the
                // distance from the number to the field's highest one has more than 63 bits.
                let is_far = self.field.width < 64 && new < i64::MIN + (1 << (self.field.width - 1));
                let new =
                    if self.field.is_signed && !is_far { new.into() } else { new.cast_unsigned().into() };
                let new = self.field.fit(new, self.overflow);
                (new.map(|_| old), new)
            }
            Action::Add(increment) => {
                let new = self.field.fit(i128::from(old) + i128::from(increment), self.overflow);
                (new, new)
            }
        }
    }
}

/// A word that begins an operation in the arguments of BITFIELD.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Word {
    Overflow,
    Get,
    Set,
    IncrBy,
}

/// The operations in the arguments of BITFIELD, each with its operands.
fn split<'a>(args: Args<'a>) -> impl Iterator<Item = Result<(Word, Args<'a>), Error>> {
    let mut rest = args.get(2..).unwrap_or_default();
    std::iter::from_fn(move || {
        let (word, operands) = rest.split_first()?;
        let found = match word.to_ascii_lowercase().as_slice() {
            b"overflow" => Some((Word::Overflow, 1)),
            b"get" => Some((Word::Get, 2)),
            b"set" => Some((Word::Set, 3)),
            b"incrby" => Some((Word::IncrBy, 3)),
            _ => None,
        };
        let found = found.and_then(|(word, count)| Some((word, operands.split_at_checked(count)?)));
        let Some((word, (operands, after))) = found else {
            rest = &[];
            return Some(Err(Error::SYNTAX));
        };
        rest = after;
        Some(Ok((word, operands)))
    })
}

/// The operations of BITFIELD.
struct Operations(Vec<OnField>);

impl Operations {
    fn parse(args: Args<'_>) -> Result<Operations, Error> {
        let (mut parsed, mut overflow) = (Vec::new(), Overflow::Wrap);
        for operation in split(args) {
            let (word, operands) = operation?;
            if word == Word::Overflow {
                overflow = match operands[0].to_ascii_lowercase().as_slice() {
                    b"wrap" => Overflow::Wrap,
                    b"sat" => Overflow::Saturate,
                    b"fail" => Overflow::Fail,
                    _ => return Err(Error::new("ERR Invalid OVERFLOW type specified")),
                };
                continue;
            }
            let field = parse_field(operands[0], operands[1])?;
            let action = match word {
                Word::Set => Action::Set(number::integer(operands[2])?),
                Word::IncrBy => Action::Add(number::integer(operands[2])?),
                _ => Action::Get,
            };
            parsed.push(OnField { field, action, overflow });
        }
        Ok(Operations(parsed))
    }

    fn only_read(&self) -> bool {
        self.0.iter().all(|one| one.action == Action::Get)
    }

    /// Length of the shortest string that has all fields that are written.
    fn end_byte(&self) -> usize {
        let written = self.0.iter().filter(|one| one.action != Action::Get);
        written.map(|one| one.field.end_byte()).max().unwrap_or(0)
    }

    fn replies(&self, string: &[u8], out: &mut dyn Sink) {
        out.array(self.0.len());
        self.0.iter().for_each(|one| reply(one.run(string).0, out));
    }
}

fn reply(number: Option<i64>, out: &mut dyn Sink) {
    match number {
        Some(number) => out.int(number),
        None => out.null(),
    }
}

/// A field from its encoding (`i16`, `u8`) and its offset.
fn parse_field(encoding: &[u8], at: &[u8]) -> Result<Field, Error> {
    const INVALID: Error = Error::new(
        "ERR Invalid bitfield type. Use something like i16 u8. Note that u64 is not supported but i64 is.",
    );
    let (is_signed, width) = match until_zero(encoding) {
        [b'i', width @ ..] => (true, width),
        [b'u', width @ ..] => (false, width),
        _ => return Err(INVALID),
    };
    let most = if is_signed { 64 } else { 63 };
    let width = number::parse(width).and_then(|width| usize::try_from(width).ok());
    let width = width.filter(|width| (1..=most).contains(width)).ok_or(INVALID)?;
    Ok(Field { at: offset(at, Some(width))?, width, is_signed })
}

/// Whether the arguments of BITFIELD have no SET and no INCRBY.
fn only_reads(args: Args<'_>) -> bool {
    split(args).all(|operation| matches!(operation, Ok((Word::Get | Word::Overflow, _))))
}

fn bitfield_access(args: Args<'_>) -> &'static str {
    if only_reads(args) { "RO access" } else { "RW access update" }
}

fn bitfield(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let operations = Operations::parse(args)?;
    let key = writer.key(args[1]);
    let follows_8_6 = writer.rules().follows_8_6();
    let record = writer.get(key);
    let string = record.map_or(Ok(&b""[..]), |record| record.value.string())?;
    let end = operations.end_byte();
    let has_room = string.len() >= end && record.is_none_or(|record| record.encoding() == RAW);
    // Up to the first change, every operation sees the string as it was.
    let is_kept = |one: &OnField| one.run(string).1.is_none_or(|new| new == one.field.get(string));
    if has_room && operations.0.iter().all(is_kept) || operations.only_read() {
        operations.replies(string, out);
        return Ok(());
    }
    let (len, is_same) = (string.len(), string.len() >= end && operations.0.iter().all(is_kept));
    if is_same && follows_8_6 {
        operations.replies(string, out);
        writer.reencode(key, |_, _| Encoding::Edited);
        return Ok(());
    }
    // Redis extends the string even if every write fails, but does not announce that.
    let event =
        if operations.0.iter().any(|one| one.run(string).1.is_some()) { "setbit" } else { "bitfield" };
    writer.keyspace().admit_extension(len, end)?;
    out.array(operations.0.len());
    writer.will_patch(key, operations.0.iter().map(|one| one.field.at / 8..one.field.end_byte()));
    writer.quietly(is_same, |writer| {
        writer.named(event).change(key, "bitfield", &args[2..], |data, _| {
            let string = data.flat_mut();
            extend_to(string, end);
            for one in &operations.0 {
                let (shown, stored) = one.run(string);
                if let Some(new) = stored {
                    one.field.set(string, new);
                }
                reply(shown, out);
            }
            Encoding::Edited
        })
    });
    Ok(())
}

fn bitfield_ro(reader: &Reader<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let operations = Operations::parse(args)?;
    if !operations.only_read() {
        return Err(Error::new("ERR BITFIELD_RO only supports the GET subcommand"));
    }
    operations.replies(read_bits(reader, args[1])?.unwrap_or_default(), out);
    Ok(())
}
