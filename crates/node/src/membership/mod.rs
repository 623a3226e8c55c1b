//! Replaces replicas: opens the replicas that the topology places on this server, adapts the members of Raft groups to
//! the topology, and requests a new replica for one whose log or data cannot be trusted.
//!
//! The meta group decides that a new replica id takes the place of an old one. Three background tasks, called drivers,
//! then do their parts. Each repeats its steps until they are done, and can be interrupted at any point:
//!
//! - *On the server of the new replica*: stops the old replica, deletes its log and snapshots, enters the new id in
//!   `running.json`, and opens the new replica, which is empty ([`Node::settle_replicas`]). The old log is never opened
//!   again under any id.
//! - *On the leader of the shard*: adds new replicas as learners. Once they have the log, one joint change makes them
//!   voters and removes the replaced ones ([`Node::drive_members`]). Then it tells the meta group that the new replica
//!   has joined.
//! - *On a server with a replica that cannot be trusted*: asks the leader of the meta group for a new replica until the
//!   topology has one ([`Node::drive_requests`]). That leader agrees only while another replica leads the shard, so the
//!   last copies of data are never given up. The topology allows no more than a minority of a shard's replicas to join
//!   at a time.
//!
//! Contract: a new replica never founds a group, and votes only after a membership entry in its group's log has made it
//! a voter. A replaced id never becomes a member again.
//!
//! Replicas also come and go with servers ([`servers`]). The topology then lists the new replicas beside the old ones,
//! and the same drivers do the rest. An old replica votes until the new one has all data. Its data are deleted when its
//! group has agreed that it has left ([`Node::vacate`]). A server whose whole data directory cannot be trusted is taken
//! in again as a new server ([`rejoin`]).

pub(crate) mod meta;
mod rejoin;
mod servers;

pub(crate) use servers::LEFT;

use crate::data_dir::running::RunningError;
use crate::node::Node;
use crate::peer::console::TransferReason;
use crate::peer::rpc::{Answer, Call};
use crate::shard::Shard;
use kvorum_cluster::{Durability, MetaCommand, ReplicaId, ServerId, ShardId, Stage, Topology};
use kvorum_proto::admin as rpc;
use kvorum_raft::{GroupId, HostError, Member, MembershipError};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;
use tracing::{debug, error, info, warn};

/// How often the drivers check whether there is something to do.
const TURN: Duration = Duration::from_millis(200);

/// Pause between two requests to replace the same replica.
const REQUEST_PAUSE: Duration = Duration::from_millis(500);

/// Time-out of a request to the leader of the meta group, in addition to the time that this leader needs to check
/// whether a shard has a leader. The request is repeated after that, which does no harm.
const ASK_TIMEOUT: Duration = Duration::from_secs(1);

/// Time-out of one step of a membership change. The step is repeated after that.
const STEP_TIMEOUT: Duration = Duration::from_secs(2);

/// Pause after a replica could not be opened.
const FAILURE_PAUSE: Duration = Duration::from_secs(1);

/// The replicas on this server that have to be replaced.
#[derive(Default)]
pub(crate) struct Requests {
    wanted: Mutex<BTreeMap<ShardId, Request>>,
    /// Signalled when an operator has dismissed a doubt.
    changed: Notify,
    /// Groups whose replica on this server has left, and whose data here are deleted.
    forgotten: Mutex<BTreeSet<u64>>,
    /// For each shard, the replica that last announced that it leads and holds its lease, and when, by the environment's clock.
    serving: Mutex<BTreeMap<ShardId, (ReplicaId, Duration)>>,
}

#[derive(Clone)]
struct Request {
    replica: ReplicaId,
    why: String,
    /// Why the last request was refused.
    refusal: Option<String>,
}

/// A replica that is not opened, because its log is in doubt or data are missing.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Unopened {
    pub(crate) shard: ShardId,
    pub(crate) replica: ReplicaId,
    /// Why it is not opened, and why it has not been replaced yet.
    pub(crate) why: String,
}

/// Why a replica could not be opened.
#[derive(Debug, thiserror::Error)]
enum SettleError {
    #[error(transparent)]
    Host(#[from] HostError),
    #[error(transparent)]
    Running(#[from] RunningError),
}

/// The members that a shard's group should have according to the topology.
pub(crate) fn members(topology: &Topology, shard: &kvorum_cluster::Shard) -> BTreeMap<u64, Member> {
    let members = shard.members().filter_map(|replica| {
        let server = topology.server(replica.server)?;
        Some((replica.id.0, Member { server: server.id.0, addr: server.peer_addr() }))
    });
    members.collect()
}

impl Node {
    /// Starts the drivers.
    pub(crate) fn follow_members(&self, me: ServerId) {
        self.spawn(self.clone().settle_replicas(me));
        self.spawn(self.clone().drive_members());
        self.spawn(self.clone().drive_requests(me));
    }

    /// Opens a replica for every shard that the topology places on this server. An older replica is closed first.
    async fn settle_replicas(self, me: ServerId) {
        let mut views = self.views();
        loop {
            let view = views.borrow_and_update().clone();
            let mut failed = false;
            for shard in view.iter().flat_map(|view| &view.topology.shards) {
                let topology = &view.as_ref().expect("its shards are looked at").topology;
                if let Err(error) = self.settle_replica(topology, shard, me).await {
                    error!(shard = shard.id.0, %error, "cannot open a replica");
                    failed = true;
                }
            }
            let again = async {
                if failed {
                    tokio::time::sleep(FAILURE_PAUSE).await;
                } else {
                    std::future::pending::<()>().await;
                }
            };
            tokio::select! {
                changed = views.changed() => if changed.is_err() { return },
                () = self.0.requests.changed.notified() => {}
                () = again => {}
            }
        }
    }

    async fn settle_replica(
        &self,
        topology: &Arc<Topology>,
        shard: &kvorum_cluster::Shard,
        me: ServerId,
    ) -> Result<(), SettleError> {
        let Some(named) = shard.replica_on(me) else { return self.vacate(topology, shard).await };
        if let Some(open) = self.shard(shard.id) {
            // Replica ids only grow, so a topology with a lower id is older.
            if open.replica() >= named.id {
                return Ok(());
            }
            self.close_replica(open).await;
        }
        let tenant = self.0.running.tenant(shard.group);
        match &tenant {
            // The topology is old: it comes from the cache, or the meta group's log is being applied again after a start.
            Some(tenant) if tenant.replica > named.id => return Ok(()),
            // The replica has left, but this topology does not show it yet.
            Some(tenant) if tenant.replica == named.id && tenant.gone => return Ok(()),
            Some(tenant) if tenant.replica == named.id => {
                if let Some(doubt) = &tenant.doubt {
                    self.request(shard.id, named.id, doubt.clone());
                    return Ok(());
                }
            }
            _ => {
                // A founder's log can be older than `running.json`, so it is kept. Any other log here belongs to another replica.
                if tenant.is_some() || named.stage != Stage::Founder {
                    // Record this first. Otherwise an old topology could open the old replica again, without its data.
                    self.0.running.vacate(shard.group)?;
                    self.0.host.forget(GroupId(shard.group)).await?;
                }
                let lazy = topology.durability == Durability::QuorumMemory;
                self.0.running.occupy(shard.group, named.id, lazy)?;
                self.0.requests.forgotten.lock().remove(&shard.group);
            }
        }
        match self.open_replica(topology, shard, named.id).await {
            Ok(()) => Ok(()),
            Err(error @ HostError::Lost { .. }) => {
                self.request(shard.id, named.id, error.to_string());
                Ok(())
            }
            Err(error) => Err(error.into()),
        }
    }

    /// Closes a replica and deletes its data when it should not be on this server any more. Either its group has agreed
    /// that it has left, or it was replaced on another server while this one was away. Its id stays in `running.json`,
    /// so that no old topology opens it again.
    async fn vacate(&self, topology: &Topology, shard: &kvorum_cluster::Shard) -> Result<(), SettleError> {
        // A replica with a higher id comes from a newer topology.
        let is_known = |replica: ReplicaId| replica <= topology.last_replica();
        if let Some(open) = self.shard(shard.id).filter(|open| is_known(open.replica())) {
            self.close_replica(open).await;
        }
        let tenant = self.0.running.tenant(shard.group).filter(|tenant| is_known(tenant.replica));
        let Some(tenant) = tenant else { return Ok(()) };
        if self.0.requests.forgotten.lock().contains(&shard.group) {
            return Ok(());
        }
        // Record this first: a replica that is not known to have left would start again with an empty log.
        self.0.running.vacate(shard.group)?;
        self.0.host.forget(GroupId(shard.group)).await?;
        self.0.requests.forgotten.lock().insert(shard.group);
        self.0.requests.wanted.lock().remove(&shard.id);
        info!(shard = shard.id.0, replica = tenant.replica.0, "replica forgotten: it has left its shard");
        Ok(())
    }

    async fn close_replica(&self, shard: Shard) {
        self.0.shards.send_modify(|shards| {
            shards.remove(&shard.id());
        });
        self.transfer_shard(&shard).await;
        shard.group().shutdown().await;
        info!(
            shard = shard.id().0,
            replica = shard.replica().0,
            "replica closed: it has no place here any more"
        );
    }

    /// Adapts the members of the groups that are led on this server to the topology.
    async fn drive_members(self) {
        let mut turn = tokio::time::interval(TURN);
        turn.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let mut told = BTreeMap::new();
        // Shards whose members need no change, with the topology version and the members for which that was found.
        let mut settled: BTreeMap<ShardId, (u64, Arc<BTreeMap<u64, Member>>)> = BTreeMap::new();
        loop {
            turn.tick().await;
            turn.reset_at(self.environment().next_turn(TURN));
            let Some(view) = self.view() else { continue };
            let mut led = self.led();
            told.retain(|id, _| led.iter().any(|shard| shard.id() == *id));
            let version = view.topology.version;
            led.retain(|shard| {
                let status = shard.status();
                !status.forgetful.is_empty()
                    || settled
                        .get(&shard.id())
                        .is_none_or(|(of, members)| *of != version || !Arc::ptr_eq(members, &status.members))
            });
            let outcomes = led.iter().map(async |shard| {
                let members = shard.status().members.clone();
                (members, self.drive_group(&view.topology, shard).await)
            });
            let outcomes = futures::future::join_all(outcomes).await;
            for (shard, (members, outcome)) in led.iter().map(Shard::id).zip(outcomes) {
                match outcome {
                    Ok(is_settled) => {
                        told.remove(&shard);
                        if is_settled {
                            settled.insert(shard, (version, members));
                        }
                    }
                    // Log each reason once.
                    Err(reason) if told.get(&shard) == Some(&reason) => {}
                    Err(reason) => {
                        info!(shard = shard.0, reason, "members are not as the topology has them yet");
                        told.insert(shard, reason);
                    }
                }
            }
        }
    }

    /// Takes the next steps towards the members that the topology lists. Returns `true` when no step was left.
    async fn drive_group(&self, topology: &Topology, shard: &Shard) -> Result<bool, String> {
        let Some(placed) = topology.shard(shard.id()) else { return Ok(false) };
        let me = shard.replica();
        for (replica, why) in &shard.status().forgetful {
            if let Some(forgetful) = placed.replicas.iter().find(|placed| placed.id.0 == *replica) {
                self.report_lost_data(topology, forgetful.server, why).await;
            }
        }
        let mut target = members(topology, placed);
        let known = shard.status().members.clone();
        let highest = known.keys().next_back().copied();
        // Replica ids only grow. So the topology is old if the group has members that it does not know yet, or if it
        // lists a replica that the group has already removed.
        let old = highest > Some(topology.last_replica().0)
            || target.keys().any(|replica| !known.contains_key(replica) && Some(*replica) < highest);
        // A leader that has to leave stays a voter until another replica leads.
        let leaves =
            placed.replicas.iter().find(|replica| replica.id == me && replica.stage == Stage::Outgoing);
        if let Some(leaver) = leaves {
            let server = topology.server(leaver.server).ok_or("it is on no server")?;
            target.insert(me.0, Member { server: server.id.0, addr: server.peer_addr() });
        }
        if old || !target.contains_key(&me.0) {
            return Ok(false);
        }
        match shard.group().set_members(&target, STEP_TIMEOUT).await {
            Ok(()) => {}
            // Another leader, or the next turn, continues.
            Err(MembershipError::NotLeader { .. } | MembershipError::InProgress) => return Ok(false),
            Err(MembershipError::Lagging { replica, .. }) => {
                return Err(format!("replica {replica} does not have all data yet"));
            }
            Err(error) => return Err(error.to_string()),
        }
        if leaves.is_some() {
            return self.hand_on(placed, shard).await.map(|()| false);
        }
        let from_server = self.server().server_id.map_or(0, |id| id.0);
        let (cluster_id, id) = (topology.cluster_id.clone(), u32::from(placed.id.0));
        let mut is_settled = true;
        for replica in &placed.replicas {
            let call = match replica.stage {
                Stage::Founder | Stage::Member => continue,
                Stage::Joining | Stage::Incoming => {
                    info!(shard = id, replica = replica.id.0, "replica has all data and votes");
                    let (cluster_id, replica) = (cluster_id.clone(), replica.id.0);
                    Call::Joined(rpc::JoinedRequest { cluster_id, from_server, shard: id, replica })
                }
                Stage::Outgoing => {
                    info!(shard = id, replica = replica.id.0, "replica votes no more");
                    let left = rpc::ReplicaLeft { shard: id, replica: replica.id.0 };
                    let change = Some(rpc::change_request::Change::Left(left));
                    Call::Change(rpc::ChangeRequest { cluster_id: cluster_id.clone(), from_server, change })
                }
            };
            self.ask_meta(topology, call).await?;
            is_settled = false;
        }
        Ok(is_settled)
    }

    /// Transfers the leadership away from a replica that leaves its shard: to the preferred leader, if it was heard lately.
    async fn hand_on(&self, placed: &kvorum_cluster::Shard, shard: &Shard) -> Result<(), String> {
        let silence = self.silence();
        let mut transfer_targets =
            placed.members().filter(|replica| self.heard_within(replica.server, silence));
        let transfer_target =
            transfer_targets.next().ok_or("nobody is there to lead in the place of one that leaves")?.id;
        self.record_transfer(shard.id(), TransferReason::Leaves);
        shard.transfer_leader(transfer_target.0).await.map_err(|error| error.to_string())?;
        info!(
            shard = placed.id.0,
            transfer_target = transfer_target.0,
            "leadership handed on by a replica that leaves"
        );
        Ok(())
    }

    /// Requests a new replica in the place of this one, until the request succeeds. The caller has to ensure that the
    /// replica serves no clients until then.
    pub(crate) fn request_replacement(&self, shard: &Shard, why: String) {
        self.request(shard.id(), shard.replica(), why);
    }

    fn request(&self, shard: ShardId, replica: ReplicaId, why: String) {
        {
            let mut wanted = self.0.requests.wanted.lock();
            if wanted.get(&shard).is_some_and(|known| known.replica >= replica) {
                return;
            }
            wanted.insert(shard, Request { replica, why: why.clone(), refusal: None });
        }
        warn!(shard = shard.0, replica = replica.0, why, "a new replica is wanted in the place of this one");
    }

    /// The replicas on this server that cannot be opened.
    pub(crate) fn unopened(&self) -> Vec<Unopened> {
        let wanted = self.0.requests.wanted.lock();
        let unopened = wanted.iter().filter(|(shard, request)| {
            self.shard(**shard).is_none_or(|open| open.replica() != request.replica)
        });
        unopened
            .map(|(&shard, Request { replica, why, refusal })| Unopened {
                shard,
                replica: *replica,
                why: match refusal {
                    None => why.clone(),
                    Some(refusal) => format!("{why}; not replaced yet: {refusal}"),
                },
            })
            .collect()
    }

    /// Dismisses the doubts about logs on this server. Their replicas are opened with the data that are left.
    pub(crate) fn trust_logs(&self, shard: Option<ShardId>, by: &str) -> Result<Vec<ShardId>, String> {
        let view = self.view().ok_or("this server belongs to no cluster")?;
        let mut trusted = Vec::new();
        for doubtful in self.unopened() {
            let placed = view
                .topology
                .shard(doubtful.shard)
                .filter(|_| shard.is_none_or(|shard| shard == doubtful.shard));
            let Some(group) = placed.map(|placed| placed.group) else { continue };
            let tenant = self.0.running.tenant(group);
            if tenant.is_none_or(|tenant| tenant.replica != doubtful.replica || tenant.doubt.is_none()) {
                continue;
            }
            self.0.running.trust(group, by, self.wall_ms()).map_err(|error| error.to_string())?;
            self.0.requests.wanted.lock().remove(&doubtful.shard);
            warn!(
                shard = doubtful.shard.0,
                replica = doubtful.replica.0,
                by,
                doubt = doubtful.why,
                "an operator trusts a log that may have lost acknowledged writes"
            );
            trusted.push(doubtful.shard);
        }
        if trusted.is_empty() {
            return Err(match shard {
                Some(shard) => format!("no log of shard {shard} is in doubt on this server"),
                None => "no log is in doubt on this server".to_owned(),
            });
        }
        self.0.requests.changed.notify_one();
        Ok(trusted)
    }

    /// Sends the requests for new replicas to the leader of the meta group until the topology has them.
    async fn drive_requests(self, me: ServerId) {
        let mut turn = tokio::time::interval(REQUEST_PAUSE);
        turn.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            turn.tick().await;
            let Some(view) = self.view() else { continue };
            let wanted = self.0.requests.wanted.lock().clone();
            for (id, request) in wanted {
                let named = view.topology.shard(id).and_then(|shard| shard.replica_on(me));
                let refusal = if named.is_none_or(|named| named.id > request.replica) {
                    None
                } else {
                    let ask = rpc::ReplaceRequest {
                        cluster_id: view.topology.cluster_id.clone(),
                        from_server: me.0,
                        shard: id.0.into(),
                        replica: request.replica.0,
                        why: request.why.clone(),
                    };
                    match self.ask_meta(&view.topology, Call::Replace(ask)).await {
                        // The new topology will arrive soon.
                        Ok(_) => continue,
                        Err(refusal) => Some(refusal),
                    }
                };
                let mut wanted = self.0.requests.wanted.lock();
                let Some(known) = wanted.get_mut(&id).filter(|known| known.replica == request.replica) else {
                    continue;
                };
                match refusal {
                    None => _ = wanted.remove(&id),
                    Some(refusal) if known.refusal.as_ref() == Some(&refusal) => {}
                    Some(refusal) => {
                        warn!(shard = id.0, replica = request.replica.0, refusal, "not replaced yet");
                        known.refusal = Some(refusal);
                    }
                }
            }
        }
    }

    pub(crate) async fn ask_meta(&self, topology: &Topology, call: Call) -> Result<Answer, String> {
        let leader = self.meta_group().and_then(|group| group.status().borrow().leader);
        let leader = ServerId(leader.ok_or("the meta group has no leader")?);
        let timeout = self.second_look() + ASK_TIMEOUT;
        if self.server().server_id == Some(leader) {
            let answer = tokio::time::timeout(timeout, self.answer(call)).await;
            return answer.map_err(|_| "no majority of the meta group answered in time")?;
        }
        let server = topology.server(leader).ok_or_else(|| format!("there is no server {leader}"))?;
        let answer = self.peer_rpc().call(leader, &server.peer_addr(), call, timeout).await;
        answer.map_err(|error| error.to_string())
    }

    /// Records that a replica announced that it leads its shard and holds the lease.
    pub(crate) fn learn_serving(&self, shard: ShardId, replica: ReplicaId) {
        self.0.requests.serving.lock().insert(shard, (replica, self.now()));
    }

    /// The replica that leads a shard and serves, if it announced that very lately.
    fn serving(&self, shard: ShardId) -> Option<ReplicaId> {
        if let Some(here) = self.shard(shard).filter(|here| here.serves_for_sure()) {
            return Some(here.replica());
        }
        let (replica, heard) = self.0.requests.serving.lock().get(&shard).copied()?;
        (self.now().saturating_sub(heard) <= self.silence()).then_some(replica)
    }

    /// Whether another replica leads the shard and serves. Checks twice, because a leader that has just died still counts the first time.
    async fn is_led_without(&self, shard: ShardId, replica: ReplicaId) -> bool {
        for pause in [Duration::ZERO, self.second_look()] {
            tokio::time::sleep(pause).await;
            if self.serving(shard).is_none_or(|leader| leader == replica) {
                return false;
            }
        }
        true
    }

    /// A server that was not heard for this long counts as absent.
    pub(crate) fn silence(&self) -> Duration {
        Duration::from_millis(self.config().timing.election_max_ms)
    }

    /// A leader that has just died does not count as heard any more after this time.
    fn second_look(&self) -> Duration {
        self.silence() + 2 * TURN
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
        if !self.is_led_without(shard, replica).await {
            return Err("the shard has no leader without it".to_owned());
        }
        let view = self.view_of(&request.cluster_id)?;
        let command = MetaCommand::ReplaceReplica {
            shard,
            old: replica,
            server: from,
            id_seed: self.environment().draw(),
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

    fn view_of(&self, cluster_id: &str) -> Result<Arc<kvorum_cluster::View>, String> {
        self.view().filter(|view| view.topology.cluster_id == cluster_id).ok_or("another cluster".to_owned())
    }

    pub(crate) async fn change_topology(
        &self,
        topology: &Topology,
        command: &MetaCommand,
    ) -> Result<(), String> {
        let group = self.meta_group().filter(|group| group.status().borrow().ready);
        let group = group.ok_or("this server does not lead the meta group")?;
        if command.applied_to(topology).map_err(|refusal| refusal.to_string())?.is_none() {
            return Ok(());
        }
        meta::propose(&group, command).await.map_err(|error| error.to_string())?;
        debug!(command = meta::name(command), "proposed");
        Ok(())
    }
}

fn named(shard: u32, replica: u64) -> Result<(ShardId, ReplicaId), String> {
    let shard = u16::try_from(shard).map_err(|_| format!("there is no shard {shard}"))?;
    Ok((ShardId(shard), ReplicaId(replica)))
}

#[cfg(test)]
mod tests;
