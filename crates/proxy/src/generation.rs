//! Everything that a proxy has for one cluster, and its replacement when the proxy switches to a successor.
//!
//! Contract: generations share only the settings, the certificates and the listening sockets. A client, an account
//! or an unanswered write belongs to the generation that began it, which connects to no other cluster.

use super::accounts::Accounts;
use super::health::Counters;
use super::servers::{Failures, Seeds, Servers};
use super::successor::await_successor;
use super::turns::Turns;
use super::upstream::ClusterUpstream;
use super::{Shared, follow, shares};
use crate::client::Flag;
use crate::client::tracking::Tracking;
use crate::command::role::proxy::is_counted_locally;
use crate::connection::accept::endpoint_listener::EndpointListener;
use crate::connection::accept::listener;
use crate::port::backend::vacancy::PortBackend;
use crate::port::role::PortRole;
use crate::port::server::shutdown::Control;
use crate::port::state::PortState;
use crate::port::{Port, client_memory, random_hex};
use crate::serve::reload::LiveSettings;
use crate::stats::{SAMPLE_INTERVAL, clock};
use kvorum_config::{Config, usable_memory_bytes};
use kvorum_node::{MemoryPool, PoolLimits};
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::net::{TcpListener, UnixListener};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

/// How often unused accounts and connections are closed.
const CLEANUP_INTERVAL: Duration = Duration::from_secs(1);

/// What all generations are made from.
pub(super) struct Blueprint {
    pub(super) clients: Config,
    pub(super) settings: LiveSettings,
    pub(super) seeds: Arc<Seeds>,
    pub(super) own_settings: BTreeSet<String>,
    pub(super) is_pinned: bool,
    pub(super) stopping: CancellationToken,
}

pub(super) struct Generation {
    pub(super) shared: Arc<Shared>,
    pub(super) endpoint: Arc<PortState<PortBackend>>,
    _tasks: JoinSet<()>,
}

impl Generation {
    /// Without an ID, the seeds determine the cluster.
    pub(super) fn start(blueprint: &Blueprint, cluster_id: Option<String>) -> Generation {
        let shares = shares(blueprint.clients.maxmemory_clients);
        let pool = MemoryPool::new(PoolLimits { shared: shares.spare_bytes, ..PoolLimits::NONE });
        let server = blueprint.settings.context(Control::default(), pool.clone(), "");
        server.allowance.set(shares);
        server.allowance.set_memory_beside_data(usable_memory_bytes());
        server.users.await_cluster();
        server.client_ids.start_proxy();

        let mut port = Port::endpoint(blueprint.clients.endpoint_port, 0, random_hex(), Arc::clone(&server));
        port.role = PortRole::Proxy(OnceLock::new());
        port.stats.start_reporting(is_counted_locally);
        port.tracking = Tracking::new(&pool);
        let endpoint = Arc::new(PortState::new(port, None));
        server.all_ports.set_endpoint(&endpoint);
        let shared = Arc::new(Shared {
            port: Arc::clone(&endpoint.port),
            servers: Servers::new(Arc::clone(&blueprint.seeds), cluster_id, Arc::clone(&server.allowance)),
            accounts: Accounts::new(&endpoint.port),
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
        endpoint.port.role.set_upstream(upstream);

        let mut tasks = JoinSet::new();
        tasks.spawn(follow::discover(Arc::clone(&shared)));
        tasks.spawn(enforce_limits(Arc::clone(&endpoint.port)));
        tasks.spawn(super::report::run(Arc::clone(&shared)));
        tasks.spawn(close_unused(Arc::clone(&shared)));
        Generation { shared, endpoint, _tasks: tasks }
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
            let mut listener = EndpointListener::new(Arc::clone(&self.endpoint));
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

    /// Disconnects the clients, and gives up all that is pending. The empty port and its upstream refer to each
    /// other, so they are never freed.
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
