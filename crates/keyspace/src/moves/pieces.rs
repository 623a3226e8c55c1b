//! Cuts a stream of texts into pieces that a replica applies in a few milliseconds.

use crate::argv;
use std::collections::VecDeque;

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
        if self.open.texts + cost > PIECE_TEXTS {
            self.close();
        }
        self.open.texts += cost;
        argv::put_varint(&mut self.open.bytes, parts.iter().map(|part| part.len() as u64).sum());
        for mut part in parts.iter().copied() {
            self.bytes += part.len();
            while self.open.bytes.len() + part.len() > PIECE_BYTES {
                let (now, later) = part.split_at(PIECE_BYTES.saturating_sub(self.open.bytes.len()));
                self.open.bytes.extend_from_slice(now);
                self.close();
                part = later;
            }
            self.open.bytes.extend_from_slice(part);
        }
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn take_full(&mut self) -> Option<Piece> {
        self.full.pop_front()
    }

    pub(super) fn take_all(&mut self) -> VecDeque<Piece> {
        self.close();
        std::mem::take(self).full
    }

    fn close(&mut self) {
        if !self.open.bytes.is_empty() {
            self.full.push_back(std::mem::take(&mut self.open));
        }
    }
}
