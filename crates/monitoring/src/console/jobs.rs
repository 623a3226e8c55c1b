//! The JSON behind the view of slot migrations and backups.

use super::Console;
use super::exchange::Topic;
use crate::health::overview::{Overview, Report};
use crate::jobs::backups::RunningBackup;
use kvorum_cluster::Moves;
use kvorum_node::BackupListing;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use std::collections::BTreeMap;

/// A server's `backup-to`.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct BackupStore {
    server: u64,
    /// Empty if it has no schedule.
    location: String,
    /// `None` until the first listing has finished.
    listing: Option<BackupListing>,
}

impl Console {
    /// Fills in the progress of migrations and backups.
    pub(super) fn add_jobs(&self, overview: &mut Overview, moves: &Moves, reports: &BTreeMap<u64, Report>) {
        let reported = reports.values().flat_map(|report| report.migrations.clone()).collect();
        let mut tracker = self.migrations.lock();
        overview.migration = tracker.update(moves, &reported, overview.now_ms);
        overview.migrations = tracker.rows(moves, &overview.databases);
        let memory: Vec<u64> =
            overview.shards.iter().map(|it| it.data.map_or(0, |data| data.bytes)).collect();
        for (server, report) in reports {
            for migration in &mut overview.migrations {
                migration.complete(&report.finished_migrations);
            }
            for progress in &report.running_backups {
                overview.running_backups.push(RunningBackup::estimate(
                    *server,
                    progress,
                    &memory,
                    overview.now_ms,
                ));
            }
        }
    }

    /// `/console/backups`. A directory may differ between servers, while an object store is listed only once.
    pub(crate) async fn stored_backups(&self) -> Value {
        let is_shared = self.status.settings().start.backup_to.contains("://");
        let mut stores = Vec::new();
        let mut missing = Vec::new();
        for (id, response) in self.gather(Topic::Backups, is_shared.then(|| self.me())).await {
            match response.and_then(|response| response.backups) {
                Some(store) if store.location.is_empty() => {}
                Some(store) => stores.push(store),
                None => missing.push(id),
            }
        }
        json!({ "stores": stores, "missing": missing })
    }

    /// Returns the last listing and requests a new one, so that no response waits for the store.
    pub(super) fn own_backups(&self) -> BackupStore {
        let status = self.node.backup_status();
        status.send_modify(|status| status.is_listing_wanted = true);
        let listing = status.borrow().listing.as_deref().cloned();
        BackupStore { server: self.me(), location: self.status.settings().start.backup_to.clone(), listing }
    }
}
