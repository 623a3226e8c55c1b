//! Where the last terms of a shard's log began. With it, a replica can tell whether another copy continues its own history, when the log
//! itself is purged. Part of the state from level 2 on.

use std::collections::VecDeque;

/// Number of terms that are remembered. Persisted and frozen.
pub(super) const TERMS: usize = 64;

/// Each term with the first of its entries that is known, the oldest first.
#[derive(Clone, Default, Debug)]
pub(super) struct History(pub(super) VecDeque<(u64, u64)>);

impl History {
    /// Notes the next entry.
    pub(super) fn note(&mut self, index: u64, term: u64) {
        if self.0.back().is_none_or(|(last, _)| *last != term) {
            if self.0.len() == TERMS {
                self.0.pop_front();
            }
            self.0.push_back((term, index));
        }
    }

    /// The term of an applied entry, if it is known.
    pub(super) fn term_at(&self, index: u64) -> Option<u64> {
        self.0.iter().rev().find(|(_, first)| *first <= index).map(|(term, _)| *term)
    }
}
