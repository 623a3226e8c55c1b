//! The steps that give the operator's chosen servers their leaders, and even out all other replicas and leaders.
//!
//! They come to an end, because no kind of step undoes what an earlier kind in [`next_step`] has achieved.

use super::{Fits, Load, Step, is_quiet};
use crate::{Replica, ReplicaId, ServerId, Shard, ShardId, Topology};
use std::collections::{BTreeMap, VecDeque};

/// Whether automatic rebalancing has a step left.
pub fn is_rebalancing(topology: &Topology, fits: Fits<'_>) -> bool {
    runs_unasked(topology) && next_step(topology, &Load::of(topology, fits)).is_some()
}

/// While a server restarts or shards change, the counts are about to change again, so moves would be wasted.
pub(super) fn runs_unasked(topology: &Topology) -> bool {
    topology.moves.queue.is_empty()
        && topology.all_replicas().all(|(shard, replica)| !shard.leaving && topology.is_up(replica.server))
}

pub(super) fn next_step(topology: &Topology, load: &Load) -> Option<Step> {
    let choices = &topology.choices;
    let has_choice =
        |shard: &&Shard| choices.leader_zone.is_some() || choices.leaders.contains_key(&shard.id);
    let mut chosen = topology.shards.iter().filter(|shard| is_quiet(shard)).filter(has_choice);
    chosen
        .find_map(|shard| towards_choice(topology, load, shard))
        .or_else(|| levelling(topology, load))
        .or_else(|| preferring(topology))
}

/// Brings a shard's preferred leader to a chosen server, and first a replica if none is there.
fn towards_choice(topology: &Topology, load: &Load, shard: &Shard) -> Option<Step> {
    let is_chosen = |server: ServerId| topology.is_chosen_leader(shard.id, server);
    if let Some(replica) = shard.replicas.iter().find(|replica| is_chosen(replica.server)) {
        let can_take_over = replica.id != shard.replicas[0].id && load.replicas.contains_key(&replica.server);
        return can_take_over.then_some(Step::Prefer { shard: shard.id, replica: replica.id });
    }
    let targets = load.replicas.keys().copied().filter(|to| is_chosen(*to));
    let moves = targets.flat_map(|to| shard.replicas.iter().map(move |old| (old, to)));
    let (old, server) = moves
        .filter(|(old, to)| may_move(topology, load, shard, old, *to))
        .min_by_key(|(old, to)| (load.replicas[to], std::cmp::Reverse(load.replicas.get(&old.server))))?;
    Some(Step::Move { shard: shard.id, old: old.id, server })
}

fn may_move(topology: &Topology, load: &Load, shard: &Shard, old: &Replica, to: ServerId) -> bool {
    keeps_choices(topology, shard, old, to)
        && topology.neighbours_in(shard, to, Some(old.server))
            <= topology.neighbours_in(shard, old.server, None)
        && load.has_room(topology, to, shard)
}

/// Whether a server may take over a replica, or its rank as preferred leader.
fn keeps_choices(topology: &Topology, shard: &Shard, old: &Replica, to: ServerId) -> bool {
    let is_chosen = |server| topology.is_chosen_leader(shard.id, server);
    !topology.choices.spares.contains(&to)
        && (old.id != shard.replicas[0].id || !is_chosen(old.server) || is_chosen(to))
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
        let hosted = Vec::from_iter(topology.replicas_on(from).filter(|(shard, _)| is_quiet(shard)));
        for &(to, _) in empty.iter().filter(|(_, least)| least + 2 <= most) {
            let movable = hosted.iter().filter(|(shard, old)| may_move(topology, load, shard, old, to));
            // The replica is the shard's preferred leader if that evens out the preferred leaders too.
            let wants_lead = lead_count(from) > lead_count(to);
            if let Some((shard, old)) =
                movable.min_by_key(|(shard, old)| ((old.id == shard.replicas[0].id) != wants_lead, shard.id))
            {
                return Some(Step::Move { shard: shard.id, old: old.id, server: to });
            }
        }
    }
    None
}

/// Number of shards whose preferred leader is on each server that may get replicas.
pub(super) fn leads(topology: &Topology) -> BTreeMap<ServerId, usize> {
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
    let mut led: BTreeMap<ServerId, Vec<&Shard>> = BTreeMap::new();
    for shard in &topology.shards {
        led.entry(shard.replicas[0].server).or_default().push(shard);
    }
    let fewest = *leads.values().min()?;
    for (&from, &most) in leads.iter().filter(|(_, most)| fewest + 2 <= **most) {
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
            for shard in led.get(&at).into_iter().flatten() {
                for replica in shard.replicas.iter().skip(1).filter(|replica| replica.stage.is_settled()) {
                    if leads.contains_key(&replica.server)
                        && !way.contains_key(&replica.server)
                        && keeps_choices(topology, shard, &shard.replicas[0], replica.server)
                    {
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
