//! The problems of where replicas are: lost zones, majorities on one machine, and servers without a shard to lead. Pure.

use super::kind::ProblemKind;
use super::overview::{ServerRow, ShardRow};
use super::problems::{Found, Level, found, remedy};
use crate::events::incidents::several;
use kvorum_cluster::{Mode, Topology};
use std::collections::{BTreeMap, BTreeSet};

/// The zones whose servers are all down, with those servers.
pub(super) fn lost_zones(servers: &[ServerRow]) -> BTreeMap<&str, BTreeSet<u64>> {
    let mut zones = grouped(servers, |server| server.zone.as_deref());
    let runs = |it: &&ServerRow| {
        it.up || it.is_emptied || it.foreign_cluster.is_some() || super::trust::is_rejected(servers, it.id)
    };
    zones.retain(|_, ids| !servers.iter().filter(runs).any(|server| ids.contains(&server.id)));
    zones
}

pub(super) fn crowded_nodes(servers: &[ServerRow], shards: &[ShardRow]) -> Vec<Found> {
    let nodes = grouped(servers, |server| server.facts.node_name.as_deref());
    let crowded = nodes.iter().filter_map(|(node, ids)| {
        let depends_on_node = |shard: &&ShardRow| {
            let voters = shard.replicas.iter().filter(|replica| replica.votes);
            let here = voters.clone().filter(|replica| ids.contains(&replica.server)).count();
            here > 1 && 2 * here >= voters.count()
        };
        let stopped: BTreeSet<u64> = shards.iter().filter(depends_on_node).map(|shard| shard.id.into()).collect();
        stopped.first()?;
        // A whole cluster on one machine is deliberate, as in development.
        let level = if ids.len() == servers.len() { Level::Advice } else { Level::Risk };
        let title = format!("{} share node {node}", several("Server", ids));
        let means = format!("The loss of this node would stop {}.", several("shard", &stopped));
        let text = "Move one of them to another node. In Kubernetes, delete its pod once a node without a server is available.";
        Some(found(ProblemKind::NodeCrowded, level, title, None, means, vec![remedy(text, None)]))
    });
    crowded.collect()
}

/// Advice for a cluster that has grown, so that at least half of its servers lead nothing.
pub(crate) fn too_few_shards(topology: &Topology, peer: &str) -> Option<Found> {
    let in_use = topology
        .servers
        .values()
        .filter(|it| it.tenure.takes_replicas() && !topology.choices.spares.contains(&it.id));
    let servers = in_use.count();
    let shards = topology.shards.len();
    let is_short = servers >= 2 * shards.max(topology.replica_target().into());
    (topology.mode == Mode::Cluster && is_short).then(|| {
        let title = format!("Only {shards} of {servers} servers can lead a shard");
        let means = "Leaders do most of the work, so the other servers add little throughput.";
        let command = format!("kvorum cluster add-shard --count {} --server {peer}", servers - shards);
        found(
            ProblemKind::ShardsUnbalanced,
            Level::Advice,
            title,
            None,
            means,
            vec![remedy("Add shards:", Some(command))],
        )
    })
}

fn grouped(servers: &[ServerRow], name: fn(&ServerRow) -> Option<&str>) -> BTreeMap<&str, BTreeSet<u64>> {
    let mut groups: BTreeMap<&str, BTreeSet<u64>> = BTreeMap::new();
    for server in servers {
        if let Some(name) = name(server) {
            groups.entry(name).or_default().insert(server.id);
        }
    }
    groups
}
