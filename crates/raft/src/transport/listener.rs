//! Accepts the connections of the peer port, and limits how many files strangers can take there.
//!
//! Contract: a connection that does not greet within seconds is closed. When too many have not greeted yet, the oldest one makes room, so
//! that a peer always gets in. gRPC connections beyond their limit are closed at once. Once TLS is required, a connection without
//! it gets a refusal and nothing else. Until then, a [`PlaintextGuard`] decides about its byte streams.

use std::{
    collections::VecDeque,
    io,
    net::SocketAddr,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use kvorum_platform::process::open_file_limit;
use kvorum_proto::peer::{Open, Opened, Relay};
use kvorum_tls::{PeerTls, Stream, begins_handshake};
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    net::{TcpListener, TcpStream},
    sync::{OnceCell, OwnedSemaphorePermit, Semaphore},
    task::{AbortHandle, JoinSet},
    time::{Instant, timeout},
};
use tonic::transport::server::Connected;

use super::{
    Ends, Inbound, PlaintextGuard, framed,
    framed::{GREETING_TIMEOUT, Kind},
    relay,
    tcp::receive,
};

/// Pause after a connection could not be accepted, for example because no file descriptor was free.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

/// How often the log reports that a connection has not proved itself.
const REFUSAL_INTERVAL: Duration = Duration::from_secs(10);

const NEEDS_TLS: &str = "this peer port requires TLS: connect with the cluster's secret";

/// Most files that the peer port takes beside the byte streams of peers. Half of them are for connections that have not greeted yet, and half
/// for gRPC.
pub fn peer_port_files() -> u64 {
    (open_file_limit().unwrap_or(u64::MAX) / 8).clamp(64, 1024)
}

/// Accepts connections at the peer port. It serves the byte streams of peers itself and passes all other connections to
/// tonic as a stream. Everything that it serves ends when it is dropped. Made by
/// [`Host::peer_incoming`](crate::Host::peer_incoming).
pub struct PeerIncoming {
    listener: TcpListener,
    inbound: Inbound,
    /// The connections that have not greeted yet, and the same by age.
    greeting: JoinSet<Option<Greeted>>,
    oldest_first: VecDeque<AbortHandle>,
    streams: JoinSet<()>,
    /// Limit of the connections that have not greeted yet, and of those for gRPC.
    most: usize,
    grpc: Arc<Semaphore>,
    on_relay: Box<dyn Fn(Stream, Relay) + Send>,
    tls: Option<Arc<PeerTls>>,
    guard: Option<Arc<dyn PlaintextGuard>>,
    /// When the log last reported a refusal.
    warned: Option<Instant>,
}

enum Greeted {
    Stream {
        connection: framed::Connection,
        open: Open,
        unknown: bool,
    },
    Grpc(Stream, Ends),
    Relay(Stream, Relay),
    /// The other side has not proved itself, for this reason.
    Stranger(SocketAddr, String),
}

impl PeerIncoming {
    pub(crate) fn new(listener: TcpListener, inbound: Inbound) -> PeerIncoming {
        let most = peer_port_files() as usize / 2;
        PeerIncoming {
            listener,
            inbound,
            greeting: JoinSet::new(),
            oldest_first: VecDeque::new(),
            streams: JoinSet::new(),
            most,
            grpc: Arc::new(Semaphore::new(most)),
            on_relay: Box::new(|_, _| ()),
            tls: None,
            guard: None,
            warned: None,
        }
    }

    /// Sets the credentials of this server. Without them, the port speaks no TLS.
    #[must_use]
    pub fn with_tls(self, tls: Option<Arc<PeerTls>>) -> PeerIncoming {
        PeerIncoming { tls, ..self }
    }

    /// Sets what decides about byte streams without TLS. Without it, all are admitted.
    #[must_use]
    pub fn guarded_by(self, guard: Arc<dyn PlaintextGuard>) -> PeerIncoming {
        PeerIncoming { guard: Some(guard), ..self }
    }

    /// Sets what takes the connections that carry a client. Without it, they are closed.
    #[must_use]
    pub fn on_relay(self, take: impl Fn(Stream, Relay) + Send + 'static) -> PeerIncoming {
        PeerIncoming { on_relay: Box::new(take), ..self }
    }

    /// The stream of connections for tonic.
    pub fn into_stream(self) -> impl futures::Stream<Item = io::Result<GrpcStream>> + Send {
        futures::stream::unfold(self, |mut incoming| async move {
            let stream = incoming.next().await;
            Some((Ok(stream), incoming))
        })
    }

    async fn next(&mut self) -> GrpcStream {
        loop {
            tokio::select! {
                biased;
                Some(greeted) = self.greeting.join_next() => match greeted {
                    Ok(Some(Greeted::Stream { connection, open, unknown })) => {
                        self.streams.spawn(receive(connection, open, unknown, self.inbound.clone()));
                    }
                    Ok(Some(Greeted::Grpc(stream, ends))) => match Arc::clone(&self.grpc).try_acquire_owned() {
                        Ok(place) => return GrpcStream { stream, ends, _place: place },
                        Err(_) => tracing::debug!(most = self.most, "too many gRPC connections; closing one"),
                    },
                    Ok(Some(Greeted::Relay(stream, relay))) => (self.on_relay)(stream, relay),
                    Ok(Some(Greeted::Stranger(from, reason))) => {
                        if self.warned.is_none_or(|at| at.elapsed() >= REFUSAL_INTERVAL) {
                            self.warned = Some(Instant::now());
                            tracing::warn!(%from, reason, "refused a connection to the peer port");
                        }
                    }
                    Ok(None) | Err(_) => {}
                },
                Some(_) = self.streams.join_next() => {}
                accepted = self.listener.accept() => match accepted {
                    Ok((stream, _)) => {
                        self.await_greeting(stream);
                        // Lets the new connection greet, and the one that made room for it close its file.
                        tokio::task::yield_now().await;
                    }
                    Err(error) => {
                        tracing::debug!(%error, "cannot accept a peer connection");
                        tokio::time::sleep(ACCEPT_PAUSE).await;
                    }
                },
            }
        }
    }

    fn await_greeting(&mut self, stream: TcpStream) {
        self.oldest_first.retain(|task| !task.is_finished());
        if self.oldest_first.len() >= self.most
            && let Some(oldest) = self.oldest_first.pop_front()
        {
            oldest.abort();
        }
        self.oldest_first.push_back(self.greeting.spawn(greet(
            stream,
            self.tls.clone(),
            self.guard.clone(),
            self.inbound.clone(),
        )));
    }
}

/// Finds out what kind of connection this is. `None` when it is refused.
async fn greet(
    tcp: TcpStream,
    tls: Option<Arc<PeerTls>>,
    guard: Option<Arc<dyn PlaintextGuard>>,
    inbound: Inbound,
) -> Option<Greeted> {
    // Fails if the connection is already gone.
    let _ = tcp.set_nodelay(true);
    let ends = Ends::of(&tcp).ok()?;
    let from = ends.remote;
    let mut stream = match tls {
        None => Stream::plain(tcp),
        Some(tls) if timeout(GREETING_TIMEOUT, begins_handshake(&tcp)).await.ok()?.ok()? => {
            match timeout(GREETING_TIMEOUT, tls.accept(tcp)).await.unwrap_or_else(|late| Err(late.into())) {
                Ok(stream) => stream,
                Err(error) => return Some(Greeted::Stranger(from, error.to_string())),
            }
        }
        Some(tls) if tls.is_required() => {
            return Some(refuse(Stream::plain(tcp), from, NEEDS_TLS.to_owned()).await);
        }
        Some(tls) => tls.tolerate(tcp),
    };
    let kind = framed::kind_of(&mut stream).await.ok()?;
    // Each gRPC request is checked by itself, because it may carry a password.
    if matches!(kind, Kind::Grpc) {
        return Some(Greeted::Grpc(stream, ends));
    }
    if let Some(guard) = guard.filter(|_| !stream.is_encrypted())
        && let Err(reason) = guard.check_caller(ends).await
    {
        return Some(refuse(stream, from, reason.to_string()).await);
    }
    if matches!(kind, Kind::Relay) {
        return relay::accept(&mut stream).await.ok().map(|relay| Greeted::Relay(stream, relay));
    }
    let unknown = inbound.greeting().is_empty();
    match framed::accept(stream, |open| inbound.evaluate(open)).await {
        Ok((connection, open)) => Some(Greeted::Stream { connection, open, unknown }),
        Err(reason) => {
            tracing::debug!(%reason, "refused a peer connection");
            None
        }
    }
}

/// Only a server understands the reason. Other connections fail at their first bytes.
async fn refuse(stream: Stream, from: SocketAddr, reason: String) -> Greeted {
    let refusal = Opened { refused: reason.clone(), ..Opened::default() };
    let _ = framed::accept(stream, |_| refusal).await;
    Greeted::Stranger(from, reason)
}

/// The connection of a gRPC request, among the request's extensions.
#[derive(Clone, Debug)]
pub struct GrpcCaller {
    /// Its addresses.
    pub ends: Ends,
    /// Whether the caller has authenticated with TLS.
    pub is_encrypted: bool,
    /// The operating system's user of the caller, once a request has needed it.
    pub user: Arc<OnceCell<u32>>,
}

/// A connection for gRPC. It counts against their limit until it is dropped.
pub struct GrpcStream {
    stream: Stream,
    ends: Ends,
    _place: OwnedSemaphorePermit,
}

impl Connected for GrpcStream {
    type ConnectInfo = GrpcCaller;

    fn connect_info(&self) -> GrpcCaller {
        GrpcCaller { ends: self.ends, is_encrypted: self.stream.is_encrypted(), user: Arc::default() }
    }
}

impl AsyncRead for GrpcStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        into: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(cx, into)
    }
}

impl AsyncWrite for GrpcStream {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
