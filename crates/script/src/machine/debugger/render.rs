//! Values and replies as the debugger shows them. Rendering stops when the line is full, and runs no metamethods.

use super::output::{LINE_BYTES, clip};
use crate::host::{Protocol, Reply};
use crate::machine::Machine;
use crate::machine::meter::Fault;
use crate::value::heap::Heap;
use crate::value::{TableId, Value, number, sizes};

const MAX_DEPTH: usize = 10;

pub(super) fn value(heap: &Heap, value: Value, depth: usize, out: &mut Vec<u8>) -> Result<(), Fault> {
    match value {
        _ if out.len() > LINE_BYTES => {}
        _ if depth == MAX_DEPTH => out.extend(b"<max recursion level reached! Nested table?>"),
        Value::Nil => out.extend(b"nil"),
        Value::Bool(value) => out.extend(value.to_string().bytes()),
        Value::Number(number) => number::write_digits(out, number, 6),
        Value::String(id) => quote(clip(heap.bytes(id)), out),
        Value::Table(id) => table(heap, id, depth + 1, out)?,
        Value::Function(id) => out.extend(format!("\"function@{:#010x}\"", id.0).bytes()),
        Value::Native(id) => out.extend(format!("\"function@{:#06x}\"", id.0).bytes()),
        Value::Thread(id) => out.extend(format!("\"thread@{:#010x}\"", id.0).bytes()),
        Value::Null => out.extend(b"\"light-userdata@(nil)\""),
    }
    Ok(())
}

fn table(heap: &Heap, id: TableId, depth: usize, out: &mut Vec<u8>) -> Result<(), Fault> {
    let table = heap.table(id);
    heap.meter.pay(table.bytes() / sizes::VALUE)?;
    let is_list = table
        .pairs()
        .zip(1u32..)
        .all(|((key, _), index)| matches!(key, Value::Number(key) if key == f64::from(index)));
    out.push(b'{');
    for (index, (key, item)) in table.pairs().enumerate() {
        if out.len() > LINE_BYTES {
            break;
        }
        if index > 0 {
            out.extend(b"; ");
        }
        if !is_list {
            out.push(b'[');
            value(heap, key, depth, out)?;
            out.extend(b"]=");
        }
        value(heap, item, depth, out)?;
    }
    out.push(b'}');
    Ok(())
}

/// Shows a reply in the protocol that the script has chosen.
pub(super) fn reply(machine: &mut Machine, reply: &Reply, out: &mut Vec<u8>) {
    let is_resp3 = machine.protocol == Protocol::Resp3;
    match reply {
        Reply::Null => out.extend(if is_resp3 { "(null)" } else { "NULL" }.bytes()),
        Reply::Integer(integer) => number::write_integer(out, *integer),
        Reply::Bulk(text) | Reply::BigNumber(text) | Reply::Verbatim(_, text) => quote(clip(text), out),
        Reply::Status(text) => quote(&[b"+", clip(text)].concat(), out),
        Reply::Error(text) => quote(&[b"-", clip(text)].concat(), out),
        Reply::Boolean(value) if is_resp3 => out.extend(format!("#{value}").bytes()),
        Reply::Boolean(value) => number::write_integer(out, i64::from(*value)),
        Reply::Double(number) => {
            let text = machine.host.format_number(*number);
            out.extend(if is_resp3 { format!("(double) {text}") } else { format!("\"{text}\"") }.bytes());
        }
        Reply::Set(items) if is_resp3 => replies(machine, items.iter(), ["~(", ",", ")"], out),
        Reply::Array(items) | Reply::Set(items) => replies(machine, items.iter(), ["[", ",", "]"], out),
        Reply::Map(pairs) => {
            let marks = if is_resp3 { ["{", " => ", "}"] } else { ["[", ",", "]"] };
            replies(machine, pairs.iter().flat_map(|(key, value)| [key, value]), marks, out);
        }
    }
}

fn replies<'r>(
    machine: &mut Machine,
    items: impl Iterator<Item = &'r Reply>,
    [open, within_pair, close]: [&str; 3],
    out: &mut Vec<u8>,
) {
    out.extend(open.bytes());
    for (index, item) in items.enumerate() {
        if out.len() > LINE_BYTES {
            break;
        }
        if index > 0 {
            out.extend([",", within_pair][index % 2].bytes());
        }
        reply(machine, item, out);
    }
    out.extend(close.bytes());
}

/// Quotes a string and escapes its unprintable bytes, as MONITOR and the debugger of Redis do.
pub fn quote(bytes: &[u8], out: &mut Vec<u8>) {
    out.push(b'"');
    for &byte in bytes {
        match byte {
            b'\'' => out.push(byte),
            7 => out.extend(b"\\a"),
            8 => out.extend(b"\\b"),
            _ => out.extend(byte.escape_ascii()),
        }
    }
    out.push(b'"');
}
