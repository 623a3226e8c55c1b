//! What cross-slot requests have cost on one replica.

use super::{LocalEpochs, Shard};
use kvorum_cluster::ShardId;
use kvorum_keyspace::Command;
use std::collections::BTreeMap;
use std::time::Duration;

/// Counters since the replica was opened.
#[derive(Clone, Default, Debug)]
pub struct CrossSlotStats {
    /// The requests that it has answered as the coordinator, by the name of their command.
    pub requests: BTreeMap<&'static str, u64>,
    /// The epochs that it has run.
    pub epochs: u64,
    /// Those that a shard has interrupted, or that could not commit.
    pub aborted_epochs: u64,
    /// Those that had one long request.
    pub long_epochs: u64,
    /// The round trips in which all of them have locked slots and run calls.
    pub rounds: u64,
    /// The time of all of them.
    pub busy: Duration,
    /// The batches that have waited for a lock, by the name of the command that has met it.
    pub lock_waits: BTreeMap<&'static str, LockWaits>,
    /// The lock that it holds now.
    pub lock: Option<HeldLock>,
}

/// Waits for locks.
#[derive(Clone, Copy, Default, Debug)]
pub struct LockWaits {
    /// Their number.
    pub count: u64,
    /// Their total time.
    pub time: Duration,
}

/// A lock on some slots of a shard.
#[derive(Clone, Copy, Debug)]
pub struct HeldLock {
    /// The shard whose leader must end it.
    pub coordinator: ShardId,
    /// How long this replica has had it.
    pub age: Duration,
}

/// What one epoch has cost.
pub(crate) struct EpochSummary {
    pub(crate) took: Duration,
    pub(crate) rounds: u64,
    pub(crate) is_long: bool,
    pub(crate) is_aborted: bool,
}

impl LocalEpochs {
    /// A command has waited from `since` until now.
    pub(crate) fn record_lock_wait(&self, command: &Command, since: Duration) {
        let mut stats = self.stats.lock();
        let waits = stats.lock_waits.entry(command.name).or_default();
        waits.count += 1;
        waits.time += self.environment.now().saturating_sub(since);
    }

    pub(crate) fn record_requests(&self, commands: impl Iterator<Item = &'static Command>) {
        let mut stats = self.stats.lock();
        for command in commands {
            *stats.requests.entry(command.name).or_default() += 1;
        }
    }

    pub(crate) fn record_epoch(&self, epoch: &EpochSummary) {
        let mut stats = self.stats.lock();
        stats.epochs += 1;
        stats.aborted_epochs += u64::from(epoch.is_aborted);
        stats.long_epochs += u64::from(epoch.is_long);
        stats.rounds += epoch.rounds;
        stats.busy += epoch.took;
    }
}

impl Shard {
    /// The counters of cross-slot requests.
    pub fn cross_slot_stats(&self) -> CrossSlotStats {
        let epochs = self.epochs();
        let lock = epochs.applied.borrow().lock.as_ref().map(|lock| HeldLock {
            coordinator: lock.epoch.shard,
            age: self.0.environment.now().saturating_sub(lock.since),
        });
        CrossSlotStats { lock, ..epochs.stats.lock().clone() }
    }
}
