//! Control-plane requests, such as topology changes and slot migrations: their types ([`rpc`]), their transport
//! ([`grpc`]) and their errors. Higher layers answer them.
//!
//! Contract: a request may have taken effect only if its error is [`ControlError::Indefinite`]. If a request
//! has several steps, the error describes the step that failed.

pub(crate) mod cancellation;
mod denial;
pub(crate) mod endpoint;
pub(crate) mod grpc;
mod plan;
pub(crate) mod proof;
mod recovery;
mod rejection;
pub(crate) mod rpc;
mod transfer;
pub(crate) mod version;
pub(crate) mod wire;

pub use denial::Denial;
pub use plan::{NoRoom, PlanError, Shortfall};
pub use recovery::RecoveryRejection;
pub use rejection::Rejection;

use kvorum_cluster::{MetaRefusal, ShardId};
use kvorum_raft::{ProposeError, ReadError};

/// Why a control-plane request failed.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum ControlError {
    /// No leader of the meta group is known.
    #[error("{}", wire::NO_LEADER)]
    NoLeader,
    /// The receiver does not lead the meta group.
    #[error("{}", wire::NOT_LEADER)]
    NotLeader,
    /// The sender was removed from the cluster.
    #[error("{}", wire::REMOVED)]
    Removed,
    /// The request cannot be served at the moment.
    #[error(transparent)]
    Unavailable(#[from] Unavailable),
    /// The request is invalid, or not allowed in the current state of the cluster.
    #[error(transparent)]
    Rejected(#[from] Rejection),
    /// The request did not leave this server. Holds the message of the transport.
    #[error("{0}")]
    NotSent(String),
    /// The outcome is unknown: the request may have taken effect, or may still do so.
    #[error(transparent)]
    Indefinite(#[from] Indefinite),
}

impl ControlError {
    /// Whether the request had no effect, and may succeed unchanged after a short wait.
    pub(crate) fn is_transient(&self) -> bool {
        match self {
            Self::NoLeader | Self::NotLeader | Self::Unavailable(_) | Self::NotSent(_) => true,
            Self::Removed | Self::Rejected(_) | Self::Indefinite(_) => false,
        }
    }
}

/// A temporary condition that kept a request from running.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum Unavailable {
    #[error("{prefix} that is reachable: {0}", prefix = wire::NO_LEADER)]
    MetaLeaderUnreachable(String),
    #[error("meta group: {0}")]
    MetaRead(ReadError),
    #[error("shard {0} has no leader")]
    NoShardLeader(ShardId),
    #[error("shard {0} has no leader that reports its size")]
    NoShardSize(ShardId),
    #[error("cannot measure the slots of shard {0}: {1}")]
    NoSlotLoads(ShardId, Box<ControlError>),
    #[error("the target's topology does not contain the slot migration yet")]
    UnknownMigration,
    #[error("an earlier chunk is missing")]
    ChunkMissing,
    #[error("the console of this server has not started yet")]
    NoConsole,
    #[error("backup-log is not enabled on this server")]
    NoArchiver,
    #[error("the endpoint of this server is not running, or does not support the request")]
    NoEndpoint,
    #[error(transparent)]
    Denied(Denial),
    /// The message of another server.
    #[error("{0}")]
    Remote(String),
}

/// Why the outcome of a request is unknown.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum Indefinite {
    #[error("request timed out")]
    TimedOut,
    /// The connection failed with this message after the request was sent.
    #[error("{0}")]
    Connection(String),
    #[error("lost the connection to the leader of the meta group ({0}); the change may have taken effect")]
    MetaLeaderLost(String),
    #[error("invalid response: {0}")]
    InvalidResponse(String),
    #[error("no majority of the meta group responded in time; the change may have taken effect")]
    NoQuorum,
    #[error("the outcome of the proposal is unknown")]
    ProposalLost,
    #[error("the topology changed concurrently; retry the command")]
    ConcurrentChange,
    #[error("the topology changed concurrently; retry the command, and do not roll back")]
    ConcurrentUpgrade,
    #[error("the server is shutting down")]
    ShuttingDown,
    /// A write to the data directory failed with this message.
    #[error("{0}")]
    Storage(String),
    /// A leadership transfer began, and failed with this message.
    #[error("{0}")]
    Transfer(String),
    /// The message of another server.
    #[error("{0}")]
    Remote(String),
}

impl Indefinite {
    pub(crate) fn storage(error: impl std::error::Error) -> Indefinite {
        Indefinite::Storage(error.to_string())
    }

    pub(crate) fn invalid_response(error: impl std::fmt::Display) -> Indefinite {
        Indefinite::InvalidResponse(error.to_string())
    }
}

impl From<MetaRefusal> for ControlError {
    fn from(refusal: MetaRefusal) -> ControlError {
        Rejection::Topology(refusal).into()
    }
}

/// Classifies a failed proposal to the meta group.
impl From<ProposeError> for ControlError {
    fn from(error: ProposeError) -> ControlError {
        match error {
            ProposeError::NotLeader { .. } => ControlError::NotLeader,
            ProposeError::TooLarge { bytes } => Rejection::TooLarge(bytes).into(),
            ProposeError::Lost => Indefinite::ProposalLost.into(),
        }
    }
}
