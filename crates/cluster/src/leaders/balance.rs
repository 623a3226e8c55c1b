//! Which shards should get another leader, and which replica should lead them.
//!
//! If all servers are up, each shard should be led by its preferred leader ([`View::out_of_place`]). If servers are
//! missing, the others should lead about equally many shards ([`View::surplus`]), so that the next failure does not
//! take all leaders at once.

use crate::{Replica, ServerId, Shard, View};
use std::collections::{BTreeMap, BTreeSet};

impl View {
    /// A shard that is not led by its preferred leader (its first replica), although the whole cluster is up, and this
    /// preferred leader. It is the lowest such shard, so that all servers find the same one. `None` while a server with
    /// replicas is down, a replica joins or leaves, or a shard has no leader.
    pub fn out_of_place(&self) -> Option<(&Shard, &Replica)> {
        let calm = self
            .topology
            .all_replicas()
            .all(|(_, replica)| self.is_up(replica) && replica.stage.is_settled());
        let leaders: Option<Vec<_>> =
            self.topology.shards.iter().map(|shard| Some((shard, self.leader(shard)?))).collect();
        let mut leaders = leaders.filter(|_| calm)?.into_iter();
        leaders
            .find(|(shard, leader)| shard.replicas[0].id != leader.id)
            .map(|(shard, _)| (shard, &shard.replicas[0]))
    }

    /// A shard whose leadership server `me` should transfer because another server leads at least two shards fewer, and
    /// the replica there. `missing` are the servers that are down or have only just come back; `None` if none of them
    /// has replicas, or while a shard elects a leader. A shard that is led by its preferred leader stays. `may_lead`
    /// decides which replicas are fit to lead, because only the leader knows which follower lags.
    pub fn surplus(
        &self,
        me: ServerId,
        missing: &BTreeSet<ServerId>,
        may_lead: impl Fn(&Shard, &Replica) -> bool,
    ) -> Option<(&Shard, &Replica)> {
        if !self.topology.all_replicas().any(|(_, replica)| missing.contains(&replica.server)) {
            return None;
        }
        let mut led: BTreeMap<ServerId, usize> = BTreeMap::new();
        for shard in self.topology.shards.iter().filter(|shard| !self.is_leaderless(shard.id)) {
            *led.entry(self.leader(shard)?.server).or_default() += 1;
        }
        let count = |server| led.get(&server).copied().unwrap_or(0);
        let is_movable = |shard: &&Shard| {
            let leader = self.leader(shard).filter(|leader| leader.server == me);
            leader.is_some_and(|leader| leader.id != shard.replicas[0].id)
        };
        let movable = self.topology.shards.iter().filter(is_movable);
        let moves = movable.flat_map(|shard| shard.replicas.iter().map(move |to| (shard, to)));
        let is_better = |(shard, to): &(&Shard, &Replica)| {
            let there = self.is_up(to) && to.stage.is_settled() && !missing.contains(&to.server);
            there && count(me) >= count(to.server) + 2 && may_lead(shard, to)
        };
        moves.filter(is_better).min_by_key(|(shard, to)| (count(to.server), shard.id))
    }
}
