//! Why a membership driver cannot take its next step. The driver logs each reason once, and retries.

use crate::control::{ControlError, Rejection};
use kvorum_raft::{MembershipError, TransferError};

#[derive(PartialEq, Eq, Debug, thiserror::Error)]
pub(super) enum DriverError {
    #[error(transparent)]
    Control(#[from] ControlError),
    #[error(transparent)]
    Rejected(#[from] Rejection),
    #[error(transparent)]
    ShardMembers(MembershipError),
    #[error("meta group: {0}")]
    MetaMembers(MembershipError),
    /// Omits the lag, which changes on every attempt.
    #[error("replica {0} is still catching up")]
    CatchingUp(u64),
    #[error(transparent)]
    Transfer(#[from] TransferError),
    #[error("no voter is available to take over from the leaving leader")]
    NoSuccessor,
    #[error("a server of cluster {0} is running at its address")]
    ForeignCluster(String),
}
