//! The metrics that servers and proxies have alike.
//!
//! Names follow Prometheus's conventions (base units, `_total` for counters). Labels have few values, and all of them
//! are known to the program: shards, databases, commands of the table, error codes of Redis or Kvorum, reasons. No text
//! that a client can choose becomes a label.
//!
//! CONFIG RESETSTAT resets the counters of a port; to Prometheus that looks like a restart.

mod exposition;
pub mod ports;

pub use exposition::Exposition;

use kvorum_connection::acl::Reason;
use kvorum_connection::port::server::tls::TlsStatus;
use kvorum_connection::port::{REDIS_VERSION, ServerContext};
use kvorum_connection::stats::clock::process_start;
use std::sync::atomic::Ordering;

/// Collects the metrics of the process, its endpoint and its certificates.
pub fn common(server: &ServerContext, tls: &TlsStatus) -> Exposition {
    let mut out = Exposition::default();
    ports::endpoint(server, &mut out);
    stalls(server, &mut out);
    access(server, &mut out);
    certificates(tls, &mut out);
    process(&mut out);
    out
}

fn stalls(server: &ServerContext, out: &mut Exposition) {
    for cause in kvorum_endpoint::StallCause::ALL {
        let help = "Connections closed after a pause, freeze or partition of this process, by cause.";
        let closed = server.stalls.disconnections(cause) as f64;
        out.counter("kvorum_stall_disconnections_total", help, &[("cause", cause.name())], closed);
    }
}

/// Refused logins, commands and handshakes of all ports.
fn access(server: &ServerContext, out: &mut Exposition) {
    for (reason, count) in Reason::WORDS.into_iter().zip(server.users.denials.counts()) {
        out.counter(
            "kvorum_acl_denied_total",
            "Authentication failures and commands denied by ACLs.",
            &[("reason", reason)],
            count as f64,
        );
    }
    for (outcome, count) in [("accepted", &server.tls.handshakes), ("refused", &server.tls.refusals)] {
        let help = "Client connections, by TLS handshake result.";
        out.counter(
            "kvorum_tls_connections_total",
            help,
            &[("outcome", outcome)],
            count.load(Ordering::Relaxed) as f64,
        );
    }
}

fn certificates(tls: &TlsStatus, out: &mut Exposition) {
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

/// The metrics of the process.
fn process(out: &mut Exposition) {
    let memory = kvorum_platform::memory::usage();
    out.counter(
        "process_cpu_seconds_total",
        "User and system CPU time of the process.",
        &[],
        kvorum_platform::cpu::process_usage().total().as_secs_f64(),
    );
    let gauges: [(&'static str, &'static str, f64); 3] = [
        ("process_resident_memory_bytes", "Resident memory of the process.", memory.resident_bytes as f64),
        ("process_virtual_memory_bytes", "Virtual memory of the process.", memory.virtual_bytes as f64),
        (
            "process_start_time_seconds",
            "Unix time at which the process started.",
            process_start().as_secs_f64(),
        ),
    ];
    gauges.into_iter().for_each(|(name, help, value)| out.gauge(name, help, &[], value));
    for (name, help, count) in [
        ("process_open_fds", "Open file descriptors.", kvorum_platform::process::open_files()),
        ("process_threads", "Threads.", kvorum_platform::process::threads()),
    ] {
        // Zero means that the system does not tell.
        if count > 0 {
            out.gauge(name, help, &[], count as f64);
        }
    }
    if let Some(most) = kvorum_platform::process::open_file_limit() {
        out.gauge("process_max_fds", "Limit on open file descriptors.", &[], most as f64);
    }
    let build = [("version", env!("CARGO_PKG_VERSION")), ("redis_version", REDIS_VERSION)];
    out.gauge("kvorum_build_info", "Kvorum version and compatible Redis version.", &build, 1.0);
}
