//! Why an attempt at a slot migration ends early, and how the source's leader recovers.

use crate::control::{ControlError, Rejection, Shortfall, wire};
use crate::shard::proposer::steps::StepError;
use kvorum_cluster::MoveState;
use std::io;

/// Why an attempt, or one of the steps that follow it, has failed.
#[derive(Debug, thiserror::Error)]
pub(super) enum AttemptError {
    #[error(transparent)]
    NoRoom(#[from] Shortfall),
    #[error(
        "the clocks of the two shards differ by {0} s, so keys would expire early; see `kvorum cluster status`"
    )]
    ClocksDiffer(u64),
    /// The target cannot take the slots. Holds its message.
    #[error("{0}")]
    TargetRejected(String),
    /// The shards have different function libraries, as they briefly do during every deployment.
    #[error("{0}")]
    LibraryConflict(String),
    #[error("the target's server rejected a chunk: {0}")]
    ChunkRejected(Rejection),
    #[error(transparent)]
    Export(#[from] io::Error),
    /// The keyspace has stopped recording changes, for this reason.
    #[error("{0}")]
    RedoGap(String),
    #[error("unexpected state on the target: {0:?}")]
    UnexpectedState(Option<Box<MoveState>>),
    #[error("superseded by a later attempt")]
    Superseded,
    /// A proposal to the source's own log failed.
    #[error(transparent)]
    Step(#[from] StepError),
    #[error(transparent)]
    Control(#[from] ControlError),
}

/// What the source's leader does when the stream of an attempt has failed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Remedy {
    /// No attempt can succeed: roll the migration back.
    Abort,
    /// Stream the slots again, a limited number of times.
    Restart,
    /// The same, after a pause.
    RestartLater,
    /// This replica may have lost the leadership: continue from the state in the log.
    Resume,
}

impl AttemptError {
    /// Classifies the reason that the target's state machine has recorded.
    pub(super) fn from_target(reason: String) -> AttemptError {
        if wire::is_library_conflict(&reason) {
            Self::LibraryConflict(reason)
        } else {
            Self::TargetRejected(reason)
        }
    }

    pub(super) fn remedy(&self) -> Remedy {
        match self {
            Self::NoRoom(_) | Self::ClocksDiffer(_) | Self::TargetRejected(_) => Remedy::Abort,
            Self::ChunkRejected(_) | Self::Export(_) | Self::RedoGap(_) | Self::UnexpectedState(_) => {
                Remedy::Restart
            }
            Self::LibraryConflict(_) => Remedy::RestartLater,
            Self::Superseded | Self::Step(_) | Self::Control(_) => Remedy::Resume,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rejection_by_the_target_is_final_unless_libraries_conflict() {
        let remedy = |reason: &str| AttemptError::from_target(reason.to_owned()).remedy();
        assert_eq!(remedy(kvorum_keyspace::LIBRARY_CONFLICT), Remedy::RestartLater);
        assert_eq!(remedy("the target shard was flushed"), Remedy::Abort);
    }
}
