//! What monitoring sees of the frontend: snapshots of its statistics, and its TLS and authentication.
//!
//! Contract: a snapshot copies counters that commands maintain anyway. Only
//! [`ServerStatus::connect`] changes a port, by adding a client.

use crate::backend::vacancy::{OpenPorts, Tenancy};
use crate::serve::in_process;
use crate::users::administrators::exposures;
use kvorum_cluster::{SettingValues, ShardId};
use kvorum_config::Settings;
use kvorum_connection::acl::{Hash, User, named};
use kvorum_connection::client::auth::login;
use kvorum_connection::limits::memory::report::MemoryReport;
use kvorum_connection::port::ServerContext;
use kvorum_connection::port::server::tls::TlsStatus;
use kvorum_connection::port::status::PortStatus;
use kvorum_connection::stats::notices::Notice;
use kvorum_connection::stats::standalone_uses::StandaloneUses;
use kvorum_keyspace::Args;
use kvorum_node::NodeConfig;
use kvorum_replica::{ClientUse, StandaloneFeature};
use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::net::UnixStream;

/// A handle for observing the client ports of a server.
#[derive(Clone)]
pub struct ServerStatus {
    server: Arc<ServerContext>,
    open_ports: OpenPorts,
}

/// The state of a server that does not belong to one port.
#[derive(Debug)]
pub struct ServerSnapshot {
    /// The last memory measurement.
    pub memory: MemoryReport,
    /// Connections that were refused for a failed or missing handshake.
    pub tls_refusals: u64,
    /// The values that this server's configuration gives to cluster-wide settings.
    pub cluster_values: SettingValues,
    /// A prefix of the hash of the configured password, or empty. It distinguishes most passwords, but is too
    /// short to confirm a guess.
    pub password_mark: String,
}

impl ServerStatus {
    pub(crate) fn new(server: Arc<ServerContext>, open_ports: OpenPorts) -> ServerStatus {
        ServerStatus { server, open_ports }
    }

    /// The state that a server has in common with a proxy: its endpoint, links and TLS.
    pub fn context(&self) -> &Arc<ServerContext> {
        &self.server
    }

    /// The last client of this server or its proxies whose SELECT was rejected in the last ten minutes.
    pub fn rejected_select(&self) -> Option<String> {
        self.server.notices.recent(Notice::RejectedSelect)
    }

    /// The distinct clients of this server or its proxies whose SELECT was rejected since the start, oldest
    /// first. Only the last 32 are kept.
    pub fn rejected_selects(&self) -> Vec<String> {
        self.server.notices.rejected_selects()
    }

    /// The clients that a conversion to cluster mode would affect: by their connections, or by their commands since
    /// the start.
    pub fn client_uses(&self) -> Vec<ClientUse> {
        let connected = StandaloneUses::default();
        let all_ports = &self.server.all_ports;
        for client in all_ports.open().iter().flat_map(|open| open.port().clients.all()) {
            if client.is_plain_data_client() {
                connected.record(StandaloneFeature::DataPort, client.label());
            }
        }
        for client in all_ports.sentinel().iter().flat_map(|port| port.clients.all()) {
            connected.record(StandaloneFeature::Sentinel, client.label());
        }
        [connected.list(), self.server.standalone_uses.list()].concat()
    }

    /// The hosts of the connected proxies that do not follow the rules of level 5.
    pub fn proxies_below_level_5(&self) -> BTreeSet<IpAddr> {
        let open = self.server.all_ports.open();
        let clients = open.iter().flat_map(|open| open.port().clients.all());
        clients
            .filter(|client| client.lacks_heartbeats.is_on())
            .map(|client| client.peer.ip().to_canonical())
            .collect()
    }

    /// The last client of this server's endpoint or proxies whose request was refused across slots in the last ten
    /// minutes, with its error.
    pub fn refused_across_slots(&self) -> Option<String> {
        self.server.notices.recent(Notice::RefusedAcrossSlots)
    }

    /// The last client whose login the Sentinel port has rejected in the last ten minutes.
    pub fn sentinel_login_failure(&self) -> Option<String> {
        self.server.notices.recent(Notice::SentinelLogin)
    }

    /// The last client that has asked the Sentinel port for an unknown master in the last ten minutes.
    pub fn sentinel_name_failure(&self) -> Option<String> {
        self.server.notices.recent(Notice::SentinelName)
    }

    /// The current settings.
    pub fn settings(&self) -> &Settings {
        &self.server.settings
    }

    /// Whether clients are connected that a graceful shutdown should wait for.
    pub fn has_clients_to_drain(&self) -> bool {
        self.server.control.waits_for(self.server.allowance.connections())
    }

    /// Copies the server-wide state.
    pub fn snapshot(&self) -> ServerSnapshot {
        let server = &self.server;
        let config = server.cluster_config.borrow();
        let password_mark = match config.password.reveal() {
            [] => String::new(),
            password => Hash::of(password).text()[..3].to_owned(),
        };
        ServerSnapshot {
            memory: *server.all_ports.memory.lock(),
            tls_refusals: server.tls.refusals.load(Ordering::Relaxed),
            cluster_values: config.values.by_name().clone(),
            password_mark,
        }
    }

    /// The state of the certificates for clients and peers.
    pub fn tls(&self, node: &NodeConfig) -> TlsStatus {
        self.server.tls.status(node.peer_tls.as_deref())
    }

    /// A warning for each way in which other machines get in without a password or a secret.
    pub fn exposures(&self, node: &NodeConfig) -> Vec<String> {
        exposures(&self.server.users, node)
    }

    /// The data ports by shard, except those that only redirect because their replica has left.
    pub fn data_ports(&self) -> Vec<(ShardId, PortStatus)> {
        let ports = self.open_ports.read();
        let occupied = ports.iter().filter(|(_, state)| !state.is_vacant());
        occupied.map(|(id, state)| (*id, PortStatus::of_port(&**state))).collect()
    }

    /// The Sentinel port, if it is open.
    pub fn sentinel_port(&self) -> Option<PortStatus> {
        self.server.all_ports.sentinel().map(PortStatus::of_sentinel_port)
    }

    /// The endpoint, if it has a listener or has had a client.
    pub fn endpoint(&self) -> Option<PortStatus> {
        PortStatus::of_endpoint(&self.server)
    }

    /// The stalls after which this process has disconnected its clients.
    pub fn stalls(&self) -> &kvorum_endpoint::StallGuard {
        &self.server.stalls
    }

    /// Every data port, the endpoint and the Sentinel port.
    pub fn all_ports(&self) -> Vec<PortStatus> {
        let ports = self.open_ports.read();
        ports
            .values()
            .map(|state| PortStatus::of_port(&**state))
            .chain(self.endpoint())
            .chain(self.sentinel_port())
            .collect()
    }

    /// The permissions of a user, if these credentials are valid.
    pub fn authenticate(&self, name: &[u8], password: Option<&[u8]>) -> Option<Permissions> {
        let users = &self.server.users;
        let user = users.get(name).filter(|_| !users.are_unknown())?;
        user.admits(password.map(Hash::of).as_ref()).then_some(Permissions(user))
    }

    /// Opens an unauthenticated RESP connection to the endpoint on behalf of `peer`, with CLIENT NO-TOUCH on.
    ///
    /// # Errors
    /// When the endpoint would not admit `peer`, or the server is stopping.
    pub fn connect(&self, peer: SocketAddr) -> io::Result<UnixStream> {
        in_process::connect(&self.server, peer)
    }

    /// Whether `protected-mode` currently rejects remote clients.
    pub fn is_protected(&self) -> bool {
        self.server.all_ports.endpoint().is_none_or(|endpoint| endpoint.port().is_protected())
    }

    /// Whether this server listens on its `endpoint-port`.
    pub fn has_endpoint_port(&self) -> bool {
        self.server.all_ports.has_endpoint_port.is_on()
    }

    /// Records a failed HTTP login in ACL LOG. Returns how long to delay the response.
    pub fn record_failed_login(&self, name: &[u8], from: SocketAddr) -> Duration {
        login::fail(&self.server.users, (name, b"HTTP"), from.ip(), format!("addr={from}"))
    }
}

/// The ACL permissions of an authenticated user.
pub struct Permissions(Arc<User>);

impl Permissions {
    /// Whether the user may run this request in a database of a data port.
    pub fn may_run(&self, db: u16, args: Args<'_>) -> bool {
        let command = args.first().and_then(|name| self.0.catalog().lookup(name));
        command.is_some_and(|top| self.0.check(named(top, args), db, args).is_ok())
    }

    /// Whether the user has `nopass`, so that a login proves nothing.
    pub fn takes_any_password(&self) -> bool {
        self.0.takes_any_password()
    }

    /// Whether one of the user's key patterns grants read access to this key of a database.
    pub fn may_read(&self, db: u16, key: &[u8]) -> bool {
        self.0.may_read(db, key)
    }

    /// Whether the user's rules leave it this database.
    pub fn has_database(&self, db: u16) -> bool {
        self.0.has_database(db)
    }

    /// Whether the user may read every key.
    pub fn reads_all_keys(&self) -> bool {
        self.0.reads_all_keys()
    }
}
