//! The next steps that bring every replica to the right server, when servers join, leave or are lost.
//!
//! Contract: pure functions of the topology. The topology contains the goal (the [`ServerState`] of each server, and the
//! wanted number of replicas per shard) and the progress. The driver takes the first step that is possible, has it
//! entered in the meta log, and asks again. So it does not matter which server drives, or drove before. The steps come
//! to an end. Then no replica is joining or leaving, and a leaving server has no replica that could be on another
//! server. After a server has settled in, no server has two replicas, or two preferred leaders, more than another, as far
//! as the zones allow: no zone has more than its share of a shard if a move can change that.
//!
//! Out of scope: whether a step is safe at this moment (for example, whether the shard has a leader other than the lost
//! replica), and how much data it copies. All replicas count alike.

use crate::{
    MetaCommand, REPLICAS_PER_SERVER, Replica, ReplicaId, ServerId, ServerState, Shard, ShardId, Stage,
    Topology,
};
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// Largest number of voting members in the meta group.
pub const META_VOTERS_MAX: usize = 5;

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
            Step::Move { shard, .. } | Step::Add { shard, .. } | Step::Retire { shard, .. } => {
                Some((shard, None))
            }
            Step::Prefer { .. } | Step::Settle(_) | Step::Remove(_) | Step::RemoveShard(_) => None,
        }
    }
}

/// The steps that are due, the most urgent first. Each is possible on its own. Steps for lost replicas and for shards that have
/// given up their slots are always due. The others are due only while fewer than `at_a_time` replicas are moving in the cluster, and
/// none in the same shard.
pub fn due(topology: &Topology, at_a_time: usize) -> Vec<Step> {
    let load = Load::of(topology);
    let drained = topology.shards.iter().filter(|shard| topology.is_drained(shard));
    let mut steps: Vec<Step> = drained.map(|shard| Step::RemoveShard(shard.id)).collect();
    steps.extend(lost(topology, &load));
    let under_way = topology.all_replicas().filter(|(_, replica)| !replica.stage.is_settled()).count();
    // A moving replica counts twice: the new one and the old one.
    if under_way < 2 * at_a_time {
        steps.extend(parting(topology, &load));
        steps.extend(counted(topology, &load));
        steps.extend(crowded(topology, &load));
        let settling = topology.servers.values().filter(|server| server.tenure == ServerState::Settling);
        let settling: Vec<ServerId> = settling.filter(|server| server.up).map(|server| server.id).collect();
        if !settling.is_empty() && steps.is_empty() {
            match levelling(topology, &load).or_else(|| preferring(topology)) {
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
                "every other server has one of the {replicas} replicas of shard {} already",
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
    let mut short =
        topology.shards.iter().filter(|shard| shard.replica_on(server).is_some()).filter(|shard| {
            let is_up = |replica: &&Replica| topology.server(replica.server).is_some_and(|server| server.up);
            let voters = shard.replicas.iter().filter(|replica| replica.stage != Stage::Incoming);
            let (voters, there): (Vec<_>, Vec<_>) = (
                voters.clone().collect(),
                voters
                    .filter(|replica| replica.server != server && replica.stage.has_arrived())
                    .filter(is_up)
                    .collect(),
            );
            there.len() <= voters.len() / 2
        });
    short.next().map(|shard| format!("without it shard {} has no majority of its replicas", shard.id))
}

/// The servers that should vote in the meta group, given the current voters `now`: an odd number (except for two), at
/// most [`META_VOTERS_MAX`]. A current voter stays unless it is leaving the cluster, or is away and another server can
/// replace it, or its zone has more than its share. Three voters in three zones are preferred to five in two.
pub fn meta_voters(topology: &Topology, now: &BTreeSet<ServerId>) -> BTreeSet<ServerId> {
    let stays = |id: &ServerId| topology.server(*id).filter(|server| !server.tenure.is_parting());
    let away = |id: &ServerId| stays(id).is_some_and(|server| server.tenure == ServerState::Away);
    let present = now.iter().copied().filter(|id| stays(id).is_some() && !away(id));
    let others = topology.servers.values().filter(|server| !now.contains(&server.id));
    let others = others.filter(|server| server.up && server.tenure.takes_replicas()).map(|server| server.id);
    let candidates: Vec<ServerId> = present.chain(others).chain(now.iter().copied().filter(away)).collect();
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
struct Load {
    /// Number of replicas on each.
    replicas: BTreeMap<ServerId, usize>,
    free_ports: BTreeMap<ServerId, usize>,
}

impl Load {
    fn of(topology: &Topology) -> Load {
        Load { replicas: topology.load(), free_ports: topology.free_ports() }
    }

    /// Whether a server has a free port, and no replica of the shard.
    fn has_room(&self, server: ServerId, shard: &Shard) -> bool {
        self.free_ports[&server] > 0 && shard.replica_on(server).is_none()
    }

    /// Server for another replica of a shard, perhaps in place of the one on `leaving`: among those that have room for it, the one
    /// whose zone has least of the shard, and then the one with the fewest replicas.
    fn place_for(&self, topology: &Topology, shard: &Shard, leaving: Option<ServerId>) -> Option<ServerId> {
        let free = self.replicas.iter().filter(|(server, _)| self.has_room(**server, shard));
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

/// Steps for replicas on lost servers.
fn lost(topology: &Topology, load: &Load) -> Vec<Step> {
    let mut steps = Vec::new();
    for shard in &topology.shards {
        let on_lost = |replica: &&Replica| match tenure(topology, replica) {
            ServerState::Away | ServerState::Gone => true,
            ServerState::Settled
            | ServerState::Settling
            | ServerState::Leaving
            | ServerState::LeavingWithFewer => false,
        };
        for replica in shard.replicas.iter().filter(on_lost) {
            let others_settled =
                shard.replicas.iter().all(|other| other.id == replica.id || other.stage.is_settled());
            let (shard_id, old) = (shard.id, replica.id);
            match (replica.stage, load.place_for(topology, shard, Some(replica.server))) {
                (Stage::Outgoing, _) => steps.push(Step::Drop { shard: shard_id, replica: old }),
                (_, Some(server)) if others_settled || !replica.stage.has_arrived() => {
                    steps.push(Step::Replace { shard: shard_id, old, server });
                }
                (_, None)
                    if tenure(topology, replica) == ServerState::Gone && shard.members().count() > 1 =>
                {
                    steps.push(Step::Drop { shard: shard_id, replica: old });
                }
                _ => {}
            }
        }
    }
    steps
}

/// Steps for replicas on leaving servers.
fn parting(topology: &Topology, load: &Load) -> Vec<Step> {
    let mut steps = Vec::new();
    for shard in topology.shards.iter().filter(|shard| is_quiet(shard)) {
        let leaving = shard.replicas.iter().find_map(|replica| match tenure(topology, replica) {
            ServerState::Leaving => Some((replica, false)),
            ServerState::LeavingWithFewer => Some((replica, true)),
            ServerState::Settled | ServerState::Settling | ServerState::Away | ServerState::Gone => None,
        });
        let Some((replica, with_fewer)) = leaving else { continue };
        match load.place_for(topology, shard, Some(replica.server)) {
            Some(server) => steps.push(Step::Move { shard: shard.id, old: replica.id, server }),
            None if with_fewer && shard.replicas.len() > 1 => {
                steps.push(Step::Retire { shard: shard.id, replica: replica.id });
            }
            None => {}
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
            // The preferred leader stays. Of the other replicas, the one in the fullest zone and on the fullest server leaves.
            let others = shard.replicas.iter().skip(1);
            let fullest = others.max_by_key(|replica| {
                (
                    topology.neighbours_in(shard, replica.server, None),
                    load.replicas.get(&replica.server),
                    replica.id,
                )
            });
            steps.extend(fullest.map(|replica| Step::Retire { shard: shard.id, replica: replica.id }));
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

/// Moves a replica from a server with more replicas to one with fewer.
fn levelling(topology: &Topology, load: &Load) -> Option<Step> {
    let leads = leads(topology);
    let lead_count = |server: ServerId| leads.get(&server).copied().unwrap_or(0);
    let mut full: Vec<(ServerId, usize)> =
        load.replicas.iter().map(|(server, count)| (*server, *count)).collect();
    full.sort_by_key(|&(server, count)| (std::cmp::Reverse(count), server));
    let mut empty = full.clone();
    empty.sort_by_key(|&(server, count)| (count, server));
    for &(from, most) in &full {
        for &(to, least) in empty.iter().filter(|(_, least)| least + 2 <= most) {
            let _ = least;
            let movable = topology.shards.iter().filter(|shard| is_quiet(shard) && load.has_room(to, shard));
            let movable = movable.filter_map(|shard| {
                let at = shard.replicas.iter().position(|replica| replica.server == from)?;
                let keeps_zones = topology.neighbours_in(shard, to, Some(from))
                    <= topology.neighbours_in(shard, from, None);
                keeps_zones.then_some((shard, at))
            });
            // The replica is the shard's preferred leader if that evens out the preferred leaders too.
            let wants_lead = lead_count(from) > lead_count(to);
            if let Some((shard, at)) = movable.min_by_key(|(shard, at)| ((*at == 0) != wants_lead, shard.id))
            {
                return Some(Step::Move { shard: shard.id, old: shard.replicas[at].id, server: to });
            }
        }
    }
    None
}

/// Number of shards whose preferred leader is on each server that may get replicas.
fn leads(topology: &Topology) -> BTreeMap<ServerId, usize> {
    let mut leads: BTreeMap<ServerId, usize> =
        topology.load().into_keys().map(|server| (server, 0)).collect();
    for shard in &topology.shards {
        if let Some(count) = leads.get_mut(&shard.replicas[0].server) {
            *count += 1;
        }
    }
    leads
}

/// Moves a preferred leader from a server with more of them to one with fewer. If the two servers share no shard, this
/// takes several steps through other servers.
fn preferring(topology: &Topology) -> Option<Step> {
    let leads = leads(topology);
    let mut shortest: Option<Vec<(ShardId, ReplicaId)>> = None;
    for (&from, &most) in &leads {
        // A breadth-first search: through which shards can a preferred leader pass from server to server?
        let mut way: BTreeMap<ServerId, Option<(ServerId, ShardId, ReplicaId)>> =
            BTreeMap::from([(from, None)]);
        let mut queue = VecDeque::from([from]);
        while let Some(at) = queue.pop_front() {
            if leads[&at] + 2 <= most {
                let mut path = Vec::new();
                let mut end = at;
                while let Some((before, shard, replica)) = way[&end] {
                    path.push((shard, replica));
                    end = before;
                }
                if shortest.as_ref().is_none_or(|shortest| path.len() < shortest.len()) {
                    shortest = Some(path);
                }
                break;
            }
            for shard in topology.shards.iter().filter(|shard| shard.replicas[0].server == at) {
                for replica in shard.replicas.iter().skip(1).filter(|replica| replica.stage.is_settled()) {
                    if leads.contains_key(&replica.server) && !way.contains_key(&replica.server) {
                        way.insert(replica.server, Some((at, shard.id, replica.id)));
                        queue.push_back(replica.server);
                    }
                }
            }
        }
    }
    // The last change of the path comes first, so that no server has more preferred leaders in between than it had
    // before.
    let (shard, replica) = *shortest?.first()?;
    Some(Step::Prefer { shard, replica })
}

#[cfg(test)]
mod tests;
