//! The sending end: a leader sends its snapshot to one replica.
//!
//! Several chunks are in flight. Their number grows while replies are prompt, so the network and the replica's disk set the pace. After
//! any error, the leader starts again, and the replica says how much of the snapshot it has.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use futures::{StreamExt, stream::FuturesOrdered};
use kvorum_proto::peer::{self, snapshot_reply::Reply, snapshot_request::Request};

use super::{CHUNK_BYTES, CHUNKS_IN_FLIGHT, SnapshotFile, SnapshotStore, format::salted_crc};
use crate::{
    env::runtime::blocking,
    transport::{Link, LinkError},
    types::{Vote, to_log_id},
};

/// Longest wait for an answer, at first.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(3);

/// How often that wait is doubled, at most. An answer may need several syncs on the replica.
const DOUBLINGS_MAX: u32 = 2;

/// A slower reply means that chunks queue up. On a slow network they would time out, and so would the connection's keep-alive.
const PROMPT_REPLY: Duration = Duration::from_millis(250);

/// Pause before the replica is asked again whether the snapshot is installed.
const FINISH_PAUSE: Duration = Duration::from_millis(50);

/// Pause after an offer to a replica whose disk is full.
const ROOM_PAUSE: Duration = Duration::from_secs(5);

/// How long a replica waits for the replacement of an [oversized](super::peak) snapshot.
const REPLACEMENT_TIMEOUT: Duration = Duration::from_secs(30);

/// Why a snapshot did not arrive.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SendError {
    #[error(transparent)]
    Link(#[from] LinkError),
    #[error("refused: {0}")]
    Refused(String),
    #[error("the replica's disk is full")]
    NoRoom,
    #[error("a smaller snapshot is being written")]
    Oversized,
    #[error("cannot read the snapshot: {0}")]
    Read(std::io::Error),
}

/// Sends snapshots to one replica.
#[derive(Clone, Default)]
pub(crate) struct SnapshotSender {
    /// Attempts in a row that timed out without progress.
    timeouts: u32,
    /// Since when the replica has waited for a smaller snapshot.
    deferred_since: Option<Duration>,
}

impl SnapshotSender {
    /// Sends a snapshot to a replica of its group and waits until it is installed; returns the replica's vote.
    pub(crate) async fn send(
        &mut self,
        store: &Arc<SnapshotStore>,
        link: &dyn Link,
        to: u64,
        vote: &Vote,
        file: &Arc<SnapshotFile>,
    ) -> Result<Vote, SendError> {
        let now = store.environment().now();
        if !store.is_oversized() {
            self.deferred_since = None;
        } else if now < *self.deferred_since.get_or_insert(now) + REPLACEMENT_TIMEOUT {
            return Err(SendError::Oversized);
        }
        let timeout = ANSWER_TIMEOUT * (1 << self.timeouts);
        let transfer = Transfer { store, link, to, file, timeout, has_progressed: AtomicBool::new(false) };
        let result = transfer.run(vote).await;
        match &result {
            Ok(_) => store.record_sending(to, None),
            Err(SendError::Refused(_)) => transfer.check_own().await,
            Err(_) => {}
        }
        let is_stuck = matches!(result, Err(SendError::Link(LinkError::TimedOut(_))))
            && !transfer.has_progressed.into_inner();
        self.timeouts = if is_stuck { DOUBLINGS_MAX.min(self.timeouts + 1) } else { 0 };
        result
    }
}

struct Transfer<'a> {
    store: &'a Arc<SnapshotStore>,
    link: &'a dyn Link,
    to: u64,
    file: &'a Arc<SnapshotFile>,
    timeout: Duration,
    /// A chunk was answered.
    has_progressed: AtomicBool,
}

impl Transfer<'_> {
    async fn run(&self, vote: &Vote) -> Result<Vote, SendError> {
        let header = &self.file.header;
        let offer = peer::SnapshotOffer {
            vote: Some(*vote),
            last: Some(to_log_id(header.last)),
            id: header.id,
            length: self.file.bytes,
        };
        let mut reply = self.ask(Request::Offer(offer)).await?;
        // The replica may have less than it said before only if it was restarted. Then the transfer starts again.
        let mut least = 0;
        loop {
            reply = match reply {
                Reply::Installed(vote) | Reply::HigherVote(vote) => return Ok(vote),
                Reply::Refused(reason) => return Err(SendError::Refused(reason)),
                Reply::NoRoom(_) => {
                    // The leader tries again soon, so the pause has to be here.
                    tokio::time::sleep(ROOM_PAUSE).await;
                    return Err(SendError::NoRoom);
                }
                Reply::Held(held) if held > self.file.bytes || held < least => {
                    return Err(SendError::Refused(format!(
                        "the receiver reports an unexpected offset of {held} bytes"
                    )));
                }
                Reply::Held(held) if held < self.file.bytes => {
                    least = held + 1;
                    self.send_chunks(held).await?
                }
                Reply::Held(_) => {
                    least = self.file.bytes + 1;
                    self.ask(Request::Finish(peer::SnapshotFinish { id: header.id })).await?
                }
                Reply::Installing(_) => {
                    tokio::time::sleep(FINISH_PAUSE).await;
                    self.ask(Request::Finish(peer::SnapshotFinish { id: header.id })).await?
                }
            };
        }
    }

    /// Sends the file from `held` on, until its end or until the replica does not take a chunk. Returns the reply that says how to go on.
    async fn send_chunks(&self, mut held: u64) -> Result<Reply, SendError> {
        let environment = self.store.environment();
        let mut in_flight = FuturesOrdered::new();
        let mut next = held;
        let mut window = 1;
        let mut has_gap = false;
        loop {
            while !has_gap && in_flight.len() < window && next < self.file.bytes {
                let offset = next;
                let began = environment.now();
                in_flight.push_back(async move { (offset, began, self.send_chunk(offset).await) });
                next += CHUNK_BYTES as u64;
            }
            let Some((offset, began, reply)) = in_flight.next().await else { return Ok(Reply::Held(held)) };
            let reply = reply?;
            let Reply::Held(reported) = reply else { return Ok(reply) };
            has_gap |= reported <= offset;
            held = held.max(reported);
            next = next.max(held);
            let is_prompt = environment.now() < began + PROMPT_REPLY;
            window = if is_prompt { window + 1 } else { window - 1 }.clamp(1, CHUNKS_IN_FLIGHT);
        }
    }

    async fn send_chunk(&self, offset: u64) -> Result<Reply, SendError> {
        let chunk = self.read(offset).await?;
        let bytes = chunk.content.len() as u64;
        let reply = self.ask(Request::Chunk(chunk)).await?;
        self.has_progressed.store(true, Ordering::Relaxed);
        self.store.counters.sent_bytes.fetch_add(bytes, Ordering::Relaxed);
        Ok(reply)
    }

    async fn ask(&self, request: Request) -> Result<Reply, SendError> {
        self.store.record_sending(self.to, Some(self.file.header.last.index));
        let request =
            peer::SnapshotRequest { group: self.store.group(), to: self.to, request: Some(request) };
        let reply = self.link.snapshot(request, self.timeout).await?;
        reply.reply.ok_or_else(|| SendError::Refused("malformed reply".to_owned()))
    }

    async fn read(&self, offset: u64) -> Result<peer::SnapshotChunk, SendError> {
        let id = self.file.header.id;
        let left = self.file.bytes - offset;
        let bytes = usize::try_from(left).unwrap_or(usize::MAX).min(CHUNK_BYTES);
        let file = self.file.clone();
        let content = blocking(self.store.environment(), move || file.piece(offset, bytes)).await;
        let content = Bytes::from(content.map_err(SendError::Read)?);
        let crc = salted_crc(id, offset, &content);
        Ok(peer::SnapshotChunk { id, offset, content, crc })
    }

    /// Called when the replica refused the snapshot. The file may be damaged on this server, and then another snapshot is needed.
    async fn check_own(&self) {
        let file = self.file.clone();
        let checked = blocking(self.store.environment(), move || file.verify()).await;
        if let Err(error) = checked {
            tracing::error!(
                group = self.store.group(), %error,
                "the snapshot to send is corrupt; taking a new one"
            );
            self.store.record_damage();
        }
    }
}
