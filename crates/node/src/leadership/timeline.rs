//! The failover timeline: what this server observed about the leaders of shards, as the events that a Redis Sentinel
//! would publish. Listeners get the events as they happen, and the last ones are kept with their times.

use crate::local::LocalServer;
use crate::local::views::Views;
use crate::peer::handles::ServerHandles;
use crate::peer::liveness::Peers;
use kvorum_cluster::{
    FailoverEvent, FailoverWatch, MasterNames, Picture, SentinelId, ServerId, ShardId, View,
};
use kvorum_raft::Host;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::broadcast;
use tracing::info;

/// Number of events that are kept.
pub const TIMELINE_LENGTH: usize = 1000;

/// Number of events that can wait for a listener. A slower listener misses some events and is told so.
const FEED_LENGTH: usize = 4096;

/// How often the view is checked even without news, because silence alone makes a server suspect.
const LOOK_INTERVAL: Duration = Duration::from_millis(100);

/// Servers announce themselves every 200 ms, so no server is suspected before this much silence.
const LEAST_SUSPICION: Duration = Duration::from_millis(400);

/// After this server has started, every other server has this long to announce itself for the first time.
const FIRST_SIGN: Duration = Duration::from_secs(2);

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

/// Observes the leaders of all shards, and keeps the timeline.
pub(crate) struct Failovers {
    host: Host,
    local: Arc<LocalServer>,
    views: Arc<Views>,
    peers: Arc<Peers>,
    introductions: Arc<Introductions>,
    timeline: Timeline,
}

impl Failovers {
    pub(crate) fn new(handles: &ServerHandles, host: Host, introductions: Arc<Introductions>) -> Failovers {
        let ServerHandles { local, views, peers, .. } = handles.clone();
        Failovers { host, local, views, peers, introductions, timeline: Timeline::default() }
    }

    /// The last events of the failover timeline, the oldest first.
    pub(crate) fn timeline(&self) -> Vec<Arc<TimelineEvent>> {
        self.timeline.kept.lock().iter().cloned().collect()
    }

    /// The same as [`timeline`](Self::timeline), as a list in JSON.
    pub(crate) fn timeline_json(&self) -> String {
        let events = self.timeline();
        let events: Vec<&TimelineEvent> = events.iter().map(|event| &**event).collect();
        serde_json::to_string(&events).expect("numbers and texts have a JSON form")
    }

    /// How long the current leader of a shard has led it, as far as this server observed.
    pub(crate) fn led_for(&self, shard: ShardId) -> Duration {
        let since = self.timeline.led_since.lock().get(&shard.0).copied();
        since.map_or(Duration::ZERO, |since| self.local.now().saturating_sub(since))
    }

    /// Events of the failover timeline as they happen.
    pub(crate) fn timeline_feed(&self) -> broadcast::Receiver<Arc<TimelineEvent>> {
        self.timeline.feed.subscribe()
    }

    /// Publishes an action of a client to the listeners of the feed only. The timeline does not keep it, because
    /// frequent actions of clients must not displace events about leaders.
    pub(crate) fn notify_listeners(&self, shard: ShardId, master: String, event: &str, payload: String) {
        self.timeline.publish(Arc::new(TimelineEvent {
            id: 0,
            at_ms: self.local.wall_ms(),
            shard: shard.0,
            master,
            event: event.to_owned(),
            payload,
            cause: "requested by a client".to_owned(),
        }));
    }

    /// Number of events that [`timeline_feed`](Self::timeline_feed) has carried since the start.
    pub(crate) fn events_told(&self) -> u64 {
        self.timeline.told.load(Ordering::Relaxed)
    }

    /// Sets the port at which this server answers Sentinel's commands, and announces it to the other servers; 0 for none.
    pub(crate) fn announce_sentinel(&self, port: u16) {
        self.introductions.own_port.store(port.into(), Ordering::Relaxed);
    }

    /// All servers of the topology, this one included.
    pub(crate) fn peers(&self) -> BTreeMap<ServerId, Peer> {
        let Some(view) = self.views.current() else { return BTreeMap::new() };
        let identity = self.local.identity();
        let own_port = u16::try_from(self.introductions.own_port()).unwrap_or(0);
        let others = self.introductions.others.lock();
        let peer = |id: ServerId| {
            if identity.server_id == Some(id) {
                let sentinel = SentinelId { id: identity.server_hex.clone(), port: own_port };
                return Peer { sentinel, heard: Some(Duration::ZERO), has_disconnected: false };
            }
            let told = others.get(&id);
            let hex = told.map(|told| told.server_hex.clone()).filter(|hex| !hex.is_empty());
            let sentinel = SentinelId {
                id: hex.unwrap_or_else(|| format!("{:040x}", id.0)),
                port: told.and_then(|told| told.port).unwrap_or(own_port),
            };
            Peer {
                sentinel,
                heard: self.peers.since_heard(id),
                has_disconnected: self.host.has_disconnected(id.0),
            }
        };
        view.topology.servers.keys().map(|id| (*id, peer(*id))).collect()
    }

    /// Observes changes of leaders until the node stops, and adds them to the timeline.
    pub(crate) async fn run(self: Arc<Self>, me: ServerId) {
        // A leader that stays connected is replaced only after this much silence.
        let lease = Duration::from_millis(self.local.config().timing.election_max_ms);
        let suspicion = LEAST_SUSPICION.max(lease * 2 / 3);
        let mut seen: Option<Seen> = None;
        let mut watch = FailoverWatch::new(MasterNames::new(&self.local.config().master_name));
        let mut views = self.views.subscribe();
        let began = self.local.now();
        let mut turn = tokio::time::interval(LOOK_INTERVAL);
        turn.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                _ = turn.tick() => turn.reset_at(self.local.environment().next_turn(LOOK_INTERVAL)),
                changed = views.changed() => if changed.is_err() { return },
            }
            let Some(current) = views.borrow_and_update().clone() else { continue };
            let mut view = Arc::clone(&current);
            self.peers.record_awake();
            let peers = self.peers();
            // After its own start, this server has not heard from all others yet: they are neither silent nor suspect.
            // And a server may have been heard since the view was made.
            let is_young = self.local.now().saturating_sub(began) < FIRST_SIGN;
            let is_quiet_for =
                |peer: &Peer, long: Duration| peer.heard.map_or(!is_young, |heard| heard >= long);
            if !view.silent.is_empty() {
                let silent = &mut Arc::make_mut(&mut view).silent;
                silent.retain(|id| peers.get(id).is_some_and(|peer| is_quiet_for(peer, lease)));
            }
            let is_suspect = |peer: &Peer| peer.has_disconnected || is_quiet_for(peer, suspicion);
            let suspects: BTreeSet<ServerId> =
                peers.iter().filter(|(_, peer)| is_suspect(peer)).map(|(id, _)| *id).collect();
            let sentinels = peers.into_iter().map(|(id, peer)| (id, peer.sentinel)).collect();
            let now = Seen { view: current, silent: view.silent.clone(), suspects, sentinels };
            if seen.as_ref().is_some_and(|seen| seen.is(&now)) {
                continue;
            }
            let Seen { suspects, sentinels, .. } = seen.insert(now);
            let picture = Picture { view: &view, me, suspects, sentinels };
            for event in watch.look(picture) {
                if event.name == "+switch-master" {
                    info!(
                        shard = event.shard.0,
                        payload = event.payload,
                        cause = event.cause,
                        "leader changed"
                    );
                }
                if ["+monitor", "+switch-master"].contains(&event.name) {
                    self.timeline.led_since.lock().insert(event.shard.0, self.local.now());
                } else if event.name == "-monitor" {
                    self.timeline.led_since.lock().remove(&event.shard.0);
                }
                self.timeline.notify(self.local.wall_ms(), event);
            }
        }
    }
}

/// The timeline of one server.
struct Timeline {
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
    /// Whether all its connections to this server were closed, as when its process has died.
    pub has_disconnected: bool,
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
struct Seen {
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
