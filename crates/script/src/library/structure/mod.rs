//! The library `struct`: values as bytes in a layout that a format describes. Its functions are folds over the format's items.

mod layout;

use self::layout::{Extent, FormatError, Item, Items, MAX_INTEGER_BYTES};
use crate::machine::image::{Field, Fields};
use crate::machine::meter::Fault;
use crate::machine::{Machine, Values};
use crate::value::number::truncate;
use crate::value::text::until_nul;
use crate::value::{StringId, Value};

pub(crate) const FIELDS: Fields =
    &[("pack", Field::Function(pack)), ("size", Field::Function(size)), ("unpack", Field::Function(unpack))];

fn pack(machine: &mut Machine, arguments: Values) -> Result<usize, Fault> {
    let format = machine.check_string(arguments, 0)?;
    let mut packer = Packer { arguments, packed: 0, out: Vec::new() };
    lay_out(machine, format, 0, |machine, item, start| packer.write(machine, item, start))?;
    machine.give_text(arguments, packer.out)
}

fn unpack(machine: &mut Machine, arguments: Values) -> Result<usize, Fault> {
    let format = machine.check_string(arguments, 0)?;
    let data = machine.check_string(arguments, 1)?;
    let position @ 1.. = machine.optional_integer(arguments, 2, 1)? else {
        return Err(StructError::Offset.throw(machine));
    };
    let mut values = Vec::new();
    let end = lay_out(machine, format, position as usize - 1, |machine, item, start| {
        read(machine, item, (data, start), &mut values)
    })?;
    values.push(Value::Number((end + 1) as f64));
    machine.give_all(arguments, &values)
}

fn size(machine: &mut Machine, arguments: Values) -> Result<usize, Fault> {
    let format = machine.check_string(arguments, 0)?;
    let end = lay_out(machine, format, 0, |_, item, _| match item {
        Item::Text(Extent::Counted) => Err(StructError::VariableSize("c0")),
        Item::Text(Extent::Terminated) => Err(StructError::VariableSize("s")),
        Item::Invalid(FormatError::UnknownOption(option)) if option.is_ascii_alphanumeric() => Ok(0),
        Item::Invalid(error) => Err(StructError::Format(error)),
        _ => Ok(item.size()),
    })?;
    machine.give(arguments, Value::Number(end as f64))
}

/// Places the items one after the other, and returns where the last one ends. `visit` gets an item with its start, and returns its length.
fn lay_out(
    machine: &mut Machine,
    format: StringId,
    offset: usize,
    mut visit: impl FnMut(&mut Machine, Item, usize) -> Result<usize, StructError>,
) -> Result<usize, Fault> {
    let format = until_nul(machine.heap.bytes(format)).to_vec();
    let end = Items::new(&format).try_fold(offset, |offset, item| {
        machine.heap.meter.pay(2)?;
        let item = item.map_err(StructError::Format)?;
        let start = item.start(offset);
        visit(machine, item, start).map(|length| start + length)
    });
    end.map_err(|error| error.throw(machine))
}

struct Packer {
    arguments: Values,
    /// The number of values that were written.
    packed: usize,
    out: Vec<u8>,
}

impl Packer {
    fn write(&mut self, machine: &mut Machine, item: Item, start: usize) -> Result<usize, StructError> {
        let index = self.packed + 1;
        match item {
            _ if index < self.arguments.count => {}
            Item::Number(_) if item.size() > 0 => {
                return Err(StructError::Missing { index, expected: "number" });
            }
            Item::Text(_) => return Err(StructError::Missing { index, expected: "string" }),
            _ => {}
        }
        machine.heap.meter.afford(self.out.len() + item.size())?;
        match item {
            Item::Invalid(error) => return Err(StructError::Format(error)),
            Item::Filler(size) => self.out.resize(start + size, 0),
            Item::Number(layout) => {
                self.out.resize(start + item.size(), 0);
                layout.encode(machine.check_number(self.arguments, index)?, &mut self.out[start..]);
                self.packed += 1;
            }
            Item::Text(extent) => {
                let text = machine.check_string(self.arguments, index)?;
                let text = machine.heap.bytes(text);
                let (text, terminator) = match extent {
                    Extent::Fixed(length) => {
                        (text.get(..length).ok_or(StructError::ShortString { index })?, None)
                    }
                    Extent::Counted => (text, None),
                    Extent::Terminated => (text, Some(0)),
                };
                machine.heap.meter.afford(start + text.len())?;
                self.out.extend_from_slice(text);
                self.out.extend(terminator);
                self.packed += 1;
            }
        }
        Ok(self.out.len() - start)
    }
}

/// Reads the item at an offset of the data, and returns its length.
fn read(
    machine: &mut Machine,
    item: Item,
    (data, start): (StringId, usize),
    values: &mut Vec<Value>,
) -> Result<usize, StructError> {
    let ahead = machine.heap.bytes(data).get(start..).filter(|ahead| ahead.len() >= item.size());
    let ahead = ahead.ok_or(StructError::ShortData)?;
    let (length, terminator) = match item {
        _ if values.len() >= super::MAX_RESULTS => return Err(StructError::TooManyResults),
        Item::Invalid(error) => return Err(StructError::Format(error)),
        Item::Filler(size) => return Ok(size),
        Item::Number(layout) => {
            values.push(Value::Number(layout.decode(ahead)));
            return Ok(item.size());
        }
        Item::Text(Extent::Fixed(length)) => (length, 0),
        Item::Text(Extent::Terminated) => {
            (ahead.iter().position(|&byte| byte == 0).ok_or(StructError::Unterminated)?, 1)
        }
        Item::Text(Extent::Counted) => match values.pop() {
            Some(Value::Number(count)) => {
                (truncate(count).try_into().map_err(|_| StructError::ShortData)?, 0)
            }
            _ => return Err(StructError::NoCount),
        },
    };
    let text = ahead.get(..length).ok_or(StructError::ShortData)?;
    machine.heap.meter.afford(length)?;
    values.push(machine.heap.text(text.to_vec()));
    Ok(length + terminator)
}

/// An `index` is that of an argument, from zero.
enum StructError {
    Format(FormatError),
    VariableSize(&'static str),
    Missing { index: usize, expected: &'static str },
    ShortString { index: usize },
    Offset,
    ShortData,
    Unterminated,
    NoCount,
    TooManyResults,
    Thrown(Fault),
}

impl From<Fault> for StructError {
    fn from(fault: Fault) -> StructError {
        StructError::Thrown(fault)
    }
}

impl StructError {
    fn throw(self, machine: &mut Machine) -> Fault {
        match self {
            Self::Format(FormatError::Overflow) => machine.fail("integral size overflow"),
            Self::Format(FormatError::IntegerSize(size)) => {
                machine.fail(format!("integral size {size} is larger than limit of {MAX_INTEGER_BYTES}"))
            }
            Self::Format(FormatError::Alignment(alignment)) => {
                machine.fail(format!("alignment {alignment} is not a power of 2"))
            }
            Self::Format(FormatError::UnknownOption(option)) => {
                machine.fail_argument(1, [b"invalid format option '", &[option][..], b"'"].concat())
            }
            Self::VariableSize(option) => {
                machine.fail_argument(1, format!("option '{option}' has no fixed size"))
            }
            Self::Missing { index, expected } => {
                machine.fail_argument(index + 1, format!("{expected} expected, got nil"))
            }
            // Redis blames the argument after the string.
            Self::ShortString { index } => machine.fail_argument(index + 2, "string too short"),
            Self::Offset => machine.fail_argument(3, "offset must be 1 or greater"),
            Self::ShortData => machine.fail_argument(2, "data string too short"),
            Self::Unterminated => machine.fail("unfinished string in data"),
            Self::NoCount => machine.fail("format 'c0' needs a previous size"),
            Self::TooManyResults => machine.fail("stack overflow (too many results)"),
            Self::Thrown(fault) => fault,
        }
    }
}
