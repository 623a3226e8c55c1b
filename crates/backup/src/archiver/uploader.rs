//! On every server: answers the coordinator.
//!
//! Each group has at most one upload. It outlives the request that started it, so a slow store still makes
//! progress, and a silent server is still noticed soon.

use super::cursor::Cursor;
use super::protocol::{Notice, Request, UPLOAD_WAIT, Upload, UploadReply, encode};
use super::segments;
use super::workers::StoreWorkers;
use crate::store::Store;
use anyhow::{Result, ensure};
use futures::FutureExt;
use futures::future::{BoxFuture, Shared};
use futures::stream::{FuturesUnordered, StreamExt};
use kvorum_node::{ArchiveCall, Node};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;
use tokio::time::{sleep, timeout};
use tracing::{error, info, warn};

/// Groups that a server uploads at a time.
const THREADS: usize = 4;

/// Without a request for this long, no server coordinates the archive.
const COORDINATOR_TIMEOUT: Duration = Duration::from_secs(60);

type Outcome = Shared<BoxFuture<'static, UploadReply>>;

struct Uploader<'a> {
    node: &'a Node,
    store: StoreWorkers,
    /// The uploads whose outcome has not been fetched, by group.
    uploads: Mutex<BTreeMap<u64, (Upload, Outcome)>>,
    /// The last history that this server has found in its store.
    seen_history_ms: Arc<AtomicU64>,
}

/// Runs until it is dropped.
pub(super) async fn serve(node: &Node, location: &str) {
    let store = StoreWorkers::start(location, &node.config().dir, THREADS);
    let uploader = Uploader { node, store, uploads: Mutex::default(), seen_history_ms: Arc::default() };
    let mut calls = node.archive_transport().listen();
    let mut answers = FuturesUnordered::new();
    loop {
        tokio::select! {
            Some(call) = calls.recv() => answers.push(uploader.answer(call)),
            Some(()) = answers.next() => {}
            () = sleep(COORDINATOR_TIMEOUT) => {
                let why = "the meta group leader is unreachable, or runs without backup-log";
                uploader.take_notice(Notice { failure: node.view().map(|_| why.to_owned()), ..Notice::default() });
            }
        }
    }
}

impl Uploader<'_> {
    async fn answer(&self, call: ArchiveCall) {
        let response = match serde_json::from_slice(&call.request) {
            Ok(Request::Upload(request)) => encode(&self.upload(request).await),
            Ok(Request::Notice(notice)) => {
                self.take_notice(notice);
                encode(&())
            }
            Err(error) => {
                warn!(%error, "invalid archive request");
                return;
            }
        };
        let _ = call.responder.send(response);
    }

    fn take_notice(&self, notice: Notice) {
        for shard in self.node.shards_here() {
            if let Some(index) = notice.keep_from.get(&shard.group_id()) {
                shard.keep_log_from(*index);
            }
        }
        self.node.backup_status().send_modify(|status| {
            match (&status.archive_failure, &notice.failure) {
                (None, Some(why)) => error!(why, "log archiving is failing"),
                (Some(_), None) => info!("log archiving is no longer failing on this server"),
                _ => {}
            }
            status.archive_failure = notice.failure;
            status.recoverable_ms = notice.recoverable_ms.or(status.recoverable_ms);
            status.gap_ms = notice.gap_ms.or(status.gap_ms);
        });
    }

    async fn upload(&self, request: Upload) -> UploadReply {
        // An earlier request of the group has to end first.
        let own_outcome = async {
            loop {
                let (running, outcome) = self.join_or_start(&request);
                let reply = outcome.await;
                self.uploads.lock().retain(|_, (other, _)| *other != running);
                if running == request {
                    return reply;
                }
            }
        };
        timeout(UPLOAD_WAIT, own_outcome).await.unwrap_or(UploadReply::Running)
    }

    fn join_or_start(&self, request: &Upload) -> (Upload, Outcome) {
        let start = || (request.clone(), self.start(request.clone()));
        self.uploads.lock().entry(request.group).or_insert_with(start).clone()
    }

    fn start(&self, request: Upload) -> Outcome {
        let shard = self.node.shards_here().into_iter().find(|shard| shard.group_id() == request.group);
        let log = shard.and_then(|shard| shard.applied_log());
        let offset = self
            .node
            .view()
            .map(|view| kvorum_cluster::clock_offset(&view.topology.settings))
            .unwrap_or_default();
        let pool = self.node.memory_pool().clone();
        let seen_history_ms = Arc::clone(&self.seen_history_ms);
        let job = move |store: &Store| -> Result<UploadReply> {
            let Some(log) = log else { return Ok(UploadReply::NothingNew) };
            if seen_history_ms.load(Relaxed) != request.history_ms {
                check_shared(store, &request)?;
                seen_history_ms.store(request.history_ms, Relaxed);
            }
            segments::upload(store, &request, &log, &pool, offset)
        };
        let store = self.store.clone();
        let outcome = async move {
            store.run(job).await.unwrap_or_else(|error| UploadReply::Failed(format!("{error:#}")))
        };
        outcome.boxed().shared()
    }
}

/// Fails unless this server sees what the coordinator has written.
fn check_shared(store: &Store, request: &Upload) -> Result<()> {
    let cursor = Cursor::load(store, &request.cluster_id)?;
    ensure!(
        cursor.is_some_and(|cursor| cursor.history_ms == request.history_ms),
        "{store} does not contain the cluster's log archive: backup-to must be shared by all servers"
    );
    Ok(())
}
