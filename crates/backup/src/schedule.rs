//! Regular backups by the servers themselves.
//!
//! The leader of the meta group makes them, and the topology has the time of the last one. So a new leader continues the schedule, and repeats a
//! backup that its predecessor did not finish.

use crate::store::Store;
use crate::take::{CompletedBackup, Origin, remove_old, take};
use anyhow::{Context, Result};
use kvorum_node::Node;
use std::sync::Arc;
use std::time::{Duration, SystemTime};
use tokio::sync::oneshot;
use tokio::time::sleep;
use tracing::{error, info, warn};

/// How often a server looks whether a backup is due.
const LOOK_INTERVAL: Duration = Duration::from_millis(500);

/// The longest pause after a failed backup.
const RETRY_PAUSE: Duration = Duration::from_secs(60);

/// The schedule of a server.
#[derive(Clone, Debug)]
pub struct Schedule {
    /// The place of the backups, for [`Store::open`].
    pub to: String,
    /// The time from one cut to the next.
    pub interval: Duration,
    /// Number of backups that are kept.
    pub keep: u64,
    /// The address at which this server reaches its own peer port.
    pub peer: String,
}

impl Schedule {
    /// Runs until it is dropped. `failure` has the reason for which this server's last backup has failed, while it leads.
    pub async fn run(self, node: Node) {
        // The cluster records nothing at level 1.
        let (schedule, mut own_ms) = (Arc::new(self), 0);
        loop {
            sleep(LOOK_INTERVAL).await;
            let Some(view) = node.view().filter(|_| node.leads_meta_group()) else {
                node.backup_status().send_modify(|status| status.backup_failure = None);
                continue;
            };
            let now_ms = SystemTime::UNIX_EPOCH.elapsed().map_or(0, |now| now.as_millis() as u64);
            // A time far in the future is that of a wrong clock.
            let is_recent = |at_ms: u64| Duration::from_millis(now_ms.abs_diff(at_ms)) < schedule.interval;
            if is_recent(view.topology.backups.scheduled_ms) || is_recent(own_ms) {
                continue;
            }
            match Arc::clone(&schedule).back_up(&node).await {
                Ok(backup) => {
                    own_ms = backup.manifest.at_ms;
                    node.backup_status().send_modify(|status| status.backup_failure = None);
                }
                Err(error) => {
                    let why = format!("{error:#}");
                    error!(why, "scheduled backup failed");
                    node.backup_status().send_modify(|status| status.backup_failure = Some(why));
                    sleep(RETRY_PAUSE.min(schedule.interval)).await;
                }
            }
        }
    }

    /// Makes one backup on a thread that does not delay the end of the process.
    async fn back_up(self: Arc<Self>, node: &Node) -> Result<CompletedBackup> {
        let (tls, (done, outcome)) = (node.config().peer_tls.clone(), oneshot::channel());
        let work = move || {
            let store = Store::open(&self.to)?;
            let backup = take(&self.peer, tls, &store, Origin::Schedule)?;
            info!(to = store.location(&backup.folder), keys = backup.manifest.keys(), held = ?backup.held, "backup finished");
            backup
                .unrecorded
                .iter()
                .for_each(|why| warn!(why, "cannot record the backup time in the cluster"));
            if let Err(error) = remove_old(&store, &backup, self.keep) {
                warn!(why = format!("{error:#}"), "cannot delete old backups");
            }
            Ok(backup)
        };
        std::thread::Builder::new().name("backup".to_owned()).spawn(move || drop(done.send(work())))?;
        outcome.await.context("the backup thread exited unexpectedly")?
    }
}
