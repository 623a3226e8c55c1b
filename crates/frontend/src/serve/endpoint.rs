//! The endpoint of a server: its port, its listeners and its routers.
//!
//! Every server has an endpoint, also without `endpoint-port`, because proxies attach connections to it.

use crate::client::tracking::Tracking;
use crate::port::backend::vacancy::PortBackend;
use crate::port::state::PortState;
use crate::port::{Port, ServerContext};
use kvorum_config::PEER_PORT_OFFSET;
use kvorum_node::Node;
use std::sync::Arc;

/// Creates and registers the endpoint's port.
pub(crate) fn open_port(node: &Node, server: &Arc<ServerContext>) -> Arc<PortState<PortBackend>> {
    let number = server.settings.start.endpoint_port;
    let peer_port = node.config().base_port + PEER_PORT_OFFSET;
    let mut port = Port::endpoint(number, peer_port, node.server().server_hex, Arc::clone(server));
    port.tracking = Tracking::new(node.memory_pool());
    let endpoint = Arc::new(PortState::new(port, Some(node.clone())));
    server.all_ports.set_endpoint(&endpoint);
    endpoint.join_cluster();
    endpoint
}
