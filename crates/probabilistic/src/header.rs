//! Reads the fixed-width, little-endian fields of untrusted headers.

use kvorum_value::{DecodeError, ModuleSource};

/// The unread part of a header. Reading beyond its end is an error.
pub(crate) struct Header<'a>(pub(crate) &'a [u8]);

impl Header<'_> {
    pub(crate) fn array<const N: usize>(&mut self) -> Result<[u8; N], DecodeError> {
        let (field, rest) = self.0.split_first_chunk().ok_or(DecodeError::Malformed)?;
        self.0 = rest;
        Ok(*field)
    }

    pub(crate) fn u16(&mut self) -> Result<u16, DecodeError> {
        self.array().map(u16::from_le_bytes)
    }

    pub(crate) fn u32(&mut self) -> Result<u32, DecodeError> {
        self.array().map(u32::from_le_bytes)
    }

    pub(crate) fn u64(&mut self) -> Result<u64, DecodeError> {
        self.array().map(u64::from_le_bytes)
    }

    pub(crate) fn f64(&mut self) -> Result<f64, DecodeError> {
        self.array().map(f64::from_le_bytes)
    }

    /// Checks that nothing is left.
    pub(crate) fn finish(self) -> Result<(), DecodeError> {
        ensure(self.0.is_empty())
    }
}

/// Rejects a value as malformed unless the condition holds.
pub(crate) fn ensure(condition: bool) -> Result<(), DecodeError> {
    if condition { Ok(()) } else { Err(DecodeError::Malformed) }
}

/// Reads an integer field of an RDB value, which must fit in a `T`.
pub(crate) fn integer_field<T: TryFrom<u64>>(source: &mut dyn ModuleSource) -> Result<T, DecodeError> {
    source.unsigned().and_then(|number| T::try_from(number).ok()).ok_or(DecodeError::Malformed)
}
