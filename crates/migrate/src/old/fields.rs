//! The fields that the old binary formats consist of. Fixed widths are little-endian.

use std::io::{self, ErrorKind, Read};

/// Reads fields from a slice or a stream. The end of the bytes is an error.
pub(super) trait Fields: Read {
    fn array<const N: usize>(&mut self) -> io::Result<[u8; N]> {
        let mut bytes = [0; N];
        self.read_exact(&mut bytes)?;
        Ok(bytes)
    }

    fn u8(&mut self) -> io::Result<u8> {
        self.array().map(u8::from_le_bytes)
    }

    fn u16(&mut self) -> io::Result<u16> {
        self.array().map(u16::from_le_bytes)
    }

    fn u32(&mut self) -> io::Result<u32> {
        self.array().map(u32::from_le_bytes)
    }

    fn u64(&mut self) -> io::Result<u64> {
        self.array().map(u64::from_le_bytes)
    }

    /// An unsigned LEB128 number.
    fn number(&mut self) -> io::Result<u64> {
        let mut number = 0;
        for shift in (0..64).step_by(7) {
            let byte = self.u8()?;
            number |= u64::from(byte & 0x7f) << shift;
            if byte < 0x80 {
                return Ok(number);
            }
        }
        Err(invalid("integer exceeds 64 bits"))
    }

    /// The next `len` bytes. A wrong length reserves little memory.
    fn exactly(&mut self, len: u64) -> io::Result<Vec<u8>> {
        let mut bytes = Vec::with_capacity(len.min(1 << 20) as usize);
        if self.take(len).read_to_end(&mut bytes)? as u64 != len {
            return Err(ErrorKind::UnexpectedEof.into());
        }
        bytes.shrink_to_fit();
        Ok(bytes)
    }

    /// A length as a number, and that many bytes.
    fn text(&mut self) -> io::Result<Vec<u8>> {
        let len = self.number()?;
        self.exactly(len)
    }
}

impl<R: Read + ?Sized> Fields for R {}

/// The error for bytes that the release never wrote.
pub(super) fn invalid(reason: impl ToString) -> io::Error {
    io::Error::new(ErrorKind::InvalidData, reason.to_string())
}

/// CRC32C of bytes at an offset of the segment or snapshot with this id.
pub(super) fn crc_at(id: u64, offset: u64, bytes: &[u8]) -> u32 {
    let place = crc32c::crc32c([id.to_le_bytes(), offset.to_le_bytes()].as_flattened());
    crc32c::crc32c_append(place, bytes)
}
