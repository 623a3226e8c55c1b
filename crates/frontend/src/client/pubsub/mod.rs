//! Pub/sub: who listens to which channel of this server.
//!
//! Contract: all ports of a server share their channels, so a message reaches the subscribers of every port. [`Channels::publish`] never waits: the
//! messages of a client wait in its [outbox](crate::client::monitor::Outbox), and a client that does not keep up is disconnected, as `client-output-buffer-limit`
//! says. The node passes messages on to the other servers.

pub(crate) mod announcements;
pub(crate) mod counts;
pub(crate) mod order;
#[cfg(test)]
mod tests;

use self::announcements::Announcements;
use self::counts::{CountScope, RemoteCounts};
use self::order::MessageOrder;
use crate::client::{Client, Flag};
use bytes::Bytes;
use kvorum_keyspace::{Sink, glob};
use kvorum_node::{MessageId, Publication};
use kvorum_resp::{Protocol, RespSink};
use parking_lot::RwLock;
use smallvec::SmallVec;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// The kinds of subscriptions.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, serde::Serialize, serde::Deserialize)]
pub(crate) enum Kind {
    /// SUBSCRIBE
    Channel,
    /// PSUBSCRIBE
    Pattern,
    /// SSUBSCRIBE
    Sharded,
}

impl Kind {
    pub(crate) const ALL: [Kind; 3] = [Kind::Channel, Kind::Pattern, Kind::Sharded];
}

/// The channels of a server.
#[derive(Debug, Default)]
pub(crate) struct Channels {
    tables: RwLock<[BTreeMap<Bytes, Subscribers>; 3]>,
    remote: RwLock<RemoteCounts>,
    node_ports: RwLock<Arc<[u16]>>,
    pub(crate) announcements: Announcements,
    pub(crate) order: MessageOrder,
    /// Whether the subscribers of data ports are announced, as they are in standalone mode.
    shares_data_ports: AtomicBool,
    /// Whether another server has announced monitors. Every command checks it.
    pub(crate) has_remote_monitors: Flag,
}

/// The subscribers of one name.
#[derive(Debug, Default)]
struct Subscribers {
    /// Ordered by their addresses in memory, which do not change.
    clients: BTreeMap<usize, Arc<Client>>,
    /// How many of them are clients of the endpoint.
    on_endpoint: usize,
    /// How many are clients of each data port.
    by_port: SmallVec<[(u16, usize); 1]>,
}

impl Subscribers {
    fn on_ports(&self, ports: &[u16]) -> usize {
        self.by_port.iter().filter(|(port, _)| ports.contains(port)).map(|(_, count)| count).sum()
    }

    /// The counter for a client's port.
    fn counter(&mut self, client: &Client) -> &mut usize {
        if client.is_endpoint {
            return &mut self.on_endpoint;
        }
        let index = self.by_port.iter().position(|(port, _)| *port == client.port).unwrap_or_else(|| {
            self.by_port.push((client.port, 0));
            self.by_port.len() - 1
        });
        &mut self.by_port[index].1
    }
}

/// Memory of a subscription. The client and the channels both have its name.
pub(crate) fn subscription_bytes(name: &[u8]) -> usize {
    2 * name.len() + 256
}

fn place(client: &Arc<Client>) -> usize {
    Arc::as_ptr(client) as usize
}

impl Channels {
    /// Subscribes a client.
    pub(crate) fn subscribe(&self, kind: Kind, name: &[u8], client: &Arc<Client>) {
        if client.subscribed(kind, |names| names.insert(name.to_vec())) {
            client.subscription_bytes.fetch_add(subscription_bytes(name), Ordering::Relaxed);
            let mut tables = self.tables.write();
            let name = Bytes::copy_from_slice(name);
            let subscribers = tables[kind as usize].entry(name.clone()).or_default();
            subscribers.clients.insert(place(client), Arc::clone(client));
            *subscribers.counter(client) += 1;
            drop(tables);
            self.announce(kind, &name, client);
        }
    }

    /// Ends a subscription, if there is one.
    pub(crate) fn unsubscribe(&self, kind: Kind, name: &[u8], client: &Arc<Client>) {
        if client.subscribed(kind, |names| names.remove(name)) {
            client.subscription_bytes.fetch_sub(subscription_bytes(name), Ordering::Relaxed);
            let mut tables = self.tables.write();
            let table = &mut tables[kind as usize];
            if let Some(subscribers) = table.get_mut(name)
                && subscribers.clients.remove(&place(client)).is_some()
            {
                *subscribers.counter(client) -= 1;
                if subscribers.clients.is_empty() {
                    table.remove(name);
                }
            }
            drop(tables);
            self.announce(kind, &Bytes::copy_from_slice(name), client);
        }
    }

    fn announce(&self, kind: Kind, name: &Bytes, client: &Client) {
        let at_endpoint = client.is_endpoint;
        if at_endpoint || self.shares_data_ports.load(Ordering::Relaxed) {
            self.announcements.record(Some((kind, name)), at_endpoint);
            client.has_unannounced.set(self.spans_servers(at_endpoint));
        }
    }

    /// Ends all subscriptions of a client.
    pub(crate) fn leave(&self, client: &Arc<Client>) {
        for kind in Kind::ALL {
            if client.subscriptions(kind) > 0 {
                let names = client.subscribed(kind, |names| names.clone());
                names.iter().for_each(|name| self.unsubscribe(kind, name, client));
            }
        }
    }

    /// Sends a message to the subscribers here. `most` is how many bytes may wait for each. With `port`, only the clients of
    /// that port get it. Returns false if a newer message has overtaken it.
    pub(crate) fn publish(&self, publication: &Publication, most: usize, port: Option<u16>) -> bool {
        self.order
            .unless_overtaken(publication.id, || self.deliver(publication, most, port, &|_| 0))
            .is_some()
    }

    /// Sends a client's message to the subscribers here. Returns the reply to its PUBLISH.
    pub(crate) fn publish_from(&self, scope: CountScope, publication: &Publication, most: usize) -> usize {
        let Publication { channel, sharded, id, .. } = publication;
        let counted = self.counted(scope);
        match self.order.unless_overtaken(*id, || self.deliver(publication, most, None, &counted)) {
            Some(local) => local + self.remote_receivers(channel, *sharded, scope),
            None => self.receivers(channel, *sharded, scope),
        }
    }

    fn deliver(
        &self,
        publication: &Publication,
        most: usize,
        port: Option<u16>,
        counted: &dyn Fn(&Subscribers) -> usize,
    ) -> usize {
        let tables = self.tables.read();
        let kind = if publication.sharded { Kind::Sharded } else { Kind::Channel };
        let mut receivers = 0;
        if let Some(clients) = tables[kind as usize].get(&publication.channel[..]) {
            let name: &[u8] = if publication.sharded { b"smessage" } else { b"message" };
            send(clients, &[name, &publication.channel, &publication.message], publication.id, most, port);
            receivers += counted(clients);
        }
        if !publication.sharded {
            let patterns = tables[Kind::Pattern as usize].iter();
            for (pattern, clients) in
                patterns.filter(|(pattern, _)| glob::matches(pattern, &publication.channel, false))
            {
                let parts = [b"pmessage", &pattern[..], &publication.channel, &publication.message];
                send(clients, &parts, publication.id, most, port);
                receivers += counted(clients);
            }
        }
        receivers
    }

    /// Number of names with subscribers on this server.
    pub(crate) fn count(&self, kind: Kind) -> usize {
        self.tables.read()[kind as usize].len()
    }
}

/// Puts a message into the outboxes of these clients. Disconnects those whose outbox is full. Proxies also get its ID.
fn send(subscribers: &Subscribers, parts: &[&[u8]], id: Option<MessageId>, most: usize, port: Option<u16>) {
    let mut encoded: [[Option<Vec<u8>>; 2]; 2] = Default::default();
    for client in subscribers.clients.values().filter(|client| port.is_none_or(|port| client.port == port)) {
        let protocol = client.protocol();
        let id = id.filter(|_| client.is_internal.is_on());
        let id_parts = usize::from(id.is_some());
        let message = encoded[usize::from(protocol == Protocol::Resp3)][id_parts].get_or_insert_with(|| {
            let mut out = RespSink::new(protocol);
            out.push(parts.len() + id_parts);
            parts.iter().for_each(|part| out.bulk(part));
            if let Some(id) = id {
                out.bulk(&order::encode(id));
            }
            out.bytes().to_vec()
        });
        client.send(message, most);
    }
}
