//! Moves the data of a closed group out of a running host, and gives a new group its first state there.

use std::{io, path::Path};

use futures::future::BoxFuture;

use super::offline::{Beginning, begin_with};
use super::{Host, HostInner, READ_BYTES};
use crate::env::disk::has_files;
use crate::snapshot::{SnapshotConfig, SnapshotStore};
use crate::state_machine::Image;
use crate::wal::{GroupId, Wal, finish};

impl Host {
    /// See [`begin_with`]. The group must be [forgotten](Host::forget), or new.
    pub fn begin(
        &self,
        me: u64,
        beginning: Beginning,
        image: Box<dyn Image>,
    ) -> BoxFuture<'_, io::Result<()>> {
        Box::pin(async move {
            let HostInner { wal, environment, snapshot_config, .. } = &*self.shared;
            let unthrottled = SnapshotConfig { bytes_per_second: 0, ..snapshot_config.clone() };
            begin_with(wal, &unthrottled, environment, me, beginning, image).await
        })
    }

    /// Copies the entries of a closed group into another log, durably. A corrupt entry ends the copy.
    pub fn copy_log<'a>(&'a self, group: GroupId, to: &'a Wal) -> BoxFuture<'a, io::Result<()>> {
        Box::pin(async move {
            let original = self.shared.wal.group(group);
            let copy = to.group(group);
            let state = original.state();
            if let Some(purged) = state.purged {
                finish(|done| copy.purge_to(purged, done)).await?;
            }
            let mut next = state.purged.map_or(0, |purged| purged.index + 1);
            let end = state.last.map_or(0, |last| last.index + 1);
            while next < end {
                let records = match original
                    .read(next..end, READ_BYTES)
                    .or_else(|_| original.read(next..end, 1))
                {
                    Err(error) if error.kind() == io::ErrorKind::InvalidData => {
                        tracing::error!(%error, group = group.0, "the copy of a log ends at a corrupt entry");
                        break;
                    }
                    records => records?,
                };
                next = records.last().ok_or_else(|| crate::state_machine::missing(next))?.index + 1;
                finish(|done| copy.append(records, done)).await?;
            }
            Ok(())
        })
    }

    /// Moves the snapshots of a closed group into another directory of snapshots, durably. Does nothing if that
    /// directory has the group already.
    ///
    /// # Errors
    /// Those of the disk.
    pub fn move_snapshots(&self, group: GroupId, to: &Path) -> io::Result<()> {
        let HostInner { wal, environment, snapshot_config, .. } = &*self.shared;
        let disk = wal.disk();
        let elsewhere = SnapshotConfig { dir: to.to_owned(), ..snapshot_config.clone() };
        let source =
            SnapshotStore::open(wal.disk(), snapshot_config, group.0, environment.clone(), wal.space())?;
        let target =
            SnapshotStore::of_group(wal.disk(), &elsewhere, group.0, environment.clone(), wal.space());
        if has_files(&*disk, source.dir())? && !has_files(&*disk, target.dir())? {
            disk.rename(source.dir(), target.dir())?;
        }
        disk.sync_dir(to)?;
        disk.sync_dir(&snapshot_config.dir)
    }
}
