//! The text of `/metrics`: the counters of the ports, of the node and of the process.
//!
//! Names follow Prometheus's conventions (base units, `_total` for counters). Labels have few values, and all of them
//! are known to the program: shards, databases, commands of the table, error codes of Redis or Kvorum, reasons. No text
//! that a client can choose becomes a label.
//!
//! CONFIG RESETSTAT resets the counters of a port; to Prometheus that looks like a restart.

use crate::import;
use kvorum_config::Config;
use kvorum_frontend::{
    MemoryReport, OomCause, PortSnapshot, PortStatus, REDIS_VERSION, ServerSnapshot, ServerStatus, TlsStatus,
    process_start,
};
use kvorum_node::{Buckets, CrossSlotStats, Metrics, Node, Shard};
use kvorum_proxy::{ProxySnapshot, ProxyStatus};
use prometheus::TextEncoder;
use prometheus::proto::{Bucket, Counter, Gauge, Histogram, LabelPair, Metric, MetricFamily, MetricType};
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};

/// Upper bounds of the buckets for command times, in seconds.
const COMMAND_BOUNDS_S: [f64; 17] = [
    0.000_025, 0.000_1, 0.000_25, 0.000_5, 0.001, 0.002_5, 0.005, 0.01, 0.025, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0,
    10.0, 30.0,
];

/// Error codes that are labels of their own; all others count as `other`.
const ERROR_CODES: [&str; 29] = [
    "ASK",
    "BUSY",
    "BUSYGROUP",
    "BUSYKEY",
    "CLUSTERDOWN",
    "CROSSSLOT",
    "DENIED",
    "ERR",
    "EXECABORT",
    "INPROG",
    "LOADING",
    "MASTERDOWN",
    "MISCONF",
    "MOVED",
    "NOAUTH",
    "NOGROUP",
    "NOPERM",
    "NOPROTO",
    "NOREPLICAS",
    "NOSCRIPT",
    "NOTBUSY",
    "OOM",
    "READONLY",
    "TRYAGAIN",
    "UNBLOCKED",
    "UNKNOWN",
    "UNKILLABLE",
    "WRONGPASS",
    "WRONGTYPE",
];

/// Commands that Azure's metrics `Gets` and `Sets` count.
const GETS: [&str; 7] = ["get", "hget", "hgetall", "hmget", "mget", "getbit", "getrange"];
const SETS: [&str; 11] =
    ["set", "hset", "hmset", "hsetnx", "lset", "mset", "msetnx", "setbit", "setex", "setnx", "setrange"];

/// All metrics of a server, in Prometheus's text format. `health` adds the cluster-wide ones.
pub(crate) fn render(node: &Node, status: &ServerStatus, health: impl FnOnce(&mut dyn Metrics)) -> String {
    let mut out = Exposition::default();
    health(&mut out);
    let view = node.view();
    for (id, data_port) in status.data_ports() {
        if view.as_ref().is_none_or(|view| !view.topology.has_removed(id)) {
            let label = id.0.to_string();
            port(&label, &data_port, &mut out);
            if let Some(shard) = node.shard(id) {
                database_sizes(&label, &shard, &mut out);
                cross_slot(&label, &shard.cross_slot_stats(), &mut out);
            }
            rejection_metrics(&label, node.shard(id), &data_port, &mut out);
        }
    }
    if let Some(port) = status.sentinel_port() {
        sentinel(&port, node.events_told(), &mut out);
    }
    endpoint(status, &mut out);
    stalls(status, &mut out);
    let proxied = status.endpoint().map_or(0, |port| port.proxied_connections());
    out.gauge("kvorum_proxied_clients", "Clients that proxies report to this server.", &[], proxied as f64);
    node.metrics(&mut out);
    imports(node, status, &mut out);
    let server = status.snapshot();
    access(&server, &mut out);
    certificates(&status.tls(node.config()), &mut out);
    backups(node, &status.settings().start, &mut out);
    memory(&server.memory, &mut out);
    process(&mut out);
    out.text()
}

/// All metrics of a proxy.
pub(crate) fn render_proxy(proxy: &ProxyStatus) -> String {
    let mut out = Exposition::default();
    let status = ServerStatus::of_proxy(proxy.context());
    endpoint(&status, &mut out);
    stalls(&status, &mut out);
    proxy_metrics(proxy.snapshot(), &mut out);
    certificates(&proxy.tls(), &mut out);
    access(&status.snapshot(), &mut out);
    process(&mut out);
    out.text()
}

/// Collects metrics into Prometheus's families, sorted by name.
#[derive(Default)]
struct Exposition(BTreeMap<String, MetricFamily>);

impl Exposition {
    fn add(
        &mut self,
        (name, help, kind): (&str, &str, MetricType),
        labels: &[(&'static str, &str)],
        fill: impl FnOnce(&mut Metric),
    ) {
        let pairs = labels.iter().map(|(name, value)| {
            let mut pair = LabelPair::default();
            pair.set_name((*name).to_owned());
            pair.set_value((*value).to_owned());
            pair
        });
        let mut metric = Metric::from_label(pairs.collect());
        fill(&mut metric);
        let family = self.0.entry(name.to_owned()).or_insert_with(|| {
            let mut family = MetricFamily::default();
            family.set_name(name.to_owned());
            family.set_help(help.to_owned());
            family.set_field_type(kind);
            family
        });
        family.mut_metric().push(metric);
    }

    /// The text in Prometheus's format.
    fn text(self) -> String {
        let families: Vec<MetricFamily> = self.0.into_values().collect();
        TextEncoder::new().encode_to_string(&families).expect("every family has a name and a metric")
    }
}

impl Metrics for Exposition {
    fn counter(
        &mut self,
        name: &'static str,
        help: &'static str,
        labels: &[(&'static str, &str)],
        value: f64,
    ) {
        self.add((name, help, MetricType::COUNTER), labels, |metric| set_counter(metric, value));
    }

    fn gauge(&mut self, name: &'static str, help: &'static str, labels: &[(&'static str, &str)], value: f64) {
        self.add((name, help, MetricType::GAUGE), labels, |metric| set_gauge(metric, value));
    }

    fn histogram(
        &mut self,
        name: &'static str,
        help: &'static str,
        labels: &[(&'static str, &str)],
        distribution: &Buckets<'_>,
    ) {
        self.add((name, help, MetricType::HISTOGRAM), labels, |metric| {
            let buckets = distribution.bounds.iter().zip(&distribution.counts).map(|(bound, count)| {
                let mut bucket = Bucket::default();
                bucket.set_upper_bound(*bound);
                bucket.set_cumulative_count(*count);
                bucket
            });
            let mut histogram = Histogram::default();
            histogram.set_bucket(buckets.collect());
            histogram.set_sample_count(distribution.count);
            histogram.set_sample_sum(distribution.sum);
            metric.set_histogram(histogram);
        });
    }
}

fn set_counter(metric: &mut Metric, value: f64) {
    let mut counter = Counter::default();
    counter.set_value(value);
    metric.set_counter(counter);
}

fn set_gauge(metric: &mut Metric, value: f64) {
    let mut gauge = Gauge::default();
    gauge.set_value(value);
    metric.set_gauge(gauge);
}

/// The metrics of a data port and of the keyspace behind it.
fn port(shard: &str, port: &PortStatus, out: &mut Exposition) {
    let labels = [("shard", shard)];
    let stats = &port.snapshot();
    let keyspace = port.keyspace();
    let counts = keyspace.counts;
    clients(str::to_owned, &labels, port, stats, out);
    let gauges: [(&'static str, &'static str, f64); 2] = [
        ("kvorum_slowlog_entries", "Number of entries in the slow log.", stats.slowlog_entries as f64),
        ("kvorum_memory_used_bytes", "Accounted size of the data in bytes.", keyspace.used_bytes as f64),
    ];
    gauges.into_iter().for_each(|(name, help, value)| out.gauge(name, help, &labels, value));
    let counters: [(&'static str, &'static str, f64); 4] = [
        ("kvorum_keyspace_hits_total", "Successful key lookups.", counts.hits as f64),
        ("kvorum_keyspace_misses_total", "Lookups of missing keys.", counts.misses as f64),
        ("kvorum_expired_keys_total", "Keys deleted because their TTL expired.", counts.expired as f64),
        ("kvorum_evicted_keys_total", "Keys evicted to free memory.", counts.evicted as f64),
    ];
    counters.into_iter().for_each(|(name, help, value)| out.counter(name, help, &labels, value));
    commands(shard, stats, out);
    for (db, facts) in keyspace.databases.iter().enumerate() {
        if db > 0 && facts.keys == 0 {
            continue;
        }
        let db = db.to_string();
        let labels = [("shard", shard), ("db", db.as_str())];
        out.gauge("kvorum_db_keys", "Number of keys, by database.", &labels, facts.keys as f64);
        out.gauge(
            "kvorum_db_expiring_keys",
            "Number of keys with a TTL, by database.",
            &labels,
            facts.expiring as f64,
        );
    }
}

/// The size of database 0 in a replica, and of each other database that has keys.
fn database_sizes(id: &str, shard: &Shard, out: &mut dyn Metrics) {
    let (_, totals) = shard.contents();
    for (db, totals) in totals.iter().enumerate().filter(|(db, totals)| *db == 0 || totals.keys > 0) {
        let help = "Accounted size of the data in bytes, by database.";
        out.gauge(
            "kvorum_db_used_bytes",
            help,
            &[("shard", id), ("db", &db.to_string())],
            totals.bytes as f64,
        );
    }
}

/// What a replica has done as the coordinator of cross-slot requests, and what their locks have cost it.
fn cross_slot(shard: &str, stats: &CrossSlotStats, out: &mut dyn Metrics) {
    for (name, help, value) in [
        (
            "kvorum_cross_slot_epochs_total",
            "Groups of cross-slot requests that ran together.",
            stats.epochs as f64,
        ),
        (
            "kvorum_cross_slot_aborted_epochs_total",
            "Epochs that a shard interrupted, or that could not commit.",
            stats.aborted_epochs as f64,
        ),
        (
            "kvorum_cross_slot_long_epochs_total",
            "Epochs of one request that was too large or too slow to share one.",
            stats.long_epochs as f64,
        ),
        (
            "kvorum_cross_slot_rounds_total",
            "Round trips in which epochs locked slots and ran commands.",
            stats.rounds as f64,
        ),
        (
            "kvorum_cross_slot_busy_seconds_total",
            "Time that the coordinator ran epochs.",
            stats.busy.as_secs_f64(),
        ),
    ] {
        out.counter(name, help, &[("shard", shard)], value);
    }
    let age = stats.lock.map_or(0.0, |lock| lock.age.as_secs_f64());
    let help = "Age of the lock that a cross-slot request holds; 0 without one.";
    out.gauge("kvorum_cross_slot_lock_age_seconds", help, &[("shard", shard)], age);
    for (&command, &count) in &stats.requests {
        let labels = [("shard", shard), ("command", command)];
        let help = "Requests that the coordinator answered, by command.";
        out.counter("kvorum_cross_slot_requests_total", help, &labels, count as f64);
    }
    for (&command, waits) in &stats.lock_waits {
        let labels = [("shard", shard), ("command", command)];
        let help = "Waits for the lock of a cross-slot request, by the waiting command.";
        out.counter("kvorum_cross_slot_lock_waits_total", help, &labels, waits.count as f64);
        let help = "Time spent waiting for the locks of cross-slot requests, by the waiting command.";
        out.counter("kvorum_cross_slot_lock_wait_seconds_total", help, &labels, waits.time.as_secs_f64());
    }
}

/// The calls of GET and its kind, and those of SET and its kind.
pub(crate) fn gets_and_sets(stats: &PortSnapshot) -> [u64; 2] {
    [&GETS[..], &SETS].map(|names| {
        stats
            .commands
            .iter()
            .filter(|command| names.contains(&command.name))
            .map(|command| command.calls)
            .sum()
    })
}

fn commands(shard: &str, stats: &PortSnapshot, out: &mut dyn Metrics) {
    for command in &stats.commands {
        let labels = [("shard", shard), ("command", command.name)];
        out.counter("kvorum_commands_total", "Calls, by command.", &labels, command.calls as f64);
        out.counter(
            "kvorum_commands_failed_total",
            "Calls that failed during execution, by command.",
            &labels,
            command.failed as f64,
        );
        out.counter(
            "kvorum_commands_rejected_total",
            "Calls rejected before execution, by command.",
            &labels,
            command.rejected as f64,
        );
    }
    for (name, latency) in stats.latencies.iter().filter(|(_, latency)| latency.total() > 0) {
        let counts = latency.cumulative(COMMAND_BOUNDS_S.map(|seconds| (seconds * 1e9) as u64));
        out.histogram(
            "kvorum_command_duration_seconds",
            "Command latency from receiving the request until the reply is ready, including queueing and \
             replication.",
            &[("shard", shard), ("command", name)],
            &Buckets {
                bounds: &COMMAND_BOUNDS_S,
                counts,
                count: latency.total(),
                sum: latency.sum_ns() as f64 / 1e9,
            },
        );
    }
    let labels = [("shard", shard)];
    let help = "Commands that returned UNKNOWN and may or may not have been executed.";
    out.counter("kvorum_unknown_outcomes_total", help, &labels, stats.unknown_outcomes as f64);
    let help = "Requests that failed only because their keys are on several shards.";
    out.counter("kvorum_cross_slot_refusals_total", help, &labels, stats.cross_slot_refusals as f64);
    let help = "Number of times a client had to wait for a leader.";
    out.counter("kvorum_failover_holds_total", help, &labels, stats.holds as f64);
    for &(command, count) in &stats.cross_slot_errors {
        let help = "Commands rejected with CROSSSLOT, by command.";
        out.counter(
            "kvorum_crossslot_errors_total",
            help,
            &[("shard", shard), ("command", command)],
            count as f64,
        );
    }
    let [gets, sets] = gets_and_sets(stats);
    out.counter("kvorum_gets_total", "Calls of GET and related commands.", &labels, gets as f64);
    out.counter("kvorum_sets_total", "Calls of SET and related commands.", &labels, sets as f64);
}

/// The metrics of the endpoint and its links. The commands that it sends to a leader count there.
fn endpoint(status: &ServerStatus, out: &mut Exposition) {
    let Some(port) = status.endpoint() else { return };
    let stats = &port.snapshot();
    clients(str::to_owned, &[("shard", "endpoint")], &port, stats, out);
    commands("endpoint", stats, out);
    let gaps = status.message_gaps() as f64;
    out.counter("kvorum_message_gaps_total", "Times that subscribers may have missed messages.", &[], gaps);
    let links = status.link_stats();
    let value = |counter: &AtomicU64| counter.load(Ordering::Relaxed) as f64;
    out.gauge("kvorum_endpoint_links", "Open links to shard leaders.", &[], value(&links.links));
    for (name, help, counter) in [
        (
            "kvorum_endpoint_sessions_opened_total",
            "Sessions opened at shard leaders.",
            &links.sessions_opened,
        ),
        ("kvorum_endpoint_batches_total", "Batches of commands sent over links.", &links.batches),
        (
            "kvorum_endpoint_link_timeouts_total",
            "Links closed because the leader was silent.",
            &links.silences,
        ),
    ] {
        out.counter(name, help, &[], value(counter));
    }
    for (outcome, counter) in [
        ("resent", &links.resent),
        ("recovered", &links.recovered),
        ("unknown", &links.unknown),
        ("unavailable", &links.unavailable),
    ] {
        let help = "Batches that lost their session or found no leader, by outcome.";
        out.counter("kvorum_endpoint_recoveries_total", help, &[("outcome", outcome)], value(counter));
    }
}

fn stalls(status: &ServerStatus, out: &mut Exposition) {
    for cause in kvorum_frontend::StallCause::ALL {
        let help = "Connections closed after a pause, freeze or partition of this process, by cause.";
        let closed = status.stalls().disconnections(cause) as f64;
        out.counter("kvorum_stall_disconnections_total", help, &[("cause", cause.name())], closed);
    }
}

fn imports(node: &Node, status: &ServerStatus, out: &mut dyn Metrics) {
    let help = "1 while import-mode suspends expiration and eviction.";
    out.gauge("kvorum_import_mode", help, &[], f64::from(import::is_mode_on(node)));
    let help = "1 while import-mode is on and an importer sends heartbeats to this server.";
    let has_importer = import::has_importer(node, status) == Some(true);
    out.gauge("kvorum_importer_connected", help, &[], f64::from(has_importer));
}

/// The metrics of the Sentinel port, with the number of events sent there.
fn sentinel(port: &PortStatus, events: u64, out: &mut Exposition) {
    clients(|name| name.replacen("kvorum_", "kvorum_sentinel_", 1), &[], port, &port.snapshot(), out);
    let subscribers = port.clients().iter().filter(|client| client.is_subscriber).count();
    out.gauge(
        "kvorum_sentinel_subscribers",
        "Clients subscribed to Sentinel events.",
        &[],
        subscribers as f64,
    );
    out.counter("kvorum_sentinel_events_total", "Events published on the Sentinel port.", &[], events as f64);
}

/// The client metrics that every port has. `named` derives the metric's name from the name on a data port.
fn clients(
    named: impl Fn(&str) -> String,
    labels: &[(&'static str, &str)],
    port: &PortStatus,
    stats: &PortSnapshot,
    out: &mut Exposition,
) {
    for (name, help, value) in [
        ("kvorum_connected_clients", "Open client connections.", port.connections() as f64),
        ("kvorum_max_clients", "Maximum number of client connections.", stats.maxclients as f64),
        ("kvorum_port", "Data port number.", f64::from(port.number())),
    ] {
        out.add((&named(name), help, MetricType::GAUGE), labels, |metric| set_gauge(metric, value));
    }
    let mut count = |name: &str, help, labels: &[(&'static str, &str)], value| {
        out.add((&named(name), help, MetricType::COUNTER), labels, |metric| set_counter(metric, value));
    };
    for (name, help, counter) in [
        (
            "kvorum_client_connections_opened_total",
            "Client connections accepted.",
            stats.connections_received,
        ),
        ("kvorum_client_connections_closed_total", "Client connections closed.", stats.connections_closed),
        ("kvorum_commands_processed_total", "Commands processed.", stats.commands_processed),
        ("kvorum_net_input_bytes_total", "Bytes read from clients.", stats.input_bytes),
        ("kvorum_net_output_bytes_total", "Bytes written to clients.", stats.output_bytes),
        ("kvorum_net_reads_total", "Reads from client sockets.", stats.reads),
        ("kvorum_net_writes_total", "Writes to client sockets.", stats.writes),
        (
            "kvorum_query_buffer_limit_disconnections_total",
            "Clients disconnected for exceeding the query buffer limit.",
            stats.query_limit_disconnections,
        ),
        (
            "kvorum_evicted_clients_total",
            "Clients evicted because total client memory exceeded its limit.",
            stats.evicted_clients,
        ),
        (
            "kvorum_output_buffer_limit_disconnections_total",
            "Clients disconnected for exceeding the output buffer limit.",
            stats.output_limit_disconnections,
        ),
        ("kvorum_error_replies_total", "Error replies.", stats.error_replies),
    ] {
        count(name, help, labels, counter as f64);
    }
    for &(reason, refused) in &stats.refused_connections {
        let labels = [labels, &[("reason", reason)]].concat();
        let name = "kvorum_client_connections_refused_total";
        count(name, "Client connections refused.", &labels, refused as f64);
    }
    // A counter that begins with the first error would hide that one from `rate`.
    let mut errors: BTreeMap<&str, u64> =
        ERROR_CODES.into_iter().chain(["other"]).map(|code| (code, 0)).collect();
    for (code, replies) in &stats.errors {
        let known = ERROR_CODES.iter().find(|known| **known == code).copied();
        *errors.entry(known.unwrap_or("other")).or_default() += replies;
    }
    for (code, replies) in errors {
        let labels = [labels, &[("code", code)]].concat();
        count("kvorum_errors_total", "Error replies, by error code.", &labels, replies as f64);
    }
}

/// Refused logins, commands and handshakes of all ports.
fn access(server: &ServerSnapshot, out: &mut dyn Metrics) {
    for &(reason, count) in &server.denials {
        out.counter(
            "kvorum_acl_denied_total",
            "Authentication failures and commands denied by ACLs.",
            &[("reason", reason)],
            count as f64,
        );
    }
    for (outcome, count) in [("accepted", server.tls_handshakes), ("refused", server.tls_refusals)] {
        let help = "Client connections, by TLS handshake result.";
        out.counter("kvorum_tls_connections_total", help, &[("outcome", outcome)], count as f64);
    }
}

fn certificates(tls: &TlsStatus, out: &mut dyn Metrics) {
    let regressions = tls.gaps.iter().filter(|gap| gap.is_regression).count();
    let help =
        "Names, purposes and issuers that a loaded certificate lacks, although its predecessor had them.";
    out.gauge("kvorum_tls_certificate_regressions", help, &[], regressions as f64);
    for (side, certificate) in &tls.certificates {
        out.gauge(
            "kvorum_tls_certificate_expiry_timestamp_seconds",
            "Unix time at which the first loaded certificate with this role expires.",
            &[("side", side.name()), ("role", certificate.role.name())],
            certificate.not_after.as_secs_f64(),
        );
    }
}

/// The metrics of backups. A standby takes none, so they would raise alerts.
fn backups(node: &Node, config: &Config, out: &mut dyn Metrics) {
    let status = node.backup_status().borrow().clone();
    if status.standby.is_some() {
        return;
    }
    let last_ms = node.view().map_or(0, |view| view.topology.backups.last_ms);
    let help = "Unix time of the data in the last complete backup; 0 if there is none.";
    out.gauge("kvorum_backup_timestamp_seconds", help, &[], last_ms as f64 / 1000.0);
    let interval = if config.backup_to.is_empty() { 0.0 } else { config.backup_interval as f64 };
    out.gauge(
        "kvorum_backup_interval_seconds",
        "Interval between scheduled backups on this server; 0 if disabled.",
        &[],
        interval,
    );
    let seconds = |at_ms: Option<u64>| at_ms.unwrap_or(0) as f64 / 1000.0;
    let help = "1 if this server's last attempt to delete old backups failed.";
    out.gauge("kvorum_backup_retention_failing", help, &[], f64::from(status.retention_failure.is_some()));
    let help = "1 if backup-log is enabled on this server.";
    out.gauge("kvorum_backup_log_enabled", help, &[], f64::from(config.backup_log));
    let help = "Latest Unix time that the log archive can restore; 0 if none is known.";
    out.gauge("kvorum_backup_log_timestamp_seconds", help, &[], seconds(status.recoverable_ms));
    let help = "Unix time at which the last gap in the log archive was found; 0 if there was none.";
    out.gauge("kvorum_backup_log_gap_timestamp_seconds", help, &[], seconds(status.gap_ms));
}

/// The metrics of the process.
fn process(out: &mut dyn Metrics) {
    let memory = kvorum_platform::memory::usage();
    out.counter(
        "process_cpu_seconds_total",
        "User and system CPU time of the process.",
        &[],
        kvorum_platform::cpu::process_usage().total().as_secs_f64(),
    );
    let gauges: [(&'static str, &'static str, f64); 5] = [
        ("process_resident_memory_bytes", "Resident memory of the process.", memory.resident_bytes as f64),
        ("process_virtual_memory_bytes", "Virtual memory of the process.", memory.virtual_bytes as f64),
        ("process_open_fds", "Open file descriptors.", kvorum_platform::process::open_files() as f64),
        ("process_threads", "Threads.", kvorum_platform::process::threads() as f64),
        (
            "process_start_time_seconds",
            "Unix time at which the process started.",
            process_start().as_secs_f64(),
        ),
    ];
    gauges.into_iter().for_each(|(name, help, value)| out.gauge(name, help, &[], value));
    if let Some(most) = kvorum_platform::process::open_file_limit() {
        out.gauge("process_max_fds", "Limit on open file descriptors.", &[], most as f64);
    }
    let build = [("version", env!("CARGO_PKG_VERSION")), ("redis_version", REDIS_VERSION)];
    out.gauge("kvorum_build_info", "Kvorum version and compatible Redis version.", &build, 1.0);
}

/// The metrics about the rejections of one port.
fn rejection_metrics(id: &str, shard: Option<Shard>, port: &PortStatus, out: &mut dyn Metrics) {
    for cause in OomCause::ALL {
        out.counter(
            "kvorum_memory_rejections_total",
            "Commands rejected for lack of memory.",
            &[("shard", id), ("cause", cause.name())],
            port.oom_count(cause) as f64,
        );
    }
    let is_full = shard.is_some_and(|shard| shard.serves_for_sure() && shard.occupancy().is_full)
        || OomCause::ALL.into_iter().any(|cause| port.has_recent_oom(cause));
    out.gauge(
        "kvorum_memory_full",
        "1 while the replica leads a shard that is out of memory, and for 10 s after it rejected a command for lack of memory.",
        &[("shard", id)],
        f64::from(u8::from(is_full)),
    );
}

/// The memory use and limits of the server.
fn memory(report: &MemoryReport, out: &mut dyn Metrics) {
    for (name, bytes) in report.uses() {
        out.gauge(
            "kvorum_server_memory_bytes",
            "Server memory usage, by purpose.",
            &[("use", name)],
            bytes as f64,
        );
    }
    for (name, bytes) in [("data", report.data_limit), ("shared", report.shared_limit)] {
        out.gauge(
            "kvorum_server_memory_limit_bytes",
            "Memory limits for replica data and for the pool shared by clients, tracking, scripts and \
             migrations; 0 if unlimited.",
            &[("use", name)],
            bytes as f64,
        );
    }
}

fn proxy_metrics(snapshot: ProxySnapshot, out: &mut dyn Metrics) {
    let ProxySnapshot { is_connected, users, servers_lost, messages_lost, resubscriptions } = snapshot;
    out.gauge("kvorum_proxy_connected", "Whether a server answers the proxy.", &[], is_connected.into());
    out.gauge("kvorum_proxy_users", "Users with connections to servers.", &[], users as f64);
    for (name, help, counter) in [
        (
            "kvorum_proxy_server_disconnects_total",
            "Status connections that failed or timed out.",
            servers_lost,
        ),
        (
            "kvorum_proxy_unconfirmed_messages_total",
            "Published messages that no server confirmed.",
            messages_lost,
        ),
        (
            "kvorum_proxy_resubscriptions_total",
            "Subscribers and monitors that were restored.",
            resubscriptions,
        ),
    ] {
        out.counter(name, help, &[], counter as f64);
    }
}
