//! A `struct` format as a sequence of typed items, and the bytes of its numbers.

use crate::value::number::{truncate, truncate_unsigned};

pub(super) const MAX_INTEGER_BYTES: usize = 32;
/// The alignment of `!` without a number.
const NATIVE_ALIGNMENT: usize = 8;

#[derive(Clone, Copy, Debug)]
pub(super) enum FormatError {
    Overflow,
    IntegerSize(usize),
    Alignment(usize),
    UnknownOption(u8),
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Item {
    Number(Number),
    Text(Extent),
    /// So many zero bytes: one for `x`, and none for a blank or a setting.
    Filler(usize),
    /// It takes no bytes, and fails after the checks that all items get.
    Invalid(FormatError),
}

/// Where a string ends.
#[derive(Clone, Copy, Debug)]
pub(super) enum Extent {
    /// `c5`
    Fixed(usize),
    /// `c0`: the value before it has the length.
    Counted,
    /// `s`: at a zero byte.
    Terminated,
}

impl Item {
    /// The bytes that it takes whatever its value is.
    pub(super) fn size(self) -> usize {
        match self {
            Item::Number(Number { size, .. }) | Item::Text(Extent::Fixed(size)) | Item::Filler(size) => size,
            Item::Text(_) | Item::Invalid(_) => 0,
        }
    }

    /// Where it starts if the item before it ends at `offset`.
    pub(super) fn start(self, offset: usize) -> usize {
        match self {
            Item::Number(Number { alignment: alignment @ 2.., .. }) => {
                // This rounds up to a power of two. For a size such as that of `i3`, it gives the offsets that Redis does.
                let mask = alignment - 1;
                offset + (((!offset & mask) + 1) & mask)
            }
            _ => offset,
        }
    }
}

/// The items of a format. One whose size is invalid is an error.
pub(super) struct Items<'f> {
    rest: &'f [u8],
    is_big_endian: bool,
    max_alignment: usize,
}

impl Iterator for Items<'_> {
    type Item = Result<Item, FormatError>;

    fn next(&mut self) -> Option<Self::Item> {
        let &option = self.rest.split_off_first()?;
        Some(match (option, self.count_after(option)) {
            (_, Ok(count)) => self.item(option, count),
            (b'!', Err(error)) => Ok(Item::Invalid(error)),
            (_, Err(error)) => Err(error),
        })
    }
}

impl Items<'_> {
    pub(super) fn new(format: &[u8]) -> Items<'_> {
        Items { rest: format, is_big_endian: false, max_alignment: 1 }
    }

    /// Reads the number after an option that can have one.
    fn count_after(&mut self, option: u8) -> Result<Option<usize>, FormatError> {
        let length =
            self.rest.iter().take_while(|byte| b"ciI!".contains(&option) && byte.is_ascii_digit()).count();
        let Some(digits @ [_, ..]) = self.rest.split_off(..length) else { return Ok(None) };
        let count: i32 = String::from_utf8_lossy(digits).parse().map_err(|_| FormatError::Overflow)?;
        Ok(Some(count as usize))
    }

    fn item(&mut self, option: u8, count: Option<usize>) -> Result<Item, FormatError> {
        let integer = if option.is_ascii_lowercase() { Encoding::Signed } else { Encoding::Unsigned };
        Ok(match (option, count) {
            (b'b' | b'B', _) => self.number(integer, 1),
            (b'h' | b'H', _) => self.number(integer, 2),
            (b'i' | b'I', Some(size)) if size > MAX_INTEGER_BYTES => {
                return Err(FormatError::IntegerSize(size));
            }
            (b'i' | b'I', size) => self.number(integer, size.unwrap_or(4)),
            (b'l' | b'L' | b'T', _) => self.number(integer, 8),
            (b'f', _) => self.number(Encoding::Single, 4),
            (b'd', _) => self.number(Encoding::Double, 8),
            (b'c', Some(0)) => Item::Text(Extent::Counted),
            (b'c', length) => Item::Text(Extent::Fixed(length.unwrap_or(1))),
            (b's', _) => Item::Text(Extent::Terminated),
            (b'x', _) => Item::Filler(1),
            (b' ', _) => Item::Filler(0),
            (b'<' | b'>', _) => {
                self.is_big_endian = option == b'>';
                Item::Filler(0)
            }
            (b'!', Some(alignment)) if !alignment.is_power_of_two() => {
                Item::Invalid(FormatError::Alignment(alignment))
            }
            (b'!', alignment) => {
                self.max_alignment = alignment.unwrap_or(NATIVE_ALIGNMENT);
                Item::Filler(0)
            }
            _ => Item::Invalid(FormatError::UnknownOption(option)),
        })
    }

    fn number(&self, encoding: Encoding, size: usize) -> Item {
        Item::Number(Number {
            encoding,
            size,
            alignment: size.min(self.max_alignment),
            is_big_endian: self.is_big_endian,
        })
    }
}

/// The layout of a number. Only its low 64 bits are used.
#[derive(Clone, Copy, Debug)]
pub(super) struct Number {
    encoding: Encoding,
    size: usize,
    alignment: usize,
    is_big_endian: bool,
}

#[derive(Clone, Copy, Debug)]
enum Encoding {
    Signed,
    Unsigned,
    Single,
    Double,
}

impl Number {
    /// The offsets of the bytes in use, from the least significant one on.
    fn offsets(self) -> impl DoubleEndedIterator<Item = usize> {
        (0..self.size.min(8)).map(move |rank| if self.is_big_endian { self.size - 1 - rank } else { rank })
    }

    /// Writes a number into zeroed bytes.
    pub(super) fn encode(self, number: f64, bytes: &mut [u8]) {
        let bits = match self.encoding {
            Encoding::Double => number.to_bits(),
            Encoding::Single => (number as f32).to_bits().into(),
            _ if number < 0.0 => truncate(number).cast_unsigned(),
            _ => truncate_unsigned(number),
        };
        for (offset, byte) in self.offsets().zip(bits.to_le_bytes()) {
            bytes[offset] = byte;
        }
    }

    pub(super) fn decode(self, bytes: &[u8]) -> f64 {
        let mut from_top = self.offsets().rev().map(|offset| bytes[offset]).peekable();
        let is_negative = matches!((self.encoding, from_top.peek()), (Encoding::Signed, Some(0x80..)));
        let bits =
            from_top.fold(if is_negative { u64::MAX } else { 0 }, |bits, byte| bits << 8 | u64::from(byte));
        match self.encoding {
            Encoding::Double => f64::from_bits(bits),
            Encoding::Single => f32::from_bits(bits as u32).into(),
            Encoding::Signed => bits.cast_signed() as f64,
            Encoding::Unsigned => bits as f64,
        }
    }
}
