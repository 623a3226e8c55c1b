//! Everything that a proxy has for one cluster, and its replacement when the proxy switches to a successor.
//!
//! Contract: generations share only the settings, the certificates and the listening sockets. A client, an account
//! or an unanswered write belongs to the generation that began it, which connects to no other cluster.

use super::accounts::Accounts;
use super::accounts::turns::Turns;
use super::health::Counters;
use super::servers::successor::await_successor;
use super::servers::{Failures, Seeds, Servers};
use super::upstream::ClusterUpstream;
use crate::Shared;
use crate::role::ProxyRole;
use crate::servers::follow;
use kvorum_config::{Config, usable_memory_bytes};
use kvorum_connection::client::Flag;
use kvorum_connection::client::tracking::Tracking;
use kvorum_connection::command::role::relay::is_counted_locally;
use kvorum_connection::connection::accept::endpoint_listener::{EndpointListener, Spawn};
use kvorum_connection::connection::accept::listener;
use kvorum_connection::connection::accept::listener::Registration;
use kvorum_connection::connection::serve;
use kvorum_connection::limits::allowance::Shares;
use kvorum_connection::port::backend::absent::NoReplica;
use kvorum_connection::port::role::PortRole;
use kvorum_connection::port::server::shutdown::Control;
use kvorum_connection::port::state::PortState;
use kvorum_connection::port::{Port, client_memory, random_hex};
use kvorum_connection::process::reload::LiveSettings;
use kvorum_connection::stats::{SAMPLE_INTERVAL, clock};
use kvorum_endpoint::NearCache;
use kvorum_memory::{MemoryPool, PoolLimits};
use kvorum_platform::unix_socket::UnixListener;
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

/// How often unused accounts and connections are closed.
const CLEANUP_INTERVAL: Duration = Duration::from_secs(1);

/// What all generations are made from.
pub(super) struct Blueprint {
    /// The files and memory for clients, by the configured limits.
    pub(crate) shares: Shares,
    pub(super) clients: Config,
    pub(super) settings: LiveSettings,
    pub(super) seeds: Arc<Seeds>,
    pub(super) own_settings: BTreeSet<String>,
    pub(super) cache_prefixes: Vec<Vec<u8>>,
    pub(super) cache_bytes: usize,
    pub(super) is_pinned: bool,
    pub(super) is_child: bool,
    pub(super) stopping: CancellationToken,
}

pub(super) struct Generation {
    pub(super) shared: Arc<Shared>,
    pub(super) endpoint: Arc<PortState<NoReplica>>,
    upstream: Arc<ClusterUpstream>,
    _tasks: JoinSet<()>,
}

impl Generation {
    /// Without an ID, the seeds determine the cluster.
    pub(super) fn start(blueprint: &Blueprint, cluster_id: Option<String>) -> Generation {
        let shares = blueprint.shares;
        let pool = MemoryPool::new(PoolLimits { shared: shares.spare_bytes, ..PoolLimits::NONE });
        let server = blueprint.settings.context(Control::default(), pool.clone(), "");
        server.allowance.set(shares);
        server.allowance.set_memory_beside_data(usable_memory_bytes());
        server.is_child.set(blueprint.is_child);
        server.users.await_cluster();
        server.client_ids.start_proxy();

        let mut port = Port::endpoint(blueprint.clients.endpoint_port, 0, random_hex(), Arc::clone(&server));
        port.role = PortRole::Proxy;
        port.stats.start_reporting(is_counted_locally);
        port.tracking = Tracking::new(&pool);
        let endpoint = Arc::new(PortState::new(port));
        server.all_ports.set_endpoint(&endpoint);
        let shared = Arc::new(Shared {
            port: Arc::clone(&endpoint.port),
            servers: Servers::new(Arc::clone(&blueprint.seeds), cluster_id, Arc::clone(&server.allowance)),
            accounts: Accounts::new(&endpoint.port),
            cache: (!blueprint.cache_prefixes.is_empty())
                .then(|| Arc::new(NearCache::new(blueprint.cache_prefixes.clone(), blueprint.cache_bytes))),
            verifiers: Mutex::default(),
            reporting: tokio::sync::Mutex::default(),
            turns: Turns::default(),
            contact: Mutex::new(Err(Failures::default())),
            refusals: Mutex::default(),
            layout: OnceLock::new(),
            has_pinned_databases: Flag::default(),
            is_converted: Flag::default(),
            master_name: Mutex::default(),
            own_settings: blueprint.own_settings.clone(),
            followed_limits: Mutex::default(),
            counters: Counters::default(),
            stopping: blueprint.stopping.clone(),
        });
        let upstream = Arc::new(ClusterUpstream::new(&shared));
        endpoint.set_routers(upstream.clone());

        let mut tasks = JoinSet::new();
        tasks.spawn(follow::discover(Arc::clone(&shared)));
        tasks.spawn(enforce_limits(Arc::clone(&endpoint.port)));
        tasks.spawn(crate::report::run(Arc::clone(&shared)));
        tasks.spawn(close_unused(Arc::clone(&shared)));
        Generation { shared, endpoint, upstream, _tasks: tasks }
    }

    /// Accepts clients for this generation and its successors until `stopped` closes. Returns the last one.
    pub(super) async fn serve(
        mut self,
        blueprint: Blueprint,
        (tcp, unix): (Option<TcpListener>, Option<UnixListener>),
        current: watch::Sender<Arc<Shared>>,
        mut stopped: watch::Receiver<()>,
    ) -> Generation {
        let mut predecessors = Vec::new();
        loop {
            let mut listener = EndpointListener::new(Arc::clone(&self.endpoint.port), self.spawner());
            let successor = tokio::select! {
                () = listener.accept(tcp.as_ref(), unix.as_ref(), &mut stopped) => None,
                cluster_id = await_successor(&self.shared, &predecessors, blueprint.is_pinned) => Some(cluster_id),
            };
            if successor.is_none() {
                listener.close(tcp, unix);
                return self;
            }
            predecessors.extend(self.shared.servers.cluster_id().map(str::to_owned));
            self.retire();
            self = Generation::start(&blueprint, successor);
            current.send_replace(Arc::clone(&self.shared));
        }
    }

    fn spawner(&self) -> Spawn {
        let endpoint = Arc::clone(&self.endpoint);
        let upstream = Arc::clone(&self.upstream);
        Box::new(move |client, opening| {
            let endpoint = Arc::clone(&endpoint);
            let upstream = Arc::clone(&upstream);
            tokio::spawn(async move {
                let _registration = Registration(&endpoint.port, &client);
                if let Some(socket) = opening.await {
                    let role = Arc::new(ProxyRole::new(upstream, Arc::clone(&client)));
                    serve(&endpoint, socket, &client, role).await;
                }
            });
        })
    }

    /// Disconnects the clients, and gives up all that is pending.
    fn retire(self) {
        for client in self.shared.port.clients.all() {
            client.kill();
        }
        self.shared.servers.retire();
        self.shared.verifiers.lock().clear();
        self.shared.accounts.close_all();
    }
}

async fn enforce_limits(port: Arc<Port>) {
    loop {
        sleep(SAMPLE_INTERVAL).await;
        listener::sweep(&port, clock::now());
        port.tracking.shrink(port.max_tracked_keys());
        client_memory::end_largest([&*port].into_iter(), port.server.allowance.client_bytes());
    }
}

async fn close_unused(shared: Arc<Shared>) {
    loop {
        sleep(CLEANUP_INTERVAL).await;
        shared.verifiers.lock().clear();
        shared.turns.forget_unused();
        shared.accounts.close_unused();
        // The allocator returns freed memory only while it is in use.
        _ = tokio::task::spawn_blocking(kvorum_allocator::release).await;
    }
}
