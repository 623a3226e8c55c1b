//! The real transport: TCP connections of three kinds to each peer.
//!
//! The *append* and the *control* connection are bare byte streams (`framed.rs`). Each has a task that keeps it up: the
//! task connects again after a short, growing pause, and looks the address up again each time. When a connection
//! breaks, all its requests in flight fail at once. The *snapshot* connection is a tonic channel that connects when it
//! is used. There is one append connection for each thread of groups ([`Threads`](crate::Threads)).
//!
//! The receiving side is [`PeerIncoming`](super::PeerIncoming), which serves the byte streams and leaves all other connections to tonic, and
//! [`PeerService`], a tonic service. The owner of the peer port mounts both.

use std::{
    collections::{BTreeMap, HashMap},
    sync::{
        Arc, OnceLock,
        atomic::{AtomicU64, AtomicUsize, Ordering},
    },
    time::Duration,
};

use futures::{FutureExt, future::BoxFuture};
use kvorum_proto::{
    peer::{self, Frame, Question, open::Lane as LaneKind, peer_client::PeerClient, peer_server::PeerServer},
    raft,
};
use parking_lot::Mutex;
use prost::Message;
use tokio::{
    runtime::Handle,
    sync::{oneshot, watch},
    task::{AbortHandle, JoinSet},
};
use tonic::{
    Request, Response, Status,
    metadata::MetadataMap,
    transport::{Channel, Endpoint},
};

use super::{
    AddressBook, Answer, Append, Connector, Departure, FRAME_BYTES, Inbound, Link, LinkDirection, LinkError,
    Replies, Transport,
    error::ConnectionError,
    framed::{self, Outbox},
    frames::{self, FrameAssembler, UnsentFrames},
};

/// Bytes that HTTP/2 lets one stream, and all streams of a connection together, have in flight.
const STREAM_WINDOW: u32 = 4 << 20;
const CONNECTION_WINDOW: u32 = 8 << 20;

/// Control requests of one peer that may be processed at the same time. Further ones get no answer: after a stall there
/// are many, and all of them are late.
const CONTROL_REQUESTS: usize = 1024;

const CLUSTER_KEY: &str = "kvorum-cluster";
const FROM_KEY: &str = "kvorum-from";
const TO_KEY: &str = "kvorum-to";

/// Settings of a [`TcpTransport`].
#[derive(Clone, Debug)]
pub struct TcpConfig {
    /// Longest time for looking up an address and connecting to it. Default 1 s.
    pub connect_timeout: Duration,
    /// First and longest pause before connecting again. The pause doubles each time. Default 25 ms and 400 ms.
    pub reconnect_pause: (Duration, Duration),
    /// For the snapshot connection while it is used: the time without a sign of life after which the peer is asked for
    /// one, and the time that the peer has to answer. Default 500 ms and 1 s.
    pub keep_alive: (Duration, Duration),
}

impl Default for TcpConfig {
    fn default() -> TcpConfig {
        TcpConfig {
            connect_timeout: Duration::from_secs(1),
            reconnect_pause: (Duration::from_millis(25), Duration::from_millis(400)),
            keep_alive: (Duration::from_millis(500), Duration::from_secs(1)),
        }
    }
}

/// Links over TCP.
pub struct TcpTransport {
    config: TcpConfig,
    connector: Connector,
    book: AddressBook,
    inbound: OnceLock<Inbound>,
    /// By server and address.
    links: Mutex<HashMap<(u64, String), Arc<TcpLink>>>,
}

impl TcpTransport {
    /// A transport without links, which connects to the announced addresses.
    pub fn new(config: TcpConfig) -> TcpTransport {
        let connector = Connector::new(config.connect_timeout, BTreeMap::new());
        TcpTransport::with_connector(config, connector)
    }

    /// Like [`TcpTransport::new`], with the given connector. The connector's time-out applies, not the one in `config`.
    pub fn with_connector(config: TcpConfig, connector: Connector) -> TcpTransport {
        TcpTransport {
            config,
            connector,
            book: AddressBook::default(),
            inbound: OnceLock::new(),
            links: Mutex::default(),
        }
    }

    /// Connects to servers at the addresses in this book, as far as it has them.
    #[must_use]
    pub fn with_book(self, book: AddressBook) -> TcpTransport {
        TcpTransport { book, ..self }
    }
}

impl Transport for TcpTransport {
    fn start(&self, inbound: Inbound) {
        // A transport serves one host; a second start would be a second host and is ignored.
        let _ = self.inbound.set(inbound);
    }

    fn link(&self, server: u64, addr: &str) -> Arc<dyn Link> {
        let mut links = self.links.lock();
        // A link to an old address is removed as soon as it is no longer in use.
        links.retain(|(other, old), link| *other != server || old == addr || Arc::strong_count(link) > 1);
        if let Some(link) = links.get(&(server, addr.to_owned())) {
            return link.clone();
        }
        let inbound = self.inbound.get().cloned().unwrap_or_default();
        let target = Target {
            server,
            addr: addr.to_owned(),
            config: self.config.clone(),
            connector: self.connector.clone(),
            book: self.book.clone(),
            inbound,
        };
        let link = Arc::new(TcpLink::open(target));
        links.insert((server, addr.to_owned()), link.clone());
        link
    }

    fn release_links(&self, has_left: &dyn Fn(u64) -> bool) {
        self.links.lock().retain(|(server, addr), link| {
            let is_needed = !has_left(*server) || Arc::strong_count(link) > 1;
            if !is_needed {
                tracing::info!(server, addr, "closing the link to a former member");
            }
            is_needed
        });
    }

    fn stop(&self) {
        for link in self.links.lock().drain() {
            link.1.close();
        }
    }
}

/// A peer, with the settings and the identity of this server for connecting to it.
struct Target {
    server: u64,
    addr: String,
    config: TcpConfig,
    connector: Connector,
    book: AddressBook,
    inbound: Inbound,
}

impl Target {
    fn current_addr(&self) -> String {
        self.book.address_of(self.server, &self.addr)
    }

    /// The tonic endpoint. It has no time-out for connecting, because the connector has one.
    fn endpoint(&self, addr: &str) -> Result<Endpoint, tonic::transport::Error> {
        let (interval, timeout) = self.config.keep_alive;
        Ok(Endpoint::from_shared(format!("http://{addr}"))?
            .initial_stream_window_size(STREAM_WINDOW)
            .initial_connection_window_size(CONNECTION_WINDOW)
            .http2_keep_alive_interval(interval)
            .keep_alive_timeout(timeout))
    }

    async fn connect(&self, lane: LaneKind, place: u32) -> Result<framed::Connection, ConnectionError> {
        let stream = self.connector.connect(&self.current_addr()).await?;
        let (connection, opened) = framed::open(stream, &self.open(lane, place)).await?;
        let peer::Opened { refused, greeting, forgot } = opened;
        if !forgot.is_empty() {
            self.inbound.on_data_loss(&forgot);
        }
        if !refused.is_empty() {
            return Err(ConnectionError::Refused(refused));
        }
        if greeting.is_empty() && !self.inbound.greeting().is_empty() {
            return Err(ConnectionError::NoGreeting);
        }
        // A peer that is not trusted learns the reason when it connects to this server itself.
        self.inbound.meet(self.server, &greeting)?;
        Ok(connection.on(runtime(&self.inbound, lane, place))?)
    }

    /// The greeting on a byte stream. It names this server and the server that is meant.
    fn open(&self, lane: LaneKind, place: u32) -> peer::Open {
        let (from, cluster) = self.inbound.identity().get();
        let (cluster, greeting) = (cluster.to_string(), self.inbound.greeting());
        peer::Open { lane: lane.into(), cluster, from, to: self.server, greeting, place }
    }

    /// Adds the same facts to a gRPC call, as metadata.
    fn address<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        let (from, cluster) = self.inbound.identity().get();
        let metadata = request.metadata_mut();
        metadata.insert(FROM_KEY, from.into());
        metadata.insert(TO_KEY, self.server.into());
        if let Ok(cluster) = cluster.parse() {
            metadata.insert(CLUSTER_KEY, cluster);
        }
        request
    }
}

/// The runtime for a connection from or to this place of a peer; `None` for the current one.
fn runtime(inbound: &Inbound, lane: LaneKind, place: u32) -> Option<&Handle> {
    match lane {
        LaneKind::Append => inbound.threads().beside(place),
        LaneKind::Control | LaneKind::Unspecified => inbound.threads().heartbeats.as_ref(),
    }
}

/// Runs a connection until it is over, or until this future is dropped. Returns the reason for the end.
async fn run_on(
    runtime: Option<&Handle>,
    connection: impl Future<Output = ConnectionError> + Send + 'static,
) -> ConnectionError {
    let Some(runtime) = runtime else { return connection.await };
    let mut there = JoinSet::new();
    there.spawn_on(connection, runtime);
    match there.join_next().await {
        Some(Ok(reason)) => reason,
        _ => ConnectionError::Shutdown,
    }
}

struct TcpLink {
    target: Arc<Target>,
    /// Connects when it is first used, and again after it broke.
    snapshots: Mutex<Option<(String, Channel)>>,
    /// One for each thread of groups.
    append: Vec<Arc<StreamSender<peer::Reply>>>,
    control: Arc<StreamSender<peer::Answer>>,
    keepers: Vec<AbortHandle>,
}

/// The sending end of a byte stream to a peer. `A` is the type of the answers on it.
struct StreamSender<A: Answered> {
    /// The thread whose groups use it.
    place: u32,
    state: watch::Sender<State>,
    /// The requests that wait for an answer, by request number.
    pending: Mutex<BTreeMap<u64, A::Waiting>>,
    next_request: AtomicU64,
    /// Held while a frame waits for room. The lock is fair, so groups take turns on a busy connection.
    turn: tokio::sync::Mutex<()>,
}

#[derive(Clone)]
enum State {
    Connecting,
    /// Not connected until the next attempt.
    Down,
    Up(Outbox),
}

/// A message that answers a request.
trait Answered: Message + Default + 'static {
    /// Gets the answer. If it is dropped without one, the request has failed.
    type Waiting: Send + 'static;
    const LANE: LaneKind;
    /// The number of the request.
    fn number(&self) -> u64;
    /// Passes the answer on.
    fn give(self, waiting: Self::Waiting);
}

impl Answered for peer::Reply {
    type Waiting = Answer;
    const LANE: LaneKind = LaneKind::Append;

    fn number(&self) -> u64 {
        self.request
    }

    fn give(self, waiting: Answer) {
        waiting.give(Ok(self.append.unwrap_or_default()));
    }
}

impl Answered for peer::Answer {
    type Waiting = oneshot::Sender<peer::ControlReply>;
    const LANE: LaneKind = LaneKind::Control;

    fn number(&self) -> u64 {
        self.request
    }

    fn give(self, waiting: oneshot::Sender<peer::ControlReply>) {
        // Fails if the request is no longer awaited.
        let _ = waiting.send(self.control.unwrap_or_default());
    }
}

impl<A: Answered> StreamSender<A> {
    fn new(place: u32) -> Arc<StreamSender<A>> {
        Arc::new(StreamSender {
            place,
            state: watch::Sender::new(State::Connecting),
            pending: Mutex::default(),
            next_request: AtomicU64::new(1),
            turn: tokio::sync::Mutex::default(),
        })
    }

    /// Draws a request number, under which `waiting` gets the answer.
    fn expect(&self, waiting: A::Waiting) -> u64 {
        let number = self.next_request.fetch_add(1, Ordering::Relaxed);
        self.pending.lock().insert(number, waiting);
        number
    }

    /// Takes back what waits for the answer to a request.
    fn forget(&self, number: u64) -> Option<A::Waiting> {
        self.pending.lock().remove(&number)
    }

    /// The connection, if it is up.
    fn connection(&self) -> Result<Outbox, LinkError> {
        match &*self.state.borrow() {
            State::Up(outbox) => Ok(outbox.clone()),
            State::Connecting | State::Down => Err(LinkError::not_sent("connecting")),
        }
    }

    /// Like [`StreamSender::connection`], but waits for a running attempt to connect.
    async fn connected(&self) -> Result<Outbox, LinkError> {
        let mut state = self.state.subscribe();
        // Fails only when the sender is gone, and `self` holds it.
        let _ = state.wait_for(|state| !matches!(state, State::Connecting)).await;
        self.connection()
    }

    /// Keeps the connection up until this task is aborted.
    async fn keep_connected(self: Arc<Self>, target: Arc<Target>) {
        let (first_pause, longest_pause) = target.config.reconnect_pause;
        let (server, lane) = (target.server, A::LANE.as_str_name());
        let mut pause = first_pause;
        let mut warned = false;
        loop {
            let addr = target.current_addr();
            self.state.send_replace(State::Connecting);
            match target.connect(A::LANE, self.place).await {
                Ok(connection) => {
                    pause = first_pause;
                    warned = false;
                    tracing::info!(server, addr, lane, "connected to peer");
                    target.inbound.census.add(server, LinkDirection::Outbound, &connection);
                    self.state.send_replace(State::Up(connection.outbox()));
                    let this = self.clone();
                    let running = connection.run(move |message: &[u8]| this.deliver(message));
                    let runtime = runtime(&target.inbound, A::LANE, self.place);
                    let began = tokio::time::Instant::now();
                    let reason = run_on(runtime, running).await;
                    // Requests that wait for an answer fail now.
                    self.close();
                    tracing::info!(server, addr, lane, %reason, "lost the connection to peer");
                    // At once, or the peer takes this server for dead.
                    if began.elapsed() > longest_pause {
                        continue;
                    }
                }
                Err(reason) => {
                    self.state.send_replace(State::Down);
                    // Warn once per outage, because a peer that is down would fill the log.
                    if !warned {
                        tracing::warn!(server, addr, lane, %reason, "cannot connect to peer");
                        warned = true;
                    }
                }
            }
            tokio::time::sleep(pause).await;
            pause = (pause * 2).min(longest_pause);
        }
    }

    /// Marks the connection as down, and fails the requests that wait for an answer.
    fn close(&self) {
        self.state.send_replace(State::Down);
        // Dropped outside of the lock, because that tells the senders, and they may send again.
        let pending = std::mem::take(&mut *self.pending.lock());
        drop(pending);
    }

    /// Passes an answer to the request that waits for it.
    fn deliver(&self, message: &[u8]) -> Result<(), ConnectionError> {
        let answer = A::decode(message)?;
        if let Some(waiting) = self.forget(answer.number()) {
            answer.give(waiting);
        }
        Ok(())
    }
}

impl TcpLink {
    fn open(target: Target) -> TcpLink {
        let target = Arc::new(target);
        let threads = u32::try_from(target.inbound.threads().groups.len()).unwrap_or(1).max(1);
        let (append, control): (Vec<_>, _) =
            ((0..threads).map(StreamSender::new).collect(), StreamSender::new(0));
        let mut keepers = vec![tokio::spawn(control.clone().keep_connected(target.clone())).abort_handle()];
        for lane in &append {
            keepers.push(tokio::spawn(lane.clone().keep_connected(target.clone())).abort_handle());
        }
        TcpLink { target, snapshots: Mutex::default(), append, control, keepers }
    }

    /// The channel for snapshots to the server's current address; `None` if that is no peer address.
    fn snapshot_channel(&self) -> Option<Channel> {
        let (addr, mut kept) = (self.target.current_addr(), self.snapshots.lock());
        if kept.as_ref().is_none_or(|(known, _)| *known != addr) {
            let channel =
                self.target.endpoint(&addr).ok()?.connect_with_connector_lazy(self.target.connector.clone());
            *kept = Some((addr, channel));
        }
        kept.as_ref().map(|(_, channel)| channel.clone())
    }

    fn close(&self) {
        for keeper in &self.keepers {
            keeper.abort();
        }
        self.append.iter().for_each(|lane| lane.close());
        self.control.close();
    }
}

impl Drop for TcpLink {
    fn drop(&mut self) {
        self.close();
    }
}

impl Link for TcpLink {
    fn control(
        &self,
        request: peer::ControlRequest,
        timeout: Duration,
    ) -> BoxFuture<'static, Result<peer::ControlReply, LinkError>> {
        let lane = self.control.clone();
        let asking = async move {
            let connection = lane.connected().await?;
            let (sender, reply) = oneshot::channel();
            let number = lane.expect(sender);
            let _forget = Forget { lane: lane.clone(), number: Some(number) };
            // A control request that does not leave at once would be late.
            if !connection.has_room() {
                return Err(LinkError::not_sent("the send queue is full"));
            }
            if !connection.push(&Question { request: number, control: Some(request) }) {
                return Err(LinkError::interrupted("connection lost"));
            }
            reply.await.map_err(|_| LinkError::interrupted("connection lost"))
        };
        async move { tokio::time::timeout(timeout, asking).await.unwrap_or(Err(LinkError::TimedOut(timeout))) }
            .boxed()
    }

    fn snapshot(
        &self,
        request: peer::SnapshotRequest,
        timeout: Duration,
    ) -> BoxFuture<'static, Result<peer::SnapshotReply, LinkError>> {
        let channel = self.snapshot_channel();
        let request = self.target.address(request);
        async move {
            let channel = channel.ok_or_else(|| LinkError::not_sent("invalid peer address"))?;
            let mut client = PeerClient::new(channel);
            match tokio::time::timeout(timeout, client.snapshot(request)).await {
                Ok(Ok(reply)) => Ok(reply.into_inner()),
                Ok(Err(status)) => Err(LinkError::interrupted(status_text(&status))),
                Err(_) => Err(LinkError::TimedOut(timeout)),
            }
        }
        .boxed()
    }

    fn append(&self, append: Append, answer: Answer) -> Result<Option<Departure>, LinkError> {
        let refuse = |answer: Answer, error| {
            answer.cancel();
            Err(error)
        };
        let lane = &self.append[self.target.inbound.threads().place_of(append.group)];
        let connection = match lane.connection() {
            Ok(connection) => connection,
            Err(error) => return refuse(answer, error),
        };
        let number = lane.expect(answer);
        let Append { group, to, stream, request } = append;
        let address = Frame { group, to, stream, request: number, content: None };
        let length = request.encoded_len();
        let has_room = connection.carries(group);
        // A large request goes in parts, so that other groups can send between them.
        if length > FRAME_BYTES || !has_room || lane.turn.try_lock().is_err() {
            return Ok(Some(send_in_turn(lane, connection, number, UnsentFrames::new(address, &request))));
        }
        if connection.push_with(|buffer| frames::put_whole(buffer, &address, &request, length)) {
            return Ok(None);
        }
        match lane.forget(number) {
            Some(answer) => refuse(answer, LinkError::interrupted("connection lost")),
            // The connection has just told the sender.
            None => Ok(None),
        }
    }
}

/// Sends the frames of the request with this number, each when the connection has room for it.
fn send_in_turn(
    lane: &Arc<StreamSender<peer::Reply>>,
    connection: Outbox,
    number: u64,
    mut frames: UnsentFrames,
) -> Departure {
    let unsent = Forget { lane: lane.clone(), number: Some(number) };
    Box::pin(async move {
        while !frames.is_empty() {
            let _turn = unsent.lane.turn.lock().await;
            if !connection.room().await || !connection.push_with(|buffer| frames.put_next(buffer)) {
                return;
            }
        }
        unsent.disarm();
    })
}

/// Removes a request when its answer is no longer awaited, or cannot come.
struct Forget<A: Answered> {
    lane: Arc<StreamSender<A>>,
    number: Option<u64>,
}

impl<A: Answered> Forget<A> {
    fn disarm(mut self) {
        self.number = None;
    }
}

impl<A: Answered> Drop for Forget<A> {
    fn drop(&mut self) {
        drop(self.number.and_then(|number| self.lane.forget(number)));
    }
}

/// Serves a byte stream whose greeting was accepted, until it ends. `unknown` says that this server had no greeting of its own then.
pub(super) async fn receive(
    connection: framed::Connection,
    open: peer::Open,
    unknown: bool,
    inbound: Inbound,
) {
    let identity = inbound.identity();
    let serving = async {
        let runtime = runtime(&inbound, open.lane(), open.place);
        match connection.on(runtime).inspect(|it| inbound.census.add(open.from, LinkDirection::Inbound, it)) {
            Ok(connection) if open.lane() == LaneKind::Append => {
                run_on(runtime, serve_appends(connection, inbound.clone())).await
            }
            Ok(connection) => run_on(runtime, serve_control(connection, inbound.clone())).await,
            Err(error) => error.into(),
        }
    };
    inbound.connection_opened(open.from);
    let reason = tokio::select! {
        reason = serving => reason,
        reason = identity.refuses(open.to, &open.cluster) => reason.into(),
        // This server has a greeting now. The peer must see it before anything else counts, so the peer has to
        // connect again.
        () = inbound.introduces_itself(), if unknown => ConnectionError::IdentityChanged,
        () = inbound.closed() => ConnectionError::Shutdown,
    };
    inbound.connection_closed(open.from);
    tracing::debug!(%reason, "peer connection closed");
}

async fn serve_appends(connection: framed::Connection, inbound: Inbound) -> ConnectionError {
    let session = inbound.session(Arc::new(connection.outbox()));
    let outbox = connection.outbox();
    let deliver = |frame: Frame| {
        outbox.carries(frame.group);
        session.feed(frame)
    };
    connection.run(FrameAssembler::new(deliver)).await
}

/// Answers heartbeats at once. All other requests run on the current runtime, `home`, because they may take longer.
fn serve_control(
    connection: framed::Connection,
    inbound: Inbound,
) -> impl Future<Output = ConnectionError> + Send {
    let (home, outbox) = (Handle::current(), connection.outbox());
    let under_way = Arc::new(AtomicUsize::new(0));
    let take = move |message: &[u8]| {
        let Question { request, control } = Question::decode(message)?;
        let control = control.unwrap_or_default();
        if let Some(peer::control_request::Request::Beats(beats)) = control.request {
            let reply = Some(peer::control_reply::Reply::Beats(inbound.answer_beats(beats)));
            outbox.push(&peer::Answer { request, control: Some(peer::ControlReply { reply }) });
            return Ok(());
        }
        if under_way.fetch_add(1, Ordering::Relaxed) >= CONTROL_REQUESTS || !outbox.has_room() {
            under_way.fetch_sub(1, Ordering::Relaxed);
            return Ok(());
        }
        let (inbound, outbox, under_way) = (inbound.clone(), outbox.clone(), under_way.clone());
        // Requests are independent of each other, and a vote may wait for the disk. Each is completed even if the peer
        // no longer waits.
        home.spawn(async move {
            let control = Some(inbound.control(control).await);
            outbox.push(&peer::Answer { request, control });
            under_way.fetch_sub(1, Ordering::Relaxed);
        });
        Ok(())
    };
    connection.run(take)
}

impl Replies for Outbox {
    fn send(&self, request: u64, append: raft::AppendReply) {
        self.push(&peer::Reply { request, append: Some(append) });
    }
}

/// The receiving side of snapshots: a tonic service for the peer port. Made by
/// [`Host::peer_service`](crate::Host::peer_service).
#[derive(Clone)]
pub struct PeerService {
    inbound: Inbound,
}

impl PeerService {
    pub(crate) fn new(inbound: Inbound) -> PeerServer<PeerService> {
        PeerServer::new(PeerService { inbound })
    }

    /// Refuses requests that are meant for another server, because addresses are reused and identities are not.
    fn check(&self, metadata: &MetadataMap) -> Result<(), Status> {
        let text = |key| metadata.get(key).and_then(|value| value.to_str().ok()).unwrap_or("");
        let to = text(TO_KEY).parse().unwrap_or(0);
        let checked = self.inbound.identity().check(to, text(CLUSTER_KEY));
        checked.map_err(|error| Status::failed_precondition(error.to_string()))
    }
}

#[tonic::async_trait]
impl peer::peer_server::Peer for PeerService {
    async fn snapshot(
        &self,
        request: Request<peer::SnapshotRequest>,
    ) -> Result<Response<peer::SnapshotReply>, Status> {
        self.check(request.metadata())?;
        Ok(Response::new(self.inbound.snapshot(request.into_inner()).await))
    }
}

fn status_text(status: &Status) -> String {
    format!("{:?}: {}", status.code(), status.message())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::transport::PeerIncoming;
    use bytes::Bytes;
    use kvorum_testkit::wait::{self, TIMEOUT};
    use tokio::net::TcpListener;

    fn request(bytes: usize) -> raft::AppendRequest {
        let payload = Bytes::from(vec![7; bytes]);
        raft::AppendRequest {
            entries: vec![raft::Entry { term: 1, index: 1, payload, election: 1 }],
            ..Default::default()
        }
    }

    /// Serves the peer service until the returned runtime is shut down.
    fn serve(inbound: &Inbound) -> (std::net::SocketAddr, tokio::runtime::Runtime) {
        let runtime =
            tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        listener.set_nonblocking(true).unwrap();
        let address = listener.local_addr().unwrap();
        let (service, inbound) = (PeerService::new(inbound.clone()), inbound.clone());
        runtime.spawn(async move {
            let listener = TcpListener::from_std(listener).unwrap();
            let incoming = PeerIncoming::new(listener, inbound).into_stream();
            tonic::transport::Server::builder().add_service(service).serve_with_incoming(incoming).await
        });
        (address, runtime)
    }

    #[tokio::test]
    async fn a_peer_is_found_again_where_its_name_has_moved_to() {
        let inbound = Inbound::default();
        let (first, first_runs) = serve(&inbound);
        let (second, second_runs) = serve(&inbound);
        let current = Arc::new(Mutex::new(first));
        let lookup = {
            let current = Arc::clone(&current);
            move |_| {
                let address = *current.lock();
                async move { Ok(vec![address]) }.boxed()
            }
        };
        let connector = Connector::with_lookup(TIMEOUT, BTreeMap::new(), lookup);
        let transport = TcpTransport::with_connector(TcpConfig::default(), connector);
        transport.start(inbound);
        let link = transport.link(0, "name:7198");
        let ask = || {
            let request = peer::ControlRequest { group: 1, to: 1, request: None };
            link.control(request, TIMEOUT)
        };
        ask().await.unwrap();
        first_runs.shutdown_background();
        *current.lock() = second;
        wait::until("the peer is found again", async || ask().await.is_ok()).await.unwrap();
        second_runs.shutdown_background();
    }

    #[tokio::test]
    async fn an_unaddressed_connection_ends_when_the_server_changes_its_identity() {
        let served = Inbound::default();
        let (address, runs) = serve(&served);
        let inbound = Inbound::default();
        inbound.identity().set(1, "a");
        let transport = TcpTransport::new(TcpConfig::default());
        transport.start(inbound);
        let link = transport.link(2, &address.to_string());
        let ask = || {
            let request = peer::ControlRequest { group: 1, to: 1, request: None };
            link.control(request, TIMEOUT)
        };
        ask().await.unwrap();
        served.identity().set(2, "a");
        ask().await.unwrap();
        served.identity().set(2, "b");
        wait::until("the connection ends", async || ask().await.is_err()).await.unwrap();
        tokio::time::sleep(Duration::from_millis(100)).await;
        assert!(ask().await.is_err(), "it answers again");
        runs.shutdown_background();
    }

    #[tokio::test]
    async fn appends_wait_for_a_busy_connection_instead_of_failing() {
        // The peer runs on this thread, so it reads nothing while the test does not yield.
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let incoming = PeerIncoming::new(listener, Inbound::default()).into_stream();
        tokio::spawn(futures::StreamExt::count(incoming));
        let transport = TcpTransport::new(TcpConfig::default());
        let link = transport.link(0, &address);
        let send = |group, bytes| {
            let (tell, answer) = oneshot::channel();
            let vote = Some(raft::Vote { term: 1, replica: 1, committed: true, election: 1 });
            let mut request = raft::AppendRequest { vote, ..request(0) };
            request.entries[0].index = 0;
            request.entries[0].payload = crate::EntryContent::from(vec![7; bytes]).0;
            let append = Append { group, to: 2, stream: 1, request };
            link.append(append, Answer::new(move |reply| _ = tell.send(reply)))
                .map(|departure| (departure, answer))
        };
        wait::eventually("a connection", || send(1, 1).is_ok()).await;

        let mut filling = (0..1000).map(|_| send(1, FRAME_BYTES / 2).unwrap());
        let waiting = filling.find(|(departure, _)| departure.is_some()).expect("the connection fills up");
        let large = send(2, 3 * FRAME_BYTES).unwrap();
        let (abandoned, mut failure) = send(3, 1).unwrap();
        drop(abandoned);
        assert!(failure.try_recv().unwrap().is_err());
        for (departure, answer) in [waiting, large] {
            tokio::time::timeout(TIMEOUT, departure.unwrap().then(|()| answer))
                .await
                .unwrap()
                .unwrap()
                .unwrap();
        }
    }
}
