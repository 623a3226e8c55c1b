//! Client ports without sockets, for the simulation of whole clusters.

use crate::client::pubsub::Channels;
use crate::connection::{self, PortState};
use crate::port::forwarded::run_forwarded;
use crate::port::vacancy::PortBackend;
use crate::serve::occupy;
use crate::stats::clock;
use crate::testing::port;
use kvorum_cluster::ShardId;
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
    channels: Arc<Channels>,
    open: Mutex<BTreeMap<PortKey, Arc<PortState<PortBackend>>>>,
}

impl ClientPorts {
    /// The ports of a node that has just started.
    pub fn new(node: &Node) -> ClientPorts {
        let channels: Arc<Channels> = Arc::default();
        let subscribers = Arc::clone(&channels);
        node.on_publication(move |publication| _ = subscribers.publish(&publication, usize::MAX, None));
        run_forwarded(node, &port().allowance, &Arc::default());
        ClientPorts(Arc::new(Ports { node: node.clone(), channels, open: Mutex::default() }))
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
            let mut port = port();
            port.number = number;
            port.channels = Arc::clone(&self.channels);
            // The slow log depends on the machine's clock, so it would make runs differ.
            port.settings.slowlog_log_slower_than.set(-1);
            Arc::new(PortState::new(port))
        });
        occupy(shared, &self.node, &shard);
        Some(Arc::clone(shared))
    }
}
