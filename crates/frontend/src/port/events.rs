//! Delivers keyspace notifications and MONITOR output to the endpoints of all servers.
//!
//! Contract: each event has one sender. A change is sent by the leader that proposed it, a miss by the replica
//! that was read, and a command by the server that its client or proxy is connected to. Every server knows
//! which endpoints listen, so a new leader or shard needs no subscription, and nothing is sent without a
//! listener. Delivery is at most once, as for pub/sub.

use crate::client::{Flag, monitor};
use crate::port::{Port, ServerContext};
use bytes::Bytes;
use kvorum_keyspace::Effect;
use kvorum_node::{EndpointEvent, EventSender, Node};
use parking_lot::Mutex;
use std::sync::{Arc, OnceLock};

/// A server's share of the delivery.
#[derive(Debug, Default)]
pub(crate) struct EndpointEvents {
    sender: OnceLock<EventSender>,
    /// Whether this server's endpoint has monitors.
    has_monitors: Flag,
    /// Orders the announcements of that flag.
    announcing: Mutex<()>,
}

impl ServerContext {
    /// Starts to send and receive events.
    pub(crate) fn exchange_events(self: &Arc<Self>, node: &Node) {
        let server = Arc::clone(self);
        self.events.sender.get_or_init(|| node.exchange_events(move |event| server.deliver_event(&event)));
    }

    fn has_endpoint_monitors(&self) -> bool {
        self.events.has_monitors.is_on() || self.channels.has_remote_monitors.is_on()
    }

    fn send_event(&self, event: &EndpointEvent) {
        self.deliver_event(event);
        let Some(sender) = self.events.sender.get() else { return };
        let listeners = match event {
            EndpointEvent::Notification(publication) => self.channels.remote_listeners(&publication.channel),
            EndpointEvent::Commands(_) => self.channels.monitoring_servers(),
        };
        for server in listeners {
            sender.send(server, event.clone());
        }
    }

    fn deliver_event(&self, event: &EndpointEvent) {
        let Some(endpoint) = self.all_ports.endpoint() else { return };
        match event {
            EndpointEvent::Notification(publication) => endpoint.port.notify_subscribers(publication),
            EndpointEvent::Commands(lines) => endpoint.port.notify_own_monitors(lines),
        }
    }
}

impl Port {
    /// Sends the notifications for these changes to the endpoints.
    pub(super) fn announce_to_endpoints(&self, effects: &[Effect]) {
        let server = &self.server;
        let has_clients = server.all_ports.endpoint().is_some_and(|endpoint| endpoint.port.clients.len() > 0);
        if has_clients || server.channels.has_remote_subscribers() {
            self.for_each_notification(effects, &|publication| {
                server.send_event(&EndpointEvent::Notification(publication))
            });
        }
    }

    /// Whether a monitor of this port, or of any endpoint, wants its commands.
    #[inline]
    pub(crate) fn is_monitored(&self) -> bool {
        !self.monitors.is_empty() || self.server.has_endpoint_monitors()
    }

    /// Sends lines to these monitors.
    pub(crate) fn notify_monitors(&self, lines: &[u8]) {
        // The event below reaches the monitors of this server's endpoint too.
        if !self.role.is_endpoint() {
            self.notify_own_monitors(lines);
        }
        if self.server.has_endpoint_monitors() {
            // A longer text would disconnect the monitors as well.
            let lines = &lines[..lines.len().min(monitor::OUTBOX_BYTES + 1)];
            self.server.send_event(&EndpointEvent::Commands(Bytes::copy_from_slice(lines)));
        }
    }

    pub(super) fn announce_monitors(&self) {
        let events = &self.server.events;
        let _in_order = events.announcing.lock();
        let has_monitors = !self.monitors.is_empty();
        events.has_monitors.set(has_monitors);
        self.server.channels.announcements.set_monitored(has_monitors);
    }
}
