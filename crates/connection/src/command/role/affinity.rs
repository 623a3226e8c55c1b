//! Tracks whether a client expects its replica to be the leader. In standalone mode, clients cannot be
//! redirected, so a former leader forwards their commands and disconnects them once they are idle.

use std::pin::Pin;
use std::task::Context;
use std::time::Duration;
use tokio::time::Sleep;

/// A forwarded client is disconnected after this idle time, which makes it look for the new leader.
const IDLE_TIMEOUT: Duration = Duration::from_secs(1);
/// The timeouts are spread over this range, so that the clients do not all reconnect at once.
const IDLE_SPREAD_MS: u64 = 1000;

/// How a connection relates to the leader. It never returns to `Unbound`, so a client that has used the
/// leader never reads from a follower.
#[derive(Debug)]
pub(crate) enum LeaderAffinity {
    /// The client connected to a follower, or follows redirects.
    Unbound,
    /// The client expects the leader, and this replica is the leader.
    Local,
    /// The client expects the leader, but this replica has lost the leadership.
    Forwarding { idle_timer: Option<Pin<Box<Sleep>>> },
}

impl LeaderAffinity {
    pub(crate) fn expects_leader(&self) -> bool {
        !matches!(self, LeaderAffinity::Unbound)
    }

    pub(crate) fn is_forwarding(&self) -> bool {
        matches!(self, LeaderAffinity::Forwarding { .. })
    }

    /// Records the replica's role. `was_leader` tells whether it led about the time the client connected.
    pub(crate) fn record_role(&mut self, is_leader: bool, was_leader: impl FnOnce() -> bool) {
        if is_leader {
            *self = LeaderAffinity::Local;
        } else if !self.is_forwarding() && (self.expects_leader() || was_leader()) {
            *self = LeaderAffinity::Forwarding { idle_timer: None };
        }
    }

    /// Restarts the timer of an idle forwarded client, or stops that of a busy one.
    pub(crate) fn reset_idle_timer(&mut self, is_idle: bool, client_id: u64) {
        if let LeaderAffinity::Forwarding { idle_timer } = self {
            let timeout = IDLE_TIMEOUT + Duration::from_millis(client_id % IDLE_SPREAD_MS);
            *idle_timer = is_idle.then(|| Box::pin(tokio::time::sleep(timeout)));
        }
    }

    /// Returns `true` once when the idle timer expires.
    pub(crate) fn poll_idle_timeout(&mut self, cx: &mut Context<'_>) -> bool {
        let LeaderAffinity::Forwarding { idle_timer } = self else { return false };
        idle_timer.take_if(|timer| timer.as_mut().poll(cx).is_ready()).is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::task::Waker;

    #[test]
    fn only_clients_of_a_former_leader_are_forwarded() {
        let mut affinity = LeaderAffinity::Unbound;
        affinity.record_role(false, || false);
        assert!(!affinity.expects_leader());
        for is_leader in [true, false, false, true] {
            affinity.record_role(is_leader, || false);
            assert!(affinity.expects_leader());
            assert_eq!(affinity.is_forwarding(), !is_leader);
        }

        let mut latecomer = LeaderAffinity::Unbound;
        latecomer.record_role(false, || true);
        assert!(latecomer.is_forwarding());
    }

    #[tokio::test(start_paused = true)]
    async fn only_idle_forwarded_clients_time_out() {
        let mut cx = Context::from_waker(Waker::noop());
        for (is_leader, is_idle, times_out) in
            [(false, true, true), (false, false, false), (true, true, false)]
        {
            let mut affinity = LeaderAffinity::Local;
            affinity.record_role(is_leader, || false);
            affinity.reset_idle_timer(is_idle, 1);
            assert!(!affinity.poll_idle_timeout(&mut cx));
            tokio::time::sleep(2 * IDLE_TIMEOUT).await;
            assert_eq!(affinity.poll_idle_timeout(&mut cx), times_out);
            assert!(!affinity.poll_idle_timeout(&mut cx));
        }
    }
}
