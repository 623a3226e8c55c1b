//! The subscriptions of proxies, as every server knows them.
//!
//! A *feed* carries the subscriptions of one user of one proxy. One server *hosts* its connection, and announces
//! its counts to the others. When the proxy moves to another host, it raises the feed's *epoch*. The new host's
//! counts then overwrite the old ones name by name, so a subscriber never counts twice or not at all. For the same
//! reason, a feed still counts for a moment after its connection or its host has gone. A silent host may only be
//! partitioned from this server, so messages are kept for its feeds even when they have stopped counting.

use super::Kind;
use super::counts::{ENTRY_BYTES, NAME_BYTES};
use crate::client::Client;
use bytes::Bytes;
use kvorum_cluster::ServerId;
use kvorum_memory::Reservation;
use serde::{Deserialize, Serialize};
use smallvec::SmallVec;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// A feed counts for 2 s after its connection has closed, and for 5 s after its host is known to be down.
const CLOSED_TICKS: u32 = 8;
const HOST_DOWN_TICKS: u32 = 20;
/// Memory of a feed without names.
const FEED_BYTES: u64 = 256;

/// One connection of a feed.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct FeedKey {
    pub id: u64,
    pub epoch: u64,
}

/// A change of a feed. A name accompanies it, which is empty except for `Count`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum FeedChange {
    /// All counts follow.
    Begin,
    Count(Kind, u32),
    /// Names that were not counted since `Begin` have no subscribers.
    Complete,
    Closed,
}

/// What a peer has yet to learn: the count of one name, or everything about a feed.
pub(crate) type FeedTopic = (FeedKey, Option<(Kind, Bytes)>);

#[derive(Debug)]
pub(super) struct FeedCounts {
    feeds: BTreeMap<u64, Feed>,
    pub(super) totals: [BTreeMap<Bytes, Total>; 3],
    memory: Reservation,
    pub(super) limit: u64,
}

/// The subscribers of one name at all proxies.
#[derive(Debug, Default)]
pub(super) struct Total {
    /// Only those of the feeds that count.
    pub(super) subscribers: usize,
    feeds: usize,
    /// The feeds that this server delivers to, and their part of the subscribers.
    pub(super) hosted: SmallVec<(Arc<Client>, u32), 1>,
}

#[derive(Clone, Debug)]
pub(super) enum Host {
    Here(Arc<Client>),
    Peer(ServerId),
}

#[derive(Debug)]
struct Feed {
    epoch: u64,
    /// `None` once the connection has closed.
    host: Option<Host>,
    /// Between `Begin` and `Complete`: the names that were not counted again.
    outdated: Option<BTreeSet<(Kind, Bytes)>>,
    names: BTreeMap<(Kind, Bytes), u32>,
    age_ticks: u64,
    absent_ticks: u32,
    is_counted: bool,
}

impl Feed {
    fn receiver(&self) -> Option<&Arc<Client>> {
        match &self.host {
            Some(Host::Here(client)) if self.outdated.is_none() => Some(client),
            _ => None,
        }
    }

    /// Adds a count of this feed to the totals, or subtracts it.
    fn tally(&self, totals: &mut [BTreeMap<Bytes, Total>; 3], name: &(Kind, Bytes), count: u32, adds: bool) {
        let subscribers = if self.is_counted { count as usize } else { 0 };
        let table = &mut totals[name.0 as usize];
        let total = table.entry(name.1.clone()).or_default();
        if adds {
            total.feeds += 1;
            total.subscribers += subscribers;
            total.hosted.extend(self.receiver().map(|client| (Arc::clone(client), count)));
            return;
        }
        total.feeds -= 1;
        total.subscribers -= subscribers;
        if let Some(own) = self.receiver() {
            total.hosted.retain(|(client, _)| !Arc::ptr_eq(client, own));
        }
        if total.feeds == 0 {
            table.remove(&name.1);
        }
    }
}

fn name_bytes(name: &[u8]) -> u64 {
    2 * ENTRY_BYTES + name.len() as u64
}

impl FeedCounts {
    pub(super) fn new(memory: Reservation, limit: u64) -> FeedCounts {
        FeedCounts { feeds: BTreeMap::new(), totals: Default::default(), memory, limit }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.feeds.is_empty()
    }

    pub(super) fn contains(&self, id: u64) -> bool {
        self.feeds.contains_key(&id)
    }

    /// For how many ticks this server has known a feed.
    pub(super) fn age(&self, id: u64) -> u64 {
        self.feeds.get(&id).map_or(0, |feed| feed.age_ticks)
    }

    /// Whether this server delivers to the connection.
    pub(super) fn is_started(&self, client: &Client) -> bool {
        let feed = client.feed.get().and_then(|key| self.feeds.get(&key.id));
        feed.and_then(Feed::receiver).is_some_and(|receiver| receiver.id == client.id)
    }

    /// The connections that this server delivers to.
    pub(super) fn receivers(&self) -> impl Iterator<Item = &Arc<Client>> {
        self.feeds.values().filter_map(Feed::receiver)
    }

    /// Applies a change that a host reports. Returns false if it is outdated or does not fit.
    pub(super) fn apply(&mut self, host: Host, key: FeedKey, change: FeedChange, name: &[u8]) -> bool {
        if change == FeedChange::Begin && !self.feeds.contains_key(&key.id) && self.reserve(FEED_BYTES) {
            let names = BTreeMap::new();
            let feed = Feed {
                epoch: 0,
                host: None,
                outdated: None,
                names,
                age_ticks: 0,
                absent_ticks: 0,
                is_counted: false,
            };
            self.feeds.insert(key.id, feed);
        }
        let Some(feed) = self.feeds.get_mut(&key.id) else { return false };
        match change {
            FeedChange::Begin if key.epoch >= feed.epoch => self.update(key.id, |feed| {
                if let Some(Host::Here(replaced)) = feed.host.replace(host) {
                    replaced.kill();
                }
                feed.epoch = key.epoch;
                feed.outdated = Some(feed.names.keys().cloned().collect());
                feed.absent_ticks = 0;
                feed.is_counted = true;
            }),
            _ if key.epoch != feed.epoch => return false,
            FeedChange::Count(kind, count) => {
                return self.set(key.id, (kind, Bytes::copy_from_slice(name)), count);
            }
            FeedChange::Complete => {
                for name in feed.outdated.as_mut().map(std::mem::take).unwrap_or_default() {
                    self.set(key.id, name, 0);
                }
                self.update(key.id, |feed| feed.outdated = None);
            }
            FeedChange::Begin | FeedChange::Closed => self.update(key.id, |feed| feed.host = None),
        }
        true
    }

    fn reserve(&mut self, bytes: u64) -> bool {
        let needed = self.memory.bytes() + bytes;
        if needed <= self.limit {
            self.memory.set(needed);
        }
        needed <= self.limit
    }

    fn set(&mut self, id: u64, name: (Kind, Bytes), count: u32) -> bool {
        let is_new = self.feeds.get(&id).is_some_and(|feed| !feed.names.contains_key(&name));
        if is_new && count > 0 && !self.reserve(name_bytes(&name.1)) {
            return false;
        }
        let Some(feed) = self.feeds.get_mut(&id) else { return false };
        if let Some(outdated) = &mut feed.outdated {
            outdated.remove(&name);
        }
        if let Some(before) = feed.names.remove(&name) {
            feed.tally(&mut self.totals, &name, before, false);
        }
        if count > 0 {
            feed.tally(&mut self.totals, &name, count, true);
            feed.names.insert(name, count);
        } else if !is_new {
            self.memory.set(self.memory.bytes() - name_bytes(&name.1));
        }
        true
    }

    /// Changes anything about a feed but its names.
    fn update(&mut self, id: u64, change: impl FnOnce(&mut Feed)) {
        let Some(feed) = self.feeds.get_mut(&id) else { return };
        for (name, count) in &feed.names {
            feed.tally(&mut self.totals, name, *count, false);
        }
        change(feed);
        for (name, count) in &feed.names {
            feed.tally(&mut self.totals, name, *count, true);
        }
    }

    /// Closes the feeds of the peers that `is_gone` selects. Those that are still there begin again.
    pub(super) fn close_hosted_by(&mut self, is_gone: impl Fn(ServerId) -> bool) {
        for feed in self.feeds.values_mut() {
            feed.host.take_if(|host| matches!(host, Host::Peer(peer) if is_gone(*peer)));
        }
    }

    /// Stops counting the feeds that have been absent for too long, and forgets the closed ones among them.
    pub(super) fn tick(&mut self, is_alive: impl Fn(ServerId) -> bool) {
        let mut toggled = Vec::new();
        for (id, feed) in &mut self.feeds {
            let (is_absent, allowed) = match feed.host {
                None => (true, CLOSED_TICKS),
                Some(Host::Peer(peer)) => (!is_alive(peer), HOST_DOWN_TICKS),
                Some(Host::Here(_)) => (false, 0),
            };
            feed.age_ticks += 1;
            feed.absent_ticks = if is_absent { feed.absent_ticks.saturating_add(1) } else { 0 };
            if feed.is_counted != (feed.absent_ticks <= allowed) {
                toggled.push(*id);
            }
        }
        for id in toggled {
            self.update(id, |feed| feed.is_counted = !feed.is_counted);
        }
        for (_, feed) in self.feeds.extract_if(.., |_, feed| feed.host.is_none() && !feed.is_counted) {
            for (name, count) in &feed.names {
                feed.tally(&mut self.totals, name, *count, false);
            }
            let names: u64 = feed.names.keys().map(|(_, name)| name_bytes(name)).sum();
            self.memory.set(self.memory.bytes() - FEED_BYTES - names);
        }
    }

    /// The changes that tell a peer about these topics, or about all feeds that this server hosts.
    pub(super) fn changes(&self, topics: Option<BTreeSet<FeedTopic>>) -> Vec<(Bytes, (FeedKey, FeedChange))> {
        let hosted = self.feeds.iter().filter(|(_, feed)| matches!(feed.host, Some(Host::Here(_))));
        let hosted: BTreeMap<FeedKey, &Feed> =
            hosted.map(|(id, feed)| (FeedKey { id: *id, epoch: feed.epoch }, feed)).collect();
        let mut changes = Vec::new();
        for (key, name) in topics.unwrap_or_else(|| hosted.keys().map(|key| (*key, None)).collect()) {
            let count =
                |(kind, name): &(Kind, Bytes), count| (name.clone(), (key, FeedChange::Count(*kind, count)));
            match (hosted.get(&key), name) {
                (Some(feed), Some(name)) => {
                    changes.push(count(&name, feed.names.get(&name).map_or(0, |n| *n)))
                }
                (Some(feed), None) => {
                    changes.push((Bytes::new(), (key, FeedChange::Begin)));
                    changes.extend(feed.names.iter().map(|(name, subscribers)| count(name, *subscribers)));
                    changes.push((Bytes::new(), (key, FeedChange::Complete)));
                }
                (None, Some(_)) => {}
                (None, None) => changes.push((Bytes::new(), (key, FeedChange::Closed))),
            }
        }
        changes.retain(|(name, _)| name.len() <= NAME_BYTES);
        changes
    }

    /// The subscribers that a feed has for a name.
    pub(super) fn count(&self, id: u64, name: &(Kind, Bytes)) -> u32 {
        self.feeds.get(&id).and_then(|feed| feed.names.get(name)).map_or(0, |count| *count)
    }
}
