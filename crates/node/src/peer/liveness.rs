//! Collects evidence that other servers and their leaders are alive: announcements, Raft's heartbeats, and the replies
//! to heartbeats. [`Evidence::evaluate`] decides which servers are alive.

use crate::control::rpc::{PeerRpc, Rpc};
use crate::control::{ControlError, Rejection};
use crate::local::LocalServer;
use crate::local::config::DOWN_AFTER;
use crate::local::views::Views;
use crate::shard::Shard;
use crate::shard::registry::Shards;
use kvorum_cluster::{
    Evidence, Heartbeat, Leader, Leaders, Liveness, ReplicaId, ServerId, ServingLeaders, ShardId, Topology,
};
use kvorum_proto::admin as rpc;
use kvorum_raft::{Group, Host, Status};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// This server checks its evidence several times a second. If a check starts later than this after the last one, the
/// server was suspended or overloaded. Messages that arrived meanwhile may not have been read yet.
const STALL: Duration = Duration::from_millis(400);

/// The other servers: the way to send them requests, and when they were last heard.
pub(crate) struct Peers {
    local: Arc<LocalServer>,
    views: Arc<Views>,
    shards: Arc<Shards>,
    host: Host,
    heard: Heard,
    pub(crate) exit_poll: super::exit::ExitPoll,
}

/// The receiver of a request, according to the current topology.
struct Member {
    addr: String,
    cluster_id: String,
}

impl Peers {
    pub(crate) fn new(local: Arc<LocalServer>, views: Arc<Views>, shards: Arc<Shards>, host: Host) -> Peers {
        Peers {
            local,
            views,
            shards,
            host,
            heard: Heard::default(),
            exit_poll: super::exit::ExitPoll::default(),
        }
    }

    /// Sends requests to other servers, apart from Raft's messages.
    pub(crate) fn rpc(&self) -> &dyn PeerRpc {
        &*self.local.platform().peer_rpc
    }

    /// Sends a request to a member of the cluster, over the peer port. `request` builds it from the cluster's ID.
    pub(crate) async fn call_member<R: Rpc>(
        &self,
        to: ServerId,
        request: impl FnOnce(String) -> R,
        timeout: Duration,
    ) -> Result<R::Response, ControlError> {
        let Member { addr, cluster_id } = self.member(to)?;
        self.rpc().call(to, &addr, request(cluster_id), timeout).await
    }

    /// Like [`call_member`](Self::call_member), but a request to this server goes to `answer`, without a timeout.
    pub(crate) async fn call_or_answer<R: Rpc, F>(
        &self,
        to: ServerId,
        request: impl FnOnce(String) -> R,
        timeout: Duration,
        answer: impl FnOnce(R) -> F,
    ) -> Result<R::Response, ControlError>
    where
        F: Future<Output = Result<R::Response, ControlError>>,
    {
        let Member { addr, cluster_id } = self.member(to)?;
        let request = request(cluster_id);
        if self.local.identity().server_id == Some(to) {
            return answer(request).await;
        }
        self.rpc().call(to, &addr, request, timeout).await
    }

    fn member(&self, id: ServerId) -> Result<Member, Rejection> {
        let view = self.views.current().ok_or(Rejection::NoCluster)?;
        let server = view.topology.server(id).ok_or(Rejection::UnknownServer(id))?;
        Ok(Member { addr: server.peer_addr(), cluster_id: view.topology.cluster_id.clone() })
    }

    /// A server that was not heard for this long counts as absent.
    pub(crate) fn silence(&self) -> Duration {
        Duration::from_millis(self.local.config().timing.election_max_ms)
    }

    /// Whether another server was heard lately, has not closed its connections since, and is not shutting
    /// down. A transfer to an absent server stops the shard for a lease.
    pub(crate) fn is_present(&self, server: ServerId) -> bool {
        self.heard_within(server, self.silence())
            && !self.host.has_disconnected(server.0)
            && !self.views.is_stopping(server)
    }

    /// Whether another server was heard during the last `bound`.
    pub(crate) fn heard_within(&self, server: ServerId, bound: Duration) -> bool {
        self.since_heard(server).is_some_and(|since| since <= bound)
    }

    /// Like [`heard_within`](Self::heard_within), but a stall of this server does not excuse the silence.
    pub(crate) fn received_within(&self, server: ServerId, bound: Duration) -> bool {
        let heard = self.heard.servers.lock().get(&server).copied();
        heard.is_some_and(|heard| self.local.now().saturating_sub(heard) <= bound)
    }

    /// How long another server has been silent; `None` when it was never heard. Silence before the end of this server's
    /// last stall does not count.
    pub(crate) fn since_heard(&self, server: ServerId) -> Option<Duration> {
        let heard = self.heard.servers.lock().get(&server).copied()?;
        let listening_since = self.heard.checks.lock().listening_since;
        Some(self.local.now().saturating_sub(heard.max(listening_since)))
    }

    /// The servers that are silent or have disconnected.
    pub(crate) fn unreachable(&self) -> Vec<u64> {
        let Some(view) = self.views.current() else { return Vec::new() };
        view.silent.union(&view.outage.disconnected).map(|server| server.0).collect()
    }

    /// Records the servers that a peer cannot reach.
    pub(crate) fn learn_unreachable(&self, reporter: ServerId, servers: &[u64]) {
        self.heard.unreachable.lock().insert(reporter, servers.to_vec());
    }

    /// The number of live peers that cannot reach a server.
    pub(crate) fn failure_reports(&self, server: ServerId) -> usize {
        let reports = self.heard.unreachable.lock();
        reports
            .iter()
            .filter(|(peer, servers)| servers.contains(&server.0) && self.heard_within(**peer, DOWN_AFTER))
            .count()
    }

    /// Records that a message of another server has arrived.
    pub(crate) fn hear(&self, server: ServerId) {
        self.hear_at(server, self.local.now());
    }

    fn hear_at(&self, server: ServerId, at: Duration) {
        let mut servers = self.heard.servers.lock();
        let last = servers.entry(server).or_default();
        *last = at.max(*last);
    }

    /// Records that a leader serves its shard. The leader announced it at `at`, or another server reported it then.
    pub(crate) fn hear_leader(&self, shard: ShardId, announced: &rpc::ShardLeader, at: Duration) {
        let leader = Leader { term: announced.term, replica: ReplicaId(announced.replica) };
        let mut serving = self.heard.serving.lock();
        match announced.heard_ms {
            Some(ago) => {
                serving.is_reported(shard, leader, at.saturating_sub(Duration::from_millis(ago.into())));
            }
            None if announced.index.is_some() => serving.tells(shard, leader, at),
            None => {}
        }
    }

    /// Reports of leaders on other servers, for servers that do not receive the leaders' own announcements.
    pub(crate) fn heard_leaders(&self) -> Vec<rpc::ShardLeader> {
        let now = self.local.now();
        let serving = self.heard.serving.lock();
        let reports = serving.told().filter_map(|(shard, leader, at)| {
            let ago = now.saturating_sub(at);
            let is_own = self.shards.get(shard).is_some_and(|here| here.replica() == leader.replica);
            (ago < DOWN_AFTER && !is_own).then(|| rpc::ShardLeader {
                shard: shard.0.into(),
                term: leader.term,
                replica: leader.replica.0,
                index: None,
                unconfirmed_ms: 0,
                heard_ms: u32::try_from(ago.as_millis()).ok(),
            })
        });
        reports.collect()
    }

    /// How long ago each shard was last known to have a leader, from the leaders' heartbeats and announcements. Shards that were never seen
    /// with a leader are missing.
    pub(crate) fn since_led(&self) -> BTreeMap<ShardId, Duration> {
        let now = self.local.now();
        let told = self.heard.told();
        let mut led: BTreeMap<ShardId, Duration> =
            told.into_iter().map(|(shard, at)| (shard, now.saturating_sub(at))).collect();
        for shard in self.shards.all() {
            let heard = if shard.serves_for_sure() {
                Some(Duration::ZERO)
            } else {
                shard.group().leader_heard().map(|(last, _)| now.saturating_sub(last))
            };
            if let Some(heard) = heard {
                let since = led.entry(shard.id()).or_insert(heard);
                *since = heard.min(*since);
            }
        }
        led
    }

    /// Records that this server is running. Returns when its last stall ended.
    pub(crate) fn record_awake(&self) -> Duration {
        let now = self.local.now();
        let mut checks = self.heard.checks.lock();
        if now.saturating_sub(checks.last) > STALL {
            checks.listening_since = now;
        }
        checks.last = now;
        checks.listening_since
    }

    /// Decides which servers are alive, from all evidence of this server.
    pub(crate) fn check_liveness(&self, me: ServerId, topology: &Topology, leaders: &Leaders) -> Liveness {
        let listening_since = self.record_awake();
        let shards: Vec<Shard> = self.shards.all();
        let mut heartbeats = BTreeMap::new();
        for shard in &shards {
            if let Some((last, election_after)) = shard.group().leader_heard() {
                heartbeats.insert(shard.id(), Heartbeat { last, election_after });
            }
            let server_of = |replica| topology.server_of(ReplicaId(replica)).map(|server| server.id);
            self.hear_members(shard.group(), server_of);
            if let Some((ago, leader)) = shard.served_ago().zip(own_leadership(&shard.status())) {
                self.heard.serving.lock().tells(shard.id(), leader, self.local.now().saturating_sub(ago));
            }
        }
        if let Some(meta) = self.shards.meta_group() {
            self.hear_members(&meta, |member| Some(ServerId(member)));
        }
        self.heard.serving.lock().follow(topology, self.local.now());
        let servers = self.heard.servers.lock().clone();
        let serving = self.heard.serving.lock().clone();
        let evidence = Evidence {
            me,
            now: self.local.now(),
            listening_since,
            servers: &servers,
            heartbeats: &heartbeats,
            serving: &serving,
            silent_after: self.silence(),
            lost_after: DOWN_AFTER,
        };
        let mut liveness = evidence.evaluate(topology, leaders);
        let disconnected =
            topology.servers.keys().filter(|server| **server != me && self.host.has_disconnected(server.0));
        liveness.outage.disconnected.extend(disconnected);
        let orphans = shards.iter().filter(|shard| shard.group().leader_seems_dead());
        liveness.overdue_leaders.extend(orphans.map(|shard| (shard.id(), shard.status().term)));
        liveness
    }

    /// Records the servers that a Raft group shows to be alive: the leader's server by its heartbeats, and the
    /// followers' servers by their replies.
    fn hear_members(&self, group: &Group, server_of: impl Fn(u64) -> Option<ServerId>) {
        let leader = group.status().borrow().leader;
        if let (Some(server), Some((last, _))) = (leader.and_then(&server_of), group.leader_heard()) {
            self.hear_at(server, last);
        }
        for (member, ago) in group.member_ages() {
            if let Some(server) = server_of(member) {
                self.hear_at(server, self.local.now().saturating_sub(ago));
            }
        }
    }
}

/// When other servers and their leaders were last heard.
#[derive(Default)]
struct Heard {
    /// When each other server was last heard.
    servers: Mutex<BTreeMap<ServerId, Duration>>,
    /// The servers that each peer last reported as unreachable.
    unreachable: Mutex<BTreeMap<ServerId, Vec<u64>>>,
    serving: Mutex<ServingLeaders>,
    checks: Mutex<Checks>,
}

#[derive(Clone, Copy, Default)]
struct Checks {
    last: Duration,
    /// When the last stall ended, or when this server started.
    listening_since: Duration,
}

impl Heard {
    /// When each shard's leader last announced itself to this server.
    fn told(&self) -> Vec<(ShardId, Duration)> {
        self.serving.lock().told().map(|(shard, _, at)| (shard, at)).collect()
    }
}

impl Shard {
    /// On a leader that is ready to serve: how long ago a majority followed it. `None` on other replicas, and when no majority ever did.
    fn served_ago(&self) -> Option<Duration> {
        if !self.serves() {
            return None;
        }
        if self.holds_lease() { Some(Duration::ZERO) } else { self.group().quorum_age() }
    }
}

/// What a replica may announce about itself. The role and the term must come from one status: a leader that is
/// deposed between two reads would claim its successor's term, and peers keep that until the next election.
pub(crate) fn own_leadership(status: &Status) -> Option<Leader> {
    let replica = ReplicaId(status.leader?);
    status.ready.then_some(Leader { term: status.term, replica })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_deposed_leader_does_not_claim_the_next_term() {
        let leading = Status { term: 3, leader: Some(3), ready: true, ..Status::default() };
        assert_eq!(own_leadership(&leading), Some(Leader { term: 3, replica: ReplicaId(3) }));
        for leader in [None, Some(1)] {
            assert_eq!(own_leadership(&Status { term: 4, leader, ..Status::default() }), None);
        }
    }
}
