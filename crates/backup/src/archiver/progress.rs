//! Tells all servers how far the archive reaches, so that they can purge their logs and export metrics.

use super::bases::BaseBackups;
use super::cursor::Cursor;
use super::protocol::{self, Notice, Request};
use super::sampler::Sampler;
use crate::schedule::now_ms;
use futures::future::join_all;
use kvorum_node::Node;
use parking_lot::Mutex;
use std::time::Duration;
use tokio::time::{Instant, sleep};

const NOTICE_INTERVAL: Duration = Duration::from_secs(1);

/// An archive that is further behind is a problem, even without an error.
const MAX_LAG: Duration = Duration::from_secs(20);

/// What the coordinator has achieved.
#[derive(Default)]
pub(super) struct Progress {
    /// The cursor that is in the store.
    pub(super) cursor: Option<Cursor>,
    /// The highest [number](crate::archive::cursors) that a stored cursor may have.
    pub(super) cursor_number: u64,
    /// Why the last round failed.
    pub(super) failure: Option<String>,
}

/// Sends notices until it is dropped. Only this server reports a failure, so that it is one problem.
pub(super) async fn announce(
    node: &Node,
    progress: &Mutex<Progress>,
    sampler: &Sampler<'_>,
    bases: &BaseBackups,
) {
    let began = Instant::now();
    loop {
        sleep(NOTICE_INTERVAL).await;
        let Some(view) = node.view() else { continue };
        let notice = progress.lock().notice(began.elapsed(), sampler.failure());
        if notice.failure.is_some() {
            // Backups matter most when the archive fails.
            bases.started();
        }
        let me = node.server().server_id;
        let mut calls = Vec::new();
        for &server in view.topology.servers.keys() {
            let failure = notice.failure.clone().filter(|_| Some(server) == me);
            calls.push(protocol::call::<()>(
                node,
                server,
                Request::Notice(Notice { failure, ..notice.clone() }),
            ));
        }
        // A server that misses a notice keeps more of its log.
        join_all(calls).await;
    }
}

impl Progress {
    fn notice(&self, led_for: Duration, mark_failure: Option<String>) -> Notice {
        let mark_ms = self.cursor.as_ref().map_or(0, |cursor| cursor.mark_ms);
        let lag = Duration::from_millis(now_ms().saturating_sub(mark_ms)).min(led_for);
        let stall = (lag > MAX_LAG).then(|| {
            mark_failure.unwrap_or_else(|| "the backup location is slow or not responding".to_owned())
        });
        let mut notice = Notice { failure: self.failure.clone().or(stall), ..Notice::default() };
        if let Some(cursor) = &self.cursor {
            notice.recoverable_ms = cursor.base.is_some().then_some(cursor.mark_ms);
            notice.gap_ms = cursor.gap_ms;
            for log in cursor.shards.values() {
                notice.keep_from.insert(log.group, log.last().map_or(0, |last| last.index + 1));
            }
        }
        notice
    }
}
