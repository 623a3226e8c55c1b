//! Keeps epochs away from a shard, for the last step of a slot migration or for the cut of a backup or export.
//!
//! Only the progress of a migration or backup depends on that: they check the replicated state themselves.

use super::Shard;
use kvorum_cluster::{EpochPart, PartName, RoundPart, ShardMachine};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::OwnedRwLockWriteGuard;
use tokio::time::{sleep, timeout};

/// The longest wait for the running epoch.
const PAUSE_TIMEOUT: Duration = Duration::from_secs(1);
/// How often a pause looks whether the other shards have their effects.
const DELIVERY_INTERVAL: Duration = Duration::from_millis(5);

/// While it exists, the shard begins no epoch, takes no new lock, and neither prepares nor decides a round.
#[derive(Default, Debug)]
pub struct EpochPause {
    guards: Vec<OwnedRwLockWriteGuard<()>>,
    /// The wait has not timed out.
    pub is_settled: bool,
}

impl Shard {
    /// Waits until this leader has no lock, no running epoch and no outbox, but at most for a second.
    pub async fn pause_epochs(&self) -> EpochPause {
        self.pause_epochs_within(PAUSE_TIMEOUT).await
    }

    /// Like [`pause_epochs`](Self::pause_epochs), with another longest wait.
    pub async fn pause_epochs_within(&self, limit: Duration) -> EpochPause {
        let epochs = self.epochs();
        let mut pause = EpochPause::default();
        #[cfg(feature = "bugs")]
        if kvorum_bugs::has(kvorum_bugs::Bug::ReleaseIgnoresLocks) {
            return pause;
        }
        let settle = async {
            pause.guards.push(Arc::clone(&epochs.coordinating).write_owned().await);
            pause.guards.push(Arc::clone(&epochs.locking).write_owned().await);
            let _ = epochs.subscribe().wait_for(|applied| applied.lock.is_none()).await;
            while !self.forget_delivered().await {
                sleep(DELIVERY_INTERVAL).await;
            }
        };
        pause.is_settled = timeout(limit, settle).await.is_ok();
        pause
    }

    /// Removes from the outbox what its shards have applied. Returns whether it is empty.
    pub(crate) async fn forget_delivered(&self) -> bool {
        let delivered = self.epochs().delivered.lock().clone();
        let mut parts = Vec::new();
        let put_parts = |machine: &ShardMachine| {
            for it in
                machine.epochs().outbox().iter().filter(|it| delivered.get(&it.shard) == Some(&it.epoch))
            {
                EpochPart::Forget { shard: it.shard, epoch: it.epoch }.put(&mut parts);
            }
        };
        self.0.replica.with(put_parts);
        if !parts.is_empty() {
            let _ = self.log_epoch_parts(parts.into()).await;
        }
        let runs = self.delivered_runs();
        if !runs.is_empty() {
            let _ = timeout(self.0.write_timeout, self.log_round_steps(runs)).await;
        }
        !self.epochs().has_outbox()
    }

    /// The steps that remove from the queues what their shards have run.
    pub(crate) fn delivered_runs(&self) -> Vec<RoundPart<'static>> {
        let delivered = self.local_rounds().delivered.lock().clone();
        let names = delivered.into_iter().map(|(shard, id)| PartName { shard, id });
        self.0.replica.with(|machine| {
            names.filter(|name| machine.rounds().is_queued(*name)).map(RoundPart::Forget).collect()
        })
    }
}
