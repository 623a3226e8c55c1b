//! A buffered reader that knows its offset, and the checksum of the bytes that were taken from it.

use std::io::{self, Read};

use super::{CRC, Checksum, FormatError, ReadError};

const BUFFER_BYTES: u64 = 64 << 10;
/// The longest line of the protocol.
const MAX_LINE_BYTES: usize = 64 << 10;

pub(crate) struct Input<R> {
    source: R,
    buffer: Box<[u8]>,
    /// The bytes from `start` to `end` have arrived and are not taken yet.
    start: usize,
    end: usize,
    /// The offset of the buffer's first byte.
    base: u64,
    /// Covers the bytes before the buffer.
    checksum: Option<Checksum>,
}

impl<R: Read> Input<R> {
    pub(crate) fn new(source: R) -> Input<R> {
        Input::with_len(source, u64::MAX)
    }

    /// Like [`new`](Self::new), with a smaller buffer if the source has only `len` bytes.
    pub(crate) fn with_len(source: R, len: u64) -> Input<R> {
        let buffer = vec![0; len.min(BUFFER_BYTES) as usize].into();
        Input { source, buffer, start: 0, end: 0, base: 0, checksum: None }
    }

    pub(crate) fn with_checksum(source: R) -> Input<R> {
        Input { checksum: Some(CRC.digest()), ..Input::new(source) }
    }

    /// The number of bytes that were taken.
    pub(crate) fn offset(&self) -> u64 {
        self.base + self.start as u64
    }

    /// The checksum of all bytes that were taken; 0 unless the input was made [`with_checksum`](Self::with_checksum).
    pub(crate) fn checksum(&self) -> u64 {
        self.checksum.clone().map_or(0, |mut checksum| {
            checksum.update(&self.buffer[..self.start]);
            checksum.finalize()
        })
    }

    pub(crate) fn malformed(&self, problem: FormatError) -> ReadError {
        ReadError::Malformed { offset: self.offset(), problem }
    }

    /// The next bytes, without taking them. They are empty only at the end.
    pub(crate) fn peek(&mut self) -> Result<&[u8], ReadError> {
        if self.start == self.end {
            self.refill()?;
        }
        Ok(&self.buffer[self.start..self.end])
    }

    fn refill(&mut self) -> Result<(), ReadError> {
        if let Some(checksum) = &mut self.checksum {
            checksum.update(&self.buffer[..self.end]);
        }
        (self.base, self.start, self.end) = (self.offset(), 0, 0);
        self.end = loop {
            match self.source.read(&mut self.buffer) {
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                read => break read.map_err(|source| ReadError::Io { offset: self.base, source })?,
            }
        };
        Ok(())
    }

    /// Takes between one and `most` bytes.
    pub(crate) fn take(&mut self, most: u64) -> Result<&[u8], ReadError> {
        let len = (self.peek()?.len() as u64).min(most) as usize;
        if len == 0 {
            return Err(ReadError::Truncated { offset: self.offset() });
        }
        self.start += len;
        Ok(&self.buffer[self.start - len..self.start])
    }

    /// Takes `len` bytes, and hands them over in pieces.
    pub(crate) fn pass(
        &mut self,
        mut len: u64,
        mut to: impl FnMut(&[u8]) -> io::Result<()>,
    ) -> Result<(), ReadError> {
        while len > 0 {
            let piece = self.take(len)?;
            len -= piece.len() as u64;
            to(piece).map_err(|source| ReadError::Io { offset: self.offset(), source })?;
        }
        Ok(())
    }

    pub(crate) fn skip(&mut self, len: u64) -> Result<(), ReadError> {
        self.pass(len, |_| Ok(()))
    }

    pub(crate) fn append(&mut self, len: u64, to: &mut Vec<u8>) -> Result<(), ReadError> {
        self.pass(len, |piece| {
            to.extend_from_slice(piece);
            Ok(())
        })
    }

    pub(crate) fn byte(&mut self) -> Result<u8, ReadError> {
        Ok(self.take(1)?[0])
    }

    pub(crate) fn array<const N: usize>(&mut self) -> Result<[u8; N], ReadError> {
        let (mut bytes, mut filled) = ([0; N], 0);
        while filled < N {
            let piece = self.take((N - filled) as u64)?;
            bytes[filled..filled + piece.len()].copy_from_slice(piece);
            filled += piece.len();
        }
        Ok(bytes)
    }

    /// Replaces `line` with the next line, without its CR and LF.
    pub(crate) fn line(&mut self, line: &mut Vec<u8>) -> Result<(), ReadError> {
        line.clear();
        while line.last() != Some(&b'\n') {
            let end = self.peek()?.iter().position(|byte| *byte == b'\n');
            line.extend_from_slice(self.take(end.map_or(u64::MAX, |end| end as u64 + 1))?);
            if line.len() > MAX_LINE_BYTES {
                return Err(self.malformed(FormatError::LineTooLong));
            }
        }
        if !line.ends_with(b"\r\n") {
            return Err(self.malformed(FormatError::ExpectedCrlf));
        }
        line.truncate(line.len() - 2);
        Ok(())
    }

    /// Takes the CR and LF behind a string.
    pub(crate) fn line_end(&mut self) -> Result<(), ReadError> {
        match &self.array()? {
            b"\r\n" => Ok(()),
            _ => Err(self.malformed(FormatError::ExpectedCrlf)),
        }
    }
}
