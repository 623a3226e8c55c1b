//! Why a replica has not done what a connection asked for.

/// The reply to a read on a follower whose data may be older than allowed.
pub const MASTER_DOWN: &str =
    "MASTERDOWN Link with MASTER is down and replica-serve-stale-data is set to 'no'.";

/// Why reads were not served. Definite: no read ran, and the sink holds no reply of this batch.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum ReadError {
    /// This replica cannot prove that it is the leader.
    #[error("this replica is not the leader")]
    NotLeader,
    /// The data of this follower may be older than the configured bound.
    #[error("this replica is too far behind its leader")]
    TooStale,
    /// The session of the batch is closed.
    #[error("the session is closed")]
    SessionClosed,
    /// A cross-slot request has kept one of its slots locked for too long.
    #[error("a slot is locked")]
    SlotLocked,
    /// The script of the command with this index needs the coordinator.
    #[error("a script needs another shard")]
    CrossSlot(usize),
}

/// Why a leadership was not transferred. Servers send each other these texts, so the texts must not change.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum LeaderTransferError {
    /// The cluster has no shard with this number.
    #[error("there is no such shard")]
    NoSuchShard,
    /// The shard has no leader now: its replicas are electing one.
    #[error("the shard has no leader now")]
    NoLeader,
    /// No other replica was heard lately and has enough of the log, or too few were heard to elect a leader.
    #[error("no other replica can take over now")]
    NoTarget,
    /// The requested replica was not heard lately, lags, or is not a voter of the shard.
    #[error("that replica cannot take over now")]
    NotReady,
    /// Another transfer of this shard is running.
    #[error("the shard is being handed over already")]
    InProgress,
    /// The transfer started, but the requested replica did not become leader.
    #[error("{0}")]
    Failed(String),
}

/// Why a change of users was not acknowledged.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum UsersError {
    /// Definite: another change of the same user came first. This server has that one now.
    Outdated,
    /// Definite: the meta group has no leader.
    NoLeader,
    /// Definite, with the error for the client.
    Refused(String),
    /// Indefinite: the users may have changed.
    Unknown,
}
