//! Collects the keys that a command looks up and does not find, for `keymiss` notifications.
//!
//! Misses are not replicated state. They go only to the sink of the client that ran the command.

use crate::Sink;
use std::cell::{Cell, RefCell};

/// A read that did not find its key.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct KeyMiss {
    /// Number of the database.
    pub db: u16,
    /// The key.
    pub key: Vec<u8>,
    /// How many [effects](crate::Keyspace::effects) of the current entry precede the read. In a trial: the change sequence.
    pub effects: usize,
}

/// The misses of one command.
#[derive(Debug, Default)]
pub struct KeyMisses {
    misses: RefCell<Vec<KeyMiss>>,
    bytes: Cell<usize>,
}

impl KeyMisses {
    /// Maximum memory for the misses of one command. A script can look up any number of keys; further misses
    /// are not reported.
    pub(crate) const MAX_BYTES: usize = 32 << 20;

    /// An empty collection, if the sink wants misses.
    #[inline]
    pub fn wanted_by(sink: &dyn Sink) -> Option<KeyMisses> {
        sink.wants_misses().then(KeyMisses::default)
    }

    pub(crate) fn record(&self, db: u16, key: &[u8], effects: usize) {
        let bytes = self.bytes.get() + size_of::<KeyMiss>() + key.len();
        if bytes <= KeyMisses::MAX_BYTES {
            self.bytes.set(bytes);
            self.misses.borrow_mut().push(KeyMiss { db, key: key.to_vec(), effects });
        }
    }

    /// Passes the collected misses to the sink.
    pub fn report(&self, sink: &mut dyn Sink) {
        sink.missed(self.misses.take());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_misses_of_one_command_are_bounded() {
        let misses = KeyMisses::default();
        let key = vec![0; KeyMisses::MAX_BYTES / 4];
        for _ in 0..5 {
            misses.record(0, &key, 0);
        }
        assert_eq!(misses.misses.take().len(), 3);
    }
}
