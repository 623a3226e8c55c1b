//! Tells a proposer where its entry is appended and when it is applied, without waiting for openraft's report.

use std::{
    collections::VecDeque,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, Ordering},
    },
    task::Context,
};

use futures::task::AtomicWaker;
use parking_lot::Mutex;

use crate::wal::Position;

/// The progress of one proposal on the replica that proposed it.
#[derive(Default)]
pub(crate) struct Ticket {
    position: OnceLock<Position>,
    is_applied: AtomicBool,
    waker: AtomicWaker,
}

impl Ticket {
    /// The entry's position, once it is in the log.
    pub(super) fn position(&self) -> Option<Position> {
        self.position.get().copied()
    }

    /// The entry's position if it is applied. Otherwise the task is woken when it is.
    pub(super) fn applied(&self, cx: &Context<'_>) -> Option<Position> {
        self.waker.register(cx.waker());
        self.is_applied.load(Ordering::Acquire).then(|| self.position())?
    }
}

/// The tickets of a replica's unapplied entries, in log order.
#[derive(Default)]
pub(crate) struct Tickets(Mutex<VecDeque<(Position, Arc<Ticket>)>>);

impl Tickets {
    /// Records that the ticket's entry is being appended.
    pub(crate) fn push(&self, position: Position, ticket: Arc<Ticket>) {
        let _ = ticket.position.set(position);
        self.0.lock().push_back((position, ticket));
    }

    /// Drops the tickets of the entries from this index on. If a new leader sends them back, they lack their local value.
    pub(crate) fn truncate(&self, from: u64) {
        self.0.lock().retain(|(position, _)| position.index < from);
    }

    /// Completes the ticket of an applied entry, and drops those that a snapshot has skipped.
    pub(crate) fn complete(&self, applied: Position) {
        let mut tickets = self.0.lock();
        while let Some((position, ticket)) = tickets.pop_front_if(|(at, _)| at.index <= applied.index) {
            if position == applied {
                ticket.is_applied.store(true, Ordering::Release);
                ticket.waker.wake();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::task::Waker;

    use super::*;

    #[test]
    fn skipped_replaced_and_truncated_entries_do_not_count_as_applied() {
        let at = |index, term| Position { index, term, leader: 7 };
        let (tickets, all) = (Tickets::default(), <[Arc<Ticket>; 4]>::default());
        for (index, ticket) in (1..).zip(&all) {
            tickets.push(at(index, 1), Arc::clone(ticket));
        }
        tickets.truncate(4);
        for applied in [at(2, 1), at(3, 2), at(4, 1)] {
            tickets.complete(applied);
        }
        let cx = Context::from_waker(Waker::noop());
        assert_eq!(all.map(|ticket| ticket.applied(&cx)), [None, Some(at(2, 1)), None, None]);
        assert!(tickets.0.lock().is_empty());
    }
}
