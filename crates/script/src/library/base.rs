//! Functions without a library, such as `pairs` and `pcall`.

use crate::compile::{self, Failure, Store};
use crate::machine::image::{Field, Fields};
use crate::machine::meter::Fault;
use crate::machine::{Machine, Values};
use crate::value::number;
use crate::value::text::{Text, until_nul};
use crate::value::{StringId, Value, sizes};

pub(crate) const FIELDS: Fields = &[
    ("_VERSION", Field::Text("Lua 5.1")),
    ("assert", Field::Function(assert)),
    ("collectgarbage", Field::Function(collectgarbage)),
    ("error", Field::Function(error)),
    ("gcinfo", Field::Function(gcinfo)),
    ("getmetatable", Field::Function(getmetatable)),
    ("ipairs", Field::Function(ipairs)),
    ("load", Field::Function(load)),
    ("loadstring", Field::Function(loadstring)),
    ("pairs", Field::Function(pairs)),
    ("pcall", Field::Function(pcall)),
    ("rawequal", Field::Function(rawequal)),
    ("rawget", Field::Function(rawget)),
    ("rawset", Field::Function(rawset)),
    ("select", Field::Function(select)),
    ("setmetatable", Field::Function(setmetatable)),
    ("tonumber", Field::Function(tonumber)),
    ("tostring", Field::Function(tostring)),
    ("type", Field::Function(type_of)),
    ("unpack", Field::Function(unpack)),
    ("xpcall", Field::Function(xpcall)),
];

fn assert(machine: &mut Machine, arguments: Values) -> Result<usize, Fault> {
    if machine.check_any(arguments, 0)?.is_true() {
        return machine.give_results(arguments, None, arguments);
    }
    if machine.argument(arguments, 1).is_nil() {
        return Err(machine.fail("assertion failed!"));
    }
    let message = machine.check_string(arguments, 1)?;
    Err(fail_at(machine, 1, Value::String(message)))
}

fn error(machine: &mut Machine, arguments: Values) -> Result<usize, Fault> {
    let level = machine.optional_integer(arguments, 1, 1)? as i32;
    let value = machine.argument(arguments, 0);
    if let (Value::String(_) | Value::Number(_), Ok(level @ 1..)) = (value, usize::try_from(level)) {
        return Err(fail_at(machine, level, value));
    }
    Err(machine.throw(value))
}

/// Throws a text with the place of the function at a level.
fn fail_at(machine: &mut Machine, level: usize, message: Value) -> Fault {
    let mut text = Vec::new();
    machine.write_place(level, &mut text);
    machine.write(message, &mut text);
    let text = machine.heap.text(text);
    machine.throw(text)
}

/// Before Redis 8.6, the collector runs after this function, and has no settings.
fn collectgarbage(machine: &mut Machine, arguments: Values) -> Result<usize, Fault> {
    let option = match machine.argument(arguments, 0) {
        Value::Nil => b"collect".to_vec(),
        _ => {
            let option = machine.check_string(arguments, 0)?;
            machine.heap.bytes(option).to_vec()
        }
    };
    let has_8_6 = machine.heap.image.version.has_8_6();
    let size = if has_8_6 { machine.optional_integer(arguments, 1, 0)? as i32 } else { 0 };
    let exchange = |setting: &mut i32| Value::Number(std::mem::replace(setting, size).into());
    let result = match option.as_slice() {
        b"collect" if has_8_6 => {
            machine.collect_on_request();
            Value::Number(0.0)
        }
        b"collect" => {
            machine.heap.meter.demand_collection();
            Value::Number(0.0)
        }
        b"count" => Value::Number(machine.heap.meter.memory_used() as f64 / 1024.0),
        b"step" => Value::Bool(has_8_6 && machine.collect_step(size as u32)),
        b"stop" | b"restart" => {
            machine.collector.is_stopped = option == b"stop";
            Value::Number(0.0)
        }
        b"setpause" if has_8_6 => exchange(&mut machine.collector.pause),
        b"setstepmul" if has_8_6 => exchange(&mut machine.collector.step_multiplier),
        b"setpause" | b"setstepmul" => Value::Number(200.0),
        other => {
            let option = String::from_utf8_lossy(other);
            return Err(machine.fail_argument(1, format!("invalid option '{option}'")));
        }
    };
    machine.give(arguments, result)
}

fn gcinfo(machine: &mut Machine, arguments: Values) -> Result<usize, Fault> {
    let kilobytes = machine.heap.meter.memory_used() / 1024;
    machine.give(arguments, Value::Number(kilobytes as f64))
}

fn getmetatable(machine: &mut Machine, arguments: Values) -> Result<usize, Fault> {
    let value = machine.check_any(arguments, 0)?;
    let result = match machine.metatable(value) {
        None => Value::Nil,
        Some(table) => match machine.heap.get(table, Value::String(machine.heap.image.names.metatable)) {
            Value::Nil => Value::Table(table),
            protected => protected,
        },
    };
    machine.give(arguments, result)
}

fn setmetatable(machine: &mut Machine, arguments: Values) -> Result<usize, Fault> {
    let table = machine.check_table(arguments, 0)?;
    let meta = match machine.argument(arguments, 1) {
        Value::Table(meta) => Some(meta),
        Value::Nil if arguments.count > 1 => None,
        _ => return Err(machine.fail_argument(2, "nil or table expected")),
    };
    if machine.metamethod(Value::Table(table), machine.heap.image.names.metatable).is_some() {
        return Err(machine.fail("cannot change a protected metatable"));
    }
    match machine.heap.table_mut(table) {
        Some(table) => table.meta = meta,
        None => return Err(machine.fail_read_only()),
    }
    machine.give(arguments, Value::Table(table))
}

pub(crate) fn next(machine: &mut Machine, arguments: Values) -> Result<usize, Fault> {
    let table = machine.check_table(arguments, 0)?;
    match machine.heap.next(table, machine.argument(arguments, 1)) {
        Ok(Some((key, value))) => machine.give_all(arguments, &[key, value]),
        Ok(None) => machine.give(arguments, Value::Nil),
        Err(_) => Err(machine.fail_without_place("invalid key to 'next'")),
    }
}

/// The metamethod of tables in which missing fields are errors.
pub(crate) fn missing(machine: &mut Machine, arguments: Values) -> Result<usize, Fault> {
    let name = machine.argument(arguments, 1);
    Err(machine.fail_missing(name))
}

fn pairs(machine: &mut Machine, arguments: Values) -> Result<usize, Fault> {
    let table = machine.check_table(arguments, 0)?;
    let next = Value::Native(machine.heap.image.names.next);
    machine.give_all(arguments, &[next, Value::Table(table), Value::Nil])
}

fn ipairs(machine: &mut Machine, arguments: Values) -> Result<usize, Fault> {
    let table = machine.check_table(arguments, 0)?;
    let next = Value::Native(machine.heap.image.names.next_index);
    machine.give_all(arguments, &[next, Value::Table(table), Value::Number(0.0)])
}

/// The function that `ipairs` returns.
pub(crate) fn next_index(machine: &mut Machine, arguments: Values) -> Result<usize, Fault> {
    let index = machine.check_int(arguments, 1)?.wrapping_add(1);
    let table = machine.check_table(arguments, 0)?;
    let index = Value::Number(f64::from(index));
    match machine.heap.get(table, index) {
        Value::Nil => Ok(0),
        value => machine.give_all(arguments, &[index, value]),
    }
}

fn pcall(machine: &mut Machine, arguments: Values) -> Result<usize, Fault> {
    let values = machine.arguments(arguments).to_vec();
    // Without a function, Redis calls a boolean.
    let (function, values) = values.split_first().unwrap_or((&Value::Bool(true), &[]));
    match machine.call_protected(*function, values)? {
        Ok(results) => machine.give_results(arguments, Some(Value::Bool(true)), results),
        Err(error) => give_error(machine, arguments, error),
    }
}

/// Returns false and the error. Redis gives the text of an error reply instead of its table, and nil after another table.
fn give_error(machine: &mut Machine, arguments: Values, error: Value) -> Result<usize, Fault> {
    if let Value::Table(table) = error {
        let text = machine.heap.get(table, Value::String(machine.heap.image.names.err));
        if let Value::String(_) | Value::Number(_) = text {
            return machine.give_all(arguments, &[Value::Bool(false), text]);
        }
        return machine.give_all(arguments, &[Value::Bool(false), error, text]);
    }
    machine.give_all(arguments, &[Value::Bool(false), error])
}

fn xpcall(machine: &mut Machine, arguments: Values) -> Result<usize, Fault> {
    machine.check_any(arguments, 1)?;
    let (function, handler) = (machine.argument(arguments, 0), machine.argument(arguments, 1));
    let error = match machine.call_protected(function, &[])? {
        Ok(results) => return machine.give_results(arguments, Some(Value::Bool(true)), results),
        Err(error) => error,
    };
    let handled = match machine.call_protected(handler, &[error])? {
        Ok(results) => machine.argument(results, 0),
        Err(_) => machine.heap.text(*b"error in error handling"),
    };
    machine.give_all(arguments, &[Value::Bool(false), handled])
}

fn rawequal(machine: &mut Machine, arguments: Values) -> Result<usize, Fault> {
    let (left, right) = (machine.check_any(arguments, 0)?, machine.check_any(arguments, 1)?);
    let is_equal = machine.raw_equal(left, right);
    machine.give(arguments, Value::Bool(is_equal))
}

fn rawget(machine: &mut Machine, arguments: Values) -> Result<usize, Fault> {
    let table = machine.check_table(arguments, 0)?;
    let key = machine.check_any(arguments, 1)?;
    let value = machine.heap.get(table, key);
    machine.give(arguments, value)
}

fn rawset(machine: &mut Machine, arguments: Values) -> Result<usize, Fault> {
    let table = machine.check_table(arguments, 0)?;
    let (key, value) = (machine.check_any(arguments, 1)?, machine.check_any(arguments, 2)?);
    machine.set_raw(table, key, value)?;
    machine.give(arguments, Value::Table(table))
}

fn select(machine: &mut Machine, arguments: Values) -> Result<usize, Fault> {
    if let Value::String(text) = machine.argument(arguments, 0)
        && machine.heap.bytes(text).first() == Some(&b'#')
    {
        return machine.give(arguments, Value::Number(arguments.count as f64 - 1.0));
    }
    let first = i64::from(machine.check_int(arguments, 0)?);
    let count = arguments.count as i64;
    let first = if first < 0 { count + first } else { first.min(count) };
    if first < 1 {
        return Err(machine.fail_argument(1, "index out of range"));
    }
    let first = first as usize;
    let rest = Values { at: arguments.at + first, count: arguments.count - first };
    machine.give_results(arguments, None, rest)
}

fn tonumber(machine: &mut Machine, arguments: Values) -> Result<usize, Fault> {
    let base = machine.optional_integer(arguments, 1, 10)? as i32;
    let number = if base == 10 {
        let value = machine.check_any(arguments, 0)?;
        machine.to_number(value)
    } else {
        let text = machine.check_string(arguments, 0)?;
        if !(2..=36).contains(&base) {
            return Err(machine.fail_argument(2, "base out of range"));
        }
        let text = machine.heap.bytes(text);
        machine.heap.meter.spend(text.len() / 4);
        parse_unsigned(text, base as u32)
    };
    machine.give(arguments, number.map_or(Value::Nil, Value::Number))
}

/// Reads an integer as the C library's `strtoul` does: a minus wraps around, and too large ones become the largest.
fn parse_unsigned(text: &[u8], base: u32) -> Option<f64> {
    let text = until_nul(text);
    let text = &text[text.iter().position(|&b| !number::is_space(b))?..];
    let (is_negative, mut digits) = match text {
        [b'-', rest @ ..] => (true, rest),
        [b'+', rest @ ..] => (false, rest),
        rest => (false, rest),
    };
    if let (16, [b'0', b'x' | b'X', rest @ ..]) = (base, digits)
        && rest.first().is_some_and(u8::is_ascii_hexdigit)
    {
        digits = rest;
    }
    let length = digits.iter().position(|&b| char::from(b).to_digit(base).is_none()).unwrap_or(digits.len());
    if length == 0 || !digits[length..].iter().all(|&b| number::is_space(b)) {
        return None;
    }
    let mut value = Some(0_u64);
    for &digit in &digits[..length] {
        let digit = char::from(digit).to_digit(base).unwrap_or(0);
        value = value.and_then(|v| v.checked_mul(u64::from(base))?.checked_add(u64::from(digit)));
    }
    let value = match value {
        Some(value) if is_negative => value.wrapping_neg(),
        Some(value) => value,
        None => u64::MAX,
    };
    Some(value as f64)
}

fn tostring(machine: &mut Machine, arguments: Values) -> Result<usize, Fault> {
    let value = machine.check_any(arguments, 0)?;
    let text = machine.describe(value)?;
    machine.give(arguments, text)
}

fn type_of(machine: &mut Machine, arguments: Values) -> Result<usize, Fault> {
    let name = machine.check_any(arguments, 0)?.type_name();
    let name = match machine.heap.image.string(name.as_bytes()) {
        Some(id) => Value::String(id),
        None => machine.heap.text(name.as_bytes()),
    };
    machine.give(arguments, name)
}

fn unpack(machine: &mut Machine, arguments: Values) -> Result<usize, Fault> {
    let table = machine.check_table(arguments, 0)?;
    let first = i64::from(machine.optional_integer(arguments, 1, 1)? as i32);
    let last = match machine.argument(arguments, 2) {
        Value::Nil => machine.heap.length(table) as i64,
        _ => i64::from(machine.check_int(arguments, 2)?),
    };
    if first > last {
        return Ok(0);
    }
    let count = (last - first + 1) as usize;
    if count + arguments.count > super::MAX_RESULTS {
        return Err(machine.fail("too many results to unpack"));
    }
    machine.heap.meter.pay(count)?;
    let values: Vec<Value> =
        (first..=last).map(|index| machine.heap.get(table, Value::Number(index as f64))).collect();
    machine.give_all(arguments, &values)
}

fn loadstring(machine: &mut Machine, arguments: Values) -> Result<usize, Fault> {
    let source = machine.check_string(arguments, 0)?;
    let name =
        if machine.argument(arguments, 1).is_nil() { source } else { machine.check_string(arguments, 1)? };
    let source = machine.heap.bytes(source).to_vec();
    let name = machine.heap.bytes(name).to_vec();
    compile_chunk(machine, arguments, &source, &name)
}

fn load(machine: &mut Machine, arguments: Values) -> Result<usize, Fault> {
    let reader = machine.argument(arguments, 0);
    if !matches!(reader, Value::Function(_) | Value::Native(_)) {
        return Err(machine.fail_type(arguments, 0, "function"));
    }
    let name = match machine.argument(arguments, 1) {
        Value::Nil => b"=(load)".to_vec(),
        _ => {
            let name = machine.check_string(arguments, 1)?;
            machine.heap.bytes(name).to_vec()
        }
    };
    let mut source = Vec::new();
    loop {
        let piece = match machine.call_protected(reader, &[])? {
            Ok(results) => machine.argument(results, 0),
            Err(error) => return machine.give_all(arguments, &[Value::Nil, error]),
        };
        let length = source.len();
        match piece {
            Value::Nil => break,
            Value::String(_) | Value::Number(_) => machine.write(piece, &mut source),
            _ => {
                let message = machine.heap.text(*b"reader function must return a string");
                return machine.give_all(arguments, &[Value::Nil, message]);
            }
        }
        if source.len() == length {
            break;
        }
        machine.heap.meter.afford(source.len())?;
    }
    compile_chunk(machine, arguments, &source, &name)
}

/// Returns a function, or nil and the text of a syntax error.
fn compile_chunk(
    machine: &mut Machine,
    arguments: Values,
    source: &[u8],
    name: &[u8],
) -> Result<usize, Fault> {
    struct Constants<'a, 's>(
        &'a mut crate::value::text::Texts<'s>,
        &'a mut Vec<StringId>,
        &'a crate::machine::meter::Meter,
    );
    impl Store for Constants<'_, '_> {
        fn add(&mut self, text: Text) -> StringId {
            self.2.take(text.bytes().len() + sizes::TEXT);
            let id = self.0.add(text);
            self.1.push(id);
            id
        }
    }
    let heap = &mut machine.heap;
    let mut constants = Constants(&mut heap.texts, &mut heap.constants, &heap.meter);
    let compiled = compile::compile(source, name, heap.image, None, &mut constants, &heap.meter);
    match compiled {
        Ok(function) => {
            machine.heap.meter.take(function.text.as_ref().map_or(0, |text| text.len()));
            let function = machine.chunks.add(function);
            let function = machine.load(function);
            machine.give(arguments, function)
        }
        Err(Failure::Syntax(message)) => {
            let message = machine.heap.text(message);
            machine.give_all(arguments, &[Value::Nil, message])
        }
        Err(Failure::Stopped(fault)) => Err(fault),
    }
}
