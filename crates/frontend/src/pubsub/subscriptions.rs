//! Sends this server's subscription counts to the others: all counts at first, and then the changed ones.
//!
//! Each peer has one task with at most one request in flight. Nothing is sent while nothing changes.

use crate::peers::NodeTransport;
use bytes::Bytes;
use kvorum_cluster::{Mode, ServerId};
use kvorum_connection::client::pubsub::announcements::{BacklogSignals, Unannounced};
use kvorum_connection::client::pubsub::counts::{CountUpdate, Membership};
use kvorum_connection::port::ServerContext;
use kvorum_connection::port::presence::{PeerError, PeerRequest};
use kvorum_memory::MemoryUse;
use kvorum_node::Node;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinSet;
use tracing::debug;

/// The longest delay that a paused or partitioned peer causes for SUBSCRIBE, once.
const TIMEOUT: Duration = Duration::from_secs(1);
/// The delay of a retry, and of changes that no client waits for.
const DELAY: Duration = Duration::from_millis(100);
/// An update ends after this many bytes, counting [`COUNT_BYTES`] for each name.
const UPDATE_BYTES: usize = 256 << 10;
const COUNT_BYTES: usize = 64;

/// Follows the node's views, and keeps a sender running for each peer.
pub(crate) async fn share_subscriptions(server: Arc<ServerContext>, node: Node) {
    let starts = node.presence().starts();
    let mut views = node.views();
    views.mark_changed();
    // Dropping a set ends its task.
    let mut senders: BTreeMap<ServerId, JoinSet<()>> = BTreeMap::new();
    while views.changed().await.is_ok() {
        let view = views.borrow_and_update().clone();
        let Some((view, me)) = view.zip(node.server().server_id) else { continue };
        let topology = &view.topology;
        server.client_ids.start_server(me, starts);
        let transport = Arc::downgrade(node.presence());
        server.peers.join(me, Arc::new(NodeTransport(transport.clone())));
        let only_shard = topology.shards.first().filter(|_| topology.mode == Mode::Standalone);
        let membership = Membership {
            me,
            leader: only_shard.map(|shard| view.master(shard).server),
            is_alive: Box::new(move |peer| transport.upgrade().is_some_and(|it| it.may_be_alive(peer))),
        };
        server.channels.set_membership(membership, |peer| topology.server(peer).is_some());
        senders.retain(|peer, _| topology.server(*peer).is_some());
        for &peer in topology.servers.keys().filter(|peer| **peer != me) {
            senders.entry(peer).or_insert_with(|| {
                let memory = node.memory_pool().reservation(MemoryUse::Clients);
                let signals = server.channels.announcements.add_peer(peer, memory);
                let sender = Sender { server: Arc::clone(&server), peer, signals, sequence: (starts, 0) };
                JoinSet::from_iter([sender.run()])
            });
        }
    }
}

struct Sender {
    server: Arc<ServerContext>,
    peer: ServerId,
    signals: Arc<BacklogSignals>,
    sequence: (u64, u64),
}

impl Sender {
    async fn run(mut self) {
        while let Some(backlog) = self.server.channels.announcements.take(self.peer) {
            let version = backlog.version;
            match self.send(backlog).await {
                Ok(is_in_use) => {
                    self.server.channels.announcements.acknowledge(self.peer, version, is_in_use);
                    self.signals.changed.notified().await;
                }
                Err(error) => {
                    debug!(server = self.peer.0, %error, "cannot send subscription counts");
                    self.server.channels.announcements.fail(self.peer);
                }
            }
            let _ = tokio::time::timeout(DELAY, self.signals.urgent.notified()).await;
        }
    }

    /// Returns whether the peer's endpoint is in use.
    async fn send(&mut self, backlog: Unannounced) -> Result<bool, PeerError> {
        let peers = &self.server.peers;
        // A server that has just started has not heard its peers yet.
        if self.sequence.1 > 0 && !peers.is_alive(self.peer) {
            return Err(PeerError::Down);
        }
        let mut is_reset = backlog.names.is_none();
        let mut unsent = self.server.channels.local_counts(backlog.names).into_iter();
        let mut unsent_feeds = self.server.channels.feed_changes(backlog.feeds).into_iter();
        loop {
            self.sequence.1 += 1;
            let mut update = CountUpdate {
                from: peers.me(),
                sequence: self.sequence,
                is_reset: std::mem::take(&mut is_reset),
                has_monitors: backlog.has_monitors,
                counts: Vec::new(),
                feeds: Vec::new(),
            };
            let mut names = Vec::new();
            let mut bytes = 0;
            take_rows(&mut unsent, &mut update.counts, &mut names, &mut bytes);
            take_rows(&mut unsent_feeds, &mut update.feeds, &mut names, &mut bytes);
            let request = PeerRequest::Subscriptions(update);
            let (is_in_use, _) = peers.request(self.peer, &request, &names, TIMEOUT).await?;
            if unsent.as_slice().is_empty() && unsent_feeds.as_slice().is_empty() {
                return Ok(is_in_use);
            }
        }
    }
}

/// Moves rows and their names into an update until it has [`UPDATE_BYTES`].
fn take_rows<T>(
    unsent: &mut impl Iterator<Item = (Bytes, T)>,
    rows: &mut Vec<T>,
    names: &mut Vec<Bytes>,
    bytes: &mut usize,
) {
    while *bytes < UPDATE_BYTES
        && let Some((name, row)) = unsent.next()
    {
        *bytes += name.len() + COUNT_BYTES;
        names.push(name);
        rows.push(row);
    }
}

impl Drop for Sender {
    fn drop(&mut self) {
        self.server.channels.announcements.remove_peer(self.peer);
    }
}
