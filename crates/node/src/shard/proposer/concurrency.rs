//! Whether clients write at the same time. An entry costs about the same for one batch as for thirty, so the [proposer](crate::shard::proposer) then
//! lets the other connections of its thread submit first. A client that writes alone would only lose time by that.
//!
//! Clients that take turns may only seem to write one after the other. So one batch of many looks for others.

use crate::shard::proposer::Proposer;
use parking_lot::Mutex;
use std::sync::Arc;
use tokio::task;

/// While clients take turns, one of this many batches looks for others that it could share an entry with.
const LOOK_OF: u32 = 128;

pub(crate) struct Concurrency {
    proposer: Arc<Proposer>,
    last: Mutex<Last>,
}

/// The last batch.
#[derive(Default)]
struct Last {
    /// The task that submitted it, and its lane. The clients of a link share one task.
    client: (Option<task::Id>, Option<u32>),
    /// Number of batches that came from another client than the one before.
    turns: u32,
}

impl Concurrency {
    pub(crate) fn new(proposer: Arc<Proposer>) -> Concurrency {
        Concurrency { proposer, last: Mutex::default() }
    }

    /// Whether other clients probably submit batches together with the one that the current task submits now.
    pub(crate) fn is_likely(&self, lane: Option<u32>) -> bool {
        let client = (task::try_id(), lane);
        let mut last = self.last.lock();
        let is_other = std::mem::replace(&mut last.client, client) != client;
        last.turns = last.turns.wrapping_add(is_other.into());
        is_other && (self.proposer.joins_clients() || last.turns.is_multiple_of(LOOK_OF))
    }
}
