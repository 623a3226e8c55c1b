//! Patterns of Lua 5.1: `find`, `match`, `gmatch` and `gsub`.

mod matcher;
mod syntax;

use std::ops::Range;

use self::matcher::{Capture, Failure, Found, Matcher};
use self::syntax::{PatternError, Piece};
use crate::machine::meter::{Fault, Meter};
use crate::machine::{Machine, Values};
use crate::value::heap::Callable;
use crate::value::{FunctionId, StringId, Value};
use crate::version::RedisVersion;

/// Bytes that a replacement text may expand to between two checks of the budget.
const UNCHECKED_BYTES: usize = 64 << 10;

fn throw(machine: &mut Machine, failure: impl Into<Failure>) -> Fault {
    match failure.into() {
        Failure::Pattern(error) => machine.fail(error.text()),
        Failure::Stopped(fault) => fault,
    }
}

/// The values of some captures in `text`.
fn values(
    machine: &mut Machine,
    text: StringId,
    captures: impl Iterator<Item = Capture>,
) -> Result<Vec<Value>, Fault> {
    captures.map(|capture| value(machine, text, Some(capture))).collect()
}

fn value(machine: &mut Machine, text: StringId, capture: Option<Capture>) -> Result<Value, Fault> {
    match capture {
        Some(Capture::Text { start, end }) => {
            machine.heap.meter.afford(end - start)?;
            Ok(machine.heap.text(machine.heap.bytes(text)[start..end].to_vec()))
        }
        Some(Capture::Position(offset)) => Ok(Value::Number((offset + 1) as f64)),
        Some(Capture::Open { .. }) => Err(throw(machine, PatternError::UnclosedCapture)),
        None => Err(throw(machine, PatternError::UnknownCapture)),
    }
}

pub(super) fn find(machine: &mut Machine, arguments: Values) -> Result<usize, Fault> {
    search(machine, arguments, true)
}

pub(super) fn match_first(machine: &mut Machine, arguments: Values) -> Result<usize, Fault> {
    search(machine, arguments, false)
}

fn search(machine: &mut Machine, arguments: Values, is_find: bool) -> Result<usize, Fault> {
    let text = machine.check_string(arguments, 0)?;
    let pattern = machine.check_string(arguments, 1)?;
    let from = machine.optional_integer(arguments, 2, 1)?;
    let (bytes, pattern) = (machine.heap.bytes(text), machine.heap.bytes(pattern));
    let from = super::string::position(from, bytes.len()).clamp(1, bytes.len() as i64 + 1) as usize - 1;
    machine.heap.meter.pay(pattern.len() / 8)?;
    let is_plain = is_find && (machine.argument(arguments, 3).is_true() || !has_specials(pattern));
    if is_plain {
        let found = find_bytes(&bytes[from..], pattern, &machine.heap.meter)?;
        return match found {
            Some(offset) => {
                let (start, end) = (from + offset + 1, from + offset + pattern.len());
                machine.give_all(arguments, &[Value::Number(start as f64), Value::Number(end as f64)])
            }
            None => machine.give(arguments, Value::Nil),
        };
    }
    let found = match Matcher::new(bytes, pattern, &machine.heap).find(from) {
        Ok(Some(found)) => found,
        Ok(None) => return machine.give(arguments, Value::Nil),
        Err(failure) => return Err(throw(machine, failure)),
    };
    let results = if is_find {
        let mut results =
            vec![Value::Number((found.whole.start + 1) as f64), Value::Number(found.whole.end as f64)];
        results.extend(values(machine, text, found.captures.into_iter())?);
        results
    } else {
        values(machine, text, found.results())?
    };
    machine.give_all(arguments, &results)
}

/// Whether a pattern has other meanings than itself. Like Lua, it looks only up to a zero byte.
fn has_specials(pattern: &[u8]) -> bool {
    pattern.iter().take_while(|&&b| b != 0).any(|b| b"^$*+?.([%-".contains(b))
}

/// Finds bytes in others. The time grows with the product of their lengths only if the beginning of the pattern occurs often.
fn find_bytes(text: &[u8], pattern: &[u8], meter: &Meter) -> Result<Option<usize>, Fault> {
    let Some((&first, rest)) = pattern.split_first() else { return Ok(Some(0)) };
    let mut from = 0;
    while let Some(offset) = text[from..].iter().position(|&b| b == first) {
        from += offset + 1;
        let equal = text[from..].iter().zip(rest).take_while(|(a, b)| a == b).count();
        meter.pay((offset + equal) / 4 + 1)?;
        if equal == rest.len() {
            return Ok(Some(from - 1));
        }
        if text.len() - from < rest.len() {
            return Ok(None);
        }
    }
    meter.pay((text.len() - from) / 4)?;
    Ok(None)
}

pub(super) fn gmatch(machine: &mut Machine, arguments: Values) -> Result<usize, Fault> {
    let text = machine.check_string(arguments, 0)?;
    let pattern = machine.check_string(arguments, 1)?;
    let function = machine.heap.function(Callable::Matches { next: next_match, text, pattern, from: 0 });
    machine.give(arguments, function)
}

/// The function that `gmatch` returns: the captures of the next match.
fn next_match(machine: &mut Machine, id: FunctionId, arguments: Values) -> Result<usize, Fault> {
    let &Callable::Matches { next, text, pattern, from } = machine.heap.functions.get(id.0) else {
        unreachable!("the function belongs to gmatch")
    };
    let (bytes, pattern_bytes) = (machine.heap.bytes(text), machine.heap.bytes(pattern));
    let found = Matcher::new(bytes, pattern_bytes, &machine.heap).find_among(from..bytes.len() + 1);
    let Some(found) = found.map_err(|failure| throw(machine, failure))? else { return Ok(0) };
    let end = found.whole.end + usize::from(found.whole.is_empty());
    *machine.heap.functions.get_mut(id.0) = Callable::Matches { next, text, pattern, from: end };
    let results = values(machine, text, found.results())?;
    machine.give_all(arguments, &results)
}

pub(super) fn gsub(machine: &mut Machine, arguments: Values) -> Result<usize, Fault> {
    let text = machine.check_string(arguments, 0)?;
    let pattern = machine.check_string(arguments, 1)?;
    let length = machine.heap.bytes(text).len();
    let limit = i64::from(machine.optional_integer(arguments, 3, length as i64 + 1)? as i32);
    let replacement = match machine.argument(arguments, 2) {
        Value::String(_) | Value::Number(_) => Replacement::Template(machine.check_string(arguments, 2)?),
        table @ Value::Table(_) => Replacement::Lookup(table),
        function @ (Value::Function(_) | Value::Native(_)) => Replacement::Callback(function),
        _ => return Err(machine.fail_argument(3, "string/function/table expected")),
    };
    if machine.marks_all_roots() {
        // A callback may run the collector, and a string made of a number is not on the stack yet.
        machine.replace_argument(arguments, 0, Value::String(text));
        machine.replace_argument(arguments, 1, Value::String(pattern));
    }
    let is_anchored = machine.heap.bytes(pattern).first() == Some(&b'^');
    machine.heap.meter.afford(length)?;
    let mut result = Vec::with_capacity(length);
    let (mut at, mut count) = (0, 0);
    while count < limit
        && let Some(found) = find_from(machine, text, pattern, at)?
    {
        count += 1;
        result.extend_from_slice(&machine.heap.bytes(text)[at..found.whole.start]);
        Substitution { text, found: &found, out: &mut result }.apply(machine, replacement)?;
        machine.heap.meter.pay(8)?;
        machine.heap.meter.afford(result.len())?;
        at = found.whole.end;
        if found.whole.is_empty() {
            // The next match must begin later.
            let Some(&byte) = machine.heap.bytes(text).get(at) else { break };
            result.push(byte);
            at += 1;
        }
        if is_anchored {
            break;
        }
    }
    let rest = at..machine.heap.bytes(text).len();
    append_subject(machine, text, rest, &mut result)?;
    let result = machine.heap.text(result);
    machine.give_all(arguments, &[result, Value::Number(count as f64)])
}

/// Appends part of the subject after a callback, which may have freed it unless [`Machine::marks_all_roots`].
fn append_subject(
    machine: &mut Machine,
    text: StringId,
    range: Range<usize>,
    out: &mut Vec<u8>,
) -> Result<(), Fault> {
    let Some(bytes) = machine.heap.bytes(text).get(range) else {
        return Err(machine.fail("the number passed to 'gsub' was garbage-collected; pass a string"));
    };
    out.extend_from_slice(bytes);
    Ok(())
}

/// The first match from a place on. A function of its own, so that the matcher does not lie on the processor's stack while `gsub` calls
/// functions that call `gsub`.
#[inline(never)]
fn find_from(
    machine: &mut Machine,
    text: StringId,
    pattern: StringId,
    from: usize,
) -> Result<Option<Found>, Fault> {
    let (text, pattern) = (machine.heap.bytes(text), machine.heap.bytes(pattern));
    let found = Matcher::new(text, pattern, &machine.heap).find(from);
    found.map_err(|failure| throw(machine, failure))
}

/// The third argument of `gsub`.
#[derive(Clone, Copy)]
enum Replacement {
    Template(StringId),
    Lookup(Value),
    Callback(Value),
}

/// A match in `text`, and where its replacement goes.
struct Substitution<'a> {
    text: StringId,
    found: &'a Found,
    out: &'a mut Vec<u8>,
}

impl Substitution<'_> {
    fn apply(&mut self, machine: &mut Machine, replacement: Replacement) -> Result<(), Fault> {
        match replacement {
            Replacement::Template(template) => self.expand(machine, template),
            Replacement::Lookup(table) => {
                let key = self.capture(machine, 0)?;
                machine.index(table, key, 0).and_then(|answer| self.append(machine, answer))
            }
            Replacement::Callback(function) => {
                let arguments = values(machine, self.text, self.found.results())?;
                machine.call_value(function, &arguments).and_then(|answer| self.append(machine, answer))
            }
        }
    }

    fn expand(&mut self, machine: &mut Machine, template: StringId) -> Result<(), Fault> {
        machine.heap.meter.pay(machine.heap.bytes(template).len() / 8)?;
        let mut offset = 0;
        let mut checked_bytes = self.out.len() + UNCHECKED_BYTES;
        while let Some((piece, length)) = Piece::first(&machine.heap.bytes(template)[offset..]) {
            offset += length;
            // Each `%0` copies the match, so one expansion could exhaust the server's memory. Level 1 is frozen without this check.
            if self.out.len() > checked_bytes && machine.heap.image.version > RedisVersion::V7_0 {
                machine.heap.meter.afford(self.out.len())?;
                checked_bytes = self.out.len() + UNCHECKED_BYTES;
            }
            match piece {
                Piece::Literal(bytes) => self.out.extend_from_slice(bytes),
                Piece::WholeMatch => self.keep(machine)?,
                Piece::Capture(index) => {
                    self.capture(machine, index).and_then(|value| self.append(machine, value))?
                }
            }
        }
        Ok(())
    }

    fn capture(&self, machine: &mut Machine, index: usize) -> Result<Value, Fault> {
        value(machine, self.text, self.found.results().nth(index))
    }

    fn keep(&mut self, machine: &mut Machine) -> Result<(), Fault> {
        append_subject(machine, self.text, self.found.whole.clone(), self.out)
    }

    /// Nil and false stand for the match itself.
    fn append(&mut self, machine: &mut Machine, value: Value) -> Result<(), Fault> {
        match value {
            Value::String(_) | Value::Number(_) => {
                machine.write(value, self.out);
                Ok(())
            }
            _ if value.is_true() => {
                Err(machine.fail(format!("invalid replacement value (a {})", value.type_name())))
            }
            _ => self.keep(machine),
        }
    }
}
