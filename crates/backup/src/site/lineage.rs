//! Keeps empty servers from creating a second cluster beside one that has a standby, or has had one.
//!
//! A store that does not answer cannot forbid anything, because first installations would then fail. So a cluster that
//! started by itself asks again, and reports what it finds.

use super::shared_store::{LocalFile, SharedStore};
use crate::catalog::Catalog;
use anyhow::Result;
use kvorum_cluster::ClusterOrigin;
use kvorum_node::Node;
use std::path::Path;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};
use tracing::warn;

/// A founder waits this long for the store.
const STORE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long an answer of the store counts.
const CHECK_INTERVAL: Duration = Duration::from_secs(30);

/// It exists in the data directory of a standby, until that has a cluster.
pub(super) fn standby_marker(dir: &Path) -> LocalFile {
    LocalFile { dir: dir.to_owned(), name: "was-standby" }
}

/// Decides whether a server may create a cluster by itself.
pub struct BootstrapGuard {
    node: Node,
    store: Option<SharedStore>,
    /// When the store was last asked, and its objection.
    checked: Option<(Instant, Option<String>)>,
}

impl BootstrapGuard {
    /// `backup_to` is empty without backups.
    pub fn new(node: Node, backup_to: &str) -> BootstrapGuard {
        let store = (!backup_to.is_empty()).then(|| SharedStore::new(backup_to, None));
        BootstrapGuard { node, store, checked: None }
    }

    /// Why the server must not create a cluster, with the way out. The server's status then says so too.
    pub async fn objection(&mut self) -> Option<String> {
        let cause = if standby_marker(&self.node.config().dir).exists() {
            Some("Its data directory belonged to a standby.".to_owned())
        } else {
            self.ask_store().await
        };
        let is_blocked = cause.is_some();
        self.node.backup_status().send_modify(|status| status.site.blocked_by = cause);
        is_blocked.then(|| self.node.site_state().explain(&self.node.config().peer_addr()).to_string())
    }

    /// The server has found a cluster to join.
    pub fn withdraw_objection(&self) {
        self.node.backup_status().send_if_modified(|status| status.site.blocked_by.take().is_some());
    }

    async fn ask_store(&mut self) -> Option<String> {
        let store = self.store.as_ref()?;
        let known = self.checked.as_ref().and_then(|(_, cause)| cause.clone());
        if self.checked.as_ref().is_some_and(|(at, _)| at.elapsed() < CHECK_INTERVAL) {
            return known;
        }
        let answer = timeout(STORE_TIMEOUT, foreign_cluster(store, None)).await;
        let cause = answer.map_err(anyhow::Error::from).flatten().unwrap_or_else(|error| {
            warn!("cannot check whether backup-to belongs to a cluster with a standby: {error:#}");
            known
        });
        self.checked.insert((Instant::now(), cause)).1.clone()
    }
}

/// A sentence about another cluster that has a second site in this store.
async fn foreign_cluster(store: &SharedStore, own: Option<String>) -> Result<Option<String>> {
    let found = store.run(move |store| Catalog::cluster_with_sites(store, own.as_deref())).await?;
    Ok(found.map(|id| format!("The backup location has cluster {id}, which uses a standby or was one.")))
}

/// On a member of a cluster that started empty by itself. Returns once the store has no foreign lineage.
pub(super) async fn report_foreign(node: &Node, store: &SharedStore) {
    let mut views = node.views();
    let joined = views.wait_for(Option::is_some).await.ok().and_then(|view| view.clone());
    let Some(own) = joined.map(|view| view.topology.cluster_id.clone()) else { return };
    if !ClusterOrigin::Automatic.is_origin_of(&own) {
        return;
    }
    loop {
        if let Ok(cause) = foreign_cluster(store, Some(own.clone())).await {
            let rival = cause.map(|cause| format!("This cluster started empty. {cause}"));
            node.backup_status().send_modify(|status| status.site.rival.clone_from(&rival));
            if rival.is_none() {
                return;
            }
        }
        sleep(CHECK_INTERVAL).await;
    }
}
