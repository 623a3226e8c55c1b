//! The IDs of messages as proxies see them, and the filters that keep a message from arriving twice.

use std::collections::BTreeMap;

/// How many recent publishers a [`Cursor`] remembers at least.
const CURSOR_PUBLISHERS: usize = 8192;

/// How far a server or a feed has come with each publisher.
pub type Cursor = Sequences<CURSOR_PUBLISHERS>;

/// The element that a server appends to a message for a proxy.
pub(super) fn encode(publisher: u64, sequence: u64) -> [u8; 16] {
    (u128::from(publisher) << 64 | u128::from(sequence)).to_be_bytes()
}

/// The publisher and the sequence number; `None` for a message without an ID.
fn decode(encoded: &[u8]) -> Option<(u64, u64)> {
    let id = u128::from_be_bytes(encoded.try_into().ok()?);
    Some(((id >> 64) as u64, id as u64))
}

/// The highest sequence number of each of the last `N` to `2 * N` publishers.
#[derive(Clone, Debug, Default)]
pub struct Sequences<const N: usize> {
    recent: BTreeMap<u64, u64>,
    older: BTreeMap<u64, u64>,
}

impl<const N: usize> Sequences<N> {
    pub(super) fn highest(&self, publisher: u64) -> Option<u64> {
        self.recent.get(&publisher).or_else(|| self.older.get(&publisher)).copied()
    }

    pub(super) fn covers(&self, publisher: u64, sequence: u64) -> bool {
        self.highest(publisher) >= Some(sequence)
    }

    /// Records a message by its encoded ID, and returns whether it is new.
    pub fn admit(&mut self, encoded: &[u8]) -> bool {
        let is_new = decode(encoded).is_none_or(|(publisher, sequence)| !self.covers(publisher, sequence));
        self.advance(encoded);
        is_new
    }

    /// Records consecutive encoded IDs.
    pub fn advance(&mut self, encoded: &[u8]) {
        for (publisher, sequence) in encoded.chunks(16).filter_map(decode) {
            self.record(publisher, sequence);
        }
    }

    pub fn encode(&self) -> Vec<u8> {
        let all = self.older.iter().chain(&self.recent);
        all.flat_map(|(publisher, sequence)| encode(*publisher, *sequence)).collect()
    }

    pub(super) fn record(&mut self, publisher: u64, sequence: u64) {
        let highest = self.highest(publisher).unwrap_or(0).max(sequence);
        self.recent.insert(publisher, highest);
        if self.recent.len() == N {
            self.older = std::mem::take(&mut self.recent);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_inactive_publishers_are_forgotten() {
        let mut sequences = Sequences::<4>::default();
        for other in 1..100 {
            sequences.record(0, other);
            sequences.record(other, 0);
            assert!(sequences.covers(0, other));
            assert!(sequences.recent.len() + sequences.older.len() <= 8);
        }
        assert!(!sequences.covers(1, 0));
    }
}
