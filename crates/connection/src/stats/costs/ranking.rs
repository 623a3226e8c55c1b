//! The heaviest keys of a stream, in bounded memory: weighted Space-Saving that evicts half of its counters at a time.

use std::cmp::Reverse;
use std::collections::HashMap;

const MAX_COUNTERS: usize = 2048;
/// Longer names are truncated.
const MAX_KEY_BYTES: usize = 1024;

#[derive(Debug, Default)]
pub struct KeyRanking {
    counters: HashMap<Box<[u8]>, Counter>,
    /// No key without a counter has had more weight.
    floor: u64,
}

/// The bounds of a key's true weight.
#[derive(Debug)]
struct Counter {
    least: u64,
    most: u64,
}

impl KeyRanking {
    pub(super) fn add(&mut self, key: &[u8], weight: u64) {
        let key = &key[..key.len().min(MAX_KEY_BYTES)];
        if let Some(counter) = self.counters.get_mut(key) {
            counter.least += weight;
            counter.most += weight;
            return;
        }
        if self.counters.len() == MAX_COUNTERS {
            let mut weights: Vec<u64> = self.counters.values().map(|counter| counter.most).collect();
            self.floor = *weights.select_nth_unstable(MAX_COUNTERS / 2).1;
            self.counters.retain(|_, counter| counter.most > self.floor);
        }
        self.counters.insert(key.into(), Counter { least: weight, most: self.floor + weight });
    }

    /// The heaviest keys first, each with the weight that it certainly has.
    pub fn top(&self, count: usize) -> Vec<(&[u8], u64)> {
        let mut keys: Vec<_> = self.counters.iter().map(|(key, counter)| (&**key, counter.least)).collect();
        keys.sort_unstable_by_key(|&(key, weight)| (Reverse(weight), key));
        keys.truncate(count);
        keys
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_that_becomes_hot_late_is_found_in_bounded_memory() {
        let mut ranking = KeyRanking::default();
        for number in 0..50_000_u64 {
            ranking.add(&number.to_le_bytes(), 1 + number % 20);
            if number >= 40_000 && number % 100 == 0 {
                ranking.add(&[b'h'; 5000], 10);
            }
            assert!(ranking.counters.len() <= MAX_COUNTERS);
        }
        let (key, weight) = ranking.top(1)[0];
        assert_eq!(key, [b'h'; MAX_KEY_BYTES]);
        assert!((950..=1000).contains(&weight), "{weight}");
    }
}
