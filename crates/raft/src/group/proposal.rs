//! The outcome of a proposal.
//!
//! A leader that is deposed removes its uncommitted entries. That alone proves nothing, because another replica may have them and lead next. So
//! the proposal waits for the committed log: it fails definitely when that has another entry in its place, or a later term before it.

use std::{
    pin::{Pin, pin},
    sync::Arc,
    task::{Context, Poll, ready},
};

use futures::FutureExt;
use openraft::errors::ClientWriteError;

use super::ticket::Ticket;
use crate::{
    replica::{Outcome, ReplicaContext, outcome},
    types::status::{Position, ProposeError},
    wal,
};

/// An accepted proposal. The future completes when the entry is applied on this replica, or when the proposal has failed. That
/// may take as long as the group has no majority.
#[must_use = "the outcome comes when this is awaited"]
pub struct Proposal(Stage);

enum Stage {
    Refused(ProposeError),
    Replicating(Outcome, Arc<Ticket>, Arc<ReplicaContext>),
    Discarded(Pin<Box<dyn Future<Output = ProposeError> + Send + Sync>>),
}

impl Proposal {
    pub(super) fn new(
        queued: Result<Outcome, ProposeError>,
        ticket: Arc<Ticket>,
        replica: &Arc<ReplicaContext>,
    ) -> Proposal {
        Proposal(match queued {
            Ok(outcome) => Stage::Replicating(outcome, ticket, Arc::clone(replica)),
            Err(error) => Stage::Refused(error),
        })
    }
}

impl std::fmt::Debug for Proposal {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Proposal")
    }
}

impl Future for Proposal {
    type Output = Result<Position, ProposeError>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        loop {
            self.0 = match &mut self.0 {
                Stage::Refused(error) => return Poll::Ready(Err(error.clone())),
                Stage::Discarded(verdict) => return verdict.poll_unpin(cx).map(Err),
                Stage::Replicating(waiting, ticket, replica) => {
                    if let Some(wal::Position { term, index, .. }) = ticket.applied(cx) {
                        return Poll::Ready(Ok(Position { term, index }));
                    }
                    match (ready!(waiting.poll_unpin(cx)).ok(), ticket.position()) {
                        (Some(Err(ClientWriteError::LogEntryDiscarded(_))), Some(entry)) => {
                            Stage::Discarded(Box::pin(verdict(Arc::clone(replica), entry)))
                        }
                        (result, _) => return Poll::Ready(outcome(result)),
                    }
                }
            };
        }
    }
}

/// Waits until the committed log decides about an entry that was removed from this replica's log.
async fn verdict(replica: Arc<ReplicaContext>, entry: wal::Position) -> ProposeError {
    loop {
        let mut applied = pin!(replica.progress.notified());
        applied.as_mut().enable();
        let in_its_place = |index| Some(replica.log.read_recent(index..index + 1, 0)?.first()?.position());
        match replica.read(|state| state.excludes(entry)) {
            Exclusion::Undecided => {}
            Exclusion::ByLaterTerm => break,
            Exclusion::ByEntry if in_its_place(entry.index).is_some_and(|other| other != entry) => break,
            Exclusion::ByEntry | Exclusion::Unknown => return ProposeError::Lost,
        }
        if replica.until_stopped(applied).await.is_err() {
            return ProposeError::Lost;
        }
    }
    ProposeError::NotLeader { leader: None }
}

/// The evidence in the applied entries that a discarded entry is never committed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Exclusion {
    /// Nothing yet.
    Undecided,
    /// It can never be committed, because an entry before it has a later term.
    ByLaterTerm,
    /// The entry that the log has at its index is committed.
    ByEntry,
    /// Its index came with a snapshot.
    Unknown,
}
