//! The receiving end: stores a leader's snapshot chunk by chunk, checks it and has it installed.
//!
//! Requests may arrive twice, late, or from a former leader. So each request is compared with the state of this replica, and the
//! reply says how much of the snapshot is here. A replica receives one snapshot at a time, and another offer replaces it. The
//! received part survives a restart and a new connection. Nothing in a request is trusted until the complete file has confirmed
//! it.

use std::{io, sync::Arc, time::Duration};

use bytes::Bytes;
use kvorum_proto::{
    peer::{self, snapshot_reply::Reply, snapshot_request::Request},
    raft as wire,
};
use tokio::sync::{Mutex, MutexGuard, Notify, watch};

use super::{
    CHUNK_BYTES, CHUNK_BYTES_MAX, CHUNKS_IN_FLIGHT, SnapshotFile, SnapshotStore,
    format::{is_wrong, salted_crc},
    store::Partial,
};
use crate::{
    env::{
        disk::is_full,
        runtime::{block_in_place, blocking},
    },
    replica::{RaftNode, SnapshotVerdict, error::RequestError},
    types::{Vote, from_log_id, malformed},
    wal::{Position, finish},
};

/// How long a request to finish waits for the installation. After that, the reply says that the installation is still under way.
const FINISH_WAIT: Duration = Duration::from_millis(500);

/// How long a chunk that has overtaken others waits for the next of them.
const REORDER_WAIT: Duration = Duration::from_secs(1);

/// The receiving end of one replica.
pub(crate) struct Receiver {
    store: Arc<SnapshotStore>,
    state: Mutex<State>,
    /// Notified when a chunk was written.
    written: Notify,
}

#[derive(Default)]
struct State {
    partial: Option<Partial>,
    /// Vote of the leader that offered the snapshot; `None` until a snapshot from before a restart is offered again.
    vote: Option<Vote>,
    installing: Option<Installing>,
}

struct Installing {
    id: u64,
    outcome: watch::Receiver<Option<Outcome>>,
}

/// The vote of this replica, or why the snapshot was not installed.
type Outcome = Result<wire::Vote, Arc<RequestError>>;

impl Receiver {
    pub(super) fn new(store: Arc<SnapshotStore>, partial: Option<Partial>) -> Receiver {
        Receiver { store, state: Mutex::new(State { partial, ..State::default() }), written: Notify::new() }
    }

    /// Removes the received part of a snapshot once the replica has applied the same entries from its log.
    pub(super) async fn tidy(&self) {
        let mut state = self.state.lock().await;
        let applied_next = self.store.applied_next();
        if let Some(partial) = state.partial.take_if(|partial| partial.last.index < applied_next) {
            let store = self.store.clone();
            blocking(self.store.environment(), move || store.remove_partial(&partial)).await;
        }
    }

    /// Answers a request of a leader. The caller must await the future to its end.
    pub(crate) async fn answer(&self, replica: &Arc<RaftNode>, request: Request) -> peer::SnapshotReply {
        let mut reply = match request {
            Request::Offer(offer) => self.offer(replica, offer).await,
            Request::Chunk(chunk) => self.chunk(chunk).await,
            Request::Finish(finish) => self.finish(replica, finish.id).await,
        };
        if let Ok(Reply::Installed(_)) = reply {
            // The leader counts all entries in the snapshot as acknowledged. If this replica had them already, they may still be
            // on their way to the disk.
            let settled = finish(|done| replica.shared.log.settle(done)).await;
            reply = settled.map_err(RequestError::Io).and(reply);
        }
        peer::SnapshotReply { reply: Some(reply.unwrap_or_else(|error| Reply::Refused(error.to_string()))) }
    }

    async fn offer(&self, replica: &RaftNode, offer: peer::SnapshotOffer) -> Result<Reply, RequestError> {
        let peer::SnapshotOffer { vote: Some(vote), last: Some(last), id, length } = offer else {
            return Err(malformed("offer").into());
        };
        let last = from_log_id(last);
        let mut state = self.state.lock().await;
        if let Some(reply) = evaluate(replica, &vote, last).await? {
            return Ok(reply);
        }
        if !SnapshotStore::is_plausible(length) {
            return Err(RequestError::SnapshotLength(length));
        }
        if let Some(installing) = &state.installing {
            if installing.outcome.borrow().is_none() {
                return if installing.id == id {
                    Ok(Reply::Installing(true))
                } else {
                    Err(RequestError::InstallInProgress)
                };
            }
            state.installing = None;
        }
        let held = match &mut state.partial {
            Some(partial) if (partial.id, partial.last) == (id, last) && partial.held <= length => {
                if let Err(error) = block_in_place(|| self.store.resume_partial(partial, length)) {
                    return declined(error);
                }
                partial.held
            }
            _ => {
                let (store, old) = (self.store.clone(), state.partial.take());
                let begun =
                    blocking(self.store.environment(), move || store.begin_partial(old, last, id, length));
                match begun.await {
                    Ok(partial) => state.partial = Some(partial),
                    Err(error) => return declined(error),
                }
                0
            }
        };
        state.vote = Some(vote);
        Ok(Reply::Held(held))
    }

    async fn chunk(&self, chunk: peer::SnapshotChunk) -> Result<Reply, RequestError> {
        let peer::SnapshotChunk { id, offset, content, crc } = chunk;
        if content.len() > CHUNK_BYTES_MAX {
            return Err(RequestError::ChunkTooLarge(content.len()));
        }
        if is_wrong(salted_crc(id, offset, &content) != crc) {
            return Err(RequestError::ChunkChecksum);
        }
        let mut state = self.lock_in_order(id, offset).await;
        let offered = state.vote.is_some();
        let Some(partial) = state.partial.take_if(|partial| offered && partial.id == id) else {
            return Err(RequestError::NotOffered);
        };
        // A chunk that arrives again or too early changes nothing: the reply says where to continue.
        if offset != partial.held || partial.held + content.len() as u64 > partial.length {
            let held = partial.held;
            state.partial = Some(partial);
            return if offset == held { Err(RequestError::ExcessBytes) } else { Ok(Reply::Held(held)) };
        }
        let (partial, result) = append(&self.store, partial, content).await;
        let held = partial.held;
        state.partial = Some(partial);
        result?;
        self.written.notify_waiters();
        self.store.counters.received_bytes.fetch_add(held - offset, std::sync::atomic::Ordering::Relaxed);
        Ok(Reply::Held(held))
    }

    /// Locks the state once the chunks before `offset` are written, or are not to be expected.
    async fn lock_in_order(&self, id: u64, offset: u64) -> MutexGuard<'_, State> {
        let window = 1..(CHUNKS_IN_FLIGHT * CHUNK_BYTES) as u64;
        let is_early =
            |partial: &Partial| partial.id == id && window.contains(&offset.saturating_sub(partial.held));
        loop {
            let state = self.state.lock().await;
            if !state.partial.as_ref().is_some_and(is_early) {
                return state;
            }
            let written = self.written.notified();
            drop(state);
            if tokio::time::timeout(REORDER_WAIT, written).await.is_err() {
                return self.state.lock().await;
            }
        }
    }

    async fn finish(&self, replica: &Arc<RaftNode>, id: u64) -> Result<Reply, RequestError> {
        let mut outcome = {
            let mut state = self.state.lock().await;
            match &state.installing {
                Some(installing) if installing.id == id => installing.outcome.clone(),
                Some(installing) if installing.outcome.borrow().is_none() => {
                    return Err(RequestError::InstallInProgress);
                }
                _ => self.begin_install(&mut state, replica, id)?,
            }
        };
        let ended = outcome.wait_for(Option::is_some);
        match tokio::time::timeout(FINISH_WAIT, ended).await {
            Ok(Ok(outcome)) => match &*outcome {
                Some(Ok(vote)) => Ok(Reply::Installed(*vote)),
                Some(Err(error)) => Err(RequestError::InstallFailed(error.clone())),
                None => Ok(Reply::Installing(true)),
            },
            Ok(Err(_)) => Err(RequestError::InstallAborted),
            Err(_) => Ok(Reply::Installing(true)),
        }
    }

    /// Installs the received snapshot in the background.
    fn begin_install(
        &self,
        state: &mut State,
        replica: &Arc<RaftNode>,
        id: u64,
    ) -> Result<watch::Receiver<Option<Outcome>>, RequestError> {
        let vote = state.vote.ok_or(RequestError::NotOffered)?;
        let whole = |partial: &mut Partial| partial.id == id && partial.held == partial.length;
        let Some(partial) = state.partial.take_if(whole) else {
            return Err(RequestError::SnapshotIncomplete);
        };
        let (sender, outcome) = watch::channel(None);
        state.installing = Some(Installing { id, outcome: outcome.clone() });
        let (store, replica) = (self.store.clone(), replica.clone());
        replica.shared.environment.clone().spawn(async move {
            let result = install(store, &replica, vote, partial).await;
            sender.send_replace(Some(result.map_err(Arc::new)));
        });
        Ok(outcome)
    }
}

/// The reply to an offer for which the disk has no room, or which failed on the disk.
fn declined(error: io::Error) -> Result<Reply, RequestError> {
    if is_full(&error) { Ok(Reply::NoRoom(true)) } else { Err(error.into()) }
}

async fn append(store: &SnapshotStore, mut partial: Partial, content: Bytes) -> (Partial, io::Result<()>) {
    blocking(store.environment(), move || {
        let result = partial.append(&content);
        (partial, result)
    })
    .await
}

/// Checks an offered snapshot before any of it is here. Returns a reply when the snapshot is not needed, and `None` when it is.
async fn evaluate(replica: &RaftNode, vote: &Vote, last: Position) -> Result<Option<Reply>, RequestError> {
    let judged = replica.check_snapshot(vote, last).await?;
    Ok(judged.map(|judged| match judged {
        SnapshotVerdict::Contained(own) => Reply::Installed(own),
        SnapshotVerdict::HigherVote(own) => Reply::HigherVote(own),
    }))
}

async fn install(
    store: Arc<SnapshotStore>,
    replica: &RaftNode,
    vote: Vote,
    partial: Partial,
) -> Result<wire::Vote, RequestError> {
    // The leader's vote has to be on disk before the snapshot is. Otherwise a new replica that starts again finds a snapshot and an empty
    // log, as if the log had been lost.
    finish(|done| replica.shared.log.settle(done)).await?;
    let checking = store.clone();
    let checked = blocking(store.environment(), move || {
        // A damaged snapshot has to be sent again from the beginning.
        checking.complete_partial(&partial).inspect_err(|_| checking.remove_partial(&partial))
    });
    let file: Arc<SnapshotFile> = checked.await?;
    let installed = replica.install(&vote, file.clone()).await;
    // If the replica did not need the snapshot, its file is still there.
    store.remove_received(&file);
    installed
}
