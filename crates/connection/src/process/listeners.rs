//! Opens the sockets on which a server or proxy accepts the clients of its endpoint.

use crate::connection::accept::listener::open_listener;
use crate::port::BACKLOG;
use kvorum_config::Config;
use kvorum_platform::net::PortError;
use kvorum_platform::unix_socket::{self, UnixListener};
use std::io;
use std::net::SocketAddr;
use tokio::net::TcpListener;
use tracing::{info, warn};

/// Why clients cannot be served.
#[derive(Debug, thiserror::Error)]
pub enum ServeError {
    /// The address is in use, or may not be used.
    #[error(transparent)]
    Listen(#[from] PortError),
    /// The server was told to stand alone, and cannot create its cluster.
    #[error("standalone: {0}")]
    Standalone(String),
    /// The server cannot restore its cluster.
    #[error("restore-from: {0}")]
    Restore(String),
    /// The unix socket cannot be opened.
    #[error("listening on the unix socket {path}: {source}")]
    UnixSocket {
        /// Its path.
        path: String,
        /// The error of the operating system.
        source: io::Error,
    },
}

impl ServeError {
    /// Explains why listening on an address has failed.
    pub fn listen(address: SocketAddr, error: io::Error) -> ServeError {
        PortError::new(address, error).into()
    }
}

/// Opens the configured sockets of a server's or proxy's endpoint on the current runtime. `given` already listens on
/// the configured port.
pub fn open_listeners(
    config: &Config,
    given: Option<std::net::TcpListener>,
) -> Result<(Option<TcpListener>, Option<UnixListener>), ServeError> {
    let address = SocketAddr::new(config.bind, config.endpoint_port);
    let is_optional =
        |error: &io::Error| config.endpoint_port_optional && error.kind() == io::ErrorKind::AddrInUse;
    let open = || given.map_or_else(|| open_listener(address), TcpListener::from_std);
    let tcp = match (config.endpoint_port > 0).then(open).transpose() {
        Ok(tcp) => tcp.inspect(|_| info!(%address, "serving clients on the endpoint port")),
        Err(source) if is_optional(&source) => {
            warn!(%address, "the endpoint port is in use by another process; continuing without it");
            None
        }
        Err(source) => return Err(ServeError::listen(address, source)),
    };
    let mode = config.unix_socket_mode().filter(|_| !config.unixsocket.is_empty());
    let unix = mode.map(|mode| unix_socket::listen(config.unixsocket.as_ref(), mode, BACKLOG)).transpose();
    let unix = unix.map_err(|source| ServeError::UnixSocket { path: config.unixsocket.clone(), source })?;
    Ok((tcp, unix))
}
