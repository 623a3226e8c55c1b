//! Pub/sub between servers: a message that a client published on this server goes to the subscribers of all others.
//!
//! Contract: each other server has a lane of its own, a queue that one task sends in order. So messages of a publisher arrive in the order in which it
//! published them, each at most once. While a server answers, no message for it is dropped: publishers wait when its lane is long. When it does not
//! answer, its lane fills up, and further messages for it are lost, because pub/sub keeps nothing. Every loss is counted.

use crate::control::ControlError;
use crate::data_dir::running::Running;
use crate::local::LocalServer;
use crate::local::views::Views;
use crate::memory::pool::{MemoryUse, Reservation};
use crate::peer::liveness::Peers;
use crate::shard::publication::Publication;
use bytes::Bytes;
use kvorum_cluster::ServerId;
use kvorum_proto::admin as rpc;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;
use tokio::sync::mpsc;
use tracing::warn;

pub use rpc::MessageId;

/// Bytes of messages that may wait for all servers that do not answer, and the part of the data limit that they may take.
const QUEUE_BYTES: usize = 64 << 20;
const QUEUE_PART: u64 = 32;

/// Publishers wait while more than this, or half of the limit above, waits for a server that answers.
const LAG_BYTES: usize = 8 << 20;

/// Memory of a message beside its texts.
const MESSAGE_BYTES: usize = 128;

/// Messages travel together up to this size.
const TOGETHER_BYTES: usize = 1 << 20;

/// A server that takes longer misses the messages. It gets as long again for each [`QUEUE_BYTES`].
const TIMEOUT: Duration = Duration::from_secs(2);

/// Something that happened on one server, for the listeners at an endpoint.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum EndpointEvent {
    /// A keyspace notification.
    Notification(Publication),
    /// Lines for MONITOR.
    Commands(Bytes),
}

/// Sends events to other servers, in order with published messages. It does not keep the node alive.
#[derive(Debug)]
pub struct EventSender(Weak<Publisher>);

impl EventSender {
    /// Queues an event. It is dropped and counted if the lane is full, because its source cannot wait. Must be
    /// called within a runtime.
    pub fn send(&self, to: ServerId, event: EndpointEvent) {
        let Some(publisher) = self.0.upgrade() else { return };
        let mut event = match event {
            EndpointEvent::Notification(publication) => publication.into(),
            EndpointEvent::Commands(message) => rpc::Publication { message, ..Default::default() },
        };
        event.is_event = true;
        let mut queues = publisher.queues.lock();
        let queue = queues.entry(to).or_insert_with(|| publisher.open_queue(to));
        if queue.bytes() + size(&event) > publisher.queue_limit() {
            publisher.lost.fetch_add(1, Ordering::Relaxed);
            return;
        }
        queue.push(event);
        publisher.record_lag(&queues);
    }
}

/// The lanes to the other servers, and the receiver of their messages.
pub(crate) struct Publisher {
    local: Arc<LocalServer>,
    running: Arc<Running>,
    views: Arc<Views>,
    peers: Arc<Peers>,
    queues: Mutex<BTreeMap<ServerId, PeerQueue>>,
    memory: Mutex<Reservation>,
    /// Number of requests to other servers so far.
    sent: AtomicU64,
    /// Number of messages that may not have reached a server, once for each server.
    lost: AtomicU64,
    /// Whether the lane of a server that answers is long.
    lags: AtomicBool,
    subscribers: OnceLock<Box<dyn Fn(Publication) -> bool + Send + Sync>>,
    listeners: OnceLock<Box<dyn Fn(EndpointEvent) + Send + Sync>>,
    /// The latest request of each other server: the number of its start, and the number of the request.
    heard: Mutex<BTreeMap<u64, (u64, u64)>>,
}

impl Publisher {
    pub(crate) fn new(
        local: Arc<LocalServer>,
        running: Arc<Running>,
        views: Arc<Views>,
        peers: Arc<Peers>,
    ) -> Publisher {
        Publisher {
            memory: Mutex::new(local.memory_pool().reservation(MemoryUse::Clients)),
            local,
            running,
            views,
            peers,
            queues: Mutex::default(),
            sent: AtomicU64::default(),
            lost: AtomicU64::default(),
            lags: AtomicBool::default(),
            subscribers: OnceLock::default(),
            listeners: OnceLock::default(),
            heard: Mutex::default(),
        }
    }

    /// Sets the receiver of messages from other servers. Only the first call has an effect.
    pub(crate) fn on_publication(&self, subscribers: impl Fn(Publication) -> bool + Send + Sync + 'static) {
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
        let Some(view) = self.views.current() else { return };
        let own = self.local.identity().server_id;
        let mut queues = self.queues.lock();
        queues.retain(|id, _| view.topology.server(*id).is_some());
        let publication = rpc::Publication::from(publication.clone());
        let is_full = failing_bytes(&queues) + size(&publication) > self.queue_limit();
        for server in view.topology.servers.values().filter(|server| Some(server.id) != own) {
            let queue = queues.entry(server.id).or_insert_with(|| self.open_queue(server.id));
            let PeerQueueState { bytes, is_failing } = &*queue.state;
            if is_failing.load(Ordering::Relaxed) && is_full && bytes.load(Ordering::Relaxed) > 0 {
                self.lost.fetch_add(1, Ordering::Relaxed);
                continue;
            }
            queue.push(publication.clone());
        }
        self.record_lag(&queues);
    }

    /// Whether publishers should wait, because the other servers have not taken their earlier messages yet.
    pub(crate) fn publishing_lags(&self) -> bool {
        self.lags.load(Ordering::Relaxed)
    }

    /// Number of messages that may not have reached another server, once for each server.
    pub(crate) fn lost_publications(&self) -> u64 {
        self.lost.load(Ordering::Relaxed)
    }

    fn queue_limit(&self) -> usize {
        (self.local.memory_pool().data_limit() / QUEUE_PART).min(QUEUE_BYTES as u64) as usize
    }

    fn record_lag(&self, queues: &BTreeMap<ServerId, PeerQueue>) {
        // The lanes of servers that answer share their messages.
        let longest =
            queues.values().filter(|queue| !queue.is_failing()).map(PeerQueue::bytes).max().unwrap_or(0);
        self.lags.store(longest > LAG_BYTES.min(self.queue_limit() / 2), Ordering::Relaxed);
        self.memory.lock().set((longest + failing_bytes(queues)) as u64);
    }

    fn open_queue(self: &Arc<Self>, to: ServerId) -> PeerQueue {
        let (queue, mut messages) = mpsc::unbounded_channel::<rpc::Publication>();
        let state = Arc::new(PeerQueueState::default());
        let (own, publisher) = (Arc::clone(&state), Arc::downgrade(self));
        tokio::spawn(async move {
            let mut held = None;
            loop {
                let mut together = Vec::new();
                let mut bytes = 0;
                let Some(first) = (match held.take() {
                    Some(held) => Some(held),
                    None => messages.recv().await,
                }) else {
                    break;
                };
                let mut next = Some(first);
                while let Some(publication) = next {
                    bytes += size(&publication);
                    if !together.is_empty() && bytes > TOGETHER_BYTES {
                        held = Some(publication);
                        break;
                    }
                    together.push(publication);
                    next = messages.try_recv().ok();
                }
                let (count, bytes) = (together.len(), together.iter().map(size).sum());
                let Some(publisher) = publisher.upgrade() else { break };
                let sent = publisher.send_publications(to, together, bytes).await;
                if let Err(error) = &sent {
                    publisher.lost.fetch_add(count as u64, Ordering::Relaxed);
                    if !own.is_failing.load(Ordering::Relaxed) {
                        warn!(
                            server = to.0,
                            %error, "Pub/Sub messages for a peer are lost until it is reachable again"
                        );
                    }
                }
                own.is_failing.store(sent.is_err(), Ordering::Relaxed);
                own.bytes.fetch_sub(bytes, Ordering::Relaxed);
                publisher.record_lag(&publisher.queues.lock());
            }
        });
        PeerQueue { queue, state }
    }

    async fn send_publications(
        &self,
        to: ServerId,
        publications: Vec<rpc::Publication>,
        bytes: usize,
    ) -> Result<(), ControlError> {
        let Some(view) = self.views.current() else { return Ok(()) };
        let Some(server) = view.topology.server(to) else { return Ok(()) };
        let mut encoded = self.local.memory_pool().reservation(MemoryUse::Clients);
        encoded.set(bytes as u64);
        let request = rpc::PublishRequest {
            cluster_id: view.topology.cluster_id.clone(),
            publications,
            from: self.local.identity().server_id.map_or(0, |id| id.0),
            life: self.running.greeting().life,
            number: self.sent.fetch_add(1, Ordering::Relaxed) + 1,
        };
        let timeout = TIMEOUT * (1 + bytes / QUEUE_BYTES) as u32;
        self.peers.rpc().call(to, &server.peer_addr(), request, timeout).await?;
        Ok(())
    }

    /// Passes messages of another server to the subscribers here. After a time-out the other server sends the next ones on a new connection, and
    /// the network may still deliver the first ones after them. Then these are lost, because messages arrive in order.
    pub(crate) fn answer_publish(&self, request: rpc::PublishRequest) -> rpc::PublishReply {
        if let Some(subscribers) = self.subscribers.get()
            && self.local.identity().cluster_id.as_deref() == Some(&*request.cluster_id)
        {
            // Locked until the subscribers have the messages, so that a later request cannot pass this one.
            let mut heard = self.heard.lock();
            let (latest, this) = (heard.entry(request.from).or_default(), (request.life, request.number));
            if this <= *latest {
                return rpc::PublishReply {};
            }
            *latest = this;
            for publication in request.publications {
                match self.listeners.get() {
                    _ if !publication.is_event => {
                        let is_lost = !subscribers(publication.into());
                        self.lost.fetch_add(is_lost.into(), Ordering::Relaxed);
                    }
                    Some(listeners) if publication.channel.is_empty() => {
                        listeners(EndpointEvent::Commands(publication.message))
                    }
                    Some(listeners) => listeners(EndpointEvent::Notification(publication.into())),
                    None => {}
                }
            }
        }
        rpc::PublishReply {}
    }
}

struct PeerQueue {
    queue: mpsc::UnboundedSender<rpc::Publication>,
    state: Arc<PeerQueueState>,
}

#[derive(Default)]
struct PeerQueueState {
    /// Memory of the messages that wait.
    bytes: AtomicUsize,
    /// The server did not answer the last request.
    is_failing: AtomicBool,
}

impl PeerQueue {
    fn push(&self, publication: rpc::Publication) {
        self.state.bytes.fetch_add(size(&publication), Ordering::Relaxed);
        // Fails only when the node has stopped.
        let _ = self.queue.send(publication);
    }

    fn bytes(&self) -> usize {
        self.state.bytes.load(Ordering::Relaxed)
    }

    fn is_failing(&self) -> bool {
        self.state.is_failing.load(Ordering::Relaxed)
    }
}

fn failing_bytes(queues: &BTreeMap<ServerId, PeerQueue>) -> usize {
    queues.values().filter(|queue| queue.is_failing()).map(PeerQueue::bytes).sum()
}

fn size(publication: &rpc::Publication) -> usize {
    MESSAGE_BYTES + publication.channel.len() + publication.message.len()
}
