//! Takes a `Finish` to its shard. No epoch uses that shard until it has answered that it is ready.

use super::{CrossSlotService, protocol};
use crate::shard::Shard;
use kvorum_cluster::{Delivery, EpochPart, ShardId};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

/// The pause before a shard is asked again.
const RETRY_PAUSE: Duration = Duration::from_millis(20);
/// The timeout doubles up to this, so that a large delivery passes a slow network.
const LONGEST_TIMEOUT: Duration = Duration::from_secs(8);

/// The deliveries of one coordinator in one term.
pub(super) struct Deliveries {
    pub(super) service: Arc<CrossSlotService>,
    pub(super) coordinator: Shard,
    pub(super) term: u64,
    /// The shards that have one on its way.
    pub(super) unsettled: watch::Sender<BTreeSet<ShardId>>,
}

impl Deliveries {
    /// Repeats it in a task of its own, at most until the term ends.
    pub(super) fn start(self: &Arc<Self>, delivery: Delivery<'_>, timeout: Duration) {
        let Delivery { shard, epoch, lock, .. } = delivery;
        let is_in_outbox = !delivery.effects.is_empty();
        self.unsettled.send_modify(|shards| _ = shards.insert(shard));
        let mut request = protocol::request(&EpochPart::Finish(delivery));
        let mut timeout = timeout.min(LONGEST_TIMEOUT);
        let this = Arc::clone(self);
        self.service.local.environment().spawn(async move {
            while this.coordinator.leads_in(this.term) {
                let began = tokio::time::Instant::now();
                let is_ready = match this.service.is_removed(shard, epoch) {
                    true => Ok(true),
                    false => {
                        this.service.call_leader(shard, request.clone(), timeout).await.map(|reply| reply.ok)
                    }
                };
                if let Ok(is_ready) = is_ready {
                    if is_in_outbox && this.coordinator.leads_in(this.term) {
                        this.coordinator.epochs().delivered.lock().insert(shard, epoch);
                    }
                    if is_ready {
                        return this.unsettled.send_modify(|shards| _ = shards.remove(&shard));
                    }
                    request = protocol::request(&EpochPart::Finish(Delivery::abort(shard, epoch, lock)));
                } else if began.elapsed() >= timeout {
                    timeout = (2 * timeout).min(LONGEST_TIMEOUT);
                }
                tokio::time::sleep(RETRY_PAUSE).await;
            }
        });
    }
}
