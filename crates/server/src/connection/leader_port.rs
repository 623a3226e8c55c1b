//! The leader port and the unix socket: their connections reach the leader of a standalone cluster, on whichever server it is.
//!
//! Contract: the leader's data port serves such a connection from its first byte to its last, with the client's own address. Another server
//! only copies the bytes. Until a leader has taken the connection, none of its bytes is read, so no command can run twice.

use super::listener::{self, ACCEPT_PAUSE, BACKLOG, Handed};
use crate::monitoring::console::OpenPorts;
use crate::port::admission::Refusal;
use crate::port::allowance::Allowance;
use crate::port::backend::Backend;
use crate::port::route::CLUSTER_DOWN;
use crate::settings::Settings;
use kvorum_cluster::{Mode, ServerId, ShardId, View};
use kvorum_node::{ClientAddresses, Node};
use socket2::SockRef;
use std::fs::Permissions;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::os::fd::AsFd;
use std::os::unix::fs::{FileTypeExt, PermissionsExt};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream, UnixListener, UnixStream};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;

const SHARD: ShardId = ShardId(0);
const NOT_STANDALONE: &str = "ERR leader-port and unixsocket need a cluster in standalone mode";

/// Pause before a leader that has not taken a connection is asked again.
const RETRY_PAUSE: Duration = Duration::from_millis(20);
/// A former leader closes its connections between requests. One that sends nothing for this long probably hangs, and is left.
const SILENCE: Duration = Duration::from_secs(1);
/// How long the leader may take for the last replies when this server stops.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);
/// The buffer of each direction grows from the first size to the second while reads fill it.
const BUFFER_BYTES: (usize, usize) = (1 << 10, 32 << 10);

/// Everything that the connections of a leader port work with.
pub(crate) struct LeaderPort {
    pub(crate) node: Node,
    pub(crate) ports: OpenPorts,
    pub(crate) settings: Arc<Settings>,
    pub(crate) allowance: Arc<Allowance>,
}

/// The way of a connection to the leader.
enum Way {
    Here(mpsc::OwnedPermit<Handed>),
    Relay(ServerId, TcpStream),
}

/// Takes the clients that the leader ports of other servers pass on.
pub(crate) fn take_relays(node: &Node, ports: &OpenPorts) {
    // The ports hold the node.
    let ports = Arc::downgrade(ports);
    node.on_relay(move |stream, addresses| {
        if let Some(place) = ports.upgrade().and_then(|ports| place_at_leader(&ports))
            && let Ok(stream) = stream.into_std()
        {
            place.send(Handed { stream, addresses, is_relayed: true });
        }
    });
}

/// A place in the queue of this server's data port, if its replica leads.
fn place_at_leader(ports: &OpenPorts) -> Option<mpsc::OwnedPermit<Handed>> {
    let port = ports.read().get(&SHARD).cloned()?;
    let replica = port.replica()?;
    let view = replica.view();
    let leads = view.topology.mode == Mode::Standalone && view.leads(replica.id());
    port.hand.get().filter(|_| leads)?.clone().try_reserve_owned().ok()
}

fn leader_of(view: Option<&View>) -> Option<ServerId> {
    let view = view?;
    view.leader(view.topology.shard(SHARD)?).map(|leader| leader.server)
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

impl LeaderPort {
    /// Accepts connections until `stopped` closes, and then waits for the last replies.
    pub(crate) async fn listen(
        self,
        (tcp, unix): (Option<TcpListener>, Option<UnixListener>),
        mut stopped: watch::Receiver<()>,
    ) {
        let (port, mut connections) = (Arc::new(self), JoinSet::new());
        loop {
            let accepted = tokio::select! {
                _ = stopped.changed() => break,
                Some(_) = connections.join_next() => Ok(()),
                Some(accepted) = async { Some(tcp.as_ref()?.accept().await) } => accepted.map(|(stream, client)| {
                    connections.spawn(Arc::clone(&port).serve_tcp(stream, client, stopped.clone()));
                }),
                Some(accepted) = async { Some(unix.as_ref()?.accept().await) } => accepted.map(|(stream, _)| {
                    connections.spawn(Arc::clone(&port).serve_unix(stream, stopped.clone()));
                }),
            };
            if accepted.is_err() {
                tokio::time::sleep(ACCEPT_PAUSE).await;
            }
        }
        drop(tcp);
        if unix.is_some() {
            let _ = std::fs::remove_file(&port.settings.start.unixsocket);
        }
        drop(unix);
        let drained = async { while connections.join_next().await.is_some() {} };
        let _ = tokio::time::timeout(DRAIN_TIMEOUT, drained).await;
    }

    async fn serve_tcp(
        self: Arc<Self>,
        mut stream: TcpStream,
        client: SocketAddr,
        stopped: watch::Receiver<()>,
    ) {
        let Ok(local) = stream.local_addr() else { return };
        let addresses = ClientAddresses { client, local };
        match self.admit(&stream, addresses, true, stopped.clone()).await {
            Some((Way::Here(place), files)) => {
                // The data port counts the connection from now on.
                drop(files);
                if let Ok(stream) = stream.into_std() {
                    place.send(Handed { stream, addresses, is_relayed: false });
                }
            }
            Some((Way::Relay(server, leader), _files)) => {
                listener::keep_alive(&stream, &self.settings);
                self.relay(stream.split(), (server, leader), stopped).await;
            }
            None => {}
        }
    }

    /// A data port serves only TCP, so this connection is relayed even when this server leads.
    async fn serve_unix(self: Arc<Self>, mut stream: UnixStream, stopped: watch::Receiver<()>) {
        let here = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
        let addresses = ClientAddresses { client: here, local: here };
        if let Some((Way::Relay(server, leader), _files)) =
            self.admit(&stream, addresses, false, stopped.clone()).await
        {
            self.relay(stream.split(), (server, leader), stopped).await;
        }
    }

    /// Waits until a leader takes the client. Otherwise sends it an error.
    async fn admit(
        &self,
        stream: &impl AsFd,
        addresses: ClientAddresses,
        is_tcp: bool,
        mut stopped: watch::Receiver<()>,
    ) -> Option<(Way, [OpenFile<'_>; 2])> {
        let reserved =
            self.settings.rules().reserved(addresses.client.ip(), self.allowance.most_connections());
        let file = || self.allowance.take_file(reserved).then(|| OpenFile(&self.allowance));
        let way = async {
            let files = [file().ok_or(Refusal::Files.text())?, file().ok_or(Refusal::Files.text())?];
            let hold = Duration::from_millis(self.settings.failover_hold_ms.get()).max(SILENCE);
            tokio::select! {
                way = self.find_way(addresses, is_tcp) => Ok((way?, files)),
                () = tokio::time::sleep(hold) => Err(CLUSTER_DOWN),
                _ = stopped.changed() => Err(CLUSTER_DOWN),
            }
        };
        way.await.inspect_err(|error: &&str| listener::refuse(SockRef::from(stream), error)).ok()
    }

    async fn find_way(&self, addresses: ClientAddresses, is_tcp: bool) -> Result<Way, &'static str> {
        loop {
            if let Some(place) = place_at_leader(&self.ports).filter(|_| is_tcp) {
                return Ok(Way::Here(place));
            }
            let view = self.node.view();
            if view.as_ref().is_some_and(|view| view.topology.mode != Mode::Standalone) {
                return Err(NOT_STANDALONE);
            }
            let leader = leader_of(view.as_deref());
            let attempt = async {
                let Some((view, server)) = view.as_ref().zip(leader) else {
                    return std::future::pending().await;
                };
                let relay = self.node.open_relay(&view.topology, server, addresses).await;
                if relay.is_err() {
                    tokio::time::sleep(RETRY_PAUSE).await;
                }
                relay.map(|stream| Way::Relay(server, stream))
            };
            tokio::select! {
                way = attempt => if let Ok(way) = way { return Ok(way) },
                () = self.leader_differs(leader) => {}
            }
        }
    }

    async fn leader_differs(&self, leader: Option<ServerId>) {
        let has_stopped =
            self.node.views().wait_for(|view| leader_of(view.as_deref()) != leader).await.is_err();
        if has_stopped {
            std::future::pending().await
        }
    }

    /// Copies bytes both ways until the leader closes the connection, or is replaced and stays silent.
    async fn relay(
        &self,
        (mut requests, mut replies): (impl AsyncRead + Unpin, impl AsyncWrite + Unpin),
        (server, mut leader): (ServerId, TcpStream),
        mut stopped: watch::Receiver<()>,
    ) {
        listener::keep_alive(&leader, &self.settings);
        let (mut from_leader, mut to_leader) = leader.split();
        let has_replied = AtomicBool::new(false);
        let sending = async {
            tokio::select! {
                _ = copy(&mut requests, &mut to_leader, || ()) => {}
                _ = stopped.changed() => {}
            }
            // The leader answers what it has got, and closes.
            let _ = to_leader.shutdown().await;
            std::future::pending().await
        };
        let hangs = async {
            loop {
                self.leader_differs(Some(server)).await;
                has_replied.store(false, Ordering::Relaxed);
                tokio::time::sleep(SILENCE).await;
                if !has_replied.load(Ordering::Relaxed)
                    && leader_of(self.node.view().as_deref()) != Some(server)
                {
                    break;
                }
            }
        };
        tokio::select! {
            _ = copy(&mut from_leader, &mut replies, || has_replied.store(true, Ordering::Relaxed)) => {}
            () = sending => {}
            () = hangs => {}
        }
    }
}

/// Counts against the open files of all clients until it is dropped.
struct OpenFile<'a>(&'a Allowance);

impl Drop for OpenFile<'_> {
    fn drop(&mut self) {
        self.0.return_file();
    }
}

/// Copies until `from` ends. Most connections of a pool are idle, so the buffer begins small.
async fn copy(
    from: &mut (impl AsyncRead + Unpin),
    to: &mut (impl AsyncWrite + Unpin),
    on_bytes: impl Fn(),
) -> io::Result<()> {
    let mut buffer = vec![0; BUFFER_BYTES.0];
    loop {
        let read = from.read(&mut buffer).await?;
        if read == 0 {
            return Ok(());
        }
        on_bytes();
        to.write_all(&buffer[..read]).await?;
        if read == buffer.len() {
            buffer.resize(BUFFER_BYTES.1.min(2 * read), 0);
        }
    }
}
