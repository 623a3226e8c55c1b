//! The client ports: one listener for each shard that has a replica here.
//!
//! While the server belongs to no cluster, its base port listens, too. It answers like an empty node of a Redis
//! Cluster, so that `redis-cli` can connect. If no replica has the base port, it passes clients on to the first shard's leader,
//! because seed lists and load balancers name it.
//!
//! In cluster mode, a port whose replica is gone redirects clients until another replica needs it.

use crate::acl::login;
use crate::client::pubsub::Channels;
use crate::client::tracking::Tracking;
use crate::connection::PortState;
use crate::connection::leader_port::{self, LeaderPort};
use crate::connection::listener::{self, listen};
use crate::memory::monitor::MemoryMonitor;
use crate::memory::report::rejection_metrics;
use crate::monitoring::console::{Console, OpenPorts, Span};
use crate::monitoring::http;
use crate::monitoring::metrics::{self, Exposition};
use crate::port::allowance::{Allowance, Resources};
use crate::port::backend::Backend;
use crate::port::client_memory;
use crate::port::forming;
use crate::port::forwarded;
use crate::port::memory::AllPorts;
use crate::port::shutdown::Control;
use crate::port::vacancy::PortBackend;
use crate::port::{Port, outbox_limit};
use crate::sentinel::{self, SentinelPort};
use crate::settings::{LiveSettings, PEER_PORT_OFFSET, Settings, watch_files};
use crate::stats::SAMPLE_INTERVAL;
use crate::stats::latency::WAL_SYNC;
use crate::stats::process;
use bytes::Bytes;
use futures::future::BoxFuture;
use kvorum_cluster::{Mode, ShardId, View};
use kvorum_node::{ChangeListener, Node, Shard, next_turn, peer_port_files};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::sync::{oneshot, watch};
use tokio::task::JoinHandle;
use tokio::time::Instant;
use tracing::{error, info, warn};

/// The shard that the base port waits for while the server belongs to no cluster.
const BASE: ShardId = ShardId(0);

/// After this time, a vacant base port leaves new connections to its stand-in. A server that has left the
/// cluster closes its ports then, because its topology gets stale.
const GRACE_PERIOD: Duration = Duration::from_secs(30);

/// How long scripts may go on when their port closes.
const SCRIPTS_END_AFTER: Duration = Duration::from_secs(1);

/// Why clients cannot be served.
#[derive(Debug, thiserror::Error)]
pub enum ServeError {
    /// The address is in use, or may not be used.
    #[error("listening on {address}: {source}")]
    Listen {
        /// The address.
        address: SocketAddr,
        /// The error of the operating system.
        source: io::Error,
    },
    /// The server was told to stand alone, and cannot create its cluster.
    #[error("standalone: {0}")]
    Standalone(String),
    /// The unix socket cannot be opened.
    #[error("listening on the unix socket {path}: {source}")]
    UnixSocket {
        /// Its path.
        path: String,
        /// The error of the operating system.
        source: io::Error,
    },
}

/// Serves clients of the node until `shutdown` resolves. Then it accepts no more connections, finishes the requests received so
/// far, and returns. The node keeps running; the caller stops it afterwards. `listening` is told when the ports are open.
///
/// # Errors
/// When a port cannot be opened, or the server cannot stand alone.
pub fn serve(
    node: Node,
    settings: &LiveSettings,
    control: Control,
    listening: oneshot::Sender<()>,
    shutdown: impl Future<Output = ()> + Send + 'static,
) -> BoxFuture<'static, Result<(), ServeError>> {
    Box::pin(serve_until(node, Arc::clone(&settings.settings), control, listening, Box::pin(shutdown)))
}

async fn serve_until(
    node: Node,
    settings: Arc<Settings>,
    control: Control,
    listening: oneshot::Sender<()>,
    mut shutdown: BoxFuture<'static, ()>,
) -> Result<(), ServeError> {
    // From here on, the time of the start is known, also where the kernel does not tell it.
    process::start();
    let open: OpenPorts = Arc::default();
    let announced_http = Some(settings.start.http_announce_port).filter(|port| *port > 0);
    let http_port = settings.start.http().map_or(0, |http| announced_http.unwrap_or(http.port()));
    let allowance = Arc::new(Allowance::new(node.memory_pool().clone()));
    let shares = resources(&node, &settings, node.config().pool_limits.shared).shares();
    allowance.set(shares);
    if shares.connections < settings.maxclients.get() {
        warn!(
            connections = shares.connections,
            "the limit of open files allows fewer clients than maxclients; raise it (ulimit -n)"
        );
    }
    let _guarding = guard(&node, &settings);
    forming::stand_alone(&node, &settings.start).await.map_err(ServeError::Standalone)?;
    let _forming = AbortOnDrop(tokio::spawn(forming::follow_seeds(node.clone(), settings.start.clone())));
    let backing_up = settings
        .start
        .backup_schedule()
        .map(|schedule| schedule.run(node.clone(), settings.backup_failure.clone()));
    let _backing_up = backing_up.map(|schedule| AbortOnDrop(tokio::spawn(schedule)));
    let sentinel = open_sentinel(&node, &settings, &control, &allowance)?;
    let sentinel_port = sentinel.as_ref().map(|sentinel| Arc::clone(&sentinel.shared().port));
    settings.exposures(node.config()).iter().for_each(|exposure| warn!("{exposure}"));
    follow_users(&node, &settings, &open, sentinel_port.clone());
    let all_ports = Arc::new(AllPorts::with_sentinel(sentinel_port));
    let console =
        Console::new(&node, (Arc::clone(&open), Arc::clone(&all_ports)), Arc::clone(&settings), http_port);
    let http = match settings.start.http() {
        Some(address) => {
            let subject = Figures {
                node: node.clone(),
                open: Arc::clone(&open),
                sentinel: sentinel.as_ref().map(SentinelPort::shared),
                all_ports: Arc::clone(&all_ports),
                console: Arc::clone(&console),
                settings: Arc::clone(&settings),
                hosts: settings.start.http_hosts().collect(),
            };
            let server = http::start(address, Arc::new(subject));
            let server = server.map_err(|source| ServeError::Listen { address, source })?;
            info!(%address, "serving HTTP");
            Some(server)
        }
        None => None,
    };
    leader_port::take_relays(&node, &open);
    let (close_leader_port, closed) = watch::channel(());
    let leader_port = LeaderPort {
        node: node.clone(),
        ports: Arc::clone(&open),
        settings: Arc::clone(&settings),
        allowance: Arc::clone(&allowance),
        is_base_port: false,
    };
    let leader_port = open_leader_port(leader_port, closed)?;
    let watching = AbortOnDrop(tokio::spawn(Arc::clone(&console).run()));
    forwarded::run_forwarded(&node, &allowance, &all_ports);
    let channels: Arc<Channels> = Arc::default();
    let (subscribers, limits) = (Arc::clone(&channels), Arc::clone(&settings));
    node.on_publication(move |publication| {
        _ = subscribers.publish(&publication, outbox_limit(&limits), None)
    });
    let mut ports = Ports {
        node: node.clone(),
        control,
        settings,
        open: BTreeMap::new(),
        shown: open,
        all_ports,
        allowance,
        channels,
        stand_in: None,
        retired: BTreeSet::new(),
    };
    let mut memory = MemoryMonitor::new(&node);
    ports.look_at_memory(&mut memory);
    let mut shards = node.shards();
    let mut views = node.views();
    let mut look = tokio::time::interval(SAMPLE_INTERVAL);
    look.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let mut listening = Some(listening);
    let served = loop {
        if let Err(error) = ports.follow().await {
            break Err(error);
        }
        let _ = listening.take().map(|listening| listening.send(()));
        // Both senders live as long as the node, to which this function holds a handle.
        tokio::select! {
            () = &mut shutdown => break Ok(()),
            // All shards share one log, so a slow sync delays every port.
            never = async { loop {
                look.tick().await;
                look.reset_at(next_turn(SAMPLE_INTERVAL));
                ports.record_sync(node.longest_sync());
                ports.look_at_memory(&mut memory);
            } } => never,
            changed = shards.changed() => if changed.is_err() { break Ok(()) },
            changed = views.changed() => if changed.is_err() { break Ok(()) },
            () = ports.next_grace_end() => {}
        }
    };
    if served.is_ok() {
        console.stop().await;
    }
    drop(watching);
    if let Some(sentinel) = sentinel {
        sentinel.close().await;
    }
    drop(close_leader_port);
    let _ = tokio::join!(ports.close(), leader_port);
    // Closed last, so that monitoring can follow the shutdown.
    drop(http);
    served
}

/// Lets the users count before any port opens. Returns the tasks that keep them, the cluster's settings and the certificates current.
fn guard(node: &Node, settings: &Arc<Settings>) -> [AbortOnDrop; 2] {
    if node.server().cluster_id.is_some() {
        settings.users.await_cluster();
    }
    settings.users.set_admin_needs_password(node.config().peer_tls.is_some());
    let offering = tokio::spawn(settings.offers(node.clone()));
    let watching = tokio::spawn(watch_files(Arc::clone(settings), node.config().peer_tls.clone()));
    [offering, watching].map(AbortOnDrop)
}

/// Lets every change of the cluster's users count for all clients, before this server says that it has the change.
fn follow_users(node: &Node, settings: &Arc<Settings>, open: &OpenPorts, sentinel: Option<Arc<Port>>) {
    // The ports hold the node.
    let (settings, open) = (Arc::clone(settings), Arc::downgrade(open));
    node.on_topology(move |topology| {
        let were_unknown = settings.users.are_unknown();
        if settings.users.follow(&topology.users) {
            let of_shards = open.upgrade().map(|open| open.read().clone()).unwrap_or_default();
            let ports = of_shards.values().map(|shared| &shared.port).chain(&sentinel);
            ports.flat_map(|port| port.clients.all()).for_each(|client| login::review(&settings, &client));
        }
        if were_unknown && let Some(exposure) = settings.client_exposure() {
            warn!("{exposure}");
        }
    });
}

/// What the server has, and what it needs for itself.
fn resources(node: &Node, settings: &Settings, shared_bytes: u64) -> Resources {
    let shards = node.shards_here();
    let peers = node.view().map_or(0, |view| view.topology.servers.len().saturating_sub(1));
    // In each direction: a connection for each thread, one for control, and two for gRPC.
    let peer_files = peer_port_files() + (peers * 2 * (node.config().threads + 3)) as u64;
    Resources {
        files: kvorum_platform::process::open_file_limit().unwrap_or(u64::MAX),
        peer_files,
        replicas: shards.len() as u64,
        memory: process::usable_memory_bytes(),
        shared_bytes,
        client_bytes: settings.maxmemory_clients.get().bytes(process::usable_memory_bytes),
    }
}

/// Opens the leader port and the unix socket, as far as they are configured. They close when `stopped` does.
fn open_leader_port(port: LeaderPort, stopped: watch::Receiver<()>) -> Result<JoinHandle<()>, ServeError> {
    let runtime = port.node.runtime_of_first_shard().clone();
    let _there = runtime.enter();
    let config = &port.settings.start;
    let address = SocketAddr::new(config.bind, config.leader_port);
    let is_optional =
        |error: &io::Error| config.leader_port_optional && error.kind() == io::ErrorKind::AddrInUse;
    let tcp = match (config.leader_port > 0).then(|| listener::open(address)).transpose() {
        Ok(tcp) => tcp.inspect(|_| info!(%address, "serving clients of the leader")),
        Err(source) if is_optional(&source) => {
            warn!(%address, "another program has the leader port, so there is none");
            None
        }
        Err(source) => return Err(ServeError::Listen { address, source }),
    };
    let mode = config.unix_socket_mode().filter(|_| !config.unixsocket.is_empty());
    let unix = mode.map(|mode| leader_port::open_unix(config.unixsocket.as_ref(), mode)).transpose();
    let unix = unix.map_err(|source| ServeError::UnixSocket { path: config.unixsocket.clone(), source })?;
    Ok(tokio::spawn(port.listen((tcp, unix), stopped)))
}

/// Opens the Sentinel port and announces it to the other servers.
fn open_sentinel(
    node: &Node,
    settings: &Arc<Settings>,
    control: &Control,
    allowance: &Arc<Allowance>,
) -> Result<Option<SentinelPort>, ServeError> {
    let Some(address) = settings.start.sentinel() else { return Ok(None) };
    let announced = settings.start.announced_sentinel_port();
    // The server starts without this port when another program has it, unless it was configured.
    let optional = settings.start.sentinel_port.0.is_none();
    let listener = match listener::open(address) {
        Ok(listener) => listener,
        Err(source) if optional && source.kind() == io::ErrorKind::AddrInUse => {
            warn!(%address, "another program has the port for clients of Sentinel, so there are none; see sentinel-port");
            return Ok(None);
        }
        Err(source) => return Err(ServeError::Listen { address, source }),
    };
    let peer_port = node.config().base_port + PEER_PORT_OFFSET;
    let id = node.server().server_hex;
    let mut port = Port::new(address.port(), peer_port, id, Arc::clone(settings), control.clone());
    port.allowance = Arc::clone(allowance);
    port.is_sentinel = true;
    node.announce_sentinel(announced.unwrap_or(address.port()));
    info!(%address, "serving clients of Sentinel");
    Ok(Some(sentinel::open(listener, port, announced, node.clone())))
}

/// The data that the HTTP port serves.
struct Figures {
    node: Node,
    open: OpenPorts,
    sentinel: Option<Arc<sentinel::SentinelState>>,
    all_ports: Arc<AllPorts>,
    console: Arc<Console>,
    settings: Arc<Settings>,
    hosts: Vec<String>,
}

impl http::Subject for Figures {
    fn unready(&self) -> Vec<String> {
        self.node.unready()
    }

    fn events(&self) -> String {
        self.node.timeline_json()
    }

    fn is_own_host(&self, host: &str) -> bool {
        self.hosts.iter().any(|name| name.eq_ignore_ascii_case(host)) || self.console.is_server(host)
    }

    fn settings(&self) -> &Settings {
        &self.settings
    }

    fn overview(&self, after_ms: u64) -> BoxFuture<'_, Bytes> {
        Box::pin(self.console.overview(after_ms))
    }

    fn history(&self, span: Span) -> BoxFuture<'_, Option<String>> {
        Box::pin(self.console.past(span))
    }

    fn details(&self, span: Option<Span>) -> BoxFuture<'_, String> {
        Box::pin(self.console.details(span))
    }

    fn metrics(&self) -> String {
        let mut out = Exposition::default();
        let (mut open, view) = (self.open.read().clone(), self.node.view());
        open.retain(|id, shared| {
            !shared.is_vacant() && view.as_ref().is_none_or(|view| !view.topology.has_removed(*id))
        });
        for (id, shared) in open {
            let keyspace = shared.replica().map(|replica| replica.keyspace()).unwrap_or_default();
            metrics::port(&id.0.to_string(), &shared.port, &keyspace, &mut out);
            rejection_metrics(&id.0.to_string(), self.node.shard(id), &shared.port.stats.oom, &mut out);
        }
        if let Some(sentinel) = &self.sentinel {
            metrics::sentinel(&sentinel.port, self.node.events_told(), &mut out);
        }
        self.node.metrics(&mut out);
        metrics::access(&self.settings, &mut out);
        metrics::backups(&self.node, &self.settings, &mut out);
        self.all_ports.memory.lock().metrics(&mut out);
        metrics::process(&mut out);
        out.text()
    }
}

struct AbortOnDrop(JoinHandle<()>);

impl Drop for AbortOnDrop {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// Puts the replica of a shard behind a port. Returns false when it is there already.
pub(crate) fn occupy(port: &PortState<PortBackend>, node: &Node, shard: &Shard) -> bool {
    if port.replica().is_some_and(|replica| replica.id() == shard.replica()) {
        return false;
    }
    shard.set_change_listener(Arc::clone(&port.port) as Arc<dyn ChangeListener>);
    port.set_replica(PortBackend::new(node, Some(shard.clone())));
    true
}

/// The open ports of a server.
struct Ports {
    node: Node,
    control: Control,
    settings: Arc<Settings>,
    open: BTreeMap<ShardId, OpenPort>,
    shown: OpenPorts,
    all_ports: Arc<AllPorts>,
    allowance: Arc<Allowance>,
    channels: Arc<Channels>,
    /// The base port while no replica has it. Dropping the sender closes it.
    stand_in: Option<(watch::Sender<()>, JoinHandle<()>)>,
    /// The offsets of removed shards that were tried.
    retired: BTreeSet<u16>,
}

struct OpenPort {
    /// Its distance from the base port.
    offset: u16,
    shared: Arc<PortState<PortBackend>>,
    /// Dropping it closes the port.
    stop: watch::Sender<()>,
    task: JoinHandle<()>,
    /// The end of its [`GRACE_PERIOD`].
    grace_ends: Option<Instant>,
    /// Otherwise it only serves the connections that it has.
    is_listening: bool,
}

impl Ports {
    /// Opens a port for each new replica, retires the ports of replicas that have left, and keeps the base port open.
    async fn follow(&mut self) -> Result<(), ServeError> {
        let shards = self.node.shards().borrow().clone();
        let (server, view) = (self.node.server(), self.node.view());
        view.iter().for_each(|view| self.settings.follow(&view.topology));
        if server.cluster_id.is_none() && !self.open.contains_key(&BASE) {
            let runtime = self.node.runtime_of_first_shard().clone();
            self.open_port(BASE, 0, &runtime, None)?;
        }
        let Some((me, view)) = server.server_id.zip(view) else { return Ok(()) };
        // A server that joins replays earlier topologies, which may lack the users.
        if view.topology.server(me).is_some() {
            self.settings.users.set_admin_needs_password(false);
        }
        let placed =
            view.topology.replicas_on(me).map(|(shard, replica)| (shard.id, replica.offset(shard.id)));
        let placed: BTreeMap<ShardId, u16> = placed.collect();
        self.record_leader(&view);
        let is_member = view.topology.server(me).is_some();
        self.retire_unplaced(&view, &placed, is_member).await;
        for (id, shard) in shards {
            let Some(&offset) = placed.get(&id) else { continue };
            if !self.open.contains_key(&id) {
                if offset == 0 {
                    self.close_stand_in().await;
                }
                self.open_port(id, offset, shard.runtime(), None)?;
            }
            let shared = &self.open[&id].shared;
            if occupy(shared, &self.node, &shard) {
                info!(
                    shard = id.0,
                    replica = shard.replica().0,
                    port = shared.port.number,
                    "serving clients"
                );
            }
        }
        self.record_leader(&view);
        if is_member {
            self.open_retired(view.topology.retired_offsets(me), &placed);
        }
        let listening = self.open.values().filter(|port| port.is_listening);
        let mut taken = placed.values().chain(listening.map(|port| &port.offset));
        if self.stand_in.is_none() && !taken.any(|offset| *offset == 0) {
            self.open_stand_in()?;
        }
        Ok(())
    }

    /// Tells the ports of a standalone cluster which replica leads.
    fn record_leader(&self, view: &View) {
        for port in self.open.values().filter(|_| view.topology.mode == Mode::Standalone) {
            if let Some(replica) = port.shared.replica() {
                port.shared.record_leader(view, replica.id());
            }
        }
    }

    /// Vacates or closes the ports that are not `placed` here. `placed` has the offsets of the replicas.
    async fn retire_unplaced(&mut self, view: &View, placed: &BTreeMap<ShardId, u16>, is_member: bool) {
        let now = Instant::now();
        let mut closing = Vec::new();
        for (id, port) in &mut self.open {
            let shared = &port.shared;
            shared.port.follow_slots(&view.topology, placed.contains_key(id).then_some(*id));
            if placed.get(id) == Some(&port.offset) && !shared.is_vacant() && port.is_listening {
                port.grace_ends = None;
                continue;
            }
            let is_in_the_way =
                placed.contains_key(id) || placed.values().any(|offset| *offset == port.offset);
            let can_redirect = shared.replica().is_some() && view.topology.mode == Mode::Cluster;
            let is_temporary = !is_member || port.offset == 0 && port.is_listening;
            port.grace_ends = is_temporary.then(|| port.grace_ends.unwrap_or(now + GRACE_PERIOD));
            let is_due = port.grace_ends.take_if(|end| *end <= now).is_some();
            if is_in_the_way || !can_redirect || is_due && !is_member {
                closing.push(*id);
                continue;
            }
            if !shared.is_vacant() && self.node.shard(*id).is_none() {
                shared.vacate(&self.node);
                info!(
                    shard = id.0,
                    port = shared.port.number,
                    "no replica is here: the port redirects clients"
                );
            }
            if is_due {
                // Clients that lose several connections at once can subscribe twice, so the connections stay.
                shared.port.moves.close_listener.notify_one();
                shared.port.moves.listener_closed.notified().await;
                port.is_listening = false;
            }
        }
        for id in closing {
            let Some(port) = self.open.remove(&id) else { continue };
            self.shown.write().remove(&id);
            info!(shard = id.0, port = port.shared.port.number, "no replica is here: the port closes");
            port.close().await;
        }
    }

    /// Opens the ports of removed shards, which clients may remember from before this server started.
    fn open_retired(&mut self, offsets: Vec<u16>, placed: &BTreeMap<ShardId, u16>) {
        let runtime = self.node.runtime_of_first_shard().clone();
        // The base port has its stand-in.
        for offset in offsets.into_iter().filter(|offset| *offset > 0) {
            let id = ShardId(offset);
            let is_taken = placed.contains_key(&id)
                || self.open.iter().any(|(own, port)| *own == id || port.offset == offset);
            if !is_taken
                && self.retired.insert(offset)
                && let Err(error) =
                    self.open_port(id, offset, &runtime, Some(PortBackend::new(&self.node, None)))
            {
                warn!(%error, "cannot redirect the clients of a removed shard");
            }
        }
    }

    fn open_stand_in(&mut self) -> Result<(), ServeError> {
        let _there = self.node.runtime_of_first_shard().enter();
        let address = SocketAddr::new(self.settings.start.bind, self.node.config().base_port);
        let listener = listener::open(address).map_err(|source| ServeError::Listen { address, source })?;
        let port = LeaderPort {
            node: self.node.clone(),
            ports: Arc::clone(&self.shown),
            settings: Arc::clone(&self.settings),
            allowance: Arc::clone(&self.allowance),
            is_base_port: true,
        };
        let (stop, stopped) = watch::channel(());
        self.stand_in = Some((stop, tokio::spawn(port.listen((Some(listener), None), stopped))));
        info!(%address, "no replica has the base port: it passes clients on to the first shard's leader");
        Ok(())
    }

    async fn close_stand_in(&mut self) {
        if let Some((stop, task)) = self.stand_in.take() {
            drop(stop);
            let _ = task.await;
        }
    }

    /// Resolves when the next grace period ends.
    async fn next_grace_end(&self) {
        match self.open.values().filter_map(|port| port.grace_ends).min() {
            Some(end) => tokio::time::sleep_until(end).await,
            None => std::future::pending().await,
        }
    }

    /// Opens a port whose connections run on the given runtime.
    fn open_port(
        &mut self,
        id: ShardId,
        offset: u16,
        runtime: &Handle,
        backend: Option<PortBackend>,
    ) -> Result<(), ServeError> {
        let _there = runtime.enter();
        let node = self.node.config();
        let number = node.base_port + offset;
        let address = SocketAddr::new(self.settings.start.bind, number);
        let listener = listener::open(address).map_err(|source| ServeError::Listen { address, source })?;
        let peer_port = node.base_port + PEER_PORT_OFFSET;
        let mut port = Port::new(
            number,
            peer_port,
            self.node.server().server_hex,
            Arc::clone(&self.settings),
            self.control.clone(),
        );
        port.all_ports = Arc::clone(&self.all_ports);
        port.allowance = Arc::clone(&self.allowance);
        port.tracking = Tracking::new(self.node.memory_pool());
        port.channels = Arc::clone(&self.channels);
        let shared = Arc::new(PortState::new(port));
        if let Some(backend) = backend {
            shared.set_replica(backend);
        }
        let occupant: Weak<PortState<PortBackend>> = Arc::downgrade(&shared);
        self.all_ports.add(occupant);
        let (stop, stopped) = watch::channel(());
        self.shown.write().insert(id, Arc::clone(&shared));
        let task = tokio::spawn(listen(listener, Arc::clone(&shared), stopped));
        self.open.insert(id, OpenPort { offset, shared, stop, task, grace_ends: None, is_listening: true });
        Ok(())
    }

    /// Measures the memory, shrinks tracking tables and disconnects clients that exceed it, and turns on huge pages when the data are large.
    fn look_at_memory(&self, monitor: &mut MemoryMonitor) {
        let limit = self
            .node
            .shards_here()
            .iter()
            .filter_map(|shard| shard.occupancy().limit)
            .reduce(u64::saturating_add);
        process::look_at_data(limit, || self.all_ports.used_bytes(), || self.node.unready().is_empty());
        let ports = self.open.values().map(|port| &*port.shared.port);
        let client_bytes = ports.clone().map(|port| port.clients.memory_bytes()).sum();
        let report =
            monitor.measure(self.settings.server_memory.get(), self.allowance.unreserved_bytes(client_bytes));
        *self.all_ports.memory.lock() = report;
        for (id, OpenPort { shared, .. }) in &self.open {
            monitor.log_rejections(*id, &shared.port);
            shared.port.tracking.shrink();
            shared
                .port
                .stats
                .record_fullness(shared.replica().is_some_and(|replica| replica.is_full()), SAMPLE_INTERVAL);
        }
        let shares = resources(&self.node, &self.settings, report.shared_limit).shares();
        self.allowance.set(shares);
        self.allowance.set_memory_beside_data(process::usable_memory_bytes().saturating_sub(report.data));
        if client_bytes > shares.client_bytes {
            client_memory::end_largest(ports, shares.client_bytes);
        }
    }

    /// Notes the longest recent sync of the log for LATENCY.
    fn record_sync(&self, took: Duration) {
        let threshold = self.settings.latency_threshold();
        for port in self.open.values() {
            port.shared.port.latency.observe(WAL_SYNC, took, threshold);
        }
    }

    async fn close(mut self) {
        let ports = std::mem::take(&mut self.open).into_values().map(OpenPort::close);
        tokio::join!(futures::future::join_all(ports), self.close_stand_in());
    }
}

impl OpenPort {
    async fn close(mut self) {
        drop(self.stop);
        let ended = loop {
            match tokio::time::timeout(SCRIPTS_END_AFTER, &mut self.task).await {
                Ok(ended) => break ended,
                Err(_) => self.shared.replica().iter().for_each(|replica| replica.kill_scripts()),
            }
        };
        if let Err(error) = ended {
            error!(%error, "a listener failed");
        }
    }
}
