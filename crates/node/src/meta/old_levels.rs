//! Raises a cluster whose data is below the oldest served level. Until then it elects leaders and replays its logs, but
//! serves no client, evicts no key and rebuilds no replica elsewhere. See `docs/upgrade/older.md`.
//!
//! Contract: without an operator, the level rises only when every server has just reported a version that can raise it,
//! and when all data fits its limits at the new level. Before that, the earlier version can still open every directory.

use super::TURN;
use super::changes::MetaChanges;
use super::upgrade::{Report, report};
use crate::control::{ControlError, Rejection, Unavailable};
use crate::health::ready::Readiness;
use futures::future::join_all;
use kvorum_cluster::recount::{self, OLD_LEVEL, Recount};
use kvorum_cluster::{FeatureLevel, MAX_MEMORY, OLDEST_SERVED_LEVEL, Shard, Topology};
use kvorum_raft::Group;
use std::sync::Arc;
use tokio::time::sleep;
use tracing::{info, warn};

/// What an operator has accepted.
#[derive(Clone, Copy, Default, Debug)]
pub(super) struct Consent {
    /// Servers that do not answer can no longer go back to their version.
    pub(super) allows_absent_servers: bool,
    /// Keys may be evicted, or writes rejected.
    pub(super) allows_over_limit: bool,
}

/// The job that raises the level while this server leads the meta group.
pub(crate) struct LevelRaiser {
    pub(crate) changes: Arc<MetaChanges>,
    pub(crate) readiness: Arc<Readiness>,
}

impl LevelRaiser {
    /// Ends when the cluster has a served level.
    pub(crate) async fn run(self, group: Group) {
        while !self.changes.views.level().is_served() {
            let mut obstacle = None;
            let leads = group.status().borrow().ready;
            if leads && let Some(view) = self.changes.views.current() {
                let raised = self.changes.raise_to_served_level(&view.topology, Consent::default()).await;
                obstacle = raised.err().map(|error| error.to_string());
            }
            let before = std::mem::replace(&mut *self.readiness.level_obstacle.lock(), obstacle.clone());
            if obstacle != before
                && let Some(reason) = obstacle
            {
                warn!(reason, "the cluster serves no clients until its feature level has risen");
            }
            sleep(TURN).await;
        }
    }
}

impl MetaChanges {
    /// On the leader of the meta group: raises the level to the oldest served one.
    pub(super) async fn raise_to_served_level(
        &self,
        topology: &Topology,
        consent: Consent,
    ) -> Result<(), ControlError> {
        if topology.level.is_served() {
            return Ok(());
        }
        let asking = topology.servers.values().map(async |server| {
            (
                server.id,
                report(&self.local, &self.placement.budgets, self.peers.rpc(), topology, server).await,
            )
        });
        let mut reports = Vec::new();
        for (server, outcome) in join_all(asking).await {
            match outcome {
                Ok(report) if report.build.level > OLDEST_SERVED_LEVEL => reports.push(report),
                Ok(Report { build, .. }) => {
                    return Err(
                        Rejection::NotUpgraded { server, build, level: OLDEST_SERVED_LEVEL + 1 }.into()
                    );
                }
                Err(_) if consent.allows_absent_servers => {}
                Err(_) => return Err(Rejection::AbsentFromOldCluster(server).into()),
            }
        }
        if topology.level <= OLD_LEVEL && !consent.allows_over_limit {
            check_recount(topology, &reports)?;
        }
        self.raise_level(topology, OLDEST_SERVED_LEVEL).await?;
        info!(from = topology.level, to = OLDEST_SERVED_LEVEL, "raised the feature level");
        Ok(())
    }
}

/// Checks that the new memory accounting evicts no key and rejects no write.
fn check_recount(topology: &Topology, reports: &[Report]) -> Result<(), ControlError> {
    let size = |shard: &Shard| {
        let id = u32::from(shard.id.0);
        reports.iter().find_map(|Report { recount, .. }| {
            Some(Recount { old: *recount.old_sizes.get(&id)?, new: *recount.new_sizes.get(&id)? })
        })
    };
    let limit =
        |server| reports.iter().find(|it| it.server == server).map_or(u64::MAX, |it| it.recount.limit);
    let is_limited = topology.setting(MAX_MEMORY) > 0 || reports.iter().any(|it| it.recount.limit < u64::MAX);
    if let Some(shard) = topology.shards.iter().find(|shard| is_limited && size(shard).is_none()) {
        return Err(Unavailable::NoShardSize(shard.id).into());
    }
    recount::check(topology, |shard| size(shard).unwrap_or_default(), limit)
        .map_err(|error| Rejection::OverLimit(error).into())
}
