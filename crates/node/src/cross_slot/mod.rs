//! Runs requests whose keys are on several shards. `docs/internals/cross-slot.md` describes the protocol, and
//! [`kvorum_cluster::EpochPart`] its safety.
//!
//! The leader of slot 0's shard is the [`coordinator`], a state machine whose actions a [`task`] carries out. The
//! [`executor`] turns its requests into calls. A replica whose lock or prepared part gets old asks the coordinator about it
//! ([`orphans`]).

mod coordinator;
mod executor;
mod orphans;
mod protocol;
mod task;

use crate::local::LocalServer;
use crate::local::views::Views;
use crate::peer::liveness::Peers;
use crate::shard::Shard;
use crate::shard::registry::Shards;
use kvorum_cluster::{ReplicaId, ShardId};
use std::collections::BTreeMap;
use std::sync::Arc;
use tokio::task::JoinHandle;

/// Cross-slot requests, as far as this server takes part in them.
pub(crate) struct CrossSlotService {
    pub(crate) local: Arc<LocalServer>,
    pub(crate) views: Arc<Views>,
    pub(crate) shards: Arc<Shards>,
    pub(crate) peers: Arc<Peers>,
}

/// Ends with its handle.
struct ReplicaTask(JoinHandle<()>);

impl Drop for ReplicaTask {
    fn drop(&mut self) {
        self.0.abort();
    }
}

impl CrossSlotService {
    /// Runs a task for each open replica. It sleeps unless the replica has a lock, a part, an outbox or a request.
    pub(crate) async fn run(self: Arc<Self>) {
        let mut open = self.shards.subscribe();
        let mut tasks = BTreeMap::<(ShardId, ReplicaId), ReplicaTask>::new();
        loop {
            let mut earlier = std::mem::take(&mut tasks);
            for shard in open.borrow_and_update().values() {
                let key = (shard.id(), shard.replica());
                tasks.extend(self.start(shard).or_else(|| earlier.remove(&key)).map(|task| (key, task)));
            }
            drop(earlier);
            if open.changed().await.is_err() {
                return;
            }
        }
    }

    /// Returns `None` if the replica has its task already.
    fn start(self: &Arc<Self>, shard: &Shard) -> Option<ReplicaTask> {
        let inbox = shard.take_inbox()?;
        let coordinator = task::CoordinatorTask::new(Arc::clone(self), shard.clone());
        let orphans = orphans::watch(Arc::clone(self), shard.clone());
        let orphaned_parts = orphans::watch_parts(Arc::clone(self), shard.clone());
        let _there = shard.runtime().enter();
        Some(ReplicaTask(self.local.environment().spawn(async {
            tokio::join!(coordinator.run(inbox), orphans, orphaned_parts);
        })))
    }

    /// Whether a shard of the topology with this version has left the cluster since.
    fn is_removed(&self, shard: ShardId, version: u64) -> bool {
        let view = self.views.current();
        view.is_some_and(|view| view.topology.version >= version && view.topology.shard(shard).is_none())
    }
}
