//! The next steps that bring every replica to the right server, when servers join, leave or are lost.
//!
//! Contract: pure functions of the topology. The topology contains the goal (the [`ServerState`] of each server, and the
//! wanted number of replicas per shard) and the progress. The driver takes the first step that is possible, has it
//! entered in the meta log, and asks again. So it does not matter which server drives, or drove before. The steps come
//! to an end. Then no replica is joining or leaving, and a leaving server has no replica that could be on another
//! server. At level 4, or after a server has settled in, no server has two replicas, or two preferred leaders, more than another, as far
//! as the zones and the operator's choices allow: no zone has more than its share of a shard if a move can change that.
//!
//! No step leaves a shard without a majority on servers that are up, and a replica goes only where it [fits](Fits).
//!
//! Out of scope: whether a step is safe at this moment (for example, whether the shard has a leader other than the lost
//! replica). For an even spread, all replicas count alike.

mod leave;
mod rebalance;

pub use leave::{BlockedLeave, LeaveError, blocked_leaves, check_leave};
pub use rebalance::is_rebalancing;

use crate::{
    MetaCommand, REPLICAS_PER_SERVER, Replica, ReplicaId, ServerId, ServerState, Shard, ShardId,
    ShortageCause, Stage, Topology,
};
use std::collections::{BTreeMap, BTreeSet};

/// Largest number of voting members in the meta group.
pub const META_VOTERS_MAX: usize = 5;

/// Whether a server has the memory and disk space for a replica of a shard, in addition to those in the topology.
pub type Fits<'a> = &'a dyn Fn(&Topology, ServerId, &Shard) -> bool;

/// One change of the topology.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Step {
    /// A lost replica is replaced by a new one on another server.
    Replace {
        /// The shard.
        shard: ShardId,
        /// The lost replica.
        old: ReplicaId,
        /// Server of the new replica.
        server: ServerId,
    },
    /// A lost replica is removed without a replacement.
    Drop {
        /// The shard.
        shard: ShardId,
        /// The lost replica.
        replica: ReplicaId,
    },
    /// A replica moves to another server.
    Move {
        /// The shard.
        shard: ShardId,
        /// The replica that leaves.
        old: ReplicaId,
        /// Server of the new replica.
        server: ServerId,
    },
    /// A shard gets one more replica.
    Add {
        /// The shard.
        shard: ShardId,
        /// Server of the new replica.
        server: ServerId,
    },
    /// A shard gives up one replica.
    Retire {
        /// The shard.
        shard: ShardId,
        /// The replica that leaves.
        replica: ReplicaId,
    },
    /// A leaving replica stays after all.
    Keep {
        /// The shard.
        shard: ShardId,
        /// The replica.
        replica: ReplicaId,
    },
    /// A replica becomes the preferred leader of its shard.
    Prefer {
        /// The shard.
        shard: ShardId,
        /// The replica.
        replica: ReplicaId,
    },
    /// A server has got its share of replicas and preferred leaders.
    Settle(ServerId),
    /// A leaving server has no replicas left and is removed from the cluster.
    Remove(ServerId),
    /// A leaving shard has no slots left and is removed from the cluster.
    RemoveShard(ShardId),
}

impl Step {
    /// The command for the meta log. The new replica's node id is drawn from `id_seed`.
    pub fn command(self, id_seed: u64) -> MetaCommand {
        match self {
            Step::Replace { shard, old, server } => {
                MetaCommand::ReplaceReplica { shard, old, server, id_seed }
            }
            Step::Drop { shard, replica } => MetaCommand::DropReplica { shard, replica },
            Step::Move { shard, old, server } => MetaCommand::MoveReplica { shard, old, server, id_seed },
            Step::Add { shard, server } => MetaCommand::AddReplica { shard, server, id_seed },
            Step::Retire { shard, replica } => MetaCommand::RetireReplica { shard, replica },
            Step::Keep { shard, replica } => MetaCommand::KeepReplica { shard, replica },
            Step::Prefer { shard, replica } => MetaCommand::Prefer { shard, replica },
            Step::Settle(server) => MetaCommand::SetTenure { server, tenure: ServerState::Settled },
            Step::Remove(server) => MetaCommand::RemoveServer { server },
            Step::RemoveShard(shard) => MetaCommand::RemoveShard { shard },
        }
    }

    /// The shard that must have a leader for this step, and the replica that must not be this leader, if there is one.
    pub fn needs_leader(self) -> Option<(ShardId, Option<ReplicaId>)> {
        match self {
            Step::Replace { shard, old, .. } => Some((shard, Some(old))),
            Step::Drop { shard, replica } => Some((shard, Some(replica))),
            Step::Move { shard, .. }
            | Step::Add { shard, .. }
            | Step::Retire { shard, .. }
            | Step::Keep { shard, .. } => Some((shard, None)),
            Step::Prefer { .. } | Step::Settle(_) | Step::Remove(_) | Step::RemoveShard(_) => None,
        }
    }
}

/// The steps that are due, the most urgent first. Each is possible on its own. Steps for lost replicas and for shards that have
/// given up their slots are always due. The others are due only while fewer than `at_a_time` replicas are moving in the cluster, and
/// none in the same shard.
pub fn due(topology: &Topology, at_a_time: usize, fits: Fits<'_>) -> Vec<Step> {
    let load = Load::of(topology, fits);
    let drained = topology.shards.iter().filter(|shard| topology.is_drained(shard));
    let mut steps: Vec<Step> = drained.map(|shard| Step::RemoveShard(shard.id)).collect();
    steps.extend(lost(topology, &load));
    steps.extend(needed_after_all(topology));
    let unsettled =
        |shard: &Shard| shard.replicas.iter().filter(|replica| !replica.stage.is_settled()).count();
    let under_way: usize = topology.shards.iter().map(unsettled).sum();
    // A move to a server that is down copies nothing, and must not keep other shards from being restored.
    let is_stalled = |shard: &&Shard| {
        shard.replicas.iter().any(|replica| !replica.stage.has_arrived() && !topology.is_up(replica.server))
    };
    let stalled: usize = topology.shards.iter().filter(is_stalled).map(unsettled).sum();
    // A moving replica counts twice: the new one and the old one.
    if under_way - stalled < 2 * at_a_time {
        steps.extend(parting(topology, &load));
        steps.extend(counted(topology, &load));
        steps.extend(crowded(topology, &load));
        let settling = topology.servers.values().filter(|server| server.tenure == ServerState::Settling);
        let settling: Vec<ServerId> = settling.filter(|server| server.up).map(|server| server.id).collect();
        if steps.is_empty() && (!settling.is_empty() || rebalance::runs_unasked(topology)) {
            match rebalance::next_step(topology, &load) {
                Some(step) => steps.push(step),
                None if under_way == 0 => steps.extend(settling.into_iter().map(Step::Settle)),
                None => {}
            }
        }
    }
    let gone = topology.servers.values().filter(|server| server.tenure.is_parting());
    let empty = gone.filter(|server| topology.replicas_on(server.id).next().is_none());
    steps.extend(empty.map(|server| Step::Remove(server.id)));
    steps
}

/// The shards that lack a replica and are about to get it on this server.
pub fn restored_on(topology: &Topology, server: ServerId, fits: Fits<'_>) -> Vec<ShardId> {
    let load = Load::of(topology, fits);
    let steps = lost(topology, &load).into_iter().chain(counted(topology, &load));
    let shards = steps.filter_map(|step| match step {
        Step::Add { shard, server: to } | Step::Replace { shard, server: to, .. } if to == server => {
            Some(shard)
        }
        _ => None,
    });
    shards.collect()
}

/// Why a shard cannot get another replica now; `None` if it can.
pub(super) fn obstacle(topology: &Topology, shard: &Shard, fits: Fits<'_>) -> Option<ShortageCause> {
    let open = topology.servers.values().filter(|server| server.tenure.takes_replicas());
    let mut candidates = open.filter(|server| shard.replica_on(server.id).is_none()).peekable();
    if candidates.peek().is_none() {
        Some(ShortageCause::NoServer)
    } else if Load::of(topology, fits).place_for(topology, shard, None).is_some() {
        None
    } else if candidates.all(|server| server.up) {
        Some(ShortageCause::NoCapacity)
    } else {
        Some(ShortageCause::ServersDown)
    }
}

/// Why a server cannot leave: its replicas would have no other place. `None` if it can leave.
pub fn cannot_leave(topology: &Topology, server: ServerId, with_fewer: bool) -> Option<String> {
    let others =
        topology.servers.values().filter(|other| other.id != server && other.tenure.takes_replicas());
    let others: Vec<ServerId> = others.map(|other| other.id).collect();
    if others.is_empty() {
        return Some("it is the last server".to_owned());
    }
    let goes = |replica: &&Replica| {
        let tenure = tenure(topology, replica);
        replica.server == server || matches!(tenure, ServerState::Leaving | ServerState::LeavingWithFewer)
    };
    let mut free = topology.free_ports();
    for shard in &topology.shards {
        // Other leaving servers, and replicas on their way to this server, need places too.
        let mut rooms: Vec<ServerId> =
            others.iter().copied().filter(|&other| shard.replica_on(other).is_none()).collect();
        let needed = shard.members().filter(goes).count();
        let gives_up = with_fewer && shard.replica_on(server).is_some() && shard.members().count() > 1;
        if rooms.len() < needed && !gives_up {
            let replicas = shard.members().count();
            return Some(format!(
                "shard {} needs {replicas} replicas, and every other server has one already",
                shard.id
            ));
        }
        rooms.retain(|room| free[room] > 0);
        if rooms.len() < needed && !gives_up {
            return Some(format!(
                "the servers that could take its replica of shard {} would have more than {REPLICAS_PER_SERVER} replicas",
                shard.id
            ));
        }
        rooms.sort_by_key(|room| std::cmp::Reverse(free[room]));
        for room in rooms.into_iter().take(needed) {
            free.entry(room).and_modify(|free| *free -= 1);
        }
    }
    None
}

/// Why a server that is down cannot be removed: the remaining replicas of a shard would be no majority. `None` if it
/// can be removed.
pub fn cannot_remove(topology: &Topology, server: ServerId) -> Option<String> {
    let (shard, _) =
        topology.replicas_on(server).find(|(shard, _)| !works_without(topology, shard, server))?;
    Some(format!(
        "shard {} would lose its majority; if it already has, see `kvorum cluster recover-shard`",
        shard.id
    ))
}

/// Whether a majority of a shard's present voters is up on other servers than this one.
fn works_without(topology: &Topology, shard: &Shard, server: ServerId) -> bool {
    let voters = shard.replicas.iter().filter(|replica| replica.stage != Stage::Incoming);
    let others = voters.clone().filter(|replica| replica.server != server && replica.stage.has_arrived());
    2 * others.filter(|replica| topology.is_up(replica.server)).count() > voters.count()
}

/// Whether most of these servers are up.
fn has_majority(topology: &Topology, servers: impl Iterator<Item = ServerId>) -> bool {
    let (up, down): (Vec<_>, Vec<_>) = servers.partition(|server| !is_down(topology, *server));
    up.len() > down.len()
}

/// Whether a server is of no use as a voter.
fn is_down(topology: &Topology, server: ServerId) -> bool {
    #[cfg(feature = "bugs")]
    if kvorum_bugs::has(kvorum_bugs::Bug::DeadMajorityConfigured) {
        return false;
    }
    !topology.is_up(server)
}

/// The servers that should vote in the meta group, given the current voters `now`: an odd number (except for two), at
/// most [`META_VOTERS_MAX`]. A current voter stays unless it is leaving the cluster, or is away and three others can
/// vote, or its zone has more than its share. Three voters in three zones are preferred to five in two.
pub fn meta_voters(topology: &Topology, now: &BTreeSet<ServerId>) -> BTreeSet<ServerId> {
    let stays = |id: &ServerId| topology.server(*id).filter(|server| !server.tenure.is_parting());
    let away = |id: &ServerId| stays(id).is_some_and(|server| server.tenure == ServerState::Away);
    let mut candidates: Vec<ServerId> =
        now.iter().copied().filter(|id| stays(id).is_some() && !away(id)).collect();
    // When the group shrinks, those that are down go first.
    candidates.sort_by_key(|id| is_down(topology, *id));
    let others = topology.servers.values().filter(|server| !now.contains(&server.id));
    let others = others.filter(|server| server.up && server.tenure.takes_replicas()).map(|server| server.id);
    candidates.extend(others);
    // A leaving server may wait long for a place for its replicas. Until then it is better than no third voter.
    let waiting = topology.servers.values().filter(|server| {
        server.tenure == ServerState::Leaving
            && (server.up || now.contains(&server.id))
            && topology.replicas_on(server.id).next().is_some()
    });
    let mut reserves: Vec<ServerId> =
        waiting.map(|server| server.id).chain(now.iter().copied().filter(away)).collect();
    reserves.sort_by_key(|id| is_down(topology, *id));
    reserves.truncate(3_usize.saturating_sub(candidates.len()));
    candidates.extend(reserves);
    let count = match candidates.len().min(META_VOTERS_MAX) {
        0 => return now.clone(),
        4 => 3,
        count => count,
    };
    let spread =
        [count, count.min(3)].into_iter().find_map(|count| topology.across_zones(&candidates, count));
    spread.unwrap_or(candidates).into_iter().take(count).collect()
}

impl Topology {
    /// Number of replicas on each server that is up and may get replicas.
    pub(super) fn load(&self) -> BTreeMap<ServerId, usize> {
        let open = self.servers.values().filter(|server| server.up && server.tenure.takes_replicas());
        let mut load: BTreeMap<ServerId, usize> = open.map(|server| (server.id, 0)).collect();
        for replica in self.shards.iter().flat_map(Shard::members) {
            if let Some(count) = load.get_mut(&replica.server) {
                *count += 1;
            }
        }
        load
    }
}

/// The servers that may get replicas.
struct Load<'a> {
    /// Number of replicas on each.
    replicas: BTreeMap<ServerId, usize>,
    free_ports: BTreeMap<ServerId, usize>,
    fits: Fits<'a>,
}

impl<'a> Load<'a> {
    fn of(topology: &Topology, fits: Fits<'a>) -> Load<'a> {
        Load { replicas: topology.load(), free_ports: topology.free_ports(), fits }
    }

    /// Whether a server has a free port, no replica of the shard, and the capacity for one.
    fn has_room(&self, topology: &Topology, server: ServerId, shard: &Shard) -> bool {
        self.free_ports[&server] > 0
            && shard.replica_on(server).is_none()
            && (self.fits)(topology, server, shard)
    }

    /// Server for another replica of a shard, perhaps in place of the one on `leaving`: among those that have room for it, the one
    /// whose zone has least of the shard, and then the one with the fewest replicas.
    fn place_for(&self, topology: &Topology, shard: &Shard, leaving: Option<ServerId>) -> Option<ServerId> {
        let free = self.replicas.iter().filter(|(server, _)| self.has_room(topology, **server, shard));
        let best = free
            .min_by_key(|&(&server, &count)| (topology.neighbours_in(shard, server, leaving), count, server));
        best.map(|(server, _)| *server)
    }
}

fn tenure(topology: &Topology, replica: &Replica) -> ServerState {
    topology.server(replica.server).map_or(ServerState::Settled, |server| server.tenure)
}

/// Whether no replica of a shard is joining or leaving.
fn is_quiet(shard: &Shard) -> bool {
    shard.replicas.iter().all(|replica| replica.stage.is_settled())
}

/// Whether the cluster no longer waits for a replica's server. If a removed server returns, its replicas may be
/// part of majorities again, so they leave in order.
pub(super) fn is_lost(topology: &Topology, replica: &Replica) -> bool {
    matches!(tenure(topology, replica), ServerState::Away | ServerState::Gone)
        && !topology.is_up(replica.server)
}

/// Steps for replicas on lost servers.
fn lost(topology: &Topology, load: &Load) -> Vec<Step> {
    let lost = topology.all_replicas().filter(|(shard, replica)| {
        is_lost(topology, replica) && works_without(topology, shard, replica.server)
    });
    lost.filter_map(|(shard, replica)| step_for_lost(topology, load, shard, replica)).collect()
}

fn step_for_lost(topology: &Topology, load: &Load, shard: &Shard, lost: &Replica) -> Option<Step> {
    let drop = Step::Drop { shard: shard.id, replica: lost.id };
    let members = shard.members().count();
    let is_surplus = (1..members).contains(&usize::from(topology.wanted_replicas));
    if lost.stage == Stage::Outgoing || is_surplus {
        return Some(drop);
    }
    if let Some(server) = load.place_for(topology, shard, Some(lost.server)) {
        let others_settled =
            shard.replicas.iter().all(|other| other.id == lost.id || other.stage.is_settled());
        let replace = Step::Replace { shard: shard.id, old: lost.id, server };
        return (others_settled || !lost.stage.has_arrived()).then_some(replace);
    }
    if let keep @ Step::Keep { .. } = step_to_drop(topology, shard, lost) {
        return Some(keep);
    }
    let is_addition = lost.stage == Stage::Incoming && members == shard.replicas.len();
    ((is_addition || tenure(topology, lost) == ServerState::Gone) && members > 1).then_some(drop)
}

/// The next step that removes a lost replica without a replacement. The old replica of a failed move is kept
/// first. Otherwise it would leave as soon as the new one is dropped.
pub fn step_to_drop(topology: &Topology, shard: &Shard, lost: &Replica) -> Step {
    match keepable(topology, shard).filter(|_| lost.stage == Stage::Incoming) {
        Some(old) => Step::Keep { shard: shard.id, replica: old.id },
        None => Step::Drop { shard: shard.id, replica: lost.id },
    }
}

/// The leaving replica of a shard, if its removal can be cancelled.
fn keepable<'a>(topology: &Topology, shard: &'a Shard) -> Option<&'a Replica> {
    #[cfg(feature = "bugs")]
    if kvorum_bugs::has(kvorum_bugs::Bug::FailedMoveNotUndone) {
        return None;
    }
    let leaving = shard.replicas.iter().find(|replica| replica.stage == Stage::Outgoing)?;
    (!is_lost(topology, leaving)).then_some(leaving)
}

/// Steps for leaving replicas that their shards have come to need, for the wanted count or for a majority.
fn needed_after_all(topology: &Topology) -> impl Iterator<Item = Step> {
    topology.shards.iter().filter_map(|shard| {
        let leaving = keepable(topology, shard).filter(|leaving| topology.is_up(leaving.server))?;
        let is_wanted = shard.members().count() < usize::from(topology.wanted_replicas)
            && tenure(topology, leaving).takes_replicas();
        let is_blocked = shard.members().all(|replica| replica.stage.is_settled())
            && !has_majority(topology, shard.members().map(|replica| replica.server));
        (is_wanted || is_blocked).then_some(Step::Keep { shard: shard.id, replica: leaving.id })
    })
}

/// The step that retires a replica, if most of the others are up.
fn retire(topology: &Topology, shard: &Shard, replica: &Replica) -> Option<Step> {
    let others = shard.members().filter(|other| other.id != replica.id).map(|other| other.server);
    has_majority(topology, others).then_some(Step::Retire { shard: shard.id, replica: replica.id })
}

/// Steps for replicas on leaving servers.
fn parting(topology: &Topology, load: &Load) -> Vec<Step> {
    let mut steps = Vec::new();
    for shard in topology.shards.iter().filter(|shard| is_quiet(shard)) {
        let leaving = shard.replicas.iter().filter_map(|replica| match tenure(topology, replica) {
            ServerState::Leaving => Some((replica, false)),
            ServerState::LeavingWithFewer => Some((replica, true)),
            ServerState::Gone if topology.is_up(replica.server) => Some((replica, true)),
            ServerState::Settled | ServerState::Settling | ServerState::Away | ServerState::Gone => None,
        });
        for (replica, with_fewer) in leaving {
            match load.place_for(topology, shard, Some(replica.server)) {
                Some(server) => steps.push(Step::Move { shard: shard.id, old: replica.id, server }),
                None if with_fewer => steps.extend(retire(topology, shard, replica)),
                None => {}
            }
        }
    }
    steps
}

/// Steps for shards that have fewer replicas than wanted, or more.
fn counted(topology: &Topology, load: &Load) -> Vec<Step> {
    let wanted = usize::from(topology.wanted_replicas);
    let mut steps = Vec::new();
    for shard in topology.shards.iter().filter(|shard| wanted > 0 && is_quiet(shard)) {
        let has = shard.replicas.len();
        if has < wanted {
            let server = load.place_for(topology, shard, None);
            steps.extend(server.map(|server| Step::Add { shard: shard.id, server }));
        } else if has > wanted {
            // Replicas that are down go first, then those on leaving servers. Otherwise the preferred leader stays,
            // and the replica in the fullest zone and on the fullest server leaves.
            let fullest = shard.replicas.iter().max_by_key(|replica| {
                (
                    is_down(topology, replica.server),
                    tenure(topology, replica).is_parting(),
                    replica.id != shard.replicas[0].id,
                    topology.neighbours_in(shard, replica.server, None),
                    load.replicas.get(&replica.server),
                    replica.id,
                )
            });
            steps.extend(fullest.and_then(|replica| retire(topology, shard, replica)));
        }
    }
    steps
}

/// Steps for shards of which a zone has more than its share.
fn crowded(topology: &Topology, load: &Load) -> Vec<Step> {
    let steps = topology.shards.iter().filter(|shard| is_quiet(shard)).filter_map(|shard| {
        topology.crowded_zone(shard.members().map(|replica| replica.server))?;
        let neighbours = |replica: &Replica| topology.neighbours_in(shard, replica.server, None);
        let old = shard
            .replicas
            .iter()
            .max_by_key(|replica| (neighbours(replica), load.replicas.get(&replica.server), replica.id))?;
        let server = load.place_for(topology, shard, Some(old.server))?;
        let helps = topology.neighbours_in(shard, server, Some(old.server)) < neighbours(old);
        helps.then_some(Step::Move { shard: shard.id, old: old.id, server })
    });
    steps.collect()
}

#[cfg(test)]
mod tests;
