//! `cjson.decode`: a state machine over lexemes, with a stack of the open arrays and objects.

use super::scan::{self, Lexeme};
use crate::library::json_settings::MAX_DEPTH;
use crate::machine::Machine;
use crate::machine::meter::Fault;
use crate::value::{TableId, Value};

/// What may come next.
#[derive(Clone, Copy)]
enum State {
    Value,
    /// After `[`.
    ValueOrClose,
    AfterElement,
    Key,
    /// After `{`.
    KeyOrClose,
    AfterKey,
    AfterMember,
    AfterDocument(Value),
}

impl State {
    fn expectation(self) -> &'static str {
        match self {
            State::Value | State::ValueOrClose => "value",
            State::AfterElement => "comma or array end",
            State::Key | State::KeyOrClose => "object key string",
            State::AfterKey => "colon",
            State::AfterMember => "comma or object end",
            State::AfterDocument(_) => "the end",
        }
    }
}

/// An open array or object.
struct Container {
    table: TableId,
    /// Where its next value goes. Only in an array is this a number.
    key: Value,
}

pub(super) fn decode(machine: &mut Machine, text: &[u8]) -> Result<Value, Fault> {
    if let [0, _, ..] | [_, 0, ..] = text {
        return Err(machine.fail("JSON parser does not support UTF-16 or UTF-32"));
    }
    let mut open: Vec<Container> = Vec::new();
    let mut state = State::Value;
    let mut rest = text;
    loop {
        let (lexeme, from_lexeme) = next_lexeme(machine, &mut rest)?;
        let position = text.len() - from_lexeme.len() + 1;
        state = match (state, lexeme) {
            (State::Value | State::ValueOrClose, Lexeme::Scalar(value)) => {
                store(machine, open.last_mut(), value)?
            }
            (State::Value | State::ValueOrClose, Lexeme::Mark(mark @ (b'[' | b'{'))) => {
                let depth = open.len() as i64 + 1;
                if depth > machine.json.decode_depth.min(MAX_DEPTH) {
                    return Err(machine.fail(format!(
                        "Found too many nested data structures ({depth}) at character {position}"
                    )));
                }
                begin(machine, &mut open, mark == b'[')
            }
            (State::ValueOrClose | State::AfterElement, Lexeme::Mark(b']'))
            | (State::KeyOrClose | State::AfterMember, Lexeme::Mark(b'}')) => {
                let closed = open.pop().expect("these states are inside a container");
                store(machine, open.last_mut(), Value::Table(closed.table))?
            }
            (State::Key | State::KeyOrClose, Lexeme::Scalar(key @ Value::String(_))) => {
                open.last_mut().expect("these states are inside an object").key = key;
                State::AfterKey
            }
            (State::AfterKey, Lexeme::Mark(b':')) | (State::AfterElement, Lexeme::Mark(b',')) => State::Value,
            (State::AfterMember, Lexeme::Mark(b',')) => State::Key,
            (State::AfterDocument(document), Lexeme::End) => return Ok(document),
            _ => {
                let expected = state.expectation();
                return Err(machine.fail(format!(
                    "Expected {expected} but found {} at character {position}",
                    lexeme.name()
                )));
            }
        };
    }
}

/// Consumes a lexeme and pays for it. Also returns the text from the byte on that an error would point to.
fn next_lexeme<'t>(machine: &mut Machine, rest: &mut &'t [u8]) -> Result<(Lexeme, &'t [u8]), Fault> {
    let unread = rest.len();
    while let [b' ' | b'\n' | b'\r' | b'\t', after @ ..] = *rest {
        *rest = after;
    }
    let start = *rest;
    let found = if let [b'"', content @ ..] = start {
        *rest = content;
        match scan::quoted(rest) {
            Ok(text) => {
                machine.heap.meter.afford(text.len())?;
                (Lexeme::Scalar(machine.heap.text(text)), start)
            }
            Err(flaw) => (Lexeme::Invalid(flaw), *rest),
        }
    } else {
        let (lexeme, length) = scan::unquoted(start, machine.json.decode_invalid_numbers);
        *rest = &start[length..];
        (lexeme, start)
    };
    machine.heap.meter.pay(2 + (unread - rest.len()) / 4)?;
    Ok(found)
}

fn begin(machine: &mut Machine, open: &mut Vec<Container>, is_array: bool) -> State {
    let table = machine.heap.new_table(0, 0);
    if !is_array {
        open.push(Container { table, key: Value::Nil });
        return State::KeyOrClose;
    }
    if let Some(marker) = machine.heap.image.json_array.filter(|_| machine.json.marks_arrays)
        && let Some(array) = machine.heap.table_mut(table)
    {
        array.meta = Some(marker.metatable);
    }
    open.push(Container { table, key: Value::Number(1.0) });
    State::ValueOrClose
}

/// Hands a complete value to its container.
fn store(machine: &mut Machine, container: Option<&mut Container>, value: Value) -> Result<State, Fault> {
    let Some(Container { table, key }) = container else { return Ok(State::AfterDocument(value)) };
    machine.heap.put(*table, *key, value);
    machine.heap.check()?;
    let Value::Number(index) = key else { return Ok(State::AfterMember) };
    *index += 1.0;
    Ok(State::AfterElement)
}
