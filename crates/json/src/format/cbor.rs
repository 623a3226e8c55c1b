//! Reads the CBOR in which Redis 8.8 stores documents. Arrays of numbers are typed arrays (RFC 8746).
//!
//! Redis prints an element of a 16-bit or 32-bit float array as the shortest decimal that identifies it. That decimal is what its clients
//! have seen, so it becomes the value here.

use crate::value::{ContainerBuilder, Kind, Value, encoding};
use crate::{budget::check_size, limits::MAX_DEPTH, number::Number};
use cbor4ii::core::dec::{self, Decode, Read};
use cbor4ii::core::{major, marker, types, utils::SliceReader};
use kvorum_value::DecodeError::{self, Malformed};
use std::collections::BTreeMap;

/// Stops as soon as the value exceeds `max_bytes` or a limit.
pub(crate) fn read(bytes: &[u8], max_bytes: usize) -> Result<Value, DecodeError> {
    let mut decoder = Decoder { input: SliceReader::new(bytes), max_bytes, decimals: BTreeMap::new() };
    let value = decoder.value(0, 0)?;
    check_size(value.allocated(), max_bytes)?;
    if decoder.peek().is_none() { Ok(value) } else { Err(Malformed) }
}

struct Decoder<'a> {
    input: SliceReader<'a>,
    max_bytes: usize,
    /// The results of [`Half::shortest_decimal`], which is slow.
    decimals: BTreeMap<(Half, u16), f64>,
}

/// The element type of a typed array.
#[derive(Clone, Copy)]
enum Element {
    Unsigned,
    Signed,
    Half(Half),
    Single,
    Double,
}

impl<'a> Decoder<'a> {
    /// `used_bytes` is the memory of all values before this one.
    fn value(&mut self, depth: usize, used_bytes: usize) -> Result<Value, DecodeError> {
        check_size(used_bytes, self.max_bytes)?;
        let first = self.peek().ok_or(Malformed)?;
        match dec::if_major(first) {
            major::ARRAY | major::MAP | major::TAG if depth == MAX_DEPTH => {
                Err(DecodeError::Limit("nesting depth"))
            }
            major::ARRAY => self.container(Kind::Array, depth, used_bytes),
            major::MAP => self.container(Kind::Object, depth, used_bytes),
            major::TAG => self.typed_array(used_bytes),
            major::STRING => self.string(used_bytes),
            _ => self.scalar(first).ok_or(Malformed),
        }
    }

    fn scalar(&mut self, first: u8) -> Option<Value> {
        let number = match first {
            marker::NULL | marker::FALSE | marker::TRUE => {
                return Some(self.decode::<Option<bool>>()?.map_or_else(Value::null, Value::boolean));
            }
            marker::F16 => Number::finite(Half::Ieee.exact(self.decode::<types::F16>()?.0))?,
            marker::F32 => Number::finite(self.decode::<f32>()?.into())?,
            marker::F64 => Number::finite(self.decode()?)?,
            _ if dec::if_major(first) == major::UNSIGNED => Number::from(self.decode::<u64>()?),
            _ if dec::if_major(first) == major::NEGATIVE => {
                Number::Signed(!i64::try_from(self.decode::<types::Negative<u64>>()?.0).ok()?)
            }
            _ => return None,
        };
        Some(Value::number(number))
    }

    fn string(&mut self, used_bytes: usize) -> Result<Value, DecodeError> {
        let text: &str = self.decode_major(major::STRING)?;
        check_size(used_bytes + text.len(), self.max_bytes)?;
        Ok(Value::string(text.as_bytes()))
    }

    fn container(&mut self, kind: Kind, depth: usize, used_bytes: usize) -> Result<Value, DecodeError> {
        let len = match kind {
            Kind::Object => types::Map::len(&mut self.input),
            _ => types::Array::len(&mut self.input),
        };
        let mut builder = ContainerBuilder::new(kind);
        // Redis writes no indefinite lengths.
        for _ in 0..len.ok().flatten().ok_or(Malformed)? {
            if kind == Kind::Object {
                builder.push(self.string(used_bytes + builder.memory_usage())?.as_ref());
            }
            builder.push(self.value(depth + 1, used_bytes + builder.memory_usage())?.as_ref());
        }
        Ok(builder.finish())
    }

    fn typed_array(&mut self, used_bytes: usize) -> Result<Value, DecodeError> {
        let (element, width) = match types::Tag::tag(&mut self.input).map_err(|_| Malformed)? {
            tag @ (64 | 69..=71) => (Element::Unsigned, 1 << (tag & 3)),
            tag @ (72 | 77..=79) => (Element::Signed, 1 << (tag & 3)),
            84 => (Element::Half(Half::Ieee), 2),
            85 => (Element::Single, 4),
            86 => (Element::Double, 8),
            65536 => (Element::Half(Half::Brain), 2),
            _ => return Err(Malformed),
        };
        let types::Bytes::<&[u8]>(bytes) = self.decode_major(major::BYTES)?;
        if !bytes.len().is_multiple_of(width) {
            return Err(Malformed);
        }
        let mut array = ContainerBuilder::new(Kind::Array);
        for bytes in bytes.chunks_exact(width) {
            check_size(used_bytes + array.memory_usage(), self.max_bytes)?;
            array.push(Value::number(self.element(element, bytes).ok_or(Malformed)?).as_ref());
        }
        Ok(array.finish())
    }

    fn element(&mut self, element: Element, bytes: &[u8]) -> Option<Number> {
        let bits = encoding::read_unsigned(bytes);
        Number::finite(match element {
            Element::Unsigned => return Some(bits.into()),
            Element::Signed => return Some(Number::Signed(encoding::read_signed(bytes))),
            Element::Half(half) => *self
                .decimals
                .entry((half, bits as u16))
                .or_insert_with(|| half.shortest_decimal(bits as u16)),
            Element::Single => match f32::from_bits(bits as u32) {
                whole if libm::truncf(whole) == whole => whole.into(),
                float => ryu::Buffer::new().format(float).parse().ok()?,
            },
            Element::Double => f64::from_bits(bits),
        })
    }

    fn peek(&mut self) -> Option<u8> {
        self.input.fill(1).ok()?.as_ref().first().copied()
    }

    fn decode<T: Decode<'a>>(&mut self) -> Option<T> {
        T::decode(&mut self.input).ok()
    }

    fn decode_major<T: Decode<'a>>(&mut self, major: u8) -> Result<T, DecodeError> {
        self.peek()
            .filter(|first| dec::if_major(*first) == major)
            .and_then(|_| self.decode())
            .ok_or(Malformed)
    }
}

/// A 16-bit float format.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Half {
    Ieee,
    /// bfloat16.
    Brain,
}

impl Half {
    fn exact(self, bits: u16) -> f64 {
        if self == Half::Brain {
            return f32::from_bits(u32::from(bits) << 16).into();
        }
        let fraction = f64::from(bits & 0x3ff);
        let magnitude = match i32::from(bits >> 10 & 0x1f) {
            0 => libm::ldexp(fraction, -24),
            0x1f => f64::INFINITY,
            exponent => libm::ldexp(1024.0 + fraction, exponent - 25),
        };
        if bits >> 15 == 0 { magnitude } else { -magnitude }
    }

    /// The shortest decimal that is nearer to this float than to its neighbours. Whole numbers stay exact.
    fn shortest_decimal(self, bits: u16) -> f64 {
        let exact = self.exact(bits);
        if !exact.is_finite() || libm::trunc(exact) == exact {
            return exact;
        }
        let neighbours = [self.exact(bits - 1), self.exact(bits + 1)];
        (0..5)
            .filter_map(|places| format!("{exact:.places$e}").parse().ok())
            .find(|decimal: &f64| {
                neighbours.iter().all(|other| (decimal - exact).abs() < (decimal - other).abs())
            })
            .unwrap_or(exact)
    }
}
