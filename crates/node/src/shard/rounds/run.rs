//! Runs decided parts in the order of the coordinator's queue, as ordinary batches behind a [`RunOrder`].

use super::marks::Marks;
use super::{LocalPart, WaitingBatch, payload};
use crate::shard::Shard;
use crate::shard::proposer::submission::Submission;
use crate::shard::sessions::user_hash;
use kvorum_cluster::{PartId, PreparedPart, RunOrder};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use tokio::sync::oneshot;

/// Travels with a `Run`. If that fails, dropping this lets the next delivery try again.
pub(crate) struct QueuedRun {
    parts: Arc<Mutex<BTreeMap<PartId, LocalPart>>>,
    marks: Arc<Marks>,
    id: PartId,
}

impl Drop for QueuedRun {
    fn drop(&mut self) {
        let has_failed = self.parts.lock().get_mut(&self.id).map(|part| part.is_queued = false).is_some();
        if has_failed {
            self.marks.wake();
        }
    }
}

impl Shard {
    /// Runs those of these parts that are still prepared, in this order. Returns whether all of them have ended.
    pub(crate) async fn run_parts(&self, queue: &[PartId]) -> bool {
        // A deposed leader may not know a part, and would report that it has run.
        let applied = self.status().applied;
        let is_known = |id: &PartId| id.group == self.group_id() && id.index <= applied;
        if !queue.iter().all(is_known) && self.confirm_leadership().await.is_err() {
            return false;
        }
        let rounds = self.local_rounds();
        self.restore_batches(queue).await;
        self.queue_runs(queue);
        let is_running = |part: &LocalPart| part.is_queued;
        rounds.wait_for(|parts| !queue.iter().filter_map(|id| parts.get(id)).any(is_running)).await;
        let parts = rounds.parts.lock();
        !queue.iter().any(|id| parts.contains_key(id))
    }

    /// Reads the batches that this replica lacks from the replicated state, for example after a failover.
    async fn restore_batches(&self, queue: &[PartId]) {
        let rounds = self.local_rounds();
        let lacks_batch = |part: &LocalPart| part.waiting.is_none() && !part.is_queued;
        let missing: Vec<Arc<PreparedPart>> = {
            let parts = rounds.parts.lock();
            let named = queue.iter().filter_map(|id| parts.get(id));
            named.filter(|part| lacks_batch(part)).map(|part| Arc::clone(&part.replicated)).collect()
        };
        for part in missing {
            let restored = self.restore_batch(&part).await;
            if let Some(part) = rounds.parts.lock().get_mut(&part.id).filter(|part| lacks_batch(part)) {
                part.waiting = restored;
            }
        }
    }

    async fn restore_batch(&self, part: &PreparedPart) -> Option<WaitingBatch> {
        let replica = &self.0.replica;
        let decoded = replica
            .with_when_free(|machine| payload::decode(&part.payload, part.tag.is_resp3, machine.keyspace()));
        let (mut batch, client) = decoded.await?;
        let out = self.local_rounds().sink_source.get()?(&client)?;
        batch.set_session(part.tag, user_hash(&client.user), Arc::default());
        replica.take_precautions(&mut batch);
        Some(WaitingBatch { batch, out, reply: oneshot::channel().0 })
    }

    /// Stops at the first part that cannot be queued. The lock keeps concurrent deliveries in order.
    fn queue_runs(&self, queue: &[PartId]) {
        let rounds = self.local_rounds();
        let mut parts = rounds.parts.lock();
        let mut previous = None;
        #[cfg(feature = "bugs")]
        let is_unordered = kvorum_bugs::has(kvorum_bugs::Bug::PartsRunInPrepareOrder);
        #[cfg(feature = "bugs")]
        let queue = &if is_unordered {
            Vec::from_iter(std::collections::BTreeSet::from_iter(queue.iter().copied()))
        } else {
            queue.to_vec()
        };
        for &id in queue {
            let Some(part) = parts.get_mut(&id) else { continue };
            let order = RunOrder { id, after: previous.replace(id) };
            if part.is_queued {
                continue;
            }
            let Ok(room) = self.0.proposer.try_reserve() else { return };
            let Some(WaitingBatch { mut batch, out, reply }) = part.waiting.take() else { return };
            part.is_queued = true;
            batch.set_run(order);
            let mut submission = Submission::new(batch, out, reply);
            submission.cancellation.start();
            submission.queued_run = Some(Box::new(QueuedRun {
                parts: Arc::clone(&rounds.parts),
                marks: Arc::clone(&rounds.marks),
                id,
            }));
            room.send(submission);
        }
    }
}
