//! Connects the hosts of one process in memory, under a [`NetworkFaults`]. Messages take time, overtake each other, arrive
//! twice or get lost. Connections break. Servers are frozen, or cut off in one direction or both. Bytes of snapshots
//! change.
//!
//! All randomness comes from one seed. Without a weather, messages arrive at once. Bandwidth is unlimited unless a test
//! [limits](LocalNetwork::limit_bandwidth) it.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use futures::{FutureExt, future::BoxFuture};
use kvorum_proto::{peer, raft};
use parking_lot::Mutex;
use prost::Message;
use tokio::{
    sync::{
        mpsc::{self, error::TrySendError},
        watch,
    },
    time::Instant,
};

use super::{Answer, Append, Departure, Inbound, Link, LinkError, MeetError, Replies, Transport};

/// Requests that may wait on one connection.
const QUEUE: usize = 128;

/// The disturbances that messages are exposed to.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct NetworkFaults {
    /// Shortest time a message takes.
    pub shortest: Duration,
    /// Longest time; control requests overtake each other within it.
    pub longest: Duration,
    /// Per thousand control requests, and per thousand replies to them, this many are lost.
    pub lost_permille: u64,
    /// Per thousand control requests, this many arrive twice.
    pub repeated_permille: u64,
    /// Per thousand pieces of snapshots, this many arrive with a changed byte, which TCP lets through once in a while.
    pub garbled_permille: u64,
    /// Per thousand appends, this many break their connection.
    pub broken_permille: u64,
}

/// Connects the hosts of one process. Clones are the same network. A host has the number of its server. An address can
/// get a number of its own ([`LocalNetwork::name`]): a link to it reaches the host with that number, whichever server
/// it is, as in the real world.
#[derive(Clone, Default)]
pub struct LocalNetwork {
    shared: Arc<NetworkState>,
}

#[derive(Default)]
struct NetworkState {
    /// The hosts, each with the number of its start.
    hosts: Mutex<BTreeMap<u64, (Inbound, u64)>>,
    /// Numbers of addresses.
    names: Mutex<BTreeMap<String, u64>>,
    /// Ordered pairs (from, to): messages from the first server to the second do not arrive.
    cuts: Mutex<BTreeSet<(u64, u64)>>,
    /// Ordered pairs (from, to) with a size. An append of at least that many bytes gets stuck, with everything behind
    /// it.
    stuck: Mutex<BTreeMap<(u64, u64), usize>>,
    /// Ordered pairs (from, to) with their bytes per second, and the time until which earlier messages use them.
    bandwidths: Mutex<BTreeMap<(u64, u64), (u32, Instant)>>,
    /// Messages to and from these servers are held.
    frozen: Mutex<BTreeSet<u64>>,
    /// Changes with the fields above, so that each connection checks whether it is affected.
    changes: watch::Sender<u64>,
    /// Connections for appends.
    connections: Mutex<BTreeMap<(u64, u64), Connection>>,
    /// Pairs of host starts: the first host has connected to the second.
    met: Mutex<BTreeSet<(u64, u64)>>,
    sky: Mutex<Sky>,
    starts: AtomicU64,
    /// Control requests and replies that were delivered, and their bytes.
    traffic: Mutex<(u64, u64)>,
}

/// The weather and its random numbers (SplitMix64).
#[derive(Default)]
struct Sky {
    faults: NetworkFaults,
    dice: u64,
}

#[derive(Clone)]
struct Connection {
    requests: mpsc::Sender<(Append, Answer)>,
}

impl Sky {
    fn roll(&mut self) -> u64 {
        self.dice = self.dice.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut mixed = self.dice;
        mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ (mixed >> 31)
    }

    fn happens(&mut self, permille: u64) -> bool {
        permille > 0 && self.roll() % 1000 < permille
    }

    fn delay(&mut self) -> Duration {
        let NetworkFaults { shortest, longest, .. } = self.faults;
        let span = u64::try_from(longest.saturating_sub(shortest).as_micros()).unwrap_or(u64::MAX);
        if span == 0 { shortest } else { shortest + Duration::from_micros(self.roll() % span) }
    }
}

impl LocalNetwork {
    /// A network without hosts, in fair weather.
    pub fn new() -> LocalNetwork {
        LocalNetwork::default()
    }

    /// The transport of one server.
    pub fn transport(&self, server: u64) -> LocalTransport {
        LocalTransport { network: self.clone(), server }
    }

    /// Gives an address a number: links to it lead to the host of that number, whichever server it is.
    pub fn name(&self, addr: &str, number: u64) {
        self.shared.names.lock().insert(addr.to_owned(), number);
    }

    /// Changes the weather; its randomness comes from `seed` from now on.
    pub fn set_faults(&self, faults: NetworkFaults, seed: u64) {
        *self.shared.sky.lock() = Sky { faults, dice: seed };
    }

    /// Cuts both directions between two servers.
    pub fn cut(&self, a: u64, b: u64) {
        self.shared.cuts.lock().extend([(a, b), (b, a)]);
        self.shared.changed();
    }

    /// Cuts one direction.
    pub fn cut_one_way(&self, from: u64, to: u64) {
        self.shared.cuts.lock().insert((from, to));
        self.shared.changed();
    }

    /// Cuts a server off from all others.
    pub fn isolate(&self, server: u64) {
        let others: Vec<u64> =
            self.shared.hosts.lock().keys().copied().filter(|other| *other != server).collect();
        for other in others {
            self.cut(server, other);
        }
    }

    /// Large packets vanish on the way from one server to another, as with a wrong MTU: an append of at least `bytes` bytes, and
    /// everything behind it on its connection, does not arrive. Control requests (heartbeats, votes) do.
    pub fn drop_appends(&self, from: u64, to: u64, bytes: usize) {
        self.shared.stuck.lock().insert((from, to), bytes);
        self.shared.changed();
    }

    /// Limits the appends and snapshots from one server to another. Control requests are not affected.
    pub fn limit_bandwidth(&self, from: u64, to: u64, bytes_per_second: u32) {
        self.shared.bandwidths.lock().insert((from, to), (bytes_per_second, Instant::now()));
    }

    /// Suspends a server: holds all messages to and from it until [`LocalNetwork::thaw`].
    pub fn freeze(&self, server: u64) {
        self.shared.frozen.lock().insert(server);
        self.shared.changed();
    }

    /// Resumes a server, and delivers the messages that were held.
    pub fn thaw(&self, server: u64) {
        self.shared.frozen.lock().remove(&server);
        self.shared.changed();
    }

    /// Removes every cut and bandwidth limit, and lets appends of every size pass.
    pub fn heal(&self) {
        self.shared.cuts.lock().clear();
        self.shared.stuck.lock().clear();
        self.shared.bandwidths.lock().clear();
        self.shared.changed();
    }

    /// The servers that this one reaches see all its connections closed, whether it has died or not, until it reaches them again.
    pub fn reset(&self, server: u64) {
        let hosts = self.shared.hosts.lock().clone();
        let Some((id, _)) = hosts.get(&server).map(|(host, _)| host.identity().get()) else { return };
        for (_, (host, _)) in
            hosts.iter().filter(|(to, _)| **to != server && self.shared.passes(server, **to).is_ok())
        {
            host.connections_reset(id);
        }
    }

    /// Removes a server whose process has ended, and its connections.
    pub fn disconnect(&self, server: u64) {
        self.shared.hosts.lock().remove(&server);
        self.shared.connections.lock().retain(|(from, to), _| *from != server && *to != server);
        self.shared.changed();
    }

    /// Carries a message of the caller from one server to another. Ends when the message has arrived, which may be
    /// never.
    ///
    /// # Errors
    /// The first server is cut off from the second.
    pub async fn travel(&self, from: u64, to: u64) -> Result<(), LinkError> {
        self.shared.travel(from, to).await
    }

    /// The number of control requests and replies that were delivered so far, and their bytes.
    pub fn traffic(&self) -> (u64, u64) {
        *self.shared.traffic.lock()
    }
}

impl NetworkState {
    fn changed(&self) {
        self.changes.send_modify(|changes| *changes += 1);
    }

    fn count(&self, message: &impl Message) {
        let (messages, bytes) = &mut *self.traffic.lock();
        *messages += 1;
        *bytes += message.encoded_len() as u64;
    }

    fn passes(&self, from: u64, to: u64) -> Result<(), LinkError> {
        if self.cuts.lock().contains(&(from, to)) {
            return Err(LinkError::not_sent("cut off"));
        }
        Ok(())
    }

    /// Whether an append of this many bytes gets stuck.
    fn drops(&self, from: u64, to: u64, bytes: usize) -> bool {
        self.stuck.lock().get(&(from, to)).is_some_and(|least| bytes >= *least)
    }

    /// Takes bandwidth for a message. Returns the time until its last byte has left.
    fn transmit(&self, from: u64, to: u64, message: &impl Message) -> Duration {
        let mut bandwidths = self.bandwidths.lock();
        let Some((bytes_per_second, busy_until)) = bandwidths.get_mut(&(from, to)) else {
            return Duration::ZERO;
        };
        let now = Instant::now();
        *busy_until =
            now.max(*busy_until) + Duration::from_secs(message.encoded_len() as u64) / *bytes_per_second;
        *busy_until - now
    }

    fn holds(&self, from: u64, to: u64) -> bool {
        let frozen = self.frozen.lock();
        frozen.contains(&from) || frozen.contains(&to)
    }

    fn reach(&self, from: u64, to: u64) -> Result<(Inbound, u64), LinkError> {
        self.passes(from, to)?;
        let (host, start) =
            self.hosts.lock().get(&to).cloned().ok_or_else(|| LinkError::not_sent("not there"))?;
        self.introduce(from, (&host, start))?;
        Ok((host, start))
    }

    /// The beginning of a connection: both servers judge each other.
    fn introduce(&self, from: u64, (there, start): (&Inbound, u64)) -> Result<(), LinkError> {
        let Some((here, from_start)) = self.hosts.lock().get(&from).cloned() else { return Ok(()) };
        let (from, cluster) = here.identity().get();
        there.record_contact(&cluster);
        there.identity().check(0, &cluster)?;
        if there.has_disconnected(from) {
            there.connection_opened(from);
        }
        if self.met.lock().contains(&(from_start, start)) {
            return Ok(());
        }
        let to = there.identity().get().0;
        let (asks, answers) = (here.greeting(), there.greeting());
        if let Err(error) = there.meet(from, &asks) {
            if let MeetError::Forgot(what) = &error {
                here.on_data_loss(what);
            }
            return Err(LinkError::not_sent(error.to_string()));
        }
        here.meet(to, &answers).map_err(|error| LinkError::not_sent(error.to_string()))?;
        if !asks.is_empty() && !answers.is_empty() {
            self.met.lock().insert((from_start, start));
        }
        Ok(())
    }

    /// Checks that the host at `to` is the server `meant`.
    fn check(&self, from: u64, to: u64, meant: u64) -> Result<(), LinkError> {
        let hosts = self.hosts.lock();
        let identity = |number: u64| hosts.get(&number).map(|(host, _)| host.identity());
        let cluster = identity(from).map(|identity| identity.get().1);
        let checked = identity(to).map(|identity| identity.check(meant, cluster.as_deref().unwrap_or("")));
        checked.unwrap_or(Ok(())).map_err(LinkError::from)
    }

    async fn travel(&self, from: u64, to: u64) -> Result<(), LinkError> {
        self.passes(from, to)?;
        let (delay, lost) = {
            let mut sky = self.sky.lock();
            let lost = sky.faults.lost_permille;
            (sky.delay(), sky.happens(lost))
        };
        if !delay.is_zero() {
            tokio::time::sleep(delay).await;
        }
        let mut changes = self.changes.subscribe();
        while self.holds(from, to) {
            // The sender of the changes lives as long as the network.
            let _ = changes.changed().await;
        }
        if lost {
            std::future::pending::<()>().await;
        }
        self.passes(from, to)
    }

    fn garble(&self, mut request: peer::SnapshotRequest) -> peer::SnapshotRequest {
        let mut sky = self.sky.lock();
        let permille = sky.faults.garbled_permille;
        if let Some(peer::snapshot_request::Request::Chunk(chunk)) = &mut request.request
            && !chunk.content.is_empty()
            && sky.happens(permille)
        {
            let mut content = chunk.content.to_vec();
            let at = sky.roll() % content.len() as u64;
            content[at as usize] ^= 1 << (sky.roll() % 8);
            chunk.content = content.into();
        }
        request
    }

    fn connection(self: &Arc<Self>, from: u64, to: u64) -> Result<Connection, LinkError> {
        let (inbound, start) = self.reach(from, to)?;
        // Replies travel in the opposite direction.
        self.passes(to, from)?;
        let mut connections = self.connections.lock();
        if let Some(connection) = connections.get(&(from, to))
            && !connection.requests.is_closed()
        {
            return Ok(connection.clone());
        }
        let (requests, queue) = mpsc::channel(QUEUE);
        let carrier = Carrier { shared: self.clone(), from, to, start };
        tokio::spawn(carrier.carry(inbound, queue));
        let connection = Connection { requests };
        connections.insert((from, to), connection.clone());
        Ok(connection)
    }
}

/// Carries appends from one server to another, and their replies back, in order, until the connection breaks.
struct Carrier {
    shared: Arc<NetworkState>,
    from: u64,
    to: u64,
    /// The start of the receiver that this carrier is connected to.
    start: u64,
}

/// Messages on their way in one direction, in order, each with the time of its arrival.
struct Pipe<T> {
    messages: VecDeque<(Instant, T)>,
}

impl<T> Pipe<T> {
    fn put(&mut self, delay: Duration, message: T) {
        let arrival = Instant::now() + delay;
        let arrival = self.messages.back().map_or(arrival, |(last, _)| arrival.max(*last));
        self.messages.push_back((arrival, message));
    }

    /// The next message, once it has arrived.
    async fn next(&mut self) -> Option<T> {
        match self.messages.front() {
            Some((arrival, _)) => tokio::time::sleep_until(*arrival).await,
            None => std::future::pending().await,
        }
        self.messages.pop_front().map(|(_, message)| message)
    }
}

impl Carrier {
    fn is_broken(&self) -> bool {
        let gone = self.shared.reach(self.from, self.to).map_or(true, |(_, start)| start != self.start);
        // As with TCP, nothing arrives behind the end of a connection. It would count as a sign that the sender lives.
        let has_ended = !self.shared.hosts.lock().contains_key(&self.from);
        gone || has_ended || self.shared.passes(self.to, self.from).is_err()
    }

    /// Whether the next append gets stuck.
    fn is_stuck(&self, out: &Pipe<peer::Frame>) -> bool {
        let next = out.messages.front();
        next.is_some_and(|(_, frame)| self.shared.drops(self.from, self.to, frame.encoded_len()))
    }

    async fn carry(self, inbound: Inbound, mut queue: mpsc::Receiver<(Append, Answer)>) {
        let (reply_sender, mut replies) = mpsc::unbounded_channel();
        let session = inbound.session(Arc::new(Back(reply_sender)));
        let mut changes = self.shared.changes.subscribe();
        // Ordered, because the senders learn of the end in this order.
        let mut pending: BTreeMap<u64, Answer> = BTreeMap::new();
        let mut number = 0;
        let (mut out, mut back) = (Pipe { messages: VecDeque::new() }, Pipe { messages: VecDeque::new() });
        let mut held = self.shared.holds(self.from, self.to);
        loop {
            tokio::select! {
                biased;
                _ = changes.changed() => {
                    if self.is_broken() {
                        return;
                    }
                    held = self.shared.holds(self.from, self.to);
                }
                Some((request, append)) = back.next(), if !held => {
                    if let Some(waiting) = pending.remove(&request) {
                        waiting.give(Ok(append));
                    }
                }
                Some(frame) = out.next(), if !held && !self.is_stuck(&out) => {
                    if session.feed(frame).is_err() {
                        return;
                    }
                }
                reply = replies.recv() => {
                    let Some(reply) = reply else { return };
                    back.put(self.shared.sky.lock().delay(), reply);
                }
                next = queue.recv(), if out.messages.len() < QUEUE => {
                    let Some((append, waiting)) = next else { return };
                    let delay = {
                        let mut sky = self.shared.sky.lock();
                        let broken = sky.faults.broken_permille;
                        if sky.happens(broken) {
                            return;
                        }
                        sky.delay()
                    };
                    number += 1;
                    pending.insert(number, waiting);
                    let content = Some(peer::frame::Content::Append(append.request));
                    let frame = peer::Frame {
                        group: append.group,
                        to: append.to,
                        stream: append.stream,
                        request: number,
                        content,
                    };
                    out.put(delay + self.shared.transmit(self.from, self.to, &frame), frame);
                }
            }
        }
    }
}

/// A server's end of a [`LocalNetwork`].
pub struct LocalTransport {
    network: LocalNetwork,
    server: u64,
}

impl Transport for LocalTransport {
    fn start(&self, inbound: Inbound) {
        let start = self.network.shared.starts.fetch_add(1, Ordering::Relaxed);
        self.network.shared.hosts.lock().insert(self.server, (inbound, start));
    }

    fn link(&self, server: u64, addr: &str) -> Arc<dyn Link> {
        let to = self.network.shared.names.lock().get(addr).copied().unwrap_or(server);
        Arc::new(LocalLink { shared: self.network.shared.clone(), from: self.server, to, meant: server })
    }

    fn stop(&self) {
        self.network.disconnect(self.server);
    }
}

struct LocalLink {
    shared: Arc<NetworkState>,
    from: u64,
    to: u64,
    /// The server that the link is meant for. Another one may have its address now.
    meant: u64,
}

/// The outcome of an exchange, or a time-out.
async fn within<T>(
    timeout: Duration,
    exchange: impl Future<Output = Result<T, LinkError>>,
) -> Result<T, LinkError> {
    let outcome = tokio::time::timeout(timeout, exchange).await;
    outcome.unwrap_or(Err(LinkError::TimedOut(timeout)))
}

impl Link for LocalLink {
    fn control(
        &self,
        request: peer::ControlRequest,
        timeout: Duration,
    ) -> BoxFuture<'static, Result<peer::ControlReply, LinkError>> {
        let (shared, from, to, meant) = (self.shared.clone(), self.from, self.to, self.meant);
        let exchange = async move {
            shared.travel(from, to).await?;
            let (inbound, _) = shared.reach(from, to)?;
            shared.check(from, to, meant)?;
            shared.count(&request);
            let repeated = {
                let mut sky = shared.sky.lock();
                let permille = sky.faults.repeated_permille;
                sky.happens(permille).then(|| sky.delay())
            };
            if let Some(later) = repeated {
                let (inbound, request) = (inbound.clone(), request.clone());
                tokio::spawn(async move {
                    tokio::time::sleep(later).await;
                    let _nobody_asked = inbound.control(request).await;
                });
            }
            // A request that has arrived is processed even if the sender no longer waits.
            let answering = tokio::spawn(async move { inbound.control(request).await });
            let reply = answering.await.map_err(|_| LinkError::interrupted("the receiver is gone"))?;
            shared.travel(to, from).await.map_err(|_| LinkError::interrupted("reply lost"))?;
            shared.count(&reply);
            Ok(reply)
        };
        within(timeout, exchange).boxed()
    }

    fn snapshot(
        &self,
        request: peer::SnapshotRequest,
        timeout: Duration,
    ) -> BoxFuture<'static, Result<peer::SnapshotReply, LinkError>> {
        let (shared, from, to, meant) = (self.shared.clone(), self.from, self.to, self.meant);
        let exchange = async move {
            let transmission = shared.transmit(from, to, &request);
            if !transmission.is_zero() {
                tokio::time::sleep(transmission).await;
            }
            shared.travel(from, to).await?;
            let (inbound, _) = shared.reach(from, to)?;
            shared.check(from, to, meant)?;
            let request = shared.garble(request);
            let reply = inbound.snapshot(request).await;
            shared.travel(to, from).await.map_err(|_| LinkError::interrupted("reply lost"))?;
            Ok(reply)
        };
        within(timeout, exchange).boxed()
    }

    fn append(&self, request: Append, answer: Answer) -> Result<Option<Departure>, LinkError> {
        let connected = self.shared.check(self.from, self.to, self.meant);
        match connected.and_then(|()| self.shared.connection(self.from, self.to)) {
            Ok(connection) => match connection.requests.try_send((request, answer)) {
                Ok(()) => Ok(None),
                Err(TrySendError::Full((_, answer)) | TrySendError::Closed((_, answer))) => {
                    answer.cancel();
                    Err(LinkError::not_sent("no room"))
                }
            },
            Err(error) => {
                answer.cancel();
                Err(error)
            }
        }
    }
}

/// Where a receiver's answers begin their way back.
struct Back(mpsc::UnboundedSender<(u64, raft::AppendReply)>);

impl Replies for Back {
    fn send(&self, request: u64, append: raft::AppendReply) {
        // Fails when the connection is broken.
        let _ = self.0.send((request, append));
    }
}
