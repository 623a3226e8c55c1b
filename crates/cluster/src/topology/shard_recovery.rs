//! Gives a shard that lost its majority a new Raft group, which begins with one replica: its *founder*.
//!
//! Contract: one entry of the meta log retires the old group, names the founder and its data, and ends every slot
//! migration of the shard. The topology keeps that record for good, because an old replica may return at any time.

use crate::topology::place::node_id;
use crate::{
    Layout, MetaRefusal, MoveEnd, Replica, ReplicaId, ServerId, Shard, ShardId, SplitMix64, Stage, Topology,
};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// Where the first state of a recovered shard comes from.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum RecoverySource {
    /// The old replica on the founder's server.
    Replica,
    /// Snapshot content that was uploaded to that server.
    Upload {
        /// Its length.
        bytes: u64,
        /// Its CRC-32C.
        checksum: u32,
    },
    /// Nowhere: the shard starts without keys.
    Empty,
}

/// How one shard is recovered.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RecoveryDecision {
    /// The shard.
    pub shard: ShardId,
    /// The Raft group that is retired.
    pub old_group: u64,
    /// The server of the founder.
    pub server: ServerId,
    /// The founder's data.
    pub source: RecoverySource,
    /// The term of the first state. Routing follows the highest term, so it exceeds those of the old group.
    pub term: u64,
    /// The last index that the best surviving replica had applied. As the source, its files must reach this far.
    #[serde(default)]
    pub applied: u64,
}

/// The record of a recovery.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ShardRecovery {
    /// What was decided.
    pub decision: RecoveryDecision,
    /// The first replica of the new group. The shard's replicas with lower IDs are fenced.
    pub founder: ReplicaId,
    /// The servers that had replicas of the old group.
    pub old_servers: BTreeSet<ServerId>,
    /// The running slot migration that the recovery has aborted.
    pub aborted_move: Option<u64>,
}

impl Layout {
    /// The recoveries of a shard, the oldest first.
    pub fn recoveries_of(&self, shard: ShardId) -> impl Iterator<Item = &ShardRecovery> {
        self.recoveries.iter().filter(move |recovery| recovery.decision.shard == shard)
    }

    /// Whether the replica belongs to a group that a recovery has retired.
    pub fn is_fenced(&self, shard: ShardId, replica: ReplicaId) -> bool {
        self.recoveries_of(shard).any(|recovery| replica < recovery.founder)
    }

    /// Whether a recovery has retired this Raft group.
    pub fn is_retired(&self, group: u64) -> bool {
        self.recoveries.iter().any(|recovery| recovery.decision.old_group == group)
    }

    /// Whether the server had a replica of a retired group, and so may have writes that the cluster lacks.
    pub fn had_fenced_replica(&self, server: ServerId) -> bool {
        self.recoveries.iter().any(|recovery| recovery.old_servers.contains(&server))
    }

    /// Applies [`MetaCommand::RecoverShards`](crate::MetaCommand::RecoverShards) to the layout of `old`.
    pub(super) fn recover_shards(
        &mut self,
        old: &Topology,
        decisions: &[RecoveryDecision],
        finished_moves: &BTreeSet<u64>,
        id_seed: u64,
    ) -> Result<(), MetaRefusal> {
        let mut random = SplitMix64::new(id_seed);
        self.last_group = old.last_group();
        self.last_replica = old.last_replica().0;
        for decision in decisions {
            let RecoveryDecision { shard: id, server, .. } = *decision;
            let is_meant = |shard: &&mut Shard| shard.id == id && shard.group == decision.old_group;
            let shard = self.shards.iter_mut().find(is_meant).ok_or(MetaRefusal::AlreadyRecovered(id))?;
            if !old.is_up(server) {
                return Err(MetaRefusal::TakesNoReplicas(server));
            }
            self.last_group += 1;
            self.last_replica += 1;
            let founder = Replica {
                id: ReplicaId(self.last_replica),
                server,
                node_id: node_id(&mut random),
                stage: Stage::Member,
                port_offset: old.port_offset_for(id, server),
            };
            let running = old.moves.running_on(id).map(|running| running.id);
            self.recoveries.push(ShardRecovery {
                decision: decision.clone(),
                founder: founder.id,
                old_servers: shard.replicas.iter().map(|replica| replica.server).collect(),
                aborted_move: running.filter(|running| !finished_moves.contains(running)),
            });
            shard.group = self.last_group;
            shard.replicas = vec![founder];
            shard.changed = true;
            shard.added = false;
            for queued in old.moves.queue.iter().filter(|queued| queued.transfer.concerns(id)) {
                let end = match finished_moves.contains(&queued.id) {
                    true => MoveEnd::Finished,
                    false => MoveEnd::Failed(format!("shard {id} was recovered")),
                };
                self.end_move(queued.id, end);
            }
        }
        Ok(())
    }
}
