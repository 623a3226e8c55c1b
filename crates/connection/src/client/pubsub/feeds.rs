//! Hosts the [feeds](crate::client::pubsub::feed_counts) of proxies: their counts, their messages, and the replay after a move.
//!
//! Contract: a feed gets each message once, however many of its names match, as a frame of four strings: `message`
//! or `smessage`, the channel, the text and the ID. The text is null if no subscriber could take it. The frame `gap` says that messages are missing.

use super::feed_counts::{FeedChange, FeedCounts, FeedKey, Host};
use super::gaps::Gap;
use super::journal::BUFFER_BYTES;
use super::order::{self, Cursor};
use super::{Channels, Kind, matching, outbox_limit, subscription_bytes};
use crate::client::{Client, Flag};
use bytes::Bytes;
use kvorum_config::Settings;
use kvorum_keyspace::Sink;
use kvorum_replica::Publication;
use kvorum_resp::client::Reply;
use kvorum_resp::{Protocol, RespSink};
use parking_lot::Mutex;
use smallvec::SmallVec;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// The feed that a connection carries. Every turn of a connection asks for it.
#[derive(Debug, Default)]
pub struct FeedSlot {
    is_set: Flag,
    key: Mutex<Option<FeedKey>>,
}

impl FeedSlot {
    pub fn get(&self) -> Option<FeedKey> {
        self.is_set.is_on().then(|| *self.key.lock())?
    }

    fn set(&self, key: Option<FeedKey>) {
        *self.key.lock() = key;
        self.is_set.set(key.is_some());
    }
}

/// The largest message that a feed carries.
fn message_limit(settings: &Settings) -> usize {
    outbox_limit(settings).max(BUFFER_BYTES as usize)
}

/// Bytes that may wait for a feed. A limit for single subscribers must not end the subscriptions of all, or
/// prevent their replay.
pub(crate) fn feed_limit(settings: &Settings) -> usize {
    message_limit(settings).saturating_add(BUFFER_BYTES as usize)
}

impl Channels {
    /// Makes a connection that of a feed. Returns whether the cluster has listened for the feed until now, or
    /// `None` if a later connection has it or the memory is used up.
    pub(crate) fn open_feed(&self, key: FeedKey, client: &Arc<Client>) -> Option<bool> {
        let mut feeds = self.feeds.write();
        let was_known = feeds.contains(key.id);
        let is_open = client.feed.get().is_none()
            && feeds.apply(Host::Here(Arc::clone(client)), key, FeedChange::Begin, b"");
        is_open.then_some(())?;
        client.feed.set(Some(key));
        // It is the largest client only because it stands for many. Its names and its outbox have their own limits.
        client.no_evict.set(true);
        Some(was_known)
    }

    /// Sets the number of a feed's subscribers for a name. Returns the former one, or `None` if it does not fit.
    pub(crate) fn count_for_feed(
        &self,
        client: &Arc<Client>,
        kind: Kind,
        name: &[u8],
        count: u32,
    ) -> Option<u32> {
        let key = client.feed.get()?;
        let entry = (kind, Bytes::copy_from_slice(name));
        let mut feeds = self.feeds.write();
        let before = feeds.count(key.id, &entry);
        feeds
            .apply(Host::Here(Arc::clone(client)), key, FeedChange::Count(kind, count), name)
            .then_some(())?;
        drop(feeds);
        // A change of the user's permissions is checked against these names.
        if count > 0 && client.subscribed(kind, |names| names.insert(name.to_vec())) {
            client.subscription_bytes.fetch_add(subscription_bytes(name), Ordering::Relaxed);
        } else if count == 0 && client.subscribed(kind, |names| names.remove(name)) {
            client.subscription_bytes.fetch_sub(subscription_bytes(name), Ordering::Relaxed);
        }
        self.announcements.record_feed((key, Some(entry)));
        Some(before)
    }

    /// Begins to deliver to a feed. With a cursor, it first gets the messages behind that, or a gap.
    pub(crate) fn start_feed(
        &self,
        client: &Arc<Client>,
        resumption: Option<(Cursor, bool)>,
        settings: &Settings,
    ) {
        let Some(key) = client.feed.get() else { return };
        let journal = self.journal.lock();
        self.feeds.write().apply(Host::Here(Arc::clone(client)), key, FeedChange::Complete, b"");
        self.announcements.record_feed((key, None));
        let Some((cursor, was_known)) = resumption else { return };
        let feeds = self.feeds.read();
        let is_wanted = |frame: &&Bytes| {
            let Some(frame) = Reply::decode_trusted(&mut Bytes::clone(frame)) else { return false };
            let receivers =
                receivers(&feeds, frame.element(1).bytes(), frame.element(0).bytes() == b"smessage");
            receivers.iter().any(|receiver| Arc::ptr_eq(receiver, client))
        };
        let limit = feed_limit(settings);
        let age = feeds.age(key.id);
        let is_replayed =
            journal.after(&cursor, age).filter(is_wanted).all(|frame| client.outbox.push(frame, limit));
        if !(is_replayed && was_known && journal.reaches_back_to(&cursor, age)) {
            self.gaps.record(Gap::NotRetained, false, []);
            send_gap(client, settings);
        }
    }

    /// Empties the outbox of a feed, and returns its frames and the IDs that sources have reached since `version`.
    /// No message with such an ID follows these frames.
    pub fn flush_feed(&self, client: &Client, version: &mut u64) -> (Vec<u8>, Vec<u8>) {
        let journal = self.journal.lock();
        // Before the start, and after an overflow, the feed does not get all of its messages.
        let is_complete = !client.is_killed() && self.feeds.read().is_started(client);
        (client.outbox.take(), if is_complete { journal.progress(version) } else { Vec::new() })
    }

    pub(super) fn close_feed(&self, key: FeedKey, client: &Arc<Client>) {
        self.feeds.write().apply(Host::Here(Arc::clone(client)), key, FeedChange::Closed, b"");
        client.feed.set(None);
        client.no_evict.set(false);
        self.announcements.record_feed((key, None));
    }

    /// Sends a message to the feeds that want it. Returns its frame if a feed may ask for it later.
    pub(super) fn deliver_to_feeds(&self, publication: &Publication, settings: &Settings) -> Option<Bytes> {
        let feeds = self.feeds.read();
        if feeds.is_empty() {
            return None;
        }
        let Publication { channel, message, sharded, id, .. } = publication;
        let text = Some(&message[..]).filter(|text| text.len() <= message_limit(settings));
        let bytes = channel.len() + text.map_or(0, <[u8]>::len) + 64;
        let mut frame = RespSink::with_capacity(Protocol::Resp2, bytes);
        frame.array(4);
        frame.bulk(if *sharded { b"smessage" } else { b"message" });
        frame.bulk(channel);
        frame.bulk_or_null(text);
        match id.filter(|id| id.is_ordered) {
            Some(id) => frame.bulk(&order::encode(id.publisher, id.sequence)),
            None => frame.bulk(b""),
        }
        for client in receivers(&feeds, channel, *sharded).into_iter().filter(|client| !client.is_killed()) {
            client.send(frame.bytes(), feed_limit(settings));
        }
        Some(Bytes::from(frame.take_counted().0))
    }
}

/// Tells a proxy that messages are missing, and whether this server would disconnect its subscribers.
pub(super) fn send_gap(client: &Client, settings: &Settings) {
    let disconnects = u8::from(settings.pubsub_disconnect_on_gap.get());
    client.send(format!("*2\r\n$3\r\ngap\r\n:{disconnects}\r\n").as_bytes(), usize::MAX);
}

fn receivers<'a>(feeds: &'a FeedCounts, channel: &'a [u8], sharded: bool) -> SmallVec<&'a Arc<Client>, 8> {
    let hosted = matching(&feeds.totals, channel, sharded).flat_map(|(_, total)| &total.hosted);
    let mut clients: SmallVec<&Arc<Client>, 8> = hosted.map(|(client, _)| client).collect();
    clients.sort_unstable_by_key(|client| client.id);
    clients.dedup_by_key(|client| client.id);
    clients.retain(|client| super::may_hear(client, channel));
    clients
}
