//! The library `cjson`: JSON as lua-cjson 2.1 reads and writes it. Strings are bytes and need not be UTF-8.

mod decode;
mod encode;
mod scan;

use super::json_settings::{Invalid, JsonSettings};
use crate::machine::image::{Field, Fields};
use crate::machine::meter::Fault;
use crate::machine::{Machine, Values};
use crate::value::heap::Callable;
use crate::value::{Value, sizes};

pub(crate) const FIELDS: Fields = &[
    ("_NAME", Field::Text("cjson")),
    ("_VERSION", Field::Text("2.1.0")),
    ("decode", Field::Function(decode)),
    ("decode_invalid_numbers", Field::Function(decode_invalid_numbers)),
    ("decode_max_depth", Field::Function(decode_max_depth)),
    ("encode", Field::Function(encode)),
    ("encode_invalid_numbers", Field::Function(encode_invalid_numbers)),
    ("encode_keep_buffer", Field::Function(encode_keep_buffer)),
    ("encode_max_depth", Field::Function(encode_max_depth)),
    ("encode_number_precision", Field::Function(encode_number_precision)),
    ("encode_sparse_array", Field::Function(encode_sparse_array)),
    ("new", Field::Function(new)),
    ("null", Field::Null),
];

pub(crate) const ARRAY_FIELDS: Fields =
    &[("decode_array_with_array_mt", Field::Function(decode_array_with_array_mt))];

fn encode(machine: &mut Machine, arguments: Values) -> Result<usize, Fault> {
    let value = only_argument(machine, arguments)?;
    let text = encode::encode(machine, value)?;
    machine.give_text(arguments, text)
}

fn decode(machine: &mut Machine, arguments: Values) -> Result<usize, Fault> {
    only_argument(machine, arguments)?;
    let text = machine.check_string(arguments, 0)?;
    let text = machine.heap.bytes(text).to_vec();
    let value = decode::decode(machine, &text)?;
    machine.give(arguments, value)
}

fn only_argument(machine: &mut Machine, arguments: Values) -> Result<Value, Fault> {
    match *machine.arguments(arguments) {
        [only] => Ok(only),
        _ => Err(machine.fail_argument(1, "expected 1 argument")),
    }
}

// Settings

const ON_OFF: &[(&str, bool)] = &[("off", false), ("on", true)];

fn check_count(machine: &mut Machine, arguments: Values, most: usize) -> Result<(), Fault> {
    if arguments.count > most {
        return Err(machine.fail_argument(most + 1, "found too many arguments"));
    }
    Ok(())
}

/// Reads an optional integer and returns the new value.
fn integer_setting(
    machine: &mut Machine,
    arguments: Values,
    index: usize,
    old: i64,
    (least, most): (i64, i64),
) -> Result<i64, Fault> {
    if machine.argument(arguments, index).is_nil() {
        return Ok(old);
    }
    let value = machine.check_integer(arguments, index)?;
    if !(least..=most).contains(&value) {
        let message = format!("expected integer between {least} and {most}");
        return Err(machine.fail_argument(index + 1, message));
    }
    Ok(value)
}

/// Reads an optional boolean or one of some words, and returns the new value.
fn choice_setting<T: Copy + PartialEq>(
    machine: &mut Machine,
    arguments: Values,
    old: T,
    choices: &[(&str, T)],
    (on, off): (T, T),
) -> Result<T, Fault> {
    match machine.argument(arguments, 0) {
        Value::Nil => Ok(old),
        Value::Bool(value) => Ok(if value { on } else { off }),
        _ => {
            let word = machine.check_string(arguments, 0)?;
            let word = machine.heap.bytes(word);
            match choices.iter().find(|(name, _)| name.as_bytes() == word) {
                Some(&(_, choice)) => Ok(choice),
                None => {
                    let word = String::from_utf8_lossy(word).into_owned();
                    Err(machine.fail_argument(1, format!("invalid option '{word}'")))
                }
            }
        }
    }
}

/// Reads an optional boolean and returns the new value.
fn boolean_setting(machine: &mut Machine, arguments: Values, old: bool) -> Result<bool, Fault> {
    let words = if machine.heap.image.version.has_8_6() { ON_OFF } else { &[] };
    choice_setting(machine, arguments, old, words, (true, false))
}

fn decode_array_with_array_mt(machine: &mut Machine, arguments: Values) -> Result<usize, Fault> {
    check_count(machine, arguments, 1)?;
    let old = machine.json.marks_arrays;
    machine.json.marks_arrays = boolean_setting(machine, arguments, old)?;
    machine.give(arguments, Value::Bool(machine.json.marks_arrays))
}

fn encode_max_depth(machine: &mut Machine, arguments: Values) -> Result<usize, Fault> {
    check_count(machine, arguments, 1)?;
    let range = (1, i64::from(i32::MAX));
    machine.json.encode_depth = integer_setting(machine, arguments, 0, machine.json.encode_depth, range)?;
    machine.give(arguments, Value::Number(machine.json.encode_depth as f64))
}

fn decode_max_depth(machine: &mut Machine, arguments: Values) -> Result<usize, Fault> {
    check_count(machine, arguments, 1)?;
    let range = (1, i64::from(i32::MAX));
    machine.json.decode_depth = integer_setting(machine, arguments, 0, machine.json.decode_depth, range)?;
    machine.give(arguments, Value::Number(machine.json.decode_depth as f64))
}

fn encode_number_precision(machine: &mut Machine, arguments: Values) -> Result<usize, Fault> {
    check_count(machine, arguments, 1)?;
    let old = machine.json.precision as i64;
    machine.json.precision = integer_setting(machine, arguments, 0, old, (1, 14))? as usize;
    machine.give(arguments, Value::Number(machine.json.precision as f64))
}

fn encode_keep_buffer(machine: &mut Machine, arguments: Values) -> Result<usize, Fault> {
    check_count(machine, arguments, 1)?;
    let old = machine.json.keep_buffer;
    machine.json.keep_buffer = boolean_setting(machine, arguments, old)?;
    machine.give(arguments, Value::Bool(machine.json.keep_buffer))
}

fn encode_sparse_array(machine: &mut Machine, arguments: Values) -> Result<usize, Fault> {
    check_count(machine, arguments, 3)?;
    let range = (0, i64::from(i32::MAX));
    let old = machine.json.sparse_objects;
    machine.json.sparse_objects = boolean_setting(machine, arguments, old)?;
    machine.json.sparse_ratio = integer_setting(machine, arguments, 1, machine.json.sparse_ratio, range)?;
    machine.json.sparse_safe = integer_setting(machine, arguments, 2, machine.json.sparse_safe, range)?;
    let settings = &machine.json;
    let values = [
        Value::Bool(settings.sparse_objects),
        Value::Number(settings.sparse_ratio as f64),
        Value::Number(settings.sparse_safe as f64),
    ];
    machine.give_all(arguments, &values)
}

fn encode_invalid_numbers(machine: &mut Machine, arguments: Values) -> Result<usize, Fault> {
    check_count(machine, arguments, 1)?;
    let choices = [("off", Invalid::Fail), ("on", Invalid::Write), ("null", Invalid::Null)];
    let old = machine.json.invalid_numbers;
    let new = choice_setting(machine, arguments, old, &choices, (Invalid::Write, Invalid::Fail))?;
    machine.json.invalid_numbers = new;
    let value = match new {
        Invalid::Fail => Value::Bool(false),
        Invalid::Write => Value::Bool(true),
        Invalid::Null => machine.heap.text(*b"null"),
    };
    machine.give(arguments, value)
}

fn decode_invalid_numbers(machine: &mut Machine, arguments: Values) -> Result<usize, Fault> {
    check_count(machine, arguments, 1)?;
    let old = machine.json.decode_invalid_numbers;
    machine.json.decode_invalid_numbers = choice_setting(machine, arguments, old, ON_OFF, (true, false))?;
    machine.give(arguments, Value::Bool(machine.json.decode_invalid_numbers))
}

/// A copy of the library with settings of its own. In a script that runs on every replica, it shares those of the call.
fn new(machine: &mut Machine, arguments: Values) -> Result<usize, Fault> {
    let copy = machine.heap.new_table(0, FIELDS.len());
    let (is_separate, place) = (machine.heap.meter.is_watched(), machine.json_copies.len());
    if is_separate {
        machine.heap.meter.hold(sizes::JSON_SETTINGS);
        machine.json_copies.push(JsonSettings::default());
    }
    let image = machine.heap.image;
    if let Some(Value::Table(library)) = image.string(b"cjson").map(|name| image.field(image.functions, name))
    {
        for (key, value) in image.tables()[library.0 as usize].pairs() {
            let value = match value {
                Value::Native(native) if is_separate => {
                    machine.heap.function(Callable::Json { function: image.native(native), copy: place })
                }
                other => other,
            };
            machine.heap.put(copy, key, value);
        }
    }
    machine.give(arguments, Value::Table(copy))
}
