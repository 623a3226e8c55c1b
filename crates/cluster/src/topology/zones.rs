//! Zones: groups of servers that may fail together.
//!
//! Contract: the members of a Raft group are spread over the zones so that the loss of one zone leaves a majority, as far as the zones
//! allow that. A server without a zone is a zone of its own, so a cluster without zones is not affected.

use crate::{ServerId, Shard, Topology};
use std::collections::BTreeMap;

/// Whether a text is the name of a zone: 1 to 63 letters, digits, `-`, `_` and `.`.
pub fn is_zone(name: &str) -> bool {
    (1..=63).contains(&name.len())
        && name.chars().all(|c| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.'))
}

/// Most of `members` that one zone may have: the others are a majority, or no spreading could make them one.
pub(super) fn share(members: usize) -> usize {
    (members.saturating_sub(1) / 2).max(1)
}

/// Whether servers in these zones can hold up to `replicas` members of a group so that it survives the loss of any zone.
pub fn tolerates_zone_loss(zones: &[Option<&str>], replicas: usize) -> bool {
    let members = replicas.min(zones.len());
    let is_usable = |at: &usize| {
        zones[..*at].iter().filter(|zone| zone.is_some() && **zone == zones[*at]).count() < share(members)
    };
    members >= 3 && (0..zones.len()).filter(is_usable).count() >= members
}

impl Topology {
    pub(super) fn zone_of(&self, server: ServerId) -> Option<&str> {
        self.server(server)?.zone.as_deref()
    }

    /// How many of `members`, apart from `server` itself, are in the zone of `server`.
    pub(super) fn neighbours(&self, server: ServerId, members: impl Iterator<Item = ServerId>) -> usize {
        let Some(zone) = self.zone_of(server) else { return 0 };
        members.filter(|member| *member != server && self.zone_of(*member) == Some(zone)).count()
    }

    /// The members of a shard in the zone of `server`, apart from those on `server` and on `leaving`.
    pub(super) fn neighbours_in(&self, shard: &Shard, server: ServerId, leaving: Option<ServerId>) -> usize {
        self.neighbours(
            server,
            shard.members().map(|replica| replica.server).filter(|member| Some(*member) != leaving),
        )
    }

    /// A zone that has more than its share of a group's members, so that its loss would stop the group.
    pub fn crowded_zone(&self, members: impl Iterator<Item = ServerId>) -> Option<&str> {
        let mut counts: BTreeMap<Option<&str>, usize> = BTreeMap::new();
        members.for_each(|member| *counts.entry(self.zone_of(member)).or_default() += 1);
        let most = share(counts.values().sum());
        counts.into_iter().find_map(|(zone, count)| zone.filter(|_| count > most))
    }

    /// The first `count` candidates that leave no zone more than its share; `None` if there are too few.
    pub(super) fn across_zones(&self, candidates: &[ServerId], count: usize) -> Option<Vec<ServerId>> {
        let mut chosen: Vec<ServerId> = Vec::new();
        for &server in candidates {
            if chosen.len() < count && self.neighbours(server, chosen.iter().copied()) < share(count) {
                chosen.push(server);
            }
        }
        (chosen.len() == count).then_some(chosen)
    }
}
