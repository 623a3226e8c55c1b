//! Takes a `Finish` to its shard. No epoch uses that shard until it has answered that it is ready.

use super::coordinator::ROUND_TIMEOUT;
use super::{CrossSlotService, protocol};
use crate::shard::Shard;
use kvorum_cluster::{Delivery, EpochPart, ShardId};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

/// The pause before a shard is asked again.
const RETRY_PAUSE: Duration = Duration::from_millis(20);
/// The timeout doubles up to this, so that a large delivery passes a slow network.
const LONGEST_TIMEOUT: Duration = Duration::from_secs(8);
/// The most time that a slow shard gets for a round. It is shorter than the default hold time of endpoints.
const LONGEST_ROUND: Duration = Duration::from_secs(3);

/// The deliveries of one coordinator in one term.
pub(super) struct Deliveries {
    pub(super) service: Arc<CrossSlotService>,
    pub(super) coordinator: Shard,
    pub(super) term: u64,
    /// The shards that have one on its way.
    pub(super) unsettled: watch::Sender<BTreeSet<ShardId>>,
    /// How long a round may take on the shards whose last deliveries were slow, for example behind long scripts.
    pub(super) slow_shards: Mutex<BTreeMap<ShardId, Duration>>,
}

impl Deliveries {
    fn record_duration(&self, shard: ShardId, duration: Duration) {
        let mut slow_shards = self.slow_shards.lock();
        let earlier = slow_shards.remove(&shard).unwrap_or_default();
        if duration > ROUND_TIMEOUT {
            slow_shards.insert(shard, LONGEST_ROUND.min(earlier + 2 * duration));
        }
    }

    /// Repeats it in a task of its own, at most until the term ends.
    pub(super) fn start(self: &Arc<Self>, delivery: Delivery<'_>, timeout: Duration) {
        let Delivery { shard, epoch, lock, .. } = delivery;
        let is_in_outbox = !delivery.effects.is_empty();
        self.unsettled.send_modify(|shards| _ = shards.insert(shard));
        let mut request = protocol::request(&EpochPart::Finish(delivery));
        let mut timeout = timeout.min(LONGEST_TIMEOUT);
        let this = Arc::clone(self);
        self.service.local.environment().spawn(async move {
            let first_sent = tokio::time::Instant::now();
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
                        this.record_duration(shard, first_sent.elapsed());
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
