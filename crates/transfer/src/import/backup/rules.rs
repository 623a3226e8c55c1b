//! Tracks the compaction rules of time series, which are active only while two keys name each other. In a sharded database, they need one slot.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use kvorum_keyspace::{StoredKey, slot_of};

use crate::destination::slot_client::{KeyedCommand, SlotClient};
use crate::error::Result;
use crate::net::keyspace::PAGE_KEYS;
use crate::report::{counted, quoted};
use crate::selection::Selection;

/// Most rules that a message lists.
const SHOWN_RULES: usize = 10;

/// A rule, with the database and names of the target.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
struct Rule {
    db: u32,
    source: Vec<u8>,
    destination: Vec<u8>,
}

/// The rules of a backup that involve a selected key.
#[derive(Default)]
pub(super) struct CompactionRules {
    /// For each rule, how many of its two series name the other.
    mentions: BTreeMap<Rule, u8>,
    /// The series of these rules that the import writes.
    written: BTreeSet<(u32, Vec<u8>)>,
}

/// Rules that are active in the backup, but not on the target, each with the reason.
#[derive(Default, Debug)]
pub(crate) struct BrokenRules(Vec<(Rule, &'static str)>);

impl CompactionRules {
    /// Notes the rules of a key of the backup, which need not be selected itself.
    pub(super) fn note(&mut self, key: &StoredKey<'_>, selection: &Selection) {
        let Some(db) = selection.target_db(key.db.into()) else { return };
        let outgoing = key.rule_destinations().map(|destination| [key.name, destination]);
        for names in outgoing.chain(key.rule_source().map(|source| [source, key.name])) {
            if names.iter().any(|name| selection.contains(key.db.into(), name)) {
                let [source, destination] = names.map(|name| selection.target_key(name));
                *self.mentions.entry(Rule { db, source, destination }).or_default() += 1;
            }
        }
    }

    pub(super) fn note_written(&mut self, db: u32, name: Vec<u8>) {
        self.written.insert((db, name));
    }

    pub(super) fn is_restorable(&self, db: u32, source: &[u8], destination: &[u8]) -> bool {
        self.mentions.get(&Rule { db, source: source.to_vec(), destination: destination.to_vec() })
            == Some(&2)
    }

    /// Forgets and returns the rules that cannot work on the target.
    pub(super) fn remove_impossible(&mut self, client: &mut SlotClient) -> Result<BrokenRules> {
        let mut broken = BrokenRules::default();
        for rule in self.affected() {
            let unwritten =
                [&rule.source, &rule.destination].into_iter().find(|name| !self.is_written(rule.db, name));
            if client.target().slots.is_sharded(rule.db)
                && slot_of(&rule.source) != slot_of(&rule.destination)
            {
                broken
                    .0
                    .push((rule.clone(), "the keys are in different slots; use a --prefix with a hash tag"));
            } else if let Some(key) = unwritten {
                let exists = KeyedCommand { key, words: vec![b"EXISTS", key] };
                if client.call_all(rule.db, &[exists])?[0].integer() == Some(0_u8) {
                    broken.0.push((rule.clone(), "only one of the keys is selected; add a --match"));
                }
            }
        }
        for (rule, _) in &broken.0 {
            self.mentions.remove(rule);
        }
        Ok(broken)
    }

    /// Asks the target which rules of the written series are inactive.
    pub(super) fn find_inactive(&self, client: &mut SlotClient) -> Result<BrokenRules> {
        let rules: Vec<_> = self.affected().collect();
        let mut broken = BrokenRules::default();
        for page in rules.chunk_by(|a, b| a.db == b.db).flat_map(|of_db| of_db.chunks(PAGE_KEYS)) {
            let destinations = page.iter().map(|rule| &rule.destination);
            let commands: Vec<_> =
                destinations.map(|key| KeyedCommand { key, words: vec![b"TS.INFO", key] }).collect();
            for (rule, info) in page.iter().zip(client.try_all(page[0].db, &commands)?) {
                let (fields, _) = info.elements().as_chunks::<2>();
                if !fields
                    .iter()
                    .any(|[name, value]| name.bytes() == b"sourceKey" && value.bytes() == rule.source)
                {
                    broken.0.push(((*rule).clone(), "one of the keys has changed since the backup"));
                }
            }
        }
        Ok(broken)
    }

    /// The active rules with at least one series that the import writes.
    fn affected(&self) -> impl Iterator<Item = &Rule> {
        let active = self.mentions.iter().filter(|(_, mentions)| **mentions == 2).map(|(rule, _)| rule);
        active.filter(|rule| {
            self.is_written(rule.db, &rule.source) || self.is_written(rule.db, &rule.destination)
        })
    }

    fn is_written(&self, db: u32, name: &[u8]) -> bool {
        self.written.contains(&(db, name.to_vec()))
    }
}

impl BrokenRules {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

impl fmt::Display for BrokenRules {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{}:", counted(self.0.len() as u64, "compaction rule"))?;
        for (rule, reason) in self.0.iter().take(SHOWN_RULES) {
            write!(out, "\n  {} to {}: {reason}", quoted(&rule.source), quoted(&rule.destination))?;
        }
        if self.0.len() > SHOWN_RULES {
            write!(out, "\n  …")?;
        }
        Ok(())
    }
}
