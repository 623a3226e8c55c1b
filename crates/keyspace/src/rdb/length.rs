//! The length encoding of the RDB format. The first byte selects a width of 6, 14, 32 or 64 bits.

const LEN_14: u8 = 0x40;
const LEN_32: u8 = 0x80;
const LEN_64: u8 = 0x81;
pub(super) const ENCODED: u8 = 0xc0;

/// A length field in an RDB file or DUMP payload.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RdbLength {
    /// A length or count.
    Plain(u64),
    /// The encoding of the string that follows: 0 to 2 for an integer of 1, 2 or 4 bytes, and 3 for LZF.
    Encoded(u64),
}

impl RdbLength {
    /// Reads a field; `None` if its first byte is invalid.
    ///
    /// # Errors
    /// Those of `next_byte`.
    #[inline]
    pub fn read<E>(mut next_byte: impl FnMut() -> Result<u8, E>) -> Result<Option<RdbLength>, E> {
        let first = next_byte()?;
        let low_bits = u64::from(first & 0x3f);
        let (mut len, extra_bytes) = match first {
            0..LEN_14 => (low_bits, 0),
            LEN_14..LEN_32 => (low_bits, 1),
            LEN_32 => (0, 4),
            LEN_64 => (0, 8),
            ENCODED.. => return Ok(Some(RdbLength::Encoded(low_bits))),
            _ => return Ok(None),
        };
        for _ in 0..extra_bytes {
            len = len << 8 | u64::from(next_byte()?);
        }
        Ok(Some(RdbLength::Plain(len)))
    }

    /// Appends a plain length in its shortest form.
    pub fn write(len: u64, out: &mut Vec<u8>) {
        match len {
            0..=0x3f => out.push(len as u8),
            0x40..=0x3fff => out.extend([LEN_14 | (len >> 8) as u8, len as u8]),
            0x4000..=0xffff_ffff => {
                out.push(LEN_32);
                out.extend_from_slice(&(len as u32).to_be_bytes());
            }
            _ => {
                out.push(LEN_64);
                out.extend_from_slice(&len.to_be_bytes());
            }
        }
    }

    pub(super) fn number(self) -> u64 {
        let (RdbLength::Plain(number) | RdbLength::Encoded(number)) = self;
        number
    }
}
