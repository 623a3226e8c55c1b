//! Servers that join and leave: how the leader of the meta group brings the cluster to the state that the topology asks for.
//!
//! An operator, or the long absence of a server, changes the topology: which servers join, leave, are away or gone
//! ([`ServerState`]). A series of steps follows from that ([`spread::due`]). Each step is an entry of the meta log. A step
//! is taken only when it is safe at that moment and the earlier ones are done. All state is in the log, so the next
//! leader of the meta group can continue.
//!
//! The members of the meta group follow the topology in the same way. Every server is a member, and an odd number of up
//! to five vote ([`spread::meta_voters`]).
//!
//! Contract: a lost replica is given up only while another one leads its shard and serves. A replica that leaves while
//! its server is up votes until the new one has all data. No more than [`AT_A_TIME`] replicas of the cluster, and one
//! of a shard, move at a time.

use super::{STEP_TIMEOUT, TURN, named};
use crate::peer::rpc::{Answer, Call};
use crate::{config::DOWN_AFTER, node::Node};
use futures::future::BoxFuture;
use kvorum_cluster::spread::{self, Step};
use kvorum_cluster::{MetaCommand, ParseAddressError, ServerId, ServerState, Topology, View};
use kvorum_proto::admin as rpc;
use kvorum_proto::admin::change_request::Change;
use kvorum_raft::{Group, Member};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tracing::{debug, info, warn};

/// Number of replicas that may move in the cluster at a time.
const AT_A_TIME: usize = 2;

/// The reply to a server that does not belong to the cluster any more.
pub(crate) const LEFT: &str = "this server has left the cluster";

impl Node {
    /// Lets servers join and leave while this server leads the meta group.
    pub(crate) async fn drive_servers(self, group: Group, me: ServerId) {
        let mut turn = tokio::time::interval(TURN);
        turn.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let mut down_since = BTreeMap::new();
        let mut told = None;
        loop {
            turn.tick().await;
            let Some(view) = self.view().filter(|_| group.status().borrow().ready) else {
                // Only a server that has led all the time knows how long another one was away.
                down_since.clear();
                continue;
            };
            let topology = &view.topology;
            let outcome = async {
                self.record_absences(topology, &mut down_since).await?;
                self.drive_meta_members(&group, topology, me).await?;
                self.take_step(&group, topology, me).await
            };
            match outcome.await {
                Ok(()) => told = None,
                Err(reason) if told.as_ref() == Some(&reason) => {}
                Err(reason) => {
                    info!(reason, "servers are not as the topology has them yet");
                    told = Some(reason);
                }
            }
        }
    }

    /// Marks servers that were down for long as away, and returning servers as settled.
    async fn record_absences(
        &self,
        topology: &Topology,
        down_since: &mut BTreeMap<ServerId, Duration>,
    ) -> Result<(), String> {
        let (now, timeout) = (self.now(), self.config().server_replace_after);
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
                    "server is away for long: its replicas are made anew where there is room"
                ),
                _ => info!(server = server.id.0, "server is back"),
            }
            return self
                .change_topology(topology, &MetaCommand::SetTenure { server: server.id, tenure })
                .await;
        }
        Ok(())
    }

    /// Adapts the members of the meta group to the topology.
    async fn drive_meta_members(
        &self,
        group: &Group,
        topology: &Topology,
        me: ServerId,
    ) -> Result<(), String> {
        let status = group.status().borrow().clone();
        for (server, why) in &status.forgetful {
            self.report_lost_data(topology, ServerId(*server), why).await;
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
            if *id == me.0 || !has_all && self.heard_within(ServerId(*id), DOWN_AFTER) {
                target.insert(*id, member.clone());
            }
        }
        // A leader that has to leave stays a voter until another server leads.
        let leaves = !voters.contains(&me);
        let voting: BTreeSet<u64> =
            voters.iter().copied().chain(leaves.then_some(me)).map(|server| server.0).collect();
        if status.members.keys().ne(target.keys()) || *status.voters != voting {
            group
                .set_voters(&target, &voting, STEP_TIMEOUT)
                .await
                .map_err(|error| format!("meta group: {error}"))?;
            debug!(?voting, members = target.len(), "members of the meta group are as the topology has them");
        }
        if leaves {
            let transfer_target = voters.iter().find(|server| self.heard_within(**server, self.silence()));
            let transfer_target = transfer_target
                .ok_or("nobody is there to lead the meta group in the place of one that leaves")?;
            group.transfer_leader(transfer_target.0).await.map_err(|error| error.to_string())?;
        }
        Ok(())
    }

    /// Takes the first step that is due and safe.
    async fn take_step(&self, group: &Group, topology: &Topology, me: ServerId) -> Result<(), String> {
        for step in spread::due(topology, AT_A_TIME) {
            if !self.is_safe(group, step, me).await {
                continue;
            }
            // The check took a while, so the step may not be due any more.
            let Some(view) = self.view() else { return Ok(()) };
            if view.topology.version != topology.version {
                return Ok(());
            }
            info!(?step, "servers come or go: next step");
            return self.change_topology(topology, &step.command(self.environment().draw())).await;
        }
        Ok(())
    }

    async fn is_safe(&self, group: &Group, step: Step, me: ServerId) -> bool {
        if let Step::Remove(server) = step {
            return server != me && !group.status().borrow().voters.contains(&server.0);
        }
        match step.needs_leader() {
            None => true,
            Some((shard, None)) => self.serving(shard).is_some(),
            // The log of the lost replica is given up for good. Without a leader it is unknown whether that log is still needed.
            Some((shard, Some(lost))) => self.is_led_without(shard, lost).await,
        }
    }

    /// Asks the leader of the meta group to change the servers of the cluster, or the placement of replicas.
    ///
    /// # Errors
    /// The reason, for the operator who asked.
    pub fn change(&self, change: Change) -> BoxFuture<'_, Result<rpc::ChangeReply, String>> {
        Box::pin(async move {
            let view = self.view().ok_or("this server belongs to no cluster")?;
            let from_server = self.server().server_id.map_or(0, |id| id.0);
            let cluster_id = view.topology.cluster_id.clone();
            let request = rpc::ChangeRequest { cluster_id, from_server, change: Some(change) };
            match self.ask_meta(&view.topology, Call::Change(request)).await? {
                Answer::Change(reply) => Ok(reply),
                other => Err(format!("an answer to another question: {other:?}")),
            }
        })
    }

    /// Changes settings of the whole cluster (see [`kvorum_cluster::SETTINGS`]): all of them, or none. Returns when this server and its replicas have them.
    ///
    /// # Errors
    /// The reason, for the client that asked.
    pub async fn change_settings(&self, settings: BTreeMap<String, i64>) -> Result<(), String> {
        let values = settings.clone().into_iter().collect();
        self.change(Change::Set(rpc::Settings { values })).await?;
        let mut views = self.views();
        let is_here = |view: &Option<Arc<View>>| {
            view.as_ref().is_some_and(|view| {
                settings.iter().all(|(name, value)| view.topology.setting(name) == *value)
            })
        };
        let all_here = async {
            let view = views.wait_for(is_here).await.ok().and_then(|view| view.clone());
            let shards =
                view.iter().flat_map(|view| self.shards_here().into_iter().map(move |shard| (view, shard)));
            for (view, shard) in shards {
                shard.takes_settings_of(&view.topology).await;
            }
        };
        // Another client may have changed them again, and this server may be the last one to learn of the change.
        let _ = tokio::time::timeout(STEP_TIMEOUT, all_here).await;
        Ok(())
    }

    /// On the leader of the meta group: changes the servers of the cluster, or the placement of replicas.
    pub(crate) async fn answer_change(
        &self,
        request: rpc::ChangeRequest,
    ) -> Result<rpc::ChangeReply, String> {
        let change = request.change.ok_or("nothing is to be changed")?;
        let view = self.view_of(&request.cluster_id)?;
        let topology = &view.topology;
        if let Change::Finish(_) = change {
            return self.finish_upgrade(topology).await.map(|()| rpc::ChangeReply::default());
        }
        if let Change::Rebalance(_) = change {
            for server in topology.servers.values().filter(|server| server.tenure == ServerState::Settled) {
                let command = MetaCommand::SetTenure { server: server.id, tenure: ServerState::Settling };
                self.change_topology(topology, &command).await?;
            }
            return Ok(rpc::ChangeReply::default());
        }
        let command = command_for(topology, change, |server| self.heard_within(server, DOWN_AFTER))?;
        let command = match command {
            Asked::Command(command) => command,
            Asked::KnownAs(server) => return Ok(rpc::ChangeReply { server: server.0 }),
        };
        self.change_topology(topology, &command).await?;
        if let MetaCommand::SetTenure { server, tenure } = command {
            // The log decides, and the topology may have changed before this entry.
            let now = self.view().and_then(|view| view.topology.server(server).map(|server| server.tenure));
            if now.is_some_and(|now| now != tenure) {
                return Err("the topology has changed meanwhile; ask again".to_owned());
            }
        }
        let MetaCommand::AddServer { hex, .. } = command else { return Ok(rpc::ChangeReply::default()) };
        let added = self.view().and_then(|view| {
            let mut servers = view.topology.servers.values();
            servers.find(|server| server.hex.as_ref() == Some(&hex)).map(|server| server.id.0)
        });
        let server = added.ok_or("the server was not added: the topology has changed meanwhile")?;
        Ok(rpc::ChangeReply { server })
    }
}

/// The result of translating a request.
enum Asked {
    Command(MetaCommand),
    /// The server is a member already.
    KnownAs(ServerId),
}

/// Translates a request into an entry of the meta log. Fails with a reason if the request is not possible now.
fn command_for(
    topology: &Topology,
    change: Change,
    is_heard: impl Fn(ServerId) -> bool,
) -> Result<Asked, String> {
    let known = |id: u64| topology.server(ServerId(id)).ok_or_else(|| format!("there is no server {id}"));
    let command = match change {
        Change::Add(new) => return added(topology, new),
        Change::Leave(rpc::Leave { server, fewer_replicas }) => {
            let server = known(server)?;
            if !server.up {
                return Err(format!(
                    "server {} is down: it cannot hand anything over; see remove",
                    server.id
                ));
            }
            let tenure = if fewer_replicas { ServerState::LeavingWithFewer } else { ServerState::Leaving };
            MetaCommand::SetTenure { server: server.id, tenure }
        }
        Change::Remove(rpc::Remove { server }) => {
            let server = known(server)?;
            if server.up || is_heard(server.id) {
                return Err(format!("server {} is up: let it leave", server.id));
            }
            if let Some(why) = spread::cannot_remove(topology, server.id) {
                return Err(format!("server {} cannot be removed: {why}", server.id));
            }
            MetaCommand::SetTenure { server: server.id, tenure: ServerState::Gone }
        }
        Change::Prefer(rpc::Prefer { shard, replica }) => {
            let (shard, replica) = named(shard, replica)?;
            MetaCommand::Prefer { shard, replica }
        }
        Change::Want(rpc::WantReplicas { replicas }) => {
            let replicas =
                u16::try_from(replicas).map_err(|_| format!("{replicas} replicas are too many"))?;
            MetaCommand::WantReplicas { replicas }
        }
        Change::Left(rpc::ReplicaLeft { shard, replica }) => {
            let (shard, replica) = named(shard, replica)?;
            MetaCommand::ReplicaLeft { shard, replica }
        }
        Change::Set(rpc::Settings { values }) => MetaCommand::Set { settings: values.into_iter().collect() },
        Change::Rebalance(_) | Change::Finish(_) => return Err("it is no single entry".to_owned()),
    };
    Ok(Asked::Command(command))
}

fn added(topology: &Topology, new: rpc::AddServer) -> Result<Asked, String> {
    let rpc::AddServer { server_hex, host, base_port, peer, rebalance } = new;
    let base_port = u16::try_from(base_port).map_err(|_| format!("{base_port} is no port"))?;
    let mut servers = topology.servers.values();
    if let Some(known) = servers.clone().find(|server| server.hex.as_ref() == Some(&server_hex)) {
        return Ok(Asked::KnownAs(known.id));
    }
    if let Some(there) = servers.find(|server| server.host == host && server.base_port == base_port) {
        #[cfg(feature = "bugs")]
        if kvorum_bugs::has(kvorum_bugs::Bug::WipedServerVotes) {
            return Ok(Asked::KnownAs(there.id));
        }
        return Err(format!(
            "server {} is at that address, and this is not it any more: it lost its data directory, or another took its \
             place. When server {} is gone for good, remove it first",
            there.id, there.id
        ));
    }
    let tenure = if rebalance { ServerState::Settling } else { ServerState::Settled };
    let peer = Some(peer).filter(|peer| !peer.is_empty()).map(|peer| peer.parse()).transpose();
    let peer = peer.map_err(|error: ParseAddressError| error.to_string())?;
    Ok(Asked::Command(MetaCommand::AddServer { hex: server_hex, host, base_port, peer, tenure }))
}
