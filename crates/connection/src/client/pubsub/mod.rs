//! Pub/sub: who listens to which channel of this server.
//!
//! Contract: all ports of a server share their channels, so a message reaches the subscribers of every port. [`Channels::publish`] never waits: the
//! messages of a client wait in its outbox, and a client that does not keep up is disconnected, as `client-output-buffer-limit`
//! says. The node passes messages on to the other servers.

pub mod announcements;
pub mod counts;
pub mod feed_counts;
pub(crate) mod feeds;
pub mod gaps;
pub mod journal;
pub mod order;
#[cfg(test)]
mod tests;

use self::announcements::Announcements;
use self::counts::{CountScope, RemoteCounts, counts_limit};
use self::feed_counts::FeedCounts;
use self::gaps::{Gap, Gaps};
use self::journal::{Arrival, Journal, buffer_limit};
use crate::client::watches::NAMES_BYTES;
use crate::client::{Client, Flag};
use bytes::Bytes;
use kvorum_config::Settings;
use kvorum_keyspace::{Error, Outcome, Sink, glob};
use kvorum_memory::{MemoryPool, MemoryUse};
use kvorum_replica::{MessageId, Publication};
use kvorum_resp::{Protocol, RespSink};
use parking_lot::{Mutex, RwLock};
use smallvec::SmallVec;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// The kinds of subscriptions.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, serde::Serialize, serde::Deserialize)]
pub enum Kind {
    /// SUBSCRIBE
    Channel,
    /// PSUBSCRIBE
    Pattern,
    /// SSUBSCRIBE
    Sharded,
}

impl Kind {
    pub const ALL: [Kind; 3] = [Kind::Channel, Kind::Pattern, Kind::Sharded];

    /// The commands that begin and end such a subscription.
    pub fn commands(self) -> [&'static str; 2] {
        match self {
            Kind::Channel => ["SUBSCRIBE", "UNSUBSCRIBE"],
            Kind::Pattern => ["PSUBSCRIBE", "PUNSUBSCRIBE"],
            Kind::Sharded => ["SSUBSCRIBE", "SUNSUBSCRIBE"],
        }
    }
}

/// The channels of a server.
#[derive(Debug)]
pub struct Channels {
    /// Locked first, and during a whole delivery, so that no message passes another.
    journal: Mutex<Journal>,
    feeds: RwLock<FeedCounts>,
    tables: RwLock<[BTreeMap<Bytes, Subscribers>; 3]>,
    remote: RwLock<RemoteCounts>,
    node_ports: RwLock<Arc<[u16]>>,
    pub announcements: Announcements,
    pub gaps: Gaps,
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
    by_port: SmallVec<(u16, usize), 1>,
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

/// Checks that a client may have these subscriptions, too.
pub fn check_room<'a>(client: &Client, names: impl IntoIterator<Item = &'a [u8]>) -> Outcome {
    let more: usize = names.into_iter().map(subscription_bytes).sum();
    if client.subscription_bytes.load(Ordering::Relaxed) + more > NAMES_BYTES {
        return Err(Error::new("ERR the subscriptions of a connection are limited to 256 MiB"));
    }
    Ok(())
}

/// Bytes of messages that may wait for one subscriber.
pub fn outbox_limit(settings: &Settings) -> usize {
    match settings.client_output_buffer_limit.pubsub().hard_bytes {
        0 => usize::MAX,
        bytes => usize::try_from(bytes).unwrap_or(usize::MAX),
    }
}

fn place(client: &Arc<Client>) -> usize {
    Arc::as_ptr(client) as usize
}

impl Channels {
    pub fn new(pool: &MemoryPool) -> Channels {
        Channels {
            journal: Mutex::new(Journal::new(pool)),
            feeds: RwLock::new(FeedCounts::new(pool.reservation(MemoryUse::Clients), counts_limit(pool))),
            tables: RwLock::default(),
            remote: RwLock::default(),
            node_ports: RwLock::default(),
            announcements: Announcements::default(),
            gaps: Gaps::default(),
            shares_data_ports: AtomicBool::default(),
            has_remote_monitors: Flag::default(),
        }
    }

    /// Expires retained messages and absent feeds, and follows the memory limit. Called once per [`journal::TICK`].
    pub fn tick(&self, pool: &MemoryPool) {
        // Held to the end, so that the ages of feeds agree with those of messages.
        let mut journal = self.journal.lock();
        journal.tick(buffer_limit(pool));
        let remote = self.remote.read();
        let mut feeds = self.feeds.write();
        feeds.limit = counts_limit(pool);
        feeds.tick(|peer| remote.is_alive(peer));
    }

    /// Subscribes a client.
    pub fn subscribe(&self, kind: Kind, name: &[u8], client: &Arc<Client>) {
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
    pub fn unsubscribe(&self, kind: Kind, name: &[u8], client: &Arc<Client>) {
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
    pub fn leave(&self, client: &Arc<Client>) {
        if let Some(key) = client.feed.get() {
            self.close_feed(key, client);
        }
        for kind in Kind::ALL {
            if client.subscriptions(kind) > 0 {
                let names = client.subscribed(kind, |names| names.clone());
                names.iter().for_each(|name| self.unsubscribe(kind, name, client));
            }
        }
    }

    /// Sends a message of another server to the subscribers here.
    pub fn publish(&self, publication: &Publication, settings: &Settings) {
        self.accept(&mut self.journal.lock(), publication, settings, None);
    }

    /// Sends a client's message to the subscribers here, and through `forward` to the other servers. Returns the
    /// reply to its PUBLISH.
    pub(crate) fn publish_from(
        &self,
        scope: CountScope,
        mut publication: Publication,
        settings: &Settings,
        forward: impl FnOnce(&Publication),
    ) -> usize {
        let mut journal = self.journal.lock();
        publication.id.get_or_insert_with(|| journal.next_id());
        // A message that a proxy resends may be a duplicate here, and still be missing elsewhere.
        forward(&publication);
        // Counted first, because a subscriber may leave as soon as it has the message.
        let receivers = self.receivers(&publication.channel, publication.sharded, scope);
        self.accept(&mut journal, &publication, settings, None);
        receivers
    }

    /// Sends a notification to the subscribers of the endpoint, which has this port number.
    pub fn notify_endpoint(&self, publication: &Publication, settings: &Settings, port: u16) {
        self.accept(&mut self.journal.lock(), publication, settings, Some(port));
    }

    /// Records that no notification of a shard up to this ID is still to come.
    pub fn advance(&self, id: MessageId) {
        self.journal.lock().record(id);
    }

    /// Delivers a message unless it is a duplicate. Only notifications have a `port`, and their numbers have holes.
    fn accept(
        &self,
        journal: &mut Journal,
        publication: &Publication,
        settings: &Settings,
        port: Option<u16>,
    ) {
        let id = publication.id.filter(|id| id.is_ordered);
        match id.map(|id| (id, journal.record(id))) {
            Some((_, Arrival::Duplicate)) => return,
            Some((id, Arrival::Jump)) if port.is_none() => {
                journal.drop_up_to(MessageId { sequence: id.sequence - 1, ..id });
                self.report_gap(Gap::Skipped, settings);
            }
            _ => {}
        }
        self.deliver(publication, settings, port);
        let frame = self.deliver_to_feeds(publication, settings);
        if let Some(id) = id {
            journal.retain(id, frame);
        }
    }

    /// Sends a message to the subscribers that are connected here. With `port`, only to those of that port.
    pub fn deliver(&self, publication: &Publication, settings: &Settings, port: Option<u16>) {
        let tables = self.tables.read();
        for (pattern, subscribers) in matching(&tables, &publication.channel, publication.sharded) {
            let clients = subscribers.clients.values().filter(|client| {
                port.is_none_or(|port| client.port == port) && may_hear(client, &publication.channel)
            });
            send(clients, pattern, publication, outbox_limit(settings));
        }
    }

    /// Records that messages of unknown publishers will not arrive.
    pub fn record_gap(&self, cause: Gap, settings: &Settings) {
        let mut journal = self.journal.lock();
        journal.interrupt();
        self.report_gap(cause, settings);
    }

    fn report_gap(&self, cause: Gap, settings: &Settings) {
        let feeds: Vec<Arc<Client>> = self.feeds.read().receivers().cloned().collect();
        for feed in &feeds {
            feeds::send_gap(feed, settings);
        }
        let tables = self.tables.read();
        let mut subscribers =
            tables.iter().flat_map(BTreeMap::values).flat_map(|it| it.clients.values()).peekable();
        if subscribers.peek().is_some() || !feeds.is_empty() {
            self.gaps.record(cause, settings.pubsub_disconnect_on_gap.get(), subscribers);
        }
    }

    /// Number of names with subscribers on this server.
    pub fn count(&self, kind: Kind) -> usize {
        self.tables.read()[kind as usize].len()
    }
}

/// The entries that a message to this channel reaches, each with its pattern if it has one.
pub fn matching<'a, T>(
    tables: &'a [BTreeMap<Bytes, T>; 3],
    channel: &'a [u8],
    sharded: bool,
) -> impl Iterator<Item = (Option<&'a Bytes>, &'a T)> {
    let kind = if sharded { Kind::Sharded } else { Kind::Channel };
    let patterns = tables[Kind::Pattern as usize].iter().take_while(move |_| !sharded);
    let by_pattern = patterns.filter(|(pattern, _)| glob::matches(pattern, channel, false));
    let by_name = tables[kind as usize].get(channel).map(|entry| (None, entry));
    by_name.into_iter().chain(by_pattern.map(|(pattern, entry)| (Some(pattern), entry)))
}

/// Whether a client may get the messages of a channel to which it has subscribed. A pattern such as `__keyevent@*` also
/// matches the notifications of databases that its user does not have.
fn may_hear(client: &Client, channel: &[u8]) -> bool {
    let notified_database = || {
        let rest = channel.strip_prefix(b"__keyspace@").or_else(|| channel.strip_prefix(b"__keyevent@"))?;
        let number = rest.split(|byte| *byte == b'_').next()?;
        std::str::from_utf8(number).ok()?.parse().ok()
    };
    notified_database().is_none_or(|db| client.sees_database(db))
}

/// Puts a message into the outboxes of these clients. Disconnects those whose outbox is full.
pub fn send<'a>(
    clients: impl Iterator<Item = &'a Arc<Client>>,
    pattern: Option<&Bytes>,
    publication: &Publication,
    most: usize,
) {
    let Publication { channel, message, sharded, .. } = publication;
    let parts: &[&[u8]] = match pattern {
        Some(pattern) => &[b"pmessage", pattern, channel, message],
        None => &[if *sharded { b"smessage" } else { b"message" }, channel, message],
    };
    let mut encoded: [Option<RespSink>; 2] = Default::default();
    for client in clients {
        let protocol = client.protocol();
        let message = encoded[usize::from(protocol == Protocol::Resp3)].get_or_insert_with(|| {
            let mut out = RespSink::new(protocol);
            out.push(parts.len());
            parts.iter().for_each(|part| out.bulk(part));
            out
        });
        client.send(message.bytes(), most);
    }
}
