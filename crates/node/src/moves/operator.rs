//! The requests of operators: measures the slots, makes a plan, checks that it fits, and queues its moves.
//!
//! Contract: a request that is refused has changed nothing. Once its moves are queued, no part of it depends on the one who asked.

use super::{Load, Moves, Progress, Question, RETRY_PAUSE};
use bytes::Bytes;
use futures::future::{join_all, try_join_all};
use kvorum_cluster::plan::{self, Goal};
use kvorum_cluster::{MAX_MEMORY, MetaCommand, MoveRefusal, ServerId, ShardId, SlotSet, Topology, Transfer};
use kvorum_keyspace::SLOTS;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};
use tracing::info;

/// A plan cuts its slots into moves of at most this size, because a move holds its keys twice, and begins again after a failover.
const MOVE_BYTES: u64 = 256 << 20;
/// A cluster with less than this is planned as if the rest were spread over all slots.
const LEAST_LOAD: Load = Load { slots: 0, keys: 0, bytes: 16 << 20, commands: 200 };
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
    /// Gives slots to shards. Those of one source and one target go in one move.
    MoveSlots(Vec<(SlotSet, ShardId)>),
    /// Evens out the shards.
    Rebalance,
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
}

impl From<Reshard> for ReshardRequest {
    fn from(reshard: Reshard) -> ReshardRequest {
        ReshardRequest { reshard, by: Weight::Bytes, bandwidth: 0, dry_run: false }
    }
}

/// The work for a request.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ReshardPlan {
    /// The new shards, each with its servers.
    pub added: Vec<(ShardId, Vec<ServerId>)>,
    /// The moves, in their order.
    pub moves: Vec<PlannedMove>,
    /// The load of each shard before them; empty if only their slots were measured.
    pub loads: BTreeMap<ShardId, Load>,
    /// A slot that alone keeps the shards uneven, with its per cent of the whole weight.
    pub heavy: Option<(u16, u64)>,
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

impl std::ops::Add for Load {
    type Output = Load;

    fn add(self, other: Load) -> Load {
        Load {
            slots: self.slots + other.slots,
            keys: self.keys + other.keys,
            bytes: self.bytes + other.bytes,
            commands: self.commands + other.commands,
        }
    }
}

/// The loads of all slots.
struct Loads(Vec<Load>);

impl Loads {
    fn of(&self, slots: &SlotSet) -> Load {
        slots.iter().fold(Load::default(), |all, slot| all + self.0[slot.index()])
    }
}

impl Moves {
    pub(crate) async fn reshard(self: &Arc<Self>, request: ReshardRequest) -> Result<ReshardPlan, String> {
        let moves = Arc::clone(self);
        let (planned, plan) = tokio::sync::oneshot::channel();
        self.local.environment().spawn(async move { _ = planned.send(moves.plan_and_queue(request).await) });
        plan.await.map_err(|_| "the server stops")?
    }

    async fn plan_and_queue(self: &Arc<Self>, request: ReshardRequest) -> Result<ReshardPlan, String> {
        let now = Arc::clone(&self.view()?.topology);
        check(&now, &request.reshard)?;
        let (additions, topology) = self.additions(&now, &request.reshard)?;
        let added = topology.shards.iter().filter(|shard| now.shard(shard.id).is_none());
        let added =
            added.map(|shard| (shard.id, shard.replicas.iter().map(|replica| replica.server).collect()));
        let mut plan =
            ReshardPlan { added: added.collect(), moves: Vec::new(), loads: BTreeMap::new(), heavy: None };
        self.plan(&topology, &request, &mut plan).await?;
        let leaving = if let Reshard::RemoveShard(id) = request.reshard { Some(id) } else { None };
        let transfers: Vec<Transfer> = plan.moves.iter().map(|planned| planned.transfer.clone()).collect();
        let queues = !transfers.is_empty() || leaving.is_some();
        let queue = MetaCommand::MoveSlots { transfers, bandwidth: request.bandwidth, leaving };
        queue.applied_to(&topology).map_err(|refusal| refusal.to_string())?;
        if request.dry_run {
            return Ok(plan);
        }
        info!(?request, moves = plan.moves.len(), "administrative request");
        for command in additions.iter().chain(queues.then_some(&queue)) {
            let reply = self.change(command).await?;
            plan.moves
                .iter_mut()
                .rev()
                .zip((0..=reply.last_move).rev())
                .for_each(|(planned, id)| planned.id = id);
            self.topology_with(|topology| topology.version >= reply.version).await?;
        }
        Ok(plan)
    }

    /// The commands that add shards, and the topology after them.
    fn additions(&self, now: &Topology, reshard: &Reshard) -> Result<(Vec<MetaCommand>, Topology), String> {
        let (mut commands, mut topology) = (Vec::new(), now.clone());
        for _ in 0..if let Reshard::AddShards { count, .. } = reshard { *count } else { 0 } {
            let command = topology.next_shard(self.local.environment().draw()).map_err(|refusal| {
                match commands.len() {
                    0 => refusal.to_string(),
                    fitting => format!("only {fitting} more shards fit. After them, {refusal}"),
                }
            })?;
            topology = command
                .applied_to(&topology)
                .map_err(|refusal| refusal.to_string())?
                .ok_or("the shard exists")?;
            commands.push(command);
        }
        Ok((commands, topology))
    }

    async fn plan(
        self: &Arc<Self>,
        topology: &Topology,
        request: &ReshardRequest,
        plan: &mut ReshardPlan,
    ) -> Result<(), String> {
        let added: Vec<ShardId> = plan.added.iter().map(|(id, _)| *id).collect();
        let goal = match &request.reshard {
            Reshard::AddShards { fills: false, .. } => return Ok(()),
            Reshard::MoveSlots(given) => return self.plan_given(topology, given, plan).await,
            Reshard::AddShards { .. } => Goal::Fill(&added),
            Reshard::RemoveShard(id) => Goal::Empty(*id),
            Reshard::Rebalance => Goal::Even,
        };
        let window = if request.by == Weight::Load { WINDOW } else { Duration::ZERO };
        let loads = self.measure(topology, &SlotSet::all(), window).await?;
        let weight = |load: &Load| if request.by == Weight::Load { load.commands * 1000 } else { load.bytes };
        let mut weights: Vec<u64> = loads.0.iter().map(weight).collect();
        plan.loads = topology.shards.iter().map(|shard| (shard.id, loads.of(&shard.slots))).collect();
        let counts: Vec<u64> = plan.loads.values().map(|load| load.commands * window.as_secs()).collect();
        if request.by == Weight::Load && matches!(goal, Goal::Even) && plan::is_noise(&counts) {
            return Ok(());
        }
        plan.heavy = plan::heavy(&weights, plan.loads.len() - usize::from(matches!(goal, Goal::Empty(_))));
        plan::pad(&mut weights, weight(&LEAST_LOAD) / u64::from(SLOTS));
        let free = topology.servers.keys().filter_map(|server| self.free(*server)).min();
        let most = free.map_or(MOVE_BYTES, |free| (free / 4).clamp(1 << 20, MOVE_BYTES));
        let mut runs = Vec::new();
        for Transfer { slots, source, target } in plan::plan(topology, &weights, goal) {
            let cut = plan::cut(&slots, |slot| loads.0[slot.index()].bytes, most).into_iter();
            runs.extend(cut.map(|slots| Transfer { slots, source, target }).enumerate());
        }
        // The pairs of shards take turns, so that several of them can run at a time.
        runs.sort_by_key(|(turn, _)| *turn);
        plan.moves = runs
            .into_iter()
            .map(|(_, transfer)| PlannedMove { id: 0, load: loads.of(&transfer.slots), transfer })
            .collect();
        self.check_room(topology, &plan.moves, &plan.loads)
    }

    async fn plan_given(
        self: &Arc<Self>,
        topology: &Topology,
        given: &[(SlotSet, ShardId)],
        plan: &mut ReshardPlan,
    ) -> Result<(), String> {
        let (mut measured, mut targets) = (SlotSet::EMPTY, Vec::new());
        for (slots, id) in given {
            let target = topology.shard(*id).ok_or_else(|| MoveRefusal::UnknownShard(*id).to_string())?;
            measured = measured.with(slots);
            if topology.setting(MAX_MEMORY) > 0 {
                measured = measured.with(&target.slots);
                targets.push(target);
            }
        }
        let loads = self.measure(topology, &measured, Duration::ZERO).await?;
        for (slots, target) in given {
            let sources = topology.shards.iter().filter(|shard| shard.id != *target);
            let transfers = sources.map(|source| Transfer {
                slots: slots.within(&source.slots),
                source: source.id,
                target: *target,
            });
            let transfers = transfers.filter(|transfer| !transfer.slots.is_empty());
            plan.moves.extend(transfers.map(|transfer| PlannedMove {
                id: 0,
                load: loads.of(&transfer.slots),
                transfer,
            }));
        }
        self.check_room(
            topology,
            &plan.moves,
            &targets.iter().map(|shard| (shard.id, loads.of(&shard.slots))).collect(),
        )
    }

    /// Asks the leaders for the loads of these slots.
    async fn measure(
        self: &Arc<Self>,
        topology: &Topology,
        slots: &SlotSet,
        window: Duration,
    ) -> Result<Loads, String> {
        let deadline = Instant::now() + ELECTION_TIMEOUT;
        let parts = topology.shards.iter().map(|shard| (shard.id, slots.within(&shard.slots)));
        let asking = parts.filter(|(_, slots)| !slots.is_empty()).map(async |(shard, slots)| {
            let question = Question::Loads { shard, slots: slots.clone(), window };
            loop {
                match self.ask::<Vec<[u64; 3]>>(shard, &question, Bytes::new()).await {
                    Err(_) if Instant::now() < deadline => sleep(RETRY_PAUSE).await,
                    Err(why) => return Err(format!("the slots of shard {shard} cannot be measured: {why}")),
                    Ok(loads) => return Ok((slots, loads)),
                }
            }
        });
        let asking: Vec<_> = asking.collect();
        let mut all = vec![Load::default(); SLOTS.into()];
        for (slots, loads) in try_join_all(asking).await? {
            for (slot, [keys, bytes, commands]) in slots.iter().zip(loads) {
                all[slot.index()] = Load { slots: 1, keys, bytes, commands };
            }
        }
        Ok(Loads(all))
    }

    /// Checks that the targets and their servers have room for the moves, one after the other.
    fn check_room(
        &self,
        topology: &Topology,
        moves: &[PlannedMove],
        loads: &BTreeMap<ShardId, Load>,
    ) -> Result<(), String> {
        let servers = |id: ShardId| {
            topology.shard(id).into_iter().flat_map(|shard| &shard.replicas).map(|replica| replica.server)
        };
        let mut free: BTreeMap<ServerId, u64> =
            topology.servers.keys().filter_map(|id| Some((*id, self.free(*id)?))).collect();
        let mut sizes: BTreeMap<ShardId, u64> = loads.iter().map(|(id, load)| (*id, load.bytes)).collect();
        let limit = Some(topology.setting(MAX_MEMORY).unsigned_abs())
            .filter(|limit| *limit > 0 && !self.views.evicts());
        for PlannedMove { transfer: Transfer { source, target, .. }, load: Load { bytes, .. }, .. } in moves {
            let size = *sizes.entry(*target).and_modify(|size| *size += bytes).or_insert(*bytes);
            if let Some(limit) = limit.filter(|limit| size > *limit) {
                return Err(format!(
                    "shard {target} would have {size} bytes of data, and maxmemory is {limit}: raise it, or add a shard"
                ));
            }
            for server in servers(*target) {
                if self.resources.has_full_disk(server) {
                    return Err(format!(
                        "the disk of server {server} is full, and shard {target} has a replica there"
                    ));
                }
                let Some(free) = free.get_mut(&server) else { continue };
                *free = free.checked_sub(*bytes).ok_or_else(|| {
                    format!(
                        "server {server} has room for {free} more bytes of data, and its replica of shard {target} would get {bytes} in one move: \
                         raise its server-memory, add servers, or move fewer slots"
                    )
                })?;
            }
            servers(*source).for_each(|server| _ = free.entry(server).and_modify(|free| *free += bytes));
        }
        Ok(())
    }

    fn free(&self, server: ServerId) -> Option<u64> {
        self.budgets.free(Some(server).filter(|server| Some(*server) != self.local.identity().server_id))
    }

    /// Cancels the moves of a source, or all.
    pub(crate) async fn cancel(&self, source: Option<ShardId>) -> Result<(), String> {
        info!(source = source.map(|id| id.0), "administrative request: cancel moves of slots");
        let reply = self.change(&MetaCommand::CancelMoves { source }).await?;
        self.topology_with(|topology| topology.version >= reply.version).await.map(drop)
    }

    pub(crate) async fn status(self: &Arc<Self>, cancels: bool) -> Result<MovesStatus, String> {
        if cancels {
            self.cancel(None).await?;
        }
        let view = self.view()?;
        let topology = &view.topology;
        let sources: BTreeSet<ShardId> = topology.moves.queue.iter().map(|it| it.transfer.source).collect();
        let asking = sources.into_iter().map(async |shard| {
            timeout(
                PROGRESS_TIMEOUT,
                self.ask::<BTreeMap<u64, Progress>>(shard, &Question::Progress { shard }, Bytes::new()),
            )
            .await
        });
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

/// The checks that need no measurement.
fn check(topology: &Topology, reshard: &Reshard) -> Result<(), String> {
    topology.may_reshard().map_err(|refusal| refusal.to_string())?;
    match reshard {
        Reshard::AddShards { count: 0, .. } => Err("at least one shard has to be added".to_owned()),
        Reshard::AddShards { fills: false, .. } | Reshard::MoveSlots(_) => Ok(()),
        _ if topology.moves.queue.is_empty() => Ok(()),
        _ => Err("slots are moving: wait with `kvorum cluster moves --wait`, or use `kvorum cluster moves --cancel`".to_owned()),
    }
}
