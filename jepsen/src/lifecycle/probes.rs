//! Checks that every Raft group of a cluster accepts writes.

use std::time::Duration;

use kvorum_testkit::client::{Outcome, slots::slot_of};
use kvorum_testkit::{Client, Value};
use tokio::time::{Instant, sleep};

/// The slots are divided into this many ranges, and one key of each is written.
const RANGES: u16 = 8;
/// A group that accepts no write for this long has stopped. Elections are much shorter.
const OUTAGE: Duration = Duration::from_secs(30);
const RETRY_PAUSE: Duration = Duration::from_millis(100);

pub(super) struct Probes {
    client: Client,
    keys: Vec<String>,
    /// The last value written. A setting that keeps its value would not reach the meta group's log.
    value: u64,
}

impl Probes {
    pub(super) fn new(client: Client) -> Probes {
        let key_in = |range| {
            let mut keys = (0..u16::MAX).map(|n| format!("probe:{n}"));
            keys.find(|key| slot_of(key.as_bytes()) / (16_384 / RANGES) == range)
        };
        Probes { client, keys: (0..RANGES).filter_map(key_in).collect(), value: 1000 }
    }

    /// Writes to the shards and to the meta group. Returns the write that keeps failing, if any.
    pub(super) async fn find_outage(&mut self) -> Option<String> {
        self.value += 1;
        let mut writes: Vec<String> =
            self.keys.iter().map(|key| format!("SET {key} {}", self.value)).collect();
        writes.push(format!("CONFIG SET hash-max-listpack-entries {}", self.value));
        for (write, key) in writes.iter().zip(self.keys.iter().cycle()) {
            let deadline = Instant::now() + OUTAGE;
            loop {
                match self.client.call_on(key, &write.split(' ').collect::<Vec<_>>()).await {
                    Outcome::Ok(reply) if reply == Value::ok() => break,
                    outcome if Instant::now() > deadline => return Some(format!("{write}: {outcome}")),
                    _ => sleep(RETRY_PAUSE).await,
                }
            }
        }
        None
    }
}
