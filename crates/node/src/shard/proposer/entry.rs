//! Builds an entry from client batches, proposes it, and reports a failed proposal to the clients.

use super::eviction::victims_for;
use super::overlap::Overlap;
use super::submission::Submission;
use super::{ENTRY_BYTES, OVERHEAD_BYTES, Proposer, TICK_DELAY_MS, TICK_LIMIT, TICK_PER_WRITE};
use crate::shard::sessions::BatchLog;
use crate::shard::state::{Pending, local};
use futures::future::BoxFuture;
use kvorum_cluster::{EntryBuilder, Header};
use kvorum_raft::wal::Purpose;
use kvorum_raft::{EntryContent, ProposeError};
use std::sync::Arc;

/// Overhead of a command in an entry: one byte for its kind, and one for a database number below 128.
const PART_BYTES: usize = 2;

/// A proposed entry. Resolves when the entry has been applied or has failed.
pub(super) type InFlight = BoxFuture<'static, Completion>;

/// An entry with client batches that is ready to be proposed.
pub(super) struct ClientEntry {
    pub(super) content: EntryContent,
    pub(super) pending: Arc<Pending>,
    /// Set if it comes from a trial: see [`unordered_clients`](super::overlap::unordered_clients).
    pub(super) guarded_clients: Option<Vec<u64>>,
}

/// The outcome of an entry.
pub(super) enum Completion {
    Client(Arc<Pending>, Result<(), ProposeError>),
    Maintenance { is_applied: bool },
}

impl Proposer {
    /// Builds an entry and rejects the batches that cannot be logged. Returns `None` if no batch is left.
    /// `is_alone` means that no other entry is in flight.
    pub(super) fn client_entry(
        &self,
        submissions: Vec<Submission>,
        is_alone: bool,
        overlap: &Overlap,
    ) -> Option<ClientEntry> {
        let mut submissions = self.admit(submissions);
        submissions.retain(|submission| submission.cancellation.start());
        if submissions.is_empty() {
            return None;
        }
        #[cfg(feature = "bugs")]
        if kvorum_bugs::has(kvorum_bugs::Bug::ChangesToldEarly) {
            self.replica.notify_early(&submissions);
        }
        let eviction = self.eviction(victims_for(&submissions), is_alone, true);
        let header = self.header_for(&mut submissions);
        let is_in_place = eviction.len_bytes() == 0
            && matches!(&submissions[..], [only] if only.batch.can_become_entry() && !only.is_uploaded());
        let shared_bytes = if is_in_place { submissions[0].batch.size_bytes() } else { 0 };
        // Allocate the exact size: the log keeps the last entries in memory with their whole capacity.
        let items = submissions.iter().flat_map(Submission::writes);
        let bytes: usize = items.map(|item| item.packed.len() + PART_BYTES).sum();
        let bytes = bytes + submissions.iter().map(Submission::session_bytes).sum::<usize>() - shared_bytes;
        let mut builder = EntryBuilder::with_capacity(header, OVERHEAD_BYTES + bytes + eviction.len_bytes());
        self.add_due_tick(&mut builder, header, &submissions, overlap.has_trial());
        for submission in &submissions {
            add_batch(&mut builder, submission, is_in_place);
        }
        eviction.add_to(&mut builder);
        // Writes that may grow the data have already been rejected individually.
        if self.wal.admit(Purpose::Upkeep, (builder.len_bytes() + shared_bytes) as u64).is_err() {
            submissions.into_iter().for_each(Submission::no_space);
            return None;
        }
        let content = if is_in_place {
            submissions[0].batch.share_as_entry(&builder.finish(), |bytes, start| {
                let entry = EntryContent::from(bytes).skip(start);
                let content = entry.content();
                (entry, content)
            })
        } else {
            EntryContent::from(builder.finish())
        };
        Some(ClientEntry { content, pending: Pending::new(submissions), guarded_clients: None })
    }

    /// Lets the entry of these batches remove expired keys, if there are any.
    pub(super) fn add_due_tick(
        &self,
        entry: &mut EntryBuilder,
        header: Header,
        batches: &[Submission],
        may_delay: bool,
    ) {
        let delay_ms = if may_delay { TICK_DELAY_MS } else { 0 };
        if self.replica.is_due(header.clock_ms.saturating_sub(delay_ms)) {
            let writes: usize = batches.iter().map(|submission| submission.batch.writes()).sum();
            entry.tick(TICK_LIMIT.max(TICK_PER_WRITE * writes as u64));
        }
    }

    pub(super) async fn propose_client_entry(&self, entry: ClientEntry) -> InFlight {
        let ClientEntry { content, pending, .. } = entry;
        let proposal = self.group.propose(content, Some(local(&pending))).await;
        Box::pin(async move { Completion::Client(pending, async { proposal?.await.map(|_| ()) }.await) })
    }

    /// Rejects the batches that cannot be logged, and returns the others.
    pub(super) fn admit(&self, mut submissions: Vec<Submission>) -> Vec<Submission> {
        // Until this term's first entry is applied, the log may hold clock values unknown to this replica.
        if !self.replica.is_configured() || !self.leads() {
            submissions.drain(..).for_each(Submission::not_leader);
        }
        let level = self.replica.proposed_level();
        submissions
            .extract_if(.., |submission| submission.batch.level() > level)
            .for_each(Submission::needs_upgrade);
        submissions
    }

    /// The header for these batches. If a disk is full, rejects their commands that may grow the data.
    pub(super) fn header_for(&self, submissions: &mut [Submission]) -> Header {
        let full = !self.may_grow();
        for submission in submissions.iter_mut() {
            submission.refuse_growth(full);
        }
        // Scripts must not grow the data either, unless a large write is already in the log.
        let full = full && !submissions.iter().any(Submission::is_uploaded);
        let header = self.header();
        Header { out_of_memory: full || self.is_out_of_memory(), ..header }
    }
}

/// With `is_in_place`, leaves out the bytes of the batch's only command.
fn add_batch(builder: &mut EntryBuilder, submission: &Submission, is_in_place: bool) {
    let batch = &submission.batch;
    let log = BatchLog::of(batch);
    if let Some(log) = &log {
        for part in log.header(&*submission.out) {
            builder.session(part);
        }
    }
    for (n, item) in batch.iter().enumerate() {
        if n + 1 == batch.len() && submission.is_uploaded() {
            builder.assembled(item.db, item.packed.len() as u64);
        } else if is_in_place {
            builder.command_prefix(item.db);
        } else if batch.logs(n) {
            builder.command(item.db, item.packed);
        } else if let Some(part) = log.as_ref().and_then(|log| log.instead_of(n)) {
            builder.session(part);
        }
    }
}

/// Whether the waiting batches fill at least half an entry.
pub(super) fn is_bulk(waiting: &[Submission]) -> bool {
    let mut bytes = 0;
    waiting.iter().any(|submission| {
        bytes += submission.entry_bytes();
        bytes >= ENTRY_BYTES / 2
    })
}

/// Number of waiting batches that fit into one entry; at least one.
pub(super) fn entry_length(waiting: &[Submission]) -> usize {
    let mut bytes = 0;
    let fitting = waiting.iter().take_while(|submission| {
        bytes += submission.entry_bytes();
        bytes <= ENTRY_BYTES
    });
    fitting.count().max(1)
}

/// Fails the batches that a completed entry left unanswered. If the replicas skipped a script entry, returns
/// its batches for another attempt instead.
pub(super) fn settle(pending: &Pending, outcome: Result<(), ProposeError>) -> Vec<Submission> {
    let mut submissions = pending.take().unwrap_or_default();
    if pending.is_skipped() {
        submissions.iter_mut().for_each(Submission::forget_trial);
        return submissions;
    }
    for submission in submissions {
        match outcome {
            Err(ProposeError::NotLeader { .. }) => submission.not_leader(),
            Err(ProposeError::TooLarge { .. }) => submission.too_large(),
            Ok(()) | Err(ProposeError::Lost) => submission.unknown(),
        }
    }
    Vec::new()
}
