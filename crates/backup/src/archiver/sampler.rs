//! Takes marks at regular intervals, also while the store is unreachable.

use super::bases::BaseBackups;
use super::marks::{LogMark, MarkQueue};
use anyhow::{Context, Result};
use kvorum_node::Node;
use parking_lot::Mutex;
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::sleep;

/// The time between marks on a fast network.
pub(super) const MARK_INTERVAL: Duration = Duration::from_secs(2);

/// On a slow one, marks hold writes for at most this fraction of the time, up to [`MAX_INTERVAL`].
const HOLD_RATIO: u32 = 50;

/// Leaves time for a failed mark and the uploads within the archive's lag of 10 seconds.
const MAX_INTERVAL: Duration = Duration::from_secs(3);

/// The pause after a failed attempt.
const RETRY_PAUSE: Duration = Duration::from_millis(500);

pub(super) struct Sampler<'a> {
    node: &'a Node,
    bases: &'a BaseBackups,
    pub(super) queue: Mutex<MarkQueue>,
    /// Notified after each mark.
    pub(super) marked: Notify,
    failure: Mutex<Option<String>>,
}

impl<'a> Sampler<'a> {
    pub(super) fn new(node: &'a Node, bases: &'a BaseBackups) -> Sampler<'a> {
        Sampler { node, bases, queue: Mutex::default(), marked: Notify::new(), failure: Mutex::default() }
    }

    pub(super) async fn run(&self) {
        loop {
            let outcome = self.mark().await;
            *self.failure.lock() = outcome.as_ref().err().map(|error| format!("{error:#}"));
            let Ok((mark, held)) = outcome else {
                sleep(RETRY_PAUSE).await;
                continue;
            };
            self.queue.lock().push(mark, self.bases.take_activity());
            self.marked.notify_one();
            sleep((HOLD_RATIO * held).clamp(MARK_INTERVAL, MAX_INTERVAL)).await;
        }
    }

    /// Drops all marks, and waits for one at which a history can begin.
    pub(super) async fn restart(&self) -> LogMark {
        loop {
            if let Ok((mark, _)) = self.mark().await {
                *self.queue.lock() = MarkQueue::default();
                return mark;
            }
            sleep(RETRY_PAUSE).await;
        }
    }

    /// Why the last attempt failed.
    pub(super) fn failure(&self) -> Option<String> {
        self.failure.lock().clone()
    }

    /// Returns a mark, and how long it held writes.
    async fn mark(&self) -> Result<(LogMark, Duration)> {
        let cut = self.node.mark_logs().await?;
        let held = cut.shards.iter().map(|shard| shard.held).max().unwrap_or_default();
        Ok((LogMark::of(&cut).context("a shard is being recovered")?, held))
    }
}
