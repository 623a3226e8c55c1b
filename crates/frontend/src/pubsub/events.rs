//! Delivers keyspace notifications and MONITOR output to the endpoints of all servers.
//!
//! Contract: a change is sent by the leader that proposed it, a miss by the replica that was read, and a command by
//! the server that its client or proxy is connected to. Every server knows which endpoints listen, so a new leader
//! or shard needs no subscription, and no event is sent without a listener.
//!
//! Followers [hold](crate::pubsub::held_changes) their changes until the leader marks them as delivered, and a new leader
//! sends the rest again. Misses and commands are delivered at most once.

use super::held_changes::{HeldChanges, end_of_entry, position};
use super::notify::{announce, for_each_notification, is_announced};
use bytes::Bytes;
use kvorum_connection::client::pubsub::counts::CountScope;
use kvorum_connection::client::pubsub::gaps::Gap;
use kvorum_connection::client::pubsub::journal::TICK;
use kvorum_connection::port::monitoring::Announcer;
use kvorum_connection::port::{Port, ServerContext};
use kvorum_keyspace::{Effect, KeyMiss};
use kvorum_memory::MemoryPool;
use kvorum_node::{ChangeListener, ChangePlace, EndpointEvent, EventSender, Node};
use kvorum_replica::{MessageId, Publication};
use parking_lot::Mutex;
use std::any::Any;
use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

/// How long a stopping server waits for its messages to leave, and how often it checks.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);
const FLUSH_PAUSE: Duration = Duration::from_millis(5);

/// A server's share of the delivery.
pub(crate) struct Events {
    sender: OnceLock<EventSender>,
    /// Locked while notifications are sent, so that none passes a held one.
    held: Mutex<HeldChanges>,
}

impl Events {
    /// Must precede the first port of the server.
    pub(crate) fn install(server: &ServerContext, pool: &MemoryPool) {
        let events =
            || Arc::new(Events { sender: OnceLock::new(), held: Mutex::new(HeldChanges::new(pool)) }) as _;
        server.events.announcer.get_or_init(events);
    }

    fn of(server: &ServerContext) -> &Events {
        let announcer: &dyn Any =
            &**server.events.announcer.get().expect("it is installed before any port opens");
        announcer.downcast_ref().expect("a server has no other announcer")
    }

    /// Marks the notifications of each shard that this server leads, once the other servers have them. `awaited` has
    /// the next mark of each Raft group, and the number of the last event before it.
    fn send_marks(&self, server: &ServerContext, node: &Node, awaited: &mut BTreeMap<u64, (u64, u64)>) {
        let mut shards = node.shards_here();
        shards.retain(|_| holds_changes(server));
        let groups: Vec<u64> = shards.iter().map(|shard| shard.group_id()).collect();
        self.held.lock().tick(node.memory_pool(), &groups);
        let mut before = std::mem::take(awaited);
        // A leader that returns from a pause or a partition would report the servers that it has not heard yet as down.
        for shard in shards.iter().filter(|shard| shard.serves_for_sure()) {
            let group = shard.group_id();
            let applied = end_of_entry(shard.status().applied);
            self.send_held(server, &mut self.held.lock(), group, applied);
            let propagation = node.propagation();
            let mut next = (applied, propagation.queued);
            match before.remove(&group) {
                Some((sequence, number)) if number <= propagation.acknowledged => {
                    self.send_event(
                        server,
                        &EndpointEvent::Mark(notification_id(group, sequence), propagation.down),
                    );
                }
                Some(unacknowledged) => next = unacknowledged,
                None => {}
            }
            awaited.insert(group, next);
        }
    }

    /// Sends the notifications that the former leader of a shard may not have delivered.
    /// This server leads it at `position`.
    fn send_held(&self, server: &ServerContext, held: &mut HeldChanges, group: u64, position: u64) {
        let held = held.take(group, position);
        if held.missing.is_some() {
            self.send_event(server, &EndpointEvent::Gap);
        } else if !held.down.is_empty()
            && let Some(sender) = self.sender.get()
        {
            // The former leader may still have older notifications for them, which those below would overtake.
            sender.send(EndpointEvent::Gap, |peer| held.down.contains(&peer));
        }
        for (position, effect) in &held.changes {
            self.send_notifications(server, effect, Some(notification_id(group, *position)));
        }
    }

    fn send_notifications(&self, server: &ServerContext, effect: &Effect, id: Option<MessageId>) {
        for_each_notification(&server.settings, effect, |number, publication| {
            let id = id.map(|id| MessageId { sequence: id.sequence + number, is_ordered: true, ..id });
            self.send_event(server, &EndpointEvent::Notification(Publication { id, ..publication }));
        });
    }

    fn send_event(&self, server: &ServerContext, event: &EndpointEvent) {
        // A leader needs its own marks too, or the cursors of its feeds would lag behind those of other servers.
        self.deliver_event(server, event);
        let Some(sender) = self.sender.get() else { return };
        let listeners = match event {
            EndpointEvent::Notification(publication) => {
                server.channels.remote_listeners(&publication.channel)
            }
            EndpointEvent::Commands(_) | EndpointEvent::Mark(..) | EndpointEvent::Gap => None,
        };
        if listeners.as_ref().is_none_or(|listeners| !listeners.is_empty()) {
            sender.send(event.clone(), |peer| listeners.as_ref().is_none_or(|it| it.contains(&peer)));
        }
    }

    fn deliver_event(&self, server: &ServerContext, event: &EndpointEvent) {
        let endpoint = server.all_ports.endpoint();
        match (event, endpoint) {
            (EndpointEvent::Notification(publication), Some(endpoint)) => {
                server.channels.notify_endpoint(publication, &server.settings, endpoint.port().number);
            }
            (EndpointEvent::Commands(lines), Some(endpoint)) => endpoint.port().notify_own_monitors(lines),
            (EndpointEvent::Mark(id, down), _) => {
                server.channels.advance(*id);
                self.held.lock().mark(id.publisher, id.sequence, down.clone());
            }
            (EndpointEvent::Gap, _) => server.channels.record_gap(Gap::NotResent, &server.settings),
            (_, None) => {}
        }
    }

    /// Sends the notifications for these changes to the endpoints. A follower holds them instead.
    fn announce_to_endpoints(&self, port: &Port, effects: &[Effect], place: ChangePlace) {
        let server = &port.server;
        let group = port.group.load(Ordering::Relaxed);
        let changes = effects.iter().zip((place.first..).map(|change| position(place.index, change)));
        let mut held = self.held.lock();
        if place.is_leader {
            self.send_held(server, &mut held, group, end_of_entry(place.index));
            if has_endpoint_listeners(server) {
                for (effect, position) in changes {
                    self.send_notifications(server, effect, position.map(|it| notification_id(group, it)));
                }
            }
        } else if holds_changes(server) {
            for (effect, position) in changes.filter(|(effect, _)| is_announced(&server.settings, effect)) {
                match position {
                    Some(position) => held.push(group, position, effect),
                    None => held.skip(group, end_of_entry(place.index)),
                }
            }
        }
    }
}

/// Starts to send and receive messages and events. The future does the periodic work until it is dropped.
pub(crate) fn exchange_messages(
    server: &Arc<ServerContext>,
    node: &Node,
) -> impl Future<Output = ()> + use<> {
    let receiver = Arc::clone(server);
    let deliver = move |event| Events::of(&receiver).deliver_event(&receiver, &event);
    Events::of(server).sender.get_or_init(|| node.exchange_events(deliver));
    let receiver = Arc::clone(server);
    node.on_publication(move |publication| receiver.channels.publish(&publication, &receiver.settings));
    let server = Arc::clone(server);
    let node = node.clone();
    async move {
        let mut awaited = BTreeMap::new();
        loop {
            tokio::time::sleep(TICK).await;
            server.channels.tick(node.memory_pool());
            Events::of(&server).send_marks(&server, &node, &mut awaited);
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

fn holds_changes(server: &ServerContext) -> bool {
    server.settings.notify_keyspace_events.get().0 != 0
}

fn has_endpoint_listeners(server: &ServerContext) -> bool {
    let endpoint = server.all_ports.endpoint();
    endpoint.is_some_and(|endpoint| !endpoint.port().clients.is_empty())
        || server.channels.has_remote_subscribers()
}

impl Announcer for Events {
    fn send_commands(&self, server: &ServerContext, lines: Bytes) {
        let listeners = server.channels.monitoring_servers();
        if let Some(sender) = self.sender.get().filter(|_| !listeners.is_empty()) {
            sender.send(EndpointEvent::Commands(lines), |peer| listeners.contains(&peer));
        }
    }

    fn announce_miss(&self, port: &Port, KeyMiss { db, key, .. }: KeyMiss) {
        let effects = [Effect { db, event: "keymiss", key, author: 0 }];
        announce(port, &effects);
        if has_endpoint_listeners(&port.server) {
            self.send_notifications(&port.server, &effects[0], None);
        }
    }
}

/// Passes the changes of a replica to the clients of its port, and to the endpoints.
pub(crate) struct PortListener(pub(crate) Arc<Port>);

impl ChangeListener for PortListener {
    fn is_there(&self) -> bool {
        !self.0.tracking.is_empty() || self.0.settings.notify_keyspace_events.get().0 != 0
    }

    fn notify(&self, effects: &[Effect]) {
        self.0.tracking.changed(effects);
        announce(&self.0, effects);
    }

    fn notify_cluster(&self, effects: &[Effect], place: ChangePlace) {
        if self.0.settings.notify_keyspace_events.get().0 != 0 {
            Events::of(&self.0.server).announce_to_endpoints(&self.0, effects, place);
        }
    }

    fn skipped_to(&self, index: u64) {
        let port = &self.0;
        if holds_changes(&port.server) {
            Events::of(&port.server)
                .held
                .lock()
                .skip(port.group.load(Ordering::Relaxed), end_of_entry(index));
        }
    }

    fn lost(&self) {
        self.0.tracking.lost();
    }

    fn receivers(&self, channel: &[u8], sharded: bool) -> usize {
        self.0.server.channels.receivers(channel, sharded, CountScope::Endpoint)
    }

    fn promoted(&self) {
        self.0.promotions.fetch_add(1, Ordering::AcqRel);
        self.0.clients.all().iter().for_each(|client| client.notify());
    }
}
