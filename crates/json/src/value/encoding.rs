//! The byte encoding of values: a tag and a payload. Snapshots store it, so the numbers are frozen (`crates/keyspace/FORMATS.md`).
//!
//! Each value has exactly one encoding. The readers here trust their input.

use super::buffer::Buffer;
use crate::number::Number;

/// The longest encoding of a packed value.
pub(crate) const MAX_PACKED: usize = 512;
/// A tag and a 16-bit payload length.
pub(crate) const HEADER: usize = 3;
/// A tag and a 32-bit payload length.
pub(crate) const LARGE_HEADER: usize = 5;

pub(super) const NULL: u8 = 0x00;
pub(super) const FALSE: u8 = 0x01;
pub(super) const TRUE: u8 = 0x02;
const FLOAT: u8 = 0x03;
pub(super) const UNSIGNED: u8 = 0x04;
const STRING: u8 = 0x05;
const ARRAY: u8 = 0x06;
const OBJECT: u8 = 0x07;
/// Eight tags, for 1 to 8 bytes.
const SIGNED: u8 = 0x08;
/// Eight tags, which stand for the [`FLOAT_PREFIXES`].
const SHORT_FLOAT: u8 = 0x10;
pub(crate) const LARGE_STRING: u8 = 0x18;
pub(crate) const LARGE_ARRAY: u8 = 0x19;
pub(crate) const LARGE_OBJECT: u8 = 0x1a;
/// Marks the place of a large item in a leaf. It is never persisted.
pub(super) const LINK: u8 = 0x3f;
/// The integers 0 to 63.
const SMALL_INTEGER: u8 = 0x40;
/// Strings of 0 to 127 bytes.
const SHORT_STRING: u8 = 0x80;

/// The highest byte of floats with a magnitude from 2^-31 to 2^33. With the tag in its place, a vector takes 8 bytes per element.
const FLOAT_PREFIXES: [u8; 8] = [0x3e, 0x3f, 0x40, 0x41, 0xbe, 0xbf, 0xc0, 0xc1];

/// The length of an item by its tag; 0 if it has a header.
static LENGTHS: [u8; 256] = {
    let mut lengths = [0; 256];
    let mut index = 0;
    while index < lengths.len() {
        lengths[index] = match index as u8 {
            FLOAT | UNSIGNED => 9,
            STRING | ARRAY | OBJECT => 0,
            tag @ SIGNED..SHORT_FLOAT => 2 + (tag - SIGNED),
            SHORT_FLOAT..LARGE_STRING => 8,
            tag @ SHORT_STRING.. => 1 + (tag - SHORT_STRING),
            _ => 1,
        };
        index += 1;
    }
    lengths
};

/// The type of a value.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Kind {
    /// `null`.
    Null,
    /// `true` or `false`.
    Boolean,
    /// An integer or a float.
    Number,
    /// A string.
    String,
    /// An array.
    Array,
    /// An object.
    Object,
}

impl Kind {
    pub(super) fn of_tag(tag: u8) -> Kind {
        match tag {
            NULL => Kind::Null,
            FALSE | TRUE => Kind::Boolean,
            STRING | SHORT_STRING.. => Kind::String,
            ARRAY => Kind::Array,
            OBJECT => Kind::Object,
            _ => Kind::Number,
        }
    }

    pub(crate) fn is_container(self) -> bool {
        matches!(self, Kind::Array | Kind::Object)
    }
}

/// The length of the first item.
#[inline]
pub(super) fn item_len(bytes: &[u8]) -> usize {
    match LENGTHS[usize::from(bytes[0])] {
        0 => HEADER + usize::from(u16::from_le_bytes([bytes[1], bytes[2]])),
        len => usize::from(len),
    }
}

/// Splits untrusted bytes after the first packed value. Checks its tag and length, but not its payload.
pub(crate) fn split_packed(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    match *bytes.first()? {
        LARGE_STRING..SMALL_INTEGER => None,
        STRING | ARRAY | OBJECT if bytes.len() < HEADER => None,
        _ => bytes.split_at_checked(item_len(bytes)).filter(|(item, _)| item.len() <= MAX_PACKED),
    }
}

/// The offset after `count` items that begin at `offset`.
pub(super) fn skip(bytes: &[u8], mut offset: usize, count: usize) -> usize {
    for _ in 0..count {
        offset += item_len(&bytes[offset..]);
    }
    offset
}

/// Stores the total length of the container with which `bytes` begin.
pub(super) fn set_item_len(bytes: &mut [u8], len: usize) {
    bytes[1..HEADER].copy_from_slice(&((len - HEADER) as u16).to_le_bytes());
}

/// Whether a string or container with a payload of this length is packed.
pub(crate) fn is_packed(payload_len: usize) -> bool {
    payload_len <= MAX_PACKED - HEADER
}

pub(super) fn container(kind: Kind, items: &[u8]) -> Buffer {
    with_header(if kind == Kind::Object { OBJECT } else { ARRAY }, items)
}

pub(super) fn string(text: &[u8]) -> Buffer {
    match u8::try_from(text.len()) {
        Ok(len @ ..SHORT_STRING) => Buffer::concat(&[&[SHORT_STRING + len], text]),
        _ => with_header(STRING, text),
    }
}

fn with_header(tag: u8, payload: &[u8]) -> Buffer {
    Buffer::concat(&[&[tag], &(payload.len() as u16).to_le_bytes(), payload])
}

pub(super) fn read_string(item: &[u8]) -> &[u8] {
    &item[if item[0] == STRING { HEADER } else { 1 }..]
}

pub(super) fn number(number: Number) -> Buffer {
    let (tag, payload) = match number {
        Number::Signed(small @ 0..64) => (SMALL_INTEGER + small as u8, [0; 8]),
        Number::Signed(integer) => {
            let magnitude_bits = i64::BITS - (integer ^ (integer >> 63)).leading_zeros();
            (SIGNED + (magnitude_bits / 8) as u8, integer.to_le_bytes())
        }
        Number::Unsigned(integer) => (UNSIGNED, integer.to_le_bytes()),
        Number::Float(float) => {
            let bytes = float.to_le_bytes();
            let prefix = FLOAT_PREFIXES.iter().position(|prefix| *prefix == bytes[7]);
            (prefix.map_or(FLOAT, |prefix| SHORT_FLOAT + prefix as u8), bytes)
        }
    };
    Buffer::from_le(u128::from(u64::from_le_bytes(payload)) << 8 | u128::from(tag), item_len(&[tag]))
}

pub(super) fn read_number(item: &[u8]) -> Number {
    let payload = &item[1..];
    match item[0] {
        FLOAT => Number::Float(f64::from_bits(read_unsigned(payload))),
        UNSIGNED => Number::from(read_unsigned(payload)),
        SIGNED..SHORT_FLOAT => Number::Signed(read_signed(payload)),
        tag @ SHORT_FLOAT..LARGE_STRING => {
            let prefix = u64::from(FLOAT_PREFIXES[usize::from(tag - SHORT_FLOAT)]);
            Number::Float(f64::from_bits(prefix << 56 | read_unsigned(payload)))
        }
        tag => Number::Signed(i64::from(tag - SMALL_INTEGER)),
    }
}

/// A little-endian integer of 1 to 8 bytes.
pub(crate) fn read_unsigned(bytes: &[u8]) -> u64 {
    bytes.iter().rfold(0, |number, byte| number << 8 | u64::from(*byte))
}

/// The same in two's complement.
pub(crate) fn read_signed(bytes: &[u8]) -> i64 {
    let unused_bits = 64 - 8 * bytes.len();
    (read_unsigned(bytes) << unused_bits).cast_signed() >> unused_bits
}
