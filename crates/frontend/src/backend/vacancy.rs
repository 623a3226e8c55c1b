//! Keeps a client port useful after its replica has left the server or its shard was removed.
//!
//! Contract: a vacant port holds no data. It has a replica ID that no topology contains, so routing redirects
//! every command with keys. CLUSTER SLOTS and pub/sub work; commands on a whole shard get an error.

use super::admin::{RaftStatus, ReplicaAdmin, Saver};
use super::node::{NodeBackend, next_view};
use super::{Backend, Failure};
use crate::client::auth::change::{UserStore, store_of};
use crate::port::outcome::BatchOutcome;
use crate::port::state::PortState;
use crate::stats::keyspace::KeyspaceStats;
use futures::FutureExt;
use futures::future::{BoxFuture, ready};
use kvorum_cluster::{ReplicaId, SettingValues, View};
use kvorum_keyspace::Slot;
use kvorum_node::{
    Batch, ChangeListener, LeaderTransferError, Node, Publication, ReadError, Shard, SnapshotStats,
};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

/// Replica IDs start at 1.
const NO_REPLICA: ReplicaId = ReplicaId(0);

/// What is behind a client port of a cluster member: a replica, or only the server.
pub(crate) struct PortBackend {
    node: Node,
    replica: Option<NodeBackend>,
}

impl PortBackend {
    /// The node must have a view of its cluster.
    pub(crate) fn new(node: &Node, shard: Option<Shard>) -> PortBackend {
        PortBackend { node: node.clone(), replica: shard.map(|shard| NodeBackend::new(node, shard)) }
    }

    /// Kills the long scripts and functions that run now.
    pub(crate) fn kill_scripts(&self) {
        self.or_default(NodeBackend::kill_scripts);
    }

    fn or_default<T: Default>(&self, ask: impl FnOnce(&NodeBackend) -> T) -> T {
        self.replica.as_ref().map(ask).unwrap_or_default()
    }

    fn or_ready<T: Send + 'static>(
        &self,
        vacant: T,
        ask: impl FnOnce(&NodeBackend) -> BoxFuture<'static, T>,
    ) -> BoxFuture<'static, T> {
        self.replica.as_ref().map_or_else(|| ready(vacant).boxed(), ask)
    }
}

impl PortState<PortBackend> {
    /// Puts the replica of a shard behind the port. Returns false if it is there already.
    pub(crate) fn occupy(&self, node: &Node, shard: &Shard) -> bool {
        if self.replica().is_some_and(|replica| replica.id() == shard.replica()) {
            return false;
        }
        self.port.group.store(shard.group_id(), Ordering::Relaxed);
        shard.set_change_listener(Arc::clone(&self.port) as Arc<dyn ChangeListener>);
        self.set_replica(PortBackend::new(node, Some(shard.clone())));
        true
    }

    /// Gives a port that never has a replica its backend, once the server belongs to a cluster.
    pub(crate) fn join_cluster(&self) {
        if let Some(node) = self.node().filter(|node| self.replica().is_none() && node.view().is_some()) {
            self.set_replica(PortBackend::new(node, None));
        }
    }

    pub(crate) fn is_vacant(&self) -> bool {
        self.replica().is_some_and(|backend| backend.replica.is_none())
    }

    /// Lets go of the replica. Connections stay open, except those that rely on its invalidations.
    pub(crate) fn vacate(&self, node: &Node) {
        self.set_replica(PortBackend::new(node, None));
        self.port.tracking.lost();
        for client in self.port.clients.all() {
            if client.tracked.wishes().is_some_and(|wishes| wishes.broadcast) {
                client.kill();
            }
            // An idle connection holds the replica until its next turn.
            client.notify();
        }
    }
}

impl Backend for PortBackend {
    fn view(&self) -> Arc<View> {
        self.replica.as_ref().map_or_else(|| self.node.view().expect("views stay"), Backend::view)
    }

    fn id(&self) -> ReplicaId {
        self.replica.as_ref().map_or(NO_REPLICA, Backend::id)
    }

    async fn read(&self, batch: &Batch, out: &mut BatchOutcome) -> Result<(), ReadError> {
        self.replica.as_ref().ok_or(ReadError::NotLeader)?.read(batch, out).await
    }

    async fn read_on_follower(
        &self,
        batch: &Batch,
        arrived: Instant,
        out: &mut BatchOutcome,
    ) -> Result<(), ReadError> {
        self.replica.as_ref().ok_or(ReadError::TooStale)?.read_on_follower(batch, arrived, out).await
    }

    fn submit(
        &self,
        batch: Batch,
        out: Box<BatchOutcome>,
    ) -> impl Future<Output = Result<Box<BatchOutcome>, Failure>> + Send + 'static {
        match &self.replica {
            Some(replica) => replica.submit(batch, out).left_future(),
            None => ready(Err(Failure::NotLeader(batch))).right_future(),
        }
    }

    fn forward(
        &self,
        db: u16,
        batch: Batch,
        out: Box<BatchOutcome>,
    ) -> impl Future<Output = Result<Box<BatchOutcome>, Failure>> + Send + 'static {
        match &self.replica {
            Some(replica) => replica.forward(db, batch, out).left_future(),
            None => ready(Err(Failure::NotLeader(batch))).right_future(),
        }
    }

    fn is_full(&self) -> bool {
        self.or_default(Backend::is_full)
    }

    fn busy(&self, client: u64, threshold: Duration) -> Option<&'static str> {
        self.or_default(|replica| replica.busy(client, threshold))
    }

    fn served_waiters(&self) -> u64 {
        self.or_default(Backend::served_waiters)
    }

    fn stop_waiting(&self, waiter: u64) -> BoxFuture<'static, bool> {
        self.or_ready(false, |replica| replica.stop_waiting(waiter))
    }

    fn publish(&self, publication: &Publication) {
        self.node.publish(publication);
    }

    fn publishing_lags(&self) -> bool {
        self.node.publishing_lags()
    }

    fn leadership_changes(&self) -> BoxFuture<'static, ()> {
        next_view(self.node.views())
    }

    fn await_new_owner(&self, slot: Slot) -> BoxFuture<'static, ()> {
        self.or_ready((), |replica| replica.await_new_owner(slot))
    }

    fn admin(&self) -> &dyn ReplicaAdmin {
        self
    }
}

impl ReplicaAdmin for PortBackend {
    fn raft_status(&self) -> RaftStatus {
        let vacant = || RaftStatus { role: "learner", ..RaftStatus::default() };
        self.replica.as_ref().map_or_else(vacant, ReplicaAdmin::raft_status)
    }

    fn count_in_slot(&self, db: u16, slot: Slot) -> Option<usize> {
        self.replica.as_ref().map_or(Some(0), |replica| replica.count_in_slot(db, slot))
    }

    fn keys_in_slot(&self, db: u16, slot: Slot, limit: usize) -> Option<Vec<Vec<u8>>> {
        self.replica.as_ref().map_or(Some(Vec::new()), |replica| replica.keys_in_slot(db, slot, limit))
    }

    fn keyspace(&self) -> KeyspaceStats {
        self.or_default(ReplicaAdmin::keyspace)
    }

    fn snapshots(&self) -> SnapshotStats {
        self.or_default(ReplicaAdmin::snapshots)
    }

    fn set_active_expire(&self, on: bool) {
        self.or_default(|replica| replica.set_active_expire(on));
    }

    fn wait_replicas(&self, replicas: usize, timeout: Option<Duration>) -> BoxFuture<'static, usize> {
        self.or_ready(0, |replica| replica.wait_replicas(replicas, timeout))
    }

    fn wait_on_disk(
        &self,
        local: bool,
        replicas: usize,
        timeout: Option<Duration>,
    ) -> BoxFuture<'static, (bool, usize)> {
        self.or_ready((false, 0), |replica| replica.wait_on_disk(local, replicas, timeout))
    }

    fn saver(&self) -> Saver {
        match &self.replica {
            Some(replica) => replica.saver(),
            None => Box::new(|| ready(Err("this port has no replica".to_owned())).boxed()),
        }
    }

    fn transfer_leadership(
        &self,
        to: Option<ReplicaId>,
    ) -> BoxFuture<'static, Result<(), LeaderTransferError>> {
        self.or_ready(Err(LeaderTransferError::NoSuchShard), |replica| replica.transfer_leadership(to))
    }

    fn change_settings(&self, settings: SettingValues) -> BoxFuture<'static, Result<(), String>> {
        let node = self.node.clone();
        async move { node.change_settings(settings).await.map_err(|error| error.to_string()) }.boxed()
    }

    fn user_store(&self) -> UserStore {
        store_of(self.node.clone())
    }
}
