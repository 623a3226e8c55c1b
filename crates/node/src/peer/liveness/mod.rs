//! Collects evidence that other servers and their leaders are alive: announcements, Raft's heartbeats, and the replies
//! to heartbeats. [`Evidence::judge`] decides which servers are alive.

mod driver;

use kvorum_cluster::{ServerId, ServingLeaders, ShardId};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::time::Duration;

/// When other servers and their leaders were last heard.
#[derive(Default)]
pub(crate) struct Heard {
    /// When each other server was last heard.
    servers: Mutex<BTreeMap<ServerId, Duration>>,
    serving: Mutex<ServingLeaders>,
    checks: Mutex<Checks>,
}

#[derive(Clone, Copy, Default)]
struct Checks {
    last: Duration,
    /// When the last stall ended, or when this server started.
    listening_since: Duration,
}

impl Heard {
    /// When each shard's leader last announced itself to this server.
    pub(crate) fn told(&self) -> Vec<(ShardId, Duration)> {
        self.serving.lock().told().map(|(shard, _, at)| (shard, at)).collect()
    }
}
