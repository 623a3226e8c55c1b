//! Turns the request of an operator into new shards and moves that fit. Pure.

use super::room::{Room, shortfall};
use super::{PlannedMove, Reshard, ReshardPlan, ReshardRequest, Weight};
use crate::control::{NoRoom, PlanError, Shortfall};
use crate::health::placement::Usage;
use crate::shard::databases::Databases;
use crate::shard::load::Load;
use kvorum_cluster::plan::{self, Goal};
use kvorum_cluster::{MetaCommand, MetaRefusal, MoveRefusal, ServerId, ShardId, SlotSet, Topology, Transfer};
use kvorum_keyspace::SLOTS;
use std::collections::BTreeMap;

/// A plan is cut into about this many moves at most, so that it fits into the queue.
const MOVES_MAX: u64 = 2048;
/// A cluster with less than this is planned as if the rest were spread over all slots.
const LEAST_LOAD: Load = Load { slots: 0, keys: 0, bytes: 16 << 20, commands: 200, evictable: 0 };

/// A request, and what was measured for it.
pub(super) struct Planner<'a> {
    pub(super) now: &'a Topology,
    pub(super) request: &'a ReshardRequest,
    pub(super) loads: &'a Loads,
    pub(super) databases: &'a Databases,
    pub(super) usage: &'a Usage,
}

/// A plan, with the commands that add its shards and the topology after them.
pub(super) struct Draft {
    pub(super) additions: Vec<MetaCommand>,
    pub(super) topology: Topology,
    pub(super) plan: ReshardPlan,
}

impl Planner<'_> {
    /// Prefers a plan that evicts nothing. `draw` gives the seeds of new node ids.
    pub(super) fn plan(&self, draw: &dyn Fn() -> u64) -> Result<Draft, PlanError> {
        let why = match self.place(false, draw) {
            Err(PlanError::NoRoom(why)) => why,
            outcome => return outcome,
        };
        match self.place(true, draw) {
            Ok(draft) if self.request.allow_eviction => Ok(draft),
            Ok(_) => Err(PlanError::WouldEvict(why)),
            Err(_) => Err(why.into()),
        }
    }

    /// Keeps new shards away from one server after the other, until their slots fit.
    fn place(&self, evicts: bool, draw: &dyn Fn() -> u64) -> Result<Draft, PlanError> {
        let mut excluded = Vec::new();
        let mut draft = self.add_shards(&excluded, draw)?;
        while let Err(error) = self.add_moves(&mut draft, evicts) {
            let PlanError::NoRoom(shortfall) = error else { return Err(error) };
            excluded
                .push(shortfall.why.server().filter(|server| !excluded.contains(server)).ok_or(shortfall)?);
            draft = self.add_shards(&excluded, draw).map_err(|_| shortfall)?;
        }
        draft.plan.evicts = Some(evicts);
        draft.plan.databases.clone_from(self.databases);
        Ok(draft)
    }

    fn add_shards(&self, excluded: &[ServerId], draw: &dyn Fn() -> u64) -> Result<Draft, PlanError> {
        let mut draft =
            Draft { additions: Vec::new(), topology: self.now.clone(), plan: ReshardPlan::default() };
        let Reshard::AddShards { count, fills } = self.request.reshard else { return Ok(draft) };
        if fills {
            // An interrupted request leaves such shards, and repeating it must not add more.
            let empty = self.now.shards.iter().filter(|shard| shard.slots.is_empty() && !shard.leaving);
            draft.plan.reused = empty.map(|shard| shard.id).take(count.into()).collect();
        }
        for added in 0..usize::from(count) - draft.plan.reused.len() {
            let command = draft.topology.next_shard(draw(), excluded).map_err(|refusal| match added {
                0 => refusal.into(),
                _ => PlanError::TooManyShards(added, refusal),
            })?;
            draft.topology = command.applied_to(&draft.topology)?.expect("the shard is new");
            if let MetaCommand::AddShard { shard, servers, .. } = &command {
                draft.plan.added.push((*shard, servers.clone()));
            }
            draft.additions.push(command);
        }
        Ok(draft)
    }

    fn add_moves(&self, Draft { topology, plan, .. }: &mut Draft, evicts: bool) -> Result<(), PlanError> {
        let room = Room::new(topology, self.usage, BTreeMap::new());
        let added: Vec<ShardId> = plan.added.iter().map(|(id, _)| *id).collect();
        added
            .iter()
            .try_for_each(|shard| room.check_new_shard(*shard))
            .map_err(|why| Shortfall { why, database: None })?;
        let mut transfers = match &self.request.reshard {
            Reshard::AddShards { fills: false, .. } => return Ok(()),
            Reshard::MoveSlots(given) => given_transfers(topology, given)?,
            Reshard::AddShards { .. } => {
                self.choose(topology, Goal::Fill(&[plan.reused.clone(), added].concat()), plan)
            }
            Reshard::RemoveShard(id) => self.choose(topology, Goal::Empty(*id), plan),
            Reshard::Rebalance => self.choose(topology, Goal::Even, plan),
        };
        let is_given = matches!(self.request.reshard, Reshard::MoveSlots(_));
        if !is_given || self.check(topology, &transfers, false).is_err() {
            transfers = self.cut(&transfers, room.move_bytes(&transfers));
            self.check(topology, &transfers, evicts)
                .map_err(|why| shortfall(why, topology, &transfers, self.databases))?;
        }
        let planned =
            |transfer: Transfer| PlannedMove { id: 0, load: self.loads.of(&transfer.slots), transfer };
        plan.moves = transfers.into_iter().map(planned).collect();
        Ok(())
    }

    /// Chooses the slots that reach a goal, and notes the loads in `plan`.
    fn choose(&self, topology: &Topology, goal: Goal<'_>, plan: &mut ReshardPlan) -> Vec<Transfer> {
        let Planner { request, loads, .. } = self;
        let weight = |load: &Load| if request.by == Weight::Load { load.commands * 1000 } else { load.bytes };
        let mut weights: Vec<u64> = loads.0.iter().map(weight).collect();
        plan.loads = topology.shards.iter().map(|shard| (shard.id, loads.of(&shard.slots))).collect();
        let counts: Vec<u64> =
            plan.loads.values().map(|load| load.commands * request.window().as_secs()).collect();
        if request.by == Weight::Load && matches!(goal, Goal::Even) && plan::is_noise(&counts) {
            return Vec::new();
        }
        plan.heavy = plan::heavy(&weights, plan.loads.len() - usize::from(matches!(goal, Goal::Empty(_))));
        plan::pad(&mut weights, weight(&LEAST_LOAD) / u64::from(SLOTS));
        plan::plan(topology, &weights, goal)
    }

    fn cut(&self, transfers: &[Transfer], move_bytes: u64) -> Vec<Transfer> {
        let total: u64 = transfers.iter().map(|it| self.loads.of(&it.slots).bytes).sum();
        let most = move_bytes.max(total / MOVES_MAX);
        let mut runs = Vec::new();
        for transfer in transfers {
            let cut = plan::cut(&transfer.slots, |slot| self.loads.0[slot.index()].bytes, most);
            runs.extend(cut.into_iter().map(|slots| Transfer { slots, ..*transfer }).enumerate());
        }
        // The pairs of shards take turns, so that several of them can run at a time.
        runs.sort_by_key(|(turn, _)| *turn);
        runs.into_iter().map(|(_, transfer)| transfer).collect()
    }

    /// Checks the moves behind those that are queued. With `evicts`, evictable keys need no memory.
    fn check(&self, topology: &Topology, transfers: &[Transfer], evicts: bool) -> Result<(), NoRoom> {
        let queued = topology.moves.queue.iter().filter(|it| !it.cancelled).map(|it| &it.transfer);
        let all = queued.chain(transfers);
        let sized = |bytes: fn(Load) -> u64| {
            Vec::from_iter(all.clone().map(|it| (it, bytes(self.loads.of(&it.slots)))))
        };
        let whole: fn(Load) -> u64 = |load| load.bytes;
        let kept = if evicts { |load: Load| load.bytes.saturating_sub(load.evictable) } else { whole };
        let room = Room::new(topology, self.usage, self.loads.sizes(topology, kept));
        room.check_disks(&sized(whole))?;
        room.check_memory(&sized(kept))
    }
}

fn given_transfers(topology: &Topology, given: &[(SlotSet, ShardId)]) -> Result<Vec<Transfer>, MetaRefusal> {
    let mut transfers = Vec::new();
    for (slots, target) in given {
        topology.shard(*target).ok_or(MoveRefusal::UnknownShard(*target))?;
        for source in topology.shards.iter().filter(|shard| shard.id != *target) {
            transfers.push(Transfer {
                slots: slots.within(&source.slots),
                source: source.id,
                target: *target,
            });
        }
    }
    transfers.retain(|transfer| !transfer.slots.is_empty());
    Ok(transfers)
}

/// The loads of all slots.
pub(super) struct Loads(pub(super) Vec<Load>);

impl Loads {
    fn of(&self, slots: &SlotSet) -> Load {
        slots.iter().fold(Load::default(), |all, slot| all + self.0[slot.index()])
    }

    /// The sizes of the shards whose slots were all measured.
    fn sizes(&self, topology: &Topology, bytes: fn(Load) -> u64) -> BTreeMap<ShardId, u64> {
        let measured = topology.shards.iter().filter_map(|shard| {
            let load = self.of(&shard.slots);
            (load.slots == shard.slots.len() as u64).then(|| (shard.id, bytes(load)))
        });
        measured.collect()
    }
}
