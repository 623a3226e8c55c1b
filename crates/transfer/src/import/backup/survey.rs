//! The first pass over a backup: verifies every file, and finds out what an import would write.

use std::collections::BTreeMap;

use kvorum_backup::{Backup, ShardFile};
use kvorum_keyspace::{FEATURE_LEVEL, Slot, StoredKey, Tally};

use super::libraries::Libraries;
use super::mapping::KeyMapping;
use super::rules::CompactionRules;
use super::ticket::Outcomes;
use super::writer::{STEP_BYTES, require_permissions, working_bytes};
use crate::destination::permissions::PermissionCheck;
use crate::destination::slot_client::{KeyedCommand, SlotClient};
use crate::error::Result;
use crate::import::Args;
use crate::import::findings::Findings;
use crate::import::footprint::Footprint;
use crate::import::progress::Gauge;
use crate::net::keyspace::PAGE_KEYS;
use crate::net::slots::Slots;

#[derive(Default)]
pub(super) struct Survey<'a> {
    pub(super) findings: Findings,
    pub(super) files: Vec<FileSurvey<'a>>,
    pub(super) libraries: Libraries<'a>,
    pub(super) rules: CompactionRules,
    /// Whether a key that would be imported has a TTL.
    pub(super) has_ttls: bool,
    /// By database and slot of the target.
    growth: BTreeMap<(u32, Slot), Growth>,
    working_bytes: u64,
    /// Whether the target is empty or will be flushed, so that no key has to be looked up.
    starts_empty: bool,
}

pub(super) struct FileSurvey<'a> {
    pub(super) file: &'a ShardFile,
    pub(super) expected: Outcomes,
    /// Whether a selected key is the source of a compaction rule.
    pub(super) has_rule_sources: bool,
}

#[derive(Default)]
struct Growth {
    added: Tally,
    replaced_bytes: u64,
    /// A value that is built in pieces coexists with the one that it replaces.
    overlap_bytes: u64,
}

/// A selected key that has yet to be looked up on the target.
struct Candidate {
    db: u32,
    slot: Slot,
    name: Vec<u8>,
    tally: Tally,
    is_large: bool,
    working_bytes: u64,
    has_rule: bool,
}

impl<'a> Survey<'a> {
    pub(super) fn of(
        backup: &'a Backup<'_>,
        mapping: &KeyMapping<'_>,
        client: &mut SlotClient,
        args: &Args,
        gauge: &Gauge,
    ) -> Result<Survey<'a>> {
        let mut survey = Survey { starts_empty: args.flush || super::is_empty(client)?, ..Survey::default() };
        let router = mapping.router;
        let mut permissions = PermissionCheck::new(client.target(), router, args.flush)?;
        permissions.require_on_marker(router, &["GET", "SET value", "UNLINK"])?;
        gauge.total.set(backup.manifest.keys());
        for file in &backup.manifest.shards {
            let mut found = FileSurvey { file, expected: Outcomes::default(), has_rule_sources: false };
            let mut page: Vec<Candidate> = Vec::new();
            let libraries = backup.visit(file, |key| -> Result<()> {
                gauge.done.add(1);
                if let Some(candidate) = survey.examine(key, mapping, &mut found) {
                    mapping.with_target_key(key, |key| {
                        require_permissions(&mut permissions, router, candidate.db, key)
                    })?;
                    survey.has_ttls |= key.has_ttls();
                    page.push(candidate);
                }
                if page.len() >= PAGE_KEYS {
                    found.expected += survey.look_up(&std::mem::take(&mut page), client, args)?;
                }
                Ok(())
            })?;
            found.expected += survey.look_up(&page, client, args)?;
            survey.files.push(found);
            if mapping.selection().has_functions() {
                survey.findings.libraries = survey.findings.libraries.max(libraries.len() as u64);
                survey.libraries.0.push((file, libraries));
            }
        }
        permissions.finish(router, survey.findings.libraries > 0)?;
        Ok(survey)
    }

    /// What the import will do if the target does not change.
    pub(super) fn expected(&self) -> Outcomes {
        let mut sum = Outcomes::default();
        for found in &self.files {
            sum += found.expected;
        }
        sum
    }

    /// The additional memory that each shard needs.
    pub(super) fn footprint(&self, slots: &Slots) -> Footprint {
        let mut shards = BTreeMap::<usize, Growth>::new();
        for ((db, slot), growth) in &self.growth {
            let sum = shards.entry(slots.owner(*db, *slot)).or_default();
            let is_slot_in_use = growth.replaced_bytes > 0;
            sum.added.change(
                Tally::default(),
                if is_slot_in_use { growth.added } else { growth.added.with_slot() },
            );
            sum.replaced_bytes += growth.replaced_bytes;
            sum.overlap_bytes = sum.overlap_bytes.max(growth.overlap_bytes);
        }
        let mut footprint = Footprint::default();
        for (shard, sum) in shards {
            let peak_bytes = sum.added.bytes_at(FEATURE_LEVEL) + sum.overlap_bytes;
            footprint.add(shard, peak_bytes.saturating_sub(sum.replaced_bytes));
        }
        footprint.working_bytes = self.working_bytes;
        footprint
    }

    fn examine(
        &mut self,
        key: &StoredKey<'_>,
        mapping: &KeyMapping<'_>,
        found: &mut FileSurvey<'_>,
    ) -> Option<Candidate> {
        if !mapping.has_expired(key) {
            self.rules.note(key, mapping.selection());
        }
        let db = mapping.target_db(key)?;
        self.findings.keys += 1;
        if let Some(reason) = mapping.refusal(key) {
            self.findings.add(reason, key.name);
            return None;
        }
        let is_rule_source = key.rule_destinations().next().is_some();
        found.has_rule_sources |= is_rule_source;
        if mapping.has_expired(key) {
            found.expected.expired += 1;
            return None;
        }
        Some(mapping.with_target_key(key, |key| Candidate {
            db,
            slot: key.slot,
            name: key.name.to_vec(),
            tally: key.tally(),
            is_large: key.value_bytes() > STEP_BYTES,
            working_bytes: working_bytes(key),
            has_rule: is_rule_source || key.rule_source().is_some(),
        }))
    }

    fn look_up(&mut self, page: &[Candidate], client: &mut SlotClient, args: &Args) -> Result<Outcomes> {
        let mut outcomes = Outcomes::default();
        for of_db in page.chunk_by(|a, b| a.db == b.db) {
            let names = of_db.iter().map(|candidate| &candidate.name);
            let commands: Vec<_> =
                names.map(|key| KeyedCommand { key, words: vec![b"MEMORY", b"USAGE", key] }).collect();
            let usages =
                if self.starts_empty { Vec::new() } else { client.call_all(of_db[0].db, &commands)? };
            for (index, candidate) in of_db.iter().enumerate() {
                let existing_bytes = usages.get(index).and_then(kvorum_resp::client::Reply::integer::<u64>);
                if existing_bytes.is_some() && !args.replace {
                    outcomes.kept += 1;
                } else {
                    outcomes.written += 1;
                    self.note_write(candidate, existing_bytes.unwrap_or(0));
                }
            }
        }
        Ok(outcomes)
    }

    fn note_write(&mut self, candidate: &Candidate, replaced_bytes: u64) {
        self.working_bytes = self.working_bytes.max(candidate.working_bytes);
        let growth = self.growth.entry((candidate.db, candidate.slot)).or_default();
        growth.added.change(Tally::default(), candidate.tally);
        growth.replaced_bytes += replaced_bytes;
        if candidate.is_large {
            growth.overlap_bytes = growth.overlap_bytes.max(replaced_bytes);
        }
        if candidate.has_rule {
            self.rules.note_written(candidate.db, candidate.name.clone());
        }
    }
}
