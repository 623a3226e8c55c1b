//! A server's view of the cluster at one moment, in Sentinel's terms. Pure: it is built once from the node and only read afterwards.

use kvorum_cluster::{MasterNames, Replica, ReplicaId, ServerId, Shard, ShardId, Topology, View, quorum};
use kvorum_connection::sentinel::replies::Tuned;
use kvorum_node::{Node, Peer};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

/// The state of the cluster as this server knows it at one moment.
#[derive(Clone, Debug)]
pub(crate) struct SentinelView {
    pub(crate) names: MasterNames,
    pub(crate) view: Arc<View>,
    pub(crate) me: ServerId,
    /// All servers.
    pub(crate) peers: BTreeMap<ServerId, Peer>,
    /// The last log index that each replica is known to have.
    pub(crate) offsets: BTreeMap<ReplicaId, u64>,
    /// How long each shard has had its leader.
    pub(crate) led_for: BTreeMap<ShardId, Duration>,
    /// Shards whose leadership this server is transferring.
    pub(crate) transferred: BTreeSet<ShardId>,
    /// A server that has been silent for this long counts as down.
    pub(crate) silent_after: Duration,
}

impl SentinelView {
    /// The current state; `None` while the node belongs to no cluster, or to one that its standby has replaced.
    pub(crate) fn of(node: &Node) -> Option<SentinelView> {
        let view = node.view().filter(|_| !node.is_replaced())?;
        let me = node.server().server_id?;
        let mut offsets = BTreeMap::new();
        for shard in node.shards_here() {
            let status = shard.status();
            offsets.extend(status.matched.iter().map(|(replica, matched)| (ReplicaId(*replica), *matched)));
            offsets.insert(shard.replica(), status.applied);
        }
        let ids = || view.topology.shards.iter().map(|shard| shard.id);
        Some(SentinelView {
            names: MasterNames::new(&node.config().master_name),
            me,
            peers: node.peers(),
            offsets,
            led_for: ids().map(|id| (id, node.led_for(id))).collect(),
            transferred: ids().filter(|id| node.is_transferring(*id)).collect(),
            silent_after: Duration::from_millis(node.config().timing.election_max_ms),
            view,
        })
    }

    pub(crate) fn topology(&self) -> &Topology {
        &self.view.topology
    }

    /// The masters, by shard.
    pub(crate) fn masters(&self) -> impl Iterator<Item = Master<'_>> {
        self.topology().shards.iter().map(|shard| self.master_of(shard))
    }

    /// The master of that name.
    pub(crate) fn master(&self, name: &[u8]) -> Option<Master<'_>> {
        self.names.find(self.topology(), name).map(|shard| self.master_of(shard))
    }

    fn master_of<'a>(&'a self, shard: &'a Shard) -> Master<'a> {
        let known = self.view.last_leader(shard);
        Master {
            scene: self,
            shard,
            // The last known leader. If none is known, the replica that clients see as the master.
            replica: known.map_or_else(|| self.view.master(shard), |(replica, _)| replica),
            is_known: known.is_some(),
            term: known.map_or(0, |(_, leader)| leader.term),
        }
    }

    /// The number of servers that have to agree.
    pub(crate) fn quorum(&self) -> usize {
        quorum(self.topology())
    }

    /// The number of servers that this one hears, itself included.
    pub(crate) fn usable(&self) -> usize {
        self.topology().servers.keys().filter(|id| !self.is_silent(**id)).count()
    }

    /// Whether this server has not heard the other one lately.
    pub(crate) fn is_silent(&self, server: ServerId) -> bool {
        server != self.me && self.view.silent.contains(&server)
    }

    /// Whether clients should avoid the replicas and the Sentinel of a server.
    pub(crate) fn is_unavailable(&self, server: ServerId) -> bool {
        self.is_silent(server) || self.view.is_unavailable(server)
    }

    /// The other servers that have a Sentinel port.
    pub(crate) fn other_sentinels(&self) -> impl Iterator<Item = (ServerId, &Peer)> {
        let others = self.peers.iter().filter(|(id, peer)| **id != self.me && peer.sentinel.port > 0);
        others.map(|(id, peer)| (*id, peer))
    }

    /// Milliseconds since this server last heard the other one; a very large number if it never did.
    pub(crate) fn heard_ms(&self, server: ServerId) -> u64 {
        let heard = self.peers.get(&server).and_then(|peer| peer.heard);
        millis(heard.unwrap_or(Duration::from_millis(u64::from(u32::MAX))))
    }

    /// Host and client port of a replica.
    pub(crate) fn address(&self, replica: &Replica) -> (&str, u16) {
        self.topology().address(replica.id).unwrap_or(("", 0))
    }
}

/// One shard as a monitored master.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Master<'a> {
    pub(crate) scene: &'a SentinelView,
    pub(crate) shard: &'a Shard,
    pub(crate) replica: &'a Replica,
    /// Whether the shard has ever had a known leader.
    pub(crate) is_known: bool,
    /// The term in which the leader was elected.
    pub(crate) term: u64,
}

impl<'a> Master<'a> {
    pub(crate) fn name(&self) -> String {
        self.scene.names.of(self.scene.topology(), self.shard.id)
    }

    pub(crate) fn address(&self) -> (&'a str, u16) {
        self.scene.address(self.replica)
    }

    /// The address that clients should connect to. `None` while it is unknown or may be outdated; another Sentinel may know it.
    pub(crate) fn reliable_address(&self) -> Option<(&'a str, u16)> {
        let is_old = self.scene.view.is_cut_off() || self.is_leaderless();
        (self.is_known && !is_old).then(|| self.address())
    }

    /// Whether this server considers the master down: it is silent, no majority follows it, or this server is cut off from the majority.
    pub(crate) fn is_subjectively_down(&self) -> bool {
        self.scene.is_silent(self.replica.server) || self.scene.view.is_cut_off() || self.is_leaderless()
    }

    fn is_leaderless(&self) -> bool {
        self.scene.view.is_leaderless(self.shard.id)
    }

    /// Whether the meta group has marked the master's server as down.
    pub(crate) fn is_objectively_down(&self) -> bool {
        !self.scene.topology().server(self.replica.server).is_some_and(|server| server.up)
    }

    /// Whether the shard has a known leader that is not silent.
    pub(crate) fn is_led(&self) -> bool {
        self.scene.view.leader(self.shard).is_some()
    }

    pub(crate) fn slaves(&self) -> impl Iterator<Item = &'a Replica> {
        let master = self.replica.id;
        self.shard.replicas.iter().filter(move |replica| replica.id != master)
    }
}

/// Values of SENTINEL SET. They are stored and shown, but change nothing: the servers' settings decide when a leader
/// counts as lost, and replicas are never reconfigured.
#[derive(Debug, Default)]
pub(crate) struct Tunables(Mutex<BTreeMap<ShardId, Tuned>>);

impl Tunables {
    pub(crate) fn of(&self, shard: ShardId) -> Tuned {
        self.0.lock().get(&shard).copied().unwrap_or_default()
    }

    pub(crate) fn set(&self, shard: ShardId, change: impl FnOnce(&mut Tuned)) {
        change(self.0.lock().entry(shard).or_default());
    }
}

pub(crate) fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}
