//! Wakes XREADGROUP with CLAIM when a pending entry becomes idle for long enough.
//!
//! Timers are not replicated. A timer may fire early, but never late, and each tick checks it against the
//! stream. So all replicas wake the same commands, also after a snapshot or a script's rollback.

use crate::Keyspace;
use std::collections::{BTreeMap, BTreeSet};

/// A database and a key.
type Place = (u16, Vec<u8>);

/// At most one timer for each key.
#[derive(Clone, Debug, Default)]
pub(super) struct ClaimTimers {
    by_key: BTreeMap<Place, u64>,
    by_time: BTreeSet<(u64, Place)>,
}

impl ClaimTimers {
    pub(super) fn is_empty(&self) -> bool {
        self.by_key.is_empty()
    }

    pub(super) fn set(&mut self, db: u16, key: &[u8], due_ms: Option<u64>) {
        if let Some((place, old_ms)) = self.by_key.remove_entry(&(db, key.to_vec())) {
            self.by_time.remove(&(old_ms, place));
        }
        if let Some(due_ms) = due_ms {
            self.by_key.insert((db, key.to_vec()), due_ms);
            self.by_time.insert((due_ms, (db, key.to_vec())));
        }
    }
}

impl Keyspace {
    /// When [`wake_claims`](Self::wake_claims) should run next, in milliseconds since the epoch.
    pub fn next_claim(&self) -> Option<u64> {
        self.unlocked_claims().next().map(|(due_ms, _)| *due_ms)
    }

    fn unlocked_claims(&self) -> impl Iterator<Item = &(u64, Place)> {
        self.waiters.timers.by_time.iter().filter(|(_, (db, key))| !self.is_key_locked(*db, key))
    }

    /// Lets [`serve`](Self::serve) run the blocked commands that can claim an entry now.
    pub fn wake_claims(&mut self, now_ms: u64) {
        let fired = self.unlocked_claims().take_while(|(due_ms, _)| *due_ms <= now_ms);
        let fired: BTreeSet<Place> = fired.map(|(_, place)| place.clone()).collect();
        for (db, key) in fired {
            match self.claim_due_ms(db, &key) {
                Some(due_ms) if due_ms <= now_ms => self.waiters.note(db, key),
                later => self.waiters.timers.set(db, &key, later),
            }
        }
    }

    /// Updates the timer of a key. A trial has no tick and is rolled back, so it leaves the timers alone.
    pub(crate) fn schedule_claims(&mut self, db: u16, key: &[u8]) {
        if self.waiters.undo.is_none() && self.waiters.has_claims(db, key) {
            let due_ms = self.claim_due_ms(db, key);
            self.waiters.timers.set(db, key, due_ms);
        }
    }

    fn claim_due_ms(&self, db: u16, key: &[u8]) -> Option<u64> {
        self.waiters.conditions(key)?.claim_due_ms(db, self.stored_value(db, key)?.stream().ok()?)
    }
}
