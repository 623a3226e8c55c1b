//! The links of a server: in-process to its own replicas, and over the peer port to other servers.

use super::cross_slot::quiet_us;
use super::origin::{Origin, usual_bytes};
use crate::backend::vacancy::OpenPorts;
use crate::executor::submission::ImmediateRead;
use futures::FutureExt;
use futures::future::BoxFuture;
use kvorum_cluster::{CrossSlot, Feature, FeatureLevel, ServerId, ShardId, ShardPosition, View};
use kvorum_connection::executor::{BatchTimes, CommandRuns, Entrance, execute, may_be_audited};
use kvorum_connection::port::{OpenPort, ServerContext};
use kvorum_endpoint::wire::{BatchRequest, PART_BYTES};
use kvorum_endpoint::{
    ClusterView, ConnectError, LINK_VERSION, LeaderView, LinkStream, Message, Outcome, Router, ShardBatch,
    Transport, Views,
};
use kvorum_node::{LinkGreeting, Node, RELAY_TAKEN, Shard};
use kvorum_replica::{Batch, Publication};
use kvorum_resp::BufferMeter;
use kvorum_tls::Stream;
use socket2::{SockRef, TcpKeepalive};
use std::io;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::watch;

/// Below level 5, an idle link has no heartbeats, so TCP has to notice that the other machine is gone.
pub(crate) const PEER_KEEPALIVE: TcpKeepalive = TcpKeepalive::new()
    .with_time(Duration::from_secs(5))
    .with_interval(Duration::from_secs(1))
    .with_retries(5);

/// Finds the data port of a shard on this server.
pub(crate) type FindPort = Box<dyn Fn(ShardId) -> Option<Arc<dyn OpenPort>> + Send + Sync>;
/// Connects to the replica of a shard on another server.
pub(crate) type Dial =
    Box<dyn Fn(ServerId, ShardId) -> BoxFuture<'static, io::Result<LinkStream>> + Send + Sync>;

/// Creates a server's routers. Links from other servers are accepted while a clone or a router exists.
#[derive(Clone)]
pub(crate) struct NodeLinks(Arc<NodeTransport>);

struct NodeTransport {
    node: Node,
    server: Arc<ServerContext>,
    views: Views,
    find_port: FindPort,
    dial: Dial,
}

impl NodeLinks {
    /// Links over the peer port.
    pub(crate) fn start(node: &Node, server: &Arc<ServerContext>, ports: OpenPorts) -> NodeLinks {
        let find_port: FindPort = Box::new(move |shard| Some(Arc::clone(ports.read().get(&shard)?) as _));
        let dialer = node.clone();
        let dial: Dial = Box::new(move |server, shard| dial_peer(dialer.clone(), server, shard).boxed());
        let links = NodeLinks::with_dialer(node, server, find_port, dial);
        let transport = Arc::downgrade(&links.0);
        node.on_link(move |stream, LinkGreeting { shard, version }| {
            if let Some(transport) = transport.upgrade().filter(|_| version == LINK_VERSION) {
                // Dropping the stream tells the other server.
                let _ = transport.serve(shard, || accept_peer(stream));
            }
        });
        links
    }

    /// Links over any byte streams. The other end of a dialled stream belongs to [`serve`](crate::link::serve).
    pub(crate) fn with_dialer(
        node: &Node,
        server: &Arc<ServerContext>,
        find_port: FindPort,
        dial: Dial,
    ) -> NodeLinks {
        let (sender, receiver) = watch::channel(node.view().map(|view| Arc::new(ClusterView::of(&view))));
        tokio::spawn(follow_views(node.views(), sender, Arc::downgrade(server)));
        let server = Arc::clone(server);
        NodeLinks(Arc::new(NodeTransport { node: node.clone(), server, views: receiver, find_port, dial }))
    }

    /// Keeps a link to each shard until the future is dropped. Otherwise a server whose clients have needed no link
    /// yet would have no readings of the shard clocks from before a freeze.
    pub(crate) async fn read_shard_clocks(self) {
        let is_needed =
            |view: &ClusterView| view.servers.len() > 1 && view.level.supports(Feature::LinkHeartbeats);
        if self.0.views.clone().wait_for(|view| view.as_deref().is_some_and(is_needed)).await.is_ok() {
            let router = self.router();
            router.keep_connected();
            std::future::pending().await
        }
    }

    /// A new router.
    pub(crate) fn router(&self) -> Router {
        let server = &self.0.server;
        let stats = Arc::clone(&server.links.stats);
        Router::new(Arc::clone(&self.0) as _, self.0.views.clone(), stats, Arc::clone(&server.stalls))
    }
}

impl NodeTransport {
    /// Serves a link on the runtime of the shard, where it also calls `stream`.
    fn serve(&self, shard: ShardId, stream: impl FnOnce() -> io::Result<LinkStream>) -> io::Result<()> {
        let port = (self.find_port)(shard).filter(|port| !port.is_draining());
        let (port, shard) = port.zip(self.node.shard(shard)).ok_or(io::ErrorKind::ConnectionRefused)?;
        let _there = shard.runtime().enter();
        tokio::spawn(crate::link::serve(port, stream()?, None));
        Ok(())
    }
}

impl Transport for NodeTransport {
    fn connect(
        &self,
        shard: ShardId,
        leader: &LeaderView,
    ) -> BoxFuture<'static, Result<LinkStream, ConnectError>> {
        if self.node.server().server_id != Some(leader.server) {
            return (self.dial)(leader.server, shard).map(|stream| Ok(stream?)).boxed();
        }
        let (near, far) = tokio::io::duplex(2 * PART_BYTES);
        let served = self.serve(shard, || Ok(Box::new(far)));
        std::future::ready(served.map(|()| Box::new(near) as LinkStream).map_err(ConnectError::from)).boxed()
    }

    fn server(&self) -> Option<ServerId> {
        self.node.server().server_id
    }

    fn hold_time(&self) -> Duration {
        self.server.settings.failover_hold()
    }

    fn meter(&self) -> Box<dyn BufferMeter> {
        self.server.allowance.meter()
    }

    fn publish(&self, messages: Vec<Message>) {
        let Some(endpoint) = self.server.all_ports.endpoint() else { return };
        let backend = endpoint.backend();
        for Message { channel, message, sharded, .. } in messages {
            endpoint.context(backend.as_deref()).publish(Publication {
                channel,
                message,
                sharded,
                ..Publication::default()
            });
        }
    }

    /// This server has already validated and authorized the commands.
    fn read_locally(&self, shard: ShardId, reads: &ShardBatch) -> Option<Outcome> {
        if reads.options.tracking {
            return None;
        }
        let replica = self.node.shard(shard).filter(Shard::serves)?;
        let open = (self.find_port)(shard)?;
        let port = open.port();
        let mut batch = Batch::new();
        batch.leave_untouched(reads.options.no_touch);
        batch.reserve(reads.size_bytes());
        let mut commands = CommandRuns::default();
        for read in reads.iter() {
            batch.push_packed(read.command, read.db, read.packed);
            commands.push(read.command);
        }
        // After a failed attempt the batch takes the link, which would record it a second time.
        if batch.runs_lua() || may_be_audited(&commands) || !port.monitors.is_empty() {
            return None;
        }
        let request = BatchRequest::new(&reads.options);
        let mut origin = Origin::new(port, &request, None)?;
        origin.entrance = Entrance::LocalRead;
        let submission =
            ImmediateRead { shard: &replica, out: &mut origin.sink(&open, 0, usual_bytes(batch.len())) };
        let out =
            execute(&origin, &mut batch, &commands, BatchTimes::now(), submission).now_or_never()?.ok()?;
        let mut outcome = origin.take_replies(out);
        if reads.options.scope.reports_quiet()
            && let Outcome::Replies(replies) = &mut outcome
        {
            replies.quiet_us = quiet_us(&replica, reads.iter().filter_map(|read| read.slot));
        }
        if reads.options.reports_last_change
            && let Outcome::Replies(replies) = &mut outcome
        {
            let answered = reads.iter().take(replies.count).map(|read| (read.command, read.db, read.args()));
            replies.last_change = replica.last_change(answered).map(Box::new);
        }
        Some(outcome)
    }

    fn local_position(&self, shard: ShardId) -> Option<ShardPosition> {
        self.node.shard(shard).filter(Shard::serves).map(|replica| replica.position())
    }
}

async fn dial_peer(node: Node, server: ServerId, shard: ShardId) -> io::Result<LinkStream> {
    let stream = node.open_link(server, LinkGreeting { shard, version: LINK_VERSION }).await?;
    SockRef::from(stream.tcp()).set_tcp_keepalive(&PEER_KEEPALIVE)?;
    stream.tcp().set_zero_linger()?;
    Ok(Box::new(stream))
}

/// Moves the stream to the current runtime, and confirms the link.
fn accept_peer(stream: Stream) -> io::Result<LinkStream> {
    let stream = stream.park()?.resume()?;
    SockRef::from(stream.tcp()).set_tcp_keepalive(&PEER_KEEPALIVE)?;
    stream.write_now(&[RELAY_TAKEN])?;
    Ok(Box::new(stream))
}

/// Passes on the node's views that differ for an endpoint, until the node or all routers are gone.
async fn follow_views(
    mut source: watch::Receiver<Option<Arc<View>>>,
    views: watch::Sender<Option<Arc<ClusterView>>>,
    server: Weak<ServerContext>,
) {
    loop {
        let view = source.borrow_and_update().as_deref().map(ClusterView::of).map(Arc::new);
        if let Some(server) = server.upgrade() {
            server.links.set_cross_slot(view.as_ref().is_some_and(|view| view.cross_slot != CrossSlot::No));
        }
        views.send_if_modified(|known| std::mem::replace(known, view) != *known);
        if source.changed().await.is_err() || views.is_closed() {
            return;
        }
    }
}
