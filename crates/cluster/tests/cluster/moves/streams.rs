//! Checks streamed snapshots in every test of slot migration: each stays open across some entries, and must not show them.

use kvorum_cluster::{ShardMachine, ShardSnapshot, Unobserved};
use kvorum_keyspace::{CopyHost, CopyMeter};
use std::sync::{Arc, Mutex};

/// Entries that are applied between the start of a snapshot and its writing.
const ENTRIES: u64 = 7;

/// A further replica, and its open snapshot with the expected bytes.
#[derive(Default)]
pub(super) struct StreamChecks {
    replica: Arc<Replica>,
    open: Option<(ShardSnapshot, Vec<u8>)>,
}

#[derive(Debug, Default)]
struct Replica {
    machine: Mutex<ShardMachine>,
    meter: CopyMeter,
}

impl StreamChecks {
    /// Follows the leader, which has applied this entry.
    pub(super) fn after_entry(&mut self, entry: &[u8], leader: &ShardMachine) {
        let index = leader.applied().unwrap();
        self.replica.machine.lock().unwrap().apply(index, 1, entry, &mut Unobserved).unwrap();
        if index.is_multiple_of(ENTRIES) {
            self.finish();
            let machine = self.replica.machine.lock().unwrap();
            self.open = Some((
                machine.snapshot().streamed(&machine, self.replica.clone()),
                machine.snapshot().dump(),
            ));
        }
    }

    fn finish(&mut self) {
        if let Some((snapshot, expected)) = self.open.take() {
            assert!(
                snapshot.dump() == expected,
                "the snapshot of entry {:?} has changed",
                snapshot.applied()
            );
            assert_eq!(self.replica.meter.bytes(), 0);
        }
    }
}

impl Drop for StreamChecks {
    fn drop(&mut self) {
        if !std::thread::panicking() {
            self.finish();
        }
    }
}

impl CopyHost for Replica {
    fn meter(&self) -> &CopyMeter {
        &self.meter
    }

    fn request_keys(&self) {
        self.machine.lock().unwrap().feed_copies();
    }

    fn wait_for_room(&self, _: u64, _: &dyn Fn() -> bool) {}
}
