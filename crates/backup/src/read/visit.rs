//! Presents the keys of a backup one at a time, so that reading needs memory for the largest value only.

use crate::{Backup, ShardFile};
use anyhow::anyhow;
use kvorum_keyspace::{Purpose, StoredKey, placement_slot};
use std::collections::BTreeMap;
use std::io;

/// Why [`Backup::visit`] stopped.
#[derive(Debug, thiserror::Error)]
pub enum VisitError<E> {
    /// The file is missing, unreadable or corrupt.
    #[error("{0:#}")]
    Unreadable(anyhow::Error),
    /// The visitor returned an error.
    #[error(transparent)]
    Visitor(E),
}

impl Backup<'_> {
    /// Calls `visitor` for each key that a shard owns, ordered by database and slot. Returns the source code of the shard's function
    /// libraries by name.
    ///
    /// # Errors
    /// The first error of the visitor, or the first fault in the file. The visitor sees only bytes with a valid checksum.
    pub fn visit<E>(
        &self,
        file: &ShardFile,
        mut visitor: impl FnMut(&StoredKey<'_>) -> Result<(), E>,
    ) -> Result<BTreeMap<String, Vec<u8>>, VisitError<E>> {
        let offset = kvorum_cluster::clock_offset(&self.manifest.settings);
        let mut keys = 0;
        let mut failure = None;
        let mut visit_owned = |key: &StoredKey<'_>| {
            if !file.slots.contains(placement_slot(key.db, key.slot)) {
                return Ok(());
            }
            keys += 1;
            visitor(&key.in_wall_time(offset)).map_err(|error| {
                failure = Some(error);
                io::Error::other("stopped by the visitor")
            })
        };
        let loaded = self.load_for(file, Purpose::Visit(&mut visit_owned));
        if let Some(error) = failure {
            return Err(VisitError::Visitor(error));
        }
        let shard = loaded.map_err(VisitError::Unreadable)?;
        if keys != file.keys || shard.applied() != Some(file.index) {
            let mismatch = anyhow!("{} of {} does not match the manifest", file.name(), self.location());
            return Err(VisitError::Unreadable(mismatch));
        }
        let libraries = shard.keyspace().library_sources();
        Ok(libraries.map(|(name, source)| (name.to_owned(), source.to_vec())).collect())
    }
}
