//! The endpoint of a server: its port, its listeners and its routers.
//!
//! Every server has an endpoint, also without `endpoint-port`, because proxies attach connections to it.

use super::ServeError;
use crate::client::tracking::Tracking;
use crate::connection::accept::endpoint_listener::{EndpointListener, open_unix};
use crate::connection::accept::listener::open_listener;
use crate::link::NodeLinks;
use crate::port::backend::vacancy::PortBackend;
use crate::port::routers::ThreadRouters;
use crate::port::state::PortState;
use crate::port::{Port, ServerContext};
use kvorum_config::{Config, PEER_PORT_OFFSET};
use kvorum_node::Node;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use tokio::net::{TcpListener, UnixListener};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tracing::{info, warn};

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
    let (tcp, unix) = open_listeners(&endpoint.port.settings.start)?;
    endpoint.port.server.all_ports.has_endpoint_port.set(tcp.is_some());
    Ok(tokio::spawn(EndpointListener::new(Arc::clone(endpoint)).listen(tcp, unix, stopped)))
}

/// Opens the configured sockets of a server's or proxy's endpoint on the current runtime.
pub(crate) fn open_listeners(
    config: &Config,
) -> Result<(Option<TcpListener>, Option<UnixListener>), ServeError> {
    let address = SocketAddr::new(config.bind, config.endpoint_port);
    let is_optional =
        |error: &io::Error| config.endpoint_port_optional && error.kind() == io::ErrorKind::AddrInUse;
    let tcp = match (config.endpoint_port > 0).then(|| open_listener(address)).transpose() {
        Ok(tcp) => tcp.inspect(|_| info!(%address, "serving clients on the endpoint port")),
        Err(source) if is_optional(&source) => {
            warn!(%address, "the endpoint port is in use by another process; continuing without it");
            None
        }
        Err(source) => return Err(ServeError::Listen { address, source }),
    };
    let mode = config.unix_socket_mode().filter(|_| !config.unixsocket.is_empty());
    let unix = mode.map(|mode| open_unix(config.unixsocket.as_ref(), mode)).transpose();
    let unix = unix.map_err(|source| ServeError::UnixSocket { path: config.unixsocket.clone(), source })?;
    Ok((tcp, unix))
}
