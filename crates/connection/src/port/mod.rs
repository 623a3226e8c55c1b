//! One client port: the state that its connections share, and the facts about the replica behind it.
//!
//! To clients, one port is one node of a Redis Cluster, so each port has its own statistics and connections.

pub(crate) mod all_ports;
pub mod backend;
pub mod client_memory;
pub mod in_flight;
pub(crate) mod last_led;
pub mod links;
mod load;
pub mod long_reads;
pub mod monitoring;
pub(crate) mod moves;
pub mod outcome;
pub mod pause;
pub mod presence;
pub mod role;
pub mod routers;
mod saves;
pub mod server;
pub(crate) mod site;
pub mod state;
pub mod status;
pub mod tie_breaker;

use crate::port::routers::Routers;
pub use server::ClusterConfig;
pub use server::CommandSet;
pub use server::ServerContext;

use crate::acl::Denied;
use crate::client::monitor::Monitors;
use crate::client::pubsub::feeds::feed_limit;
use crate::client::tracking::Tracking;
use crate::client::{Client, Clients};
use crate::limits::admission::{Capacity, ConnectionLimits, Refusal, Rules};
use crate::limits::throttle::Throttle;
use crate::port::backend::Backend;
use crate::port::long_reads::LongReads;
use crate::port::pause::Pause;
use crate::port::role::PortRole;
use crate::port::saves::Saves;
use crate::stats::PortStats;
use crate::stats::costs::PortCosts;
use crate::stats::latency::{COMMAND, FAST_COMMAND, LatencyMonitor};
use crate::stats::slowlog::{SlowCommand, SlowLog};
use kvorum_cluster::{Mode, ShownRole};
use kvorum_config::{OutputLimit, Settings};
use kvorum_endpoint::Router;
use kvorum_keyspace::{Flags, slot_of};
use kvorum_replica::{Publication, StandaloneFeature};
use parking_lot::Mutex;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;
use tracing::warn;

/// The name of the connection on which `kvorum import` sends heartbeats.
pub const IMPORTER_NAME: &[u8] = b"kvorum-import";

/// Length of the kernel's queue of connections to accept, so that a burst of them is not refused.
pub const BACKLOG: u32 = 4096;

/// The Redis version whose commands and replies Kvorum has.
pub const REDIS_VERSION: &str = "8.6.0";

/// State that all connections of a port share.
#[derive(Debug)]
pub struct Port {
    /// The TCP port.
    pub number: u16,
    pub role: PortRole,
    /// The server's peer port, which clients see as the cluster bus port.
    pub peer_port: u16,
    /// 40 hex digits that identify the port from its opening to its closing.
    pub run_id: String,
    /// When a link last carried a request of the client [`IMPORTER_NAME`], which may be connected to a proxy.
    pub importer_seen: Mutex<Option<Instant>>,
    /// 40 hex digits that identify the server while it belongs to no cluster.
    pub server_hex: String,
    /// When it was opened.
    pub started: Instant,
    /// The state that all ports share.
    pub server: Arc<ServerContext>,
    /// The same as `server.settings`, which every request reads.
    pub settings: Arc<Settings>,
    pub stats: Arc<PortStats>,
    pub clients: Clients,
    pub monitors: Monitors,
    /// The clients that are told of changed keys.
    pub tracking: Tracking,
    /// Limits on connections.
    pub limits: ConnectionLimits,
    /// Holds commands for CLIENT PAUSE and DEBUG SLEEP.
    pub pause: Pause,
    /// Limits how many new or long idle connections run at the same time.
    pub(crate) throttle: Throttle,
    pub slowlog: SlowLog,
    pub long_reads: LongReads,
    pub costs: PortCosts,
    pub latency: LatencyMonitor,
    pub saves: Arc<Saves>,
    /// Counts up when the replica wins an election, and when it begins to serve.
    pub promotions: AtomicU64,
    pub moves: moves::PortMoves,
    /// The Raft group of the replica behind it.
    pub group: AtomicU64,
}

impl Port {
    pub fn new(number: u16, peer_port: u16, server_hex: String, server: Arc<ServerContext>) -> Port {
        Port {
            number,
            role: PortRole::Data,
            peer_port,
            run_id: random_hex(),
            importer_seen: Mutex::default(),
            server_hex,
            started: Instant::now(),
            settings: Arc::clone(&server.settings),
            stats: Arc::new(PortStats::new(&server.commands.stats)),
            clients: Clients::of_port(number, Arc::default(), false),
            server,
            monitors: Monitors::default(),
            tracking: Tracking::default(),
            limits: ConnectionLimits::default(),
            pause: Pause::default(),
            throttle: Throttle::default(),
            slowlog: SlowLog::default(),
            long_reads: LongReads::default(),
            costs: PortCosts::default(),
            latency: LatencyMonitor::default(),
            saves: Arc::default(),
            promotions: AtomicU64::new(0),
            moves: moves::PortMoves::default(),
            group: AtomicU64::new(0),
        }
    }

    /// The endpoint of a server. Its number is 0 if it has no TCP listener.
    pub fn endpoint(number: u16, peer_port: u16, server_hex: String, server: Arc<ServerContext>) -> Port {
        let clients = Clients::of_port(number, Arc::clone(&server.client_ids), true);
        Port { role: PortRole::Endpoint, clients, ..Port::new(number, peer_port, server_hex, server) }
    }

    /// Whether this endpoint has a listener, or has had a client.
    pub fn is_in_use(&self) -> bool {
        self.number != 0
            || !self.settings.start.unixsocket.is_empty()
            || self.stats.connections_received.load(Ordering::Relaxed) > 0
            || !self.clients.is_empty()
    }

    /// Admits a connection, or says why not. An admitted one counts until [`Port::leave`].
    pub fn admit(&self, address: IpAddr, now: Instant) -> Result<(), Refusal> {
        self.admit_by(&self.admission_rules(), address, now)
    }

    /// Whether `protected-mode` admits only local clients.
    pub fn is_protected(&self) -> bool {
        self.settings.protected_mode.get() && !self.server.users.needs_login() && !self.role.is_public()
    }

    /// Like [`Port::admit`], with these rules.
    pub(crate) fn admit_by(&self, rules: &Rules, address: IpAddr, now: Instant) -> Result<(), Refusal> {
        let reserved = rules.reserved(address, self.server.allowance.most_connections());
        self.server.allowance.take_file(reserved).inspect_err(|refusal| self.limits.count(*refusal))?;
        let admitted = self.limits.admit(rules, self.capacity(), address, now);
        admitted.inspect_err(|_| self.server.allowance.return_file())
    }

    /// Checks that the port would admit a connection that it already counts even if its address were not trusted.
    pub fn check_untrusted(&self, address: IpAddr, now: Instant) -> Result<(), Refusal> {
        if self.settings.trusted_addresses.get().contain(address) {
            self.admit_by(&Rules::untrusted(&self.settings), address, now)?;
            self.limits.leave(address, b"");
            self.server.allowance.return_file();
        }
        Ok(())
    }

    /// How many connections the port can have, by `maxclients` and the limit of open files.
    pub fn most_connections(&self) -> u64 {
        self.settings.maxclients.get().min(self.server.allowance.connection_limit())
    }

    /// The capacity, for a connection that has its file.
    pub fn capacity(&self) -> Capacity {
        let free_files = self.server.allowance.free_files().saturating_add(1);
        Capacity { maxclients: self.settings.maxclients.get(), free_files }
    }

    /// The limit of `client-output-buffer-limit` for the class of this client.
    pub(crate) fn output_limit(&self, client: &Client) -> OutputLimit {
        let limits = &self.settings.client_output_buffer_limit;
        if client.feed.get().is_some() {
            return OutputLimit { hard_bytes: feed_limit(&self.settings) as u64, ..OutputLimit::default() };
        }
        if client.is_subscriber() { limits.pubsub() } else { limits.normal() }
    }

    /// Whether the process has stalled since it accepted the client. That can happen in the middle of a turn.
    #[inline]
    pub(crate) fn has_outlasted(&self, client: &Client) -> bool {
        self.server.stalls.is_outdated(client.generation())
    }

    /// An admitted connection has ended.
    pub fn leave(&self, client: &Client) {
        if matches!(self.role, PortRole::Data)
            && client.is_plain_data_client()
            && client.meters.commands.load(Ordering::Relaxed) > 0
            && self.server.standalone_uses.are_needed()
        {
            self.server.standalone_uses.record(StandaloneFeature::DataPort, client.label());
        }
        self.clients.leave(client);
        self.stats.connections_closed.fetch_add(1, Ordering::Relaxed);
        self.limits.leave(client.peer.ip(), &client.name());
        self.server.allowance.return_file();
    }

    /// `tracking-table-max-keys`.
    pub fn max_tracked_keys(&self) -> usize {
        match self.settings.tracking_table_max_keys.get() {
            0 => usize::MAX,
            keys => usize::try_from(keys).unwrap_or(usize::MAX),
        }
    }

    /// Counts a refused command and enters it into ACL LOG.
    pub fn record_denial(&self, denied: Denied, client: &Client) {
        let client = client.describe_sender(crate::stats::clock::now());
        let reason = self.server.users.denials.record(denied, client, self.settings.acllog_max_len.get());
        self.stats.denials[reason as usize].fetch_add(1, Ordering::Relaxed);
    }

    /// Sends lines to the monitors of this port only.
    pub fn notify_own_monitors(&self, lines: &[u8]) {
        let cut = self.monitors.notify(lines);
        if cut > 0 {
            self.stats.output_limit_disconnections.fetch_add(cut, Ordering::Relaxed);
            warn!(port = self.number, cut, "disconnected slow MONITOR clients");
        }
    }

    /// Notes a command that ran for long enough to enter the slow log or to be a latency event.
    pub(crate) fn record_slow(&self, slow: SlowCommand, client: &Client) {
        let event = if slow.command.flags.has(Flags::FAST) { FAST_COMMAND } else { COMMAND };
        self.latency.observe(event, slow.took, self.settings.latency_threshold());
        if self.settings.slowlog_slower_than().is_some_and(|least| slow.took >= least) {
            let most = self.settings.slowlog_max_len();
            match client.claim() {
                Some(claim) => {
                    self.slowlog.push(slow, claim.address, Some(client.peer.ip()), &claim.name, most)
                }
                None => self.slowlog.push(slow, client.peer, None, &client.name(), most),
            }
        }
    }
}

/// An open port, for those who outlast a turn of a connection.
pub trait OpenPort: std::any::Any + Send + Sync {
    fn port(&self) -> &Arc<Port>;

    /// Whether the port is closing.
    fn is_draining(&self) -> bool;

    /// The replica behind it now.
    fn backend(&self) -> Option<Arc<dyn Backend>>;

    /// How its clients reach the shard leaders. Only the endpoint has routers.
    fn routers(&self) -> Option<&dyn Routers>;

    /// The context for commands that run on this port with `replica` behind it.
    fn context<'a>(&'a self, replica: Option<&'a dyn Backend>) -> PortContext<'a> {
        PortContext { port: self.port(), replica }
    }
}

impl std::fmt::Debug for dyn OpenPort {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "OpenPort({})", self.port().number)
    }
}

/// A port and the replica behind it. There is no replica while the server belongs to no cluster.
#[derive(Clone, Copy)]
pub struct PortContext<'a> {
    pub port: &'a Port,
    pub replica: Option<&'a dyn Backend>,
}

impl PortContext<'_> {
    /// Sends a message to all subscribers of the cluster. Returns how many of them count on this port.
    pub fn publish(&self, publication: Publication) -> usize {
        let port = self.port;
        port.server.channels.publish_from(port.count_scope(), publication, &port.settings, |publication| {
            if let Some(replica) = self.replica {
                replica.publish(publication);
            }
        })
    }

    /// The mode of the cluster. A server without a cluster looks like an empty node of a Redis Cluster.
    pub fn mode(&self) -> Mode {
        self.layout().map_or(Mode::Cluster, |(mode, _)| mode)
    }

    /// The mode that the cluster was created in. After a conversion, CLUSTER at an endpoint still follows it.
    pub(crate) fn original_mode(&self) -> Mode {
        let is_converted = match self.replica.map(Backend::view) {
            Some(view) => view.topology.is_converted(),
            None => {
                let endpoint = self.port.server.all_ports.endpoint();
                endpoint
                    .is_some_and(|endpoint| endpoint.routers().is_some_and(|routers| routers.is_converted()))
            }
        };
        if is_converted { Mode::Standalone } else { self.mode() }
    }

    /// Number of databases. A data port hides the pinned ones, because a cluster client would route them by key.
    pub fn databases(&self) -> u16 {
        if self.shown_mode() == Mode::Cluster { 1 } else { self.all_databases() }
    }

    /// Number of databases, with the pinned ones.
    pub(crate) fn all_databases(&self) -> u16 {
        self.layout().map_or(1, |(_, databases)| databases)
    }

    fn layout(&self) -> Option<(Mode, u16)> {
        match self.replica.map(Backend::view) {
            Some(view) => Some((view.topology.mode, view.topology.databases)),
            None => self.port.server.all_ports.endpoint()?.routers()?.layout(),
        }
    }

    /// The router through which a client reaches the shard leaders.
    pub fn router(&self, client: &Client) -> Option<Router> {
        self.port.server.all_ports.endpoint()?.routers()?.router(client)
    }

    /// The value of a setting of the whole cluster.
    pub fn setting(&self, name: &str) -> i64 {
        self.replica.map_or(0, |replica| replica.view().topology.setting(name))
    }

    /// Whether a key belongs to the shard behind the port.
    pub(crate) fn has_key(&self, key: &[u8]) -> bool {
        let Some(replica) = self.replica else { return true };
        let view = replica.view();
        let shard = view.topology.replica(replica.id()).filter(|_| view.topology.mode == Mode::Cluster);
        shard.is_none_or(|(shard, _)| shard.slots.contains(slot_of(key)))
    }

    /// Whether clients see this replica as the master of its shard.
    pub fn is_master(&self) -> bool {
        let Some(replica) = self.shown_replica() else { return true };
        matches!(replica.view().shown_role(replica.id()), Some(ShownRole::Master(_)))
    }
}

/// A unique ID of 40 random hex digits.
pub fn random_hex() -> String {
    hex::encode(rand::random::<[u8; 20]>())
}
