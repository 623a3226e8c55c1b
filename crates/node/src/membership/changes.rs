//! Changes of the topology. Any server passes a request on to the leader of the meta group. That leader checks the
//! request and proposes an entry of the meta log.

use super::STEP_TIMEOUT;
use crate::config::DOWN_AFTER;
use crate::control::wire::{NO_LEADER, NOT_LEADER};
use crate::health::placement::Placement;
use crate::local::LocalServer;
use crate::local::shards::Shards;
use crate::local::views::Views;
use crate::membership::meta;
use crate::membership::serving::Serving;
use crate::membership::upgrade::{NO_SIZE, check_recount, report};
use crate::peer::liveness::Peers;
use crate::peer::rpc::{Answer, Call, CallError};
use futures::future::BoxFuture;
use kvorum_cluster::{
    ClusterSetting, Feature, FeatureLevel, IMPORT_MODE, MetaCommand, ParseAddressError, ReplicaId, ServerId,
    ServerState, ShardId, Topology, VersionOf, View, needs_upgrade, spread,
};
use kvorum_proto::admin as rpc;
use kvorum_proto::admin::change_request::Change;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};
use tracing::{debug, info};

/// Time-out of a request to the leader of the meta group, in addition to the time that this leader needs to check
/// whether a shard has a leader. The request is repeated after that, which does no harm.
const ASK_TIMEOUT: Duration = Duration::from_secs(1);

/// How long a request of an operator or a client waits for a leader of the meta group. Their calls time out after five seconds.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(3);

/// Pause before such a request is sent again.
const RETRY_PAUSE: Duration = Duration::from_millis(25);

const NO_MAJORITY: &str = "no majority of the meta group answered in time";

/// Changes the topology through the meta group.
pub(crate) struct MetaChanges {
    pub(crate) local: Arc<LocalServer>,
    pub(crate) views: Arc<Views>,
    pub(crate) shards: Arc<Shards>,
    pub(crate) peers: Arc<Peers>,
    pub(crate) serving: Arc<Serving>,
    pub(crate) placement: Arc<Placement>,
    /// Held around a change whose outcome is read from the topology behind it.
    pub(crate) alone: tokio::sync::Mutex<()>,
    /// Shared by all changes while they are proposed. Raising the level takes it exclusively.
    pub(crate) proposing: tokio::sync::RwLock<()>,
}

impl MetaChanges {
    /// Asks the leader of the meta group to change the servers of the cluster, or the placement of replicas.
    pub(crate) fn change(&self, change: Change) -> BoxFuture<'_, Result<rpc::ChangeReply, String>> {
        Box::pin(async move {
            let view = self.views.current().ok_or("this server belongs to no cluster")?;
            let from_server = self.local.identity().server_id.map_or(0, |id| id.0);
            let cluster_id = view.topology.cluster_id.clone();
            let request = rpc::ChangeRequest { cluster_id, from_server, change: Some(change) };
            match self.ask_meta(&view.topology, Call::Change(request)).await? {
                Answer::Change(reply) => Ok(reply),
                other => Err(format!("an answer to another question: {other:?}")),
            }
        })
    }

    /// Like [`change`](Self::change), but waits while the meta group elects a leader, as it does after a start.
    pub(crate) fn change_when_led(&self, change: Change) -> BoxFuture<'_, Result<rpc::ChangeReply, String>> {
        Box::pin(async move {
            let deadline = Instant::now() + ELECTION_TIMEOUT;
            let is_election = |why: &str| [NO_LEADER, NOT_LEADER, NO_SIZE].iter().any(|it| why.contains(it));
            loop {
                match self.change(change.clone()).await {
                    Err(why) if is_election(&why) && Instant::now() < deadline => sleep(RETRY_PAUSE).await,
                    outcome => return outcome,
                }
            }
        })
    }

    /// Changes settings of the whole cluster (see [`kvorum_cluster::SETTINGS`]): all of them, or none. Returns when this server and its replicas have them.
    pub(crate) async fn change_settings(&self, settings: BTreeMap<String, i64>) -> Result<(), String> {
        let values = settings.clone().into_iter().collect();
        self.change_when_led(Change::Set(rpc::Settings { values })).await?;
        let mut views = self.views.subscribe();
        let is_here = |view: &Option<Arc<View>>| {
            view.as_ref().is_some_and(|view| {
                settings.iter().all(|(name, value)| view.topology.settings.get(name) == Some(value))
            })
        };
        let all_here = async {
            let view = views.wait_for(is_here).await.ok().and_then(|view| view.clone());
            let shards =
                view.iter().flat_map(|view| self.shards.all().into_iter().map(move |shard| (view, shard)));
            for (view, shard) in shards {
                shard.takes_settings_of(&view.topology).await;
            }
        };
        // Another client may have changed them again, and this server may be the last one to learn of the change.
        let _ = tokio::time::timeout(STEP_TIMEOUT, all_here).await;
        Ok(())
    }

    /// Sends a request to the leader of the meta group, which may be this server.
    pub(crate) async fn ask_meta(&self, topology: &Topology, call: Call) -> Result<Answer, String> {
        let leader = self.shards.meta_group().and_then(|group| group.status().borrow().leader);
        let leader = ServerId(leader.ok_or(NO_LEADER)?);
        let timeout = self.serving.second_look() + ASK_TIMEOUT;
        if self.local.identity().server_id == Some(leader) {
            let answer = tokio::time::timeout(timeout, self.answer(call)).await;
            return answer.map_err(|_| NO_MAJORITY)?;
        }
        let server = topology.server(leader).ok_or_else(|| format!("there is no server {leader}"))?;
        let answer = self.peers.rpc().call(leader, &server.peer_addr(), call, timeout).await;
        answer.map_err(|error| match error {
            CallError::NotSent(why) => format!("{NO_LEADER} that answers: {why}"),
            CallError::Unanswered(why) => why,
        })
    }

    /// On the leader of the meta group: changes the servers of the cluster, or the placement of replicas.
    pub(crate) async fn answer_change(
        &self,
        request: rpc::ChangeRequest,
    ) -> Result<rpc::ChangeReply, String> {
        let change = request.change.ok_or("nothing is to be changed")?;
        let view = self.view_of(&request.cluster_id)?;
        let topology = &view.topology;
        match change {
            Change::Finish(request) => {
                return self.finish_upgrade(topology, request).await.map(|()| rpc::ChangeReply::default());
            }
            Change::Users(changes) => return self.answer_users(&changes).await,
            Change::Reshard(command) => return self.answer_reshard(&command).await,
            Change::ReadVersion(_) => {
                let group = self.shards.meta_group().ok_or(NOT_LEADER)?;
                group.read_index().await.map_err(|error| format!("meta group: {error}"))?;
                let version = self.view_of(&request.cluster_id)?.topology.version;
                return Ok(rpc::ChangeReply { version, ..Default::default() });
            }
            Change::Want(rpc::WantReplicas { replicas }) => {
                let replicas =
                    u16::try_from(replicas).map_err(|_| format!("{replicas} replicas are too many"))?;
                let count = |now: &Topology| if replicas == 0 { now.present_replicas() } else { replicas };
                return self.want_replicas(count).await.map(|()| rpc::ChangeReply::default());
            }
            Change::Leave(rpc::Leave { server, fewer_replicas }) if topology.is_up(ServerId(server)) => {
                let voters = self.shards.meta_voters();
                spread::check_leave(
                    topology,
                    ServerId(server),
                    fewer_replicas,
                    &voters,
                    &self.placement.fits(),
                )
                .map_err(|error| format!("server {server} cannot leave: {error}"))?;
            }
            Change::AwaitVersion(version) => {
                self.await_version(version).await;
                return Ok(rpc::ChangeReply::default());
            }
            _ => {}
        }
        if let Change::Rebalance(_) = change {
            for server in topology.servers.values().filter(|server| server.tenure == ServerState::Settled) {
                let command = MetaCommand::SetTenure { server: server.id, tenure: ServerState::Settling };
                self.change_topology(topology, &command).await?;
            }
            return Ok(rpc::ChangeReply::default());
        }
        let command = command_for(topology, change, |server| self.peers.heard_within(server, DOWN_AFTER))?;
        let command = match command {
            Asked::Command(command) => command,
            Asked::KnownAs(server) => return Ok(rpc::ChangeReply { server: server.0, ..Default::default() }),
        };
        self.change_topology(topology, &command).await?;
        if let MetaCommand::SetTenure { server, tenure } = command {
            // The log decides, and the topology may have changed before this entry.
            let now = self
                .views
                .current()
                .and_then(|view| view.topology.server(server).map(|server| server.tenure));
            if now.is_some_and(|now| now != tenure) {
                return Err("the topology has changed meanwhile; ask again".to_owned());
            }
        }
        let MetaCommand::AddServer { hex, .. } = command else { return Ok(rpc::ChangeReply::default()) };
        let added = self.views.current().and_then(|view| {
            let mut servers = view.topology.servers.values();
            servers.find(|server| server.hex.as_ref() == Some(&hex)).map(|server| server.id.0)
        });
        let server = added.ok_or("the server was not added: the topology has changed meanwhile")?;
        Ok(rpc::ChangeReply { server, ..Default::default() })
    }

    /// On the leader of the meta group: stores the replica count that `count` derives from the newest topology.
    pub(crate) async fn want_replicas(&self, count: impl FnOnce(&Topology) -> u16) -> Result<(), String> {
        let _alone = self.alone.lock().await;
        let view = self.views.current().ok_or("there is no cluster")?;
        let command = MetaCommand::WantReplicas { replicas: count(&view.topology) };
        self.change_topology(&view.topology, &command).await
    }

    /// On the leader of the meta group: changes shards, or moves of slots.
    async fn answer_reshard(&self, command: &[u8]) -> Result<rpc::ChangeReply, String> {
        let command: MetaCommand =
            serde_json::from_slice(command).map_err(|error| format!("no change of shards: {error}"))?;
        let queued = match &command {
            MetaCommand::MoveSlots { transfers, .. } => transfers.len() as u64,
            MetaCommand::AddShard { .. } | MetaCommand::CancelMoves { .. } | MetaCommand::EndMove { .. } => 0,
            _ => return Err("no change of shards".to_owned()),
        };
        let _alone = self.alone.lock().await;
        let topology =
            || self.views.current().map(|view| Arc::clone(&view.topology)).ok_or("there is no cluster");
        let before = topology()?;
        self.change_topology(&before, &command).await?;
        let after = topology()?;
        if after.moves.last != before.moves.last + queued {
            return Err("the topology has changed meanwhile; ask again".to_owned());
        }
        Ok(rpc::ChangeReply { version: after.version, last_move: after.moves.last, ..Default::default() })
    }

    /// On the leader of the meta group: replaces a replica by a new one.
    pub(crate) async fn answer_replace(
        &self,
        request: rpc::ReplaceRequest,
    ) -> Result<rpc::ReplaceReply, String> {
        let (shard, replica) = named(request.shard, request.replica)?;
        let from = ServerId(request.from_server);
        let view = self.view_of(&request.cluster_id)?;
        let placed = view.topology.shard(shard).ok_or_else(|| format!("there is no shard {shard}"))?;
        if placed.replica_on(from).is_some_and(|there| there.id > replica) {
            return Ok(rpc::ReplaceReply {});
        }
        if placed.replica_on(from).is_none_or(|there| there.id != replica) {
            return Err(format!("replica {replica} of shard {shard} is not on server {from}"));
        }
        if placed.replicas.len() == 1 {
            return Err("the shard has no other replica".to_owned());
        }
        // Replacing a replica gives up its log for good. Without a leader it is unknown whether that log is still
        // needed. The check is done twice, so a leader that died at the same moment does not count.
        if !self.serving.is_led_without(shard, replica).await {
            return Err("the shard has no leader without it".to_owned());
        }
        let view = self.view_of(&request.cluster_id)?;
        let command = MetaCommand::ReplaceReplica {
            shard,
            old: replica,
            server: from,
            id_seed: self.local.environment().draw(),
        };
        info!(
            shard = shard.0,
            replica = replica.0,
            server = from.0,
            why = request.why,
            "asked to replace a replica"
        );
        self.change_topology(&view.topology, &command).await?;
        Ok(rpc::ReplaceReply {})
    }

    /// On the leader of the meta group: records that a replica has joined.
    pub(crate) async fn answer_joined(
        &self,
        request: rpc::JoinedRequest,
    ) -> Result<rpc::JoinedReply, String> {
        let (shard, replica) = named(request.shard, request.replica)?;
        let view = self.view_of(&request.cluster_id)?;
        self.change_topology(&view.topology, &MetaCommand::ReplicaJoined { shard, replica }).await?;
        Ok(rpc::JoinedReply {})
    }

    /// On the leader of the meta group: raises the active level to the highest one that all servers know.
    async fn finish_upgrade(&self, topology: &Topology, request: rpc::FinishUpgrade) -> Result<(), String> {
        let asking = topology
            .servers
            .values()
            .map(|server| report(&self.local, &self.placement.budgets, self.peers.rpc(), topology, server));
        let builds = futures::future::try_join_all(asking).await?;
        let (Some((server, oldest, _)), Some((_, newest, _))) = (
            builds.iter().min_by_key(|(_, build, _)| build.level),
            builds.iter().max_by_key(|(_, build, _)| build.level),
        ) else {
            return Ok(());
        };
        if oldest.level <= topology.level && newest.level > topology.level {
            return Err(format!(
                "server {server} runs version {oldest}: start it with {} first",
                VersionOf(newest.level)
            ));
        }
        let (level, servers) = (oldest.level, topology.servers.keys().copied().collect());
        let recounts =
            level.supports(Feature::AllocatedSizes) && !topology.level.supports(Feature::AllocatedSizes);
        if recounts && !request.allow_over_limit {
            check_recount(topology, &builds.iter().map(|(server, _, recount)| (*server, recount)).collect())?;
        }
        // Older versions cannot read this entry, even if applying it is rejected. To keep rollback possible
        // after a failure, it is checked against the very topology that it will be applied to.
        let _exclusive = self.proposing.write().await;
        let group = self.shards.meta_group().ok_or(NOT_LEADER)?;
        // A request that timed out may have left an entry in the log.
        let last = group.status().borrow().last;
        let applied = async {
            while group.status().borrow().applied < last {
                sleep(RETRY_PAUSE).await;
            }
        };
        tokio::time::timeout(STEP_TIMEOUT, applied).await.map_err(|_| NO_MAJORITY)?;
        let view = self.view_of(&topology.cluster_id)?;
        self.propose(&view.topology, &MetaCommand::RaiseLevel { level, servers }).await?;
        match self.views.current() {
            Some(view) if view.topology.level >= level => Ok(()),
            _ => {
                Err("the topology has changed meanwhile; repeat the command, and do not roll back".to_owned())
            }
        }
    }

    fn view_of(&self, cluster_id: &str) -> Result<Arc<kvorum_cluster::View>, String> {
        self.views
            .current()
            .filter(|view| view.topology.cluster_id == cluster_id)
            .ok_or("another cluster".to_owned())
    }

    /// On the leader of the meta group: proposes a command, unless it would change nothing.
    pub(crate) async fn change_topology(
        &self,
        topology: &Topology,
        command: &MetaCommand,
    ) -> Result<(), String> {
        let _shared = self.proposing.read().await;
        self.propose(topology, command).await
    }

    async fn propose(&self, topology: &Topology, command: &MetaCommand) -> Result<(), String> {
        let group = self.shards.meta_group().filter(|group| group.status().borrow().ready);
        let group = group.ok_or(NOT_LEADER)?;
        if command.applied_to(topology).map_err(|refusal| refusal.to_string())?.is_none() {
            return Ok(());
        }
        meta::propose(&group, command).await.map_err(|error| error.to_string())?;
        debug!(command = meta::name(command), "proposed");
        Ok(())
    }

    /// Answers a request of this server itself, while it leads the meta group.
    fn answer(&self, call: Call) -> BoxFuture<'_, Result<Answer, String>> {
        Box::pin(async move {
            match call {
                Call::Replace(request) => self.answer_replace(request).await.map(Answer::Replace),
                Call::Joined(request) => self.answer_joined(request).await.map(Answer::Joined),
                Call::Change(request) => self.answer_change(request).await.map(Answer::Change),
                _ => unreachable!("other requests are not sent to the leader of the meta group"),
            }
        })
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
        Change::Left(rpc::ReplicaLeft { shard, replica }) => {
            let (shard, replica) = named(shard, replica)?;
            MetaCommand::ReplicaLeft { shard, replica }
        }
        Change::Set(rpc::Settings { values }) => {
            let level = values.keys().filter_map(|name| Some(ClusterSetting::named(name)?.level)).max();
            if let Some(level) = level.filter(|level| *level > topology.level) {
                return Err(needs_upgrade(level).trim_start_matches("ERR ").to_owned());
            }
            if values.get(IMPORT_MODE).is_some_and(|value| *value != 0) && !topology.moves.queue.is_empty() {
                return Err("slots are moving: wait with `kvorum cluster moves --wait`".to_owned());
            }
            MetaCommand::Set { settings: values.into_iter().collect() }
        }
        Change::BackedUp(_) if !topology.level.supports(Feature::BackupTimes) => {
            return Err("the cluster records backups when its upgrade is finished".to_owned());
        }
        Change::BackedUp(rpc::BackedUp { at_ms, scheduled }) => MetaCommand::BackedUp { at_ms, scheduled },
        Change::Rebalance(_)
        | Change::Finish(_)
        | Change::Users(_)
        | Change::Reshard(_)
        | Change::Want(_)
        | Change::ReadVersion(_)
        | Change::AwaitVersion(_) => {
            return Err("it is no single entry".to_owned());
        }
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

fn named(shard: u32, replica: u64) -> Result<(ShardId, ReplicaId), String> {
    let shard = u16::try_from(shard).map_err(|_| format!("there is no shard {shard}"))?;
    Ok((ShardId(shard), ReplicaId(replica)))
}
