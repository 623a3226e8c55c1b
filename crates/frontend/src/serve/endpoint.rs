//! The endpoint of a server: its port, its listeners and its routers.
//!
//! Every server has an endpoint, also without `endpoint-port`, because proxies attach connections to it.

use crate::backend::vacancy::{PortBackend, Tenancy};
use crate::link::NodeLinks;
use crate::serve::clients::spawner;
use kvorum_config::PEER_PORT_OFFSET;
use kvorum_connection::client::tracking::Tracking;
use kvorum_connection::connection::accept::endpoint_listener::EndpointListener;
use kvorum_connection::port::routers::ThreadRouters;
use kvorum_connection::port::state::PortState;
use kvorum_connection::port::{Port, ServerContext};
use kvorum_connection::process::listeners::{ServeError, open_listeners};
use kvorum_node::Node;
use std::sync::Arc;
use tokio::sync::watch;
use tokio::task::JoinHandle;

/// Creates and registers the endpoint's port.
pub(crate) fn open_port(node: &Node, server: &Arc<ServerContext>) -> Arc<PortState<PortBackend>> {
    let number = server.settings.start.endpoint_port;
    let peer_port = node.config().base_port + PEER_PORT_OFFSET;
    let mut port = Port::endpoint(number, peer_port, node.server().server_hex, Arc::clone(server));
    port.tracking = Tracking::new(node.memory_pool());
    let endpoint = Arc::new(PortState::new(port));
    server.all_ports.set_endpoint(&endpoint);
    endpoint.join_cluster(node);
    endpoint
}

/// Connects the endpoint, and the clients of former leaders, to the shard leaders.
pub(crate) fn use_links(endpoint: &PortState<PortBackend>, links: NodeLinks) {
    endpoint.set_routers(Arc::new(ThreadRouters::new(move || links.router())));
}

/// Opens the endpoint port and the unix socket, as far as they are configured. They close when `stopped` does.
pub(super) fn listen(
    node: &Node,
    endpoint: &Arc<PortState<PortBackend>>,
    stopped: watch::Receiver<()>,
) -> Result<JoinHandle<()>, ServeError> {
    let runtime = node.runtime_of_first_shard().clone();
    let _there = runtime.enter();
    let (tcp, unix) = open_listeners(&endpoint.port.settings.start, None)?;
    endpoint.port.server.all_ports.has_endpoint_port.set(tcp.is_some());
    Ok(tokio::spawn(
        EndpointListener::new(Arc::clone(&endpoint.port), spawner(endpoint, node)).listen(tcp, unix, stopped),
    ))
}
