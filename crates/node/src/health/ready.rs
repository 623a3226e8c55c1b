//! Whether a server is ready, for load balancers, and for rolling restarts that wait before they stop the next server.

use crate::health::placement::Placement;
use crate::local::views::Views;
use crate::local::{LocalServer, REMOVED};
use crate::shard::Shard;
use crate::shard::registry::Shards;
use kvorum_cluster::{FeatureLevel, ServerId, ServerState, Stage, Topology, View, spread};
use kvorum_raft::wal::Wal;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// A replica is not ready while it has more committed entries than this still to apply.
const LAG_ENTRIES: u64 = 1024;

/// Decides whether this server is ready.
pub(crate) struct Readiness {
    pub(crate) local: Arc<LocalServer>,
    pub(crate) wal: Wal,
    pub(crate) views: Arc<Views>,
    pub(crate) shards: Arc<Shards>,
    pub(crate) placement: Arc<Placement>,
    /// The topology version that each other server announced, until this one has caught up.
    pub(crate) versions: Mutex<BTreeMap<ServerId, u64>>,
    /// Set once, so that neither a change of the topology nor an election makes all servers unready together.
    pub(crate) caught_up: AtomicBool,
    /// On the leader of the meta group: why the cluster stays below the oldest served level.
    pub(crate) level_obstacle: Mutex<Option<String>>,
}

impl Readiness {
    /// Why this server is not ready; empty when it is ready. Its member of the meta group, and each of its replicas
    /// whose shard has slots, has caught up and counts for the majority of its group.
    pub(crate) fn unready(&self) -> Vec<String> {
        let Readiness { local, wal, views, shards, .. } = self;
        if let Some(reason) = wal.failure() {
            return vec![format!("the log failed: {reason}")];
        }
        if local.is_removed() {
            return vec![REMOVED.to_owned()];
        }
        if let Some(reason) = local.displacement.reason() {
            return vec![reason.to_owned()];
        }
        let (Some(me), Some(view)) = (local.identity().server_id, views.current()) else {
            return vec!["the server belongs to no cluster".to_owned()];
        };
        if view.outage.stopping.contains(&me) {
            return vec!["the server is shutting down".to_owned()];
        }
        if let Err(unserved) = views.check_served() {
            let mut reasons = vec![unserved.to_string()];
            reasons.extend(self.level_obstacle.lock().clone());
            return reasons;
        }
        let loading = shards.loading();
        let shards = shards.by_id();
        let mut reasons = Vec::new();
        if local.awaits_replicas.load(Ordering::Relaxed) {
            reasons.push("the restored data is not replicated yet; start the other servers".to_owned());
        }
        // A new shard elects its first leader on all its servers at once, and no client waits for that.
        for spec in view.topology.shards.iter().filter(|shard| !shard.slots.is_empty()) {
            let Some(replica) = spec.replicas.iter().find(|replica| replica.server == me) else { continue };
            let why = match shards.get(&spec.id).filter(|shard| shard.replica() == replica.id) {
                _ if let Some(percent) = loading.get(&spec.id) => {
                    Some(format!("its replica is loading a snapshot ({percent} %)"))
                }
                Some(shard) => shard.unready(replica.stage, &view).or_else(|| {
                    let is_lost = view.is_leaderless(spec.id);
                    is_lost.then(|| "no leader has a quorum".to_owned())
                }),
                None => Some("its replica is not open".to_owned()),
            };
            reasons.extend(why.map(|why| format!("shard {}: {why}", spec.id.0)));
        }
        if !reasons.is_empty() && views.fence.state().holds_elections(&view.topology) {
            reasons.push("elections wait for a meta group quorum, or a server that has seen one".to_owned());
        }
        reasons.extend(self.unready_as_member(me, &view));
        reasons
    }

    /// Records the topology version that a server announced.
    pub(crate) fn learn(&self, server: ServerId, version: u64) {
        if self.caught_up.load(Ordering::Relaxed) {
            return;
        }
        self.versions.lock().insert(server, version);
        if let (Some(me), Some(view)) = (self.local.identity().server_id, self.views.current()) {
            self.check_caught_up(me, &view.topology);
        }
    }

    /// Whether this server, since its start, has had the topology of the meta group's leader and was up in it.
    fn check_caught_up(&self, me: ServerId, topology: &Topology) -> bool {
        let Some(group) = self.shards.meta_group() else { return false };
        let status = group.status().borrow().clone();
        let newest = status.leader.and_then(|leader| self.versions.lock().get(&ServerId(leader)).copied());
        let is_current = status.ready || newest.is_some_and(|newest| topology.version >= newest);
        if is_current && status.recovered && topology.is_up(me) {
            self.caught_up.store(true, Ordering::Relaxed);
        }
        self.caught_up.load(Ordering::Relaxed)
    }

    /// Why this server is no full member of the cluster, if it is not.
    fn unready_as_member(&self, me: ServerId, view: &View) -> Option<String> {
        let topology = &view.topology;
        let (Some(server), Some(group)) = (topology.server(me), self.shards.meta_group()) else {
            return Some("meta group: the topology does not list this server".to_owned());
        };
        let failed = group.status().borrow().failed.clone();
        if let Some(reason) = failed {
            return Some(format!("meta group: the local member has stopped: {reason}"));
        }
        let voters = self.shards.meta_voters();
        // Shards serve without the meta group, and this server cannot make up for the others.
        if !voters.is_empty() && 2 * voters.intersection(&view.outage.servers).count() >= voters.len() {
            return None;
        }
        if !self.check_caught_up(me, topology) {
            return Some("meta group: the local member has not caught up yet".to_owned());
        }
        if !group.is_committed_voter() && spread::meta_voters(topology, &voters).contains(&me) {
            return Some("meta group: the local member is not a voter yet".to_owned());
        }
        if server.tenure != ServerState::Settling {
            return None;
        }
        let awaited = spread::restored_on(topology, me, &self.placement.fits());
        let shard = awaited.into_iter().find(|shard| !view.is_leaderless(*shard))?;
        Some(format!("shard {shard}: its replica is not restored yet"))
    }
}

impl Shard {
    /// Whether this replica cannot be part of a majority. Closed connections show that at once, and silence after
    /// an election timeout, both long before the shard counts as leaderless.
    fn is_cut_off(&self, view: &View) -> bool {
        let status = self.status();
        let server = |replica: &u64| status.members.get(replica).map(|member| ServerId(member.server));
        let is_closed = |server: &ServerId| view.outage.disconnected.contains(server);
        let is_absent = |server: &ServerId| is_closed(server) || view.silent.contains(server);
        // A working leader may reach voters that this server does not hear.
        let is_led = match status.leader {
            Some(leader) if leader == self.replica().0 => self.holds_lease(),
            leader => leader.as_ref().and_then(server).is_some_and(|server| !is_absent(&server)),
        };
        self.group().voter_sets().iter().any(|voters| {
            let servers = voters.iter().filter_map(server);
            let lost = servers.filter(|it| if is_led { is_closed(it) } else { is_absent(it) }).count();
            lost > 0 && 2 * lost >= voters.len()
        })
    }

    /// Why this replica is not ready, if it is not.
    fn unready(&self, stage: Stage, view: &View) -> Option<String> {
        let status = self.status();
        if let Some(reason) = self.wrong().or_else(|| status.failed.clone()) {
            return Some(format!("its replica has stopped: {reason}"));
        }
        if self.is_cut_off(view) {
            return Some("a majority of its voters is unreachable".to_owned());
        }
        if status.leader.is_none() {
            return Some("no leader is known".to_owned());
        }
        if !status.recovered || !self.is_configured() || !self.level().is_served() {
            return Some("its replica has not applied its log yet".to_owned());
        }
        if stage != Stage::Outgoing && !self.group().is_committed_voter() {
            return Some("its replica is not a voter yet".to_owned());
        }
        let lag = status.committed.saturating_sub(status.applied);
        if lag > LAG_ENTRIES {
            return Some(format!("its replica lags by {lag} entries"));
        }
        if self.lost_majority() {
            return Some("its replica is the leader but cannot reach a majority".to_owned());
        }
        let leads = status.leader == Some(self.replica().0);
        if !leads && self.is_stale() {
            return Some("its replica has lost contact with the leader".to_owned());
        }
        None
    }
}
