//! Why slots cannot be migrated as requested.

use kvorum_cluster::{MetaRefusal, ServerId, ShardId};
use std::fmt;

/// Why a resharding request has no valid plan.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum PlanError {
    #[error(transparent)]
    Rejected(#[from] MetaRefusal),
    #[error("only {0} more shards fit; beyond that, {1}")]
    TooManyShards(usize, MetaRefusal),
    #[error(transparent)]
    NoRoom(#[from] Shortfall),
    #[error("{0}. To evict keys instead, repeat the command with --allow-eviction")]
    WouldEvict(Shortfall),
}

/// Why slots do not fit, and the largest pinned database among them.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub struct Shortfall {
    pub(crate) why: NoRoom,
    /// Its number and its bytes.
    pub(crate) database: Option<(u16, u64)>,
}

impl fmt::Display for Shortfall {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.why)?;
        self.database.map_or(Ok(()), |(db, bytes)| {
            write!(f, ". The slots include database {db}, which has {bytes} bytes and cannot be split")
        })
    }
}

/// Why slots do not fit.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum NoRoom {
    #[error(
        "shard {shard} would have {bytes} bytes of data, but maxmemory is {limit}: raise it, or add a shard"
    )]
    Shard { shard: ShardId, bytes: u64, limit: u64 },
    #[error(
        "server {server} would hold {bytes} bytes of data, but its limit is {limit}: raise its server-memory, \
         add servers, or move fewer slots"
    )]
    Memory { server: ServerId, bytes: u64, limit: u64 },
    #[error("server {server} needs {bytes} bytes of disk space for the slots, but only {free} are free")]
    Disk { server: ServerId, bytes: u64, free: u64 },
    #[error("the disk or memory of server {server}, which hosts a replica of shard {shard}, is full")]
    Exhausted { server: ServerId, shard: ShardId },
}

impl NoRoom {
    pub(crate) fn server(self) -> Option<ServerId> {
        match self {
            NoRoom::Shard { .. } => None,
            NoRoom::Memory { server, .. }
            | NoRoom::Disk { server, .. }
            | NoRoom::Exhausted { server, .. } => Some(server),
        }
    }
}
