//! Sends published messages to all servers.

use super::{PeerQueue, PeerQueueState, Publication};
use crate::node::Node;
use crate::peer::rpc::Call;
use kvorum_cluster::ServerId;
use kvorum_proto::admin as rpc;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::sync::mpsc;
use tracing::warn;

/// Bytes of messages that may wait for a server that does not answer.
const QUEUE_BYTES: usize = 64 << 20;

/// Publishers wait while more than this waits for a server that answers.
const LAG_BYTES: usize = 8 << 20;

/// Memory of a message beside its texts.
const MESSAGE_BYTES: usize = 128;

/// Messages travel together up to this size.
const TOGETHER_BYTES: usize = 1 << 20;

/// A server that takes longer misses the messages. It gets as long again for each [`QUEUE_BYTES`].
const TIMEOUT: Duration = Duration::from_secs(2);

fn size(publication: &Publication) -> usize {
    MESSAGE_BYTES + publication.channel.len() + publication.message.len()
}

impl Node {
    /// Sets the receiver of messages from other servers. Only the first call has an effect.
    pub fn on_publication(&self, subscribers: impl Fn(Publication) + Send + Sync + 'static) {
        let _ = self.0.publisher.subscribers.set(Box::new(subscribers));
    }

    /// Sends a message to all other servers of the cluster. Must be called within a runtime.
    pub fn publish(&self, publication: &Publication) {
        let Some(view) = self.view() else { return };
        let own = self.server().server_id;
        let mut queues = self.0.publisher.queues.lock();
        queues.retain(|id, _| view.topology.server(*id).is_some());
        for server in view.topology.servers.values().filter(|server| Some(server.id) != own) {
            let queue = queues.entry(server.id).or_insert_with(|| self.open_queue(server.id));
            let PeerQueueState { bytes, is_failing } = &*queue.state;
            if is_failing.load(Ordering::Relaxed) && bytes.load(Ordering::Relaxed) > QUEUE_BYTES {
                self.0.publisher.lost.fetch_add(1, Ordering::Relaxed);
                continue;
            }
            bytes.fetch_add(size(publication), Ordering::Relaxed);
            // Fails only when the node has stopped.
            let _ = queue.queue.send(publication.clone());
        }
        self.record_lag(&queues);
    }

    /// Whether publishers should wait, because the other servers have not taken their earlier messages yet.
    pub fn publishing_lags(&self) -> bool {
        self.0.publisher.lags.load(Ordering::Relaxed)
    }

    /// Number of messages that may not have reached another server, once for each server.
    pub fn lost_publications(&self) -> u64 {
        self.0.publisher.lost.load(Ordering::Relaxed)
    }

    fn record_lag(&self, queues: &BTreeMap<ServerId, PeerQueue>) {
        let lags = |queue: &PeerQueue| {
            !queue.state.is_failing.load(Ordering::Relaxed)
                && queue.state.bytes.load(Ordering::Relaxed) > LAG_BYTES
        };
        self.0.publisher.lags.store(queues.values().any(lags), Ordering::Relaxed);
    }

    fn open_queue(&self, to: ServerId) -> PeerQueue {
        let (queue, mut messages) = mpsc::unbounded_channel::<Publication>();
        let state = Arc::new(PeerQueueState::default());
        let (own, node) = (Arc::clone(&state), Arc::downgrade(&self.0));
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
                let Some(node) = node.upgrade().map(Node) else { break };
                let sent = node.send_publications(to, together, bytes).await;
                if let Err(error) = &sent {
                    node.0.publisher.lost.fetch_add(count as u64, Ordering::Relaxed);
                    if !own.is_failing.load(Ordering::Relaxed) {
                        warn!(
                            server = to.0,
                            error, "messages to subscribers are lost until this server answers again"
                        );
                    }
                }
                own.is_failing.store(sent.is_err(), Ordering::Relaxed);
                own.bytes.fetch_sub(bytes, Ordering::Relaxed);
                node.record_lag(&node.0.publisher.queues.lock());
            }
        });
        PeerQueue { queue, state }
    }

    async fn send_publications(
        &self,
        to: ServerId,
        publications: Vec<Publication>,
        bytes: usize,
    ) -> Result<(), String> {
        let Some(view) = self.view() else { return Ok(()) };
        let Some(server) = view.topology.server(to) else { return Ok(()) };
        let publications = publications.into_iter().map(Into::into);
        let request = rpc::PublishRequest {
            cluster_id: view.topology.cluster_id.clone(),
            publications: publications.collect(),
            from: self.server().server_id.map_or(0, |id| id.0),
            life: self.0.running.greeting().life,
            number: self.0.publisher.sent.fetch_add(1, Ordering::Relaxed) + 1,
        };
        let timeout = TIMEOUT * (1 + bytes / QUEUE_BYTES) as u32;
        self.peer_rpc().call(to, &server.peer_addr(), Call::Publish(request), timeout).await?;
        Ok(())
    }

    /// Passes messages of another server to the subscribers here. After a time-out the other server sends the next ones on a new connection, and
    /// the network may still deliver the first ones after them. Then these are lost, because messages arrive in order.
    pub(crate) fn answer_publish(&self, request: rpc::PublishRequest) -> rpc::PublishReply {
        let publisher = &self.0.publisher;
        if let Some(subscribers) = publisher.subscribers.get()
            && self.server().cluster_id.as_deref() == Some(&*request.cluster_id)
        {
            // Locked until the subscribers have the messages, so that a later request cannot pass this one.
            let mut heard = publisher.heard.lock();
            let (latest, this) = (heard.entry(request.from).or_default(), (request.life, request.number));
            if this <= *latest {
                return rpc::PublishReply {};
            }
            *latest = this;
            request.publications.into_iter().for_each(|publication| subscribers(publication.into()));
        }
        rpc::PublishReply {}
    }
}
