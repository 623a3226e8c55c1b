//! The backend of a port that has one of the node's replicas.

use crate::users::offer::store_of;
use futures::FutureExt;
use futures::future::BoxFuture;
use kvorum_cluster::{ReplicaId, SettingValues, View};
use kvorum_connection::client::auth::change::UserStore;
use kvorum_connection::port::backend::admin::{RaftStatus, ReplicaAdmin, Saver};
use kvorum_connection::port::backend::{Backend, Failure, own};
use kvorum_connection::port::outcome::BatchOutcome;
use kvorum_connection::port::pause::ScriptFlags;
use kvorum_connection::route;
use kvorum_connection::stats::clock;
use kvorum_connection::stats::keyspace::KeyspaceStats;
use kvorum_keyspace::command::declares_no_writes;
use kvorum_keyspace::{Keyspace, Slot};
use kvorum_node::{ForwardError, ForwardedClient, Node, Role, Shard, SubmitError};
use kvorum_replica::{Batch, LeaderTransferError, Publication, ReadError};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::watch;

/// A paused leader gets a forwarded batch again after this time. Many held clients would otherwise flood it.
const PAUSE_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The node's replica of a shard.
#[derive(Clone)]
pub(crate) struct NodeBackend {
    node: Node,
    pub(crate) shard: Shard,
    view: watch::Receiver<Option<Arc<View>>>,
}

impl NodeBackend {
    /// The node must have a view of its cluster. It has one as soon as it has replicas.
    pub(crate) fn new(node: &Node, shard: Shard) -> NodeBackend {
        NodeBackend { node: node.clone(), shard, view: node.views() }
    }

    /// Boxed, because it is rare and would enlarge the future of every read.
    fn await_owners(&self, out: &BatchOutcome) -> BoxFuture<'_, ()> {
        await_owners(&self.node, &self.shard, out.unserved_slots()).boxed()
    }

    /// Kills the long scripts and functions that run now.
    pub(crate) fn kill_scripts(&self) {
        self.shard.kill_scripts();
    }
}

impl Backend for NodeBackend {
    fn view(&self) -> Arc<View> {
        self.view.borrow().clone().expect("a replica is opened by the view that names it, and views stay")
    }

    fn id(&self) -> ReplicaId {
        self.shard.replica()
    }

    async fn read(&self, batch: &Batch, out: &mut BatchOutcome) -> Result<(), ReadError> {
        self.shard.read(batch, out).await?;
        if out.has_unserved() {
            self.await_owners(out).await;
        }
        Ok(())
    }

    async fn read_on_follower(
        &self,
        batch: &Batch,
        arrived: Instant,
        out: &mut BatchOutcome,
    ) -> Result<(), ReadError> {
        Box::pin(self.shard.read_on_follower(batch, arrived.into(), out)).await?;
        if out.has_unserved() {
            self.await_owners(out).await;
        }
        Ok(())
    }

    fn submit(
        &self,
        batch: Batch,
        out: Box<BatchOutcome>,
    ) -> impl Future<Output = Result<Box<BatchOutcome>, Failure>> + Send + 'static {
        let (node, shard) = (self.node.clone(), self.shard.clone());
        async move {
            let out = own(shard.submit(batch, out).await.map_err(failure_of)?);
            if out.has_unserved() {
                Box::pin(await_owners(&node, &shard, out.unserved_slots())).await;
            }
            Ok(out)
        }
    }

    fn forward(
        &self,
        db: u16,
        batch: Batch,
        mut out: Box<BatchOutcome>,
    ) -> impl Future<Output = Result<Box<BatchOutcome>, Failure>> + Send + 'static {
        let (node, shard) = (self.node.clone(), self.shard.clone());
        async move {
            let is_needed_here = batch.commands().any(|(command, ..)| route::is_for_all_nodes(command));
            let protocol = out.protocol().number().unsigned_abs() as u32;
            let user = out.user.as_ref().map(|user| user.forwarded()).unwrap_or_default();
            match node.forward(shard.id(), db, ForwardedClient { protocol, user }, batch).await {
                Ok(replies) => {
                    if is_needed_here && !shard.catch_up().await {
                        return Err(Failure::Unknown);
                    }
                    out.append_forwarded(&replies);
                    Ok(out)
                }
                Err(ForwardError::NotLeader(batch)) => Err(Failure::NotLeader(batch)),
                Err(ForwardError::Paused(batch)) => {
                    tokio::time::sleep(PAUSE_POLL_INTERVAL).await;
                    Err(Failure::Paused { batch, until: clock::now() })
                }
                Err(ForwardError::NotTaken(_)) => Err(Failure::Refused(route::NOT_FORWARDED.into())),
                Err(ForwardError::Refused(text)) => Err(Failure::Refused(text.into())),
                Err(ForwardError::Unknown) => Err(Failure::Unknown),
            }
        }
    }

    fn publish(&self, publication: &Publication) {
        self.node.publish(publication);
    }

    fn publishing_lags(&self) -> bool {
        self.node.publishing_lags()
    }

    fn is_full(&self) -> bool {
        self.shard.is_full()
    }

    fn busy(&self, client: u64, threshold: Duration) -> Option<&'static str> {
        self.shard.busy(client, threshold)
    }

    fn served_waiters(&self) -> u64 {
        self.shard.served_waiters()
    }

    fn stop_waiting(&self, waiter: u64) -> BoxFuture<'static, bool> {
        let shard = self.shard.clone();
        async move { shard.stop_waiting(waiter).await }.boxed()
    }

    fn leadership_changes(&self) -> BoxFuture<'static, ()> {
        next_view(self.view.clone())
    }

    fn await_new_owner(&self, slot: Slot) -> BoxFuture<'static, ()> {
        let node = self.node.clone();
        let shard = self.shard.clone();
        Box::pin(async move {
            if !shard.owns(slot) {
                await_owners(&node, &shard, vec![slot]).await;
            }
        })
    }

    fn has_data(&self) -> bool {
        true
    }

    fn scripts(&self, _: bool) -> Option<ScriptFlags> {
        Some(script_flags(self.shard.clone()))
    }

    fn dead_leaders_replaced(&self) -> BoxFuture<'static, ()> {
        dead_leaders_replaced(self.node.clone())
    }

    fn admin(&self) -> &dyn ReplicaAdmin {
        self
    }
}

impl ReplicaAdmin for NodeBackend {
    fn raft_status(&self) -> RaftStatus {
        let status = self.shard.status();
        RaftStatus {
            role: match status.role {
                Role::Leader => "leader",
                Role::Follower => "follower",
                Role::Candidate => "candidate",
                Role::Learner => "learner",
            },
            term: status.term,
            serves: self.shard.serves_for_sure(),
            leader: status.leader,
            last: status.last,
            committed: status.committed,
            applied: status.applied,
            matched: status.matched.clone(),
            failed: status.failed.clone(),
            disk_full: self.node.is_disk_full(),
            lost_publications: self.node.lost_publications(),
        }
    }

    fn count_in_slot(&self, db: u16, slot: Slot) -> Option<usize> {
        self.shard.count_in_slot(db, slot)
    }

    fn keys_in_slot(&self, db: u16, slot: Slot, limit: usize) -> Option<Vec<Vec<u8>>> {
        self.shard.keys_in_slot(db, slot, limit)
    }

    fn keyspace(&self) -> KeyspaceStats {
        self.shard.with_keyspace(KeyspaceStats::of)
    }

    fn snapshots_built(&self) -> u64 {
        self.shard.snapshot_stats().built
    }

    fn set_active_expire(&self, on: bool) {
        self.shard.set_active_expire(on);
    }

    fn wait_replicas(&self, replicas: usize, timeout: Option<Duration>) -> BoxFuture<'static, usize> {
        let shard = self.shard.clone();
        async move { shard.wait_replicas(replicas, timeout).await }.boxed()
    }

    fn wait_on_disk(
        &self,
        local: bool,
        replicas: usize,
        timeout: Option<Duration>,
    ) -> BoxFuture<'static, (bool, usize)> {
        let shard = self.shard.clone();
        async move { shard.wait_on_disk((local, replicas), timeout).await }.boxed()
    }

    fn saver(&self) -> Saver {
        let shard = self.shard.clone();
        Box::new(move || {
            let shard = shard.clone();
            Box::pin(async move {
                let sequence = shard.with_keyspace(Keyspace::sequence);
                shard.snapshot().await.map_err(|error| error.to_string())?;
                Ok(sequence)
            })
        })
    }

    fn transfer_leadership(
        &self,
        to: Option<ReplicaId>,
    ) -> BoxFuture<'static, Result<(), LeaderTransferError>> {
        let (node, shard) = (self.node.clone(), self.shard.id());
        async move { node.transfer(shard, to).await.map(drop) }.boxed()
    }

    fn change_settings(&self, settings: SettingValues) -> BoxFuture<'static, Result<(), String>> {
        let node = self.node.clone();
        async move { node.change_settings(settings).await.map_err(|error| error.to_string()) }.boxed()
    }

    fn user_store(&self) -> UserStore {
        store_of(self.node.clone())
    }
}

/// Resolves when the node's view changes.
pub(crate) fn next_view(mut view: watch::Receiver<Option<Arc<View>>>) -> BoxFuture<'static, ()> {
    view.mark_unchanged();
    async move {
        // The node has stopped, so there will be no other leader.
        if view.changed().await.is_err() {
            std::future::pending::<()>().await;
        }
    }
    .boxed()
}

pub(crate) fn failure_of(error: SubmitError) -> Failure {
    let refused = |text: &'static str| Failure::Refused(text.into());
    match error {
        SubmitError::NotLeader(batch, _) => Failure::NotLeader(batch),
        SubmitError::Unknown => Failure::Unknown,
        SubmitError::TimedOut | SubmitError::SessionClosed => Failure::NotRun,
        SubmitError::CrossSlot(index) => Failure::CrossSlot(index),
        SubmitError::TooLarge => refused("ERR the command is larger than 1 GiB"),
        SubmitError::NeedsUpgrade(level) => Failure::Refused(kvorum_cluster::needs_upgrade(level).into()),
        SubmitError::OutOfMemory => {
            refused("OOM command not allowed when used memory would be > 'server-memory'.")
        }
        SubmitError::Busy(text) => refused(text),
        SubmitError::NoSpace => {
            refused("MISCONF The disk is full, and so is the reserve for commands that free space.")
        }
    }
}

/// Looks up the flags of scripts in this replica.
pub(crate) fn script_flags(shard: Shard) -> ScriptFlags {
    Box::new(move |command, args| shard.with_keyspace(|keyspace| declares_no_writes(keyspace, command, args)))
}

pub(crate) fn dead_leaders_replaced(node: Node) -> BoxFuture<'static, ()> {
    async move { node.dead_leaders_replaced().await }.boxed()
}

/// After this time, a client that waits for the owner of a slot gets a definite error.
const OWNER_TIMEOUT: Duration = Duration::from_secs(5);

/// A replica that gets slots changes no view, so it is looked at this often.
const OWNER_INTERVAL: Duration = Duration::from_millis(10);

/// Delays MOVED for slots that a replica has refused, until their new leader is known. An earlier reply would send the
/// client back to the old owner.
pub(crate) async fn await_owners(node: &Node, shard: &Shard, slots: Vec<Slot>) {
    let mut views = node.views();
    let waiting = async {
        for slot in slots {
            loop {
                let Some(view) = views.borrow_and_update().clone() else { return };
                let owner = view.topology.shard_of_slot(slot);
                if owner.is_none_or(|owner| {
                    view.leader(owner).is_some() && (owner.id != shard.id() || shard.owns(slot))
                }) {
                    break;
                }
                let _ = tokio::time::timeout(OWNER_INTERVAL, views.changed()).await;
            }
        }
    };
    let _ = tokio::time::timeout(OWNER_TIMEOUT, waiting).await;
}
