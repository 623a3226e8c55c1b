//! The keys that a database has removed lately, for WATCH of an absent key. Part of the replicated state from level 2 on.

use crate::{
    RestoreError,
    snapshot::chunks::{Chunks, read_number},
};
use std::{collections::VecDeque, io::BufRead};

/// Number of removed keys that are remembered. Persisted and frozen.
const KEPT: usize = 4096;

/// The last removed keys.
#[derive(Clone, Default, Debug)]
pub(crate) struct Tombstones {
    /// The hash of each key, and the sequence of its last change before the removal; the oldest first.
    recent: VecDeque<(u64, u64)>,
    /// The highest such sequence of the keys that are not remembered any more.
    forgotten: u64,
}

/// The part of the tombstones that the next one replaces.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Displaced {
    oldest: Option<(u64, u64)>,
    forgotten: u64,
}

impl Tombstones {
    pub(crate) fn push(&mut self, hash: u64, changed: u64) {
        if self.recent.len() == KEPT
            && let Some((_, oldest)) = self.recent.pop_front()
        {
            self.forgotten = self.forgotten.max(oldest);
        }
        self.recent.push_back((hash, changed));
    }

    /// Any key may have been removed up to this sequence.
    pub(crate) fn forget_up_to(&mut self, sequence: u64) {
        self.forgotten = self.forgotten.max(sequence);
    }

    pub(crate) fn displaced(&self) -> Displaced {
        let oldest = self.recent.front().copied().filter(|_| self.recent.len() == KEPT);
        Displaced { oldest, forgotten: self.forgotten }
    }

    /// Takes back the last [`push`](Self::push).
    pub(crate) fn pop(&mut self, Displaced { oldest, forgotten }: Displaced) {
        self.recent.pop_back();
        oldest.into_iter().for_each(|oldest| self.recent.push_front(oldest));
        self.forgotten = forgotten;
    }

    /// Whether a key with this hash may have been written after a sequence, and removed since.
    pub(crate) fn may_have(&self, hash: u64, after: u64) -> bool {
        self.forgotten > after || self.recent.iter().any(|&(other, changed)| other == hash && changed > after)
    }

    pub(crate) fn write(&self, out: &mut Chunks<'_>) {
        out.number(self.forgotten);
        out.number(self.recent.len() as u64);
        for (hash, changed) in &self.recent {
            out.bytes.extend_from_slice(&hash.to_le_bytes());
            out.number(*changed);
        }
    }

    pub(crate) fn restore<R: BufRead>(from: &mut R) -> Result<Tombstones, RestoreError> {
        let mut tombstones = Tombstones { recent: VecDeque::new(), forgotten: read_number(from)? };
        let count = read_number(from)?;
        if count > KEPT as u64 {
            return Err(RestoreError::Malformed("too many removed keys"));
        }
        for _ in 0..count {
            let mut hash = [0; 8];
            from.read_exact(&mut hash)?;
            tombstones.push(u64::from_le_bytes(hash), read_number(from)?);
        }
        Ok(tombstones)
    }
}
