//! Delivers keyspace notifications and MONITOR output to the endpoints of all servers.
//!
//! Contract: a change is sent by the leader that proposed it, a miss by the replica that was read, and a command by
//! the server that its client or proxy is connected to. Every server knows which endpoints listen, so a new leader
//! or shard needs no subscription, and no event is sent without a listener.
//!
//! Followers [hold](super::held_changes) their changes until the leader marks them as delivered, and a new leader
//! sends the rest again. Misses and commands are delivered at most once.

use super::held_changes::{HeldChanges, end_of_entry, position};
use super::notify::{for_each_notification, is_announced};
use crate::client::pubsub::gaps::Gap;
use crate::client::pubsub::journal::TICK;
use crate::client::{Flag, monitor};
use crate::port::{Port, ServerContext};
use bytes::Bytes;
use kvorum_keyspace::Effect;
use kvorum_node::{ChangePlace, EndpointEvent, EventSender, MemoryPool, MessageId, Node, Publication};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

/// How long a stopping server waits for its messages to leave, and how often it checks.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);
const FLUSH_PAUSE: Duration = Duration::from_millis(5);

/// A server's share of the delivery.
#[derive(Debug)]
pub(crate) struct EndpointEvents {
    sender: OnceLock<EventSender>,
    /// Whether this server's endpoint has monitors.
    has_monitors: Flag,
    /// Orders the announcements of that flag.
    announcing: Mutex<()>,
    /// Locked while notifications are sent, so that none passes a held one.
    held: Mutex<HeldChanges>,
}

impl EndpointEvents {
    pub(crate) fn new(pool: &MemoryPool) -> EndpointEvents {
        EndpointEvents {
            sender: OnceLock::new(),
            has_monitors: Flag::default(),
            announcing: Mutex::default(),
            held: Mutex::new(HeldChanges::new(pool)),
        }
    }
}

impl ServerContext {
    /// Starts to send and receive messages and events. The future does the periodic work until it is dropped.
    pub(crate) fn exchange_messages(self: &Arc<Self>, node: &Node) -> impl Future<Output = ()> + use<> {
        let server = Arc::clone(self);
        self.events.sender.get_or_init(|| node.exchange_events(move |event| server.deliver_event(&event)));
        let server = Arc::clone(self);
        node.on_publication(move |publication| server.channels.publish(&publication, &server.settings));
        let server = Arc::clone(self);
        let node = node.clone();
        async move {
            let mut awaited = BTreeMap::new();
            loop {
                tokio::time::sleep(TICK).await;
                server.channels.tick(node.memory_pool());
                server.send_marks(&node, &mut awaited);
            }
        }
    }

    /// Marks the notifications of each shard that this server leads, once the other servers have them. `awaited` has
    /// the next mark of each Raft group, and the number of the last event before it.
    fn send_marks(&self, node: &Node, awaited: &mut BTreeMap<u64, (u64, u64)>) {
        let mut shards = node.shards_here();
        shards.retain(|_| self.holds_changes());
        let groups: Vec<u64> = shards.iter().map(|shard| shard.group_id()).collect();
        self.events.held.lock().tick(node.memory_pool(), &groups);
        let mut before = std::mem::take(awaited);
        // A leader that returns from a pause or a partition would report the servers that it has not heard yet as down.
        for shard in shards.iter().filter(|shard| shard.serves_for_sure()) {
            let group = shard.group_id();
            let applied = end_of_entry(shard.status().applied);
            self.send_held(&mut self.events.held.lock(), group, applied);
            let propagation = node.propagation();
            let mut next = (applied, propagation.queued);
            match before.remove(&group) {
                Some((sequence, number)) if number <= propagation.acknowledged => {
                    self.send_event(&EndpointEvent::Mark(notification_id(group, sequence), propagation.down));
                }
                Some(unacknowledged) => next = unacknowledged,
                None => {}
            }
            awaited.insert(group, next);
        }
    }

    fn holds_changes(&self) -> bool {
        self.settings.notify_keyspace_events.get().0 != 0
    }

    /// Sends the notifications that the former leader of a shard may not have delivered.
    /// This server leads it at `position`.
    fn send_held(&self, held: &mut HeldChanges, group: u64, position: u64) {
        let held = held.take(group, position);
        if held.missing.is_some() {
            self.send_event(&EndpointEvent::Gap);
        } else if !held.down.is_empty()
            && let Some(sender) = self.events.sender.get()
        {
            // The former leader may still have older notifications for them, which those below would overtake.
            sender.send(EndpointEvent::Gap, |server| held.down.contains(&server));
        }
        for (position, effect) in &held.changes {
            self.send_notifications(effect, Some(notification_id(group, *position)));
        }
    }

    fn send_notifications(&self, effect: &Effect, id: Option<MessageId>) {
        for_each_notification(&self.settings, effect, |number, publication| {
            let id = id.map(|id| MessageId { sequence: id.sequence + number, is_ordered: true, ..id });
            self.send_event(&EndpointEvent::Notification(Publication { id, ..publication }));
        });
    }

    fn has_endpoint_monitors(&self) -> bool {
        self.events.has_monitors.is_on() || self.channels.has_remote_monitors.is_on()
    }

    fn has_endpoint_listeners(&self) -> bool {
        let endpoint = self.all_ports.endpoint();
        endpoint.is_some_and(|endpoint| endpoint.port.clients.len() > 0)
            || self.channels.has_remote_subscribers()
    }

    fn send_event(&self, event: &EndpointEvent) {
        // A leader needs its own marks too, or the cursors of its feeds would lag behind those of other servers.
        self.deliver_event(event);
        let Some(sender) = self.events.sender.get() else { return };
        let listeners = match event {
            EndpointEvent::Notification(publication) => self.channels.remote_listeners(&publication.channel),
            EndpointEvent::Commands(_) => Some(self.channels.monitoring_servers()),
            EndpointEvent::Mark(..) | EndpointEvent::Gap => None,
        };
        if listeners.as_ref().is_none_or(|listeners| !listeners.is_empty()) {
            sender.send(event.clone(), |server| listeners.as_ref().is_none_or(|it| it.contains(&server)));
        }
    }

    fn deliver_event(&self, event: &EndpointEvent) {
        let endpoint = self.all_ports.endpoint();
        match (event, endpoint) {
            (EndpointEvent::Notification(publication), Some(endpoint)) => {
                self.channels.notify_endpoint(publication, &self.settings, endpoint.port.number);
            }
            (EndpointEvent::Commands(lines), Some(endpoint)) => endpoint.port.notify_own_monitors(lines),
            (EndpointEvent::Mark(id, down), _) => {
                self.channels.advance(*id);
                self.events.held.lock().mark(id.publisher, id.sequence, down.clone());
            }
            (EndpointEvent::Gap, _) => self.channels.record_gap(Gap::NotResent, &self.settings),
            (_, None) => {}
        }
    }
}

/// Waits until the other servers have the messages that this stopping server has confirmed.
pub(crate) async fn flush_messages(node: &Node) {
    let queued = node.propagation().queued;
    let flushed = async {
        while node.propagation().acknowledged < queued {
            tokio::time::sleep(FLUSH_PAUSE).await;
        }
    };
    _ = tokio::time::timeout(FLUSH_TIMEOUT, flushed).await;
}

fn notification_id(group: u64, position: u64) -> MessageId {
    MessageId { publisher: group, sequence: position, is_ordered: true }
}

impl Port {
    /// Sends the notifications for these changes to the endpoints. A follower holds them instead.
    pub(super) fn announce_to_endpoints(&self, effects: &[Effect], place: ChangePlace) {
        let server = &self.server;
        let group = self.group.load(Ordering::Relaxed);
        let changes = effects.iter().zip((place.first..).map(|change| position(place.index, change)));
        let mut held = server.events.held.lock();
        if place.is_leader {
            server.send_held(&mut held, group, end_of_entry(place.index));
            if server.has_endpoint_listeners() {
                for (effect, position) in changes {
                    server.send_notifications(effect, position.map(|it| notification_id(group, it)));
                }
            }
        } else if server.holds_changes() {
            for (effect, position) in changes.filter(|(effect, _)| is_announced(&self.settings, effect)) {
                match position {
                    Some(position) => held.push(group, position, effect),
                    None => held.skip(group, end_of_entry(place.index)),
                }
            }
        }
    }

    /// Sends the notifications for a key miss to the endpoints.
    pub(super) fn announce_miss_to_endpoints(&self, miss: &Effect) {
        if self.server.has_endpoint_listeners() {
            self.server.send_notifications(miss, None);
        }
    }

    /// Records that the replica has not seen the changes up to this entry.
    pub(super) fn skip_changes(&self, index: u64) {
        if self.server.holds_changes() {
            self.server.events.held.lock().skip(self.group.load(Ordering::Relaxed), end_of_entry(index));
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
