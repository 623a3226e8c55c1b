//! Proves to the leader that this process runs, and collects readings of the shard's clock.
//!
//! The leader closes a link whose heartbeats have stopped. So after a freeze, every write needs a new session, whose
//! opening reveals the freeze to the [`StallGuard`](crate::StallGuard).

use super::{Connection, PING_INTERVAL, ShardLink};
use crate::routes::Routes;
use crate::wire::{Request, ShardClock};
use kvorum_cluster::{Feature, FeatureLevel};
use std::time::Duration;
use tokio::time::Instant;

const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);
/// It is below the default of `stall-limit-ms`, so that no session survives a freeze that exceeds the limit.
const SILENCE_LIMIT: Duration = Duration::from_secs(3);

/// Whether a leader must close a link with heartbeats after this many [`PING_INTERVAL`]s without a byte.
pub fn is_router_silent(quiet_intervals: u32) -> bool {
    #[cfg(feature = "bugs")]
    if kvorum_bugs::has(kvorum_bugs::Bug::SilentLinkStays) {
        return false;
    }
    PING_INTERVAL * quiet_intervals > SILENCE_LIMIT
}

/// The heartbeats of the current connection.
#[derive(Debug, Default)]
pub(super) struct Heartbeats {
    pub(super) next_at: Option<Instant>,
    unanswered: u32,
}

impl ShardLink {
    /// Sends a heartbeat if one is due. The first one must precede `Open`, or its answer would lack the clock.
    pub(super) fn send_heartbeat(&mut self, routes: &Routes, now: Instant) {
        if matches!(self.connection, Connection::Up(_))
            && routes.level.supports(Feature::LinkHeartbeats)
            && self.heartbeats.next_at.is_none_or(|at| at <= now)
        {
            Request::Heartbeat.encode(&mut self.out);
            self.heartbeats.next_at = Some(now + HEARTBEAT_INTERVAL);
            self.heartbeats.unanswered += 1;
        }
    }

    pub(super) fn on_alive(&mut self, clock: Option<ShardClock>) {
        self.heartbeats.unanswered = self.heartbeats.unanswered.saturating_sub(1);
        // A delayed reading would make the shard's clock seem to jump later.
        let is_prompt = self.heartbeats.unanswered == 0;
        if let Some(clock) = clock.filter(|_| is_prompt && self.claim().is_some()) {
            self.stalls.record_shard_clock(self.shard, clock);
        }
    }
}
