//! Sends a write that is too large for one entry through the log in chunks. A later entry then runs the write.
//!
//! Contract: no client sees an effect of an upload. If it fails, the write did not run, so every error is definite.
//! Each shard runs one upload at a time, because the chunks of a second one would displace those of the first. Other
//! entries can be proposed between the chunks, so a large write does not block the shard. For the same reason, the
//! payload of a RESTORE is decoded before its upload.

use crate::shard::batch::Batch;
use crate::shard::proposer::{
    admission::UploadPermit,
    header,
    submission::{ReplySender, Submission},
};
use crate::shard::state::ShardState;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use kvorum_cluster::{CHUNKED_BYTES_MAX, EntryBuilder, Header};
use kvorum_keyspace::Decoded;
use kvorum_raft::wal::{Purpose, Wal};
use kvorum_raft::{Environment, Group, Proposal, ProposeError, blocking};
use std::sync::Arc;
use std::time::Duration;

/// Chunks in flight: enough to write one to disk while another is on the network.
const CHUNKS_IN_FLIGHT: usize = 2;

/// Bytes of a chunk's entry besides the chunk, at most.
const OVERHEAD_BYTES: usize = 96;

/// Everything that an upload works with.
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

    /// Decodes the payload of the large write, if it has one. Another thread does it, because this task proposes the entries of all clients.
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
        self.group.propose(entry.finish().into(), None).await.map_err(|error| match error {
            ProposeError::TooLarge { .. } => UploadError::TooLarge,
            ProposeError::NotLeader { .. } | ProposeError::Lost => UploadError::NotLeader,
        })
    }
}
