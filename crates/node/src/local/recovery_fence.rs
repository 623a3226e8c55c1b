//! Keeps the replicas of a restarted server from electing a leader until the server knows of every recovery.
//!
//! During a recovery, each server either runs and learns of it, or is stopped. So a server is *informed* once it has
//! led the meta group, or knows as many recoveries as an informed server. Until then its replicas may follow a leader,
//! but neither campaign nor vote: even a majority of a retired group serves nothing.

use kvorum_cluster::{ReplicaId, ShardId, Topology};
use std::sync::atomic::{AtomicBool, Ordering};

/// Whether this server may have missed a recovery.
#[derive(Default)]
pub(crate) struct RecoveryFence {
    is_restarted: AtomicBool,
    is_informed: AtomicBool,
}

impl RecoveryFence {
    /// Records that the server starts with the data of an earlier run.
    pub(crate) fn mark_restarted(&self) {
        self.is_restarted.store(true, Ordering::SeqCst);
    }

    /// Records that the published topology has every recovery.
    pub(crate) fn mark_informed(&self) {
        self.is_informed.store(true, Ordering::SeqCst);
    }

    /// Read this before the topology, which is then at least as new as the one that informed the server.
    pub(crate) fn state(&self) -> FenceState {
        if self.is_informed.load(Ordering::SeqCst) {
            FenceState::Informed
        } else if self.is_restarted.load(Ordering::SeqCst) {
            FenceState::Restarted
        } else {
            FenceState::New
        }
    }
}

/// A [`RecoveryFence`] at one moment.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum FenceState {
    /// The server started without data, so it has no replica from before a recovery.
    New,
    Restarted,
    Informed,
}

impl FenceState {
    /// Whether all elections of shards wait for the server to be informed.
    pub(crate) fn holds_elections(self, topology: &Topology) -> bool {
        self == FenceState::Restarted && topology.servers.len() > 1
    }

    /// Whether a replica on this server may campaign and vote.
    pub(crate) fn may_elect(self, topology: &Topology, shard: ShardId, replica: ReplicaId) -> bool {
        !self.holds_elections(topology) && !topology.is_fenced(shard, replica)
    }
}
