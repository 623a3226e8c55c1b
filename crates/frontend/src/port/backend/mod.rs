//! The replica behind a port, as connections use it.
//!
//! It is a trait with two implementations: the node's replica, and a scripted one with which tests of connections cause
//! failures and delays.

use crate::acl::change::UserStore;
use crate::client::outcome::BatchOutcome;
use crate::port::moves::await_owners;
use crate::port::route;
use futures::FutureExt;
use futures::future::BoxFuture;
use kvorum_cluster::{ReplicaId, View};
use kvorum_keyspace::{Keyspace, Slot};
use kvorum_node::{
    Batch, ForwardError, ForwardedClient, LeaderTransferError, Node, Publication, ReadError, ReplySink, Role,
    Shard, SnapshotStats, SubmitError,
};
use std::any::Any;
use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::watch;

/// Why a submitted batch has no replies.
#[derive(Debug)]
pub(crate) enum Failure {
    /// Definite: no leader, so none of its commands ran. Returns the batch.
    NotLeader(Batch),
    /// Indefinite: its writes may or may not have run.
    Unknown,
    /// Definite: none of its commands ran, and each is answered with this error.
    Refused(Cow<'static, str>),
}

/// Writes a snapshot of everything applied here. Returns the number of changes to the data that it has at least.
pub(crate) type Saver = Box<dyn Fn() -> BoxFuture<'static, Result<u64, String>> + Send>;

/// The state of a replica in Raft.
#[derive(Clone, Debug, Default)]
pub(crate) struct Standing {
    /// `leader`, `follower`, `candidate` or `learner`.
    pub(crate) role: &'static str,
    /// The current term.
    pub(crate) term: u64,
    /// Whether it is the leader and may serve requests.
    pub(crate) serves: bool,
    /// The leader's replica id, if known.
    pub(crate) leader: Option<u64>,
    /// Index of the last entry in its log.
    pub(crate) last: u64,
    /// Index of the last committed entry.
    pub(crate) committed: u64,
    /// Index of the last applied entry.
    pub(crate) applied: u64,
    /// On the leader: the last index that each replica is known to have in its log.
    pub(crate) matched: BTreeMap<u64, u64>,
    /// Why the replica has stopped, if it has.
    pub(crate) failed: Option<String>,
    /// Whether the server's disk is full, so that commands that may grow the data are refused.
    pub(crate) disk_full: bool,
    /// Published messages that may not have reached another server.
    pub(crate) lost_publications: u64,
}

/// Sizes of a database.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct DatabaseFacts {
    /// Keys.
    pub(crate) keys: usize,
    /// Keys that expire.
    pub(crate) expiring: usize,
    /// Hashes with fields that expire.
    pub(crate) with_expiring_fields: usize,
    /// The mean expiry time of these keys, in milliseconds since the Unix epoch; 0 without any.
    pub(crate) mean_deadline_ms: u64,
}

/// Sizes and counters of a keyspace.
#[derive(Clone, Debug, Default)]
pub(crate) struct KeyspaceFacts {
    pub(crate) databases: Vec<DatabaseFacts>,
    /// Bytes of keys, values and a fixed charge per key.
    pub(crate) used_bytes: u64,
    /// Hits, misses and expired keys.
    pub(crate) counts: KeyspaceCounts,
    /// Number of changes to the data so far.
    pub(crate) sequence: u64,
    /// Keys that commands wait for, and how many of them end a wait when they are removed.
    pub(crate) awaited_keys: (usize, usize),
    /// Numbers of scripts, libraries and functions.
    pub(crate) scripts: [usize; 3],
}

impl KeyspaceFacts {
    pub(crate) fn of(keyspace: &Keyspace) -> KeyspaceFacts {
        let stats = keyspace.stats();
        let database = |db| DatabaseFacts {
            keys: keyspace.len(db),
            expiring: keyspace.expiring(db),
            with_expiring_fields: keyspace.with_expiring_fields(db),
            mean_deadline_ms: keyspace.mean_deadline(db),
        };
        KeyspaceFacts {
            databases: (0..keyspace.databases()).map(database).collect(),
            used_bytes: keyspace.used_memory(),
            counts: KeyspaceCounts {
                hits: stats.keyspace_hits,
                misses: stats.keyspace_misses,
                expired: stats.expired_keys,
                expired_fields: stats.expired_fields,
                evicted_scripts: stats.evicted_scripts,
                evicted: stats.evicted_keys,
            },
            sequence: keyspace.sequence(),
            awaited_keys: keyspace.awaited_keys(),
            scripts: keyspace.script_counts(),
        }
    }
}

/// Counters that the keyspace keeps.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct KeyspaceCounts {
    /// Reads that found their key.
    pub(crate) hits: u64,
    /// Reads that did not find their key.
    pub(crate) misses: u64,
    /// Keys removed because they had expired.
    pub(crate) expired: u64,
    /// Fields of hashes removed for that reason.
    pub(crate) expired_fields: u64,
    /// Scripts of EVAL that made room for others.
    pub(crate) evicted_scripts: u64,
    /// Keys that made room for others.
    pub(crate) evicted: u64,
}

/// The replica behind a port. The methods without a future answer quickly.
///
/// Commands of the server get it as `dyn Backend`. Only connections run batches, so those methods need no `dyn`.
pub(crate) trait Backend: Send + Sync + 'static {
    /// This server's view of the cluster.
    fn view(&self) -> Arc<View>;

    /// The id of the replica.
    fn id(&self) -> ReplicaId;

    /// The replica's state in Raft.
    fn standing(&self) -> Standing;

    /// Number of keys of a slot; `None` while the data is not loaded.
    fn count_in_slot(&self, db: u16, slot: Slot) -> Option<usize>;

    /// At most `limit` keys of a slot; `None` while the data is not loaded.
    fn keys_in_slot(&self, db: u16, slot: Slot, limit: usize) -> Option<Vec<Vec<u8>>>;

    /// Sizes and counters of the keyspace.
    fn keyspace(&self) -> KeyspaceFacts;

    /// Statistics of the replica's snapshots.
    fn snapshots(&self) -> SnapshotStats;

    /// Whether expired keys are removed even if no command touches them.
    fn set_active_expire(&self, on: bool);

    /// Waits until this many followers have applied everything that is committed, or until the time-out. Returns how many have it.
    fn wait_replicas(&self, replicas: usize, timeout: Option<Duration>) -> BoxFuture<'static, usize>;

    /// Waits until everything applied here is on the disks of this many followers and, if `local`, on this server's
    /// disk, or until the time-out. Returns whether it is on this server's disk, and on how many followers' disks.
    fn wait_on_disk(
        &self,
        local: bool,
        replicas: usize,
        timeout: Option<Duration>,
    ) -> BoxFuture<'static, (bool, usize)>;

    /// The node's replica, for commands that use its data in several steps; `None` in tests of connections.
    fn shard(&self) -> Option<Shard> {
        None
    }

    /// The node; `None` in tests of connections.
    fn node(&self) -> Option<Node> {
        None
    }

    /// The function that writes a snapshot.
    fn saver(&self) -> Saver;

    /// Transfers the leadership of the shard to that replica, or to the follower that lags least.
    fn transfer_leadership(
        &self,
        to: Option<ReplicaId>,
    ) -> BoxFuture<'static, Result<(), LeaderTransferError>>;

    /// Changes settings of the whole cluster: all of them, or none.
    fn change_settings(&self, settings: BTreeMap<String, i64>) -> BoxFuture<'static, Result<(), String>>;

    /// The function that changes the users of the cluster.
    fn user_store(&self) -> UserStore;

    /// Resolves when there may be another leader.
    fn leadership_changes(&self) -> BoxFuture<'static, ()>;

    /// Runs reads on the leader; they are linearizable. On an error, `out` is unchanged.
    fn read(
        &self,
        batch: &Batch,
        out: &mut BatchOutcome,
    ) -> impl Future<Output = Result<(), ReadError>> + Send
    where
        Self: Sized;

    /// Runs reads on a follower's state; all of them had arrived at `arrived`. On an error, `out` is unchanged.
    fn read_on_follower(
        &self,
        batch: &Batch,
        arrived: Instant,
        out: &mut BatchOutcome,
    ) -> impl Future<Output = Result<(), ReadError>> + Send
    where
        Self: Sized;

    /// Submits a batch to the log. The first poll of the future decides its place among the batches of this connection.
    fn submit(
        &self,
        batch: Batch,
        out: Box<BatchOutcome>,
    ) -> impl Future<Output = Result<Box<BatchOutcome>, Failure>> + Send + 'static
    where
        Self: Sized;

    /// Sends a message to the subscribers of the other servers.
    fn publish(&self, publication: &Publication);

    /// Whether publishers should wait, because the other servers have not taken their earlier messages yet.
    fn publishing_lags(&self) -> bool;

    /// Whether commands that may grow the data are refused now because of `maxmemory`.
    fn is_full(&self) -> bool;

    /// Sets the bytes for the data of this server.
    fn set_data_memory(&self, limit: kvorum_node::DataLimit);

    /// The error for a client, if another's script has kept the shard's writes waiting for at least this long.
    fn busy(&self, client: u64, threshold: Duration) -> Option<&'static str>;

    /// Number of commands that waited for a key and were served here so far.
    fn served_waiters(&self) -> u64;

    /// Ends the wait of a command for a key. Returns whether it was still waiting, and now certainly gets nothing.
    fn stop_waiting(&self, waiter: u64) -> BoxFuture<'static, bool>;

    /// Has the leader run a batch for one database. Only for a replica that does not lead.
    fn forward(
        &self,
        db: u16,
        batch: Batch,
        out: Box<BatchOutcome>,
    ) -> impl Future<Output = Result<Box<BatchOutcome>, Failure>> + Send + 'static
    where
        Self: Sized;
}

/// The node's replica of a shard.
#[derive(Clone)]
pub(crate) struct NodeBackend {
    node: Node,
    shard: Shard,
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
    fn shard(&self) -> Option<Shard> {
        Some(self.shard.clone())
    }

    fn node(&self) -> Option<Node> {
        Some(self.node.clone())
    }

    fn view(&self) -> Arc<View> {
        self.view.borrow().clone().expect("a replica is opened by the view that names it, and views stay")
    }

    fn id(&self) -> ReplicaId {
        self.shard.replica()
    }

    fn standing(&self) -> Standing {
        let status = self.shard.status();
        Standing {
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

    fn keyspace(&self) -> KeyspaceFacts {
        self.shard.with_keyspace(KeyspaceFacts::of)
    }

    fn snapshots(&self) -> SnapshotStats {
        self.shard.snapshot_stats()
    }

    fn set_active_expire(&self, on: bool) {
        self.shard.set_active_expire(on);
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
        let (submitted, node, shard) =
            (submit(self.shard.clone(), batch, out), self.node.clone(), self.shard.clone());
        async move {
            let out = submitted.await?;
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
                Err(ForwardError::NotTaken(_)) => Err(Failure::Refused(route::READ_ONLY.into())),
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

    fn set_data_memory(&self, limit: kvorum_node::DataLimit) {
        self.node.set_data_memory(limit);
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

    fn change_settings(&self, settings: BTreeMap<String, i64>) -> BoxFuture<'static, Result<(), String>> {
        let node = self.node.clone();
        async move { node.change_settings(settings).await.map_err(|error| error.to_string()) }.boxed()
    }

    fn user_store(&self) -> UserStore {
        let node = self.node.clone();
        Box::new(move |changes| node.change_users(changes))
    }

    fn leadership_changes(&self) -> BoxFuture<'static, ()> {
        next_view(self.view.clone())
    }
}

/// Resolves when the node's view changes.
pub(super) fn next_view(mut view: watch::Receiver<Option<Arc<View>>>) -> BoxFuture<'static, ()> {
    view.mark_unchanged();
    async move {
        // The node has stopped, so there will be no other leader.
        if view.changed().await.is_err() {
            std::future::pending::<()>().await;
        }
    }
    .boxed()
}

/// Submits a batch to the log of a shard.
pub(crate) async fn submit(
    shard: Shard,
    batch: Batch,
    out: Box<BatchOutcome>,
) -> Result<Box<BatchOutcome>, Failure> {
    let refused = |text: &'static str| Err(Failure::Refused(text.into()));
    match shard.submit(batch, out).await {
        Ok(out) => Ok(own(out)),
        Err(SubmitError::NotLeader(batch, _)) => Err(Failure::NotLeader(batch)),
        Err(SubmitError::Unknown) => Err(Failure::Unknown),
        // The same error as after the hold time: no command ran.
        Err(SubmitError::TimedOut) => refused(route::CLUSTER_DOWN),
        Err(SubmitError::TooLarge) => refused("ERR the command is larger than 1 GiB"),
        Err(SubmitError::NeedsUpgrade(level)) => {
            Err(Failure::Refused(kvorum_cluster::needs_upgrade(level).into()))
        }
        Err(SubmitError::OutOfMemory) => {
            refused("OOM command not allowed when used memory would be > 'server-memory'.")
        }
        Err(SubmitError::Busy(text)) => refused(text),
        Err(SubmitError::NoSpace) => {
            refused("MISCONF The disk is full, and so is the reserve for commands that free space.")
        }
    }
}

/// The sink that the connection submitted with a batch.
pub(crate) fn own(out: Box<dyn ReplySink>) -> Box<BatchOutcome> {
    (out as Box<dyn Any>).downcast().expect("a batch comes back with the sink it went with")
}
