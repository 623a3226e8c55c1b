//! The library `struct`: values as bytes in a layout that a format describes.

use crate::machine::image::{Field, Fields};
use crate::machine::meter::Fault;
use crate::machine::{Machine, Values};
use crate::value::Value;
use crate::value::number::{truncate, truncate_unsigned};

pub(crate) const FIELDS: Fields =
    &[("pack", Field::Function(pack)), ("size", Field::Function(size)), ("unpack", Field::Function(unpack))];

const MAX_INTEGER: usize = 32;
/// The alignment of `!` without a number.
const MAX_ALIGNMENT: usize = 8;

/// A format while it is read.
struct Layout {
    format: Vec<u8>,
    at: usize,
    is_big_endian: bool,
    alignment: usize,
}

impl Layout {
    fn new(machine: &mut Machine, arguments: Values) -> Result<Layout, Fault> {
        let format = machine.check_string(arguments, 0)?;
        let format = machine.heap.bytes(format).split(|&b| b == 0).next().unwrap_or_default().to_vec();
        Ok(Layout { format, at: 0, is_big_endian: false, alignment: 1 })
    }

    /// The next option and the size of its value.
    fn next(&mut self, machine: &mut Machine) -> Result<Option<(u8, usize)>, Fault> {
        let Some(&option) = self.format.get(self.at) else { return Ok(None) };
        self.at += 1;
        machine.heap.meter.pay(2)?;
        let size = match option {
            b'B' | b'b' | b'x' => 1,
            b'H' | b'h' => 2,
            b'f' => 4,
            b'L' | b'l' | b'T' | b'd' => 8,
            b'c' => self.number(machine, 1)?,
            b'i' | b'I' => {
                let size = self.number(machine, 4)?;
                if size > MAX_INTEGER {
                    let message = format!("integral size {size} is larger than limit of {MAX_INTEGER}");
                    return Err(machine.fail(message));
                }
                size
            }
            _ => 0,
        };
        Ok(Some((option, size)))
    }

    fn number(&mut self, machine: &mut Machine, default: usize) -> Result<usize, Fault> {
        let mut number = None;
        while let Some(digit @ b'0'..=b'9') = self.format.get(self.at) {
            let next = number.unwrap_or(0) * 10 + usize::from(digit - b'0');
            if next > i32::MAX as usize {
                return Err(machine.fail("integral size overflow"));
            }
            number = Some(next);
            self.at += 1;
        }
        Ok(number.unwrap_or(default))
    }

    /// Bytes to leave out, so that a value of this size is aligned.
    fn padding(&self, position: usize, option: u8, size: usize) -> usize {
        if size == 0 || option == b'c' {
            return 0;
        }
        let size = size.min(self.alignment);
        (size - (position & (size - 1))) & (size - 1)
    }

    /// An option that has no value.
    fn control(&mut self, machine: &mut Machine, option: u8) -> Result<(), Fault> {
        match option {
            b' ' => {}
            b'>' => self.is_big_endian = true,
            b'<' => self.is_big_endian = false,
            b'!' => {
                let alignment = self.number(machine, MAX_ALIGNMENT)?;
                if !alignment.is_power_of_two() {
                    return Err(machine.fail(format!("alignment {alignment} is not a power of 2")));
                }
                self.alignment = alignment;
            }
            _ => {
                let message = [b"invalid format option '".as_slice(), &[option], b"'"].concat();
                return Err(machine.fail_argument(1, message));
            }
        }
        Ok(())
    }
}

fn pack(machine: &mut Machine, arguments: Values) -> Result<usize, Fault> {
    let mut layout = Layout::new(machine, arguments)?;
    let mut out = Vec::new();
    let mut index = 1;
    while let Some((option, mut size)) = layout.next(machine)? {
        let is_value = size > 0 || matches!(option, b'c' | b's');
        if index >= arguments.count && is_value && option != b'x' {
            let expected = if matches!(option, b'c' | b's') { "string" } else { "number" };
            return Err(machine.fail_argument(index + 1, format!("{expected} expected, got nil")));
        }
        machine.heap.meter.afford(out.len() + size)?;
        out.resize(out.len() + layout.padding(out.len(), option, size), 0);
        match option {
            b'b' | b'B' | b'h' | b'H' | b'l' | b'L' | b'T' | b'i' | b'I' => {
                let number = machine.check_number(arguments, index)?;
                let bits = if number < 0.0 { truncate(number) as u64 } else { truncate_unsigned(number) };
                let at = out.len();
                out.extend((0..size).map(|byte| if byte < 8 { (bits >> (8 * byte)) as u8 } else { 0 }));
                if layout.is_big_endian {
                    out[at..].reverse();
                }
            }
            b'x' => {
                out.push(0);
                continue;
            }
            b'f' | b'd' => {
                let number = machine.check_number(arguments, index)?;
                let at = out.len();
                if option == b'f' {
                    out.extend_from_slice(&(number as f32).to_le_bytes());
                } else {
                    out.extend_from_slice(&number.to_le_bytes());
                }
                if layout.is_big_endian {
                    out[at..].reverse();
                }
            }
            b'c' | b's' => {
                let text = machine.check_string(arguments, index)?;
                let text = machine.heap.bytes(text);
                if size == 0 {
                    size = text.len();
                }
                if text.len() < size {
                    return Err(machine.fail_argument(index + 2, "string too short"));
                }
                machine.heap.meter.afford(out.len() + size)?;
                out.extend_from_slice(&text[..size]);
                if option == b's' {
                    out.push(0);
                }
            }
            _ => {
                layout.control(machine, option)?;
                continue;
            }
        }
        index += 1;
    }
    machine.give_text(arguments, out)
}

fn unpack(machine: &mut Machine, arguments: Values) -> Result<usize, Fault> {
    let mut layout = Layout::new(machine, arguments)?;
    let data = machine.check_string(arguments, 1)?;
    let position = machine.optional_integer(arguments, 2, 1)?;
    if position <= 0 {
        return Err(machine.fail_argument(3, "offset must be 1 or greater"));
    }
    let mut at = position as usize - 1;
    let mut values: Vec<Value> = Vec::new();
    while let Some((option, mut size)) = layout.next(machine)? {
        at += layout.padding(at, option, size);
        let mut left = machine.heap.bytes(data).len().checked_sub(at);
        if left.is_none_or(|left| size > left) {
            return Err(machine.fail_argument(2, "data string too short"));
        }
        if values.len() >= super::MAX_RESULTS {
            return Err(machine.fail("stack overflow (too many results)"));
        }
        match option {
            b'b' | b'B' | b'h' | b'H' | b'l' | b'L' | b'T' | b'i' | b'I' => {
                let mut bytes = machine.heap.bytes(data)[at..at + size].to_vec();
                if layout.is_big_endian {
                    bytes.reverse();
                }
                values.push(Value::Number(read_integer(&bytes, option.is_ascii_lowercase())));
            }
            b'x' => {}
            b'f' | b'd' => {
                let mut bytes = [0; 8];
                bytes[..size].copy_from_slice(&machine.heap.bytes(data)[at..at + size]);
                if layout.is_big_endian {
                    bytes[..size].reverse();
                }
                let bits = u64::from_le_bytes(bytes);
                values.push(Value::Number(if option == b'f' {
                    f64::from(f32::from_bits(bits as u32))
                } else {
                    f64::from_bits(bits)
                }));
            }
            b'c' => {
                if size == 0 {
                    let Some(Value::Number(length)) = values.pop() else {
                        return Err(machine.fail("format 'c0' needs a previous size"));
                    };
                    size = usize::try_from(truncate(length)).unwrap_or(usize::MAX);
                    left = left.filter(|&left| size <= left);
                    if left.is_none() {
                        return Err(machine.fail_argument(2, "data string too short"));
                    }
                }
                machine.heap.meter.afford(size)?;
                let text = machine.heap.bytes(data)[at..at + size].to_vec();
                values.push(machine.heap.text(text));
            }
            b's' => {
                let rest = &machine.heap.bytes(data)[at..];
                let Some(length) = rest.iter().position(|&b| b == 0) else {
                    return Err(machine.fail("unfinished string in data"));
                };
                let text = rest[..length].to_vec();
                machine.heap.meter.afford(length)?;
                values.push(machine.heap.text(text));
                size = length + 1;
            }
            _ => layout.control(machine, option)?,
        }
        at += size;
    }
    values.push(Value::Number((at + 1) as f64));
    machine.give_all(arguments, &values)
}

/// An integer from bytes, the lowest first. Only 64 bits count.
fn read_integer(bytes: &[u8], is_signed: bool) -> f64 {
    let bits = bytes.iter().take(8).rev().fold(0_u64, |bits, &byte| bits << 8 | u64::from(byte));
    if !is_signed {
        return bits as f64;
    }
    let unused = 64_usize.saturating_sub(8 * bytes.len());
    if unused == 64 { 0.0 } else { ((bits << unused) as i64 >> unused) as f64 }
}

fn size(machine: &mut Machine, arguments: Values) -> Result<usize, Fault> {
    let mut layout = Layout::new(machine, arguments)?;
    let mut position = 0;
    while let Some((option, size)) = layout.next(machine)? {
        position += layout.padding(position, option, size);
        match option {
            b's' => return Err(machine.fail_argument(1, "option 's' has no fixed size")),
            b'c' if size == 0 => return Err(machine.fail_argument(1, "option 'c0' has no fixed size")),
            _ if !option.is_ascii_alphanumeric() => layout.control(machine, option)?,
            _ => {}
        }
        position += size;
    }
    machine.give(arguments, Value::Number(position as f64))
}
