//! Snapshots of one client port: its counters, clients and slow commands.

use crate::client::Client;
use crate::client::leak::Activity;
use crate::client::query::{ClientAction, ClientFilter, ClientQuery};
use crate::limits::memory::rejections::OomCause;
use crate::port::backend::Backend;
use crate::port::long_reads::UnfinishedRead;
use crate::port::presence::query_clients;
use crate::port::{IMPORTER_NAME, OpenPort, Port, ServerContext};
use crate::stats::histogram::Distribution;
use crate::stats::keyspace::KeyspaceStats;
use crate::stats::slowlog::SlowLogEntry;
use crate::stats::{CommandStats, clock};
use futures::future::BoxFuture;
use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// A short-lived handle for observing one port.
pub struct PortStatus {
    port: Arc<Port>,
    replica: Option<Arc<dyn Backend>>,
}

impl PortStatus {
    pub fn of_port(open: &dyn OpenPort) -> PortStatus {
        PortStatus { port: Arc::clone(open.port()), replica: open.backend() }
    }

    pub fn of_sentinel_port(port: Arc<Port>) -> PortStatus {
        PortStatus { port, replica: None }
    }

    /// The endpoint of a server or proxy, if it has a listener or has had a client.
    pub fn of_endpoint(server: &ServerContext) -> Option<PortStatus> {
        let endpoint = server.all_ports.endpoint().filter(|endpoint| endpoint.port().is_in_use())?;
        Some(PortStatus::of_port(&*endpoint))
    }

    /// The TCP port.
    pub fn number(&self) -> u16 {
        self.port.number
    }

    /// Whether it is the Sentinel port.
    pub fn is_sentinel(&self) -> bool {
        self.port.role.is_sentinel()
    }

    /// Whether it is the endpoint.
    pub fn is_endpoint(&self) -> bool {
        self.port.role.is_endpoint()
    }

    /// The number of open connections.
    pub fn connections(&self) -> u64 {
        self.port.clients.len() as u64
    }

    /// The number of clients that proxies have reported to this port. Each client counts on one server.
    pub fn proxied_connections(&self) -> u64 {
        self.port.clients.proxied_counts().connected.into()
    }

    /// The connection limit, given `maxclients` and the limit on open files.
    pub fn max_connections(&self) -> u64 {
        self.port.most_connections()
    }

    /// Copies the counters.
    pub fn snapshot(&self) -> PortSnapshot {
        let port = &self.port;
        let stats = &port.stats;
        PortSnapshot {
            connections_received: stats.connections_received.load(Ordering::Relaxed),
            connections_closed: stats.connections_closed.load(Ordering::Relaxed),
            commands_processed: stats.commands_processed.load(Ordering::Relaxed),
            input_bytes: stats.input_bytes.load(Ordering::Relaxed),
            output_bytes: stats.output_bytes.load(Ordering::Relaxed),
            reads: stats.reads.load(Ordering::Relaxed),
            writes: stats.writes.load(Ordering::Relaxed),
            error_replies: stats.error_replies.load(Ordering::Relaxed),
            unknown_outcomes: stats.unknown_outcomes.load(Ordering::Relaxed),
            cross_slot_refusals: stats.cross_slot_refusals.load(Ordering::Relaxed),
            query_limit_disconnections: stats.query_limit_disconnections.load(Ordering::Relaxed),
            output_limit_disconnections: stats.output_limit_disconnections.load(Ordering::Relaxed),
            evicted_clients: stats.evicted_clients.load(Ordering::Relaxed),
            proxy_cache: stats.proxy_cache.counts(),
            holds: stats.holds.load(Ordering::Relaxed),
            maxclients: port.settings.maxclients.get(),
            slowlog_entries: port.slowlog.len() as u64,
            protected_refusals: stats.protected_refusals.load(Ordering::Relaxed),
            refused_connections: port
                .limits
                .refused()
                .map(|(reason, count)| (reason.word(), count))
                .collect(),
            errors: stats.errors(),
            error_causes: stats.error_causes(),
            reported_causes: stats.reported_causes(),
            feature_probes: stats.unknown_commands.feature_probes(),
            cross_slot_errors: stats.cross_slot_errors(),
            commands: stats.commands().collect(),
            latencies: stats.latencies().collect(),
        }
    }

    /// Calls of unknown commands, by name. Clients choose these names.
    pub fn unknown_commands(&self) -> BTreeMap<String, u64> {
        self.port.stats.unknown_commands.counts()
    }

    /// The size of the keyspace, and its counters since the last CONFIG RESETSTAT.
    pub fn keyspace(&self) -> KeyspaceStats {
        let keyspace = self.replica.as_ref().map(|replica| replica.admin().keyspace()).unwrap_or_default();
        KeyspaceStats { counts: self.port.stats.since_reset(keyspace.counts), ..keyspace }
    }

    /// The number of commands that were rejected with OOM for this cause.
    pub fn oom_count(&self, cause: OomCause) -> u64 {
        self.port.stats.oom.count(cause)
    }

    /// The time since the last of these rejections.
    pub fn oom_age(&self, cause: OomCause) -> Option<Duration> {
        self.port.stats.oom.age(cause)
    }

    /// Whether that rejection is recent enough for the port to count as out of memory.
    pub fn has_recent_oom(&self, cause: OomCause) -> bool {
        self.port.stats.oom.is_recent(cause)
    }

    /// The slow log, newest entry first.
    pub fn slowlog(&self) -> Vec<SlowLogEntry> {
        self.port.slowlog.newest(usize::MAX)
    }

    /// The number of slow log entries since a Unix time in seconds that took at least `threshold`.
    pub fn slow_commands_since(&self, at_s: u64, threshold: Duration) -> u64 {
        self.port.slowlog.count_since(at_s, threshold)
    }

    /// The oldest of the long reads that run or wait for their turn.
    pub fn longest_read(&self) -> Option<UnfinishedRead> {
        self.port.long_reads.longest()
    }

    /// Whether `kvorum import` has sent a heartbeat within this time, directly or through a link.
    pub fn has_importer(&self, max_idle: Duration) -> bool {
        let now = clock::now();
        let forwarded = *self.port.importer_seen.lock();
        let is_importer = |client: Arc<Client>| client.idle(now) < max_idle && client.name() == IMPORTER_NAME;
        forwarded.is_some_and(|at| now.saturating_duration_since(at) < max_idle)
            || self.port.clients.all().into_iter().any(is_importer)
    }

    /// The open connections, except those of proxies, which would look like leaks.
    pub fn clients(&self) -> Vec<ClientSnapshot> {
        let now = clock::now();
        let snapshot = |client: Arc<Client>| ClientSnapshot {
            name: client.name(),
            peer: client.peer,
            proxy: None,
            age: now.saturating_duration_since(client.created),
            activity: client.activity(now),
            commands: client.meters.commands.load(Ordering::Relaxed),
            is_subscriber: client.is_subscriber(),
        };
        self.port
            .clients
            .all()
            .into_iter()
            .filter(|client| !client.is_internal.is_on())
            .map(snapshot)
            .collect()
    }

    /// Asks all proxies of the cluster for their clients. A proxy that does not respond in time is left out.
    pub fn clients_of_proxies(&self) -> BoxFuture<'_, Vec<ClientSnapshot>> {
        let filter = ClientFilter { is_proxied: true, ..ClientFilter::default() };
        Box::pin(async {
            let lines = query_clients(&self.port.server, ClientQuery::new(ClientAction::List, filter)).await;
            lines.values().filter_map(|line| ClientSnapshot::of_proxy(line)).collect()
        })
    }
}

/// The counters of a port since it opened, or since the last CONFIG RESETSTAT.
#[derive(Debug)]
pub struct PortSnapshot {
    /// Connections accepted.
    pub connections_received: u64,
    /// Connections that ended.
    pub connections_closed: u64,
    /// Commands run.
    pub commands_processed: u64,
    /// Bytes read from clients.
    pub input_bytes: u64,
    /// Bytes written to clients.
    pub output_bytes: u64,
    /// Reads from sockets.
    pub reads: u64,
    /// Writes to sockets.
    pub writes: u64,
    /// Error replies.
    pub error_replies: u64,
    /// Commands answered `-UNKNOWN`.
    pub unknown_outcomes: u64,
    /// Requests that have failed only because their keys are on several shards.
    pub cross_slot_refusals: u64,
    /// Clients disconnected because their requests exceeded `client-query-buffer-limit`.
    pub query_limit_disconnections: u64,
    /// Clients disconnected because they left too many bytes of replies unread.
    pub output_limit_disconnections: u64,
    /// Clients disconnected because the buffers of all clients together took too much memory.
    pub evicted_clients: u64,
    /// Times that a connection was held because there was no leader.
    pub holds: u64,
    /// The hits and misses that proxies have reported for their caches.
    pub proxy_cache: crate::stats::proxy_cache::CacheCounts,
    /// The value of the setting.
    pub maxclients: u64,
    /// The length of the slow log.
    pub slowlog_entries: u64,
    /// Refused connections, by reason.
    pub refused_connections: Vec<(&'static str, u64)>,
    /// Connections that `protected-mode` has refused since startup.
    pub protected_refusals: u64,
    /// Error replies, by error code.
    pub errors: Vec<(String, u64)>,
    /// The same, with each discarded transaction under the code of its cause.
    pub error_causes: Vec<(String, u64)>,
    /// The part of `error_causes` that proxies have reported.
    pub reported_causes: Vec<(String, u64)>,
    /// The `ERR` replies that clients expect when they probe for an optional feature.
    pub feature_probes: u64,
    /// `CROSSSLOT` errors, by command.
    pub cross_slot_errors: Vec<(&'static str, u64)>,
    /// The commands that were called or rejected.
    pub commands: Vec<CommandStats>,
    /// The latency distribution of each command that was called.
    pub latencies: Vec<(&'static str, Distribution)>,
}

/// One client connection.
#[derive(Debug)]
pub struct ClientSnapshot {
    /// The name from CLIENT SETNAME.
    pub name: Vec<u8>,
    /// The client's address.
    pub peer: SocketAddr,
    /// The real address of its proxy, which has claimed all other fields.
    pub proxy: Option<IpAddr>,
    /// The time since it connected.
    pub age: Duration,
    /// Whether it is in use.
    pub activity: Activity,
    /// The number of commands that it has run.
    pub commands: u64,
    /// Whether it has subscriptions.
    pub is_subscriber: bool,
}

impl ClientSnapshot {
    /// Parses a line of CLIENT LIST. Returns `None` unless it describes a proxy's client.
    fn of_proxy(line: &str) -> Option<ClientSnapshot> {
        let fields: BTreeMap<&str, &str> =
            line.split(' ').filter_map(|field| field.split_once('=')).collect();
        Some(ClientSnapshot {
            name: fields.get("name")?.as_bytes().to_vec(),
            peer: fields.get("addr")?.parse().ok()?,
            proxy: Some(fields.get("proxy")?.parse::<SocketAddr>().ok()?.ip()),
            age: Duration::from_secs(fields.get("age")?.parse().ok()?),
            activity: fields.get("activity")?.parse().ok()?,
            commands: fields.get("tot-cmds")?.parse().ok()?,
            is_subscriber: fields.get("flags")?.contains('P'),
        })
    }
}
