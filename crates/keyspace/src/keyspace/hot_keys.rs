//! The keys that are used most, from a sample of their uses.
//!
//! The counters are those of "Efficient Computation of Frequent and Top-k Elements in Data Streams" (Metwally, Agrawal, El Abbadi 2005), there
//! called Space-Saving. They are halved every few seconds, so that they show what is used now. They are not part of the replicated state.

use std::{
    cmp::Reverse,
    sync::{Mutex, PoisonError},
};

/// One in so many uses is counted.
const SAMPLE: u64 = 64;
/// Number of counters.
const COUNTERS: usize = 64;
/// The counters are halved after this time.
const PERIOD_MS: u64 = 5_000;
/// A key that was counted less often is none that is used much.
const LEAST: u64 = 4;

/// A key that is used often.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct HotKey {
    /// Number of its database.
    pub db: u16,
    /// Its name.
    pub key: Vec<u8>,
    /// Uses in a second, estimated from a sample of the last seconds.
    pub per_second: u64,
}

/// Counters of the keys that are used most.
#[derive(Default, Debug)]
pub(crate) struct HotKeys(Mutex<Counters>);

#[derive(Default, Debug)]
struct Counters {
    /// When they were last halved, milliseconds since the epoch.
    since_ms: u64,
    counters: Vec<Counter>,
}

#[derive(Debug)]
struct Counter {
    db: u16,
    /// Hash of the key, so that most others are told apart without a look at their names.
    hash: u64,
    key: Box<[u8]>,
    count: u64,
    /// The count that this key took over from another.
    inherited: u64,
}

impl HotKeys {
    /// Whether the use with this number is counted. A client that uses several keys in turn does not always meet the same one.
    #[inline]
    pub(crate) fn counts(number: u64) -> bool {
        number.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32 & (SAMPLE - 1) == 0
    }

    /// Counts a use of a key with this hash.
    pub(crate) fn used(&self, db: u16, (key, hash): (&[u8], u64), now_ms: u64) {
        let mut counters = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        counters.age(now_ms);
        counters.count(db, key, hash);
    }

    /// The keys that are used most now, the most used first.
    pub(crate) fn hottest(&self, now_ms: u64) -> Vec<HotKey> {
        let mut counters = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        counters.age(now_ms);
        // With a constant number of uses, the halved counts of the past add up to one whole period.
        let ms = PERIOD_MS + now_ms.saturating_sub(counters.since_ms);
        let counted = counters.counters.iter().map(|counter| (counter, counter.count - counter.inherited));
        let hot = counted.filter(|(_, count)| *count >= LEAST);
        let hot = hot.map(|(counter, count)| HotKey {
            db: counter.db,
            key: counter.key.to_vec(),
            per_second: count * SAMPLE * 1000 / ms,
        });
        let mut hot: Vec<HotKey> = hot.collect();
        hot.sort_by_key(|hot| Reverse(hot.per_second));
        hot
    }
}

impl Counters {
    fn age(&mut self, now_ms: u64) {
        let periods = now_ms.saturating_sub(self.since_ms) / PERIOD_MS;
        if periods == 0 {
            return;
        }
        self.since_ms = now_ms;
        let half = |count: u64| count.checked_shr(periods.try_into().unwrap_or(u32::MAX)).unwrap_or(0);
        for counter in &mut self.counters {
            (counter.count, counter.inherited) = (half(counter.count), half(counter.inherited));
        }
        self.counters.retain(|counter| counter.count > 0);
    }

    fn count(&mut self, db: u16, key: &[u8], hash: u64) {
        let is_it = |known: &&mut Counter| known.hash == hash && known.db == db && *known.key == *key;
        if let Some(known) = self.counters.iter_mut().find(is_it) {
            known.count += 1;
        } else if self.counters.len() < COUNTERS {
            self.counters.push(Counter { db, hash, key: key.into(), count: 1, inherited: 0 });
        } else if let Some(least) = self.counters.iter_mut().min_by_key(|counter| counter.count) {
            *least = Counter { db, hash, key: key.into(), count: least.count + 1, inherited: least.count };
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_hot_key_is_found_among_a_million_others() {
        let (hot, mut now_ms) = (HotKeys::default(), 1_700_000_000_000);
        for number in 0..3_000_000_u64 {
            // 100,000 uses a second, one in ten of them of the same key.
            now_ms += u64::from(number % 100 == 0);
            let key = if number % 10 == 0 { u64::MAX } else { number };
            if HotKeys::counts(number) {
                hot.used(0, (&key.to_le_bytes(), key), now_ms);
            }
        }
        let found = hot.hottest(now_ms);
        let HotKey { db, key, per_second } = &found[0];
        assert_eq!((*db, &**key), (0, &u64::MAX.to_le_bytes()[..]));
        assert!((8_000..12_000).contains(per_second), "{per_second}");
        assert!(found.len() < 5, "{found:?}");
        assert!(hot.hottest(now_ms + 100 * PERIOD_MS).is_empty(), "it is not used any more");
    }
}
