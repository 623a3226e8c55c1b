//! Replays an AOF in memory before the first write. Nothing else shows whether its commands succeed, or how large
//! the data becomes. It also computes the keys of [joined slots](super::joined).

use super::joined::JoinedKeys;
use super::walk::{Files, Unit};
use crate::destination::model::{KeyVerdict, ShardModel, is_out_of_memory};
use crate::destination::modules::BLOOM_FILTER_FULL;
use crate::destination::permissions::PermissionCheck;
use crate::destination::route::{JOINED, Route, Router, is_any, shown};
use crate::error::{Context, Error, FileError, Result, SourceError};
use crate::format::aof::Command;
use crate::format::rdb::Record;
use crate::format::value::Values;
use crate::import::findings::Findings;
use crate::import::footprint::Footprint;
use crate::import::progress::Gauge;
use crate::import::replay::on_target;
use crate::selection::commands::{SelectedEffect, selected_effects};

/// Raises the footprint to the peak of each shard. Notes if the data outgrew `--validation-memory`.
pub(super) fn rehearse(
    files: &Files,
    router: &Router,
    gauge: &Gauge,
    findings: &mut Findings,
) -> Result<JoinedKeys> {
    let has_joined = !findings.slots_to_join.is_empty();
    router.join(std::mem::take(&mut findings.slots_to_join));
    let Findings { footprint, permissions, .. } = findings;
    let new_model = || ShardModel::new(router.value_limits, router.databases().end);
    let shards = (0..router.shards()).map(|_| new_model()).collect();
    let mut rehearsal = Rehearsal { router, permissions, shards, joined: new_model(), is_complete: true };
    files.walk(Values::Keep, gauge, |file, _, unit| {
        // Permissions are checked to the end.
        if rehearsal.is_complete || has_joined || matches!(unit, Unit::Commands(_)) {
            rehearsal.apply(unit).in_file(&files.0[file].name)?;
            rehearsal.record_peaks(footprint);
        }
        Ok(())
    })?;
    let Rehearsal { joined, shards, is_complete, .. } = rehearsal;
    drop(shards);
    findings.has_unchecked_commands = !is_complete;
    JoinedKeys::take(joined, router, findings)
}

struct Rehearsal<'a> {
    router: &'a Router,
    permissions: &'a mut PermissionCheck,
    shards: Vec<ShardModel>,
    joined: ShardModel,
    /// Whether `shards` still have all their data. `joined` always has.
    is_complete: bool,
}

impl Rehearsal<'_> {
    /// Unsupported data is left out, because the first pass has reported it.
    fn apply(&mut self, unit: Unit) -> Result<()> {
        match unit {
            Unit::Record(Record::Key(entry)) => {
                let Some(entry) = on_target(self.router, entry) else { return Ok(()) };
                let shard = self.router.place_of(entry.db, &entry.key);
                let Some(model) = self.model(shard) else { return Ok(()) };
                let is_unchecked = matches!(model.insert(entry.db, &entry)?, KeyVerdict::Unchecked(_));
                self.check_memory(shard, is_unchecked)
            }
            Unit::Commands(commands) => commands.iter().try_for_each(|command| self.command(command)),
            Unit::Record(Record::Library(_)) | Unit::Ending(_) => Ok(()),
        }
    }

    /// `None` for a shard whose replay has stopped.
    fn model(&mut self, shard: usize) -> Option<&mut ShardModel> {
        match shard {
            JOINED => Some(&mut self.joined),
            _ if self.is_complete => Some(&mut self.shards[shard]),
            _ => None,
        }
    }

    /// Must follow each write to a model. `has_failed` says that the model lacked the memory for it.
    fn check_memory(&mut self, shard: usize, has_failed: bool) -> Result<()> {
        if shard == JOINED
            && (has_failed || self.joined.used_bytes() > self.router.value_limits.validation_bytes)
        {
            return Err(SourceError::JoinedSlotsTooLarge.into());
        }
        self.is_complete &= !has_failed;
        Ok(())
    }

    fn places(&self) -> impl Iterator<Item = usize> + use<> {
        (0..self.shards.len()).chain([JOINED])
    }

    fn record_peaks(&mut self, footprint: &mut Footprint) {
        let mut total = self.joined.used_bytes();
        for (shard, bytes) in self.shards.iter().map(ShardModel::used_bytes).enumerate() {
            footprint.raise_to(shard, bytes);
            total += bytes;
        }
        self.is_complete &= total <= self.router.value_limits.validation_bytes;
    }

    fn command(&mut self, command: &Command) -> Result<()> {
        if self.router.selection().is_everything() {
            return self.route(command.db, command.words());
        }
        for effect in selected_effects(self.router, command.db, &command.words()) {
            match effect {
                SelectedEffect::Command { db, words } => {
                    self.route(db, words.iter().map(Vec::as_slice).collect())?
                }
                // The models hold only selected keys.
                SelectedEffect::Purge { db } => {
                    self.permissions.require_on_marker(self.router, &["UNLINK"])?;
                    self.places().try_for_each(|shard| self.simulate(shard, db, &[b"FLUSHDB"]))?;
                }
                SelectedEffect::Unsupported(_) => {}
            }
        }
        Ok(())
    }

    fn route(&mut self, db: u32, words: Vec<&[u8]>) -> Result<()> {
        match self.router.route(db, words) {
            Route::Shards(commands) => {
                commands.iter().try_for_each(|(shard, words)| self.run(*shard, db, words))
            }
            Route::Flush(db, name) => {
                if self.router.has_pinned_databases() {
                    self.permissions.require(self.router, 0, &[b"FLUSHDB"])?;
                }
                self.places().try_for_each(|shard| self.run(shard, db, &[name]))
            }
            // As in the import, a library that is missing need not be deleted.
            Route::Function(words) => {
                self.permissions.require(self.router, 0, &words)?;
                self.simulate(0, 0, &words).or_else(|error| match is_any(words[1], &["DELETE"]) {
                    true => Ok(()),
                    false => Err(error),
                })
            }
            Route::Nowhere | Route::AcrossSlots(_) | Route::Unsupported(_) => Ok(()),
        }
    }

    fn run(&mut self, shard: usize, db: u32, words: &[&[u8]]) -> Result<()> {
        if shard != JOINED {
            self.permissions.require(self.router, db, words)?;
        }
        self.simulate(shard, db, words)
    }

    fn simulate(&mut self, shard: usize, db: u32, words: &[&[u8]]) -> Result<()> {
        let Some(model) = self.model(shard) else { return Ok(()) };
        let outcome = model.run(db, words);
        self.check_memory(shard, outcome.as_ref().is_err_and(is_out_of_memory))?;
        let Err(rejection) = outcome else { return Ok(()) };
        if is_out_of_memory(&rejection) || rejection.text() == BLOOM_FILTER_FULL {
            return Ok(());
        }
        let key = self.router.key_positions(words).first().map(|position| words[*position].to_vec());
        let failure = FileError::FailingCommand { name: shown(words[0]), reply: rejection.text().to_vec() };
        Err(Error::from(failure).at_key(key))
    }
}
