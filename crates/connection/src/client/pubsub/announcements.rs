//! What each other server has yet to learn about the subscriptions of this one.
//!
//! A peer's backlog holds names, not events: the sender reads their current counts. After an error or an
//! overflow, it sends all counts again.

use super::Kind;
use super::feed_counts::FeedTopic;
use bytes::Bytes;
use kvorum_cluster::ServerId;
use kvorum_memory::Reservation;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use tokio::sync::Notify;

const BACKLOG_BYTES: u64 = 8 << 20;
/// Memory of a name in a backlog, beside its bytes.
const ENTRY_BYTES: u64 = 64;

/// The backlogs of all peers.
#[derive(Debug, Default)]
pub struct Announcements {
    state: Mutex<State>,
    progress: Notify,
}

#[derive(Debug, Default)]
pub struct State {
    /// Counts the changes.
    version: u64,
    has_monitors: bool,
    peers: BTreeMap<ServerId, Backlog>,
}

#[derive(Debug)]
struct Backlog {
    /// `None` for all names.
    names: Option<BTreeSet<(Kind, Bytes)>>,
    /// Only while there are `names`.
    feeds: BTreeSet<FeedTopic>,
    memory: Reservation,
    /// The last version that confirmations wait for, and the last one that the peer has.
    awaited: u64,
    acknowledged: u64,
    is_failing: bool,
    /// Whether the peer's endpoint has a listener or clients.
    is_in_use: bool,
    signals: Arc<BacklogSignals>,
}

/// Wakes the task that sends to one peer.
#[derive(Debug, Default)]
pub struct BacklogSignals {
    pub changed: Notify,
    /// A client may be waiting.
    pub urgent: Notify,
}

/// A backlog that is being sent.
pub struct Unannounced {
    pub version: u64,
    pub has_monitors: bool,
    /// `None` for all names.
    pub names: Option<BTreeSet<(Kind, Bytes)>>,
    /// `None` for all feeds.
    pub feeds: Option<BTreeSet<FeedTopic>>,
}

impl Announcements {
    pub fn add_peer(&self, peer: ServerId, memory: Reservation) -> Arc<BacklogSignals> {
        let signals = Arc::default();
        let backlog = Backlog {
            names: None,
            feeds: BTreeSet::new(),
            memory,
            awaited: 0,
            acknowledged: 0,
            is_failing: false,
            is_in_use: false,
            signals: Arc::clone(&signals),
        };
        self.state.lock().peers.insert(peer, backlog);
        signals
    }

    pub fn remove_peer(&self, peer: ServerId) {
        self.state.lock().peers.remove(&peer);
        self.progress.notify_waiters();
    }

    /// Sends everything again to a peer that has restarted.
    pub(crate) fn restart_peer(&self, peer: ServerId) {
        let mut state = self.state.lock();
        if let Some(backlog) = state.peers.get_mut(&peer) {
            backlog.names = None;
            backlog.is_failing = false;
            backlog.signals.changed.notify_one();
            backlog.signals.urgent.notify_one();
        }
    }

    /// Announces whether the endpoint has MONITOR clients.
    pub(crate) fn set_monitored(&self, has_monitors: bool) {
        self.state.lock().has_monitors = has_monitors;
        self.record(None, true);
    }

    /// Records a change. One on a data port is urgent only for peers whose endpoint is in use.
    pub(super) fn record(&self, name: Option<(Kind, &Bytes)>, is_on_endpoint: bool) {
        self.add(is_on_endpoint, |backlog| {
            let (kind, name) = name?;
            backlog.names.as_mut()?.insert((kind, name.clone())).then_some(name.len())
        });
    }

    /// Records a change of a feed that this server hosts.
    pub(super) fn record_feed(&self, topic: FeedTopic) {
        let bytes = topic.1.as_ref().map_or(0, |(_, name)| name.len());
        self.add(true, |backlog| {
            (backlog.names.is_some() && backlog.feeds.insert(topic.clone())).then_some(bytes)
        });
    }

    /// `insert` returns the length of the name, if it was not in the backlog yet.
    fn add(&self, is_on_endpoint: bool, insert: impl Fn(&mut Backlog) -> Option<usize>) {
        let State { version, peers, .. } = &mut *self.state.lock();
        *version += 1;
        for backlog in peers.values_mut() {
            if let Some(len) = insert(backlog) {
                let bytes = backlog.memory.bytes() + ENTRY_BYTES + len as u64;
                if bytes > BACKLOG_BYTES {
                    backlog.names = None;
                    backlog.feeds.clear();
                }
                backlog.memory.set(if backlog.names.is_some() { bytes } else { 0 });
            }
            backlog.signals.changed.notify_one();
            if !backlog.is_failing && (is_on_endpoint || backlog.is_in_use) {
                backlog.awaited = *version;
                backlog.signals.urgent.notify_one();
            }
        }
    }

    /// Empties a peer's backlog. [`acknowledge`](Self::acknowledge) or [`fail`](Self::fail) must follow.
    pub fn take(&self, peer: ServerId) -> Option<Unannounced> {
        let State { version, has_monitors, peers } = &mut *self.state.lock();
        let backlog = peers.get_mut(&peer)?;
        backlog.memory.set(0);
        let names = backlog.names.replace(BTreeSet::new());
        let feeds = names.is_some().then_some(std::mem::take(&mut backlog.feeds));
        Some(Unannounced { version: *version, has_monitors: *has_monitors, names, feeds })
    }

    pub fn acknowledge(&self, peer: ServerId, version: u64, is_in_use: bool) {
        self.settle(peer, |backlog| {
            backlog.acknowledged = version;
            backlog.is_failing = false;
            backlog.is_in_use = is_in_use;
        });
    }

    /// Nobody waits for this peer until it has acknowledged all counts.
    pub fn fail(&self, peer: ServerId) {
        self.settle(peer, |backlog| {
            backlog.names = None;
            backlog.awaited = 0;
            backlog.is_failing = true;
        });
    }

    fn settle(&self, peer: ServerId, change: impl FnOnce(&mut Backlog)) {
        self.state.lock().peers.entry(peer).and_modify(change);
        self.progress.notify_waiters();
    }

    /// Waits until each peer has acknowledged the urgent changes so far, or has failed.
    pub(crate) async fn flushed(&self) {
        let version = self.state.lock().version;
        let is_flushed = |backlog: &Backlog| backlog.acknowledged >= backlog.awaited.min(version);
        loop {
            let progress = self.progress.notified();
            if self.state.lock().peers.values().all(is_flushed) {
                return;
            }
            progress.await;
        }
    }
}
