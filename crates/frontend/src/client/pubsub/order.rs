//! The IDs of messages as proxies see them, and the filters that keep a message from arriving twice.

use std::collections::BTreeMap;

/// How many recent publishers a [`Cursor`] remembers at least.
const CURSOR_PUBLISHERS: usize = 8192;
/// How many recent publishers a proxy remembers at least for each subscriber that has its own connection.
const SUBSCRIBER_PUBLISHERS: usize = 256;

/// How far a server or a feed has come with each publisher.
pub(crate) type Cursor = Sequences<CURSOR_PUBLISHERS>;

/// The element that a server appends to a message for a proxy.
pub(super) fn encode(publisher: u64, sequence: u64) -> [u8; 16] {
    (u128::from(publisher) << 64 | u128::from(sequence)).to_be_bytes()
}

/// The publisher and the sequence number; `None` for a message without an ID.
fn decode(encoded: &[u8]) -> Option<(u64, u64)> {
    let id = u128::from_be_bytes(encoded.try_into().ok()?);
    Some(((id >> 64) as u64, id as u64))
}

/// The messages that a subscriber with its own connection has received. Its next server may lag behind the last one.
#[derive(Debug, Default)]
pub(crate) struct Delivered {
    latest: Sequences<SUBSCRIBER_PUBLISHERS>,
    /// Only these filter. On one connection, an ID repeats for each matching pattern, and the messages of
    /// different clients of a server arrive in any order.
    before_reconnect: Sequences<SUBSCRIBER_PUBLISHERS>,
}

impl Delivered {
    pub(crate) fn reconnect(&mut self) {
        self.before_reconnect = self.latest.clone();
    }

    /// Records a message by its encoded ID, and returns whether the subscriber gets it.
    pub(crate) fn admit(&mut self, encoded: &[u8]) -> bool {
        let Some((publisher, sequence)) = decode(encoded) else { return true };
        self.latest.record(publisher, sequence);
        !self.before_reconnect.covers(publisher, sequence)
    }
}

/// The highest sequence number of each of the last `N` to `2 * N` publishers.
#[derive(Clone, Debug, Default)]
pub(crate) struct Sequences<const N: usize> {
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
    pub(crate) fn admit(&mut self, encoded: &[u8]) -> bool {
        let is_new = decode(encoded).is_none_or(|(publisher, sequence)| !self.covers(publisher, sequence));
        self.advance(encoded);
        is_new
    }

    /// Records consecutive encoded IDs.
    pub(crate) fn advance(&mut self, encoded: &[u8]) {
        for (publisher, sequence) in encoded.chunks(16).filter_map(decode) {
            self.record(publisher, sequence);
        }
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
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
    fn a_subscriber_drops_old_messages_only_after_a_reconnect() {
        let id = |sequence| encode(1, sequence);
        let mut delivered = Delivered::default();
        assert_eq!([5, 5, 4].map(|sequence| delivered.admit(&id(sequence))), [true; 3]);
        delivered.reconnect();
        assert_eq!([4, 5, 6, 6].map(|sequence| delivered.admit(&id(sequence))), [false, false, true, true]);
        assert!(delivered.admit(b""));
    }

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
