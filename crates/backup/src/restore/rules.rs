//! Compaction rules that work only in standalone mode, because their two time series are in different slots of database 0.

use kvorum_keyspace::{StoredKey, slot_of};
use std::collections::BTreeSet;
use std::fmt;

/// A message names at most this many rules.
const NAMED_RULES: usize = 10;

/// A source and a destination.
type Link = (Vec<u8>, Vec<u8>);

/// The links between slots, as each end records them. A rule is active only if both ends agree.
#[derive(Clone, Debug, Default)]
pub(crate) struct CrossSlotRules {
    of_sources: BTreeSet<Link>,
    of_destinations: BTreeSet<Link>,
}

impl CrossSlotRules {
    pub(crate) fn add(&mut self, key: &StoredKey<'_>) {
        // Cluster mode keeps the other databases whole.
        if key.db != 0 {
            return;
        }
        let is_elsewhere = |other: &&[u8]| slot_of(other) != key.slot;
        for destination in key.rule_destinations().filter(is_elsewhere) {
            self.of_sources.insert((key.name.to_vec(), destination.to_vec()));
        }
        if let Some(source) = key.rule_source().filter(is_elsewhere) {
            self.of_destinations.insert((source.to_vec(), key.name.to_vec()));
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.of_sources.is_disjoint(&self.of_destinations)
    }
}

/// Starts a line for each rule.
impl fmt::Display for CrossSlotRules {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut active = self.of_sources.intersection(&self.of_destinations);
        for (source, destination) in active.by_ref().take(NAMED_RULES) {
            write!(f, "\n  \"{}\" -> \"{}\"", source.escape_ascii(), destination.escape_ascii())?;
        }
        match active.count() {
            0 => Ok(()),
            more => write!(f, "\n  and {more} more"),
        }
    }
}
