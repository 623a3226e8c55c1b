//! How a [`ControlError`] travels between servers. No other module of this crate parses an error message.
//!
//! Over gRPC, an error is the status `FAILED_PRECONDITION` with its message, and with its class in the
//! metadata `kvorum-error`. A few errors are recognized by their messages, which are therefore part of the protocol.

use super::{ControlError, Indefinite, Rejection, Unavailable};
use kvorum_raft::{LinkError, NoteError};
use kvorum_replica::LeaderTransferError;
use tonic::metadata::MetadataValue;
use tonic::{Code, Status};

pub(super) const NO_LEADER: &str = "the meta group has no leader";
pub(super) const NOT_LEADER: &str = "this server does not lead the meta group";
pub(super) const REMOVED: &str = "this server has left the cluster";

/// The errors that released servers recognize by their messages.
const FROZEN: [ControlError; 8] = [
    ControlError::NoLeader,
    ControlError::NotLeader,
    ControlError::Removed,
    ControlError::Rejected(Rejection::Transfer(LeaderTransferError::NoSuchShard)),
    ControlError::Rejected(Rejection::Transfer(LeaderTransferError::NoLeader)),
    ControlError::Rejected(Rejection::Transfer(LeaderTransferError::NoTarget)),
    ControlError::Rejected(Rejection::Transfer(LeaderTransferError::NotReady)),
    ControlError::Rejected(Rejection::Transfer(LeaderTransferError::InProgress)),
];

const CLASS_KEY: &str = "kvorum-error";
const UNAVAILABLE: &str = "unavailable";
const REJECTED: &str = "rejected";
const INDEFINITE: &str = "indefinite";

impl From<ControlError> for Status {
    fn from(error: ControlError) -> Status {
        let class = match &error {
            ControlError::Indefinite(_) => INDEFINITE,
            error if error.is_transient() => UNAVAILABLE,
            _ => REJECTED,
        };
        let mut status = Status::failed_precondition(error.to_string());
        status.metadata_mut().insert(CLASS_KEY, MetadataValue::from_static(class));
        status
    }
}

/// Classifies the status of a request that may have been sent.
impl From<&Status> for ControlError {
    fn from(status: &Status) -> ControlError {
        let message = status.message().to_owned();
        match status.code() {
            Code::Unimplemented => Rejection::Unsupported.into(),
            Code::FailedPrecondition => {
                let class = status.metadata().get(CLASS_KEY).and_then(|class| class.to_str().ok());
                decode(class, message)
            }
            _ => Indefinite::Connection(message).into(),
        }
    }
}

impl From<NoteError> for ControlError {
    fn from(error: NoteError) -> ControlError {
        match error {
            NoteError::Rejected(message) => decode(Some(REJECTED), message),
            NoteError::Link(LinkError::NotSent(_)) => ControlError::NotSent(error.to_string()),
            NoteError::Link(LinkError::Interrupted(_)) => Indefinite::Connection(error.to_string()).into(),
            NoteError::Link(LinkError::TimedOut(_)) => Indefinite::TimedOut.into(),
        }
    }
}

fn decode(class: Option<&str>, message: String) -> ControlError {
    if let Some(error) = FROZEN.into_iter().find(|error| error.to_string() == message) {
        return error;
    }
    match class {
        Some(REJECTED) => Rejection::Remote(message).into(),
        Some(UNAVAILABLE) => Unavailable::Remote(message).into(),
        _ => Indefinite::Remote(message).into(),
    }
}

/// Whether the target of a slot migration has recorded that the shards have different function libraries.
/// The reason is replicated state, so it has no code.
pub(crate) fn is_library_conflict(reason: &str) -> bool {
    reason.starts_with(kvorum_keyspace::LIBRARY_CONFLICT)
}

/// Narrows a field of a request; protobuf has no 16-bit integers.
pub(crate) fn to_u16(name: &'static str, value: u32) -> Result<u16, Rejection> {
    u16::try_from(value).map_err(|_| Rejection::OutOfRange { name, value })
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_cluster::ShardId;
    use kvorum_raft::ProposeError;

    fn received(error: impl Into<ControlError>) -> ControlError {
        let error: ControlError = error.into();
        let received = ControlError::from(&Status::from(error.clone()));
        assert_eq!(received.to_string(), error.to_string());
        received
    }

    fn from_released_server(message: &str) -> ControlError {
        ControlError::from(&Status::failed_precondition(message))
    }

    #[test]
    fn messages_that_released_servers_match_are_frozen() {
        for (error, message) in [
            (ControlError::NoLeader, "the meta group has no leader"),
            (ControlError::NotLeader, "this server does not lead the meta group"),
            (ControlError::Removed, "this server has left the cluster"),
            (LeaderTransferError::NoSuchShard.into(), "there is no such shard"),
            (LeaderTransferError::NoLeader.into(), "the shard has no leader now"),
            (LeaderTransferError::NoTarget.into(), "no other replica can take over now"),
            (LeaderTransferError::NotReady.into(), "that replica cannot take over now"),
            (LeaderTransferError::InProgress.into(), "the shard is being handed over already"),
        ] {
            let status = Status::from(error.clone());
            assert_eq!((status.code(), status.message()), (Code::FailedPrecondition, message));
            assert_eq!(ControlError::from(&status), error);
            assert_eq!(from_released_server(message), error);
        }
        let note = NoteError::Rejected("this server has left the cluster".to_owned());
        assert_eq!(ControlError::from(note), ControlError::Removed);
    }

    #[test]
    fn the_class_survives_forwarding() {
        assert!(matches!(received(received(Rejection::LastReplica)), ControlError::Rejected(_)));
        assert!(matches!(received(received(ProposeError::Lost)), ControlError::Indefinite(_)));
        assert!(received(received(Unavailable::NoShardSize(ShardId(1)))).is_transient());
        assert!(received(ControlError::NotSent("connection refused".to_owned())).is_transient());
    }

    #[test]
    fn a_failed_transfer_keeps_its_message() {
        let error = LeaderTransferError::Failed("the disk is on fire".to_owned());
        assert_eq!(LeaderTransferError::from(received(error.clone())), error);
    }

    #[test]
    fn an_error_without_a_class_is_indefinite_unless_it_is_known() {
        let lost = from_released_server("the outcome of the proposal is unknown");
        assert!(matches!(lost, ControlError::Indefinite(_)));
        assert!(matches!(ControlError::from(&Status::unavailable(NO_LEADER)), ControlError::Indefinite(_)));
        assert_eq!(ControlError::from(&Status::unimplemented("")), Rejection::Unsupported.into());
    }
}
