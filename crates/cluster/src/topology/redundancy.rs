//! Whether the Raft groups of a cluster have the redundancy that it wants, and why not.
//!
//! Contract: pure. With three wanted replicas, no shortage and all servers ready, the loss of any one server
//! leaves every shard and the meta group a majority. A wanted count of one or two is no shortage.

use crate::spread::{self, Fits};
use crate::{ServerId, Shard, ShardId, Stage, Topology};
use std::collections::BTreeSet;

/// Replicas of each shard, unless an operator chooses another number.
pub const DEFAULT_REPLICAS: u16 = 3;

/// A group that tolerates fewer failures than it should.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Shortage {
    /// The shard; `None` for the meta group.
    pub shard: Option<ShardId>,
    /// Voters that have the data and are up.
    pub available: usize,
    /// Voters that it should have. While it has more than the wanted count, all of them count for its majority,
    /// and this is their number.
    pub wanted: usize,
    /// Why the others are missing.
    pub cause: ShortageCause,
}

/// Why a group lacks voters.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum ShortageCause {
    /// Most voters of the meta group are down, so the topology cannot change.
    NoMajority,
    /// Servers are down, and the cluster still waits for them.
    ServersDown,
    /// The cluster has too few servers.
    NoServer,
    /// The servers that could take a replica lack memory, disk space or ports.
    NoCapacity,
    /// The cluster is restoring them.
    Restoring,
}

/// What a server knows about the Raft groups beyond the topology.
pub struct ObservedGroups<'a> {
    /// Servers that it does not hear. A meta group without a majority cannot record them as down.
    pub unheard: &'a BTreeSet<ServerId>,
    /// The server ids that vote in the meta group: several sets, until a change of voters is committed.
    pub meta_voters: &'a [BTreeSet<u64>],
    /// The replica ids that vote in a shard, if the server knows them. They follow the topology with a delay.
    pub voters: &'a dyn Fn(ShardId) -> Option<Vec<BTreeSet<u64>>>,
    /// Where replicas fit.
    pub fits: Fits<'a>,
}

impl Topology {
    /// The number of replicas that each shard should have: the stored one, or else the present one.
    pub fn replica_target(&self) -> u16 {
        if self.wanted_replicas == 0 { self.present_replicas() } else { self.wanted_replicas }
    }

    /// The highest number of replicas that a shard has.
    pub fn present_replicas(&self) -> u16 {
        let most = self.shards.iter().map(|shard| shard.members().count()).max().unwrap_or(1);
        u16::try_from(most).unwrap_or(u16::MAX)
    }

    /// Whether the server is a member, and recorded as up.
    pub fn is_up(&self, server: ServerId) -> bool {
        self.server(server).is_some_and(|server| server.up)
    }

    /// The groups that are short of voters: shards in their order, then the meta group.
    pub fn shortages(&self, observed: &ObservedGroups<'_>) -> Vec<Shortage> {
        let target = self.replica_target();
        let shards =
            self.shards.iter().filter_map(|shard| self.shard_shortage(shard, target.into(), observed));
        shards.chain(self.meta_shortage(target.min(DEFAULT_REPLICAS).into(), observed)).collect()
    }

    fn shard_shortage(
        &self,
        shard: &Shard,
        target: usize,
        observed: &ObservedGroups<'_>,
    ) -> Option<Shortage> {
        let is_alive = |server| self.is_up(server) && !observed.unheard.contains(&server);
        let sets = (observed.voters)(shard.id).unwrap_or_else(|| {
            // A joining replica stands for the lost one that it replaces, which still counts.
            let voting = shard.replicas.iter().filter(|replica| replica.stage != Stage::Incoming);
            vec![voting.map(|replica| replica.id.0).collect()]
        });
        let usable =
            shard.replicas.iter().filter(|replica| is_alive(replica.server) && replica.stage.has_arrived());
        let (available, wanted) = weakest(&sets, &usable.map(|replica| replica.id.0).collect(), target);
        if available >= wanted {
            return None;
        }
        let kept = || shard.members().filter(|replica| !spread::is_lost(self, replica));
        let cause = if kept().count() < target {
            spread::obstacle(self, shard, observed.fits).unwrap_or(ShortageCause::Restoring)
        } else if kept().all(|replica| is_alive(replica.server)) {
            ShortageCause::Restoring
        } else {
            ShortageCause::ServersDown
        };
        Some(Shortage { shard: Some(shard.id), available, wanted, cause })
    }

    fn meta_shortage(&self, target: usize, observed: &ObservedGroups<'_>) -> Option<Shortage> {
        let voters = &observed.meta_voters.iter().flatten().copied().map(ServerId).collect();
        let is_alive = |server: &ServerId| self.is_up(*server) && !observed.unheard.contains(server);
        let living = self.servers.keys().filter(|server| is_alive(server)).map(|server| server.0).collect();
        let (available, wanted) = weakest(observed.meta_voters, &living, target);
        if available >= wanted {
            return None;
        }
        let planned = spread::meta_voters(self, voters);
        let cause =
            if observed.meta_voters.iter().any(|set| 2 * set.intersection(&living).count() <= set.len()) {
                ShortageCause::NoMajority
            } else if planned.len() < target {
                ShortageCause::NoServer
            } else if planned.iter().all(is_alive) {
                ShortageCause::Restoring
            } else {
                ShortageCause::ServersDown
            };
        Some(Shortage { shard: None, available, wanted, cause })
    }
}

/// The available and the wanted voters of the set that lacks most. A group needs a majority of each set.
fn weakest(sets: &[BTreeSet<u64>], usable: &BTreeSet<u64>, target: usize) -> (usize, usize) {
    let counts = sets.iter().map(|set| (set.intersection(usable).count(), target.max(set.len())));
    counts.max_by_key(|(available, wanted)| wanted - available).unwrap_or((0, target))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_joint_configuration_is_as_redundant_as_its_weaker_half() {
        let usable = BTreeSet::from([1, 2, 3, 4]);
        let with_old = |old: &[u64]| weakest(&[old.iter().copied().collect(), [1, 2, 3].into()], &usable, 3);
        assert_eq!(with_old(&[1, 2]), (2, 3));
        assert_eq!(with_old(&[1, 2, 3, 9]), (3, 4));
        assert_eq!(with_old(&[1, 2, 4]), (3, 3));
    }
}
