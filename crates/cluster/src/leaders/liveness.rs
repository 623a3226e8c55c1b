//! Which servers and which leaders are alive, as far as one server can tell.
//!
//! There are several kinds of evidence: Raft's heartbeats, the announcements of servers, and what other servers report of the announcements that
//! they received. So one lost message proves nothing, nor does a network fault between two servers. [`ServingLeaders`] keeps the newest
//! evidence of each leader, and [`Evidence::judge`] makes a [`Liveness`] of all of it.
//!
//! Contract: pure. Times are those of the server's monotonic clock, given by the caller.
//!
//! Each server judges for itself. So everything that has to look the same to the clients of all servers comes from the
//! topology instead. The judgement of one server decides whether it sends clients to a leader, and how it describes the
//! cluster while it hears no majority.

use crate::{Leader, Leaders, ServerId, ShardId, Topology};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// When the leader of each shard was last known to serve, with a majority behind it.
#[derive(Clone, Debug, Default)]
pub struct ServingLeaders {
    leaders: BTreeMap<ShardId, Serving>,
    /// When this server learned of each added shard. The time before does not count as one without a leader.
    added: BTreeMap<ShardId, Duration>,
}

#[derive(Clone, Copy, Debug)]
struct Serving {
    leader: Leader,
    /// When the leader last told this server that it serves.
    told: Option<Duration>,
    /// When the leader last told any server that it serves.
    last: Duration,
}

impl ServingLeaders {
    /// Records the shards that the cluster has added, and forgets those that it has removed.
    pub fn follow(&mut self, topology: &Topology, now: Duration) {
        self.leaders.retain(|shard, _| !topology.has_removed(*shard));
        self.added.retain(|shard, _| !topology.has_removed(*shard));
        for shard in topology.shards.iter().filter(|shard| shard.added) {
            self.added.entry(shard.id).or_insert(now);
        }
    }

    /// Records that the leader of a shard told this server, at the given time, that it serves.
    pub fn tells(&mut self, shard: ShardId, leader: Leader, at: Duration) {
        if let Some(serving) = self.note(shard, leader, at) {
            serving.told = serving.told.max(Some(at));
        }
    }

    /// Records that the leader of a shard told another server, at the given time, that it serves.
    pub fn is_reported(&mut self, shard: ShardId, leader: Leader, at: Duration) {
        let _ = self.note(shard, leader, at);
    }

    /// The reports for other servers: only what leaders told this server itself. Reports of reports would keep a dead
    /// leader alive.
    pub fn told(&self) -> impl Iterator<Item = (ShardId, Leader, Duration)> {
        self.leaders.iter().filter_map(|(shard, serving)| Some((*shard, serving.leader, serving.told?)))
    }

    fn last(&self, shard: ShardId) -> Option<(Leader, Duration)> {
        self.leaders.get(&shard).map(|serving| (serving.leader, serving.last))
    }

    /// Records the time, unless a newer leader is known.
    fn note(&mut self, shard: ShardId, leader: Leader, at: Duration) -> Option<&mut Serving> {
        let new = Serving { leader, told: None, last: at };
        let serving = self.leaders.entry(shard).or_insert(new);
        if leader.term > serving.leader.term {
            *serving = new;
        }
        if serving.leader != leader {
            return None;
        }
        serving.last = serving.last.max(at);
        Some(serving)
    }
}

/// The heartbeats that a follower gets from its leader.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Heartbeat {
    /// Time of the last heartbeat.
    pub last: Duration,
    /// After this long without a heartbeat the follower starts an election.
    pub election_after: Duration,
}

/// All facts from which a server concludes which servers and leaders are alive.
#[derive(Clone, Copy, Debug)]
pub struct Evidence<'a> {
    /// The server that judges.
    pub me: ServerId,
    /// The time now.
    pub now: Duration,
    /// Since when this server has been listening: since its start, or since it was last suspended or too busy to
    /// listen.
    pub listening_since: Duration,
    /// When each other server was last heard.
    pub servers: &'a BTreeMap<ServerId, Duration>,
    /// The heartbeats that the followers on this server get from their leaders.
    pub heartbeats: &'a BTreeMap<ShardId, Heartbeat>,
    /// The leaders that are known to serve.
    pub serving: &'a ServingLeaders,
    /// A server that is not heard for this long is silent.
    pub silent_after: Duration,
    /// A server that is not heard for this long is lost. So is a shard whose leader has not been known to serve for
    /// this long.
    pub lost_after: Duration,
}

/// A server's conclusion from its [`Evidence`].
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Liveness {
    /// Other servers that are silent.
    pub silent: BTreeSet<ServerId>,
    /// Terms of silent leaders on other servers. Clients are not sent to them.
    pub silent_leaders: BTreeMap<ShardId, u64>,
    /// Terms of leaders that have used up half of the patience of their follower here, or have just closed their connections.
    pub overdue_leaders: BTreeMap<ShardId, u64>,
    /// Servers and leaders that are missing.
    pub outage: Outage,
}

/// Servers and leaders that are missing, as far as one server knows.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Outage {
    /// Servers that were not heard for longer than an election takes.
    pub servers: BTreeSet<ServerId>,
    /// Shards without a leader that a majority follows, for equally long.
    pub shards: BTreeSet<ShardId>,
    /// Servers that have closed all their connections to this one.
    pub disconnected: BTreeSet<ServerId>,
    /// Servers that are shutting down, possibly including this one.
    pub stopping: BTreeSet<ServerId>,
    /// Silent servers that may be healthy: this server has just started and has not heard them yet.
    pub awaited: BTreeSet<ServerId>,
}

impl Evidence<'_> {
    /// Judges which servers and leaders are alive.
    pub fn evaluate(&self, topology: &Topology, leaders: &Leaders) -> Liveness {
        let mut liveness = Liveness::default();
        for server in topology.servers.keys().filter(|server| **server != self.me) {
            let heard = self.servers.get(server).copied();
            // A server that was never heard may have been down for long: it is silent from the beginning.
            if heard.is_none_or(|heard| self.silent_for(heard) > self.silent_after) {
                liveness.silent.insert(*server);
            }
            if self.silent_for(heard.unwrap_or_default()) > self.lost_after {
                liveness.outage.servers.insert(*server);
            } else if heard.is_none() {
                liveness.outage.awaited.insert(*server);
            }
        }
        for shard in &topology.shards {
            let serving = self.serving.last(shard.id);
            let since = serving.map(|(_, at)| at).or_else(|| self.serving.added.get(&shard.id).copied());
            if self.silent_for(since.unwrap_or_default()) > self.lost_after {
                liveness.outage.shards.insert(shard.id);
            }
            let Some(leader) = leaders.leader(shard.id) else { continue };
            let Some(server) = topology.server_of(leader.replica).map(|server| server.id) else { continue };
            if server == self.me {
                continue;
            }
            let heartbeat = self.heartbeats.get(&shard.id);
            let signs = [
                heartbeat.map(|heartbeat| heartbeat.last),
                self.servers.get(&server).copied(),
                serving.filter(|(serving, _)| *serving == leader).map(|(_, at)| at),
            ];
            let silent_after = heartbeat.map_or(self.silent_after, |heartbeat| heartbeat.election_after);
            let last = signs.into_iter().flatten().max();
            if last.is_none_or(|last| self.silent_for(last) > silent_after) {
                liveness.silent_leaders.insert(shard.id, leader.term);
            } else if heartbeat.and(last).is_some_and(|last| self.silent_for(last) > silent_after / 2) {
                liveness.overdue_leaders.insert(shard.id, leader.term);
            }
        }
        liveness
    }

    /// How long a server or leader has been silent that was last heard at `last`. The time before this server listened
    /// does not count.
    fn silent_for(&self, last: Duration) -> Duration {
        self.now.saturating_sub(last.max(self.listening_since))
    }
}
