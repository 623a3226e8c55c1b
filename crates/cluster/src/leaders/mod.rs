//! The leader of each shard, as far as this server knows.

mod balance;
pub(crate) mod failover;
pub(crate) mod liveness;
pub(crate) mod mandate;

use crate::{Mode, Outage, Replica, ReplicaId, ServerId, Shard, ShardId, Topology};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

/// The leader of a shard.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Leader {
    /// Its Raft term.
    pub term: u64,
    /// The replica that leads.
    pub replica: ReplicaId,
}

/// The leaders learned from announcements. Announcements arrive in any order and more than once, and the result is
/// always the same: the highest term wins. Raft elects at most one leader in a term. (If two were announced, all
/// servers would take the one with the higher id.)
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Leaders {
    shards: BTreeMap<ShardId, Leadership>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
struct Leadership {
    /// Highest known term.
    term: u64,
    /// The newest known leader, of that term or an earlier one.
    last: Option<Leader>,
    /// The term of a leader that is overdue.
    overdue: Option<u64>,
}

impl Leaders {
    /// Records that `replica` leads `shard` in `term`. Returns whether this is new.
    pub fn announce(&mut self, shard: ShardId, term: u64, replica: ReplicaId) -> bool {
        let known = self.shards.entry(shard).or_default();
        let newer = known.last.is_none_or(|last| (term, replica) > (last.term, last.replica));
        if newer {
            known.last = Some(Leader { term, replica });
            known.term = known.term.max(term);
        }
        newer
    }

    /// Records that `shard` has reached `term`, whose leader is not known yet. Returns whether this makes a known
    /// leader unknown.
    pub fn depose(&mut self, shard: ShardId, term: u64) -> bool {
        let had = self.leader(shard).is_some();
        let known = self.shards.entry(shard).or_default();
        known.term = known.term.max(term);
        had && self.leader(shard).is_none()
    }

    /// Records that the leader of `term` may hang. A client that is redirected to it would wait for its own time-out, so it is held.
    pub fn mark_overdue(&mut self, shard: ShardId, term: u64) {
        self.shards.entry(shard).and_modify(|known| known.overdue = Some(term));
    }

    /// Whether the current leader is marked so.
    pub(crate) fn is_overdue(&self, shard: ShardId) -> bool {
        self.shards.get(&shard).is_some_and(|known| known.overdue == Some(known.term))
    }

    /// Forgets the shards that the cluster has removed.
    pub fn follow(&mut self, topology: &Topology) {
        self.shards.retain(|shard, _| !topology.has_removed(*shard));
    }

    /// The leader of a shard; `None` while its newest term has no known leader.
    pub fn leader(&self, shard: ShardId) -> Option<Leader> {
        let known = self.shards.get(&shard)?;
        known.last.filter(|last| last.term == known.term)
    }

    /// The newest leader ever known. It may have lost the leadership since.
    pub fn last(&self, shard: ShardId) -> Option<Leader> {
        self.shards.get(&shard)?.last
    }

    /// The highest known term; 0 if there is none.
    pub fn term(&self, shard: ShardId) -> u64 {
        self.shards.get(&shard).map_or(0, |known| known.term)
    }
}

/// A server's knowledge of the cluster at one moment: enough to route commands and to describe the cluster to clients.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct View {
    /// The servers and shards of the cluster.
    pub topology: Arc<Topology>,
    /// The leaders of the shards.
    pub leaders: Leaders,
    /// The other servers that this one has not heard lately. Each server judges that for itself, so it must not
    /// influence anything that has to look the same on every server.
    pub silent: BTreeSet<ServerId>,
    /// Servers and leaders that this server misses.
    pub outage: Outage,
}

impl View {
    /// The replica that leads a shard; `None` if it is unknown or not a member of the shard.
    pub fn leader<'a>(&self, shard: &'a Shard) -> Option<&'a Replica> {
        member(shard, self.leaders.leader(shard.id)?)
    }

    /// The replica that leads the shard of `replica`; `None` also if `replica` belongs to no shard.
    pub fn leader_of(&self, replica: ReplicaId) -> Option<&Replica> {
        self.topology.replica(replica).and_then(|(shard, _)| self.leader(shard))
    }

    /// Whether the port of this replica acts like an empty node of a Redis Cluster, because no shard has the replica.
    pub fn is_empty_node(&self, replica: ReplicaId) -> bool {
        self.topology.mode == Mode::Cluster && self.topology.replica(replica).is_none()
    }

    /// Whether this replica leads its shard.
    pub fn leads(&self, replica: ReplicaId) -> bool {
        self.leader_of(replica).is_some_and(|leader| leader.id == replica)
    }

    /// The replica that clients see as the master of a shard; exactly one at any time.
    ///
    /// This is the leader, if it is known. Otherwise it is the last known leader, or the preferred leader if there was
    /// none, unless its server is down or it does not have all data yet. Then it is the first replica without these
    /// problems. In a shard that is [leaderless](View::is_leaderless) it is the last known leader in any case, because
    /// no other replica took over.
    pub fn master<'a>(&self, shard: &'a Shard) -> &'a Replica {
        if let Some(leader) = self.leader(shard) {
            return leader;
        }
        let last = self.leaders.last(shard.id).and_then(|last| member(shard, last));
        let usual = last.unwrap_or(&shard.replicas[0]);
        let fit = |replica: &Replica| self.is_up(replica) && replica.stage.has_arrived();
        if fit(usual) || self.is_leaderless(shard.id) {
            return usual;
        }
        shard.replicas.iter().find(|replica| fit(replica)).unwrap_or(usual)
    }

    /// Whether this server hears so few of a shard's replicas, its own included, that they cannot elect a leader.
    pub fn is_cut_off_from(&self, shard: &Shard) -> bool {
        let members = shard.members().count();
        let heard = shard.members().filter(|replica| !self.has_gone_silent(replica.server)).count();
        heard <= members / 2
    }

    /// Whether this server hears a majority of all servers, itself included.
    pub fn hears_majority(&self) -> bool {
        2 * self.outage.servers.len() < self.topology.servers.len()
    }

    /// Whether this server hears the leader of at least one shard.
    pub fn reaches_leader(&self) -> bool {
        let shards = self.topology.shards.iter().filter(|shard| !self.is_leaderless(shard.id));
        let mut leaders = shards.filter_map(|shard| self.leader(shard));
        leaders.any(|leader| !self.outage.servers.contains(&leader.server))
    }

    fn has_gone_silent(&self, server: ServerId) -> bool {
        self.silent.contains(&server) && !self.outage.awaited.contains(&server)
    }

    /// Whether clients should avoid a server, because it is silent, disconnected or shutting down. The meta
    /// group marks it as down only seconds later.
    pub fn is_unavailable(&self, server: ServerId) -> bool {
        self.has_gone_silent(server)
            || self.outage.disconnected.contains(&server)
            || self.outage.stopping.contains(&server)
    }

    /// Whether a majority of a shard's members is on available servers.
    pub fn keeps_majority(&self, shard: &Shard) -> bool {
        let available = shard.members().filter(|replica| !self.is_unavailable(replica.server)).count();
        available > shard.members().count() / 2
    }

    /// Whether no majority has followed a leader of this shard for longer than an election takes.
    pub fn is_leaderless(&self, shard: ShardId) -> bool {
        self.outage.shards.contains(&shard)
    }

    /// Whether a shard was added a moment ago, and elects its first leader.
    pub fn is_founding(&self, shard: &Shard) -> bool {
        shard.added
            && shard.slots.is_empty()
            && self.leaders.last(shard.id).is_none()
            && !self.is_leaderless(shard.id)
    }

    /// Whether the replica's server is up.
    pub fn is_up(&self, replica: &Replica) -> bool {
        self.is_server_up(replica.server)
    }

    /// Whether a server is up, according to the meta group. A server that hears no majority of the servers cannot learn
    /// from the meta group that another one went down, so it also treats the servers that it does not hear as down.
    pub fn is_server_up(&self, id: ServerId) -> bool {
        let lost = &self.outage.servers;
        let servers = self.topology.servers.len();
        let hears_no_majority = || servers.saturating_sub(lost.len()) * 2 <= servers;
        self.topology.server(id).is_some_and(|server| server.up)
            && !(lost.contains(&id) && hears_no_majority())
    }

    /// The role that a replica reports to its clients; `None` if it belongs to no shard.
    pub fn shown_role(&self, me: ReplicaId) -> Option<ShownRole<'_>> {
        let (shard, _) = self.topology.replica(me)?;
        let master = self.master(shard);
        let leaderless = self.is_leaderless(shard.id);
        if master.id != me {
            return Some(ShownRole::Slave { master, is_led: !leaderless });
        }
        if !leaderless {
            return Some(ShownRole::Master(shard));
        }
        // Clients that look for a master must not take this replica for one. A replica has to name some master, so it
        // names any other replica.
        let other = shard.replicas.iter().find(|other| other.id != me);
        Some(other.map_or(ShownRole::Master(shard), |master| ShownRole::Slave { master, is_led: false }))
    }
}

/// The role that a replica reports to its clients.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ShownRole<'a> {
    /// It leads this shard, or led it until a moment ago.
    Master(&'a Shard),
    /// It does not lead.
    Slave {
        /// The master that it names.
        master: &'a Replica,
        /// `false` when no majority has followed a leader for longer than an election takes.
        is_led: bool,
    },
}

fn member(shard: &Shard, leader: Leader) -> Option<&Replica> {
    shard.replicas.iter().find(|replica| replica.id == leader.replica)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const SHARD: ShardId = ShardId(0);

    fn leader(term: u64, replica: u64) -> Option<Leader> {
        Some(Leader { term, replica: ReplicaId(replica) })
    }

    #[test]
    fn the_highest_term_wins() {
        let mut leaders = Leaders::default();
        assert_eq!(leaders.leader(SHARD), None);
        assert!(leaders.announce(SHARD, 3, ReplicaId(1)));
        assert!(!leaders.announce(SHARD, 3, ReplicaId(1)), "a repetition is no news");
        assert!(!leaders.announce(SHARD, 2, ReplicaId(2)), "an old term is no news");
        assert_eq!(leaders.leader(SHARD), leader(3, 1));
        assert!(leaders.announce(SHARD, 4, ReplicaId(2)));
        assert_eq!(leaders.leader(SHARD), leader(4, 2));
    }

    #[test]
    fn a_newer_term_deposes_until_its_leader_is_known() {
        let mut leaders = Leaders::default();
        leaders.announce(SHARD, 3, ReplicaId(1));
        assert!(!leaders.depose(SHARD, 3), "a follower of this term that has not heard of its leader yet");
        assert!(leaders.depose(SHARD, 5));
        assert_eq!((leaders.leader(SHARD), leaders.last(SHARD)), (None, leader(3, 1)));
        leaders.announce(SHARD, 4, ReplicaId(2));
        assert_eq!((leaders.leader(SHARD), leaders.last(SHARD)), (None, leader(4, 2)));
        assert!(leaders.announce(SHARD, 5, ReplicaId(3)));
        assert_eq!(leaders.leader(SHARD), leader(5, 3));
    }

    proptest! {
        /// Servers hear the same announcements in different orders and come to the same result.
        #[test]
        fn invariant_order_does_not_matter(
            heard in prop::collection::vec((0u64..4, prop::option::of(1u64..4)), 0..12),
            swaps in prop::collection::vec((0usize..12, 0usize..12), 0..12),
        ) {
            let learn = |heard: &[(u64, Option<u64>)]| {
                let mut leaders = Leaders::default();
                for &(term, replica) in heard {
                    match replica {
                        Some(replica) => leaders.announce(SHARD, term, ReplicaId(replica)),
                        None => leaders.depose(SHARD, term),
                    };
                }
                leaders
            };
            let mut shuffled = heard.clone();
            for (a, b) in swaps {
                if a < shuffled.len() && b < shuffled.len() {
                    shuffled.swap(a, b);
                }
            }
            prop_assert_eq!(learn(&heard), learn(&shuffled));
        }
    }
}
