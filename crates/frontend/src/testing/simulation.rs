//! Client ports without sockets, for the simulation of whole clusters.

use crate::connection;
use crate::port::ServerContext;
use crate::port::backend::Backend;
use crate::port::backend::vacancy::PortBackend;
use crate::port::forwarded::run_forwarded;
use crate::port::state::PortState;
use crate::stats::clock;
use crate::testing::{Scripted, port_of, server};
use kvorum_cluster::{Mode, ShardId, View};
use kvorum_node::Node;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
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
}

impl ClientPorts {
    /// The ports of a node that has just started.
    pub fn new(node: &Node) -> ClientPorts {
        let server = server();
        // The slow log depends on the machine's clock, so it would make runs differ.
        server.settings.slowlog_log_slower_than.set(-1);
        let context = Arc::clone(&server);
        node.on_publication(move |publication| _ = context.channels.publish(&publication, usize::MAX, None));
        run_forwarded(node, &server);
        ClientPorts(Arc::new(Ports { node: node.clone(), server, open: Mutex::default() }))
    }

    /// Whether a client can connect to this port: a replica on this server has it.
    pub fn is_open(&self, number: u16) -> bool {
        self.0.of(number).is_some()
    }

    /// Serves a client of a port until it disconnects; `stream` is the server's end of the connection.
    pub async fn serve(self, number: u16, stream: DuplexStream) {
        let Some(shared) = self.0.of(number) else { return };
        drop(self);
        let address = SocketAddr::from(([127, 0, 0, 1], 1));
        let port = &shared.port;
        if port.admit(address.ip(), clock::now()).is_ok() {
            let client = port.clients.enter(address, address, 0);
            connection::serve(Arc::clone(&shared), stream, client).await;
        }
    }
}

impl Ports {
    fn of(&self, number: u16) -> Option<Arc<PortState<PortBackend>>> {
        let (offset, view) = (number.checked_sub(self.node.config().base_port)?, self.node.view()?);
        let mut here = view.topology.replicas_on(self.node.server().server_id?);
        let id = here.find(|(shard, replica)| replica.offset(shard.id) == offset)?.0.id;
        let shard = self.node.shard(id)?;
        let mut open = self.open.lock();
        let shared = open.entry((id, number)).or_insert_with(|| {
            let mut port = port_of(Arc::clone(&self.server));
            port.number = number;
            Arc::new(PortState::new(port, Some(self.node.clone())))
        });
        shared.occupy(&self.node, &shard);
        Some(Arc::clone(shared))
    }
}

/// The view of a cluster of three servers, each of which leads one shard.
pub fn sample_view() -> Arc<View> {
    Scripted::leading(Mode::Cluster).view()
}
