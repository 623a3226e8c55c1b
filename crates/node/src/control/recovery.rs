//! Why a shard is not recovered. Operators read these messages.

use crate::control::{ControlError, Rejection};
use kvorum_cluster::{ServerId, ShardId};

/// Why a recovery was rejected.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum RecoveryRejection {
    #[error(
        "recovering a shard requires a meta group quorum ({0}). If that is permanently lost, use `kvorum cluster \
         recover`"
    )]
    NoMetaQuorum(String),
    #[error("shard {0} has a quorum and needs no recovery")]
    HasQuorum(ShardId),
    #[error("server {server} is still loading its replica of shard {shard}; see `kvorum cluster status`")]
    Loading { shard: ShardId, server: ServerId },
    #[error("server {0} is not stopped: it responds, or did so within the last seconds")]
    NotStopped(ServerId),
    #[error(
        "server {0} does not respond: start it, or make sure that it is stopped and list it in --confirm-stopped"
    )]
    Unconfirmed(ServerId),
    #[error(
        "shard {shard} has no usable replica{reasons}. After a power loss, use `kvorum cluster trust-log`, \
         which keeps the data. Otherwise recover it from a backup with --from, or without its keys with --empty"
    )]
    NoSurvivor { shard: ShardId, reasons: String },
    #[error("no running server has the memory, disk space and port for the {bytes} bytes of shard {shard}")]
    NoRoom { shard: ShardId, bytes: u64 },
    #[error(
        "shard {shard} is in a slot migration with shard {other}, which has no leader. If that shard lost its \
         majority too, recover both with --shard {shard},{other}"
    )]
    PartnerLost { shard: ShardId, other: ShardId },
    #[error("cannot determine the outcome of slot migration {id}: {reason}")]
    Migration { id: u64, reason: String },
    #[error("the data of shard {shard} is missing or incomplete on server {server}; run the command again")]
    IncompleteUpload { shard: ShardId, server: ServerId },
}

impl From<RecoveryRejection> for ControlError {
    fn from(rejection: RecoveryRejection) -> ControlError {
        Rejection::Recovery(rejection).into()
    }
}
