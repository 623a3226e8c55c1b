//! Replicates a write that is too large for one entry in chunks. A later entry then executes the write.
//!
//! An upload has no visible effect, so every error is definite. Each shard runs one upload at a time, because
//! the chunks of a second would displace those of the first. A large write does not block the shard: other
//! entries can be proposed between its chunks, and a RESTORE payload is decoded before the upload.

use crate::shard::proposer::{
    Proposer,
    admission::UploadPermit,
    header,
    submission::{ReplySender, Submission, Upload},
};
use crate::shard::state::ShardState;
use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use kvorum_cluster::{CHUNKED_BYTES_MAX, EntryBuilder, Header};
use kvorum_keyspace::Decoded;
use kvorum_keyspace::scratch::Demand;
use kvorum_raft::wal::{Purpose, Wal};
use kvorum_raft::{Environment, Group, Proposal, ProposeError, blocking};
use kvorum_replica::Batch;
use std::collections::VecDeque;
use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

/// Chunks in flight: enough to write one to disk while another is on the network.
const CHUNKS_IN_FLIGHT: usize = 2;

/// Bytes of a chunk's entry besides the chunk, at most.
const OVERHEAD_BYTES: usize = 96;

/// The submissions with large writes. At most one is being uploaded.
#[derive(Default)]
pub(super) struct Uploads {
    queue: VecDeque<Submission>,
    running: Option<BoxFuture<'static, (Submission, Result<(), UploadError>)>>,
    /// The chunks of a script entry have displaced those of the running upload.
    is_displaced: bool,
    has_priority: bool,
}

impl Uploads {
    /// Whether new batches must wait for the uploads, so that large script entries cannot starve them.
    pub(super) fn has_priority(&self) -> bool {
        self.has_priority
    }

    /// Whether chunks may be on their way into the log.
    pub(super) fn is_running(&self) -> bool {
        self.running.is_some()
    }

    /// Takes the submissions with large writes out of `waiting`, and starts the next upload if possible.
    /// `held` are those that wait for a lock.
    pub(super) fn start_next(
        &mut self,
        proposer: &Proposer,
        waiting: &mut Vec<Submission>,
        held: &[Submission],
    ) {
        if waiting.iter().any(Submission::wants_upload) {
            self.queue.extend(waiting.extract_if(.., |submission| submission.wants_upload()));
        }
        self.queue.retain(|submission| !submission.is_unwanted());
        // The chunks of another upload would displace those of an uploaded write that is not proposed yet.
        if self.running.is_none()
            && !self.queue.is_empty()
            && !waiting.iter().chain(held).any(Submission::is_uploaded)
            && let Some(submission) = self.queue.pop_front()
        {
            self.running = Some(Box::pin(proposer.uploader().run(submission)));
        }
        self.has_priority &= self.running.is_some();
    }

    /// Waits until the running upload ends. Cancel-safe.
    pub(super) async fn next(&mut self) -> (Submission, Result<(), UploadError>) {
        let Some(running) = &mut self.running else { return pending().await };
        let ended = running.await;
        self.running = None;
        ended
    }

    /// Returns a completed upload to `waiting`, or answers a failed one.
    pub(super) fn finish(
        &mut self,
        mut submission: Submission,
        outcome: Result<(), UploadError>,
        waiting: &mut Vec<Submission>,
    ) {
        if std::mem::take(&mut self.is_displaced) {
            submission.upload_again();
        }
        match outcome {
            Ok(()) => waiting.push(submission),
            Err(UploadError::NotLeader) => submission.not_leader(),
            Err(UploadError::TooLarge) => submission.too_large(),
            Err(UploadError::NoSpace) if submission.batch.ends_in_growth() => {
                // The other commands of the batch have outcomes of their own.
                submission.upload = Upload::Refused;
                submission.refuse_growth(true);
                waiting.push(submission);
            }
            Err(UploadError::NoSpace) => submission.no_space(),
            Err(UploadError::OutOfMemory) => submission.out_of_memory(),
            Err(UploadError::Unwanted) => {}
        }
    }

    /// A script entry is about to replace the chunks in the log, so their write must be uploaded again.
    pub(super) fn displace<'a>(&mut self, unproposed: impl Iterator<Item = &'a mut Submission>) {
        self.is_displaced = self.running.is_some();
        self.has_priority |= self.is_displaced;
        for submission in unproposed {
            self.has_priority |= submission.is_uploaded();
            submission.upload_again();
        }
    }

    /// Rejects the submissions whose upload has not started.
    pub(super) fn reject_queued(&mut self) {
        for submission in self.queue.drain(..) {
            submission.not_leader();
        }
    }
}

impl Proposer {
    pub(super) fn uploader(&self) -> Uploader {
        Uploader {
            group: self.group.clone(),
            replica: Arc::clone(&self.replica),
            wal: self.wal.clone(),
            environment: self.environment.clone(),
            chunk_bytes: self.chunk_bytes,
            timeout: self.timeout,
            header: None,
        }
    }
}

/// The components and settings of an upload.
#[derive(Clone)]
pub(crate) struct Uploader {
    pub(crate) group: Group,
    pub(crate) replica: Arc<ShardState>,
    pub(crate) wal: Wal,
    pub(crate) environment: Environment,
    pub(crate) chunk_bytes: usize,
    /// Time-out of a chunk.
    pub(crate) timeout: Duration,
    /// The header of all chunks, if they belong to a trial. Its clock must not pass before its entry.
    pub(crate) header: Option<Header>,
}

/// Why a write was not uploaded. All these errors are definite.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum UploadError {
    /// This replica does not lead, or no majority answered in time.
    NotLeader,
    /// The write is larger than the limit.
    TooLarge,
    /// The disk is full.
    NoSpace,
    /// The write does not fit into the memory of the servers.
    OutOfMemory,
    /// The submitter has stopped waiting for the outcome.
    Unwanted,
}

impl Uploader {
    /// Uploads the large write of a submission. Returns `Ok` when all its chunks are committed.
    pub(crate) async fn run(self, submission: Submission) -> (Submission, Result<(), UploadError>) {
        let permit = match self.admit(&submission.batch).await {
            Ok(permit) => permit,
            Err(error) => return (submission, Err(error)),
        };
        let (mut submission, decoded) = self.decode(submission).await;
        let result = self.upload(&submission.batch, &submission.reply, &permit).await;
        match result {
            Ok(()) => {
                submission.permit = Some(Box::new(permit));
                submission.uploaded(decoded);
            }
            Err(UploadError::NoSpace | UploadError::OutOfMemory | UploadError::Unwanted) => {
                self.give_up().await
            }
            Err(UploadError::NotLeader | UploadError::TooLarge) => {}
        }
        (submission, result)
    }

    async fn admit(&self, batch: &Batch) -> Result<UploadPermit, UploadError> {
        self.term().ok_or(UploadError::NotLeader)?;
        let write = batch.item(batch.len() - 1);
        UploadPermit::acquire(&self.replica, write, batch.ends_in_growth(), self.timeout).await
    }

    /// Tells the replicas to drop the chunks that have arrived.
    pub(crate) async fn give_up(&self) {
        let _ = self.propose(|entry| _ = entry.chunk(0, 0, &[])).await;
    }

    /// Decodes the large write's payload, if any, on another thread so that other proposals continue.
    async fn decode(&self, submission: Submission) -> (Submission, Option<Box<Decoded>>) {
        let has_payload =
            submission.batch.large(self.chunk_bytes).is_some_and(|item| item.command.has_payload());
        if !has_payload || self.term().is_none() {
            return (submission, None);
        }
        let (replica, chunk_bytes) = (Arc::clone(&self.replica), self.chunk_bytes);
        blocking(&self.environment, move || {
            let decoder = replica.with(|machine| machine.keyspace().decoder());
            let args = submission.batch.large(chunk_bytes).and_then(|item| item.argv().ok());
            let _scratch = replica.scratch_scope(Demand::Optional);
            let decoded = args.map(|args| Box::new(decoder.decode(&args)));
            (submission, decoded)
        })
        .await
    }

    async fn upload(
        &self,
        batch: &Batch,
        reply: &ReplySender,
        permit: &UploadPermit,
    ) -> Result<(), UploadError> {
        let Some(item) = batch.large(self.chunk_bytes) else { return Ok(()) };
        let purpose = if batch.ends_in_growth() { Purpose::Growth } else { Purpose::Upkeep };
        let after_chunk = || {
            permit.ticket.record_progress();
            reply.is_closed()
        };
        self.send(item.packed, purpose, after_chunk).await?;
        permit.confirm(&self.replica)
    }

    /// Proposes bytes in chunks, and returns when all are committed.
    pub(crate) async fn send(
        &self,
        bytes: &[u8],
        purpose: Purpose,
        is_unwanted: impl Fn() -> bool,
    ) -> Result<(), UploadError> {
        let total = bytes.len() as u64;
        if total > CHUNKED_BYTES_MAX {
            return Err(UploadError::TooLarge);
        }
        let term = self.term().ok_or(UploadError::NotLeader)?;
        let mut in_flight: FuturesUnordered<Proposal> = FuturesUnordered::new();
        let mut chunks = bytes.chunks(self.chunk_bytes);
        let mut offset = 0;
        loop {
            if is_unwanted() {
                return Err(UploadError::Unwanted);
            }
            while in_flight.len() < CHUNKS_IN_FLIGHT
                && let Some(chunk) = chunks.next()
            {
                if self.term() != Some(term) {
                    return Err(UploadError::NotLeader);
                }
                self.wal.admit(purpose, total - offset).map_err(|_| UploadError::NoSpace)?;
                in_flight.push(self.propose(|entry| _ = entry.chunk(offset, total, chunk)).await?);
                offset += chunk.len() as u64;
                // Without durability a chunk is committed at once, so nothing else here lets other tasks run.
                tokio::task::yield_now().await;
            }
            match tokio::time::timeout(self.timeout, in_flight.next()).await {
                Ok(None) => return Ok(()),
                Ok(Some(Ok(_))) => {}
                Ok(Some(Err(_))) | Err(_) => return Err(UploadError::NotLeader),
            }
        }
    }

    /// The current term, if this replica leads and serves in it.
    fn term(&self) -> Option<u64> {
        let status = self.group.status();
        let status = status.borrow();
        (status.ready && self.replica.is_configured() && self.replica.clock.is_set()).then_some(status.term)
    }

    async fn propose(&self, fill: impl FnOnce(&mut EntryBuilder)) -> Result<Proposal, UploadError> {
        let header = self.header.unwrap_or_else(|| header(&self.replica, &self.environment));
        let mut entry = EntryBuilder::with_capacity(header, self.chunk_bytes + OVERHEAD_BYTES);
        fill(&mut entry);
        self.group.propose(entry.finish(), None).await.map_err(|error| match error {
            ProposeError::TooLarge { .. } => UploadError::TooLarge,
            ProposeError::NotLeader { .. } | ProposeError::Lost => UploadError::NotLeader,
        })
    }
}
