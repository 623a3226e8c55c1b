//! Numbers and texts in the bytes of a snapshot.

use crate::argv;
use std::{
    fmt,
    io::{self, BufRead, Write},
};

/// The reason why bytes could not be read as a keyspace.
#[derive(Debug)]
pub enum RestoreError {
    /// Reading failed.
    Io(io::Error),
    /// The bytes are wrong in this way.
    Malformed(&'static str),
    /// The value of this key is one that no command can have made.
    Value(Vec<u8>),
}

impl fmt::Display for RestoreError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            RestoreError::Io(_) => f.write_str("cannot read the snapshot"),
            RestoreError::Malformed(what) => write!(f, "malformed snapshot: {what}"),
            RestoreError::Value(key) => {
                write!(
                    f,
                    "malformed snapshot: a value that cannot be, under the key \"{}\"",
                    key.escape_ascii()
                )
            }
        }
    }
}

impl std::error::Error for RestoreError {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        match self {
            RestoreError::Io(error) => Some(error),
            RestoreError::Malformed(_) | RestoreError::Value(_) => None,
        }
    }
}

impl From<io::Error> for RestoreError {
    fn from(error: io::Error) -> RestoreError {
        match error.kind() {
            io::ErrorKind::UnexpectedEof => RestoreError::Malformed("it ends early"),
            _ => RestoreError::Io(error),
        }
    }
}

/// Bytes that are collected before they are written.
pub(crate) const CHUNK_BYTES: usize = 64 * 1024;

/// Buffered output. After an error it writes nothing more.
pub(crate) struct Chunks<'a> {
    out: &'a mut dyn Write,
    pub(crate) bytes: Vec<u8>,
    error: Option<io::Error>,
}

impl<'a> Chunks<'a> {
    pub(crate) fn new(out: &'a mut dyn Write) -> Chunks<'a> {
        Chunks { out, bytes: Vec::with_capacity(2 * CHUNK_BYTES), error: None }
    }

    pub(crate) fn number(&mut self, number: u64) {
        argv::put_varint(&mut self.bytes, number);
    }

    /// Adds a byte string of any length. A long one is not copied. Returns false after an error.
    pub(crate) fn text(&mut self, text: &[u8]) -> bool {
        self.number(text.len() as u64);
        if text.len() < CHUNK_BYTES {
            self.bytes.extend_from_slice(text);
            return self.settle(CHUNK_BYTES);
        }
        if self.settle(0) {
            self.error = self.out.write_all(text).err();
        }
        self.error.is_none()
    }

    /// Writes the collected bytes when there are at least `limit` of them. Returns false after an error.
    fn settle(&mut self, limit: usize) -> bool {
        if self.error.is_none() && self.bytes.len() >= limit {
            self.error = self.out.write_all(&self.bytes).err();
            self.bytes.clear();
        }
        self.error.is_none()
    }

    /// Writes the collected bytes when there are at least `limit` of them.
    pub(crate) fn pass_on(&mut self, limit: usize) -> io::Result<()> {
        self.settle(limit);
        self.error.take().map_or(Ok(()), Err)
    }
}

/// The next bytes, at least one.
fn buffer<R: BufRead>(from: &mut R) -> io::Result<&[u8]> {
    while let Err(error) = from.fill_buf() {
        if error.kind() != io::ErrorKind::Interrupted {
            return Err(error);
        }
    }
    let buffer = from.fill_buf()?;
    if buffer.is_empty() { Err(io::ErrorKind::UnexpectedEof.into()) } else { Ok(buffer) }
}

pub(crate) fn byte<R: BufRead>(from: &mut R) -> Result<u8, RestoreError> {
    let byte = buffer(from)?[0];
    from.consume(1);
    Ok(byte)
}

/// Reads an unsigned LEB128 number, which must have its shortest form.
pub fn read_number<R: BufRead>(from: &mut R) -> Result<u64, RestoreError> {
    let mut number = 0u64;
    for shift in (0..64).step_by(7) {
        let byte = byte(from)?;
        let part = u64::from(byte & 0x7f);
        // Each number has exactly one form: no more than 64 bits, no leading zero.
        if shift == 63 && part > 1 || shift > 0 && byte == 0 {
            break;
        }
        number |= part << shift;
        if byte & 0x80 == 0 {
            return Ok(number);
        }
    }
    Err(RestoreError::Malformed("a number that is none"))
}

/// Appends a part to a byte string that is announced to have `missing` more bytes.
pub(crate) fn extend_text(text: &mut Vec<u8>, part: &[u8], missing: usize) {
    /// The length is believed when this part of the string was read. Doubling up to the end would need twice its memory.
    const BELIEVED_PART: usize = 8;
    if text.capacity() - text.len() < part.len() {
        let unproven = ((text.len() + missing) / BELIEVED_PART).saturating_sub(text.len());
        let growth = if unproven == 0 { missing } else { text.len().min(unproven).max(CHUNK_BYTES) };
        text.reserve_exact(missing.min(growth).max(part.len()));
    }
    text.extend_from_slice(part);
}

/// Reads a byte string of any length. Memory grows with the bytes that were read, not with the announced length, and ends up as long as the
/// string.
pub(crate) fn text<R: BufRead>(from: &mut R, text: &mut Vec<u8>) -> Result<(), RestoreError> {
    let len =
        usize::try_from(read_number(from)?).map_err(|_| RestoreError::Malformed("a text without end"))?;
    text.clear();
    while text.len() < len {
        let missing = len - text.len();
        let buffer = buffer(from)?;
        let part = &buffer[..buffer.len().min(missing)];
        extend_text(text, part, missing);
        let read = part.len();
        from.consume(read);
    }
    Ok(())
}

/// Passes over a byte string.
pub(crate) fn skip_text<R: BufRead>(from: &mut R) -> Result<(), RestoreError> {
    let mut missing = read_number(from)?;
    while missing > 0 {
        let read = missing.min(buffer(from)?.len() as u64);
        from.consume(read as usize);
        missing -= read;
    }
    Ok(())
}

/// Reads a byte string of any length; see [`text`].
pub(crate) fn read_text<R: BufRead>(from: &mut R) -> Result<Vec<u8>, RestoreError> {
    let mut read = Vec::new();
    text(from, &mut read)?;
    Ok(read)
}
