//! The batches that wait for the coordinator.

use super::Shard;
use crate::shard::batch::{Batch, ReplySink};
use crate::shard::proposer::submission::{ReplySender, SubmitError};
use kvorum_cluster::{Feature, FeatureLevel, ShardId};
use kvorum_keyspace::{Slot, slot_of};
use parking_lot::Mutex;
use std::sync::Arc;
use tokio::sync::{mpsc, oneshot};

/// When so many wait, a further batch is returned to its endpoint.
const INBOX_BATCHES: usize = 4096;

/// A batch of cross-slot requests.
pub(crate) struct QueuedBatch {
    /// Shared with the thread that runs its commands.
    pub(crate) batch: Arc<Batch>,
    /// For each command, the slots of the keys that it declares or watches.
    pub(crate) slots: Vec<Vec<Slot>>,
    pub(crate) watched_on: Vec<(Slot, ShardId)>,
    /// Whether its client has CLIENT TRACKING on.
    pub(crate) is_tracking: bool,
    pub(crate) out: Box<dyn ReplySink>,
    pub(crate) reply: ReplySender,
}

pub(super) struct Inbox {
    sender: mpsc::Sender<QueuedBatch>,
    /// Until the coordinator's task takes it.
    receiver: Mutex<Option<mpsc::Receiver<QueuedBatch>>>,
}

impl Default for Inbox {
    fn default() -> Inbox {
        let (sender, receiver) = mpsc::channel(INBOX_BATCHES);
        Inbox { sender, receiver: Mutex::new(Some(receiver)) }
    }
}

impl Shard {
    /// Runs a session's batch on all shards that it needs, each command atomically. This replica must lead the
    /// shard of slot 0. The replies may cover only the first commands. A transaction gets null if a slot that it
    /// watches has another owner than `watched_on` says. With `is_tracking`, the replies wait for the invalidations.
    ///
    /// # Errors
    /// See [`SubmitError`]. With [`SubmitError::TimedOut`], a shard that the first command needs is not ready.
    #[expect(clippy::result_large_err, reason = "the error returns the batch")]
    pub async fn coordinate(
        &self,
        batch: Batch,
        watched_on: Vec<(Slot, ShardId)>,
        is_tracking: bool,
        mut out: Box<dyn ReplySink>,
    ) -> Result<Box<dyn ReplySink>, SubmitError> {
        if self.rejects_as_displaced(&batch, &mut *out) {
            return Ok(out);
        }
        if !self.0.replica.active_level().supports(Feature::CrossSlot) {
            return Err(SubmitError::NeedsUpgrade(Feature::CrossSlot.level()));
        }
        if batch.tag().is_none() {
            return Err(SubmitError::SessionClosed);
        }
        let slots = batch.commands().map(|(command, _, args)| {
            let mut slots = Vec::new();
            command.for_each_key(&args, &mut |key| slots.push(slot_of(key)));
            command.for_each_watched_slot(&args, &mut |slot| slots.push(slot));
            slots.sort_unstable();
            slots.dedup();
            slots.shrink_to_fit();
            slots
        });
        let (reply, replied) = oneshot::channel();
        let slots = slots.collect();
        let queued = QueuedBatch { slots, batch: Arc::new(batch), watched_on, is_tracking, out, reply };
        if self.epochs().inbox.sender.try_send(queued).is_err() {
            return Err(SubmitError::TimedOut);
        }
        replied.await.unwrap_or(Err(SubmitError::Unknown))
    }

    /// Returns `None` after the first call.
    pub(crate) fn take_inbox(&self) -> Option<mpsc::Receiver<QueuedBatch>> {
        self.epochs().inbox.receiver.lock().take()
    }
}
