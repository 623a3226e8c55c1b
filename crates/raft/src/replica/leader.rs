//! A leader's side: proposals, changes of the members, and the end of a leadership.

use std::{collections::BTreeMap, time::Duration};

use openraft::{
    EntryPayload, Precondition,
    errors::{ClientWriteError, ForwardReason, RaftError},
    raft::{ClientWriteResult, VoteRequest},
};
use openraft_rt::WatchReceiver;
use tokio::sync::oneshot;

use super::{RaftNode, State};
use crate::{
    engine::types::{Data, NOBODY, Responder, Types, log_id, membership, nodes, to_engine},
    group::{InitializeError, membership::MembershipError},
    types::{
        Append, Member, Membership, Vote, members_payload,
        status::{self, ProposeError},
    },
    wal::{Position, Record},
};

/// The outcome of a proposal, as openraft reports it.
pub(crate) type Outcome = oneshot::Receiver<ClientWriteResult<Types>>;

/// The outcome in this crate's terms. A proposal that openraft has dropped may be in the log.
pub(crate) fn outcome(result: Option<ClientWriteResult<Types>>) -> Result<status::Position, ProposeError> {
    match result {
        Some(Ok(applied)) => {
            Ok(status::Position { term: applied.log_id.leader_id.term, index: applied.log_id.index })
        }
        Some(Err(ClientWriteError::ForwardToLeader(forward))) => {
            // The target of a transfer does not lead yet.
            Err(ProposeError::NotLeader {
                leader: forward.leader_id.filter(|_| forward.reason == ForwardReason::NotLeader),
            })
        }
        Some(Err(_)) | None => Err(ProposeError::Lost),
    }
}

/// How far the end of a leadership has come.
#[derive(Default)]
pub(super) struct Resignation {
    term: u64,
    /// Since when this leader waits for another one, after it has given up its lease.
    since: Option<Duration>,
    is_transferring: bool,
}

impl RaftNode {
    /// Writes the first entry of a new group and starts an election, unless the group has begun already.
    pub(crate) async fn initialize(&self, members: BTreeMap<u64, Member>) -> Result<(), InitializeError> {
        let vote = self.shared.read(|state| state.last_vote().filter(|_| !state.is_initialized()));
        if let Some(vote) = vote.filter(|vote| vote.term > 0 && vote.replica != self.shared.me) {
            return self.initialize_after_vote(vote, members).await;
        }
        match self.raft.initialize(nodes(&members)).await {
            Ok(()) | Err(RaftError::APIError(openraft::errors::InitializeError::NotAllowed(_))) => Ok(()),
            Err(RaftError::APIError(_)) => Err(InitializeError::NotMember),
            Err(RaftError::Fatal(fatal)) => Err(InitializeError::Failed(self.failure(fatal).to_string())),
        }
    }

    /// The founder got this replica's vote, and may have died before it sent the first entry. Without that entry
    /// the replica cannot stand for election, and openraft initialises none that has voted. The entry is the same
    /// on all members, so it is appended as if the founder had sent it.
    async fn initialize_after_vote(
        &self,
        vote: Vote,
        members: BTreeMap<u64, Member>,
    ) -> Result<(), InitializeError> {
        let first = Membership { voters: vec![members.keys().copied().collect()], members: members.into() };
        let entries =
            vec![Record { index: 0, term: 0, leader: 0, payload: members_payload(&first), local: None }];
        let append =
            Append { vote: Vote { committed: true, ..vote }, previous: None, entries, committed: None };
        self.answer(append).await.map(drop).map_err(|error| InitializeError::Failed(error.to_string()))
    }

    /// Proposes an entry.
    ///
    /// # Errors
    /// The entry was not appended.
    pub(crate) async fn propose(&self, data: Data) -> Result<Outcome, ProposeError> {
        self.shared.room().await;
        self.may_propose().await?;
        let (responder, outcome) = oneshot::channel();
        let queued = self.raft.client_write_ff(data, Some(Responder(responder))).await;
        queued.map(|()| outcome).map_err(|_| ProposeError::NotLeader { leader: None })
    }

    /// Checks that this replica leads and hears a majority. openraft has to know of that majority, too, which takes one of its heartbeats
    /// after its leases were ended.
    async fn may_propose(&self) -> Result<(), ProposeError> {
        let shared = &self.shared;
        shared.read(State::may_propose)?;
        let mut metrics = self.raft.data_metrics();
        let is_known = |metrics: &openraft::metrics::RaftDataMetrics<Types>| {
            metrics.last_quorum_acked.is_some_and(|at| at.into_inner() >= shared.scope.now())
        };
        if is_known(&metrics.borrow_and_update()) || shared.read(State::is_sole_voter) {
            return Ok(());
        }
        let confirming = async {
            let _ = self.raft.trigger().heartbeat().await;
            while metrics.changed().await.is_ok() && !is_known(&metrics.borrow_and_update()) {}
        };
        // openraft refuses the proposal if no majority has answered.
        let _ = Box::pin(tokio::time::timeout(shared.timing.lease(), confirming)).await;
        Ok(())
    }

    /// Appends an entry with other members, and waits until it is applied. `guard` is the entry with the current ones, as the caller knows
    /// them.
    pub(crate) async fn change_members(
        &self,
        next: &Membership,
        guard: Option<Position>,
    ) -> Result<(), MembershipError> {
        let next = membership(next).map_err(|_| MembershipError::NoMember)?;
        let guard = Precondition::LastMembershipLogId { last_membership_log_id: guard.map(log_id) };
        let result = match self.may_propose().await {
            Ok(()) => match self.raft.append_membership(next, EntryPayload::Blank, [guard]).await {
                Ok(_) => Ok(()),
                Err(RaftError::APIError(
                    error @ (ClientWriteError::ForwardToLeader(_) | ClientWriteError::LogEntryDiscarded(_)),
                )) => outcome(Some(Err(error))).map(drop),
                Err(RaftError::APIError(_)) => return Err(MembershipError::InProgress),
                Err(RaftError::Fatal(_)) => Err(ProposeError::Lost),
            },
            refused => refused,
        };
        result.map_err(|error| match error {
            ProposeError::NotLeader { leader } => MembershipError::NotLeader { leader },
            _ => MembershipError::Lost,
        })
    }

    /// Begins to hand the leadership of `term` over: no more proposals, and `to` is asked to lead when it has all entries.
    pub(crate) async fn transfer(&self, term: u64, to: u64) {
        // Rule 2 of the lease. This wish could reach openraft in a later term, so the network does the same.
        self.shared.lease.give_up(term);
        self.shared.mailbox.work.notify_one();
        let _ = self.raft.trigger().transfer_leader(to).await;
    }

    /// Ends a leadership that has to end. Returns when to look again.
    pub(super) async fn resign_if_due(&self, resignation: &mut Resignation) -> Option<Duration> {
        let shared = &self.shared;
        let (term, is_removed, successor) =
            shared.read(|state| Some((state.leads()?, state.is_removed(), state.successor())))?;
        if resignation.term != term {
            *resignation = Resignation { term, ..Resignation::default() };
        }
        // Two leaders of one term never follow each other, but both follow the leader of the next one.
        let is_shared = shared.followers.share_term(term) && shared.lease.check().is_ok();
        if let Some(to) = successor.filter(|_| (is_removed || is_shared) && !resignation.is_transferring) {
            resignation.is_transferring = true;
            self.transfer(term, to).await;
        }
        if !shared.lease.is_given_up(term) {
            return None;
        }
        let now = shared.environment.now();
        let due = *resignation.since.get_or_insert(now) + shared.transfer_timeout();
        if now >= due {
            // No replica has taken over. This one may be the only one that can be elected, and a leader does not stand.
            self.step_down(term);
        }
        Some(due).filter(|due| now < *due)
    }

    /// Stops leading in `term`. openraft does that only for a later term, so it is told of one without a candidate.
    pub(super) fn step_down(&self, term: u64) {
        let vote = to_engine(Vote { term: term + 1, replica: NOBODY, committed: false, election: 0 });
        let last = Some(log_id(Position { index: 0, term: u64::MAX, leader: 0 }));
        let own = self.shared.read(State::last_vote).map(to_engine);
        let request = VoteRequest { vote, last_log_id: last, leadership_transfer_from: own };
        let raft = self.raft.clone();
        self.shared.environment.spawn(async move { _ = raft.vote(request).await });
    }
}
