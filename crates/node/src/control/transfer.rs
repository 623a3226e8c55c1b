//! The error of a leadership transfer. Released servers match its messages, so they must not change.

use super::{ControlError, Indefinite, Rejection};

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

impl From<LeaderTransferError> for ControlError {
    fn from(error: LeaderTransferError) -> ControlError {
        match error {
            LeaderTransferError::Failed(message) => Indefinite::Transfer(message).into(),
            definite => Rejection::Transfer(definite).into(),
        }
    }
}

impl From<ControlError> for LeaderTransferError {
    fn from(error: ControlError) -> LeaderTransferError {
        match error {
            ControlError::Rejected(Rejection::Transfer(error)) => error,
            other => LeaderTransferError::Failed(other.to_string()),
        }
    }
}
