//! The data ports: one listener for each shard that has a replica here.
//!
//! While the server belongs to no cluster, its base port listens, too. It answers like an empty node of a
//! Redis Cluster, so that `redis-cli` can connect. If no replica has the base port, it passes clients on to
//! the first shard's leader, because seed lists and load balancers name it.
//!
//! In cluster mode, a port whose replica is gone redirects clients until another replica needs it.

use crate::backend::vacancy::{OpenPorts, PortBackend, Tenancy};
use crate::memory::monitor::MemoryMonitor;
use crate::serve::clients::{listen, spawner};
use futures::future::BoxFuture;
use kvorum_cluster::{Mode, ShardId, View};
use kvorum_config::{PEER_PORT_OFFSET, Settings, usable_memory_bytes};
use kvorum_connection::client::tracking::Tracking;
use kvorum_connection::connection::accept::endpoint_listener::EndpointListener;
use kvorum_connection::connection::accept::listener::{drain, open_listener, sweep};
use kvorum_connection::limits::allowance::Resources;
use kvorum_connection::limits::memory::process;
use kvorum_connection::port::backend::Backend;
use kvorum_connection::port::state::PortState;
use kvorum_connection::port::{Port, ServerContext, client_memory};
use kvorum_connection::process::listeners::ServeError;
use kvorum_connection::stats::latency::WAL_SYNC;
use kvorum_connection::stats::{SAMPLE_INTERVAL, clock};
use kvorum_memory::MemoryUse;
use kvorum_node::{Node, next_turn, peer_port_files};
use std::collections::{BTreeMap, BTreeSet};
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

/// What the server has, and what it needs for itself.
pub(super) fn resources(node: &Node, settings: &Settings, shared_bytes: u64) -> Resources {
    let shards = node.shards_here();
    let peers = node.view().map_or(0, |view| view.topology.servers.len().saturating_sub(1));
    // In each direction: a connection for each thread, one for control, and two for gRPC.
    let peer_files = peer_port_files() + (peers * 2 * (node.config().threads + 3)) as u64;
    Resources {
        files: kvorum_platform::process::open_file_limit().unwrap_or(u64::MAX),
        peer_files,
        replicas: shards.len() as u64,
        memory: usable_memory_bytes(),
        shared_bytes,
        client_bytes: settings.maxmemory_clients.get().bytes(usable_memory_bytes),
    }
}

/// The open ports of a server.
pub(super) struct DataPorts {
    node: Node,
    server: Arc<ServerContext>,
    endpoint: Arc<PortState<PortBackend>>,
    open: BTreeMap<ShardId, DataPort>,
    /// The same ports, for other tasks.
    shown: OpenPorts,
    /// The base port while no replica has it. Dropping the sender closes it.
    stand_in: Option<(watch::Sender<()>, JoinHandle<()>)>,
    /// The offsets of removed shards that were tried.
    retired: BTreeSet<u16>,
}

struct DataPort {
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

impl DataPorts {
    pub(super) fn new(node: &Node, endpoint: &Arc<PortState<PortBackend>>, shown: &OpenPorts) -> DataPorts {
        DataPorts {
            node: node.clone(),
            server: Arc::clone(&endpoint.port.server),
            endpoint: Arc::clone(endpoint),
            open: BTreeMap::new(),
            shown: Arc::clone(shown),
            stand_in: None,
            retired: BTreeSet::new(),
        }
    }

    /// Follows the node's replicas and measures memory, until `shutdown` resolves.
    pub(super) async fn run(
        &mut self,
        listening: oneshot::Sender<()>,
        mut shutdown: BoxFuture<'static, ()>,
    ) -> Result<(), ServeError> {
        let mut memory = MemoryMonitor::new(&self.node);
        self.look_at_memory(&mut memory);
        let mut shards = self.node.shards();
        let mut views = self.node.views();
        let mut look = tokio::time::interval(SAMPLE_INTERVAL);
        look.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let mut listening = Some(listening);
        loop {
            self.follow().await?;
            let _ = listening.take().map(|listening| listening.send(()));
            // Both senders live as long as the node.
            tokio::select! {
                () = &mut shutdown => break Ok(()),
                // All shards share one log, so a slow sync delays every port.
                never = async { loop {
                    look.tick().await;
                    look.reset_at(next_turn(SAMPLE_INTERVAL));
                    self.record_sync(self.node.longest_sync());
                    self.look_at_memory(&mut memory);
                    sweep(&self.endpoint.port, clock::now());
                } } => never,
                changed = shards.changed() => if changed.is_err() { break Ok(()) },
                changed = views.changed() => if changed.is_err() { break Ok(()) },
                () = self.next_grace_end() => {}
            }
        }
    }

    /// Opens a port for each new replica, retires the ports of replicas that have left, and keeps the base
    /// port open.
    async fn follow(&mut self) -> Result<(), ServeError> {
        let shards = self.node.shards().borrow().clone();
        let (server, view) = (self.node.server(), self.node.view());
        view.iter().for_each(|view| self.server.settings.follow(&view.topology));
        self.endpoint.join_cluster(&self.node);
        if server.cluster_id.is_none() && !self.open.contains_key(&BASE) {
            let runtime = self.node.runtime_of_first_shard().clone();
            self.open_port(BASE, 0, &runtime, None)?;
        }
        let Some((me, view)) = server.server_id.zip(view) else { return Ok(()) };
        // A server that joins replays earlier topologies, which may lack the users.
        if view.topology.server(me).is_some() {
            self.server.users.set_admin_needs_password(false);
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
            if shared.occupy(&self.node, &shard) {
                crate::link::serve_recovered_parts(shared, &shard);
                info!(
                    shard = id.0,
                    replica = shard.replica().0,
                    port = shared.port.number,
                    "serving clients"
                );
            }
        }
        self.server.standalone_uses.follow_mode(view.topology.mode);
        self.record_leader(&view);
        self.record_nodes(&view, &placed);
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

    /// Tells pub/sub which ports are cluster nodes. Those that CLUSTER SLOTS omits come last.
    fn record_nodes(&self, view: &View, placed: &BTreeMap<ShardId, u16>) {
        let mut nodes = Vec::new();
        for id in placed.keys().filter(|_| view.topology.mode == Mode::Cluster) {
            let Some((open, shard)) = self.open.get(id).zip(view.topology.shard(*id)) else { continue };
            let replica = open.shared.replica().and_then(|replica| view.topology.replica(replica.id()));
            let is_listed = !shard.slots.is_empty() && replica.is_some_and(|(_, it)| it.stage.has_arrived());
            nodes.push((!is_listed, open.shared.port.number));
        }
        nodes.sort_unstable();
        self.server.channels.set_node_ports(nodes.into_iter().map(|(_, port)| port).collect());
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
                    "no local replica; redirecting clients on this port"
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
            info!(shard = id.0, port = port.shared.port.number, "no local replica; closing the port");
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
        let address = SocketAddr::new(self.server.settings.start.bind, self.node.config().base_port);
        let listener = open_listener(address).map_err(|source| ServeError::listen(address, source))?;
        let (stop, stopped) = watch::channel(());
        let stand_in = EndpointListener::at_base_port(
            Arc::clone(&self.endpoint.port),
            spawner(&self.endpoint, &self.node),
        );
        self.stand_in = Some((stop, tokio::spawn(stand_in.listen(Some(listener), None, stopped))));
        info!(%address, "no replica on the base port; forwarding clients to the first shard's leader");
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
        let address = SocketAddr::new(self.server.settings.start.bind, number);
        let listener = open_listener(address).map_err(|source| ServeError::listen(address, source))?;
        let peer_port = node.base_port + PEER_PORT_OFFSET;
        let mut port = Port::new(number, peer_port, self.node.server().server_hex, Arc::clone(&self.server));
        port.tracking = Tracking::new(self.node.memory_pool());
        let shared = Arc::new(PortState::new(port));
        if let Some(backend) = backend {
            shared.set_replica(backend);
        }
        let occupant: Weak<PortState<PortBackend>> = Arc::downgrade(&shared);
        self.server.all_ports.add(occupant);
        let (stop, stopped) = watch::channel(());
        self.shown.write().insert(id, Arc::clone(&shared));
        let task = tokio::spawn(listen(listener, Arc::clone(&shared), stopped));
        self.open.insert(id, DataPort { offset, shared, stop, task, grace_ends: None, is_listening: true });
        Ok(())
    }

    /// Measures the memory, shrinks tracking tables and disconnects clients that exceed it, and turns on huge
    /// pages when the data are large.
    fn look_at_memory(&self, monitor: &mut MemoryMonitor) {
        let limit = self
            .node
            .shards_here()
            .iter()
            .filter_map(|shard| shard.occupancy().limit)
            .reduce(u64::saturating_add);
        process::look_at_data(
            !self.server.settings.start.disable_thp,
            limit,
            || self.server.all_ports.used_bytes(),
            || self.node.unready().is_empty(),
        );
        let open = self.server.all_ports.open();
        let ports = open.iter().map(|open| &**open.port());
        let client_bytes = ports.clone().map(|port| port.clients.memory_bytes()).sum();
        let report = monitor.measure(
            self.server.settings.server_memory.get(),
            self.server.allowance.unreserved_bytes(client_bytes),
        );
        *self.server.all_ports.memory.lock() = report;
        for port in ports.clone() {
            port.tracking.shrink(port.max_tracked_keys());
        }
        for (id, DataPort { shared, .. }) in &self.open {
            monitor.log_rejections(*id, &shared.port.stats.oom);
            shared
                .port
                .stats
                .record_fullness(shared.replica().is_some_and(|replica| replica.is_full()), SAMPLE_INTERVAL);
        }
        let shares = resources(&self.node, &self.server.settings, report.shared_limit).shares();
        self.server.allowance.set(shares);
        self.server.allowance.set_memory_beside_data(usable_memory_bytes().saturating_sub(report.data));
        // A replicated write takes its memory even if slow readers hold it.
        let beside_commands = report
            .shared_limit
            .saturating_sub(report.scratch)
            .max(self.node.memory_pool().limit(MemoryUse::Clients));
        let allowed =
            if report.scratch > 0 { shares.client_bytes.min(beside_commands) } else { shares.client_bytes };
        if client_bytes > allowed {
            client_memory::end_largest(ports, allowed);
        }
    }

    /// Notes the longest recent sync of the log for LATENCY.
    fn record_sync(&self, took: Duration) {
        let threshold = self.server.settings.latency_threshold();
        for open in self.server.all_ports.open() {
            open.port().latency.observe(WAL_SYNC, took, threshold);
        }
    }

    pub(super) async fn close(mut self) {
        self.close_stand_in().await;
        // The endpoint's last commands may need the data ports, and may be endless scripts.
        let mut drained = std::pin::pin!(drain(&self.endpoint));
        while tokio::time::timeout(SCRIPTS_END_AFTER, &mut drained).await.is_err() {
            for replica in self.open.values().filter_map(|port| port.shared.replica()) {
                replica.kill_scripts();
            }
        }
        let ports = std::mem::take(&mut self.open).into_values().map(DataPort::close);
        futures::future::join_all(ports).await;
    }
}

impl DataPort {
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
