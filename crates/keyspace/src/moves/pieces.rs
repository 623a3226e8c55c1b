//! Cuts a stream of texts into pieces that a replica applies in a few milliseconds.

use crate::argv;
use std::{collections::VecDeque, io};

/// Most bytes of a piece.
const PIECE_BYTES: usize = 128 << 10;
/// Most texts of a piece. Short ones cost much more than their bytes.
const PIECE_TEXTS: usize = 4096;

/// The next bytes of a stream. It may end anywhere, also within a text.
#[derive(Clone, Default, Debug)]
pub struct Piece {
    /// The bytes.
    pub bytes: Vec<u8>,
    texts: usize,
}

impl Piece {
    /// The piece as bytes, for a temporary file.
    pub fn into_frame(mut self) -> Vec<u8> {
        self.bytes.extend_from_slice(&self.texts.to_le_bytes());
        self.bytes
    }

    /// The inverse of [`into_frame`](Self::into_frame).
    pub fn from_frame(frame: &[u8]) -> Option<Piece> {
        let (bytes, texts) = frame.split_last_chunk()?;
        Some(Piece { bytes: bytes.to_vec(), texts: usize::from_le_bytes(*texts) })
    }

    /// Appends the piece that follows, unless both together are too large. Returns whether it did.
    pub fn join(&mut self, next: &Piece) -> bool {
        let fits =
            self.bytes.len() + next.bytes.len() <= PIECE_BYTES && self.texts + next.texts <= PIECE_TEXTS;
        if fits {
            self.bytes.extend_from_slice(&next.bytes);
            self.texts += next.texts;
        }
        fits
    }
}

/// Collects texts.
#[derive(Default, Debug)]
pub(super) struct Pieces {
    full: VecDeque<Piece>,
    open: Piece,
    /// Bytes that were added since the last [`take_all`](Self::take_all).
    bytes: usize,
}

impl Pieces {
    /// Adds a text that consists of these parts, and takes as long as `cost` short ones.
    pub(super) fn text(&mut self, parts: &[&[u8]], cost: usize) {
        self.begin_text(parts.iter().map(|part| part.len() as u64).sum(), cost);
        for part in parts {
            self.append(part);
        }
    }

    /// Adds a text, and passes each full piece to `take` at once, so that a long text is never in memory twice.
    pub(super) fn stream_text(
        &mut self,
        text: &[u8],
        take: &mut dyn FnMut(Piece) -> io::Result<()>,
    ) -> io::Result<()> {
        self.begin_text(text.len() as u64, 1);
        for part in text.chunks(PIECE_BYTES).chain(text.is_empty().then_some(text)) {
            self.append(part);
            while let Some(piece) = self.full.pop_front() {
                take(piece)?;
            }
        }
        Ok(())
    }

    fn begin_text(&mut self, len: u64, cost: usize) {
        if self.open.texts + cost > PIECE_TEXTS {
            self.close();
        }
        self.open.texts += cost;
        let before = self.open.bytes.len();
        argv::put_varint(&mut self.open.bytes, len);
        self.bytes += self.open.bytes.len() - before;
    }

    fn append(&mut self, mut part: &[u8]) {
        self.bytes += part.len();
        while self.open.bytes.len() + part.len() > PIECE_BYTES {
            let (now, later) = part.split_at(PIECE_BYTES.saturating_sub(self.open.bytes.len()));
            self.open.bytes.extend_from_slice(now);
            self.close();
            part = later;
        }
        self.open.bytes.extend_from_slice(part);
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn take_all(&mut self) -> VecDeque<Piece> {
        self.close();
        std::mem::take(self).full
    }

    fn close(&mut self) {
        if !self.open.bytes.is_empty() {
            // The clone has no spare capacity, so a backlog takes as much memory as its length says.
            self.full.push_back(self.open.clone());
            self.open.bytes.clear();
            self.open.texts = 0;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_counted_bytes_are_the_allocated_ones() {
        let mut pieces = Pieces::default();
        for _ in 0..20 {
            pieces.text(&[b"head", &vec![0; 100_000]], 1);
        }
        let counted = pieces.bytes();
        assert_eq!(pieces.take_all().iter().map(|piece| piece.bytes.capacity()).sum::<usize>(), counted);
    }
}
