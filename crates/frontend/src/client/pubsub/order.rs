//! Keeps messages in order, and delivered at most once, when a proxy changes servers.
//!
//! Each message has a [`MessageId`]. Two things can go wrong, and both are solved by dropping a message:
//!
//! - A paused or partitioned server delivers a proxy's messages after the proxy has sent newer ones through
//!   another server. Every server's [`MessageOrder`] drops them.
//! - A proxy restores a subscription on a server that lags behind the previous one. The subscriber's
//!   [`Delivered`] drops what is not newer than the messages that it already has.

use kvorum_node::MessageId;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};

/// How many recent publishers a server remembers at least.
const SERVER_PUBLISHERS: usize = 8192;
/// How many recent publishers a proxy remembers at least for each subscriber.
const SUBSCRIBER_PUBLISHERS: usize = 256;

/// Numbers the messages of a server's own clients, and fences those of proxies.
#[derive(Debug)]
pub(crate) struct MessageOrder {
    publisher: u64,
    sequence: AtomicU64,
    proxies: Mutex<Sequences<SERVER_PUBLISHERS>>,
}

impl Default for MessageOrder {
    fn default() -> MessageOrder {
        MessageOrder { publisher: rand::random(), sequence: AtomicU64::default(), proxies: Mutex::default() }
    }
}

impl MessageOrder {
    /// The ID for a message that originates on this server.
    pub(crate) fn next_id(&self) -> MessageId {
        let sequence = self.sequence.fetch_add(1, Ordering::Relaxed);
        MessageId { publisher: self.publisher, sequence, is_proxied: false }
    }

    /// Calls `deliver`, unless a newer message of the same proxy was delivered.
    pub(super) fn unless_overtaken<T>(
        &self,
        id: Option<MessageId>,
        deliver: impl FnOnce() -> T,
    ) -> Option<T> {
        let Some(id) = id.filter(|id| id.is_proxied) else { return Some(deliver()) };
        // Held during the delivery, so that a newer message cannot pass this one.
        let mut proxies = self.proxies.lock();
        if proxies.covers(id.publisher, id.sequence) {
            return None;
        }
        proxies.record(id.publisher, id.sequence);
        Some(deliver())
    }
}

/// The element that a server appends to a message for a proxy.
pub(super) fn encode(id: MessageId) -> [u8; 16] {
    (u128::from(id.publisher) << 64 | u128::from(id.sequence)).to_be_bytes()
}

/// The messages that a proxy's subscriber has received.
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
        // Messages from a server before 0.3 have no ID.
        let Ok(id) = encoded.try_into().map(u128::from_be_bytes) else { return true };
        let publisher = (id >> 64) as u64;
        self.latest.record(publisher, id as u64);
        !self.before_reconnect.covers(publisher, id as u64)
    }
}

/// The highest sequence number of each of the last `N` to `2 * N` publishers.
#[derive(Clone, Debug, Default)]
struct Sequences<const N: usize> {
    recent: BTreeMap<u64, u64>,
    older: BTreeMap<u64, u64>,
}

impl<const N: usize> Sequences<N> {
    fn highest(&self, publisher: u64) -> Option<u64> {
        self.recent.get(&publisher).or_else(|| self.older.get(&publisher)).copied()
    }

    fn covers(&self, publisher: u64, sequence: u64) -> bool {
        self.highest(publisher) >= Some(sequence)
    }

    fn record(&mut self, publisher: u64, sequence: u64) {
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
    fn a_server_drops_only_overtaken_messages_of_proxies() {
        let order = MessageOrder::default();
        let messages = [(1, 5, true), (2, 0, true), (1, 4, true), (1, 6, true), (3, 9, false), (3, 8, false)];
        let delivered = messages.map(|(publisher, sequence, is_proxied)| {
            order.unless_overtaken(Some(MessageId { publisher, sequence, is_proxied }), || ()).is_some()
        });
        assert_eq!(delivered, [true, true, false, true, true, true]);
    }

    #[test]
    fn a_subscriber_drops_old_messages_only_after_a_reconnect() {
        let id = |sequence| encode(MessageId { publisher: 1, sequence, is_proxied: false });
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
