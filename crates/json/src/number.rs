//! JSON numbers, which stay integers or floats as they were written.

use crate::error::Error;
use std::cmp::Ordering;

/// A JSON number. With `==`, an integer never equals a float.
#[derive(Clone, Copy, PartialEq, Debug)]
pub enum Number {
    /// An integer.
    Signed(i64),
    /// An integer above `i64::MAX`.
    Unsigned(u64),
    /// A finite float.
    Float(f64),
}

/// An arithmetic operation.
#[derive(Clone, Copy, Debug)]
pub enum Arithmetic {
    /// Addition.
    Add,
    /// Multiplication.
    Multiply,
    /// Exponentiation.
    Power,
}

impl From<u64> for Number {
    fn from(number: u64) -> Number {
        i64::try_from(number).map_or(Number::Unsigned(number), Number::Signed)
    }
}

impl Number {
    /// The nearest float.
    pub fn to_f64(self) -> f64 {
        match self {
            Number::Signed(number) => number as f64,
            Number::Unsigned(number) => number as f64,
            Number::Float(number) => number,
        }
    }

    /// Calls `take` with the number as JSON text.
    pub fn with_text<T>(self, take: impl FnOnce(&str) -> T) -> T {
        match self {
            Number::Signed(number) => take(itoa::Buffer::new().format(number)),
            Number::Unsigned(number) => take(itoa::Buffer::new().format(number)),
            Number::Float(number) => take(ryu::Buffer::new().format_finite(number)),
        }
    }

    pub(crate) fn finite(number: f64) -> Option<Number> {
        number.is_finite().then_some(Number::Float(number))
    }

    /// Orders by value. Two integers are compared exactly.
    pub(crate) fn compare(self, other: Number) -> Option<Ordering> {
        match (self, other) {
            (Number::Signed(a), Number::Signed(b)) => Some(a.cmp(&b)),
            (Number::Unsigned(a), Number::Unsigned(b)) => Some(a.cmp(&b)),
            (Number::Signed(_), Number::Unsigned(_)) => Some(Ordering::Less),
            (Number::Unsigned(_), Number::Signed(_)) => Some(Ordering::Greater),
            _ => self.to_f64().partial_cmp(&other.to_f64()),
        }
    }
}

impl Arithmetic {
    /// As in Redis, only two signed integers give an integer.
    pub(crate) fn apply(self, a: Number, b: Number) -> Result<Number, Error> {
        if let (Number::Signed(a), Number::Signed(b)) = (a, b) {
            let result = match self {
                Arithmetic::Add => a.checked_add(b),
                Arithmetic::Multiply => a.checked_mul(b),
                Arithmetic::Power => u32::try_from(b).ok().and_then(|b| a.checked_pow(b)),
            };
            return result.map(Number::Signed).ok_or(Error::Overflow);
        }
        let result = match self {
            Arithmetic::Add => a.to_f64() + b.to_f64(),
            Arithmetic::Multiply => a.to_f64() * b.to_f64(),
            Arithmetic::Power => libm::pow(a.to_f64(), b.to_f64()),
        };
        Number::finite(result).ok_or(Error::NotFinite)
    }
}
