//! Why a replica stops, and why it rejects the request of a peer.

use std::{io, sync::Arc, time::Duration};

use crate::{
    engine::EngineFailure, snapshot::SnapshotReadError, state_machine::ApplyError, types::Malformed,
};

/// Why a replica has stopped permanently.
#[derive(Clone, Debug, thiserror::Error)]
pub(crate) enum StopReason {
    #[error("stopped")]
    Shutdown,
    /// A write to the log failed with this message.
    #[error("{0}")]
    Log(String),
    #[error(transparent)]
    Engine(Arc<EngineFailure>),
    #[error(transparent)]
    Apply(#[from] Arc<ApplyError>),
    #[error(transparent)]
    Malformed(#[from] Malformed),
    #[error(
        "committed entry {index} conflicts with the leader of term {term}: voters lost acknowledged data"
    )]
    Diverged { index: u64, term: u64 },
    #[error("term went back from {current} to {new}")]
    TermRegressed { current: u64, new: u64 },
    #[error("expected entry {expected}, got entry {got}")]
    OutOfOrder { expected: u64, got: u64 },
    #[error("cannot purge entry {0}: no snapshot contains it")]
    PurgeBeyondSnapshot(u64),
    #[error("invalid commit position {next}: expected {committed} to {appended}")]
    InvalidCommit { next: u64, committed: u64, appended: u64 },
}

/// Why the request of a peer is not served. The peer receives the message, and retries as Raft requires.
#[derive(Debug, thiserror::Error)]
pub(crate) enum RequestError {
    #[error("malformed control request")]
    UnknownRequest,
    #[error(transparent)]
    Malformed(#[from] Malformed),
    #[error(transparent)]
    Stopped(#[from] StopReason),
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error("replica {replica} of group {group} is not here")]
    NoReplica { group: u64, replica: u64 },
    #[error("the server is still starting")]
    NoNoteTaker,
    /// The error of the host's [`NoteTaker`](crate::NoteTaker).
    #[error(transparent)]
    Note(Box<dyn std::error::Error + Send + Sync>),

    // Elections and leadership
    #[error("not the leader")]
    NotLeader,
    #[error("the replica is persisting a vote")]
    SavingVote,
    #[error("the replica is the leader and has a quorum")]
    HasQuorum,
    #[error("this replica takes no part in elections")]
    Abstains,
    #[error("cannot vote for {} ms: the leader's lease is active", .0.as_millis())]
    LeaseActive(Duration),
    #[error("the replica is not the transfer target")]
    NotTransferTarget,
    #[error("the replica follows another leader")]
    OtherLeader,
    #[error("the replica's log is behind")]
    LogBehind,

    // Replication
    #[error("only a leader may send this request, and not to itself")]
    InvalidSender,
    #[error("the disk is full")]
    DiskFull,
    #[error("the log's write queue is full")]
    Backpressure,

    // Snapshots
    #[error("the snapshot is newer than its leader")]
    SnapshotTooNew,
    #[error("invalid snapshot length {0}")]
    SnapshotLength(u64),
    #[error("the snapshot was not offered")]
    NotOffered,
    #[error("too many bytes in one chunk: {0}")]
    ChunkTooLarge(usize),
    #[error("chunk checksum mismatch")]
    ChunkChecksum,
    #[error("received more bytes than were offered")]
    ExcessBytes,
    #[error("the snapshot is incomplete")]
    SnapshotIncomplete,
    #[error(transparent)]
    SnapshotUnreadable(#[from] SnapshotReadError),
    #[error("another snapshot is being installed")]
    InstallInProgress,
    #[error("the snapshot installation was aborted")]
    InstallAborted,
    /// Shared by all requests that wait for the installation.
    #[error(transparent)]
    InstallFailed(Arc<RequestError>),
}
