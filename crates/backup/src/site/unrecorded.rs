//! A cluster that was promoted with `--without-archive` records its promotion when the store returns.

use super::error::SiteError;
use super::shared_store::{LocalFile, SharedStore};
use super::succession::open_round;
use crate::archive::decisions::Decision;
use kvorum_cluster::Demotion;
use kvorum_node::{Node, Promotion};
use serde::{Deserialize, Serialize};
use std::path::Path;
use std::time::Duration;
use tokio::time::sleep;
use tracing::{error, info};

const RETRY_PAUSE: Duration = Duration::from_secs(2);

/// The content of the [`file()`]. Persisted and frozen.
#[derive(Serialize, Deserialize)]
pub(super) struct Unrecorded {
    pub(super) promotion: Promotion,
    /// That of its mark.
    pub(super) demotion: Demotion,
}

/// It exists in the data directories of the promoted seeds, until the store has their promotion.
pub(super) fn file(dir: &Path) -> LocalFile {
    LocalFile { dir: dir.to_owned(), name: "unrecorded-promotion.json" }
}

/// Returns when the server has no such file.
pub(super) async fn record(node: &Node, store: &SharedStore) {
    let file = file(&node.config().dir);
    let own: Unrecorded = match file.read() {
        Ok(Some(own)) => own,
        Ok(None) => return,
        Err(error) => return error!("cannot record the promotion of this cluster: {error:#}"),
    };
    let recorded = loop {
        match decide(store, &own).await {
            Ok(recorded) => break recorded,
            Err(_) => sleep(RETRY_PAUSE).await,
        }
    };
    if recorded.successor == own.promotion.successor {
        info!("the log archive now records the promotion of this cluster");
        if let Err(error) = file.remove() {
            error!("{error:#}");
        }
        return;
    }
    let rival = format!(
        "This cluster was promoted with --without-archive, but the log archive records the promotion of the standby at {}.",
        recorded.peers()
    );
    error!("{rival}");
    node.backup_status().send_modify(|status| status.site.rival = Some(rival));
    while file.exists() {
        sleep(RETRY_PAUSE).await;
    }
    node.backup_status().send_modify(|status| status.site.rival = None);
}

/// The promotion that counts.
async fn decide(store: &SharedStore, own: &Unrecorded) -> Result<Promotion, SiteError> {
    let cluster_id = &own.promotion.mark.cluster_id;
    store.require_archive(cluster_id).await?;
    let mut last = store.ledger(cluster_id).await?.last;
    loop {
        if let Some((_, Decision::Promoted(recorded))) = last {
            return Ok(recorded);
        }
        let round = open_round(&last, own.demotion);
        last =
            Some((round, store.decide(cluster_id, round, Decision::Promoted(own.promotion.clone())).await?));
    }
}
