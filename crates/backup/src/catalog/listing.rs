//! Summarises the newest backups of a store for the web console. Only manifests are read.

use crate::read::Backup;
use crate::store::Store;
use crate::store::concurrent::{self, BATCH_REQUESTS};
use anyhow::Result;
use kvorum_node::StoredBackup;

/// The number of folders that are read.
const MAX_LISTED: usize = 100;

/// The newest backups. A folder without a manifest is incomplete, and is left out.
pub(crate) fn newest_backups(store: &Store) -> Result<Vec<StoredBackup>> {
    let folders = Backup::folders(store)?;
    let newest = &folders[folders.len().saturating_sub(MAX_LISTED)..];
    let read = |folder: &String| summary(store, folder);
    Ok(newest.chunks(BATCH_REQUESTS).flat_map(|batch| concurrent::map(batch, read)).flatten().collect())
}

fn summary(store: &Store, folder: &str) -> Option<StoredBackup> {
    let location = store.location(folder);
    Some(match Backup::open(store, folder.to_owned()).transpose()? {
        Ok(Backup { manifest, .. }) => StoredBackup {
            location,
            at_ms: manifest.at_ms,
            keys: manifest.keys(),
            bytes: manifest.bytes(),
            cluster_id: manifest.cluster_id,
            error: None,
        },
        Err(error) => StoredBackup { location, error: Some(format!("{error:#}")), ..StoredBackup::default() },
    })
}
