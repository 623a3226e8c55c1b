//! Wakes only a few of the `await-key` commands of a key, because each costs its client a cross-slot request.
//!
//! A write wakes the oldest ones. A woken client may die or choose another key, so each tick wakes the next ones
//! while data is left. The time of that tick is not replicated, and neither is the set of keys that it checks: all
//! replicas wake the same commands because the set has at least the keys with data.

use super::Condition;
use crate::value::ValueRef;
use crate::{Feature, FeatureLevel, Keyspace};
use std::collections::BTreeMap;
use std::time::Duration;

/// How long a woken client has to take its element, before the next one is woken.
pub const WAKE_INTERVAL: Duration = Duration::from_millis(20);

/// Each pop is a write too, so with two wakeups a burst of elements reaches all idle clients in a few steps.
const MAX_WAKEUPS: usize = 2;

/// What happens to a blocked command whose key has data.
pub(super) enum Turn {
    Run,
    /// It goes on waiting.
    Skip,
    /// So do all later ones with the same condition.
    SkipAll,
}

impl Keyspace {
    /// `woken` counts the commands that the last change has woken so far, by their conditions.
    pub(super) fn turn_of(
        &self,
        number: u64,
        key: &[u8],
        condition: &Condition,
        woken: &mut BTreeMap<Condition, usize>,
    ) -> Turn {
        if !self.rules.level.supports(Feature::FewWakeups) || !self.only_awaits(number) {
            return Turn::Run;
        }
        let limit = match (condition, self.stored_value(0, key)) {
            (Condition::List, Some(ValueRef::List(list))) => list.len().min(MAX_WAKEUPS),
            (Condition::SortedSet, Some(ValueRef::SortedSet(members))) => members.len().min(MAX_WAKEUPS),
            (Condition::Group { name, .. }, Some(ValueRef::Stream(stream)))
                if stream.group(name).is_some() =>
            {
                1
            }
            // All of them will get the entry, or the error.
            _ => return Turn::Run,
        };
        let count = woken.entry(condition.clone()).or_default();
        *count += 1;
        if *count <= limit {
            return Turn::Run;
        }
        let queue = &self.waiters.waiting.by_key[key];
        if queue.awaiting == queue.waiters.len() { Turn::SkipAll } else { Turn::Skip }
    }

    fn only_awaits(&self, number: u64) -> bool {
        self.waiters.waiting.waiters.get(&number).is_some_and(|waiter| waiter.only_awaits())
    }

    /// Notes that a key has data for a command that goes on waiting.
    pub(super) fn wake_later(&mut self, key: &[u8], now_ms: u64) {
        self.waiters.unwoken.insert(key.to_vec(), now_ms + WAKE_INTERVAL.as_millis() as u64);
    }

    /// The first command of each condition that a key meets, even if it has expired.
    fn satisfied_waiters(&self, key: &[u8], now_ms: u64) -> impl Iterator<Item = u64> {
        let value = self.stored_value(0, key);
        let index = self.waiters.conditions(key).filter(|_| value.is_some());
        let candidates = index.map(|index| index.candidates(0, value)).unwrap_or_default();
        candidates
            .into_iter()
            .filter(move |(_, condition)| condition.is_met(value, now_ms))
            .map(|(number, _)| number)
    }

    fn is_wakeable(&self, key: &[u8], now_ms: u64) -> bool {
        self.rules.level.supports(Feature::FewWakeups)
            && !self.is_key_locked(0, key)
            && self.reader(0, now_ms, now_ms).peek(key).is_some()
            && self.satisfied_waiters(key, now_ms).any(|number| self.only_awaits(number))
    }

    /// When [`wake_next`](Self::wake_next) should run, in milliseconds since the epoch.
    pub fn next_wakeup(&self, now_ms: u64) -> Option<u64> {
        let due = self.waiters.unwoken.iter().filter(|(key, _)| self.is_wakeable(key, now_ms));
        due.map(|(_, due_ms)| *due_ms).min()
    }

    /// Lets [`serve`](Self::serve) wake the next commands of each key that still has data.
    pub fn wake_next(&mut self, now_ms: u64) {
        for key in std::mem::take(&mut self.waiters.unwoken).into_keys() {
            if self.is_wakeable(&key, now_ms) {
                self.waiters.note(0, key.clone());
            }
            if self.satisfied_waiters(&key, now_ms).next().is_some() {
                self.wake_later(&key, now_ms);
            }
        }
    }
}
