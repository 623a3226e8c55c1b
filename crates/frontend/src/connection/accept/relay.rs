//! Compatibility with clusters below feature level 3, which have no links: the standalone endpoint and the
//! stand-in base port relay each connection to the first shard's leader, as version 0.2 does. A connection
//! that was relayed before the upgrade finished stays relayed.
//!
//! Contract: the leader's data port serves such a connection from its first byte to its last, with the client's own address. Another server
//! only copies the bytes. A client's TLS ends at the server that it has connected to, whose certificate it expects. Until a leader has
//! taken the connection, none of its requests is read, so no command can run twice.

use super::listener;
use crate::command::Export;
use crate::connection::takeover::export::send_to_endpoint;
use crate::limits::admission::{Refusal, Rules};
use crate::limits::allowance::Allowance;
use crate::port::ServerContext;
use crate::port::backend::Backend;
use crate::port::backend::vacancy::PortBackend;
use crate::port::server::tls::{NEEDS_TLS, negotiate};
use crate::port::state::{Handed, OpenPorts, PortState};
use crate::route::CLUSTER_DOWN;
use futures::FutureExt;
use kvorum_cluster::{Feature, FeatureLevel, Mode, ServerId, View};
use kvorum_node::{ClientAddresses, Node};
use kvorum_tls::Stream;
use socket2::SockRef;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpStream, UnixStream};
use tokio::sync::{mpsc, watch};

/// Pause before a leader that has not taken a connection is asked again.
const RETRY_PAUSE: Duration = Duration::from_millis(20);
/// A former leader closes its connections between requests. One that sends nothing for this long probably hangs, and is left.
const SILENCE: Duration = Duration::from_secs(1);
/// The buffer of each direction grows from the first size to the second while reads fill it.
const BUFFER_BYTES: (usize, usize) = (1 << 10, 32 << 10);

/// Relays the connections of one listener.
pub(crate) struct LeaderRelay {
    pub(crate) node: Node,
    pub(crate) ports: OpenPorts,
    pub(crate) server: Arc<ServerContext>,
    /// Whether it stands in for a data port at the base port.
    pub(crate) is_base_port: bool,
}

/// The way of a connection to the leader.
enum Way {
    Here(mpsc::OwnedPermit<Handed>),
    Relay(ServerId, Stream),
}

/// Takes the clients that the leader ports of other servers pass on.
pub(crate) fn take_relays(node: &Node, ports: &OpenPorts) {
    // The ports hold the node.
    let ports = Arc::downgrade(ports);
    node.on_relay(move |stream, addresses| {
        let (Some(ports), Ok(stream)) = (ports.upgrade(), stream.park()) else { return };
        if let Some(options) = addresses.export {
            let shard = leading_port(&ports)
                .and_then(|port| crate::connection::context(&port, &port.replica()).shard());
            if let Some(shard) = shard {
                shard.runtime().spawn(send_to_endpoint(shard.clone(), Export::from_bits(options), stream));
            }
        } else if let Some(place) = place_at_leader(&ports) {
            place.send(Handed { stream, addresses, is_relayed: true });
        }
    });
}

/// A place in the queue of the [`leading_port`].
fn place_at_leader(ports: &OpenPorts) -> Option<mpsc::OwnedPermit<Handed>> {
    leading_port(ports)?.hand.get()?.clone().try_reserve_owned().ok()
}

/// The first shard's data port, if its replica on this server leads.
fn leading_port(ports: &OpenPorts) -> Option<Arc<PortState<PortBackend>>> {
    let port = ports.read().iter().find_map(|(shard, port)| {
        let is_first = port.replica()?.view().topology.shards[0].id == *shard;
        is_first.then(|| Arc::clone(port))
    })?;
    let replica = port.replica()?;
    replica.view().leads(replica.id()).then_some(port)
}

pub(in crate::connection) fn leader_of(view: Option<&View>) -> Option<ServerId> {
    let view = view?;
    view.leader(view.topology.shards.first()?).map(|leader| leader.server)
}

impl LeaderRelay {
    /// Whether a new connection must be relayed, because the cluster has no links yet.
    pub(in crate::connection) fn is_needed(&self) -> bool {
        self.node.view().is_some_and(|view| {
            !view.topology.level.supports(Feature::Sessions)
                && (self.is_base_port || view.topology.mode == Mode::Standalone)
        })
    }

    pub(in crate::connection) async fn serve_tcp(
        self: Arc<Self>,
        tcp: TcpStream,
        client: SocketAddr,
        mut stopped: watch::Receiver<()>,
    ) {
        let files = match self.take_files(client) {
            Ok(files) => files,
            Err(refusal) => return listener::turn_away(tcp, &self.server, refusal.text()),
        };
        let Ok(local) = tcp.local_addr() else { return };
        let stream = tokio::select! {
            stream = negotiate(tcp, &self.server.tls, NEEDS_TLS) => stream,
            _ = stopped.changed() => None,
        };
        let Some(stream) = stream else { return };
        let addresses = ClientAddresses { client, local, is_encrypted: stream.is_encrypted(), export: None };
        match Box::pin(self.await_leader(addresses, true, stopped.clone())).await {
            Ok(Way::Here(place)) => {
                // The data port counts the connection from now on.
                drop(files);
                if let Ok(stream) = stream.park() {
                    place.send(Handed { stream, addresses, is_relayed: false });
                }
            }
            Ok(Way::Relay(server, leader)) => {
                listener::keep_alive(stream.tcp(), &self.server.settings);
                self.relay(stream.into_split(), (server, leader), stopped).await;
            }
            Err(error) => listener::refuse(&stream, error),
        }
    }

    /// A data port serves only TCP, so this connection is relayed even when this server leads.
    pub(in crate::connection) async fn serve_unix(
        self: Arc<Self>,
        mut stream: UnixStream,
        stopped: watch::Receiver<()>,
    ) {
        let here = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
        let (addresses, files) = (
            ClientAddresses { client: here, local: here, is_encrypted: false, export: None },
            self.take_files(here),
        );
        let way = match files {
            Ok(_) => Box::pin(self.await_leader(addresses, false, stopped.clone())).await,
            Err(refusal) => Err(refusal.text()),
        };
        match way {
            Ok(Way::Relay(server, leader)) => self.relay(stream.split(), (server, leader), stopped).await,
            Ok(Way::Here(_)) => {}
            Err(error) => {
                let _ = stream.write_all(format!("-{error}\r\n").as_bytes()).await;
                listener::discard_request(&SockRef::from(&stream));
            }
        }
    }

    /// The files of a client and of its relay, if the server has them to spare.
    fn take_files(&self, client: SocketAddr) -> Result<[OpenFile<'_>; 2], Refusal> {
        let reserved =
            Rules::of(&self.server.settings).reserved(client.ip(), self.server.allowance.most_connections());
        let file = || self.server.allowance.take_file(reserved).map(|()| OpenFile(&self.server.allowance));
        Ok([file()?, file()?])
    }

    /// Waits until a leader takes the client, or returns the error for it.
    async fn await_leader(
        &self,
        addresses: ClientAddresses,
        is_tcp: bool,
        mut stopped: watch::Receiver<()>,
    ) -> Result<Way, &'static str> {
        let hold = self.server.settings.failover_hold().max(SILENCE);
        tokio::select! {
            way = self.find_way(addresses, is_tcp) => Ok(way),
            () = tokio::time::sleep(hold) => Err(CLUSTER_DOWN),
            _ = stopped.changed() => Err(CLUSTER_DOWN),
        }
    }

    async fn find_way(&self, addresses: ClientAddresses, is_tcp: bool) -> Way {
        loop {
            let view = self.node.view();
            if let Some(place) = place_at_leader(&self.ports).filter(|_| is_tcp) {
                return Way::Here(place);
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
                way = attempt => if let Ok(way) = way { return way },
                () = self.await_view(|view| leader_of(view) != leader) => {}
            }
        }
    }

    /// Resolves when the view meets a condition.
    async fn await_view(&self, is_met: impl Fn(Option<&View>) -> bool) {
        let has_stopped = self.node.views().wait_for(|view| is_met(view.as_deref())).await.is_err();
        if has_stopped {
            std::future::pending().await
        }
    }

    /// Copies bytes both ways until the leader closes the connection, or stays silent while replaced or unreachable.
    async fn relay(
        &self,
        (mut requests, mut replies): (impl AsyncRead + Unpin, impl AsyncWrite + Unpin),
        (server, leader): (ServerId, Stream),
        mut stopped: watch::Receiver<()>,
    ) {
        listener::keep_alive(leader.tcp(), &self.server.settings);
        let (mut from_leader, mut to_leader) = leader.into_split();
        let has_replied = AtomicBool::new(false);
        let sending = async {
            tokio::select! {
                _ = copy(&mut requests, &mut to_leader, &self.server.allowance, || ()) => {}
                _ = stopped.changed() => {}
            }
            // The leader answers what it has got, and closes.
            let _ = to_leader.shutdown().await;
            std::future::pending().await
        };
        let is_lost = |view: Option<&View>| {
            leader_of(view) != Some(server) || view.is_some_and(|view| view.silent.contains(&server))
        };
        let hangs = async {
            loop {
                self.await_view(is_lost).await;
                has_replied.store(false, Ordering::Relaxed);
                tokio::time::sleep(SILENCE).await;
                if !has_replied.load(Ordering::Relaxed) && is_lost(self.node.view().as_deref()) {
                    break;
                }
            }
        };
        tokio::select! {
            _ = copy(&mut from_leader, &mut replies, &self.server.allowance, || has_replied.store(true, Ordering::Relaxed)) => {}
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

/// Copies until `from` ends. Most connections of a pool are idle, so the buffer begins small. It shrinks again while
/// memory for clients is scarce, and does not grow while half of that is taken.
async fn copy(
    from: &mut (impl AsyncRead + Unpin),
    to: &mut (impl AsyncWrite + Unpin),
    allowance: &Allowance,
    on_bytes: impl Fn(),
) -> io::Result<()> {
    let mut buffer = vec![0; BUFFER_BYTES.0];
    let mut reserved = allowance.reservation();
    loop {
        let mut read = from.read(&mut buffer).await?;
        if read == 0 {
            return Ok(());
        }
        on_bytes();
        // The buffer grows before the write, so that a reply and its invalidations stay together.
        let mut outcome = Ok(());
        while read == buffer.len() && read < BUFFER_BYTES.1 && !allowance.exceeds_quarters(2) {
            buffer.resize(2 * read, 0);
            reserved.set(buffer.len() as u64);
            if let Some(more) = from.read(&mut buffer[read..]).now_or_never() {
                outcome = more.map(|more| read += more);
            }
        }
        to.write_all(&buffer[..read]).await?;
        outcome?;
        if buffer.len() > BUFFER_BYTES.0 && allowance.exceeds_quarters(1) {
            buffer = vec![0; BUFFER_BYTES.0];
            reserved.set(0);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::limits::allowance::Shares;
    use kvorum_node::{MemoryPool, MemoryUse};
    use std::cell::Cell;

    #[test]
    fn relays_to_slow_readers_share_half_of_the_memory_for_clients() {
        let pool = MemoryPool::default();
        let allowance = Allowance::new(pool.clone());
        allowance.set(Shares { connections: 0, client_bytes: 0, spare_bytes: 1 << 20, request_bytes: 0 });
        let relay = async || {
            let (mut to, _reader) = tokio::io::duplex(1);
            copy(&mut tokio::io::repeat(0), &mut to, &allowance, || ()).await
        };
        let mut relays: Vec<_> = (0..100).map(|_| Box::pin(relay())).collect();
        assert!(relays.iter_mut().all(|relay| relay.now_or_never().is_none()));
        assert!((512 << 10..=544 << 10).contains(&pool.used(MemoryUse::Clients)));
        drop(relays);
        assert_eq!(pool.used(MemoryUse::Clients), 0);
    }

    #[tokio::test]
    async fn a_relay_does_not_split_bytes_that_arrived_together() {
        for (bytes, expected_writes) in [(BUFFER_BYTES.0, 1), (5000, 1), (BUFFER_BYTES.1 + 1, 2)] {
            let sent: Vec<u8> = (0..251).cycle().take(bytes).collect();
            let mut received = Vec::new();
            let writes = Cell::new(0);
            copy(&mut sent.as_slice(), &mut received, &Allowance::default(), || writes.set(writes.get() + 1))
                .await
                .unwrap();
            assert_eq!(writes.get(), expected_writes, "{bytes} bytes");
            assert_eq!(received, sent);
        }
    }
}
