//! openraft's network: one client for each member of a group, over the links of the [`Transport`](crate::Transport).

use std::{
    future::Future,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use futures::{FutureExt, Stream, StreamExt};
use kvorum_proto::{
    peer::{self, control_reply::Reply, control_request::Request},
    raft as wire,
};
use openraft::{
    RaftNetworkFactory, RaftNetworkV2,
    alias::{SnapshotOf, VoteOf},
    base::{BoxFuture, BoxStream},
    errors::{RPCError, ReplicationClosed, StreamingError, Unreachable},
    network::{Backoff, RPCOption},
    raft::{
        AppendEntriesRequest, AppendResult, SnapshotResponse, TransferLeaderRequest, TransferLeaderResponse,
        VoteRequest, VoteResponse,
    },
};

use super::{
    replication::Pipeline,
    types::{SnapshotData, Types, from_engine, hearsay, log_id, position, to_engine},
};
use crate::{
    replica::{Event, ReplicaContext, ballots::VOTE_TIMEOUT},
    snapshot::{SendError, SnapshotSender},
    transport::Link,
    types::{Member, from_log_id, is_same_election, to_log_id},
};

/// Pauses after failed requests: the first one, and the longest. The pause doubles each time.
const RETRY_PAUSES: (Duration, Duration) = (Duration::from_millis(50), Duration::from_millis(400));

/// Makes the clients of one replica.
pub(super) struct Network {
    shared: Arc<ReplicaContext>,
    /// Numbers the streams of appends.
    streams: Arc<AtomicU64>,
}

impl Network {
    pub(super) fn new(shared: Arc<ReplicaContext>) -> Network {
        Network { shared, streams: Arc::default() }
    }
}

impl RaftNetworkFactory<Types> for Network {
    type Network = Client;

    async fn new_client(&mut self, to: u64, member: &Arc<Member>) -> Client {
        let link = self.shared.transport.link(member.server, &member.addr);
        Client {
            shared: self.shared.clone(),
            to,
            link,
            streams: self.streams.clone(),
            snapshots: SnapshotSender::default(),
        }
    }
}

/// Sends openraft's requests to one member.
#[derive(Clone)]
pub(super) struct Client {
    pub(super) shared: Arc<ReplicaContext>,
    pub(super) to: u64,
    pub(super) link: Arc<dyn Link>,
    snapshots: SnapshotSender,
    streams: Arc<AtomicU64>,
}

/// Every failure is this one, after which openraft pauses and tries again.
pub(super) fn unreachable(reason: impl ToString) -> RPCError<Types> {
    RPCError::Unreachable(Unreachable::from_string(reason))
}

impl Client {
    async fn control(&self, request: Request, timeout: Duration) -> Result<Reply, RPCError<Types>> {
        let request =
            peer::ControlRequest { group: self.shared.group.0, to: self.to, request: Some(request) };
        let reply = self.link.control(request, timeout).await.map_err(unreachable)?;
        reply.reply.ok_or_else(|| unreachable("malformed control reply"))
    }

    async fn ask(
        &self,
        kind: fn(wire::VoteRequest) -> Request,
        request: VoteRequest<Types>,
        timeout: Duration,
    ) -> Result<VoteResponse<Types>, RPCError<Types>> {
        let question = wire::VoteRequest {
            vote: Some(from_engine(&request.vote)),
            last: request.last_log_id.map(position).map(to_log_id),
            transfer: request.leadership_transfer_from.is_some(),
        };
        let (Reply::Vote(reply) | Reply::PreVote(reply)) = self.control(kind(question), timeout).await?
        else {
            return Err(unreachable("vote request failed"));
        };
        // A replica that has never voted sends no vote.
        let theirs = reply.vote.unwrap_or_default();
        let theirs = if reply.granted { to_engine(theirs) } else { hearsay(theirs, self.shared.me) };
        Ok(VoteResponse::new(theirs, reply.last.map(from_log_id).map(log_id), reply.granted))
    }

    fn pipeline<S>(&self, requests: S) -> Pipeline<S> {
        Pipeline::new(self.clone(), self.streams.fetch_add(1, Ordering::Relaxed) + 1, requests)
    }
}

impl RaftNetworkV2<Types> for Client {
    type SnapshotData = SnapshotData;

    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<Types>,
        _: RPCOption,
    ) -> Result<AppendResult<Types>, RPCError<Types>> {
        let answer = self.pipeline(futures::stream::iter([request])).next_answer().await;
        answer.unwrap_or_else(|| Err(unreachable("no response")))
    }

    fn stream_append<'s, S>(
        &'s mut self,
        requests: S,
        _: RPCOption,
    ) -> BoxFuture<'s, Result<BoxStream<'s, Result<AppendResult<Types>, RPCError<Types>>>, RPCError<Types>>>
    where
        S: Stream<Item = AppendEntriesRequest<Types>> + Send + Unpin + 'static,
    {
        // The stream ends with its first failure, because openraft reads a stream that it has closed to the end.
        let answers = futures::stream::unfold(Some(Box::new(self.pipeline(requests))), |pipeline| async {
            let mut pipeline = pipeline?;
            let answer = pipeline.next_answer().await?;
            let rest = matches!(answer, Ok(Ok(_))).then_some(pipeline);
            Some((answer, rest))
        });
        std::future::ready(Ok(answers.boxed())).boxed()
    }

    async fn vote(
        &mut self,
        request: VoteRequest<Types>,
        option: RPCOption,
    ) -> Result<VoteResponse<Types>, RPCError<Types>> {
        let mut answer = std::pin::pin!(self.ask(Request::Vote, request, VOTE_TIMEOUT));
        let asking = self.shared.ballots.ask();
        if let Ok(answer) = tokio::time::timeout(option.hard_ttl(), &mut answer).await {
            return answer;
        }
        // The request may be lost, so it no longer delays the next pre-vote. But a vote from a slow disk still counts.
        drop(asking);
        answer.await
    }

    async fn pre_vote(
        &mut self,
        request: VoteRequest<Types>,
        option: RPCOption,
    ) -> Result<VoteResponse<Types>, RPCError<Types>> {
        let _asking = self.shared.ballots.ask();
        let answer = self.ask(Request::PreVote, request, option.hard_ttl()).await?;
        if self.shared.follower_lease.closed_for().is_zero() {
            Ok(answer)
        } else {
            Err(unreachable("the leader is reachable again"))
        }
    }

    /// After an error, openraft starts again with the newest snapshot. The replica then says how much of it it has.
    async fn full_snapshot(
        &mut self,
        vote: VoteOf<Types>,
        snapshot: SnapshotOf<Types, SnapshotData>,
        cancel: impl Future<Output = ReplicationClosed> + Send + 'static,
        _: RPCOption,
    ) -> Result<SnapshotResponse<Types>, StreamingError<Types>> {
        let failed =
            |reason: &dyn ToString| StreamingError::Unreachable(Unreachable::from_string(reason.to_string()));
        let (shared, to, own) = (&self.shared, self.to, from_engine(&vote));
        let file = snapshot.snapshot.ok_or_else(|| failed(&"there is no snapshot to send"))?;
        if let Some(loss) = shared.followers.forgot(own.term, to) {
            return Err(failed(&loss));
        }
        let sent = tokio::select! {
            biased;
            closed = cancel => return Err(StreamingError::Closed(closed)),
            sent = self.snapshots.send(&shared.snapshots, &*self.link, to, &own, &file) => sent,
        };
        match sent {
            Ok(theirs) if is_same_election(&theirs, &own) => {
                shared.acknowledged(own.term, to, file.header.last.index);
                Ok(SnapshotResponse::new(vote))
            }
            Ok(theirs) => shared
                .outvoted(&own, theirs)
                .map(|theirs| SnapshotResponse::new(hearsay(theirs, shared.me)))
                .map_err(|reason| failed(&reason)),
            Err(error) => {
                if let SendError::Refused(_) | SendError::Read(_) = error {
                    tracing::warn!(group = shared.group.0, to, %error, "snapshot transfer failed");
                }
                Err(failed(&error))
            }
        }
    }

    /// openraft tells all voters. Only the one that is to lead gets the request, and only when it has the log.
    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<Types>,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<Types>, RPCError<Types>> {
        let (shared, to, from) = (&self.shared, self.to, from_engine(request.from_leader()));
        if *request.to_node_id() != to {
            return Ok(Ok(()));
        }
        // Rule 2 of the lease.
        shared.lease.give_up(from.term);
        // This replica may learn of the election from a reply, before the vote request that releases the voters.
        shared.follower_lease.release_for(from.term.saturating_add(1));
        shared.mailbox.work.notify_one();
        let last = request.last_log_id().copied().map(position);
        let caught_up = async {
            loop {
                let progress = shared.progress.notified();
                if shared.followers.has(from.term, to) >= last.map(|last| last.index) {
                    break;
                }
                progress.await;
            }
        };
        tokio::time::timeout(shared.transfer_timeout(), caught_up).await.map_err(unreachable)?;
        let request =
            wire::TransferRequest { from: Some(from), to, last: last.map(to_log_id), stalled: false };
        match self.control(Request::Transfer(request), option.hard_ttl()).await {
            Ok(Reply::Transfer(reply)) if reply.refused.is_empty() => {}
            reply => tracing::info!(
                group = shared.group.0,
                to,
                ?reply,
                "the target rejected the leadership transfer"
            ),
        }
        shared.mailbox.notify(Event::Asked(from.term));
        Ok(Ok(()))
    }

    fn backoff(&self) -> Option<Backoff> {
        let (first, longest) = RETRY_PAUSES;
        Some(Backoff::new(std::iter::successors(Some(first), move |pause| Some((2 * *pause).min(longest)))))
    }
}
