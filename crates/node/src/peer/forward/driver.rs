//! Sends batches of clients to the leader, and runs those that other servers send.

use super::{ForwardError, ForwardedReplies, RunsForwarded};
use crate::node::Node;
use crate::peer::rpc::{Answer, Call, CallError};
use crate::shard::batch::Batch;
use bytes::Bytes;
use kvorum_cluster::{ReplicaId, ShardId};
use kvorum_proto::admin::{self as rpc, forward_reply::Outcome};
use std::sync::Arc;
use std::time::Duration;

/// The most bytes of commands in one forwarded batch. A gRPC message holds 4 MiB.
const FORWARD_BYTES: usize = 2 << 20;

/// Added to the write time-out for the way to the leader and back.
const TRAVEL: Duration = Duration::from_secs(1);

impl Node {
    /// Sets the handler for batches that other servers forward. Only the first call has an effect.
    pub fn run_forwarded(&self, host: Arc<dyn RunsForwarded>) {
        let _ = self.0.forward_handler.set(host);
    }

    /// Has the leader of a shard run a batch for one database.
    ///
    /// # Errors
    /// See [`ForwardError`].
    pub async fn forward(
        &self,
        shard: ShardId,
        database: u16,
        protocol: u32,
        batch: Batch,
    ) -> Result<ForwardedReplies, ForwardError> {
        let Some(view) = self.view() else { return Err(ForwardError::NotLeader(batch)) };
        let leader = view.topology.shard(shard).and_then(|shard| view.leader(shard));
        let server = leader.and_then(|leader| view.topology.server(leader.server));
        let (Some(leader), Some(server)) = (leader, server) else {
            return Err(ForwardError::NotLeader(batch));
        };
        if Some(server.id) == self.server().server_id {
            return Err(ForwardError::NotLeader(batch));
        }
        if batch.size_bytes() > FORWARD_BYTES {
            return Err(ForwardError::NotTaken(batch));
        }
        let request = rpc::ForwardRequest {
            cluster_id: view.topology.cluster_id.clone(),
            shard: shard.0.into(),
            replica: leader.id.0,
            database: database.into(),
            protocol,
            untouching: !batch.touches(),
            commands: Bytes::copy_from_slice(batch.packed()),
        };
        let timeout = self.config().write_timeout + TRAVEL;
        let answer =
            self.peer_rpc().call(server.id, &server.peer_addr(), Call::Forward(request), timeout).await;
        match answer {
            Ok(Answer::Forward(reply)) => match reply.outcome {
                Some(Outcome::Replies(replies)) if replies.count as usize == batch.len() => {
                    Ok(replies.into())
                }
                Some(Outcome::NotLeader(_)) => Err(ForwardError::NotLeader(batch)),
                Some(Outcome::Refused(text)) => Err(ForwardError::Refused(text)),
                None => Err(ForwardError::NotTaken(batch)),
                Some(Outcome::Unknown(_) | Outcome::Replies(_)) => Err(ForwardError::Unknown),
            },
            // The request was not sent, so no command ran. The client is held until the server answers or another one leads.
            Err(CallError::NotSent(_)) => Err(ForwardError::NotLeader(batch)),
            // The request may have arrived. Reads can safely run twice.
            _ if batch.writes() == 0 => Err(ForwardError::NotLeader(batch)),
            _ => Err(ForwardError::Unknown),
        }
    }

    /// Handles a batch that another server forwarded.
    pub(crate) async fn answer_forward(
        &self,
        request: rpc::ForwardRequest,
    ) -> Result<rpc::ForwardReply, String> {
        let not_leader = || rpc::ForwardReply { outcome: Some(Outcome::NotLeader(true)) };
        if self.server().cluster_id.as_deref() != Some(&*request.cluster_id) {
            return Ok(not_leader());
        }
        let shard = u16::try_from(request.shard).ok().and_then(|id| self.shard(ShardId(id)));
        let shard = shard.filter(|shard| shard.replica() == ReplicaId(request.replica));
        let (Some(shard), Some(host)) = (shard, self.0.forward_handler.get()) else {
            return Ok(not_leader());
        };
        let database = u16::try_from(request.database).map_err(|_| "no such database".to_owned())?;
        if self.view().is_none_or(|view| database >= view.topology.databases) {
            return Err("no such database".to_owned());
        }
        let mut batch = Batch::unpack(&request.commands, database).map_err(|error| error.to_string())?;
        if batch.may_wait() {
            // The reply would come too late for this call.
            return Ok(rpc::ForwardReply { outcome: None });
        }
        batch.leave_untouched(request.untouching);
        // A server forwards a batch when its client has all earlier replies.
        batch.comes_next();
        let outcome = match host.run(shard, batch, request.protocol).await {
            Ok(replies) => Some(Outcome::Replies(replies.into())),
            Err(ForwardError::NotLeader(_)) => Some(Outcome::NotLeader(true)),
            Err(ForwardError::NotTaken(_)) => None,
            Err(ForwardError::Refused(text)) => Some(Outcome::Refused(text)),
            Err(ForwardError::Unknown) => Some(Outcome::Unknown(true)),
        };
        Ok(rpc::ForwardReply { outcome })
    }
}
