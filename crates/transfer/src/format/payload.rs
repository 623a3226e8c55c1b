//! The bytes of one value. A large value waits in a temporary file, so that its size does not decide the memory of a transfer.

use std::fs::File;
use std::io::{self, Read, Seek, Write};
use std::os::unix::fs::FileExt;

/// More bytes than these go to the file.
const MEMORY_BYTES: usize = 1 << 20;
/// Without a writable directory, a value of up to this size stays in memory.
const MAX_MEMORY_BYTES: usize = 512 << 20;
const PIECE_BYTES: u64 = 256 << 10;

#[derive(Debug, thiserror::Error)]
#[error("cannot write a temporary file: {0}; set TMPDIR to a writable directory with free space")]
struct SpillError(io::Error);

/// An unnamed file in `TMPDIR`, or else in the working directory, because a container may have no `/tmp`.
pub(crate) fn temporary_file() -> io::Result<File> {
    tempfile::tempfile().or_else(|_| tempfile::tempfile_in(kvorum_backup::temporary_dir()))
}

/// Adds the remedy to an error of a temporary file.
pub(crate) fn temporary_file_error(error: io::Error) -> io::Error {
    io::Error::other(SpillError(error))
}

#[derive(Debug, Default)]
pub(crate) struct Payload {
    /// The beginning of the bytes, and its length.
    file: Option<(File, u64)>,
    tail: Vec<u8>,
}

impl From<Vec<u8>> for Payload {
    fn from(tail: Vec<u8>) -> Payload {
        Payload { file: None, tail }
    }
}

impl Payload {
    pub(crate) fn len(&self) -> u64 {
        self.file.as_ref().map_or(0, |(_, len)| *len) + self.tail.len() as u64
    }

    /// All bytes, unless some are in a file.
    pub(crate) fn in_memory(&self) -> Option<&[u8]> {
        self.file.is_none().then_some(&self.tail)
    }

    pub(crate) fn push(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.tail.extend_from_slice(bytes);
        if self.tail.len() <= MEMORY_BYTES {
            return Ok(());
        }
        let has_just_outgrown = self.tail.len() - bytes.len() <= MEMORY_BYTES;
        if self.file.is_none() && (has_just_outgrown || self.tail.len() > MAX_MEMORY_BYTES) {
            match temporary_file() {
                Ok(file) => self.file = Some((file, 0)),
                Err(_) if self.tail.len() <= MAX_MEMORY_BYTES => {}
                Err(error) => return Err(temporary_file_error(error)),
            }
        }
        if let Some((file, len)) = &mut self.file {
            file.write_all(&self.tail).map_err(temporary_file_error)?;
            *len += self.tail.len() as u64;
            self.tail.clear();
        }
        Ok(())
    }

    /// Reads all bytes. Nothing may be pushed afterwards, because this moves the file's position.
    pub(crate) fn reader(&self) -> io::Result<Box<dyn Read + '_>> {
        let Some(mut file) = self.file.as_ref().map(|(file, _)| file) else {
            return Ok(Box::new(&self.tail[..]));
        };
        file.rewind()?;
        Ok(Box::new(file.chain(&self.tail[..])))
    }

    /// Hands all bytes over, in pieces.
    pub(crate) fn pass<E: From<io::Error>>(
        &self,
        mut to: impl FnMut(&[u8]) -> Result<(), E>,
    ) -> Result<(), E> {
        if let Some((file, len)) = &self.file {
            let mut buffer = vec![0; PIECE_BYTES as usize];
            for offset in (0..*len).step_by(buffer.len()) {
                let piece = &mut buffer[..PIECE_BYTES.min(len - offset) as usize];
                file.read_exact_at(piece, offset)?;
                to(piece)?;
            }
        }
        to(&self.tail)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_large_value_leaves_the_memory_and_comes_back() {
        let bytes: Vec<u8> = (0..3_000_001u32).map(|n| (n % 251) as u8).collect();
        let mut payload = Payload::default();
        bytes.chunks(60_000).for_each(|piece| payload.push(piece).unwrap());
        assert!(payload.in_memory().is_none() && payload.tail.len() <= MEMORY_BYTES);
        let mut back = Vec::new();
        payload.pass(|piece| back.write_all(piece)).unwrap();
        assert!(back == bytes && payload.len() == 3_000_001);
    }
}
