//! Servers that join and leave: how the leader of the meta group brings the cluster to the state that the topology asks for.
//!
//! An operator, or the long absence of a server, changes the topology: which servers join, leave, are away or gone
//! ([`ServerState`]). A series of steps follows from that ([`spread::due`]). Each step is an entry of the meta log. A step
//! is taken only when it is safe at that moment and the earlier ones are done. All state is in the log, so the next
//! leader of the meta group can continue. A shard that has given up its slots is removed by such a step, too.
//!
//! The members of the meta group follow the topology in the same way. Every server is a member, and an odd number of up
//! to five vote ([`spread::meta_voters`]).
//!
//! Contract: a lost replica is given up only while another one leads its shard and serves. A replica that leaves while
//! its server is up votes until the new one has all data. No more than [`AT_A_TIME`] replicas of the cluster, and one
//! of a shard, move at a time.

use super::error::DriverError;
use crate::control::ControlError;
use crate::health::placement::Placement;
use crate::local::LocalServer;
use crate::local::config::DOWN_AFTER;
use crate::local::views::Views;
use crate::membership::rejoin::report_lost_data;
use crate::meta::changes::MetaChanges;
use crate::meta::serving::Serving;
use crate::meta::{STEP_TIMEOUT, TURN};
use crate::moves::Moves;
use crate::peer::liveness::Peers;
use kvorum_cluster::spread::Step;
use kvorum_cluster::{FeatureLevel, SESSION_EXPIRY_MS, ServerId, ServerState, ShardId, Topology, spread};
use kvorum_raft::{Group, Member};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tracing::{debug, info, warn};

/// Number of replicas that may move in the cluster at a time.
const AT_A_TIME: usize = 2;

/// The job that takes the steps for servers that join and leave.
pub(crate) struct ServerSteps {
    pub(crate) local: Arc<LocalServer>,
    pub(crate) views: Arc<Views>,
    pub(crate) peers: Arc<Peers>,
    pub(crate) serving: Arc<Serving>,
    pub(crate) placement: Arc<Placement>,
    pub(crate) changes: Arc<MetaChanges>,
    pub(crate) moves: Arc<Moves>,
    /// When this server first found that a leaving shard had no slots.
    pub(crate) drained_since: Mutex<BTreeMap<ShardId, Duration>>,
}

impl ServerSteps {
    /// Lets servers join and leave while this server leads the meta group.
    pub(crate) async fn run(self, group: Group, me: ServerId) {
        let mut turn = tokio::time::interval(TURN);
        turn.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let mut down_since = BTreeMap::new();
        let mut logged = None;
        loop {
            turn.tick().await;
            let Some(view) = self.views.current().filter(|_| group.status().borrow().ready) else {
                // Only a server that has led all the time knows how long another one was away.
                down_since.clear();
                self.drained_since.lock().clear();
                continue;
            };
            let topology = &view.topology;
            let outcome = async {
                self.store_replica_count(topology).await?;
                // After a full stop for an upgrade, servers are late, not lost.
                if !topology.level.is_served() {
                    return Ok(());
                }
                self.record_absences(topology, &mut down_since).await?;
                // A change of the meta group that has to wait must not hold up the shards.
                let members = self.drive_meta_members(&group, topology, me).await;
                self.take_step(&group, topology, me).await?;
                members
            };
            match outcome.await {
                Ok(()) => logged = None,
                Err(reason) if logged.as_ref() == Some(&reason) => {}
                Err(reason) => {
                    info!(%reason, "cluster membership change is pending");
                    logged = Some(reason);
                }
            }
        }
    }

    /// Stores the present replica count in a cluster from an earlier version, before any step can lower it.
    async fn store_replica_count(&self, topology: &Topology) -> Result<(), ControlError> {
        #[cfg(feature = "bugs")]
        if kvorum_bugs::has(kvorum_bugs::Bug::ReplicaCountForgotten) {
            return Ok(());
        }
        if topology.wanted_replicas > 0 {
            return Ok(());
        }
        self.changes.want_replicas(Topology::replica_target).await
    }

    /// Marks servers that were down for long as away, and returning servers as settled.
    async fn record_absences(
        &self,
        topology: &Topology,
        down_since: &mut BTreeMap<ServerId, Duration>,
    ) -> Result<(), ControlError> {
        let (now, timeout) = (self.local.now(), self.local.config().server_replace_after);
        down_since.retain(|server, _| topology.server(*server).is_some_and(|server| !server.up));
        for server in topology.servers.values() {
            let tenure = if server.up {
                (server.tenure == ServerState::Away).then_some(ServerState::Settled)
            } else {
                let since = *down_since.entry(server.id).or_insert(now);
                let long = !timeout.is_zero() && now.saturating_sub(since) >= timeout;
                (long && server.tenure.takes_replicas()).then_some(ServerState::Away)
            };
            let Some(tenure) = tenure else { continue };
            match tenure {
                ServerState::Away => warn!(
                    server = server.id.0,
                    "server has been down too long; rebuilding its replicas on servers with free capacity"
                ),
                _ => info!(server = server.id.0, "server is up again"),
            }
            return self.changes.replace_tenure(server, tenure).await;
        }
        Ok(())
    }

    /// Adapts the members of the meta group to the topology.
    async fn drive_meta_members(
        &self,
        group: &Group,
        topology: &Topology,
        me: ServerId,
    ) -> Result<(), DriverError> {
        let status = group.status().borrow().clone();
        for (server, why) in &status.forgetful {
            report_lost_data(self.peers.rpc(), topology, ServerId(*server), why).await;
        }
        let now: BTreeSet<ServerId> = status.voters.iter().copied().map(ServerId).collect();
        let voters = spread::meta_voters(topology, &now);
        let member =
            |server: &kvorum_cluster::Server| Member { server: server.id.0, addr: server.peer_addr() };
        let mut target: BTreeMap<u64, Member> =
            topology.servers.values().map(|server| (server.id.0, member(server))).collect();
        // A server that has left stays a member until it has the entry that says so.
        for (id, member) in status.members.iter().filter(|(id, _)| topology.server(ServerId(**id)).is_none())
        {
            let has_all = status.matched.get(id).is_some_and(|&matched| matched >= status.last);
            if *id == me.0 || !has_all && self.peers.heard_within(ServerId(*id), DOWN_AFTER) {
                target.insert(*id, member.clone());
            }
        }
        // A leader that has to leave stays a voter until another server leads.
        let leaves = !voters.contains(&me);
        let voting: BTreeSet<u64> =
            voters.iter().copied().chain(leaves.then_some(me)).map(|server| server.0).collect();
        if status.members.keys().ne(target.keys()) || *status.voters != voting {
            group.set_voters(&target, &voting, STEP_TIMEOUT).await.map_err(DriverError::MetaMembers)?;
            debug!(?voting, members = target.len(), "meta group membership updated");
        }
        if leaves {
            let transfer_target = voters.iter().find(|server| self.peers.is_present(**server));
            let transfer_target = transfer_target.ok_or(DriverError::NoSuccessor)?;
            group.transfer_leader(transfer_target.0).await?;
        }
        Ok(())
    }

    /// Takes the first step that is due and safe.
    async fn take_step(&self, group: &Group, topology: &Topology, me: ServerId) -> Result<(), ControlError> {
        let unmeasured = self.placement.unmeasured(topology);
        let steps = spread::due(topology, AT_A_TIME, &self.placement.fits());
        self.drained_since.lock().retain(|shard, _| steps.contains(&Step::RemoveShard(*shard)));
        for step in steps {
            if let Step::Add { shard, server }
            | Step::Move { shard, server, .. }
            | Step::Replace { shard, server, .. } = step
                && unmeasured.iter().any(|it| it.id == shard || it.replica_on(server).is_some())
            {
                continue;
            }
            if !self.is_safe(group, step, me).await || !self.has_current_facts(topology, step, me) {
                continue;
            }
            let command = step.command(self.local.environment().draw());
            if let Err(reason) = command.applied_to(topology) {
                debug!(?step, %reason, "placement step is not possible yet");
                continue;
            }
            // The check took a while, so the step may not be due any more.
            let is_due = |now: &Topology| {
                let is_unchanged = now.version == topology.version;
                if is_unchanged {
                    info!(?step, "applying the next placement step");
                }
                is_unchanged
            };
            return self.changes.change_topology_if(&command, is_due).await;
        }
        Ok(())
    }

    /// Whether the facts that led to a step are true now. The topology records only after some seconds that a
    /// server has died, and a new server is up before it has announced its capacity.
    fn has_current_facts(&self, topology: &Topology, step: Step, me: ServerId) -> bool {
        let is_recorded = |server| topology.is_up(server) == (server == me || self.peers.is_present(server));
        let knows_target = |server| is_recorded(server) && self.placement.knows(server);
        let knows_replicas = |shard| {
            topology.shard(shard).is_some_and(|shard| shard.replicas.iter().all(|it| is_recorded(it.server)))
        };
        match step {
            Step::Add { server, .. } | Step::Move { server, .. } => knows_target(server),
            Step::Replace { shard, server, .. } => knows_target(server) && knows_replicas(shard),
            Step::Drop { shard, .. } | Step::Retire { shard, .. } => knows_replicas(shard),
            Step::Keep { .. }
            | Step::Prefer { .. }
            | Step::Settle(_)
            | Step::Remove(_)
            | Step::RemoveShard(_) => true,
        }
    }

    /// Whether no endpoint needs a drained shard to learn the outcome of a batch. Its sessions were closed
    /// when it released its slots, so a shard without a leader is kept only until they would have expired.
    async fn are_sessions_resolved(&self, shard: ShardId) -> bool {
        let now = self.local.now();
        let since = *self.drained_since.lock().entry(shard).or_insert(now);
        now.saturating_sub(since) >= Duration::from_millis(SESSION_EXPIRY_MS)
            || matches!(self.moves.has_unresolved_sessions(shard).await, Ok(false))
    }

    async fn is_safe(&self, group: &Group, step: Step, me: ServerId) -> bool {
        if let Step::Remove(server) = step {
            return server != me && !group.status().borrow().voters.contains(&server.0);
        }
        if let Step::RemoveShard(shard) = step {
            return self.are_sessions_resolved(shard).await;
        }
        match step.needs_leader() {
            None => true,
            Some((shard, None)) => self.serving.leader(shard).is_some(),
            // The log of the lost replica is given up for good. Without a leader it is unknown whether that log is still needed.
            Some((shard, Some(lost))) => self.serving.is_led_without(shard, lost).await,
        }
    }
}
