//! Pub/sub between servers: a message that a client published on this server goes to the subscribers of all others.
//!
//! Contract: each other server has a [`Lane`] that one task sends in order, so messages arrive in the order in which
//! they were published, and none twice. While a server answers, publishers wait when its lane is long. When it does
//! not, its messages are resent until the lane is full or they expire. Every loss is counted.

use super::lane::{Lane, Waiting, size};
use crate::control::ControlError;
use crate::data_dir::running::Running;
use crate::local::LocalServer;
use crate::local::config::DOWN_AFTER;
use crate::local::views::Views;
use crate::peer::handles::ServerHandles;
use crate::peer::liveness::Peers;
use crate::shard::publication::{decode, decode_id, encode, encode_id};
use bytes::Bytes;
use kvorum_cluster::ServerId;
use kvorum_memory::{MemoryUse, Reservation};
use kvorum_proto::admin as rpc;
use kvorum_replica::{MessageId, Publication};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep};
use tracing::warn;

/// Bytes of messages that may wait for all servers that do not answer, and the part of the data limit that they may take.
const QUEUE_BYTES: usize = 64 << 20;
const QUEUE_PART: u64 = 32;

/// Publishers wait while more than this, or half of the limit above, waits for a server that answers.
const LAG_BYTES: usize = 8 << 20;

/// The timeout of a request. It gets as long again for each [`QUEUE_BYTES`].
const TIMEOUT: Duration = Duration::from_secs(2);

/// The pause before a request is resent.
const RESEND_PAUSE: Duration = Duration::from_millis(50);

/// Something that happened on one server, for the listeners at an endpoint.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum EndpointEvent {
    /// A keyspace notification.
    Notification(Publication),
    /// Lines for MONITOR.
    Commands(Bytes),
    /// All servers but these have the notifications of a shard up to this one.
    Mark(MessageId, Vec<ServerId>),
    /// The receiver has missed messages that nobody can resend.
    Gap,
}

impl From<EndpointEvent> for rpc::Publication {
    fn from(event: EndpointEvent) -> rpc::Publication {
        let empty = rpc::Publication { is_event: true, ..Default::default() };
        match event {
            EndpointEvent::Notification(message) => rpc::Publication { is_event: true, ..encode(message) },
            EndpointEvent::Commands(message) => rpc::Publication { message, ..empty },
            EndpointEvent::Mark(id, down) => {
                let message = down.iter().flat_map(|server| server.0.to_be_bytes()).collect();
                rpc::Publication { id: Some(encode_id(id)), message, is_mark: true, ..empty }
            }
            EndpointEvent::Gap => rpc::Publication { is_gap: true, ..empty },
        }
    }
}

impl From<rpc::Publication> for EndpointEvent {
    fn from(event: rpc::Publication) -> EndpointEvent {
        match event.id {
            _ if event.is_gap => EndpointEvent::Gap,
            Some(id) if event.is_mark => {
                let down = event.message.as_chunks().0.iter().map(|id| ServerId(u64::from_be_bytes(*id)));
                EndpointEvent::Mark(decode_id(id), down.collect())
            }
            _ if event.channel.is_empty() => EndpointEvent::Commands(event.message),
            _ => EndpointEvent::Notification(decode(event)),
        }
    }
}

/// How far the other servers have received this one's messages and events, which are numbered from 1.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Propagation {
    /// The last number.
    pub queued: u64,
    /// The other servers have all up to this number, except those that are `down`.
    pub acknowledged: u64,
    /// Empty if at least half of the servers seem down, because this one may be partitioned.
    pub down: Vec<ServerId>,
}

/// Sends events to other servers, in order with published messages. It does not keep the node alive.
#[derive(Debug)]
pub struct EventSender(Weak<Publisher>);

impl EventSender {
    /// Queues an event for the other servers that `wants` selects. It is dropped and counted if a lane is full,
    /// because its source cannot wait. Must be called within a runtime.
    pub fn send(&self, event: EndpointEvent, wants: impl Fn(ServerId) -> bool) {
        if let Some(publisher) = self.0.upgrade() {
            publisher.queue(event.into(), &wants);
        }
    }
}

/// The lanes to the other servers, and the receiver of their messages.
pub(crate) struct Publisher {
    local: Arc<LocalServer>,
    running: Arc<Running>,
    views: Arc<Views>,
    peers: Arc<Peers>,
    started: Instant,
    outgoing: Mutex<Outgoing>,
    /// Number of requests to other servers so far.
    sent: AtomicU64,
    /// Number of messages that may not have reached a server, once for each server.
    lost: AtomicU64,
    /// Whether the lane of a server that answers is long.
    lags: AtomicBool,
    subscribers: OnceLock<Box<dyn Fn(Publication) + Send + Sync>>,
    listeners: OnceLock<Box<dyn Fn(EndpointEvent) + Send + Sync>>,
    /// The latest request of each other server: the number of its start, and the number of the request.
    heard: Mutex<BTreeMap<u64, (u64, u64)>>,
}

struct Outgoing {
    lanes: BTreeMap<ServerId, Lane>,
    last_ticket: u64,
    memory: Reservation,
}

impl Outgoing {
    fn failing_bytes(&self) -> usize {
        self.lanes.values().filter(|lane| lane.is_failing).map(|lane| lane.bytes).sum()
    }
}

/// What the task of a lane does next.
enum Step {
    Send(u64, Vec<rpc::Publication>),
    AwaitMessage,
    AwaitServer,
    End,
}

impl Publisher {
    pub(crate) fn new(handles: &ServerHandles, running: Arc<Running>) -> Publisher {
        let ServerHandles { local, views, peers, .. } = handles.clone();
        let memory = local.memory_pool().reservation(MemoryUse::Clients);
        Publisher {
            local,
            running,
            views,
            peers,
            started: Instant::now(),
            outgoing: Mutex::new(Outgoing { lanes: BTreeMap::new(), last_ticket: 0, memory }),
            sent: AtomicU64::default(),
            lost: AtomicU64::default(),
            lags: AtomicBool::default(),
            subscribers: OnceLock::default(),
            listeners: OnceLock::default(),
            heard: Mutex::default(),
        }
    }

    /// Sets the receiver of messages from other servers. Only the first call has an effect.
    pub(crate) fn on_publication(&self, subscribers: impl Fn(Publication) + Send + Sync + 'static) {
        let _ = self.subscribers.set(Box::new(subscribers));
    }

    /// Sets the receiver of events from other servers, and returns the sender.
    pub(crate) fn exchange_events(
        self: &Arc<Self>,
        listeners: impl Fn(EndpointEvent) + Send + Sync + 'static,
    ) -> EventSender {
        let _ = self.listeners.set(Box::new(listeners));
        EventSender(Arc::downgrade(self))
    }

    /// Sends a message to all other servers of the cluster. Must be called within a runtime.
    pub(crate) fn publish(self: &Arc<Self>, publication: &Publication) {
        self.queue(encode(publication.clone()), &|_| true);
    }

    /// Whether publishers should wait, because the other servers have not taken their earlier messages yet.
    pub(crate) fn publishing_lags(&self) -> bool {
        self.lags.load(Ordering::Relaxed)
    }

    /// Number of messages that may not have reached another server, once for each server.
    pub(crate) fn lost_publications(&self) -> u64 {
        self.lost.load(Ordering::Relaxed)
    }

    pub(crate) fn propagation(&self) -> Propagation {
        let view = self.views.current();
        let servers = || view.iter().flat_map(|view| view.topology.servers.keys().copied());
        let own = self.local.identity().server_id;
        let is_down = |id: &ServerId| Some(*id) != own && !self.peers.heard_within(*id, DOWN_AFTER);
        let mut down: Vec<ServerId> = servers().filter(is_down).collect();
        if 2 * down.len() >= servers().count() {
            down.clear();
        }
        let outgoing = self.outgoing.lock();
        let awaited = outgoing.lanes.iter().filter(|(id, _)| !down.contains(id));
        let first = awaited.filter_map(|(_, lane)| lane.first_ticket()).min();
        let queued = outgoing.last_ticket;
        Propagation { queued, acknowledged: first.map_or(queued, |ticket| ticket - 1), down }
    }

    fn queue(self: &Arc<Self>, publication: rpc::Publication, wants: &dyn Fn(ServerId) -> bool) {
        let Some(view) = self.views.current() else { return };
        let own = self.local.server_id();
        let mut outgoing = self.outgoing.lock();
        outgoing.lanes.retain(|id, _| view.topology.server(*id).is_some());
        outgoing.last_ticket += 1;
        let room = self.queue_limit().saturating_sub(size(&publication));
        let failing_bytes = outgoing.failing_bytes();
        let message = Waiting { publication, ticket: outgoing.last_ticket, since: Instant::now() };
        for &to in view.topology.servers.keys().filter(|id| Some(**id) != own && wants(**id)) {
            let lane = outgoing.lanes.entry(to).or_insert_with(|| self.open_lane(to));
            let is_full = match lane.is_failing {
                true => failing_bytes > room,
                false => message.publication.is_event && lane.bytes > room && lane.bytes > self.burst_limit(),
            };
            if !is_full || lane.bytes == 0 {
                lane.push(message.clone());
                continue;
            }
            self.lost.fetch_add(message.is_message().into(), Ordering::Relaxed);
            lane.skip(&message);
        }
        self.record_lag(&mut outgoing);
    }

    fn queue_limit(&self) -> usize {
        (self.local.memory_pool().data_limit() / QUEUE_PART).min(QUEUE_BYTES as u64) as usize
    }

    /// The limit for events while their server answers. One entry can cause a burst of them, and cannot wait.
    fn burst_limit(&self) -> usize {
        (self.local.memory_pool().limit(MemoryUse::Clients) / 4).min(QUEUE_BYTES as u64) as usize
    }

    fn record_lag(&self, outgoing: &mut Outgoing) {
        // The lanes of servers that answer share their messages.
        let answering = outgoing.lanes.values().filter(|lane| !lane.is_failing);
        let longest = answering.map(|lane| lane.bytes).max().unwrap_or(0);
        self.lags.store(longest > LAG_BYTES.min(self.queue_limit() / 2), Ordering::Relaxed);
        let bytes = longest + outgoing.failing_bytes();
        outgoing.memory.set(bytes as u64);
    }

    fn open_lane(self: &Arc<Self>, to: ServerId) -> Lane {
        let lane = Lane::default();
        let changed = Arc::clone(&lane.changed);
        let weak = Arc::downgrade(self);
        tokio::spawn(async move {
            while let Some(publisher) = weak.upgrade() {
                match publisher.next_step(to, &changed) {
                    Step::Send(number, publications) => {
                        let sent = publisher.send(to, number, publications).await;
                        if publisher.settle(to, &sent) {
                            continue;
                        }
                    }
                    Step::AwaitMessage => {
                        drop(publisher);
                        changed.notified().await;
                        continue;
                    }
                    Step::AwaitServer => {}
                    Step::End => return,
                }
                drop(publisher);
                sleep(RESEND_PAUSE).await;
            }
        });
        lane
    }

    /// `changed` identifies the lane, which a later one may have replaced.
    fn next_step(&self, to: ServerId, changed: &Arc<Notify>) -> Step {
        let topology = self.views.current().map(|view| Arc::clone(&view.topology));
        let is_heard = self.peers.heard_within(to, DOWN_AFTER);
        let mut outgoing = self.outgoing.lock();
        if topology.is_none_or(|topology| topology.server(to).is_none()) {
            outgoing.lanes.remove(&to);
            self.record_lag(&mut outgoing);
            return Step::End;
        }
        let Some(lane) = outgoing.lanes.get_mut(&to).filter(|lane| Arc::ptr_eq(&lane.changed, changed))
        else {
            return Step::End;
        };
        let awaits_server = lane.is_failing;
        if awaits_server {
            self.lost.fetch_add(lane.expire() as u64, Ordering::Relaxed);
        }
        let step = if lane.is_empty() {
            Step::AwaitMessage
        } else if awaits_server && !is_heard {
            Step::AwaitServer
        } else {
            let (number, messages) = lane.request(|| self.sent.fetch_add(1, Ordering::Relaxed) + 1);
            Step::Send(number, messages)
        };
        if awaits_server {
            self.record_lag(&mut outgoing);
        }
        step
    }

    async fn send(
        &self,
        to: ServerId,
        number: u64,
        publications: Vec<rpc::Publication>,
    ) -> Result<(), ControlError> {
        let Some(view) = self.views.current() else { return Ok(()) };
        let Some(server) = view.topology.server(to) else { return Ok(()) };
        let bytes: usize = publications.iter().map(size).sum();
        let mut encoded = self.local.memory_pool().reservation(MemoryUse::Clients);
        encoded.set(bytes as u64);
        let request = rpc::PublishRequest {
            cluster_id: view.topology.cluster_id.clone(),
            publications,
            from: self.local.identity().server_id.map_or(0, |id| id.0),
            life: self.running.greeting().life,
            number,
        };
        let timeout = TIMEOUT * (1 + bytes / QUEUE_BYTES) as u32;
        self.peers.rpc().call(to, &server.peer_addr(), request, timeout).await?;
        Ok(())
    }

    /// Records the outcome of a request. Returns false if it has to be resent.
    fn settle(&self, to: ServerId, sent: &Result<(), ControlError>) -> bool {
        let is_settled = sent.is_ok();
        #[cfg(feature = "bugs")]
        let is_settled = is_settled || kvorum_bugs::has(kvorum_bugs::Bug::MessagesAreNotResent);
        let mut outgoing = self.outgoing.lock();
        let Some(lane) = outgoing.lanes.get_mut(&to) else { return true };
        let count = if is_settled { lane.finish_request() } else { 0 };
        if let Err(error) = sent {
            self.lost.fetch_add(count as u64, Ordering::Relaxed);
            if !lane.is_failing {
                warn!(server = to.0, %error, "cannot send Pub/Sub messages to a peer");
            }
        }
        lane.is_failing = sent.is_err();
        self.record_lag(&mut outgoing);
        is_settled
    }

    /// Passes messages of another server to the subscribers here.
    pub(crate) fn answer_publish(&self, request: rpc::PublishRequest) -> rpc::PublishReply {
        let Some(subscribers) = self.subscribers.get() else { return rpc::PublishReply {} };
        if self.local.identity().cluster_id.as_deref() != Some(&*request.cluster_id) {
            return rpc::PublishReply {};
        }
        #[cfg(feature = "bugs")]
        let request = self.without_duplicate_filters(request);
        // Locked until the subscribers have the messages, so that a later request cannot pass this one.
        let mut heard = self.heard.lock();
        let latest = heard.entry(request.from).or_default();
        if (request.life, request.number) <= *latest {
            return rpc::PublishReply {};
        }
        *latest = (request.life, request.number);
        // Older messages were meant for the subscribers of an earlier run of this server.
        let uptime_ms = self.started.elapsed().as_millis();
        for publication in request.publications.into_iter().filter(|it| u128::from(it.age_ms) <= uptime_ms) {
            match self.listeners.get() {
                _ if !publication.is_event => subscribers(decode(publication)),
                Some(listeners) => listeners(publication.into()),
                None => {}
            }
        }
        rpc::PublishReply {}
    }

    #[cfg(feature = "bugs")]
    fn without_duplicate_filters(&self, mut request: rpc::PublishRequest) -> rpc::PublishRequest {
        if kvorum_bugs::has(kvorum_bugs::Bug::ResentMessagesAreDeliveredAgain) {
            self.heard.lock().clear();
            for id in request.publications.iter_mut().filter_map(|it| it.id.as_mut()) {
                id.is_ordered = false;
            }
        }
        request
    }
}
