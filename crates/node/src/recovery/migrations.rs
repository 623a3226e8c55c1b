//! Decides the slot migrations of shards that are recovered, so that each slot has one owner afterwards.
//!
//! A migration finishes if a remaining replica of either shard knows that the source has released the slots, and is
//! aborted otherwise. A healthy partner is asked through its log, and only takes steps that the old group would accept
//! too. So a recovery that is never committed does no harm.

use super::{RecoveryPlan, ShardPlan, ShardRecoveries};
use crate::control::RecoveryRejection;
use crate::moves::StepResponse;
use bytes::Bytes;
use kvorum_cluster::{MoveEnd, Phase, ShardId, SlotMove, Step, Topology, Transfer};

/// No migration has this ID, so the step only reads the state.
const NO_STEP: Step = Step::Discard { id: 0 };

impl ShardRecoveries {
    /// Enters the outcomes in the plan. With `commits`, the healthy partners are bound to them.
    pub(super) async fn decide_migrations(
        &self,
        topology: &Topology,
        plan: &mut RecoveryPlan,
        commits: bool,
    ) -> Result<(), RecoveryRejection> {
        let running: Vec<u64> = topology.moves.running().map(|it| it.id).collect();
        for queued in &topology.moves.queue {
            let Transfer { slots, source, target } = &queued.transfer;
            if plan.shard(*source).is_none() && plan.shard(*target).is_none() {
                continue;
            }
            if !running.contains(&queued.id) || !self.finishes(queued, plan, commits).await? {
                plan.aborted_moves.insert(queued.id);
                continue;
            }
            plan.finished_moves.insert(queued.id);
            for ShardPlan { configuration, .. } in &mut plan.shards {
                configuration.slots = match configuration.shard == *target {
                    true => configuration.slots.with(slots),
                    false => configuration.slots.without(slots),
                };
            }
        }
        Ok(())
    }

    async fn finishes(
        &self,
        running: &SlotMove,
        plan: &RecoveryPlan,
        commits: bool,
    ) -> Result<bool, RecoveryRejection> {
        let id = running.id;
        let Transfer { source, target, .. } = running.transfer;
        if plan.shard(source).is_none() {
            let undo = Step::Undo { id, end: MoveEnd::Failed(format!("shard {target} lost its majority")) };
            let phase = self.phase_after(running, source, if commits { undo } else { NO_STEP }).await?;
            return Ok(matches!(phase, Some(Phase::Released { .. })));
        }
        let activate = match plan.surviving_phase(source, id) {
            Some((&Phase::Released { clock_ms, .. }, attempt)) => {
                Some(Step::Activate { id, attempt, clock_ms })
            }
            _ => None,
        };
        let is_released = activate.is_some();
        if plan.shard(target).is_some() {
            return Ok(is_released || matches!(plan.surviving_phase(target, id), Some((Phase::Arrived, _))));
        }
        let step = activate.filter(|_| commits).unwrap_or(NO_STEP);
        let has_arrived = self.phase_after(running, target, step).await? == Some(Phase::Arrived);
        if commits && is_released && !has_arrived {
            return Err(RecoveryRejection::Migration {
                id,
                reason: format!("shard {target} did not take the slots"),
            });
        }
        Ok(is_released || has_arrived)
    }

    /// The phase of the healthy shard of a migration, after it has applied the step.
    async fn phase_after(
        &self,
        SlotMove { id, transfer, .. }: &SlotMove,
        partner: ShardId,
        step: Step,
    ) -> Result<Option<Phase>, RecoveryRejection> {
        if self.changes.serving.leader(partner).is_none() {
            let shard = if transfer.source == partner { transfer.target } else { transfer.source };
            return Err(RecoveryRejection::PartnerLost { shard, other: partner });
        }
        match self.moves.send_steps(partner, vec![step], Bytes::new()).await {
            Ok(StepResponse::Applied(last)) => Ok(last.filter(|last| last.id == *id).map(|last| last.phase)),
            Ok(StepResponse::Full(reason)) => Err(RecoveryRejection::Migration { id: *id, reason }),
            Err(error) => Err(RecoveryRejection::Migration { id: *id, reason: error.to_string() }),
        }
    }
}

impl RecoveryPlan {
    fn shard(&self, id: ShardId) -> Option<&ShardPlan> {
        self.shards.iter().find(|shard| shard.decision.shard == id)
    }

    fn surviving_phase(&self, shard: ShardId, id: u64) -> Option<(&Phase, u64)> {
        self.shard(shard)?.survivor.as_ref()?.phase_in(id)
    }
}
