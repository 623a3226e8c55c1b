//! The requests of operators: measures the slots, makes a plan, checks that it fits, and queues its moves.
//!
//! Contract: a request that is refused has changed nothing, unless the error names a shard that it has added.
//! Once its moves are queued, no part of it depends on the one who asked.

use super::planner::{Draft, Loads, Planner};
use super::{Moves, Progress, RETRY_PAUSE};
use crate::control::{ControlError, Indefinite, Rejection, Unavailable};
use crate::shard::databases::Databases;
use crate::shard::load::Load;
use futures::future::{join_all, try_join_all};
use kvorum_cluster::{MAX_MEMORY, MetaCommand, ServerId, ShardId, SlotSet, Topology, Transfer};
use kvorum_keyspace::SLOTS;
use kvorum_proto::admin as rpc;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};
use tracing::info;

/// Time for which commands are counted.
const WINDOW: Duration = Duration::from_secs(2);
/// How long a request waits for the leader of a shard.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(2);
/// A leader that answers later is left out of the progress.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(1);

/// A change of shards or slots.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Reshard {
    /// Adds shards.
    AddShards {
        /// How many.
        count: u16,
        /// Whether they get their share of the slots.
        fills: bool,
    },
    /// Moves the slots of a shard to the others, and removes it.
    RemoveShard(ShardId),
    /// Gives slots to shards. Those of one source and one target go in one move, if that fits.
    MoveSlots(Vec<(SlotSet, ShardId)>),
    /// Evens out the shards.
    Rebalance,
}

impl Reshard {
    /// The change in the words of the command line.
    fn summary(&self) -> String {
        match self {
            Reshard::AddShards { count, fills: true } => format!("add-shard --count {count}"),
            Reshard::AddShards { count, fills: false } => format!("add-shard --count {count} --empty"),
            Reshard::RemoveShard(shard) => format!("remove-shard --shard {shard}"),
            Reshard::MoveSlots(given) => {
                let moves = given.iter().map(|(slots, target)| format!("--slots {slots} --to {target}"));
                format!("move-slots {}", Vec::from_iter(moves).join("; "))
            }
            Reshard::Rebalance => "rebalance --slots".to_owned(),
        }
    }
}

/// The quantity that a plan evens out.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Weight {
    /// Accounted bytes.
    #[default]
    Bytes,
    /// Commands per second.
    Load,
}

/// The request of an operator.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ReshardRequest {
    /// The change.
    pub reshard: Reshard,
    /// The weight of a slot.
    pub by: Weight,
    /// Bytes per second that its moves may copy together; 0 for no limit.
    pub bandwidth: u64,
    /// Whether it only makes the plan.
    pub dry_run: bool,
    /// Whether keys may be evicted to make room for the slots.
    #[serde(default)]
    pub allow_eviction: bool,
}

impl ReshardRequest {
    /// The time for which commands are counted.
    pub(super) fn window(&self) -> Duration {
        if self.by == Weight::Load { WINDOW } else { Duration::ZERO }
    }
}

impl From<Reshard> for ReshardRequest {
    fn from(reshard: Reshard) -> ReshardRequest {
        ReshardRequest { reshard, by: Weight::Bytes, bandwidth: 0, dry_run: false, allow_eviction: false }
    }
}

/// The work for a request.
#[derive(Clone, Default, Debug, Serialize, Deserialize)]
pub struct ReshardPlan {
    /// The new shards, each with its servers.
    pub added: Vec<(ShardId, Vec<ServerId>)>,
    /// The existing shards without slots that are filled instead of new ones.
    #[serde(default)]
    pub reused: Vec<ShardId>,
    /// The moves, in their order.
    pub moves: Vec<PlannedMove>,
    /// The load of each shard before them; empty if only their slots were measured.
    pub loads: BTreeMap<ShardId, Load>,
    /// A slot that alone keeps the shards uneven, with its per cent of the whole weight.
    pub heavy: Option<(u16, u64)>,
    /// Whether the moves evict keys; `None` from Kvorum 0.2, which does not check that.
    pub evicts: Option<bool>,
    /// The pinned databases before the moves.
    #[serde(default)]
    pub databases: Databases,
}

/// A move of a plan.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct PlannedMove {
    /// Its id; 0 in a dry run.
    pub id: u64,
    /// The slots and the shards.
    pub transfer: Transfer,
    /// The load of the slots.
    pub load: Load,
}

/// The moves of a cluster, as one server knows them.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct MovesStatus {
    /// Those of the topology.
    pub moves: kvorum_cluster::Moves,
    /// How far the queued ones are, by id, if their sources have said so.
    pub progress: BTreeMap<u64, Progress>,
    /// The slots of each shard.
    pub slots: BTreeMap<ShardId, SlotSet>,
    /// The shards that are being removed.
    pub leaving: Vec<ShardId>,
    /// The shards without a leader that serves.
    pub leaderless: Vec<ShardId>,
}

impl Moves {
    pub(crate) async fn reshard(
        self: &Arc<Self>,
        request: ReshardRequest,
    ) -> Result<ReshardPlan, ControlError> {
        let moves = Arc::clone(self);
        let (planned, plan) = tokio::sync::oneshot::channel();
        self.local.environment().spawn(async move { _ = planned.send(moves.plan_and_queue(request).await) });
        plan.await.map_err(|_| Indefinite::ShuttingDown)?
    }

    async fn plan_and_queue(self: &Arc<Self>, request: ReshardRequest) -> Result<ReshardPlan, ControlError> {
        let now = Arc::clone(&self.view()?.topology);
        self.views.check_served().map_err(Rejection::from)?;
        check(&now, &request.reshard)?;
        let slots = measured_slots(&now, &request);
        let loads = &self.measure(&now, &slots, request.window()).await?;
        let databases = &self.databases(&now, &slots).await;
        let planner =
            Planner { now: &now, request: &request, loads, databases, usage: &self.placement.usage() };
        let Draft { additions, topology, mut plan } =
            planner.plan(&|| self.local.environment().draw()).map_err(Rejection::Plan)?;
        let leaving = if let Reshard::RemoveShard(id) = request.reshard { Some(id) } else { None };
        let transfers: Vec<Transfer> = plan.moves.iter().map(|planned| planned.transfer.clone()).collect();
        let queues = !transfers.is_empty() || leaving.is_some();
        let may_evict = request.allow_eviction;
        let bandwidth = request.bandwidth;
        let queue = MetaCommand::MoveSlots { transfers: transfers.clone(), bandwidth, leaving, may_evict };
        queue.applied_to(&topology)?;
        if request.dry_run {
            return Ok(plan);
        }
        info!(
            request = request.reshard.summary(),
            by = if request.by == Weight::Load { "load" } else { "bytes" },
            bandwidth = request.bandwidth,
            allow_eviction = request.allow_eviction,
            moves = plan.moves.len(),
            "administrative request"
        );
        // A failure after the first addition must not read as if nothing had changed.
        let after_adding = |added: usize, error: ControlError| match plan.added[..added].last() {
            Some((shard, _)) if !matches!(error, ControlError::Indefinite(_)) => {
                Rejection::PartlyAdded { shard: *shard, cause: error.to_string() }.into()
            }
            _ => error,
        };
        for (added, command) in additions.iter().enumerate() {
            self.apply(command).await.map_err(|error| after_adding(added, error))?;
        }
        if queues {
            let last_move = match self.apply(&queue).await {
                Ok(reply) => reply.last_move,
                // If the meta leader died before its reply, the next one has rejected the repeated command.
                Err(error) => {
                    let find = |topology: &Topology| match leaving {
                        Some(shard) if transfers.is_empty() => {
                            topology.has_removed(shard).then_some(topology.moves.last)
                        }
                        _ => last_queued(&transfers, &topology.moves, now.moves.last),
                    };
                    let topology = self.topology_with(|topology| find(topology).is_some()).await?;
                    find(&topology).ok_or_else(|| after_adding(additions.len(), error))?
                }
            };
            plan.moves.iter_mut().rev().zip((0..=last_move).rev()).for_each(|(planned, id)| planned.id = id);
        }
        Ok(plan)
    }

    /// Changes the topology, and waits until this server has the change.
    async fn apply(&self, command: &MetaCommand) -> Result<rpc::ChangeReply, ControlError> {
        let reply = self.change(command).await?;
        self.topology_with(|topology| topology.version >= reply.version).await?;
        Ok(reply)
    }

    /// Asks the leaders for the loads of these slots.
    async fn measure(
        self: &Arc<Self>,
        topology: &Topology,
        slots: &SlotSet,
        window: Duration,
    ) -> Result<Loads, ControlError> {
        let deadline = Instant::now() + ELECTION_TIMEOUT;
        let parts = topology.shards.iter().map(|shard| (shard.id, slots.within(&shard.slots)));
        let asking = parts.filter(|(_, slots)| !slots.is_empty()).map(async |(shard, slots)| {
            loop {
                match self.fetch_loads(shard, slots.clone(), window).await {
                    Err(_) if Instant::now() < deadline => sleep(RETRY_PAUSE).await,
                    Err(error) => return Err(Unavailable::NoSlotLoads(shard, Box::new(error))),
                    Ok(loads) => return Ok((slots, loads)),
                }
            }
        });
        let asking: Vec<_> = asking.collect();
        let mut all = vec![Load::default(); SLOTS.into()];
        for (slots, loads) in try_join_all(asking).await? {
            for (slot, load) in slots.iter().zip(loads) {
                all[slot.index()] = load;
            }
        }
        Ok(Loads(all))
    }

    /// Cancels the moves of a source, or all.
    pub(crate) async fn cancel(&self, source: Option<ShardId>) -> Result<(), ControlError> {
        info!(source = source.map(|id| id.0), "administrative request: cancel slot migrations");
        self.apply(&MetaCommand::CancelMoves { source }).await.map(drop)
    }

    pub(crate) async fn cancel_listed(&self, ids: BTreeSet<u64>) -> Result<(), ControlError> {
        info!(count = ids.len(), "administrative request: cancel slot migrations");
        self.apply(&MetaCommand::CancelListedMoves { ids }).await.map(drop)
    }

    pub(crate) async fn status(self: &Arc<Self>, cancels: bool) -> Result<MovesStatus, ControlError> {
        if cancels {
            self.cancel(None).await?;
        }
        let view = self.view()?;
        let topology = &view.topology;
        let sources: BTreeSet<ShardId> = topology.moves.queue.iter().map(|it| it.transfer.source).collect();
        let asking = sources
            .into_iter()
            .map(async |shard| timeout(PROGRESS_TIMEOUT, self.fetch_progress(shard)).await);
        let asking: Vec<_> = asking.collect();
        let progress = join_all(asking).await.into_iter().flatten().flatten().flatten().collect();
        let ids = |is: &dyn Fn(&kvorum_cluster::Shard) -> bool| {
            topology.shards.iter().filter(|shard| is(shard)).map(|shard| shard.id).collect()
        };
        Ok(MovesStatus {
            moves: topology.moves.clone(),
            progress,
            slots: topology.shards.iter().map(|shard| (shard.id, shard.slots.clone())).collect(),
            leaving: ids(&|shard| shard.leaving),
            leaderless: ids(&|shard| view.leader(shard).is_none()),
        })
    }
}

/// The ID of the last of these transfers, if they were all queued together, later than the move `after`.
fn last_queued(transfers: &[Transfer], moves: &kvorum_cluster::Moves, after: u64) -> Option<u64> {
    let queued = moves.queue.iter().map(|it| (it.id, &it.transfer));
    let known = BTreeMap::from_iter(queued.chain(moves.ended.iter().map(|it| (it.id, &it.transfer))));
    let ends_at = |last: &u64| {
        (0..=*last).rev().zip(transfers.iter().rev()).all(|(id, transfer)| known.get(&id) == Some(&transfer))
    };
    (after + transfers.len() as u64..=moves.last).find(ends_at)
}

/// The slots whose loads a plan needs. Their shards must have leaders.
fn measured_slots(topology: &Topology, request: &ReshardRequest) -> SlotSet {
    match &request.reshard {
        Reshard::AddShards { fills: false, .. } => SlotSet::EMPTY,
        Reshard::MoveSlots(given) if !request.allow_eviction => {
            let targets = given.iter().filter_map(|(_, id)| Some(&topology.shard(*id)?.slots));
            let targets = targets.filter(|_| topology.setting(MAX_MEMORY) > 0);
            let queued = topology
                .moves
                .queue
                .iter()
                .filter(|it| given.iter().any(|(_, id)| *id == it.transfer.target));
            let all = given
                .iter()
                .map(|(slots, _)| slots)
                .chain(targets)
                .chain(queued.map(|it| &it.transfer.slots));
            all.fold(SlotSet::EMPTY, |all, slots| all.with(slots))
        }
        _ => SlotSet::all(),
    }
}

/// The checks that need no measurement.
fn check(topology: &Topology, reshard: &Reshard) -> Result<(), Rejection> {
    topology.may_reshard().map_err(|refusal| Rejection::Topology(refusal.into()))?;
    match reshard {
        Reshard::AddShards { count: 0, .. } => Err(Rejection::NoShardsToAdd),
        Reshard::AddShards { fills: false, .. } | Reshard::MoveSlots(_) => Ok(()),
        _ if topology.moves.queue.is_empty() => Ok(()),
        _ => Err(Rejection::MigrationInProgress),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_cluster::{EndedMove, MoveEnd, SlotMove};

    #[test]
    fn a_plan_is_recognised_only_by_all_its_transfers() {
        let to = |target| Transfer { slots: SlotSet::all(), source: ShardId(0), target: ShardId(target) };
        let queued = SlotMove { id: 5, transfer: to(2), bandwidth: 0, cancelled: false, may_evict: false };
        let ended = EndedMove { id: 4, transfer: to(1), end: MoveEnd::Finished };
        let moves = kvorum_cluster::Moves { last: 5, queue: vec![queued], ended: vec![ended] };
        assert_eq!(last_queued(&[to(1), to(2)], &moves, 3), Some(5));
        assert_eq!(last_queued(&[to(3), to(2)], &moves, 3), None);
        assert_eq!(last_queued(&[to(1), to(2)], &moves, 4), None);
    }
}
