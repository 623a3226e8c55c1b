//! The library `cjson`: JSON as lua-cjson 2.1 reads and writes it. Strings are bytes and need not be UTF-8.

use super::json_settings::{Invalid, JsonSettings, MAX_DEPTH};
use crate::machine::image::{Field, Fields};
use crate::machine::meter::Fault;
use crate::machine::{Machine, Values};
use crate::value::heap::Callable;
use crate::value::number;
use crate::value::{TableId, Value, sizes};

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

// Writing

fn encode(machine: &mut Machine, arguments: Values) -> Result<usize, Fault> {
    if arguments.count != 1 {
        return Err(machine.fail_argument(1, "expected 1 argument"));
    }
    let mut out = Vec::new();
    write(machine, machine.argument(arguments, 0), 0, &mut out)?;
    machine.give_text(arguments, out)
}

fn fail_encode<T>(machine: &mut Machine, value: Value, reason: &str) -> Result<T, Fault> {
    let kind = value.type_name();
    Err(machine.fail(format!("Cannot serialise {kind}: {reason}")))
}

fn write(machine: &mut Machine, value: Value, depth: i64, out: &mut Vec<u8>) -> Result<(), Fault> {
    machine.heap.meter.pay(2)?;
    match value {
        Value::String(_) => write_string(machine, value, out)?,
        Value::Number(number) => write_number(machine, number, out)?,
        Value::Bool(true) => out.extend_from_slice(b"true"),
        Value::Bool(false) => out.extend_from_slice(b"false"),
        Value::Nil | Value::Null => out.extend_from_slice(b"null"),
        Value::Table(table) => {
            let depth = depth + 1;
            if depth > machine.json.encode_depth.min(MAX_DEPTH) {
                return Err(machine.fail(format!("Cannot serialise, excessive nesting ({depth})")));
            }
            match list_length(machine, table)? {
                Some(length) => write_list(machine, table, length, depth, out)?,
                None => write_object(machine, table, depth, out)?,
            }
        }
        _ => return fail_encode(machine, value, "type not supported"),
    }
    machine.heap.meter.afford(out.len())
}

/// The length of a table that is a list; `None` for an object. An empty table is an object, unless it is marked.
fn list_length(machine: &mut Machine, table: TableId) -> Result<Option<usize>, Fault> {
    if let Some(marker) = machine.heap.image.json_array
        && machine.metamethod(Value::Table(table), marker.field).is_some_and(Value::is_true)
    {
        return Ok(Some(machine.heap.length(table)));
    }
    let (mut last, mut items) = (0.0, 0);
    for (key, _) in machine.heap.table(table).pairs() {
        match key {
            Value::Number(key) if key >= 1.0 && key.floor() == key => {
                last = key.max(last);
                items += 1;
            }
            _ => return Ok(None),
        }
    }
    machine.heap.meter.pay(items / 2)?;
    if items == 0 {
        return Ok(None);
    }
    let settings = &machine.json;
    let is_sparse = settings.sparse_ratio > 0
        && last > items as f64 * settings.sparse_ratio as f64
        && last > settings.sparse_safe as f64;
    if is_sparse {
        if !settings.sparse_objects {
            return fail_encode(machine, Value::Table(table), "excessively sparse array");
        }
        return Ok(None);
    }
    Ok(Some(last as usize))
}

fn write_list(
    machine: &mut Machine,
    table: TableId,
    length: usize,
    depth: i64,
    out: &mut Vec<u8>,
) -> Result<(), Fault> {
    out.push(b'[');
    for index in 1..=length {
        if index > 1 {
            out.push(b',');
        }
        let value = machine.heap.get_index(table, index);
        write(machine, value, depth, out)?;
    }
    out.push(b']');
    Ok(())
}

fn write_object(machine: &mut Machine, table: TableId, depth: i64, out: &mut Vec<u8>) -> Result<(), Fault> {
    out.push(b'{');
    let mut place = 0;
    let mut is_first = true;
    while let Some((next, key, value)) = machine.heap.table(table).from(place, &machine.heap.meter) {
        place = next;
        if !std::mem::take(&mut is_first) {
            out.push(b',');
        }
        match key {
            Value::Number(number) => {
                out.push(b'"');
                write_number(machine, number, out)?;
                out.push(b'"');
            }
            Value::String(_) => write_string(machine, key, out)?,
            _ => return fail_encode(machine, key, "table key must be a number or string"),
        }
        out.push(b':');
        write(machine, value, depth, out)?;
    }
    out.push(b'}');
    Ok(())
}

fn write_number(machine: &mut Machine, number: f64, out: &mut Vec<u8>) -> Result<(), Fault> {
    if !number.is_finite() {
        match machine.json.invalid_numbers {
            Invalid::Fail => {
                return fail_encode(machine, Value::Number(number), "must not be NaN or Inf");
            }
            Invalid::Null => {
                out.extend_from_slice(b"null");
                return Ok(());
            }
            Invalid::Write if number.is_nan() && machine.heap.image.version.has_8_6() => {
                out.extend_from_slice(b"nan");
                return Ok(());
            }
            Invalid::Write => {}
        }
    }
    machine.heap.meter.spend(number::write_work(number));
    number::write_digits(out, number::shown(number, machine.heap.image.version), machine.json.precision);
    Ok(())
}

fn write_string(machine: &mut Machine, value: Value, out: &mut Vec<u8>) -> Result<(), Fault> {
    let Value::String(text) = value else { unreachable!("the caller has checked it") };
    let text = machine.heap.bytes(text);
    machine.heap.meter.afford(text.len())?;
    machine.heap.meter.pay(text.len() / 4)?;
    out.push(b'"');
    for &byte in text {
        let short = match byte {
            b'"' | b'\\' | b'/' => byte,
            8 => b'b',
            b'\t' => b't',
            b'\n' => b'n',
            12 => b'f',
            b'\r' => b'r',
            0..=31 | 127 => {
                out.extend_from_slice(format!("\\u{byte:04x}").as_bytes());
                continue;
            }
            _ => {
                out.push(byte);
                continue;
            }
        };
        out.extend_from_slice(&[b'\\', short]);
    }
    out.push(b'"');
    Ok(())
}

// Reading

fn decode(machine: &mut Machine, arguments: Values) -> Result<usize, Fault> {
    if arguments.count != 1 {
        return Err(machine.fail_argument(1, "expected 1 argument"));
    }
    let text = machine.check_string(arguments, 0)?;
    let text = machine.heap.bytes(text).to_vec();
    if text.len() >= 2 && (text[0] == 0 || text[1] == 0) {
        return Err(machine.fail("JSON parser does not support UTF-16 or UTF-32"));
    }
    let mut parser = Parser { text: &text, at: 0, start: 0, depth: 0 };
    let token = parser.next(machine)?;
    let value = parser.value(machine, token)?;
    match parser.next(machine)? {
        Token::End => machine.give(arguments, value),
        other => Err(parser.expected(machine, "the end", other)),
    }
}

#[derive(Clone, Copy, Debug)]
enum Token {
    ObjectBegin,
    ObjectEnd,
    ArrayBegin,
    ArrayEnd,
    String(Value),
    Number(f64),
    Bool(bool),
    Null,
    Colon,
    Comma,
    End,
    Error(&'static str),
}

impl Token {
    /// Its name in texts of errors.
    fn name(self) -> &'static str {
        match self {
            Token::ObjectBegin => "T_OBJ_BEGIN",
            Token::ObjectEnd => "T_OBJ_END",
            Token::ArrayBegin => "T_ARR_BEGIN",
            Token::ArrayEnd => "T_ARR_END",
            Token::String(_) => "T_STRING",
            Token::Number(_) => "T_NUMBER",
            Token::Bool(_) => "T_BOOLEAN",
            Token::Null => "T_NULL",
            Token::Colon => "T_COLON",
            Token::Comma => "T_COMMA",
            Token::End => "T_END",
            Token::Error(message) => message,
        }
    }
}

struct Parser<'a> {
    text: &'a [u8],
    at: usize,
    /// Where the last token begins, or where an error was found.
    start: usize,
    depth: i64,
}

impl Parser<'_> {
    fn byte(&self) -> u8 {
        self.text.get(self.at).copied().unwrap_or(0)
    }

    fn next(&mut self, machine: &mut Machine) -> Result<Token, Fault> {
        let from = self.at;
        while matches!(self.byte(), b' ' | b'\t' | b'\n' | b'\r') {
            self.at += 1;
        }
        self.start = self.at;
        let token = self.read(machine)?;
        if let Token::Error(_) = token {
            self.start = self.at;
        }
        machine.heap.meter.pay(2 + (self.at - from) / 4)?;
        Ok(token)
    }

    fn read(&mut self, machine: &mut Machine) -> Result<Token, Fault> {
        let token = match self.byte() {
            b'{' => Token::ObjectBegin,
            b'}' => Token::ObjectEnd,
            b'[' => Token::ArrayBegin,
            b']' => Token::ArrayEnd,
            b',' => Token::Comma,
            b':' => Token::Colon,
            0 if self.at >= self.text.len() => return Ok(Token::End),
            b'"' => {
                return match self.string() {
                    Ok(text) => {
                        machine.heap.meter.afford(text.len())?;
                        Ok(Token::String(machine.heap.text(text)))
                    }
                    Err(message) => Ok(Token::Error(message)),
                };
            }
            b'-' | b'0'..=b'9' => {
                let is_allowed = machine.json.decode_invalid_numbers || !self.is_invalid_number();
                return Ok(if is_allowed { self.number() } else { Token::Error("invalid number") });
            }
            _ => {
                for (word, token) in
                    [("true", Token::Bool(true)), ("false", Token::Bool(false)), ("null", Token::Null)]
                {
                    if self.text[self.at..].starts_with(word.as_bytes()) {
                        self.at += word.len();
                        return Ok(token);
                    }
                }
                let is_number = machine.json.decode_invalid_numbers && self.is_invalid_number();
                return Ok(if is_number { self.number() } else { Token::Error("invalid token") });
            }
        };
        self.at += 1;
        Ok(token)
    }

    /// Numbers that JSON does not have and C does: `+1`, `012`, `0x10`, `inf` and `nan`.
    fn is_invalid_number(&self) -> bool {
        let rest = &self.text[self.at..];
        if rest.first() == Some(&b'+') {
            return true;
        }
        let rest = rest.strip_prefix(b"-").unwrap_or(rest);
        match rest {
            [b'0', next, ..] => matches!(next, b'x' | b'X' | b'0'..=b'9'),
            [first, ..] if *first <= b'9' => false,
            _ => {
                let word = rest.get(..3).unwrap_or_default().to_ascii_lowercase();
                word == b"inf" || word == b"nan"
            }
        }
    }

    fn number(&mut self) -> Token {
        match number::parse_prefix(&self.text[self.at..]) {
            Some((number, length)) => {
                self.at += length;
                Token::Number(number)
            }
            None => Token::Error("invalid number"),
        }
    }

    fn string(&mut self) -> Result<Vec<u8>, &'static str> {
        self.at += 1;
        let mut text = Vec::new();
        loop {
            match self.byte() {
                0 => return Err("unexpected end of string"),
                b'"' => {
                    self.at += 1;
                    return Ok(text);
                }
                b'\\' => self.escape(&mut text)?,
                byte => {
                    text.push(byte);
                    self.at += 1;
                }
            }
        }
    }

    fn escape(&mut self, text: &mut Vec<u8>) -> Result<(), &'static str> {
        let byte = match self.text.get(self.at + 1).copied().unwrap_or(0) {
            b'u' => return self.unicode(text),
            byte @ (b'"' | b'\\' | b'/') => byte,
            b'b' => 8,
            b't' => b'\t',
            b'n' => b'\n',
            b'f' => 12,
            b'r' => b'\r',
            _ => return Err("invalid escape code"),
        };
        text.push(byte);
        self.at += 2;
        Ok(())
    }

    /// `\u0041`, or two of them for a character beyond 16 bits.
    fn unicode(&mut self, text: &mut Vec<u8>) -> Result<(), &'static str> {
        const INVALID: &str = "invalid unicode escape code";
        let unit = |at: usize| {
            let digits = self.text.get(at + 2..at + 6)?;
            digits.iter().try_fold(0, |code, &b| Some(code << 4 | char::from(b).to_digit(16)?))
        };
        let first = unit(self.at).ok_or(INVALID)?;
        let (code, length) = match first {
            0xd800..0xdc00 => {
                let is_pair = self.text.get(self.at + 6..self.at + 8) == Some(b"\\u");
                let second = if is_pair { unit(self.at + 6) } else { None };
                match second {
                    Some(second @ 0xdc00..0xe000) => {
                        (0x10000 + ((first - 0xd800) << 10) + (second - 0xdc00), 12)
                    }
                    _ => return Err(INVALID),
                }
            }
            0xdc00..0xe000 => return Err(INVALID),
            code => (code, 6),
        };
        let character = char::from_u32(code).ok_or(INVALID)?;
        text.extend_from_slice(character.encode_utf8(&mut [0; 4]).as_bytes());
        self.at += length;
        Ok(())
    }

    fn expected(&self, machine: &mut Machine, expected: &str, found: Token) -> Fault {
        let place = self.start + 1;
        machine.fail(format!("Expected {expected} but found {} at character {place}", found.name()))
    }

    fn descend(&mut self, machine: &mut Machine) -> Result<(), Fault> {
        self.depth += 1;
        if self.depth > machine.json.decode_depth.min(MAX_DEPTH) {
            let (depth, at) = (self.depth, self.at);
            let message = format!("Found too many nested data structures ({depth}) at character {at}");
            return Err(machine.fail(message));
        }
        Ok(())
    }

    fn value(&mut self, machine: &mut Machine, token: Token) -> Result<Value, Fault> {
        match token {
            Token::String(value) => Ok(value),
            Token::Number(number) => Ok(Value::Number(number)),
            Token::Bool(value) => Ok(Value::Bool(value)),
            Token::Null => Ok(Value::Null),
            Token::ObjectBegin => self.object(machine),
            Token::ArrayBegin => self.array(machine),
            _ => Err(self.expected(machine, "value", token)),
        }
    }

    fn object(&mut self, machine: &mut Machine) -> Result<Value, Fault> {
        self.descend(machine)?;
        let table = machine.heap.new_table(0, 0);
        let mut token = self.next(machine)?;
        if let Token::ObjectEnd = token {
            self.depth -= 1;
            return Ok(Value::Table(table));
        }
        loop {
            let Token::String(key) = token else {
                return Err(self.expected(machine, "object key string", token));
            };
            match self.next(machine)? {
                Token::Colon => {}
                other => return Err(self.expected(machine, "colon", other)),
            }
            token = self.next(machine)?;
            let value = self.value(machine, token)?;
            machine.heap.put(table, key, value);
            machine.heap.check()?;
            match self.next(machine)? {
                Token::ObjectEnd => {
                    self.depth -= 1;
                    return Ok(Value::Table(table));
                }
                Token::Comma => token = self.next(machine)?,
                other => return Err(self.expected(machine, "comma or object end", other)),
            }
        }
    }

    fn array(&mut self, machine: &mut Machine) -> Result<Value, Fault> {
        self.descend(machine)?;
        let table = machine.heap.new_table(0, 0);
        if let Some(marker) = machine.heap.image.json_array.filter(|_| machine.json.marks_arrays)
            && let Some(array) = machine.heap.table_mut(table)
        {
            array.meta = Some(marker.metatable);
        }
        let mut token = self.next(machine)?;
        if let Token::ArrayEnd = token {
            self.depth -= 1;
            return Ok(Value::Table(table));
        }
        let mut index = 0.0;
        loop {
            index += 1.0;
            let value = self.value(machine, token)?;
            machine.heap.put(table, Value::Number(index), value);
            machine.heap.check()?;
            match self.next(machine)? {
                Token::ArrayEnd => {
                    self.depth -= 1;
                    return Ok(Value::Table(table));
                }
                Token::Comma => token = self.next(machine)?,
                other => return Err(self.expected(machine, "comma or array end", other)),
            }
        }
    }
}
