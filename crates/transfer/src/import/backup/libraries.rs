//! Restores function libraries. Each shard of a backup has its own, so a shard of the target gets those that served its slots.

use std::collections::{BTreeMap, BTreeSet};

use kvorum_backup::ShardFile;

use super::BackupImportError;
use crate::destination::slot_client::SlotClient;
use crate::error::Result;
use crate::net::connection::Connection;
use crate::net::slots::Slots;

/// The source code of libraries by name, for each shard of the backup.
#[derive(Default)]
pub(super) struct Libraries<'a>(pub(super) Vec<(&'a ShardFile, BTreeMap<String, Vec<u8>>)>);

impl Libraries<'_> {
    /// Counts the libraries that [`load`](Self::load) would write, and rejects those that would conflict.
    pub(super) fn check(&self, client: &mut SlotClient, replace: bool) -> Result<u64> {
        self.for_each_needed(client, replace, |_, _| Ok(()))
    }

    /// Loads the missing libraries, or with `replace` all of them.
    pub(super) fn load(&self, client: &mut SlotClient, replace: bool) -> Result<()> {
        let command: &[&[u8]] =
            if replace { &[b"FUNCTION", b"LOAD", b"REPLACE"] } else { &[b"FUNCTION", b"LOAD"] };
        self.for_each_needed(client, replace, |connection, source| {
            match connection.call(&[command, &[source]].concat()) {
                // A slot migration or a client has installed it in the meantime.
                Err(error)
                    if error.reply().is_some_and(|reply| reply.as_bytes().ends_with(b"' already exists")) =>
                {
                    Ok(())
                }
                outcome => outcome.map(drop),
            }
        })?;
        Ok(())
    }

    fn for_each_needed(
        &self,
        client: &mut SlotClient,
        replace: bool,
        action: impl Fn(&mut Connection, &[u8]) -> Result<()>,
    ) -> Result<u64> {
        if self.0.iter().all(|(_, libraries)| libraries.is_empty()) {
            return Ok(0);
        }
        let mut needed = BTreeSet::new();
        client.on_every_shard(|connection, slots, shard| {
            let listed = connection.call(&["FUNCTION", "LIST"])?;
            let existing: BTreeSet<_> =
                listed.elements().iter().map(|library| library.element(1).text()).collect();
            let mut sources = BTreeMap::new();
            for (name, source) in
                self.of_shard(slots, shard).filter(|(name, _)| replace || !existing.contains(*name))
            {
                if *sources.entry(name).or_insert(source) != source {
                    return Err(BackupImportError::LibraryConflict(name.clone()).into());
                }
                needed.insert(name.clone());
            }
            sources.into_values().try_for_each(|source| action(connection, source))
        })?;
        Ok(needed.len() as u64)
    }

    fn of_shard(&self, slots: &Slots, shard: usize) -> impl Iterator<Item = (&String, &Vec<u8>)> {
        let owned: Vec<_> = slots.owned_by(shard).collect();
        let overlapping =
            self.0.iter().filter(move |(file, _)| owned.iter().any(|slot| file.slots.contains(*slot)));
        overlapping.flat_map(|(_, libraries)| libraries)
    }
}
