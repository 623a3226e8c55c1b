//! Recovers shards that lost their majority, while the others serve.
//! `docs/internals/decisions/0031-a-recovered-shard-gets-a-new-group.md` gives the reasons.
//!
//! 1. Any server examines the cluster and makes a [`plan`], which also decides the shards' [`migrations`].
//! 2. Data from a backup is [`upload`]ed to the server that will have the first replica.
//! 3. One entry of the meta log commits the recovery. Until then, no data is given up.
//! 4. Each server moves its old replica to [`fenced`], and the [`founder`] builds the first state of the new group.
//!    Both follow from the topology, so they continue after a crash.
//! 5. The missing replicas are restored like any others.
//!
//! A server that was stopped meanwhile is held back by its [fence](crate::local::recovery_fence).

mod databases;
pub(crate) mod fenced;
pub(crate) mod founder;
mod migrations;
mod plan;
mod protocol;
pub(crate) mod upload;

pub(crate) use databases::pinned_to;
pub(crate) use protocol::RecoveryCall;
pub use protocol::{RecoveryPlan, RecoveryRequest, ShardPlan, ShardRequest, Survivor, UploadChunk};

use crate::control::{ControlError, Indefinite, Rejection};
use crate::local::LocalServer;
use crate::local::views::Views;
use crate::meta::changes::MetaChanges;
use crate::meta::replacements::Replacements;
use crate::moves::Moves;
use crate::peer::liveness::Peers;
use crate::shard::registry::Shards;
use kvorum_cluster::{MetaCommand, Topology};
use kvorum_proto::admin::change_request::Change;
use kvorum_raft::wal::Wal;
use std::sync::Arc;
use tracing::warn;

/// Answers the requests about the recovery of shards.
pub(crate) struct ShardRecoveries {
    pub(crate) local: Arc<LocalServer>,
    pub(crate) wal: Wal,
    pub(crate) views: Arc<Views>,
    pub(crate) shards: Arc<Shards>,
    pub(crate) peers: Arc<Peers>,
    pub(crate) changes: Arc<MetaChanges>,
    pub(crate) replacements: Arc<Replacements>,
    pub(crate) moves: Arc<Moves>,
}

impl ShardRecoveries {
    /// Plans a recovery and, unless the request is a dry run, commits it.
    pub(crate) async fn recover(&self, request: RecoveryRequest) -> Result<RecoveryPlan, ControlError> {
        let plan = self.plan(&request).await?;
        if !request.commits {
            return Ok(plan);
        }
        let decisions: Vec<_> = plan.shards.iter().map(|shard| shard.decision.clone()).collect();
        let command = MetaCommand::RecoverShards {
            decisions: decisions.clone(),
            stopped: plan.silent.union(&plan.emptied).copied().collect(),
            finished_moves: plan.finished_moves.clone(),
            id_seed: self.local.environment().draw(),
        };
        let reply = self.changes.change_when_led(Change::Reshard(protocol::to_json(&command))).await?;
        let topology = self.moves.topology_with(|topology| topology.version >= reply.version).await?;
        if !decisions.iter().all(|decision| topology.recoveries.iter().any(|it| it.decision == *decision)) {
            return Err(Indefinite::ConcurrentChange.into());
        }
        warn!(?decisions, stopped = ?plan.silent, "shards recovered; acknowledged writes may be lost");
        Ok(plan)
    }

    fn topology(&self) -> Result<Arc<Topology>, Rejection> {
        self.views.current().map(|view| Arc::clone(&view.topology)).ok_or(Rejection::NoCluster)
    }
}
