//! `cjson.encode`: a walk with a stack of cursors, one for each open table.

use std::fmt;

use super::scan::ESCAPES;
use crate::library::json_settings::{Invalid, MAX_DEPTH};
use crate::machine::Machine;
use crate::machine::meter::Fault;
use crate::value::{StringId, TableId, Value, number};

pub(super) fn encode(machine: &mut Machine, value: Value) -> Result<Vec<u8>, Fault> {
    Encoder { machine, out: Vec::new() }.document(value).map_err(|error| match error {
        EncodeError::Stopped(fault) => fault,
        EncodeError::Rejected(reason) => machine.fail(format!("Cannot serialise{reason}")),
    })
}

enum EncodeError {
    Rejected(Reason),
    Stopped(Fault),
}

enum Reason {
    Type(Value),
    Key(Value),
    NotFinite,
    Sparse,
    Depth(i64),
}

impl From<Fault> for EncodeError {
    fn from(fault: Fault) -> EncodeError {
        EncodeError::Stopped(fault)
    }
}

impl fmt::Display for Reason {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Reason::Type(value) => write!(out, " {}: type not supported", value.type_name()),
            Reason::Key(key) => write!(out, " {}: table key must be a number or string", key.type_name()),
            Reason::NotFinite => out.write_str(" number: must not be NaN or Inf"),
            Reason::Sparse => out.write_str(" table: excessively sparse array"),
            Reason::Depth(depth) => write!(out, ", excessive nesting ({depth})"),
        }
    }
}

#[derive(Clone, Copy)]
enum Shape {
    Array { length: usize },
    Object,
}

impl Shape {
    fn brackets(self) -> [u8; 2] {
        if let Shape::Object = self { *b"{}" } else { *b"[]" }
    }
}

struct Cursor {
    table: TableId,
    shape: Shape,
    /// Zero until the first child is written.
    position: usize,
}

struct Encoder<'m, 's, 'h> {
    machine: &'m Machine<'s, 'h>,
    out: Vec<u8>,
}

impl Encoder<'_, '_, '_> {
    fn document(mut self, root: Value) -> Result<Vec<u8>, EncodeError> {
        let mut open = Vec::new();
        self.visit(root, &mut open)?;
        while let Some(cursor) = open.last_mut() {
            if let Some(child) = self.next_child(cursor)? {
                self.visit(child, &mut open)?;
            } else {
                self.out.push(cursor.shape.brackets()[1]);
                self.machine.heap.meter.afford(self.out.len())?;
                open.pop();
            }
        }
        Ok(self.out)
    }

    /// Writes a scalar, or opens a table.
    fn visit(&mut self, value: Value, open: &mut Vec<Cursor>) -> Result<(), EncodeError> {
        self.machine.heap.meter.pay(2)?;
        let depth = open.len() as i64 + 1;
        match value {
            Value::Table(_) if depth > self.machine.json.encode_depth.min(MAX_DEPTH) => {
                return Err(EncodeError::Rejected(Reason::Depth(depth)));
            }
            Value::Table(table) => {
                let shape = self.shape(table)?;
                self.out.push(shape.brackets()[0]);
                open.push(Cursor { table, shape, position: 0 });
                return Ok(());
            }
            Value::Nil | Value::Null => self.out.extend_from_slice(b"null"),
            Value::Bool(truth) => self.out.extend_from_slice(if truth { b"true" } else { b"false" }),
            Value::Number(number) => self.number(number)?,
            Value::String(text) => self.string(text)?,
            Value::Function(_) | Value::Native(_) | Value::Thread(_) => {
                return Err(EncodeError::Rejected(Reason::Type(value)));
            }
        }
        Ok(self.machine.heap.meter.afford(self.out.len())?)
    }

    /// Writes what comes before the next value of a table, and returns that value.
    fn next_child(&mut self, cursor: &mut Cursor) -> Result<Option<Value>, EncodeError> {
        let heap = &self.machine.heap;
        let Cursor { table, shape, position } = *cursor;
        let child = match shape {
            Shape::Array { length } => {
                (position < length).then(|| (position + 1, Value::Nil, heap.get_index(table, position + 1)))
            }
            Shape::Object => heap.table(table).from(position, &heap.meter),
        };
        let Some((next, key, value)) = child else { return Ok(None) };
        cursor.position = next;
        if position > 0 {
            self.out.push(b',');
        }
        match key {
            Value::Nil => {}
            Value::String(name) => {
                self.string(name)?;
                self.out.push(b':');
            }
            Value::Number(number) => {
                self.out.push(b'"');
                self.number(number)?;
                self.out.extend_from_slice(b"\":");
            }
            _ => return Err(EncodeError::Rejected(Reason::Key(key))),
        }
        Ok(Some(value))
    }

    /// A table is an array if it is marked as one, or if it has keys, all of them are positive integers, and they leave few holes.
    fn shape(&self, table: TableId) -> Result<Shape, EncodeError> {
        let Machine { heap, json, .. } = self.machine;
        let mark = heap
            .image
            .json_array
            .and_then(|marker| self.machine.metamethod(Value::Table(table), marker.field));
        if mark.is_some_and(Value::is_true) {
            return Ok(Shape::Array { length: heap.length(table) });
        }
        let indexes = heap.table(table).pairs().try_fold((0, 0.0), |(count, highest), (key, _)| match key {
            Value::Number(index @ 1.0..) if index.floor() == index => Some((count + 1, index.max(highest))),
            _ => None,
        });
        let Some((count, highest)) = indexes else { return Ok(Shape::Object) };
        heap.meter.pay(count / 2)?;
        let longest_array = match json.sparse_ratio {
            0 => f64::INFINITY,
            ratio => (ratio as f64 * count as f64).max(json.sparse_safe as f64),
        };
        match count {
            1.. if highest <= longest_array => Ok(Shape::Array { length: highest as usize }),
            1.. if !json.sparse_objects => Err(EncodeError::Rejected(Reason::Sparse)),
            _ => Ok(Shape::Object),
        }
    }

    fn number(&mut self, number: f64) -> Result<(), EncodeError> {
        let Machine { heap, json, .. } = self.machine;
        match (!number.is_finite()).then_some(json.invalid_numbers) {
            Some(Invalid::Fail) => return Err(EncodeError::Rejected(Reason::NotFinite)),
            Some(Invalid::Null) => self.out.extend_from_slice(b"null"),
            Some(Invalid::Write) if number.is_nan() && heap.image.version.has_8_6() => {
                self.out.extend_from_slice(b"nan")
            }
            Some(Invalid::Write) | None => {
                heap.meter.spend(number::write_work(number));
                number::write_digits(
                    &mut self.out,
                    number::shown(number, heap.image.version),
                    json.precision,
                );
            }
        }
        Ok(())
    }

    fn string(&mut self, text: StringId) -> Result<(), Fault> {
        let heap = &self.machine.heap;
        let mut rest = heap.bytes(text);
        heap.meter.afford(rest.len())?;
        heap.meter.pay(rest.len() / 4)?;
        self.out.push(b'"');
        while let Some(at) = rest.iter().position(|byte| matches!(byte, b'"' | b'\\' | b'/' | ..0x20 | 0x7f))
        {
            self.out.extend_from_slice(&rest[..at]);
            match ESCAPES.iter().find(|escape| escape.0 == rest[at]) {
                Some(&(_, letter)) => self.out.extend_from_slice(&[b'\\', letter]),
                None => self.out.extend_from_slice(format!("\\u{:04x}", rest[at]).as_bytes()),
            }
            rest = &rest[at + 1..];
        }
        self.out.extend_from_slice(rest);
        self.out.push(b'"');
        Ok(())
    }
}
