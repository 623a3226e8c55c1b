//! The bytes of one value. A large value waits in a temporary file, so that its size does not decide the memory of a transfer.

use std::fs::File;
use std::io::{self, Write};
use std::os::unix::fs::FileExt;

/// More bytes than these go to the file.
const MEMORY_BYTES: usize = 1 << 20;
const PIECE_BYTES: u64 = 256 << 10;

#[derive(Debug, thiserror::Error)]
#[error("cannot write a large value to a temporary file: {0}")]
struct SpillError(io::Error);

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
        if self.tail.len() > MEMORY_BYTES {
            let explain = |error| io::Error::other(SpillError(error));
            let (file, len) = match &mut self.file {
                Some(open) => open,
                none => none.insert((tempfile::tempfile().map_err(explain)?, 0)),
            };
            file.write_all(&self.tail).map_err(explain)?;
            *len += self.tail.len() as u64;
            self.tail.clear();
        }
        Ok(())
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
