//! A host that runs a stream and the writes beside it in turns, on one thread.

use super::Bare;
use kvorum_keyspace::{CopyHost, CopyMeter};
use std::sync::{Arc, Mutex};

type Turn = Box<dyn FnMut(&mut Bare, &CopyMeter) + Send>;

/// Owns a keyspace, and takes a turn before and after each batch of keys is handed to a stream. Writes never wait.
pub struct Interleaved {
    pub bare: Mutex<Bare>,
    turn: Mutex<Turn>,
    meter: CopyMeter,
}

impl Interleaved {
    pub fn new(bare: Bare, turn: impl FnMut(&mut Bare, &CopyMeter) + Send + 'static) -> Arc<Interleaved> {
        Arc::new(Interleaved {
            bare: Mutex::new(bare),
            turn: Mutex::new(Box::new(turn)),
            meter: CopyMeter::default(),
        })
    }

    pub fn snapshot(self: &Arc<Self>) -> kvorum_keyspace::Snapshot {
        let keyspace = &self.bare.lock().unwrap().keyspace;
        let mut snapshot = keyspace.snapshot();
        snapshot.stream_from(keyspace, self.clone());
        snapshot
    }
}

impl CopyHost for Interleaved {
    fn meter(&self) -> &CopyMeter {
        &self.meter
    }

    fn request_keys(&self) {
        let mut bare = self.bare.lock().unwrap();
        let mut turn = self.turn.lock().unwrap();
        turn(&mut bare, &self.meter);
        bare.keyspace.feed_copies();
        turn(&mut bare, &self.meter);
    }

    fn wait_for_room(&self, _: u64, feed: &dyn Fn() -> bool) {
        feed();
    }
}

impl std::fmt::Debug for Interleaved {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.meter.fmt(f)
    }
}
