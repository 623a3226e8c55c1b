//! On the leader of the meta group: has the logs uploaded, stores the marks and bases that they reach, and
//! begins a new history after a gap.
//!
//! A former leader that is still writing does no harm: its segments and marks are true, and its cursor only
//! causes entries to be uploaded again, or a gap.

use super::bases::BaseBackups;
use super::cursor::{Coverage, Cursor, Discontinuity};
use super::marks::LogMark;
use super::progress::Progress;
use super::protocol::Upload;
use super::sampler::{MARK_INTERVAL, Sampler};
use super::sources::{self, UploadOutcome};
use super::workers::StoreWorkers;
use crate::archive::{Base, Gap, History};
use crate::retention::is_complete;
use anyhow::{Context, Result};
use futures::future::join_all;
use kvorum_cluster::{ShardId, Topology, View};
use kvorum_node::Node;
use parking_lot::Mutex;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};
use tracing::{error, info};

/// After an outage, uploads get a turn after this many marks.
const MARKS_PER_ROUND: usize = 32;

/// Marks wait for a clock that is at most this far behind the last mark.
const CLOCK_TOLERANCE_MS: u64 = 10_000;

/// How often the newest base backup is checked for existence.
const BASE_CHECK_INTERVAL: Duration = Duration::from_secs(60);

pub(super) struct Coordinator<'a> {
    pub(super) node: &'a Node,
    pub(super) store: &'a StoreWorkers,
    pub(super) sampler: &'a Sampler<'a>,
    pub(super) bases: &'a BaseBackups,
    pub(super) progress: &'a Mutex<Progress>,
    pub(super) cluster_id: String,
}

/// The history that is being written.
struct OpenHistory {
    cursor: Cursor,
    /// The last mark that this coordinator has stored.
    previous_ms: Option<u64>,
    next_base_check: Instant,
    end: Option<Discontinuity>,
}

impl OpenHistory {
    fn new(cursor: Cursor) -> OpenHistory {
        OpenHistory { cursor, previous_ms: None, next_base_check: Instant::now(), end: None }
    }
}

impl Coordinator<'_> {
    pub(super) async fn run(&self) {
        let mut history = loop {
            match self.open().await {
                Ok(history) => break history,
                Err(error) => self.pause_after(error).await,
            }
        };
        self.bases.started();
        loop {
            if let Err(error) = self.round(&mut history).await {
                self.pause_after(error).await;
            }
        }
    }

    async fn pause_after(&self, error: anyhow::Error) {
        self.progress.lock().failure = Some(format!("{error:#}"));
        sleep(MARK_INTERVAL).await;
    }

    /// Continues the history in the store, or begins the first one.
    async fn open(&self) -> Result<OpenHistory> {
        let cluster_id = self.cluster_id.clone();
        let (number, cursor) = self.store.run(move |store| Cursor::load_numbered(store, &cluster_id)).await?;
        self.progress.lock().cursor_number = number;
        match cursor {
            Some(cursor) => Ok(OpenHistory::new(cursor)),
            None => self.begin(false).await,
        }
    }

    async fn begin(&self, after_gap: bool) -> Result<OpenHistory> {
        let cluster_id = self.cluster_id.clone();
        let listing =
            self.store.run(move |store| Ok(History::all(store, &cluster_id)?.last().map(|last| last.id_ms)));
        let lowest_id = listing.await?.map_or(0, |id_ms| id_ms + 1);
        let start = self.sampler.restart().await;
        self.bases.discard();
        // Restores take the highest ID for the newest history.
        let cursor = Cursor::begin(start.at_ms.max(lowest_id), &start, after_gap.then_some(start.at_ms));
        self.save(&cursor).await?;
        self.bases.request();
        info!(history = cursor.history_ms, "log archiving started; waiting for a base backup");
        Ok(OpenHistory::new(cursor))
    }

    async fn round(&self, history: &mut OpenHistory) -> Result<()> {
        let view = self.node.view().context("the server has no cluster")?;
        let mut uploads = Vec::new();
        history.end = history.end.or(history.cursor.add_shards(&view.topology).err());
        if history.end.is_none() {
            uploads = self.upload(&mut history.cursor, &view).await;
            history.end = uploads.iter().find_map(|upload| upload.discontinuity);
        }
        self.check_base(history).await?;
        let settled_marks = self.store_marks(history, &view.topology).await?;
        self.store_base(&mut history.cursor, &view.topology).await?;
        let has_pending = self.oldest_mark().is_some();
        if !has_pending {
            history.cursor.shards.retain(|shard, _| !view.topology.has_removed(ShardId(*shard)));
        }
        self.save(&history.cursor).await?;

        if let Some(reason) = history.end.filter(|_| settled_marks < MARKS_PER_ROUND) {
            let gap = Gap { from_ms: history.cursor.mark_ms, reason: reason.to_string() };
            self.with_history(&history.cursor, move |history| history.put_gap(&gap)).await?;
            error!(%reason, from_ms = history.cursor.mark_ms, "the log archive has a gap");
            *history = self.begin(true).await?;
            return Ok(());
        }
        if settled_marks > 0 && history.cursor.base.is_none() {
            self.bases.request();
        }
        let failure = uploads.iter().find_map(|upload| upload.failure.clone());
        if failure.is_some() {
            // Uploaders look for the cursor, which may have been deleted or overwritten.
            self.write_cursor(&history.cursor).await?;
        }
        if failure.is_some() || settled_marks > 0 {
            self.progress.lock().failure = failure;
        }
        let is_moving = settled_marks > 0 || uploads.iter().any(|upload| upload.is_active);
        if !(has_pending && is_moving) {
            let _ = timeout(MARK_INTERVAL, self.sampler.marked.notified()).await;
        }
        Ok(())
    }

    /// Extends the logs that the newest mark is ahead of. While marks fail, extends all logs.
    async fn upload(&self, cursor: &mut Cursor, view: &View) -> Vec<UploadOutcome> {
        let newest = self.sampler.queue.lock().pending.back().cloned();
        let points = newest.map(|mark| mark.shards).unwrap_or_default();
        let are_marks_failing = self.sampler.failure().is_some();
        let mut uploads = Vec::new();
        for (id, log) in &mut cursor.shards {
            let Some(shard) = view.topology.shard(ShardId(*id)) else { continue };
            // For a foreign position, the leader reports that its log has diverged.
            let is_behind = points
                .iter()
                .any(|point| point.shard == *id && log.coverage(point.position) != Coverage::Archived);
            if !is_behind && !are_marks_failing {
                continue;
            }
            let request = Upload {
                cluster_id: self.cluster_id.clone(),
                history_ms: cursor.history_ms,
                group: log.group,
                after: log.last(),
            };
            uploads.push(async move {
                let outcome = sources::upload(self.node, view, shard, request).await;
                log.extend(&outcome.stored.ends);
                self.sampler.queue.lock().uploaded_bytes += outcome.stored.bytes;
                outcome
            });
        }
        join_all(uploads).await
    }

    fn oldest_mark(&self) -> Option<LogMark> {
        self.sampler.queue.lock().pending.front().cloned()
    }

    /// Stores the marks that all logs have reached, and drops those that they never will. Returns their number.
    async fn store_marks(&self, history: &mut OpenHistory, topology: &Topology) -> Result<usize> {
        for settled in 0..MARKS_PER_ROUND {
            let Some(mark) = self.oldest_mark() else { return Ok(settled) };
            if mark.at_ms + CLOCK_TOLERANCE_MS < history.cursor.mark_ms {
                history.end.get_or_insert(Discontinuity::Clock);
                return Ok(settled);
            }
            if mark.at_ms > history.cursor.mark_ms {
                match history.cursor.coverage(&mark, topology) {
                    Coverage::Pending => return Ok(settled),
                    Coverage::Removed | Coverage::Foreign => {}
                    Coverage::Archived => {
                        let record = mark.record(history.previous_ms);
                        self.with_history(&history.cursor, move |history| history.put_mark(&record)).await?;
                        history.previous_ms = Some(mark.at_ms);
                        history.cursor.mark_ms = mark.at_ms;
                    }
                }
            }
            self.sampler.queue.lock().remove(&mark);
        }
        Ok(MARKS_PER_ROUND)
    }

    /// Adds the schedule's last backup to the history, once a later mark shows that it belongs there.
    async fn store_base(&self, cursor: &mut Cursor, topology: &Topology) -> Result<()> {
        let Some(offer) = self.bases.offered().filter(|offer| offer.mark.at_ms <= cursor.mark_ms) else {
            return Ok(());
        };
        // The keys of a removed shard arrive in the logs of others.
        if cursor.coverage(&offer.mark, topology) <= Coverage::Removed {
            let base = Base { folder: offer.folder.clone(), mark: offer.mark.record(None) };
            self.with_history(cursor, move |history| history.put_base(&base)).await?;
            cursor.base = Some(offer.folder.clone());
            // Retention reads it next.
            self.save(cursor).await?;
        }
        self.bases.settle(&offer);
        Ok(())
    }

    /// Forgets a base that was deleted, so that another one is taken.
    async fn check_base(&self, history: &mut OpenHistory) -> Result<()> {
        if Instant::now() < history.next_base_check {
            return Ok(());
        }
        if let Some(folder) = history.cursor.base.clone() {
            let is_registered =
                !self.with_history(&history.cursor, |history| history.bases()).await?.is_empty();
            if !is_registered || !self.store.run(move |store| is_complete(store, &folder)).await? {
                error!(folder = history.cursor.base, "the log archive or its base backup was deleted");
                history.cursor.base = None;
            }
        }
        history.next_base_check = Instant::now() + BASE_CHECK_INTERVAL;
        Ok(())
    }

    /// Stores the cursor if it has changed. Replicas may then purge their logs up to it.
    async fn save(&self, cursor: &Cursor) -> Result<()> {
        let is_saved = self.progress.lock().cursor.as_ref() == Some(cursor);
        if is_saved { Ok(()) } else { self.write_cursor(cursor).await }
    }

    async fn write_cursor(&self, cursor: &Cursor) -> Result<()> {
        let cluster_id = self.cluster_id.clone();
        let copy = cursor.clone();
        let number = self.progress.lock().cursor_number + 1;
        // A write that fails may have stored its object, so its number is used up too.
        self.progress.lock().cursor_number = number;
        self.store.run(move |store| copy.save(store, &cluster_id, number)).await?;
        self.progress.lock().cursor = Some(cursor.clone());
        Ok(())
    }

    async fn with_history<T: Send + 'static>(
        &self,
        cursor: &Cursor,
        job: impl FnOnce(&History<'_>) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let cluster_id = self.cluster_id.clone();
        let history_ms = cursor.history_ms;
        self.store.run(move |store| job(&History::new(store, &cluster_id, history_ms))).await
    }
}
