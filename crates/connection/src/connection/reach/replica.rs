//! What a connection to a data port does when its replica wins or loses the leadership.

use super::*;
use crate::command::role::Promotion;
use crate::command::role::reach::Leadership;

/// A connecting client may have learned the leader's address up to this long ago.
const LED_LATELY: Duration = Duration::from_secs(1);

/// How the client uses its replica, which decides about redirects.
pub(super) fn expected_role(leadership: &Leadership, options: BatchOptions) -> ExpectedRole {
    match (leadership.affinity.expects_leader(), options.readonly) {
        (_, true) => ExpectedRole::Follower,
        (true, false) => ExpectedRole::Leader,
        (false, false) => ExpectedRole::Any,
    }
}

impl<R: Backend, S: Socket> Connection<R, S> {
    /// Notes whether the client has connected to a follower.
    pub(in crate::connection) fn record_first_role(&mut self) {
        if let Reach::Replica(leadership) = &mut self.session.reach {
            leadership.promotion = Promotion::new(context(&self.shared, &self.replica));
        }
    }

    /// Notes whether this replica leads. In standalone mode, that decides how the client is served.
    pub(super) fn record_leader(&mut self) {
        if let Reach::Replica(leadership) = &mut self.session.reach
            && let Some(view) = self.view.as_ref().filter(|view| view.topology.mode == Mode::Standalone)
            && let Some(replica) = &self.replica
        {
            // A client that connected shortly after the leadership ended may have been told that this replica leads.
            let led_lately =
                || self.shared.last_led.ended().is_some_and(|ended| self.client.created < ended + LED_LATELY);
            let was_forwarding = leadership.affinity.is_forwarding();
            leadership.affinity.record_role(self.shared.record_leader(view, replica.id()), led_lately);
            if leadership.affinity.is_forwarding()
                && !was_forwarding
                && self.shared.port.server.stalls.drops_client_of_replaced_leader()
            {
                self.finishing = true;
                self.client.kill();
            }
        }
    }

    /// Whether the client cannot be redirected, so that its commands have to follow the leadership.
    pub(in crate::connection) fn expects_leader(&self) -> bool {
        matches!(&self.session.reach, Reach::Replica(leadership) if leadership.affinity.expects_leader())
    }

    /// A command on data is run or held.
    #[inline]
    pub(in crate::connection) fn note_data_command(&mut self, command: &Command) {
        if let Reach::Replica(leadership) = &mut self.session.reach {
            leadership.promotion.takes(command);
        }
    }

    /// A command that the session answers is about to run.
    pub(in crate::connection) fn note_server_command(&mut self, command: &Command) {
        if let Reach::Replica(leadership) = &mut self.session.reach {
            leadership.promotion.serves(command, context(&self.shared, &self.replica));
        }
    }

    /// Sends invalidations in advance. This replica applies a forwarded write only after the reply, so the client
    /// would otherwise read the old value from its cache.
    pub(in crate::connection) fn before_forwarding(&self, command: &Command, args: Args<'_>) {
        if self.session.reach.is_replica() {
            self.shared.port.tracking.forwards(&self.client, command, args);
        }
    }

    /// Keeps a later read on this replica from using a read index that is older than the forwarded write.
    pub(in crate::connection) fn after_forwarding(&mut self) {
        if self.session.reach.is_replica() {
            self.arrivals.note_forwarded(clock::now());
        }
    }

    /// If a former leader cannot serve its client, it answers the requests received so far and closes: Sentinel
    /// clients look for the leader only when they reconnect.
    pub(in crate::connection) fn close_if_leader_is_needed(&mut self, error: &[u8]) {
        let needs_leader = [route::READ_ONLY, route::NOT_FORWARDED].map(str::as_bytes).contains(&error);
        self.read_closed |= needs_leader && self.expects_leader();
    }

    /// The same if it cannot reach its successor over a link. The client may, once it reconnects.
    pub(in crate::connection) fn close_if_leader_is_unreachable(&mut self, error: &[u8]) {
        let is_forwarding =
            matches!(&self.session.reach, Reach::Replica(leadership) if leadership.affinity.is_forwarding());
        self.read_closed |= is_forwarding && error == route::CLUSTER_DOWN.as_bytes();
    }

    /// Starts or stops the timer after which a former leader disconnects an idle client.
    pub(in crate::connection) fn reset_idle_timer(&mut self, is_idle: bool) {
        if let Reach::Replica(leadership) = &mut self.session.reach {
            leadership.affinity.reset_idle_timer(is_idle, self.client.id);
        }
    }

    /// Returns true once when that timer expires.
    pub(in crate::connection) fn poll_idle_timeout(&mut self, cx: &mut Context<'_>) -> bool {
        let Reach::Replica(leadership) = &mut self.session.reach else { return false };
        leadership.affinity.poll_idle_timeout(cx)
    }

    /// Whether the connection has to close now, so that its client learns of another leader. It closes only
    /// between requests, or the client could not know what has run.
    pub(in crate::connection) fn is_dismissed(&mut self) -> bool {
        let Reach::Replica(leadership) = &mut self.session.reach else { return false };
        let is_due = leadership.promotion.is_due(&self.client, || context(&self.shared, &self.replica));
        is_due && !self.finishing && self.is_at_rest() && self.session.multi.is_none() && self.unsent() == 0
    }
}
