//! Shows commands to the monitors of a port and of all endpoints.

use super::{Port, ServerContext};
use crate::client::{Flag, monitor};
use bytes::Bytes;
use kvorum_config::EventClasses;
use kvorum_keyspace::KeyMiss;
use parking_lot::Mutex;
use std::sync::{Arc, OnceLock};

/// Sends events to the endpoints of other servers, and to subscribers. A proxy has none.
pub trait Announcer: std::any::Any + Send + Sync {
    /// Sends lines to the monitors of the other servers' endpoints.
    fn send_commands(&self, server: &ServerContext, lines: Bytes);

    /// Sends the notifications for a read that did not find its key.
    fn announce_miss(&self, port: &Port, miss: KeyMiss);
}

/// The state of a process for the monitors of its endpoint.
#[derive(Default)]
pub struct EndpointEvents {
    pub announcer: OnceLock<Arc<dyn Announcer>>,
    has_monitors: Flag,
    /// Orders the announcements of that flag.
    announcing: Mutex<()>,
}

impl std::fmt::Debug for EndpointEvents {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("EndpointEvents")
    }
}

impl ServerContext {
    #[inline]
    fn has_endpoint_monitors(&self) -> bool {
        self.events.has_monitors.is_on() || self.channels.has_remote_monitors.is_on()
    }
}

impl Port {
    /// Whether a monitor of this port, or of any endpoint, wants its commands.
    #[inline]
    pub(crate) fn is_monitored(&self) -> bool {
        !self.monitors.is_empty() || self.server.has_endpoint_monitors()
    }

    /// Sends lines to these monitors.
    pub(crate) fn notify_monitors(&self, lines: &[u8]) {
        if !self.role.is_endpoint() {
            self.notify_own_monitors(lines);
        }
        if !self.server.has_endpoint_monitors() {
            return;
        }
        // A longer text would disconnect the monitors as well.
        let lines = &lines[..lines.len().min(monitor::OUTBOX_BYTES + 1)];
        if let Some(endpoint) = self.server.all_ports.endpoint() {
            endpoint.port().notify_own_monitors(lines);
        }
        if let Some(announcer) = self.server.events.announcer.get() {
            announcer.send_commands(&self.server, Bytes::copy_from_slice(lines));
        }
    }

    pub(super) fn announce_monitors(&self) {
        let events = &self.server.events;
        let _in_order = events.announcing.lock();
        let has_monitors = !self.monitors.is_empty();
        events.has_monitors.set(has_monitors);
        self.server.channels.announcements.set_monitored(has_monitors);
    }

    /// Whether the setting asks for `keymiss` notifications.
    pub(crate) fn announces_misses(&self) -> bool {
        let classes = self.settings.notify_keyspace_events.get().0;
        classes != 0 && EventClasses::bit(b'm').is_some_and(|bit| classes & bit != 0)
    }

    /// Sends the notifications for a read that did not find its key.
    pub(crate) fn announce_miss(&self, miss: KeyMiss) {
        if let Some(announcer) = self.server.events.announcer.get() {
            announcer.announce_miss(self, miss);
        }
    }
}
