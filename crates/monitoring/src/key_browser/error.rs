//! Why a page cannot be shown.

use super::query::QueryError;
use kvorum_resp::client::{ClientError, DecodeError, ErrorCode, ErrorReply, Interruption};
use std::time::Duration;

#[derive(Debug, thiserror::Error)]
pub(crate) enum BrowseError {
    #[error(transparent)]
    Query(#[from] QueryError),
    #[error("This server is not a member of a cluster.")]
    NoCluster,
    #[error("This user cannot access database {0}. Select another database, or log in as another user.")]
    OtherDatabase(u16),
    #[error("The key does not exist. It may have expired or been deleted.")]
    NoSuchKey,
    #[error("This server cannot show values of type {0}.")]
    UnknownType(String),
    #[error("This page exceeds the key browser's limit of {} MiB. Read it with a Redis client.", .0 >> 20)]
    TooLarge(usize),
    #[error("The shard leaders did not reply within {0:?}.")]
    Timeout(Duration),
    #[error(transparent)]
    Command(ClientError),
}

impl BrowseError {
    /// The code of the server's error reply, if that is the cause.
    pub(crate) fn code(&self) -> Option<ErrorCode<'_>> {
        match self {
            BrowseError::Command(error) => error.reply().map(ErrorReply::code),
            _ => None,
        }
    }
}

impl From<ClientError> for BrowseError {
    fn from(error: ClientError) -> BrowseError {
        match error {
            ClientError::UnknownOutcome(Interruption::Decode(DecodeError::TooLarge(limit))) => {
                BrowseError::TooLarge(limit)
            }
            other => BrowseError::Command(other),
        }
    }
}
