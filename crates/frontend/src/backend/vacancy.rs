//! Keeps a client port useful after its replica has left the server or its shard was removed.
//!
//! Contract: a vacant port holds no data. It has a replica ID that no topology contains, so routing redirects
//! every command with keys. CLUSTER SLOTS and pub/sub work; commands on a whole shard get an error.

use super::node::{NodeBackend, dead_leaders_replaced, next_view, script_flags};
use crate::pubsub::events::PortListener;
use crate::users::offer::store_of;
use futures::FutureExt;
use futures::future::{BoxFuture, ready};
use kvorum_cluster::{ReplicaId, SettingValues, ShardId, View};
use kvorum_connection::client::auth::change::UserStore;
use kvorum_connection::port::backend::admin::{RaftStatus, ReplicaAdmin, Saver};
use kvorum_connection::port::backend::{Backend, Failure};
use kvorum_connection::port::outcome::BatchOutcome;
use kvorum_connection::port::pause::ScriptFlags;
use kvorum_connection::port::state::PortState;
use kvorum_connection::port::{PortContext, ServerContext};
use kvorum_connection::stats::keyspace::KeyspaceStats;
use kvorum_keyspace::Slot;
use kvorum_node::{Node, Shard};
use kvorum_replica::{Batch, LeaderTransferError, Publication, ReadError};
use parking_lot::RwLock;
use std::any::Any;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

/// Replica IDs start at 1.
const NO_REPLICA: ReplicaId = ReplicaId(0);

/// What is behind a client port of a cluster member: a replica, or only the server.
pub(crate) struct PortBackend {
    pub(crate) node: Node,
    replica: Option<NodeBackend>,
}

impl PortBackend {
    /// The node must have a view of its cluster.
    pub(crate) fn new(node: &Node, shard: Option<Shard>) -> PortBackend {
        PortBackend { node: node.clone(), replica: shard.map(|shard| NodeBackend::new(node, shard)) }
    }

    pub(crate) fn shard(&self) -> Option<&Shard> {
        Some(&self.replica.as_ref()?.shard)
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

/// The open client ports by shard.
pub(crate) type OpenPorts = Arc<RwLock<BTreeMap<ShardId, Arc<PortState<PortBackend>>>>>;

/// The endpoint of a server, until it shuts down.
pub(crate) fn endpoint_of(server: &ServerContext) -> Option<Arc<PortState<PortBackend>>> {
    (server.all_ports.endpoint()? as Arc<dyn Any + Send + Sync>).downcast().ok()
}

/// What the commands of a server can reach beyond the [`Backend`] of their port.
pub(crate) trait OnServer<'a> {
    /// `None` until the server belongs to a cluster.
    fn node(&self) -> Option<&'a Node>;

    /// The node's handle of the port's replica, for commands that use its data in several steps.
    fn shard(&self) -> Option<Shard>;
}

impl<'a> OnServer<'a> for PortContext<'a> {
    fn node(&self) -> Option<&'a Node> {
        Some(&(self.replica? as &dyn Any).downcast_ref::<PortBackend>()?.node)
    }

    fn shard(&self) -> Option<Shard> {
        let replica = self.replica?.id();
        self.node()?.shards_here().into_iter().find(|shard| shard.replica() == replica)
    }
}

/// Changes which replica is behind a port.
pub(crate) trait Tenancy {
    /// Puts the replica of a shard behind the port. Returns false if it is there already.
    fn occupy(&self, node: &Node, shard: &Shard) -> bool;

    /// Gives a port that never has a replica its backend, once the server belongs to a cluster.
    fn join_cluster(&self, node: &Node);

    fn is_vacant(&self) -> bool;

    /// Lets go of the replica. Connections stay open, except those that rely on its invalidations.
    fn vacate(&self, node: &Node);
}

impl Tenancy for PortState<PortBackend> {
    fn occupy(&self, node: &Node, shard: &Shard) -> bool {
        if self.replica().is_some_and(|replica| replica.id() == shard.replica()) {
            return false;
        }
        self.port.group.store(shard.group_id(), Ordering::Relaxed);
        shard.set_change_listener(Arc::new(PortListener(Arc::clone(&self.port))));
        self.set_replica(PortBackend::new(node, Some(shard.clone())));
        true
    }

    fn join_cluster(&self, node: &Node) {
        if self.replica().is_none() && node.view().is_some() {
            self.set_replica(PortBackend::new(node, None));
        }
    }

    fn is_vacant(&self) -> bool {
        self.replica().is_some_and(|backend| backend.replica.is_none())
    }

    fn vacate(&self, node: &Node) {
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

    fn has_data(&self) -> bool {
        self.replica.is_some()
    }

    fn scripts(&self, of_any_replica: bool) -> Option<ScriptFlags> {
        // An endpoint is paused only in standalone mode, which has one shard.
        let shard =
            if of_any_replica { self.node.shards_here().into_iter().next() } else { self.shard().cloned() };
        shard.map(script_flags)
    }

    fn dead_leaders_replaced(&self) -> BoxFuture<'static, ()> {
        dead_leaders_replaced(self.node.clone())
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

    fn snapshots_built(&self) -> u64 {
        self.or_default(ReplicaAdmin::snapshots_built)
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
