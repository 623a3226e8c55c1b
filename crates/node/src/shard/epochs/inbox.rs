//! The batches and rounds that wait for the coordinator.

use super::Shard;
use crate::shard::proposer::submission::{ReplySender, SubmitError};
use kvorum_cluster::{Feature, FeatureLevel, PartName, ShardId};
use kvorum_keyspace::{Slot, slot_of};
use kvorum_replica::{Batch, ReplySink};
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

/// A round whose parts are all prepared.
pub(crate) struct QueuedRound {
    pub(crate) parts: Vec<PartName>,
    /// Told if the round is returned, and therefore never decided. Otherwise it is dropped.
    pub(crate) returned: oneshot::Sender<()>,
}

pub(super) struct Inbox {
    batches: mpsc::Sender<QueuedBatch>,
    rounds: mpsc::Sender<QueuedRound>,
    /// Until the coordinator's task takes them.
    receivers: Mutex<Option<Inboxes>>,
}

/// The coordinator's end of the inbox.
pub(crate) struct Inboxes {
    pub(crate) batches: mpsc::Receiver<QueuedBatch>,
    pub(crate) rounds: mpsc::Receiver<QueuedRound>,
}

impl Default for Inbox {
    fn default() -> Inbox {
        let (batches, batch_receiver) = mpsc::channel(INBOX_BATCHES);
        let (rounds, round_receiver) = mpsc::channel(INBOX_BATCHES);
        let receivers = Inboxes { batches: batch_receiver, rounds: round_receiver };
        Inbox { batches, rounds, receivers: Mutex::new(Some(receivers)) }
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
        if self.epochs().inbox.batches.try_send(queued).is_err() {
            return Err(SubmitError::TimedOut);
        }
        replied.await.unwrap_or(Err(SubmitError::Unknown))
    }

    /// Asks this replica, which must lead the shard of slot 0, to give a round its place in the order. Returns false if
    /// that will certainly not happen. Otherwise each part reports whether it has run.
    pub async fn decide_round(&self, parts: Vec<PartName>) -> bool {
        let (returned, is_returned) = oneshot::channel();
        let is_supported = self.level().supports(Feature::PreparedRounds) && !parts.is_empty();
        is_supported
            && self.epochs().inbox.rounds.try_send(QueuedRound { parts, returned }).is_ok()
            && is_returned.await.is_err()
    }

    /// Returns `None` after the first call.
    pub(crate) fn take_inbox(&self) -> Option<Inboxes> {
        self.epochs().inbox.receivers.lock().take()
    }
}
