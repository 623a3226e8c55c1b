//! The client entries in flight, and which further entries may join them.
//!
//! Replicas skip the entry of a trial whose guard fails. Its batches are then tried again, so no later batch of the same
//! connection may have run meanwhile. The log ensures that for sessions, and the guards do for later trials. This
//! module does for plain commands on a data port.

use super::entry::{self, ClientEntry};
use super::submission::Submission;
use crate::shard::state::{Pending, ProposedEntry};
use kvorum_raft::ProposeError;
use std::collections::VecDeque;
use std::sync::Arc;

/// A trial applies the entries in flight again, so it waits for them if they are larger than this together.
const PREDICTED_BYTES: usize = 256 << 10;

#[derive(Default)]
pub(super) struct Overlap {
    /// Oldest first. A skipped entry stays until all have an outcome.
    entries: VecDeque<Tracked>,
    /// A trial has failed on top of these entries, so the next one waits for all of them.
    must_drain: bool,
}

struct Tracked {
    entry: ProposedEntry,
    /// For the entry of a trial: the clients whose order only the proposer keeps.
    guarded_clients: Option<Vec<u64>>,
    /// The batches of an entry that the replicas have skipped.
    skipped: Vec<Submission>,
}

impl Overlap {
    /// Records the entry that is proposed next.
    pub(super) fn add(&mut self, entry: &ClientEntry) {
        self.entries.push_back(Tracked {
            entry: ProposedEntry { content: entry.content.content(), pending: Arc::clone(&entry.pending) },
            guarded_clients: entry.guarded_clients.clone(),
            skipped: Vec::new(),
        });
    }

    /// Takes the outcome of an entry. Returns the batches of all skipped entries, in order, once none is in flight.
    pub(super) fn complete(
        &mut self,
        pending: &Arc<Pending>,
        outcome: Result<(), ProposeError>,
    ) -> Vec<Submission> {
        let position = self.entries.iter().position(|it| Arc::ptr_eq(&it.entry.pending, pending));
        let position = position.expect("each client entry is tracked");
        self.entries[position].skipped = entry::settle(pending, outcome);
        if self.entries[position].skipped.is_empty() {
            self.entries.remove(position);
        }
        if self.entries.iter().any(|it| it.skipped.is_empty()) {
            return Vec::new();
        }
        self.must_drain = false;
        self.entries.drain(..).flat_map(|it| it.skipped).collect()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Oldest first.
    pub(super) fn entries(&self) -> impl Iterator<Item = &ProposedEntry> {
        self.entries.iter().map(|it| &it.entry)
    }

    /// Whether the entry of a trial is in flight.
    pub(super) fn has_trial(&self) -> bool {
        self.entries.iter().any(|it| it.guarded_clients.is_some())
    }

    /// Makes the next trial wait until no entry is in flight.
    pub(super) fn drain(&mut self) {
        self.must_drain = !self.is_empty();
    }

    /// Whether a trial may run on top of the entries.
    pub(super) fn admits_trial(&self) -> bool {
        let bytes: usize = self.entries().map(|entry| entry.content.len()).sum();
        !self.must_drain && !self.has_skipped() && bytes <= PREDICTED_BYTES
    }

    /// Whether these batches may be logged as they are behind the entries.
    pub(super) fn admits_commands(&self, batches: &[Submission]) -> bool {
        let is_guarded = |client: u64| {
            self.entries.iter().flat_map(|it| &it.guarded_clients).any(|clients| clients.contains(&client))
        };
        !self.has_skipped() && !unordered_clients(batches).any(is_guarded)
    }

    fn has_skipped(&self) -> bool {
        self.entries.iter().any(|it| !it.skipped.is_empty())
    }
}

/// The clients of those batches that name no predecessor in the log, because they belong to no session.
pub(super) fn unordered_clients(batches: &[Submission]) -> impl Iterator<Item = u64> {
    batches.iter().filter(|it| it.batch.tag().is_none()).map(|it| it.out.author())
}
