//! The result of checking a source: its size, and the data that the target cannot take.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use super::footprint::Footprint;
use super::replay;
use crate::destination::model::{KeyVerdict, ShardModel};
use crate::destination::permissions::PermissionCheck;
use crate::destination::route::Router;
use crate::error::{Result, SourceError};
use crate::format::rdb::Entry;
use crate::format::value::kinds::ModuleCounts;
use crate::report::{counted, grouped, quoted, size};
use crate::selection::rules::LostRules;

/// Most reasons that are told apart.
const MAX_REASONS: usize = 100;

#[derive(Default)]
pub(super) struct Findings {
    pub(super) keys: u64,
    pub(super) libraries: u64,
    pub(super) commands: u64,
    /// The databases of the target that get keys.
    pub(super) databases: BTreeSet<u32>,
    pub(super) footprint: Footprint,
    pub(super) permissions: PermissionCheck,
    pub(super) lost_rules: LostRules,
    /// The slots that commands of an AOF use together.
    pub(super) slots_to_join: BTreeSet<u16>,
    /// Whether the target gets a time series.
    pub(super) has_series: bool,
    /// The JSON documents and probabilistic values that the target gets.
    pub(super) module_values: ModuleCounts,
    /// The first key that the target would reject and that a live transfer cannot skip, and the reason.
    rejected: Option<(Vec<u8>, String)>,
    /// Whether an AOF was too large to replay in memory.
    pub(super) has_unchecked_commands: bool,
    /// The number of values that were too large to decode, and the first key.
    unchecked: Option<(u64, String)>,
    /// For each reason, the number of cases and the first key.
    unsupported: BTreeMap<String, (u64, String)>,
}

impl Findings {
    pub(super) fn new(permissions: PermissionCheck) -> Findings {
        Findings { permissions, ..Findings::default() }
    }

    /// Counts, decodes and measures a key of the source, if it is selected.
    pub(super) fn check_key(
        &mut self,
        mut entry: Entry,
        router: &Router,
        model: &mut ShardModel,
    ) -> Result<()> {
        replay::note_skipped(router, &entry);
        if let Some(reason) = replay::refusal(router, &entry) {
            self.keys += 1;
            self.add(reason, &entry.key);
            return Ok(());
        }
        for rule in self.lost_rules.strip(router.rule_filter(), &mut entry) {
            self.add(rule.reason.to_owned(), &rule.keys[0]);
        }
        let Some(entry) = replay::on_target(router, entry) else { return Ok(()) };
        self.keys += 1;
        self.databases.insert(entry.db);
        let size = match model.measure(&entry)? {
            KeyVerdict::Accepted(size) => size,
            KeyVerdict::Unchecked(size) => {
                self.unchecked.get_or_insert_with(|| (0, quoted(&entry.key))).0 += 1;
                size
            }
            KeyVerdict::Rejected(reason) => {
                if entry.value.is_series() || entry.value.module_kind().is_some() {
                    router.skipped_keys.set(entry.db, entry.key.clone(), true);
                }
                if entry.value.module_kind().is_none() || router.redis_version.is_some() {
                    self.rejected.get_or_insert_with(|| (entry.key.clone(), reason.clone()));
                }
                self.add(reason, &entry.key);
                return Ok(());
            }
        };
        if !entry.has_expired(router.value_limits.now_ms) {
            self.footprint.add_key(router.shard_of(entry.db, &entry.key), &entry, size);
            self.has_series |= entry.value.is_series();
            self.module_values.add(entry.value.module_kind());
            self.permissions.require_key(router, &entry)?;
        }
        Ok(())
    }

    /// Notes a key or a command that the target cannot take. Returns whether the reason is new.
    pub(super) fn add(&mut self, mut reason: String, key: &[u8]) -> bool {
        if self.unsupported.len() >= MAX_REASONS && !self.unsupported.contains_key(&reason) {
            "other data".clone_into(&mut reason);
        }
        let (cases, _) = self.unsupported.entry(reason).or_insert_with(|| (0, quoted(key)));
        *cases += 1;
        *cases == 1
    }

    /// A live transfer cannot skip a key of a supported type: later commands would recreate a part of it, and
    /// the cutover would find it different. An import tracks JSON and probabilistic keys, so it can skip those.
    pub(super) fn require_skippable_live(&self) -> Result<()> {
        match self.rejected.clone() {
            Some((key, reason)) => Err(SourceError::NotSkippable { reason, key }.into()),
            None => Ok(()),
        }
    }

    pub(super) fn is_clean(&self) -> bool {
        self.unsupported.is_empty()
    }
}

impl fmt::Display for Findings {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (keys, commands) = (counted(self.keys, "key"), counted(self.commands, "command"));
        write!(out, "The source has {keys}, {} and {commands}.", counted(self.libraries, "library"))?;
        if !self.module_values.is_empty() {
            write!(out, "\nIt includes {}.", self.module_values)?;
        }
        write!(
            out,
            "\nIt needs {} of memory on the target, before replication.",
            size(self.footprint.total())
        )?;
        let remedy = "They may fail or need more memory; raise --validation-memory to check them.";
        if let Some((count, key)) = &self.unchecked {
            write!(out, "\nNot validated: {} (first key: {key}). {remedy}", counted(*count, "large value"))?;
        }
        if self.has_unchecked_commands {
            write!(out, "\nNot validated: some of the AOF's commands. {remedy}")?;
        }
        if !self.is_clean() {
            write!(out, "\nUnsupported data:")?;
        }
        for (reason, (cases, key)) in &self.unsupported {
            write!(out, "\n  {reason}: {} (first key: {key})", grouped(*cases))?;
        }
        for rule in self.lost_rules.active() {
            write!(out, "\nCannot keep the compaction rule {rule}.")?;
        }
        Ok(())
    }
}
