//! Whether a server can leave at this moment, and what blocks a leave that has begun.
//!
//! The leader of the meta group checks this before it proposes the leave. Unlike [`cannot_leave`](super::cannot_leave),
//! it is no part of applying the entry, so it may depend on what that leader observes.

use super::{Fits, Load, has_majority, is_quiet, meta_voters, obstacle, tenure};
use crate::{MetaCommand, MetaRefusal, ServerId, ServerState, ShardId, ShortageCause, Topology};
use std::collections::BTreeSet;

/// Why a server cannot leave now.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[expect(missing_docs, reason = "each message says it")]
pub enum LeaveError {
    #[error("the meta group would lose its majority: first start or remove the servers that are down")]
    MetaMajority,
    #[error("shard {0} would lose its majority: first start or remove the servers that are down")]
    ShardMajority(ShardId),
    #[error(
        "no other server has enough memory and disk space for a replica of shard {0}: first add a server, or \
         reduce the data (for a cache, lower maxmemory)"
    )]
    NoCapacity(ShardId),
    #[error(transparent)]
    Rejected(#[from] MetaRefusal),
}

/// Checks that every group keeps a living majority without `server`, and that its replicas fit elsewhere unless
/// fewer will do. `voters` are those of the meta group.
pub fn check_leave(
    topology: &Topology,
    server: ServerId,
    with_fewer: bool,
    voters: &BTreeSet<ServerId>,
    fits: Fits<'_>,
) -> Result<(), LeaveError> {
    let gone = MetaCommand::SetTenure { server, tenure: ServerState::Gone };
    let mut after = gone.applied_to(topology)?.unwrap_or_else(|| topology.clone());
    if !has_majority(&after, meta_voters(&after, voters).into_iter()) {
        return Err(LeaveError::MetaMajority);
    }
    for (shard, replica) in topology.replicas_on(server).filter(|(_, replica)| replica.stage.is_settled()) {
        if let Some(target) = Load::of(&after, fits).place_for(&after, shard, Some(server)) {
            // The next replica has to fit in addition to this one. The seed only has to give an unused node id.
            let id_seed = !after.version;
            let command =
                MetaCommand::MoveReplica { shard: shard.id, old: replica.id, server: target, id_seed };
            after = command.applied_to(&after)?.unwrap_or(after);
        } else if with_fewer && shard.members().count() > 1 {
            let others = shard.members().map(|other| other.server).filter(|other| *other != server);
            if !has_majority(&after, others) {
                return Err(LeaveError::ShardMajority(shard.id));
            }
        } else if obstacle(&after, shard, fits) == Some(ShortageCause::NoCapacity) {
            return Err(LeaveError::NoCapacity(shard.id));
        }
    }
    Ok(())
}

/// A replica of a leaving server that no other server can take.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct BlockedLeave {
    /// The leaving server.
    pub server: ServerId,
    /// The shard of the replica.
    pub shard: ShardId,
    /// Why it cannot move.
    pub cause: ShortageCause,
}

/// The replicas that keep servers from leaving.
pub fn blocked_leaves(topology: &Topology, fits: Fits<'_>) -> Vec<BlockedLeave> {
    let waiting = topology.all_replicas().filter(|(shard, replica)| {
        tenure(topology, replica) == ServerState::Leaving
            && is_quiet(shard)
            && shard.replicas.len() <= usize::from(topology.replica_target())
    });
    let blocked = waiting.filter_map(|(shard, replica)| {
        Some(BlockedLeave {
            server: replica.server,
            shard: shard.id,
            cause: obstacle(topology, shard, fits)?,
        })
    });
    blocked.collect()
}
