//! The metrics of client ports.

use super::Exposition;
use kvorum_connection::port::ServerContext;
use kvorum_connection::port::status::{PortSnapshot, PortStatus};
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

/// The metrics of the endpoint and its links. The commands that it sends to a leader count there.
pub(super) fn endpoint(server: &ServerContext, out: &mut Exposition) {
    let Some(port) = PortStatus::of_endpoint(server) else { return };
    let stats = &port.snapshot();
    clients(str::to_owned, &[("shard", "endpoint")], &port, stats, out);
    commands("endpoint", stats, out);
    let gaps = server.channels.gaps.count() as f64;
    out.counter("kvorum_message_gaps_total", "Times that subscribers may have missed messages.", &[], gaps);
    let links = &server.links.stats;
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
            "kvorum_endpoint_chained_batches_total",
            "Batches sent behind an unanswered one of their connection.",
            &links.chained,
        ),
        (
            "kvorum_endpoint_witnessed_batches_total",
            "Batches of quorum reads that took one round trip.",
            &links.witnessed,
        ),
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

/// The client metrics that every port has. `named` derives the metric's name from the name on a data port.
pub fn clients(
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
        out.gauge(&named(name), help, labels, value);
    }
    let mut count = |name: &str, help, labels: &[(&'static str, &str)], value| {
        out.counter(&named(name), help, labels, value);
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

/// The metrics of the commands that a port has run.
pub fn commands(shard: &str, stats: &PortSnapshot, out: &mut Exposition) {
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
            COMMAND_BOUNDS_S.into_iter().zip(counts),
            latency.total(),
            latency.sum_ns() as f64 / 1e9,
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

/// The calls of GET and its kind, and those of SET and its kind.
pub fn gets_and_sets(stats: &PortSnapshot) -> [u64; 2] {
    [&GETS[..], &SETS].map(|names| {
        stats
            .commands
            .iter()
            .filter(|command| names.contains(&command.name))
            .map(|command| command.calls)
            .sum()
    })
}
