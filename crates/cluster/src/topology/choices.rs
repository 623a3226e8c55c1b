//! The operator's explicit choices of placement, which automatic rebalancing keeps. From level 4 on.

use crate::{Layout, ServerId, ServerState, ShardId, Topology};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// What an operator has decided about the placement of replicas and leaders.
#[derive(Clone, PartialEq, Eq, Default, Debug, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct PlacementChoices {
    /// The servers that get a replica when a shard needs one, but none to even out the load.
    pub spares: BTreeSet<ServerId>,
    /// The servers that were chosen to lead shards.
    pub leaders: BTreeMap<ShardId, ServerId>,
    /// The zone that leads all other shards.
    pub leader_zone: Option<String>,
}

impl PlacementChoices {
    pub(super) fn is_empty(&self) -> bool {
        *self == PlacementChoices::default()
    }

    /// Earlier levels recorded no choices, so whatever an even placement would not have counts as one.
    pub(super) fn inferred_from(topology: &Topology) -> PlacementChoices {
        let empty =
            topology.servers.values().filter(|server| topology.replicas_on(server.id).next().is_none());
        let leaders = topology.shards.iter().map(|shard| (shard.id, shard.replicas[0].server));
        let mut led: BTreeMap<ServerId, usize> =
            topology.all_replicas().map(|(_, replica)| (replica.server, 0)).collect();
        for (_, server) in leaders.clone() {
            *led.entry(server).or_default() += 1;
        }
        let fewest = led.values().copied().min().unwrap_or(0);
        let is_rebalancing = topology.servers.values().any(|server| server.tenure == ServerState::Settling);
        PlacementChoices {
            spares: empty
                .filter(|server| server.tenure != ServerState::Settling)
                .map(|server| server.id)
                .collect(),
            leaders: leaders.filter(|(_, server)| !is_rebalancing && led[server] >= fewest + 2).collect(),
            leader_zone: None,
        }
    }

    /// Passes the choices about a server on to its successor at the same address.
    pub(super) fn rename(&mut self, old: ServerId, new: ServerId) {
        if self.spares.remove(&old) {
            self.spares.insert(new);
        }
        for leader in self.leaders.values_mut().filter(|leader| **leader == old) {
            *leader = new;
        }
    }
}

impl Layout {
    /// Forgets the choices about servers and shards that are gone.
    pub(super) fn prune_choices(&mut self) {
        let Layout { choices, servers, shards, .. } = self;
        choices.spares.retain(|server| servers.contains_key(server));
        choices.leaders.retain(|id, server| {
            servers.contains_key(server) && shards.binary_search_by_key(id, |shard| shard.id).is_ok()
        });
    }
}

impl Topology {
    /// Whether the operator has asked for this server, or its zone, to lead the shard.
    pub(super) fn is_chosen_leader(&self, shard: ShardId, server: ServerId) -> bool {
        match self.choices.leaders.get(&shard) {
            Some(chosen) => *chosen == server,
            None => {
                self.choices.leader_zone.as_deref().is_some_and(|zone| self.zone_of(server) == Some(zone))
            }
        }
    }
}
