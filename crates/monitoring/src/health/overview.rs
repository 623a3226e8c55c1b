//! The state of the whole cluster: what each server reports about itself, joined with the view of the server that is asked.
//!
//! Pure, apart from reading the view. Without the password, this is all that anybody learns: counts, sizes, times, the addresses of servers,
//! and the commands that start them.

use super::incidents::Incident;
use super::problems::Problem;
use super::samples::Row;
use crate::memory::rejections::OomCause;
use crate::memory::report::MemoryReport;
use kvorum_cluster::{ServerId, View};
use kvorum_node::{Occupancy, ReplicaStatus};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// A shard counts as leaderless when no leader was heard for this long. A transfer takes less.
const LEADERLESS_MS: u64 = 300;

/// A server that does not answer counts as up while it was heard within this time. Servers send a sign of life every 200 ms.
pub(super) const HEARD_MS: u64 = 500;

/// A server's report about itself.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Report {
    /// Number of the server.
    pub(super) server: u64,
    /// Version of the program.
    pub(super) version: String,
    /// When the process started, in milliseconds since the Unix epoch.
    pub(super) started_ms: u64,
    /// Port of its console; 0 when it has none.
    pub(super) console_port: u16,
    /// Resident memory.
    pub(super) memory_bytes: u64,
    /// Whether hardly any memory is left for it.
    pub(super) memory_short: bool,
    /// Where its memory goes; `None` before version 0.3.
    pub(super) memory: Option<MemoryReport>,
    /// How long ago it last rejected a command for each cause, in milliseconds.
    pub(super) rejected_ms: BTreeMap<OomCause, u64>,
    /// Whether its disk is full.
    pub(super) disk_full: bool,
    /// CPU time per second of the last step, in cores.
    pub(super) cpu_cores: f64,
    /// Its client ports, by shard.
    pub(super) ports: BTreeMap<u16, PortReport>,
    /// Its Sentinel port.
    pub(super) sentinel: Option<PortReport>,
    /// The values that its own sources give to settings of the whole cluster; `None` from version 0.1.
    pub(super) settings: Option<BTreeMap<String, i64>>,
    /// The first digits of a hash of its own `requirepass`, or none; `None` from version 0.1.
    pub(super) password_mark: Option<String>,
    /// The ways in which other machines get in without a password or a secret.
    pub(super) exposures: Vec<String>,
    /// Another cluster that expects a member at its address.
    pub(super) claimed_by: Option<String>,
    /// Whether it runs with the setting `standalone`.
    pub(super) standalone: bool,
    /// The command that starts it again; `None` from version 0.1.
    pub(super) start_command: Option<String>,
    /// Why `/readyz` says that it is not ready.
    pub(super) unready: Vec<String>,
    /// Why its last scheduled backup has failed.
    pub(super) backup_failure: Option<String>,
    /// Why its announced address does not answer.
    pub(super) announce_error: Option<String>,
    /// Whether the topology has other addresses or another zone for it than its settings have.
    pub(super) is_unrecorded: bool,
    /// The ids of the voters that confirm nothing, in the shards that it leads.
    pub(super) unconfirmed: Vec<u64>,
    /// The figures of the shards that it leads.
    pub(super) shares: BTreeMap<u16, super::balance::Shares>,
    /// Its replicas.
    pub(super) replicas: Vec<ReplicaReport>,
    /// How long ago it heard each other server, in milliseconds.
    pub(super) heard_ms: BTreeMap<u64, u64>,
    /// How long ago it knew a leader of each shard, in milliseconds.
    pub(super) led_ms: BTreeMap<u16, u64>,
}

/// A client port.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub(super) struct PortReport {
    /// Its distance from the base port; `None` for the Sentinel port, and from version 0.1, where it is the number of the shard.
    #[serde(default)]
    pub(super) offset: Option<u16>,
    /// Client connections.
    pub(super) connections: u64,
    /// Most client connections.
    pub(super) max_connections: u64,
    /// Commands per second of the last step.
    pub(super) commands_per_second: f64,
    /// Whether a client seems to leak connections.
    pub(super) leak: bool,
    /// Slow commands of the last seconds.
    #[serde(default)]
    pub(super) slow: u64,
}

/// A replica, as its server sees it.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub(super) struct ReplicaReport {
    /// Its state in Raft.
    pub(super) status: ReplicaStatus,
    /// Whether it leads and serves, with a majority behind it.
    pub(super) serves: bool,
    /// Its data; `None` for the meta group, and from version 0.1.
    pub(super) data: Option<Occupancy>,
    /// Bytes of the keys that are moving to it.
    #[serde(default)]
    pub(super) staged_bytes: u64,
    /// How old its data can be, in milliseconds; `None` when that is not known.
    pub(super) age_ms: Option<u64>,
}

/// The answer of `/console/overview`.
#[derive(Clone, PartialEq, Debug, Serialize)]
pub(super) struct Overview {
    /// Wall clock of the server that answers, in milliseconds since the Unix epoch.
    pub(super) now_ms: u64,
    /// Number of the server that answers; 0 when it belongs to no cluster.
    pub(super) server: u64,
    /// The cluster; `null` when the server belongs to none.
    pub(super) cluster: Option<ClusterRow>,
    /// Since when all has been well; `null` while there is a problem.
    pub(super) well_since_ms: Option<u64>,
    /// Present problems, the worst first.
    pub(super) problems: Vec<Problem>,
    /// All servers.
    pub(super) servers: Vec<ServerRow>,
    /// All shards.
    pub(super) shards: Vec<ShardRow>,
    /// Replicas and slots that move or have to move, as text.
    pub(super) moves: Vec<String>,
    /// Says that an upgrade is under way or waits to be finished.
    pub(super) upgrade: Option<String>,
    /// The cut of the last whole backup; `null` when none is recorded.
    pub(super) backup_ms: Option<u64>,
    /// Events, the newest first.
    pub(super) events: Vec<Incident>,
    /// Names of the columns of `rows`.
    pub(super) columns: &'static [&'static str],
    /// Figures of the last minutes, the oldest first.
    pub(super) rows: Vec<Row>,
}

/// The properties of a cluster.
#[derive(Clone, PartialEq, Debug, Serialize)]
pub(super) struct ClusterRow {
    pub(super) id: String,
    pub(super) mode: String,
    pub(super) durability: String,
    /// The active feature level.
    pub(super) level: u16,
}

/// A server.
#[derive(Clone, PartialEq, Debug, Default, Serialize)]
pub(super) struct ServerRow {
    pub(super) id: u64,
    /// Where clients reach it: host and base port.
    pub(super) address: String,
    /// `host:port` for `kvorum cluster`.
    pub(super) peer: String,
    /// Address of its console, if it has one and was heard since this server started.
    pub(super) console: Option<String>,
    /// Whether it answers, or was heard a moment ago.
    pub(super) up: bool,
    /// Since when no server has heard it, while it is not up.
    pub(super) silent_since_ms: Option<u64>,
    /// Whether it joins, stays or leaves, as in `kvorum cluster status`.
    pub(super) tenure: String,
    pub(super) started_ms: Option<u64>,
    pub(super) version: Option<String>,
    /// The commit that its program was built from.
    pub(super) commit: Option<String>,
    /// Whether it has another topology than the server that answers, under the same version.
    #[serde(skip)]
    pub(super) has_other_topology: bool,
    pub(super) memory_bytes: Option<u64>,
    pub(super) memory_short: bool,
    pub(super) memory: Option<MemoryReport>,
    /// See [`Report::rejected_ms`].
    #[serde(skip)]
    pub(super) rejected_ms: BTreeMap<OomCause, u64>,
    pub(super) disk_full: bool,
    pub(super) cpu_cores: Option<f64>,
    pub(super) connections: Option<u64>,
    /// The fullest client port: its connections, and how many it accepts.
    #[serde(skip)]
    pub(super) fullest: (u64, u64),
    /// Client port on which a client seems to leak connections.
    #[serde(skip)]
    pub(super) leak: Option<String>,
    /// Whether a client seems to leak connections to its Sentinel port.
    #[serde(skip)]
    pub(super) sentinel_leak: bool,
    /// See [`Report::password_mark`].
    #[serde(skip)]
    pub(super) password_mark: Option<String>,
    /// Another cluster that answers at its address.
    #[serde(skip)]
    pub(super) foreign_cluster: Option<String>,
    /// See [`Report::claimed_by`].
    #[serde(skip)]
    pub(super) claimed_by: Option<String>,
    /// See [`Report::standalone`].
    #[serde(skip)]
    pub(super) standalone: bool,
    /// See [`Report::exposures`].
    #[serde(skip)]
    pub(super) exposures: Vec<String>,
    /// See [`Report::settings`].
    #[serde(skip)]
    pub(super) settings: Option<BTreeMap<String, i64>>,
    /// The client port with the most slow commands of the last seconds, and their number.
    #[serde(skip)]
    pub(super) slow: Option<(String, u64)>,
    pub(super) zone: Option<String>,
    /// The command that starts it again.
    #[serde(skip)]
    pub(super) start_command: String,
    /// See [`Report::unready`].
    #[serde(skip)]
    pub(super) unready: Vec<String>,
    /// See [`Report::backup_failure`].
    #[serde(skip)]
    pub(super) backup_failure: Option<String>,
    /// See [`Report::announce_error`].
    #[serde(skip)]
    pub(super) announce_error: Option<String>,
    /// See [`Report::is_unrecorded`].
    #[serde(skip)]
    pub(super) is_unrecorded: bool,
    /// Whether it has answered no question on its peer port for some seconds.
    #[serde(skip)]
    pub(super) is_unreachable: bool,
}

/// A shard.
#[derive(Clone, PartialEq, Debug, Default, Serialize)]
pub(super) struct ShardRow {
    pub(super) id: u16,
    pub(super) slots: String,
    /// Number of the server that leads; `null` while there is no leader.
    pub(super) leader: Option<u64>,
    /// Since when there has been no leader.
    pub(super) leaderless_since_ms: Option<u64>,
    pub(super) commands_per_second: f64,
    /// Its data, as its leader knows them.
    pub(super) data: Option<Occupancy>,
    pub(super) replicas: Vec<ReplicaRow>,
}

/// A replica.
#[derive(Clone, PartialEq, Debug, Default, Serialize)]
pub(super) struct ReplicaRow {
    /// Number of its server.
    pub(super) server: u64,
    /// `leader`, `follower`, `candidate`, `learner`, `no majority`, `distrusted` or `unreachable`.
    pub(super) role: String,
    /// Log entries that the leader has applied and this replica has not.
    pub(super) lag_entries: Option<u64>,
    /// How old its data can be.
    pub(super) age_ms: Option<u64>,
    /// Why it stopped, if it did.
    pub(super) failed: Option<String>,
    /// Whether it counts for a majority.
    #[serde(skip)]
    pub(super) votes: bool,
    /// Whether its leader reports that it confirms nothing.
    #[serde(skip)]
    pub(super) is_unconfirmed: bool,
}

/// Joins the reports of the servers that answered.
pub(super) fn join(
    view: &View,
    me: u64,
    now_ms: u64,
    reports: &BTreeMap<u64, Report>,
) -> (Vec<ServerRow>, Vec<ShardRow>) {
    let ago = |ms: u64| now_ms.saturating_sub(ms);
    let silent =
        |server: u64| reports.values().filter_map(|report| report.heard_ms.get(&server)).min().copied();
    let own = reports.get(&me);
    let servers: Vec<ServerRow> = view
        .topology
        .servers
        .values()
        .map(|server| {
            let id = server.id.0;
            let report = reports.get(&id);
            let heard = own.and_then(|own| own.heard_ms.get(&id)).copied();
            let up = report.is_some() || heard.is_some_and(|heard| heard < HEARD_MS);
            let ports = || report.into_iter().flat_map(|report| &report.ports);
            let sentinel = report.and_then(|report| report.sentinel.as_ref());
            let fullest = ports()
                .map(|(_, port)| port)
                .chain(sentinel)
                .max_by_key(|port| port.connections * 1_000 / port.max_connections.max(1));
            let leak = ports().find(|(_, port)| port.leak);
            let slow = ports().max_by_key(|(_, port)| port.slow);
            let port_of = |shard: &u16, port: &PortReport| {
                address(&server.host, server.base_port.saturating_add(port.offset.unwrap_or(*shard)))
            };
            ServerRow {
                id,
                address: address(&server.host, server.base_port),
                peer: server.peer_addr(),
                console: report
                    .filter(|report| report.console_port > 0)
                    .map(|report| address(&server.host, report.console_port)),
                up,
                silent_since_ms: if up { None } else { silent(id).map(ago) },
                tenure: serde_json::to_value(server.tenure)
                    .ok()
                    .and_then(|tenure| tenure.as_str().map(str::to_owned))
                    .unwrap_or_default(),
                started_ms: report.map(|report| report.started_ms),
                version: report.map(|report| report.version.clone()),
                commit: None,
                has_other_topology: false,
                memory_bytes: report.map(|report| report.memory_bytes),
                memory_short: report.is_some_and(|report| report.memory_short),
                memory: report.and_then(|report| report.memory),
                rejected_ms: report.map(|report| report.rejected_ms.clone()).unwrap_or_default(),
                disk_full: report.is_some_and(|report| report.disk_full),
                cpu_cores: report.map(|report| report.cpu_cores),
                connections: report.map(|_| ports().map(|(_, port)| port.connections).sum()),
                fullest: fullest.map_or((0, 0), |port| (port.connections, port.max_connections)),
                leak: leak.map(|(shard, port)| port_of(shard, port)),
                sentinel_leak: sentinel.is_some_and(|port| port.leak),
                settings: report.and_then(|report| report.settings.clone()),
                password_mark: report.and_then(|report| report.password_mark.clone()),
                foreign_cluster: None,
                claimed_by: report.and_then(|report| report.claimed_by.clone()),
                standalone: report.is_some_and(|report| report.standalone),
                exposures: report.map(|report| report.exposures.clone()).unwrap_or_default(),
                slow: slow.map(|(shard, port)| (port_of(shard, port), port.slow)),
                zone: server.zone.clone(),
                start_command: String::new(),
                unready: report.map(|report| report.unready.clone()).unwrap_or_default(),
                backup_failure: report.and_then(|report| report.backup_failure.clone()),
                announce_error: report.and_then(|report| report.announce_error.clone()),
                is_unrecorded: report.is_some_and(|report| report.is_unrecorded),
                is_unreachable: false,
            }
        })
        .collect();
    let replica_reports = || reports.values().flat_map(|report| &report.replicas);
    let report_of = |replica: u64| replica_reports().find(|report| report.status.replica == replica);
    let shards = view.topology.shards.iter().map(|shard| {
        let leader = replica_reports()
            .filter(|replica| replica.status.shard == shard.id.0 && replica.serves)
            .max_by_key(|replica| replica.status.term);
        let led = reports.values().filter_map(|report| report.led_ms.get(&shard.id.0)).min().copied();
        // A leader on a server that does not answer is taken from the announcements.
        let announced =
            || view.leader(shard).map(|leader| leader.server).filter(|server| is_up(&servers, *server));
        // When half of the voters have stopped, a missing leader is no transfer.
        let voters = || shard.replicas.iter().filter(|replica| replica.stage.has_arrived());
        let stopped = voters().filter_map(|voter| report_of(voter.id.0)?.status.failed.as_ref()).count();
        let is_led = led.is_some_and(|led| led < LEADERLESS_MS) && 2 * stopped < voters().count();
        let leading = leader.map(|leader| leader.status.server);
        let leading = leading.or_else(|| announced().filter(|_| is_led).map(|server| server.0));
        let applied = leader.map(|leader| leader.status.applied);
        let replicas = shard.replicas.iter().map(|replica| {
            let report = report_of(replica.id.0);
            let role = match report {
                Some(report) if report.status.role == "leader" && leading != Some(replica.server.0) => {
                    if leading.is_some() {
                        "follower"
                    } else {
                        "no majority"
                    }
                }
                Some(report) => &report.status.role,
                None if leading == Some(replica.server.0) => "leader",
                None => "unreachable",
            };
            let lag =
                report.zip(applied).map(|(report, applied)| applied.saturating_sub(report.status.applied));
            ReplicaRow {
                server: replica.server.0,
                role: role.to_owned(),
                lag_entries: lag,
                age_ms: report.and_then(|report| report.age_ms),
                failed: report.and_then(|report| report.status.failed.clone()),
                votes: replica.stage.has_arrived(),
                is_unconfirmed: reports.values().any(|report| report.unconfirmed.contains(&replica.id.0)),
            }
        });
        let commands = reports.values().filter_map(|report| report.ports.get(&shard.id.0));
        ShardRow {
            id: shard.id.0,
            slots: shard.slots.to_string(),
            leader: leading,
            leaderless_since_ms: (leading.is_none() && !is_led && !view.is_founding(shard))
                .then(|| led.map_or(now_ms, ago)),
            commands_per_second: commands.map(|port| port.commands_per_second).sum::<f64>().round(),
            data: leader.and_then(|leader| leader.data),
            replicas: replicas.collect(),
        }
    });
    let shards = shards.collect();
    (servers, shards)
}

fn is_up(servers: &[ServerRow], id: ServerId) -> bool {
    servers.iter().any(|server| server.id == id.0 && server.up)
}

/// `host:port`, with brackets around an IPv6 address.
fn address(host: &str, port: u16) -> String {
    if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::port::backend::Backend;
    use crate::testing::Scripted;
    use kvorum_cluster::Mode;
    use serde_json::json;

    #[test]
    fn a_shard_whose_majority_has_stopped_is_leaderless_at_once() {
        let view = Scripted::leading(Mode::Cluster).view();
        let leaderless_since = |stopped: &[u64]| {
            let reports = view.topology.shards[0].replicas.iter().map(|replica| {
                let server = replica.server.0;
                let status = json!({
                    "shard": 0, "replica": replica.id.0, "server": server, "role": "follower",
                    "term": 2, "last": 7, "committed": 7, "applied": 7,
                    "failed": stopped.contains(&server).then_some("the machine went down"),
                });
                let report =
                    json!({ "replicas": [{ "status": status, "serves": false }], "led_ms": { "0": 100 } });
                (server, serde_json::from_value(report).unwrap())
            });
            join(&view, 3, 9_000, &reports.collect()).1[0].leaderless_since_ms
        };
        assert_eq!(leaderless_since(&[2]), None);
        assert_eq!(leaderless_since(&[1, 2]), Some(8_900));
    }
}
