//! On the primary's meta leader: demotes the cluster when the archive shows that its standby was promoted.
//!
//! This is no fence. Writes never wait for the store, so a primary that cannot reach it keeps accepting them.

use super::workers::StoreWorkers;
use crate::archive::decisions::Decisions;
use kvorum_cluster::{Demotion, Feature, FeatureLevel};
use kvorum_node::Node;
use std::time::Duration;
use tokio::time::sleep;
use tracing::error;

const LOOK_INTERVAL: Duration = Duration::from_secs(2);

/// Runs until it is dropped. The archiver reports the errors of the store.
pub(super) async fn demote_after_promotion(node: &Node, store: &StoreWorkers) {
    loop {
        let view = node.view().filter(|view| view.topology.level.supports(Feature::Demotion));
        if let Some(topology) = view.map(|view| view.topology.clone()).filter(|it| !it.demotion().is_active())
        {
            let cluster_id = topology.cluster_id.clone();
            if let Ok(Some(promotion)) =
                store.run(move |store| Decisions::of(store, &cluster_id).promotion()).await
            {
                let standby = Vec::from_iter(promotion.servers.into_keys()).join(",");
                error!(standby, "the standby was promoted; demoting this cluster");
                // The next look repeats a change that has failed.
                let _ = node
                    .change_settings(Demotion::in_round(topology.demotion().round(), true).setting())
                    .await;
            }
        }
        sleep(LOOK_INTERVAL).await;
    }
}
