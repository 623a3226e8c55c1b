//! Hands the keys and commands of one stream to its sink, and stops at those that the target cannot take.
//!
//! Callers pass the databases and names of the source; the selection is applied here.

use std::sync::Arc;

use super::findings::Findings;
use super::progress::Gauge;
use crate::destination::route::{JOINED, Route, Router, needs_one_slot};
use crate::destination::sink::Sink;
use crate::error::{Result, SourceError};
use crate::export::libraries::name_of;
use crate::format::aof::Command;
use crate::format::rdb::{Entry, Record};
use crate::report::{quoted, warn};
use crate::selection::commands::{SelectedEffect, selected_effects};
use crate::selection::rules::LostRules;

pub(super) struct Replay {
    pub(super) sink: Sink,
    pub(super) gauge: Arc<Gauge>,
    pub(super) router: Arc<Router>,
    /// The data that were left out; `None` when nothing may be.
    skipped: Option<Findings>,
    lost_rules: LostRules,
}

/// The reason why the target cannot take a key.
pub(super) fn refusal(router: &Router, entry: &Entry) -> Option<String> {
    if !router.selection().contains(entry.db, &entry.key) {
        return None;
    }
    router.refuses_database(entry.db).or_else(|| router.refuses_value(&entry.value))
}

/// Records whether a key of the source is a module value that the target does not get.
pub(super) fn note_skipped(router: &Router, entry: &Entry) {
    // If the target lacks a type, it gets none of its commands anyway.
    let takes_commands = entry.value.module_kind().is_some_and(|kind| router.modules.unmet(kind).is_none());
    if takes_commands || entry.value.is_series() || entry.value.is_oversized() {
        set_skipped(router, entry.db, &entry.key, refusal(router, entry).is_some());
    }
}

/// Records whether replayed commands and the comparison leave out a module key of the source.
pub(super) fn set_skipped(router: &Router, source_db: u32, key: &[u8], is_skipped: bool) {
    if let Some(db) = router.selection().target_db(source_db) {
        router.skipped_keys.set(db, router.selection().target_key(key), is_skipped);
    }
}

/// A key with its database and name on the target; `None` if it is not selected or not supported.
pub(super) fn on_target(router: &Router, mut entry: Entry) -> Option<Entry> {
    if refusal(router, &entry).is_some() {
        return None;
    }
    router.rule_filter().strip(&mut entry);
    if let Some((series, version)) = entry.value.series_mut().zip(router.series.version()) {
        series.head.limit_version(version);
    }
    match router.selection().apply(Record::Key(entry))? {
        Record::Key(entry) => Some(entry),
        Record::Library(_) => None,
    }
}

/// The word by which a user recognises a command; mostly its key.
pub(super) fn subject(command: &Command) -> &[u8] {
    command.words().get(1).copied().unwrap_or_default()
}

impl Replay {
    pub(super) fn new(sink: Sink, router: &Arc<Router>, gauge: &Arc<Gauge>, may_skip: bool) -> Replay {
        let skipped = may_skip.then(Findings::default);
        Replay {
            sink,
            gauge: Arc::clone(gauge),
            router: Arc::clone(router),
            skipped,
            lost_rules: LostRules::default(),
        }
    }

    pub(super) fn record(&mut self, record: Record) -> Result<()> {
        if let Record::Key(entry) = &record {
            note_skipped(&self.router, entry);
        }
        match self.convert(record)? {
            Some(Record::Key(entry)) => self.key(entry),
            Some(Record::Library(source)) if self.router.selection().has_functions() => {
                self.sink.function(&[b"FUNCTION", b"LOAD", b"REPLACE", &source])
            }
            _ => Ok(()),
        }
    }

    fn key(&mut self, mut entry: Entry) -> Result<()> {
        if let Some(reason) = refusal(&self.router, &entry) {
            return self.skip(reason, &entry.key);
        }
        // The check has listed those of a snapshot, but a running server can get new rules.
        if entry.value.series().is_some_and(|series| series.has_verified_rules) {
            for rule in self.lost_rules.strip(self.router.rule_filter(), &mut entry) {
                self.skip(rule.reason.to_owned(), &rule.keys[0])?;
                warn(format_args!("dropping the compaction rule {rule}"));
            }
        }
        let Some(entry) = on_target(&self.router, entry) else { return Ok(()) };
        self.gauge.keys.add(1);
        if self.router.place_of(entry.db, &entry.key) == JOINED {
            return Ok(());
        }
        self.sink.key(entry)
    }

    /// The part of a selected record that the target of an export can hold.
    fn convert(&mut self, record: Record) -> Result<Option<Record>> {
        let Some(version) = self.router.redis_version else { return Ok(Some(record)) };
        if let Some(reason) = version.loss(&record)? {
            self.skip(reason, name_of(&record))?;
        }
        version.convert(record)
    }

    pub(super) fn delete(&mut self, db: u32, key: &[u8]) -> Result<()> {
        match self.router.refuses_database(db) {
            Some(_) => Ok(()),
            None => self.route_selected(db, vec![b"DEL", key], key),
        }
    }

    pub(super) fn command(&mut self, command: &Command) -> Result<()> {
        let words = command.words();
        let subject = words.get(1).copied().unwrap_or_default();
        self.route_selected(command.db, words, subject)
    }

    fn route_selected(&mut self, source_db: u32, words: Vec<&[u8]>, subject: &[u8]) -> Result<()> {
        if self.router.selection().is_everything() {
            return self.route(source_db, words, subject);
        }
        for effect in selected_effects(&self.router, source_db, &words) {
            match effect {
                SelectedEffect::Command { db, words } => {
                    self.route(db, words.iter().map(Vec::as_slice).collect(), subject)?
                }
                SelectedEffect::Purge { db } => self.sink.purge(db, self.router.selection())?,
                SelectedEffect::Unsupported(reason) => self.skip(reason, subject)?,
            }
        }
        Ok(())
    }

    fn route(&mut self, db: u32, words: Vec<&[u8]>, subject: &[u8]) -> Result<()> {
        let name = words[0];
        let is_deletion = matches!(name, b"DEL" | b"UNLINK" | b"HDEL");
        match self.router.route(db, words) {
            Route::Nowhere => return Ok(()),
            Route::Unsupported(reason) => return self.skip(reason, subject),
            Route::AcrossSlots(_) => return self.skip(needs_one_slot(name), subject),
            Route::Function(words) => self.sink.function(&words)?,
            Route::Flush(db, name) => self.sink.flush(db, name),
            Route::Shards(commands) => {
                for (shard, words) in commands.iter().filter(|(shard, _)| *shard != JOINED) {
                    self.sink.command(*shard, db, words)?;
                }
            }
        }
        self.gauge.commands.add(1);
        self.gauge.writes.add((!is_deletion).into());
        Ok(())
    }

    pub(super) fn may_skip(&self) -> bool {
        self.skipped.is_some()
    }

    pub(super) fn skip(&mut self, reason: String, key: &[u8]) -> Result<()> {
        let Some(skipped) = &mut self.skipped else {
            return Err(SourceError::Unsupported { reason, key: key.to_vec() }.into());
        };
        if skipped.add(reason.clone(), key) {
            warn(format_args!("skipping {reason}; first key: {}", quoted(key)));
        }
        Ok(())
    }
}
