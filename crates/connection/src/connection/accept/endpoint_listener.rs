//! Accepts the clients of the endpoint: on `endpoint-port`, on the unix socket, and on a base port that has
//! no replica.
//!
//! Connections outlive their listener. The owner of the endpoint calls [`listener::sweep`] regularly, and
//! [`listener::drain`] at the end.

use super::intake::Intake;
use super::listener::{self, ACCEPT_PAUSE, REFUSAL_INTERVAL};
use crate::client::Client;
use crate::connection::transport::socket::ClientSocket;
use crate::port::BACKLOG;
use crate::port::backend::vacancy::PortBackend;
use crate::port::state::PortState;
use crate::stats::clock;
use kvorum_cluster::Mode;
use socket2::SockRef;
use std::fs::Permissions;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileTypeExt, PermissionsExt};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;
use tokio::net::{TcpListener, TcpStream, UnixListener, UnixStream};
use tokio::runtime::Handle;
use tokio::sync::watch;
use tracing::warn;

/// The accept loop of the endpoint.
pub(crate) struct EndpointListener {
    endpoint: Arc<PortState<PortBackend>>,
    /// It stands in for a data port at the base port.
    is_base_port: bool,
    intake: Intake,
    /// Selects the thread of the next connection.
    accepted: usize,
    last_warning: Option<Instant>,
    reported_refusals: u64,
}

impl EndpointListener {
    pub(crate) fn new(endpoint: Arc<PortState<PortBackend>>) -> EndpointListener {
        EndpointListener {
            intake: Intake::new(&endpoint.port.server.stalls),
            endpoint,
            is_base_port: false,
            accepted: 0,
            last_warning: None,
            reported_refusals: 0,
        }
    }

    /// The listener of a base port that has no replica.
    pub(crate) fn at_base_port(endpoint: Arc<PortState<PortBackend>>) -> EndpointListener {
        EndpointListener { is_base_port: true, ..EndpointListener::new(endpoint) }
    }

    /// Accepts connections until `stopped` closes.
    pub(crate) async fn listen(
        mut self,
        tcp: Option<TcpListener>,
        unix: Option<UnixListener>,
        mut stopped: watch::Receiver<()>,
    ) {
        self.accept(tcp.as_ref(), unix.as_ref(), &mut stopped).await;
        self.close(tcp, unix);
    }

    /// The part of [`listen`](Self::listen) that leaves the sockets open. Cancel-safe.
    pub(crate) async fn accept(
        &mut self,
        tcp: Option<&TcpListener>,
        unix: Option<&UnixListener>,
        stopped: &mut watch::Receiver<()>,
    ) {
        loop {
            let accepted = tokio::select! {
                _ = stopped.changed() => break,
                () = self.intake.outdated() => {
                    self.intake.renew(tcp.map(SockRef::from).into_iter().chain(unix.map(SockRef::from)))
                }
                Some(accepted) = async { Some(tcp?.accept().await) } => {
                    accepted.map(|(stream, peer)| self.accept_tcp(stream, peer, stopped.clone()))
                }
                Some(accepted) = async { Some(unix?.accept().await) } => {
                    accepted.map(|(stream, _)| self.accept_unix(stream))
                }
            };
            if let Err(error) = accepted {
                if self.may_warn() {
                    warn!(%error, "cannot accept a connection to the endpoint");
                }
                tokio::time::sleep(ACCEPT_PAUSE).await;
            }
        }
    }

    /// Closes the sockets.
    pub(crate) fn close(self, tcp: Option<TcpListener>, unix: Option<UnixListener>) {
        if unix.is_some() {
            let _ = std::fs::remove_file(&self.endpoint.port.settings.start.unixsocket);
        }
        drop((tcp, unix));
        if self.is_base_port {
            // A replica may take this address, and clients must not mistake their connection for one to it.
            for client in self.endpoint.port.clients.all().iter().filter(|it| it.uses_base_port.is_on()) {
                client.is_draining.set(true);
                client.notify();
            }
        }
    }

    fn accept_tcp(&mut self, tcp: TcpStream, peer: SocketAddr, stopped: watch::Receiver<()>) {
        let Ok(local) = tcp.local_addr() else { return };
        let port = Arc::clone(&self.endpoint.port);
        let client = match listener::admit(&port, &tcp, peer, local) {
            Ok(client) => client,
            Err(error) => {
                self.report_refusals();
                return listener::turn_away(tcp, &port.server, error);
            }
        };
        client.uses_base_port.set(self.is_base_port);
        let tcp = tcp.into_std();
        self.spawn(Arc::clone(&client), async move {
            let tcp = tcp.and_then(TcpStream::from_std).ok()?;
            listener::open_stream(tcp, &port, &client, stopped).await.map(ClientSocket::Tcp)
        });
    }

    fn accept_unix(&mut self, stream: UnixStream) {
        let port = &self.endpoint.port;
        let here = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
        if let Err(error) = listener::check_admission(port, here) {
            let socket = SockRef::from(&stream);
            let _ = socket.send(format!("-{error}\r\n").as_bytes());
            listener::discard_request(&socket);
            return self.report_refusals();
        }
        port.stats.connections_received.fetch_add(1, Ordering::Relaxed);
        let client = port.clients.enter(here, here, stream.as_raw_fd());
        let stream = stream.into_std();
        self.spawn(client, async { stream.and_then(UnixStream::from_std).ok().map(ClientSocket::Unix) });
    }

    /// Serves an admitted client. `open` registers its socket with the runtime of its thread.
    fn spawn(
        &mut self,
        client: Arc<Client>,
        open: impl Future<Output = Option<ClientSocket>> + Send + 'static,
    ) {
        client.belongs_to(self.intake.generation);
        let endpoint = Arc::clone(&self.endpoint);
        // On the heap, so that an idle connection keeps no room for the handshake.
        let open = Box::pin(open);
        self.next_runtime().spawn(async move {
            match open.await {
                Some(socket) => crate::connection::serve(endpoint, socket, client).await,
                None => endpoint.port.leave(&client),
            }
        });
    }

    /// In cluster mode, the shard threads take turns. In standalone mode, clients share the shard's thread.
    fn next_runtime(&mut self) -> Handle {
        let Some(node) = self.endpoint.node() else { return Handle::current() };
        let threads = node.shard_runtimes();
        if threads.is_empty() || node.view().is_none_or(|view| view.topology.mode == Mode::Standalone) {
            let shards = node.shards_here();
            return shards.first().map_or_else(Handle::current, |shard| shard.runtime().clone());
        }
        self.accepted = (self.accepted + 1) % threads.len();
        threads[self.accepted].clone()
    }

    fn report_refusals(&mut self) {
        if self.may_warn() {
            listener::report_refusals(&self.endpoint.port, &mut self.reported_refusals);
        }
    }

    fn may_warn(&mut self) -> bool {
        let is_due = self.last_warning.is_none_or(|last| clock::since(last) >= REFUSAL_INTERVAL);
        if is_due {
            self.last_warning = Some(clock::now());
        }
        is_due
    }
}

/// Listens on a unix socket. It replaces a socket file on which nobody listens, and no other file.
pub(crate) fn open_unix(path: &Path, mode: u32) -> io::Result<UnixListener> {
    let is_socket = path.symlink_metadata().is_ok_and(|file| file.file_type().is_socket());
    let is_refused = |error: io::Error| error.kind() == io::ErrorKind::ConnectionRefused;
    if is_socket && std::os::unix::net::UnixStream::connect(path).is_err_and(is_refused) {
        std::fs::remove_file(path)?;
    }
    let socket = socket2::Socket::new(socket2::Domain::UNIX, socket2::Type::STREAM, None)?;
    socket.bind(&socket2::SockAddr::unix(path)?)?;
    // No client can connect before the socket listens.
    std::fs::set_permissions(path, Permissions::from_mode(mode))?;
    socket.listen(BACKLOG.cast_signed())?;
    socket.set_nonblocking(true)?;
    UnixListener::from_std(std::os::fd::OwnedFd::from(socket).into())
}
