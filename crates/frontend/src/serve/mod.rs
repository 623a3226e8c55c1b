//! Opens the client ports of a server, runs them with their background tasks, and closes them.

pub(crate) mod clients;
mod data_ports;
pub(crate) mod endpoint;
pub(crate) mod handover;
pub(crate) mod in_process;
pub(crate) mod offer;
pub(crate) mod presence;
pub(crate) mod site;
pub(crate) mod status;
#[cfg(test)]
mod tests;

use self::data_ports::{DataPorts, resources};
use crate::backend::vacancy::{OpenPorts, PortBackend};
use crate::command::admin::sync::serve_exports;
use crate::command::scripting::script_calls;
use crate::executor::forwarded::run_forwarded;
use crate::link::NodeLinks;
use crate::pubsub::events::{Events, exchange_messages};
use crate::sentinel::monitored::Shards;
use crate::serve::status::ServerStatus;
use crate::users::administrators::{PeerLogins, exposures};
use futures::future::BoxFuture;
use kvorum_cluster::FeatureLevel;
use kvorum_config::PEER_PORT_OFFSET;
use kvorum_connection::client::auth::login;
use kvorum_connection::connection::accept::listener::open_listener;
use kvorum_connection::port::role::PortRole;
use kvorum_connection::port::server::shutdown::Control;
use kvorum_connection::port::state::PortState;
use kvorum_connection::port::{Port, ServerContext, tie_breaker};
use kvorum_connection::process::certificates::watch_files;
use kvorum_connection::process::listeners::ServeError;
use kvorum_connection::process::reload::LiveSettings;
use kvorum_connection::process::watchdog::{Watchdog, WatchdogThread};
use kvorum_connection::sentinel::{self, SentinelPort};
use kvorum_connection::stats::clock::process_start;
use kvorum_memory::MemoryPool;
use kvorum_node::{Node, next_turn};
use std::io;
use std::sync::Arc;
use tokio::sync::{oneshot, watch};
use tokio::task::{JoinHandle, JoinSet};
use tracing::{info, warn};

/// The client ports of a server. Call [`open`](Self::open), [`run`](Self::run) and [`close`](Self::close), in
/// this order.
pub struct Frontend {
    node: Node,
    server: Arc<ServerContext>,
    open_ports: OpenPorts,
    data_ports: DataPorts,
    endpoint: Arc<PortState<PortBackend>>,
    sentinel: Option<SentinelPort>,
    /// Dropping the sender closes the endpoint port and the unix socket.
    endpoint_listener: Option<(watch::Sender<()>, JoinHandle<()>)>,
    /// Keep the users, the cluster-wide settings and the certificates current, until they are dropped.
    tasks: JoinSet<()>,
    watchdog: WatchdogThread,
}

impl Frontend {
    /// Starts the background tasks on the node's runtime. No port is open yet.
    pub fn new(node: &Node, settings: &LiveSettings, control: Control) -> Frontend {
        // Fixes the start time on systems whose kernel does not report it.
        process_start();
        let server = settings.context(control, node.memory_pool().clone(), &node.config().build.commit);
        equip(&server, node.memory_pool());
        let shares = resources(node, &server.settings, node.config().pool_limits.shared).shares();
        server.allowance.set(shares);
        if shares.connections < server.settings.maxclients.get() {
            warn!(
                connections = shares.connections,
                "the open file limit allows fewer clients than maxclients; raise it (ulimit -n)"
            );
        }
        if node.server().cluster_id.is_some() {
            server.users.await_cluster();
        } else {
            server.is_restoring.set(node.config().restores);
        }
        server.users.set_admin_needs_password(node.config().peer_tls.is_some());
        node.config().access.set_administrators(Arc::new(PeerLogins(Arc::clone(&server.users))));

        let _runtime = node.runtime().enter();
        let mut tasks = JoinSet::new();
        tasks.spawn(offer::offer_to_cluster(&server, node.clone()));
        // Until the server has a cluster, a restore may still replace the data directory.
        let member = node.clone();
        let directory = move || member.view().map(|_| member.config().dir.clone());
        tasks.spawn(watch_files(Arc::clone(&server), node.config().peer_tls.clone(), directory, next_turn));
        let endpoint = endpoint::open_port(node, &server);
        let open_ports = OpenPorts::default();
        let links = NodeLinks::start(node, &server, Arc::clone(&open_ports));
        tasks.spawn(links.clone().read_shard_clocks());
        endpoint::use_links(&endpoint, links);
        tasks.spawn(presence::start(node, &server));
        let own = node.clone();
        tasks.spawn(tie_breaker::run(Arc::clone(&endpoint.port), node.views(), move || {
            own.server().server_id
        }));
        tasks.spawn(site::follow_site(Arc::clone(&endpoint.port), node.clone()));
        Frontend {
            node: node.clone(),
            data_ports: DataPorts::new(node, &endpoint, &open_ports),
            endpoint,
            watchdog: Watchdog::of_server(node.views(), &server).spawn(),
            server,
            open_ports,
            sentinel: None,
            endpoint_listener: None,
            tasks,
        }
    }

    /// A handle through which monitoring observes the ports.
    pub fn status(&self) -> ServerStatus {
        ServerStatus::new(Arc::clone(&self.server), Arc::clone(&self.open_ports))
    }

    /// Opens the Sentinel port, the endpoint port and the unix socket, if they are configured, and accepts the
    /// exports, commands and messages that other servers pass on.
    ///
    /// # Errors
    /// When one of them cannot be opened.
    pub fn open(&mut self) -> Result<(), ServeError> {
        self.endpoint.port.set_replaced(self.node.is_replaced());
        self.sentinel = open_sentinel(&self.node, &self.server)?;
        for exposure in exposures(&self.server.users, self.node.config()) {
            warn!("{exposure}");
        }
        self.follow_users();

        serve_exports(&self.node, &self.open_ports);
        let (stop, stopped) = watch::channel(());
        self.endpoint_listener = Some((stop, endpoint::listen(&self.node, &self.endpoint, stopped)?));

        self.tasks.spawn_on(exchange_messages(&self.server, &self.node), self.node.runtime());
        let server = Arc::clone(&self.server);
        run_forwarded(&self.node, move |shard| Some(server.all_ports.of(shard.replica())?));
        Ok(())
    }

    /// Keeps a data port open for each replica of the node, until `shutdown` resolves. Signals `listening`
    /// once the first ports are open.
    ///
    /// # Errors
    /// When a port cannot be opened.
    pub fn run(
        &mut self,
        listening: oneshot::Sender<()>,
        shutdown: BoxFuture<'static, ()>,
    ) -> BoxFuture<'_, Result<(), ServeError>> {
        // Boxed, so that the connection code is compiled in this crate and not in the caller's.
        Box::pin(self.data_ports.run(listening, shutdown))
    }

    /// Stops accepting connections, and finishes the requests received so far.
    pub fn close(self) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let _tasks = self.tasks;
            let _watchdog = self.watchdog;
            if let Some(sentinel) = self.sentinel {
                sentinel.close().await;
            }
            if let Some((stop, task)) = self.endpoint_listener {
                drop(stop);
                let _ = task.await;
            }
            self.data_ports.close().await;
            crate::pubsub::events::flush_messages(&self.node).await;
        })
    }

    /// Applies each change of the cluster's users to all clients, before this server acknowledges the change.
    fn follow_users(&self) {
        let server = Arc::clone(&self.server);
        self.node.on_topology(move |topology| {
            let users = &server.users;
            let were_unknown = users.are_unknown();
            if users.follow(&topology.users) {
                let open = server.all_ports.open();
                let sentinel = server.all_ports.sentinel();
                let ports = open.iter().map(|open| open.port()).chain(&sentinel);
                for client in ports.flat_map(|port| port.clients.all()) {
                    login::review(users, &client);
                }
                users.review_blocked();
            }
            server.awaits_level.set(!topology.level.is_served());
            server.is_restoring.set(false);
            if were_unknown && let Some(exposure) = users.client_exposure() {
                warn!("{exposure}");
            }
        });
    }
}

/// Opens the Sentinel port and announces it to the other servers.
fn open_sentinel(node: &Node, server: &Arc<ServerContext>) -> Result<Option<SentinelPort>, ServeError> {
    let settings = &server.settings;
    let Some(address) = settings.start.sentinel() else { return Ok(None) };
    let announced = settings.start.announced_sentinel_port();
    // The server starts without this port when another program has it, unless it was configured.
    let optional = settings.start.sentinel_port.0.is_none();
    let listener = match open_listener(address) {
        Ok(listener) => listener,
        Err(source) if optional && source.kind() == io::ErrorKind::AddrInUse => {
            warn!(%address, "the Sentinel port is in use by another process; continuing without it (see \
                             sentinel-port)");
            return Ok(None);
        }
        Err(source) => return Err(ServeError::listen(address, source)),
    };
    let peer_port = node.config().base_port + PEER_PORT_OFFSET;
    let id = node.server().server_hex;
    let mut port = Port::new(address.port(), peer_port, id, Arc::clone(server));
    port.role = PortRole::Sentinel;
    node.announce_sentinel(announced.unwrap_or(address.port()));
    info!(%address, "serving clients on the Sentinel port");
    let shards = Shards::new(node.clone(), address.port(), announced);
    Ok(Some(sentinel::open(listener, port, next_turn, move |port, client| shards.for_client(port, client))))
}

/// Adds to the context what a server has and a proxy lacks.
pub(crate) fn equip(server: &ServerContext, pool: &MemoryPool) {
    Events::install(server, pool);
    server.run_for_script.get_or_init(|| script_calls::serve);
}
