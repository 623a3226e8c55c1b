//! The text of `/metrics`: the counters of the ports, of the node and of the process.

use crate::import;
use kvorum_config::Config;
use kvorum_daemon::metrics::ports::{clients, commands};
use kvorum_daemon::metrics::{self, Exposition};
use kvorum_frontend::{MemoryReport, OomCause, PortStatus, ServerStatus};
use kvorum_keyspace::Keyspace;
use kvorum_node::{Buckets, CrossSlotStats, Metrics, Node, Shard};

/// All metrics of a server, in Prometheus's text format. `health` adds the cluster-wide ones.
pub(crate) fn render(node: &Node, status: &ServerStatus, health: impl FnOnce(&mut dyn Metrics)) -> String {
    let mut out = metrics::common(status.context(), &status.tls(node.config()));
    health(&mut Collector(&mut out));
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
    let proxied = status.endpoint().map_or(0, |port| port.proxied_connections());
    out.gauge("kvorum_proxied_clients", "Clients that proxies report to this server.", &[], proxied as f64);
    node.metrics(&mut Collector(&mut out));
    imports(node, status, &mut out);
    backups(node, &status.settings().start, &mut out);
    memory(&status.snapshot().memory, &mut out);
    out.text()
}

/// Takes the metrics of the node, which does not know Prometheus.
struct Collector<'a>(&'a mut Exposition);

impl Metrics for Collector<'_> {
    fn counter(
        &mut self,
        name: &'static str,
        help: &'static str,
        labels: &[(&'static str, &str)],
        value: f64,
    ) {
        self.0.counter(name, help, labels, value);
    }

    fn gauge(&mut self, name: &'static str, help: &'static str, labels: &[(&'static str, &str)], value: f64) {
        self.0.gauge(name, help, labels, value);
    }

    fn histogram(
        &mut self,
        name: &'static str,
        help: &'static str,
        labels: &[(&'static str, &str)],
        distribution: &Buckets<'_>,
    ) {
        let buckets = distribution.bounds.iter().copied().zip(distribution.counts.iter().copied());
        self.0.histogram(name, help, labels, buckets, distribution.count, distribution.sum);
    }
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

/// The size, the quota and the counters of database 0 in a replica, and of each other database that was used there.
fn database_sizes(id: &str, shard: &Shard, out: &mut Exposition) {
    for usage in shard.with_keyspace(Keyspace::database_usage) {
        let db = usage.db.to_string();
        let labels = [("shard", id), ("db", db.as_str())];
        let gauges = [
            ("kvorum_db_used_bytes", "Accounted size of the data in bytes, by database.", Some(usage.bytes)),
            (
                "kvorum_db_protected_bytes",
                "The part of a database that its policy cannot evict.",
                Some(usage.protected_bytes),
            ),
            ("kvorum_db_quota_bytes", "The database-maxmemory of a database, if it has one.", usage.quota),
        ];
        for (name, help, value) in gauges {
            if let Some(value) = value {
                out.gauge(name, help, &labels, value as f64);
            }
        }
        for (name, help, value) in [
            ("kvorum_db_hits_total", "Successful key lookups, by database.", usage.hits),
            ("kvorum_db_misses_total", "Lookups of missing keys, by database.", usage.misses),
            ("kvorum_db_evicted_keys_total", "Keys evicted to free memory, by database.", usage.evicted_keys),
        ] {
            out.counter(name, help, &labels, value as f64);
        }
    }
}

/// What a replica has done as the coordinator of cross-slot requests, and what their locks have cost it.
fn cross_slot(shard: &str, stats: &CrossSlotStats, out: &mut Exposition) {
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

fn imports(node: &Node, status: &ServerStatus, out: &mut Exposition) {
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

/// The metrics of backups. A standby takes none, so they would raise alerts.
fn backups(node: &Node, config: &Config, out: &mut Exposition) {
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

/// The metrics about the rejections of one port.
fn rejection_metrics(id: &str, shard: Option<Shard>, port: &PortStatus, out: &mut Exposition) {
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
fn memory(report: &MemoryReport, out: &mut Exposition) {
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
