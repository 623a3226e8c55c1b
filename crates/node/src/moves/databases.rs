//! The requests of operators about pinned databases. Moving one is an ordinary migration of its home slot.

use super::Moves;
use crate::shard::databases::Databases;
use futures::future::join_all;
use kvorum_cluster::{SlotSet, Topology};
use kvorum_keyspace::pinned_databases;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::timeout;

/// The sizes of a leader that answers later stay unknown.
const SIZES_TIMEOUT: Duration = Duration::from_secs(1);

impl Moves {
    /// The pinned databases. Asks the leaders for the sizes of those that are homed in `slots`.
    pub(crate) async fn databases(self: &Arc<Self>, topology: &Topology, slots: &SlotSet) -> Databases {
        if !topology.has_pinned_databases() {
            return Databases::default();
        }
        let homes = pinned_databases(topology.databases).filter(|(_, home)| slots.contains(*home));
        let shards: BTreeSet<_> =
            homes.filter_map(|(_, home)| Some(topology.shard_of_slot(home)?.id)).collect();
        let asking: Vec<_> =
            shards.into_iter().map(|shard| timeout(SIZES_TIMEOUT, self.fetch_databases(shard))).collect();
        let reported: Vec<_> = join_all(asking).await.into_iter().flatten().flatten().flatten().collect();
        Databases::of(topology, &reported)
    }
}
