//! The progress of a backup, for the command line.
//!
//! The size of a snapshot is unknown until it ends, so the percentage is an estimate from each shard's memory usage.

use kvorum_node::BackupCut;
use kvorum_progress::{Progress, Reading, Unit, bytes};
use parking_lot::Mutex;
use std::sync::Arc;

/// Shown across all attempts at a backup.
pub(crate) struct BackupMeter {
    attempt: Arc<Mutex<Attempt>>,
    _display: Progress,
}

#[derive(Default)]
struct Attempt {
    /// The estimated size of each shard.
    sizes: Vec<u64>,
    finished_shards: usize,
    current_shard_bytes: u64,
    /// Includes earlier attempts.
    received_bytes: u64,
}

impl BackupMeter {
    pub(crate) fn start() -> BackupMeter {
        let attempt = Arc::new(Mutex::new(Attempt::default()));
        let sampled = Arc::clone(&attempt);
        BackupMeter { attempt, _display: Progress::start(move || sampled.lock().reading()) }
    }

    pub(crate) fn begin_attempt(&self, cut: &BackupCut) {
        let mut attempt = self.attempt.lock();
        let sizes = cut.shards.iter().map(|shard| shard.bytes.max(1)).collect();
        *attempt = Attempt { sizes, received_bytes: attempt.received_bytes, ..Attempt::default() };
    }

    pub(crate) fn add(&self, bytes: usize) {
        let mut attempt = self.attempt.lock();
        attempt.current_shard_bytes += bytes as u64;
        attempt.received_bytes += bytes as u64;
    }

    pub(crate) fn finish_shard(&self) {
        let mut attempt = self.attempt.lock();
        attempt.finished_shards += 1;
        attempt.current_shard_bytes = 0;
    }
}

impl Attempt {
    fn reading(&self) -> Reading {
        let finished: u64 = self.sizes.iter().take(self.finished_shards).sum();
        let current = self.sizes.get(self.finished_shards).map(|size| self.current_shard_bytes.min(size - 1));
        Reading {
            label: "Backing up".to_owned(),
            done: finished + current.unwrap_or(0),
            total: self.sizes.iter().sum(),
            unit: Unit::Relative,
            details: vec![format!("{} received", bytes(self.received_bytes))],
        }
    }
}
