//! The library `cmsgpack`: MessagePack as lua-cmsgpack 0.4 reads and writes it.

use crate::machine::image::{Field, Fields};
use crate::machine::meter::Fault;
use crate::machine::{Machine, Values};
use crate::value::{TableId, Value};

pub(crate) const FIELDS: Fields = &[
    ("_COPYRIGHT", Field::Text("Copyright (C) 2012, Salvatore Sanfilippo")),
    ("_DESCRIPTION", Field::Text("MessagePack C implementation for Lua")),
    ("_NAME", Field::Text("cmsgpack")),
    ("_VERSION", Field::Text("lua-cmsgpack 0.4.0")),
    ("pack", Field::Function(pack)),
    ("unpack", Field::Function(unpack)),
    ("unpack_limit", Field::Function(unpack_limit)),
    ("unpack_one", Field::Function(unpack_one)),
];

/// Tables that are nested deeper are written as nil.
const MAX_WRITE_DEPTH: usize = 16;
/// Nested tables that the processor's stack can hold.
const MAX_READ_DEPTH: usize = 1000;

fn pack(machine: &mut Machine, arguments: Values) -> Result<usize, Fault> {
    if arguments.count == 0 {
        return Err(machine.fail_argument(0, "MessagePack pack needs input."));
    }
    let mut out = Vec::new();
    for index in 0..arguments.count {
        write(machine, machine.argument(arguments, index), 0, &mut out)?;
    }
    machine.give_text(arguments, out)
}

fn write(machine: &mut Machine, value: Value, depth: usize, out: &mut Vec<u8>) -> Result<(), Fault> {
    machine.heap.meter.pay(2)?;
    match value {
        Value::String(text) => {
            let text = machine.heap.bytes(text);
            machine.heap.meter.afford(out.len() + text.len())?;
            machine.heap.meter.spend(text.len() / 16);
            match text.len() {
                length @ 0..32 => out.push(0xa0 | length as u8),
                length @ 32..0x100 => out.extend_from_slice(&[0xd9, length as u8]),
                length => write_length(out, 0xda, length),
            }
            out.extend_from_slice(text);
        }
        Value::Bool(value) => out.push(if value { 0xc3 } else { 0xc2 }),
        Value::Number(number) => write_number(out, number),
        Value::Table(table) if depth < MAX_WRITE_DEPTH => write_table(machine, table, depth, out)?,
        _ => out.push(0xc0),
    }
    machine.heap.meter.afford(out.len())
}

/// A length of 16 bits after `code`, or of 32 bits after the next code.
fn write_length(out: &mut Vec<u8>, code: u8, length: usize) {
    match u16::try_from(length) {
        Ok(length) => {
            out.push(code);
            out.extend_from_slice(&length.to_be_bytes());
        }
        Err(_) => {
            out.push(code + 1);
            out.extend_from_slice(&(length as u32).to_be_bytes());
        }
    }
}

/// Integers as short as possible, and floats of 32 bits if they are exact.
fn write_number(out: &mut Vec<u8>, number: f64) {
    let integer = number as i64;
    if integer as f64 != number || integer == i64::MAX {
        let short = number as f32;
        if f64::from(short) == number {
            out.push(0xca);
            out.extend_from_slice(&short.to_be_bytes());
        } else {
            out.push(0xcb);
            out.extend_from_slice(&number.to_be_bytes());
        }
        return;
    }
    let (code, length) = match integer {
        -32..=0x7f => return out.push(integer as u8),
        0x80..=0xff => (0xcc, 1),
        0x100..=0xffff => (0xcd, 2),
        0x1_0000..=0xffff_ffff => (0xce, 4),
        0x1_0000_0000.. => (0xcf, 8),
        -0x80..-32 => (0xd0, 1),
        -0x8000..-0x80 => (0xd1, 2),
        -0x8000_0000..-0x8000 => (0xd2, 4),
        _ => (0xd3, 8),
    };
    out.push(code);
    out.extend_from_slice(&integer.to_be_bytes()[8 - length..]);
}

fn write_table(machine: &mut Machine, table: TableId, depth: usize, out: &mut Vec<u8>) -> Result<(), Fault> {
    let (mut last, mut count, mut is_list) = (0.0, 0_usize, true);
    for (key, _) in machine.heap.table(table).pairs() {
        count += 1;
        match key {
            Value::Number(key) if key > 0.0 && key.floor() == key => last = key.max(last),
            _ => is_list = false,
        }
    }
    machine.heap.meter.pay(count / 2)?;
    if is_list && last == count as f64 {
        match count {
            0..16 => out.push(0x90 | count as u8),
            _ => write_length(out, 0xdc, count),
        }
        for index in 1..=count {
            let item = machine.heap.get_index(table, index);
            write(machine, item, depth + 1, out)?;
        }
        return Ok(());
    }
    match count {
        0..16 => out.push(0x80 | count as u8),
        _ => write_length(out, 0xde, count),
    }
    let mut place = 0;
    while let Some((next, key, value)) = machine.heap.table(table).from(place, &machine.heap.meter) {
        place = next;
        write(machine, key, depth + 1, out)?;
        write(machine, value, depth + 1, out)?;
    }
    Ok(())
}

fn unpack(machine: &mut Machine, arguments: Values) -> Result<usize, Fault> {
    Selection::ALL.unpack(machine, arguments)
}

fn unpack_one(machine: &mut Machine, arguments: Values) -> Result<usize, Fault> {
    Selection { count: 1, offset: machine.optional_integer(arguments, 1, 0)? }.unpack(machine, arguments)
}

fn unpack_limit(machine: &mut Machine, arguments: Values) -> Result<usize, Fault> {
    let count = machine.check_integer(arguments, 1)?;
    Selection { count, offset: machine.optional_integer(arguments, 2, 0)? }.unpack(machine, arguments)
}

/// Up to `count` values, from a byte offset on.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Selection {
    count: i64,
    offset: i64,
}

impl Selection {
    /// Also when a script passes these numbers, they select everything.
    const ALL: Selection = Selection { count: 0, offset: 0 };

    fn unpack(self, machine: &mut Machine, arguments: Values) -> Result<usize, Fault> {
        let input = machine.check_string(arguments, 0)?;
        let input = machine.heap.bytes(input).to_vec();
        let results = match self {
            Selection::ALL => Reader { rest: &input }.values(machine, usize::MAX),
            Selection { count: count @ 0.., offset: offset @ 0.. } => {
                page(machine, &input, offset as usize, count as usize)
            }
            _ => Err(Failure::Negative),
        };
        let results = results.map_err(|failure| failure.throw(machine, self.offset as i32, input.len()))?;
        machine.give_all(arguments, &results)
    }
}

/// The offset of the next page, or -1 if there is none, followed by the values.
fn page(machine: &mut Machine, input: &[u8], offset: usize, count: usize) -> Result<Vec<Value>, Failure> {
    let mut reader = Reader { rest: input.get(offset..).ok_or(Failure::BeyondInput)? };
    let values = reader.values(machine, count)?;
    let next = match reader.rest.len() {
        0 => -1.0,
        unread => (input.len() - unread) as f64,
    };
    Ok([&[Value::Number(next)], &values[..]].concat())
}

enum Failure {
    Missing,
    Invalid,
    Negative,
    BeyondInput,
    TooManyResults,
    Stopped(Fault),
}

impl Failure {
    fn throw(self, machine: &mut Machine, offset: i32, length: usize) -> Fault {
        match self {
            Failure::Missing => machine.fail("Missing bytes in input."),
            Failure::Invalid => machine.fail("Bad data format in input."),
            // Redis reports the input's length as the limit.
            Failure::Negative => machine
                .fail(format!("Invalid request to unpack with offset of {offset} and limit of {length}.")),
            Failure::BeyondInput => {
                machine.fail(format!("Start offset {offset} greater than input length {length}."))
            }
            Failure::TooManyResults => {
                machine.fail("too many return values at once; use unpack_one or unpack_limit instead.")
            }
            Failure::Stopped(fault) => fault,
        }
    }
}

impl From<Fault> for Failure {
    fn from(fault: Fault) -> Failure {
        Failure::Stopped(fault)
    }
}

struct Reader<'a> {
    rest: &'a [u8],
}

impl<'a> Reader<'a> {
    /// Reads up to `count` values.
    fn values(&mut self, machine: &mut Machine, count: usize) -> Result<Vec<Value>, Failure> {
        let next = |index: usize| match self.rest {
            [] => None,
            _ if index == super::MAX_RESULTS => Some(Err(Failure::TooManyResults)),
            _ => Some(self.value(machine, 0)),
        };
        (0..count).map_while(next).collect()
    }

    fn bytes(&mut self, count: usize) -> Result<&'a [u8], Failure> {
        let (bytes, rest) = self.rest.split_at_checked(count).ok_or(Failure::Missing)?;
        self.rest = rest;
        Ok(bytes)
    }

    fn unsigned(&mut self, count: usize) -> Result<u64, Failure> {
        Ok(self.bytes(count)?.iter().fold(0, |number, &byte| number << 8 | u64::from(byte)))
    }

    fn signed(&mut self, count: usize) -> Result<i64, Failure> {
        let shift = 64 - 8 * count;
        Ok((self.unsigned(count)? << shift) as i64 >> shift)
    }

    fn value(&mut self, machine: &mut Machine, depth: usize) -> Result<Value, Failure> {
        machine.heap.meter.pay(2)?;
        if depth > MAX_READ_DEPTH {
            return Err(Failure::Invalid);
        }
        let code = self.unsigned(1)? as u8;
        Ok(match code {
            0x00..=0x7f => Value::Number(f64::from(code)),
            0xe0..=0xff => Value::Number(f64::from(code as i8)),
            0xc0 => Value::Nil,
            0xc2 => Value::Bool(false),
            0xc3 => Value::Bool(true),
            0xca => Value::Number(f64::from(f32::from_bits(self.unsigned(4)? as u32))),
            0xcb => Value::Number(f64::from_bits(self.unsigned(8)?)),
            0xcc..=0xcf => Value::Number(self.unsigned(1 << (code - 0xcc))? as f64),
            0xd0..=0xd3 => Value::Number(self.signed(1 << (code - 0xd0))? as f64),
            0xa0..=0xbf => self.text(machine, usize::from(code & 31))?,
            0xc4 | 0xd9 => self.text_of(machine, 1)?,
            0xc5 | 0xda => self.text_of(machine, 2)?,
            0xc6 | 0xdb => self.text_of(machine, 4)?,
            0x90..=0x9f => self.list(machine, usize::from(code & 15), depth)?,
            0xdc | 0xdd => {
                let count = self.unsigned(if code == 0xdc { 2 } else { 4 })?;
                self.list(machine, count as usize, depth)?
            }
            0x80..=0x8f => self.map(machine, usize::from(code & 15), depth)?,
            0xde | 0xdf => {
                let count = self.unsigned(if code == 0xde { 2 } else { 4 })?;
                self.map(machine, count as usize, depth)?
            }
            _ => return Err(Failure::Invalid),
        })
    }

    fn text_of(&mut self, machine: &mut Machine, length_bytes: usize) -> Result<Value, Failure> {
        let length = self.unsigned(length_bytes)? as usize;
        self.text(machine, length)
    }

    fn text(&mut self, machine: &mut Machine, length: usize) -> Result<Value, Failure> {
        let bytes = self.bytes(length)?;
        machine.heap.meter.afford(length)?;
        Ok(machine.heap.text(bytes))
    }

    fn list(&mut self, machine: &mut Machine, count: usize, depth: usize) -> Result<Value, Failure> {
        let table = machine.heap.new_table(0, 0);
        for index in 1..=count {
            let value = self.value(machine, depth + 1)?;
            machine.heap.put(table, Value::Number(index as f64), value);
            machine.heap.check()?;
        }
        Ok(Value::Table(table))
    }

    fn map(&mut self, machine: &mut Machine, count: usize, depth: usize) -> Result<Value, Failure> {
        let table = machine.heap.new_table(0, 0);
        for _ in 0..count {
            let key = self.value(machine, depth + 1)?;
            let value = self.value(machine, depth + 1)?;
            machine.set_raw(table, key, value)?;
        }
        Ok(Value::Table(table))
    }
}
