//! Orders the commands of a connection that needs a [`Relay`] among its replies and messages.

use crate::command::role::relay::{Relay, is_monitored_upstream};
use crate::command::{ProxyStep, proxy_step};
use crate::connection::*;
use crate::executor::MonitorAudience;
use std::net::SocketAddr;

impl<R: Backend, S: Socket> Connection<R, S> {
    fn relay(&self) -> Option<&dyn Relay> {
        self.session.role.relay()
    }

    /// When a server command runs, given the session's `timing`. Consecutive messages share the relay's queue, so they
    /// need not wait for each other's replies.
    pub(super) fn service_timing(&self, command: &Command, timing: Timing) -> Timing {
        let Some(relay) = self.relay() else { return timing };
        if !command.flags.has(Flags::PUBLISHES) {
            return if relay.involves_server(&self.session, command) { Timing::InOrder } else { timing };
        }
        let follows_message = matches!(
            self.pipeline.dispatched().last(),
            Some(Dispatched::Running(Running { work: Work::Later(later), .. })) if later.is_publication
        );
        if follows_message && self.pipeline.open_round().is_none() && !self.publishing_lags() {
            Timing::AtOnce
        } else {
            Timing::InOrder
        }
    }

    /// Whether a server command has to pass [`prepare_service`](Self::prepare_service).
    pub(super) fn must_prepare_service(&self, command: &Command) -> bool {
        self.relay().is_some_and(|relay| relay.involves_server(&self.session, command))
    }

    /// Does the server's part of a command. Returns false if the command was answered with an error.
    pub(super) async fn prepare_service(&mut self, command: &'static Command, args: Args<'_>) -> bool {
        let role = Arc::clone(&self.session.role);
        let Some(relay) = role.relay() else { return true };
        // The client's own messages travel on another connection, and its next command must not overtake them.
        relay.flush_publications().await;
        if relay.take_has_published() && self.client.is_subscriber() {
            _ = relay.listen(ListenChange::Flush).await;
            self.take_outbox();
        }
        let prepared = relay.prepare(&self.session, &self.shared.port, command, args);
        let outcome = prepared.await;
        // The messages of a new subscription or MONITOR have to follow its confirmation.
        if !command.flags.has(Flags::SUBSCRIBES)
            && !command.flags.has(Flags::RUNS_TRANSACTION)
            && proxy_step(command) != Some(ProxyStep::Monitor)
        {
            self.take_outbox();
        }
        outcome.inspect_err(|error| self.refuse_request(Some(command), error)).is_ok()
    }

    /// The monitors that this connection has to tell of a command, and the address that they see.
    pub(super) fn monitors_of(&self, command: &Command) -> Option<(MonitorAudience, SocketAddr)> {
        if self.relay().is_some() && is_monitored_upstream(command) {
            return None;
        }
        Some((MonitorAudience::PortAndEndpoints, self.client.peer))
    }

    /// The latency of a round so far, if this process counts its commands. A server must not: the leaders count
    /// them, and INFO adds up the servers.
    pub(in crate::connection) fn own_latency(&self, arrived: Instant) -> Option<Duration> {
        self.relay().map(|_| clock::since(arrived))
    }
}
