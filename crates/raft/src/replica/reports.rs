//! The reports of followers on their logs, and the leaders that resigned.

use crate::{env::clock::Environment, wal::Position};
use parking_lot::Mutex;
use std::{collections::BTreeMap, time::Duration};

/// A follower's report of its log, in its answer to a heartbeat.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct LogReport {
    /// The last entry that it has received.
    pub(crate) received: Option<Position>,
    /// Whether it is still writing some of the received entries to its disk.
    pub(crate) writing: bool,
}

/// The newest reports of a group's members, and the leaders that resigned and asked this replica to lead.
#[derive(Debug)]
pub(crate) struct Reports {
    environment: Environment,
    /// The last answer of each follower.
    heard: Mutex<BTreeMap<u64, Heard>>,
    /// When a leader resigned and asked this replica to lead, because its entries reached no majority.
    gave_way: Mutex<BTreeMap<u64, Duration>>,
}

/// A follower's last answer to a heartbeat.
#[derive(Clone, Copy, Debug)]
struct Heard {
    /// When the heartbeat was sent.
    sent: Duration,
    report: LogReport,
}

impl Reports {
    pub(crate) fn new(environment: Environment) -> Reports {
        Reports { environment, heard: Mutex::default(), gave_way: Mutex::default() }
    }

    /// Records a follower's answer to a heartbeat.
    pub(crate) fn heard(&self, replica: u64, sent: Duration, report: LogReport) {
        self.heard.lock().insert(replica, Heard { sent, report });
    }

    /// Records that a member does not follow this leader.
    pub(crate) fn lost(&self, replica: u64) {
        self.heard.lock().remove(&replica);
    }

    /// Records that the leader `replica` asked this replica to start an election in its place.
    pub(crate) fn gave_way(&self, replica: u64) {
        self.gave_way.lock().insert(replica, self.environment.now());
    }

    /// How long ago `replica` last did that; `None` if it never did.
    pub(crate) fn since_gave_way(&self, replica: u64) -> Option<Duration> {
        let at = self.gave_way.lock().get(&replica).copied()?;
        Some(self.environment.now().saturating_sub(at))
    }

    /// The reports of the followers that answered a heartbeat sent within the last `bound`.
    pub(crate) fn fresh(&self, bound: Duration) -> BTreeMap<u64, LogReport> {
        let now = self.environment.now();
        let heard = self.heard.lock();
        let fresh = heard.iter().filter(|(_, heard)| now.saturating_sub(heard.sent) <= bound);
        fresh.map(|(replica, heard)| (*replica, heard.report)).collect()
    }
}
