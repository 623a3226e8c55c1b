//! Problems derived from the counters of client ports: refused connections, disconnected clients, and
//! availability errors. They cover rejections that leave no state behind. OOM is in [`memory`](super::memory).

use super::kind::ProblemKind;
use super::overview::ServerRow;
use super::problems::{Found, Level, found, redis_cli, remedy};
use crate::samples::growth;
use kvorum_cluster::Address;
use kvorum_frontend::{PortSnapshot, ServerStatus};
use kvorum_node::NodeConfig;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// A rejection is reported for this long. Availability errors must also have lasted this long, because every
/// failover can cause some.
const WINDOW: Duration = Duration::from_secs(10);

/// The codes of errors that are not the client's fault.
const UNAVAILABLE: [&str; 6] = ["CLUSTERDOWN", "LOADING", "MASTERDOWN", "MISCONF", "TRYAGAIN", "UNKNOWN"];

/// Why clients were rejected.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
enum Cause {
    /// Connections were refused, for this `reason` of `kvorum_client_connections_refused_total`.
    Refused(String),
    /// Clients exceeded this setting.
    Disconnected(String),
    Busy,
    /// Commands failed with this error code.
    Unavailable(String),
    Tls,
    ProtectedMode,
}

impl Cause {
    /// Whether a short burst is normal, as from a failover or a port scanner.
    fn must_persist(&self) -> bool {
        matches!(self, Cause::Unavailable(_) | Cause::Tls | Cause::ProtectedMode)
    }
}

/// Recent rejections on one server.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct ClientRejection {
    cause: Cause,
    /// The announced address of the affected data port, or else of the server.
    address: String,
}

/// Finds the counters that have grown recently.
#[derive(Default)]
pub(crate) struct RejectionTracker {
    /// By port number and cause.
    counts: BTreeMap<(u16, Cause), u64>,
    episodes: BTreeMap<Cause, Episode>,
}

/// Rejections that are less than [`WINDOW`] apart.
struct Episode {
    first: Instant,
    last: Instant,
    address: String,
}

impl RejectionTracker {
    /// Reads the counters of all ports, and returns the recent rejections.
    pub(crate) fn poll(&mut self, status: &ServerStatus, config: &NodeConfig) -> Vec<ClientRejection> {
        let now = Instant::now();
        for port in status.all_ports() {
            let is_data_port = !port.is_sentinel() && !port.is_endpoint();
            let offset = if is_data_port { port.number() - config.base_port } else { 0 };
            let address =
                Address::new(&config.host, config.announced_port.saturating_add(offset)).to_string();
            for (cause, count) in counters(port.snapshot()) {
                self.record(port.number(), &address, cause, count, now);
            }
        }
        let address = Address::new(&config.host, config.announced_port).to_string();
        self.record(config.base_port, &address, Cause::Tls, status.snapshot().tls_refusals, now);
        self.recent(now)
    }

    fn record(&mut self, port: u16, address: &str, cause: Cause, count: u64, now: Instant) {
        let before = self.counts.insert((port, cause.clone()), count).unwrap_or(0);
        if growth(count, before) > 0 {
            let first = self.episodes.get(&cause).map_or(now, |episode| episode.first);
            self.episodes.insert(cause, Episode { first, last: now, address: address.to_owned() });
        }
    }

    fn recent(&mut self, now: Instant) -> Vec<ClientRejection> {
        self.episodes.retain(|_, episode| now - episode.last < WINDOW);
        self.episodes
            .iter()
            .filter(|(cause, it)| !cause.must_persist() || it.last - it.first >= WINDOW)
            .map(|(cause, it)| ClientRejection { cause: cause.clone(), address: it.address.clone() })
            .collect()
    }
}

fn counters(stats: PortSnapshot) -> Vec<(Cause, u64)> {
    let count = |all: &[(String, u64)], code: &str| all.iter().find(|it| it.0 == code).map_or(0, |it| it.1);
    // A proxy's errors say nothing about this server, and any user could report them.
    let errors = |code| count(&stats.error_causes, code).saturating_sub(count(&stats.reported_causes, code));
    let disconnected = |setting: &str| Cause::Disconnected(setting.to_owned());
    let mut all = vec![
        (Cause::Busy, errors("BUSY")),
        (Cause::ProtectedMode, stats.protected_refusals),
        (disconnected("client-query-buffer-limit"), stats.query_limit_disconnections),
        (disconnected("client-output-buffer-limit"), stats.output_limit_disconnections),
        (disconnected("maxmemory-clients"), stats.evicted_clients),
    ];
    all.extend(UNAVAILABLE.map(|code| (Cause::Unavailable(code.to_owned()), errors(code))));
    for (reason, count) in stats.refused_connections {
        all.push((Cause::Refused(reason.to_owned()), count));
    }
    all
}

/// `has_outage` says that another problem already explains availability errors.
pub(super) fn problems(servers: &[ServerRow], has_outage: bool) -> Vec<Found> {
    let mut all = Vec::new();
    for server in servers {
        for ClientRejection { cause, address } in &server.facts.rejections {
            match cause {
                Cause::Refused(reason) => all.push(refused(server.id, reason, address)),
                Cause::Disconnected(setting) => all.push(disconnected(server.id, setting, address)),
                Cause::Tls => {
                    let text = "Check the clients' TLS settings and certificates. See the server log.";
                    all.push(denied(server.id, "TLS", text));
                }
                Cause::ProtectedMode => {
                    let text = "Set requirepass to admit remote clients.";
                    all.push(denied(server.id, "protected-mode", text));
                }
                Cause::Busy => all.push(busy(server.id, address)),
                Cause::Unavailable(_) if has_outage => {}
                Cause::Unavailable(code) => all.push(failing(server, code)),
            }
        }
    }
    all
}

fn refused(id: u64, reason: &str, address: &str) -> Found {
    let (level, limit) = match reason {
        "maxclients" => (Level::Bad, "maxclients"),
        "files" => (Level::Bad, "the open file limit"),
        "memory" => (Level::Bad, "server-memory"),
        "rate" => (Level::Bad, "accept-rate"),
        "address" => (Level::Risk, "maxclients-per-address"),
        "name" => (Level::Risk, "maxclients-per-name"),
        "address_rate" => (Level::Risk, "accept-rate-per-address"),
        "fair_reserve" => (Level::Risk, "maxclients-fair-reserve"),
        other => (Level::Risk, other),
    };
    let title = format!("Server {id} refused connections because of {limit}");
    let means = match level {
        Level::Bad => "Any client may fail to connect. Open connections still work.",
        _ => "Clients that exceed their quota cannot connect. Other clients are served.",
    };
    let text = format!("Adjust {limit}, or find the client that opens too many connections:");
    let remedies = vec![remedy(text, Some(format!("kvorum clients --connect {address}")))];
    found(ProblemKind::ConnectionsRefused, level, title, None, means, remedies)
}

/// Only advice, because anyone who can reach a port can cause it.
fn denied(id: u64, cause: &str, text: &str) -> Found {
    let title = format!("Server {id} keeps refusing connections because of {cause}");
    let means = "A misconfigured or unwanted client has failed to connect for at least ten seconds.";
    found(ProblemKind::ConnectionsRefused, Level::Advice, title, None, means, vec![remedy(text, None)])
}

fn disconnected(id: u64, setting: &str, address: &str) -> Found {
    let title = format!("Server {id} disconnected clients because of {setting}");
    let means = "They sent too much data or read too slowly, and lost their pending replies and messages.";
    let text = format!("Raise {setting}, or look for clients with a large qbuf or omem:");
    let remedies = vec![remedy(text, Some(redis_cli(address, "CLIENT LIST")))];
    found(ProblemKind::ClientsDisconnected, Level::Risk, title, None, means, remedies)
}

fn busy(id: u64, address: &str) -> Found {
    let title = format!("A long-running script blocked clients on server {id}");
    let remedies = vec![
        remedy("If it is still running, stop it:", Some(redis_cli(address, "SCRIPT KILL"))),
        remedy("If it is a function:", Some(redis_cli(address, "FUNCTION KILL"))),
    ];
    found(ProblemKind::ScriptBusy, Level::Bad, title, None, "Commands on its shard fail with BUSY.", remedies)
}

fn failing(server: &ServerRow, code: &str) -> Found {
    let title = format!("Commands on server {} keep failing with {code}", server.id);
    let means = "Clients have received this error for at least ten seconds.";
    let text = "Check the disks and the network between the servers, and look for repeated failovers:";
    let remedies = vec![remedy(text, Some(format!("kvorum cluster events --server {}", server.peer)))];
    found(ProblemKind::CommandsFailing, Level::Bad, title, None, means, remedies)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::health::overview::HealthFacts;

    /// The number of problems after each reading of a counter, five seconds apart.
    fn reported<const N: usize>(cause: &Cause, counts: [u64; N], has_outage: bool) -> [usize; N] {
        let mut tracker = RejectionTracker::default();
        let mut now = Instant::now();
        counts.map(|count| {
            now += WINDOW / 2;
            tracker.record(1, "a:1", cause.clone(), count, now);
            let facts = HealthFacts { rejections: tracker.recent(now), ..HealthFacts::default() };
            problems(&[ServerRow { facts, ..ServerRow::default() }], has_outage).len()
        })
    }

    #[test]
    fn tls_and_protected_mode_refusals_are_advice_if_they_persist() {
        for cause in [Cause::Tls, Cause::ProtectedMode] {
            assert_eq!(reported(&cause, [9, 9, 9, 10, 11, 12, 12, 12], true), [0, 0, 0, 0, 0, 1, 1, 0]);
        }
        assert!(matches!(denied(1, "TLS", "").0.level, Level::Advice));
    }

    #[test]
    fn one_rejection_is_reported_for_the_window_and_a_reset_is_none() {
        assert_eq!(reported(&Cause::Busy, [0, 5, 5, 5, 0, 1], true), [0, 1, 1, 0, 0, 1]);
    }

    #[test]
    fn availability_errors_are_reported_only_if_they_persist_unexplained() {
        let cause = Cause::Unavailable("UNKNOWN".to_owned());
        assert_eq!(reported(&cause, [9, 9, 9, 10, 11, 12, 12, 12], false), [0, 0, 0, 0, 0, 1, 1, 0]);
        assert_eq!(reported(&cause, [1, 2, 3], true), [0; 3]);
    }
}
