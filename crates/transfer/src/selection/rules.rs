//! Finds the compaction rules that cannot work on the target, which needs both of their time series in one slot of database 0.

use std::collections::BTreeMap;
use std::fmt;

use kvorum_keyspace::slot_of;

use super::Selection;
use crate::format::rdb::Entry;
use crate::report::quoted;

const NOT_SELECTED: &str = "compaction rules with a key outside the selection";
const CROSS_SLOT: &str = "compaction rules across slots (require a pinned database, standalone mode, or a --prefix with a hash tag)";

/// A rule is active only if its source and its destination name each other.
const BOTH_KEYS: u8 = 2;

/// Decides which rules a target can keep.
#[derive(Clone, Copy)]
pub(crate) struct RuleFilter<'a> {
    pub(crate) selection: &'a Selection,
    /// Whether the target's database 0 is sharded. Its other databases never are.
    pub(crate) has_slots: bool,
}

impl RuleFilter<'_> {
    /// Why the rule between two keys of the source is lost, in the plural. `None` also if neither key is selected.
    pub(crate) fn refusal(self, db: u32, keys: [&[u8]; 2]) -> Option<&'static str> {
        let slot = |key| slot_of(&self.selection.target_key(key));
        let has_slots = self.has_slots && self.selection.target_db(db) == Some(0);
        match keys.map(|key| self.selection.contains(db, key)) {
            [false, false] => None,
            [true, true] => (has_slots && slot(keys[0]) != slot(keys[1])).then_some(CROSS_SLOT),
            _ => Some(NOT_SELECTED),
        }
    }

    /// Removes the rules that the target cannot keep from a key of the source, and returns them.
    pub(crate) fn strip(self, entry: &mut Entry) -> Vec<LostRule> {
        let mut lost = Vec::new();
        let Some(series) = entry.value.series_mut() else { return lost };
        let mut is_lost = |keys: [&[u8]; 2]| {
            let reason = self.refusal(entry.db, keys);
            lost.extend(reason.map(|reason| LostRule {
                db: entry.db,
                keys: keys.map(<[u8]>::to_vec),
                reason,
            }));
            reason.is_some()
        };
        series.head.rules.retain(|rule| !is_lost([&entry.key, &rule.destination]));
        series.head.source.take_if(|source| is_lost([source, &entry.key]));
        lost
    }
}

/// A rule, with the database and names of the source.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct LostRule {
    db: u32,
    /// The source and the destination.
    pub(crate) keys: [Vec<u8>; 2],
    pub(crate) reason: &'static str,
}

impl fmt::Display for LostRule {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [source, destination] = &self.keys;
        write!(out, "{} to {} in database {}", quoted(source), quoted(destination), self.db)
    }
}

/// For each rule that was stripped, how many of its keys have named it.
#[derive(Default)]
pub(crate) struct LostRules(BTreeMap<LostRule, u8>);

impl LostRules {
    /// Strips a key, selected or not. Returns each rule once, as soon as it is known to be active.
    pub(crate) fn strip(&mut self, filter: RuleFilter<'_>, entry: &mut Entry) -> Vec<LostRule> {
        let is_verified = entry.value.series().is_some_and(|series| series.has_verified_rules);
        let mut lost = filter.strip(entry);
        lost.retain(|rule| {
            let mentions = self.0.entry(rule.clone()).or_default();
            if *mentions == BOTH_KEYS {
                return false;
            }
            *mentions = if is_verified { BOTH_KEYS } else { *mentions + 1 };
            *mentions == BOTH_KEYS
        });
        lost
    }

    pub(crate) fn active(&self) -> impl Iterator<Item = &LostRule> {
        self.0.iter().filter(|(_, mentions)| **mentions == BOTH_KEYS).map(|(rule, _)| rule)
    }
}
