//! The failover timeline: what this server observed about the leaders of shards, as the events that a Redis Sentinel
//! would publish. Listeners get the events as they happen, and the last ones are kept with their times.

mod driver;

use kvorum_cluster::{FailoverEvent, SentinelId, ServerId, View};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::broadcast;

/// Number of events that are kept.
pub const TIMELINE_LENGTH: usize = 1000;

/// Number of events that can wait for a listener. A slower listener misses some events and is told so.
const FEED_LENGTH: usize = 4096;

/// An event of the failover timeline. Scripts use the field names, so the names must not change.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct TimelineEvent {
    /// Number of the event since this server's start, from 1; 0 for events that are published but not kept.
    pub id: u64,
    /// When this server observed the event, in milliseconds since the Unix epoch.
    pub at_ms: u64,
    /// The shard.
    pub shard: u16,
    /// The shard's master name for Sentinel clients.
    pub master: String,
    /// Redis Sentinel's name of the event, such as `+switch-master`.
    pub event: String,
    /// The message that Redis Sentinel publishes for the event.
    pub payload: String,
    /// The cause of the event, as text.
    pub cause: String,
}

/// The timeline of one server.
pub(crate) struct Timeline {
    kept: Mutex<VecDeque<Arc<TimelineEvent>>>,
    /// When each shard got its current leader, by the environment's clock.
    led_since: Mutex<BTreeMap<u16, Duration>>,
    feed: broadcast::Sender<Arc<TimelineEvent>>,
    /// Number of events that were published in the feed.
    told: AtomicU64,
}

impl Default for Timeline {
    fn default() -> Timeline {
        Timeline {
            kept: Mutex::default(),
            led_since: Mutex::default(),
            feed: broadcast::Sender::new(FEED_LENGTH),
            told: AtomicU64::new(0),
        }
    }
}

impl Timeline {
    fn notify(&self, at_ms: u64, event: FailoverEvent) {
        let mut kept = self.kept.lock();
        let event = Arc::new(TimelineEvent {
            id: kept.back().map_or(0, |last| last.id) + 1,
            at_ms,
            shard: event.shard.0,
            master: event.master,
            event: event.name.to_owned(),
            payload: event.payload,
            cause: event.cause,
        });
        if kept.len() == TIMELINE_LENGTH {
            kept.pop_front();
        }
        kept.push_back(Arc::clone(&event));
        self.publish(event);
    }

    fn publish(&self, event: Arc<TimelineEvent>) {
        self.told.fetch_add(1, Ordering::Relaxed);
        // Sending fails when there are no listeners, which is no error.
        let _ = self.feed.send(event);
    }
}

/// Facts about a server that are not in the topology.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Peer {
    /// The server's identity and port as a Sentinel. Until the server has announced them, its number and this server's
    /// own port take their place.
    pub sentinel: SentinelId,
    /// How long ago the server was heard; zero for this server, `None` if never.
    pub heard: Option<Duration>,
}

/// The identities and Sentinel ports that other servers announced, and the Sentinel port of this server.
#[derive(Default)]
pub(crate) struct Introductions {
    /// This server's port for Sentinel clients; 0 when it has none.
    own_port: AtomicU32,
    others: Mutex<BTreeMap<ServerId, Introduction>>,
}

#[derive(Clone, PartialEq, Eq)]
struct Introduction {
    server_hex: String,
    port: Option<u16>,
}

impl Introductions {
    pub(crate) fn own_port(&self) -> u32 {
        self.own_port.load(Ordering::Relaxed)
    }

    /// Learns what another server announced about itself.
    pub(crate) fn learn(&self, server: ServerId, server_hex: &str, port: Option<u32>) {
        let told = Introduction {
            server_hex: if is_hex(server_hex) { server_hex.to_owned() } else { String::new() },
            port: port.and_then(|port| u16::try_from(port).ok()),
        };
        let mut others = self.others.lock();
        if others.get(&server) != Some(&told) {
            others.insert(server, told);
        }
    }
}

/// Whether a text is a server's identity. It comes from another server and is shown to clients, so it has to be checked.
fn is_hex(text: &str) -> bool {
    text.len() == 40 && text.bytes().all(|byte| byte.is_ascii_hexdigit())
}

/// The input of the last comparison.
pub(crate) struct Seen {
    view: Arc<View>,
    silent: BTreeSet<ServerId>,
    suspects: BTreeSet<ServerId>,
    sentinels: BTreeMap<ServerId, SentinelId>,
}

impl Seen {
    /// Whether the other input is the same.
    fn is(&self, other: &Seen) -> bool {
        Arc::ptr_eq(&self.view, &other.view)
            && self.silent == other.silent
            && self.suspects == other.suspects
            && self.sentinels == other.sentinels
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_cluster::ShardId;

    fn event(payload: &str) -> FailoverEvent {
        FailoverEvent {
            shard: ShardId(0),
            master: "mymaster".to_owned(),
            name: "+new-epoch",
            payload: payload.to_owned(),
            cause: "because".to_owned(),
        }
    }

    #[test]
    fn the_last_thousand_are_kept_and_numbered() {
        let timeline = Timeline::default();
        let mut feed = timeline.feed.subscribe();
        for n in 1..=TIMELINE_LENGTH + 5 {
            timeline.notify(7, event(&n.to_string()));
        }
        let kept = timeline.kept.lock();
        assert_eq!(kept.len(), TIMELINE_LENGTH);
        let (first, last) = (kept.front().unwrap(), kept.back().unwrap());
        assert_eq!((first.id, first.payload.as_str()), (6, "6"));
        assert_eq!((last.id, last.payload.as_str(), last.at_ms), (1005, "1005", 7));
        assert_eq!(feed.try_recv().unwrap().payload, "1");
        assert_eq!(timeline.told.load(Ordering::Relaxed), 1005);
    }

    #[test]
    fn reports_of_peers_are_shown_only_if_well_formed() {
        let introductions = Introductions::default();
        let (server, hex) = (ServerId(2), "0123456789abcdef0123456789abcdef01234567");
        for (told, port, kept) in [(hex, Some(26379), hex), ("a b", Some(70_000), ""), ("", None, "")] {
            introductions.learn(server, told, port);
            let others = introductions.others.lock();
            assert_eq!(others[&server].server_hex, kept);
            assert_eq!(others[&server].port, port.filter(|port| *port < 65_536).map(|port| port as u16));
        }
    }
}
