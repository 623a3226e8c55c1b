//! Ends the hold of single batches early, because their clients would time out and send them again.
//!
//! Contract: a batch fails at its [deadline](crate::BatchOptions::deadline) only if it waits for a leader, or for the
//! new owner of its slot. Other batches of the shard keep waiting.

use super::{Flight, Session, ShardLink};
use crate::replies::Outcome;
use std::time::Duration;
use tokio::time::Instant;

/// A client that still waits this long after its deadline has a longer timeout, and gets the full hold time.
pub(super) const LAPSE: Duration = Duration::from_secs(1);
/// The least time between two checks, each of which visits all batches.
const CHECK_INTERVAL: Duration = Duration::from_millis(25);

impl ShardLink {
    /// Fails the held batches whose deadline has come, if a check is due.
    pub(super) fn check_deadlines(&mut self, now: Instant) {
        if self.check_deadlines_at.take_if(|at| *at <= now).is_none() {
            return;
        }
        let mut failed = Vec::new();
        let mut pending = Vec::new();
        for (lane, flight) in self.lanes.iter() {
            let Some(deadline) = flight.batch.options.deadline.filter(|at| now < *at + LAPSE) else {
                continue;
            };
            if now < deadline || !self.lacks_leader_for(flight) {
                pending.push(deadline);
            } else if flight.number.is_some() && !flight.is_repeatable() {
                failed.push((lane, Outcome::Unknown));
            } else {
                failed.push((lane, Outcome::Unavailable));
            }
        }
        self.check_deadlines_at = pending.into_iter().min().map(|at| at.max(now + CHECK_INTERVAL));
        for (lane, outcome) in failed {
            self.finish(lane, outcome);
        }
        self.complete_recovery();
    }

    fn lacks_leader_for(&self, flight: &Flight) -> bool {
        match &self.session {
            Session::Open(slots) => flight.number.is_none() && !flight.batch.is_within(slots),
            Session::Opening => !self.leader_is_busy,
            Session::Closed | Session::Recovering(..) => true,
        }
    }
}
