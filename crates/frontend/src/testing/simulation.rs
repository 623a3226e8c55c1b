//! Client ports without sockets, for the simulation of whole clusters.

use crate::backend::vacancy::{PortBackend, Tenancy};
use crate::executor::forwarded::run_forwarded;
use crate::link::{self, NodeLinks};
use crate::pubsub::events::exchange_messages;
use crate::serve::{endpoint, handover, presence};
use crate::testing::server;
use futures::FutureExt;
use futures::future::{BoxFuture, join};
use kvorum_cluster::{Mode, ServerId, ShardId, View};
use kvorum_config::EventClasses;
use kvorum_connection::port::backend::Backend;
use kvorum_connection::port::state::PortState;
use kvorum_connection::port::{OpenPort, ServerContext};
use kvorum_connection::process::watchdog::{WATCH_INTERVAL, Watchdog};
use kvorum_connection::stats::clock;
use kvorum_connection::testing::{Scripted, port_of};
use kvorum_endpoint::{LinkStream, StallGuard};
use kvorum_node::Node;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::io::DuplexStream;

/// The client ports of a server.
#[derive(Clone)]
pub struct ClientPorts(Arc<Ports>);

/// A shard, and the number of its port.
type PortKey = (ShardId, u16);

struct Ports {
    node: Node,
    server: Arc<ServerContext>,
    open: Mutex<BTreeMap<PortKey, Arc<PortState<PortBackend>>>>,
    endpoint: OnceLock<Arc<PortState<PortBackend>>>,
}

impl ClientPorts {
    /// The ports of a node that has just started. `clock` is the one by which the process notices its pauses.
    pub fn new(node: &Node, clock: impl Fn() -> Duration + Send + Sync + 'static) -> ClientPorts {
        let mut server = server();
        Arc::get_mut(&mut server).expect("it is new").stalls = Arc::new(StallGuard::with_clock(clock));
        // The slow log depends on the machine's clock, so it would make runs differ.
        server.settings.slowlog_log_slower_than.set(-1);
        let context = Arc::clone(&server);
        node.on_publication(move |publication| context.channels.publish(&publication, &context.settings));
        let ports =
            Arc::new(Ports { node: node.clone(), server, open: Mutex::default(), endpoint: OnceLock::new() });
        let weak = Arc::downgrade(&ports);
        run_forwarded(node, move |shard| weak.upgrade()?.of_shard(shard.id()));
        ClientPorts(ports)
    }

    /// Whether a client can connect to this port: a replica on this server has it.
    pub fn is_open(&self, number: u16) -> bool {
        self.0.of(number).is_some()
    }

    /// Serves a client of a port until it disconnects; `stream` is the server's end of the connection.
    pub async fn serve(self, number: u16, stream: DuplexStream) {
        let Some(shared) = self.0.of(number) else { return };
        drop(self);
        serve_client(shared, stream).await;
    }

    /// Opens the endpoint. The other end of a stream from `dial` belongs to [`serve_link`](Self::serve_link).
    /// Returns its watchdog.
    pub fn open_endpoint(
        &self,
        hold_ms: u64,
        dial: impl Fn(ServerId, ShardId) -> BoxFuture<'static, io::Result<DuplexStream>> + Send + Sync + 'static,
    ) -> BoxFuture<'static, ()> {
        let Ports { node, server, .. } = &*self.0;
        server.settings.failover_hold_ms.set(hold_ms.into());
        let ports = Arc::downgrade(&self.0);
        let find_port = Box::new(move |shard| ports.upgrade()?.of_shard(shard));
        let dial = Box::new(move |server, shard| {
            dial(server, shard).map(|stream| Ok(Box::new(stream?) as LinkStream)).boxed()
        });
        let port = self.0.endpoint.get_or_init(|| endpoint::open_port(node, server));
        let links = NodeLinks::with_dialer(node, server, find_port, dial);
        endpoint::use_links(port, links.clone());
        let mut watchdog = Watchdog::of_server(node.views(), server);
        let watching = async move {
            loop {
                watchdog.look();
                tokio::time::sleep(WATCH_INTERVAL).await;
            }
        };
        join(watching, links.read_shard_clocks()).map(drop).boxed()
    }

    /// Exchanges subscriptions and notifications with the other servers' endpoints, until the future is dropped.
    ///
    /// # Panics
    /// When `classes` is no value of `notify-keyspace-events`.
    pub fn exchange_notifications(self, classes: &str) -> BoxFuture<'static, ()> {
        let Ports { node, server, .. } = &*self.0;
        server.settings.notify_keyspace_events.set(classes.parse::<EventClasses>().expect("valid classes"));
        let tasks = join(presence::start(node, server), exchange_messages(server, node));
        join(tasks, self.open_data_ports()).map(drop).boxed()
    }

    /// A replica reports its changes only to an open port, so that cannot wait for its first client.
    async fn open_data_ports(self) {
        let mut shards = self.0.node.shards();
        let mut views = self.0.node.views();
        loop {
            for shard in self.0.node.shards_here() {
                self.0.of_shard(shard.id());
            }
            let changed = tokio::select! {
                biased;
                changed = shards.changed() => changed,
                changed = views.changed() => changed,
            };
            if changed.is_err() {
                return;
            }
        }
    }

    /// Serves a client of the endpoint until it disconnects.
    pub async fn serve_endpoint(self, stream: DuplexStream) {
        if let Some(port) = self.0.endpoint.get().filter(|_| self.0.node.view().is_some()) {
            port.join_cluster(&self.0.node);
            serve_client(Arc::clone(port), stream).await;
        }
    }

    /// Serves a link from another server until it ends.
    pub async fn serve_link(self, shard: ShardId, stream: DuplexStream) {
        if let Some(port) = self.0.of_shard(shard) {
            link::serve(port, Box::new(stream), None).await;
        }
    }
}

async fn serve_client(shared: Arc<PortState<PortBackend>>, stream: DuplexStream) {
    let address = SocketAddr::from(([127, 0, 0, 1], 1));
    let port = &shared.port;
    if port.admit(address.ip(), clock::now()).is_ok() {
        let client = port.clients.enter(address, address, 0);
        handover::serve_client(Arc::clone(&shared), stream, client).await;
    }
}

impl Ports {
    fn of_shard(&self, shard: ShardId) -> Option<Arc<dyn OpenPort>> {
        let view = self.node.view()?;
        let replica = view.topology.shard(shard)?.replica_on(self.node.server().server_id?)?;
        Some(self.of(self.node.config().base_port + replica.offset(shard))?)
    }

    fn of(&self, number: u16) -> Option<Arc<PortState<PortBackend>>> {
        let (offset, view) = (number.checked_sub(self.node.config().base_port)?, self.node.view()?);
        let mut here = view.topology.replicas_on(self.node.server().server_id?);
        let id = here.find(|(shard, replica)| replica.offset(shard.id) == offset)?.0.id;
        let shard = self.node.shard(id)?;
        let mut open = self.open.lock();
        let shared = open.entry((id, number)).or_insert_with(|| {
            let mut port = port_of(Arc::clone(&self.server));
            port.number = number;
            Arc::new(PortState::new(port))
        });
        if shared.occupy(&self.node, &shard) {
            crate::link::serve_recovered_parts(shared, &shard);
        }
        Some(Arc::clone(shared))
    }
}

/// The view of a cluster of three servers, each of which leads one shard.
pub fn sample_view() -> Arc<View> {
    Scripted::leading(Mode::Cluster).view()
}
