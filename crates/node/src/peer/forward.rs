//! Forwards commands of clients whose server does not lead any more to the new leader.
//!
//! A client of a single Redis does not follow redirects, so after a leader transfer it cannot find the new leader by
//! itself. The former leader therefore sends the client's commands to the new leader, batch by batch, until the
//! connection is idle and can be closed. A batch is never forwarded twice: a server that receives one and does not lead
//! refuses it, and the former leader looks up the leader again.

use crate::control::wire::to_u16;
use crate::control::{ControlError, Rejection};
use crate::local::LocalServer;
use crate::local::views::Views;
use crate::peer::handles::ServerHandles;
use crate::peer::liveness::Peers;
use crate::shard::Shard;
use crate::shard::publication;
use crate::shard::registry::Shards;
use bytes::Bytes;
use futures::future::BoxFuture;
use kvorum_cluster::{ReplicaId, ShardId};
use kvorum_keyspace::Watched;
use kvorum_proto::admin as rpc;
use kvorum_proto::admin::forward_reply::Outcome;
use kvorum_replica::{Batch, ForwardedReplies};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

/// The most bytes of commands in one forwarded batch. A gRPC message holds 4 MiB.
const FORWARD_BYTES: usize = 2 << 20;

/// Added to the write time-out for the way to the leader and back.
pub(super) const TRAVEL: Duration = Duration::from_secs(1);

/// Sends batches of clients to the leader, and runs those that other servers send.
pub(crate) struct Forwarder {
    pub(super) local: Arc<LocalServer>,
    pub(super) views: Arc<Views>,
    pub(super) shards: Arc<Shards>,
    pub(super) peers: Arc<Peers>,
    /// Runs the commands that other servers forward.
    handler: OnceLock<Arc<dyn RunsForwarded>>,
}

impl Forwarder {
    pub(crate) fn new(handles: &ServerHandles) -> Forwarder {
        let ServerHandles { local, views, shards, peers } = handles.clone();
        Forwarder { local, views, shards, peers, handler: OnceLock::default() }
    }

    /// Sets the handler for batches that other servers forward. Only the first call has an effect.
    pub(crate) fn run_forwarded(&self, host: Arc<dyn RunsForwarded>) {
        let _ = self.handler.set(host);
    }

    /// Has the leader of a shard run a batch for one database. For reads, that may be a replica on this server.
    #[expect(clippy::result_large_err, reason = "the error returns the batch")]
    pub(crate) async fn forward(
        &self,
        shard: ShardId,
        database: u16,
        ForwardedClient { protocol, user }: ForwardedClient,
        batch: Batch,
    ) -> Result<ForwardedReplies, ForwardError> {
        let Some(view) = self.views.current() else { return Err(ForwardError::NotLeader(batch)) };
        let leader = view.topology.shard(shard).and_then(|shard| view.leader(shard));
        let server = leader.and_then(|leader| view.topology.server(leader.server));
        let (Some(leader), Some(server)) = (leader, server) else {
            return Err(ForwardError::NotLeader(batch));
        };
        let is_here = Some(server.id) == self.local.identity().server_id;
        if is_here && batch.writes() > 0 {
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
            user,
            users: self.views.users_note(),
            untouching: !batch.touches(),
            commands: Bytes::copy_from_slice(batch.packed()),
        };
        // A script, and applying its writes.
        let script = if batch.runs_lua() { 2 * view.topology.script_time() } else { Duration::ZERO };
        let timeout = self.local.config().write_timeout + script + TRAVEL;
        let answer = if is_here {
            self.answer_forward(request).await
        } else {
            self.peers.rpc().call(server.id, &server.peer_addr(), request, timeout).await
        };
        match answer {
            Ok(reply) => match reply.outcome {
                Some(Outcome::Replies(replies)) if replies.count as usize == batch.len() => {
                    Ok(decode_replies(replies))
                }
                Some(Outcome::NotLeader(false)) => Err(ForwardError::Paused(batch)),
                Some(Outcome::NotLeader(true)) => Err(ForwardError::NotLeader(batch)),
                Some(Outcome::Refused(text)) => Err(ForwardError::Refused(text)),
                None => Err(ForwardError::NotTaken(batch)),
                Some(Outcome::Unknown(_) | Outcome::Replies(_)) => Err(ForwardError::Unknown),
            },
            // The request was not sent, so no command ran. The client is held until the server answers or another one leads.
            Err(ControlError::NotSent(_)) => Err(ForwardError::NotLeader(batch)),
            Err(ControlError::Rejected(_)) => Err(ForwardError::NotTaken(batch)),
            // The request may have arrived. Reads can safely run twice.
            _ if batch.writes() == 0 => Err(ForwardError::NotLeader(batch)),
            _ => Err(ForwardError::Unknown),
        }
    }

    /// Handles a batch that another server forwarded.
    pub(crate) async fn answer_forward(
        &self,
        request: rpc::ForwardRequest,
    ) -> Result<rpc::ForwardReply, ControlError> {
        let not_leader = || rpc::ForwardReply { outcome: Some(Outcome::NotLeader(true)) };
        if self.local.identity().cluster_id.as_deref() != Some(&*request.cluster_id) {
            return Ok(not_leader());
        }
        let shard = u16::try_from(request.shard).ok().and_then(|id| self.shards.get(ShardId(id)));
        let shard = shard.filter(|shard| shard.replica() == ReplicaId(request.replica));
        let (Some(shard), Some(host)) = (shard, self.handler.get()) else {
            return Ok(not_leader());
        };
        let database = to_u16("database", request.database)?;
        if self.views.current().is_none_or(|view| database >= view.topology.databases) {
            return Err(Rejection::OutOfRange { name: "database", value: request.database }.into());
        }
        let mut batch = Batch::unpack(&request.commands, database).map_err(Rejection::malformed)?;
        let may_write = batch.writes() > 0 || batch.runs_lua();
        if may_write && request.users.is_some_and(|theirs| self.views.has_newer_users(theirs)) {
            // The sender holds the batch while it catches up, and drops it if its user was deleted.
            return Ok(not_leader());
        }
        if batch.may_wait() {
            // The reply would come too late for this call.
            return Ok(rpc::ForwardReply { outcome: None });
        }
        batch.leave_untouched(request.untouching);
        // A server forwards a batch when its client has all earlier replies.
        batch.comes_next();
        let outcome = match host
            .run(shard, batch, ForwardedClient { protocol: request.protocol, user: request.user })
            .await
        {
            Ok(replies) => Some(Outcome::Replies(encode_replies(replies))),
            Err(ForwardError::NotLeader(_)) => Some(Outcome::NotLeader(true)),
            // Released senders ignore the value, and hold the batch as they do during an election.
            Err(ForwardError::Paused(_)) => Some(Outcome::NotLeader(false)),
            Err(ForwardError::NotTaken(_)) => None,
            Err(ForwardError::Refused(text)) => Some(Outcome::Refused(text)),
            Err(ForwardError::Unknown) => Some(Outcome::Unknown(true)),
        };
        Ok(rpc::ForwardReply { outcome })
    }
}

/// Runs batches that other servers forward.
pub trait RunsForwarded: Send + Sync {
    /// Runs a batch on a shard of this server and returns its replies. Returns a definite error
    /// only when no command ran.
    fn run(
        &self,
        shard: Shard,
        batch: Batch,
        client: ForwardedClient,
    ) -> BoxFuture<'static, Result<ForwardedReplies, ForwardError>>;
}

/// The client whose batch is forwarded.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ForwardedClient {
    /// Its version of RESP.
    pub protocol: u32,
    /// The name and the rules of its user, for searches and the commands that scripts call; empty when they need no check.
    pub user: Vec<String>,
}

fn encode_replies(replies: ForwardedReplies) -> rpc::ForwardedReplies {
    let (errors, error_starts) =
        replies.errors.into_iter().map(|(reply, start)| (reply as u32, start as u64)).unzip();
    let mut watched = Vec::new();
    replies.watched.iter().for_each(|key| key.pack(&mut watched));
    let watched = watched.into();
    let ForwardedReplies { encoded, count, publications, .. } = replies;
    let publications = publications.into_iter().map(publication::encode).collect();
    rpc::ForwardedReplies { encoded, count: count as u32, errors, error_starts, publications, watched }
}

fn decode_replies(replies: rpc::ForwardedReplies) -> ForwardedReplies {
    let starts = replies.error_starts.into_iter().map(|start| usize::try_from(start).unwrap_or(usize::MAX));
    let errors = replies.errors.into_iter().map(|reply| reply as usize).zip(starts).collect();
    let publications = replies.publications.into_iter().map(publication::decode).collect();
    let mut packed = &replies.watched[..];
    let watched = std::iter::from_fn(|| Watched::unpack(&mut packed).ok()).collect();
    ForwardedReplies {
        encoded: replies.encoded,
        count: replies.count as usize,
        errors,
        publications,
        watched,
    }
}

/// Why a forwarded batch has no replies.
#[derive(Debug)]
pub enum ForwardError {
    /// Definite: no command ran. The error returns the batch; look up the leader again.
    NotLeader(Batch),
    /// Definite: no command ran, because the leader is paused. The error returns the batch; send it again.
    Paused(Batch),
    /// Definite: no command ran. The batch is too large to be forwarded, or the other server runs a version that accepts none.
    NotTaken(Batch),
    /// Definite: no command ran. Each command gets this error.
    Refused(String),
    /// Indefinite: the commands may have run.
    Unknown,
}
