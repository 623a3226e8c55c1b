//! Which replica leads a shard and serves. The leader of the meta group asks this before it gives up the log of another
//! replica.

use crate::local::LocalServer;
use crate::meta::TURN;
use crate::peer::handles::ServerHandles;
use crate::peer::liveness::Peers;
use crate::shard::registry::Shards;
use kvorum_cluster::{ReplicaId, ShardId, Topology};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// The leaders that are known to hold their leases.
pub(crate) struct Serving {
    local: Arc<LocalServer>,
    shards: Arc<Shards>,
    peers: Arc<Peers>,
    /// For each shard, the replica that last announced that it leads and holds its lease, and when, by the environment's clock.
    announced: Mutex<BTreeMap<ShardId, (ReplicaId, Duration)>>,
}

impl Serving {
    pub(crate) fn new(handles: &ServerHandles) -> Serving {
        let ServerHandles { local, shards, peers, .. } = handles.clone();
        Serving { local, shards, peers, announced: Mutex::default() }
    }

    /// Records that a replica announced that it leads its shard and holds the lease.
    pub(crate) fn learn(&self, shard: ShardId, replica: ReplicaId) {
        self.announced.lock().insert(shard, (replica, self.local.now()));
    }

    /// Forgets the shards that the cluster has removed.
    pub(crate) fn follow(&self, topology: &Topology) {
        self.announced.lock().retain(|shard, _| !topology.has_removed(*shard));
    }

    /// The replica that leads a shard and serves, if it announced that very lately.
    pub(crate) fn leader(&self, shard: ShardId) -> Option<ReplicaId> {
        if let Some(here) = self.shards.get(shard).filter(|here| here.serves_for_sure()) {
            return Some(here.replica());
        }
        let (replica, heard) = self.announced.lock().get(&shard).copied()?;
        (self.local.now().saturating_sub(heard) <= self.peers.silence()).then_some(replica)
    }

    /// Whether another replica leads the shard and serves. Checks twice, because a leader that has just died still counts the first time.
    pub(crate) async fn is_led_without(&self, shard: ShardId, replica: ReplicaId) -> bool {
        for pause in [Duration::ZERO, self.second_look()] {
            tokio::time::sleep(pause).await;
            if self.leader(shard).is_none_or(|leader| leader == replica) {
                return false;
            }
        }
        true
    }

    /// A leader that has just died does not count as heard any more after this time.
    pub(crate) fn second_look(&self) -> Duration {
        self.peers.silence() + 2 * TURN
    }
}
