//! Watches who leads, and tells clients of Sentinel.

use super::{Peer, Seen, TimelineEvent};
use crate::node::Node;
use kvorum_cluster::{FailoverWatch, MasterNames, Picture, SentinelId, ServerId, ShardId};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::sync::broadcast;
use tracing::info;

/// How often the view is checked even without news, because silence alone makes a server suspect.
const LOOK_INTERVAL: Duration = Duration::from_millis(100);

/// Servers announce themselves every 200 ms, so no server is suspected before this much silence.
const LEAST_SUSPICION: Duration = Duration::from_millis(400);

/// After this server has started, every other server has this long to announce itself for the first time.
const FIRST_SIGN: Duration = Duration::from_secs(2);

impl Node {
    /// The last events of the failover timeline, the oldest first.
    pub fn timeline(&self) -> Vec<Arc<TimelineEvent>> {
        self.0.timeline.kept.lock().iter().cloned().collect()
    }

    /// The same as [`timeline`](Node::timeline), as a list in JSON.
    pub fn timeline_json(&self) -> String {
        let events = self.timeline();
        let events: Vec<&TimelineEvent> = events.iter().map(|event| &**event).collect();
        serde_json::to_string(&events).expect("numbers and texts have a JSON form")
    }

    /// How long the current leader of a shard has led it, as far as this server observed.
    pub fn led_for(&self, shard: ShardId) -> Duration {
        let since = self.0.timeline.led_since.lock().get(&shard.0).copied();
        since.map_or(Duration::ZERO, |since| self.now().saturating_sub(since))
    }

    /// Events of the failover timeline as they happen.
    pub fn timeline_feed(&self) -> broadcast::Receiver<Arc<TimelineEvent>> {
        self.0.timeline.feed.subscribe()
    }

    /// Publishes an action of a client to the listeners of the feed only. The timeline does not keep it, because
    /// frequent actions of clients must not displace events about leaders.
    pub fn notify_listeners(&self, shard: ShardId, master: String, event: &str, payload: String) {
        self.0.timeline.publish(Arc::new(TimelineEvent {
            id: 0,
            at_ms: self.wall_ms(),
            shard: shard.0,
            master,
            event: event.to_owned(),
            payload,
            cause: "a client asked for it".to_owned(),
        }));
    }

    /// Number of events that [`timeline_feed`](Node::timeline_feed) has carried since the start.
    pub fn events_told(&self) -> u64 {
        self.0.timeline.told.load(Ordering::Relaxed)
    }

    /// Sets the port at which this server answers Sentinel's commands, and announces it to the other servers; 0 for none.
    pub fn announce_sentinel(&self, port: u16) {
        self.0.introductions.own_port.store(port.into(), Ordering::Relaxed);
    }

    /// All servers of the topology, this one included.
    pub fn peers(&self) -> BTreeMap<ServerId, Peer> {
        let Some(view) = self.view() else { return BTreeMap::new() };
        let identity = self.server();
        let own_port = u16::try_from(self.0.introductions.own_port()).unwrap_or(0);
        let others = self.0.introductions.others.lock();
        let peer = |id: ServerId| {
            if identity.server_id == Some(id) {
                let sentinel = SentinelId { id: identity.server_hex.clone(), port: own_port };
                return Peer { sentinel, heard: Some(Duration::ZERO) };
            }
            let told = others.get(&id);
            let hex = told.map(|told| told.server_hex.clone()).filter(|hex| !hex.is_empty());
            let sentinel = SentinelId {
                id: hex.unwrap_or_else(|| format!("{:040x}", id.0)),
                port: told.and_then(|told| told.port).unwrap_or(own_port),
            };
            Peer { sentinel, heard: self.since_heard(id) }
        };
        view.topology.servers.keys().map(|id| (*id, peer(*id))).collect()
    }

    /// Observes changes of leaders until the node stops, and adds them to the timeline.
    pub(crate) async fn watch_failovers(self, me: ServerId) {
        // A leader may keep its lease for this long after it was last heard, so another replica is elected only after that.
        let lease = Duration::from_millis(self.config().timing.election_max_ms);
        let suspicion = LEAST_SUSPICION.max(lease * 2 / 3);
        let mut seen: Option<Seen> = None;
        let mut watch = FailoverWatch::new(MasterNames::new(&self.config().master_name));
        let mut views = self.views();
        let began = self.now();
        let mut turn = tokio::time::interval(LOOK_INTERVAL);
        turn.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                _ = turn.tick() => turn.reset_at(self.environment().next_turn(LOOK_INTERVAL)),
                changed = views.changed() => if changed.is_err() { return },
            }
            let Some(current) = views.borrow_and_update().clone() else { continue };
            let mut view = Arc::clone(&current);
            self.record_awake();
            let peers = self.peers();
            // After its own start, this server has not heard from all others yet: they are neither silent nor suspect.
            // And a server may have been heard since the view was made.
            let is_young = self.now().saturating_sub(began) < FIRST_SIGN;
            let is_quiet_for =
                |peer: &Peer, long: Duration| peer.heard.map_or(!is_young, |heard| heard >= long);
            if !view.silent.is_empty() {
                let silent = &mut Arc::make_mut(&mut view).silent;
                silent.retain(|id| peers.get(id).is_some_and(|peer| is_quiet_for(peer, lease)));
            }
            let is_suspect = |peer: &Peer| is_quiet_for(peer, suspicion);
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
                    self.0.timeline.led_since.lock().insert(event.shard.0, self.now());
                }
                self.0.timeline.notify(self.wall_ms(), event);
            }
        }
    }
}
