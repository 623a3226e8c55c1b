//! `kvorum proxy`: an endpoint in a process without a node.
//!
//! It uses the same port, connections and sessions as a server's endpoint. Data commands travel over links,
//! which each user opens on the leaders' data ports. Other commands use connections that are attached to one
//! server's endpoint.
//!
//! Contract: it has no authority of its own. Every connection that carries a command is authenticated as that
//! command's user, with a password that one of the user's clients has supplied.

mod accounts;
mod error;
mod generation;
mod health;
mod limits;
pub mod program;
mod pubsub;
mod report;
mod role;
mod sentinel;
mod servers;
mod upstream;

pub use health::ProxyStatus;

use self::accounts::Accounts;
use self::accounts::account::Account;
use self::accounts::turns::Turns;
use self::error::{RETRY_PAUSE, UpstreamError};
use self::generation::{Blueprint, Generation};
use self::health::Counters;
use self::limits::{cache_bytes, shares};
use self::servers::dial::ServerConnection;
use self::servers::{Failures, Seeds, Servers};
use futures::future::BoxFuture;
use kvorum_cluster::Mode;
use kvorum_config::{ClientLimitValues, ConfigError, Password, ProxyConfig};
use kvorum_connection::client::{Client, Flag};
use kvorum_connection::command::proxy_protocol::for_proxy::Status;
use kvorum_connection::connection::accept::listener;
use kvorum_connection::port::Port;
use kvorum_connection::process::listeners::{ServeError, open_listeners};
use kvorum_connection::process::reload::LiveSettings;
use kvorum_connection::process::watchdog::{Watchdog, WatchdogThread};
use kvorum_connection::sentinel::SentinelPort;
use kvorum_connection::stats::clock;
use kvorum_endpoint::NearCache;
use kvorum_tls::TlsError;
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::net::TcpListener;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::watch;
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;
use tracing::warn;

/// How long a stopping proxy waits for its report and for queued messages after its last client.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

/// Why a proxy cannot start.
#[derive(Debug, thiserror::Error)]
pub enum ProxyError {
    /// The TLS settings for clients are unusable.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// The TLS files for connections to servers are unusable.
    #[error("upstream TLS: {0}")]
    UpstreamTls(#[from] TlsError),
    /// A listener cannot be opened.
    #[error(transparent)]
    Serve(#[from] ServeError),
}

/// A running proxy.
pub struct Proxy {
    current: watch::Receiver<Arc<Shared>>,
    /// Dropping it closes the listeners.
    stop: watch::Sender<()>,
    listener: JoinHandle<Generation>,
    sentinel: Option<SentinelPort>,
    tasks: JoinSet<()>,
    watchdog: WatchdogThread,
}

impl Proxy {
    /// Opens the listeners on the current runtime. The cluster need not be reachable yet. `listener` already
    /// listens on the configured port.
    ///
    /// # Errors
    /// See [`ProxyError`].
    pub fn start(config: ProxyConfig, listener: Option<TcpListener>) -> Result<Proxy, ProxyError> {
        // If this fails, clients are refused earlier, and the log says so.
        let _ = kvorum_platform::process::raise_open_file_limit();
        clock::process_start();
        let shares = shares(config.clients.maxmemory_clients);
        if shares.connections < config.clients.maxclients {
            warn!(
                connections = shares.connections,
                "the open file limit allows fewer clients than maxclients"
            );
        }
        let sentinel_names = config.sentinel_names.clone();
        let blueprint = Blueprint {
            clients: config.clients.clone(),
            settings: LiveSettings::new(config.clients.clone(), None)?,
            own_settings: config.own_settings.clone(),
            shares,
            cache_prefixes: config.cache_prefixes.iter().map(|prefix| prefix.clone().into_bytes()).collect(),
            cache_bytes: cache_bytes(&config),
            is_pinned: !config.follows_successor,
            is_child: config.is_child,
            seeds: Arc::new(Seeds::new(config)?),
            stopping: CancellationToken::new(),
        };
        let sockets = open_listeners(&blueprint.clients, listener)?;
        let first = Generation::start(&blueprint, None);
        let server = &first.shared.port.server;
        if sockets.0.is_none() || blueprint.clients.bind.is_loopback() {
            server.stalls.ignore_freezes();
        }
        let watchdog = Watchdog::of_proxy(server).spawn();
        let mut tasks = JoinSet::new();
        tasks.spawn(kvorum_connection::process::certificates::watch_files(
            Arc::clone(server),
            None,
            || None,
            clock::after,
        ));
        let (switched, current) = watch::channel(Arc::clone(&first.shared));
        let sentinel = sentinel::open(&blueprint, sentinel_names, current.clone())?;
        let (stop, stopped) = watch::channel(());
        let listener = tokio::spawn(first.serve(blueprint, sockets, switched, stopped));
        Ok(Proxy { current, stop, listener, sentinel, tasks, watchdog })
    }

    /// A handle through which monitoring observes the proxy.
    pub fn status(&self) -> ProxyStatus {
        ProxyStatus::new(self.current.clone())
    }

    /// Stops accepting connections, and finishes the requests received so far.
    pub fn close(self) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let Proxy { current, stop, listener, sentinel, tasks: _tasks, watchdog: _watchdog } = self;
            current.borrow().stopping.cancel();
            drop(stop);
            if let Some(sentinel) = sentinel {
                sentinel.close().await;
            }
            let Ok(last) = listener.await else { return };
            listener::drain(&last.endpoint).await;
            let deadline = Instant::now() + FLUSH_TIMEOUT;
            _ = tokio::time::timeout_at(deadline, last.shared.report_counts()).await;
            for account in last.shared.accounts.all() {
                while !account.publisher.is_empty() && Instant::now() < deadline {
                    sleep(RETRY_PAUSE).await;
                }
                account.close();
            }
        })
    }
}

/// The state that all tasks of a [`Generation`] share.
struct Shared {
    port: Arc<Port>,
    servers: Servers,
    accounts: Accounts,
    /// `None` without `cache-prefixes`.
    cache: Option<Arc<NearCache>>,
    /// Idle connections for verifying passwords.
    verifiers: Mutex<Vec<ServerConnection>>,
    turns: Turns,
    /// The latest status of a server, or why none answers.
    contact: Mutex<Result<Status, Failures>>,
    /// Why the proxy does not switch to the other clusters that answer in place of its own.
    refusals: Mutex<Vec<String>>,
    /// The cluster's first known mode and number of databases, without the pinned ones.
    layout: OnceLock<(Mode, u16)>,
    /// Whether a server has reported pinned databases, which a running cluster may get.
    has_pinned_databases: Flag,
    /// Whether a server has reported a conversion from standalone mode.
    is_converted: Flag,
    /// The `sentinel-master-name` that a server has last reported.
    master_name: Mutex<Option<String>>,
    /// See [`ProxyConfig::own_settings`].
    own_settings: BTreeSet<String>,
    /// The servers' limits that were applied last.
    followed_limits: Mutex<Option<ClientLimitValues>>,
    counters: Counters,
    /// Held while a report is on its way to a server.
    reporting: tokio::sync::Mutex<()>,
    stopping: CancellationToken,
}

impl Shared {
    fn hold_time(&self) -> Duration {
        self.port.settings.failover_hold()
    }

    /// The account of an authenticated client.
    fn account_of(&self, client: &Client) -> Result<Arc<Account>, UpstreamError> {
        let login = client.login();
        let is_admitted = login.proof.is_some() || !self.port.server.users.needs_login();
        is_admitted.then(|| self.accounts.touch(login.name())).flatten().ok_or(UpstreamError::Revoked)
    }

    /// Opens or renews an account, given the status of a connection that has just authenticated as its user.
    fn open_account(
        self: &Arc<Self>,
        name: &[u8],
        password: Option<Password>,
        status: &Status,
    ) -> Result<Arc<Account>, UpstreamError> {
        let access = status.access.as_ref().ok_or(UpstreamError::Stale)?;
        self.record_features(status);
        // The account's tasks need the members.
        self.servers.record(&access.view);
        let account = self.accounts.open(self, name, password, &access.user, status.version);
        self.accounts.record(name, &access.user, status.version);
        Ok(account)
    }

    fn record_features(&self, status: &Status) {
        if let Some(topology) = status.endpoint_topology.as_ref().and_then(|value| value.parse().ok()) {
            *self.port.server.followed_topology.lock() = topology;
        }
        self.master_name.lock().clone_from(&status.master_name);
        if status.is_converted {
            self.is_converted.set(true);
        }
        if status.has_pinned_databases {
            self.has_pinned_databases.set(true);
        }
    }

    /// Applies the status of one of an account's connections.
    fn record(&self, account: &Account, status: &Status) {
        self.record_features(status);
        self.follow_limits(account, status);
        if let Some(access) = &status.access {
            self.servers.record(&access.view);
            self.accounts.record(&account.name, &access.user, status.version);
        }
    }
}
