//! Pub/sub: who listens to which channel of this server.
//!
//! Contract: all ports of a server share their channels, so a message reaches the subscribers of every port. [`Channels::publish`] never waits: the
//! messages of a client wait in its [outbox](crate::client::monitor::Outbox), and a client that does not keep up is disconnected, as `client-output-buffer-limit`
//! says. The node passes messages on to the other servers.

use crate::client::Client;
use kvorum_keyspace::{Sink, glob};
use kvorum_node::Publication;
use kvorum_resp::{Protocol, RespSink};
use parking_lot::RwLock;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// The kinds of subscriptions.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Kind {
    /// SUBSCRIBE
    Channel,
    /// PSUBSCRIBE
    Pattern,
    /// SSUBSCRIBE
    Sharded,
}

/// The channels of a server.
#[derive(Debug, Default)]
pub(crate) struct Channels(RwLock<[Table; 3]>);

/// The subscribers of each name. Clients are ordered by their addresses in memory, which do not change.
type Table = BTreeMap<Vec<u8>, BTreeMap<usize, Arc<Client>>>;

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
            let mut tables = self.0.write();
            tables[kind as usize].entry(name.to_vec()).or_default().insert(place(client), Arc::clone(client));
        }
    }

    /// Ends a subscription, if there is one.
    pub(crate) fn unsubscribe(&self, kind: Kind, name: &[u8], client: &Arc<Client>) {
        if client.subscribed(kind, |names| names.remove(name)) {
            client.subscription_bytes.fetch_sub(subscription_bytes(name), Ordering::Relaxed);
            let mut tables = self.0.write();
            let table = &mut tables[kind as usize];
            if let Some(clients) = table.get_mut(name) {
                clients.remove(&place(client));
                if clients.is_empty() {
                    table.remove(name);
                }
            }
        }
    }

    /// Ends all subscriptions of a client.
    pub(crate) fn leave(&self, client: &Arc<Client>) {
        for kind in [Kind::Channel, Kind::Pattern, Kind::Sharded] {
            if client.subscriptions(kind) > 0 {
                let names = client.subscribed(kind, |names| names.clone());
                names.iter().for_each(|name| self.unsubscribe(kind, name, client));
            }
        }
    }

    /// Sends a message to the subscribers here. `most` is how many bytes may wait for each. With `port`, only the clients of
    /// that port get it. Returns how many got the message.
    pub(crate) fn publish(&self, publication: &Publication, most: usize, port: Option<u16>) -> usize {
        let tables = self.0.read();
        let kind = if publication.sharded { Kind::Sharded } else { Kind::Channel };
        let mut receivers = 0;
        if let Some(clients) = tables[kind as usize].get(&publication.channel[..]) {
            let name: &[u8] = if publication.sharded { b"smessage" } else { b"message" };
            receivers += send(clients, &[name, &publication.channel, &publication.message], most, port);
        }
        if !publication.sharded {
            let patterns = tables[Kind::Pattern as usize].iter();
            for (pattern, clients) in
                patterns.filter(|(pattern, _)| glob::matches(pattern, &publication.channel, false))
            {
                let parts = [b"pmessage", pattern.as_slice(), &publication.channel, &publication.message];
                receivers += send(clients, &parts, most, port);
            }
        }
        receivers
    }

    /// Number of clients that a message would reach.
    pub(crate) fn receivers(&self, channel: &[u8], sharded: bool) -> usize {
        if sharded {
            return self.subscribers(Kind::Sharded, channel);
        }
        let tables = self.0.read();
        let patterns = tables[Kind::Pattern as usize].iter();
        let by_pattern = patterns.filter(|(pattern, _)| glob::matches(pattern, channel, false));
        tables[Kind::Channel as usize].get(channel).map_or(0, BTreeMap::len)
            + by_pattern.map(|(_, clients)| clients.len()).sum::<usize>()
    }

    /// The names with subscribers that match a pattern.
    pub(crate) fn names(&self, kind: Kind, pattern: &[u8]) -> Vec<Vec<u8>> {
        let tables = self.0.read();
        tables[kind as usize].keys().filter(|name| glob::matches(pattern, name, false)).cloned().collect()
    }

    /// Number of subscribers of a name.
    pub(crate) fn subscribers(&self, kind: Kind, name: &[u8]) -> usize {
        self.0.read()[kind as usize].get(name).map_or(0, BTreeMap::len)
    }

    /// Number of names with subscribers.
    pub(crate) fn count(&self, kind: Kind) -> usize {
        self.0.read()[kind as usize].len()
    }
}

/// Puts a message into the outboxes of these clients. Disconnects those whose outbox is full.
fn send(clients: &BTreeMap<usize, Arc<Client>>, parts: &[&[u8]], most: usize, port: Option<u16>) -> usize {
    let mut receivers = 0;
    let mut encoded: [Option<Vec<u8>>; 2] = [None, None];
    for client in clients.values().filter(|client| port.is_none_or(|port| client.port == port)) {
        receivers += 1;
        let protocol = client.protocol();
        let message = encoded[usize::from(protocol == Protocol::Resp3)].get_or_insert_with(|| {
            let mut out = RespSink::new(protocol);
            out.push(parts.len());
            parts.iter().for_each(|part| out.bulk(part));
            out.bytes().to_vec()
        });
        client.send(message, most);
    }
    receivers
}
