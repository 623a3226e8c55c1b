//! Regular backups by the servers themselves, and the log archive between them.
//!
//! The leader of the meta group makes them, and the topology has the time of the last one. So a new leader continues the schedule, and repeats a
//! backup that its predecessor did not finish.

use crate::archiver::{self, BaseBackups};
use crate::catalog::listing::newest_backups;
use crate::retention::{ABANDONED_MS, remove_incomplete, remove_old_with_logs};
use crate::store::Store;
use crate::take::{CompletedBackup, Origin, take_with_cut};
use anyhow::{Context, Result};
use kvorum_cluster::FeatureLevel;
use kvorum_node::{BackupListing, Node};
use std::sync::Arc;
use std::time::{Duration, SystemTime};
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep};
use tracing::{error, info, warn};

/// How often a server looks whether a backup is due.
const LOOK_INTERVAL: Duration = Duration::from_millis(500);

/// The shortest time between two listings for the console.
const LISTING_PAUSE: Duration = Duration::from_secs(10);

/// The pause after a failure doubles up to this.
const MAX_RETRY_PAUSE: Duration = Duration::from_secs(60);

/// How long retention waits for a backup to become the archive's newest base.
const BASE_TIMEOUT: Duration = Duration::from_secs(15);

/// A former leader gets one interval to finish its backup, but at least this long.
const MIN_GRACE_MS: u64 = 600_000;

/// Below this data limit, a server has no memory to spare for large upload parts.
const SMALL_SERVER_BYTES: u64 = 2 << 30;

/// The schedule of a server.
#[derive(Clone, Debug)]
pub struct Schedule {
    /// The place of the backups, for [`Store::open`].
    pub to: String,
    /// The time from one cut to the next.
    pub interval: Duration,
    /// Number of backups that are kept.
    pub keep: u64,
    /// Whether the log is archived, too.
    pub archives_log: bool,
    /// The address at which this server reaches its own peer port.
    pub peer: String,
}

impl Schedule {
    /// Runs until it is dropped, and reports to [`Node::backup_status`].
    pub async fn run(self, node: Node) {
        let bases = BaseBackups::default();
        let archiving = async {
            if self.archives_log {
                archiver::run(&node, &self.to, &bases).await;
            }
        };
        tokio::join!(archiving, self.take_backups(&node, &bases), self.list_on_request(&node));
    }

    async fn list_on_request(&self, node: &Node) {
        let mut requests = node.backup_status().subscribe();
        while requests.wait_for(|status| status.is_listing_wanted).await.is_ok() {
            let outcome = self.with_store(node, |_, store| newest_backups(store)).await;
            let error = outcome.as_ref().err().map(|error| format!("{error:#}"));
            let listing = BackupListing { at_ms: now_ms(), backups: outcome.unwrap_or_default(), error };
            node.backup_status().send_modify(|status| {
                status.is_listing_wanted = false;
                status.listing = Some(Arc::new(listing));
            });
            sleep(LISTING_PAUSE).await;
        }
    }

    async fn take_backups(&self, node: &Node, bases: &BaseBackups) {
        // Remembers the mount of a directory on every server. A backup would report the error.
        let _ = self.with_store(node, |_, _| Ok(())).await;
        // The cluster may have failed to record it.
        let mut last: Option<CompletedBackup> = None;
        let mut retry_pause = LOOK_INTERVAL;
        let mut cleanup_retry = None;
        // Doubles with each backup that the archive asks for, so that repeated gaps do not fill the store.
        let mut extra_spacing = LOOK_INTERVAL;
        loop {
            sleep(LOOK_INTERVAL).await;
            let Some(view) =
                node.view().filter(|view| view.topology.level.is_served() && node.leads_meta_group())
            else {
                node.backup_status().send_modify(|status| {
                    status.backup_failure = None;
                    status.retention_failure = None;
                });
                continue;
            };
            if self.archives_log && bases.is_starting() {
                continue;
            }
            let own_ms = last.as_ref().map_or(0, |last| last.manifest.at_ms);
            let since_last = age(view.topology.backups.scheduled_ms).min(age(own_ms));
            let is_due = since_last >= self.interval;
            let mut has_failed = false;
            if is_due || (bases.is_wanted() && since_last >= extra_spacing) {
                last = self.back_up(node, bases).await;
                has_failed = last.is_none();
                if !has_failed {
                    extra_spacing =
                        if is_due { LOOK_INTERVAL.max(extra_spacing / 2) } else { 2 * extra_spacing };
                }
            } else if cleanup_retry.is_none_or(|retry| Instant::now() < retry) {
                continue;
            }
            let is_clean = self.clean_up(node, view.topology.cluster_id.clone(), last.clone()).await;
            cleanup_retry = (!is_clean).then(|| Instant::now() + MAX_RETRY_PAUSE);
            if has_failed {
                retry_pause = (2 * retry_pause).min(MAX_RETRY_PAUSE);
                sleep(retry_pause.min(self.interval)).await;
            } else {
                retry_pause = LOOK_INTERVAL;
            }
        }
    }

    /// Takes one backup, reports the outcome, and offers the backup to the archive.
    async fn back_up(&self, node: &Node, bases: &BaseBackups) -> Option<CompletedBackup> {
        let credentials = node.config().credentials();
        if self.archives_log {
            bases.begin_backup();
        }
        let taking = self.with_store(node, move |schedule, store| {
            let (backup, cut) =
                take_with_cut(&schedule.peer, credentials, store, Origin::Schedule, schedule.archives_log)?;
            let to = store.location(&backup.folder);
            info!(to, keys = backup.manifest.keys(), held = ?backup.held, "backup finished");
            Ok((backup, cut))
        });
        let outcome = taking.await.map_err(|error| format!("{error:#}"));
        bases.end_backup(outcome.as_ref().ok().map(|(backup, cut)| (backup.folder.as_str(), cut)));
        node.backup_status().send_modify(|status| status.backup_failure = outcome.as_ref().err().cloned());
        let (backup, _) = outcome.inspect_err(|why| error!(why, "scheduled backup failed")).ok()?;
        if let Some(why) = &backup.unrecorded {
            warn!(why, "cannot record the backup time in the cluster");
        }
        let deadline = Instant::now() + BASE_TIMEOUT;
        while bases.has_offer() && Instant::now() < deadline {
            sleep(LOOK_INTERVAL).await;
        }
        Some(backup)
    }

    /// Deletes abandoned backups, which may be what fills the store, and those that `newest` replaces.
    /// Returns whether that succeeded.
    async fn clean_up(&self, node: &Node, cluster_id: String, newest: Option<CompletedBackup>) -> bool {
        let deleting = self.with_store(node, move |schedule, store| {
            if let Some(newest) = newest {
                remove_old_with_logs(store, &newest, schedule)?;
            }
            let grace_ms = (schedule.interval.as_millis() as u64).clamp(MIN_GRACE_MS, ABANDONED_MS);
            remove_incomplete(store, &cluster_id, Origin::Schedule, now_ms().saturating_sub(grace_ms))
        });
        let failure = deleting.await.err().map(|error| format!("{error:#}"));
        if let Some(why) = &failure {
            error!(why, "cannot delete old backups");
        }
        node.backup_status().send_modify(|status| status.retention_failure.clone_from(&failure));
        failure.is_none()
    }

    /// Runs `work` on a thread that does not delay the end of the process.
    async fn with_store<T: Send + 'static>(
        &self,
        node: &Node,
        work: impl FnOnce(&Schedule, &Store) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let schedule = self.clone();
        let data_dir = node.config().dir.clone();
        let is_small = node.config().data_memory < SMALL_SERVER_BYTES;
        let (done, outcome) = oneshot::channel();
        std::thread::Builder::new().name("backup".to_owned()).spawn(move || {
            let store = Store::open_pinned(&schedule.to, &data_dir);
            let _ = done.send(store.and_then(|mut store| {
                if is_small {
                    store.use_small_parts();
                }
                work(&schedule, &store)
            }));
        })?;
        outcome.await.context("the backup thread exited unexpectedly")?
    }
}

/// A time far in the future is that of a wrong clock, and counts as old.
fn age(at_ms: u64) -> Duration {
    Duration::from_millis(now_ms().abs_diff(at_ms))
}

/// Milliseconds since the Unix epoch.
pub(crate) fn now_ms() -> u64 {
    SystemTime::UNIX_EPOCH.elapsed().map_or(0, |now| now.as_millis() as u64)
}
