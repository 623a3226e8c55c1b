//! Converts the error of a leadership transfer to and from that of a request between servers.

use super::{ControlError, Indefinite, Rejection};
use kvorum_replica::LeaderTransferError;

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
