//! Transfers leaderships, on request and before the server stops.

use super::HandoverError;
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
    /// See [`HandoverError`].
    pub fn transfer(
        &self,
        shard: ShardId,
        to: Option<ReplicaId>,
    ) -> BoxFuture<'_, Result<ReplicaId, HandoverError>> {
        Box::pin(async move {
            let node = self.clone();
            // The transfer runs in its own task, so it continues when the caller stops waiting.
            let transfer = self.0.handle.spawn(async move { node.transfer_when_named(shard, to).await });
            transfer.await.unwrap_or_else(|error| Err(HandoverError::Failed(error.to_string())))
        })
    }

    /// One transfer may follow another at once: it waits for the last leader to be named, and returns when the next one is.
    async fn transfer_when_named(
        &self,
        id: ShardId,
        to: Option<ReplicaId>,
    ) -> Result<ReplicaId, HandoverError> {
        let mut looks = 0;
        let leader = loop {
            match self.transfer_by_leader(id, to).await {
                Err(HandoverError::NoLeader) if to.is_some() && looks < LOOKS => looks += 1,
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
    ) -> Result<ReplicaId, HandoverError> {
        let view = self.view().ok_or(HandoverError::NoSuchShard)?;
        let spec = view.topology.shard(id).ok_or(HandoverError::NoSuchShard)?;
        if let Some(shard) = self.shard(id)
            && shard.status().role == Role::Leader
        {
            return self.transfer_here(&shard, to).await;
        }
        let leader = view.leader(spec).ok_or_else(|| self.without_leader(spec))?;
        let server = view.topology.server(leader.server).ok_or(HandoverError::NoLeader)?;
        if Some(server.id) == self.server().server_id {
            return Err(self.without_leader(spec));
        }
        let request = rpc::TransferRequest {
            shard: id.0.into(),
            to_replica: to.map_or(0, |to| to.0),
            cluster_id: view.topology.cluster_id.clone(),
        };
        let call = Call::Transfer(request);
        match self.contact().call(server.id, &server.peer_addr(), call, ASK_TIMEOUT).await {
            Ok(Answer::Transfer(reply)) => Ok(ReplicaId(reply.replica)),
            Ok(_) => Err(HandoverError::Failed("an answer to another question".to_owned())),
            Err(error) => Err(HandoverError::from_words(error.to_string())),
        }
    }

    /// The reason why a shard without a leader cannot be handed over.
    fn without_leader(&self, shard: &kvorum_cluster::Shard) -> HandoverError {
        let own = self.server().server_id;
        let is_here = |server| Some(server) == own || self.heard_within(server, self.silence());
        let here = shard.replicas.iter().filter(|replica| is_here(replica.server)).count();
        if here > shard.replicas.len() / 2 { HandoverError::NoLeader } else { HandoverError::NoHeir }
    }

    /// Answers another server or an operator.
    pub(crate) async fn answer_transfer(
        &self,
        request: rpc::TransferRequest,
    ) -> Result<rpc::TransferReply, HandoverError> {
        let own = self.server().cluster_id;
        if !request.cluster_id.is_empty() && own.as_deref() != Some(&*request.cluster_id) {
            return Err(HandoverError::Failed("another cluster".to_owned()));
        }
        let id = u16::try_from(request.shard).map_err(|_| HandoverError::NoSuchShard)?;
        let shard = self.shard(ShardId(id)).ok_or(HandoverError::NoSuchShard)?;
        let to = (request.to_replica > 0).then_some(ReplicaId(request.to_replica));
        let replica = self.transfer_here(&shard, to).await?;
        Ok(rpc::TransferReply { replica: replica.0 })
    }

    /// The replicas that can take over from leader `me`: voters on other servers that were heard lately.
    fn heirs<'a>(&'a self, status: &'a Status, me: ReplicaId) -> impl Iterator<Item = u64> + 'a {
        status.voters.iter().copied().filter(move |replica| {
            let server = status.members.get(replica).map(|member| ServerId(member.server));
            *replica != me.0 && server.is_some_and(|server| self.heard_within(server, self.silence()))
        })
    }

    /// The best replica to take over from leader `me`: the one with most of the log, if possible one with room on its disk.
    pub(crate) fn heir(&self, status: &Status, me: ReplicaId) -> Option<u64> {
        let has_room = |replica: &u64| {
            status.members.get(replica).is_some_and(|member| !self.has_full_disk(ServerId(member.server)))
        };
        self.heirs(status, me).max_by_key(|replica| (has_room(replica), status.matched.get(replica)))
    }

    /// Transfers the leadership of a shard that is led by this server.
    async fn transfer_here(&self, shard: &Shard, to: Option<ReplicaId>) -> Result<ReplicaId, HandoverError> {
        let Some(_place) = self.0.handovers.begin(shard.id()) else { return Err(HandoverError::InProgress) };
        let status = shard.status();
        let me = shard.replica();
        if status.role != Role::Leader {
            return Err(HandoverError::NoLeader);
        }
        let target = match to {
            Some(to) if to == me => return Ok(me),
            Some(to) => {
                let fit = self.heirs(&status, me).any(|heir| heir == to.0);
                fit.then_some(to.0).ok_or(HandoverError::NotReady)?
            }
            None => self.heir(&status, me).ok_or(HandoverError::NoHeir)?,
        };
        self.note_transfer(shard.id(), TransferReason::Request);
        match shard.transfer_leader(target).await {
            Ok(()) => {
                info!(shard = shard.id().0, target, "leadership handed over");
                self.environment().spawn(self.clone().prefer(shard.id(), ReplicaId(target)));
                Ok(ReplicaId(target))
            }
            Err(TransferError::Behind { .. } | TransferError::NotVoter { .. }) => {
                Err(if to.is_some() { HandoverError::NotReady } else { HandoverError::NoHeir })
            }
            Err(TransferError::NotLeader { .. }) => Err(HandoverError::NoLeader),
            Err(error) => Err(HandoverError::Failed(error.to_string())),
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
    pub fn is_handing_over(&self, shard: ShardId) -> bool {
        self.0.handovers.0.lock().contains(&shard)
    }
}
