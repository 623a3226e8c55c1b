//! Counts subscribers across servers, for the replies to PUBLISH and PUBSUB. Counting never waits.
//!
//! An endpoint counts the subscribers of all endpoints. In standalone mode, the leader's data port is part of
//! the same Redis: endpoints count its subscribers, and it counts theirs. A follower's data port counts the
//! subscribers of its own server. Servers that are down do not count.
//!
//! Cluster clients add up the replies of all nodes. So in cluster mode a data port counts its own subscribers, and
//! the server's first node also counts those of the endpoint and of ports without a replica.

use super::feed_counts::{FeedChange, FeedKey, FeedTopic, Host, Total};
use super::{Channels, Kind, Subscribers, matching};
use bytes::Bytes;
use kvorum_cluster::ServerId;
use kvorum_keyspace::glob;
use kvorum_memory::{MemoryPool, MemoryUse, Reservation};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering;
use tracing::warn;

/// Longer names count only on their own server.
pub(super) const NAME_BYTES: usize = 64 << 10;
/// The limit for the counts of one peer, and for those of all feeds. Further names are not counted.
const PEER_BYTES: u64 = 256 << 20;
/// Memory of a peer's name, beside its bytes.
pub(super) const ENTRY_BYTES: u64 = 96;
/// Up to this number of names, INFO removes duplicates.
const EXACT_NAMES: usize = 10_000;

pub(super) fn counts_limit(pool: &MemoryPool) -> u64 {
    PEER_BYTES.min(pool.limit(MemoryUse::Clients) / 4)
}

/// The port that reports a count.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum CountScope {
    Endpoint,
    DataPort(u16),
}

/// The subscribers of one name on one server.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct SubscriberCount {
    endpoint: u32,
    data_ports: u32,
}

/// New counts of a server. Their names travel beside it, in the same order.
#[derive(Debug, Serialize, Deserialize)]
pub struct CountUpdate {
    pub from: ServerId,
    /// How often the sender has started, and the number of the update since then.
    pub sequence: (u64, u64),
    /// Whether it replaces all earlier counts.
    pub is_reset: bool,
    pub has_monitors: bool,
    pub counts: Vec<(Kind, SubscriberCount)>,
    /// The changes of the feeds that the sender hosts. Their names follow those of `counts`.
    #[serde(default)]
    pub feeds: Vec<(FeedKey, FeedChange)>,
}

/// The facts about the cluster that determine which subscribers count.
pub struct Membership {
    pub me: ServerId,
    /// The leader's server in standalone mode.
    pub leader: Option<ServerId>,
    pub is_alive: Box<dyn Fn(ServerId) -> bool + Send + Sync>,
}

/// What the other servers have announced.
#[derive(Default)]
pub(super) struct RemoteCounts {
    membership: Option<Membership>,
    peers: BTreeMap<ServerId, PeerCounts>,
}

struct PeerCounts {
    sequence: (u64, u64),
    has_monitors: bool,
    tables: [BTreeMap<Bytes, SubscriberCount>; 3],
    memory: Reservation,
    has_overflowed: bool,
}

impl std::fmt::Debug for RemoteCounts {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_set().entries(self.peers.keys()).finish()
    }
}

impl RemoteCounts {
    fn leads(&self) -> bool {
        self.membership.as_ref().is_some_and(|it| it.leader == Some(it.me))
    }

    fn has_monitors(&self) -> bool {
        self.peers.values().any(|peer| peer.has_monitors)
    }

    pub(super) fn is_alive(&self, peer: ServerId) -> bool {
        self.membership.as_ref().is_some_and(|it| (it.is_alive)(peer))
    }

    fn select(&self, filter: impl Fn(ServerId, &PeerCounts) -> bool) -> Vec<ServerId> {
        self.peers.iter().filter(|(id, peer)| filter(**id, peer)).map(|(id, _)| *id).collect()
    }

    /// The peers that count, each with the function that selects its subscribers.
    fn counted(
        &self,
        scope: CountScope,
    ) -> impl Iterator<Item = (&PeerCounts, impl Fn(&SubscriberCount) -> usize)> {
        let is_shared = scope == CountScope::Endpoint || self.leads();
        let leader = self.membership.as_ref().and_then(|it| it.leader);
        let peers = self.peers.iter().filter(move |(_, peer)| is_shared && peer.memory.bytes() > 0);
        peers.filter(|(id, _)| self.is_alive(**id)).map(move |(id, peer)| {
            let leads = usize::from(leader == Some(*id));
            (peer, move |count: &SubscriberCount| count.endpoint as usize + leads * count.data_ports as usize)
        })
    }
}

impl Channels {
    /// Whether the replies of this server's endpoint or data ports include other servers.
    pub(crate) fn spans_servers(&self, at_endpoint: bool) -> bool {
        at_endpoint || self.remote.read().leads()
    }

    /// Sets the ports that cluster clients see as nodes; none in standalone mode.
    pub fn set_node_ports(&self, ports: Vec<u16>) {
        *self.node_ports.write() = ports.into();
    }

    /// The function that selects the local subscribers.
    fn counted(&self, scope: CountScope) -> impl Fn(&Subscribers) -> usize {
        let nodes = self.node_ports.read().clone();
        let all = if scope == CountScope::Endpoint { self.remote.read().leads() } else { nodes.is_empty() };
        move |subscribers| match scope {
            _ if all => subscribers.clients.len(),
            CountScope::Endpoint => subscribers.on_endpoint,
            CountScope::DataPort(port) if port == nodes[0] => {
                subscribers.clients.len() - subscribers.on_ports(&nodes[1..])
            }
            CountScope::DataPort(port) => subscribers.on_ports(&[port]),
        }
    }

    /// The function that selects the subscribers of proxies. They count like those of their host's endpoint.
    fn counted_at_proxies(&self, scope: CountScope) -> impl Fn(&Total) -> usize {
        let all = self.spans_servers(scope == CountScope::Endpoint);
        let is_first =
            self.node_ports.read().first().is_none_or(|first| scope == CountScope::DataPort(*first));
        move |total| match all {
            true => total.subscribers,
            false if is_first => total.hosted.iter().map(|(_, count)| *count as usize).sum(),
            false => 0,
        }
    }

    /// The reply to PUBLISH.
    pub fn receivers(&self, channel: &[u8], sharded: bool, scope: CountScope) -> usize {
        fn sum<T>(
            tables: &[BTreeMap<Bytes, T>; 3],
            (channel, sharded): (&[u8], bool),
            counted: impl Fn(&T) -> usize,
        ) -> usize {
            matching(tables, channel, sharded).map(|(_, entry)| counted(entry)).sum()
        }
        let target = (channel, sharded);
        let counted = self.counted(scope);
        let at_proxies = self.counted_at_proxies(scope);
        let local = sum(&self.tables.read(), target, counted);
        let proxied = sum(&self.feeds.read().totals, target, at_proxies);
        let remote = self.remote.read();
        local + proxied + remote.counted(scope).map(|(peer, it)| sum(&peer.tables, target, it)).sum::<usize>()
    }

    /// Number of subscribers of a name.
    pub(crate) fn subscribers(&self, kind: Kind, name: &[u8], scope: CountScope) -> usize {
        let counted = self.counted(scope);
        let local = self.tables.read()[kind as usize].get(name).map_or(0, counted);
        let at_proxies = self.counted_at_proxies(scope);
        let proxied = self.feeds.read().totals[kind as usize].get(name).map_or(0, at_proxies);
        let remote = self.remote.read();
        let peers = remote.counted(scope);
        local
            + proxied
            + peers
                .filter_map(|(peer, counted)| peer.tables[kind as usize].get(name).map(counted))
                .sum::<usize>()
    }

    /// The names with subscribers. With a pattern, only those that match it.
    pub fn names(&self, kind: Kind, pattern: Option<&[u8]>, scope: CountScope) -> BTreeSet<Bytes> {
        let select = |name: &Bytes, count| {
            (count > 0 && pattern.is_none_or(|pattern| glob::matches(pattern, name, false)))
                .then(|| name.clone())
        };
        let counted = self.counted(scope);
        let mut names: BTreeSet<Bytes> = self.tables.read()[kind as usize]
            .iter()
            .filter_map(|(name, it)| select(name, counted(it)))
            .collect();
        let at_proxies = self.counted_at_proxies(scope);
        let feeds = self.feeds.read();
        names
            .extend(feeds.totals[kind as usize].iter().filter_map(|(name, it)| select(name, at_proxies(it))));
        drop(feeds);
        let remote = self.remote.read();
        for (peer, counted) in remote.counted(scope) {
            names
                .extend(peer.tables[kind as usize].iter().filter_map(|(name, it)| select(name, counted(it))));
        }
        names
    }

    /// Number of [`names`](Self::names) in bounded time. Above `EXACT_NAMES`, a name counts once per server.
    pub fn estimate_names(&self, kind: Kind, scope: CountScope) -> usize {
        let remote: usize =
            self.remote.read().counted(scope).map(|(peer, _)| peer.tables[kind as usize].len()).sum();
        let remote = remote + self.feeds.read().totals[kind as usize].len();
        let total = remote + self.count(kind);
        if total > EXACT_NAMES {
            return total;
        }
        if remote == 0 {
            let counted = self.counted(scope);
            return self.tables.read()[kind as usize].values().filter(|it| counted(it) > 0).count();
        }
        self.names(kind, None, scope).len()
    }

    /// The other servers that need the notifications of a channel. `None` for all, because a proxy listens, and may
    /// move to any of them.
    pub fn remote_listeners(&self, channel: &[u8]) -> Option<Vec<ServerId>> {
        if matching(&self.feeds.read().totals, channel, false).next().is_some() {
            return None;
        }
        let remote = self.remote.read();
        Some(remote.select(|_, peer| matching(&peer.tables, channel, false).any(|(_, it)| it.endpoint > 0)))
    }

    /// Whether any other server has announced a subscription, or a proxy has one.
    pub fn has_remote_subscribers(&self) -> bool {
        let has_feeds = !self.feeds.read().is_empty();
        has_feeds || self.remote.read().peers.values().flat_map(|peer| &peer.tables).any(|it| !it.is_empty())
    }

    /// The other servers whose endpoint has a MONITOR client.
    pub fn monitoring_servers(&self) -> Vec<ServerId> {
        let remote = self.remote.read();
        remote.select(|id, peer| peer.has_monitors && remote.is_alive(id))
    }

    /// Follows a new view, and forgets the servers that have left.
    pub fn set_membership(&self, membership: Membership, is_member: impl Fn(ServerId) -> bool) {
        self.shares_data_ports.store(membership.leader.is_some(), Ordering::Relaxed);
        let mut remote = self.remote.write();
        // A new server may announce itself before this one's topology contains it.
        remote.peers.retain(|id, _| is_member(*id) || (membership.is_alive)(*id));
        self.feeds.write().close_hosted_by(|host| !remote.peers.contains_key(&host));
        remote.membership = Some(membership);
        self.has_remote_monitors.set(remote.has_monitors());
    }

    /// The counts to announce for these names, or for all.
    pub fn local_counts(
        &self,
        names: Option<BTreeSet<(Kind, Bytes)>>,
    ) -> Vec<(Bytes, (Kind, SubscriberCount))> {
        let shares_data_ports = self.shares_data_ports.load(Ordering::Relaxed);
        let count = |it: &Subscribers| SubscriberCount {
            endpoint: it.on_endpoint as u32,
            data_ports: if shares_data_ports { (it.clients.len() - it.on_endpoint) as u32 } else { 0 },
        };
        let tables = self.tables.read();
        let mut counts = Vec::new();
        if let Some(names) = names {
            for (kind, name) in names {
                let count = tables[kind as usize].get(&name).map(count).unwrap_or_default();
                counts.push((name, (kind, count)));
            }
        } else {
            for kind in Kind::ALL {
                let shared =
                    tables[kind as usize].iter().filter(|(_, it)| shares_data_ports || it.on_endpoint > 0);
                counts.extend(shared.map(|(name, it)| (name.clone(), (kind, count(it)))));
            }
        }
        counts.retain(|(name, _)| name.len() <= NAME_BYTES);
        counts
    }

    /// The changes to announce for these topics, or for all feeds that this server hosts.
    pub fn feed_changes(&self, topics: Option<BTreeSet<FeedTopic>>) -> Vec<(Bytes, (FeedKey, FeedChange))> {
        self.feeds.read().changes(topics)
    }

    /// Applies a peer's update, unless a later one has overtaken it.
    pub fn update_counts(&self, update: CountUpdate, names: &[Bytes], pool: &MemoryPool) {
        let mut remote = self.remote.write();
        let peer = remote.peers.entry(update.from).or_insert_with(|| PeerCounts {
            sequence: (0, 0),
            has_monitors: false,
            tables: Default::default(),
            memory: pool.reservation(MemoryUse::Clients),
            has_overflowed: false,
        });
        if update.sequence <= peer.sequence {
            return;
        }
        if update.sequence.0 != peer.sequence.0 {
            self.announcements.restart_peer(update.from);
        }
        peer.sequence = update.sequence;
        peer.has_monitors = update.has_monitors;
        let mut feeds = self.feeds.write();
        if update.is_reset {
            feeds.close_hosted_by(|host| host == update.from);
            peer.tables = Default::default();
            peer.memory.set(0);
        }
        for ((key, change), name) in update.feeds.into_iter().zip(names.iter().skip(update.counts.len())) {
            feeds.apply(Host::Peer(update.from), key, change, name);
        }
        drop(feeds);
        let limit = counts_limit(pool);
        for ((kind, count), name) in update.counts.into_iter().zip(names) {
            if !peer.set(kind, name, count, limit) && !std::mem::replace(&mut peer.has_overflowed, true) {
                warn!(
                    server = update.from.0,
                    limit_bytes = limit,
                    "a peer's subscriptions exceed their memory limit; some are not counted and get no keyspace \
                     notifications from this server"
                );
            }
        }
        self.has_remote_monitors.set(remote.has_monitors());
    }
}

impl PeerCounts {
    /// Returns false if a new name does not fit.
    fn set(&mut self, kind: Kind, name: &[u8], count: SubscriberCount, limit: u64) -> bool {
        let table = &mut self.tables[kind as usize];
        let used = self.memory.bytes();
        let bytes = ENTRY_BYTES + name.len() as u64;
        if count == SubscriberCount::default() {
            if table.remove(name).is_some() {
                self.memory.set(used - bytes);
            }
        } else if let Some(known) = table.get_mut(name) {
            *known = count;
        } else if used + bytes <= limit {
            self.memory.set(used + bytes);
            // A copy, because a slice would keep the whole request in memory.
            table.insert(Bytes::copy_from_slice(name), count);
        } else {
            return false;
        }
        true
    }
}
