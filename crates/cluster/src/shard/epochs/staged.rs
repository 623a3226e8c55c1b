//! The effects that a long request has staged in a lock.

use super::StagedPiece;
use crate::CHUNKED_BYTES_MAX;
use crate::shard::checksum_of;
use crate::shard::sessions::take_number;
use kvorum_keyspace::argv::put_varint;
use std::io::{self, Write};
use std::sync::Arc;

/// The pieces that have arrived. Clones share their bytes.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Staged {
    total: u64,
    growth: u64,
    len: u64,
    /// Of the pieces, so that the checksum of the replica need not read them again.
    checksum: u64,
    pieces: Vec<Arc<Vec<u8>>>,
}

impl Staged {
    /// Before the first piece.
    pub(super) fn announced_by(piece: &StagedPiece<'_>) -> Staged {
        Staged { total: piece.total, growth: piece.growth, len: 0, checksum: 0, pieces: Vec::new() }
    }

    /// Adds a piece, if it is the next one.
    pub(super) fn add(&mut self, piece: &StagedPiece<'_>) {
        let is_next = (piece.offset, piece.total) == (self.len, self.total);
        #[cfg(feature = "bugs")]
        let is_next = is_next || kvorum_bugs::has(kvorum_bugs::Bug::PieceStagedTwice);
        if is_next && !piece.bytes.is_empty() {
            self.len += piece.bytes.len() as u64;
            self.checksum = self.checksum.rotate_left(1) ^ checksum_of(piece.bytes);
            self.pieces.push(Arc::new(piece.bytes.to_vec()));
        }
    }

    /// The length of the pieces so far.
    pub fn arrived_bytes(&self) -> u64 {
        self.len
    }

    /// The length of all pieces.
    pub fn total_bytes(&self) -> u64 {
        self.total
    }

    /// By how much the effects will grow the accounted size of the shard.
    pub fn growth_bytes(&self) -> u64 {
        self.growth
    }

    pub(super) fn is_complete(&self) -> bool {
        self.len >= self.total
    }

    /// Joins the pieces. Each is freed when it has been copied.
    pub(super) fn into_bytes(self) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(self.len as usize);
        for piece in self.pieces {
            bytes.extend_from_slice(&piece);
        }
        bytes
    }

    /// Appends everything but the pieces.
    pub(super) fn put(&self, out: &mut Vec<u8>) {
        for number in [self.total, self.growth, self.len, self.checksum] {
            put_varint(out, number);
        }
    }

    /// The inverse of [`put`](Self::put). [`set_bytes`](Self::set_bytes) must follow.
    pub(super) fn take(rest: &mut &[u8]) -> Option<Staged> {
        let total = take_number(rest).filter(|total| *total <= CHUNKED_BYTES_MAX)?;
        Some(Staged {
            total,
            growth: take_number::<i64>(rest)?.cast_unsigned(),
            len: take_number(rest).filter(|len| *len <= total)?,
            checksum: take_number(rest)?,
            pieces: Vec::new(),
        })
    }

    pub(in crate::shard) fn write_bytes(&self, out: &mut dyn Write) -> io::Result<()> {
        self.pieces.iter().try_for_each(|piece| out.write_all(piece))
    }

    pub(in crate::shard) fn set_bytes(&mut self, bytes: Vec<u8>) {
        self.pieces = vec![Arc::new(bytes)];
    }
}
