//! The operations on a replica that are off the data path: INFO, CONFIG, SAVE, WAIT, FAILOVER and the like.

use crate::client::auth::change::UserStore;
use crate::stats::keyspace::KeyspaceStats;
use futures::future::BoxFuture;
use kvorum_cluster::{ReplicaId, SettingValues};
use kvorum_keyspace::Slot;
use kvorum_replica::LeaderTransferError;
use std::collections::BTreeMap;
use std::time::Duration;

/// Inspects and administers the replica behind a port.
pub trait ReplicaAdmin: Sync {
    /// The replica's state in Raft.
    fn raft_status(&self) -> RaftStatus;

    /// Number of keys of a slot; `None` while the data is not loaded.
    fn count_in_slot(&self, db: u16, slot: Slot) -> Option<usize>;

    /// At most `limit` keys of a slot; `None` while the data is not loaded.
    fn keys_in_slot(&self, db: u16, slot: Slot, limit: usize) -> Option<Vec<Vec<u8>>>;

    /// Sizes and counters of the keyspace.
    fn keyspace(&self) -> KeyspaceStats;

    /// The snapshots that the replica has built since it was opened.
    fn snapshots_built(&self) -> u64;

    /// Whether expired keys are removed even if no command touches them.
    fn set_active_expire(&self, on: bool);

    /// Waits until this many followers have applied everything that is committed, or until the time-out.
    /// Returns how many have it.
    fn wait_replicas(&self, replicas: usize, timeout: Option<Duration>) -> BoxFuture<'static, usize>;

    /// Waits until everything applied here is on the disks of this many followers and, if `local`, on this
    /// server's disk, or until the time-out. Returns whether it is on this server's disk, and on how many
    /// followers' disks.
    fn wait_on_disk(
        &self,
        local: bool,
        replicas: usize,
        timeout: Option<Duration>,
    ) -> BoxFuture<'static, (bool, usize)>;

    /// The function that writes a snapshot.
    fn saver(&self) -> Saver;

    /// Transfers the leadership of the shard to that replica, or to the follower that lags least.
    fn transfer_leadership(
        &self,
        to: Option<ReplicaId>,
    ) -> BoxFuture<'static, Result<(), LeaderTransferError>>;

    /// Changes settings of the whole cluster: all of them, or none.
    fn change_settings(&self, settings: SettingValues) -> BoxFuture<'static, Result<(), String>>;

    /// The function that changes the users of the cluster.
    fn user_store(&self) -> UserStore;
}

/// Writes a snapshot of everything applied here. Returns the number of changes to the data that it has at
/// least.
pub type Saver = Box<dyn Fn() -> BoxFuture<'static, Result<u64, String>> + Send>;

/// The state of a replica in Raft.
#[derive(Clone, Debug, Default)]
pub struct RaftStatus {
    /// `leader`, `follower`, `candidate` or `learner`.
    pub role: &'static str,
    /// The current term.
    pub term: u64,
    /// Whether it is the leader and may serve requests.
    pub serves: bool,
    /// The leader's replica id, if known.
    pub leader: Option<u64>,
    /// Index of the last entry in its log.
    pub last: u64,
    /// Index of the last committed entry.
    pub committed: u64,
    /// Index of the last applied entry.
    pub applied: u64,
    /// On the leader: the last index that each replica is known to have in its log.
    pub matched: BTreeMap<u64, u64>,
    /// Why the replica has stopped, if it has.
    pub failed: Option<String>,
    /// Whether the server's disk is full, so that commands that may grow the data are refused.
    pub disk_full: bool,
    /// Published messages that may not have reached another server.
    pub lost_publications: u64,
}
