//! The library `string`, without patterns and `format`.

use super::{format, pattern};
use crate::compile;
use crate::machine::image::{Field, Fields};
use crate::machine::meter::Fault;
use crate::machine::{Machine, Values};
use crate::value::Value;
use crate::value::heap::Callable;

pub(crate) const FIELDS: Fields = &[
    ("byte", Field::Function(byte)),
    ("char", Field::Function(char)),
    ("dump", Field::Function(dump)),
    ("find", Field::Function(pattern::find)),
    ("format", Field::Function(format::format)),
    ("gfind", Field::Function(pattern::gmatch)),
    ("gmatch", Field::Function(pattern::gmatch)),
    ("gsub", Field::Function(pattern::gsub)),
    ("len", Field::Function(len)),
    ("lower", Field::Function(lower)),
    ("match", Field::Function(pattern::match_first)),
    ("rep", Field::Function(rep)),
    ("reverse", Field::Function(reverse)),
    ("sub", Field::Function(sub)),
    ("upper", Field::Function(upper)),
];

/// A position in a string of this length: negative ones count from the end.
pub(super) fn position(position: i64, length: usize) -> i64 {
    if position < 0 { (position + length as i64 + 1).max(0) } else { position }
}

fn byte(machine: &mut Machine, arguments: Values) -> Result<usize, Fault> {
    let text = machine.check_string(arguments, 0)?;
    let length = machine.heap.bytes(text).len();
    let first = position(machine.optional_integer(arguments, 1, 1)?, length);
    let last = position(machine.optional_integer(arguments, 2, first)?, length);
    let (first, last) = (first.max(1), last.min(length as i64));
    if first > last {
        return Ok(0);
    }
    let range = first as usize - 1..last as usize;
    if range.len() + arguments.count > super::MAX_RESULTS {
        return Err(machine.fail("string slice too long"));
    }
    machine.heap.meter.pay(range.len())?;
    let bytes: Vec<Value> =
        machine.heap.bytes(text)[range].iter().map(|&b| Value::Number(f64::from(b))).collect();
    machine.give_all(arguments, &bytes)
}

fn char(machine: &mut Machine, arguments: Values) -> Result<usize, Fault> {
    machine.heap.meter.pay(arguments.count)?;
    let mut text = Vec::with_capacity(arguments.count);
    for index in 0..arguments.count {
        match u8::try_from(machine.check_int(arguments, index)?) {
            Ok(byte) => text.push(byte),
            Err(_) => return Err(machine.fail_argument(index + 1, "invalid value")),
        }
    }
    machine.give_text(arguments, text)
}

fn dump(machine: &mut Machine, arguments: Values) -> Result<usize, Fault> {
    let value = machine.argument(arguments, 0);
    let heap = &machine.heap;
    if heap.image.version.has_8_6() && !matches!(value, Value::Function(_) | Value::Native(_)) {
        return Err(machine.fail_type(arguments, 0, "function"));
    }
    if let Value::Function(id) = value
        && let Callable::Closure { function, .. } = heap.functions.get(id.0)
        && let Some(chunk) = compile::dump(function, heap.bytes(function.source), heap.image, &heap.meter)?
    {
        return machine.give_text(arguments, chunk);
    }
    Err(machine.fail("unable to dump given function"))
}

fn len(machine: &mut Machine, arguments: Values) -> Result<usize, Fault> {
    let text = machine.check_string(arguments, 0)?;
    let length = machine.heap.bytes(text).len();
    machine.give(arguments, Value::Number(length as f64))
}

/// Returns a changed copy of the first argument.
fn change(machine: &mut Machine, arguments: Values, change: fn(&mut [u8])) -> Result<usize, Fault> {
    let text = machine.check_string(arguments, 0)?;
    machine.heap.meter.afford(machine.heap.bytes(text).len())?;
    let mut text = machine.heap.bytes(text).to_vec();
    machine.heap.meter.spend(text.len() / 8);
    change(&mut text);
    machine.give_text(arguments, text)
}

fn lower(machine: &mut Machine, arguments: Values) -> Result<usize, Fault> {
    change(machine, arguments, <[u8]>::make_ascii_lowercase)
}

fn upper(machine: &mut Machine, arguments: Values) -> Result<usize, Fault> {
    change(machine, arguments, <[u8]>::make_ascii_uppercase)
}

fn reverse(machine: &mut Machine, arguments: Values) -> Result<usize, Fault> {
    change(machine, arguments, <[u8]>::reverse)
}

fn rep(machine: &mut Machine, arguments: Values) -> Result<usize, Fault> {
    let text = machine.check_string(arguments, 0)?;
    let count = usize::try_from(machine.check_int(arguments, 1)?).unwrap_or(0);
    let text = machine.heap.bytes(text);
    machine.heap.meter.afford(text.len().saturating_mul(count))?;
    let text = text.repeat(count);
    machine.give_text(arguments, text)
}

fn sub(machine: &mut Machine, arguments: Values) -> Result<usize, Fault> {
    let text = machine.check_string(arguments, 0)?;
    let length = machine.heap.bytes(text).len();
    let first = position(machine.check_integer(arguments, 1)?, length).max(1);
    let last = position(machine.optional_integer(arguments, 2, -1)?, length).min(length as i64);
    if first > last {
        return machine.give_text(arguments, Vec::new());
    }
    let range = first as usize - 1..last as usize;
    machine.heap.meter.afford(range.len())?;
    let text = machine.heap.bytes(text)[range].to_vec();
    machine.give_text(arguments, text)
}
