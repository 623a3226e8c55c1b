//! The largest keys of a database, known without a scan.
//!
//! A key is noted when it grows past [`LEAST`] and then each time that its size doubles, so that most changes of a large value cost one
//! comparison. Sizes are read from the table when somebody asks. The notes are not part of the replicated state.

/// Accounted bytes from which a key may be a large one.
const LEAST: u64 = 16 << 10;
/// Number of keys that are kept when the notes are cleaned up. They are cleaned up at twice this number.
const KEPT: usize = 128;

/// Names of keys that were large when they were noted.
#[derive(Debug)]
pub(crate) struct BigKeys {
    names: Vec<Box<[u8]>>,
    /// Smaller keys are not noted now, because enough larger ones are known.
    least: u64,
    /// Number of keys that were large and shrank or went since the last clean-up.
    gone: usize,
}

impl Default for BigKeys {
    fn default() -> BigKeys {
        BigKeys { names: Vec::new(), least: LEAST, gone: 0 }
    }
}

impl BigKeys {
    /// Notes another size of a key, in accounted bytes; 0 when it is absent. Returns whether it is time to [clean up](Self::clean_up).
    #[inline]
    pub(crate) fn resized(&mut self, key: &[u8], before: u64, after: u64) -> bool {
        let stays_noted = || before.min(after) >= self.least && after.ilog2() <= before.ilog2();
        before.max(after) >= self.least && !stays_noted() && self.note(key, after)
    }

    #[cold]
    fn note(&mut self, key: &[u8], after: u64) -> bool {
        if after < self.least {
            self.gone += 1;
            return self.gone >= KEPT;
        }
        self.names.push(key.into());
        self.names.len() >= 2 * KEPT
    }

    /// Forgets all but the largest keys. `size_of` returns the size that a key has now.
    pub(crate) fn clean_up(&mut self, size_of: impl Fn(&[u8]) -> u64) {
        let mut sizes = BigKeys::sorted(std::mem::take(&mut self.names), size_of);
        sizes.truncate(KEPT);
        self.least = match sizes.last() {
            Some((smallest, _)) if sizes.len() == KEPT => *smallest,
            _ => LEAST,
        };
        self.gone = 0;
        self.names = sizes.into_iter().map(|(_, name)| name).collect();
    }

    /// The noted keys that are still large, with their sizes, the largest first.
    pub(crate) fn largest(&self, size_of: impl Fn(&[u8]) -> u64) -> Vec<(u64, &[u8])> {
        BigKeys::sorted(self.names.iter().map(|name| &**name), size_of)
    }

    fn sorted<K: AsRef<[u8]> + Ord>(
        names: impl IntoIterator<Item = K>,
        size_of: impl Fn(&[u8]) -> u64,
    ) -> Vec<(u64, K)> {
        let sizes = names.into_iter().map(|name| (size_of(name.as_ref()), name));
        let mut sizes: Vec<(u64, K)> = sizes.filter(|(size, _)| *size >= LEAST).collect();
        sizes.sort_by(|one, other| other.cmp(one));
        sizes.dedup_by(|one, other| one.1 == other.1);
        sizes
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::SplitMix64;
    use std::collections::BTreeMap;

    #[test]
    fn the_largest_keys_are_known_after_any_changes() {
        let (mut random, mut notes) = (SplitMix64::new(7), BigKeys::default());
        let mut sizes: BTreeMap<Vec<u8>, u64> = BTreeMap::new();
        let size_of = |sizes: &BTreeMap<Vec<u8>, u64>, key: &[u8]| sizes.get(key).copied().unwrap_or(0);
        for _ in 0..100_000 {
            let key = format!("key-{}", random.draw() % 2_000).into_bytes();
            let before = size_of(&sizes, &key);
            // Keys come, grow, shrink and go; few are very large.
            let after = match random.draw() % 4 {
                0 => 0,
                1 => before + before / 3,
                _ => 1 << (random.draw() % 24),
            };
            sizes.insert(key.clone(), after);
            if notes.resized(&key, before, after) {
                notes.clean_up(|key| size_of(&sizes, key));
            }
            assert!(notes.names.len() <= 2 * KEPT);
        }
        let mut expected: Vec<(u64, &[u8])> =
            sizes.iter().map(|(key, size)| (*size, key.as_slice())).collect();
        expected.sort_by(|one, other| other.cmp(one));
        assert_eq!(notes.largest(|key| size_of(&sizes, key))[..20], expected[..20]);
    }

    #[test]
    fn small_keys_take_the_place_of_large_ones_that_went() {
        let mut notes = BigKeys::default();
        let key = |n: usize| n.to_le_bytes();
        for n in 0..2 * KEPT {
            if notes.resized(&key(n), 0, 1 << 30) {
                notes.clean_up(|_| 1 << 30);
            }
        }
        assert!(!notes.resized(b"small", 0, LEAST), "larger ones are known");
        assert_eq!(notes.names.len(), KEPT);
        for n in 0..KEPT {
            if notes.resized(&key(n), 1 << 30, 0) {
                notes.clean_up(|_| 0);
            }
        }
        notes.resized(b"small", 0, LEAST);
        assert_eq!(notes.largest(|_| LEAST), [(LEAST, &b"small"[..])]);
    }
}
