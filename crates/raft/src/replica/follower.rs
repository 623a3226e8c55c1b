//! A follower's side: checks the appends and snapshots of a leader before openraft gets them.
//!
//! Raft's leaders have all entries that were committed before, as long as voters keep their votes and their logs. If too many lose them,
//! because files are gone or a disk lied, they may elect a leader with another history. openraft takes the logs for equal up to what is
//! committed, and would append behind it. So each request is compared with the committed entries, and a replica that is contradicted stops.

use std::sync::{Arc, atomic::Ordering};

use kvorum_proto::raft::{self as wire, append_reply::Outcome};
use openraft::raft::{AppendEntriesRequest, AppendError};
use tokio::sync::mpsc;

use super::{RaftNode, error::RequestError};
use crate::{
    engine::types::{entry, from_engine, log_id, position, snapshot, to_engine},
    env::future_set::FutureSet,
    snapshot::SnapshotFile,
    transport::Asker,
    types::{Append, Vote, answer, log_order, refused, to_log_id},
    wal::{Position, Record},
};

/// Answers that may wait for the disk. A leader has far fewer requests in flight.
const ANSWERS: usize = 1024;

/// Why an offered snapshot is not needed.
pub(crate) enum SnapshotVerdict {
    /// This replica has all its entries, and follows the leader with this vote.
    Contained(Vote),
    /// This replica has voted for another one since.
    HigherVote(Vote),
}

impl RaftNode {
    /// Handles a leader's request to append entries. The answer goes to `to` when they are written.
    pub(crate) fn append(&self, request: Append, to: Asker) {
        self.shared.leader_contact.sign(request.vote.term, request.vote.replica);
        // Before openraft can accept it. For a new leader, that happens when its vote is saved.
        self.shared.follower_lease.accept(&request.vote);
        if let Err(mpsc::error::SendError((_, to))) = self.appends.send((request, to)) {
            to.answer(refused(self.failure(openraft::errors::Fatal::Stopped)));
        }
    }

    /// Passes appends to openraft in their order. Runs until it is dropped.
    pub(super) async fn answer_appends(
        self: Arc<Self>,
        mut arrived: mpsc::UnboundedReceiver<(Append, Asker)>,
    ) {
        let (replica, mut answers) = (&*self, FutureSet::default());
        loop {
            tokio::select! {
                biased;
                Some((request, to)) = arrived.recv() => match self.admit(&request, answers.len()) {
                    Ok(()) => {
                        let answering = async move { to.answer(replica.answer(request).await.unwrap_or_else(refused)) };
                        // The first poll queues the request, and must not be put off.
                        let mut answering = Box::pin(tokio::task::unconstrained(answering));
                        if futures::poll!(&mut answering).is_pending() {
                            answers.push(answering);
                        }
                    }
                    Err(reason) => to.answer(refused(reason)),
                },
                Some(()) = answers.next() => {}
                else => return,
            }
        }
    }

    /// Checks a request while `waiting` others are not answered.
    fn admit(&self, request: &Append, waiting: usize) -> Result<(), RequestError> {
        let log = &self.shared.log;
        self.check_history(
            &request.vote,
            request.previous.into_iter().chain(request.entries.iter().map(Record::position)),
        )?;
        let is_new = |entry: &&Record| log.position(entry.index) != Some(entry.position());
        let new_bytes =
            || request.entries.iter().filter(is_new).map(|entry| entry.payload.len() as u64).sum();
        if log.is_disk_full() && new_bytes() > 0 && !log.can_follow(new_bytes()) {
            return Err(RequestError::DiskFull);
        }
        if waiting >= ANSWERS || !log.has_room() && new_bytes() > 0 {
            return Err(RequestError::Backpressure);
        }
        Ok(())
    }

    /// Checks the places of entries that the leader with this vote has, in their order.
    fn check_history(&self, vote: &Vote, there: impl Iterator<Item = Position>) -> Result<(), RequestError> {
        let shared = &self.shared;
        if !vote.committed || vote.replica == shared.me {
            return Err(RequestError::InvalidSender);
        }
        let (failed, is_admitted, committed) =
            shared.read(|state| (state.failed().cloned(), state.admits(vote), state.committed()));
        failed.map_or(Ok(()), Err)?;
        let differs = |there: &Position| shared.log.position(there.index).is_some_and(|here| here != *there);
        // A former leader may have entries that were never committed. openraft refuses it.
        match there.take_while(|there| is_admitted && there.index < committed).find(differs) {
            Some(there) => Err(self.contradicted(vote, there.index)),
            None => Ok(()),
        }
    }

    /// Stops this replica, and returns the reason.
    fn contradicted(&self, leader: &Vote, index: u64) -> RequestError {
        self.shared.update(|state| {
            let reason = state.contradicted(index, leader.term);
            state.fail(reason.clone());
            reason.into()
        })
    }

    pub(super) async fn answer(&self, request: Append) -> Result<wire::AppendReply, RequestError> {
        let (last, Append { vote, previous, entries, committed }) = (request.last(), request);
        let entries = entries.into_iter().map(entry).collect::<Result<_, _>>()?;
        let request = AppendEntriesRequest {
            vote: to_engine(vote),
            prev_log_id: previous.map(log_id),
            entries,
            leader_commit: committed.map(log_id),
        };
        match self.raft.append_entries(request).await.map_err(|error| self.failure(error))? {
            Ok(_) => {
                if !self.shared.status.borrow().recovered {
                    self.shared.update(|state| state.recover(committed.map_or(0, |last| last.index + 1)));
                }
                Ok(answer(Outcome::Matched(wire::Matched { log_id: last.map(to_log_id) })))
            }
            Err(AppendError::Conflict { log_id: previous, .. }) => {
                let received = self.shared.log.last().map(to_log_id);
                Ok(wire::AppendReply { received, ..answer(Outcome::Conflict(to_log_id(position(previous)))) })
            }
            Err(AppendError::HigherVote(own)) => Ok(answer(Outcome::HigherVote(from_engine(&own)))),
        }
    }

    /// Follows the elected leader with this vote. Returns this replica's own vote if that does not admit the leader.
    pub(super) async fn follow(&self, vote: Vote) -> Result<Option<Vote>, RequestError> {
        self.check_history(&vote, std::iter::empty())?;
        let reply =
            self.answer(Append { vote, previous: None, entries: Vec::new(), committed: None }).await?;
        Ok(if let Some(Outcome::HigherVote(own)) = reply.outcome { Some(own) } else { None })
    }

    /// Judges a snapshot that a leader offers. Returns an answer when it is not needed, and `None` when it is.
    pub(crate) async fn check_snapshot(
        &self,
        vote: &Vote,
        last: Position,
    ) -> Result<Option<SnapshotVerdict>, RequestError> {
        if last.term > vote.term
            || last.term == vote.term && last.leader > vote.election
            || last.index == u64::MAX
        {
            return Err(RequestError::SnapshotTooNew);
        }
        if let Some(own) = self.follow(*vote).await? {
            return Ok(Some(SnapshotVerdict::HigherVote(own)));
        }
        self.check_history(vote, std::iter::once(last))?;
        let committed = self.shared.read(super::State::committed);
        if last.index < committed {
            return Ok(Some(SnapshotVerdict::Contained(*vote)));
        }
        match committed.checked_sub(1).and_then(|index| self.shared.log.position(index)) {
            // The terms of a log never fall.
            Some(here) if log_order(Some(last)) < log_order(Some(here)) => {
                Err(self.contradicted(vote, here.index))
            }
            _ => Ok(None),
        }
    }

    /// Installs a complete snapshot of the leader with this vote, unless this replica has all its entries meanwhile. Returns the
    /// vote of this replica.
    ///
    /// # Errors
    /// Why the snapshot was not installed.
    pub(crate) async fn install(&self, vote: &Vote, file: Arc<SnapshotFile>) -> Result<Vote, RequestError> {
        // The replica's state may have changed while the snapshot arrived.
        let own = match self.check_snapshot(vote, file.header.last).await? {
            Some(SnapshotVerdict::Contained(own) | SnapshotVerdict::HigherVote(own)) => own,
            None => {
                self.shared.offered_snapshot_end.fetch_max(file.header.last.index + 1, Ordering::AcqRel);
                self.shared.commit_changed.notify_one();
                let snapshot = snapshot(file)?;
                let answer = self.raft.install_full_snapshot(to_engine(*vote), snapshot).await;
                from_engine(&answer.map_err(|error| self.failure(error))?.vote)
            }
        };
        if own == *vote { Ok(own) } else { Err(RequestError::OtherLeader) }
    }
}
