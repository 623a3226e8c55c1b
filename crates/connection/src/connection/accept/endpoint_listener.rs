//! Accepts the clients of the endpoint: on `endpoint-port`, on the unix socket, and on a base port that has
//! no replica.
//!
//! Connections outlive their listener. The owner of the endpoint calls [`listener::sweep`] regularly, and
//! [`listener::drain`] at the end.

use super::intake::Intake;
use super::listener::{self, ACCEPT_PAUSE, REFUSAL_INTERVAL};
use crate::client::Client;
use crate::connection::transport::socket::ClientSocket;
use crate::port::Port;
use crate::stats::clock;
use futures::future::BoxFuture;
use kvorum_platform::net::number_of;
use kvorum_platform::unix_socket::{UnixListener, UnixStream};
use socket2::SockRef;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tracing::warn;

/// Registers the socket of an admitted client with the runtime that polls it, and completes its TLS handshake.
pub(crate) type Opening = BoxFuture<'static, Option<ClientSocket>>;

/// Starts a task that serves an admitted client. The task calls [`Port::leave`] if the socket does not open.
pub type Spawn = Box<dyn FnMut(Arc<Client>, Opening) + Send>;

/// The accept loop of the endpoint.
pub struct EndpointListener {
    port: Arc<Port>,
    spawn: Spawn,
    /// It stands in for a data port at the base port.
    is_base_port: bool,
    intake: Intake,
    last_warning: Option<Instant>,
    reported_refusals: u64,
}

impl EndpointListener {
    pub fn new(port: Arc<Port>, spawn: Spawn) -> EndpointListener {
        EndpointListener {
            intake: Intake::new(&port.server.stalls),
            port,
            spawn,
            is_base_port: false,
            last_warning: None,
            reported_refusals: 0,
        }
    }

    /// The listener of a base port that has no replica.
    pub fn at_base_port(port: Arc<Port>, spawn: Spawn) -> EndpointListener {
        EndpointListener { is_base_port: true, ..EndpointListener::new(port, spawn) }
    }

    /// Accepts connections until `stopped` closes.
    pub async fn listen(
        mut self,
        tcp: Option<TcpListener>,
        unix: Option<UnixListener>,
        mut stopped: watch::Receiver<()>,
    ) {
        self.accept(tcp.as_ref(), unix.as_ref(), &mut stopped).await;
        self.close(tcp, unix);
    }

    /// The part of [`listen`](Self::listen) that leaves the sockets open. Cancel-safe.
    pub async fn accept(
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
    pub fn close(self, tcp: Option<TcpListener>, unix: Option<UnixListener>) {
        if unix.is_some() {
            let _ = std::fs::remove_file(&self.port.settings.start.unixsocket);
        }
        drop((tcp, unix));
        if self.is_base_port {
            // A replica may take this address, and clients must not mistake their connection for one to it.
            for client in self.port.clients.all().iter().filter(|it| it.uses_base_port.is_on()) {
                client.is_draining.set(true);
                client.notify();
            }
        }
    }

    fn accept_tcp(&mut self, tcp: TcpStream, peer: SocketAddr, stopped: watch::Receiver<()>) {
        let Ok(local) = tcp.local_addr() else { return };
        let port = Arc::clone(&self.port);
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
        let port = &self.port;
        let here = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
        if let Err(error) = listener::check_admission(port, here) {
            let socket = SockRef::from(&stream);
            let _ = socket.send(format!("-{error}\r\n").as_bytes());
            listener::discard_request(&socket);
            return self.report_refusals();
        }
        port.stats.connections_received.fetch_add(1, Ordering::Relaxed);
        let client = port.clients.enter(here, here, number_of(&SockRef::from(&stream)));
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
        (self.spawn)(client, Box::pin(open));
    }

    fn report_refusals(&mut self) {
        if self.may_warn() {
            listener::report_refusals(&self.port, &mut self.reported_refusals);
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
