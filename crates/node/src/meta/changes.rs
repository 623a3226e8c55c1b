//! Changes of the topology. Any server passes a request on to the leader of the meta group. That leader checks the
//! request and proposes an entry of the meta log.

use crate::control::rpc::Rpc;
use crate::control::wire::to_u16;
use crate::control::{ControlError, Indefinite, Rejection, Unavailable};
use crate::health::placement::Placement;
use crate::local::LocalServer;
use crate::local::access::members::{MemberPort, check_ports};
use crate::local::config::DOWN_AFTER;
use crate::local::views::Views;
use crate::meta::old_levels::Consent;
use crate::meta::serving::Serving;
use crate::meta::upgrade::report;
use crate::meta::{STEP_TIMEOUT, group};
use crate::peer::liveness::Peers;
use crate::shard::registry::Shards;
use futures::future::BoxFuture;
use kvorum_cluster::{
    CLOCK_OFFSET, CROSS_SLOT, ClusterSetting, CrossSlot, Feature, FeatureLevel, MetaCommand, ReplicaId,
    ServerId, ServerState, SettingValue, SettingValues, ShardId, Topology, View, spread,
};
use kvorum_proto::admin as rpc;
use kvorum_proto::admin::change_request::Change;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};
use tracing::{debug, info, warn};

/// Time-out of a request to the leader of the meta group, in addition to the time that this leader needs to check
/// whether a shard has a leader. The request is repeated after that, which does no harm.
const ASK_TIMEOUT: Duration = Duration::from_secs(1);

/// How long a request of an operator or a client waits for a leader of the meta group. Their calls time out after five seconds.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(3);

/// Pause before such a request is sent again.
const RETRY_PAUSE: Duration = Duration::from_millis(25);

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
    /// Shared by all changes while they are proposed. A change that depends on the current topology takes it exclusively.
    pub(crate) proposing: tokio::sync::RwLock<()>,
}

impl MetaChanges {
    /// Asks the leader of the meta group to change the servers of the cluster, or the placement of replicas.
    pub(crate) fn change(&self, change: Change) -> BoxFuture<'_, Result<rpc::ChangeReply, ControlError>> {
        Box::pin(async move {
            let view = self.views.current().ok_or(Rejection::NoCluster)?;
            let from_server = self.local.identity().server_id.map_or(0, |id| id.0);
            let cluster_id = view.topology.cluster_id.clone();
            let request = rpc::ChangeRequest { cluster_id, from_server, change: Some(change) };
            self.ask_meta(&view.topology, request).await
        })
    }

    /// Like [`change`](Self::change), but waits while the meta group elects a leader, as it does after a start.
    pub(crate) fn change_when_led(
        &self,
        change: Change,
    ) -> BoxFuture<'_, Result<rpc::ChangeReply, ControlError>> {
        Box::pin(self.retry(change, ControlError::is_transient))
    }

    /// Like [`change_when_led`](Self::change_when_led), and also repeats the change while its outcome is unknown. For
    /// changes that the meta group ignores or rejects once it has applied them.
    pub(crate) fn change_repeatable(
        &self,
        change: Change,
    ) -> BoxFuture<'_, Result<rpc::ChangeReply, ControlError>> {
        Box::pin(
            self.retry(change, |error| error.is_transient() || matches!(error, ControlError::Indefinite(_))),
        )
    }

    async fn retry(
        &self,
        change: Change,
        may_repeat: fn(&ControlError) -> bool,
    ) -> Result<rpc::ChangeReply, ControlError> {
        let deadline = Instant::now() + ELECTION_TIMEOUT;
        let mut unknown = None;
        loop {
            let error = match self.change(change.clone()).await {
                Err(error) if may_repeat(&error) => error,
                outcome => return outcome,
            };
            if matches!(error, ControlError::Indefinite(_)) {
                unknown = Some(error.clone());
            }
            if Instant::now() >= deadline {
                // A failed repetition does not prove that an earlier attempt had no effect.
                return Err(unknown.unwrap_or(error));
            }
            sleep(RETRY_PAUSE).await;
        }
    }

    /// Changes settings of the whole cluster (see [`kvorum_cluster::SETTINGS`]): all of them, or none. Returns when this server and its replicas have them.
    pub(crate) async fn change_settings(&self, settings: SettingValues) -> Result<(), ControlError> {
        let mut request = rpc::Settings::default();
        for (name, value) in settings.clone() {
            match value {
                SettingValue::Number(number) => _ = request.values.insert(name, number),
                SettingValue::Text(text) => _ = request.texts.insert(name, text),
            }
        }
        let crosses_slots = |view: Arc<View>| view.topology.cross_slot() != CrossSlot::No;
        let ends_cross_slot = settings.get(CROSS_SLOT).is_some_and(|value| value.number() == 0)
            && self.views.current().is_some_and(crosses_slots);
        self.change_when_led(Change::Set(request)).await?;
        if ends_cross_slot {
            warn!(
                "cross-slot is now off; restart the clients of database 0, because one that has not seen \
                 CROSSSLOT may rely on requests across slots"
            );
        }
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
    pub(crate) async fn ask_meta<R: MetaRpc>(
        &self,
        topology: &Topology,
        request: R,
    ) -> Result<R::Response, ControlError> {
        let leader = self.shards.meta_group().and_then(|group| group.status().borrow().leader);
        let leader = ServerId(leader.ok_or(ControlError::NoLeader)?);
        let timeout = self.serving.second_look() + ASK_TIMEOUT;
        if self.local.identity().server_id == Some(leader) {
            let answer = tokio::time::timeout(timeout, request.answer(self)).await;
            return answer.map_err(|_| Indefinite::NoQuorum)?;
        }
        let server = topology.server(leader).ok_or(Rejection::UnknownServer(leader))?;
        let answer = self.peers.rpc().call(leader, &server.peer_addr(), request, timeout).await;
        answer.map_err(|error| match error {
            ControlError::NotSent(reason) => Unavailable::MetaLeaderUnreachable(reason).into(),
            ControlError::Indefinite(Indefinite::Connection(reason)) => {
                Indefinite::MetaLeaderLost(reason).into()
            }
            error => error,
        })
    }

    /// On the leader of the meta group: changes the servers of the cluster, or the placement of replicas.
    pub(crate) async fn answer_change(
        &self,
        request: rpc::ChangeRequest,
    ) -> Result<rpc::ChangeReply, ControlError> {
        // A change that was added in a later version decodes as `None`.
        let change = request.change.ok_or(Rejection::Unsupported)?;
        let view = self.view_of(&request.cluster_id)?;
        let topology = &view.topology;
        match change {
            Change::Finish(request) => {
                return self.finish_upgrade(topology, request).await.map(|()| rpc::ChangeReply::default());
            }
            Change::Users(changes) => return self.answer_users(&changes).await,
            Change::Reshard(command) => return self.answer_reshard(&command).await,
            Change::ReadVersion(_) => {
                let group = self.shards.meta_group().ok_or(ControlError::NotLeader)?;
                group.read_index().await.map_err(Unavailable::MetaRead)?;
                let version = self.view_of(&request.cluster_id)?.topology.version;
                return Ok(rpc::ChangeReply { version, ..Default::default() });
            }
            Change::Want(rpc::WantReplicas { replicas }) => {
                let replicas = to_u16("replica count", replicas)?;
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
                .map_err(|error| Rejection::CannotLeave(ServerId(server), error))?;
            }
            Change::AwaitVersion(version) => {
                self.await_version(version).await;
                return Ok(rpc::ChangeReply::default());
            }
            _ => {}
        }
        if let Change::Rebalance(_) = change {
            self.change_topology(topology, &MetaCommand::ResetChoices).await?;
            for server in topology.servers.values().filter(|server| server.tenure == ServerState::Settled) {
                self.replace_tenure(server, ServerState::Settling).await?;
            }
            return Ok(rpc::ChangeReply::default());
        }
        let command = command_for(topology, change, |server| self.peers.heard_within(server, DOWN_AFTER))?;
        let command = match command {
            Translation::Command(command) => command,
            Translation::KnownAs(server) => {
                return Ok(rpc::ChangeReply { server: server.0, ..Default::default() });
            }
        };
        self.change_topology(topology, &command).await?;
        if let MetaCommand::SetTenure { server, tenure } = command {
            // The log decides, and the topology may have changed before this entry.
            let now = self
                .views
                .current()
                .and_then(|view| view.topology.server(server).map(|server| server.tenure));
            if now.is_some_and(|now| now != tenure) {
                return Err(Indefinite::ConcurrentChange.into());
            }
        }
        let MetaCommand::AddServer { hex, .. } = command else { return Ok(rpc::ChangeReply::default()) };
        let added = self.views.current().and_then(|view| {
            let mut servers = view.topology.servers.values();
            servers.find(|server| server.hex.as_ref() == Some(&hex)).map(|server| server.id.0)
        });
        let server = added.ok_or(Indefinite::ConcurrentChange)?;
        Ok(rpc::ChangeReply { server, ..Default::default() })
    }

    /// On the leader of the meta group: stores the replica count that `count` derives from the newest topology.
    pub(crate) async fn want_replicas(
        &self,
        count: impl FnOnce(&Topology) -> u16,
    ) -> Result<(), ControlError> {
        let _alone = self.alone.lock().await;
        let view = self.views.current().ok_or(Rejection::NoCluster)?;
        let command = MetaCommand::WantReplicas { replicas: count(&view.topology) };
        self.change_topology(&view.topology, &command).await
    }

    /// On the leader of the meta group: changes shards, or moves of slots.
    async fn answer_reshard(&self, command: &[u8]) -> Result<rpc::ChangeReply, ControlError> {
        let command: MetaCommand = serde_json::from_slice(command).map_err(Rejection::malformed)?;
        let queued = match &command {
            MetaCommand::MoveSlots { transfers, .. } => transfers.len() as u64,
            MetaCommand::AddShard { .. }
            | MetaCommand::CancelMoves { .. }
            | MetaCommand::CancelListedMoves { .. }
            | MetaCommand::EndMove { .. }
            | MetaCommand::Convert
            | MetaCommand::RecoverShards { .. } => 0,
            _ => return Err(Rejection::malformed("expected a resharding command").into()),
        };
        let _alone = self.alone.lock().await;
        let topology =
            || self.views.current().map(|view| Arc::clone(&view.topology)).ok_or(Rejection::NoCluster);
        let before = topology()?;
        self.change_topology(&before, &command).await?;
        let after = topology()?;
        if after.moves.last != before.moves.last + queued {
            return Err(Indefinite::ConcurrentChange.into());
        }
        Ok(rpc::ChangeReply { version: after.version, last_move: after.moves.last, ..Default::default() })
    }

    /// On the leader of the meta group: replaces a replica by a new one.
    pub(crate) async fn answer_replace(
        &self,
        request: rpc::ReplaceRequest,
    ) -> Result<rpc::ReplaceReply, ControlError> {
        let (shard, replica) = named(request.shard, request.replica)?;
        let from = ServerId(request.from_server);
        let view = self.view_of(&request.cluster_id)?;
        let placed = view.topology.shard(shard).ok_or(Rejection::UnknownShard(shard))?;
        if placed.replica_on(from).is_some_and(|there| there.id > replica) {
            return Ok(rpc::ReplaceReply {});
        }
        if placed.replica_on(from).is_none_or(|there| there.id != replica) {
            return Err(Rejection::ReplicaElsewhere { shard, replica, server: from }.into());
        }
        if placed.replicas.len() == 1 {
            return Err(Rejection::LastReplica.into());
        }
        // Replacing a replica gives up its log for good. Without a leader it is unknown whether that log is still
        // needed. The check is done twice, so a leader that died at the same moment does not count.
        if !self.serving.is_led_without(shard, replica).await {
            return Err(Rejection::NoOtherLeader(shard).into());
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
            "received a request to replace a replica"
        );
        self.change_topology(&view.topology, &command).await?;
        Ok(rpc::ReplaceReply {})
    }

    /// On the leader of the meta group: records that a replica has joined.
    pub(crate) async fn answer_joined(
        &self,
        request: rpc::JoinedRequest,
    ) -> Result<rpc::JoinedReply, ControlError> {
        let (shard, replica) = named(request.shard, request.replica)?;
        let view = self.view_of(&request.cluster_id)?;
        self.change_topology(&view.topology, &MetaCommand::ReplicaJoined { shard, replica }).await?;
        Ok(rpc::JoinedReply {})
    }

    /// On the leader of the meta group: raises the active level to the highest one that all servers know.
    async fn finish_upgrade(
        &self,
        topology: &Topology,
        request: rpc::FinishUpgrade,
    ) -> Result<(), ControlError> {
        if !topology.level.is_served() {
            let consent =
                Consent { allows_absent_servers: true, allows_over_limit: request.allow_over_limit };
            return self.raise_to_served_level(topology, consent).await;
        }
        let asking = topology
            .servers
            .values()
            .map(|server| report(&self.local, &self.placement.budgets, self.peers.rpc(), topology, server));
        let reports = futures::future::try_join_all(asking).await?;
        let Some(oldest) = reports.iter().min_by_key(|report| report.build.level) else { return Ok(()) };
        let level = oldest.build.level;
        let newest = reports.iter().map(|report| report.build.level).fold(level, u16::max);
        if level <= topology.level && newest > topology.level {
            let build = oldest.build.clone();
            return Err(Rejection::NotUpgraded { server: oldest.server, build, level: newest }.into());
        }
        if level.supports(Feature::GuardedPeerPorts) && !topology.level.supports(Feature::GuardedPeerPorts) {
            let ports = topology.servers.values().zip(&reports);
            let ports =
                ports.map(|(server, report)| MemberPort { addr: server.peer_addr(), port: report.port });
            check_ports(self.local.config(), &Vec::from_iter(ports)).await?;
        }
        self.raise_level(topology, level).await
    }

    /// On the leader of the meta group: raises the active level, unless a server has joined since `topology`.
    pub(super) async fn raise_level(&self, topology: &Topology, level: u16) -> Result<(), ControlError> {
        let servers = topology.servers.keys().copied().collect();
        // Older versions cannot read this entry, even if applying it is rejected. To keep rollback possible
        // after a failure, it is checked against the very topology that it will be applied to.
        let _exclusive = self.exclude_changes().await?;
        let view = self.view_of(&topology.cluster_id)?;
        self.propose(&view.topology, &MetaCommand::RaiseLevel { level, servers }).await?;
        match self.views.current() {
            Some(view) if view.topology.level >= level => Ok(()),
            _ => Err(Indefinite::ConcurrentUpgrade.into()),
        }
    }

    fn view_of(&self, cluster_id: &str) -> Result<Arc<kvorum_cluster::View>, Rejection> {
        self.views
            .current()
            .filter(|view| view.topology.cluster_id == cluster_id)
            .ok_or(Rejection::WrongCluster)
    }

    /// On the leader of the meta group: proposes a command, unless it would change nothing.
    pub(crate) async fn change_topology(
        &self,
        topology: &Topology,
        command: &MetaCommand,
    ) -> Result<(), ControlError> {
        let _shared = self.proposing.read().await;
        self.propose(topology, command).await
    }

    /// On the leader of the meta group: proposes a command if `is_due` holds for the topology that it will be applied to.
    /// An automatic step must not overwrite a concurrent change, such as `cluster leave`.
    pub(crate) async fn change_topology_if(
        &self,
        command: &MetaCommand,
        is_due: impl FnOnce(&Topology) -> bool,
    ) -> Result<(), ControlError> {
        let _exclusive = self.exclude_changes().await?;
        let view = self.views.current().ok_or(Rejection::NoCluster)?;
        if is_due(&view.topology) { self.propose(&view.topology, command).await } else { Ok(()) }
    }

    /// On the leader of the meta group: sets the state of a server, unless it has changed since `server` was read.
    pub(crate) async fn replace_tenure(
        &self,
        server: &kvorum_cluster::Server,
        tenure: ServerState,
    ) -> Result<(), ControlError> {
        let is_unchanged =
            |now: &Topology| now.server(server.id).is_some_and(|it| it.tenure == server.tenure);
        self.change_topology_if(&MetaCommand::SetTenure { server: server.id, tenure }, is_unchanged).await
    }

    /// Waits until all proposed changes are applied, and holds back new ones.
    async fn exclude_changes(&self) -> Result<tokio::sync::RwLockWriteGuard<'_, ()>, ControlError> {
        let exclusive = self.proposing.write().await;
        let group = self.shards.meta_group().ok_or(ControlError::NotLeader)?;
        // A request that timed out may have left an entry in the log.
        let last = group.status().borrow().last;
        let applied = async {
            while group.status().borrow().applied < last {
                sleep(RETRY_PAUSE).await;
            }
        };
        tokio::time::timeout(STEP_TIMEOUT, applied).await.map_err(|_| Indefinite::NoQuorum)?;
        Ok(exclusive)
    }

    async fn propose(&self, topology: &Topology, command: &MetaCommand) -> Result<(), ControlError> {
        let group = self.shards.meta_group().filter(|group| group.status().borrow().ready);
        let group = group.ok_or(ControlError::NotLeader)?;
        if command.applied_to(topology)?.is_none() {
            return Ok(());
        }
        let level = command.feature_level();
        if level > topology.level && !matches!(command, MetaCommand::RaiseLevel { .. }) {
            self.views.check_served().map_err(Rejection::from)?;
            return Err(Rejection::NeedsUpgrade { level }.into());
        }
        group::propose(&group, command).await?;
        debug!(command = group::name(command), "proposed");
        Ok(())
    }
}

/// A request that the leader of the meta group answers.
pub(crate) trait MetaRpc: Rpc {
    /// Answers the request on this server.
    fn answer(self, leader: &MetaChanges) -> BoxFuture<'_, Result<Self::Response, ControlError>>;
}

impl MetaRpc for rpc::ChangeRequest {
    fn answer(self, leader: &MetaChanges) -> BoxFuture<'_, Result<Self::Response, ControlError>> {
        Box::pin(leader.answer_change(self))
    }
}

impl MetaRpc for rpc::ReplaceRequest {
    fn answer(self, leader: &MetaChanges) -> BoxFuture<'_, Result<Self::Response, ControlError>> {
        Box::pin(leader.answer_replace(self))
    }
}

impl MetaRpc for rpc::JoinedRequest {
    fn answer(self, leader: &MetaChanges) -> BoxFuture<'_, Result<Self::Response, ControlError>> {
        Box::pin(leader.answer_joined(self))
    }
}

/// The result of translating a request.
enum Translation {
    Command(MetaCommand),
    /// The server is a member already.
    KnownAs(ServerId),
}

/// Translates a request into an entry of the meta log. Fails with a reason if the request is not possible now.
fn command_for(
    topology: &Topology,
    change: Change,
    is_heard: impl Fn(ServerId) -> bool,
) -> Result<Translation, Rejection> {
    let known = |id: u64| topology.server(ServerId(id)).ok_or(Rejection::UnknownServer(ServerId(id)));
    let command = match change {
        Change::Add(new) => return added(topology, new),
        Change::Leave(rpc::Leave { server, fewer_replicas }) => {
            let server = known(server)?;
            if !server.up {
                return Err(Rejection::ServerDown(server.id));
            }
            let tenure = if fewer_replicas { ServerState::LeavingWithFewer } else { ServerState::Leaving };
            MetaCommand::SetTenure { server: server.id, tenure }
        }
        Change::Remove(rpc::Remove { server }) => {
            let server = known(server)?;
            if server.up || is_heard(server.id) {
                return Err(Rejection::ServerUp(server.id));
            }
            if let Some(reason) = spread::cannot_remove(topology, server.id) {
                return Err(Rejection::CannotRemove { server: server.id, reason });
            }
            MetaCommand::SetTenure { server: server.id, tenure: ServerState::Gone }
        }
        Change::Prefer(rpc::Prefer { shard, replica }) => {
            let (shard, replica) = named(shard, replica)?;
            MetaCommand::ChooseLeader { shard, replica }
        }
        Change::LeaderZone(zone) => {
            MetaCommand::ChooseLeaderZone { zone: Some(zone).filter(|zone| !zone.is_empty()) }
        }
        Change::Left(rpc::ReplicaLeft { shard, replica }) => {
            let (shard, replica) = named(shard, replica)?;
            MetaCommand::ReplicaLeft { shard, replica }
        }
        Change::Set(rpc::Settings { values, texts }) => {
            let numbers = values.into_iter().map(|(name, number)| (name, SettingValue::Number(number)));
            let texts = texts.into_iter().map(|(name, text)| (name, SettingValue::Text(text)));
            let settings: SettingValues = numbers.chain(texts).collect();
            let level = settings.iter().map(|(name, value)| ClusterSetting::level_for(name, value)).max();
            if let Some(level) = level.filter(|level| *level > topology.level) {
                return Err(Rejection::NeedsUpgrade { level });
            }
            let shifts_clock = settings.get(CLOCK_OFFSET).is_some_and(|value| value.number() != 0);
            if (shifts_clock || kvorum_cluster::is_importing(&settings)) && !topology.moves.queue.is_empty() {
                return Err(Rejection::MigrationInProgress);
            }
            MetaCommand::Set { settings }
        }
        Change::BackedUp(rpc::BackedUp { at_ms, scheduled }) => MetaCommand::BackedUp { at_ms, scheduled },
        Change::Rebalance(_)
        | Change::Finish(_)
        | Change::Users(_)
        | Change::Reshard(_)
        | Change::Want(_)
        | Change::ReadVersion(_)
        | Change::AwaitVersion(_) => {
            return Err(Rejection::malformed("the change does not map to one log entry"));
        }
    };
    Ok(Translation::Command(command))
}

fn added(topology: &Topology, new: rpc::AddServer) -> Result<Translation, Rejection> {
    let rpc::AddServer { server_hex, host, base_port, peer, rebalance } = new;
    let base_port = to_u16("base port", base_port)?;
    let mut servers = topology.servers.values();
    if let Some(known) = servers.clone().find(|server| server.hex.as_ref() == Some(&server_hex)) {
        return Ok(Translation::KnownAs(known.id));
    }
    if let Some(there) = servers.find(|server| server.host == host && server.base_port == base_port) {
        #[cfg(feature = "bugs")]
        if kvorum_bugs::has(kvorum_bugs::Bug::WipedServerVotes) {
            return Ok(Translation::KnownAs(there.id));
        }
        return Err(Rejection::AddressInUse(there.id));
    }
    let tenure = if rebalance { ServerState::Settling } else { ServerState::Settled };
    let peer = Some(peer).filter(|peer| !peer.is_empty()).map(|peer| peer.parse()).transpose();
    let peer = peer.map_err(Rejection::Address)?;
    Ok(Translation::Command(MetaCommand::AddServer { hex: server_hex, host, base_port, peer, tenure }))
}

fn named(shard: u32, replica: u64) -> Result<(ShardId, ReplicaId), Rejection> {
    let shard = to_u16("shard", shard)?;
    Ok((ShardId(shard), ReplicaId(replica)))
}
