//! Renews servers that lost data: the leader of the meta group checks which server answers at the address of a silent one.
//!
//! A server that lost its data directory, or does not trust it any more (`local/set_aside.rs`), belongs to no cluster and
//! waits. So does a server that the creation of the cluster did not reach. [`MetaCommand::RenewServer`] gives up the
//! old server number, and gives a new number to the server at its address and new ids to its replicas. Then the server
//! is *adopted*, and the drivers for new servers and replicas do the rest. Replicas that do not fit on the new
//! server are dropped first; they are restored like any missing replica.
//!
//! Contract: a server is given up only while it is silent and, for each of its shards, another replica leads and holds
//! its lease. Each step is an entry of the meta log or can be repeated, so any later leader can continue. If the old
//! server returns to the address with its data, it is told to renew itself (`RenewRequest`) and sets its data aside.

use super::error::DriverError;
use crate::control::Rejection;
use crate::control::rpc::{ANY_SERVER, PeerRpc};
use crate::control::version::Build;
use crate::health::placement::Placement;
use crate::local::LocalServer;
use crate::local::config::DOWN_AFTER;
use crate::local::views::Views;
use crate::meta::changes::MetaChanges;
use crate::meta::serving::Serving;
use crate::peer::liveness::Peers;
use kvorum_cluster::spread::{self, Step};
use kvorum_cluster::{MetaCommand, Server, ServerId, Topology};
use kvorum_proto::admin as rpc;
use kvorum_raft::Group;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tracing::{debug, info, warn};

/// How often the leader checks for silent servers.
const TURN: Duration = Duration::from_millis(500);

/// Time-out of a request to the server at an address.
const TIMEOUT: Duration = Duration::from_secs(1);

/// How long an empty server at a known address may still be adopted by a creation or a join that is under way. After that it is renewed.
const EMPTY_TIMEOUT: Duration = Duration::from_secs(6);

/// The job that takes servers in again.
pub(crate) struct Rejoins {
    pub(crate) local: Arc<LocalServer>,
    pub(crate) views: Arc<Views>,
    pub(crate) peers: Arc<Peers>,
    pub(crate) serving: Arc<Serving>,
    pub(crate) placement: Arc<Placement>,
    pub(crate) changes: Arc<MetaChanges>,
}

impl Rejoins {
    /// Takes servers in again while this server leads the meta group.
    pub(crate) async fn run(self, group: Group, me: ServerId) {
        let mut turn = tokio::time::interval(TURN);
        turn.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let mut empty_since = BTreeMap::new();
        let mut logged = BTreeMap::new();
        loop {
            turn.tick().await;
            let Some(view) = self.views.current().filter(|_| group.status().borrow().ready) else {
                empty_since.clear();
                continue;
            };
            let topology = &view.topology;
            let silent = |server: &&Server| {
                server.id != me && !server.up && !self.peers.heard_within(server.id, DOWN_AFTER)
            };
            let silent: Vec<&Server> = topology.servers.values().filter(silent).collect();
            empty_since.retain(|id, _| silent.iter().any(|server| server.id == *id));
            logged.retain(|id, _| silent.iter().any(|server| server.id == *id));
            let found = silent.iter().map(|server| self.server_at(server));
            let found = futures::future::join_all(found).await;
            for (server, found) in silent.into_iter().zip(found) {
                let Some(found) = found else { continue };
                // It is about to restart as this member.
                if found.staged_cluster == topology.cluster_id {
                    continue;
                }
                let now = self.local.now();
                let is_empty = found.cluster_id.is_empty() && found.was.is_none();
                if is_empty && now - *empty_since.entry(server.id).or_insert(now) < EMPTY_TIMEOUT {
                    continue;
                }
                match self.renew(topology, server, found).await {
                    Ok(()) => _ = logged.remove(&server.id),
                    // Log each reason once.
                    Err(reason) if logged.get(&server.id) == Some(&reason) => {}
                    Err(reason) => {
                        info!(server = server.id.0, %reason, "server cannot rejoin yet");
                        logged.insert(server.id, reason);
                    }
                }
            }
        }
    }

    /// Asks the server at the address of `server` for its identity. That is the address in the topology, which a successor inherits. The
    /// address book may have another one, where the server was heard for a while.
    async fn server_at(&self, server: &Server) -> Option<rpc::DescribeReply> {
        let request = rpc::DescribeRequest::default();
        self.peers.rpc().call(ANY_SERVER, &server.peer_addr(), request, TIMEOUT).await.ok()
    }

    /// Takes the next step for a silent server if another server answers at its address.
    async fn renew(
        &self,
        topology: &Topology,
        server: &Server,
        found: rpc::DescribeReply,
    ) -> Result<(), DriverError> {
        let cluster_id = topology.cluster_id.clone();
        let there = found.was.as_ref().map_or(&found.cluster_id, |was| &was.cluster_id);
        if !there.is_empty() && *there != cluster_id {
            return Err(DriverError::ForeignCluster(there.clone()));
        }
        if !found.cluster_id.is_empty() {
            let given_up = ServerId(found.server_id);
            if topology.server(given_up).is_some() || given_up > topology.last_server() {
                // There is nothing to do: the server will be heard in a moment, or the topology here is old, or the
                // server answers at the address of another one.
                return Ok(());
            }
            let why =
                format!("server {given_up} is no longer a member: it was replaced by server {}", server.id);
            return request_rejoin(self.peers.rpc(), topology, server, (given_up, why)).await;
        }
        Build::reported(found.build.clone())
            .fits("the server at its address", Some(topology.level), &self.local.config().build)
            .map_err(Rejection::Version)?;
        if server.hex.as_ref() == Some(&found.server_hex) {
            let adopt = rpc::AdoptRequest {
                cluster_id,
                server_id: server.id.0,
                joins: true,
                keeps_old_data: found
                    .was
                    .is_some_and(|was| topology.had_fenced_replica(ServerId(was.server_id))),
                server_hex: found.server_hex,
                ..Default::default()
            };
            self.peers.rpc().call(server.id, &server.peer_addr(), adopt, TIMEOUT).await?;
            info!(server = server.id.0, "server rejoined");
            return Ok(());
        }
        let command = MetaCommand::RenewServer {
            old: server.id,
            hex: found.server_hex.clone(),
            id_seed: self.local.environment().draw(),
        };
        // If the log would refuse the command, the shards need not be checked.
        command.applied_to(topology).map_err(Rejection::Topology)?;
        let replicas = topology.replicas_on(server.id).map(|(shard, replica)| async move {
            let led = self.serving.is_led_without(shard.id, replica.id).await;
            led.then_some(()).ok_or(Rejection::NoOtherLeader(shard.id))
        });
        futures::future::try_join_all(replicas).await?;
        // A shard that was added meanwhile may have no leader yet, and needs all its founders.
        let has_new_shard =
            self.views.current().is_some_and(|view| view.topology.last_shard() > topology.last_shard());
        if has_new_shard || self.peers.heard_within(server.id, DOWN_AFTER) {
            return Ok(());
        }
        if let Some(step) = self.step_to_fit(topology, server.id, &found) {
            warn!(
                server = server.id.0,
                ?step,
                "a rejoining server lacks the memory or disk space for a replica"
            );
            let command = step.command(self.local.environment().draw());
            self.changes.change_topology(topology, &command).await?;
            return Ok(());
        }
        let why = found.was.map_or_else(|| "it has no data".to_owned(), |was| was.why);
        info!(
            server = server.id.0,
            why, "retiring the server ID; the server at its address rejoins with a new one"
        );
        self.changes.change_topology(topology, &command).await?;
        Ok(())
    }

    /// The next step that drops a replica of `old` for which its successor has no room.
    fn step_to_fit(
        &self,
        topology: &Topology,
        old: ServerId,
        successor: &rpc::DescribeReply,
    ) -> Option<Step> {
        let capacity = successor.capacity?;
        // Data that was set aside is deleted at the adoption, which frees the space that these replicas had.
        let free_disk = if successor.was.is_some() { Some(u64::MAX) } else { capacity.disk };
        let (shard, replica) =
            self.placement.usage().first_excess(topology, old, capacity.memory, free_disk)?;
        Some(spread::step_to_drop(topology, shard, replica))
    }
}

/// Tells a server that it lost data it had acknowledged, as the leader of a group found. Errors are only logged, so
/// the leader's other work continues. It tries again in its next turn.
pub(super) async fn report_lost_data(
    peer_rpc: &dyn PeerRpc,
    topology: &Topology,
    server: ServerId,
    why: &str,
) {
    #[cfg(feature = "bugs")]
    if kvorum_bugs::has(kvorum_bugs::Bug::OldDataTrusted) {
        return;
    }
    let Some(server) = topology.server(server) else { return };
    if let Err(reason) = request_rejoin(peer_rpc, topology, server, (server.id, why.to_owned())).await {
        debug!(server = server.id.0, why, %reason, "cannot notify a server of its data loss yet");
    }
}

/// Tells the server at an address that it lost data, or that the cluster has given it up. Only server `meant` accepts this.
async fn request_rejoin(
    peer_rpc: &dyn PeerRpc,
    topology: &Topology,
    at: &Server,
    (meant, why): (ServerId, String),
) -> Result<(), DriverError> {
    let cluster_id = topology.cluster_id.clone();
    let renew = rpc::RenewRequest { cluster_id, server_id: meant.0, why };
    peer_rpc.call(at.id, &at.peer_addr(), renew, TIMEOUT).await?;
    Ok(())
}
