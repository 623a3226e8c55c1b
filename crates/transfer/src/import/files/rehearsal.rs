//! Replays an AOF in memory before the first write. Nothing else shows whether its commands succeed, or how large
//! the data becomes.

use super::walk::{Files, Unit};
use crate::destination::model::{KeyVerdict, ShardModel, is_out_of_memory};
use crate::destination::modules::BLOOM_FILTER_FULL;
use crate::destination::permissions::PermissionCheck;
use crate::destination::route::{Route, Router, is_any, shown};
use crate::error::{Context, Error, FileError, Result};
use crate::format::aof::Command;
use crate::format::rdb::Record;
use crate::format::value::Values;
use crate::import::findings::Findings;
use crate::import::footprint::Footprint;
use crate::import::progress::Gauge;
use crate::import::replay::on_target;
use crate::selection::commands::{SelectedEffect, selected_effects};

/// Raises the footprint to the peak of each shard. Returns false if the data outgrew `--validation-memory`.
pub(super) fn rehearse(
    files: &Files,
    router: &Router,
    gauge: &Gauge,
    findings: &mut Findings,
) -> Result<bool> {
    let Findings { footprint, permissions, .. } = findings;
    let shards = (0..router.shards()).map(|_| ShardModel::new(router.value_limits, router.databases().end));
    let mut rehearsal = Rehearsal { router, permissions, shards: shards.collect(), is_complete: true };
    files.walk(Values::Keep, gauge, |file, _, unit| {
        // Permissions are checked to the end.
        if rehearsal.is_complete || matches!(unit, Unit::Commands(_)) {
            rehearsal.apply(unit).in_file(&files.0[file].name)?;
            rehearsal.record_peaks(footprint);
        }
        Ok(())
    })?;
    Ok(rehearsal.is_complete)
}

struct Rehearsal<'a> {
    router: &'a Router,
    permissions: &'a mut PermissionCheck,
    shards: Vec<ShardModel>,
    is_complete: bool,
}

impl Rehearsal<'_> {
    /// Unsupported data is left out, because the first pass has reported it.
    fn apply(&mut self, unit: Unit) -> Result<()> {
        match unit {
            Unit::Record(Record::Key(entry)) => {
                let Some(entry) = on_target(self.router, entry) else { return Ok(()) };
                let verdict =
                    self.shards[self.router.shard_of(entry.db, &entry.key)].insert(entry.db, &entry)?;
                self.is_complete &= !matches!(verdict, KeyVerdict::Unchecked(_));
                Ok(())
            }
            Unit::Commands(commands) => commands.iter().try_for_each(|command| self.command(command)),
            Unit::Record(Record::Library(_)) | Unit::Ending(_) => Ok(()),
        }
    }

    fn record_peaks(&mut self, footprint: &mut Footprint) {
        let mut total = 0;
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
                    (0..self.shards.len()).try_for_each(|shard| self.simulate(shard, db, &[b"FLUSHDB"]))?;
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
                (0..self.shards.len()).try_for_each(|shard| self.run(shard, db, &[name]))
            }
            // As in the import, a library that is missing need not be deleted.
            Route::Function(words) => {
                self.permissions.require(self.router, 0, &words)?;
                self.simulate(0, 0, &words).or_else(|error| match is_any(words[1], &["DELETE"]) {
                    true => Ok(()),
                    false => Err(error),
                })
            }
            Route::Nowhere | Route::Unsupported(_) => Ok(()),
        }
    }

    fn run(&mut self, shard: usize, db: u32, words: &[&[u8]]) -> Result<()> {
        self.permissions.require(self.router, db, words)?;
        self.simulate(shard, db, words)
    }

    fn simulate(&mut self, shard: usize, db: u32, words: &[&[u8]]) -> Result<()> {
        if !self.is_complete {
            return Ok(());
        }
        let Err(rejection) = self.shards[shard].run(db, words) else { return Ok(()) };
        self.is_complete &= !is_out_of_memory(&rejection);
        if !self.is_complete || rejection.text() == BLOOM_FILTER_FULL {
            return Ok(());
        }
        let key = self.router.key_positions(words).first().map(|position| words[*position].to_vec());
        let failure = FileError::FailingCommand { name: shown(words[0]), reply: rejection.text().to_vec() };
        Err(Error::from(failure).at_key(key))
    }
}
