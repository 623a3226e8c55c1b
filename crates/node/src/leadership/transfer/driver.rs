//! Transfers leaderships, on request and before the server stops.

use super::LeaderTransferError;
use crate::node::Node;
use crate::peer::console::TransferReason;
use crate::peer::rpc::{Answer, Call};
use crate::shard::Shard;
use futures::FutureExt;
use futures::future::BoxFuture;
use kvorum_cluster::{ReplicaId, ServerId, ShardId};
use kvorum_proto::admin::{self as rpc, change_request::Change};
use kvorum_raft::{Role, Status, TransferError};
use std::time::Duration;
use tracing::{info, warn};

/// Time-out of the request to the leader's server.
const ASK_TIMEOUT: Duration = Duration::from_secs(5);

/// A new leader is named a moment after its election, when it serves. A transfer waits for that so many times, with this pause.
const LOOKS: u32 = 100;
const LOOK: Duration = Duration::from_millis(2);

impl Node {
    /// Transfers the leadership of a shard to replica `to`. Without `to`, it goes to the follower that lags least among
    /// those that were heard lately. Any server accepts this call. Returns the new leader.
    ///
    /// # Errors
    /// See [`LeaderTransferError`].
    pub fn transfer(
        &self,
        shard: ShardId,
        to: Option<ReplicaId>,
    ) -> BoxFuture<'_, Result<ReplicaId, LeaderTransferError>> {
        Box::pin(async move {
            let node = self.clone();
            // The transfer runs in its own task, so it continues when the caller stops waiting.
            let transfer = self.0.handle.spawn(async move { node.transfer_when_named(shard, to).await });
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
        let named = || self.view().and_then(|view| Some(view.leader(view.topology.shard(id)?)?.id));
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
        let view = self.view().ok_or(LeaderTransferError::NoSuchShard)?;
        let spec = view.topology.shard(id).ok_or(LeaderTransferError::NoSuchShard)?;
        if let Some(shard) = self.shard(id)
            && shard.status().role == Role::Leader
        {
            return self.transfer_here(&shard, to).await;
        }
        let leader = view.leader(spec).ok_or_else(|| self.without_leader(spec))?;
        let server = view.topology.server(leader.server).ok_or(LeaderTransferError::NoLeader)?;
        if Some(server.id) == self.server().server_id {
            return Err(self.without_leader(spec));
        }
        let request = rpc::TransferRequest {
            shard: id.0.into(),
            to_replica: to.map_or(0, |to| to.0),
            cluster_id: view.topology.cluster_id.clone(),
        };
        let call = Call::Transfer(request);
        match self.peer_rpc().call(server.id, &server.peer_addr(), call, ASK_TIMEOUT).await {
            Ok(Answer::Transfer(reply)) => Ok(ReplicaId(reply.replica)),
            Ok(_) => Err(LeaderTransferError::Failed("an answer to another question".to_owned())),
            Err(error) => Err(LeaderTransferError::from_words(error.to_string())),
        }
    }

    /// The reason why a shard without a leader cannot be handed over.
    fn without_leader(&self, shard: &kvorum_cluster::Shard) -> LeaderTransferError {
        let own = self.server().server_id;
        let is_here = |server| Some(server) == own || self.heard_within(server, self.silence());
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
    ) -> Result<rpc::TransferReply, LeaderTransferError> {
        let own = self.server().cluster_id;
        if !request.cluster_id.is_empty() && own.as_deref() != Some(&*request.cluster_id) {
            return Err(LeaderTransferError::Failed("another cluster".to_owned()));
        }
        let id = u16::try_from(request.shard).map_err(|_| LeaderTransferError::NoSuchShard)?;
        let shard = self.shard(ShardId(id)).ok_or(LeaderTransferError::NoSuchShard)?;
        let to = (request.to_replica > 0).then_some(ReplicaId(request.to_replica));
        let replica = self.transfer_here(&shard, to).await?;
        Ok(rpc::TransferReply { replica: replica.0 })
    }

    /// The replicas that can take over from leader `me`: voters on other servers that were heard lately.
    fn transfer_targets<'a>(&'a self, status: &'a Status, me: ReplicaId) -> impl Iterator<Item = u64> + 'a {
        status.voters.iter().copied().filter(move |replica| {
            let server = status.members.get(replica).map(|member| ServerId(member.server));
            *replica != me.0 && server.is_some_and(|server| self.heard_within(server, self.silence()))
        })
    }

    /// The best replica to take over from leader `me`: the one with most of the log, if possible one with room on its disk.
    pub(crate) fn transfer_target(&self, status: &Status, me: ReplicaId) -> Option<u64> {
        let has_room = |replica: &u64| {
            status.members.get(replica).is_some_and(|member| !self.has_full_disk(ServerId(member.server)))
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
        let Some(_place) = self.0.transfers.begin(shard.id()) else {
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
                info!(shard = shard.id().0, target, "leadership handed over");
                self.environment().spawn(self.clone().prefer(shard.id(), ReplicaId(target)));
                Ok(ReplicaId(target))
            }
            Err(TransferError::Behind { .. } | TransferError::NotVoter { .. }) => {
                Err(if to.is_some() { LeaderTransferError::NotReady } else { LeaderTransferError::NoTarget })
            }
            Err(TransferError::NotLeader { .. }) => Err(LeaderTransferError::NoLeader),
            Err(error) => Err(LeaderTransferError::Failed(error.to_string())),
        }
    }

    /// Makes a replica that was requested as leader the preferred leader, too. Otherwise the leadership would soon
    /// return to the former preferred leader.
    fn prefer(self, shard: ShardId, replica: ReplicaId) -> BoxFuture<'static, ()> {
        let prefer = rpc::Prefer { shard: shard.0.into(), replica: replica.0 };
        async move {
            if let Err(reason) = self.change(Change::Prefer(prefer)).await {
                warn!(
                    shard = shard.0,
                    replica = replica.0,
                    reason,
                    "leads now, and is not the preferred leader"
                );
            }
        }
        .boxed()
    }

    /// Whether this server is transferring the leadership of the shard.
    pub fn is_transferring(&self, shard: ShardId) -> bool {
        self.0.transfers.0.lock().contains(&shard)
    }
}
