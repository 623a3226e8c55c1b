//! Planned leader transfers: an operator or a client asks any server to transfer a shard's leadership to another replica.
//!
//! The transfer is Raft's own, so no acknowledged write is lost, and requests can safely be repeated. Only the leader's
//! server can start a transfer; other servers ask it to.

use crate::control::{ControlError, Rejection};
use crate::local::LocalServer;
use crate::local::capacity::Resources;
use crate::local::views::Views;
use crate::meta::changes::MetaChanges;
use crate::peer::handles::ServerHandles;
use crate::peer::liveness::Peers;
use crate::shard::Shard;
use crate::shard::registry::Shards;
use futures::FutureExt;
use futures::future::BoxFuture;
use kvorum_cluster::{ReplicaId, ServerId, ShardId};
use kvorum_proto::admin as rpc;
use kvorum_proto::admin::change_request::Change;
use kvorum_raft::{Role, Status, TransferError};
use kvorum_replica::LeaderTransferError;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::runtime::Handle;
use tracing::{error, info, warn};

/// Time-out of the request to the leader's server.
const ASK_TIMEOUT: Duration = Duration::from_secs(5);

/// A new leader is named a moment after its election, when it serves. A transfer waits for that so many times, with this pause.
const LOOKS: u32 = 100;
const LOOK: Duration = Duration::from_millis(2);

/// Pause between two attempts to transfer a leadership.
const TRANSFER_PAUSE: Duration = Duration::from_millis(20);

/// Time-out for the transfer of a shard's leadership when its replica stops.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(2);

/// A transfer takes less time than this. An older reason does not belong to a new leader.
const TRANSFER_TIME: Duration = Duration::from_secs(5);

/// Transfers leaderships, on request and before a replica stops.
pub(crate) struct LeaderTransfers {
    local: Arc<LocalServer>,
    views: Arc<Views>,
    shards: Arc<Shards>,
    resources: Arc<Resources>,
    peers: Arc<Peers>,
    changes: Arc<MetaChanges>,
    /// The runtime for administration.
    runtime: Handle,
    in_progress: InProgress,
    /// When and why the leadership of each shard was last transferred.
    reasons: Mutex<BTreeMap<ShardId, (Duration, TransferReason)>>,
}

impl LeaderTransfers {
    pub(crate) fn new(
        handles: &ServerHandles,
        resources: Arc<Resources>,
        changes: Arc<MetaChanges>,
        runtime: Handle,
    ) -> LeaderTransfers {
        let ServerHandles { local, views, shards, peers } = handles.clone();
        LeaderTransfers {
            local,
            views,
            shards,
            resources,
            peers,
            changes,
            runtime,
            in_progress: InProgress::default(),
            reasons: Mutex::default(),
        }
    }

    /// Transfers the leadership of a shard to replica `to`. Without `to`, it goes to the follower that lags least among
    /// those that were heard lately. Any server accepts this call. Returns the new leader.
    pub(crate) fn transfer(
        self: &Arc<Self>,
        shard: ShardId,
        to: Option<ReplicaId>,
    ) -> BoxFuture<'_, Result<ReplicaId, LeaderTransferError>> {
        Box::pin(async move {
            let transfers = Arc::clone(self);
            // The transfer runs in its own task, so it continues when the caller stops waiting.
            let transfer = self.runtime.spawn(async move { transfers.transfer_when_named(shard, to).await });
            transfer.await.unwrap_or_else(|error| Err(LeaderTransferError::Failed(error.to_string())))
        })
    }

    /// One transfer may follow another at once: it waits for the last leader to be named, and returns when the next one is.
    async fn transfer_when_named(
        &self,
        id: ShardId,
        to: Option<ReplicaId>,
    ) -> Result<ReplicaId, LeaderTransferError> {
        let mut looks = 0;
        let leader = loop {
            match self.transfer_by_leader(id, to).await {
                Err(LeaderTransferError::NoLeader) if to.is_some() && looks < LOOKS => looks += 1,
                outcome => break outcome?,
            }
            tokio::time::sleep(LOOK).await;
        };
        let named = || self.views.current().and_then(|view| Some(view.leader(view.topology.shard(id)?)?.id));
        for _ in 0..LOOKS {
            if named() == Some(leader) {
                break;
            }
            tokio::time::sleep(LOOK).await;
        }
        Ok(leader)
    }

    async fn transfer_by_leader(
        &self,
        id: ShardId,
        to: Option<ReplicaId>,
    ) -> Result<ReplicaId, LeaderTransferError> {
        let view = self.views.current().ok_or(LeaderTransferError::NoSuchShard)?;
        let spec = view.topology.shard(id).ok_or(LeaderTransferError::NoSuchShard)?;
        if let Some(shard) = self.shards.get(id)
            && shard.status().role == Role::Leader
        {
            return self.transfer_here(&shard, to).await;
        }
        let leader = view.leader(spec).ok_or_else(|| self.without_leader(spec))?;
        let server = view.topology.server(leader.server).ok_or(LeaderTransferError::NoLeader)?;
        if Some(server.id) == self.local.identity().server_id {
            return Err(self.without_leader(spec));
        }
        let request = rpc::TransferRequest {
            shard: id.0.into(),
            to_replica: to.map_or(0, |to| to.0),
            cluster_id: view.topology.cluster_id.clone(),
        };
        let reply = self.peers.rpc().call(server.id, &server.peer_addr(), request, ASK_TIMEOUT).await?;
        Ok(ReplicaId(reply.replica))
    }

    /// The reason why a shard without a leader cannot be handed over.
    fn without_leader(&self, shard: &kvorum_cluster::Shard) -> LeaderTransferError {
        let own = self.local.identity().server_id;
        let is_here = |server| Some(server) == own || self.peers.is_present(server);
        let here = shard.replicas.iter().filter(|replica| is_here(replica.server)).count();
        if here > shard.replicas.len() / 2 {
            LeaderTransferError::NoLeader
        } else {
            LeaderTransferError::NoTarget
        }
    }

    /// Answers another server or an operator.
    pub(crate) async fn answer_transfer(
        &self,
        request: rpc::TransferRequest,
    ) -> Result<rpc::TransferReply, ControlError> {
        let own = self.local.identity().cluster_id;
        if !request.cluster_id.is_empty() && own.as_deref() != Some(&*request.cluster_id) {
            return Err(Rejection::WrongCluster.into());
        }
        let id = u16::try_from(request.shard).map_err(|_| LeaderTransferError::NoSuchShard)?;
        let shard = self.shards.get(ShardId(id)).ok_or(LeaderTransferError::NoSuchShard)?;
        let to = (request.to_replica > 0).then_some(ReplicaId(request.to_replica));
        let replica = self.transfer_here(&shard, to).await?;
        Ok(rpc::TransferReply { replica: replica.0 })
    }

    /// The replicas that can take over from leader `me`: voters on other servers that were heard lately.
    fn transfer_targets<'a>(&'a self, status: &'a Status, me: ReplicaId) -> impl Iterator<Item = u64> + 'a {
        status.voters.iter().copied().filter(move |replica| {
            let server = status.members.get(replica).map(|member| ServerId(member.server));
            *replica != me.0 && server.is_some_and(|server| self.peers.is_present(server))
        })
    }

    /// The best replica to take over from leader `me`: the one with most of the log, if possible one with room on its disk.
    pub(crate) fn transfer_target(&self, status: &Status, me: ReplicaId) -> Option<u64> {
        let has_room = |replica: &u64| {
            status
                .members
                .get(replica)
                .is_some_and(|member| !self.resources.has_full_disk(ServerId(member.server)))
        };
        self.transfer_targets(status, me)
            .max_by_key(|replica| (has_room(replica), status.matched.get(replica)))
    }

    /// Transfers the leadership of a shard that is led by this server.
    async fn transfer_here(
        &self,
        shard: &Shard,
        to: Option<ReplicaId>,
    ) -> Result<ReplicaId, LeaderTransferError> {
        let Some(_place) = self.begin(shard.id()) else {
            return Err(LeaderTransferError::InProgress);
        };
        let status = shard.status();
        let me = shard.replica();
        if status.role != Role::Leader {
            return Err(LeaderTransferError::NoLeader);
        }
        let target = match to {
            Some(to) if to == me => return Ok(me),
            Some(to) => {
                let fit = self.transfer_targets(&status, me).any(|transfer_target| transfer_target == to.0);
                fit.then_some(to.0).ok_or(LeaderTransferError::NotReady)?
            }
            None => self.transfer_target(&status, me).ok_or(LeaderTransferError::NoTarget)?,
        };
        self.record_transfer(shard.id(), TransferReason::Request);
        match shard.transfer_leader(target).await {
            Ok(()) => {
                info!(shard = shard.id().0, target, "leadership transferred");
                self.local.environment().spawn(prefer(
                    Arc::clone(&self.changes),
                    shard.id(),
                    ReplicaId(target),
                ));
                Ok(ReplicaId(target))
            }
            Err(TransferError::Behind { .. } | TransferError::NotVoter { .. }) => {
                Err(if to.is_some() { LeaderTransferError::NotReady } else { LeaderTransferError::NoTarget })
            }
            Err(TransferError::NotLeader { .. }) => Err(LeaderTransferError::NoLeader),
            Err(error) => Err(LeaderTransferError::Failed(error.to_string())),
        }
    }

    /// Transfers all leaderships of this server to other servers that can take them. Returns after a bounded time.
    pub(crate) fn transfer_leadership(self: &Arc<Self>) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let transfers = Arc::clone(self);
            let transferred = self.runtime.spawn(async move {
                let shards = transfers.shards.all();
                futures::future::join_all(shards.iter().map(|shard| transfers.transfer_shard(shard))).await;
            });
            if let Err(error) = transferred.await {
                error!(%error, "leadership transfers failed");
            }
        })
    }

    /// Transfers a shard's leadership to the follower that has most of the log, if this replica leads.
    pub(crate) async fn transfer_shard(&self, shard: &Shard) {
        let deadline = self.local.now() + TRANSFER_TIMEOUT;
        while self.local.now() < deadline {
            let status = shard.status();
            let me = shard.replica();
            if status.leader != Some(me.0) || status.failed.is_some() {
                return;
            }
            // Write the clock even when no other replica can lead: after a restart, the shard continues from that time.
            shard.write_clock().await;
            let Some(target) = self.transfer_target(&status, me) else { return };
            self.record_transfer(shard.id(), TransferReason::Shutdown);
            match shard.group().transfer_leader(target).await {
                Ok(()) => info!(shard = shard.id().0, target, "leadership transferred"),
                Err(error) => warn!(shard = shard.id().0, target, %error, "cannot transfer leadership"),
            }
            tokio::time::sleep(TRANSFER_PAUSE).await;
        }
    }

    /// Whether this server is transferring the leadership of the shard.
    pub(crate) fn is_transferring(&self, shard: ShardId) -> bool {
        self.in_progress.0.lock().contains(&shard)
    }

    /// Notes why this server is about to transfer the leadership of a shard.
    pub(crate) fn record_transfer(&self, shard: ShardId, reason: TransferReason) {
        let (now, mut reasons) = (self.local.now(), self.reasons.lock());
        reasons.retain(|_, (at, _)| now.saturating_sub(*at) < TRANSFER_TIME);
        reasons.insert(shard, (now, reason));
    }

    /// Why this server transferred the leadership of a shard, if it did so within the last seconds.
    pub(crate) fn transfer_reason(&self, shard: ShardId) -> Option<TransferReason> {
        let (at, reason) = self.reasons.lock().get(&shard).copied()?;
        (self.local.now().saturating_sub(at) < TRANSFER_TIME).then_some(reason)
    }

    /// Marks a shard as being transferred until the guard is dropped; `None` when it is marked already.
    pub(crate) fn begin(&self, shard: ShardId) -> Option<Begun<'_>> {
        self.in_progress.begin(shard)
    }
}

/// Makes a replica that was requested as leader the preferred leader, too. Otherwise the leadership would soon
/// return to the former preferred leader.
fn prefer(changes: Arc<MetaChanges>, shard: ShardId, replica: ReplicaId) -> BoxFuture<'static, ()> {
    let prefer = rpc::Prefer { shard: shard.0.into(), replica: replica.0 };
    async move {
        if let Err(reason) = changes.change(Change::Prefer(prefer)).await {
            warn!(
                shard = shard.0, replica = replica.0, %reason,
                "cannot record the new leader as the preferred leader"
            );
        }
    }
    .boxed()
}

/// Why a leader transferred its leadership.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum TransferReason {
    /// So that leaders are spread evenly, or the preferred replica leads.
    Balance,
    /// An operator or a client asked for it.
    Request,
    /// The server stops.
    Shutdown,
    /// The server's disk is full.
    DiskFull,
    /// The replica leaves its shard.
    Leaves,
}

/// The shards whose leadership is being transferred.
#[derive(Default)]
struct InProgress(Mutex<BTreeSet<ShardId>>);

pub(crate) struct Begun<'a>(&'a InProgress, ShardId);

impl InProgress {
    fn begin(&self, shard: ShardId) -> Option<Begun<'_>> {
        // Create the guard only for the first transfer, because dropping a guard removes the shard from the set.
        let is_first = self.0.lock().insert(shard);
        is_first.then(|| Begun(self, shard))
    }
}

impl Drop for Begun<'_> {
    fn drop(&mut self) {
        self.0.0.lock().remove(&self.1);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_leader_transfer_of_a_shard_at_a_time() {
        let transfers = InProgress::default();
        let begun = transfers.begin(ShardId(1));
        assert!(begun.is_some() && transfers.begin(ShardId(1)).is_none());
        assert!(transfers.begin(ShardId(1)).is_none(), "one that was refused ends nothing");
        assert!(transfers.begin(ShardId(2)).is_some());
        drop(begun);
        assert!(transfers.begin(ShardId(1)).is_some());
    }
}
