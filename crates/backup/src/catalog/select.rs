//! Turns a location, a cluster and a time into one backup, for every command that reads backups.

use crate::archive::{self, RecoveryTarget};
use crate::catalog::Catalog;
use crate::manifest::{MANIFEST, Manifest};
use crate::read::Backup;
use crate::store::Store;
use anyhow::{Context, Result};
use kvorum_cluster::Mode;
use std::path::{Path, PathBuf};
use tempfile::TempDir;

/// Which backup of a location to use. The default is the newest backup of the cluster that has replaced all others.
#[derive(Clone, Debug, Default)]
pub struct BackupSelector {
    /// A cluster ID, or its beginning.
    pub cluster: Option<String>,
    /// A point in the log archive.
    pub at: Option<RecoveryTarget>,
    /// Without `at`, use the whole log archive instead of only the newest backup.
    pub prefers_archive: bool,
    /// The directory for a temporary copy of the backup. Default: [`temporary_dir`].
    pub work_dir: Option<PathBuf>,
}

/// A backup that owns its store. Dropping it deletes any temporary copy.
pub struct SelectedBackup {
    store: Store,
    folder: String,
    manifest: Manifest,
    description: String,
    flags: Vec<(&'static str, String)>,
    work_dir: PathBuf,
    temporary: Option<TempDir>,
}

impl BackupSelector {
    /// Finds the backup, or builds it from the log archive.
    ///
    /// # Errors
    /// See [`CatalogError`](crate::CatalogError). An older backup is never taken in place of a corrupt one.
    pub fn select(&self, location: &str) -> Result<SelectedBackup> {
        let store = Store::open(location)?;
        let catalog = Catalog::read(&store)?;
        let newest = catalog.choose(self.cluster.as_deref())?.newest();
        let work_dir = self.work_dir.clone().unwrap_or_else(temporary_dir);
        let cluster_id = newest.manifest.cluster_id.clone();
        let mut target = self.at;
        if target.is_none() && self.prefers_archive {
            target = archive::default_target(&store, &newest.manifest)?;
        }
        let mut warning = archive::check_end(&store, &newest.manifest, target)?.unwrap_or_default();
        if target == Some(RecoveryTarget::Latest) {
            warning += &archive::unusable_end(&store, &cluster_id)?.unwrap_or_default();
            if !archive::supersedes(&store, &cluster_id, newest.manifest.at_ms)? {
                target = None;
                let reached = archive::Timestamp(newest.manifest.at_ms);
                warning +=
                    &format!("Reached {reached}, the time of this backup. Later writes are missing.\n");
            }
        }
        if let Some(target) = target {
            let (temporary, into) = temporary_store(&work_dir)?;
            let _progress = store.reads.show("Replaying the log archive", 0);
            let replayed = archive::materialize(&store, &cluster_id, target, &into)
                .map_err(|error| error.or_backup(newest.manifest.at_ms, target))?;
            let summary = replayed.manifest.describe(&store.location(&archive::folder(&cluster_id)));
            let reached = replayed.reached.to_string();
            return Ok(SelectedBackup {
                folder: String::new(),
                description: format!("{summary}{replayed}{warning}"),
                manifest: replayed.manifest,
                flags: vec![("--from", store.to_string()), ("--cluster", cluster_id), ("--at", reached)],
                store: into,
                work_dir,
                temporary: Some(temporary),
            });
        }
        Ok(SelectedBackup {
            folder: newest.folder.clone(),
            manifest: newest.manifest.clone(),
            description: newest.manifest.describe(&newest.location()) + &warning,
            flags: vec![("--from", newest.location())],
            store,
            work_dir,
            temporary: None,
        })
    }
}

impl SelectedBackup {
    /// The backup.
    pub fn backup(&self) -> Backup<'_> {
        Backup { store: &self.store, folder: self.folder.clone(), manifest: self.manifest.clone() }
    }

    /// Lines that say what was selected.
    pub fn describe(&self) -> String {
        self.description.clone()
    }

    /// The flags that select the same data on another machine, even after further backups.
    pub fn flags(&self) -> &[(&'static str, String)] {
        &self.flags
    }

    /// Copies a remote backup to the work directory if a restore with these shards and this mode would read its
    /// files repeatedly.
    ///
    /// # Errors
    /// Those of the store and the disk, and wrong checksums.
    pub fn cache_for(&mut self, shards: Option<u16>, mode: Option<Mode>) -> Result<()> {
        if !self.manifest.has_shards(shards, mode) && self.store.is_remote() {
            let (temporary, store) = temporary_store(&self.work_dir)?;
            self.backup().download(temporary.path())?;
            self.store = store;
            self.folder.clear();
            self.temporary = Some(temporary);
        }
        Ok(())
    }
}

/// Whether the store is a backup, or has one in a folder.
///
/// # Errors
/// Those of the store.
pub fn holds_backups(store: &Store) -> Result<bool> {
    for folder in Backup::folders(store)? {
        if store.len(&format!("{folder}{MANIFEST}"))?.is_some() {
            return Ok(true);
        }
    }
    Ok(false)
}

/// The first writable one of TMPDIR, `KVORUM_DIR` and the current directory. In a container, only the data volume is.
pub fn temporary_dir() -> PathBuf {
    let candidates =
        [Some(std::env::temp_dir()), std::env::var_os("KVORUM_DIR").map(PathBuf::from), Some(".".into())];
    let writable = candidates.into_iter().flatten().find(|dir| tempfile::tempfile_in(dir).is_ok());
    writable.unwrap_or_else(std::env::temp_dir)
}

fn temporary_store(work_dir: &Path) -> Result<(TempDir, Store)> {
    let failed =
        || format!("cannot create a directory in {}; choose another with --work-dir", work_dir.display());
    // A backup is unencrypted, and the work directory may be shared with other users.
    let private = std::os::unix::fs::PermissionsExt::from_mode(0o700);
    let created = tempfile::Builder::new().prefix("kvorum-backup-").permissions(private).tempdir_in(work_dir);
    let temporary = created.with_context(failed)?;
    let store = Store::open(temporary.path().to_str().with_context(failed)?)?;
    Ok((temporary, store))
}
